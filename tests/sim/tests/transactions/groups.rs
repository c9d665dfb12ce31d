//! The group as the unit of commit: what a transaction costs, the order of its locks, and overload.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Ops;
use flotilla_node::code_probe;
use flotilla_sim::host::Crash;
use flotilla_sim::world::World;
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use super::fixture::{Fixture, PARTICIPANT, PRIMARY, SPARE, keys, simulate};
use crate::scripted::messages;

/// Long enough for all intents and decisions to end.
const SETTLE_TIME: Duration = Duration::from_secs(1);

impl Fixture {
    fn hits(&self, probe: &str) -> u64 {
        self.world.counts().get(probe).copied().unwrap_or(0)
    }

    async fn append(&self, keys: &[String]) {
        let ops = keys.iter().fold(Ops::new(), |ops, key| ops.append(key.clone(), "x"));
        Box::pin(self.client.txn(ops)).await.expect("a commit");
    }

    /// Moves the shards other than the primary to `gids`, and lets the client and the nodes find the leaders.
    async fn place(&self, gids: [u64; 2]) {
        for (shard, gid) in (0..).zip(gids) {
            self.move_shard(shard, gid).await;
        }
        for _ in 0..20 {
            self.append(&keys("warm-up")).await;
        }
        sleep(SETTLE_TIME).await;
    }
}

#[test]
fn log_commands_and_read_index_rounds_depend_on_the_groups_and_not_on_the_shards() {
    const TXNS: u64 = 10;
    simulate(async |fixture| {
        // Only the last decision needs a command of its own to be deleted.
        for (gids, commands, rounds) in [
            ([SPARE.gid, PARTICIPANT.gid], 5 * TXNS + 1, 6),
            ([PARTICIPANT.gid, PARTICIPANT.gid], 3 * TXNS + 1, 4),
            ([PRIMARY.gid, PARTICIPANT.gid], 3 * TXNS + 1, 4),
            ([PRIMARY.gid, PRIMARY.gid], TXNS, 1),
        ] {
            fixture.place(gids).await;
            let commands_before = fixture.hits(code_probe::COMMAND_PROPOSED);
            let rounds_before = fixture.hits(code_probe::READ_INDEX_REQUESTED);
            for number in 0..TXNS {
                fixture.append(&keys(&number.to_string())).await;
            }
            sleep(SETTLE_TIME).await;
            fixture.client.get_many(keys("0")).await.expect("a read");
            assert_eq!(fixture.hits(code_probe::COMMAND_PROPOSED) - commands_before, commands, "{gids:?}");
            assert_eq!(fixture.hits(code_probe::READ_INDEX_REQUESTED) - rounds_before, rounds, "{gids:?}");
            let primary = fixture.shard_status(PRIMARY.shard, PRIMARY.gid).expect("a leader");
            assert_eq!(primary.decisions, 0, "{gids:?}");
        }
    });
}

/// Each of the two groups coordinates transactions that need a key of the other.
#[test]
fn transactions_with_primaries_in_each_others_groups_neither_deadlock_nor_abort() {
    simulate(async |fixture| {
        fixture.place([PRIMARY.gid, PARTICIPANT.gid]).await;
        let keys = keys("hot");
        let conflicts = fixture.hits(code_probe::TXN_CONFLICT);
        join_all((0..20).map(|number| fixture.append(&keys[..2 + number % 2]))).await;
        assert_eq!(fixture.hits(code_probe::TXN_CONFLICT), conflicts);
        let rows = fixture.client.get_many(keys).await.expect("a read");
        assert!(rows.iter().flatten().map(|row| row.value.len()).eq([20, 20, 10]), "{rows:?}");
    });
}

/// The participant is killed before it has stored the commit index of a `Finish`.
#[test]
fn new_leader_aborts_no_attempt_for_a_lock_that_was_released_before_its_term() {
    simulate(async |fixture| {
        fixture.place([SPARE.gid, PARTICIPANT.gid]).await;
        let node = SPARE.nodes[0];
        let kill = move |world: &Arc<World>| assert!(world.crash(node, Crash::Kill));
        fixture.start_at("released".to_owned(), code_probe::TXN_FINISHED, kill).await.expect_success().await;
        sleep(SETTLE_TIME).await;
        fixture.world.host(node).disk.slow_down(50);
        fixture.world.start(node);
        let deadline = Instant::now() + 10 * SETTLE_TIME;
        while fixture.shard_status(SPARE.shard, SPARE.gid).is_none_or(|status| status.intents == 0) {
            assert!(Instant::now() < deadline, "no leader had the released lock");
            sleep(Duration::from_millis(5)).await;
        }
        let conflicts = fixture.hits(code_probe::TXN_CONFLICT);
        fixture.append(&keys("released")).await;
        assert_eq!(fixture.hits(code_probe::TXN_CONFLICT), conflicts);
    });
}

