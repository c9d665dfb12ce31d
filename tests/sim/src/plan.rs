//! The plan of a run: all parameters that are drawn from the seed before it starts.
//!
//! A fifth of the seeds have no faults, a fifth have one fault class, and the others have a random subset.
//! This is swarm testing (Groce et al., ISSTA 2012): a fault that is always enabled can mask bugs that appear
//! only without it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use flotilla_env::failpoints::failpoint;
use flotilla_node::NodeSettings;
use flotilla_shardkv::KvLimits;
use flotilla_workload as workload;

use crate::continuous::Scenario;
use crate::net::LinkFaults;
use crate::objstore::ObjectStoreFaults;
use flotilla_env::Rng;

/// A class of faults. Each run enables a subset of the classes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub enum FaultClass {
    /// Kills, power cuts and rolling restarts of one node, a group's nodes or all nodes.
    Crash,
    /// Nodes are paused, as with SIGSTOP.
    Pause,
    /// Network partitions: halves, bridges, rings, one-way, between groups, and between clients and a leader.
    Partition,
    /// Messages are delayed, lost or duplicated, connections are reset, and bandwidth is limited.
    Network,
    /// Disks are slow, stalled or full, or return I/O errors.
    Disk,
    /// A file is corrupted while its node is down.
    Corruption,
    /// A node restarts with an empty disk.
    Wipe,
    /// Clocks are skewed, drift and jump.
    Clock,
    /// Failpoints force rare code paths.
    Failpoints,
    /// The object store is unavailable or slow, loses responses, or returns errors.
    Store,
}

/// The classes that are drawn from the plan's main RNG. Changing this list would change the plans of recorded
/// seeds, so classes added later use a forked RNG.
const BASE_CLASSES: [FaultClass; 9] = [
    FaultClass::Crash,
    FaultClass::Pause,
    FaultClass::Partition,
    FaultClass::Network,
    FaultClass::Disk,
    FaultClass::Corruption,
    FaultClass::Wipe,
    FaultClass::Clock,
    FaultClass::Failpoints,
];

/// The default of the cluster setting `watch-keep`.
const DEFAULT_RETENTION: Duration = Duration::from_secs(600);

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct SimPlan {
    /// The seed that determines the run.
    pub seed: u64,
    /// The number of nodes, with ids starting at 1.
    pub nodes: u64,
    /// The number of nodes, starting from node 1, that host the controller.
    pub controllers: u64,
    /// The shard groups that may join, as gids with their nodes.
    pub groups: Vec<(u64, Vec<u64>)>,
    /// The number of groups that join at bootstrap.
    pub initial_groups: usize,
    /// The number of shards.
    pub shards: u32,
    /// The node settings, which are the same for all nodes.
    pub settings: NodeSettings,
    /// The enabled fault classes.
    pub classes: BTreeSet<FaultClass>,
    /// The failpoints that fire on half of their calls during the fault phase.
    pub forced_failpoints: Vec<&'static str>,
    /// The network's latency and loss during the fault phase.
    pub link_faults: LinkFaults,
    /// Whether an isolated leader receives the replies to its earlier requests a second before it can learn
    /// of its successor.
    pub late_replies: bool,
    /// Whether all clocks jump far ahead and back, and an operator then resets the cluster's time.
    pub clock_jumps: bool,
    /// The length of the fault phase.
    pub fault_duration: Duration,
    /// The minimum and maximum interval between the starts of two faults.
    pub fault_interval_ms: (u64, u64),
    /// The number of workload clients.
    pub clients: usize,
    /// The number of admin clients.
    pub admins: usize,
    /// The workload options. Their client count is replaced by `clients`.
    pub workload: workload::WorkloadOptions,
    /// The number of clients of the list-append and bank workloads.
    pub txn_clients: usize,
    /// The number of watchers.
    pub watchers: usize,
    /// Whether four of five clients speak the Redis protocol. There are no watchers then.
    pub redis: bool,
    /// Whether the nodes serve the etcd API, and its clients replace half of the workload clients.
    pub etcd: bool,
    /// The number of times that one node of the converged cluster fails under Redis clients.
    pub failovers: u64,
    /// Whether change feeds retain so little that watchers fall behind it.
    pub short_retention: bool,
    /// The minimum and maximum latency of a Raft log write on a healthy disk (see `DiskFaults::sync_ms`).
    pub sync_ms: (u64, u64),
    /// Whether fsync reports success without doing anything.
    pub fake_fsync: bool,
    /// Whether operator errors replace the nemesis, and the run ends with a second bootstrap.
    pub operator_errors: bool,
    /// Whether the nodes enforce access rules, and a workload changes them.
    pub users: bool,
    /// Whether the cluster is a large one that shrinks and grows.
    pub scale: bool,
    /// Whether the controller creates groups by itself.
    pub auto_join: bool,
    /// Whether the controller moves shards by itself, under a skewed and shifting load.
    pub balances: bool,
    /// Whether the cluster setting `replicas` rises and falls during the faults.
    pub resize: bool,
    /// Whether the nodes are upgraded, rolled back and finalized during the faults.
    pub upgrade: bool,
    /// The only host whose disk may be wiped or corrupted.
    pub disk_loss_host: u64,
    /// Whether cloud migrations run alongside the workload.
    pub migrates: bool,
    /// Whether exports run alongside the workload.
    pub exports: bool,
    /// Whether a backup schedule runs alongside the manual migrations.
    pub schedules: bool,
    /// How a second cluster uses the continuous backup, if the run has one. It then has no other backups.
    pub continuous: Option<Scenario>,
    /// Whether the bucket of the continuous backup denies every deletion of an object.
    pub forbids_deletion: bool,
    /// The object store's faults during the fault phase.
    pub object_store_faults: ObjectStoreFaults,
    /// Whether dump files are uploaded in many small parts, so that a crash can interrupt an upload.
    pub small_parts: bool,
    /// Whether the converged cluster must also serve with faults that are not healed.
    pub partial_failure: bool,
    /// Whether the run ends by wiping all hosts and restoring the last dump into a new cluster.
    pub restores: bool,
    /// Whether the run instead ends by losing most hosts for good and recovering from that.
    pub loses_quorum: bool,
    /// The interval between two operations of an admin client.
    pub admin_interval: std::ops::Range<Duration>,
    /// The relative frequencies of Join, Leave, Move, and replica or leader changes.
    pub admin_weights: [u32; 4],
}

