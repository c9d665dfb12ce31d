//! Decides when the leaders of a node delay small entries so that more commands can join them.
//!
//! Every entry costs each member messages and an fsync, however small it is. With many independent writers, a
//! leader that proposes at once spends most of its CPU on tiny entries. So a busy node releases the entries
//! of all its groups together, one and a half commit latencies apart, up to a configured maximum (compare
//! Kafka's `linger.ms` and PostgreSQL's `commit_delay`). They then share a write, an fsync and a message to
//! each peer node. The maximum grows with the number of waiting groups, because each of them gets a smaller
//! part of the writes.
//!
//! The decision uses only what the node's groups observe. An entry is proposed at once if
//!
//! * fewer than [`PEAK_MIN`] commands were recently in flight together, so one client or a few never wait;
//! * half of that peak is waiting, because writers that wait for their replies cannot send more; or
//! * it is large, or commits are faster than the timer's resolution.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

/// Entries never linger if commits are faster than this, which is the timer's resolution.
const COMMIT_LATENCY_MIN: Duration = Duration::from_millis(1);
/// The minimum peak of commands in flight at which entries linger.
const PEAK_MIN: usize = 8;
/// The age after which the peak is reset.
const PEAK_AGE_MAX: Duration = Duration::from_secs(1);
/// An entry with this many commands, or `FULL_ENTRY_BYTES`, does not linger: its per-entry overhead is
/// already amortized.
const FULL_ENTRY_COMMANDS: usize = 32;
const FULL_ENTRY_BYTES: usize = 32 * 1024;
/// The most by which waiting groups multiply the maximum interval.
const WAITING_GROUPS_MAX: u32 = 8;
/// The window, in samples, of the exponential moving average of commit latency.
const LATENCY_AVERAGE_WINDOW: u32 = 16;

/// The statistics of a node's recent entries, and the commands that are waiting for the next release.
pub(crate) struct NodeLinger {
    state: Mutex<State>,
    released: Notify,
}

struct State {
    /// The number of releases so far, and the time of the last one.
    releases: u64,
    released_at: Instant,
    groups_waiting: u32,
    commands_waiting: usize,
    commands_in_flight: usize,
    /// The recent maximum of `commands_in_flight`, reached at `peak_at`.
    peak: usize,
    peak_at: Instant,
    /// The moving average of the time from proposing an entry to its response.
    commit_latency: Duration,
}

impl State {
    fn is_busy(&self) -> bool {
        self.peak >= PEAK_MIN && self.commit_latency >= COMMIT_LATENCY_MIN
    }
}

impl NodeLinger {
    pub fn new(now: Instant) -> Self {
        let state = State {
            releases: 0,
            released_at: now,
            groups_waiting: 0,
            commands_waiting: 0,
            commands_in_flight: 0,
            peak: 0,
            peak_at: now,
            commit_latency: Duration::ZERO,
        };
        Self { state: Mutex::new(state), released: Notify::new() }
    }

    /// Completes at the first release after this call.
    pub fn released(&self) -> Notified<'_> {
        self.released.notified()
    }
}

/// One group's share of the [`NodeLinger`]. The caller supplies the time.
pub(super) struct Linger {
    node: Arc<NodeLinger>,
    /// The longest interval between releases, for each waiting group. The timer may add a millisecond.
    interval_max: Duration,
    /// The number of releases when this group began to wait, and how many of its commands wait.
    waiting: Option<(u64, usize)>,
    commands_in_flight: usize,
}

impl Linger {
    pub fn new(node: Arc<NodeLinger>, interval_max: Duration) -> Self {
        Self { node, interval_max, waiting: None, commands_in_flight: 0 }
    }

    /// Returns until when the group's next entry, which has `commands` commands and `bytes` bytes so far,
    /// should wait for the next release. Returns `None` to propose it now.
    pub fn deadline(&mut self, commands: usize, bytes: usize, now: Instant) -> Option<Instant> {
        let mut state = self.node.state.lock();
        let (releases, counted) = self.waiting.unwrap_or((state.releases, 0));
        if releases != state.releases || !state.is_busy() || self.interval_max.is_zero() {
            return None;
        }
        state.groups_waiting += u32::from(self.waiting.replace((releases, commands)).is_none());
        state.commands_waiting = state.commands_waiting + commands - counted;
        let interval_max = self.interval_max * state.groups_waiting.min(WAITING_GROUPS_MAX);
        let deadline = state.released_at + (state.commit_latency * 3 / 2).min(interval_max);
        let is_full = commands >= FULL_ENTRY_COMMANDS || bytes >= FULL_ENTRY_BYTES;
        if now < deadline && !is_full && state.commands_waiting < state.peak / 2 {
            return Some(deadline);
        }
        state.releases = releases + 1;
        state.released_at = now;
        state.groups_waiting = 0;
        state.commands_waiting = 0;
        self.node.released.notify_waiters();
        None
    }

    /// Records that the group has stopped waiting, and has proposed `commands` commands.
    pub fn on_sent(&mut self, commands: usize, now: Instant) {
        let mut state = self.node.state.lock();
        if let Some((_, counted)) = self.waiting.take().filter(|(releases, _)| *releases == state.releases) {
            state.groups_waiting -= 1;
            state.commands_waiting -= counted;
        }
        self.commands_in_flight += commands;
        state.commands_in_flight += commands;
        if state.commands_in_flight >= state.peak || now - state.peak_at > PEAK_AGE_MAX {
            state.peak = state.commands_in_flight;
            state.peak_at = now;
        }
    }

