//! Measures the recent CPU use of the process.

use std::collections::VecDeque;
use std::time::Duration;

use flotilla_env::pausable_process::Process;
use flotilla_resources::platform;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time over which the CPU use is averaged, and for which a reading of the CPU limit is reused.
const WINDOW: Duration = Duration::from_secs(10);

/// The recent CPU use of the process.
#[derive(Default)]
pub struct CpuUsage(Mutex<Readings>);

#[derive(Default)]
struct Readings {
    /// The CPU time in seconds at each sample of the window, oldest first.
    seconds: VecDeque<(Instant, f64)>,
    /// The number of cores that the process may use, and when it was read. It may change at any time.
    limit: Option<(Instant, f64)>,
}

impl CpuUsage {
    /// Reads the CPU time. Call it about once a second.
    pub(super) fn sample(&self) {
        let Some(seconds) = Process::current().cpu_seconds() else { return };
        let now = Instant::now();
        let recent = self.0.lock().limit.filter(|(read_at, _)| now - *read_at < WINDOW);
        self.record(now, seconds, recent.or_else(|| Some((now, platform::cpu_limit()?))));
    }

    fn record(&self, now: Instant, seconds: f64, limit: Option<(Instant, f64)>) {
        let mut readings = self.0.lock();
        readings.limit = limit;
        readings.seconds.push_back((now, seconds));
        while readings.seconds.get(1).is_some_and(|(at, _)| now - *at >= WINDOW) {
            readings.seconds.pop_front();
        }
    }

    /// Returns the use in percent of the cores that the process may use, from 0 to 100. It is `None` just
    /// after the start, in the simulator, and if the operating system does not report it.
    pub fn percent(&self) -> Option<u32> {
        let readings = self.0.lock();
        let (start, before) = readings.seconds.front()?;
        let (end, after) = readings.seconds.back().filter(|(end, _)| end > start)?;
        let available = (*end - *start).as_secs_f64() * readings.limit?.1;
        Some((100.0 * (after - before) / available).round().min(100.0) as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_use_is_relative_to_the_limit_and_covers_only_the_window() {
        let usage = CpuUsage::default();
        let start = Instant::now();
        let percent_at = |second: u32| {
            // The process uses a tenth of a core for 20 seconds, and then nothing.
            let seconds = f64::from(second.min(20)) / 10.0;
            usage.record(start + Duration::from_secs(second.into()), seconds, Some((start, 0.125)));
            usage.percent()
        };
        let percents: Vec<_> = (0..=30).map(percent_at).collect();
        assert_eq!([0, 1, 20, 25, 30].map(|at| percents[at]), [None, Some(80), Some(80), Some(40), Some(0)]);
    }
}
