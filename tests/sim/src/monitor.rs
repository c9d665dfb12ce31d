//! Looks at all nodes every little while, and right after each important step: the invariants judge every look, the record keeps some.
//!
//! A step's mark wakes whoever looks, as soon as the task that took the step rests, and before time goes on. What is seen then is not in
//! the trace, as the next regular look is. Whoever looks is a task like any other, though: with other steps, seeds take other courses.

use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::Line;
use flotilla_env::failpoints::probe;
use flotilla_workload::Sink as _;
use futures::FutureExt as _;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::observe;
use crate::world::World;

/// Between two regular looks.
const INTERVAL: Duration = Duration::from_millis(100);
/// Every so many regular looks, digests are taken and the record keeps the look.
const KEPT: u64 = 5;
/// From each of these on, somebody else may lead a group or serve a shard, a replica has other rows, or nobody may write.
const STEPS: [&str; 8] = [
    probe::ELECTION_WON,
    probe::SNAPSHOT_INSTALLED,
    probe::MOVE_ADOPTED,
    probe::MOVE_SEALED,
    probe::MOVE_INSTALLED,
    probe::MOVE_DELETED,
    probe::MOVE_ACKNOWLEDGED,
    probe::GROUP_FROZEN,
];

/// Whoever looks.
pub struct Watch {
    world: Arc<World>,
    looks: u64,
    /// A step was taken.
    step: Arc<Notify>,
}

impl Watch {
    /// Has not looked yet.
    pub fn new(world: Arc<World>) -> Self {
        let step = Arc::new(Notify::new());
        let taken = step.clone();
        world.faults.on_probe(move |mark| {
            if STEPS.contains(&mark) {
                taken.notify_one();
            }
        });
        Self { world, looks: 0, step }
    }

    /// Looks for ever.
    pub async fn run(mut self) {
        loop {
            let next = Instant::now() + INTERVAL;
            while timeout_at(next, self.step.notified()).await.is_ok() {
                self.look_after_step();
            }
            // The regular look sees what came of the steps until now.
            let _ = self.step.notified().now_or_never();
            self.look();
        }
    }

    fn look_after_step(&self) {
        observe::look(&self.world, false).iter().for_each(|view| self.world.judge_view(view));
        self.world.count("looks_after_steps", 1);
    }

    fn look(&mut self) {
        self.looks += 1;
        let kept = self.looks.is_multiple_of(KEPT);
        for (id, machine) in self.world.machines() {
            let counts = machine.drive.counts();
            self.world.trace.note(&("disk", id, counts.syncs, counts.errors, counts.hash));
        }
        for view in observe::look(&self.world, kept) {
            self.world.trace.note(&view);
            self.world.judge_view(&view);
            if kept {
                self.world.record.put(Line::View(view));
            }
        }
    }
}
