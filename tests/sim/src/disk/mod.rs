//! A node's disk, in memory or on RocksDB, which crashes honestly.
//!
//! ```text
//!   SimDisk                 outlives its node; the nemesis holds it
//!      | open()             one incarnation: what a started node gets (raft-store's `Disk`)
//!      |    |-- files       identity, mark, CURRENT, snapshots: writes are unsynced until they are synced
//!      |    |-- log         a WAL and tables, each write synced            \  made of files of the same image,
//!      |    '-- data        rows in memory until a flush or a checkpoint   /  so that copies and rot are real
//!      | fence()            the incarnation's every call fails from now on
//!      | kill()             fence; what the system was given stays, what only the process held is gone
//!      | power_cut()        fence; what was not synced is kept in part: a prefix for each file and directory
//!      '-- rot, wipe, older images, and faults while it runs
//! ```
//!
//! * [`image`]: durable and volatile bytes and names. `handle`: an incarnation's files, and the faults.
//! * `sst`, `database`, `log` and `data`: the databases. [`corruption`]: damage at rest.
//! * `rocks` and `life`: the same around RocksDB in temporary directories, for [`SimDisk::on_rocksdb`].
//!
//! What it does not model: reordering of writes within one file, reads that fail, a disk that is slow to read, and
//! anything that RocksDB does on its own but for the time of a flush.

use std::io;
use std::path::Path;
use std::sync::Arc;

use flotilla_raft_store::{DataEngine, Disk, FileSystem, LogEngine};
use flotilla_types::EngineError;
use futures::future::BoxFuture;
use parking_lot::Mutex;

pub mod corruption;
mod data;
mod database;
mod handle;
pub mod image;
mod incarnation;
mod log;
#[cfg(test)]
mod node_test;
mod rocks;
#[cfg(test)]
mod rocks_test;
mod sst;
#[cfg(test)]
mod tests;
mod unsynced;

use data::DataDatabase;
use handle::{DiskHandle, DiskState};
#[cfg(test)]
use image::DiskImage;
use incarnation::IncarnationDir;
use log::LogDatabase;
use rocks::RocksIncarnation;

use flotilla_env::Rng;

pub use corruption::FileKind;

/// What goes wrong while the disk is in use.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiskFaults {
    /// So many writes in a thousand fail with an I/O error.
    pub write_errors_permille: u64,
    /// So many syncs in a thousand fail, and what they should have written is lost at the next power cut.
    pub sync_errors_permille: u64,
    /// Only such files are concerned by failing writes and syncs; all, if there is nothing here.
    pub only_kind: Option<FileKind>,
    /// There is no space: nothing can be written or made.
    pub full: bool,
    /// The shortest and the longest wait before a log write, and again before its acknowledgement, in milliseconds.
    pub sync_ms: (u64, u64),
    /// Log writes wait until this is over.
    pub stalled: bool,
    /// Syncs say that they succeeded and do nothing. The harness must find out.
    pub fake_fsync: bool,
}

/// A node's disk. Cheap to clone; all clones are the same disk.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
}

impl std::fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SimDisk").finish_non_exhaustive()
    }
}

impl SimDisk {
    /// An empty disk whose accidents follow from `rng`.
    pub fn new(rng: Rng) -> Self {
        Self { state: Arc::new(Mutex::new(DiskState::new(rng))) }
    }

    /// The same with production's databases, in a temporary directory. A power cut is a kill there, and nothing rots.
    pub fn on_rocksdb(rng: Rng) -> Self {
        let disk = Self::new(rng);
        disk.state.lock().rocks_dir = Some(IncarnationDir::empty());
        disk
    }

    /// What a node is started with. Every earlier incarnation is fenced.
    pub fn open(&self) -> Arc<dyn Disk> {
        let mut state = self.state.lock();
        state.fence();
        let handle = DiskHandle { state: self.state.clone(), incarnation: state.incarnation };
        match &state.rocks_dir {
            None => Arc::new(MemIncarnation { handle }),
            Some(dir) => Arc::new(RocksIncarnation::new(handle, dir.clone())),
        }
    }

    /// From now on every call of the running incarnation fails, as if the device had been pulled out.
    pub fn fence(&self) {
        self.state.lock().fence();
    }

