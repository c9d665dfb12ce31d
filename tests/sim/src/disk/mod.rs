//! A simulated disk that loses unsynced data in a crash, like a real one.
//!
//! ```text
//!   SimDisk                 outlives its node; the nemesis injects faults through it
//!      | open()             returns raft-store's `Disk` for one node incarnation
//!      |    |-- files       identity, sync marker, CURRENT, snapshots; volatile until fsynced
//!      |    |-- log         a WAL and SSTs; every write is fsynced     \  stored as files in the same image,
//!      |    '-- data        a memtable until a flush or a checkpoint   /  so copies and corruption apply
//!      | detach()           every later call of the incarnation fails
//!      | crash(Kill)        detach; the page cache survives, the process's memory does not
//!      | crash(PowerCut)    detach; each file and directory keeps a prefix of its unsynced changes
//!      '-- corruption, wipes, older images, and I/O faults while the node runs
//! ```
//!
//! * [`image`] is the file system with its page cache. `handle` adds crashes and I/O faults.
//! * `sst`, `database`, `log` and `data` are the storage engines. [`corruption`] damages files at rest.
//! * `faults` chooses and injects the faults.
//!
//! Not modelled: reordering of writes within a file, read errors, read latency, and RocksDB's background work
//! other than the timing of flushes.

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
mod faults;
mod handle;
pub mod image;
mod log;
mod sst;
mod unsynced;

use data::DataDatabase;
use handle::{DiskHandle, DiskState};
use image::DiskImage;
use log::LogDatabase;

use crate::host::Crash;
use flotilla_env::Rng;

pub use corruption::FileKind;

/// The writes that block on a stalled disk.
///
/// The simulator has one thread, so only asynchronous calls can block. A replica whose data is stalled
/// applies no entries, as in a RocksDB write stall, but its reads, flushes and checkpoints still return.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stall {
    /// Writes to the node's Raft log.
    Log,
    /// Writes to the data of the node's replica of the group with this gid.
    Data(u64),
    /// Writes to the log and to the data of all replicas.
    Everything,
}

/// The faults that a disk exhibits while its node is running.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DiskFaults {
    /// The rate of writes that fail with an I/O error.
    pub write_errors_permille: u64,
    /// The rate of fsyncs that fail. The affected data is lost at the next power cut.
    pub sync_errors_permille: u64,
    /// Restricts write and fsync errors to this kind of file. `None` means all files.
    pub only_kind: Option<FileKind>,
    /// Whether every write and file creation fails with "no space left".
    pub full: bool,
    /// The total file size at which writes and file creations fail with "no space left". `None` is unlimited.
    pub capacity_bytes: Option<u64>,
    /// The minimum and maximum delay in milliseconds before a log write, and again before its
    /// acknowledgement.
    pub sync_ms: (u64, u64),
    /// The writes that block until this field is cleared.
    pub stall: Option<Stall>,
    /// Whether fsync reports success without doing anything. Used to test that the harness detects lost
    /// writes.
    pub fake_fsync: bool,
}

/// A node's disk. Clones refer to the same disk.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
}

impl SimDisk {
    /// Creates an empty in-memory disk whose faults are drawn from `rng`.
    pub fn new(rng: Rng) -> Self {
        Self { state: Arc::new(Mutex::new(DiskState::new(rng))) }
    }

    /// Returns the disk for a new node incarnation and detaches all earlier ones.
    pub fn open(&self) -> Arc<dyn Disk> {
        let mut state = self.state.lock();
        state.detach();
        Arc::new(DiskHandle { state: self.state.clone(), incarnation: state.incarnation })
    }

    /// Makes every later call of the current incarnation fail, as if the device had been unplugged.
    pub fn detach(&self) {
        self.state.lock().detach();
    }

    /// Detaches the current incarnation after `operations` more modifications, to crash it in the middle of a
    /// multi-step update. Call [`SimDisk::crash`] afterwards.
    pub fn detach_after(&self, operations: u64) {
        self.state.lock().operations_left = Some(operations);
    }

