//! Redis commands beyond the public limits of a transaction. Seeds run small ones through the same code with
//! the failpoint `large_txn`.

use std::sync::Arc;

use flotilla_client::{GroupId, Ops, ScanRange, ShardId, WatchOptions};
use flotilla_node::code_probe;
use flotilla_proto::kv_v1::ShardPhase;
use flotilla_proto::restore_v1::RunRequest;
use flotilla_resources::memory::LIMIT_BYTES_MIN;
use flotilla_sim::host::Crash;
use flotilla_sim::migration_workload::{MigrationWorkload, url};
use flotilla_sim::upgrade::FIRST_RELEASE;
use flotilla_sim::world::World;
use flotilla_types::cluster_version::SUPPORTED;
use flotilla_types::limits::TXN_OPS_MAX;
use tokio::time::sleep;

use super::OUTAGE;
use super::fixture::{PARTICIPANT, PRIMARY, SPARE, keys, simulate};
use crate::continuous::scripted::{PREFIX, restore, source_and_target};
use crate::redis::keyspace::Connection;
use crate::scripted::leader;
use crate::watch::events_until_synced;

const KEYS: usize = TXN_OPS_MAX + 1;

/// Sends `MSET`, or a command on keys alone, for `count` keys through node 1. Returns the reply.
async fn run(world: Arc<World>, name: &'static str, count: usize) -> String {
    let value = (name == "MSET").then(|| "x".to_owned());
    let args = (0..count).flat_map(|index| [Some(format!("key{index}")), value.clone()]).flatten();
    let lines: Vec<_> =
        [name.to_owned()].into_iter().chain(args).map(|it| format!("${}\r\n{it}", it.len())).collect();
    Connection::open(&world, 1).await.run(&format!("*{}\r\n{}", lines.len(), lines.join("\r\n"))).await
}

#[test]
fn large_intent_delays_the_move_of_its_shard_but_no_small_transaction() {
    simulate(async |fixture| {
        let world = &fixture.world;
        let pause = |world: &Arc<World>| PRIMARY.nodes.iter().for_each(|node| world.pause(*node));
        let reached = fixture.on_step(code_probe::TXN_PREPARED, pause);
        let mset = tokio::spawn(run(world.clone(), "MSET", KEYS));
        reached.await;
        let admin = fixture.client.admin();
        Box::pin(admin.move_shard(ShardId(SPARE.shard), GroupId(PARTICIPANT.gid))).await.expect("a move");
        sleep(OUTAGE).await;
        let [participant, primary, _] = keys("small");
        Box::pin(fixture.client.txn(Ops::new().put(participant, "").put(primary, "")))
            .await
            .expect("a commit");
        let status = fixture.shard_status(SPARE.shard, SPARE.gid).expect("the source has the shard");
        assert_eq!(status.phase(), ShardPhase::BePulling);

        fixture.heal("MSET").await;
        assert_eq!(mset.await.expect("no panic"), "+OK");
        fixture.move_shard(SPARE.shard, PARTICIPANT.gid).await;
        assert_eq!(Box::pin(run(world.clone(), "EXISTS", KEYS)).await, format!(":{KEYS}"));
    });
}

#[test]
fn leader_with_little_memory_refuses_a_large_transaction_whole() {
    simulate(async |fixture| {
        let world = &fixture.world;
        let node = SPARE.nodes[0];
        let mut options = world.node_options(node);
        options.settings.memory_limit_bytes = LIMIT_BYTES_MIN;
        world.crash(node, Crash::Kill);
        world.start_with(node, options);
        fixture.move_shard(PRIMARY.shard, SPARE.gid).await;
        let refusal = Box::pin(run(world.clone(), "MSET", 2 * KEYS)).await;
        assert!(
            refusal.contains(&format!("on node {node}")) && refusal.contains("--memory-limit"),
            "{refusal}"
        );
        assert_eq!(Connection::open(world, 1).await.run("DBSIZE").await, ":0");
    });
}

#[tokio::test(start_paused = true)]
async fn large_transaction_needs_version_2_and_is_restored_from_a_continuous_backup() {
    let (source, target) = Box::pin(source_and_target(3_600_000, [SUPPORTED; 2])).await;
    assert_eq!(Box::pin(run(source.world.clone(), "MSET", KEYS)).await, "+OK");
    sleep(OUTAGE).await;
    restore(&target, RunRequest { url: url(PREFIX), ..RunRequest::default() }).await.expect("a restore");
    assert_eq!(Box::pin(run(target.world.clone(), "DEL", KEYS)).await, format!(":{KEYS}"));

    let (old, _) = Box::pin(source_and_target(3_600_000, [FIRST_RELEASE; 2])).await;
    let refusal = Box::pin(run(old.world.clone(), "MSET", KEYS)).await;
    let advice = "split it, or upgrade every node and run `flotilla ctl finalize`, which raises the limit";
    assert_eq!(refusal, format!("-ERR the request writes more than 16384 keys: {advice}"));
}

mod full {
    use super::*;

    #[test]
    fn seeds_run_large_transactions_under_faults_moves_and_backups_and_detect_a_partial_apply() {
        let flags = "--redis --failpoints large_txn --shards 6 --txn-clients 6 --clients 1 --faults-ms 6000";
        let faults = "--with crash,partition,failpoints --admins 1 --migrates true";
        let names = ["failpoint_large_txn", "txns_committed", "moves", "migrations_done"];
        crate::assert_seeds_reach(1..=3, &format!("{flags} {faults}"), &names);
        let is_detected = |seed| {
            let options =
                format!("--seed {seed} {flags} --no-faults --admins 0 --mutant large-txn-partly-applied");
            !crate::run_seed(&options).violations.is_empty()
        };
        assert!((1..=4).any(is_detected), "no seed detected the mutant");
    }

    /// The retry of the `DEL` is answered from its session.
    #[test]
    fn large_transaction_is_applied_watched_and_dumped_once_although_a_leader_fails() {
        simulate(async |fixture| {
            let world = &fixture.world;
            let mut watch =
                fixture.client.watch(ScanRange::All, WatchOptions::default()).await.expect("a watch");
            let mut backups = MigrationWorkload::new(world.clone());
            for (name, step, gid, reply, rows) in [
                ("MSET", code_probe::TXN_PREPARED, PARTICIPANT.gid, "+OK".to_owned(), KEYS),
                ("DEL", code_probe::TXN_COMMITTED, PRIMARY.gid, format!(":{KEYS}"), 0),
            ] {
                let node = leader(world, gid);
                let reached = fixture.on_step(step, move |world| assert!(world.crash(node, Crash::PowerCut)));
                assert_eq!(Box::pin(run(world.clone(), name, KEYS)).await, reply);
                reached.await;
                fixture.heal(name).await;
                assert_eq!(events_until_synced(&mut watch).await.len(), KEYS, "{name}");
                assert_eq!(
                    Box::pin(backups.take_backup()).await.expect("a backup").rows.len(),
                    rows,
                    "{name}"
                );
            }
        });
    }
}
