//! Looks at all nodes every little while, and right after each important step: the invariants judge every look, the record keeps some.
//!
//! A step's mark wakes whoever looks, as soon as the task that took the step rests, and before time goes on. What is seen then is not in
//! the trace, as the next regular look is. Whoever looks is a task like any other, though: with other steps, seeds take other courses.

use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::HistoryLine;
use flotilla_env::failpoints::probe;
use flotilla_workload::HistorySink as _;
use futures::FutureExt as _;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::observe;
use crate::world::World;

/// Between two regular looks.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Every so many regular looks, digests are taken and the record keeps the look.
const RECORD_EVERY_POLLS: u64 = 5;
/// From each of these on, somebody else may lead a group or serve a shard, a replica has other rows, or nobody may write.
const TRIGGER_PROBES: [&str; 8] = [
    probe::ELECTION_WON,
    probe::SNAPSHOT_INSTALLED,
    probe::CONFIG_APPLIED,
    probe::MOVE_SEALED,
    probe::MOVE_INSTALLED,
    probe::MOVE_DELETED,
    probe::MOVE_ACKNOWLEDGED,
    probe::GROUP_FROZEN,
];

/// Whoever looks.
pub struct Monitor {
    world: Arc<World>,
    polls: u64,
    /// A step was taken.
    probe_hit: Arc<Notify>,
}

impl Monitor {
    /// Has not looked yet.
    pub fn new(world: Arc<World>) -> Self {
        let probe_hit = Arc::new(Notify::new());
        let notify = probe_hit.clone();
        world.failpoints.on_probe(move |probe| {
            if TRIGGER_PROBES.contains(&probe) {
                notify.notify_one();
            }
        });
        Self { world, polls: 0, probe_hit }
    }

    /// Looks for ever.
    pub async fn run(mut self) {
        loop {
            let next = Instant::now() + POLL_INTERVAL;
            while timeout_at(next, self.probe_hit.notified()).await.is_ok() {
                self.poll_after_probe();
            }
            // The regular look sees what came of the steps until now.
            let _ = self.probe_hit.notified().now_or_never();
            self.poll();
        }
    }

    fn poll_after_probe(&self) {
        observe::poll_nodes(&self.world, false).iter().for_each(|view| self.world.check_view(view));
        self.world.count("looks_after_steps", 1);
    }

    fn poll(&mut self) {
        self.polls += 1;
        let should_record = self.polls.is_multiple_of(RECORD_EVERY_POLLS);
        for (id, host) in self.world.hosts() {
            let stats = host.disk.stats();
            self.world.trace.record(&("disk", id, stats.syncs, stats.errors, stats.hash));
        }
        for view in observe::poll_nodes(&self.world, should_record) {
            self.world.trace.record(&view);
            self.world.check_view(&view);
            if should_record {
                self.world.history.put(HistoryLine::View(view));
            }
        }
    }
}
