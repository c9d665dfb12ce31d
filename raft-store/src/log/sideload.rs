//! Sideloading, as in CockroachDB: a log entry's SST is stored as a separate file beside the log database.
//!
//! The data database ingests the same file through a hard link, so bulk data is written once. A file is
//! complete and fsynced before its entry is written, and is deleted after its entry. Opening the log deletes
//! files that a crash left without an entry.
//!
//! All groups of a node wait for the one log writer. The task that builds or receives an SST may therefore
//! write it first under a temporary name ([`SideloadDir::stage`]), so that the writer only renames it.
//!
//! The commands of a large entry are stored and staged in the same way, as if they were its SST. Writing them
//! to the log database would copy them four times, and for that long no group of the node could acknowledge
//! an entry or a heartbeat.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use flotilla_types::limits::COMMAND_BYTES_MAX;
use flotilla_types::{WriteBatch, WriteOp};
use parking_lot::Mutex;

use super::keys::SST;

/// The subdirectory of the log database that holds the SSTs.
const DIR_NAME: &str = "tables";
/// The name under which the log writer writes an SST before renaming it.
const TEMP_FILE_NAME: &str = "unfinished";
const STAGED_PREFIX: &str = "staged-";
/// Larger SSTs are not staged. They occur only when there is no client traffic to delay, and then it is
/// faster for the leader and its followers to write them in parallel, each in its log writer.
const STAGED_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The size from which an entry's commands are sideloaded. Release 0.1.0 could not read them, and no entry of
/// its cluster version is as large.
pub(crate) const LARGE_BATCH_BYTES_MIN: usize = COMMAND_BYTES_MAX + 1024 * 1024;
/// The size of one direct write. The log's fsyncs get their turn between two of them.
const WRITE_BYTES_MAX: usize = 4 * 1024 * 1024;
const SUFFIX: &str = ".sst";
/// Direct I/O requires the length and the buffer address to be multiples of the sector size. Few disks have
/// sectors larger than this.
const SECTOR_BYTES: usize = 4096;

/// Whether writes to the Raft log and its SSTs are fsynced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fsync {
    /// A write is durable when it returns.
    Always,
    /// A power loss can lose acknowledged writes.
    Never,
}

/// A handle to the directory of a node's sideloaded SSTs. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct SideloadDir {
    /// Empty until the log is opened.
    dir: Arc<Mutex<PathBuf>>,
    /// The number of data databases that are bulk loading.
    bulk_loaders: Arc<AtomicUsize>,
    staging: Arc<StagedFiles>,
}

/// SST files that were written before their entries were appended.
#[derive(Default)]
struct StagedFiles {
    fsync: AtomicBool,
    next_id: AtomicU64,
    /// The staged files, keyed by the address and length of the SST's buffer. The key is unique for as long
    /// as the buffer is alive.
    files: Mutex<BTreeMap<(usize, usize), PathBuf>>,
}

impl StagedFiles {
    fn take(&self, sst: &[u8]) -> Option<PathBuf> {
        self.files.lock().remove(&(sst.as_ptr().addr(), sst.len()))
    }
}

/// The buffer of a staged SST. Dropping it deletes the staged file, unless the log writer has taken the file.
struct StagedSst(Bytes, Arc<StagedFiles>);

impl AsRef<[u8]> for StagedSst {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for StagedSst {
    fn drop(&mut self) {
        // If the removal fails, the next start deletes the file.
        let _ = self.1.take(&self.0).map(fs::remove_file);
    }
}

impl SideloadDir {
    /// Writes an SST that is about to be appended to a temporary file, and returns the same bytes. The caller
    /// must append the returned buffer, whose address identifies the file.
    ///
    /// Staging is best effort. If it is skipped or fails, the log writer writes the file and reports any
    /// error.
    pub fn stage(&self, sst: Bytes) -> Bytes {
        let dir = self.dir.lock().clone();
        let is_bulk = sst.len() > STAGED_BYTES_MAX || self.bulk_loaders.load(Ordering::Relaxed) > 0;
        if (is_bulk && sst.len() < LARGE_BATCH_BYTES_MIN) || dir == Path::new("") {
            return sst;
        }
        let staging = &self.staging;
        let path = dir.join(format!("{STAGED_PREFIX}{}", staging.next_id.fetch_add(1, Ordering::Relaxed)));
        let fsync = staging.fsync.load(Ordering::Relaxed);
        if let Err(error) = File::create_new(&path).and_then(|_| write_file(&path, &sst, fsync)) {
            tracing::warn!(
                %error,
                "cannot stage a sideloaded SST; the Raft log writer will write it instead"
            );
            let _ = fs::remove_file(&path);
            return sst;
        }
        let replaced = staging.files.lock().insert((sst.as_ptr().addr(), sst.len()), path);
        let _ = replaced.map(fs::remove_file);
        Bytes::from_owner(StagedSst(sst, staging.clone()))
    }