/// Command-line overrides of the seed's plan, used to shrink a failure or to target a scenario.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Overrides {
    /// Keep only these of the seed's fault classes.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub classes: Option<Vec<FaultClass>>,
    /// Disable these fault classes.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub without: Vec<FaultClass>,
    /// Disable all faults.
    #[arg(long)]
    pub no_faults: bool,
    /// Enable these fault classes in addition to the seed's.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub with: Vec<FaultClass>,
    /// Make these failpoints fire on half of their calls during the fault phase.
    #[arg(long, value_delimiter = ',', value_parser = failpoint_parser())]
    pub failpoints: Vec<&'static str>,
    /// When a partition that isolated a leader ends, deliver the replies to its earlier requests a second
    /// before all other traffic.
    #[arg(long)]
    pub late_replies: bool,
    /// Let all clocks jump far ahead and back, if clock faults are enabled. A third of such seeds do anyway.
    #[arg(long)]
    pub clock_jumps: bool,
    /// The length of the fault phase in simulated milliseconds.
    #[arg(long)]
    pub faults_ms: Option<u64>,
    /// The number of workload clients.
    #[arg(long)]
    pub clients: Option<usize>,
    /// The number of clients that run transactions across shards. Half of the seeds have some.
    #[arg(long)]
    pub txn_clients: Option<usize>,
    /// The number of watchers. Half of the seeds have some.
    #[arg(long)]
    pub watchers: Option<usize>,
    /// Let most clients speak the Redis protocol. Without --watchers, an eighth of the seeds do anyway.
    #[arg(
        long,
        conflicts_with_all = ["case", "scale", "operator_errors", "users", "loses_quorum", "watchers"]
    )]
    pub redis: bool,
    /// Whether etcd clients run on two keyspaces. Without any other override, a fifth of the seeds have them.
    #[arg(long, conflicts_with_all = ["case", "scale", "operator_errors", "users", "upgrade", "redis"])]
    pub etcd: Option<bool>,
    /// How often one node of the converged cluster fails under Redis clients that resend their commands. In
    /// seeds with Redis clients and faults, the default is 2.
    #[arg(long, requires = "redis", conflicts_with = "continuous")]
    pub failovers: Option<u64>,
    /// Whether change feeds retain only a few seconds of events.
    #[arg(long)]
    pub short_retention: Option<bool>,
    /// The number of shards.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=64), conflicts_with = "case")]
    pub shards: Option<u32>,
    /// The number of admin clients, which join, leave and move shards and replicas.
    #[arg(long)]
    pub admins: Option<usize>,
    /// Whether to run cloud migrations alongside the workload.
    #[arg(long)]
    pub migrates: Option<bool>,
    /// Whether to take exports alongside the workload. By default, only seeds that may migrate do.
    #[arg(long)]
    pub exports: Option<bool>,
    /// Whether to run a backup schedule too. Has no effect without migrations.
    #[arg(long)]
    pub schedules: Option<bool>,
    /// Whether to end by restoring the last dump into a new cluster. Has no effect without migrations.
    #[arg(long)]
    pub restores: Option<bool>,
    /// Run a continuous backup and a second cluster. Without any override, an eighth of the seeds do.
    #[arg(
        long,
        value_enum,
        conflicts_with_all = [
            "case", "operator_errors", "loses_quorum", "clock_jumps", "migrates", "schedules",
            "restores", "partial_failure", "scale", "auto_join", "resize",
        ]
    )]
    pub continuous: Option<Scenario>,
    /// Let the bucket deny every deletion. Without any override, a fifth of the continuous backups have that.
    #[arg(long, requires = "continuous")]
    pub forbids_deletion: bool,
    /// Whether to check liveness and health with faults that are not healed. A third of the seeds do.
    #[arg(long, conflicts_with = "case")]
    pub partial_failure: Option<bool>,
    /// End by losing most nodes for good and recovering from the lost quorum.
    #[arg(long, conflicts_with = "case")]
    pub loses_quorum: bool,
    /// Instead of random faults, start nodes with duplicate ids and addresses, and bootstrap a second time.
    #[arg(long, conflicts_with_all = ["case", "loses_quorum"])]
    pub operator_errors: bool,
    /// Enforce access control, and add and revoke users and tokens alongside the workload.
    #[arg(long, conflicts_with_all = ["case", "operator_errors"])]
    pub users: bool,
    /// Run this many nodes and groups, measure their traffic, then remove most of them and add them again.
    #[arg(
        long,
        value_name = "NODES",
        value_parser = clap::value_parser!(u64).range(10..=500),
        conflicts_with_all = [
            "case", "operator_errors", "users", "loses_quorum", "clock_jumps", "admins", "migrates",
            "schedules", "restores", "shards",
        ]
    )]
    pub scale: Option<u64>,
    /// Let the controller create groups by itself, with the cluster setting `groups-per-node`.
    #[arg(long, conflicts_with_all = ["case", "operator_errors"])]
    pub auto_join: bool,
    /// Whether the controller rebalances a skewed and shifting load. Without any other override, it does in
    /// a quarter of the seeds.
    #[arg(long, conflicts_with_all = ["case", "operator_errors", "scale"])]
    pub balances: Option<bool>,
    /// Raise the cluster setting `replicas` when the faults begin, and lower it halfway through them.
    #[arg(long, conflicts_with_all = ["case", "operator_errors"])]
    pub resize: bool,
    /// Restart nodes as this release or the previous one during the faults, and finalize the upgrade.
    #[arg(long, conflicts_with_all = [
        "case", "operator_errors", "scale", "clock_jumps", "continuous", "loses_quorum",
    ])]
    pub upgrade: bool,
    /// Make fsync a no-op, to test that the checkers detect lost writes.
    #[arg(long)]
    pub fake_fsync: bool,
    /// Run one case of the fault matrix, such as `source-leader:seal:kill`.
    #[arg(long)]
    pub case: Option<String>,
}

