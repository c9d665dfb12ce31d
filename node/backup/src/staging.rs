//! The staging area: this node's checkpoints, and the dump files that it has not uploaded yet.
//!
//! ```text
//!   DIR/migration/m7/          mode 0700
//!     f000012.kvd              file 12 of migration 7, complete and fsynced; mode 0600
//!     f000013.part             being written; removed at the next start
//! ```
//!
//! Checkpoints do not survive a restart. After a crash, everything that is left of a migration is therefore
//! in one directory named after its id.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_cloud_migration::job::Job;
use flotilla_objstore::{LocalFile, LocalFiles};
use flotilla_raft_store::{Disk, ExportCheckpoint, File, FileSystem, OpenMode, blocking};
use flotilla_resources::RateLimiter;
use flotilla_shardkv::ShardKv;
use flotilla_types::GroupId;
use parking_lot::Mutex;

/// This node's checkpoints and dump files, for all migrations. Cheap to clone.
#[derive(Clone)]
pub struct StagingArea(Arc<Inner>);

type CheckpointLock = Arc<tokio::sync::Mutex<()>>;

struct Inner {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    checkpoints: Mutex<BTreeMap<(u64, GroupId), Arc<ExportCheckpoint<ShardKv>>>>,
    checkpoint_locks: Mutex<BTreeMap<(u64, GroupId), CheckpointLock>>,
    /// The migrations whose directory must not be created again. The lock is also held while a directory is
    /// created, so that a caller who finds the directory can rely on it being fsynced.
    closed_jobs: Mutex<BTreeSet<u64>>,
    /// The id of the migration that was dumped last, and its rate limiter.
    rate_limiter: Mutex<(u64, RateLimiter)>,
}

/// The extension of a file that is still being written.
const PARTIAL_EXTENSION: &str = "part";

