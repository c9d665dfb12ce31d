//! A miniature LSM tree with RocksDB's durability and failure behaviour, shared by the log and data engines.
//!
//! ```text
//!   MANIFEST       the live SSTs, oldest first, and the current WAL; replaced atomically
//!   000007.sst     an SST
//!   000009.wal     write batches, each with a length and a checksum (log engine only)
//! ```
//!
//! * A log write appends one WAL record and fsyncs it. The memtable is flushed after recovery and when the
//!   WAL grows large.
//! * A data write stays in the memtable until an explicit flush, a checkpoint, or a background flush, which
//!   may follow any batch.
//! * Write errors are sticky: after a failed SST or WAL write, every later write fails.
//! * A corrupt block fails every read that overlaps its key range. A corrupt index or manifest fails the
//!   open. WAL recovery stops at the first corrupt record.
//! * A directory without a manifest is treated as a new database, and its other files are removed.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::{Buf, BufMut, Bytes};
use flotilla_raft_store::{FileSystem, OpenMode};
use flotilla_types::{WriteBatch, WriteOp};

use super::handle::DiskHandle;
use super::sst::{self, CorruptRange, SstEntry};

const MANIFEST: &str = "MANIFEST";
const SSTS_MAX: usize = 6;

// The simulated operator looks for "corrupt" in error messages; see `World::supervise`.
fn corruption_error(path: &Path, problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("corruption: {}: {problem}", path.display()))
}

/// The contents of the `MANIFEST` file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Manifest {
    pub ssts: Vec<u64>,
    pub wal: u64,
    pub next_file_number: u64,
}

impl Manifest {
    fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        body.put_u64_le(self.wal);
        body.put_u64_le(self.next_file_number);
        self.ssts.iter().for_each(|sst| body.put_u64_le(*sst));
        [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat()
    }

    fn decode(bytes: Vec<u8>) -> Option<Self> {
        let mut bytes = Bytes::from(bytes);
        let crc = bytes.try_get_u32_le().ok()?;
        if crc32c::crc32c(&bytes) != crc || bytes.len() < 16 || !bytes.len().is_multiple_of(8) {
            return None;
        }
        let wal = bytes.get_u64_le();
        let next_file_number = bytes.get_u64_le();
        let ssts = std::iter::from_fn(|| bytes.try_get_u64_le().ok()).collect();
        Some(Self { ssts, wal, next_file_number })
    }
}

/// A point-in-time view of all key-value pairs, with the key ranges that are unreadable.
#[derive(Clone, Debug, Default)]
pub(super) struct ReadSnapshot {
    pub pairs: Arc<BTreeMap<Bytes, Bytes>>,
    /// The total size of the keys and values.
    bytes: u64,
    pub corrupt_ranges: Arc<Vec<CorruptRange>>,
}

impl ReadSnapshot {
    fn check_range(&self, start: &[u8], end: &[u8]) -> io::Result<()> {
        let overlaps = |(first, last): &&CorruptRange| {
            (end.is_empty() || first.as_ref() < end) && last.as_ref() >= start
        };
        match self.corrupt_ranges.iter().find(overlaps) {
            Some(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "corruption: block checksum mismatch")),
            None => Ok(()),
        }
    }

    pub fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        if !self.corrupt_ranges.is_empty() {
            self.check_range(key, &[key, &[0][..]].concat())?;
        }
        Ok(self.pairs.get(key).cloned())
    }

    pub fn range<'v>(
        &'v self,
        start: &[u8],
        end: &[u8],
    ) -> io::Result<impl Iterator<Item = (&'v Bytes, &'v Bytes)> + use<'v>> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        self.check_range(start, end)?;
        let end = if end.is_empty() { Unbounded } else { Excluded(end.max(start)) };
        Ok(self.pairs.range::<[u8], _>((Included(start), end)))
    }

    fn apply(&mut self, (key, value): SstEntry) {
        let pairs = Arc::make_mut(&mut self.pairs);
        let key_bytes = key.len();
        let (new, old) = match value {
            Some(value) => (key_bytes + value.len(), pairs.insert(key, value)),
            None => (0, pairs.remove(&key)),
        };
        self.bytes += new as u64;
        self.bytes -= old.map_or(0, |old| key_bytes + old.len()) as u64;
    }
}

/// The cached contents of the checkpoint that was just created. A checkpoint is usually opened immediately,
/// and the cache saves decoding its SSTs. The reference is weak so that the database's next write does not
/// have to copy the pairs.
pub struct CachedCheckpoint {
    dir: PathBuf,
    pairs: Weak<BTreeMap<Bytes, Bytes>>,
    bytes: u64,
    corrupt_ranges: Arc<Vec<CorruptRange>>,
}

