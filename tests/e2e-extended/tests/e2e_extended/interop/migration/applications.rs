//! The applications that run during a cutover: `flotilla lock`, and `applications.py` behind HAProxy.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;

use flotilla_client::Client;
use flotilla_e2e::cluster::{Cluster, binary, eventually};
use flotilla_e2e::migration_fixture::TIMEOUT;
use flotilla_test_support::{ports, tools};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::interop::python::{install, python};

const SCRIPT: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e_extended/interop/migration/applications.py");

/// A program that prints a line when it is ready, and finishes once it has read one.
struct Program {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Program {
    fn spawn(command: &mut Command) -> Self {
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        Self { lines: BufReader::new(child.stdout.take().unwrap()).lines(), child }
    }

    async fn read_line(&mut self) -> String {
        let line = timeout(TIMEOUT, self.lines.next_line()).await.expect("the program prints a line in time");
        line.unwrap().expect("the program has not failed")
    }

    /// Returns the last line.
    async fn finish(mut self) -> String {
        self.child.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
        let line = self.read_line().await;
        assert!(self.child.wait().await.unwrap().success());
        line
    }
}

/// The running applications. Dropping this kills them.
pub struct Applications {
    _haproxy: Program,
    script: Program,
    lock: Program,
    fencing_token: u64,
    /// An export with the old addresses.
    export: Command,
}

fn command(program: &Path) -> Command {
    let mut command = binary::command_with_pdeathsig(program);
    for name in binary::env_vars_to_remove() {
        command.env_remove(name);
    }
    command.into()
}

/// Starts HAProxy with its default checks of the documented path. Returns the ports for gRPC, HTTP and Redis.
fn start_haproxy(dir: &Path, nodes: &[(&Cluster, u64)]) -> (Program, [u16; 3]) {
    let ports = [(); 3].map(|()| ports::allocate());
    let mut config = "defaults\n option httpchk GET /readyz?check=serving\n".to_owned();
    for (index, port) in ports.iter().enumerate() {
        config += &format!("listen {port}\n bind 127.0.0.1:{port}\n");
        for (cluster, node) in nodes {
            let spec = cluster.node(*node).spec();
            let addresses = [&spec.listen, spec.http.as_ref().unwrap(), spec.redis.as_ref().unwrap()];
            let (_, check) = addresses[1].split_once(':').unwrap();
            config +=
                &format!(" server {check} {} check port {check} check-ssl verify none\n", addresses[index]);
        }
    }
    let file = dir.join("haproxy.cfg");
    std::fs::write(&file, config).unwrap();
    let log = std::fs::File::create(dir.join("haproxy.log")).unwrap();
    (Program::spawn(command(&tools::pinned("haproxy")).args(["-db", "-f"]).arg(file).stderr(log)), ports)
}

impl Applications {
    /// Starts them with the addresses of `old`, the file `ca.crt` in `dir`, and `token`.
    ///
    /// HAProxy leaves out the node of `old` that is `to_be_killed`. A Redis client could not tell whether a
    /// write through it was applied.
    pub async fn start(dir: &Path, token: &str, old: &Cluster, new: &Cluster, to_be_killed: u64) -> Self {
        let old_nodes = (1..=3).filter(|node| *node != to_be_killed).map(|node| (old, node));
        let nodes: Vec<_> = old_nodes.chain((1..=3).map(|node| (new, node))).collect();
        let (haproxy, ports) = start_haproxy(dir, &nodes);
        let site = dir.join("site");
        std::fs::create_dir(&site).unwrap();
        install(&site).await;
        // HAProxy uses every server until its first check.
        eventually("HAProxy has dropped the standby's nodes", TIMEOUT, async || {
            let log = std::fs::read_to_string(dir.join("haproxy.log")).unwrap();
            (log.matches("is DOWN").count() >= 3 * ports.len()).then_some(()).ok_or(log)
        })
        .await;
        let variables = [
            ("FLOTILLA_ENDPOINTS", old.endpoints().join(",")),
            ("FLOTILLA_CA_CERT", dir.join("ca.crt").display().to_string()),
            ("FLOTILLA_TOKEN", token.to_owned()),
        ];
        let arguments = ports.map(|port| port.to_string());
        let mut script = Program::spawn(python(&site).arg(SCRIPT).args(arguments).envs(variables.clone()));
        let mut export = command(&binary::flotilla_path());
        export.args(["--timeout=60s", "export", "-"]).envs(variables.clone()).stdout(Stdio::null());
        let work = "echo $FLOTILLA_FENCING_TOKEN; read line; echo done";
        let arguments = ["--timeout=60s", "lock", "locks/cli", "--", "sh", "-c", work];
        let mut lock = Program::spawn(command(&binary::flotilla_path()).args(arguments).envs(variables));
        let fencing_token = lock.read_line().await.parse().unwrap();
        script.read_line().await;
        Self { _haproxy: haproxy, script, lock, fencing_token, export }
    }

    /// Checks that all of them have arrived at the cluster of `client`, with each of their writes once.
    pub async fn finish(mut self, client: &Client) {
        let ledgers: BTreeMap<String, u64> = serde_json::from_str(&self.script.finish().await).unwrap();
        println!("writes by ledger: {ledgers:?}");
        assert_eq!(ledgers.len(), 4);
        for (key, writes) in ledgers {
            assert_eq!(client.read(key).await.unwrap().value, Some(writes.to_string().into()));
        }
        assert_eq!(client.read("locks/cli").await.unwrap().version, self.fencing_token);
        self.lock.finish().await;
        assert_eq!(client.read("locks/cli").await.unwrap().value, None);
        assert!(self.export.status().await.unwrap().success());
    }
}
