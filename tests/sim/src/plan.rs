//! What a seed stands for: every choice of a run, drawn before it begins.
//!
//! A fifth of the seeds have no faults at all, a fifth have one class only, the rest a random mix: a fault that is always
//! there hides what happens without it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use flotilla_env::failpoints::failpoint;
use flotilla_node::Settings;
use flotilla_shardkv::KvLimits;
use flotilla_workload as workload;

use crate::drive::usual_sync;
use crate::net::Weather;
use crate::store::StoreWeather;
use flotilla_env::Rng;

/// A class of faults. A run uses some of them, or none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, clap::ValueEnum)]
pub enum Class {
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
    Rot,
    /// A machine comes back with an empty disk.
    Wipe,
    /// Clocks are off, drift and jump.
    Clock,
    /// The code itself does the unusual: its fault sites.
    Sites,
    /// The object store is out, slow, loses answers, refuses.
    Store,
}

/// Every class.
pub const CLASSES: [Class; 10] = [
    Class::Crash,
    Class::Pause,
    Class::Partition,
    Class::Network,
    Class::Disk,
    Class::Rot,
    Class::Wipe,
    Class::Clock,
    Class::Sites,
    Class::Store,
];

/// Those that every seed draws from. What came later is drawn apart, so that a seed stays what it was.
const DRAWN: usize = 9;

/// Every choice of one run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Where everything comes from.
    pub seed: u64,
    /// How many nodes.
    pub nodes: u64,
    /// How many of them, the first ones, run the controller.
    pub controllers: u64,
    /// The shard groups that may join, with their nodes.
    pub groups: Vec<(u64, Vec<u64>)>,
    /// How many of them join at the start.
    pub groups_first: usize,
    /// How many shards.
    pub shards: u32,
    /// What every node is told.
    pub settings: Settings,
    /// The faults of this run.
    pub classes: BTreeSet<Class>,
    /// The fault sites that fire every other time while there are faults.
    pub favoured: Vec<&'static str>,
    /// The network, while there are faults.
    pub weather: Weather,
    /// When a leader was cut off, the answers to what it had sent come first, and news of its successor a second later.
    pub late_answers: bool,
    /// How long there are faults.
    pub faults_for: Duration,
    /// Between two faults.
    pub fault_pause_ms: (u64, u64),
    /// How many clients.
    pub clients: usize,
    /// How many administrators.
    pub admins: usize,
    /// The load, apart from its clients.
    pub load: workload::Plan,
    /// How long a sync takes on a disk that works, in milliseconds from and to.
    pub sync_ms: (u64, u64),
    /// Disks say that they synced and did not.
    pub lying: bool,
    /// Whether the disks hold RocksDB.
    pub rocks: bool,
    /// The one machine whose disk may be lost or rot.
    pub weakest: u64,
    /// Whether the cluster is carried to the object store meanwhile, again and again.
    pub migrates: bool,
    /// What the object store is like, while there are faults.
    pub store: StoreWeather,
    /// Whether files go in many parts, so that one may die between two of them.
    pub small_parts: bool,
    /// Whether, in the end, everything is lost and the last dump restored into a fresh cluster.
    pub restores: bool,
    /// Between two changes of an administrator.
    pub admin_pause: std::ops::Range<Duration>,
    /// How often an administrator joins, leaves, moves, and changes replicas and leaders.
    pub admin_weights: [u32; 4],
}

