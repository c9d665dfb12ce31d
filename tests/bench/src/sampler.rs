//! The memory of servers of this machine while something goes on: looked at often, as peaks are short.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;

use crate::servers::Processes;

/// How often to look.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// Looks at servers until it is dropped.
pub struct Sampler {
    shared: Arc<Shared>,
    looking: JoinHandle<()>,
}

struct Shared {
    servers: Vec<Processes>,
    /// Of each, the most memory since the last begin.
    peaks: Mutex<Vec<u64>>,
}

/// What servers had and used at a moment.
#[derive(Clone, Debug)]
pub struct Base {
    resident: Vec<u64>,
    cpu: Duration,
}

/// What servers needed since then.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Needed {
    /// Processor time of all of them.
    pub cpu: Duration,
    /// By how much the memory of that one grew, at its peak, that grew most.
    pub memory_bytes: u64,
}

impl Needed {
    /// The memory in MiB.
    pub fn memory_mib(&self) -> f64 {
        self.memory_bytes as f64 / f64::from(1 << 20)
    }
}

impl Sampler {
    /// Looks at the servers that listen at these endpoints. None: one of them is not on this machine, or not ours to look at.
    pub fn start(endpoints: &[String]) -> Option<Self> {
        let of_one = |endpoint: &String| Processes::listening(std::slice::from_ref(endpoint));
        let servers: Vec<Processes> = endpoints.iter().map(of_one).collect();
        if servers.is_empty() || servers.iter().any(Processes::is_empty) {
            return None;
        }
        let shared = Arc::new(Shared { peaks: Mutex::new(vec![0; servers.len()]), servers });
        let looking = tokio::spawn(shared.clone().look());
        Some(Self { shared, looking })
    }

    /// A stretch of time begins.
    pub fn begin(&self) -> Base {
        let usages: Vec<_> = self.shared.servers.iter().map(Processes::usage).collect();
        let resident: Vec<u64> = usages.iter().map(|usage| usage.resident_bytes).collect();
        self.shared.peaks.lock().clone_from(&resident);
        Base { resident, cpu: usages.iter().map(|usage| usage.cpu).sum() }
    }

    /// What was needed since then.
    pub fn since(&self, base: &Base) -> Needed {
        self.shared.take();
        let cpu: Duration = self.shared.servers.iter().map(|server| server.usage().cpu).sum();
        let peaks = self.shared.peaks.lock();
        let growth = peaks.iter().zip(&base.resident).map(|(peak, resident)| peak.saturating_sub(*resident));
        Needed { cpu: cpu.saturating_sub(base.cpu), memory_bytes: growth.max().unwrap_or(0) }
    }
}

impl Drop for Sampler {
    fn drop(&mut self) {
        self.looking.abort();
    }
}

impl Shared {
    async fn look(self: Arc<Self>) {
        loop {
            self.take();
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    fn take(&self) {
        for (at, server) in self.servers.iter().enumerate() {
            let resident = server.usage().resident_bytes;
            if let Some(peak) = self.peaks.lock().get_mut(at) {
                *peak = resident.max(*peak);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_peak_that_is_over_is_remembered() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let sampler = Sampler::start(std::slice::from_ref(&endpoint)).unwrap();
        let base = sampler.begin();
        let mut large = vec![0_u8; 64 << 20];
        large.iter_mut().step_by(1024).for_each(|byte| *byte = 1);
        tokio::time::sleep(5 * LOOK_INTERVAL).await;
        drop(std::hint::black_box(large));
        let needed = sampler.since(&base);
        assert!(needed.memory_bytes > 40 << 20, "{needed:?}");
        drop(listener);
        assert!(Sampler::start(&[endpoint, "example.org:80".to_owned()]).is_none());
    }
}
