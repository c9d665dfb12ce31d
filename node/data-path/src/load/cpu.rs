//! Measures the recent CPU use of the process, and of the processes with which it shares its CPUs.

use std::collections::VecDeque;
use std::time::Duration;

use flotilla_env::pausable_process::Process;
use flotilla_resources::platform::{self, CpuLimit};
use flotilla_shardctrler::demand::CpuUse;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The time over which the CPU use is averaged, and for which a reading of the CPU limit is reused.
const WINDOW: Duration = Duration::from_secs(10);

/// The recent CPU use of the process.
#[derive(Default)]
pub struct CpuUsage(Mutex<Readings>);

#[derive(Default)]
struct Readings {
    /// The samples of the window, oldest first. All were taken under `limit`.
    samples: VecDeque<Sample>,
    /// What the process may use, and when that was read. It may change at any time.
    limit: Option<(Instant, CpuLimit)>,
    recent: Option<CpuUse>,
}

/// The values of three counters, in seconds.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    own: f64,
    shared: Option<f64>,
    apply: f64,
}

impl CpuUsage {
    /// Reads the CPU time. Call it about once a second, with the total time that the node has spent applying
    /// log entries, and the number of its shard groups.
    pub(super) fn sample(&self, apply: Duration, groups: usize) {
        let Some(own) = Process::current().cpu_seconds() else { return };
        let at = Instant::now();
        let recent = self.0.lock().limit.clone().filter(|(read_at, _)| at - *read_at < WINDOW);
        let Some(limit) = recent.or_else(|| Some((at, platform::cpu_limit()?))) else { return };
        let shared = platform::shared_cpu_seconds(&limit.1.scope);
        self.record(Sample { at, own, shared, apply: apply.as_secs_f64() }, limit, groups);
    }

    fn record(&self, last: Sample, limit: (Instant, CpuLimit), groups: usize) {
        let mut readings = self.0.lock();
        let cores = limit.1.cores;
        if readings.limit.as_ref().is_some_and(|(_, before)| *before != limit.1) {
            readings.samples.clear();
        }
        readings.limit = Some(limit);
        readings.samples.push_back(last);
        while readings.samples.get(1).is_some_and(|sample| last.at - sample.at >= WINDOW) {
            readings.samples.pop_front();
        }
        let first = readings.samples[0];
        let elapsed = (last.at - first.at).as_secs_f64();
        let percent =
            |seconds: f64, cores: f64| (100.0 * seconds / elapsed / cores).round().min(100.0) as u32;
        let own = last.own - first.own;
        let shared = last.shared.zip(first.shared).map_or(own, |(last, first)| own.max(last - first));
        // The time of apply includes its waits for the disk, which another thread would not shorten.
        let apply = own.min(last.apply - first.apply);
        readings.recent = (elapsed > 0.0).then(|| CpuUse {
            own_percent: percent(own, cores),
            shared_percent: percent(shared, cores),
            apply_percent: percent(apply, groups.max(1) as f64),
        });
    }

    /// Returns the use in the last ten seconds. It is `None` just after the start, in the simulator, and if
    /// the operating system does not report it.
    pub fn recent(&self) -> Option<CpuUse> {
        self.0.lock().recent
    }

    /// Returns the use of this process in percent of the cores that it may use, from 0 to 100.
    pub fn percent(&self) -> Option<u32> {
        self.recent().map(|recent| recent.own_percent)
    }

    /// Sets the use of a simulated process, which measures none. It has its CPUs to itself.
    pub fn simulate(&self, percent: u32) {
        self.0.lock().recent =
            Some(CpuUse { own_percent: percent, shared_percent: percent, apply_percent: 0 });
    }
}

#[cfg(test)]
mod tests {
    use flotilla_resources::platform::CpuScope;

    use super::*;

    fn limit(cores: f64) -> (Instant, CpuLimit) {
        (Instant::now(), CpuLimit { cores, scope: CpuScope::Host(Vec::new()) })
    }

    #[test]
    fn cpu_use_is_relative_to_the_limit_and_covers_only_the_window() {
        let usage = CpuUsage::default();
        let start = Instant::now();
        let percent_at = |second: u32| {
            // The process uses a tenth of a core for 20 seconds, and then nothing.
            let own = f64::from(second.min(20)) / 10.0;
            let at = start + Duration::from_secs(second.into());
            usage.record(Sample { at, own, shared: None, apply: 0.0 }, limit(0.125), 1);
            usage.percent()
        };
        let percents: Vec<_> = (0..=30).map(percent_at).collect();
        assert_eq!([0, 1, 20, 25, 30].map(|at| percents[at]), [None, Some(80), Some(80), Some(40), Some(0)]);
    }

    #[test]
    fn use_of_other_processes_and_of_apply_is_reported_until_the_limit_changes() {
        let usage = CpuUsage::default();
        let start = Instant::now();
        let record = |second, own, shared, apply, cores| {
            let at = start + Duration::from_secs(second);
            usage.record(Sample { at, own, shared: Some(shared), apply }, limit(cores), 2);
            usage.recent().map(|it| [it.own_percent, it.shared_percent, it.apply_percent])
        };
        assert_eq!(record(0, 0.0, 50.0, 0.0, 4.0), None);
        assert_eq!(record(1, 2.0, 53.0, 1.8, 4.0), Some([50, 75, 90]));
        assert_eq!(record(2, 2.0, 53.0, 3.8, 4.0), Some([25, 38, 50]), "apply has waited for the disk");
        assert_eq!(record(3, 2.0, 900.0, 3.8, 1.0), None, "the counter belongs to another cgroup");
    }
}
