//! Runs the benchmark against an in-memory store with injected bugs, to show that it detects lost writes,
//! wrong reads, duplicate appends and stalls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::bench::op::Op;
use crate::bench::plan::{BenchPlan, LoadMode};
use crate::bench::processes::Processes;
use crate::bench::report::BenchReport;
use crate::bench::run::run;
use crate::bench::store::{Store, StoreError};
use crate::bench::target::Target;
use crate::bench::target_state::TargetState;
use crate::bench::ycsb::Ycsb;

/// A bug of [`MemoryStore`]. A parameter n triggers the bug on every n-th call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StoreBug {
    NoBug,
    /// Acknowledges a write without applying it.
    LosesWrites(u64),
    /// Ignores all puts but the first to every tenth key. A put-only run needs this permanent loss, because
    /// an occasional lost put is overwritten before the final read can notice it.
    IgnoresOverwrites,
    /// Acknowledges puts of keys beyond the prefilled ones without applying them.
    IgnoresInserts,
    /// Returns the key's previous value.
    StaleReads(u64),
    /// Returns another key's value.
    ReadsWrongKey(u64),
    /// Flips a bit in the stored value.
    CorruptsValues(u64),
    /// Applies an append twice.
    DuplicatesAppends(u64),
    /// Omits the first row of a scan.
    SkipsScanRows(u64),
    /// Fails a put without applying it.
    Fails(u64),
    /// Applies a put but returns an indeterminate error.
    FailsButApplies(u64),
}

#[derive(Clone)]
struct MemoryStore {
    rows: Arc<Mutex<BTreeMap<Bytes, (Bytes, Bytes)>>>,
    calls: Arc<AtomicU64>,
    bug: StoreBug,
    /// The time for which the 100th call blocks all other calls.
    stall: Option<Duration>,
}

impl MemoryStore {
    fn new(bug: StoreBug) -> Self {
        Self { rows: Arc::default(), calls: Arc::default(), bug, stall: None }
    }

    /// Simulates the latency of one call, and returns whether the bug triggers on it.
    async fn should_inject(&self) -> bool {
        let call = self.calls.fetch_add(1, Ordering::Relaxed) + 1;
        if let Some(stall) = self.stall.filter(|_| call == 100) {
            let _guard = self.rows.lock();
            std::thread::sleep(stall);
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
        let (StoreBug::LosesWrites(every)
        | StoreBug::StaleReads(every)
        | StoreBug::ReadsWrongKey(every)
        | StoreBug::CorruptsValues(every)
        | StoreBug::DuplicatesAppends(every)
        | StoreBug::SkipsScanRows(every)
        | StoreBug::Fails(every)
        | StoreBug::FailsButApplies(every)) = self.bug
        else {
            return false;
        };
        call.is_multiple_of(every)
    }

    fn insert(&self, key: Bytes, value: Bytes) {
        let mut rows = self.rows.lock();
        let before = rows.get(&key).map(|(value, _)| value.clone()).unwrap_or_default();
        rows.insert(key, (value, before));
    }
}

fn disk_full() -> StoreError {
    StoreError { is_indeterminate: false, message: "the disk is full".to_owned() }
}

impl Store for MemoryStore {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        match (self.should_inject().await, self.bug) {
            (true, StoreBug::LosesWrites(_)) => return Ok(()),
            (_, StoreBug::IgnoresOverwrites)
                if key.ends_with(b"0") && self.rows.lock().contains_key(&key) => {}
            (_, StoreBug::IgnoresInserts) if key[..] >= b"bench:0000000040"[..] => {}
            (true, StoreBug::Fails(_)) => return Err(disk_full()),
            (true, StoreBug::FailsButApplies(_)) => {
                self.insert(key, value);
                return Err(StoreError { is_indeterminate: true, ..disk_full() });
            }
            (true, StoreBug::CorruptsValues(_)) => {
                let mut corrupt = value.to_vec();
                *corrupt.last_mut().expect("values are not empty") ^= 1;
                self.insert(key, corrupt.into());
            }
            _ => self.insert(key, value),
        }
        Ok(())
    }

