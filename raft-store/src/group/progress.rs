//! Notices a replica that runs but makes no progress. [`super::step_down`] acts on it.
//!
//! One task per node samples each stage of the write path at every idle heartbeat tick. A stage is *stuck* at
//! a tick if work has waited since the previous tick and none has finished. It has *stalled* once it has been
//! stuck for about 2.4 seconds, continuously or, on a very slow disk, for most of the time.
//!
//! A large entry may take longer than that on every replica, so the task skips some samples after one.
//!
//! The task counts ticks instead of reading a clock, so a pause of the process is not a stall. It takes no
//! lock that is held during I/O, and does not wait for openraft.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_types::{MemberId, StateMachine};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use super::Group;
use super::heartbeat::aligned_deadline;
use super::options::{RaftTimings, large_work_time};
use crate::log::replica_log::next_index;
use crate::transport::handler::GroupHandler;
use crate::transport::link_probe::SLOW_LINK_BYTES_PER_SECOND;

/// The interval between two samples.
pub(super) const TICK: Duration = super::heartbeat::IDLE_INTERVAL;
/// The age from which a probe shows a stuck disk. A node without running replicas has no samples to go by.
const PROBE_STUCK_AFTER: Duration = Duration::from_secs(3);

/// What has stalled. Causes come before their effects.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StallCause {
    /// Writes to the node's Raft log do not finish.
    Log,
    /// A read from the node's disk, or the write that probes the disk, does not finish.
    Disk,
    /// The replica does not apply committed entries.
    Apply,
    /// The replica has stepped down because it could not commit, and its links are still slow.
    Links,
    /// A quorum answers this leader's heartbeats, but does not acknowledge its entries.
    Commit,
}

impl StallCause {
    /// Returns the name in `GetStatus` responses and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Log => "log",
            Self::Disk => "disk",
            Self::Apply => "apply",
            Self::Links => "links",
            Self::Commit => "commit",
        }
    }

    /// Returns a clause that describes the stall of a replica.
    pub fn description(self) -> &'static str {
        match self {
            Self::Log => "its disk does not finish writes to the Raft log",
            Self::Disk => "its disk does not finish reads or writes",
            Self::Apply => "it does not apply committed entries to its data on disk",
            Self::Links => "its links to the other nodes are slow",
            Self::Commit => "its entries do not reach a quorum",
        }
    }
}

/// A replica's lack of progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stall {
    /// What has stalled.
    pub cause: StallCause,
    /// When the stall was noticed.
    pub since: Instant,
}

/// Returns for how many ticks a stage must be stuck. That leaves the time to send a lost append again.
fn stall_ticks(timings: &RaftTimings) -> u32 {
    let limit_ms = timings.append_ms_max.max(3 * timings.election_ms_max);
    u32::try_from(limit_ms / RaftTimings::IDLE_HEARTBEAT_MS + 2).unwrap_or(u32::MAX)
}

/// The recent history of one stage, in ticks.
#[derive(Clone, Copy, Default)]
struct Stage {
    position: Option<u64>,
    /// For how long the stage has been stuck without interruption.
    stuck: u32,
    /// Rises while the stage is stuck, and falls twice as fast while it is not.
    level: u32,
    /// Set when `level` reaches the limit, and cleared when it is back at zero.
    has_stalled: bool,
}

impl Stage {
    /// Records a sample. `position` is `None` if no work waits, and changes when some has finished.
    fn observe(&mut self, position: Option<u64>, limit: u32) {
        let is_stuck = position.is_some() && position == self.position;
        self.position = position;
        self.stuck = if is_stuck { self.stuck.saturating_add(1) } else { 0 };
        self.level = if is_stuck { (self.level + 1).min(limit) } else { self.level.saturating_sub(2) };
        self.has_stalled = self.level >= limit || (self.has_stalled && self.level > 0);
    }
}

/// Measures in ticks how long a member takes to acknowledge the leader's log.
#[derive(Default)]
struct MemberDelay {
    /// The end of the leader's log when the measurement began.
    target: u64,
    current: u32,
    previous: u32,
}

impl MemberDelay {
    fn observe(&mut self, matched: u64, end: u64) {
        if matched >= end {
            *self = Self::default();
        } else if matched >= self.target {
            *self = Self { target: end, current: 0, previous: self.current };
        } else {
            self.current = self.current.saturating_add(1);
        }
    }

    fn ticks(&self) -> u32 {
        self.current.max(self.previous)
    }
}

/// What the samples say about one replica.
#[derive(Default)]
pub(crate) struct Progress {
    state: Mutex<State>,
    /// Notified at each tick at which the replica is stalled.
    pub(super) stalled: Notify,
    /// Whether [`StallCause::Links`] applies.
    pub(super) has_slow_links: AtomicBool,
    /// A term in which this replica no longer leads, even if openraft is blocked and still says so.
    pub(super) deposed_in: watch::Sender<Option<u64>>,
}