    /// The same after `operations` more calls: a crash in the middle of whatever they belong to. Follow it up with
    /// [`SimDisk::kill`] or [`SimDisk::power_cut`].
    pub fn fence_after(&self, operations: u64) {
        self.state.lock().operations_left = Some(operations);
    }

    /// The process dies: what it had written is in the system's hands and stays.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        state.fence();
        state.image.collect_garbage();
    }

    /// The power goes: what was not synced may be lost.
    pub fn power_cut(&self) {
        let mut state = self.state.lock();
        state.fence();
        let DiskState { image, rng, counts, .. } = &mut *state;
        counts.torn_writes += image.power_cut(rng);
    }

    /// What goes wrong from now on.
    pub fn set_faults(&self, faults: DiskFaults) {
        self.state.lock().faults = faults;
    }

    /// What goes wrong at the moment.
    #[cfg(test)]
    pub fn faults(&self) -> DiskFaults {
        self.state.lock().faults.clone()
    }

    /// Everything on the disk at this moment. Take it while the node is down.
    #[cfg(test)]
    pub fn image(&self) -> DiskImage {
        self.state.lock().image.clone()
    }

    /// Puts another image in the place of everything: an older one of this node, one of another node, an empty one.
    #[cfg(test)]
    pub fn set_image(&self, image: DiskImage) {
        let mut state = self.state.lock();
        state.fence();
        state.image = image;
    }

    /// Everything on the disk is gone.
    pub fn wipe(&self) {
        self.state.lock().wipe();
    }

    /// Damages something of a kind while the node is down; says what, or nothing if there is no such thing.
    pub fn flip_bit(&self, kind: FileKind) -> Option<String> {
        let mut state = self.state.lock();
        let DiskState { image, rng, checkpoint, .. } = &mut *state;
        *checkpoint = None;
        corruption::flip_random_bit(image, kind, rng)
    }

    /// Cuts a file of a kind short while the node is down; says which.
    pub fn truncate(&self, kind: FileKind) -> Option<String> {
        let mut state = self.state.lock();
        let DiskState { image, rng, checkpoint, .. } = &mut *state;
        *checkpoint = None;
        corruption::truncate(image, kind, rng)
    }

    /// How many syncs there were, how many faults were made, and a running hash over every change: part of a trace.
    pub fn stats(&self) -> DiskStats {
        self.state.lock().counts
    }

    /// How many bytes its files of a kind have, one with two names twice. None on RocksDB: its threads decide that.
    pub fn bytes(&self, kind: FileKind) -> Option<u64> {
        let state = self.state.lock();
        if state.rocks_dir.is_some() {
            return None;
        }
        let files = state.image.all_files().into_iter().filter(|(path, _)| kind.matches(path));
        Some(files.map(|(_, file)| state.image.bytes(file).len() as u64).sum())
    }

    /// The paths of all files that have a name.
    pub fn paths(&self) -> Vec<String> {
        let state = self.state.lock();
        match &state.rocks_dir {
            None => state.image.all_files().into_iter().map(|(path, _)| path.display().to_string()).collect(),
            Some(dir) => dir.paths(),
        }
    }
}

/// What a disk has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskStats {
    /// Syncs of files and directories that succeeded.
    pub syncs: u64,
    /// Calls that failed by an injected fault.
    pub errors: u64,
    /// How often somebody who waited for the end of a stall looked in vain.
    pub stalls: u64,
    /// Changes that a power cut left in part.
    pub torn_writes: u64,
    /// A hash over every change so far.
    pub hash: u64,
}

/// One start of a node on a disk.
struct MemIncarnation {
    handle: DiskHandle,
}

impl Disk for MemIncarnation {
    fn open_log(&self, dir: &Path) -> io::Result<Arc<dyn LogEngine>> {
        Ok(Arc::new(LogDatabase::open(&self.handle, dir)?))
    }

    fn open_data(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        Ok(Arc::new(DataDatabase::open(&self.handle, dir)?))
    }

    fn open_data_read_only(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        Ok(Arc::new(DataDatabase::open_read_only(&self.handle, dir)?))
    }

    fn files(&self) -> &dyn FileSystem {
        &self.handle
    }

    fn io_delay(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.handle.clone().ready())
    }
}
