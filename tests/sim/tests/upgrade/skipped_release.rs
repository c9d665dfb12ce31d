//! A cluster of release 0.1.0 that is started with this build.

use std::sync::Arc;

use flotilla_client::LockOptions;
use flotilla_sim::host::Crash;
use flotilla_sim::upgrade::{FIRST_RELEASE, PREVIOUS, replica_versions, restart_as};
use flotilla_sim::world::World;
use flotilla_types::cluster_version::{FIRST, SUPPORTED};
use flotilla_types::{GroupId, ShardId};
use tokio::time::sleep;

use crate::continuous::scripted::{assert_cutover_keeps_a_write, cut_over, source_and_standby};
use crate::scripted::{self, SECOND, WAIT_TIMEOUT};

/// Stops all nodes, and starts `nodes` with this build.
async fn stop_all_and_upgrade(world: &Arc<World>, nodes: &[u64]) {
    for node in world.host_ids() {
        world.crash(node, Crash::PowerCut);
    }
    for node in nodes {
        restart_as(world, *node, SUPPORTED).await;
    }
}

#[test]
fn node_never_runs_beside_the_first_release_and_a_stopped_cluster_catches_up_by_itself() {
    let mut plan = scripted::plan(3, 2, vec![(1, vec![1, 2, 3])]);
    plan.settings.cluster_versions = FIRST_RELEASE;
    scripted::with_cluster(plan, async |world, client| {
        client.put("key", "value").await.expect("a write");
        restart_as(&world, 1, SUPPORTED).await;
        assert!(!world.host(1).is_running(), "a rolling upgrade has skipped a release");
        restart_as(&world, 1, FIRST_RELEASE).await;
        scripted::converge(&world, &client).await;

        stop_all_and_upgrade(&world, &[1, 2]).await;
        sleep(WAIT_TIMEOUT).await;
        restart_as(&world, 3, FIRST_RELEASE).await;
        let error = world.host(3).exit_result().expect("node 3 exits").expect_err("it fails").to_string();
        assert!(error.contains("too old to run beside") && error.contains("upgrade this node"), "{error}");
        world.crash(3, Crash::Kill);

        // The cluster serves while it waits for node 3, and refuses what it cannot do yet.
        sleep(WAIT_TIMEOUT).await;
        assert_eq!(replica_versions(&world), [FIRST; 2]);
        let token = client.try_lock("lock", "first", 60 * SECOND).await.expect("a lock");
        let release = async {
            sleep(SECOND).await;
            client.unlock("lock", token).await.expect("a release")
        };
        let (second, _) =
            tokio::join!(Box::pin(client.lock("lock", LockOptions::default())), Box::pin(release));
        assert!(second.expect("the waiter gets the lock").token() > token);
        let refusal =
            client.admin().move_shard(ShardId(0), GroupId(1)).await.expect_err("no pin").to_string();
        assert!(refusal.contains("needs cluster version 2"), "{refusal}");

        restart_as(&world, 3, SUPPORTED).await;
        sleep(WAIT_TIMEOUT).await;
        assert_eq!(replica_versions(&world), [PREVIOUS.max; 3], "only the operator takes the last step");
        client.admin().move_shard(ShardId(0), GroupId(1)).await.expect("a pin");
        assert_eq!(client.get("key").await.expect("a read").expect("the key").value, "value");
    });
}

mod full {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cutover_is_refused_before_its_fence_until_the_source_has_caught_up() {
        let (source, standby) = Box::pin(source_and_standby([FIRST_RELEASE; 2])).await;
        stop_all_and_upgrade(&standby.world, &[1, 2, 3]).await;
        stop_all_and_upgrade(&source.world, &[1, 2]).await;
        sleep(WAIT_TIMEOUT).await;
        assert_eq!(replica_versions(&standby.world), [PREVIOUS.max; 3]);
        let refusal = cut_over(&source, &standby).await.expect_err("clients could not follow");
        let refusal = std::error::Error::source(&refusal).expect("the source's refusal").to_string();
        assert!(refusal.contains("needs cluster version 2"), "{refusal}");
        let controller = source.world.host(1).with_node(|node| node.replicas().controller()).flatten();
        assert_eq!(controller.expect("a replica").machine().backups().cutover, None);

        restart_as(&source.world, 3, SUPPORTED).await;
        sleep(WAIT_TIMEOUT).await;
        Box::pin(assert_cutover_keeps_a_write(&source, &standby)).await;
    }
}
