//! Whether this machine's processors are busy, whoever keeps them so: by the times in `/proc/stat` (see `proc_stat(5)`).
//!
//! A container's quota is not seen here.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::blocking::is_threaded;

/// An answer holds for so long.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// When somebody last looked, and what the times were. Processors are shared by the whole process, and so is this.
static LAST: Mutex<Option<(Instant, Times)>> = Mutex::new(None);
/// What was found then. Nobody waits for another one's look.
static ARE_BUSY: AtomicBool = AtomicBool::new(false);

/// Whether they have worked more than they were idle since the last look; no if the system does not tell. A simulation has none, and gets the
/// answer that leaves more to go wrong.
pub(crate) fn are_busy() -> bool {
    if !is_threaded() {
        return true;
    }
    if let Some(mut last) = LAST.try_lock()
        && last.is_none_or(|(at, _)| at.elapsed() >= LOOK_INTERVAL)
    {
        let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
        let times = Times::parse(&stat).unwrap_or_default();
        let before = last.replace((Instant::now(), times));
        ARE_BUSY.store(before.is_some_and(|(_, before)| times.are_busy_since(before)), Ordering::Relaxed);
    }
    ARE_BUSY.load(Ordering::Relaxed)
}

/// Of all processors since the machine was started, in clock ticks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Times {
    busy: u64,
    idle: u64,
}

impl Times {
    fn parse(stat: &str) -> Option<Self> {
        let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
        let ticks: Vec<u64> = fields.map_while(|field| field.parse().ok()).collect();
        let [user, nice, system, idle, iowait, irq, softirq, steal] = *ticks.first_chunk()?;
        let busy = [user, nice, system, irq, softirq, steal].into_iter().try_fold(0, u64::checked_add)?;
        Some(Self { busy, idle: idle.checked_add(iowait)? })
    }

    fn are_busy_since(self, before: Self) -> bool {
        self.busy.saturating_sub(before.busy) > self.idle.saturating_sub(before.idle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_disk_is_no_work_and_only_the_latest_counts() {
        let times = |stat| Times::parse(stat).expect("it parses");
        let before = times("cpu  9000 0 0 10 0 0 0 0 0 0\ncpu0 1 2");
        assert!(!times("cpu  9040 0 0 20 50 0 0 0 0 0").are_busy_since(before));
        assert!(times("cpu  9020 0 20 50 0 0 0 20 0 0").are_busy_since(before));
        assert!(!Times::default().are_busy_since(before), "the system tells no more");
    }

    #[test]
    fn this_systems_times_are_read_and_nonsense_is_not() {
        let stat = std::fs::read_to_string("/proc/stat").expect("Linux has it");
        assert!(Times::parse(&stat).is_some(), "{stat}");
        assert_eq!(["", "cpu  1 2 3", "intr 1 2 3 4 5 6 7 8"].map(Times::parse), [None; 3]);
    }
}
