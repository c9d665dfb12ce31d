//! Runs each example against an open and a secure cluster, and compares its output. Those that run until
//! they are interrupted must keep their invariants while nodes are killed.
//!
//! Run these tests with `cargo test --workspace --test examples --test cli`, which also builds `flotilla`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use flotilla_client::access::{Grant, Permission};
use flotilla_e2e::cluster::binary::{env_vars_to_remove, flotilla_path};
use flotilla_e2e::cluster::{Cluster, ClusterBuilder, secure};
use flotilla_test_support::tools;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::watch;

const COMMON_OUTPUT: &str = "greeting: hello\nhello, world: written\nhello, moon: conflict\nvisits: 1\n";
const ROWS: [(&str, &str); 3] = [("greeting", "hello, world"), ("session", "ada"), ("visits", "1")];

type Variables = Vec<(&'static str, String)>;

fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

async fn start(builder: ClusterBuilder) -> Cluster {
    let cluster = builder.nodes(1).controllers(1).shards(4).http().start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1])]).await;
    cluster.wait_settled(&client).await;
    cluster
}

fn rust_example(name: &str) -> Command {
    let mut command = Command::new(flotilla_path().with_file_name("flotilla-examples"));
    command.arg(name);
    command
}

fn configure(command: &mut Command, variables: &Variables) {
    for name in env_vars_to_remove() {
        command.env_remove(name);
    }
    // The cluster is on loopback, whatever proxy the host has.
    command.env("no_proxy", "127.0.0.1").envs(variables.clone()).kill_on_drop(true);
}

