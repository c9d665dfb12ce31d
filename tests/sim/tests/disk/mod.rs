//! Tests of raft-store on the simulated disk. A single-replica group is crashed at random disk operations,
//! and each kind of file is corrupted.

mod node;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Environment;
use flotilla_raft_store::{
    Disk, Group, GroupLimits, GroupOptions, LogEngine, LogWriterMode, OpenMode, Peer, ReplicaId, Store,
    StoreError, StoreOptions,
};
use flotilla_types::engine::Reader;
use flotilla_types::{
    ClusterId, ConfigNum, EngineError, GroupId, IndexedWriteBatch, MemberId, NodeId, StateMachine, Wire,
    WireError, WriteBatch,
};

use flotilla_env::Rng;
use flotilla_sim::disk::image::DiskImage;
use flotilla_sim::disk::{DiskFaults, FileKind, SimDisk, Stall};
use flotilla_sim::host::Crash;

/// A state machine that appends items to a list, one row per item.
#[derive(Clone, Debug, PartialEq)]
struct ListStateMachine(u64);

#[derive(Clone, Debug, PartialEq)]
struct Item(Bytes);

impl Wire for Item {
    fn encode_to(&self, buffer: &mut Vec<u8>) {
        buffer.extend_from_slice(&self.0);
    }

    fn decode_from(bytes: Bytes) -> Result<Self, WireError> {
        Ok(Self(bytes))
    }
}

impl flotilla_types::PerformanceHints<Item, ()> for ListStateMachine {}

impl StateMachine for ListStateMachine {
    type Options = ();
    type Command = Item;
    type Response = Item;
    type Query = ();
    type QueryResult = Vec<Bytes>;
    type Action = ();
    type Outcome = ();

    fn open((): &(), reader: &dyn Reader) -> Result<Self, EngineError> {
        let mut count = 0;
        for row in reader.scan(&[], &[]) {
            row?;
            count += 1;
        }
        Ok(Self(count))
    }

    fn apply(&mut self, writes: &mut IndexedWriteBatch<'_>, command: Item) -> Result<Item, EngineError> {
        // Keys that start with a zero byte are reserved for raft-store.
        writes.put((1 << 56 | self.0).to_be_bytes().to_vec(), command.0.clone());
        self.0 += 1;
        Ok(command)
    }

    fn query(&self, reader: &dyn Reader, (): ()) -> Result<Vec<Bytes>, EngineError> {
        reader.scan(&[], &[]).map(|row| row.map(|(_, value)| value)).collect()
    }

    fn actions(&self) -> Vec<()> {
        Vec::new()
    }

    fn resolve(&self, (): &(), (): ()) -> Option<Item> {
        None
    }
}

fn environment() -> Environment {
    Environment { random: Arc::new(Rng::new(9)), ..Environment::real() }
}

fn options(disk: Arc<dyn Disk>) -> StoreOptions {
    StoreOptions {
        dir: "/node".into(),
        cluster: ClusterId(1),
        node: NodeId(1),
        disk,
        writer_mode: LogWriterMode::Task,
        space_limits: None,
    }
}

const REPLICA: ReplicaId = ReplicaId { gid: GroupId(1), incarnation: ConfigNum(1), member: MemberId(1) };

/// One incarnation of the only node.
struct RunningNode {
    env: Environment,
    store: Arc<Store>,
    group: Group<ListStateMachine>,
}

impl RunningNode {
    async fn start(disk: &SimDisk) -> Result<Self, StoreError> {
        let env = environment();
        let opened = Self::open(disk, &env).await;
        match opened {
            Ok((store, group)) => Ok(Self { env, store, group }),
            Err(error) => {
                env.spawner.stop().await;
                Err(error)
            }
        }
    }

    async fn open(
        disk: &SimDisk,
        env: &Environment,
    ) -> Result<(Arc<Store>, Group<ListStateMachine>), StoreError> {
        let store = Store::open(options(disk.open()), env)?;
        let limits = GroupLimits {
            snapshot_entries: 12,
            keep_entries: 3,
            entry_cache_bytes_max: 256,
            ..GroupLimits::default()
        };
        let group =
            Group::open(GroupOptions { limits, ..GroupOptions::new(REPLICA, ()) }, &store, env).await?;
        let peer = Peer { node: NodeId(1), address: "nowhere:1".to_owned() };
        // This fails if the group is already initialized, or on a disk fault, which the next proposal
        // reveals.
        drop(group.initialize([(MemberId(1), peer)].into()).await);
        Ok((store, group))
    }

