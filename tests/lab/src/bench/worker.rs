//! The benchmark client, which sends one operation at a time.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_env::Rng;

use crate::bench::keys::KeySpace;
use crate::bench::op::Op;
use crate::bench::pacer::Pacer;
use crate::bench::plan::BenchPlan;
use crate::bench::stats::LatencyRecorder;
use crate::bench::store::{Store, StoreError};
use crate::bench::value::{DecodedValue, ValueCodec, WriteTag};
use crate::bench::verify::{Access, Verifier, WriteOutcome};
use crate::bench::ycsb::{self, Inserts, Request};

/// The seed for the choice of keys and operations.
const SEED: u64 = 1;
/// The delay after a failed operation, which prevents a busy loop against a server that is down.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);
/// How often the second key of a transaction is drawn at most, in search of one in the right group.
const TXN_KEY_DRAWS_MAX: usize = 32;

/// How several rows are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WriteMode {
    /// In one transaction.
    Atomic,
    /// In any way that is fast.
    Bulk,
}

/// The state that all clients of a run share.
#[derive(Debug)]
pub struct RunState {
    /// The parameters of the run.
    pub plan: BenchPlan,
    /// The keys that the clients use.
    pub keys: KeySpace,
    /// The keys that have been added to them.
    pub inserts: Arc<Inserts>,
    /// The codec for written values.
    pub values: Arc<ValueCodec>,
    /// The record of the watched keys. It also counts the checks of scans.
    pub verifier: Arc<Verifier>,
    /// The latencies, errors and gaps of the measured operations.
    pub recorder: LatencyRecorder,
    /// The schedule of operations.
    pub pacer: Pacer,
    /// The origin of all timestamps.
    pub epoch: Instant,
    /// The end of the warm-up. Operations that are due earlier are not measured.
    pub measured_from: Instant,
    /// The number of acknowledged operations, including those of the warm-up.
    pub acknowledged: AtomicU64,
}

impl RunState {
    /// Returns the current time in nanoseconds since `epoch`, at least 1.
    pub fn now(&self) -> u64 {
        self.nanos_since_epoch(Instant::now())
    }

    /// Converts `instant` to nanoseconds since `epoch`, at least 1.
    pub fn nanos_since_epoch(&self, instant: Instant) -> u64 {
        let nanos = instant.saturating_duration_since(self.epoch).as_nanos();
        u64::try_from(nanos).unwrap_or(u64::MAX).max(1)
    }
}

/// A benchmark client.
#[derive(Debug)]
pub struct Worker<S> {
    store: S,
    shared: Arc<RunState>,
    /// The client's index within this run.
    index: usize,
    /// The client's id, which is unique across runs.
    id: u32,
    /// The number of writes sent, which is also the latest sequence number.
    writes: u32,
    rng: Rng,
}

impl<S: Store> Worker<S> {
    /// Creates a client on the connection `store`. `id` must be unique across the runs on this target.
    pub fn new(store: S, shared: Arc<RunState>, index: usize, id: u32) -> Self {
        let rng = Rng::new(SEED).fork("worker", u64::from(id));
        Self { store, shared, index, id, writes: 0, rng }
    }

