//! A replica's directory: tracks the live database, and removes obsolete and temporary directories safely
//! across crashes. [`super`] shows the layout.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_types::EngineError;

use super::engine::DataEngine;
use crate::blocking::blocking;
use crate::disk::Disk;
use crate::error::StoreError;
use crate::files::{FileSystem, OpenMode, sync_parent_dir, write_durably};
use crate::log::record::{decode_record, encode_record};

const CURRENT: &str = "CURRENT";
/// The name prefix of directories that are incomplete or being deleted. Opening the replica removes them.
pub(crate) const TEMP_PREFIX: &str = "tmp-";
/// Numbers temporary directories. The counter is process-wide, so that a reopened replica does not reuse a
/// name that a guard from its previous instance is about to remove.
static NEXT_TEMP_ID: AtomicU64 = AtomicU64::new(0);

/// The contents of the `CURRENT` file: the `N` of the live database's directory, `db-N`.
#[derive(Clone, PartialEq, prost::Message)]
struct CurrentRecord {
    #[prost(uint64, tag = "1")]
    db: u64,
}

/// A handle to a directory. Dropping it removes the directory if it was marked for removal.
pub(crate) struct DirGuard {
    path: PathBuf,
    disk: Arc<dyn Disk>,
    remove_on_drop: AtomicBool,
}

impl std::fmt::Debug for DirGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DirGuard")
            .field("path", &self.path)
            .field("remove_on_drop", &self.remove_on_drop)
            .finish()
    }
}

impl DirGuard {
    pub fn new(path: PathBuf, disk: Arc<dyn Disk>) -> Self {
        Self { path, disk, remove_on_drop: AtomicBool::new(false) }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn files(&self) -> &dyn FileSystem {
        self.disk.files()
    }

    pub fn mark_for_removal(&self) {
        self.remove_on_drop.store(true, Ordering::Release);
    }

    /// Cancels the removal, for example because the directory has been renamed.
    pub fn keep(&self) {
        self.remove_on_drop.store(false, Ordering::Release);
    }
}

impl Drop for DirGuard {
    fn drop(&mut self) {
        // The guard may be dropped in any async task, and the removal blocks on the disk.
        if self.remove_on_drop.load(Ordering::Acquire)
            && let Err(error) = blocking(|| remove_dir_atomically(self.disk.files(), &self.path))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(
                path = %self.path.display(), %error,
                "cannot remove an obsolete directory; it will be removed at the next start"
            );
        }
    }
}

/// Removes a directory so that a crash leaves it either intact or under a temporary name.
///
/// The rename is fsynced before any file is deleted, which also makes a replacement in the same parent
/// directory durable. Otherwise a power loss could bring back the old name with its files missing.
pub(crate) fn remove_dir_atomically(files: &dyn FileSystem, path: &Path) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name.starts_with(TEMP_PREFIX) {
        return files.remove_dir_all(path);
    }
    let temp_path = path.with_file_name(format!("{TEMP_PREFIX}gone-{name}"));
    files.rename(path, &temp_path)?;
    sync_parent_dir(files, &temp_path)?;
    files.remove_dir_all(&temp_path)
}

/// An open data database. The field order matters: the engine must close before the guard removes its
/// directory.
pub(crate) struct DataDb {
    pub engine: Arc<dyn DataEngine>,
    pub guard: DirGuard,
}

/// A replica's directory.
pub(crate) struct ReplicaDir {
    path: PathBuf,
    disk: Arc<dyn Disk>,
    /// The number of the live database. Incremented by each snapshot install.
    current: AtomicU64,
}

impl ReplicaDir {
    /// Opens the directory and its live database, and removes what a crash left behind. Creates both if they
    /// do not exist.
    ///
    /// # Errors
    /// Fails with [`StoreError::Corrupt`] if `CURRENT` or the database is corrupt or the database is missing,
    /// and with [`StoreError::Io`] if a file operation fails.
    pub fn open(path: PathBuf, disk: Arc<dyn Disk>) -> Result<(Self, DataDb), StoreError> {
        let failed = |what: &str| {
            let what = format!("{what} {}", path.display());
            move |source| StoreError::io(what, source)
        };
        let files = disk.files();
        files.create_dir_all(&path).map_err(failed("create"))?;
        sync_parent_dir(files, &path).map_err(failed("sync"))?;
        let current =
            read_current(files, &path).map_err(|error| StoreError::from_io(path.display(), error))?;
        let dir = Self { path: path.clone(), disk: disk.clone(), current: current.unwrap_or(0).into() };
        // The previous process may have crashed after renaming `CURRENT` but before the fsync. Make the
        // rename durable before deleting the old database, or a power loss could restore a `CURRENT` that
        // points to it.
        files.sync_dir(&path).map_err(failed("sync"))?;
        // Check before cleaning up, because another database may then be the only copy of the data.
        if let Some(number) = current.filter(|number| !files.is_dir(&dir.db_path(*number))) {
            return Err(StoreError::corrupt(path.display(), format!("db-{number} is missing")));
        }
        dir.remove_leftovers().map_err(failed("clean"))?;
        let db = match current {
            Some(number) => dir.open_db(number)?,
            None => {
                let db = dir.open_db(1)?;
                dir.write_current(1).map_err(failed("write CURRENT in"))?;
                db
            }
        };
        Ok((dir, db))
    }

