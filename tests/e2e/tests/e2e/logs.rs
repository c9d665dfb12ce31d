//! What real nodes log, `flotilla ctl log-level`, and `flotilla doctor`.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use flotilla_e2e::cluster::wait::{WAIT_TIMEOUT, wait_for_line};
use flotilla_e2e::cluster::{Cluster, NodeProcess, binary, eventually, ports, secure, shards_of};
use flotilla_e2e::rows::{make_rows, put_all};
use flotilla_proto::ctrl_v1::access::{Grant, Permission, hash_token};
use flotilla_proto::monitor_v1::GetActivityRequest;
use flotilla_proto::monitor_v1::monitor_service_client::MonitorServiceClient;
use flotilla_test_support::tools;
use serde_json::{Value, json};

const ALL_NODES: &[u64] = &[1, 2, 3];

#[tokio::test(flavor = "multi_thread")]
async fn routine_operations_log_their_events_as_json_and_no_error() {
    let builder = Cluster::builder().shards(4).tiny_snapshots().env_vars(&[("FLOTILLA_LOG_JSON", "true")]);
    let (cluster, client) = builder.start_with_groups(&[(1, &[1, 2]), (2, ALL_NODES)]).await;
    let logged = async |event: &str, message: &str| {
        wait_for_line(|| cluster.logs(), &[&format!("\"event\":\"{event}\""), message]).await;
    };
    logged("group_joined", "group 2 has joined the cluster on nodes 1").await;
    put_all(&client, &make_rows("row", 100, 100)).await;

    let shard = shards_of(&cluster.config(&client).await, 2)[0];
    cluster.flotilla(&["ctl", "move", &shard.to_string(), "1", "--wait"]).await.expect(0, &[]);
    logged("shard_move_started", &format!("shard {shard} is moving from group 2 to group 1")).await;
    logged("shard_move_finished", &format!("shard {shard} has moved from group 2 to group 1")).await;

    // Without its log, the group must send a new replica a snapshot.
    let key = flotilla_e2e::cluster::key_in_shard(shard, 4, 0);
    eventually("group 1 has compacted its log", WAIT_TIMEOUT, async || {
        client.put(key.clone(), "value").await.expect("a put");
        let view = cluster.view().await;
        let purged: Vec<u64> = view.replicas(1).map(|entry| entry.replica.purged).collect();
        purged.iter().all(|index| *index > 0).then_some(()).ok_or(format!("{purged:?}"))
    })
    .await;
    cluster.flotilla(&["ctl", "add-replica", "1", "3", "--wait"]).await.expect(0, &[]);
    logged("replica_change_started", "group 1 is changing its replicas: adding node 3 (requested)").await;
    logged("snapshot_sent", "snapshot of group 1 to node 3").await;
    logged("snapshot_received", "snapshot of group 1").await;
    logged("replica_change_finished", "group 1 now has its replicas on nodes 1").await;

    cluster.flotilla(&["backup", "start", &cluster.backup_url("b"), "--wait"]).await.expect(0, &[]);
    logged("group_frozen", "group 2 is frozen for migration 1").await;
    logged("group_thawed", "group 2 is thawed").await;
    logged("migration_ended", "migration 1 has ended in state done").await;

    for node in ALL_NODES {
        cluster.stop(&[*node]).await;
        client.put(key.clone(), "value").await.expect("two nodes are a quorum");
        cluster.restart(&[*node]);
        cluster.wait_settled(&client).await;
    }
    cluster.stop(ALL_NODES).await;
    let log = cluster.logs();
    let parse = |line| serde_json::from_str(line).unwrap_or_else(|_| panic!("not JSON: {line}"));
    let lines: Vec<Value> = log.lines().map(parse).collect();
    let errors: Vec<&Value> = lines.iter().filter(|line| line["level"] == "ERROR").collect();
    assert!(errors.is_empty(), "{errors:#?}");
    let count = |event: &str| lines.iter().filter(|line| line["fields"]["event"] == event).count();
    assert_eq!(["node_started", "node_stopping", "node_stopped"].map(count), [6; 3], "{log}");
}

