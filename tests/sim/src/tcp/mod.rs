//! The TCP simulation (`--tcp`): a three-node cluster that speaks real HTTP/2 over turmoil's simulated TCP.
//!
//! The main simulation replaces everything below gRPC, so it never exercises connection setup, flow control,
//! HTTP/2 resets or graceful server shutdown. This one does, but a seed takes several times as long, and
//! faults affect whole links instead of single messages. Each host has its own tokio runtime, so a crash ends
//! all of its tasks at once.
//!
//! ```text
//!   n1 n2 n3   one node each, with the controller, two groups and a SimDisk   (node_host)
//!              each node is polled, and the invariants are checked            (monitor)
//!   clients    bootstrap, workload, admin operations, final reads             (client_host)
//!   nemesis    between ticks: partitions, held links, latency, crashes and
//!              graceful restarts, one at a time                               (nemesis)
//! ```

mod client_host;
mod monitor;
mod nemesis;
pub mod net;
mod node_host;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use flotilla_checker::history::{self, HistoryLine, Operation, RunEnd, RunInfo, Violation};
use flotilla_checker::invariants::non_vacuity::{self, MinimumActivity};
use flotilla_checker::{CheckLimits, check_enough_decided, check_history_with_limits, expiry, report};
use flotilla_env::failpoints::Failpoints;
use flotilla_env::{Clock, Environment, Spawner};
use flotilla_node::{NodeOptions, NodeSettings};
use flotilla_types::{ClusterId, NodeId};
use flotilla_workload::MemorySink;
use parking_lot::Mutex;

use crate::counters::with_aliases;
use crate::disk::SimDisk;
use crate::nemesis::NO_EFFECT_PREFIX;
use crate::plan::Overrides;
use crate::run::RunOutcome;
use crate::run_status::panic_violations;
use flotilla_env::Rng;
use monitor::Monitor;
use nemesis::FaultPlan;
use net::TurmoilNetwork;
use node_host::NodeHosts;

const NODES: u64 = 3;
const SHARDS: u32 = 8;
const PORT: u16 = 7100;
const CLUSTER: ClusterId = ClusterId(0x3e);
/// The Unix time at the start of a run. It is far from zero, so that confusing a timestamp with a duration
/// cannot go unnoticed.
const START_TIME: Duration = Duration::from_secs(1_800_000_000);
/// A run with fewer acknowledged operations before healing is vacuous. Faults do not overlap here, so some
/// operations always succeed.
const ACKNOWLEDGED_MIN: usize = 5;
/// A run with fewer node polls is vacuous.
const POLLS_MIN: u64 = 20;
/// A run that exceeds this simulated time is considered stuck.
const SIMULATED_TIME_MAX: Duration = Duration::from_secs(400);

/// The state shared by the client host, the nodes and the nemesis.
#[derive(Default)]
pub(crate) struct SharedState {
    phase: AtomicU8,
    /// The time at which the fault phase ended, or 0 if it has not.
    healed_ns: AtomicU64,
    acked: AtomicU64,
    polls: AtomicU64,
    stop: Mutex<GracefulStop>,
    violations: Mutex<Vec<Violation>>,
    faults: Mutex<Vec<history::Fault>>,
    counts: Mutex<BTreeMap<String, u64>>,
}

/// The handshake for a graceful stop. Only one node stops at a time.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum GracefulStop {
    #[default]
    Idle,
    /// The nemesis has asked this node to stop.
    Requested(u64),
    /// This node has stopped.
    Done(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Debug)]
pub(crate) enum RunPhase {
    Bootstrap,
    Faults,
    Healed,
}

impl SharedState {
    fn phase(&self) -> RunPhase {
        match self.phase.load(Ordering::SeqCst) {
            0 => RunPhase::Bootstrap,
            1 => RunPhase::Faults,
            _ => RunPhase::Healed,
        }
    }

    fn enter(&self, phase: RunPhase) {
        self.phase.store(phase as u8, Ordering::SeqCst);
    }

    /// Ends the fault phase.
    fn heal(&self, now: Duration) {
        self.healed_ns.store(nanos(now), Ordering::SeqCst);
        self.enter(RunPhase::Healed);
    }

    fn record_violation(&self, checker: &str, message: impl ToString) {
        let message = message.to_string();
        self.violations.lock().push(Violation { at_ns: 0, check: checker.to_owned(), message, key: None });
    }

