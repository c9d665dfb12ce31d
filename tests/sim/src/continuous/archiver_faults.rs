//! Faults that aim at the archiver, in moments that the nemesis rarely hits.

use std::time::Duration;

use flotilla_checker::history::Fault;
use tokio::time::{Instant, sleep, sleep_until};

use crate::net::HostId;
use crate::observe::{self, Digests};
use crate::plan::FaultClass;
use crate::world::World;

/// The length of a pause, in which a successor can be elected and write a point.
const PAUSE_DURATION: Duration = Duration::from_secs(4);

/// Pauses the archiver in half of the runs that have pauses, and resumes it by `deadline`.
pub(super) async fn inject(world: &World, deadline: Instant) {
    let rng = world.rng.fork("archiver faults", 0);
    if world.plan.classes.contains(&FaultClass::Pause) && rng.permille(500) {
        pause_before_commit(world, deadline).await;
    }
}

/// Pauses the archiver after an upload. It then tries to commit a point that its successor has written.
async fn pause_before_commit(world: &World, deadline: Instant) {
    let increments = || world.chains.lock().increment_objects;
    let before = increments();
    while increments() <= before {
        if Instant::now() >= deadline {
            return;
        }
        sleep(Duration::from_millis(1)).await;
    }
    let Some(node) = leader(world, 0) else { return };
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

fn leader(world: &World, gid: u64) -> Option<HostId> {
    observe::find_leader(&observe::poll_nodes(world, Digests::Skip), gid).map(|(node, _)| node)
}