    /// Records that an entry with `commands` commands completed, successfully or not, after `elapsed`.
    pub fn on_completed(&mut self, commands: usize, elapsed: Duration) {
        let mut state = self.node.state.lock();
        self.commands_in_flight -= commands;
        state.commands_in_flight -= commands;
        // The cap keeps one stall from making a fast node linger.
        let elapsed = elapsed.min(2 * (state.commit_latency + COMMIT_LATENCY_MIN));
        state.commit_latency =
            (state.commit_latency * (LATENCY_AVERAGE_WINDOW - 1) + elapsed) / LATENCY_AVERAGE_WINDOW;
    }
}

impl Drop for Linger {
    fn drop(&mut self) {
        self.on_sent(0, Instant::now());
        self.node.state.lock().commands_in_flight -= self.commands_in_flight;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns a group of a node that has committed 200 entries of `commands` commands, each in `elapsed`.
    fn warmed_up(commands: usize, elapsed: Duration, now: Instant) -> Linger {
        let mut linger = Linger::new(Arc::new(NodeLinger::new(now)), 3 * MS);
        for _ in 0..200 {
            linger.on_sent(commands, now);
            linger.on_completed(commands, elapsed);
        }
        linger
    }

    #[test]
    fn interval_is_one_and_a_half_commit_latencies_up_to_max() {
        let now = Instant::now();
        let wait = warmed_up(20, 4 * MS / 3, now).deadline(1, 100, now).expect("the entry lingers") - now;
        assert!(wait.abs_diff(2 * MS) < MS / 100, "{wait:?}");
        let mut slow = warmed_up(20, 100 * MS, now);
        assert_eq!(slow.deadline(1, 100, now + MS), Some(now + 3 * MS), "counted from the last release");
        assert_eq!(slow.deadline(1, 100, now + 3 * MS), None);
    }

    #[test]
    fn few_writers_or_full_entry_do_not_linger() {
        let now = Instant::now();
        let waits =
            |peak, commands, bytes| warmed_up(peak, 2 * MS, now).deadline(commands, bytes, now).is_some();
        assert!(waits(8, 1, 100) && !waits(7, 1, 100), "few writers");
        assert!(waits(20, 9, 100) && !waits(20, 10, 100), "half of the peak");
        assert!(waits(500, 31, 100) && !waits(500, 32, 100), "many commands");
        assert!(!waits(500, 1, FULL_ENTRY_BYTES), "a large entry");
    }

    #[test]
    fn groups_of_a_node_are_released_together() {
        let now = Instant::now();
        let mut first = warmed_up(20, 2 * MS, now);
        let node = first.node.clone();
        let mut second = Linger::new(node.clone(), 3 * MS);
        let released = node.released();
        assert!(first.deadline(5, 100, now).is_some());
        assert_eq!(second.deadline(4, 100, now + MS), first.deadline(5, 100, now + MS));
        assert_eq!(second.deadline(5, 100, now + MS), None, "half of the peak is waiting");
        assert!(released.now_or_never().is_some());
        assert_eq!(first.deadline(5, 100, now + MS), None);
        first.on_sent(5, now + MS);
        assert!(first.deadline(1, 100, now + MS).is_some(), "the next entry waits for the next release");

        drop(first);
        let state = node.state.lock();
        assert_eq!(
            (state.commands_waiting, state.commands_in_flight),
            (0, 0),
            "a stopped group is forgotten"
        );
    }

    #[test]
    fn maximum_interval_grows_with_up_to_eight_waiting_groups() {
        let now = Instant::now();
        let node = warmed_up(500, 100 * MS, now).node.clone();
        let mut groups = [(); 10].map(|()| Linger::new(node.clone(), 3 * MS));
        let waits =
            groups.each_mut().map(|group| group.deadline(1, 100, now).map(|at| (at - now).as_millis()));
        assert_eq!(waits, [3, 6, 9, 12, 15, 18, 21, 24, 24, 24].map(Some));
    }

    #[test]
    fn maximum_of_zero_turns_lingering_off() {
        let now = Instant::now();
        let mut busy = warmed_up(20, 2 * MS, now);
        assert!(busy.deadline(1, 100, now).is_some());
        assert_eq!(Linger::new(busy.node.clone(), Duration::ZERO).deadline(1, 100, now), None);
    }

    #[test]
    fn peak_concurrency_expires() {
        let now = Instant::now();
        let mut linger = warmed_up(500, 2 * MS, now);
        for (later, is_busy) in [(PEAK_AGE_MAX, true), (PEAK_AGE_MAX + MS, false)] {
            linger.on_sent(1, now + later);
            assert_eq!(linger.node.state.lock().is_busy(), is_busy, "after {later:?}");
        }
    }

    #[test]
    fn fast_node_does_not_linger_after_stall() {
        let now = Instant::now();
        let mut linger = warmed_up(20, MS / 2, now);
        linger.on_sent(20, now);
        linger.on_completed(20, 5000 * MS);
        assert_eq!(linger.deadline(1, 100, now), None);
    }
}