impl CachedCheckpoint {
    fn new(dir: &Path, ReadSnapshot { pairs, bytes, corrupt_ranges }: &ReadSnapshot) -> Self {
        Self {
            dir: dir.to_owned(),
            pairs: Arc::downgrade(pairs),
            bytes: *bytes,
            corrupt_ranges: corrupt_ranges.clone(),
        }
    }

    fn to_snapshot(&self, dir: &Path) -> Option<ReadSnapshot> {
        let pairs = self.pairs.upgrade().filter(|_| self.dir == dir)?;
        Some(ReadSnapshot { pairs, bytes: self.bytes, corrupt_ranges: self.corrupt_ranges.clone() })
    }
}

/// Whether opening a database may change its directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Access {
    /// The database must exist, and no file changes.
    ReadOnly,
    /// A missing database is created, and orphan files are removed.
    ReadWrite,
}

/// What a flush does with the WAL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wal {
    /// Leaves it as it is.
    Keep,
    /// Switches to a new one.
    Rotate,
}

/// The state common to the log and data engines.
pub(super) struct SimDatabase {
    pub handle: DiskHandle,
    pub dir: PathBuf,
    pub manifest: Manifest,
    pub snapshot: ReadSnapshot,
    /// The keys written since the last flush, with duplicates.
    pub unflushed_keys: Vec<Bytes>,
    pub sticky_error: Option<(io::ErrorKind, String)>,
}

