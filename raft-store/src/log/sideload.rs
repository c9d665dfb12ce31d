//! Sideloading: the SST of a log entry is a file of its own beside the log database.
//!
//! The data database ingests the same file through a hard link, so bulk data is written once. A file is
//! complete and fsynced before its entry is written, and is deleted after its entry. Opening the log deletes
//! files that a crash left without an entry.
//!
//! All groups of a node wait for the one log writer. The task that builds or receives an SST may therefore
//! write it first under a temporary name ([`SideloadDir::stage`]), so that the writer only renames it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use flotilla_types::{WriteBatch, WriteOp};
use parking_lot::Mutex;
use rustix::fs::{OFlags, fcntl_setfl};

use super::keys::TABLE;

/// The directory beside the log's own files.
const DIR: &str = "tables";
/// What is being written.
const UNFINISHED: &str = "unfinished";
const STAGED: &str = "staged-";
/// Larger tables come while no client is at work, and there it is quicker if the leader and its followers write at the same time.
const STAGED_BYTES_MAX: usize = 2 * 1024 * 1024;
const SUFFIX: &str = ".sst";
/// Past the cache, disks take whole sectors only, from memory that begins at a multiple of their size. Few have larger ones.
const SECTOR_BYTES: usize = 4096;

/// Where the tables of a node's log are: known once the log is open. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct SideloadDir {
    dir: Arc<Mutex<PathBuf>>,
    /// How many databases take rows that no client can read yet.
    loading: Arc<AtomicUsize>,
    staging: Arc<Staging>,
}

/// Tables that are on disk before their entries.
#[derive(Default)]
struct Staging {
    fsync: AtomicBool,
    count: AtomicU64,
    /// By the address and the length of the table in memory: nothing else can be there while it lives.
    files: Mutex<BTreeMap<(usize, usize), PathBuf>>,
}

impl Staging {
    fn take(&self, table: &[u8]) -> Option<PathBuf> {
        self.files.lock().remove(&(table.as_ptr().addr(), table.len()))
    }
}

/// A table whose file goes with it, unless the log has taken that.
struct Staged(Bytes, Arc<Staging>);

impl AsRef<[u8]> for Staged {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // What stays goes at the next start.
        let _ = self.1.take(&self.0).map(fs::remove_file);
    }
}

impl SideloadDir {
    /// Writes a table that is about to be appended, and gives the same bytes. If that fails the log's writer does it, and hears why.
    pub fn stage(&self, table: Bytes) -> Bytes {
        let dir = self.dir.lock().clone();
        if table.len() > STAGED_BYTES_MAX || self.loading.load(Ordering::Relaxed) > 0 || dir == Path::new("")
        {
            return table;
        }
        let staging = &self.staging;
        let path = dir.join(format!("{STAGED}{}", staging.count.fetch_add(1, Ordering::Relaxed)));
        let fsync = staging.fsync.load(Ordering::Relaxed);
        if let Err(error) = File::create_new(&path).and_then(|_| write_file(&path, &table, fsync)) {
            tracing::warn!(%error, "cannot write a table ahead of its entry: the log's writer tries again");
            let _ = fs::remove_file(&path);
            return table;
        }
        let earlier = staging.files.lock().insert((table.as_ptr().addr(), table.len()), path);
        let _ = earlier.map(fs::remove_file);
        Bytes::from_owner(Staged(table, staging.clone()))
    }

    /// Gives the table under this key another name as well; false: it is not there (yet).
    pub fn link(&self, key: &[u8], to: &Path) -> bool {
        fs::hard_link(self.dir.lock().join(file_name(key)), to).is_ok()
    }

    /// A database begins or ends to take rows that no client can read yet. While any does, no table is written ahead of its entry.
    pub fn set_bulk_loading(&self, loading: bool) {
        match loading {
            true => self.loading.fetch_add(1, Ordering::Relaxed),
            false => self.loading.fetch_sub(1, Ordering::Relaxed),
        };
    }
}

/// The rows of the log under [`TABLE`]. One thread writes.
pub(crate) struct SideloadedSsts {
    dir: PathBuf,
    fsync: bool,
    place: SideloadDir,
    /// Every table's key and how many bytes it has.
    bytes: Mutex<BTreeMap<Bytes, u64>>,
}

impl SideloadedSsts {
    /// Opens those of the log in `log`, and removes what `has_entry` does not know.
    pub fn open(
        log: &Path,
        fsync: bool,
        place: &SideloadDir,
        has_entry: impl Fn(&[u8]) -> io::Result<bool>,
    ) -> io::Result<Self> {
        let dir = log.join(DIR);
        fs::create_dir_all(&dir)?;
        let mut bytes = BTreeMap::new();
        for file in fs::read_dir(&dir)? {
            let file = file?;
            match key_of(&file.file_name().to_string_lossy()) {
                Some(key) if has_entry(&key)? => drop(bytes.insert(key, file.metadata()?.len())),
                _ => fs::remove_file(file.path())?,
            }
        }
        place.staging.fsync.store(fsync, Ordering::Relaxed);
        place.dir.lock().clone_from(&dir);
        Ok(Self { dir, fsync, place: place.clone(), bytes: Mutex::new(bytes) })
    }

