//! All nodes of a group die while it is dumped: nobody is waited for without end, and the others serve again. And a node that is
//! drained is not called safe to stop while it alone has files.

use std::time::{Duration, Instant};

use flotilla_client::Kind;
use flotilla_e2e::cluster::{Cluster, eventually, key_of};
use flotilla_proto::kv_v1::Code;
use flotilla_types::ShardId;

use super::fixture::{Fixture, Store, TIMEOUT};

/// While it is frozen and, with `pinned`, after the thaw.
#[tokio::test(flavor = "multi_thread")]
async fn a_group_whose_nodes_are_all_dead_is_given_up() {
    let Some(store) = Store::start() else { return };
    let cluster = Cluster::builder().nodes(5).shards(4).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[4, 5])]).await;
    let config = cluster.config(&client).await;
    let of_one = (0..4).find(|shard| config.owner(ShardId(*shard)).get() == 1).expect("it has shards");
    let key = key_of(of_one, 4, 0);
    let fixture = Fixture { store, cluster };
    fixture.fill(4000).await;
    for until in ["dumped", "pinned"] {
        let until_when = format!("--freeze-until={until}");
        let impatient =
            ["--node-timeout-ms=500", "--freeze-timeout-ms=4000", "--dump-bytes-per-second=100000"];
        fixture.start(until, &[&[&until_when[..]], &impatient[..]].concat()).await;
        let caught = fixture
            .until("dump", |status| {
                let thawed = status["freeze"]["read_only_ms"].is_u64();
                let planned = status["groups"].as_array().is_some_and(|groups| {
                    groups.len() == 2 && groups.iter().all(|group| group["files"].as_u64() > Some(0))
                });
                planned && (until == "dumped" || thawed)
            })
            .await;
        let of_two = &caught["groups"][1];
        assert!(of_two["files_dumped"].as_u64() < of_two["files"].as_u64(), "killed too late: {caught}");
        fixture.cluster.kill9(&[4, 5]);
        let began = Instant::now();
        let over = fixture.until("over", |status| status["state"] == "error").await;
        assert_eq!(over["error"]["code"], "node_lost", "{over}");
        assert_eq!((&over["error"]["phase"], &over["error"]["retryable"]), (&"dump".into(), &true.into()));
        // 4 s while writes wait for it; 30 times 500 ms when they do not.
        let most = Duration::from_secs(if until == "dumped" { 12 } else { 25 });
        assert!(began.elapsed() < most, "{until}: {:?}", began.elapsed());
        let began = Instant::now();
        while let Err(error) = client.put(key.clone(), until).await {
            assert_eq!(error.kind(), Kind::Refused(Code::ReadOnly), "{error}");
            assert!(began.elapsed() < Duration::from_secs(5), "{until}: group 1 is still frozen");
        }
        fixture.cluster.restart(&[4, 5]);
        fixture.over().await;
        fixture.assert_tidy(until).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_waits_for_a_node_that_has_files_to_send() {
    let Some(store) = Store::start() else { return };
    let fixture = Fixture::of(store, Cluster::builder().nodes(4).shards(2), &[(1, &[1, 2, 3])]).await;
    fixture.fill(4000).await;
    fixture.start("drained", &["--codec=none", "--upload-bytes-per-second=20000"]).await;
    let caught = fixture.until("upload", |status| status["state"] == "upload").await;
    let node = caught["groups"][0]["node"].to_string();
    fixture.cluster.flotilla(&["ctl", "drain", &node]).await.expect(0, &["is being drained"]);
    let why = format!("group 1 stays on node {node} while migration {} needs it", caught["id"]);
    eventually("it is said what the drain waits for", TIMEOUT, async || {
        let said = fixture.cluster.flotilla(&["ctl", "nodes"]).await.out;
        if said.contains(&why) { Ok(()) } else { Err(said) }
    })
    .await;
    fixture.cluster.flotilla(&["ctl", "drain", &node]).await.expect(0, &["2 replicas are to go"]);
    fixture.cluster.flotilla(&["migration", "cancel"]).await.expect(0, &[]);
    fixture.cluster.flotilla(&["ctl", "drain", &node, "--wait"]).await.expect(0, &["safe to stop"]);
    fixture.over().await;
    fixture.assert_tidy("drained").await;
}