impl Overrides {
    /// Returns the command that runs `seed` with these overrides.
    pub fn repro_command(&self, seed: u64) -> String {
        format!("flotilla-sim --seed {seed}{}", self.to_flags())
    }

    /// Formats the overrides as command-line flags, each preceded by a space.
    pub fn to_flags(&self) -> String {
        let mut args = String::new();
        if let Some(classes) = &self.classes {
            args += &format!(" --classes {}", class_names(classes));
        }
        if !self.without.is_empty() {
            args += &format!(" --without {}", class_names(&self.without));
        }
        if !self.with.is_empty() {
            args += &format!(" --with {}", class_names(&self.with));
        }
        if !self.failpoints.is_empty() {
            args += &format!(" --failpoints {}", self.failpoints.join(","));
        }
        let flags = [
            ("late-replies", self.late_replies),
            ("loses-quorum", self.loses_quorum),
            ("operator-errors", self.operator_errors),
            ("users", self.users),
            ("redis", self.redis),
            ("auto-join", self.auto_join),
            ("resize", self.resize),
            ("upgrade", self.upgrade),
            ("clock-jumps", self.clock_jumps),
            ("forbids-deletion", self.forbids_deletion),
            ("no-faults", self.no_faults),
            ("fake-fsync", self.fake_fsync),
        ];
        for (name, _) in flags.into_iter().filter(|(_, is_set)| *is_set) {
            args += &format!(" --{name}");
        }
        if let Some(case) = &self.case {
            args += &format!(" --case {case}");
        }
        if let Some(scenario) = self.continuous {
            args += &format!(" --continuous {scenario:?}").to_lowercase();
        }
        let numbers = [
            ("scale", self.scale),
            ("faults-ms", self.faults_ms),
            ("failovers", self.failovers),
            ("clients", self.clients.map(|count| count as u64)),
            ("txn-clients", self.txn_clients.map(|count| count as u64)),
            ("watchers", self.watchers.map(|count| count as u64)),
            ("shards", self.shards.map(u64::from)),
            ("admins", self.admins.map(|count| count as u64)),
        ];
        for (name, number) in numbers {
            if let Some(number) = number {
                args += &format!(" --{name} {number}");
            }
        }
        let choices = [
            ("etcd", self.etcd),
            ("migrates", self.migrates),
            ("exports", self.exports),
            ("schedules", self.schedules),
            ("partial-failure", self.partial_failure),
            ("restores", self.restores),
            ("balances", self.balances),
            ("short-retention", self.short_retention),
        ];
        for (name, choice) in choices {
            if let Some(choice) = choice {
                args += &format!(" --{name} {choice}");
            }
        }
        args
    }

