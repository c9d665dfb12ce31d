//! Random schedules: three groups, two shards, clients that retry anywhere, messages lost, late and twice, replicas that
//! lag or die, configurations at any moment. At every step the groups together must answer as the plain model does: that
//! is exactly-once, no loss, and versions that only grow, across any number of moves.
//!
//! Does not check concurrency (commands are atomic here) nor that sessions expire (stories do).

mod strategies;

use std::cell::Cell;

use flotilla_shardkv_testkit::run::ScheduleRunner;
use flotilla_shardkv_testkit::steps::{Step, key_of, shard_of};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use strategies::{op, step};

fn config(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, max_shrink_iters: 3000, failure_persistence: None, ..ProptestConfig::default() }
}

#[test]
fn moving_shards_match_reference_model() {
    let steps = prop::collection::vec(step(), 1..350);
    let chunk_bytes = prop_oneof![Just(1usize), Just(80), Just(1 << 20)];
    let seal_threshold_bytes = prop_oneof![Just(0u64), Just(100), Just(1 << 16)];
    let (completed, rolled_back, frozen, sideloaded) =
        (Cell::new(0), Cell::new(0), Cell::new(0), Cell::new(0));
    let result = TestRunner::new(config(64)).run(
        &(steps, chunk_bytes, seal_threshold_bytes),
        |(steps, chunk, seal)| {
            let mut run = ScheduleRunner::new(chunk, seal);
            run.step(Step::Reconfigure { gid: 0 });
            steps.into_iter().for_each(|step| run.step(step));
            completed.set(completed.get() + run.completed_moves);
            rolled_back.set(rolled_back.get() + run.rolled_back_moves);
            frozen.set(frozen.get() + run.freezes_started);
            sideloaded.set(sideloaded.get() + run.sideloaded_count());
            run.heal();
            Ok(())
        },
    );
    if let Err(failure) = result {
        panic!("{failure}");
    }
    assert!(completed.get() >= 64, "only {} moves ended: the schedules show nothing", completed.get());
    assert!(rolled_back.get() >= 16, "only {} moves were taken back", rolled_back.get());
    assert!(sideloaded.get() >= 16, "only {} pieces came beside their commands", sideloaded.get());
    assert!(frozen.get() >= 32, "only {} freezes were in force", frozen.get());
}

proptest! {
    #![proptest_config(config(64))]

    // The same with nothing moving: a differential test of the operations.
    #[test]
    fn stationary_shards_match_reference_model(
        writes in prop::collection::vec((0u64..3, op(), 0u64..10), 1..200),
    ) {
        let mut run = ScheduleRunner::new(1 << 20, 0);
        run.step(Step::Reconfigure { gid: 0 });
        for (client, op, ms) in writes {
            let gid = u64::from(shard_of(&op).get()) + 1;
            run.step(Step::AdvanceTime { ms });
            run.step(Step::Write { client, gid, op: op.clone() });
            run.step(Step::Retry { client, gid, age: 0 });
            run.read(gid, &key_of(&op));
        }
        run.heal();
    }
}
