//! What a seed stands for: every choice of a run, drawn before it begins.
//!
//! A fifth of the seeds have no faults at all, a fifth have one class only, the rest a random mix: a fault that is always
//! there hides what happens without it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use flotilla_env::failpoints::failpoint;
use flotilla_node::NodeSettings;
use flotilla_shardkv::KvLimits;
use flotilla_workload as workload;

use crate::host_disk::random_sync_latency_ms;
use crate::net::LinkFaults;
use crate::objstore::StoreFaults;
use flotilla_env::Rng;

/// A class of faults. A run uses some of them, or none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub enum FaultClass {
    /// Machines die and come back: one, a group's, all.
    Crash,
    /// Machines hold their breath.
    Pause,
    /// Links are cut: halves, bridges, rings, one way, two groups apart, a client from a leader.
    Partition,
    /// Messages are late, lost, doubled; connections break.
    Network,
    /// Disks are slow, full, or fail.
    Disk,
    /// What lies on a disk rots while its machine is down.
    Corruption,
    /// A machine comes back with an empty disk.
    Wipe,
    /// Clocks are off, drift and jump.
    Clock,
    /// The code itself does the unusual: its fault sites.
    Failpoints,
    /// The object store is out, slow, loses answers, refuses.
    Store,
}

/// Every class.
pub const FAULT_CLASSES: [FaultClass; 10] = [
    FaultClass::Crash,
    FaultClass::Pause,
    FaultClass::Partition,
    FaultClass::Network,
    FaultClass::Disk,
    FaultClass::Corruption,
    FaultClass::Wipe,
    FaultClass::Clock,
    FaultClass::Failpoints,
    FaultClass::Store,
];

/// Those that every seed draws from. What came later is drawn apart, so that a seed stays what it was.
const BASE_CLASS_COUNT: usize = 9;

/// Every choice of one run.
#[derive(Clone, Debug)]
pub struct SimPlan {
    /// Where everything comes from.
    pub seed: u64,
    /// How many nodes.
    pub nodes: u64,
    /// How many of them, the first ones, run the controller.
    pub controllers: u64,
    /// The shard groups that may join, with their nodes.
    pub groups: Vec<(u64, Vec<u64>)>,
    /// How many of them join at the start.
    pub initial_groups: usize,
    /// How many shards.
    pub shards: u32,
    /// What every node is told.
    pub settings: NodeSettings,
    /// The faults of this run.
    pub classes: BTreeSet<FaultClass>,
    /// The fault sites that fire every other time while there are faults.
    pub forced_failpoints: Vec<&'static str>,
    /// The network, while there are faults.
    pub link_faults: LinkFaults,
    /// When a leader was cut off, the answers to what it had sent come first, and news of its successor a second later.
    pub late_replies: bool,
    /// How long there are faults.
    pub fault_duration: Duration,
    /// Between two faults.
    pub fault_interval_ms: (u64, u64),
    /// How many clients.
    pub clients: usize,
    /// How many administrators.
    pub admins: usize,
    /// The load, apart from its clients.
    pub workload: workload::WorkloadOptions,
    /// How long a sync takes on a disk that works, in milliseconds from and to.
    pub sync_ms: (u64, u64),
    /// Disks say that they synced and did not.
    pub fake_fsync: bool,
    /// Whether the disks hold RocksDB.
    pub rocksdb: bool,
    /// The one machine whose disk may be lost or rot.
    pub disk_loss_host: u64,
    /// Whether the cluster is carried to the object store meanwhile, again and again.
    pub migrates: bool,
    /// What the object store is like, while there are faults.
    pub store_faults: StoreFaults,
    /// Whether files go in many parts, so that one may die between two of them.
    pub small_parts: bool,
    /// Whether, in the end, everything is lost and the last dump restored into a fresh cluster.
    pub restores: bool,
    /// Between two changes of an administrator.
    pub admin_interval: std::ops::Range<Duration>,
    /// How often an administrator joins, leaves, moves, and changes replicas and leaders.
    pub admin_weights: [u32; 4],
}