#[test]
fn slow_participant_causes_backpressure_and_no_wasted_commands() {
    const WRITERS: u64 = 64;
    const ROUNDS: u64 = 4;
    simulate(async |fixture| {
        fixture.place([PARTICIPANT.gid; 2]).await;
        for one in PRIMARY.nodes {
            for other in PARTICIPANT.nodes {
                fixture.world.net.degrade(*one, *other, Duration::from_millis(300), 0);
                fixture.world.net.degrade(*other, *one, Duration::from_millis(300), 0);
            }
        }
        let attempts_before = fixture.hits(code_probe::TXN_BEGAN);
        let messages_before = messages(&fixture.world, "Steps");
        let write = async |writer: u64| {
            for round in 0..ROUNDS {
                fixture.append(&keys(&format!("{writer}-{round}"))).await;
            }
        };
        join_all((0..WRITERS).map(&write)).await;
        assert!(fixture.hits(code_probe::TXN_SHED) > 0);
        assert_eq!(fixture.hits(code_probe::TXN_BEGAN) - attempts_before, WRITERS * ROUNDS);
        assert_eq!(fixture.hits(code_probe::TXN_INQUIRY_ABORTED), 0);
        // Alone, a transaction takes four messages, and its inquiries take more.
        let sent = messages(&fixture.world, "Steps") - messages_before;
        assert!(sent < 3 * WRITERS * ROUNDS, "{sent} messages");
    });
}

/// One pass through the lock queue takes about 3 s, and the read needs two in the same attempt.
#[test]
fn read_does_not_starve_behind_large_writes_with_longer_attempts() {
    const WRITERS: u8 = 24;
    simulate(async |fixture| {
        fixture.place([SPARE.gid, PARTICIPANT.gid]).await;
        for node in PRIMARY.nodes {
            fixture.world.net.degrade(*node, SPARE.nodes[0], Duration::from_millis(60), 0);
            fixture.world.net.degrade(SPARE.nodes[0], *node, Duration::from_millis(60), 0);
        }
        let [large, _, small] = keys("hot");
        let write = async |writer: u8| {
            for _ in 0..10 {
                let ops =
                    Ops::new().put(large.clone(), vec![writer; 64 * 1024]).put(small.clone(), vec![writer]);
                Box::pin(fixture.client.txn(ops)).await.expect("a commit");
            }
        };
        let read = async {
            sleep(SETTLE_TIME).await;
            let reader = fixture.client.with_idle_timeout(Duration::from_secs(5));
            Box::pin(reader.get_many([large.clone(), small.clone()])).await.expect("a read")
        };
        let rows = tokio::select! {
            biased;
            _ = join_all((0..WRITERS).map(&write)) => panic!("the read waited for all writes"),
            rows = read => rows,
        };
        let writers: Vec<u8> = rows.iter().flatten().map(|row| row.value[0]).collect();
        assert_eq!(writers, [writers[0]; 2]);
    });
}

/// A third group is paused meanwhile, so the transaction stays open during the whole move.
#[test]
fn transaction_is_regrouped_if_a_shard_leaves_or_joins_one_of_its_groups() {
    simulate(async |fixture| {
        for step in [code_probe::TXN_BEGAN, code_probe::TXN_PREPARED, code_probe::TXN_COMMITTED] {
            for (target, paused) in
                [(PARTICIPANT, PRIMARY), (SPARE, PRIMARY), (PRIMARY, PARTICIPANT), (SPARE, PARTICIPANT)]
            {
                let name = format!("{}-{}-{step}", target.gid, paused.gid);
                let pause = move |world: &Arc<World>| paused.nodes.iter().for_each(|node| world.pause(*node));
                let running = fixture.start_at(name.clone(), step, pause).await;
                fixture.move_shard(SPARE.shard, target.gid).await;
                fixture.heal(&name).await;
                running.expect_success().await;
                assert!(fixture.is_applied(&name).await, "{name} was acknowledged");
            }
        }
    });
}

#[test]
fn read_that_waits_for_an_unavailable_primary_does_not_block_its_other_keys() {
    simulate(async |fixture| {
        let running = fixture.start_at("stuck".to_owned(), code_probe::TXN_PREPARED, |world| {
            PRIMARY.nodes.iter().for_each(|node| assert!(world.crash(*node, Crash::Kill)));
        });
        running.await.kill_client(&fixture.world);
        let [locked, _, _] = keys("stuck");
        let free = keys("free");
        let write = async {
            sleep(SETTLE_TIME).await;
            let started = Instant::now();
            for _ in 0..10 {
                fixture.append(&free[..2]).await;
            }
            started.elapsed()
        };
        tokio::select! {
            biased;
            read = fixture.client.get_many([locked, free[0].clone()]) => panic!("{read:?}"),
            elapsed = write => assert!(elapsed < SETTLE_TIME, "{elapsed:?}"),
        }
    });
}
