//! The everyday commands of `etcdctl`.

use std::io::{Seek, Write};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use flotilla_e2e::cluster::binary::{CommandOutput, run_program};
use flotilla_e2e::cluster::eventually;
use flotilla_test_support::tools;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

const WAIT: Duration = Duration::from_secs(60);

struct Etcdctl {
    program: PathBuf,
    address: String,
}

impl Etcdctl {
    fn arguments<'a>(&'a self, line: &'a str) -> Vec<&'a str> {
        let global = ["--endpoints", &self.address, "--command-timeout=60s", "--dial-timeout=60s"];
        global.into_iter().chain(line.split(' ')).collect()
    }

    async fn run(&self, line: &str) -> CommandOutput {
        run_program(&self.program, &self.arguments(line), Stdio::null(), &[]).await
    }

    /// Returns the words that a successful command prints, separated by spaces.
    async fn words(&self, line: &str) -> String {
        self.run(line).await.expect(0, &[]).stdout.split_whitespace().collect::<Vec<_>>().join(" ")
    }

    async fn txn(&self, script: &str) -> CommandOutput {
        let mut input = tempfile::tempfile().expect("a file");
        input.write_all(script.as_bytes()).expect("the file is writable");
        input.rewind().expect("the file is seekable");
        run_program(&self.program, &self.arguments("txn"), input.into(), &[]).await
    }

    fn start(&self, line: &str) -> Running {
        let mut command = Command::new(&self.program);
        command.args(self.arguments(line)).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().expect("etcdctl starts");
        Running { lines: BufReader::new(child.stdout.take().expect("a pipe")).lines(), child }
    }

    async fn wait_for_keys(&self, prefix: &str, count: usize) {
        eventually("the keys are as expected", WAIT, async || {
            let keys = self.words(&format!("get {prefix} --prefix --keys-only")).await;
            (keys.split_whitespace().count() == count).then_some(()).ok_or(keys)
        })
        .await;
    }
}

/// A command that runs until it is interrupted.
struct Running {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Running {
    /// Returns the next lines, separated by spaces.
    async fn read(&mut self, count: usize) -> String {
        let mut lines = Vec::new();
        for _ in 0..count {
            let line = timeout(WAIT, self.lines.next_line()).await.expect("etcdctl prints a line");
            lines.push(line.expect("the pipe is readable").expect("etcdctl keeps running"));
        }
        lines.join(" ")
    }

    async fn interrupt(mut self) {
        let pid = self.child.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("etcdctl runs");
        kill_process(pid, Signal::INT).expect("etcdctl gets the signal");
        let status = timeout(WAIT, self.child.wait()).await.expect("etcdctl ends");
        assert!(status.expect("an exit status").success());
    }
}

async fn keys_and_history(etcdctl: &Etcdctl) {
    for line in ["put app/a 1", "put app/b 2"] {
        assert_eq!(etcdctl.words(line).await, "OK");
    }
    let mut watch = etcdctl.start("watch app/ --prefix --rev 3 --prev-kv");
    assert_eq!(watch.read(3).await, "PUT app/b 2");
    let script = "value(\"app/a\") = \"1\"\n\nput app/a 3\n\nget app/a\n\n";
    etcdctl.txn(script).await.expect(0, &["SUCCESS\n\nOK"]);
    etcdctl.txn(script).await.expect(0, &["FAILURE\n\napp/a\n3"]);
    assert_eq!(watch.read(5).await, "PUT app/a 1 app/a 3");
    assert_eq!(etcdctl.words("get app/ --prefix --order DESCEND").await, "app/b 2 app/a 3");
    assert_eq!(etcdctl.words("del app/b --prev-kv").await, "1 app/b 2");
    assert_eq!(watch.read(4).await, "DELETE app/b 2 app/b");
    assert_eq!(etcdctl.words("get app/ --prefix --rev 3").await, "app/a 1 app/b 2");
    assert_eq!(etcdctl.words("compact 4").await, "compacted revision 4");
    etcdctl.run("get app/a --rev 3").await.expect(1, &["required revision has been compacted"]);
    etcdctl.run("watch app/a --rev 3").await.expect(5, &["required revision has been compacted"]);
}

async fn leases(etcdctl: &Etcdctl) {
    let granted = etcdctl.words("lease grant 600").await;
    let id = granted.split(' ').nth(1).expect("an id");
    etcdctl.words(&format!("put leased x --lease {id}")).await;
    etcdctl.run(&format!("lease timetolive {id} --keys")).await.expect(0, &["TTL(600s)", "keys([leased])"]);
    etcdctl.run(&format!("lease keep-alive {id} --once")).await.expect(0, &["keepalived with TTL(600)"]);
    assert_eq!(etcdctl.words("lease list").await, format!("found 1 leases {id}"));
    etcdctl.run(&format!("lease revoke {id}")).await.expect(0, &["revoked"]);
    assert_eq!(etcdctl.words("get leased").await, "");
    etcdctl.run(&format!("lease timetolive {id}")).await.expect(0, &["already expired"]);
}

async fn locks_and_elections(etcdctl: &Etcdctl) {
    assert_eq!(etcdctl.words("lock job echo inside").await, "inside");
    // The holder is killed, so its lease must expire.
    let mut holder = etcdctl.start("lock job --ttl 2");
    assert!(holder.read(1).await.starts_with("job/"));
    drop(holder);
    assert_eq!(etcdctl.words("lock job echo next").await, "next");

    let mut first = etcdctl.start("elect chair first");
    assert!(first.read(2).await.ends_with(" first"));
    let mut second = etcdctl.start("elect chair second");
    etcdctl.wait_for_keys("chair/", 2).await;
    let mut observer = etcdctl.start("elect chair --listen");
    assert!(observer.read(2).await.ends_with(" first"));
    first.interrupt().await;
    assert!(second.read(2).await.ends_with(" second"));
    assert!(observer.read(2).await.ends_with(" second"));
}

async fn maintenance(etcdctl: &Etcdctl) {
    let address = &etcdctl.address;
    etcdctl.run("endpoint health").await.expect(0, &["is healthy"]);
    etcdctl.run("endpoint status").await.expect(0, &[&format!("{address}, 1, 3.5.30"), "true, false"]);
    etcdctl.run("member list").await.expect(0, &["1, started, node-1", &format!("http://{address}")]);
    assert_eq!(etcdctl.words("alarm list").await, "");
    etcdctl.run("defrag").await.expect(0, &["Finished defragmenting"]);

    etcdctl.run("user add name:secret").await.expect(1, &["`flotilla user`"]);
    etcdctl
        .run(&format!("member add new --peer-urls http://{address}"))
        .await
        .expect(1, &["`flotilla node`"]);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("snapshot");
    etcdctl.run(&format!("snapshot save {}", file.display())).await.expect(5, &["`flotilla backup`"]);
    assert!(!file.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn everyday_commands_work_and_the_others_name_their_replacement() {
    let program = tools::pinned("etcdctl");
    let cluster = super::start_cluster().await;
    let etcdctl = Etcdctl { program, address: cluster.etcd_address(1) };
    keys_and_history(&etcdctl).await;
    leases(&etcdctl).await;
    locks_and_elections(&etcdctl).await;
    maintenance(&etcdctl).await;
}