    /// Ends the current incarnation. A power cut may lose or tear its unsynced writes.
    pub fn crash(&self, crash: Crash) {
        let mut state = self.state.lock();
        state.detach();
        let DiskState { image, rng, stats, .. } = &mut *state;
        match crash {
            Crash::Kill => image.collect_garbage(),
            Crash::PowerCut => stats.torn_writes += image.power_cut(rng),
        }
    }

    /// Replaces the active faults.
    pub fn set_faults(&self, faults: DiskFaults) {
        self.state.lock().faults = faults;
    }

    /// Limits the reported free space to what is left of `bytes`, whatever the faults. The disk gets close to
    /// the high watermark but stays above it, so that its size alone refuses no write.
    pub fn set_size(&self, bytes: Option<u64>) {
        self.state.lock().size_bytes = bytes;
    }

    /// Returns the active faults.
    pub fn faults(&self) -> DiskFaults {
        self.state.lock().faults.clone()
    }

    /// Returns a copy of all files, like a snapshot of a virtual machine's disk.
    pub fn image(&self) -> DiskImage {
        self.state.lock().image.clone()
    }

    /// Replaces the disk's contents, for example with an older image or an empty one.
    pub fn set_image(&self, image: DiskImage) {
        let mut state = self.state.lock();
        state.detach();
        state.image = image;
    }

    /// Erases all files.
    pub fn wipe(&self) {
        self.set_image(DiskImage::default());
        self.state.lock().was_corrupted = false;
    }

    /// Flips a bit in a file of `kind` while the node is down. Returns a description, or `None` if there is
    /// no such file.
    pub fn flip_bit(&self, kind: FileKind) -> Option<String> {
        let mut state = self.state.lock();
        let DiskState { image, rng, cached_checkpoint, .. } = &mut *state;
        *cached_checkpoint = None;
        corruption::flip_random_bit(image, kind, rng)
    }

    /// Truncates a file of `kind` while the node is down. Returns a description, or `None` if there is no
    /// such file.
    pub fn truncate(&self, kind: FileKind) -> Option<String> {
        let mut state = self.state.lock();
        let DiskState { image, rng, cached_checkpoint, .. } = &mut *state;
        *cached_checkpoint = None;
        corruption::truncate(image, kind, rng)
    }

    /// Returns whether a file that was corrupted still exists. The node may not have read that block yet.
    pub fn has_corrupt_file(&self) -> bool {
        self.state.lock().image.has_corrupt_file()
    }

    /// Returns the disk's counters and running hash, which become part of the trace.
    pub fn stats(&self) -> DiskStats {
        self.state.lock().stats
    }

    /// Returns the total size of the files of `kind`, counting each hard link.
    pub fn bytes(&self, kind: FileKind) -> u64 {
        let state = self.state.lock();
        let files = state.image.all_files().into_iter().filter(|(path, _)| kind.matches(path));
        files.map(|(_, file)| state.image.bytes(file).len() as u64).sum()
    }

    /// Returns the total size of all files, counting hard links to one file once.
    pub fn used_bytes(&self) -> u64 {
        self.state.lock().used_bytes()
    }

    /// Returns the paths of all files.
    pub fn paths(&self) -> Vec<String> {
        let state = self.state.lock();
        state.image.all_files().into_iter().map(|(path, _)| path.display().to_string()).collect()
    }
}

/// The counters of a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskStats {
    /// Successful fsyncs of files and directories.
    pub syncs: u64,
    /// Calls that failed because of an injected fault.
    pub errors: u64,
    /// The number of times a write found the disk stalled. A waiting write is counted at every poll.
    pub stalls: u64,
    /// The number of times the node measured its free space while the capacity was limited.
    pub limited_measurements: u64,
    /// Writes that a power cut left incomplete.
    pub torn_writes: u64,
    /// A running hash over every modification.
    pub hash: u64,
}

impl Disk for DiskHandle {
    fn open_log(&self, dir: &Path) -> io::Result<Arc<dyn LogEngine>> {
        Ok(Arc::new(LogDatabase::open(self, dir)?))
    }

    fn open_data(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        Ok(Arc::new(DataDatabase::open(self, dir)?))
    }

    fn open_data_read_only(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        Ok(Arc::new(DataDatabase::open_read_only(self, dir)?))
    }

    fn files(&self) -> &dyn FileSystem {
        self
    }

    fn io_delay(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.clone().delay_log_write())
    }
}
