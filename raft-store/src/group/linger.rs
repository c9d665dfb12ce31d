//! Decides when a leader delays a small entry so that more commands can join it. The logic is pure: the
//! caller supplies the time.
//!
//! Every entry costs each member messages and an fsync, however small it is. With many independent writers, a
//! leader that proposes at once spends most of its CPU on tiny entries. So the leader spaces entries one and
//! a half commit latencies apart, up to a configured maximum (compare Kafka's `linger.ms` and PostgreSQL's
//! `commit_delay`).
//!
//! The decision uses only what the group itself observes. An entry is proposed at once if
//!
//! * fewer than [`PEAK_MIN`] commands were recently in flight together, so one client or a few never wait;
//! * it already holds half of that peak, because writers that wait for their replies cannot send more; or
//! * it is large, or commits are faster than the timer's resolution.

use std::time::Duration;

use tokio::time::Instant;

/// Entries never linger if commits are faster than this, which is the timer's resolution.
const COMMIT_LATENCY_MIN: Duration = Duration::from_millis(1);
/// The cap on a commit latency sample, so that one stall does not make a fast group linger.
const COMMIT_SAMPLE_MAX: Duration = Duration::from_millis(6);
/// The minimum peak of commands in flight at which entries linger.
const PEAK_MIN: usize = 8;
/// The age after which the peak is reset.
const PEAK_AGE_MAX: Duration = Duration::from_secs(1);
/// An entry with this many commands, or `FULL_ENTRY_BYTES`, does not linger: its per-entry overhead is
/// already amortized.
const FULL_ENTRY_COMMANDS: usize = 32;
const FULL_ENTRY_BYTES: usize = 32 * 1024;
/// The window, in samples, of the exponential moving average of commit latency.
const LATENCY_AVERAGE_WINDOW: u32 = 16;

/// Statistics of a leader's recent entries, from which the linger deadline is computed.
pub(super) struct Linger {
    /// The longest delay of an entry, counted from the previous entry. The timer may add a millisecond.
    interval_max: Duration,
    /// When the previous entry was proposed.
    sent_at: Instant,
    commands_in_flight: usize,
    /// The recent maximum of `commands_in_flight`, reached at `peak_at`.
    peak: usize,
    peak_at: Instant,
    /// The moving average of the time from proposing an entry to its response.
    commit_latency: Duration,
}

impl Linger {
    pub fn new(interval_max: Duration, now: Instant) -> Self {
        Self {
            interval_max,
            sent_at: now,
            commands_in_flight: 0,
            peak: 0,
            peak_at: now,
            commit_latency: Duration::ZERO,
        }
    }

    /// Returns until when an entry with `commands` commands and `bytes` bytes should wait for more, or `None`
    /// to propose it now.
    pub fn deadline(&self, commands: usize, bytes: usize, now: Instant) -> Option<Instant> {
        let is_busy = self.peak >= PEAK_MIN && self.commit_latency >= COMMIT_LATENCY_MIN;
        let is_full = commands >= FULL_ENTRY_COMMANDS.min(self.peak / 2) || bytes >= FULL_ENTRY_BYTES;
        let deadline = self.sent_at + (self.commit_latency * 3 / 2).min(self.interval_max);
        (is_busy && !is_full && now < deadline).then_some(deadline)
    }

    /// Records that an entry with `commands` commands was proposed.
    pub fn on_sent(&mut self, commands: usize, now: Instant) {
        (self.sent_at, self.commands_in_flight) = (now, self.commands_in_flight + commands);
        if self.commands_in_flight >= self.peak || now - self.peak_at > PEAK_AGE_MAX {
            (self.peak, self.peak_at) = (self.commands_in_flight, now);
        }
    }

    /// Records that an entry with `commands` commands completed, successfully or not, after `elapsed`.
    pub fn on_completed(&mut self, commands: usize, elapsed: Duration) {
        self.commands_in_flight -= commands;
        let elapsed = elapsed.min(COMMIT_SAMPLE_MAX);
        self.commit_latency =
            (self.commit_latency * (LATENCY_AVERAGE_WINDOW - 1) + elapsed) / LATENCY_AVERAGE_WINDOW;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns the state after 200 entries of `commands` commands, each sent at `now` and committed in
    /// `elapsed`.
    fn warmed_up(commands: usize, elapsed: Duration, now: Instant) -> Linger {
        let mut linger = Linger::new(3 * MS, now);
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
        let slow = warmed_up(20, 100 * MS, now);
        assert_eq!(slow.deadline(1, 100, now + MS), Some(now + 3 * MS), "counted from the last entry");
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
    fn maximum_of_zero_turns_lingering_off() {
        let now = Instant::now();
        let busy = warmed_up(20, 2 * MS, now);
        assert!(busy.deadline(1, 100, now).is_some());
        assert_eq!(Linger { interval_max: Duration::ZERO, ..busy }.deadline(1, 100, now), None);
    }

    #[test]
    fn peak_concurrency_expires() {
        let now = Instant::now();
        let mut linger = warmed_up(500, 2 * MS, now);
        for (later, waits) in [(PEAK_AGE_MAX, true), (PEAK_AGE_MAX + MS, false)] {
            linger.on_sent(1, now + later);
            assert_eq!(linger.deadline(1, 100, now + later).is_some(), waits, "after {later:?}");
        }
    }

    #[test]
    fn fast_group_does_not_linger_after_stall() {
        let now = Instant::now();
        let mut linger = warmed_up(20, MS / 2, now);
        linger.on_sent(20, now);
        linger.on_completed(20, 5000 * MS);
        assert_eq!(linger.deadline(1, 100, now), None);
    }
}