    fn apply_to_classes(&self, drawn: BTreeSet<FaultClass>) -> BTreeSet<FaultClass> {
        if self.no_faults {
            return BTreeSet::new();
        }
        let mut classes = drawn;
        classes.extend(&self.with);
        classes.retain(|class| self.classes.as_ref().is_none_or(|only| only.contains(class)));
        classes.retain(|class| !self.without.contains(class));
        classes
    }
}

/// Returns a parser that accepts the name of any failpoint.
fn failpoint_parser() -> impl TypedValueParser<Value = &'static str> {
    let find_failpoint = |name: String| failpoint::ALL.iter().copied().find(|known| *known == name);
    let names = PossibleValuesParser::new(failpoint::ALL.iter().copied());
    names.try_map(move |name| find_failpoint(name).ok_or("unknown failpoint"))
}

fn class_names(classes: &[FaultClass]) -> String {
    let names: Vec<String> = classes.iter().map(|class| format!("{class:?}").to_lowercase()).collect();
    names.join(",")
}

impl SimPlan {
    /// Draws the plan for `seed` and applies `overrides`.
    pub fn from_seed(seed: u64, overrides: &Overrides) -> Self {
        // Overrides aim at something else, and nearly every regression seed has some.
        let is_plain = Overrides { balances: None, exports: None, etcd: None, ..overrides.clone() }
            == Overrides::default();
        let drawn = Scenario::draw(seed).filter(|_| is_plain);
        let mut plan = match overrides.continuous.or(drawn) {
            None => Self::draw(seed, overrides),
            continuous => Self {
                continuous,
                forbids_deletion: overrides.forbids_deletion
                    || (is_plain && Rng::new(seed).fork("forbidden deletion", 0).permille(200)),
                migrates: false,
                schedules: false,
                restores: false,
                clock_jumps: false,
                ..Self::draw(seed, &Overrides { migrates: Some(true), ..overrides.clone() })
            },
        };
        // The cut of a single group is always consistent, and only an admin would join further groups.
        if plan.continuous.is_some() && plan.admins == 0 {
            plan.initial_groups = plan.groups.len();
        }
        let may_use_redis =
            overrides.watchers.is_none() && !(plan.users || plan.loses_quorum || plan.operator_errors);
        let suits_redis = plan.workload.uses_gateway && plan.txn_clients > 0 && plan.watchers == 0;
        if overrides.redis || (may_use_redis && suits_redis && overrides.etcd != Some(true)) {
            plan.redis = true;
            plan.workload.uses_gateway = true;
            plan.failovers = overrides.failovers.unwrap_or(if plan.classes.is_empty() { 0 } else { 2 });
            // Commands that share a commit leave one event for each key, which the checker takes for a loss.
            plan.watchers = 0;
        }
        let suits_etcd = *overrides == Overrides::default() && !plan.redis;
        plan.etcd = overrides.etcd.unwrap_or(suits_etcd && Rng::new(seed).fork("etcd", 0).below(1000) >= 770);
        if plan.etcd {
            plan.clients = overrides.clients.unwrap_or(plan.clients.div_ceil(2));
        }
        let suits_balancing = is_plain && plan.groups.len() > 1 && plan.shards >= 4;
        if overrides.balances.unwrap_or(suits_balancing && Rng::new(seed).fork("balancing", 0).permille(600))
        {
            crate::balancing::adapt(&mut plan);
            plan.fault_duration = overrides.faults_ms.map_or(plan.fault_duration, Duration::from_millis);
        }
        let suits_exports = overrides.migrates != Some(false)
            && overrides.scale.is_none()
            && overrides.case.is_none()
            && plan.continuous.is_none()
            && !plan.operator_errors
            && !crate::unhealed::is_enabled(&plan);
        plan.exports =
            overrides.exports.unwrap_or(suits_exports && Rng::new(seed).fork("exports", 0).permille(400));
        overrides.scale.into_iter().fold(plan, crate::scale::plan)
    }

