//! Runs each example against an open and a secure cluster, and compares its output.
//!
//! Run these tests with `cargo test --workspace --test examples --test cli`, which also builds `flotilla`.

use std::path::{Path, PathBuf};

use flotilla_client::access::{Grant, Permission};
use flotilla_e2e::cluster::binary::{env_vars_to_remove, flotilla_path};
use flotilla_e2e::cluster::{Cluster, ClusterBuilder, secure};
use flotilla_test_support::tools::python_with_grpc;
use tokio::process::Command;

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

async fn run(command: &mut Command, variables: &Variables) -> String {
    for name in env_vars_to_remove() {
        command.env_remove(name);
    }
    // The cluster is on loopback, whatever proxy the host has.
    command.env("no_proxy", "127.0.0.1").envs(variables.clone()).kill_on_drop(true);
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
    let python = python_with_grpc();
    if let Some(python) = &python {
        let mut protoc = Command::new(python);
        protoc.args(["-m", "grpc_tools.protoc", "-I"]).arg(repository_path("proto/proto"));
        protoc.args(["--python_out=.", "--grpc_python_out=.", "flotilla.proto"]).current_dir(cluster.dir());
        run(&mut protoc, &variables).await;
    }
    for _ in 0..2 {
        let rust = run(&mut Command::new(flotilla_path().with_file_name("quickstart")), &variables).await;
        assert_eq!(rust, expected("rust"));

        let script = repository_path("examples/shell/quickstart.sh");
        let shell = run(Command::new(script).arg(&url), &variables).await;
        let listing = shell.strip_prefix(COMMON_OUTPUT).unwrap_or_else(|| panic!("{shell}"));
        for (key, value) in ROWS {
            assert!(listing.contains(&format!(r#""key":"shell/{key}","value":"{value}""#)), "{listing}");
        }

        if let Some(python) = &python {
            let script = repository_path("examples/python/quickstart.py");
            assert_eq!(run(Command::new(python).arg(script), &variables).await, expected("python"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn examples_run_on_an_open_cluster() {
    let cluster = start(Cluster::builder()).await;
    run_examples(&cluster, "http", Vec::new()).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn examples_run_on_a_secure_cluster_with_the_permissions_that_the_readme_names() {
    let cluster = start(Cluster::builder().secure()).await;
    let grants = ["shell/", "python/", "rust/"]
        .map(|prefix| [Permission::Read, Permission::Write].map(|permission| Grant::new(permission, prefix)));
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
