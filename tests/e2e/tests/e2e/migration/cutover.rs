//! The mistakes and disasters around a cutover that must not leave two writable clusters, and the README's
//! commands between two clusters with their own CAs.

use std::path::Path;
use std::process::Stdio;

use flotilla_client::access::{Grant, Permission};
use flotilla_client::{Client, ClientOptions, Environment, ErrorKind, Tls};
use flotilla_e2e::cluster::binary::CommandOutput;
use flotilla_e2e::cluster::{Cluster, binary, eventually, key_in_shard, secure, shards_of};
use flotilla_e2e::migration_fixture::{TIMEOUT, TestStore};
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};
use serde_json::json;

const README: &str = include_str!("../../../../../README.md");
const SHARDS: u32 = 2;
const SERVING: &str = "GET /readyz?check=serving";

/// Repeats a command until it prints `text`.
async fn until_printed(cluster: &Cluster, arguments: &[&str], text: &str) {
    eventually(text, TIMEOUT, async || {
        let output = cluster.flotilla_with_timeout("2s", arguments).await;
        let printed = format!("{}{}", output.stdout, output.stderr);
        printed.contains(text).then_some(()).ok_or(printed)
    })
    .await;
}

/// Waits until a load balancer would drop `node`, which has no replicas.
async fn until_not_serving(cluster: &Cluster, node: u64) {
    eventually("the check fails", TIMEOUT, async || {
        let (_, text) = cluster.http(node, SERVING, "").await;
        text.contains("is a standby, is being restored, or is fenced").then_some(()).ok_or(text)
    })
    .await;
}

/// Puts a key into the default etcd keyspace, and returns the revision and the key's previous version.
async fn etcd_put(cluster: &Cluster) -> (u64, u64) {
    let request = json!({ "key": "aw==", "prev_kv": true });
    let (status, response) = cluster.etcd_json(1, None, None, "kv/put", &request).await;
    assert_eq!(status, 200, "{response}");
    let number = |path| response.pointer(path).and_then(|it| it.as_str()?.parse().ok()).unwrap_or(0);
    (number("/header/revision"), number("/prev_kv/version"))
}