    /// Hard-links the SST stored under `key` to `to`. Returns `false` if that fails, for example because the
    /// file is not written yet.
    pub fn hard_link(&self, key: &[u8], to: &Path) -> bool {
        fs::hard_link(self.dir.lock().join(file_name(key)), to).is_ok()
    }

    /// Records that a data database has started or finished bulk loading. Staging is off while any database
    /// is bulk loading.
    pub fn set_bulk_loading(&self, loading: bool) {
        match loading {
            true => self.bulk_loaders.fetch_add(1, Ordering::Relaxed),
            false => self.bulk_loaders.fetch_sub(1, Ordering::Relaxed),
        };
    }
}

/// The file-backed store for log keys that start with [`SST`]. Only the log writer modifies it.
pub(crate) struct SideloadedSsts {
    dir: PathBuf,
    fsync: bool,
    sideload_dir: SideloadDir,
    /// The keys of the stored SSTs.
    keys: Mutex<BTreeSet<Bytes>>,
}

impl SideloadedSsts {
    /// Opens the SST directory in `log_dir`. Deletes temporary files, and SSTs for whose key `has_entry`
    /// returns `false`.
    pub fn open(
        log_dir: &Path,
        fsync: Fsync,
        sideload_dir: &SideloadDir,
        has_entry: impl Fn(&[u8]) -> io::Result<bool>,
    ) -> io::Result<Self> {
        let dir = log_dir.join(DIR_NAME);
        fs::create_dir_all(&dir)?;
        let mut keys = BTreeSet::new();
        for file in fs::read_dir(&dir)? {
            let file = file?;
            let name = file.file_name().to_string_lossy().into_owned();
            match key_from_file_name(&name) {
                None if name != TEMP_FILE_NAME && !name.starts_with(STAGED_PREFIX) => {}
                Some(key) if has_entry(&key)? => {
                    keys.insert(key);
                }
                _ => fs::remove_file(file.path())?,
            }
        }
        let fsync = fsync == Fsync::Always;
        sideload_dir.staging.fsync.store(fsync, Ordering::Relaxed);
        sideload_dir.dir.lock().clone_from(&dir);
        Ok(Self { dir, fsync, sideload_dir: sideload_dir.clone(), keys: Mutex::new(keys) })
    }

