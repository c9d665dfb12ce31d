//! Writes on a schedule, and what became of them in stretches of time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_env::Rng;
use flotilla_types::{ShardId, shard_of_key};
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::MovePlan;
use crate::keys::{Distribution, KeySpace};
use crate::pacer::Pacer;
use crate::plan::LoadMode;
use crate::stats::{LatencyRecorder, histogram};
use crate::value::{ValueCodec, WriteTag};
use crate::verify::{RegisterVerifier, WriteOutcome};

/// So many writes can be under way: within these bounds, enough for the schedule while each takes `EXPECTED_WRITE_SECONDS`.
const WRITER_COUNT_RANGE: std::ops::RangeInclusive<u32> = 128..=1024;
const EXPECTED_WRITE_SECONDS: f64 = 0.03;
/// So many keys are read back at a time.
const READ_BACK_CONCURRENCY: usize = 64;
/// About so many keys are watched, and read back in the end.
const WATCHED_KEYS_MAX: u32 = 10_000;
/// Longer than any run.
const SCHEDULE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// Writers that keep a schedule.
pub struct Prober {
    shared: Arc<ProberState>,
    writers: JoinSet<()>,
}

struct ProberState {
    client: Client,
    keys: KeySpace,
    /// Keys of this shard are left out.
    excluded_shard: Option<ShardId>,
    values: ValueCodec,
    registers: RegisterVerifier,
    pacer: Pacer,
    epoch: Instant,
    window: Mutex<Arc<LatencyRecorder>>,
    owner: Mutex<OwnerTracker>,
    group_gaps: Mutex<GroupGaps>,
}

/// The gaps of each group by itself: among all acknowledgements, those of one group hide that another stands still. In nanoseconds.
#[derive(Default)]
struct GroupGaps {
    /// When each one last acknowledged.
    last_ack_ns: BTreeMap<u64, u64>,
    longest: u64,
}

/// Who acknowledges.
#[derive(Clone, Copy, Default)]
struct OwnerTracker {
    gid: u64,
    /// The last acknowledgement, in nanoseconds since the writers began.
    last_ack_ns: u64,
    /// How long nobody acknowledged when the shard last changed hands.
    cutover: Duration,
}

/// What was seen in a stretch of time.
#[derive(Clone, Debug)]
pub struct WindowStats {
    /// Writes acknowledged.
    pub writes: u64,
    /// Writes that failed.
    pub errors: u64,
    /// The longest time without an acknowledgement.
    pub longest_gap: Duration,
    /// How many such times were longer than 15 ms.
    pub long_gaps: u64,
    /// The longest time in which one group acknowledged nothing. It means something only where the keys stay with their groups.
    pub longest_group_gap: Duration,
    /// 99 of a hundred took no longer.
    pub p99_us: u64,
}

impl WindowStats {
    /// The p99 in milliseconds.
    pub fn p99_ms(&self) -> f64 {
        self.p99_us as f64 / 1e3
    }
}

/// A stretch of time that has not ended.
pub struct Window {
    shared: Arc<ProberState>,
    recorder: Arc<LatencyRecorder>,
}

/// What was checked in the end.
#[derive(Clone, Debug)]
pub struct VerifyResult {
    /// How many keys.
    pub checks: u64,
    /// How many of them were wrong, and the first in words.
    pub violations: u64,
    /// The first of these.
    pub first_violations: Vec<String>,
}

/// How many writers make so many writes a second.
pub fn writer_count(rate: f64) -> u32 {
    ((rate * EXPECTED_WRITE_SECONDS) as u32).clamp(*WRITER_COUNT_RANGE.start(), *WRITER_COUNT_RANGE.end())
}

impl Prober {
    /// Writers that make so many writes a second on so many keys that begin so.
    pub fn start(
        client: &Client,
        plan: &MovePlan,
        (rate, keys): (f64, u32),
        prefix: &str,
        excluded_shard: Option<ShardId>,
    ) -> Self {
        let epoch = Instant::now();
        let shared = Arc::new(ProberState {
            client: client.clone(),
            keys: KeySpace::new(&format!("{prefix}probe-"), keys, Distribution::Uniform),
            excluded_shard,
            values: ValueCodec::new(plan.run_id, plan.value_bytes),
            registers: RegisterVerifier::new(keys, keys.min(WATCHED_KEYS_MAX)),
            pacer: Pacer::new(LoadMode::OpenLoop(rate), epoch, epoch + SCHEDULE_MAX),
            epoch,
            window: Mutex::new(Arc::new(LatencyRecorder::new(1))),
            owner: Mutex::default(),
            group_gaps: Mutex::default(),
        });
        let mut writers = JoinSet::new();
        (1..=self::writer_count(rate)).for_each(|id| drop(writers.spawn(shared.clone().write_loop(id))));
        Self { shared, writers }
    }

    /// A stretch of time begins.
    pub fn open_window(&self) -> Window {
        let recorder = Arc::new(LatencyRecorder::new(self.shared.now()));
        *self.shared.window.lock() = recorder.clone();
        self.shared.group_gaps.lock().take(self.shared.now());
        Window { shared: self.shared.clone(), recorder }
    }

    /// Which group acknowledged last.
    pub fn served_by(&self) -> u64 {
        self.shared.owner.lock().gid
    }