    async fn wait_for_leadership(&self) -> bool {
        let mut progress = self.group.watch();
        let role = flotilla_raft_store::Role::Leader;
        let role_change = progress.wait_for(|progress| {
            progress.role == role || progress.role == flotilla_raft_store::Role::Stopped
        });
        tokio::time::timeout(Duration::from_secs(60), role_change).await.is_ok() && self.group.is_leader()
    }

    async fn crash(self) {
        self.env.spawner.token().cancel();
        self.group.crash().await;
        self.env.spawner.stop().await;
        self.store.close();
    }
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().expect("a runtime")
}

/// Tracks which writes were acknowledged and which have an unknown outcome.
#[derive(Default)]
struct WriteOracle {
    next: u64,
    acknowledged: Vec<Bytes>,
    unknown: BTreeSet<Bytes>,
}

impl WriteOracle {
    /// Proposes up to `count` items, stopping at the first failure.
    async fn write(&mut self, running: &RunningNode, count: usize) {
        for _ in 0..count {
            let item = Bytes::from(format!("word-{}", self.next));
            self.next += 1;
            match running.group.propose(Item(item.clone())).await {
                Ok(_) => self.acknowledged.push(item),
                Err(_) => {
                    self.unknown.insert(item);
                    return;
                }
            }
        }
    }

    /// Checks that `found` holds every acknowledged item in order, no duplicates, and otherwise only items
    /// with an unknown outcome.
    fn check(&self, found: &[Bytes]) -> Result<(), String> {
        let definite: Vec<_> = found.iter().filter(|item| !self.unknown.contains(*item)).cloned().collect();
        if definite != self.acknowledged {
            return Err(format!("{} items acknowledged, {} found", self.acknowledged.len(), definite.len()));
        }
        let distinct: BTreeSet<_> = found.iter().collect();
        (distinct.len() == found.len()).then_some(()).ok_or_else(|| "an item was applied twice".to_owned())
    }
}

/// Writes, crashes at a random disk operation and restarts, `times` times. Returns the first durability
/// violation as an error.
async fn crash_repeatedly(disk: SimDisk, seed: u64, faults: DiskFaults, times: usize) -> Result<(), String> {
    let rng = Rng::new(seed);
    disk.set_faults(DiskFaults { sync_ms: (0, 3), ..faults });
    let mut oracle = WriteOracle::default();
    for _ in 0..times {
        disk.detach_after(rng.range(5, 900));
        if let Ok(running) = RunningNode::start(&disk).await {
            disk.detach_after(rng.range(1, 300));
            if running.wait_for_leadership().await {
                let found = running.group.read(()).await;
                found.map_or(Ok(()), |found| oracle.check(&found))?;
                oracle.write(&running, 60).await;
            }
            disk.detach();
            running.crash().await;
        }
        disk.crash(if rng.permille(700) { Crash::PowerCut } else { Crash::Kill });
    }
    let running = RunningNode::start(&disk).await.map_err(|error| error.to_string())?;
    let is_leader = running.wait_for_leadership().await;
    let found = if is_leader {
        running.group.read(()).await.map_err(|error| error.to_string())
    } else {
        Err("no leader".to_owned())
    };
    running.crash().await;
    if oracle.acknowledged.is_empty() {
        return Err("nothing was ever acknowledged".to_owned());
    }
    oracle.check(&found?)
}

fn disk_rng(seed: u64) -> Rng {
    Rng::new(seed).fork("disk", 1)
}

/// The number of seeds that a test runs.
const SEEDS: u64 = 16;

#[test]
fn crash_at_any_operation_loses_no_acked_write() {
    // Regression seed 1036: a removed snapshot reappeared empty after its replacement had been lost.
    for seed in (0..SEEDS).chain([1036]) {
        let disk = SimDisk::new(disk_rng(seed));
        let outcome = runtime().block_on(crash_repeatedly(disk, seed, DiskFaults::default(), 12));
        assert_eq!(outcome, Ok(()), "seed {seed}");
    }
}

#[test]
fn fake_fsync_is_detected() {
    let run_with_fake_fsync = |seed: u64| {
        crash_repeatedly(
            SimDisk::new(disk_rng(seed)),
            seed,
            DiskFaults { fake_fsync: true, ..DiskFaults::default() },
            12,
        )
    };
    let caught = (0..SEEDS).filter(|seed| runtime().block_on(run_with_fake_fsync(*seed)).is_err());
    let caught = caught.count() as u64;
    assert!(caught > SEEDS / 2, "{caught} of {SEEDS} seeds");
}