async fn start_standby(url: &str) -> Cluster {
    let standby = Cluster::builder().nodes(2).controllers(1).shards(SHARDS).http().etcd().start().await;
    standby.join(&standby.client().await, &[(1, &[1])]).await;
    // Reads leave the cluster empty.
    for (path, request) in [("kv/range", json!({ "key": "aw==" })), ("maintenance/status", json!({}))] {
        let (status, response) = standby.etcd_json(1, None, None, path, &request).await;
        assert_eq!((status, &response["header"]["revision"]), (200, &json!("1")), "{response}");
    }
    until_printed(&standby, &["restore", url, "--follow"], "is a standby").await;
    until_not_serving(&standby, 2).await;
    standby
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_promotion_nor_a_recovery_opens_a_second_cluster() {
    let source = Cluster::builder().nodes(4).controllers(1).shards(SHARDS).http().etcd().start().await;
    let client = source.client().await;
    source.join(&client, &[(1, &[1, 2, 3]), (2, &[4])]).await;
    let key = key_in_shard(shards_of(&source.config(&client).await, 1)[0], SHARDS, 0);
    assert_eq!(etcd_put(&source).await, (2, 0));
    source.flotilla(&["export", "-"]).await.expect(0, &["omits the keyspace default"]);
    let url = source.backup_url("continuous");
    source.flotilla(&["backup", "schedule", &url, "--continuous=1s"]).await.expect(0, &[]);
    let (standby, second) = tokio::join!(Box::pin(start_standby(&url)), Box::pin(start_standby(&url)));
    second.flotilla(&["restore", "--promote"]).await.expect(1, &["may still be running", "--force"]);
    let swapped = standby.flotilla(&["migration", "cutover", "--to", &source.endpoints().join(",")]).await;
    swapped.expect(1, &["error: this cluster is a standby"]);

    // A standby with its own schedule leaves the prefix alone, so its last point stays the fenced one.
    let own = standby.backup_url("own");
    standby.flotilla(&["backup", "schedule", &own]).await.expect(0, &[]);

    // Node 3 misses the fence.
    assert_eq!(source.http(4, SERVING, "").await.0, 200);
    assert_eq!(etcd_put(&source).await, (3, 1));
    source.stop(&[3]).await;
    let to = standby.endpoints().join(",");
    source.flotilla(&["migration", "cutover", "--to", &to]).await.expect(0, &["fenced for good", &own]);
    assert_eq!(source.http(4, SERVING, "").await.0, 503);
    assert_eq!(source.http(4, "GET /readyz", "").await.0, 200);
    second.flotilla(&["restore", "--promote"]).await.expect(1, &["a cutover has fenced the source"]);

    // Only the cutover can know that no later revision has been issued.
    assert_eq!(etcd_put(&standby).await, (4, 2));
    source.flotilla(&["export", "-"]).await.expect(0, &["omits the keyspace default"]);
    second.flotilla(&["restore", "--promote", "--force"]).await.expect(0, &["including 1 etcd keyspace"]);
    let (revision, version) = etcd_put(&second).await;
    assert!(revision > 1 << 40 && version > 0, "revision {revision} after version {version}");

    // It becomes the only replica of group 1, and the record is lost. Only group 2 knows of the cutover.
    source.kill9(&[1, 2]);
    source.restart(&[3]);
    let plan = source.dir().join("recovery.plan").display().to_string();
    until_printed(&source, &["recover", "plan", "--plan", &plan, "--lost", "1,2"], "does not lift").await;
    source.stop(&[3]).await;
    let dir = source.node(3).data_dir().display().to_string();
    source.flotilla(&["recover", "apply", "--plan", &plan, "--yes", "--dir", &dir]).await.expect(0, &[]);
    source.restart(&[3]);
    until_printed(&source, &["recover", "verify"], "a cutover has fenced this cluster").await;
    until_printed(&source, &["status"], "lost the outcome").await;
    assert_ne!(source.flotilla_with_timeout("1s", &["put", &key, "refused"]).await.exit_code, 0);
    let cancel = async |flags: &[&str]| {
        source.flotilla(&[&["migration", "cutover", "--cancel"], flags].concat()).await
    };
    cancel(&[]).await.expect(1, &["lost the outcome"]);
    cancel(&["--force", "--to", &to]).await.expect(1, &["the standby has been opened"]);

    standby.finish().await;
    cancel(&["--force"]).await.expect(0, &["cancelled"]);
    source.flotilla(&["put", &key, "accepted"]).await.expect(0, &[]);
    source.finish().await;
}

/// Returns the commands in the README's table of a migration, each with where it runs.
fn readme_commands() -> Vec<(&'static str, &'static str)> {
    let (_, table) = README.split_once("| On | Run | Result |\n").expect("the README has the table");
    let mut commands = Vec::new();
    for row in table.lines().skip(1).take_while(|line| !line.is_empty()) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        commands.extend(cells[2].split('`').skip(1).step_by(2).map(|command| (cells[1], command)));
    }
    commands
}

/// Runs `command` in the shell of an operator of `cluster`, with no flag added.
async fn run_in_shell(cluster: &Cluster, command: &str, variables: &[(&str, &str)]) -> CommandOutput {
    let file = |name: &str| cluster.certs_dir().join(name).display().to_string();
    let own = [
        ("PATH", binary::flotilla_path().with_file_name("").display().to_string()),
        ("FLOTILLA_ENDPOINTS", cluster.endpoints().join(",")),
        ("FLOTILLA_TIMEOUT", "60s".to_owned()),
        ("FLOTILLA_CA_CERT", file("ca.crt")),
        ("FLOTILLA_CERT", file("client-root.crt")),
        ("FLOTILLA_KEY", file("client-root.key")),
    ];
    let own = own.iter().map(|(name, value)| (*name, value.as_str()));
    let variables: Vec<_> = own.chain(variables.iter().copied()).collect();
    binary::run_program(Path::new("/bin/sh"), &["-uc", command], Stdio::null(), &variables).await
}

