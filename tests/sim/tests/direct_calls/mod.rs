//! The commands that a gateway passes directly to its own node.

use std::time::Duration;

use bytes::Bytes;
use flotilla_env::net::GrpcService;
use flotilla_node::code_probe;
use flotilla_proto::v1;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_sim::net::{HostId, address, connect};
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::scripted;

fn plan() -> SimPlan {
    scripted::plan(3, 1, vec![(1, vec![1, 2, 3])])
}

fn gateway(world: &World, node: HostId) -> KvClient<GrpcService> {
    KvClient::new(connect(&world.client_env(9), &address(node)))
}

fn probes(world: &World, probe: &str) -> u64 {
    world.failpoints.probes().get(probe).copied().unwrap_or(0)
}

async fn get(world: &World, node: HostId, key: &'static str, stale: bool) -> Result<Bytes, Status> {
    Ok(gateway(world, node).get(v1::GetRequest { key: key.into(), stale }).await?.into_inner().value)
}

async fn increment(world: &World, node: HostId) -> i64 {
    let request = v1::IncrementRequest { key: "counter".into(), delta: Some(1), ..Default::default() };
    gateway(world, node).increment(request).await.expect("an increment").into_inner().value
}

#[test]
fn commands_at_the_leader_and_stale_gets_at_a_follower_stay_in_their_node() {
    scripted::with_cluster(plan(), async |world, client| {
        client.put("warm-up", "v").await.expect("a write");
        let leader = scripted::leader(&world, 1);
        assert_eq!(increment(&world, leader).await, 1);
        sleep(Duration::from_secs(1)).await;
        let counts =
            || (probes(&world, code_probe::LOCAL_COMMAND), scripted::messages(&world, "CommandStream"));
        let (direct, streamed) = counts();

        for _ in 0..10 {
            assert_eq!(get(&world, leader % 3 + 1, "counter", true).await.expect("a read"), "1");
        }
        assert_eq!(increment(&world, leader).await, 2);
        assert_eq!(get(&world, leader, "counter", false).await.expect("a read"), "2");
        assert_eq!(counts(), (direct + 12, streamed));
    });
}

#[test]
fn stale_get_leaves_a_replica_that_has_lost_its_leader() {
    scripted::with_cluster(plan(), async |world, client| {
        client.put("key", "old").await.expect("a write");
        let leader = scripted::leader(&world, 1);
        let follower = leader % 3 + 1;
        scripted::separate(&world, &[leader], &[follower]);
        client.put("key", "new").await.expect("a write");
        sleep(Duration::from_secs(3)).await;
        let mut values = Vec::new();
        for _ in 0..20 {
            values.push(get(&world, follower, "key", true).await.expect("a read"));
        }
        assert!(values.contains(&"new".into()), "{values:?}");
    });
}

#[test]
fn deposed_leader_serves_no_old_value_and_its_write_is_applied_once() {
    scripted::with_cluster(plan(), async |world, client| {
        client.put("key", "old").await.expect("a write");
        let old = scripted::leader(&world, 1);
        assert_eq!(increment(&world, old).await, 1);
        scripted::separate(&world, &[old], &[1, 2, 3]);
        let read = async {
            client.put("key", "new").await.expect("a write");
            let heal = async {
                sleep(Duration::from_secs(1)).await;
                world.net.heal_all();
            };
            tokio::join!(get(&world, old, "key", false), heal).0.expect("a read")
        };
        let (counter, value) = tokio::join!(Box::pin(increment(&world, old)), Box::pin(read));
        assert_eq!((counter, value), (2, "new".into()));
        assert_eq!(increment(&world, old).await, 3);
    });
}

#[test]
fn cancelled_write_is_applied_at_most_once_and_does_not_disturb_the_next_on_its_lane() {
    scripted::with_cluster(plan(), async |world, client| {
        client.put("warm-up", "v").await.expect("a write");
        let leader = scripted::leader(&world, 1);
        let mut counter = increment(&world, leader).await;
        let mut applied_after_cancel = 0;
        for wait_ms in 0..12 {
            let first = timeout(Duration::from_millis(wait_ms), Box::pin(increment(&world, leader))).await;
            let second = increment(&world, leader).await;
            assert!(second > counter, "the second write got the reply to an earlier one");
            sleep(Duration::from_millis(100)).await;
            let third = increment(&world, leader).await;
            let first_applied = third - counter - 2;
            assert!((i64::from(first.is_ok())..=1).contains(&first_applied), "{counter}, then {third}");
            applied_after_cancel += first_applied * i64::from(first.is_err());
            counter = third;
        }
        assert!(applied_after_cancel > 0, "no write was cancelled in flight");
    });
}

#[test]
fn known_large_value_is_read_once() {
    scripted::with_cluster(plan(), async |world, client| {
        client.put("large", vec![7; 200 * 1024]).await.expect("a write");
        let leader = scripted::leader(&world, 1);
        for node in [leader, leader % 3 + 1] {
            get(&world, node, "warm-up", false).await.expect("a read");
            get(&world, node, "large", false).await.expect("a read");
            let before = probes(&world, code_probe::READ_INDEX_REQUESTED);
            assert_eq!(get(&world, node, "large", false).await.expect("a read").len(), 200 * 1024);
            assert_eq!(probes(&world, code_probe::READ_INDEX_REQUESTED), before + 1);
        }
    });
}
