//! Faults that aim at the archiver, in moments that the nemesis rarely hits.

use std::time::Duration;

use flotilla_checker::history::Fault;
use tokio::time::{Instant, sleep, sleep_until};

use crate::observe::{self, Digests};
use crate::plan::FaultClass;
use crate::world::World;

/// The length of a pause, in which a successor can be elected and write a point.
const PAUSE_DURATION: Duration = Duration::from_secs(4);

/// Injects the faults that the run's classes allow, and ends them by `deadline`.
pub(super) async fn inject(world: &World, deadline: Instant) {
    let rng = world.rng.fork("archiver faults", 0);
    let has = |class| world.plan.classes.contains(&class);
    // A cut can be wrong only if clients complete a write in a group that has answered, and then one in a
    // group that has not. Slow links delay those writes too, so only the cut's requests are delayed here.
    // Some of them arrive after the write hold has ended.
    if has(FaultClass::Failpoints) || has(FaultClass::Network) && rng.permille(500) {
        world.net.set_slow_method(Some("Cut"));
    }
    if has(FaultClass::Pause) && rng.permille(500) {
        pause_before_commit(world, deadline).await;
    }
    sleep_until(deadline).await;
    world.net.set_slow_method(None);
}

/// Pauses the archiver after an upload. It then tries to commit a point that its successor has written.
async fn pause_before_commit(world: &World, deadline: Instant) {
    let increments = || world.chains.lock().increment_objects;
    let mut before = increments();
    while increments() <= before {
        if Instant::now() >= deadline {
            return;
        }
        // Retention lowers the count.
        before = increments();
        sleep(Duration::from_millis(1)).await;
    }
    let views = observe::poll_nodes(world, Digests::Skip);
    let Some((node, _)) = observe::find_leader(&views, 0) else { return };
    let at_ns = world.stopwatch.now_ns();
    world.pause(node);
    sleep_until(deadline.min(Instant::now() + PAUSE_DURATION)).await;
    world.resume(node);
    world.record_fault(Fault {
        at_ns,
        until_ns: Some(world.stopwatch.now_ns()),
        kind: "pause".to_owned(),
        nodes: vec![node],
        detail: "the archiver".to_owned(),
        evidence: "an increment was uploaded".to_owned(),
    });
}