    /// The table under this key.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        match fs::read(self.dir.join(file_name(key))) {
            Ok(table) => Ok(Some(table.into())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// How many bytes all of them have.
    pub fn bytes(&self) -> u64 {
        self.bytes.lock().values().sum()
    }

    /// Takes what concerns tables out of a batch. New ones are on disk when this returns; those that it gives back are to be removed once
    /// the rest of the batch is on disk, too.
    pub fn take(&self, batch: &mut WriteBatch) -> io::Result<BTreeSet<Bytes>> {
        let (mut new, mut old) = (BTreeMap::new(), BTreeSet::new());
        let concerns = |op: &WriteOp| match op {
            WriteOp::Put { key, .. } | WriteOp::Delete { key } => is_table(key),
            WriteOp::DeleteRange { start, .. } => is_table(start),
        };
        // Most writes of the log: they stay where they are.
        if !batch.ops.iter().any(concerns) {
            return Ok(old);
        }
        let (tables, rest) = std::mem::take(&mut batch.ops).into_iter().partition::<Vec<_>, _>(concerns);
        batch.ops = rest;
        for op in tables {
            match op {
                WriteOp::Put { key, value } => {
                    old.remove(&key);
                    new.insert(key, value);
                }
                WriteOp::Delete { key } => {
                    new.remove(&key);
                    old.insert(key);
                }
                WriteOp::DeleteRange { start, end } => {
                    new.retain(|key, _| *key < start || *key >= end);
                    old.extend(self.bytes.lock().range(start..end).map(|(key, _)| key.clone()));
                }
            }
        }
        for (key, table) in &new {
            self.write(key, table)?;
        }
        if !new.is_empty() && self.fsync {
            File::open(&self.dir)?.sync_all()?;
        }
        Ok(old)
    }

    /// A file that has its name is whole, and never changes: a data database may have it, too.
    fn write(&self, key: &Bytes, table: &[u8]) -> io::Result<()> {
        let name = self.dir.join(file_name(key));
        // What stays all the same goes at the next start.
        let rename = |staged| fs::rename(&staged, &name).inspect_err(|_| drop(fs::remove_file(&staged)));
        if self.place.staging.take(table).is_none_or(|staged: PathBuf| rename(staged).is_err()) {
            fs::rename(self.write_unfinished(table)?, name)?;
        }
        self.bytes.lock().insert(key.clone(), table.len() as u64);
        Ok(())
    }

    fn write_unfinished(&self, table: &[u8]) -> io::Result<PathBuf> {
        let unfinished = self.dir.join(UNFINISHED);
        write_file(&unfinished, table, self.fsync)?;
        Ok(unfinished)
    }

    /// Removes tables without entries. What cannot be removed now goes at the next start.
    pub fn remove(&self, keys: BTreeSet<Bytes>) {
        for key in keys {
            self.bytes.lock().remove(&key);
            if let Err(error) = fs::remove_file(self.dir.join(file_name(&key)))
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(%error, "cannot remove a table of the log, the next start will");
            }
        }
    }
}

