//! The cuts of a continuous backup, their write pause, and the limit of a group's backlog.

use flotilla_proto::freeze_v1::cut_request::Step;
use flotilla_proto::kv_v1::command::{Kind, Tick, Write};
use flotilla_proto::kv_v1::{Archive, Code, Command, Expire, Op, WriteId, op};
use flotilla_sim::schedule_workload::controller_state;
use flotilla_sim::world::World;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::simulate;
use crate::scripted::{SECOND, cut_step, freeze, leader_replica, start_continuous_backup};

async fn start_archiving(world: &World, backlog_bytes_max: u64) {
    assert!(cut_step(world, 1, Step::Archive(Archive { backlog_bytes_max, ..Archive::default() })).await);
}

/// Waits for longer than the interval at which a node checks the backlogs, and returns the number of shards
/// that are still archived.
async fn archived_after_check(world: &World) -> usize {
    sleep(7 * SECOND).await;
    leader_replica(world, 1).machine().archives().count()
}

#[test]
fn points_are_added_during_a_freeze() {
    simulate(2, &[1, 2, 3], async |world, client| {
        start_continuous_backup(&world, "continuous", 86_400_000, 1000).await;
        let chain = || controller_state(&world).0.chain;
        client.put("key", "value").await.expect("a write");
        freeze(&world, 1, 60 * SECOND).await;
        let first = chain().expect("a chain").number;
        sleep(5 * SECOND).await;
        assert!(chain().expect("a chain").number >= first + 3);
    });
}

#[test]
fn abandoned_write_pause_ends_by_itself() {
    simulate(1, &[1, 2, 3], async |world, client| {
        assert!(!cut_step(&world, 1, Step::PauseMs(300)).await, "a late step must not start a write pause");
        assert!(
            cut_step(&world, 1, Step::DrainMs(3000)).await && cut_step(&world, 1, Step::PauseMs(300)).await
        );
        let started = Instant::now();
        client.put("key", "value").await.expect("a write");
        assert!((250..400).contains(&started.elapsed().as_millis()), "paused for {:?}", started.elapsed());
    });
}

#[test]
fn shards_of_a_group_share_one_backlog_limit() {
    simulate(2, &[1, 2, 3], async |world, client| {
        start_archiving(&world, 1000).await;
        // The keys are in different shards.
        for (key, archived) in [("a", 2), ("b", 0)] {
            client.put(key, vec![b'v'; 500]).await.expect("a write");
            assert_eq!(archived_after_check(&world).await, archived, "after {key}");
        }
    });
}

#[test]
fn archiving_without_a_continuous_backup_ends_far_below_its_limit() {
    simulate(1, &[1], async |world, client| {
        start_archiving(&world, 1 << 30).await;
        for _ in 0..9 {
            client.put("key", vec![b'v'; 1 << 20]).await.expect("a write");
        }
        assert_eq!(archived_after_check(&world).await, 0);
    });
}

#[test]
fn paused_renewal_precedes_the_expiry_of_its_key() {
    simulate(1, &[1, 2, 3], async |world, client| {
        client.put_with_ttl("key", "value", 100 * SECOND).await.expect("a write");
        assert!(
            cut_step(&world, 1, Step::DrainMs(3000)).await && cut_step(&world, 1, Step::PauseMs(3000)).await
        );
        let now_ms = world.client_env(1).clock.now_ms();
        let id = Some(WriteId { client: u64::MAX, lane: 0, seq: 1, issued_at_ms: now_ms });
        let kind = Some(op::Kind::Expire(Expire { key: "key".into(), ttl_ms: 900_000, expires_at_ms: 0 }));
        let renewal = Kind::Write(Write { id, op: Some(Op { kind }), now_ms, ..Write::default() });
        let expiry = Kind::Expire(Tick { shard: 0, now_ms: now_ms + 200_000 });
        let group = leader_replica(&world, 1);
        let mut waiting = join_all([renewal, expiry].map(|kind| group.propose(Command { kind: Some(kind) })));
        assert!(timeout(SECOND / 5, &mut waiting).await.is_err(), "the commands did not wait");

        assert!(cut_step(&world, 1, Step::Confirm(true)).await);
        for response in waiting.await {
            assert_eq!(response.expect("a commit").reply.expect("a reply").code(), Code::Ok);
        }
        assert!(client.get("key").await.expect("a read").is_some());
    });
}
