//! Transactions across shards: a fault at each step of the two-phase commit, and seeds with the transaction
//! workload.

mod fixture;
mod groups;
mod large;
mod outages;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::ByteString;
use flotilla_client::{ErrorKind, ScanRange, WatchOptions};
use flotilla_node::code_probe;
use flotilla_node::recovery::Operator;
use flotilla_sim::host::Crash;
use flotilla_sim::liveness::key_in_shard;
use flotilla_sim::migration_workload::MigrationWorkload;
use flotilla_sim::net::address;
use flotilla_sim::recovery_workload;
use flotilla_sim::world::World;
use tokio::time::sleep;

use self::fixture::{PARTICIPANT, PRIMARY, SPARE, keys, simulate};
use crate::scripted::{leader, separate};
use crate::watch::{events_until_synced, resume};

/// The steps of the protocol, and whether a transaction is committed if its coordinator dies there and its
/// client does not retry. `None` allows both outcomes.
const STEPS: [(&str, Option<bool>); 7] = [
    (code_probe::TXN_BEGAN, Some(false)),
    (code_probe::TXN_VOTED, Some(false)),
    (code_probe::TXN_PREPARED, Some(false)),
    (code_probe::TXN_COMMIT_PROPOSED, None),
    (code_probe::TXN_COMMITTED, Some(true)),
    (code_probe::TXN_FINISHED, Some(true)),
    (code_probe::TXN_FORGOTTEN, Some(true)),
];
/// The steps just before and after the commit point. The participants hold their locks at both.
const LOCKED_STEPS: [(&str, bool); 2] =
    [(code_probe::TXN_PREPARED, false), (code_probe::TXN_COMMITTED, true)];
/// Longer than an election, and than the time after which a participant inquires.
const OUTAGE: Duration = Duration::from_secs(3);

#[test]
fn transaction_is_applied_and_watched_once_if_a_leader_fails_at_any_step() {
    simulate(async |fixture| {
        let mut watch = fixture.client.watch(ScanRange::All, WatchOptions::default()).await.expect("a watch");
        for fault in ["kill", "power-cut", "pause"] {
            for (gid, (step, _)) in
                [PRIMARY.gid, PARTICIPANT.gid].map(|gid| STEPS.map(|it| (gid, it))).concat()
            {
                let name = format!("{fault}-{gid}-{step}");
                let node = leader(&fixture.world, gid);
                let running = fixture.start_at(name.clone(), step, move |world| match fault {
                    "pause" => world.pause(node),
                    "kill" => assert!(world.crash(node, Crash::Kill)),
                    _ => assert!(world.crash(node, Crash::PowerCut)),
                });
                Box::pin(running).await.expect_success().await;
                assert!(fixture.is_applied(&name).await, "{name} was acknowledged");
                // A paused coordinator now continues an attempt that its successor has replaced.
                fixture.heal(&name).await;
                assert!(fixture.is_applied(&name).await, "{name} was undone");
                let events = events_until_synced(&mut watch).await;
                let mut changed: Vec<_> = events.iter().map(|event| (event.shard, &event.key[..])).collect();
                changed.sort_unstable();
                assert!(
                    changed.iter().map(|(_, key)| *key).eq(keys(&name).iter().map(String::as_bytes)),
                    "{name}: {events:?}"
                );
            }
        }
    });
}

#[test]
fn coordinator_completes_a_transaction_whose_client_dies_at_any_step() {
    simulate(async |fixture| {
        for (step, _) in STEPS {
            fixture.start_at(step.to_owned(), step, |_| ()).await.kill_client(&fixture.world);
            sleep(OUTAGE).await;
            assert!(fixture.is_applied(step).await, "{step}");
            fixture.heal(step).await;
        }
    });
}

#[test]
fn participants_resolve_their_locks_if_client_and_coordinator_die_at_any_step() {
    simulate(async |fixture| {
        for (step, is_committed) in STEPS {
            let node = leader(&fixture.world, PRIMARY.gid);
            let running =
                fixture.start_at(step.to_owned(), step, move |world| assert!(world.crash(node, Crash::Kill)));
            running.await.kill_client(&fixture.world);
            let is_applied = fixture.is_applied(step).await;
            assert_eq!(is_applied, is_committed.unwrap_or(is_applied), "{step}");
            fixture.heal(step).await;
            assert_eq!(fixture.is_applied(step).await, is_applied, "{step}, after the restart");
        }
        assert!(fixture.world.counts().contains_key(code_probe::TXN_INQUIRY_ABORTED));
    });
}

/// The other group is paused meanwhile, so the transaction stays open during the whole move.
#[test]
fn intents_and_decisions_move_with_their_shard_at_any_step() {
    simulate(async |fixture| {
        for (moved, paused) in [(PARTICIPANT, PRIMARY), (PRIMARY, PARTICIPANT)] {
            let mut open_after_move = 0;
            for (step, _) in STEPS {
                let name = format!("{}-{step}", moved.gid);
                let pause = move |world: &Arc<World>| paused.nodes.iter().for_each(|node| world.pause(*node));
                let running = fixture.start_at(name.clone(), step, pause).await;
                fixture.move_shard(moved.shard, SPARE.gid).await;
                let status = fixture.shard_status(moved.shard, SPARE.gid).expect("the shard has moved");
                open_after_move += status.intents + status.decisions;
                fixture.heal(&name).await;
                running.expect_success().await;
                assert!(fixture.is_applied(&name).await, "{name} was acknowledged");
                fixture.move_shard(moved.shard, moved.gid).await;
                fixture.heal(&name).await;
            }
            assert!(open_after_move >= 2, "{moved:?} took only {open_after_move} records along");
        }
    });
}

