//! Groups whose gid is chosen automatically: `auto-groups`, `groups-per-node` and `ctl join --count`.

use std::time::Duration;

use flotilla_e2e::cluster::binary::{self, DownGuard, run_local};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::{Cluster, eventually, ports, shards_of};
use flotilla_e2e::load::Appenders;
use serde_json::json;
use tempfile::TempDir;

/// Waits until `flotilla status` exits with `code` and prints `text`.
async fn wait_for_status(cluster: &Cluster, code: i32, text: &str) {
    eventually(text, Duration::from_secs(90), async || {
        let status = cluster.flotilla(&["status"]).await;
        (status.exit_code == code && status.stdout.contains(text)).then_some(()).ok_or(status.stdout)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_after_a_plain_init_grows_to_three_and_survives_losing_the_first() {
    let cluster = Cluster::builder().controllers(1).zones(&["a", "b", "c"]).start_uninitialised().await;
    cluster.kill9(&[2, 3]);
    cluster.flotilla_with_timeout("60s", &["init"]).await.expect(0, &["created group 1"]);
    cluster.flotilla(&["put", "key", "kept"]).await.expect(0, &[]);
    wait_for_status(&cluster, 0, "healthy, but with a single point of failure").await;
    cluster.restart(&[2]);
    wait_for_status(&cluster, 1, "the controller and group 1 have 1 of 3 replicas").await;
    cluster.restart(&[3]);
    wait_for_status(&cluster, 0, "zones: a (node 1), b (node 2), c (node 3)").await;
    cluster.flotilla(&["ctl", "settings", "replicas=1"]).await.expect(1, &["--force"]);
    cluster.kill9(&[1]);
    cluster.flotilla(&["get", "key"]).await.expect(0, &["kept"]);
    cluster.flotilla(&["ctl", "settings", "replicas=2", "--force"]).await.expect(0, &[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_node_gets_a_group_and_shards_under_load() {
    let cluster = Cluster::builder().nodes(4).shards(8).start_uninitialised().await;
    cluster.kill9(&[4]);
    let init = ["init", "--shards", "8", "--if-needed"];
    cluster.flotilla_with_timeout("60s", &init).await.expect(0, &["created group 1"]);
    cluster.flotilla(&["ctl", "settings", "balance-replicas-after=1h"]).await.expect(0, &[]);
    let client = cluster.client().await;
    let appenders = Appenders::start(&cluster, 3).await;

    cluster.restart(&[4]);
    eventually("group 2 has joined on node 4", Duration::from_secs(90), async || {
        let registry = client.admin().registry().await.map_err(|error| error.to_string())?;
        let status = client.admin().scheduler_status().await.map(|status| status.auto_join);
        registry.group(2).filter(|group| group.has_replica_on(4)).map(drop).ok_or(format!("{status:?}"))
    })
    .await;
    let config = cluster.wait_settled(&client).await;
    assert_eq!((config.num, shards_of(&config, 2).len()), (2, 4));
    appenders.wait_for_acks(20).await;
    appenders.stop_and_verify(&client).await;
    cluster.flotilla(&["ctl", "nodes"]).await.expect(0, &["auto-groups asks", "the cluster has 2"]);
    wait_for_status(&cluster, 0, "balancing is pending: group").await;

    // A repeated `init` does not undo what the operator has changed since.
    cluster.flotilla(&["ctl", "settings", "groups-per-node=0"]).await.expect(0, &[]);
    cluster.flotilla(&init).await.expect(0, &["nothing was changed"]);
    assert_eq!(client.admin().scheduler_status().await.expect("a status").auto_join, "");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn join_chooses_gids_and_nodes() {
    let cluster = Cluster::builder().nodes(4).controllers(1).shards(4).zones(&["a", "b", "c", "c"]);
    let cluster = cluster.start().await;
    let joined = cluster.flotilla(&["--json", "ctl", "join", "--nodes", "1,2,3"]).await.expect(0, &[]);
    assert_eq!(joined.json(), json!({ "config": 1, "groups": { "1": [1, 2, 3] } }));
    let joined = cluster.flotilla(&["ctl", "join", "--count", "1", "--wait"]).await;
    joined.expect(0, &["created group 2 on nodes 1, 2, 4", "config 2 is committed and settled"]);
    cluster.flotilla(&["ctl", "join", "--count", "0"]).await.expect(2, &["--count", "1024"]);
    cluster.flotilla(&["ctl", "join", "--count", "1", "3=1"]).await.expect(2, &["cannot be used with"]);

    // The scheduler must not repair the groups before the command has looked at them.
    cluster.flotilla(&["ctl", "settings", "replica-changes-max=0", "replicas=3"]).await.expect(0, &[]);
    let weak = cluster.flotilla(&["ctl", "join", "3=4", "4=1,3,4", "--wait"]).await.expect(0, &[]);
    for warning in ["group 3 has only 1 of 3 replicas", "group 4 depends on zone \"c\""] {
        assert!(weak.stderr.contains(warning), "{weak:?}");
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn up_creates_the_groups_and_turns_the_policy_on() {
    let _permit = limiter::acquire(Weight::Light).await;
    let temp_dir = TempDir::new().expect("a temporary directory");
    let dir = temp_dir.path();
    let base = ports::allocate_base(3);
    let _down = DownGuard(dir);
    let up = ["--base-port", &base.to_string(), "--shards", "4", "--groups-per-node", "2", "--detach"];
    run_local("up", dir, &up).await.expect(0, &[]);
    let nodes = binary::run(&["--endpoints", &format!("127.0.0.1:{}", base + 1), "ctl", "nodes"]).await;
    nodes.expect(0, &["groups-per-node=2 asks", "the cluster has 4"]);
    let other = run_local("up", dir, &["--groups-per-node", "3", "--detach"]).await;
    other.expect(2, &["created with --groups-per-node 2"]);
}