    /// Records a fault that has ended. A fault without evidence of an effect is only counted.
    fn record_fault(&self, fault: history::Fault) {
        if fault.evidence.is_empty() {
            return self.count(&format!("{NO_EFFECT_PREFIX}{}", fault.kind));
        }
        self.count(&format!("fault_{}", fault.kind));
        self.faults.lock().push(fault);
    }

    /// Increments a counter.
    fn count(&self, name: &str) {
        *self.counts.lock().entry(name.to_owned()).or_default() += 1;
    }
}

/// The clock of every host, without skew.
struct TurmoilClock;

impl Clock for TurmoilClock {
    fn now_ms(&self) -> u64 {
        let since = turmoil::since_epoch().unwrap_or(START_TIME);
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns the simulated time since the start of the run.
fn elapsed_ns() -> u64 {
    turmoil::sim_elapsed().map_or(0, nanos)
}

fn host_name(node: u64) -> String {
    format!("n{node}")
}

fn address(node: u64) -> String {
    format!("n{node}:{PORT}")
}

fn peer_address(node: u64) -> String {
    format!("n{node}:{}", PORT + flotilla_node::PEER_PORT_OFFSET)
}

fn environment(rng: Rng, faults: &Failpoints) -> Environment {
    Environment {
        clock: Arc::new(TurmoilClock),
        random: Arc::new(rng),
        network: Arc::new(TurmoilNetwork::default()),
        memory: flotilla_env::memory::MemoryBudget::default(),
        backup_dirs: Arc::default(),
        tls: None,
        backup_credentials_dir: None,
        spawner: Spawner::default(),
        failpoints: faults.clone(),
    }
}

fn options(node: u64, rng: &Rng) -> NodeOptions {
    let settings = NodeSettings {
        snapshot_log_entries: rng.range(20, 2000),
        chunk_bytes: usize::try_from(rng.range(200, 20_000)).unwrap_or(1000),
        bulk_bytes_min: crate::plan::random_bulk_bytes_min(rng),
        ..NodeSettings::default()
    };
    NodeOptions {
        node: NodeId(node),
        cluster: CLUSTER,
        dir: format!("/sim/n{node}").into(),
        listen: ([0, 0, 0, 0], PORT).into(),
        advertise: Some(address(node)),
        peer_listen: None,
        peer_advertise: None,
        http: None,
        redis: None,
        redis_advertise: None,
        controllers: (1..=NODES).map(|node| (NodeId(node), peer_address(node))).collect(),
        zone: String::new(),
        enforce_access: false,
        version: env!("CARGO_PKG_VERSION"),
        settings,
    }
}

fn rng_for_seed(seed: u64) -> Rng {
    Rng::new(seed).fork("wire", 0)
}

/// Returns the default length of the fault phase for `seed`.
pub fn faults_ms(seed: u64) -> u64 {
    u64::try_from(FaultPlan::random(&rng_for_seed(seed)).duration.as_millis()).unwrap_or(u64::MAX)
}

/// Runs one seed. Call it at most once per process, because it uses global state.
///
/// # Errors
/// Currently never fails; violations are returned in the outcome.
pub fn run(seed: u64, overrides: &Overrides) -> anyhow::Result<RunOutcome> {
    let rng = rng_for_seed(seed);
    let mut fault_plan = FaultPlan::random(&rng);
    if let Some(faults_ms) = overrides.faults_ms {
        fault_plan.duration = Duration::from_millis(faults_ms);
    }
    let shared = Arc::new(SharedState::default());
    let history = Arc::new(MemorySink::default());
    let monitor = Arc::new(Monitor::new(shared.clone(), history.clone()));
    let node_hosts = NodeHosts { shared: shared.clone(), monitor, probes: Failpoints::probes_only() };
    let mut sim = turmoil::Builder::new()
        .simulation_duration(SIMULATED_TIME_MAX)
        .epoch(UNIX_EPOCH + START_TIME)
        .rng_seed(seed)
        .tcp_capacity(65_536)
        .min_message_latency(rng.micros(100, 2_000))
        .max_message_latency(rng.millis(3, 30))
        .build();
    let disks: Vec<SimDisk> = (1..=NODES).map(|node| SimDisk::new(rng.fork("disk", node))).collect();
    for (node, disk) in (1..=NODES).zip(&disks) {
        node_hosts.add_host(&mut sim, node, disk, &rng);
    }
    let client_task = client_host::run(shared.clone(), history.clone(), rng.fork("director", 0));
    sim.client("clients", async move {
        Box::pin(client_task).await;
        Ok(())
    });
    run_to_end(&mut sim, &shared, &disks, &fault_plan);
    let simulated = sim.elapsed();
    // Stop all remaining tasks before reading the history.
    drop(sim);
    let mut counts = std::mem::take(&mut *shared.counts.lock());
    counts.extend(node_hosts.probes.probes().into_iter().map(|(name, count)| (name.to_owned(), count)));
    counts.insert("torn_changes".to_owned(), disks.iter().map(|disk| disk.stats().torn_writes).sum());
    Ok(finish(run_header(seed, overrides), &shared, history.take(), simulated, counts))
}

/// Steps the simulation to its end. A panic in any task shuts down its host's runtime and ends the run.
fn run_to_end(sim: &mut turmoil::Sim<'_>, shared: &SharedState, disks: &[SimDisk], fault_plan: &FaultPlan) {
    match catch_unwind(AssertUnwindSafe(|| nemesis::run(sim, shared, disks, fault_plan))) {
        Ok(Ok(())) => {}
        Ok(Err(reason)) => shared.record_violation("liveness", reason),
        Err(_) => shared.record_violation("panic", "a panic aborted the simulation"),
    }
    // Also report panics that were caught.
    shared.violations.lock().extend(panic_violations(nanos(sim.elapsed())));
}

fn finish(
    run: RunInfo,
    shared: &SharedState,
    mut lines: Vec<HistoryLine>,
    simulated: Duration,
    mut counts: BTreeMap<String, u64>,
) -> RunOutcome {
    let history: Vec<Operation> = lines.iter().filter_map(as_operation).collect();
    let acked = shared.acked.load(Ordering::SeqCst);
    let polls = shared.polls.load(Ordering::SeqCst);
    let verdicts =
        check_history_with_limits(&history, &CheckLimits { shards: Some(SHARDS), ..CheckLimits::default() });
    let mut violations = std::mem::take(&mut *shared.violations.lock());
    violations.extend(verdicts.violations().cloned());
    let healed_ns = Some(shared.healed_ns.load(Ordering::SeqCst)).filter(|at_ns| *at_ns > 0);
    let faults = std::mem::take(&mut *shared.faults.lock());
    let mut other_checks = vec!["liveness", "panic"];
    if violations.is_empty() {
        other_checks.push("non-vacuity");
        let returned = non_vacuity::returned_before(&history, healed_ns.unwrap_or_default());
        let minimum = MinimumActivity { acknowledged: ACKNOWLEDGED_MIN, faults: 1 };
        violations.extend(non_vacuity::check(&returned, &faults, minimum));
        violations.extend(check_enough_decided(&verdicts.per_checker));
        let message = format!("only {polls} node polls were checked, so this run proves nothing");
        let too_few_polls = Violation { at_ns: 0, check: "non-vacuity".to_owned(), message, key: None };
        violations.extend((polls < POLLS_MIN).then_some(too_few_polls));
    }
    let hash = (history.iter().fold(0xcbf2_9ce4_8422_2325, hash_operation), history.len() as u64);
    counts.extend(report::checked_counts(&verdicts, polls, &other_checks));
    counts.insert("acked".to_owned(), acked);
    let unknown = history.iter().filter(|operation| is_unknown(operation)).count();
    counts.insert("unknown".to_owned(), unknown as u64);
    let counts = with_aliases(counts);
    lines.insert(0, HistoryLine::Run(run));
    lines.extend(faults.into_iter().map(HistoryLine::Fault));
    lines.extend(violations.iter().cloned().map(HistoryLine::Violation));
    lines.push(HistoryLine::End(RunEnd { at_ns: nanos(simulated), healed_ns, counts: counts.clone() }));
    RunOutcome { lines, violations, hash, simulated, acked, counts }
}

fn run_header(seed: u64, overrides: &Overrides) -> RunInfo {
    RunInfo {
        kind: "tcp".to_owned(),
        seed: Some(seed),
        command: format!("flotilla-sim --seed {seed}{}", overrides.to_flags()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..RunInfo::default()
    }
}

/// Mixes an operation, including its timestamps, into an FNV-1a hash.
fn hash_operation(hash: u64, operation: &Operation) -> u64 {
    let text = format!("{operation:?}");
    text.bytes().fold(hash, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

fn is_unknown(operation: &Operation) -> bool {
    matches!(operation.outcome, history::OpOutcome::Unknown { .. }) && !expiry::is_expiry(operation)
}

fn as_operation(line: &HistoryLine) -> Option<Operation> {
    match line {
        HistoryLine::Op(operation) => Some(operation.clone()),
        _ => None,
    }
}
