//! Measures how long groups take to release locks, so that waits and admission follow the load.
//!
//! With fixed timers, a slow group looks like a conflict or a dead coordinator, and the aborts and inquiries
//! that follow slow it further. The samples are the durations of `Finish` steps, which never wait for locks.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_types::GroupId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The window, in samples, of the exponential moving average.
const WINDOW: u32 = 16;
/// An average without a newer sample is discarded. It is also the largest sample.
const AGE_MAX: Duration = Duration::from_secs(2);

/// The average latency of each group, and the time of its latest sample.
#[derive(Default)]
pub(super) struct Latencies(Mutex<BTreeMap<GroupId, (Duration, Instant)>>);

impl Latencies {
    pub fn record(&self, gid: GroupId, sample: Duration) {
        let average = (self.of(gid) * (WINDOW - 1) + sample.min(AGE_MAX)) / WINDOW;
        self.0.lock().insert(gid, (average, Instant::now()));
    }

    /// Returns the recent latency of a group, or zero if there is none.
    pub fn of(&self, gid: GroupId) -> Duration {
        let latest = self.0.lock().get(&gid).copied();
        latest.filter(|(_, at)| at.elapsed() < AGE_MAX).map_or(Duration::ZERO, |(average, _)| average)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn average_ignores_one_stall_follows_a_lasting_one_and_expires() {
        let latencies = Latencies::default();
        latencies.record(GroupId(1), Duration::from_secs(60));
        assert_eq!(latencies.of(GroupId(1)), AGE_MAX / WINDOW);
        (0..50).for_each(|_| latencies.record(GroupId(1), Duration::from_secs(1)));
        assert!(latencies.of(GroupId(1)) > Duration::from_millis(900));
        assert_eq!(latencies.of(GroupId(2)), Duration::ZERO);
        tokio::time::sleep(AGE_MAX).await;
        assert_eq!(latencies.of(GroupId(1)), Duration::ZERO);
    }
}
