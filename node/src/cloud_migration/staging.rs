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

use flotilla_cloud_migration::record::Record;
use flotilla_env::RateLimiter;
use flotilla_objstore::{LocalFile, LocalFiles};
use flotilla_raft_store::{Disk, ExportCheckpoint, File, Files, OpenMode, blocking};
use flotilla_shardkv::ShardKv;
use flotilla_types::GroupId;
use parking_lot::Mutex;

/// A node's part in migrations; cheap to clone.
#[derive(Clone)]
pub struct StagingArea(Arc<Inner>);

struct Inner {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    pins: Mutex<BTreeMap<(u64, GroupId), Arc<ExportCheckpoint<ShardKv>>>>,
    /// Held while a folder is made: whoever finds it there relies on it. Inside, the migrations that get none any more.
    making: Mutex<BTreeSet<u64>>,
    /// The rate of the newest migration that was dumped.
    pace: Mutex<(u64, RateLimiter)>,
}

/// The end of the name of a file that is being written.
const UNFINISHED: &str = "part";

impl StagingArea {
    /// The part of the node whose data is in `dir` of this disk. Removes what a crash left unfinished.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<Self> {
        let dir = dir.join("migration");
        let pace = Mutex::new((0, RateLimiter::new(0)));
        let (pins, making) = (Mutex::default(), Mutex::default());
        let staging = Self(Arc::new(Inner { disk, dir, pins, making, pace }));
        for id in staging.local()? {
            for entry in staging.files().list(&staging.folder(id))? {
                let path = staging.folder(id).join(entry.name);
                if path.extension().is_some_and(|extension| extension == UNFINISHED) {
                    staging.files().remove_file(&path)?;
                }
            }
        }
        Ok(staging)
    }

    /// The files of the disk.
    pub(super) fn files(&self) -> &dyn Files {
        self.0.disk.files()
    }

    /// The migrations of which there are files or pins here.
    pub fn local(&self) -> io::Result<Vec<u64>> {
        let entries = match self.files().list(&self.0.dir) {
            // There may be pins all the same: this node has made no file yet.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?,
        };
        let mut found: Vec<u64> =
            entries.iter().filter_map(|entry| entry.name.strip_prefix('m')?.parse().ok()).collect();
        found.extend(self.0.pins.lock().keys().map(|(id, _)| *id));
        found.sort_unstable();
        found.dedup();
        Ok(found)
    }

    /// The folder of a migration's files.
    pub fn folder(&self, id: u64) -> PathBuf {
        self.0.dir.join(format!("m{id}"))
    }

    /// Where a file is, once it is whole.
    pub fn path(&self, id: u64, index: u32) -> PathBuf {
        self.folder(id).join(format!("f{index:06}.kvd"))
    }

    /// Where a file is while it is being written.
    pub(super) fn unfinished(&self, id: u64, index: u32) -> PathBuf {
        self.path(id, index).with_extension(UNFINISHED)
    }

    /// A migration is over: work that has yet to notice must not make its folder again, when that is said to be gone.
    pub(super) fn close(&self, id: u64) {
        blocking(|| self.0.making.lock().insert(id));
    }

    /// Makes the folder of a migration, for this user alone, so that a power cut does not take it back.
    pub(super) fn make_folder(&self, id: u64) -> io::Result<()> {
        let (files, folder) = (self.files(), self.folder(id));
        blocking(|| {
            let closed = self.0.making.lock();
            if closed.contains(&id) {
                return Err(io::Error::other("the migration is over"));
            }
            if files.is_dir(&folder) {
                return Ok(());
            }
            files.create_private_dir(&folder)?;
            folder.ancestors().skip(1).take(2).try_for_each(|above| files.sync_dir(above))
        })
    }

    /// Gives a file that is whole and synced its name, durably: the groups are thawed because it is here.
    pub(super) fn finish(&self, id: u64, index: u32) -> io::Result<()> {
        self.files().rename(&self.unfinished(id, index), &self.path(id, index))?;
        self.files().sync_dir(&self.folder(id))
    }

    /// Whether a whole file of this length is here.
    pub fn has(&self, id: u64, index: u32, length: u64) -> bool {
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
        let pins = {
            let mut pins = self.0.pins.lock();
            let later = pins.split_off(&(id + 1, GroupId(0)));
            let own = pins.split_off(&(id, GroupId(0)));
            pins.extend(later);
            own
        };
        drop(pins);
        match self.files().remove_dir_all(&self.folder(id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// The rate at which this node dumps, all its groups together.
    pub(super) fn pace(&self, record: &Record) -> RateLimiter {
        let mut held = self.0.pace.lock();
        if held.0 != record.id {
            let rate = record.options.as_ref().map_or(0, |options| options.dump_bytes_per_second);
            *held = (record.id, RateLimiter::new(rate));
        }
        held.1.clone()
    }

    pub(super) fn pin(&self, id: u64, gid: GroupId) -> Option<Arc<ExportCheckpoint<ShardKv>>> {
        self.0.pins.lock().get(&(id, gid)).cloned()
    }

    /// Keeps a pin, unless there is one: the first one counts.
    pub(super) fn keep(
        &self,
        id: u64,
        gid: GroupId,
        pin: ExportCheckpoint<ShardKv>,
    ) -> Arc<ExportCheckpoint<ShardKv>> {
        self.0.pins.lock().entry((id, gid)).or_insert_with(|| Arc::new(pin)).clone()
    }
}

impl LocalFiles for StagingArea {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn LocalFile>> {
        Ok(Arc::new(Whole(self.files().open(path, OpenMode::Read)?)))
    }
}

/// A whole file, to be sent.
struct Whole(Box<dyn File>);

impl LocalFile for Whole {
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

    use flotilla_raft_store::{DataEngine, DirEntry, Lock, LogEngine, RocksDisk, RocksOptions, SystemFiles};
    use flotilla_types::EngineError;

    use super::*;

    /// A disk that knows which directories hold names that a power cut would take back.
    #[derive(Default)]
    struct Names(Mutex<BTreeSet<PathBuf>>);

    impl Names {
        fn changed(&self, path: &Path) {
            self.0.lock().extend(path.parent().map(Path::to_owned));
        }
    }

    impl Disk for Names {
        fn open_log(&self, _: &Path) -> io::Result<Arc<dyn LogEngine>> {
            unreachable!("a staging area has no database")
        }

        fn open_data(&self, _: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
            unreachable!("a staging area has no database")
        }

        fn open_data_read_only(&self, _: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
            unreachable!("a staging area has no database")
        }

        fn files(&self) -> &dyn Files {
            self
        }
    }

    macro_rules! as_the_system {
        ($($name:ident($($argument:ident: $of:ty),*) -> $answer:ty;)*) => {$(
            fn $name(&self, $($argument: $of),*) -> $answer {
                SystemFiles.$name($($argument),*)
            }
        )*};
    }

    impl Files for Names {
        as_the_system! {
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
            lock(path: &Path) -> io::Result<Option<Lock>>;
        }

        fn create_dir_all(&self, path: &Path) -> io::Result<()> {
            path.ancestors().take_while(|made| !made.is_dir()).for_each(|made| self.changed(made));
            SystemFiles.create_dir_all(path)
        }

        fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
            self.changed(to);
            SystemFiles.rename(from, to)
        }

        fn sync_dir(&self, dir: &Path) -> io::Result<()> {
            self.0.lock().remove(dir);
            SystemFiles.sync_dir(dir)
        }
    }

    #[test]
    fn a_power_cut_leaves_a_finished_file_its_name() {
        let dir = tempfile::tempdir().expect("a directory");
        let names = Arc::new(Names::default());
        let staging = StagingArea::open(names.clone(), dir.path()).expect("opens");
        staging.make_folder(7).expect("makes");
        fs::write(staging.unfinished(7, 1), b"whole").expect("writes");
        staging.finish(7, 1).expect("finishes");
        assert!(staging.has(7, 1, 5));
        assert_eq!(*names.0.lock(), BTreeSet::new(), "directories with names that are not synced");
    }

    #[test]
    fn a_start_removes_what_was_unfinished_and_keeps_what_was_whole() {
        let dir = tempfile::tempdir().expect("a directory");
        let disk: Arc<dyn Disk> = Arc::new(RocksDisk::new(&RocksOptions::default()));
        let staging = StagingArea::open(disk.clone(), dir.path()).expect("opens");
        assert_eq!(staging.local().expect("lists"), Vec::<u64>::new());
        staging.make_folder(7).expect("makes");
        fs::write(staging.path(7, 1), b"whole").expect("writes");
        fs::write(staging.unfinished(7, 2), b"torn").expect("writes");
        let staging = StagingArea::open(disk, dir.path()).expect("opens");
        assert!(staging.has(7, 1, 5) && !staging.has(7, 1, 6) && !staging.has(7, 2, 4));
        assert!(!staging.unfinished(7, 2).exists());
        assert_eq!(staging.local().expect("lists"), vec![7]);
        staging.discard(7).expect("discards");
        staging.discard(7).expect("again");
        assert_eq!(staging.local().expect("lists"), Vec::<u64>::new());
    }
}