    /// The time between the last acknowledgement of the owner before the present one and this one's first.
    pub fn cutover(&self) -> Duration {
        self.shared.owner.lock().cutover
    }

    /// Stops writing, and reads every watched key once more.
    pub async fn finish(mut self) -> VerifyResult {
        self.shared.pacer.stop();
        while self.writers.join_next().await.transpose().expect("writers do not panic").is_some() {}
        let findings = self.shared.registers.findings();
        let reads = self.shared.watched_keys().into_iter().map(|key| self.shared.read_back(key));
        stream::iter(reads).buffer_unordered(READ_BACK_CONCURRENCY).collect::<()>().await;
        let (checks, violations) = (findings.checks(), findings.violations());
        VerifyResult { checks, violations, first_violations: findings.first_violations() }
    }
}

impl Window {
    /// Writes acknowledged so far.
    pub fn writes(&self) -> u64 {
        self.recorder.count()
    }

    /// It ends; what is still under way counts for the next one, but its silence counts here.
    pub fn close(self) -> WindowStats {
        self.recorder.record_gap_until(self.shared.now());
        let longest_group_gap = self.shared.group_gaps.lock().take(self.shared.now());
        let mut latencies = histogram();
        self.recorder.drain_into(&mut latencies);
        let (writes, p99_us) = (latencies.len(), latencies.value_at_quantile(0.99));
        let (longest_gap, long_gaps) = (self.recorder.longest_gap(), self.recorder.long_gaps());
        WindowStats {
            writes,
            errors: self.recorder.errors(),
            longest_gap,
            long_gaps,
            longest_group_gap,
            p99_us,
        }
    }
}

impl OwnerTracker {
    fn record_ack(&mut self, gid: u64, now: u64) {
        if self.gid != gid {
            self.cutover = Duration::from_nanos(now.saturating_sub(self.last_ack_ns));
        }
        (self.gid, self.last_ack_ns) = (gid, now.max(self.last_ack_ns));
    }
}

impl GroupGaps {
    fn record_ack(&mut self, gid: u64, now: u64) {
        let last_ack_ns = self.last_ack_ns.entry(gid).or_insert(now);
        self.longest = self.longest.max(now.saturating_sub(*last_ack_ns));
        *last_ack_ns = now.max(*last_ack_ns);
    }

    /// The longest since the last call, with those that have not ended.
    fn take(&mut self, now: u64) -> Duration {
        let open = self
            .last_ack_ns
            .values_mut()
            .map(|last_ack_ns| now.saturating_sub(std::mem::replace(last_ack_ns, now)));
        Duration::from_nanos(open.fold(std::mem::take(&mut self.longest), u64::max))
    }
}

impl ProberState {
    async fn write_loop(self: Arc<Self>, id: u32) {
        let rng = Rng::new(u64::from(id)).fork("prober", 7);
        let mut seq = 0;
        while let Some(intended) = self.pacer.next().await {
            seq += 1;
            let tag = WriteTag { key: self.sample_key(&rng), client: id, seq };
            let (key, value) = (self.keys.name(tag.key), self.values.encode(tag));
            let pending_write = self.registers.begin_write(tag, self.now());
            let result = self.client.put(key, value).await;
            let now = self.now();
            let recorder = self.window.lock().clone();
            let outcome = match result {
                Ok(written) => {
                    self.owner.lock().record_ack(written.gid, now);
                    self.group_gaps.lock().record_ack(written.gid, now);
                    recorder.record_success(id as usize, intended.elapsed(), now);
                    WriteOutcome::Acked
                }
                Err(error) => {
                    recorder.record_failure(&error.to_string());
                    if error.is_indeterminate() { WriteOutcome::Unknown } else { WriteOutcome::Failed }
                }
            };
            if let Some(pending_write) = pending_write {
                self.registers.end_write(pending_write, outcome, now);
            }
        }
    }

    async fn read_back(&self, key: u32) {
        let pending_read = self.registers.begin_read(key).expect("a watched key");
        match self.client.get(self.keys.name(key)).await {
            Ok(found) => {
                let observed = found.map(|found| self.values.decode(&found.value, true));
                self.registers.end_read(pending_read, observed);
            }
            Err(error) => {
                let findings = self.registers.findings();
                findings.record_violation(format_args!("key {key} could not be read back: {error}"));
            }
        }
    }

    fn sample_key(&self, rng: &Rng) -> u32 {
        loop {
            let key = self.keys.sample(rng);
            if self.is_probed_key(key) {
                return key;
            }
        }
    }

    fn is_probed_key(&self, key: u32) -> bool {
        let shard = shard_of_key(&self.keys.name(key), self.client.registry().shards);
        self.excluded_shard != Some(shard)
    }

    fn watched_keys(&self) -> Vec<u32> {
        self.registers.watched_keys().into_iter().filter(|key| self.is_probed_key(*key)).collect()
    }

    fn now(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_group_does_not_mask_a_stalled_group() {
        let mut gaps = GroupGaps::default();
        (100..200).for_each(|now| gaps.record_ack(1, now));
        [100, 160, 190].into_iter().for_each(|now| gaps.record_ack(2, now));
        assert_eq!(gaps.take(200).as_nanos(), 60);
        (200..230).for_each(|now| gaps.record_ack(1, now));
        assert_eq!(gaps.take(230).as_nanos(), 30, "nor one that has not come back");
    }
}
