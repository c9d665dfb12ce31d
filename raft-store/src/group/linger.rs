//! When a small entry waits for more commands. Pure: the time comes from outside.
//!
//! An entry costs every member messages and a sync, however little is in it. Writers that come one by one, at their own pace, would get an
//! entry as soon as there is room for one, and so a modest load would take all of a small machine: nothing would be left for a move or a
//! compaction. So while [processors are busy](crate::processors) entries are a commit and a half apart (like Kafka's `linger.ms`, PostgreSQL's `commit_delay`).
//!
//! Nobody waits for writers that will not come, nor where little is to be saved. An entry goes at once
//!
//! * while the group has had only a few writers at a time;
//! * with half as many as it has lately had: writers that wait for their answers do not become more;
//! * if it is large, or commits are quicker than a timer can tell.

use std::time::Duration;

use tokio::time::Instant;

/// With quicker commits nobody waits: timers count whole milliseconds.
const COMMIT_MIN: Duration = Duration::from_millis(1);
/// No entry is held for longer after the one before it, but for the timer's last millisecond. Entries that are further apart cost little.
const INTERVAL_MAX: Duration = Duration::from_millis(3);
/// Fewer commands at a time never wait.
const PEAK_MIN: usize = 8;
/// For so long the most commands at a time are remembered.
const PEAK_AGE_MAX: Duration = Duration::from_secs(1);
/// So many commands, or bytes, cost more than their entry.
const ENOUGH_COMMANDS: usize = 32;
const ENOUGH_BYTES: usize = 32 * 1024;
/// The usual time of a commit is an average of about so many.
const COMMITS_AVERAGED: u32 = 16;

/// What a leader remembers of its last entries.
pub(super) struct Linger {
    /// When the last one was sent.
    sent_at: Instant,
    /// How many commands are under way.
    commands: usize,
    /// The most that were lately, and when.
    peak: usize,
    peak_at: Instant,
    /// How long a commit usually takes.
    commit: Duration,
}

impl Linger {
    pub fn new(now: Instant) -> Self {
        Self { sent_at: now, commands: 0, peak: 0, peak_at: now, commit: Duration::ZERO }
    }

    /// Until when so many commands of so many bytes wait for more; none: they go now.
    pub fn until(&self, commands: usize, bytes: usize, now: Instant) -> Option<Instant> {
        let is_worth = self.peak >= PEAK_MIN && self.commit >= COMMIT_MIN;
        let is_enough = commands >= ENOUGH_COMMANDS.min(self.peak / 2) || bytes >= ENOUGH_BYTES;
        let until = self.sent_at + (self.commit * 3 / 2).min(INTERVAL_MAX);
        (is_worth && !is_enough && now < until).then_some(until)
    }

    /// An entry of so many commands goes.
    pub fn sent(&mut self, commands: usize, now: Instant) {
        (self.sent_at, self.commands) = (now, self.commands + commands);
        if self.commands >= self.peak || now - self.peak_at > PEAK_AGE_MAX {
            (self.peak, self.peak_at) = (self.commands, now);
        }
    }

    /// It has its answer, good or bad, after so long.
    pub fn answered(&mut self, commands: usize, took: Duration) {
        self.commands -= commands;
        // One stall is not to make a quick group linger.
        let took = took.min(2 * INTERVAL_MAX);
        self.commit = (self.commit * (COMMITS_AVERAGED - 1) + took) / COMMITS_AVERAGED;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// After many entries of so many commands that took so long, the last of them sent `now`.
    fn after(commands: usize, took: Duration, now: Instant) -> Linger {
        let mut linger = Linger::new(now);
        for _ in 0..200 {
            linger.sent(commands, now);
            linger.answered(commands, took);
        }
        linger
    }

    #[test]
    fn entries_are_a_commit_and_a_half_apart_up_to_a_bound() {
        let now = Instant::now();
        let wait = after(20, 4 * MS / 3, now).until(1, 100, now).expect("it waits") - now;
        assert!(wait.abs_diff(2 * MS) < MS / 100, "{wait:?}");
        let slow = after(20, 100 * MS, now);
        assert_eq!(slow.until(1, 100, now + MS), Some(now + 3 * MS), "counted from the last entry");
        assert_eq!(slow.until(1, 100, now + 3 * MS), None);
    }

    #[test]
    fn nobody_waits_for_writers_that_will_not_come() {
        let now = Instant::now();
        let waits = |peak, commands, bytes| after(peak, 2 * MS, now).until(commands, bytes, now).is_some();
        assert!(waits(8, 1, 100) && !waits(7, 1, 100), "few writers");
        assert!(waits(20, 9, 100) && !waits(20, 10, 100), "half of them");
        assert!(waits(500, 31, 100) && !waits(500, 32, 100), "many commands");
        assert!(!waits(500, 1, ENOUGH_BYTES), "a large one");
    }

    #[test]
    fn a_burst_is_forgotten() {
        let now = Instant::now();
        let mut linger = after(500, 2 * MS, now);
        for (later, waits) in [(PEAK_AGE_MAX, true), (PEAK_AGE_MAX + MS, false)] {
            linger.sent(1, now + later);
            assert_eq!(linger.until(1, 100, now + later).is_some(), waits, "after {later:?}");
        }
    }

    #[test]
    fn a_quick_group_does_not_linger_even_after_a_stall() {
        let now = Instant::now();
        let mut linger = after(20, MS / 2, now);
        linger.sent(20, now);
        linger.answered(20, 5000 * MS);
        assert_eq!(linger.until(1, 100, now), None);
    }
}
