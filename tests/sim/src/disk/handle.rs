//! The file system as one node incarnation sees it. Every call fails once the incarnation is detached. Calls
//! that modify the disk are also subject to injected faults and update the disk's running hash.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_raft_store::{DirEntry, File, FileLock, FileSystem, FileSystemSpace, OpenMode, ReplicaId};
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};

use super::database::CachedCheckpoint;
use super::image::{DiskImage, Entry, Inode};
use super::{DiskFaults, DiskStats, Stall};
use flotilla_env::Rng;
use flotilla_env::rng::mix;

/// How often a stalled write checks whether the stall has ended.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The size that a disk reports, whatever it holds. It scales a node's automatic ballast and watermarks down
/// to 64, 128 and 192 KiB.
const REPORTED_TOTAL_BYTES: u64 = 512 * 1024;
/// The free space of a disk without a capacity limit.
const UNLIMITED_FREE_BYTES: u64 = 1 << 40;
/// The least free space that a disk reports because of its size, just above the high watermark.
const SIZED_FREE_BYTES_MIN: u64 = 193 * 1024;

/// Unreachable inodes are freed after this many directory removals.
const GC_AFTER_REMOVALS: u64 = 64;
/// Unreachable inodes are also freed once removed files add up to this size. A log with large entries
/// rewrites all of them in every compaction, which would otherwise exhaust memory.
const GC_AFTER_REMOVED_BYTES: usize = 16 * 1024 * 1024;

/// A disk's state, shared by all its incarnations.
pub struct DiskState {
    pub image: DiskImage,
    pub rng: Rng,
    pub faults: DiskFaults,
    /// See `SimDisk::set_baseline_faults`.
    pub baseline_faults: DiskFaults,
    /// See `SimDisk::was_corrupted`.
    pub was_corrupted: bool,
    /// See `SimDisk::set_size`.
    pub size_bytes: Option<u64>,
    pub incarnation: u64,
    /// The number of modifications that still succeed (see `SimDisk::detach_after`), or `None` for no limit.
    pub operations_left: Option<u64>,
    pub stats: DiskStats,
    /// The cached contents of a checkpoint, if the most recent modification completed one.
    pub cached_checkpoint: Option<CachedCheckpoint>,
    removals: u64,
    removed_bytes: usize,
    locks: BTreeMap<PathBuf, Weak<()>>,
}

impl DiskState {
    pub fn new(rng: Rng) -> Self {
        Self {
            image: DiskImage::default(),
            rng,
            faults: DiskFaults::default(),
            baseline_faults: DiskFaults::default(),
            was_corrupted: false,
            size_bytes: None,
            incarnation: 0,
            operations_left: None,
            stats: DiskStats::default(),
            cached_checkpoint: None,
            removals: 0,
            removed_bytes: 0,
            locks: BTreeMap::new(),
        }
    }

    /// Detaches the current incarnation, so that all its later calls fail.
    pub fn detach(&mut self) {
        self.incarnation += 1;
        self.operations_left = None;
        self.cached_checkpoint = None;
        self.locks.clear();
    }

    fn update_hash(&mut self, operation: &str, number: u64) {
        let operation_hash = u64::from(crc32c::crc32c(operation.as_bytes()));
        self.stats.hash = mix(self.stats.hash ^ operation_hash ^ number.rotate_left(32));
    }

    fn maybe_fail(&mut self, permille: u64, operation: &str, path: &Path) -> io::Result<()> {
        let is_targeted = self.faults.only_kind.is_none_or(|target| target.matches(path));
        match is_targeted && self.rng.permille(permille) {
            true => {
                self.stats.errors += 1;
                Err(io::Error::other(format!("{operation}: input/output error (injected)")))
            }
            false => Ok(()),
        }
    }

    pub fn maybe_fail_sync(&mut self, operation: &str, path: &Path) -> io::Result<()> {
        let permille = self.faults.sync_errors_permille;
        self.maybe_fail(permille, operation, path)
    }

    /// Returns the total size of all files, counting hard links to one file once.
    pub fn used_bytes(&self) -> u64 {
        self.bytes_under(Path::new("/"))
    }

    fn bytes_under(&self, dir: &Path) -> u64 {
        let files = self.image.all_files().into_iter().filter(|(path, _)| path.starts_with(dir));
        let files: BTreeSet<Inode> = files.map(|(_, file)| file).collect();
        files.into_iter().map(|file| self.image.bytes(file).len() as u64).sum()
    }

    fn free_bytes(&self) -> u64 {
        match self.faults.capacity_bytes {
            _ if self.faults.full => 0,
            Some(capacity) => capacity.saturating_sub(self.used_bytes()),
            None => UNLIMITED_FREE_BYTES,
        }
    }

    /// A write that starts with some free space succeeds, even if it exceeds the capacity.
    pub fn maybe_fail_write(&mut self, operation: &str, path: &Path) -> io::Result<()> {
        if self.free_bytes() == 0 {
            self.stats.errors += 1;
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!("{operation}: no space left (injected)"),
            ));
        }
        let permille = self.faults.write_errors_permille;
        self.maybe_fail(permille, operation, path)
    }
}