/// What is asked otherwise than the seed would have it: to shrink a failure, or to look for one.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Overrides {
    /// Only these classes of faults, as far as the seed has them.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub classes: Option<Vec<Class>>,
    /// Without these classes of faults.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub without: Vec<Class>,
    /// No faults at all.
    #[arg(long)]
    pub calm: bool,
    /// With these classes of faults, whatever the seed says.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub with: Vec<Class>,
    /// On the wire instead: a smaller cluster with real HTTP/2 over a simulated TCP. But for the time with faults, all else follows
    /// from the seed there.
    #[arg(
        long,
        conflicts_with_all = ["classes", "without", "calm", "with", "favour", "late_answers", "clients", "admins", "migrates", "restores", "lying", "cell"]
    )]
    pub wire: bool,
    /// These fault sites of the code fire every other time, as long as there are faults.
    #[arg(long, value_delimiter = ',', value_parser = site_parser())]
    pub favour: Vec<&'static str>,
    /// When a partition that cut off a leader ends, the answers to what it had sent come first, and all else a second later.
    #[arg(long)]
    pub late_answers: bool,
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
    pub lying: bool,
    /// On RocksDB in temporary directories. Power cuts are kills there, and nothing rots.
    #[arg(long, conflicts_with_all = ["lying", "wire"])]
    pub rocks: bool,
    /// One cell of the table of trouble during a move, as `source-leader:seal:kill`.
    #[arg(long)]
    pub cell: Option<String>,
}

impl Overrides {
    /// The options that say the same on a command line.
    pub fn words(&self) -> String {
        let mut words = String::new();
        if let Some(classes) = &self.classes {
            words += &format!(" --classes {}", names(classes));
        }
        if !self.without.is_empty() {
            words += &format!(" --without {}", names(&self.without));
        }
        if !self.with.is_empty() {
            words += &format!(" --with {}", names(&self.with));
        }
        if !self.favour.is_empty() {
            words += &format!(" --favour {}", self.favour.join(","));
        }
        let flags = [
            ("late-answers", self.late_answers),
            ("calm", self.calm),
            ("wire", self.wire),
            ("lying", self.lying),
            ("rocks", self.rocks),
        ];
        for (name, _) in flags.into_iter().filter(|(_, is_set)| *is_set) {
            words += &format!(" --{name}");
        }
        if let Some(cell) = &self.cell {
            words += &format!(" --cell {cell}");
        }
        let numbers = [
            ("faults-ms", self.faults_ms),
            ("clients", self.clients.map(|count| count as u64)),
            ("admins", self.admins.map(|count| count as u64)),
        ];
        for (name, number) in numbers {
            if let Some(number) = number {
                words += &format!(" --{name} {number}");
            }
        }
        if let Some(migrates) = self.migrates {
            words += &format!(" --migrates {migrates}");
        }
        if let Some(restores) = self.restores {
            words += &format!(" --restores {restores}");
        }
        words
    }