fn write_file(path: &Path, bytes: &[u8], fsync: bool) -> io::Result<()> {
    let file = match write_direct(path, bytes) {
        Ok(file) => file,
        // Not every file system can. What else may have gone wrong is met here again.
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
    fcntl_setfl(&file, OFlags::DIRECT)?;
    let padded = bytes.len().next_multiple_of(SECTOR_BYTES);
    let mut buffer: Vec<u8> = Vec::with_capacity(padded + SECTOR_BYTES);
    let begin = buffer.as_ptr().addr().wrapping_neg() % SECTOR_BYTES;
    buffer.resize(begin, 0);
    buffer.extend_from_slice(bytes);
    buffer.resize(begin + padded, 0);
    file.write_all(&buffer[begin..])?;
    file.set_len(bytes.len() as u64)?;
    Ok(file)
}

/// Whether a row is a table.
pub(crate) fn is_table(key: &[u8]) -> bool {
    key.first() == Some(&TABLE)
}

fn file_name(key: &[u8]) -> String {
    let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
    hex + SUFFIX
}

fn key_of(name: &str) -> Option<Bytes> {
    let hex = name.strip_suffix(SUFFIX)?;
    let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
    bytes.collect::<Option<Vec<u8>>>().map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(last: u8) -> Bytes {
        Bytes::from(vec![TABLE, 0xab, last])
    }

    fn put(batch: &mut WriteBatch, last: u8, table: &'static [u8]) {
        batch.put(key(last), table);
    }

    fn write(tables: &SideloadedSsts, change: impl FnOnce(&mut WriteBatch)) {
        let mut batch = WriteBatch::default();
        change(&mut batch);
        batch.put("other", "row");
        let old = tables.take(&mut batch).expect("a sound disk");
        assert_eq!(batch.ops.len(), 1, "the rest is for the database");
        tables.remove(old);
    }

    #[test]
    fn a_staged_table_is_written_once_and_leaves_nothing_behind() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().expect("temporary directory");
        let place = SideloadDir::default();
        let open = || SideloadedSsts::open(dir.path(), true, &place, |_| Ok(false)).expect("opens");
        let files = || {
            let files = fs::read_dir(dir.path().join(DIR)).expect("list").flatten();
            files.map(|file| file.metadata().expect("a file").ino()).collect::<Vec<_>>()
        };
        let tables = open();
        drop(place.stage(Bytes::from(vec![1; 100])));
        assert!(files().is_empty(), "it was never appended");
        let table = place.stage(Bytes::from(vec![2; 100]));
        let staged = files();
        write(&tables, |batch| batch.put(key(1), table.clone()));
        assert_eq!((files(), staged.len()), (staged, 1), "the same file");
        // Appended again, or only a part of one: the writer does it.
        let other = place.stage(Bytes::from(vec![3; 100]));
        write(&tables, |batch| {
            batch.put(key(2), table.clone());
            batch.put(key(3), other.slice(..50));
        });
        drop(table);
        let all = [1, 2, 3].map(|last| tables.get(&key(last)).expect("reads").expect("there").to_vec());
        assert_eq!(all, [vec![2; 100], vec![2; 100], vec![3; 50]]);
        // A crash; what was staged before it is not relied on.
        let tables = open();
        assert!(files().is_empty());
        write(&tables, |batch| batch.put(key(4), other.clone()));
        assert_eq!(tables.get(&key(4)).expect("reads"), Some(other));
    }

    #[test]
    fn a_table_that_cannot_be_staged_is_left_to_the_writer() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let place = SideloadDir::default();
        let tables = SideloadedSsts::open(dir.path(), true, &place, |_| Ok(false)).expect("opens");
        fs::remove_dir(dir.path().join(DIR)).expect("it is empty");
        let table = place.stage(Bytes::from(vec![1; 100]));
        let mut batch = WriteBatch::default();
        batch.put(key(1), table.clone());
        tables.take(&mut batch).expect_err("the entry must not be acknowledged");
        fs::create_dir(dir.path().join(DIR)).expect("a sound disk");
        write(&tables, |batch| batch.put(key(1), table));
        assert_eq!(tables.get(&key(1)).expect("reads"), Some(vec![1; 100].into()));
    }

    #[test]
    fn tables_that_go_past_the_cache_are_the_same() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let place = SideloadDir::default();
        let tables = SideloadedSsts::open(dir.path(), true, &place, |_| Ok(false)).expect("opens");
        for length in [1, SECTOR_BYTES - 1, SECTOR_BYTES, 3 * SECTOR_BYTES + 1] {
            let table: Bytes = (1..=250).cycle().take(length).collect();
            let staged = place.stage(table.clone());
            place.set_bulk_loading(true);
            write(&tables, |batch| batch.put(key(2), staged));
            write(&tables, |batch| batch.put(key(1), table.clone()));
            place.set_bulk_loading(false);
            let found = [1, 2].map(|last| tables.get(&key(last)).expect("reads"));
            assert!(found.iter().all(|found| found.as_ref() == Some(&table)), "{length} bytes");
        }
    }

    #[test]
    fn tables_are_files_that_follow_the_order_of_a_batch() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let place = SideloadDir::default();
        let open = |known: &[u8]| {
            SideloadedSsts::open(dir.path(), true, &place, |key| Ok(known.contains(&key[2]))).expect("opens")
        };
        let tables = open(&[]);
        write(&tables, |batch| {
            (1..=4).for_each(|last| put(batch, last, b"first"));
            batch.delete_range(key(2), key(4));
            put(batch, 3, b"again");
        });
        let all = |tables: &SideloadedSsts| {
            (1..=4).map(|last| tables.get(&key(last)).expect("reads")).collect::<Vec<_>>()
        };
        let (first, again) = (Some(Bytes::from("first")), Some(Bytes::from("again")));
        assert_eq!(all(&tables), [first.clone(), None, again.clone(), first.clone()]);
        assert_eq!(tables.bytes(), 15);
        let linked = dir.path().join("linked");
        assert!(place.link(&key(3), &linked) && !place.link(&key(2), &linked));
        // Truncated, and appended again in the same batch.
        write(&tables, |batch| {
            batch.delete_range(key(0), key(9));
            put(batch, 3, b"third");
        });
        assert_eq!(all(&tables), [None, None, Some(Bytes::from("third")), None]);
        assert_eq!(fs::read(&linked).expect("it stays"), b"again", "what was taken over never changes");
        drop(tables);
        assert_eq!(fs::read_dir(dir.path().join(DIR)).expect("list").count(), 1, "the others are gone");
        fs::write(dir.path().join(DIR).join(UNFINISHED), "half").expect("write");
        let tables = open(&[3]);
        assert_eq!((all(&tables)[2].is_some(), tables.bytes()), (true, 5));
        assert!(all(&open(&[])).iter().all(Option::is_none));
        assert_eq!(fs::read_dir(dir.path().join(DIR)).expect("list").count(), 0);
    }
}