    /// Returns whether `path` holds a replica with a live database.
    pub fn exists(files: &dyn FileSystem, path: &Path) -> bool {
        files.is_file(&path.join(CURRENT))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    fn files(&self) -> &dyn FileSystem {
        self.disk.files()
    }

    /// Returns a guard for `path`, not yet marked for removal.
    pub fn guard(&self, path: PathBuf) -> DirGuard {
        DirGuard::new(path, self.disk.clone())
    }

    fn db_path(&self, number: u64) -> PathBuf {
        self.path.join(format!("db-{number}"))
    }

    fn open_db(&self, number: u64) -> Result<DataDb, StoreError> {
        let path = self.db_path(number);
        let engine =
            self.disk.open_data(&path).map_err(|error| StoreError::from_engine(path.display(), error))?;
        Ok(DataDb { engine, guard: self.guard(path) })
    }

    /// Returns a new path for a temporary directory, which is removed at the next start if it still exists.
    pub fn temp_path(&self) -> PathBuf {
        self.path.join(format!("{TEMP_PREFIX}{}", NEXT_TEMP_ID.fetch_add(1, Ordering::Relaxed)))
    }

    /// Writes a checkpoint of `db` to a temporary directory, which is removed when the result is dropped.
    pub fn checkpoint(&self, db: &DataDb) -> Result<DirGuard, EngineError> {
        let guard = self.guard(self.temp_path());
        guard.mark_for_removal();
        db.engine.checkpoint(guard.path())?;
        Ok(guard)
    }

    /// Copies the database in `from` to the next `db-N` directory and opens it. The copy does not survive a
    /// restart until [`ReplicaDir::make_live`] is called.
    pub fn open_copy(&self, from: &Path) -> Result<DataDb, StoreError> {
        let number = self.current.load(Ordering::Acquire) + 1;
        let path = self.db_path(number);
        let failed =
            |source| StoreError::io(format!("copy {} to {}", from.display(), path.display()), source);
        if self.files().is_dir(&path) {
            self.files().remove_dir_all(&path).map_err(failed)?;
        }
        copy_database(self.files(), from, &path).map_err(failed)?;
        self.open_db(number)
    }

    /// Durably points `CURRENT` at the database that [`ReplicaDir::open_copy`] opened.
    pub fn make_live(&self) -> Result<(), StoreError> {
        let number = self.current.load(Ordering::Acquire) + 1;
        self.write_current(number)
            .map_err(|source| StoreError::io(format!("write CURRENT in {}", self.path.display()), source))
    }

    fn write_current(&self, number: u64) -> io::Result<()> {
        let encoded = encode_record(CURRENT.as_bytes(), &CurrentRecord { db: number });
        write_durably(self.files(), &self.path.join(CURRENT), &encoded)?;
        self.current.store(number, Ordering::Release);
        Ok(())
    }

    /// Removes all temporary directories, and all databases except the live one.
    fn remove_leftovers(&self) -> io::Result<()> {
        let live = format!("db-{}", self.current.load(Ordering::Acquire));
        for entry in self.files().list(&self.path)? {
            let name = entry.name;
            let is_database = name.strip_prefix("db-").is_some_and(|number| number.parse::<u64>().is_ok());
            if name.starts_with(TEMP_PREFIX) || (is_database && name != live) {
                self.files().remove_dir_all(&self.path.join(name))?;
            }
        }
        Ok(())
    }
}

fn read_current(files: &dyn FileSystem, path: &Path) -> io::Result<Option<u64>> {
    match files.read(&path.join(CURRENT)) {
        Ok(bytes) => Ok(Some(decode_record::<CurrentRecord>(CURRENT.as_bytes(), &Bytes::from(bytes))?.db)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Durably copies a database that is not being written. SSTs are immutable, so they are hard-linked where
/// possible.
pub(crate) fn copy_database(files: &dyn FileSystem, from: &Path, to: &Path) -> io::Result<()> {
    files.create_dir(to)?;
    for entry in files.list(from)? {
        let source = from.join(&entry.name);
        let target = to.join(&entry.name);
        let is_sst = source.extension().is_some_and(|extension| extension == "sst");
        if !(is_sst && files.hard_link(&source, &target).is_ok()) {
            files.copy(&source, &target)?;
            files.open(&target, OpenMode::Read)?.sync()?;
        }
    }
    files.sync_dir(to)?;
    sync_parent_dir(files, to)
}