/// Returns the files of an archive by their paths below its top directory.
fn unpack(archive: &Path) -> BTreeMap<String, String> {
    let tar = |arguments: &[&str]| {
        let output = Command::new("tar").arg("-f").arg(archive).args(arguments).output().expect("tar runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("the files are text")
    };
    let read = |path: &str| (path.split_once('/').expect("a directory").1.to_owned(), tar(&["-xzO", path]));
    tar(&["-tz"]).lines().map(read).collect()
}

/// Returns each line of the cluster's private keys.
fn private_key_lines(cluster: &Cluster) -> Vec<String> {
    let paths = std::fs::read_dir(cluster.certs_dir()).expect("a directory").flatten().map(|it| it.path());
    let keys = paths.filter(|path| path.extension().is_some_and(|it| it == "key"));
    let text: String = keys.map(|path| std::fs::read_to_string(path).expect("a key")).collect();
    text.lines().filter(|line| line.len() > 20).map(str::to_owned).collect()
}

/// Checks that `ctl log-level` changes what node 1 logs, and nothing on node 2.
async fn turn_on_trace_lines(cluster: &Cluster, admin: &str, user: &str) {
    let log_level = async |token: &str, arguments: &[&str]| {
        cluster.flotilla_as(&["--token", token], &[&["--json", "ctl", "log-level"], arguments].concat()).await
    };
    log_level(user, &["debug"]).await.expect(5, &["not an admin"]);
    log_level(admin, &["degub"]).await.expect(2, &["neither a level"]);
    log_level(admin, &["audit=off"]).await.expect(2, &["audit log cannot be changed"]);
    log_level(admin, &["debug", "--node", "9"]).await.expect(1, &["node 9 does not exist"]);
    assert!(!cluster.logs().contains(" DEBUG "));
    let verbose = "trace,h2=debug,tonic=trace";
    log_level(admin, &[verbose, "--node", "1"]).await.expect(0, &[]);
    let nodes = log_level(admin, &[]).await.expect(0, &[]).json()["nodes"].take();
    assert_eq!([&nodes[0]["filter"], &nodes[1]["filter"]], [&json!(verbose), &json!("info")]);
    cluster.node(1).wait_for_log(&[" DEBUG "]).await;
    assert!(!cluster.node(2).log_text().contains(" DEBUG "));
    let audit = ["admin action", "user=\"operator\"", "client=127.0.0.1:", "/SetLogFilter", verbose];
    cluster.node(1).wait_for_log(&audit).await;
}

mod full {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn address_in_controllers_at_which_no_node_answers_is_logged_until_one_does() {
        let cluster = Cluster::single_node().shards(1).start_uninitialised().await;
        cluster.stop(&[1]).await;
        let unused = format!("127.0.0.1:{}", ports::allocate());
        let mut spec = cluster.node(1).spec().clone();
        spec.controllers.push((2, unused.clone()));
        let node = NodeProcess::new(spec.clone(), cluster.dir());
        node.start();
        let parts = ["WARN", "event=controller_unreachable", &unused, "refused", "correct --controllers"];
        node.wait_for_log(&parts).await;

        let listen = format!("127.0.0.1:{}", ports::allocate());
        spec.node = 2;
        spec.listen = listen.clone();
        spec.advertise = listen;
        spec.peer_listen = unused.clone();
        spec.peer_advertise = unused.clone();
        let second = NodeProcess::new(spec, cluster.dir());
        second.start();
        node.wait_for_log(&["event=controller_reachable", &unused]).await;
        assert_eq!(node.log_text().matches("event=controller_unreachable").count(), 1, "{}", node.log_tail());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn doctor_and_log_level_work_without_a_quorum_and_the_archive_holds_no_secret() {
        let env_vars =
            [("AWS_SECRET_ACCESS_KEY", "aws-secret-1"), ("FLOTILLA_STORE_TOKEN", "store-secret-2")];
        let cluster = Cluster::builder().shards(2).secure().http().env_vars(&env_vars).start().await;
        let root = cluster.client().await;
        cluster.join(&root, &[(1, ALL_NODES)]).await;
        let admin = secure::add_user(&root, "operator", vec![Grant::new(Permission::Admin, "")]).await;
        let user = secure::add_user(&root, "alice", vec![Grant::new(Permission::Write, "")]).await;
        turn_on_trace_lines(&cluster, &admin, &user).await;
        cluster
            .flotilla_as(&["--token", &user], &["put", "key-secret-3", "value-secret-4"])
            .await
            .expect(0, &[]);
        let body = r#"{"target": "https://name:url-secret-5@store.invalid/?token=url-secret-5"}"#;
        cluster.http_as(1, &cluster.anonymous_tls(), Some(&admin), "POST /api/cloud-migration", body).await;

        for (token, sees_events) in [(&admin, true), (&user, false)] {
            let service = cluster.service_with_token(1, token);
            let response =
                MonitorServiceClient::new(service).get_activity(GetActivityRequest { events_max: 99 }).await;
            let events = response.expect("any user may call it").into_inner().events;
            assert_eq!(events.iter().any(|it| it.event == "node_started"), sees_events, "{events:?}");
        }

        cluster.kill9(&[2, 3]);
        let path = cluster.dir().join("doctor.tar.gz");
        let doctor = ["doctor", path.to_str().expect("UTF-8")];
        cluster.flotilla_as(&["--token", &user], &doctor).await.expect(5, &["not an admin"]);
        assert!(!path.exists());
        let expected = ["1 of 3 nodes", "lacks node 2", "lacks node 3"];
        cluster.flotilla_as(&["--token", &admin], &doctor).await.expect(0, &expected);
        cluster.flotilla(&doctor).await.expect(2, &["already exists"]);
        cluster
            .flotilla(&["ctl", "log-level", "default"])
            .await
            .expect(1, &["info", "node 2", "unreachable"]);

        assert_eq!(path.metadata().expect("the archive").permissions().mode() & 0o777, 0o600);
        let files = unpack(&path);
        for (name, part) in [
            ("status.txt", "unreachable"),
            ("status.json", "\"healthy\": false"),
            ("topology.json", "move-bytes-per-second"),
            ("missing.txt", "node 3"),
            ("node-1/replicas.txt", "applied"),
            ("node-1/settings.json", "\"heartbeat_ms\""),
            ("node-1/metrics.txt", "flotilla_requests_total"),
            ("node-1/log.txt", "event=node_started"),
            ("node-1/log.txt", "https://store.invalid/"),
        ] {
            assert!(files.get(name).is_some_and(|text| text.contains(part)), "{name}: {:?}", files.get(name));
        }
        let mut secrets = private_key_lines(&cluster);
        assert!(secrets.len() > 5, "{secrets:?}");
        for token in [admin, user] {
            let hash = hash_token(&token);
            let hex = hash.iter().map(|byte| format!("{byte:02x}")).collect();
            secrets.extend([token[token.len() - 16..].to_owned(), hex, format!("{hash:?}")]);
        }
        secrets.extend(["-secret-", " DEBUG ", " TRACE "].map(str::to_owned));
        for (name, text) in &files {
            let leak = text.lines().find(|line| secrets.iter().any(|secret| line.contains(secret)));
            assert_eq!(leak, None, "{name}");
        }
    }
}

mod root {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn slow_fsync_and_the_request_that_it_delays_are_logged_without_the_key() {
        tools::require_root();
        let cluster = Cluster::single_node().shards(1).start().await;
        let client = cluster.client().await;
        let node = cluster.node(1);
        cluster.join(&client, &[(1, &[1])]).await;
        let pid = node.pid().expect("the node is running").as_raw_nonzero().to_string();
        let mut strace: Command = binary::command_with_pdeathsig(&tools::system("strace"));
        strace.args(["-f", "-qq", "-o", "/dev/null", "-p", &pid, "-e", "trace=fdatasync"]);
        strace.args(["-e", "inject=fdatasync:delay_enter=1100000"]).stderr(Stdio::null());
        let mut strace =
            tokio::process::Command::from(strace).kill_on_drop(true).spawn().expect("strace starts");
        let is_logged = eventually("the node logs both events", WAIT_TIMEOUT, async || {
            client.put("private-key", "value").await.expect("a slow put succeeds");
            let log = node.log_text();
            let has_both = log.contains("event=slow_fsync") && log.contains("event=slow_request");
            let has_exited = strace.try_wait().expect("strace can be waited for").is_some();
            (has_both || has_exited).then_some(has_both).ok_or(log)
        });
        assert!(is_logged.await, "strace cannot attach; a container needs CAP_SYS_PTRACE for this test");
        let log = node.log_text();
        assert!(log.contains("a slow put request to group 1 took") && !log.contains("private-key"), "{log}");
    }
}
