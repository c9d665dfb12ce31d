//! The gateway before `flotilla init`, during a graceful shutdown, and without a controller.

use std::time::Duration;

use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_proto::v1::ErrorReason;

use super::{get, lock, ok, put, refused};

#[tokio::test(flavor = "multi_thread")]
async fn gateway_works_from_before_init_until_shutdown_and_without_a_controller() {
    let cluster = Cluster::builder().controllers(1).start_uninitialised().await;
    let mut kv = cluster.gateway(3);
    assert!(refused(kv.put(put("k", "early")).await, ErrorReason::NotInitialized).contains("flotilla init"));
    cluster.flotilla(&["init", "--shards", "4", "--groups-per-node=0", "--replicas=0"]).await.expect(0, &[]);
    let client = cluster.client().await;
    eventually("all nodes have registered", WAIT_TIMEOUT, async || {
        let nodes = cluster.registry(&client).await.nodes.len();
        if nodes == 3 { Ok(()) } else { Err(format!("{nodes} nodes")) }
    })
    .await;
    eventually("a write before the first join names the next step", WAIT_TIMEOUT, async || {
        let status = kv.put(put("k", "early")).await.expect_err("there is no group");
        status.message().contains("flotilla ctl join").then_some(()).ok_or(status.to_string())
    })
    .await;
    cluster.join(&client, &[(1, &[2])]).await;
    assert!(ok(kv.put(put("k", "one")).await).created);

    // The get follows the lock request on its connection, so that request has arrived when the node stops.
    ok(kv.lock(lock("job", "first", 0)).await);
    let mut waiter = kv.clone();
    let (waited, ()) = tokio::join!(biased; waiter.lock(lock("job", "second", 3_600_000)), async {
        ok(kv.get(get("k")).await);
        cluster.stop(&[3]).await;
    });
    refused(waited, ErrorReason::ShuttingDown);

    // Node 3 has no replica, so all that it knows after the restart is its saved topology.
    cluster.kill9(&[1]);
    cluster.restart(&[3]);
    eventually("node 3 serves a write", WAIT_TIMEOUT, async || {
        kv.put(put("k", "two")).await.map_err(|status| status.to_string())
    })
    .await;
    assert_eq!(ok(kv.get(get("k")).await).value, "two");

    // A slow host may deliver the gateway's explanation only after the caller's deadline.
    cluster.node(2).pause();
    for (is_write, expected) in [(true, "OUTCOME_UNKNOWN"), (false, "UNAVAILABLE")] {
        eventually("the gateway explains a failure before the deadline", WAIT_TIMEOUT, async || {
            let status = match is_write {
                true => kv.put(with_deadline(put("k", "three"))).await.expect_err("the group is paused"),
                false => kv.get(with_deadline(get("k"))).await.expect_err("the group is paused"),
            };
            let is_expected = status.metadata().get("flotilla-reason").is_some_and(|found| found == expected);
            if is_expected { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
    }
    cluster.node(2).resume();
    cluster.check_process_health();
}

fn with_deadline<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(Duration::from_millis(700));
    request
}
