//! The wire: a small cluster that talks real HTTP/2 over turmoil's simulated TCP, from one seed.
//!
//! The main simulation cuts between gRPC and HTTP/2 and so never sees a connect, a window, a reset or a shutdown. Here
//! these are real, at a price: a seed takes several times as long, and a single message cannot be lost or doubled, only
//! everything on a link from some moment on. Each host has a tokio runtime of its own, so a crash ends all of its tasks at once.
//!
//! ```text
//!   n1 n2 n3   one node each: controller and two groups, disks of [`crate::disk`]     (lives)
//!     watch    all the while: a look at every node, and the invariants
//!   clients    the director: birth, load, administrators, last reads
//!   nemesis    between two ticks: partitions, held links, latencies, crashes and polite restarts
//! ```

mod driver;
mod incarnations;
mod monitor;
mod nemesis;
pub mod net;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use flotilla_checker::history::{self, End, Line, Operation, Run, Violation};
use flotilla_checker::invariants::non_vacuity::{self, Floor};
use flotilla_checker::{Limits, expiry, judge_within, report, undecided};
use flotilla_env::failpoints::Failpoints;
use flotilla_env::{Clock, Environment, Spawner};
use flotilla_node::{NodeOptions, Settings};
use flotilla_types::{ClusterId, NodeId};
use flotilla_workload::Memory;
use parking_lot::Mutex;

use crate::counts::named;
use crate::disk::SimDisk;
use crate::nemesis::UNMET;
use crate::plan::Overrides;
use crate::run::Outcome;
use crate::stage::panics;
use flotilla_env::Rng;
use incarnations::Lives;
use monitor::Watch;
use nemesis::Trouble;
use net::WireNetwork;

const NODES: u64 = 3;
const SHARDS: u32 = 8;
const PORT: u16 = 7100;
const CLUSTER: ClusterId = ClusterId(0x3e);
/// Where all clocks start: some day, so that a lucky zero cannot hide a mistake.
const START: Duration = Duration::from_secs(1_800_000_000);
/// A run in which fewer operations were acknowledged before all was healed proves nothing. With one fault at a time, some always are.
const ACKNOWLEDGED_MIN: usize = 5;
/// Nor does one in which fewer looks at nodes were judged.
const LOOKS_MIN: u64 = 20;
/// A run that needs longer hangs.
const SIMULATED_MAX: Duration = Duration::from_secs(400);

/// What director, nodes and nemesis tell each other.
#[derive(Default)]
pub(crate) struct Stage {
    phase: AtomicU8,
    /// When the faults were over; 0: they are not.
    healed_ns: AtomicU64,
    acked: AtomicU64,
    looks: AtomicU64,
    stop: Mutex<Stop>,
    violations: Mutex<Vec<Violation>>,
    faults: Mutex<Vec<history::Fault>>,
    counts: Mutex<BTreeMap<String, u64>>,
}

/// A polite stop. There is one at a time.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Stop {
    #[default]
    Nobody,
    /// This node is to stop.
    Asked(u64),
    /// It has.
    Done(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Debug)]
pub(crate) enum Phase {
    Birth,
    Rage,
    Healed,
}

impl Stage {
    fn phase(&self) -> Phase {
        match self.phase.load(Ordering::SeqCst) {
            0 => Phase::Birth,
            1 => Phase::Rage,
            _ => Phase::Healed,
        }
    }

    fn enter(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::SeqCst);
    }

    /// There are no more faults.
    fn heal(&self, now: Duration) {
        self.healed_ns.store(nanos(now), Ordering::SeqCst);
        self.enter(Phase::Healed);
    }

    fn violation(&self, by: &str, what: impl ToString) {
        let what = what.to_string();
        self.violations.lock().push(Violation { at_ns: 0, by: by.to_owned(), what, key: None });
    }

    /// A fault is over. One that nobody met is none.
    fn fault(&self, fault: history::Fault) {
        if fault.evidence.is_empty() {
            return self.count(&format!("{UNMET}{}", fault.kind));
        }
        self.count(&format!("fault_{}", fault.kind));
        self.faults.lock().push(fault);
    }

    /// Something happened once more.
    fn count(&self, name: &str) {
        *self.counts.lock().entry(name.to_owned()).or_default() += 1;
    }
}

