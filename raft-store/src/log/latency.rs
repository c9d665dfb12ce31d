//! The durations of the latest writes to the Raft log, from which `GetStatus` reports a slow or stalled disk.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The number of writes that are kept.
const SAMPLES_MAX: usize = 16;
/// With fewer recent writes there is no median, so that a few slow ones do not count as a slow disk.
const SAMPLES_MIN: usize = 5;
/// Older writes are ignored, so that the median of an idle node does not describe the past.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(20);

/// How long writes to the Raft log take, including their fsync.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogLatency {
    /// The age of the write in flight, or zero if there is none.
    pub in_flight: Duration,
    /// The median duration of the recent writes, or `None` if there were too few.
    pub median: Option<Duration>,
    /// The duration of the latest write or disk probe. An idle node has no other measurement.
    pub latest: Duration,
}

/// Records the log writer's writes. Its lock is never held during I/O.
#[derive(Default)]
pub(crate) struct RecentWrites(Mutex<Writes>);

#[derive(Default)]
struct Writes {
    started: Option<Instant>,
    /// The end and the duration of each write, oldest first.
    finished: VecDeque<(Instant, Duration)>,
    latest: Duration,
}

impl RecentWrites {
    pub fn begin(&self) {
        self.0.lock().started = Some(Instant::now());
    }

    /// Returns the duration of the write.
    pub fn end(&self) -> Duration {
        let mut writes = self.0.lock();
        let now = Instant::now();
        let Some(started) = writes.started.take() else { return Duration::ZERO };
        if writes.finished.len() == SAMPLES_MAX {
            writes.finished.pop_front();
        }
        writes.finished.push_back((now, now - started));
        writes.latest = now - started;
        writes.latest
    }

    /// Records the duration of a disk probe's write.
    pub fn record_probe(&self, duration: Duration) {
        self.0.lock().latest = duration;
    }

    /// Replaces the duration of the latest write. A simulated disk takes its time outside the write.
    pub fn amend_latest(&self, duration: Duration) {
        let mut writes = self.0.lock();
        writes.latest = duration;
        if let Some((_, latest)) = writes.finished.back_mut() {
            *latest = duration;
        }
    }

    pub fn latency(&self) -> LogLatency {
        let writes = self.0.lock();
        let recent = writes.finished.iter().filter(|(ended, _)| ended.elapsed() <= SAMPLE_AGE_MAX);
        let mut durations: Vec<Duration> = recent.map(|(_, duration)| *duration).collect();
        durations.sort_unstable();
        LogLatency {
            in_flight: writes.started.map_or(Duration::ZERO, |started| started.elapsed()),
            median: (durations.len() >= SAMPLES_MIN).then(|| durations[durations.len() / 2]),
            latest: writes.latest,
        }
    }
}