/// What is asked otherwise than the seed would have it: to shrink a failure, or to look for one.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Overrides {
    /// Only these classes of faults, as far as the seed has them.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub classes: Option<Vec<FaultClass>>,
    /// Without these classes of faults.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub without: Vec<FaultClass>,
    /// No faults at all.
    #[arg(long)]
    pub no_faults: bool,
    /// With these classes of faults, whatever the seed says.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub with: Vec<FaultClass>,
    /// On the wire instead: a smaller cluster with real HTTP/2 over a simulated TCP. But for the time with faults, all else follows
    /// from the seed there.
    #[arg(
        long,
        conflicts_with_all = ["classes", "without", "calm", "with", "favour", "late_answers", "clients", "admins", "migrates", "restores", "lying", "cell"]
    )]
    pub tcp: bool,
    /// These fault sites of the code fire every other time, as long as there are faults.
    #[arg(long, value_delimiter = ',', value_parser = failpoint_parser())]
    pub failpoints: Vec<&'static str>,
    /// When a partition that cut off a leader ends, the answers to what it had sent come first, and all else a second later.
    #[arg(long)]
    pub late_replies: bool,
    /// How many simulated milliseconds there are faults.
    #[arg(long)]
    pub faults_ms: Option<u64>,
    /// How many clients.
    #[arg(long)]
    pub clients: Option<usize>,
    /// How many administrators.
    #[arg(long)]
    pub admins: Option<usize>,
    /// Whether the cluster is carried to the object store meanwhile.
    #[arg(long)]
    pub migrates: Option<bool>,
    /// Whether the last dump is restored into a fresh cluster in the end. Says nothing where nothing is carried.
    #[arg(long)]
    pub restores: Option<bool>,
    /// Disks say that they synced and did not: the harness must find out.
    #[arg(long)]
    pub fake_fsync: bool,
    /// On RocksDB in temporary directories. Power cuts are kills there, and nothing rots.
    #[arg(long, conflicts_with_all = ["lying", "wire"])]
    pub rocksdb: bool,
    /// One cell of the table of trouble during a move, as `source-leader:seal:kill`.
    #[arg(long)]
    pub case: Option<String>,
}

impl Overrides {
    /// The options that say the same on a command line.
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
            args += &format!(" --favour {}", self.failpoints.join(","));
        }
        let flags = [
            ("late-answers", self.late_replies),
            ("calm", self.no_faults),
            ("wire", self.tcp),
            ("lying", self.fake_fsync),
            ("rocks", self.rocksdb),
        ];
        for (name, _) in flags.into_iter().filter(|(_, is_set)| *is_set) {
            args += &format!(" --{name}");
        }
        if let Some(case) = &self.case {
            args += &format!(" --cell {case}");
        }
        let numbers = [
            ("faults-ms", self.faults_ms),
            ("clients", self.clients.map(|count| count as u64)),
            ("admins", self.admins.map(|count| count as u64)),
        ];
        for (name, number) in numbers {
            if let Some(number) = number {
                args += &format!(" --{name} {number}");
            }
        }
        if let Some(migrates) = self.migrates {
            args += &format!(" --migrates {migrates}");
        }
        if let Some(restores) = self.restores {
            args += &format!(" --restores {restores}");
        }
        args
    }

    fn apply(&self, drawn: BTreeSet<FaultClass>) -> BTreeSet<FaultClass> {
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

/// Reads the name of a fault site.
fn failpoint_parser() -> impl TypedValueParser<Value = &'static str> {
    let find_failpoint = |name: String| failpoint::ALL.iter().copied().find(|known| *known == name);
    let names = PossibleValuesParser::new(failpoint::ALL.iter().copied());
    names.try_map(move |name| find_failpoint(name).ok_or("no such site"))
}

fn class_names(classes: &[FaultClass]) -> String {
    let names: Vec<String> = classes.iter().map(|class| format!("{class:?}").to_lowercase()).collect();
    names.join(",")
}

impl SimPlan {
    /// The plan of a seed.
    pub fn from_seed(seed: u64, overrides: &Overrides) -> Self {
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
        let classes = overrides.apply(classes);
        let store_faults = match classes.contains(&FaultClass::Store) {
            true => random_store_faults(&migration_rng),
            false => StoreFaults::default(),
        };
        // What is asked otherwise changes nothing else of the seed.
        let link_faults = if has_network_faults {
            random_link_faults(&rng)
        } else {
            random_link_faults(&rng.fork("weather", 0))
        };
        let link_faults =
            if classes.contains(&FaultClass::Network) { link_faults } else { LinkFaults::none() };
        let fault_duration = Duration::from_millis(overrides.faults_ms.unwrap_or(rng.range(8_000, 25_000)));
        let slowest = rng.one_of(&[500, 1_500, 4_000]);
        let clients = usize::try_from(rng.range(2, 10)).unwrap_or(4);
        let admins = usize::try_from(rng.one_of(&[0, 1, 1, 2, 3])).unwrap_or(1);
        Self {
            seed,
            nodes,
            controllers: 3,
            groups,
            initial_groups,
            shards,
            settings,
            classes,
            forced_failpoints: overrides.failpoints.clone(),
            link_faults,
            late_replies: overrides.late_replies,
            fault_duration,
            fault_interval_ms: (slowest / 10, slowest),
            clients: overrides.clients.unwrap_or(clients),
            admins: overrides.admins.unwrap_or(admins),
            workload: random_workload(&rng, seed),
            sync_ms: random_sync_latency_ms(&rng),
            fake_fsync: overrides.fake_fsync,
            rocksdb: overrides.rocksdb,
            migrates,
            store_faults,
            small_parts: rng.fork("small parts", 0).permille(500),
            restores: migrates && overrides.restores.unwrap_or(rng.fork("restoring", 0).permille(400)),
            disk_loss_host: rng.range(1, nodes),
            admin_interval: Duration::from_millis(50)
                ..Duration::from_millis(rng.one_of(&[300, 1_500, 5_000])),
            admin_weights: random_admin_weights(&rng),
        }
    }