    fn draw(seed: u64, overrides: &Overrides) -> Self {
        let rng = Rng::new(seed).fork("plan", 0);
        let nodes = rng.range(3, 5);
        let groups = (1..=rng.range(1, 3)).map(|gid| (gid, random_members(&rng, nodes))).collect::<Vec<_>>();
        let initial_groups = usize::try_from(rng.range(1, groups.len() as u64)).unwrap_or(1);
        let shards = u32::try_from(rng.one_of(&[1, 2, 4, 6, 8, 12])).unwrap_or(4);
        let settings = random_settings(&rng);
        let migration_rng = rng.fork("carrying", 0);
        let migrates = overrides.migrates.unwrap_or(migration_rng.permille(500));
        let mut classes = random_classes(&rng);
        if migrates && !classes.is_empty() && migration_rng.permille(500) {
            classes.insert(FaultClass::Store);
        }
        let has_network_faults = classes.contains(&FaultClass::Network);
        let classes = overrides.apply_to_classes(classes);
        let object_store_faults = match classes.contains(&FaultClass::Store) {
            true => random_store_faults(&migration_rng),
            false => ObjectStoreFaults::default(),
        };
        // Draw from the main RNG only if the seed itself has network faults, so that overriding the classes
        // does not shift later draws.
        let link_faults = if has_network_faults {
            random_link_faults(&rng)
        } else {
            random_link_faults(&rng.fork("weather", 0))
        };
        let link_faults =
            if classes.contains(&FaultClass::Network) { link_faults } else { LinkFaults::default() };
        let fault_duration = Duration::from_millis(overrides.faults_ms.unwrap_or(rng.range(8_000, 25_000)));
        let fault_interval_ms_max = rng.one_of(&[500, 1_500, 4_000]);
        let clients = usize::try_from(rng.range(2, 10)).unwrap_or(4);
        let admins = usize::try_from(rng.one_of(&[0, 1, 1, 2, 3])).unwrap_or(1);
        // The fault matrix and large clusters have fixed loads.
        let extra_clients = |label, count_max| match overrides.case.is_none() && overrides.scale.is_none() {
            true => random_count(&rng.fork(label, 0), count_max),
            false => 0,
        };
        let is_ordinary = overrides.case.is_none() && overrides.scale.is_none() && !overrides.operator_errors;
        let partial_failure =
            is_ordinary && !classes.is_empty() && rng.fork("partial failure", 0).permille(420);
        Self {
            seed,
            nodes,
            controllers: 3,
            groups,
            initial_groups,
            shards: overrides.shards.unwrap_or(shards),
            settings,
            clock_jumps: classes.contains(&FaultClass::Clock)
                && !overrides.upgrade
                && (overrides.clock_jumps || rng.fork("excursions", 0).permille(333)),
            classes,
            forced_failpoints: overrides.failpoints.clone(),
            link_faults,
            late_replies: overrides.late_replies,
            fault_duration,
            fault_interval_ms: (fault_interval_ms_max / 10, fault_interval_ms_max),
            clients: overrides.clients.unwrap_or(clients),
            admins: overrides.admins.unwrap_or(admins),
            workload: random_workload(&rng, seed),
            txn_clients: overrides.txn_clients.unwrap_or(extra_clients("transactions", 6)),
            watchers: overrides.watchers.unwrap_or(extra_clients("watchers", 4)),
            short_retention: overrides.short_retention.unwrap_or(rng.fork("retention", 0).permille(333)),
            sync_ms: random_sync_latency_ms(&rng),
            fake_fsync: overrides.fake_fsync,
            migrates,
            exports: false,
            object_store_faults,
            schedules: migrates && overrides.schedules.unwrap_or(rng.fork("scheduling", 0).permille(300)),
            small_parts: rng.fork("small parts", 0).permille(500),
            restores: migrates && overrides.restores.unwrap_or(rng.fork("restoring", 0).permille(400)),
            partial_failure: overrides.partial_failure.unwrap_or(partial_failure),
            loses_quorum: overrides.loses_quorum,
            operator_errors: overrides.operator_errors,
            users: overrides.users,
            auto_join: overrides.auto_join,
            resize: overrides.resize,
            upgrade: overrides.upgrade,
            continuous: None,
            forbids_deletion: false,
            balances: false,
            scale: false,
            redis: false,
            etcd: false,
            failovers: 0,
            disk_loss_host: rng.range(1, nodes),
            admin_interval: Duration::from_millis(50)
                ..Duration::from_millis(rng.one_of(&[300, 1_500, 5_000])),
            admin_weights: random_admin_weights(&rng),
        }
    }