    /// Reads the SST stored under `key`, if any.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        match fs::read(self.dir.join(file_name(key))) {
            Ok(sst) => Ok(Some(sst.into())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes the SST operations from `batch` and durably writes the new SSTs.
    ///
    /// Returns the keys of the SSTs that the batch deletes. The caller must pass them to [`Self::remove`]
    /// after the rest of the batch is durable, so that no entry ever lacks its SST.
    pub fn write_from_batch(&self, batch: &mut WriteBatch) -> io::Result<BTreeSet<Bytes>> {
        let mut added = BTreeMap::new();
        let mut obsolete = BTreeSet::new();
        let is_sst_op = |op: &WriteOp| match op {
            WriteOp::Put { key, .. } | WriteOp::Delete { key } => is_sst_key(key),
            WriteOp::DeleteRange { start, .. } => is_sst_key(start),
        };
        // Fast path: most batches have no SST operations.
        if !batch.ops.iter().any(is_sst_op) {
            return Ok(obsolete);
        }
        let (sst_ops, rest) = std::mem::take(&mut batch.ops).into_iter().partition::<Vec<_>, _>(is_sst_op);
        batch.ops = rest;
        for op in sst_ops {
            match op {
                WriteOp::Put { key, value } => {
                    obsolete.remove(&key);
                    added.insert(key, value);
                }
                WriteOp::Delete { key } => {
                    added.remove(&key);
                    obsolete.insert(key);
                }
                WriteOp::DeleteRange { start, end } => {
                    added.retain(|key, _| *key < start || *key >= end);
                    obsolete.extend(self.keys.lock().range(start..end).cloned());
                }
            }
        }
        for (key, sst) in &added {
            self.write(key, sst)?;
        }
        if !added.is_empty() && self.fsync {
            File::open(&self.dir)?.sync_all()?;
        }
        Ok(obsolete)
    }

    /// Puts the SST in place by rename. A file under its final name is therefore complete and never modified,
    /// which matters because a data database may hold a hard link to it.
    fn write(&self, key: &Bytes, sst: &[u8]) -> io::Result<()> {
        let name = self.dir.join(file_name(key));
        // A batch is written again after a full disk, which has no space for a second copy.
        let is_known = self.keys.lock().contains(key);
        if is_known && fs::read(&name).is_ok_and(|stored| stored == sst) {
            return Ok(());
        }
        // If the removal fails too, the next start deletes the staged file.
        let rename = |staged| fs::rename(&staged, &name).inspect_err(|_| drop(fs::remove_file(&staged)));
        if self.sideload_dir.staging.take(sst).is_none_or(|staged: PathBuf| rename(staged).is_err()) {
            fs::rename(self.write_temp_file(sst)?, name)?;
        }
        self.keys.lock().insert(key.clone());
        Ok(())
    }

    fn write_temp_file(&self, sst: &[u8]) -> io::Result<PathBuf> {
        let temp_path = self.dir.join(TEMP_FILE_NAME);
        write_file(&temp_path, sst, self.fsync).inspect_err(|_| drop(fs::remove_file(&temp_path)))?;
        Ok(temp_path)
    }

    /// Deletes SSTs whose entries are gone. Files that cannot be deleted now are deleted at the next start.
    pub fn remove(&self, keys: BTreeSet<Bytes>) {
        for key in keys {
            self.keys.lock().remove(&key);
            if let Err(error) = fs::remove_file(self.dir.join(file_name(&key)))
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(
                    %error,
                    "cannot delete an obsolete sideloaded SST; it will be deleted at the next start"
                );
            }
        }
    }
}

fn write_file(path: &Path, bytes: &[u8], fsync: bool) -> io::Result<()> {
    let file = match write_direct(path, bytes) {
        Ok(file) => file,
        // Not every file system supports direct I/O. Any other failure recurs below and is reported.
        Err(_) => {
            let mut file = File::create(path)?;
            file.write_all(bytes)?;
            file
        }
    };
    if fsync { file.sync_all() } else { Ok(()) }
}

/// Writes a file with direct I/O, which costs less CPU than filling the page cache. Does not fsync it.
fn write_direct(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let mut file = File::create(path)?;
    flotilla_resources::platform::enable_direct_io(&file)?;
    let mut buffer: Vec<u8> = Vec::with_capacity(bytes.len().min(WRITE_BYTES_MAX) + 2 * SECTOR_BYTES);
    let begin = buffer.as_ptr().addr().wrapping_neg() % SECTOR_BYTES;
    for chunk in bytes.chunks(WRITE_BYTES_MAX) {
        buffer.resize(begin, 0);
        buffer.extend_from_slice(chunk);
        buffer.resize(begin + chunk.len().next_multiple_of(SECTOR_BYTES), 0);
        file.write_all(&buffer[begin..])?;
    }
    file.set_len(bytes.len() as u64)?;
    Ok(file)
}

/// Returns whether `key` is the key of a sideloaded SST.
pub(crate) fn is_sst_key(key: &[u8]) -> bool {
    key.first() == Some(&SST)
}

fn file_name(key: &[u8]) -> String {
    hex::encode(key) + SUFFIX
}

fn key_from_file_name(name: &str) -> Option<Bytes> {
    hex::decode(name.strip_suffix(SUFFIX)?).ok().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(last: u8) -> Bytes {
        Bytes::from(vec![SST, 0xab, last])
    }

    fn put(batch: &mut WriteBatch, last: u8, sst: &'static [u8]) {
        batch.put(key(last), sst);
    }

    fn write(ssts: &SideloadedSsts, change: impl FnOnce(&mut WriteBatch)) {
        let mut batch = WriteBatch::default();
        change(&mut batch);
        batch.put("other", "value");
        let obsolete = ssts.write_from_batch(&mut batch).expect("the write succeeds");
        assert_eq!(batch.ops.len(), 1, "only the non-SST operation remains in the batch");
        ssts.remove(obsolete);
    }

    #[test]
    fn staged_sst_is_written_once_and_cleaned_up() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().expect("temporary directory");
        let sideload_dir = SideloadDir::default();
        let open =
            || SideloadedSsts::open(dir.path(), Fsync::Always, &sideload_dir, |_| Ok(false)).expect("opens");
        let files = || {
            let files = fs::read_dir(dir.path().join(DIR_NAME)).expect("list").flatten();
            files.map(|file| file.metadata().expect("a file").ino()).collect::<Vec<_>>()
        };
        let ssts = open();
        drop(sideload_dir.stage(Bytes::from(vec![1; 100])));
        assert!(files().is_empty(), "a staged SST that is never appended is deleted");
        let sst = sideload_dir.stage(Bytes::from(vec![2; 100]));
        let staged = files();
        write(&ssts, |batch| batch.put(key(1), sst.clone()));
        assert_eq!((files(), staged.len()), (staged, 1), "the staged file is renamed, not rewritten");
        let placed = files();
        write(&ssts, |batch| batch.put(key(1), sst.clone()));
        assert_eq!(files(), placed, "a batch that is repeated needs no space");
        // An SST that is appended a second time, or a slice of one, has no staged file. The log writer writes
        // it.
        let other = sideload_dir.stage(Bytes::from(vec![3; 100]));
        write(&ssts, |batch| {
            batch.put(key(2), sst.clone());
            batch.put(key(3), other.slice(..50));
        });
        drop(sst);
        let read_all =
            [1, 2, 3].map(|last| ssts.get(&key(last)).expect("reads").expect("the SST exists").to_vec());
        assert_eq!(read_all, [vec![2; 100], vec![2; 100], vec![3; 50]]);
        // Reopening, as after a crash, deletes staged files. The log writer then writes the SST itself.
        let ssts = open();
        assert!(files().is_empty());
        write(&ssts, |batch| batch.put(key(4), other.clone()));
        assert_eq!(ssts.get(&key(4)).expect("reads"), Some(other));
    }