    /// Sends operations until the run ends.
    pub async fn run(mut self) {
        while let Some(due) = self.shared.pacer.next().await {
            let result = self.run_operation().await;
            let now = Instant::now();
            if result.is_ok() {
                self.shared.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            let is_measured = due >= self.shared.measured_from;
            match result {
                Ok(()) if is_measured => {
                    let latency = now.saturating_duration_since(due);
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
            Op::Scan => self.scan(key..self.shared.keys.count(), self.shared.plan.scan_rows).await,
            Op::Mixed if self.rng.permille(u64::from(self.shared.plan.reads_percent) * 10) => {
                self.get(key).await
            }
            Op::Mixed => self.put(key).await,
            Op::Txn | Op::TxnLocal => {
                let keys = std::iter::once(key).chain(self.second_key(key));
                self.write_rows(keys, WriteMode::Atomic).await
            }
            Op::Ycsb(workload) => self.run_request(workload.draw(&self.rng), key).await,
        }
    }

    async fn run_request(&mut self, request: Request, key: u32) -> Result<(), StoreError> {
        match request {
            Request::Read => self.get(key).await,
            Request::ReadLatest => {
                let latest = self.shared.keys.sample_latest(&self.rng, self.shared.inserts.existing());
                self.get(latest).await
            }
            Request::Update => self.put(key).await,
            Request::Insert => {
                let new_key = self.shared.inserts.begin();
                let result = self.put(new_key).await;
                self.shared.inserts.end(new_key, write_outcome(&result));
                result
            }
            Request::Scan => {
                let end = key.saturating_add(ycsb::SCAN_RANGE_KEYS).min(self.shared.inserts.existing());
                self.scan(key..end, 1 + self.rng.index(ycsb::SCAN_ROWS_MAX)).await
            }
            Request::ReadModifyWrite => {
                self.get(key).await?;
                self.put(key).await
            }
        }
    }

    /// Writes new values to `keys` in bulk, and records the writes for verification.
    pub async fn put_many(&mut self, keys: Range<u32>) -> Result<(), StoreError> {
        self.write_rows(keys, WriteMode::Bulk).await
    }

    /// Draws a key inside or outside the group of `key`, as the workload requires, or else any other key.
    fn second_key(&self, key: u32) -> Option<u32> {
        let group_of = |key: u32| self.store.group_of(&self.shared.keys.name(key));
        let group = group_of(key);
        let is_local = self.shared.plan.op == Op::TxnLocal;
        let mut last = None;
        let draws = (0..TXN_KEY_DRAWS_MAX).map(|_| self.shared.keys.sample(&self.rng));
        let mut others = draws.filter(|other| *other != key).inspect(|other| last = Some(*other));
        others.find(|other| group.is_none() || (group_of(*other) == group) == is_local).or(last)
    }

    async fn write_rows(
        &mut self,
        keys: impl Iterator<Item = u32>,
        mode: WriteMode,
    ) -> Result<(), StoreError> {
        let mut rows = Vec::new();
        let mut tags = Vec::new();
        let start = self.shared.now();
        for key in keys {
            let tag = self.next_tag(key);
            rows.push((self.shared.keys.name(key), self.shared.values.encode(tag)));
            tags.push(tag);
        }
        let result = match mode {
            WriteMode::Atomic => self.store.txn(rows).await,
            WriteMode::Bulk => self.store.put_many(rows).await,
        };
        // A bulk write that fails may have set some of its keys.
        let outcome = if mode == WriteMode::Atomic || result.is_ok() {
            write_outcome(&result)
        } else {
            WriteOutcome::Unknown
        };
        tags.into_iter().for_each(|tag| self.record_write(tag, outcome, start));
        result
    }

    /// Writes a new value to `key` and records the write for verification.
    async fn put(&mut self, key: u32) -> Result<(), StoreError> {
        let tag = self.next_tag(key);
        let name = self.shared.keys.name(key);
        let value = self.shared.values.encode(tag);
        let start = self.shared.now();
        let result = self.store.put(name, value).await;
        self.record_write(tag, write_outcome(&result), start);
        result
    }

    fn record_write(&self, tag: WriteTag, outcome: WriteOutcome, start: u64) {
        self.shared.verifier.record(tag.key, Access::Write(tag, outcome), start, self.shared.now());
    }

    /// Reads `key` and records the result for verification.
    pub async fn get(&mut self, key: u32) -> Result<(), StoreError> {
        let start = self.shared.now();
        let found = self.store.get(self.shared.keys.name(key)).await?;
        let RunState { verifier, values, .. } = &*self.shared;
        if verifier.is_watched(key) {
            let read = Access::Read(found.map(|value| values.decode(&value)));
            verifier.record(key, read, start, self.shared.now());
        } else {
            self.check_unwatched(key, found.map(|value| values.decode_header(&value)));
        }
        Ok(())
    }

    async fn append(&mut self, key: u32) -> Result<(), StoreError> {
        let tag = self.next_tag(key);
        let name = self.shared.keys.name(key);
        let value = self.shared.values.encode(tag);
        let start = self.shared.now();
        let result = self.store.append(name, value).await;
        self.record_write(tag, write_outcome(&result), start);
        result
    }

    /// Reads up to `rows` keys of `range`, all of whose keys must exist.
    async fn scan(&mut self, range: Range<u32>, rows: usize) -> Result<(), StoreError> {
        let keys = &self.shared.keys;
        let from = range.start;
        let found = self.store.scan(keys.name(from), keys.name(range.end), rows).await?;
        let expected = rows.min(range.len());
        self.shared.verifier.record_check();
        if !are_consecutive(keys, from, expected, &found) {
            let got = found.len();
            let violation = format!(
                "a scan from key {from} returned {got} rows that differ from the {expected} expected keys"
            );
            self.shared.verifier.record_violation(violation);
        }
        Ok(())
    }

    /// Checks that an unwatched key exists, and that its value is not corrupt and belongs to it.
    fn check_unwatched(&self, key: u32, decoded: Option<DecodedValue>) {
        let is_violation = match decoded {
            Some(DecodedValue::Corrupt(_)) | None => true,
            Some(DecodedValue::Valid(tag)) => tag.key != key,
            Some(DecodedValue::Foreign) => false,
        };
        if is_violation {
            self.shared.verifier.record_violation(format_args!("a read of key {key} returned {decoded:?}"));
        }
    }

    fn next_tag(&mut self, key: u32) -> WriteTag {
        self.writes += 1;
        WriteTag { key, client: self.id, seq: self.writes }
    }
}

/// Returns whether `found` consists of exactly `expected` consecutive keys, starting at `from`.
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