#[test]
fn backup_waits_for_open_intents_and_holds_all_or_none_of_their_transaction() {
    simulate(async |fixture| {
        let world = &fixture.world;
        // The intent must stay open although the controller reaches both groups.
        world.net.refuse_relays();
        let mut backups = MigrationWorkload::new(fixture.world.clone());
        for (step, is_committed) in LOCKED_STEPS {
            let node = leader(world, PRIMARY.gid);
            let running = fixture.start_at(step.to_owned(), step, move |world| {
                separate(world, PRIMARY.nodes, PARTICIPANT.nodes);
                world.crash(node, Crash::Kill);
            });
            running.await.kill_client(world);
            sleep(OUTAGE).await;
            world.start(node);
            let freezes = || world.counts().get(code_probe::GROUP_FROZEN).copied();
            let freezes_before = freezes();
            let reconnect = async {
                while freezes() == freezes_before {
                    sleep(Duration::from_millis(10)).await;
                }
                sleep(OUTAGE).await;
                let status = fixture.shard_status(PARTICIPANT.shard, PARTICIPANT.gid).expect("a leader");
                assert_eq!(status.intents, 1, "{step}");
                world.net.heal_all();
            };
            let (dump, ()) = tokio::join!(Box::pin(backups.take_backup()), reconnect);
            let rows = dump.expect("a backup").rows;
            let dumped = keys(step).map(|key| rows.contains_key(&ByteString(key.into())));
            assert_eq!(dumped, [is_committed; 3], "{step}");
            fixture.heal(step).await;
        }
    });
}

#[test]
fn only_the_locked_keys_are_unavailable_while_the_primary_has_no_quorum() {
    simulate(async |fixture| {
        let hasty = fixture.client.with_timeout(OUTAGE);
        for (step, is_committed) in LOCKED_STEPS {
            let running = fixture.start_at(step.to_owned(), step, |world| {
                separate(world, PRIMARY.nodes, PARTICIPANT.nodes);
                PRIMARY.nodes.iter().for_each(|node| assert!(world.crash(*node, Crash::Kill)));
            });
            running.await.kill_client(&fixture.world);
            let [_, locked, _] = keys(step);
            let read = hasty.get(locked.clone()).await.expect_err("the key is locked");
            assert!(read.is_retryable(), "{read}");
            hasty.put(locked.clone(), "lost").await.expect_err("the key is locked");
            hasty
                .put(key_in_shard("other", PARTICIPANT.shard, 3), "value")
                .await
                .expect("no lock is on this key");
            let status = fixture.shard_status(PARTICIPANT.shard, PARTICIPANT.gid).expect("a leader");
            let oldest = status.oldest_intent.map(|intent| (intent.primary, intent.keys));
            assert_eq!((status.intents, oldest), (1, Some((PRIMARY.shard, 1))), "{step}");
            fixture.heal(step).await;
            assert_eq!(fixture.is_applied(step).await, is_committed, "{step}");
        }
    });
}

/// The survivor was the group's leader, so it has every committed entry.
#[test]
fn recovery_that_loses_nothing_keeps_a_transaction_atomic_and_ends_the_feed() {
    for (owner, (step, is_committed)) in
        [PRIMARY, PARTICIPANT].map(|it| LOCKED_STEPS.map(|step| (it, step))).concat()
    {
        simulate(async |fixture| {
            let world = &fixture.world;
            let name = format!("{}-{step}", owner.gid);
            let key = keys(&name)[owner.shard as usize].clone();
            let watch =
                fixture.client.watch(ScanRange::Key(key.clone().into()), WatchOptions::default()).await;
            let from = watch.expect("a watch").cursor();
            let coordinator = leader(world, PRIMARY.gid);
            let survivor = leader(world, owner.gid);
            let lost: BTreeSet<_> = owner.nodes.iter().copied().filter(|node| *node != survivor).collect();
            let victims: Vec<_> = lost.iter().copied().chain([coordinator]).collect();
            let running = fixture.start_at(name.clone(), step, move |world| {
                victims.iter().for_each(|node| assert!(world.crash(*node, Crash::Kill)));
            });
            running.await.kill_client(world);
            world.start(coordinator);
            sleep(OUTAGE).await;
            let operator = Operator::new(world.client_env(2), vec![address(1)]);
            let began = Box::pin(recovery_workload::begin(world, &operator, &lost, None, &world.rng)).await;
            assert_eq!(began.map_err(|error| error.message), Ok(true), "{name}");

            assert_eq!(fixture.is_applied(&name).await, is_committed, "{name}");
            let resumed = resume(&fixture.client, ScanRange::Key(key.into()), from).await;
            assert_eq!(resumed.expect_err("the shard may have lost events").kind(), ErrorKind::Compacted);
            let again = fixture.start_at(format!("{name}-again"), code_probe::TXN_COMMITTED, |_| ());
            again.await.expect_success().await;
        });
    }
}

#[test]
fn transactions_are_serializable_under_faults_moves_and_backups() {
    let flags = "--with crash,partition,failpoints --failpoints abandoned_txn,slow_txn_step --shards 6 \
                 --txn-clients 5 --watchers 4 --clients 1 --admins 1 --migrates true --faults-ms 8000";
    let names = ["txns_committed", "bank_reads", "watch_events", "txn_recovered", "moves", "migrations_done"];
    crate::assert_seeds_reach(1..=3, flags, &names);
}