    #[test]
    fn failed_staging_falls_back_to_log_writer() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let sideload_dir = SideloadDir::default();
        let ssts =
            SideloadedSsts::open(dir.path(), Fsync::Always, &sideload_dir, |_| Ok(false)).expect("opens");
        fs::remove_dir(dir.path().join(DIR_NAME)).expect("remove the empty directory");
        let sst = sideload_dir.stage(Bytes::from(vec![1; 100]));
        let mut batch = WriteBatch::default();
        batch.put(key(1), sst.clone());
        ssts.write_from_batch(&mut batch).expect_err("the entry must not be acknowledged");
        fs::create_dir(dir.path().join(DIR_NAME)).expect("the write succeeds");
        write(&ssts, |batch| batch.put(key(1), sst));
        assert_eq!(ssts.get(&key(1)).expect("reads"), Some(vec![1; 100].into()));
    }

    #[test]
    fn direct_io_round_trips_unaligned_sizes() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let sideload_dir = SideloadDir::default();
        let ssts =
            SideloadedSsts::open(dir.path(), Fsync::Always, &sideload_dir, |_| Ok(false)).expect("opens");
        for length in [1, SECTOR_BYTES - 1, SECTOR_BYTES, 3 * SECTOR_BYTES + 1, WRITE_BYTES_MAX + 1] {
            let sst: Bytes = (1..=250).cycle().take(length).collect();
            let staged = sideload_dir.stage(sst.clone());
            sideload_dir.set_bulk_loading(true);
            write(&ssts, |batch| batch.put(key(2), staged));
            write(&ssts, |batch| batch.put(key(1), sst.clone()));
            sideload_dir.set_bulk_loading(false);
            let found = [1, 2].map(|last| ssts.get(&key(last)).expect("reads"));
            assert!(found.iter().all(|found| found.as_ref() == Some(&sst)), "{length} bytes");
        }
    }

    #[test]
    fn sst_files_follow_batch_order() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let sideload_dir = SideloadDir::default();
        let open = |known: &[u8]| {
            SideloadedSsts::open(dir.path(), Fsync::Always, &sideload_dir, |key| Ok(known.contains(&key[2])))
                .expect("opens")
        };
        let ssts = open(&[]);
        write(&ssts, |batch| {
            (1..=4).for_each(|last| put(batch, last, b"first"));
            batch.delete_range(key(2), key(4));
            put(batch, 3, b"again");
        });
        let read_all = |ssts: &SideloadedSsts| {
            (1..=4).map(|last| ssts.get(&key(last)).expect("reads")).collect::<Vec<_>>()
        };
        let first = Some(Bytes::from("first"));
        let second = Some(Bytes::from("again"));
        assert_eq!(read_all(&ssts), [first.clone(), None, second.clone(), first.clone()]);
        assert_eq!(ssts.keys.lock().len(), 3);
        let linked = dir.path().join("linked");
        assert!(sideload_dir.hard_link(&key(3), &linked) && !sideload_dir.hard_link(&key(2), &linked));
        // Truncated, and appended again in the same batch.
        write(&ssts, |batch| {
            batch.delete_range(key(0), key(9));
            put(batch, 3, b"third");
        });
        assert_eq!(read_all(&ssts), [None, None, Some(Bytes::from("third")), None]);
        assert_eq!(
            fs::read(&linked).expect("the hard link remains"),
            b"again",
            "a linked file is never modified"
        );
        drop(ssts);
        assert_eq!(
            fs::read_dir(dir.path().join(DIR_NAME)).expect("list").count(),
            1,
            "the other SSTs are deleted"
        );
        fs::write(dir.path().join(DIR_NAME).join(TEMP_FILE_NAME), "half").expect("write");
        let ssts = open(&[3]);
        assert_eq!((read_all(&ssts)[2].is_some(), ssts.keys.lock().len()), (true, 1));
        assert!(read_all(&open(&[])).iter().all(Option::is_none));
        assert_eq!(fs::read_dir(dir.path().join(DIR_NAME)).expect("list").count(), 0);
    }
}
