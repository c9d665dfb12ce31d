//! Measures the request rate of each shard that this node leads, and reports it to the controller's leader.

mod cpu;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_proto::ctrl_v1::{GroupLoadReport, ReportLoadsRequest, ShardLoad};
use flotilla_proto::kv_v1::{ShardPhase, ShardStatus};
use flotilla_raft_store::ReplicaId;
use flotilla_shardkv::api::{Query, QueryResult};
use flotilla_types::ShardId;
use flotilla_types::limits::SHARDS_MAX;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

pub use self::cpu::CpuUsage;
use crate::NodeContext;
use crate::replica::HostedReplica;

/// How often the operation counters are folded into the moving averages.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of samples between two load reports.
const SAMPLES_PER_REPORT: u32 = 5;
/// The time constant of the exponentially weighted moving averages.
const EWMA_WINDOW: Duration = Duration::from_secs(30);

/// The rate that an operation counts towards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpClass {
    /// It cannot change the shard.
    Read,
    /// It can change the shard.
    Write,
}

/// The operation counters and average rates of each shard. Cheap to clone.
#[derive(Clone)]
pub struct LoadTracker(Arc<Inner>);

struct Inner {
    counts: Vec<OpCounters>,
    /// The length of the prefix of `counts` that is in use. Most clusters have far fewer than `SHARDS_MAX`
    /// shards.
    used: AtomicUsize,
    total: AtomicU64,
    rates: Mutex<Vec<OpRate>>,
}

/// Operations on one shard since the last sample.
#[derive(Default)]
struct OpCounters {
    reads: AtomicU64,
    writes: AtomicU64,
}

/// The moving averages of one shard, in operations per second.
#[derive(Clone, Copy, Default)]
struct OpRate {
    reads: f64,
    writes: f64,
    /// The write rate in the latest sample alone.
    latest_writes: f64,
    /// The seconds for which the shard has been measured, or `None` if this node does not lead it.
    age: Option<f64>,
}

impl Default for LoadTracker {
    fn default() -> Self {
        let counts = (0..SHARDS_MAX).map(|_| OpCounters::default()).collect();
        let rates = Mutex::new(vec![OpRate::default(); SHARDS_MAX as usize]);
        Self(Arc::new(Inner { counts, used: AtomicUsize::new(0), total: AtomicU64::new(0), rates }))
    }
}

impl Inner {
    fn extend_used(&self, end: usize) {
        // Every operation calls this, so avoid the atomic write when possible.
        if self.used.load(Ordering::Relaxed) < end {
            self.used.fetch_max(end, Ordering::AcqRel);
        }
    }
}