/// Returns a disk with 150 acknowledged items, whose node has been killed.
async fn filled_disk(seed: u64) -> (SimDisk, WriteOracle) {
    let disk = SimDisk::new(Rng::new(seed));
    let running = RunningNode::start(&disk).await.expect("a new disk");
    assert!(running.wait_for_leadership().await);
    let mut oracle = WriteOracle::default();
    oracle.write(&running, 150).await;
    assert_eq!(oracle.acknowledged.len(), 150);
    disk.detach();
    running.crash().await;
    disk.crash(Crash::Kill);
    (disk, oracle)
}

/// Returns whether the node refuses to start or the replica stops. Returns an error if the replica serves
/// wrong data.
async fn is_corruption_detected(disk: &SimDisk, oracle: &WriteOracle) -> Result<bool, String> {
    let Ok(running) = RunningNode::start(disk).await else { return Ok(true) };
    let mut detected = !running.wait_for_leadership().await;
    if !detected {
        match running.group.read(()).await {
            Ok(found) => oracle.check(&found)?,
            Err(_) => {
                detected = true;
                let stopped = tokio::time::timeout(Duration::from_secs(60), running.group.stopped()).await;
                stopped.map_err(|_| "a replica with unreadable data did not stop".to_owned())?;
            }
        }
    }
    running.crash().await;
    Ok(detected)
}

/// Corrupts one file of `kind` per seed and returns how many corruptions were detected. Panics if wrong data
/// is served.
fn count_detected_corruptions(kind: FileKind) -> u64 {
    let is_detected = |seed: &u64| {
        let (disk, oracle) = runtime().block_on(filled_disk(*seed));
        let description = match seed % 2 {
            0 => disk.flip_bit(kind),
            _ => disk.truncate(kind),
        };
        let description = description.expect("a file of this kind exists");
        let detected = runtime().block_on(is_corruption_detected(&disk, &oracle));
        detected.unwrap_or_else(|error| panic!("{kind:?}, seed {seed}, {description}: {error}"))
    };
    (0..SEEDS).filter(is_detected).count() as u64
}

#[test]
fn corruption_is_detected_or_harmless() {
    assert_eq!(count_detected_corruptions(FileKind::Identity), SEEDS);
    assert!(count_detected_corruptions(FileKind::Log) > SEEDS / 3);
    assert!(count_detected_corruptions(FileKind::Data) > SEEDS / 3);
    assert!(count_detected_corruptions(FileKind::Snapshot) > SEEDS / 4);
    // The sync marker tolerates the loss of one of its two slots, and most of its bytes are padding.
    count_detected_corruptions(FileKind::SyncMarker);
}

#[tokio::test(start_paused = true)]
async fn old_image_opens_cleanly_and_empty_image_gets_new_disk_id() {
    let (disk, oracle) = filled_disk(1).await;
    let old = disk.image();
    let running = RunningNode::start(&disk).await.expect("starts");
    assert!(running.wait_for_leadership().await);
    running.group.propose(Item("later".into())).await.expect("a write");
    running.crash().await;
    disk.set_image(old);
    // Checksums cannot detect a rollback. Only the registry and the other replicas can.
    assert_eq!(is_corruption_detected(&disk, &oracle).await, Ok(false));
    let before = *Store::open(options(disk.open()), &environment()).expect("opens").identity();
    disk.set_image(DiskImage::default());
    let env = Environment::real();
    let after = *Store::open(options(disk.open()), &env).expect("opens").identity();
    assert_ne!(before.disk, after.disk);
}

#[test]
fn destroyed_replica_stays_destroyed_after_power_cut() {
    for seed in 0..30 {
        runtime().block_on(async {
            let (disk, _) = filled_disk(seed).await;
            let env = environment();
            let store = Store::open(options(disk.open()), &env).expect("opens");
            assert_eq!(store.replicas().expect("a list"), [REPLICA]);
            store.destroy_replica(REPLICA).await.expect("destroyed");
            drop(store);
            disk.crash(Crash::PowerCut);
            let reopened = Store::open(options(disk.open()), &env).expect("opens");
            assert!(reopened.replicas().expect("a list").is_empty());
            assert!(reopened.is_destroyed(REPLICA).expect("a readable log"), "seed {seed}");
            drop(reopened);
            let error = RunningNode::start(&disk)
                .await
                .err()
                .expect("an empty replica would have forgotten its vote");
            assert!(matches!(error, StoreError::Destroyed(REPLICA)), "{error}");
            let exists = disk.image().all_files().into_iter().any(|(path, _)| path.starts_with("/node/data"));
            assert!(!exists, "seed {seed}: the destroyed replica's files leaked");
        });
    }
}

