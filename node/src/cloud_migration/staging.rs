//! The staging area: the checkpoints ("pins") and the dump files that this node has not uploaded yet.
//!
//! ```text
//!   DIR/migration/m7/          mode 0700
//!     f00012.kvd               file 12 of migration 7, whole; mode 0600
//!     f00013.part              being written; removed at the next start
//! ```
//!
//! Checkpoints do not survive a restart. After a crash, everything that is left of a migration is therefore
//! in one directory named after its id.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_cloud_migration::job::Job;
use flotilla_env::RateLimiter;
use flotilla_objstore::{LocalFile, LocalFiles};
use flotilla_raft_store::{Disk, ExportCheckpoint, File, FileSystem, OpenMode, blocking};
use flotilla_shardkv::ShardKv;
use flotilla_types::GroupId;
use parking_lot::Mutex;

/// A node's part in migrations; cheap to clone.
#[derive(Clone)]
pub struct StagingArea(Arc<Inner>);

struct Inner {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    checkpoints: Mutex<BTreeMap<(u64, GroupId), Arc<ExportCheckpoint<ShardKv>>>>,
    /// Held while a folder is made: whoever finds it there relies on it. Inside, the migrations that get none any more.
    closed_jobs: Mutex<BTreeSet<u64>>,
    /// The rate of the newest migration that was dumped.
    rate_limiter: Mutex<(u64, RateLimiter)>,
}

/// The end of the name of a file that is being written.
const PARTIAL_EXTENSION: &str = "part";

impl StagingArea {
    /// The part of the node whose data is in `dir` of this disk. Removes what a crash left unfinished.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<Self> {
        let dir = dir.join("migration");
        let rate_limiter = Mutex::new((0, RateLimiter::new(0)));
        let (checkpoints, closed_jobs) = (Mutex::default(), Mutex::default());
        let staging = Self(Arc::new(Inner { disk, dir, checkpoints, closed_jobs, rate_limiter }));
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

    /// The files of the disk.
    pub(super) fn files(&self) -> &dyn FileSystem {
        self.0.disk.files()
    }

    /// The migrations of which there are files or pins here.
    pub fn job_ids(&self) -> io::Result<Vec<u64>> {
        let entries = match self.files().list(&self.0.dir) {
            // There may be pins all the same: this node has made no file yet.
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

    /// The folder of a migration's files.
    pub fn job_dir(&self, id: u64) -> PathBuf {
        self.0.dir.join(format!("m{id}"))
    }

    /// Where a file is, once it is whole.
    pub fn path(&self, id: u64, index: u32) -> PathBuf {
        self.job_dir(id).join(format!("f{index:06}.kvd"))
    }

    /// Where a file is while it is being written.
    pub(super) fn partial_path(&self, id: u64, index: u32) -> PathBuf {
        self.path(id, index).with_extension(PARTIAL_EXTENSION)
    }

    /// A migration is over: work that has yet to notice must not make its folder again, when that is said to be gone.
    pub(super) fn close(&self, id: u64) {
        blocking(|| self.0.closed_jobs.lock().insert(id));
    }

    /// Makes the folder of a migration, for this user alone, so that a power cut does not take it back.
    pub(super) fn create_job_dir(&self, id: u64) -> io::Result<()> {
        let (files, dir) = (self.files(), self.job_dir(id));
        blocking(|| {
            let closed = self.0.closed_jobs.lock();
            if closed.contains(&id) {
                return Err(io::Error::other("the migration is over"));
            }
            if files.is_dir(&dir) {
                return Ok(());
            }
            files.create_private_dir(&dir)?;
            dir.ancestors().skip(1).take(2).try_for_each(|ancestor| files.sync_dir(ancestor))
        })
    }

    /// Gives a file that is whole and synced its name, durably: the groups are thawed because it is here.
    pub(super) fn finish(&self, id: u64, index: u32) -> io::Result<()> {
        self.files().rename(&self.partial_path(id, index), &self.path(id, index))?;
        self.files().sync_dir(&self.job_dir(id))
    }

    /// Whether a whole file of this length is here.
    pub fn has_file(&self, id: u64, index: u32, length: u64) -> bool {
        let size = self.files().open(&self.path(id, index), OpenMode::Read).and_then(|file| file.size());
        size.is_ok_and(|size| size == length)
    }

    /// Removes one file: it has been sent.
    pub fn remove(&self, id: u64, index: u32) -> io::Result<()> {
        match self.files().remove_file(&self.path(id, index)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Removes everything of a migration: its pins and its files. Whoever still reads one of them keeps it until the end.
    pub fn discard(&self, id: u64) -> io::Result<()> {
        let checkpoints = {
            let mut checkpoints = self.0.checkpoints.lock();
            let later = checkpoints.split_off(&(id + 1, GroupId(0)));
            let removed = checkpoints.split_off(&(id, GroupId(0)));
            checkpoints.extend(later);
            removed
        };
        drop(checkpoints);
        match self.files().remove_dir_all(&self.job_dir(id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// The rate at which this node dumps, all its groups together.
    pub(super) fn rate_limiter(&self, job: &Job) -> RateLimiter {
        let mut current = self.0.rate_limiter.lock();
        if current.0 != job.id {
            let rate = job.options.as_ref().map_or(0, |options| options.dump_bytes_per_second);
            *current = (job.id, RateLimiter::new(rate));
        }
        current.1.clone()
    }

    pub(super) fn checkpoint(&self, id: u64, gid: GroupId) -> Option<Arc<ExportCheckpoint<ShardKv>>> {
        self.0.checkpoints.lock().get(&(id, gid)).cloned()
    }

    /// Keeps a pin, unless there is one: the first one counts.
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

/// A whole file, to be sent.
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

    /// A disk that knows which directories hold names that a power cut would take back.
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
        ($($name:ident($($argument:ident: $of:ty),*) -> $answer:ty;)*) => {$(
            fn $name(&self, $($argument: $of),*) -> $answer {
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
        let dir = tempfile::tempdir().expect("a directory");
        let tracker = Arc::new(DirSyncTracker::default());
        let staging = StagingArea::open(tracker.clone(), dir.path()).expect("opens");
        staging.create_job_dir(7).expect("makes");
        fs::write(staging.partial_path(7, 1), b"whole").expect("writes");
        staging.finish(7, 1).expect("finishes");
        assert!(staging.has_file(7, 1, 5));
        assert_eq!(*tracker.0.lock(), BTreeSet::new(), "directories with names that are not synced");
    }

    #[test]
    fn open_removes_partial_files_and_keeps_complete_ones() {
        let dir = tempfile::tempdir().expect("a directory");
        let disk: Arc<dyn Disk> = Arc::new(RocksDisk::new(&RocksOptions::default()));
        let staging = StagingArea::open(disk.clone(), dir.path()).expect("opens");
        assert_eq!(staging.job_ids().expect("lists"), Vec::<u64>::new());
        staging.create_job_dir(7).expect("makes");
        fs::write(staging.path(7, 1), b"whole").expect("writes");
        fs::write(staging.partial_path(7, 2), b"torn").expect("writes");
        let staging = StagingArea::open(disk, dir.path()).expect("opens");
        assert!(staging.has_file(7, 1, 5) && !staging.has_file(7, 1, 6) && !staging.has_file(7, 2, 4));
        assert!(!staging.partial_path(7, 2).exists());
        assert_eq!(staging.job_ids().expect("lists"), vec![7]);
        staging.discard(7).expect("discards");
        staging.discard(7).expect("again");
        assert_eq!(staging.job_ids().expect("lists"), Vec::<u64>::new());
    }
}