    /// Makes tiny chunks a fault that ends with the others, if shards retain all their events. A move copies
    /// those too, and at one commit for each it would outlast the time limits of the healed cluster.
    pub(crate) fn fit_chunks_to_feeds(&mut self) {
        const CHUNK_BYTES_MIN: usize = 16 * 1024;
        if self.watchers > 0 && !self.short_retention && self.settings.chunk_bytes < CHUNK_BYTES_MIN {
            self.settings.chunk_bytes = CHUNK_BYTES_MIN;
            self.forced_failpoints.push(failpoint::TINY_TRANSFER_CHUNK);
        }
    }

    /// Returns the number of workload clients, transaction clients and watchers. Their client numbers start
    /// at 0, in this order.
    pub fn all_clients(&self) -> usize {
        self.clients + self.txn_clients + self.watchers
    }

    /// Returns the options of the transaction clients and watchers.
    pub fn txn_options(&self) -> workload::TxnOptions {
        let rng = Rng::new(self.seed).fork("transaction options", 0);
        let bank_clients = self.txn_clients * 2 / 5;
        // A clock that jumps ahead shortens the retention.
        let may_compact = self.short_retention || self.classes.contains(&FaultClass::Clock);
        let slowdown = if self.balances { crate::balancing::SLOWDOWN } else { 1 };
        workload::TxnOptions {
            first_client: self.clients as u64,
            list_clients: self.txn_clients - bank_clients,
            bank_clients,
            watchers: self.watchers,
            watches_gateway: self.workload.uses_gateway && self.continuous.is_none(),
            think_time: Duration::ZERO..Duration::from_millis(rng.one_of(&[50, 150, 400])) * slowdown,
            watcher_pause: Duration::ZERO..Duration::from_millis(rng.one_of(&[200, 2_000, 8_000])),
            retention: if may_compact { Duration::ZERO } else { DEFAULT_RETENTION },
            uses_gateway: self.workload.uses_gateway,
            // Idempotency keys expire by the shard's time, which a clock jump moves hours ahead.
            uses_idempotency_keys: !self.clock_jumps,
            marks_transactions: !self.upgrade
                && self.settings.cluster_versions.max >= flotilla_types::cluster_version::THIRD,
            ..workload::TxnOptions::new(rng.next_u64())
        }
    }

    /// Returns the main parameters as text, for the header of the history.
    pub fn describe(&self) -> BTreeMap<String, String> {
        let entry = |name: &str, value: String| (name.to_owned(), value);
        BTreeMap::from([
            entry("nodes", self.nodes.to_string()),
            entry("groups", format!("{:?}, {} joined at bootstrap", self.groups, self.initial_groups)),
            entry("shards", self.shards.to_string()),
            entry("settings", format!("{:?}", self.settings)),
            entry("faults", format!("{:?} for {:?}", self.classes, self.fault_duration)),
            entry("disk sizes", format!("{:?}", random_sizes(self))),
            entry("link faults", format!("{:?}", self.link_faults)),
            entry("cloud migrations", format!("{}, {:?}", self.migrates, self.object_store_faults)),
            entry("exports", self.exports.to_string()),
            entry("backup schedule", self.schedules.to_string()),
            entry("continuous backup", format!("{:?}", self.continuous)),
            entry("bucket forbids deletion", self.forbids_deletion.to_string()),
            entry("rebalancing", self.balances.to_string()),
            entry("restore", self.restores.to_string()),
            entry("clients", format!("{} and {} administrators", self.clients, self.admins)),
            entry("Redis clients", self.redis.to_string()),
            entry("etcd clients", self.etcd.to_string()),
            entry("failovers", self.failovers.to_string()),
            entry("transaction clients", self.txn_clients.to_string()),
            entry("watchers", format!("{}, short retention: {}", self.watchers, self.short_retention)),
        ])
    }
}

/// Draws the weights of the admin operations. Replica and leader changes are enabled in a third of the seeds.
fn random_admin_weights(rng: &Rng) -> [u32; 4] {
    [1, 1, 3, 5 * u32::from(rng.fork("replica changes", 0).permille(333))]
}

