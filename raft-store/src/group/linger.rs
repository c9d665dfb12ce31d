//! Decides when a leader holds back a small entry so that more commands share it. Time comes from the caller.
//!
//! Every entry costs each member messages and an fsync, however little it holds. With many independent
//! writers, a leader that proposes at once spends most of its CPU on tiny entries. So it spaces them one and
//! a half commit latencies apart, up to a configured maximum (compare Kafka's `linger.ms` and PostgreSQL's
//! `commit_delay`).
//!
//! The decision uses only what the group itself observes. An entry is proposed at once if
//!
//! * fewer than [`PEAK_MIN`] commands were recently in flight together, so one client or a few never wait;
//! * it holds half of that peak, because writers that wait for their replies cannot send more;
//! * it is large, or commits are faster than the timer's resolution.

use std::time::Duration;

use tokio::time::Instant;

/// With quicker commits nobody waits: timers count whole milliseconds.
const COMMIT_LATENCY_MIN: Duration = Duration::from_millis(1);
/// A commit counts as at most this long, so that one stall does not make a fast group linger.
const COMMIT_SAMPLE_MAX: Duration = Duration::from_millis(6);
/// Fewer commands at a time never wait.
const PEAK_MIN: usize = 8;
/// For so long the most commands at a time are remembered.
const PEAK_AGE_MAX: Duration = Duration::from_secs(1);
/// So many commands, or bytes, cost more than their entry.
const FULL_ENTRY_COMMANDS: usize = 32;
const FULL_ENTRY_BYTES: usize = 32 * 1024;
/// The usual time of a commit is an average of about so many.
const LATENCY_AVERAGE_WINDOW: u32 = 16;

/// What a leader remembers of its last entries.
pub(super) struct Linger {
    /// The longest time after one entry for which the next is held. The timer may add a millisecond.
    interval_max: Duration,
    /// When the last one was sent.
    sent_at: Instant,
    /// How many commands are under way.
    commands_in_flight: usize,
    /// The most that were lately, and when.
    peak: usize,
    peak_at: Instant,
    /// How long a commit usually takes.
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

    /// Until when so many commands of so many bytes wait for more; none: they go now.
    pub fn deadline(&self, commands: usize, bytes: usize, now: Instant) -> Option<Instant> {
        let is_busy = self.peak >= PEAK_MIN && self.commit_latency >= COMMIT_LATENCY_MIN;
        let is_full = commands >= FULL_ENTRY_COMMANDS.min(self.peak / 2) || bytes >= FULL_ENTRY_BYTES;
        let deadline = self.sent_at + (self.commit_latency * 3 / 2).min(self.interval_max);
        (is_busy && !is_full && now < deadline).then_some(deadline)
    }

    /// An entry of so many commands goes.
    pub fn on_sent(&mut self, commands: usize, now: Instant) {
        (self.sent_at, self.commands_in_flight) = (now, self.commands_in_flight + commands);
        if self.commands_in_flight >= self.peak || now - self.peak_at > PEAK_AGE_MAX {
            (self.peak, self.peak_at) = (self.commands_in_flight, now);
        }
    }

    /// It has its answer, good or bad, after so long.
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

    /// After many entries of so many commands that took so long, the last of them sent `now`.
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
        let wait = warmed_up(20, 4 * MS / 3, now).deadline(1, 100, now).expect("it waits") - now;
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
        assert!(waits(20, 9, 100) && !waits(20, 10, 100), "half of them");
        assert!(waits(500, 31, 100) && !waits(500, 32, 100), "many commands");
        assert!(!waits(500, 1, FULL_ENTRY_BYTES), "a large one");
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
