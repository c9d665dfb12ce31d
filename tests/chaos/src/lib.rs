//! Jepsen-style fault injection for clusters of real `flotilla node` processes.
//!
//! This crate is the engine of `flotilla-lab chaos`. It starts a cluster on one host, runs clients and admin
//! operations against it, injects faults, and checks the recorded history with `flotilla-checker`. It covers
//! what the deterministic simulation replaces with models: RocksDB, the file system, TCP and the OS
//! scheduler.
//!
//! ```text
//!   clients, admins --> proxies, iptables --> flotilla node processes --> ext4 on loop devices
//!         |                    ^                        ^                          ^
//!         v                    '------------ nemesis injects faults ---------------'
//!      history --> checkers, invariants --> ChaosReport
//! ```
//!
//! # Phases of a run
//!
//! 1. Start the cluster and the workload, and measure the throughput without faults.
//! 2. Inject episodes of one to three concurrent faults ([`FaultClass`]) until the time is up. After each
//!    episode the cluster must serve requests again.
//! 3. Wait for all replicas to recover and converge, then read back every key.
//! 4. Check the history for linearizability, strict serializability and gaps in watches, the nodes' status
//!    reports against the invariants, and the node logs for panics.
//!
//! [`ObservedCluster`] injects the same faults one at a time, for tests of what an operator sees.
//!
//! # Guarantees
//!
//! * A run cannot pass vacuously. It fails if a fault leaves no evidence that it took effect, or if the
//!   throughput is too low.
//! * Some faults require root or extra tools. [`HostCapabilities::detect`] finds out what is available, and
//!   unsupported faults are skipped.
//! * All processes, mounts, namespaces and cgroups are removed when a run ends. [`clean_up_stale_runs`]
//!   removes those of a run that was killed.
//!
//! # Limits
//!
//! * The seed determines the cluster's settings, the workload and the random choices of the nemesis, but not
//!   the timing of real processes. Repeating a seed may not reproduce a failure.
//! * Faults are injected from outside the node. Failpoints inside its code are exercised by the simulation.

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
pub use host::cgroup::{Cgroup, CgroupKind};
pub use host::cleanup::{RunTag, clean_up_stale_runs};
pub use run::availability::AvailabilityStats;
pub use run::migrations::ObjectStoreOptions;
pub use run::observed::ObservedCluster;
pub use run::usage::UsageOverTime;

/// Receives progress messages during a run.
pub type ProgressCallback = Arc<dyn Fn(&str) + Send + Sync>;

/// The default rate limit, in operations per second.
///
/// Two CPUs can serve more, but every operation has to be recorded and checked. The `overload` fault tests
/// load beyond the cluster's capacity.
pub const DEFAULT_RATE: u32 = 2000;

/// The options of a chaos run.
#[derive(Clone)]
pub struct ChaosOptions {
    /// The path of the `flotilla` binary that runs the nodes.
    pub binary: PathBuf,
    /// The binary of the previous release. The cluster then starts on it, every restart picks either binary,
    /// and the run ends with a rollback, a rolling upgrade and `flotilla ctl finalize`.
    pub old_binary: Option<PathBuf>,
    /// How long to inject faults.
    pub duration: Duration,
    /// The number of nodes, from 3 to 99.
    pub nodes: u64,
    /// The number of groups that join at the start.
    pub groups: u64,
    /// The number of concurrent clients.
    pub clients: usize,
    /// The rate limit across all clients, in operations per second.
    pub rate: u32,
    /// The faults to inject. Those that the host does not support are skipped.
    pub classes: Vec<FaultClass>,
    /// Whether to continue past `duration` until every supported fault in `classes` has been injected.
    pub require_all_faults: bool,
    /// The seed for the cluster's settings, the workload and the nemesis.
    pub seed: u64,
    /// The directory in which the run directory is created.
    pub dir: PathBuf,
    /// The path of the history file. `None` means `history.jsonl` in the run directory.
    pub history_path: Option<PathBuf>,
    /// Whether to run the admin workload, which joins and removes groups and moves shards and replicas.
    pub moves: bool,
    /// Whether most clients speak the Redis protocol, and others run job queues.
    pub redis: bool,
    /// Whether the nodes serve the etcd API, and further clients use it.
    pub etcd: bool,
    /// The object store for continuous cloud migrations. `None` disables migrations.
    pub store: Option<ObjectStoreOptions>,
    /// The minimum number of acknowledged operations per second before the first fault. The run must also
    /// reach half of this rate while a single node is down, and a quarter of it overall.
    pub throughput_min: f64,
    /// Whether to run all nodes on 127.0.0.1 even if network namespaces are available.
    pub loopback: bool,
    /// The timeout for each recovery step after the faults are healed.
    pub recovery_timeout: Duration,
    /// Whether to turn fsync into a no-op on all nodes. The self-check uses this to verify that lost writes
    /// are detected.
    pub disable_fsync: bool,
    /// Receives progress messages.
    pub progress: ProgressCallback,
}

