//! One client of a run.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_env::Rng;

use crate::keys::KeySpace;
use crate::op::Op;
use crate::pacer::Pacer;
use crate::plan::BenchPlan;
use crate::stats::LatencyRecorder;
use crate::store::{Store, StoreError};
use crate::value::{DecodedValue, ValueCodec, WriteTag};
use crate::verify::{AppendVerifier, RegisterVerifier, WriteOutcome};

/// After a failure, so that a dead server is not hammered.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);

/// What all clients of a run share.
#[derive(Debug)]
pub struct RunState {
    /// What is measured.
    pub plan: BenchPlan,
    /// The keys.
    pub keys: KeySpace,
    /// Makes and reads values.
    pub values: Arc<ValueCodec>,
    /// What was promised of whole values.
    pub registers: Arc<RegisterVerifier>,
    /// What was promised of appends.
    pub lists: AppendVerifier,
    /// What was found.
    pub recorder: LatencyRecorder,
    /// When to send.
    pub pacer: Pacer,
    /// When time began.
    pub epoch: Instant,
    /// From when on it counts.
    pub measured_from: Instant,
    /// Everything acknowledged so far, also what does not count.
    pub acknowledged: AtomicU64,
}

impl RunState {
    /// Nanoseconds since time began, never 0.
    pub fn now(&self) -> u64 {
        self.nanos_since_epoch(Instant::now())
    }

    /// The same for a moment.
    pub fn nanos_since_epoch(&self, instant: Instant) -> u64 {
        let nanos = instant.saturating_duration_since(self.epoch).as_nanos();
        u64::try_from(nanos).unwrap_or(u64::MAX).max(1)
    }
}

/// One client.
#[derive(Debug)]
pub struct Worker<S> {
    store: S,
    shared: Arc<RunState>,
    /// Which client of this run.
    index: usize,
    /// Which client of all runs.
    id: u32,
    /// How many writes it has made.
    writes: u32,
    rng: Rng,
}

impl<S: Store> Worker<S> {
    /// A client with a connection; `id` is its alone.
    pub fn new(store: S, shared: Arc<RunState>, index: usize, id: u32) -> Self {
        let rng = Rng::new(shared.plan.seed).fork("worker", u64::from(id));
        Self { store, shared, index, id, writes: 0, rng }
    }

    /// Works until the run is over.
    pub async fn run(mut self) {
        while let Some(intended) = self.shared.pacer.next().await {
            let result = self.run_operation().await;
            let now = Instant::now();
            if result.is_ok() {
                self.shared.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            let is_measured = intended >= self.shared.measured_from;
            match result {
                Ok(()) if is_measured => {
                    let latency = now.saturating_duration_since(intended);
                    self.shared.recorder.record_success(
                        self.index,
                        latency,
                        self.shared.nanos_since_epoch(now),
                    );
                }
                Ok(()) => {}
                Err(error) => {
                    if is_measured {
                        self.shared.recorder.record_failure(&error.message);
                    }
                    tokio::time::sleep(FAILURE_BACKOFF).await;
                }
            }
        }
    }

    async fn run_operation(&mut self) -> Result<(), StoreError> {
        let key = self.shared.keys.sample(&self.rng);
        match self.shared.plan.op {
            Op::Put => self.put(key).await,
            Op::Get => self.get(key).await,
            Op::Append => self.append(key).await,
            Op::Scan => self.scan(key).await,
            Op::Mixed if self.rng.permille(u64::from(self.shared.plan.reads_percent) * 10) => {
                self.get(key).await
            }
            Op::Mixed => self.put(key).await,
        }
    }

    /// Writes a key; the fill uses it too.
    pub async fn put(&mut self, key: u32) -> Result<(), StoreError> {
        let tag = self.next_tag(key);
        let (name, value) = (self.shared.keys.name(key), self.shared.values.encode(tag));
        let pending_write = self.shared.registers.begin_write(tag, self.shared.now());
        let result = self.store.put(name, value).await;
        if let Some(pending_write) = pending_write {
            self.shared.registers.end_write(pending_write, write_outcome(&result), self.shared.now());
        }
        result
    }

    /// Reads a key and judges what it sees.
    pub async fn get(&mut self, key: u32) -> Result<(), StoreError> {
        let pending_read = self.shared.registers.begin_read(key);
        let found = self.store.get(self.shared.keys.name(key)).await?;
        let decoded = found.map(|value| self.shared.values.decode(&value, pending_read.is_some()));
        match pending_read {
            Some(pending_read) => self.shared.registers.end_read(pending_read, decoded),
            None => self.check_unwatched(key, decoded),
        }
        Ok(())
    }

    async fn append(&mut self, key: u32) -> Result<(), StoreError> {
        let tag = self.next_tag(key);
        let (name, value) = (self.shared.keys.name(key), self.shared.values.encode(tag));
        let start = self.shared.now();
        let result = self.store.append(name, value).await;
        self.shared.lists.record_append(tag, start, write_outcome(&result), self.shared.now());
        result
    }

    async fn scan(&mut self, from: u32) -> Result<(), StoreError> {
        let keys = &self.shared.keys;
        let rows = self.shared.plan.scan_rows;
        let found = self.store.scan(keys.name(from), keys.end(), rows).await?;
        let expected = rows.min((keys.count() - from) as usize);
        self.shared.registers.findings().record_check();
        if !are_consecutive(keys, from, expected, &found) {
            let got = found.len();
            let violation =
                format!("a scan from key {from} gave {got} rows that are not the {expected} keys from there");
            self.shared.registers.findings().record_violation(violation);
        }
        Ok(())
    }

    /// What can be said of a key that is not watched.
    fn check_unwatched(&self, key: u32, decoded: Option<DecodedValue>) {
        let is_violation = match decoded {
            Some(DecodedValue::Corrupt(_)) => true,
            Some(DecodedValue::Valid(tag)) => tag.key != key,
            Some(DecodedValue::Foreign) | None => false,
        };
        if is_violation {
            self.shared
                .registers
                .findings()
                .record_violation(format_args!("a read of key {key} gave {decoded:?}"));
        }
    }

    fn next_tag(&mut self, key: u32) -> WriteTag {
        self.writes += 1;
        WriteTag { key, client: self.id, seq: self.writes }
    }
}

/// Whether these rows are `expected` keys that follow each other.
fn are_consecutive(keys: &KeySpace, from: u32, expected: usize, found: &[(Bytes, Bytes)]) -> bool {
    let numbers = found.iter().map(|(key, _)| keys.number(key));
    found.len() == expected && numbers.eq((from..).take(expected).map(Some))
}

fn write_outcome(result: &Result<(), StoreError>) -> WriteOutcome {
    match result {
        Ok(()) => WriteOutcome::Acked,
        Err(StoreError { is_indeterminate: true, .. }) => WriteOutcome::Unknown,
        Err(_) => WriteOutcome::Failed,
    }
}
