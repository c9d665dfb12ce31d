//! Faults for clusters of real processes: partitions, kills, power cuts, rot.
//!
//! ```text
//!   clients, administrators --> proxies, packet filters --> flotilla node (processes) --> ext4 in a file
//!            |                        ^                         ^                            ^
//!            v                        '------- nemesis: draws faults from the seed ----------'
//!         record --> checkers, invariants --> verdict, report
//! ```
//!
//! * [`HostCapabilities::find`] says what the machine lets us do; classes of faults that need more are left out, and named.
//! * A fault proves that it fired, or the run fails. So does a run without traffic.
//! * Whatever happens, nothing stays behind on the machine (`host::sweep`): the tag of the run is in all its names.
//! * A seed draws the cluster, the load and the order of faults. Real processes make what follows different each time.
//!
//! Absent: faults inside the node's code. The simulation has those.

mod faults;
mod host;
mod net;
mod node;
mod run;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use flotilla_checker::history::Violation;
use flotilla_workload::WorkloadStats;

pub use faults::{FaultClass, FaultFamily, parse_fault_classes};
pub use host::capabilities::{Capability, HostCapabilities};
pub use host::cleanup::{RunTag, clean_up_stale_runs};
pub use run::availability::AvailabilityStats;
pub use run::migrations::ObjectStoreOptions;

/// Who is told how the run goes.
pub type ProgressCallback = Arc<dyn Fn(&str) + Send + Sync>;

/// The usual most operations a second. Two cores do more, but every one is written down and judged. More than can be done at a time
/// is the fault `overload`.
pub const DEFAULT_RATE: u32 = 2000;

/// What to run.
#[derive(Clone)]
pub struct ChaosOptions {
    /// The program that is a node when it is called with `node`.
    pub binary: PathBuf,
    /// How long faults strike.
    pub duration: Duration,
    /// How many nodes: at least 3.
    pub nodes: u64,
    /// How many groups at the start.
    pub groups: u64,
    /// How many clients.
    pub clients: usize,
    /// The most operations a second, all clients together.
    pub rate: u32,
    /// Which faults.
    pub classes: Vec<FaultClass>,
    /// Go on until each of them has struck.
    pub require_all_faults: bool,
    /// What everything is drawn from.
    pub seed: u64,
    /// Where the run's folder is made.
    pub dir: PathBuf,
    /// Where the record goes; none: into the run's folder.
    pub history_path: Option<PathBuf>,
    /// Whether groups come and go and shards move all the time.
    pub moves: bool,
    /// Where cloud migrations go, all the time; none: there are none.
    pub store: Option<ObjectStoreOptions>,
    /// Fewer acknowledged operations per second before the first fault fail the run, and so do fewer than a quarter of that over
    /// all of it.
    pub throughput_min: f64,
    /// All on 127.0.0.1, also where namespaces could be had.
    pub loopback: bool,
    /// How long the healed cluster may take for each step of its recovery.
    pub recovery_timeout: Duration,
    /// Every node's disk lies: syncs do nothing.
    pub disable_fsync: bool,
    /// Who is told how it goes.
    pub progress: ProgressCallback,
}

/// What came of a run.
#[derive(Clone, Debug)]
pub struct ChaosReport {
    /// Where logs and data are.
    pub run_dir: PathBuf,
    /// Everything wrong; empty: the cluster held.
    pub violations: Vec<Violation>,
    /// Each checker's verdict in a line.
    pub verdicts: Vec<String>,
    /// What service was like.
    pub service: AvailabilityStats,
    /// What became of the operations.
    pub load_stats: WorkloadStats,
    /// How many changes of the administrators were committed.
    pub admin_changes: u64,
    /// How many cloud migrations ended in which state.
    pub migrations: BTreeMap<String, u64>,
    /// How often each class of faults has struck.
    pub injected: BTreeMap<FaultClass, u64>,
    /// For how long they struck, with all that was waited for in between.
    pub fault_duration: Duration,
    /// The record: lines of JSON.
    pub history_path: PathBuf,
}

impl ChaosReport {
    /// How often the power of one node or of all was cut, and how often that is in an hour of faults.
    pub fn power_cuts(&self) -> (u64, f64) {
        let classes = [FaultClass::PowerLoss, FaultClass::PowerLossAll];
        let cuts = classes.iter().filter_map(|class| self.injected.get(class)).sum::<u64>();
        (cuts, cuts as f64 * 3600.0 / self.fault_duration.as_secs_f64().max(1.0))
    }
}

impl ChaosOptions {
    /// The command that runs the same again.
    pub fn reproduce_command(&self) -> String {
        let faults = self.classes.iter().map(|class| class.name()).collect::<Vec<_>>().join(",");
        let all = parse_fault_classes("all").is_ok_and(|all| all == self.classes);
        let faults = if all { "all" } else { &faults };
        let flags = [
            (self.require_all_faults, " --each"),
            (!self.moves, " --no-moves"),
            (self.loopback, " --loopback"),
            (self.disable_fsync, " --self-check"),
        ];
        let bucket = self.store.as_ref().map(|store| format!(" --migrations {}", store.bucket));
        let rate = (self.rate != DEFAULT_RATE).then(|| format!(" --rate {}", self.rate));
        let flags: String = flags.iter().filter(|(given, _)| *given).map(|(_, flag)| *flag).collect();
        format!(
            "flotilla-lab chaos --seed {} --seconds {} --nodes {} --groups {} --clients {} --faults {faults}{flags}{}{}",
            self.seed,
            self.duration.as_secs(),
            self.nodes,
            self.groups,
            self.clients,
            rate.unwrap_or_default(),
            bucket.unwrap_or_default()
        )
    }
}

impl std::fmt::Debug for ChaosOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.reproduce_command())
    }
}

/// Runs. Everything that it made on the machine but its folder is gone afterwards, also if it is dropped half-way.
pub async fn run(options: &ChaosOptions, capabilities: &HostCapabilities) -> Result<ChaosReport> {
    if !(3..=99).contains(&options.nodes) {
        bail!("{} nodes: a run needs 3 to 99", options.nodes);
    }
    let tag = RunTag::current();
    // Dropped after everything in the run.
    let _cleanup = host::cleanup::CleanupGuard(tag.clone());
    Box::pin(run::run(options, capabilities, &tag)).await
}