#[tokio::test(flavor = "multi_thread")]
async fn readme_moves_a_secure_cluster_and_clients_follow_only_a_ca_that_they_trust() {
    let store = TestStore::in_memory().await;
    let endpoint = format!("http://{}", store.address());
    let builder = Cluster::single_node().shards(SHARDS).secure().env_vars(&[
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
        ("AWS_ENDPOINT_URL", &endpoint),
        ("AWS_ALLOW_HTTP", "true"),
    ]);
    let (source, root) = Box::pin(builder.clone().start_with_groups(&[(1, &[1])])).await;
    let standby = Box::pin(builder.shards(64).start_uninitialised()).await;
    let grants = [Permission::Read, Permission::Write].map(|it| Grant::new(it, "")).into();
    let token = secure::add_user(&root, "app", grants).await;
    source.flotilla(&["ctl", "settings", "watch-keep=2h", "moves-max=9"]).await.expect(0, &[]);

    let url = store.url("prod");
    let new = standby.endpoints().join(",");
    let certs = standby.certs_dir().display().to_string();
    let variables = [("BACKUP", url.as_str()), ("NEW", &new), ("CERTS", &certs)];
    let run = async |(place, command): (&str, &str)| {
        let cluster = match place {
            "The old cluster" => &source,
            "The new nodes" => &standby,
            other => panic!("the README runs a command on {other:?}"),
        };
        run_in_shell(cluster, command, &variables).await
    };
    let mut commands = readme_commands();
    let cutover = commands.pop().expect("the table has commands");
    for command in commands {
        run(command).await.expect(0, &[]);
    }
    standby.flotilla(&["ctl", "settings", "moves-max=2"]).await.expect(0, &[]);
    for (flags, code) in [("", 1), (r#"--to-ca-cert "$CERTS/ca.crt""#, 5)] {
        let incomplete = format!(r#"flotilla migration cutover --to "$NEW" {flags}"#);
        run((cutover.0, &incomplete)).await.expect(code, &["--to-ca-cert", "--to-cert"]);
    }

    let file = |name: &str| source.dir().join(name).display().to_string();
    let [old_ca, new_ca] =
        [&source, &standby].map(|it| std::fs::read(it.certs_dir().join("ca.crt")).unwrap());
    std::fs::write(file("old.crt"), &old_ca).unwrap();
    std::fs::write(file("both.crt"), [old_ca, new_ca].concat()).unwrap();
    let tls = Tls::client(file("old.crt").as_ref(), None).unwrap();
    let options = ClientOptions::new(source.endpoints()).tls(tls).token(token.parse().unwrap());
    let client = Client::connect_with(options.timeout(TIMEOUT), &Environment::real()).await.unwrap();
    client.put("key", "old").await.unwrap();
    let run_as_app = async |ca_file: &str, arguments: &[&str]| {
        let endpoints = source.endpoints().join(",");
        let global =
            ["--endpoints", &endpoints, "--timeout=60s", "--token", &token, "--ca-cert", &file(ca_file)];
        binary::run(&[&global, arguments].concat()).await
    };

    let operator = async {
        let has_started = async || {
            let is_locked = client.get("lock").await.unwrap().is_some();
            (is_locked && std::fs::exists(file("cursor")).unwrap()).then_some(()).ok_or(String::new())
        };
        eventually("the lock and the watch have started", TIMEOUT, has_started).await;
        let announced = ["refers clients to", &new, "keeps moves-max=2 (the source has 9)", &url];
        run(cutover).await.expect(0, &announced);

        assert_eq!(client.put("key", "untrusted").await.unwrap_err().kind(), ErrorKind::Tls);
        run_as_app("old.crt", &["get", "key"]).await.expect(1, &["append its ca.crt"]);
        source.flotilla(&["ctl", "join", "2=1"]).await.expect(1, &["fenced"]);
        std::fs::copy(file("both.crt"), file("old.crt")).unwrap();
        let get = async || client.get("key").await.map_err(|error| error.to_string());
        assert_eq!(eventually("the client has followed", TIMEOUT, get).await.unwrap().value, "old");
        let has_listed = async || {
            let version = client.put("key", "new").await.unwrap().version;
            std::fs::exists(file("watched")).unwrap().then_some(()).ok_or(format!("version {version}"))
        };
        eventually("the watch has seen a change", TIMEOUT, has_listed).await;
    };
    let watch = async {
        let arguments = ["watch", "key", "--list", "--count=1", "--cursor-file", &file("cursor")];
        let output = run_as_app("both.crt", &arguments).await;
        std::fs::write(file("watched"), "").unwrap();
        output
    };
    let script = format!("until [ -e {} ]; do sleep 0.1; done", file("watched"));
    let lock =
        async { run_as_app("both.crt", &["lock", "lock", "--ttl=5m", "--", "sh", "-c", &script]).await };
    let ((), watched, locked) = tokio::join!(Box::pin(operator), Box::pin(watch), Box::pin(lock));
    watched.expect(0, &["reset_shard\t63", "put\tkey\tnew"]);
    assert_eq!(locked.expect(0, &[]).stderr, "");
    assert_eq!(client.get("lock").await.unwrap(), None, "the lock was released in the successor");

    let settings = standby.registry(&standby.client().await).await.settings.unwrap();
    assert_eq!((settings.watch_keep_seconds, settings.moves_max), (Some(7200), Some(2)));
    standby.flotilla(&["backup", "schedule", "--wait"]).await.expect(0, &[&url, "last restorable point"]);
    run(cutover).await.expect(0, &["the new cluster is backed up"]);
    source.finish().await;
    standby.finish().await;
}