    /// The choices, for the record.
    pub fn describe(&self) -> BTreeMap<String, String> {
        let entry = |name: &str, value: String| (name.to_owned(), value);
        BTreeMap::from([
            entry("nodes", self.nodes.to_string()),
            entry("groups", format!("{:?}, {} at first", self.groups, self.initial_groups)),
            entry("shards", self.shards.to_string()),
            entry("settings", format!("{:?}", self.settings)),
            entry("faults", format!("{:?} for {:?}", self.classes, self.fault_duration)),
            entry("weather", format!("{:?}", self.link_faults)),
            entry("cloud migrations", format!("{}, {:?}", self.migrates, self.store_faults)),
            entry("restore", self.restores.to_string()),
            entry("clients", format!("{} and {} administrators", self.clients, self.admins)),
        ])
    }
}

/// How often administrators do what; replicas change in a third of the seeds.
pub(crate) fn random_admin_weights(rng: &Rng) -> [u32; 4] {
    [1, 1, 3, 5 * u32::from(rng.fork("replica changes", 0).permille(333))]
}

/// Three nodes of these many; now and then one or two would do as well, but only three survive a crash.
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
        1 => rng.pick(&FAULT_CLASSES[..BASE_CLASS_COUNT]).copied().into_iter().collect(),
        _ => {
            // Each with the same chance, which differs from run to run.
            let permille = rng.range(200, 800);
            FAULT_CLASSES[..BASE_CLASS_COUNT].iter().copied().filter(|_| rng.permille(permille)).collect()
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
        kv_limits: random_kv_limits(rng),
        ..NodeSettings::default()
    }
}

/// Every piece of rows is a table, most are, or none.
pub(crate) fn random_bulk_bytes_min(rng: &Rng) -> usize {
    usize::try_from(rng.fork("bulk", 0).one_of(&[1, 100, 1 << 20])).unwrap_or(100)
}

/// In a fifth of the seeds shards forget retries within a run: by age, or for want of room.
fn random_kv_limits(rng: &Rng) -> KvLimits {
    let rng = rng.fork("sessions", 0);
    match rng.below(10) {
        0 => KvLimits { session_window_ms: rng.range(2_000, 8_000), ..KvLimits::default() },
        1 => KvLimits { session_rows_max: rng.range(4, 16), ..KvLimits::default() },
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

fn random_store_faults(rng: &Rng) -> StoreFaults {
    StoreFaults {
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
        batch_per_mille: 80,
        scan_per_mille: 15,
        expire_per_mille: 40,
        ..workload::WorkloadOptions::default()
    };
    if !rng.fork("hot", 0).permille(100) {
        return base;
    }
    // Everybody at two keys, with large values and hardly a pause.
    let think_time = Duration::ZERO..Duration::from_millis(5);
    workload::WorkloadOptions { append_keys: 1, shared_keys: 1, value_bytes: 8..5_000, think_time, ..base }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One more draw from the plan's own rng shifts all later ones, and every seed of the corpus is another world. What is new takes a
    /// [`Rng::fork`].
    #[test]
    fn seeds_map_to_stable_plans() {
        let describe_seed = |seed| {
            let SimPlan { nodes, classes, fault_duration, disk_loss_host, admin_interval, .. } =
                SimPlan::from_seed(seed, &Overrides::default());
            format!(
                "{nodes} nodes, {classes:?} for {fault_duration:?}, {disk_loss_host} is weak, {admin_interval:?}"
            )
        };
        let expected = [
            "5 nodes, {} for 11.006s, 5 is weak, 50ms..300ms",
            "4 nodes, {Wipe} for 17.528s, 2 is weak, 50ms..300ms",
            "3 nodes, {Crash, Pause, Partition, Network, Disk, Clock, Sites} for 11.104s, 3 is weak, 50ms..1.5s",
        ];
        assert_eq!([1058, 900_000_076, 1_795_178_933_096].map(describe_seed), expected);
    }
}