/// The results of a chaos run.
#[derive(Clone, Debug)]
pub struct ChaosReport {
    /// The directory with the logs and data of the nodes.
    pub run_dir: PathBuf,
    /// All violations found. The run passed if this is empty.
    pub violations: Vec<Violation>,
    /// One summary line per checker.
    pub verdicts: Vec<String>,
    /// What the transactions across shards and the watchers covered, such as `txns_committed`.
    pub txn_counts: BTreeMap<String, u64>,
    /// The requests of the Redis clients. See [`flotilla_workload::RedisTarget::counts`].
    pub redis_counts: BTreeMap<String, u64>,
    /// The HTTP requests. See [`flotilla_workload::HttpTarget::counts`].
    pub http_counts: BTreeMap<String, u64>,
    /// How often the checks `locks`, `queues`, `pubsub`, `failover`, `etcd` and `http-watch` passed.
    pub rounds: BTreeMap<String, u64>,
    /// The nodes' memory, open files and disk use.
    pub usage: UsageOverTime,
    /// Throughput and outage statistics.
    pub availability: AvailabilityStats,
    /// Counts of the client operations by outcome.
    pub load_stats: WorkloadStats,
    /// The number of committed admin operations.
    pub admin_changes: u64,
    /// The number of cloud migrations by final state.
    pub migrations: BTreeMap<String, u64>,
    /// The number of injections of each fault class.
    pub injected: BTreeMap<FaultClass, u64>,
    /// The duration of the fault phase, including the waits between episodes.
    pub fault_duration: Duration,
    /// The path of the history file, in JSON Lines format.
    pub history_path: PathBuf,
}

impl ChaosReport {
    /// Returns the number of power loss faults, and their rate per hour of the fault phase.
    pub fn power_cuts(&self) -> (u64, f64) {
        let classes = [FaultClass::PowerLoss, FaultClass::PowerLossAll];
        let cuts = classes.iter().filter_map(|class| self.injected.get(class)).sum::<u64>();
        (cuts, cuts as f64 * 3600.0 / self.fault_duration.as_secs_f64().max(1.0))
    }
}

impl ChaosOptions {
    /// Returns the command line that repeats this run.
    pub fn reproduce_command(&self) -> String {
        let faults = self.classes.iter().map(|class| class.name()).collect::<Vec<_>>().join(",");
        let all = parse_fault_classes("all").is_ok_and(|all| all == self.classes);
        let faults = if all { "all" } else { &faults };
        let flags = [
            (self.require_all_faults, " --require-all-faults"),
            (!self.moves, " --no-moves"),
            (self.redis, " --redis"),
            (self.etcd, " --etcd"),
            (self.loopback, " --loopback"),
            (self.disable_fsync, " --self-check"),
        ];
        let bucket = self.store.as_ref().map(|store| format!(" --migrations {}", store.bucket));
        let rate = (self.rate != DEFAULT_RATE).then(|| format!(" --rate {}", self.rate));
        let mut flags: String = flags.iter().filter(|(given, _)| *given).map(|(_, flag)| *flag).collect();
        if let Some(old) = &self.old_binary {
            flags += &format!(" --old-binary {} --binary {}", old.display(), self.binary.display());
        }
        format!(
            "flotilla-lab chaos --seed {} --seconds {} --nodes {} --groups {} --clients {} --faults \
             {faults}{flags}{}{}",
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

/// Runs a chaos test. Violations are returned in the report, not as an error.
///
/// All host resources except the run directory are removed when the future completes or is dropped.
///
/// # Errors
/// Fails if the node count is out of range, the object store is unreachable, the cluster does not start
/// serving, or the history file cannot be written or read back.
pub async fn run(options: &ChaosOptions, capabilities: &HostCapabilities) -> Result<ChaosReport> {
    if !(3..=99).contains(&options.nodes) {
        bail!("a run needs 3 to 99 nodes, got {}", options.nodes);
    }
    let tag = RunTag::current();
    // Declared first, so that cleanup runs after everything else has been dropped.
    let _cleanup = host::cleanup::CleanupGuard(tag.clone());
    Box::pin(run::run(options, capabilities, &tag)).await
}