impl StagingArea {
    /// Opens the staging area under the node's data directory `dir`, and removes partial files left by a
    /// crash.
    ///
    /// # Errors
    /// Fails if a directory cannot be listed, or a partial file cannot be removed.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<Self> {
        let dir = dir.join("migration");
        let rate_limiter = Mutex::new((0, RateLimiter::new(0)));
        let checkpoints = Mutex::default();
        let checkpoint_locks = Mutex::default();
        let closed_jobs = Mutex::default();
        let staging =
            Self(Arc::new(Inner { disk, dir, checkpoints, checkpoint_locks, closed_jobs, rate_limiter }));
        for id in staging.job_ids()? {
            for entry in staging.files().list(&staging.job_dir(id))? {
                let path = staging.job_dir(id).join(entry.name);
                if path.extension().is_some_and(|extension| extension == PARTIAL_EXTENSION) {
                    staging.files().remove_file(&path)?;
                }
            }
        }
        Ok(staging)
    }

    pub(super) fn files(&self) -> &dyn FileSystem {
        self.0.disk.files()
    }

    /// Returns the sorted ids of the migrations that have a directory or a checkpoint on this node.
    ///
    /// # Errors
    /// Fails if the staging directory exists but cannot be listed.
    pub fn job_ids(&self) -> io::Result<Vec<u64>> {
        let entries = match self.files().list(&self.0.dir) {
            // This node has not written a file yet, but it may still hold checkpoints.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?,
        };
        let mut ids: Vec<u64> =
            entries.iter().filter_map(|entry| entry.name.strip_prefix('m')?.parse().ok()).collect();
        ids.extend(self.0.checkpoints.lock().keys().map(|(id, _)| *id));
        ids.sort_unstable();
        ids.dedup();
        Ok(ids)
    }

    /// Returns the directory that holds the files of migration `id`.
    pub fn job_dir(&self, id: u64) -> PathBuf {
        self.0.dir.join(format!("m{id}"))
    }

    /// Returns the path of a complete file.
    pub fn path(&self, id: u64, index: u32) -> PathBuf {
        self.job_dir(id).join(format!("f{index:06}.kvd"))
    }

    /// Returns the path of a file while it is being written.
    pub(super) fn partial_path(&self, id: u64, index: u32) -> PathBuf {
        self.path(id, index).with_extension(PARTIAL_EXTENSION)
    }

    /// Forbids creating the directory of migration `id` from now on. Otherwise a task that has not noticed
    /// the end of the migration could recreate it after its removal was reported.
    pub(super) fn close(&self, id: u64) {
        blocking(|| self.0.closed_jobs.lock().insert(id));
    }

    /// Creates the directory of migration `id` with mode 0700, and fsyncs its parents so that it survives a
    /// power failure.
    ///
    /// # Errors
    /// Fails on an I/O error, or after [`Self::close`].
    pub(super) fn create_job_dir(&self, id: u64) -> io::Result<()> {
        let files = self.files();
        let dir = self.job_dir(id);
        blocking(|| {
            let closed = self.0.closed_jobs.lock();
            if closed.contains(&id) {
                return Err(io::Error::other("the migration has ended"));
            }
            if files.is_dir(&dir) {
                return Ok(());
            }
            files.create_private_dir(&dir)?;
            dir.ancestors().skip(1).take(2).try_for_each(|ancestor| files.sync_dir(ancestor))
        })
    }

    /// Renames a complete, fsynced file to its final name and fsyncs the directory. The file must be durable
    /// before it is reported, because the groups may then be thawed.
    ///
    /// # Errors
    /// Fails if the rename or the fsync fails.
    pub(super) fn finish(&self, id: u64, index: u32) -> io::Result<()> {
        self.files().rename(&self.partial_path(id, index), &self.path(id, index))?;
        self.files().sync_dir(&self.job_dir(id))
    }

    /// Returns whether the complete file exists and has the given length.
    pub fn has_file(&self, id: u64, index: u32, length: u64) -> bool {
        let size = self.files().open(&self.path(id, index), OpenMode::Read).and_then(|file| file.size());
        size.is_ok_and(|size| size == length)
    }

    /// Removes one complete file, if it exists.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be removed.
    pub fn remove(&self, id: u64, index: u32) -> io::Result<()> {
        match self.files().remove_file(&self.path(id, index)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes all checkpoints and files of migration `id`. A task that is still reading one keeps it alive
    /// until it finishes.
    ///
    /// # Errors
    /// Fails if the directory exists but cannot be removed.
    pub fn discard(&self, id: u64) -> io::Result<()> {
        // The checkpoints are dropped after the lock is released.
        let removed: Vec<_> = self.0.checkpoints.lock().extract_if(.., |key, _| key.0 == id).collect();
        drop(removed);
        match self.files().remove_dir_all(&self.job_dir(id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the job's dump rate limiter, which all groups on this node share.
    pub(super) fn rate_limiter(&self, job: &Job) -> RateLimiter {
        let mut current = self.0.rate_limiter.lock();
        if current.0 != job.id {
            let rate = job.options.as_ref().map_or(0, |options| options.dump_bytes_per_second);
            *current = (job.id, RateLimiter::new(rate));
        }
        current.1.clone()
    }

    /// Returns the lock that keeps two tasks from taking the same checkpoint while writes are blocked.
    pub(super) fn checkpoint_lock(&self, id: u64, gid: GroupId) -> CheckpointLock {
        let mut locks = self.0.checkpoint_locks.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        locks.entry((id, gid)).or_default().clone()
    }

    pub(super) fn checkpoint(&self, id: u64, gid: GroupId) -> Option<Arc<ExportCheckpoint<ShardKv>>> {
        self.0.checkpoints.lock().get(&(id, gid)).cloned()
    }

    /// Stores `checkpoint` unless the group already has one for this migration, and returns the stored one.
    pub(super) fn insert_checkpoint(
        &self,
        id: u64,
        gid: GroupId,
        checkpoint: ExportCheckpoint<ShardKv>,
    ) -> Arc<ExportCheckpoint<ShardKv>> {
        self.0.checkpoints.lock().entry((id, gid)).or_insert_with(|| Arc::new(checkpoint)).clone()
    }
}

impl LocalFiles for StagingArea {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn LocalFile>> {
        Ok(Arc::new(StagedFile(self.files().open(path, OpenMode::Read)?)))
    }
}

/// A complete dump file, opened for upload.
struct StagedFile(Box<dyn File>);

impl LocalFile for StagedFile {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use flotilla_raft_store::{
        DataEngine, DirEntry, FileLock, LogEngine, OsFileSystem, RocksDisk, RocksOptions,
    };
    use flotilla_types::EngineError;

    use super::*;

    /// A disk that tracks the directories with entries that are not fsynced, which a power failure would
    /// lose.
    #[derive(Default)]
    struct DirSyncTracker(Mutex<BTreeSet<PathBuf>>);

    impl DirSyncTracker {
        fn mark_dirty(&self, path: &Path) {
            self.0.lock().extend(path.parent().map(Path::to_owned));
        }
    }

    impl Disk for DirSyncTracker {
        fn open_log(&self, _: &Path) -> io::Result<Arc<dyn LogEngine>> {
            unreachable!("a staging area has no database")
        }

        fn open_data(&self, _: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
            unreachable!("a staging area has no database")
        }

        fn open_data_read_only(&self, _: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
            unreachable!("a staging area has no database")
        }

        fn files(&self) -> &dyn FileSystem {
            self
        }
    }

    macro_rules! delegate_to_system_files {
        ($($name:ident($($argument:ident: $of:ty),*) -> $output:ty;)*) => {$(
            fn $name(&self, $($argument: $of),*) -> $output {
                OsFileSystem.$name($($argument),*)
            }
        )*};
    }

    impl FileSystem for DirSyncTracker {
        delegate_to_system_files! {
            open(path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>>;
            read(path: &Path) -> io::Result<Vec<u8>>;
            list(dir: &Path) -> io::Result<Vec<DirEntry>>;
            is_file(path: &Path) -> bool;
            is_dir(path: &Path) -> bool;
            create_dir(path: &Path) -> io::Result<()>;
            remove_file(path: &Path) -> io::Result<()>;
            remove_dir_all(path: &Path) -> io::Result<()>;
            hard_link(from: &Path, to: &Path) -> io::Result<()>;
            copy(from: &Path, to: &Path) -> io::Result<()>;
            lock(path: &Path) -> io::Result<Option<FileLock>>;
        }

        fn create_dir_all(&self, path: &Path) -> io::Result<()> {
            path.ancestors()
                .take_while(|ancestor| !ancestor.is_dir())
                .for_each(|ancestor| self.mark_dirty(ancestor));
            OsFileSystem.create_dir_all(path)
        }

        fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
            self.mark_dirty(to);
            OsFileSystem.rename(from, to)
        }

        fn sync_dir(&self, dir: &Path) -> io::Result<()> {
            self.0.lock().remove(dir);
            OsFileSystem.sync_dir(dir)
        }
    }

    #[test]
    fn finish_syncs_all_directory_entries() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let tracker = Arc::new(DirSyncTracker::default());
        let staging = StagingArea::open(tracker.clone(), dir.path()).expect("open the staging area");
        staging.create_job_dir(7).expect("create the job directory");
        fs::write(staging.partial_path(7, 1), b"whole").expect("write the file");
        staging.finish(7, 1).expect("finish the file");
        assert!(staging.has_file(7, 1, 5));
        assert_eq!(*tracker.0.lock(), BTreeSet::new(), "some directories were not fsynced");
    }

    #[test]
    fn open_removes_partial_files_and_keeps_complete_ones() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let disk: Arc<dyn Disk> = Arc::new(RocksDisk::new(&RocksOptions::default()));
        let staging = StagingArea::open(disk.clone(), dir.path()).expect("open the staging area");
        assert_eq!(staging.job_ids().expect("list the jobs"), Vec::<u64>::new());
        staging.create_job_dir(7).expect("create the job directory");
        fs::write(staging.path(7, 1), b"whole").expect("write the file");
        fs::write(staging.partial_path(7, 2), b"torn").expect("write the file");
        let staging = StagingArea::open(disk, dir.path()).expect("open the staging area");
        assert!(staging.has_file(7, 1, 5) && !staging.has_file(7, 1, 6) && !staging.has_file(7, 2, 4));
        assert!(!staging.partial_path(7, 2).exists());
        assert_eq!(staging.job_ids().expect("list the jobs"), vec![7]);
        staging.discard(7).expect("discard the job");
        staging.discard(7).expect("discarding is idempotent");
        assert_eq!(staging.job_ids().expect("list the jobs"), Vec::<u64>::new());
    }
}