#[derive(Default)]
struct State {
    apply: Stage,
    commit: Stage,
    members: BTreeMap<MemberId, MemberDelay>,
    stall: Option<Stall>,
    delay: Duration,
    recent_delay: Duration,
}

impl Progress {
    pub fn stall(&self) -> Option<Stall> {
        self.state.lock().stall
    }

    /// Returns for how long a stage that is stuck right now has been delaying work.
    pub fn delay(&self) -> Duration {
        self.state.lock().delay
    }

    /// Returns the highest delay of the last few seconds, up to the delay of a stall.
    pub fn recent_delay(&self) -> Duration {
        self.state.lock().recent_delay
    }
}

/// Samples the replicas of a node.
#[derive(Default)]
pub(crate) struct ProgressMonitor {
    /// `None` while the task is not running.
    replicas: Mutex<Option<Vec<Weak<GroupHandler>>>>,
    /// The number and the start of the [disk probe](crate::disk_probe) in flight.
    pub probe: Mutex<Option<(u64, Instant)>>,
    is_disk_stuck: AtomicBool,
}

/// The stages that all replicas of a node share.
#[derive(Default)]
struct NodeStages {
    log: Stage,
    read: Stage,
    probe: Stage,
    /// Whether a link has carried entries at a good rate since the previous tick.
    is_sending_fast: bool,
}

impl ProgressMonitor {
    /// Samples the replica until it stops.
    pub fn register(self: &Arc<Self>, handler: &Arc<GroupHandler>) {
        let mut replicas = self.replicas.lock();
        if replicas.is_none() {
            handler.peers.spawner.spawn(self.clone().run(handler.peers.heartbeat_origin));
        }
        replicas.get_or_insert_default().push(Arc::downgrade(handler));
    }

    /// Identifies the disk probe in flight, if any.
    pub fn probe_in_flight(&self) -> Option<u64> {
        self.probe.lock().map(|(number, _)| number)
    }

    /// Returns the age of the disk probe in flight, or zero if there is none.
    pub fn probe_age(&self) -> Duration {
        self.probe.lock().map_or(Duration::ZERO, |(_, started)| started.elapsed())
    }

    /// Returns whether a call that needs the disk would probably block.
    pub fn is_disk_stuck(&self) -> bool {
        self.is_disk_stuck.load(Ordering::Relaxed) || self.probe_age() >= PROBE_STUCK_AFTER
    }

    /// Returns the node's open replicas.
    pub fn replicas(&self) -> Vec<Arc<GroupHandler>> {
        self.replicas.lock().iter().flatten().filter_map(Weak::upgrade).collect()
    }

    fn running_replicas(&self) -> Vec<Arc<GroupHandler>> {
        let mut replicas = self.replicas.lock();
        let open = replicas.iter().flatten().filter_map(Weak::upgrade);
        let running: Vec<_> = open.filter(|handler| !handler.peers.stop.is_cancelled()).collect();
        *replicas = (!running.is_empty()).then(|| running.iter().map(Arc::downgrade).collect());
        running
    }

    async fn run(self: Arc<Self>, origin: Instant) {
        let mut node = NodeStages::default();
        let mut skipped = Duration::ZERO;
        loop {
            sleep_until(aligned_deadline(origin, TICK)).await;
            let replicas = self.running_replicas();
            let Some(first) = replicas.first() else {
                return self.is_disk_stuck.store(false, Ordering::Relaxed);
            };
            let applied = replicas.iter().map(|handler| handler.replica.take_large_work_bytes());
            let large_bytes = applied.fold(first.peers.log.take_large_work_bytes(), usize::max);
            skipped = skipped.saturating_sub(TICK).max(large_work_time(large_bytes));
            if !skipped.is_zero() {
                continue;
            }
            let limit = stall_ticks(&first.peers.timings);
            let logs = || replicas.iter().map(|handler| &handler.peers.log);
            let is_writing = logs().any(|log| log.has_pending_writes());
            node.log.observe(is_writing.then(|| logs().map(|log| log.durable_writes()).sum()), limit);
            node.read.observe(first.replica.dir().disk().oldest_read(), limit);
            // No client waits for the probe, so it gets more time.
            node.probe.observe(self.probe_in_flight(), limit.saturating_mul(2));
            let rate = first.peers.streams.appends.take_busiest_link_bytes() as f64 / TICK.as_secs_f64();
            node.is_sending_fast = rate >= SLOW_LINK_BYTES_PER_SECOND;
            let is_disk_stuck = [node.log, node.read, node.probe].iter().any(|stage| stage.stuck >= limit);
            self.is_disk_stuck.store(is_disk_stuck, Ordering::Relaxed);
            replicas.iter().for_each(|handler| sample(handler, &node, limit));
        }
    }
}