impl SimDatabase {
    /// Opens the database in `dir`.
    pub fn open(handle: &DiskHandle, dir: &Path, access: Access) -> io::Result<Self> {
        let create = access == Access::ReadWrite;
        let path = dir.join(MANIFEST);
        let found = match handle.read(&path) {
            Ok(bytes) => {
                Some(Manifest::decode(bytes).ok_or_else(|| corruption_error(&path, "bad manifest"))?)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound && create => None,
            Err(error) => return Err(error),
        };
        let mut db = Self {
            handle: handle.clone(),
            dir: dir.to_owned(),
            manifest: found.clone().unwrap_or_default(),
            snapshot: ReadSnapshot::default(),
            unflushed_keys: Vec::new(),
            sticky_error: None,
        };
        match found {
            Some(_) => db.load()?,
            None => db.create()?,
        }
        if create {
            db.remove_orphan_files()?;
        }
        Ok(db)
    }

    /// Removes SSTs and WALs that the manifest does not list, which a crash can leave behind.
    fn remove_orphan_files(&self) -> io::Result<()> {
        let live_files = self.manifest.ssts.iter().map(|sst| self.sst_path(*sst));
        let live_files: Vec<_> = live_files.chain([self.wal_path(self.manifest.wal)]).collect();
        for entry in self.handle.list(&self.dir)? {
            let path = self.dir.join(&entry.name);
            let is_db_file = entry.name.ends_with(".sst") || entry.name.ends_with(".wal");
            if is_db_file && !live_files.contains(&path) {
                self.handle.remove_file(&path)?;
            }
        }
        Ok(())
    }

    fn sst_path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number:06}.sst"))
    }

    pub fn wal_path(&self, number: u64) -> PathBuf {
        self.dir.join(format!("{number:06}.wal"))
    }

    fn create(&mut self) -> io::Result<()> {
        if self.handle.is_dir(&self.dir) {
            self.handle.remove_dir_all(&self.dir)?;
        }
        self.handle.create_dir_all(&self.dir)?;
        self.save_manifest(Manifest { next_file_number: 1, ..Manifest::default() })
    }

    fn load(&mut self) -> io::Result<()> {
        let cached = self
            .handle
            .lock_for_read()?
            .cached_checkpoint
            .as_ref()
            .and_then(|checkpoint| checkpoint.to_snapshot(&self.dir));
        if let Some(snapshot) = cached {
            self.snapshot = snapshot;
            return Ok(());
        }
        let mut corrupt_ranges = Vec::new();
        for number in self.manifest.ssts.clone() {
            let path = self.sst_path(number);
            let bytes = self.handle.read(&path).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => corruption_error(&path, "missing SST"),
                _ => error,
            })?;
            let (pairs, bad) =
                sst::decode(&bytes.into()).ok_or_else(|| corruption_error(&path, "bad index"))?;
            pairs.into_iter().for_each(|pair| self.snapshot.apply(pair));
            corrupt_ranges.extend(bad);
        }
        self.snapshot.corrupt_ranges = Arc::new(corrupt_ranges);
        Ok(())
    }

    fn save_manifest(&mut self, manifest: Manifest) -> io::Result<()> {
        let new = self.dir.join("MANIFEST.new");
        let file = self.handle.open(&new, OpenMode::Create)?;
        file.write_all_at(&manifest.encode(), 0)?;
        file.sync()?;
        self.handle.rename(&new, &self.dir.join(MANIFEST))?;
        self.handle.sync_dir(&self.dir)?;
        self.manifest = manifest;
        Ok(())
    }

    fn check_sticky_error(&self) -> io::Result<()> {
        match &self.sticky_error {
            Some((kind, text)) => Err(io::Error::new(*kind, text.clone())),
            None => Ok(()),
        }
    }

    /// Runs `work` unless an earlier call failed. Its error is then returned by every later call.
    pub fn with_sticky_error<T>(&mut self, work: impl FnOnce(&mut Self) -> io::Result<T>) -> io::Result<T> {
        self.check_sticky_error()?;
        let result = work(self);
        if let Err(error) = &result {
            self.sticky_error = Some((error.kind(), error.to_string()));
        }
        result
    }

    pub fn apply(&mut self, batch: WriteBatch) {
        for op in batch.ops {
            match op {
                WriteOp::Put { key, value } => self.apply_entry((key, Some(value))),
                WriteOp::Delete { key } => self.apply_entry((key, None)),
                WriteOp::DeleteRange { start, end } => {
                    let deleted = self.snapshot.pairs.range(start.clone()..end.max(start));
                    let deleted: Vec<SstEntry> = deleted.map(|(key, _)| (key.clone(), None)).collect();
                    deleted.into_iter().for_each(|pair| self.apply_entry(pair));
                }
            }
        }
    }

    fn apply_entry(&mut self, pair: SstEntry) {
        self.unflushed_keys.push(pair.0.clone());
        self.snapshot.apply(pair);
    }

    /// Flushes the memtable to a new SST.
    pub fn flush(&mut self, wal: Wal) -> io::Result<()> {
        let mut manifest = self.manifest.clone();
        let old = manifest.clone();
        if !self.unflushed_keys.is_empty() {
            let sst = match manifest.ssts.len() >= SSTS_MAX {
                true => {
                    // Full compaction into one SST. It reads every block, so it fails if any is corrupt.
                    self.snapshot.check_range(&[], &[])?;
                    manifest.ssts.clear();
                    sst::encode(self.snapshot.pairs.iter().map(|(key, value)| (key, Some(value))))
                }
                false => {
                    self.unflushed_keys.sort_unstable();
                    self.unflushed_keys.dedup();
                    sst::encode(self.unflushed_keys.iter().map(|key| (key, self.snapshot.pairs.get(key))))
                }
            };
            let number = manifest.next_file_number;
            self.handle.write_new(&self.sst_path(number), &sst)?;
            manifest.ssts.push(number);
            manifest.next_file_number += 1;
        }
        if wal == Wal::Rotate {
            self.handle.write_new(&self.wal_path(manifest.next_file_number), &[])?;
            manifest.wal = manifest.next_file_number;
            manifest.next_file_number += 1;
        }
        if manifest == old {
            return Ok(());
        }
        self.handle.sync_dir(&self.dir)?;
        self.save_manifest(manifest)?;
        self.unflushed_keys.clear();
        self.remove_obsolete(&old)
    }

    fn remove_obsolete(&self, old: &Manifest) -> io::Result<()> {
        let obsolete = old.ssts.iter().filter(|sst| !self.manifest.ssts.contains(sst));
        let ssts = obsolete.map(|sst| self.sst_path(*sst));
        let wal = (old.wal != self.manifest.wal).then(|| self.wal_path(old.wal));
        for path in ssts.chain(wal).filter(|path| self.handle.is_file(path)) {
            self.handle.remove_file(&path)?;
        }
        Ok(())
    }

    /// Creates a checkpoint in `dir` by hard-linking the current SSTs.
    pub fn create_checkpoint(&self, dir: &Path) -> io::Result<()> {
        let tmp_dir = dir.with_extension("tmp");
        self.handle.create_dir(&tmp_dir)?;
        for sst in &self.manifest.ssts {
            let name = format!("{sst:06}.sst");
            self.handle.hard_link(&self.dir.join(&name), &tmp_dir.join(&name))?;
        }
        self.handle.write_new(&tmp_dir.join(MANIFEST), &self.manifest.encode())?;
        self.handle.rename(&tmp_dir, dir)?;
        self.handle.sync_dir(dir)?;
        // The read snapshot equals the checkpoint only if everything has been flushed.
        if self.unflushed_keys.is_empty()
            && let Ok(mut state) = self.handle.lock_for_read()
        {
            state.cached_checkpoint = Some(CachedCheckpoint::new(dir, &self.snapshot));
        }
        Ok(())
    }

    pub fn bytes(&self) -> u64 {
        self.snapshot.bytes
    }
}