    fn apply(&self, drawn: BTreeSet<Class>) -> BTreeSet<Class> {
        if self.calm {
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
fn site_parser() -> impl TypedValueParser<Value = &'static str> {
    let named = |name: String| failpoint::ALL.iter().copied().find(|site| *site == name);
    let names = PossibleValuesParser::new(failpoint::ALL.iter().copied());
    names.try_map(move |name| named(name).ok_or("no such site"))
}

fn names(classes: &[Class]) -> String {
    let names: Vec<String> = classes.iter().map(|class| format!("{class:?}").to_lowercase()).collect();
    names.join(",")
}

impl Plan {
    /// The plan of a seed.
    pub fn draw(seed: u64, overrides: &Overrides) -> Self {
        let rng = Rng::new(seed).fork("plan", 0);
        let nodes = rng.range(3, 5);
        let groups = (1..=rng.range(1, 3)).map(|gid| (gid, members(&rng, nodes))).collect::<Vec<_>>();
        let groups_first = usize::try_from(rng.range(1, groups.len() as u64)).unwrap_or(1);
        let shards = u32::try_from(rng.of(&[1, 2, 4, 6, 8, 12])).unwrap_or(4);
        let settings = settings(&rng);
        let carrying = rng.fork("carrying", 0);
        let migrates = overrides.migrates.unwrap_or(carrying.permille(500));
        let mut classes = classes(&rng);
        if migrates && !classes.is_empty() && carrying.permille(500) {
            classes.insert(Class::Store);
        }
        let own_weather = classes.contains(&Class::Network);
        let classes = overrides.apply(classes);
        let store = match classes.contains(&Class::Store) {
            true => store(&carrying),
            false => StoreWeather::default(),
        };
        // What is asked otherwise changes nothing else of the seed.
        let weather = if own_weather { weather(&rng) } else { weather(&rng.fork("weather", 0)) };
        let weather = if classes.contains(&Class::Network) { weather } else { Weather::calm() };
        let faults_for = Duration::from_millis(overrides.faults_ms.unwrap_or(rng.range(8_000, 25_000)));
        let slowest = rng.of(&[500, 1_500, 4_000]);
        let clients = usize::try_from(rng.range(2, 10)).unwrap_or(4);
        let admins = usize::try_from(rng.of(&[0, 1, 1, 2, 3])).unwrap_or(1);
        Self {
            seed,
            nodes,
            controllers: 3,
            groups,
            groups_first,
            shards,
            settings,
            classes,
            favoured: overrides.favour.clone(),
            weather,
            late_answers: overrides.late_answers,
            faults_for,
            fault_pause_ms: (slowest / 10, slowest),
            clients: overrides.clients.unwrap_or(clients),
            admins: overrides.admins.unwrap_or(admins),
            load: load(&rng, seed),
            sync_ms: usual_sync(&rng),
            lying: overrides.lying,
            rocks: overrides.rocks,
            migrates,
            store,
            small_parts: rng.fork("small parts", 0).permille(500),
            restores: migrates && overrides.restores.unwrap_or(rng.fork("restoring", 0).permille(400)),
            weakest: rng.range(1, nodes),
            admin_pause: Duration::from_millis(50)..Duration::from_millis(rng.of(&[300, 1_500, 5_000])),
            admin_weights: admin_weights(&rng),
        }
    }

    /// The choices, for the record.
    pub fn words(&self) -> BTreeMap<String, String> {
        let say = |name: &str, value: String| (name.to_owned(), value);
        BTreeMap::from([
            say("nodes", self.nodes.to_string()),
            say("groups", format!("{:?}, {} at first", self.groups, self.groups_first)),
            say("shards", self.shards.to_string()),
            say("settings", format!("{:?}", self.settings)),
            say("faults", format!("{:?} for {:?}", self.classes, self.faults_for)),
            say("weather", format!("{:?}", self.weather)),
            say("cloud migrations", format!("{}, {:?}", self.migrates, self.store)),
            say("restore", self.restores.to_string()),
            say("clients", format!("{} and {} administrators", self.clients, self.admins)),
        ])
    }
}

/// How often administrators do what; replicas change in a third of the seeds.
pub(crate) fn admin_weights(rng: &Rng) -> [u32; 4] {
    [1, 1, 3, 5 * u32::from(rng.fork("replica changes", 0).permille(333))]
}

/// Three nodes of these many; now and then one or two would do as well, but only three survive a crash.
fn members(rng: &Rng, nodes: u64) -> Vec<u64> {
    let mut all: Vec<u64> = (1..=nodes).collect();
    rng.shuffle(&mut all);
    all.truncate(3);
    all.sort_unstable();
    all
}

fn classes(rng: &Rng) -> BTreeSet<Class> {
    match rng.below(5) {
        0 => BTreeSet::new(),
        1 => rng.pick(&CLASSES[..DRAWN]).copied().into_iter().collect(),
        _ => {
            // Each with the same chance, which differs from run to run.
            let permille = rng.range(200, 800);
            CLASSES[..DRAWN].iter().copied().filter(|_| rng.permille(permille)).collect()
        }
    }
}

fn settings(rng: &Rng) -> Settings {
    let heartbeat_ms = rng.of(&[50, 100, 100, 200]);
    let election_min_ms = heartbeat_ms * rng.range(3, 5);
    Settings {
        heartbeat_ms,
        election_min_ms,
        election_max_ms: election_min_ms * rng.range(14, 20) / 10,
        snapshot_log_entries: rng.of(&[10, 20, 50, 100, 200_000]),
        chunk_bytes: usize::try_from(rng.of(&[1, 64, 1024, 1 << 20])).unwrap_or(1024),
        bulk_bytes_min: bulk_bytes_min(rng),
        moves_max: usize::try_from(rng.of(&[1, 2, 4, 8])).unwrap_or(4),
        block_cache_bytes: 1 << 20,
        kv_limits: kv_limits(rng),
        ..Settings::default()
    }
}

/// Every piece of rows is a table, most are, or none.
pub(crate) fn bulk_bytes_min(rng: &Rng) -> usize {
    usize::try_from(rng.fork("bulk", 0).of(&[1, 100, 1 << 20])).unwrap_or(100)
}

/// In a fifth of the seeds shards forget retries within a run: by age, or for want of room.
fn kv_limits(rng: &Rng) -> KvLimits {
    let rng = rng.fork("sessions", 0);
    match rng.below(10) {
        0 => KvLimits { session_window_ms: rng.range(2_000, 8_000), ..KvLimits::default() },
        1 => KvLimits { session_rows_max: rng.range(4, 16), ..KvLimits::default() },
        _ => KvLimits::default(),
    }
}

fn weather(rng: &Rng) -> Weather {
    let slow = rng.of(&[200, 1_000, 5_000, 40_000]);
    let some = |permille: &[u64]| rng.of(permille);
    Weather {
        latency_us_min: slow / 5,
        latency_us_max: slow,
        tail_permille: some(&[0, 1, 10, 50]),
        tail_ms_max: some(&[20, 200, 2_000]),
        lose_request_permille: some(&[0, 5, 30, 100]),
        lose_reply_permille: some(&[0, 5, 30, 100]),
        duplicate_permille: some(&[0, 10, 100]),
        reset_permyriad: some(&[0, 1, 5, 30]),
    }
}

fn store(rng: &Rng) -> StoreWeather {
    StoreWeather {
        slowest_ms: rng.of(&[0, 5, 50, 500]),
        lose_permille: rng.of(&[0, 0, 10, 100]),
        lose_answer_permille: rng.of(&[0, 10, 50, 200]),
        error_permille: rng.of(&[0, 10, 50, 300]),
        wrong_etag_permille: rng.of(&[0, 0, 10, 100]),
        out: false,
    }
}

fn load(rng: &Rng, seed: u64) -> workload::Plan {
    let usual = workload::Plan {
        seed: rng.next_u64() ^ seed,
        crew: usize::try_from(rng.range(2, 6)).unwrap_or(4),
        append_keys: usize::try_from(rng.range(1, 6)).unwrap_or(4),
        shared_keys: usize::try_from(rng.range(1, 6)).unwrap_or(4),
        ops_per_key: rng.of(&[40, 100, 200]),
        value_bytes: 8..rng.of(&[20, 100, 1_000]),
        think: Duration::ZERO..Duration::from_millis(rng.of(&[40, 100, 200])),
        batch_per_mille: 80,
        scan_per_mille: 15,
        expire_per_mille: 40,
        ..workload::Plan::default()
    };
    if !rng.fork("hot", 0).permille(100) {
        return usual;
    }
    // Everybody at two keys, with large values and hardly a pause.
    let think = Duration::ZERO..Duration::from_millis(5);
    workload::Plan { append_keys: 1, shared_keys: 1, value_bytes: 8..5_000, think, ..usual }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One more draw from the plan's own rng shifts all later ones, and every seed of the corpus is another world. What is new takes a
    /// [`Rng::fork`].
    #[test]
    fn seeds_stay_what_they_were() {
        let drawn = |seed| {
            let Plan { nodes, classes, faults_for, weakest, admin_pause, .. } =
                Plan::draw(seed, &Overrides::default());
            format!("{nodes} nodes, {classes:?} for {faults_for:?}, {weakest} is weak, {admin_pause:?}")
        };
        let then = [
            "5 nodes, {} for 11.006s, 5 is weak, 50ms..300ms",
            "4 nodes, {Wipe} for 17.528s, 2 is weak, 50ms..300ms",
            "3 nodes, {Crash, Pause, Partition, Network, Disk, Clock, Sites} for 11.104s, 3 is weak, 50ms..1.5s",
        ];
        assert_eq!([1058, 900_000_076, 1_795_178_933_096].map(drawn), then);
    }
}