/// Samples the stages of one replica, and decides whether it has stalled.
fn sample(handler: &GroupHandler, node: &NodeStages, limit: u32) {
    let peers = &handler.peers;
    let progress = &peers.progress;
    let mut state = progress.state.lock();
    // A failed replica stays open with unapplied entries, and reports its own error.
    if handler.raft.metrics().borrow_watched().running_state.is_err() {
        *state = State::default();
        return;
    }
    state.observe_indexes(handler, node, limit);
    let links = Stage { has_stalled: progress.has_slow_links.load(Ordering::Relaxed), ..Stage::default() };
    let stages = [
        (StallCause::Log, node.log),
        (StallCause::Disk, node.read),
        (StallCause::Disk, node.probe),
        (StallCause::Apply, state.apply),
        (StallCause::Links, links),
        (StallCause::Commit, state.commit),
    ];
    let stuck = stages.iter().filter(|(_, stage)| stage.stuck > 0);
    state.delay = TICK * stuck.map(|(_, stage)| stage.stuck.max(stage.level)).max().unwrap_or(0);
    state.recent_delay = state.recent_delay.saturating_sub(TICK / 4).max(state.delay.min(TICK * limit));
    let before = state.stall;
    let cause = stages.iter().find(|(_, stage)| stage.has_stalled).map(|(cause, _)| *cause);
    state.stall = cause.map(|cause| Stall { cause, since: before.map_or_else(Instant::now, |it| it.since) });
    drop(state);
    let Some(cause) = cause else { return };
    progress.stalled.notify_one();
    if before.is_none() {
        let gid = peers.local.gid.get();
        let reason = cause.description();
        tracing::warn!(event = "replica_stalled", gid, "the replica of group {gid} has stalled: {reason}");
    }
}

impl State {
    fn observe_indexes(&mut self, handler: &GroupHandler, node: &NodeStages, limit: u32) {
        let peers = &handler.peers;
        let log = peers.log.bounds();
        let end = next_index(&log.last);
        let committed = next_index(&log.committed).min(end);
        let applied = handler.replica.applied_next();
        let is_installing = handler.incoming_snapshot.is_busy();
        self.apply.observe((applied < committed && !is_installing).then_some(applied), limit);
        // A leader without a quorum is replaced anyway, and a large entry takes its time on any link.
        let awaits_commit = committed < end
            && peers.quorum.missing_for().is_none()
            && !(node.is_sending_fast && peers.streams.appends.is_transferring(peers.local.gid, TICK));
        let metrics = handler.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(matched) = metrics.replication.as_ref().filter(|_| metrics.state == ServerState::Leader)
        else {
            self.commit = Stage::default();
            self.members.clear();
            return;
        };
        self.commit.observe(awaits_commit.then_some(committed), limit);
        self.members.retain(|member, _| matched.contains_key(member));
        for (member, matched) in matched.iter().filter(|(member, _)| **member != peers.local.member) {
            self.members.entry(*member).or_default().observe(next_index(matched), end);
        }
    }
}

impl<M: StateMachine> Group<M> {
    /// Returns why this replica makes no progress although it runs, if that is so. It leads only if no other
    /// member can.
    pub fn stall(&self) -> Option<Stall> {
        self.inner.peers.progress.stall()
    }

    /// Returns whether reading this replica's state would probably block on a stalled disk.
    pub fn is_read_blocked(&self) -> bool {
        self.stall().is_some()
            && (self.inner.replica.view.has_writer() || self.store().disk().oldest_read().is_some())
    }

    /// Returns how long `member` takes to acknowledge this leader's entries, if that is as long as a stall.
    pub fn replication_delay(&self, member: MemberId) -> Option<Duration> {
        let ticks = self.inner.peers.progress.state.lock().members.get(&member)?.ticks();
        (ticks >= stall_ticks(&self.inner.peers.timings)).then(|| TICK * ticks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the ticks, of the first 100, at which a stage with these positions is stalled.
    fn stalled_at(position: impl Fn(u64) -> Option<u64>) -> Vec<u64> {
        let mut stage = Stage::default();
        let is_stalled = |tick: &u64| {
            stage.observe(position(*tick), stall_ticks(&RaftTimings::default()));
            stage.has_stalled
        };
        (0..100).filter(is_stalled).collect()
    }

    #[test]
    fn idle_or_busy_stage_does_not_stall() {
        assert!(stalled_at(|_| None).is_empty());
        assert!(stalled_at(|tick| Some(tick / 3)).is_empty());
    }

    #[test]
    fn hung_stage_stalls_until_shortly_after_it_resumes() {
        assert_eq!(stalled_at(|tick| (tick < 50).then_some(1)), Vec::from_iter(8..53));
    }

    #[test]
    fn very_slow_stage_stalls_without_flapping() {
        assert_eq!(stalled_at(|tick| Some(tick / 6)), Vec::from_iter(11..100));
    }

    #[test]
    fn member_that_advances_too_slowly_is_late_until_it_has_caught_up() {
        let mut delay = MemberDelay::default();
        (1..100).for_each(|tick| delay.observe(tick - 1, tick));
        assert_eq!(delay.ticks(), 0);
        (0..100).for_each(|tick| delay.observe(100 + tick, 100 + 2 * tick));
        assert!(delay.ticks() >= 25);
        delay.observe(300, 300);
        assert_eq!(delay.ticks(), 0);
    }
}