/// Returns the size of each node's disk during the fault phase. Most seeds have no limits.
pub(crate) fn random_sizes(plan: &SimPlan) -> Vec<Option<u64>> {
    // With this number, the newer regression seeds draw no sizes.
    let rng = Rng::new(plan.seed).fork("disk sizes", 80);
    // The older regression seeds have neither transaction clients nor watchers.
    let is_ordinary = plan.txn_clients + plan.watchers > 0 && !plan.operator_errors;
    let has_sizes = is_ordinary && !plan.classes.is_empty() && plan.nodes > 3 && rng.permille(400);
    let sizes = [Some(256 << 10), Some(256 << 10), Some(512 << 10), Some(4 << 20), None];
    (0..plan.nodes).map(|_| sizes[rng.index(sizes.len())].filter(|_| has_sizes)).collect()
}

/// Returns a random range for the fsync latency of a healthy disk.
fn random_sync_latency_ms(rng: &Rng) -> (u64, u64) {
    let slowest = rng.one_of(&[0, 0, 1, 5]);
    (0, slowest)
}

/// Draws 0 in half of the seeds, and otherwise 2 to `count_max`.
fn random_count(rng: &Rng, count_max: u64) -> usize {
    if rng.permille(500) { usize::try_from(rng.range(2, count_max)).unwrap_or(2) } else { 0 }
}

/// Draws three nodes for a group, the smallest size that tolerates a crash.
fn random_members(rng: &Rng, nodes: u64) -> Vec<u64> {
    let mut all: Vec<u64> = (1..=nodes).collect();
    rng.shuffle(&mut all);
    all.truncate(3);
    all.sort_unstable();
    all
}

fn random_classes(rng: &Rng) -> BTreeSet<FaultClass> {
    match rng.below(5) {
        0 => BTreeSet::new(),
        1 => rng.pick(&BASE_CLASSES).copied().into_iter().collect(),
        _ => {
            // All classes have the same probability, which varies between seeds.
            let permille = rng.range(200, 800);
            BASE_CLASSES.iter().copied().filter(|_| rng.permille(permille)).collect()
        }
    }
}

fn random_settings(rng: &Rng) -> NodeSettings {
    let heartbeat_ms = rng.one_of(&[50, 100, 100, 200]);
    let election_min_ms = heartbeat_ms * rng.range(3, 5);
    NodeSettings {
        heartbeat_ms,
        election_min_ms,
        election_max_ms: election_min_ms * rng.range(14, 20) / 10,
        snapshot_log_entries: rng.one_of(&[10, 20, 50, 100, 200_000]),
        chunk_bytes: usize::try_from(rng.one_of(&[1, 64, 1024, 1 << 20])).unwrap_or(1024),
        bulk_bytes_min: random_bulk_bytes_min(rng),
        moves_max: usize::try_from(rng.one_of(&[1, 2, 4, 8])).unwrap_or(4),
        block_cache_bytes: 1 << 20,
        scrub_interval_ms: rng.fork("scrub", 0).one_of(&[0, 0, 7_000]),
        scrub_bytes_per_second: 0,
        kv_limits: random_kv_limits(rng),
        ..NodeSettings::default()
    }
}

/// Draws a threshold at which all, most or none of a move's row chunks are sent as SSTs.
fn random_bulk_bytes_min(rng: &Rng) -> usize {
    usize::try_from(rng.fork("bulk", 0).one_of(&[1, 100, 1 << 20])).unwrap_or(100)
}

/// Draws the shard limits. In a fifth of the seeds, sessions expire during the run, by age or by count.
fn random_kv_limits(rng: &Rng) -> KvLimits {
    let rng = rng.fork("sessions", 0);
    match rng.below(10) {
        0 => KvLimits { session_window_ms: rng.range(2_000, 8_000), ..KvLimits::default() },
        1 => KvLimits { session_rows_max: rng.range(4, 16), ..KvLimits::default() },
        // A shard has capacity for only a few idempotency keys.
        2 => KvLimits { idempotency_bytes_max: 300, ..KvLimits::default() },
        // A shard discards the replies of transactions, often before their repeats arrive.
        3 => KvLimits {
            idempotency_bytes_max: 4000,
            discardable_reply_bytes_min: 40,
            discardable_reply_age_ms: rng.range(1, 200),
            ..KvLimits::default()
        },
        _ => KvLimits::default(),
    }
}

fn random_link_faults(rng: &Rng) -> LinkFaults {
    let slow = rng.one_of(&[200, 1_000, 5_000, 40_000]);
    let pick = |permille: &[u64]| rng.one_of(permille);
    LinkFaults {
        latency_us_min: slow / 5,
        latency_us_max: slow,
        tail_permille: pick(&[0, 1, 10, 50]),
        tail_ms_max: pick(&[20, 200, 2_000]),
        lose_request_permille: pick(&[0, 5, 30, 100]),
        lose_reply_permille: pick(&[0, 5, 30, 100]),
        duplicate_permille: pick(&[0, 10, 100]),
        reset_permyriad: pick(&[0, 1, 5, 30]),
    }
}