/// The clock of every host: turmoil's.
struct WireClock;

impl Clock for WireClock {
    fn now_ms(&self) -> u64 {
        let since = turmoil::since_epoch().unwrap_or(START);
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Since the world began.
fn elapsed_ns() -> u64 {
    turmoil::sim_elapsed().map_or(0, nanos)
}

fn host(node: u64) -> String {
    format!("n{node}")
}

fn address(node: u64) -> String {
    format!("n{node}:{PORT}")
}

fn environment(rng: Rng, faults: &Failpoints) -> Environment {
    Environment {
        clock: Arc::new(WireClock),
        random: Arc::new(rng),
        network: Arc::new(WireNetwork::default()),
        spawner: Spawner::default(),
        faults: faults.clone(),
    }
}

fn options(node: u64, first: bool, rng: &Rng) -> NodeOptions {
    let settings = Settings {
        snapshot_log_entries: rng.range(20, 2000),
        chunk_bytes: usize::try_from(rng.range(200, 20_000)).unwrap_or(1000),
        bulk_bytes_min: crate::plan::bulk_bytes_min(rng),
        ..Settings::default()
    };
    NodeOptions {
        node: NodeId(node),
        cluster: CLUSTER,
        dir: format!("/wire/n{node}").into(),
        listen: ([0, 0, 0, 0], PORT).into(),
        advertise: Some(address(node)),
        http: None,
        controllers: (1..=NODES).map(|node| (NodeId(node), address(node))).collect(),
        bootstrap: first,
        shards: SHARDS,
        zone: String::new(),
        settings,
    }
}

fn dice_of(seed: u64) -> Rng {
    Rng::new(seed).fork("wire", 0)
}

/// How many simulated milliseconds a seed has faults, if nobody asks otherwise.
pub fn faults_ms(seed: u64) -> u64 {
    u64::try_from(Trouble::draw(&dice_of(seed)).lasts.as_millis()).unwrap_or(u64::MAX)
}

/// Runs one seed, with faults for as long as is asked. Everything of the process must follow from that, so a process runs one.
pub fn run(seed: u64, overrides: &Overrides) -> anyhow::Result<Outcome> {
    let rng = dice_of(seed);
    let mut trouble = Trouble::draw(&rng);
    if let Some(faults_ms) = overrides.faults_ms {
        trouble.lasts = Duration::from_millis(faults_ms);
    }
    let stage = Arc::new(Stage::default());
    let record = Arc::new(Memory::default());
    let watch = Arc::new(Watch::new(stage.clone(), record.clone()));
    let lives = Lives { stage: stage.clone(), watch, marks: Failpoints::counting() };
    let mut sim = turmoil::Builder::new()
        .simulation_duration(SIMULATED_MAX)
        .epoch(UNIX_EPOCH + START)
        .rng_seed(seed)
        .tcp_capacity(65_536)
        .min_message_latency(rng.micros(100, 2_000))
        .max_message_latency(rng.millis(3, 30))
        .build();
    let disks: Vec<SimDisk> = (1..=NODES).map(|node| SimDisk::new(rng.fork("disk", node))).collect();
    for (node, disk) in (1..=NODES).zip(&disks) {
        lives.add(&mut sim, node, disk, &rng);
    }
    let director = driver::direct(stage.clone(), record.clone(), rng.fork("director", 0));
    sim.client("clients", async move {
        Box::pin(director).await;
        Ok(())
    });
    play(&mut sim, &stage, &disks, &trouble);
    let simulated = sim.elapsed();
    // Whatever still runs ends here, before the record is read.
    drop(sim);
    let mut counts = std::mem::take(&mut *stage.counts.lock());
    counts.extend(lives.marks.probes().into_iter().map(|(name, count)| (name.to_owned(), count)));
    counts.insert("torn_changes".to_owned(), disks.iter().map(|disk| disk.counts().torn).sum());
    Ok(finish(description(seed, overrides), &stage, record.take(), simulated, counts))
}

/// Lets the world run to its end. A panic in any task of a host ends the host's runtime, and this with it.
fn play(sim: &mut turmoil::Sim<'_>, stage: &Stage, disks: &[SimDisk], trouble: &Trouble) {
    match catch_unwind(AssertUnwindSafe(|| nemesis::run(sim, stage, disks, trouble))) {
        Ok(Ok(())) => {}
        Ok(Err(why)) => stage.violation("liveness", why),
        Err(_) => stage.violation("panic", "the world ended by a panic"),
    }
    // Also those that somebody caught.
    stage.violations.lock().extend(panics(nanos(sim.elapsed())));
}

fn finish(
    run: Run,
    stage: &Stage,
    mut lines: Vec<Line>,
    simulated: Duration,
    mut counts: BTreeMap<String, u64>,
) -> Outcome {
    let history: Vec<Operation> = lines.iter().filter_map(operation).collect();
    let (acked, looks) = (stage.acked.load(Ordering::SeqCst), stage.looks.load(Ordering::SeqCst));
    let verdicts = judge_within(&history, &Limits { shards: Some(SHARDS), ..Limits::default() });
    let mut violations = std::mem::take(&mut *stage.violations.lock());
    violations.extend(verdicts.violations().cloned());
    let healed_ns = Some(stage.healed_ns.load(Ordering::SeqCst)).filter(|at_ns| *at_ns > 0);
    let (faults, mut besides) = (std::mem::take(&mut *stage.faults.lock()), vec!["liveness", "panic"]);
    if violations.is_empty() {
        besides.push("I12");
        let answered = non_vacuity::answered_before(&history, healed_ns.unwrap_or_default());
        let floor = Floor { acknowledged: ACKNOWLEDGED_MIN, faults: 1 };
        violations.extend(non_vacuity::check(&answered, &faults, floor));
        violations.extend(undecided(&verdicts.each));
        let what = format!("only {looks} looks at nodes were judged: this run proves nothing");
        let few = Violation { at_ns: 0, by: "floor".to_owned(), what, key: None };
        violations.extend((looks < LOOKS_MIN).then_some(few));
    }
    let hash = (history.iter().fold(0xcbf2_9ce4_8422_2325, hashed), history.len() as u64);
    counts.extend(report::checked(&verdicts, looks, &besides));
    counts.insert("acked".to_owned(), acked);
    let unknown = history.iter().filter(|operation| is_unknown(operation)).count();
    counts.insert("unknown".to_owned(), unknown as u64);
    let counts = named(counts);
    lines.insert(0, Line::Run(run));
    lines.extend(faults.into_iter().map(Line::Fault));
    lines.extend(violations.iter().cloned().map(Line::Violation));
    lines.push(Line::End(End { at_ns: nanos(simulated), healed_ns, counts: counts.clone() }));
    Outcome { lines, violations, hash, simulated, acked, counts }
}

fn description(seed: u64, overrides: &Overrides) -> Run {
    Run {
        kind: "wire".to_owned(),
        seed: Some(seed),
        again: format!("flotilla-sim --seed {seed}{}", overrides.words()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..Run::default()
    }
}

/// FNV-1a over an operation, with its stamps.
fn hashed(hash: u64, operation: &Operation) -> u64 {
    let text = format!("{operation:?}");
    text.bytes().fold(hash, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

fn is_unknown(operation: &Operation) -> bool {
    matches!(operation.outcome, history::Outcome::Unknown { .. }) && !expiry::is(operation)
}

fn operation(line: &Line) -> Option<Operation> {
    match line {
        Line::Op(operation) => Some(operation.clone()),
        _ => None,
    }
}