/// A node incarnation's handle to its disk.
#[derive(Clone)]
pub struct DiskHandle {
    pub(super) state: Arc<Mutex<DiskState>>,
    pub(super) incarnation: u64,
}

fn detached_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::BrokenPipe,
        "the disk is detached because this node incarnation has crashed",
    )
}

impl DiskHandle {
    /// Locks the disk state, or fails if this incarnation is detached.
    pub(super) fn lock_for_read(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let state = self.state.lock();
        if state.incarnation == self.incarnation && state.operations_left != Some(0) {
            return Ok(state);
        }
        Err(detached_error())
    }

    /// Locks the disk state for a modification. Each call is a possible crash point (see
    /// `SimDisk::detach_after`), and mixes `operation` and `number` into the running hash.
    pub(super) fn lock_for_write(
        &self,
        operation: &str,
        number: u64,
    ) -> io::Result<MutexGuard<'_, DiskState>> {
        let mut state = self.lock_for_read()?;
        state.operations_left = state.operations_left.map(|left| left - 1);
        state.cached_checkpoint = None;
        state.update_hash(operation, number);
        Ok(state)
    }

    /// Waits for the simulated latency of a log write, and for any stall to end.
    pub async fn delay_log_write(self) {
        loop {
            let (wait, stalled) = self.next_delay();
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
            if !stalled {
                return;
            }
            tokio::time::sleep(STALL_POLL_INTERVAL).await;
        }
    }

    /// Returns the latency of the next log write, and whether the disk is stalled.
    fn next_delay(&self) -> (Duration, bool) {
        match self.lock_for_read() {
            Ok(mut state) => {
                let is_stalled = matches!(state.faults.stall, Some(Stall::Log | Stall::Everything));
                state.stats.stalls += u64::from(is_stalled);
                let (low, high) = state.faults.sync_ms;
                (state.rng.millis(low, high.max(low)), is_stalled)
            }
            // A detached incarnation gets its error from the write itself.
            Err(_) => (Duration::ZERO, false),
        }
    }

    /// If the data database in `dir` is stalled, returns a future that waits for the stall to end.
    pub fn data_stall(&self, dir: &Path) -> Option<BoxFuture<'static, ()>> {
        if !self.is_data_stalled(dir) {
            return None;
        }
        let handle = self.clone();
        let dir = dir.to_owned();
        Some(Box::pin(async move {
            while handle.is_data_stalled(&dir) {
                tokio::time::sleep(STALL_POLL_INTERVAL).await;
            }
        }))
    }

    fn is_data_stalled(&self, dir: &Path) -> bool {
        let Ok(mut state) = self.lock_for_read() else { return false };
        let is_stalled = match state.faults.stall {
            None | Some(Stall::Log) => false,
            Some(Stall::Everything) => true,
            Some(Stall::Data(gid)) => {
                let replica = dir.iter().find_map(|name| name.to_str()?.parse::<ReplicaId>().ok());
                replica.is_some_and(|replica| replica.gid.get() == gid)
            }
        };
        state.stats.stalls += u64::from(is_stalled);
        is_stalled
    }

    /// Returns `true` with probability `1 / odds`.
    pub fn one_in(&self, odds: u64) -> bool {
        self.state.lock().rng.below(odds) == 0
    }

    /// Creates a new file containing `bytes` and fsyncs it. Does not fsync the directory.
    pub fn write_new(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let file = self.open(path, OpenMode::CreateNew)?;
        file.write_all_at(bytes, 0)?;
        file.sync()
    }
}