#[test]
fn full_or_failing_disk_stops_replica_without_ack() {
    let failing = [
        DiskFaults { full: true, ..DiskFaults::default() },
        DiskFaults { write_errors_permille: 1000, ..DiskFaults::default() },
        DiskFaults { sync_errors_permille: 1000, ..DiskFaults::default() },
    ];
    for faults in failing {
        runtime().block_on(async {
            let (disk, mut oracle) = filled_disk(2).await;
            let running = RunningNode::start(&disk).await.expect("starts");
            assert!(running.wait_for_leadership().await);
            disk.set_faults(faults.clone());
            oracle.write(&running, 1).await;
            assert_eq!(oracle.unknown.len(), 1, "{faults:?}");
            disk.set_faults(DiskFaults::default());
            running.group.stopped().await;
            running.crash().await;
            disk.crash(Crash::PowerCut);
            assert_eq!(is_corruption_detected(&disk, &oracle).await, Ok(false), "{faults:?}");
        });
    }
}

#[tokio::test(start_paused = true)]
async fn disk_stall_only_delays_acks() {
    let (disk, _) = filled_disk(3).await;
    let running = RunningNode::start(&disk).await.expect("starts");
    assert!(running.wait_for_leadership().await);
    disk.set_faults(DiskFaults { stall: Some(Stall::Log), ..DiskFaults::default() });
    let write = running.group.propose(Item("slow".into()));
    assert!(tokio::time::timeout(Duration::from_secs(2), write).await.is_err());
    disk.set_faults(DiskFaults::default());
    running.group.propose(Item("quick".into())).await.expect("writes resume after the stall");
    running.crash().await;
}

#[test]
fn log_recovers_to_first_bad_record_and_detached_handle_fails() {
    let disk = SimDisk::new(Rng::new(4));
    let batch = |n: u8| {
        let mut batch = WriteBatch::default();
        batch.put(vec![n], vec![n; 10]);
        batch
    };
    let write = |log: &Arc<dyn LogEngine>, n: u8| log.write(batch(n));
    let old = disk.open();
    let detached_log = old.open_log("/log".as_ref()).expect("open");
    (0..5).for_each(|n| write(&detached_log, n).expect("write"));
    let new = disk.open();
    assert_eq!(write(&detached_log, 9).expect_err("detached").kind(), std::io::ErrorKind::BrokenPipe);
    assert!(
        old.files().create_dir("/x".as_ref()).is_err() && old.files().read("/log/MANIFEST".as_ref()).is_err()
    );
    let image = disk.image();
    let wal = image.all_files().into_iter().find(|(path, _)| path.to_string_lossy().ends_with(".wal"));
    let (_, wal) = wal.expect("a wal");
    let mut image = image;
    // Corrupt the third of five records.
    image.flip_bit(wal, 8 * (image.bytes(wal).len() as u64 / 2));
    drop(new);
    disk.set_image(image);
    let log = disk.open().open_log("/log".as_ref()).expect("opens");
    let mut found = Vec::new();
    log.scan(&[], &[255], &mut |key, _| {
        found.extend_from_slice(key);
        Ok(true)
    })
    .expect("scan");
    assert_eq!(found, [0, 1]);
}

#[test]
fn disk_is_deterministic_per_seed() {
    let run = |seed| runtime().block_on(filled_disk(seed)).0.stats();
    assert_eq!(run(5), run(5));
    assert_ne!(run(5).hash, run(6).hash);
}

#[test]
fn removed_files_are_freed() {
    const MEGABYTE: usize = 1 << 20;
    let disk = SimDisk::new(Rng::new(1));
    let node = disk.open();
    let path = Path::new("/file");
    let root = Path::new("/");
    let files = node.files();
    for _ in 0..64 {
        let file = files.open(path, OpenMode::CreateNew).expect("a new file");
        file.write_all_at(&vec![7; MEGABYTE], 0).expect("the disk is not full");
        file.sync().expect("no disk faults");
        files.sync_dir(root).expect("no disk faults");
        files.remove_file(path).expect("the file exists");
        files.sync_dir(root).expect("no disk faults");
    }
    let retained = disk.image().retained_bytes();
    assert!(retained < 20 * MEGABYTE, "{retained} bytes of removed files are still in memory");
}