fn random_store_faults(rng: &Rng) -> ObjectStoreFaults {
    ObjectStoreFaults {
        latency_ms_max: rng.one_of(&[0, 5, 50, 500]),
        lose_request_permille: rng.one_of(&[0, 0, 10, 100]),
        lose_response_permille: rng.one_of(&[0, 10, 50, 200]),
        error_permille: rng.one_of(&[0, 10, 50, 300]),
        wrong_etag_permille: rng.one_of(&[0, 0, 10, 100]),
        unavailable: false,
    }
}

fn random_workload(rng: &Rng, seed: u64) -> workload::WorkloadOptions {
    let base = workload::WorkloadOptions {
        seed: rng.next_u64() ^ seed,
        workers_per_key: usize::try_from(rng.range(2, 6)).unwrap_or(4),
        append_keys: usize::try_from(rng.range(1, 6)).unwrap_or(4),
        shared_keys: usize::try_from(rng.range(1, 6)).unwrap_or(4),
        ops_per_key: rng.one_of(&[40, 100, 200]),
        value_bytes: 8..rng.one_of(&[20, 100, 1_000]),
        think_time: Duration::ZERO..Duration::from_millis(rng.one_of(&[40, 100, 200])),
        txn_per_mille: 80,
        scan_per_mille: 15,
        expire_per_mille: 40,
        uses_gateway: rng.fork("gateway", 0).permille(500),
        counter_per_mille: 60,
        repeat_per_mille: 80,
        ..workload::WorkloadOptions::default()
    };
    if !rng.fork("hot", 0).permille(100) {
        return base;
    }
    // High contention: two hot keys, large values and almost no think time.
    let think_time = Duration::ZERO..Duration::from_millis(5);
    workload::WorkloadOptions { append_keys: 1, shared_keys: 1, value_bytes: 8..5_000, think_time, ..base }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This seed moves a shard with 22,000 events, and a backup waits for that move.
    #[test]
    fn tiny_chunks_outlast_the_faults_only_if_feeds_are_short() {
        let chunks = |overrides: Overrides| {
            let mut plan = SimPlan::from_seed(10_000_004, &overrides);
            plan.fit_chunks_to_feeds();
            (plan.settings.chunk_bytes, plan.forced_failpoints)
        };
        assert_eq!(chunks(Overrides::default()), (16 * 1024, vec![failpoint::TINY_TRANSFER_CHUNK]));
        assert_eq!(chunks(Overrides { watchers: Some(0), ..Overrides::default() }), (64, vec![]));
        assert_eq!(chunks(Overrides { short_retention: Some(true), ..Overrides::default() }), (64, vec![]));
    }

    #[test]
    fn regression_seeds_from_before_disk_sizes_have_none() {
        for seed in [
            7_200_106,
            202_701_031_727,
            202_701_031_943,
            202_701_032_466,
            202_701_039_979,
            202_701_040_269,
            6,
        ] {
            let sizes = random_sizes(&SimPlan::from_seed(seed, &Overrides::default()));
            assert!(sizes.iter().all(Option::is_none), "seed {seed}");
        }
    }

    /// The other regression seeds have overrides.
    #[test]
    fn regression_seed_from_before_etcd_clients_has_none() {
        assert!(!SimPlan::from_seed(202_701_062_026, &Overrides::default()).etcd);
    }

    /// An additional draw from the plan's main RNG would shift all later draws and change every recorded
    /// seed. New parameters must use [`Rng::fork`].
    #[test]
    fn seeds_map_to_stable_plans() {
        let describe_seed = |seed| {
            let SimPlan { nodes, classes, fault_duration, disk_loss_host, admin_interval, .. } =
                SimPlan::from_seed(seed, &Overrides { balances: Some(false), ..Overrides::default() });
            format!(
                "{nodes} nodes, {classes:?} for {fault_duration:?}, disk loss on {disk_loss_host}, \
                 {admin_interval:?}"
            )
        };
        let expected = [
            "5 nodes, {} for 11.006s, disk loss on 5, 50ms..300ms",
            "4 nodes, {Wipe} for 17.528s, disk loss on 2, 50ms..300ms",
            "3 nodes, {Crash, Pause, Partition, Network, Disk, Clock, Failpoints} for 11.104s, \
             disk loss on 3, 50ms..1.5s",
        ];
        assert_eq!([1058, 900_000_076, 1_795_178_933_096].map(describe_seed), expected);
    }
}