impl FileSystem for DiskHandle {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let inode = match mode {
            OpenMode::Read | OpenMode::Update => self.lock_for_read()?.image.find_file(path)?,
            OpenMode::Create | OpenMode::CreateNew | OpenMode::CreatePrivate => {
                let mut state = self.lock_for_write("create", 0)?;
                state.maybe_fail_write("create", path)?;
                match state.image.find_file(path) {
                    Ok(inode) if mode != OpenMode::CreateNew => {
                        state.image.set_len(inode, 0)?;
                        inode
                    }
                    _ => state.image.create_file(path)?,
                }
            }
        };
        let disk = self.clone();
        let path = path.to_owned();
        Ok(Box::new(FileHandle { disk, path, inode, writable: mode != OpenMode::Read }))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let state = self.lock_for_read()?;
        let inode = state.image.find_file(path)?;
        Ok(state.image.bytes(inode).to_vec())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let state = self.lock_for_read()?;
        let names = state.image.dir_entries(state.image.find_dir(dir)?).into_iter();
        let entries = names.map(|(name, entry)| match entry {
            Entry::File(file) => {
                DirEntry { name, is_dir: false, bytes: state.image.bytes(file).len() as u64 }
            }
            Entry::Dir(_) => DirEntry { name, is_dir: true, bytes: 0 },
        });
        Ok(entries.collect())
    }

    fn is_file(&self, path: &Path) -> bool {
        self.lock_for_read().is_ok_and(|state| state.image.find_file(path).is_ok())
    }

    fn is_dir(&self, path: &Path) -> bool {
        self.lock_for_read().is_ok_and(|state| state.image.find_dir(path).is_ok())
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock_for_write("create_dir", 0)?;
        state.maybe_fail_write("create a directory", path)?;
        state.image.create_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock_for_write("create_dir", 0)?;
        if state.image.find_dir(path).is_ok() {
            return Ok(());
        }
        state.maybe_fail_write("create a directory", path)?;
        state.image.create_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.lock_for_write("rename", 0)?.image.rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock_for_write("remove_file", 0)?;
        let file = state.image.find_file(path)?;
        state.removed_bytes += state.image.bytes(file).len();
        state.image.remove_file(path)?;
        if state.removed_bytes > GC_AFTER_REMOVED_BYTES {
            state.removed_bytes = 0;
            state.image.collect_garbage();
        }
        Ok(())
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock_for_write("remove_dir", 0)?;
        state.image.remove_dir_all(path)?;
        state.removals += 1;
        if state.removals.is_multiple_of(GC_AFTER_REMOVALS) {
            state.image.collect_garbage();
        }
        Ok(())
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.lock_for_write("link", 0)?;
        state.maybe_fail_write("link", to)?;
        state.image.link(from, to)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let bytes = self.read(from)?;
        self.open(to, OpenMode::Create)?.write_all_at(&bytes, 0)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.lock_for_write("sync_dir", 0)?;
        let inode = state.image.find_dir(dir)?;
        state.maybe_fail_sync("sync a directory", dir)?;
        if !state.faults.fake_fsync {
            state.image.sync_dir(inode);
        }
        state.stats.syncs += 1;
        Ok(())
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        if !self.is_file(path) {
            drop(self.open(path, OpenMode::Create)?);
        }
        let mut state = self.lock_for_read()?;
        if state.locks.get(path).is_some_and(|held| held.strong_count() > 0) {
            return Ok(None);
        }
        let held = Arc::new(());
        state.locks.insert(path.to_owned(), Arc::downgrade(&held));
        Ok(Some(Box::new(held)))
    }

    fn space(&self, _: &Path) -> io::Result<FileSystemSpace> {
        let mut state = self.lock_for_read()?;
        state.stats.limited_measurements += u64::from(state.faults.capacity_bytes.is_some());
        let unused = |size: u64| size.saturating_sub(state.used_bytes()).max(SIZED_FREE_BYTES_MIN);
        let free_bytes = state.free_bytes().min(state.size_bytes.map_or(u64::MAX, unused));
        Ok(FileSystemSpace { total_bytes: REPORTED_TOTAL_BYTES, free_bytes, ..FileSystemSpace::default() })
    }

    fn tree_bytes(&self, dir: &Path) -> u64 {
        self.lock_for_read().map_or(0, |state| state.bytes_under(dir))
    }
}

/// An open file.
struct FileHandle {
    disk: DiskHandle,
    path: PathBuf,
    inode: Inode,
    writable: bool,
}

impl FileHandle {
    fn lock_for_write(&self, operation: &str, number: u64) -> io::Result<MutexGuard<'_, DiskState>> {
        if !self.writable {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the file is open read-only"));
        }
        let mut state = self.disk.lock_for_write(operation, number)?;
        state.maybe_fail_write("write", &self.path)?;
        Ok(state)
    }
}

impl File for FileHandle {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let state = self.disk.lock_for_read()?;
        let bytes = state.image.bytes(self.inode);
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(bytes.len());
        let short = || io::Error::new(io::ErrorKind::UnexpectedEof, "read past the end of the file");
        buffer.copy_from_slice(bytes[start..].get(..buffer.len()).ok_or_else(short)?);
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.lock_for_write("write", u64::from(crc32c::crc32c(bytes)) ^ offset)?;
        state.image.write(self.inode, offset, bytes)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.disk.lock_for_read()?;
        // A file can shrink on a disk that has reached its capacity.
        if state.faults.capacity_bytes.is_some() && bytes < state.image.bytes(self.inode).len() as u64 {
            return state.image.set_len(self.inode, bytes);
        }
        drop(state);
        self.lock_for_write("set_len", bytes)?.image.set_len(self.inode, bytes)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.disk.lock_for_read()?.image.bytes(self.inode).len() as u64)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.lock_for_write("sync", 0)?;
        if let Err(error) = state.maybe_fail_sync("sync", &self.path) {
            state.image.drop_unsynced(self.inode);
            return Err(error);
        }
        if !state.faults.fake_fsync {
            state.image.sync_file(self.inode);
        }
        state.stats.syncs += 1;
        Ok(())
    }
}
