//! Open-loop writers whose latencies and gaps are collected in time windows.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_env::Rng;
use flotilla_types::{ShardId, shard_of_key};
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::MovePlan;
use crate::bench::keys::{Distribution, KeySpace};
use crate::bench::pacer::Pacer;
use crate::bench::plan::LoadMode;
use crate::bench::stats::{LatencyRecorder, histogram};
use crate::bench::value::{ValueCodec, WriteTag};
use crate::bench::verify::{Access, Findings, Verifier, WriteOutcome};

/// The size of each written value.
const VALUE_BYTES: usize = 256;
/// The bounds on the number of writers. Within them, there are enough writers to sustain the rate if each
/// write takes `EXPECTED_WRITE_SECONDS`.
const WRITER_COUNT_RANGE: std::ops::RangeInclusive<u32> = 128..=1024;
const EXPECTED_WRITE_SECONDS: f64 = 0.03;
const READ_BACK_CONCURRENCY: usize = 64;
/// The maximum number of keys that are watched and read back at the end.
const WATCHED_KEYS_MAX: u32 = 10_000;
/// The length of the schedule, which exceeds any run. [`Prober::finish`] ends it early.
const SCHEDULE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// A pool of writers that write at a fixed total rate.
pub struct Prober {
    shared: Arc<ProberState>,
    writers: JoinSet<()>,
}

struct ProberState {
    client: Client,
    keys: KeySpace,
    /// A shard whose keys are never written.
    excluded_shard: Option<ShardId>,
    values: ValueCodec,
    verifier: Verifier,
    pacer: Pacer,
    epoch: Instant,
    window: Mutex<Arc<LatencyRecorder>>,
    owner: Mutex<OwnerTracker>,
}

/// Tracks which group acknowledges the writes, in order to time the handoff.
#[derive(Clone, Copy, Default)]
struct OwnerTracker {
    gid: u64,
    /// The time of the latest acknowledgement, in nanoseconds since the prober started.
    last_ack_ns: u64,
    /// The gap between acknowledgements at the latest change of `gid`.
    handoff: Duration,
}

/// The statistics of a closed [`Window`].
#[derive(Clone, Debug)]
pub struct WindowStats {
    /// The number of acknowledged writes.
    pub writes: u64,
    /// The number of failed writes.
    pub errors: u64,
    /// The longest interval without an acknowledgement.
    pub longest_gap: Duration,
    /// The p99 latency in microseconds.
    pub p99_us: u64,
}

impl WindowStats {
    /// Returns the p99 latency in milliseconds.
    pub fn p99_ms(&self) -> f64 {
        self.p99_us as f64 / 1e3
    }
}

/// A measurement interval that is still open.
pub struct Window {
    shared: Arc<ProberState>,
    recorder: Arc<LatencyRecorder>,
}

/// Returns the number of writers needed for `rate` writes per second.
pub fn writer_count(rate: f64) -> u32 {
    ((rate * EXPECTED_WRITE_SECONDS) as u32).clamp(*WRITER_COUNT_RANGE.start(), *WRITER_COUNT_RANGE.end())
}

impl Prober {
    /// Starts writing `rate` times per second to `keys` keys that start with `prefix`.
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
            values: ValueCodec::new(plan.run_id, VALUE_BYTES),
            verifier: Verifier::new(keys, keys.min(WATCHED_KEYS_MAX)),
            pacer: Pacer::new(LoadMode::OpenLoop(rate), epoch, epoch + SCHEDULE_MAX),
            epoch,
            window: Mutex::new(Arc::new(LatencyRecorder::new(1))),
            owner: Mutex::default(),
        });
        let mut writers = JoinSet::new();
        (1..=self::writer_count(rate)).for_each(|id| drop(writers.spawn(shared.clone().write_loop(id))));
        Self { shared, writers }
    }

    /// Opens a window, which receives all results from now until the next window is opened.
    pub fn open_window(&self) -> Window {
        let recorder = Arc::new(LatencyRecorder::new(self.shared.now()));
        *self.shared.window.lock() = recorder.clone();
        Window { shared: self.shared.clone(), recorder }
    }

    /// Returns the gid of the group that acknowledged the latest write, or 0 before the first one.
    pub fn served_by(&self) -> u64 {
        self.shared.owner.lock().gid
    }

    /// Returns the time between the previous shard owner's last acknowledgement and the current owner's
    /// first.
    pub fn handoff(&self) -> Duration {
        self.shared.owner.lock().handoff
    }

    /// Stops the writers, then reads and verifies every watched key.
    pub async fn finish(mut self) -> Findings {
        self.shared.pacer.stop();
        while self.writers.join_next().await.transpose().expect("writers do not panic").is_some() {}
        let reads = self.shared.watched_keys().into_iter().map(|key| self.shared.read_back(key));
        stream::iter(reads).buffer_unordered(READ_BACK_CONCURRENCY).collect::<()>().await;
        self.shared.verifier.finish_run()
    }
}

impl Window {
    /// Returns the number of writes acknowledged in this window so far.
    pub fn writes(&self) -> u64 {
        self.recorder.count()
    }

    /// Closes the window. Writes still in flight count toward the next window, but the gap that is open now
    /// counts toward this one.
    pub fn close(self) -> WindowStats {
        self.recorder.record_gap_until(self.shared.now());
        let mut latencies = histogram();
        self.recorder.drain_into(&mut latencies);
        WindowStats {
            writes: latencies.len(),
            errors: self.recorder.errors(),
            longest_gap: self.recorder.longest_gap(),
            p99_us: latencies.value_at_quantile(0.99),
        }
    }
}

impl OwnerTracker {
    fn record_ack(&mut self, gid: u64, now: u64) {
        if self.gid != gid {
            self.handoff = Duration::from_nanos(now.saturating_sub(self.last_ack_ns));
        }
        self.gid = gid;
        self.last_ack_ns = now.max(self.last_ack_ns);
    }
}

impl ProberState {
    async fn write_loop(self: Arc<Self>, id: u32) {
        let rng = Rng::new(u64::from(id)).fork("prober", 7);
        let mut seq = 0;
        while let Some(due) = self.pacer.next().await {
            seq += 1;
            let tag = WriteTag { key: self.sample_key(&rng), client: id, seq };
            let key = self.keys.name(tag.key);
            let value = self.values.encode(tag);
            let start = self.now();
            let result = self.client.put(key, value).await;
            let now = self.now();
            let recorder = self.window.lock().clone();
            let outcome = match result {
                Ok(written) => {
                    self.owner.lock().record_ack(written.gid, now);
                    recorder.record_success(id as usize, due.elapsed(), now);
                    WriteOutcome::Acked
                }
                Err(error) => {
                    recorder.record_failure(&error.to_string());
                    if error.is_indeterminate() { WriteOutcome::Unknown } else { WriteOutcome::Failed }
                }
            };
            self.verifier.record(tag.key, Access::Write(tag, outcome), start, now);
        }
    }

    async fn read_back(&self, key: u32) {
        let start = self.now();
        match self.client.get(self.keys.name(key)).await {
            Ok(found) => {
                let read = Access::Read(found.map(|found| self.values.decode(&found.value)));
                self.verifier.record(key, read, start, self.now());
            }
            Err(error) => {
                self.verifier.record_violation(format_args!("key {key} could not be read back: {error}"));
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
        self.verifier.watched_keys().filter(|key| self.is_probed_key(*key)).collect()
    }

    fn now(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX).max(1)
    }
}