async fn run(command: &mut Command, variables: &Variables) -> String {
    configure(command, variables);
    let output = command.output().await.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs every example twice, because a reader will.
async fn run_examples(cluster: &Cluster, scheme: &str, mut variables: Variables) {
    variables.push(("FLOTILLA_ENDPOINTS", cluster.endpoints().join(",")));
    variables.push(("PYTHONPATH", cluster.dir().display().to_string()));
    let expected = |language: &str| {
        let rows = ROWS.map(|(key, value)| format!("{language}/{key} = {value}\n"));
        format!("{COMMON_OUTPUT}{}", rows.concat())
    };
    let url = format!("{scheme}://{}", cluster.node(1).spec().http.as_ref().expect("an HTTP port"));
    tools::system("curl");
    let python = tools::pinned("python");
    let mut protoc = Command::new(&python);
    protoc.args(["-m", "grpc_tools.protoc", "-I"]).arg(repository_path("proto/proto"));
    protoc.args(["--python_out=.", "--grpc_python_out=.", "flotilla.proto"]).current_dir(cluster.dir());
    run(&mut protoc, &variables).await;
    for _ in 0..2 {
        let rust = run(&mut rust_example("quickstart"), &variables).await;
        assert_eq!(rust, expected("rust"));

        let script = repository_path("examples/shell/quickstart.sh");
        let shell = run(Command::new(script).arg(&url), &variables).await;
        let listing = shell.strip_prefix(COMMON_OUTPUT).unwrap_or_else(|| panic!("{shell}"));
        for (key, value) in ROWS {
            assert!(listing.contains(&format!(r#""key":"shell/{key}","value":"{value}""#)), "{listing}");
        }
        let (txn, change) = listing.split_once("\nchanged: ").unwrap_or_else(|| panic!("{shell}"));
        assert!(txn.contains(r#""succeeded":true"#) && change.contains(r#""value":"70""#), "{shell}");

        let script = repository_path("examples/python/quickstart.py");
        let expected = expected("python") + "transferred: True\nchanged: 70 30\n";
        assert_eq!(run(Command::new(&python).arg(script), &variables).await, expected);
    }
}

/// An example that runs until it is dropped, and the lines that it has printed.
struct Running {
    name: &'static str,
    lines: watch::Receiver<Vec<String>>,
    _process: Child,
}

impl Running {
    fn start(name: &'static str, cluster: &Cluster) -> Self {
        let mut command = rust_example(name);
        configure(&mut command, &vec![("FLOTILLA_ENDPOINTS", cluster.endpoints().join(","))]);
        let mut process = command.stdout(Stdio::piped()).spawn().expect("the example starts");
        let mut stdout = BufReader::new(process.stdout.take().expect("stdout is piped")).lines();
        let (sender, lines) = watch::channel(Vec::new());
        tokio::spawn(async move {
            while let Ok(Some(line)) = stdout.next_line().await {
                sender.send_modify(|lines| lines.push(line));
            }
        });
        Self { name, lines, _process: process }
    }

    /// Waits for two more lines that contain `text`. The first may report work that was done before the call.
    async fn wait_for(&mut self, text: &str) {
        let seen = self.lines.borrow().len();
        let is_done = |lines: &Vec<String>| lines[seen..].iter().filter(|it| it.contains(text)).count() >= 2;
        let result = tokio::time::timeout(Duration::from_secs(120), self.lines.wait_for(is_done)).await;
        let is_done = result.is_ok_and(|lines| lines.is_ok());
        assert!(is_done, "{} has exited or hangs before {text:?}: {:?}", self.name, self.lines.borrow());
    }

    fn stop(self) -> Vec<String> {
        self.lines.borrow().clone()
    }
}

mod full {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn bank_discovery_and_election_go_on_while_leaders_are_killed() {
        let cluster = Cluster::builder().nodes(3).controllers(3).shards(8).start().await;
        let client = cluster.client().await;
        cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
        cluster.wait_settled(&client).await;
        let [mut bank, mut discovery, mut election] =
            ["bank", "discovery", "election"].map(|name| Running::start(name, &cluster));
        let mut wait_for_progress = async || {
            tokio::join!(bank.wait_for("moved 50"), discovery.wait_for("down"), election.wait_for("accepted"))
        };
        wait_for_progress().await;
        for gid in [1, 2] {
            let leader = cluster.wait_leader(gid).await;
            cluster.kill9(&[leader]);
            wait_for_progress().await;
            cluster.restart(&[leader]);
            cluster.wait_settled(&client).await;
        }

        let audits = bank.stop();
        assert!(audits.iter().all(|line| line.ends_with(", total 400")), "{audits:?}");

        // An instance may come back after a failover, but the first one has long been dead.
        let changes = discovery.stop();
        let mut first_instance = changes.iter().filter(|line| line.contains("instance-1."));
        assert!(first_instance.next_back().is_some_and(|line| line.starts_with("down")), "{changes:?}");

        let terms = election.stop();
        let numbers = |text: &str| -> Vec<Vec<u64>> {
            let parse = |line: &String| line.split([' ', ':']).filter_map(|word| word.parse().ok()).collect();
            terms.iter().filter(|line| line.contains(text)).map(parse).collect()
        };
        let tokens = numbers("is the leader").concat();
        assert_eq!(BTreeSet::from_iter(&tokens).len(), tokens.len(), "two leaders share a token: {terms:?}");
        for write in numbers("accepted") {
            let is_deposed = tokens.iter().any(|later| write[0] < *later && *later < write[1]);
            assert!(!is_deposed, "a deposed leader has written: {terms:?}");
        }
        assert!(terms.iter().any(|line| line.ends_with("rejected")), "{terms:?}");
        cluster.finish().await;
    }
}

mod interop {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn examples_run_on_an_open_cluster() {
        let cluster = start(Cluster::builder()).await;
        run_examples(&cluster, "http", Vec::new()).await;
        cluster.finish().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn examples_run_on_a_secure_cluster_with_the_permissions_that_the_readme_names() {
        let cluster = start(Cluster::builder().secure()).await;
        let grants = ["shell/", "python/", "rust/"].map(|prefix| {
            [Permission::Read, Permission::Write].map(|permission| Grant::new(permission, prefix))
        });
        let token = secure::add_user(&cluster.client().await, "examples", grants.concat()).await;
        let ca_cert = cluster.certs_dir().join("ca.crt").display().to_string();
        run_examples(&cluster, "https", vec![("FLOTILLA_CA_CERT", ca_cert), ("FLOTILLA_TOKEN", token)]).await;

        // Without a token they use a certificate, as under the client.env of `flotilla up --secure`.
        let files = [
            ("FLOTILLA_CA_CERT", "ca.crt"),
            ("FLOTILLA_CERT", "client-root.crt"),
            ("FLOTILLA_KEY", "client-root.key"),
        ];
        let files = files.map(|(name, file)| (name, cluster.certs_dir().join(file).display().to_string()));
        run_examples(&cluster, "https", files.into()).await;
        cluster.finish().await;
    }
}