    async fn txn(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        self.put_many(rows).await
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, StoreError> {
        let inject = self.should_inject().await;
        let rows = self.rows.lock();
        Ok(match (inject, self.bug) {
            (true, StoreBug::StaleReads(_)) => rows.get(&key).map(|(_, before)| before.clone()),
            (true, StoreBug::ReadsWrongKey(_)) => rows.values().next().map(|(value, _)| value.clone()),
            _ => rows.get(&key).map(|(value, _)| value.clone()),
        })
    }

    async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<(), StoreError> {
        let copies = match (self.should_inject().await, self.bug) {
            (true, StoreBug::LosesWrites(_)) => 0,
            (true, StoreBug::DuplicatesAppends(_)) => 2,
            _ => 1,
        };
        let mut rows = self.rows.lock();
        let (value, _) = rows.entry(key).or_default();
        *value = [&value[..], &suffix.repeat(copies)].concat().into();
        Ok(())
    }

    async fn scan(
        &mut self,
        start: Bytes,
        end: Bytes,
        rows: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let skipped = match (self.should_inject().await, self.bug) {
            (true, StoreBug::SkipsScanRows(_)) => 1,
            _ => 0,
        };
        let stored = self.rows.lock();
        let range = stored.range(start..end).skip(skipped).take(rows);
        Ok(range.map(|(key, (value, _))| (key.clone(), value.clone())).collect())
    }
}

fn plan(op: Op) -> BenchPlan {
    BenchPlan {
        op,
        clients: 8,
        connections: 2,
        keys: 40,
        value_bytes: 40,
        scan_rows: 10,
        duration: Duration::from_millis(400),
        warm_up: Duration::from_millis(100),
        ..BenchPlan::default()
    }
}

async fn measure(store: &MemoryStore, plan: &BenchPlan) -> BenchReport {
    plan.validate(Target::Flotilla).expect("the plan is valid");
    let mut target_state = TargetState::new(Target::Flotilla, 77, plan);
    let stores = [store.clone(), store.clone()];
    run(&mut target_state, &stores, plan, &Processes::default(), &|_| ()).await.expect("the run succeeds")
}

async fn count_violations(op: Op, bug: StoreBug) -> u64 {
    let report = measure(&MemoryStore::new(bug), &plan(op)).await;
    assert!(report.ops > 100, "no traffic: {report:?}");
    assert_eq!(report.violations == 0, report.first_violations.is_empty());
    report.violations
}

#[tokio::test(flavor = "multi_thread")]
async fn correct_store_has_no_violations() {
    for op in Op::ALL {
        let report = measure(&MemoryStore::new(StoreBug::NoBug), &plan(op)).await;
        assert_eq!((report.violations, report.errors), (0, 0), "{op}: {:?}", report.first_violations);
        assert!(report.checks >= 40 && report.ops > 100, "{op}: {report:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_writes_are_detected() {
    assert!(count_violations(Op::Put, StoreBug::IgnoresOverwrites).await > 0);
    assert!(count_violations(Op::Mixed, StoreBug::LosesWrites(10)).await > 0);
    assert!(count_violations(Op::Append, StoreBug::LosesWrites(50)).await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_inserts_are_detected_by_reads_and_by_scans() {
    for workload in [Ycsb::D, Ycsb::E] {
        // A longer run makes an insert certain, however slow the host is.
        let plan = BenchPlan { duration: Duration::from_secs(1), ..plan(Op::Ycsb(workload)) };
        let report = measure(&MemoryStore::new(StoreBug::IgnoresInserts), &plan).await;
        assert!(report.violations > 0, "{report:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn incorrect_reads_are_detected() {
    assert!(count_violations(Op::Mixed, StoreBug::StaleReads(20)).await > 0);
    assert!(count_violations(Op::Get, StoreBug::ReadsWrongKey(50)).await > 0);
    assert!(count_violations(Op::Mixed, StoreBug::CorruptsValues(20)).await > 0);
    assert!(count_violations(Op::Scan, StoreBug::SkipsScanRows(50)).await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_values_are_detected_on_a_contended_key() {
    let plan = BenchPlan { keys: 1, clients: 64, duration: Duration::from_millis(100), ..plan(Op::Mixed) };
    let report = measure(&MemoryStore::new(StoreBug::CorruptsValues(2)), &plan).await;
    assert!(report.violations > 0, "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_appends_are_detected() {
    assert!(count_violations(Op::Append, StoreBug::DuplicatesAppends(50)).await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_operations_count_as_errors_not_violations() {
    for bug in [StoreBug::Fails(20), StoreBug::FailsButApplies(20)] {
        let report = measure(&MemoryStore::new(bug), &plan(Op::Put)).await;
        assert!(report.errors > 0 && report.ops > 100, "{report:?}");
        assert_eq!(report.first_error.as_deref(), Some("the disk is full"));
        assert_eq!(report.violations, 0, "{bug:?}: {:?}", report.first_violations);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_loop_latency_avoids_coordinated_omission() {
    let stalling =
        || MemoryStore { stall: Some(Duration::from_millis(300)), ..MemoryStore::new(StoreBug::NoBug) };
    let closed = BenchPlan { warm_up: Duration::ZERO, duration: Duration::from_secs(2), ..plan(Op::Put) };
    let report = measure(&stalling(), &closed).await;
    assert!(
        report.p99_us < 100_000 && report.max_us >= 300_000,
        "in a closed loop, a stall delays only the operations in flight: {report:?}"
    );
    assert!(report.longest_gap_ms >= 250.0, "{report:?}");
    let open = BenchPlan { load_mode: LoadMode::OpenLoop(400.0), ..closed };
    let report = measure(&stalling(), &open).await;
    // 120 of 800 operations fell due during the stall.
    assert!(report.p99_us > 200_000, "{report:?}");
    assert!((700..=810).contains(&report.ops), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn overload_counts_unstarted_operations_in_latency() {
    // Eight clients at 1 ms per operation achieve at most 8000 operations per second.
    let open = BenchPlan { load_mode: LoadMode::OpenLoop(50_000.0), ..plan(Op::Put) };
    let report = measure(&MemoryStore::new(StoreBug::NoBug), &open).await;
    assert!(report.unstarted > 5_000 && (100.0..9_000.0).contains(&report.ops_per_s), "{report:?}");
    assert!(report.p50_us > 50_000, "unsent operations must count toward the latency: {report:?}");
}
