//! Tracks the CPU time and peak memory of local servers. Memory is sampled frequently because peaks are
//! short.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::processes::Processes;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Samples the servers' memory in a background task until it is dropped.
pub struct ResourceSampler {
    shared: Arc<SamplerState>,
    task: JoinHandle<()>,
}

struct SamplerState {
    servers: Vec<Processes>,
    /// The peak resident bytes of each server since the last reset.
    peaks: Mutex<Vec<u64>>,
}

/// The servers' memory and CPU time at the start of an interval.
#[derive(Clone, Debug)]
pub struct UsageBaseline {
    resident: Vec<u64>,
    cpu: Duration,
}

/// The servers' resource usage since a [`UsageBaseline`].
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct UsageDelta {
    /// The total CPU time of all servers.
    pub cpu: Duration,
    /// The largest increase of any one server's peak resident memory over its baseline.
    pub memory_bytes: u64,
}

impl UsageDelta {
    /// Returns `memory_bytes` in MiB.
    pub fn memory_mib(&self) -> f64 {
        self.memory_bytes as f64 / f64::from(1 << 20)
    }
}

impl ResourceSampler {
    /// Starts sampling the servers that listen on `endpoints`. Returns `None` if any of them is remote or may
    /// not be inspected by this user.
    pub fn start(endpoints: &[String]) -> Option<Self> {
        let find_server = |endpoint: &String| Processes::listening_on(std::slice::from_ref(endpoint));
        let servers: Vec<Processes> = endpoints.iter().map(find_server).collect();
        if servers.is_empty() || servers.iter().any(Processes::is_empty) {
            return None;
        }
        let shared = Arc::new(SamplerState { peaks: Mutex::new(vec![0; servers.len()]), servers });
        let task = tokio::spawn(shared.clone().sample_loop());
        Some(Self { shared, task })
    }

    /// Resets the memory peaks and returns the current usage as a baseline.
    pub fn reset(&self) -> UsageBaseline {
        let usages: Vec<_> = self.shared.servers.iter().map(Processes::usage).collect();
        let resident: Vec<u64> = usages.iter().map(|usage| usage.resident_bytes).collect();
        self.shared.peaks.lock().clone_from(&resident);
        UsageBaseline { resident, cpu: usages.iter().map(|usage| usage.cpu).sum() }
    }

    /// Returns the usage relative to `baseline`. The memory peak is that since the last [`Self::reset`].
    pub fn usage_since(&self, baseline: &UsageBaseline) -> UsageDelta {
        self.shared.sample();
        let cpu: Duration = self.shared.servers.iter().map(|server| server.usage().cpu).sum();
        let peaks = self.shared.peaks.lock();
        let growth =
            peaks.iter().zip(&baseline.resident).map(|(peak, resident)| peak.saturating_sub(*resident));
        UsageDelta { cpu: cpu.saturating_sub(baseline.cpu), memory_bytes: growth.max().unwrap_or(0) }
    }
}

impl Drop for ResourceSampler {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl SamplerState {
    async fn sample_loop(self: Arc<Self>) {
        loop {
            self.sample();
            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    }

    fn sample(&self) {
        for (index, server) in self.servers.iter().enumerate() {
            let resident = server.usage().resident_bytes;
            if let Some(peak) = self.peaks.lock().get_mut(index) {
                *peak = resident.max(*peak);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sampler_remembers_a_past_memory_peak() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let sampler = ResourceSampler::start(std::slice::from_ref(&endpoint)).unwrap();
        let baseline = sampler.reset();
        let mut large = vec![0_u8; 64 << 20];
        large.iter_mut().step_by(1024).for_each(|byte| *byte = 1);
        tokio::time::sleep(5 * SAMPLE_INTERVAL).await;
        drop(std::hint::black_box(large));
        let delta = sampler.usage_since(&baseline);
        assert!(delta.memory_bytes > 40 << 20, "{delta:?}");
        drop(listener);
        assert!(ResourceSampler::start(&[endpoint, "example.org:80".to_owned()]).is_none());
    }
}
