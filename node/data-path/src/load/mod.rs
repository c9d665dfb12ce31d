//! Measures the load of each shard that this node leads, and reports it to the controller's leader.
//!
//! The data path counts work where a replica does it, so a redirect counts nothing, and an attempt that
//! ends in a conflict counts like one that succeeds. [`counters`] has the cost of each kind of work. Once a
//! second, the counters are folded into moving averages. Only leaders report, so the stale reads that
//! followers serve are missing from the reports.
//!
//! `busy_keys` samples the keys of the operations, and `cpu` measures the CPU use of the process.

mod busy_keys;
pub mod counters;
mod cpu;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{GroupLoadReport, ReportLoadsRequest, ShardLoad};
use flotilla_proto::kv_v1::ShardStatus;
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{Query, QueryResult};
use flotilla_types::ShardId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use self::counters::{Counters, READ_COST, Totals};
pub use self::cpu::CpuUsage;
use crate::NodeContext;

/// How often the counters are folded into the moving averages.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The number of samples between two load reports.
const SAMPLES_PER_REPORT: u32 = 5;
/// The number of samples from which a shard that is new to this node has a rate.
const SAMPLES_MIN: u32 = 3;
/// The time constant of the exponentially weighted moving averages.
const EWMA_WINDOW: Duration = Duration::from_secs(15);

/// The counters and the average rates of each shard. Cheap to clone.
#[derive(Clone, Default)]
pub struct LoadTracker {
    /// The work that this node has done.
    pub counters: Arc<Counters>,
    averages: Arc<Mutex<Vec<Average>>>,
}

/// The average load of a shard.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Rate {
    /// The operations on keys per second.
    pub ops: f64,
    /// The cost per second, in reads of a small key.
    pub cost: f64,
}

#[derive(Clone, Copy, Default)]
struct Average {
    /// The shard's counters at the latest sample.
    totals: Totals,
    rate: Rate,
    /// The write requests per second.
    writes: f64,
    /// The same in the latest sample alone.
    latest_writes: f64,
    /// The number of whole samples for which this node has led the shard, or `None` if it does not lead it.
    samples: Option<u32>,
}

impl Average {
    fn add_sample(&mut self, totals: Totals, seconds: f64, weight: f64, is_led: bool) {
        self.samples = is_led.then(|| self.samples.map_or(0, |samples| samples.saturating_add(1)));
        // Use the plain mean for a newly measured shard, so that its average does not ramp up from zero.
        let weight = weight.max(1.0 / f64::from(self.samples.unwrap_or(0).max(1)));
        let added = totals.since(self.totals);
        self.totals = totals;
        self.latest_writes = added.writes as f64 / seconds;
        self.writes += (self.latest_writes - self.writes) * weight;
        self.rate.ops += (added.ops as f64 / seconds - self.rate.ops) * weight;
        self.rate.cost += (added.cost as f64 / READ_COST as f64 / seconds - self.rate.cost) * weight;
    }

    fn measured_rate(&self) -> Option<Rate> {
        (self.samples >= Some(SAMPLES_MIN)).then_some(self.rate)
    }
}

impl LoadTracker {
    /// Folds the counters into the averages. `elapsed` is the time since the last sample, and `led` are the
    /// shards that this node leads now. Returns whether one of them has got its first rate.
    fn sample(&self, elapsed: Duration, led: &BTreeSet<ShardId>) -> bool {
        let seconds = elapsed.as_secs_f64().max(0.001);
        let weight = 1.0 - (-seconds / EWMA_WINDOW.as_secs_f64()).exp();
        let mut averages = self.averages.lock();
        let led_end = led.last().map_or(0, |last| last.get() as usize + 1);
        let len = averages.len().max(led_end).max(self.counters.used());
        averages.resize(len, Average::default());
        let mut ops = 0;
        for (average, shard) in averages.iter_mut().zip((0..).map(ShardId)) {
            let totals = self.counters.totals(shard);
            ops += totals.since(average.totals).ops;
            average.add_sample(totals, seconds, weight, led.contains(&shard));
        }
        self.counters.busy_keys.set_rate(ops as f64 / seconds);
        averages.iter().any(|average| average.samples == Some(SAMPLES_MIN))
    }

    fn average(&self, shard: ShardId) -> Average {
        self.averages.lock().get(shard.get() as usize).copied().unwrap_or_default()
    }

    /// Returns the shard's average load, or `None` unless this node has led it for a few seconds.
    pub fn rate(&self, shard: ShardId) -> Option<Rate> {
        self.average(shard).measured_rate()
    }

    /// Returns the operations per second of each shard that has a [rate](Self::rate).
    pub fn rates(&self) -> BTreeMap<u32, f64> {
        let averages = self.averages.lock();
        averages.iter().zip(0..).filter_map(|(it, shard)| Some((shard, it.measured_rate()?.ops))).collect()
    }