impl LoadTracker {
    /// Counts one operation on a shard. A scan page counts as one read.
    pub fn record_op(&self, shard: ShardId, class: OpClass) {
        self.0.total.fetch_add(1, Ordering::Relaxed);
        let shard = shard.get() as usize;
        if let Some(count) = self.0.counts.get(shard) {
            self.0.extend_used(shard + 1);
            let count = match class {
                OpClass::Read => &count.reads,
                OpClass::Write => &count.writes,
            };
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the number of operations that this node has received since it started.
    pub fn total_ops(&self) -> u64 {
        self.0.total.load(Ordering::Relaxed)
    }

    /// Folds the counters into the averages and resets them. `elapsed` is the time since the last sample.
    pub fn sample(&self, elapsed: Duration) {
        let seconds = elapsed.as_secs_f64().max(0.001);
        let weight = 1.0 - (-seconds / EWMA_WINDOW.as_secs_f64()).exp();
        let mut rates = self.0.rates.lock();
        for (rate, count) in rates.iter_mut().zip(&self.0.counts).take(self.0.used.load(Ordering::Acquire)) {
            let [reads, writes] =
                [&count.reads, &count.writes].map(|count| count.swap(0, Ordering::Relaxed) as f64 / seconds);
            let age = rate.age.unwrap_or(0.0) + seconds;
            rate.age = rate.age.map(|_| age);
            // Use the plain mean for a newly measured shard, so that its average does not ramp up from zero.
            let weight = weight.max(seconds / age);
            rate.reads += (reads - rate.reads) * weight;
            rate.writes += (writes - rate.writes) * weight;
            rate.latest_writes = writes;
        }
    }

    /// Sets the shards that this node leads. Measurement starts for new ones and stops for all others.
    pub fn set_led_shards(&self, shards: &BTreeSet<u32>) {
        self.0.extend_used(shards.last().map_or(0, |last| *last as usize + 1));
        let used = self.0.used.load(Ordering::Acquire);
        for (rate, shard) in self.0.rates.lock().iter_mut().zip(0..).take(used) {
            rate.age = shards.contains(&shard).then(|| rate.age.unwrap_or(0.0));
        }
    }

    fn shard_rate(&self, shard: ShardId) -> OpRate {
        self.0.rates.lock().get(shard.get() as usize).copied().unwrap_or_default()
    }

    /// Returns the shard's average operations per second, or `None` if it has not been measured for a full
    /// sample.
    pub fn rate(&self, shard: ShardId) -> Option<f64> {
        let rate = self.shard_rate(shard);
        rate.age.is_some_and(|age| age > 0.0).then_some(rate.reads + rate.writes)
    }

    /// Returns the [rate](Self::rate) of each shard that has one.
    pub fn rates(&self) -> BTreeMap<u32, f64> {
        let shards = (0..).take(self.0.used.load(Ordering::Acquire));
        shards.filter_map(|shard| Some((shard, self.rate(ShardId(shard))?))).collect()
    }

    /// Returns the shard's writes per second: the latest sample or the average, whichever is higher.
    pub fn write_rate(&self, shard: ShardId) -> f64 {
        let OpRate { writes, latest_writes, .. } = self.shard_rate(shard);
        latest_writes.max(writes)
    }
}

/// Samples the counters and reports all groups that this node leads in one request. Runs until it stops.
pub async fn report_loads(context: Arc<NodeContext>) {
    let NodeContext { loads, cpu, replicas, controller, store, .. } = &*context;
    let mut last_sample = Instant::now();
    for tick in 1u32.. {
        sleep_until(store.aligned_deadline(SAMPLE_INTERVAL)).await;
        cpu.sample();
        loads.sample(last_sample.elapsed());
        last_sample = Instant::now();
        if tick % SAMPLES_PER_REPORT == 0 {
            let led: Vec<(ReplicaId, Vec<ShardStatus>)> =
                replicas.all().into_iter().filter_map(led_shards).collect();
            let groups: Vec<_> = led.iter().map(|(id, shards)| build_report(*id, shards, loads)).collect();
            loads.set_led_shards(
                &led.iter().flat_map(|(_, shards)| shards).map(|shard| shard.shard).collect(),
            );
            if !groups.is_empty() {
                // A lost report is not retried, because the next one replaces it.
                drop(controller.report_loads(&ReportLoadsRequest { groups }).await);
            }
        }
    }
}

/// Returns the group's shards, except those still being pulled, if this replica is its leader.
fn led_shards((id, hosted): (ReplicaId, HostedReplica)) -> Option<(ReplicaId, Vec<ShardStatus>)> {
    let HostedReplica::Shards(group) = hosted else { return None };
    if !group.is_leader() {
        return None;
    }
    let Ok(QueryResult::Status(status)) = group.read_local(Query::Status) else { return None };
    let served = status.shards.into_iter().filter(|shard| shard.phase() != ShardPhase::Pulling);
    Some((id, served.collect()))
}

/// Builds a group's load report. A shard without a measured rate is omitted until the next report.
fn build_report(id: ReplicaId, shards: &[ShardStatus], loads: &LoadTracker) -> GroupLoadReport {
    let measured = shards.iter().filter_map(|shard| Some((shard, loads.rate(ShardId(shard.shard))?)));
    let shards = measured.map(|(shard, rate)| ShardLoad {
        shard: shard.shard,
        bytes: shard.bytes,
        milli_ops: (rate * 1000.0) as u64,
        milli_cost: 0,
    });
    GroupLoadReport { gid: id.gid.get(), incarnation: id.incarnation.get(), shards: shards.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn simulate_writes(loads: &LoadTracker, shard: ShardId, seconds: u32, per_second: u32) {
        for _ in 0..seconds {
            (0..per_second).for_each(|_| loads.record_op(shard, OpClass::Write));
            loads.sample(SECOND);
        }
    }

    fn assert_near(rate: Option<f64>, expected: f64, tolerance: f64) {
        assert!(rate.is_some_and(|rate| (rate - expected).abs() < tolerance), "{rate:?}, not {expected}");
    }

    #[test]
    fn average_converges_to_rate_and_decays() {
        let loads = LoadTracker::default();
        let shard = ShardId(3);
        loads.set_led_shards(&[3, 4].into());
        simulate_writes(&loads, shard, 200, 500);
        assert_near(loads.rate(shard), 500.0, 5.0);
        assert!((loads.write_rate(shard) - 500.0).abs() < 1.0);
        assert_eq!((loads.rate(ShardId(4)), loads.total_ops()), (Some(0.0), 100_000));
        simulate_writes(&loads, shard, 300, 0);
        assert_near(loads.rate(shard), 0.0, 0.1);
        loads.record_op(ShardId(SHARDS_MAX), OpClass::Write);
    }

    #[test]
    fn rate_is_known_only_for_led_shards_after_one_sample() {
        let loads = LoadTracker::default();
        let shard = ShardId(3);
        // Requests that arrive before this node leads the shard are redirected, and do not count.
        simulate_writes(&loads, shard, 20, 100);
        loads.set_led_shards(&[3].into());
        assert_eq!(loads.rate(shard), None);
        simulate_writes(&loads, shard, 1, 500);
        assert_near(loads.rate(shard), 500.0, 1.0);
        simulate_writes(&loads, shard, 9, 300);
        assert_near(loads.rate(shard), 320.0, 15.0);
        loads.set_led_shards(&BTreeSet::new());
        simulate_writes(&loads, shard, 1, 500);
        assert_eq!(loads.rate(shard), None);
        loads.set_led_shards(&[3].into());
        simulate_writes(&loads, shard, 1, 20);
        assert_near(loads.rate(shard), 20.0, 1.0);
    }

    #[test]
    fn reads_count_toward_rate_but_not_write_rate() {
        let loads = LoadTracker::default();
        let shard = ShardId(3);
        loads.set_led_shards(&[3].into());
        (0..990).for_each(|_| loads.record_op(shard, OpClass::Read));
        simulate_writes(&loads, shard, 1, 10);
        assert_near(loads.rate(shard), 1000.0, 0.1);
        assert_near(Some(loads.write_rate(shard)), 10.0, 0.1);
    }
}