    /// Returns the requests per second that write the shard: the latest sample or the average, whichever is
    /// higher.
    pub fn write_rate(&self, shard: ShardId) -> f64 {
        let Average { writes, latest_writes, .. } = self.average(shard);
        latest_writes.max(writes)
    }
}

/// Samples the counters and reports all groups that this node leads in one request. Runs until it stops.
pub async fn report_loads(context: Arc<NodeContext>) {
    let NodeContext { loads, cpu, controller, store, .. } = &*context;
    let led_groups = || context.replicas.shard_groups().into_iter().filter(Group::is_leader);
    let mut last_sample = Instant::now();
    for tick in 1u32.. {
        sleep_until(store.aligned_deadline(SAMPLE_INTERVAL)).await;
        cpu.sample(store.metrics().apply.snapshot().sum, context.replicas.shard_groups().len());
        let mut led = BTreeSet::new();
        led_groups().for_each(|group| led.extend(group.machine().served_shards()));
        // The scheduler plans nothing while a shard has no rate, so a first one is reported at once.
        let has_first_rate = loads.sample(last_sample.elapsed(), &led);
        last_sample = Instant::now();
        if has_first_rate || tick % SAMPLES_PER_REPORT == 0 {
            let groups: Vec<_> = led_groups().filter_map(|group| build_report(&context, &group)).collect();
            if !groups.is_empty() {
                // A lost report is not retried, because the next one replaces it.
                drop(controller.report_loads(&ReportLoadsRequest { groups }).await);
            }
        }
    }
}

/// Builds a group's load report. A shard without a measured rate is omitted until the next report.
fn build_report(context: &NodeContext, group: &Group<ShardKv>) -> Option<GroupLoadReport> {
    let Ok(QueryResult::Status(status)) = group.read_local(Query::Status) else { return None };
    let machine = group.machine();
    let load = |&ShardStatus { shard, bytes, .. }| {
        let rate = context.loads.rate(ShardId(shard)).filter(|_| machine.serves(ShardId(shard)))?;
        let milli_cost = (rate.cost * 1000.0) as u64;
        Some(ShardLoad { shard, bytes, milli_ops: (rate.ops * 1000.0) as u64, milli_cost })
    };
    let shards = status.shards.iter().filter_map(load).collect();
    let id = group.id();
    Some(GroupLoadReport { gid: id.gid.get(), incarnation: id.incarnation.get(), shards })
}

#[cfg(test)]
mod tests {
    use super::counters::Access;
    use super::*;

    const SHARD: ShardId = ShardId(3);

    /// Writes to [`SHARD`] while this node leads `led`. Returns whether the last sample gave a first rate.
    fn simulate_writes(loads: &LoadTracker, led: &[u32], seconds: u32, per_second: u32) -> bool {
        let led = led.iter().copied().map(ShardId).collect();
        (0..seconds).fold(false, |_, _| {
            (0..per_second).for_each(|_| loads.counters.record_op(SHARD, b"", Access::Write, 0));
            loads.sample(SAMPLE_INTERVAL, &led)
        })
    }

    #[track_caller]
    fn assert_ops(loads: &LoadTracker, expected: f64, tolerance: f64) {
        let rate = loads.rate(SHARD);
        assert!(rate.is_some_and(|it| (it.ops - expected).abs() < tolerance), "{rate:?}, not {expected}");
    }

    #[test]
    fn average_follows_a_change_of_the_rate_within_half_a_minute() {
        let loads = LoadTracker::default();
        simulate_writes(&loads, &[3, 4], 60, 500);
        assert_eq!(loads.rate(SHARD), Some(Rate { ops: 500.0, cost: 2000.0 }));
        assert_eq!(loads.rates(), [(3, 500.0), (4, 0.0)].into());
        simulate_writes(&loads, &[3, 4], 30, 0);
        assert_ops(&loads, 0.0, 75.0);
    }

    #[test]
    fn new_shard_has_a_rate_after_a_few_whole_samples() {
        let loads = LoadTracker::default();
        for per_second in [500, 20] {
            simulate_writes(&loads, &[], 20, 100);
            assert_eq!(loads.rate(SHARD), None);
            // The shard arrives during this sample.
            simulate_writes(&loads, &[3], 1, 7);
            assert!(!simulate_writes(&loads, &[3], SAMPLES_MIN - 1, per_second));
            assert_eq!(loads.rate(SHARD), None);
            assert!(simulate_writes(&loads, &[3], 1, per_second));
            assert_ops(&loads, per_second.into(), 0.1);
            assert!(!simulate_writes(&loads, &[3], 1, per_second));
        }
    }

    #[test]
    fn write_rate_ignores_reads_and_rises_at_once() {
        let loads = LoadTracker::default();
        simulate_writes(&loads, &[3], 60, 10);
        (0..990).for_each(|_| loads.counters.record_op(SHARD, b"", Access::Read, 0));
        simulate_writes(&loads, &[3], 1, 300);
        assert!((loads.write_rate(SHARD) - 300.0).abs() < 0.1);
    }
}
