//! The tables that RocksDB removes are freed piecemeal, too ([`crate::unlink`]).
//!
//! After a compaction it removes hundreds of megabytes at once, and its own scheduler for that has no binding in Rust. So one thread looks
//! into the databases' directories, holds large tables open, and releases them when their names are gone.
//!
//! Small tables are too many to be held. Those that are about to go all together get a second name instead ([`foresee`]).
//!
//! Nothing rests on it. Any other table is freed on the spot, and the names that a crash leaves go with the next look.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirEntry, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once, Weak};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;

use crate::unlink::{self, CUT_BYTES};

/// Few tables live shorter than this.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A file or directory that has not changed for so long has come to rest.
const AT_REST: Duration = Duration::from_secs(5);
/// What is added to the name of a table that is about to go. RocksDB leaves such a file alone.
const SECOND_NAME: &str = ".obsolete";

static WATCHED: Mutex<Vec<Weak<Mutex<HeldTables>>>> = Mutex::new(Vec::new());

/// A database's directory is looked into for as long as this lives.
pub(crate) struct Watch {
    _tables: Arc<Mutex<HeldTables>>,
}

impl Watch {
    pub fn new(dir: &Path) -> Self {
        static STARTED: Once = Once::new();
        STARTED.call_once(|| {
            let thread = std::thread::Builder::new().name("flotilla-files".to_owned());
            if let Err(error) = thread.spawn(look_forever) {
                tracing::warn!(%error, "no thread to watch tables: the log may wait while they are freed");
            }
        });
        let tables = Arc::new(Mutex::new(HeldTables { dir: dir.to_owned(), ..HeldTables::default() }));
        let mut watched = WATCHED.lock();
        watched.retain(|tables| tables.strong_count() > 0);
        watched.push(Arc::downgrade(&tables));
        Self { _tables: tables }
    }
}

/// RocksDB will remove this table of a watched directory, at a time of its own choosing: a compaction that rests keeps all tables that
/// there were when it began, and by its end no snapshot may have them any more.
pub(crate) fn foresee(table: &Path) {
    let mut second = table.as_os_str().to_owned();
    second.push(SECOND_NAME);
    // It has one already, or it is freed on the spot.
    let _ = fs::hard_link(table, second);
}

fn look_forever() {
    loop {
        std::thread::sleep(LOOK_INTERVAL);
        let watched = WATCHED.lock().clone();
        let held_max = unlink::open_files_max() / 2 / watched.len().max(1);
        watched.iter().filter_map(Weak::upgrade).for_each(|tables| tables.lock().look(held_max));
    }
}

/// The tables of one directory.
#[derive(Default)]
struct HeldTables {
    dir: PathBuf,
    /// By name. None: it is not held, and will not be.
    known: BTreeMap<OsString, Option<File>>,
    /// When the directory had last changed, if the last look found everything at rest.
    unchanged_since: Option<SystemTime>,
    has_warned: bool,
}

impl HeldTables {
    fn look(&mut self, held_max: usize) {
        let changed = fs::metadata(&self.dir).and_then(|dir| dir.modified()).ok();
        if changed.is_some() && changed == self.unchanged_since {
            return;
        }
        let files = fs::read_dir(&self.dir).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        self.unchanged_since = changed.filter(|at| files.is_ok() && is_at_rest(*at));
        let files = files.unwrap_or_default();
        let mut gone = std::mem::take(&mut self.known);
        let mut held = gone.values().flatten().count();
        let is_table = |file: &&DirEntry| file.file_name().as_encoded_bytes().ends_with(b".sst");
        for table in files.iter().filter(is_table) {
            let file = match gone.remove(&table.file_name()).ok_or_else(|| table.metadata()) {
                Ok(known) => known,
                Err(Ok(new)) if new.len() >= CUT_BYTES && held < held_max => {
                    held += 1;
                    unlink::hold(&table.path())
                }
                Err(Ok(new)) if new.modified().is_ok_and(is_at_rest) => None,
                // It may still grow.
                Err(_) => {
                    self.unchanged_since = None;
                    continue;
                }
            };
            self.known.insert(table.file_name(), file);
        }
        gone.into_values().flatten().for_each(unlink::release);
        for second in files.iter().map(DirEntry::path).filter(|path| is_left_over(path)) {
            self.remove(&second);
        }
    }

    fn remove(&mut self, second: &Path) {
        let Err(error) = unlink::remove_file(second) else { return };
        self.unchanged_since = None;
        if error.kind() != io::ErrorKind::NotFound && !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(%error, file = %second.display(), "cannot remove a dropped table: trying on");
        }
    }
}

/// Whether it is the second name of a table that has lost its first.
fn is_left_over(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().ends_with(SECOND_NAME.as_bytes()) && !path.with_extension("").exists()
}

fn is_at_rest(changed: SystemTime) -> bool {
    changed.elapsed().is_ok_and(|age| age > AT_REST)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use crate::unlink::tests::Onlooker;

    fn create(path: PathBuf, bytes: u64) -> File {
        let file = File::create(path).expect("a file");
        file.set_len(bytes).expect("a length");
        file
    }

    #[test]
    fn only_a_table_without_any_name_is_cut_down() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = |name| dir.path().join(name);
        let mut tables = HeldTables { dir: dir.path().to_owned(), ..HeldTables::default() };
        let [live, linked] = ["1.sst", "2.sst"].map(|name| Onlooker::of(create(path(name), CUT_BYTES)));
        let growing = create(path("3.sst"), 1);
        fs::hard_link(path("2.sst"), path("backup")).expect("a link");
        tables.look(3);
        growing.set_len(CUT_BYTES).expect("a length");
        let grown = Onlooker::of(growing);
        // In this order they would be cut.
        for name in ["2.sst", "3.sst"] {
            fs::remove_file(path(name)).expect("removed");
            tables.look(3);
        }
        let deadline = Instant::now() + Duration::from_secs(60);
        while grown.slices() > 1 {
            assert!(Instant::now() < deadline, "an obsolete table keeps its space");
            std::thread::sleep(Duration::from_millis(5));
        }
        assert_eq!((live.slices(), linked.slices(), tables.known.len()), (3, 3, 1));
    }

    #[test]
    fn a_foreseen_table_is_freed_piecemeal_without_being_held() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (table, names) = (dir.path().join("1.sst"), || fs::read_dir(dir.path()).expect("list").count());
        let mut tables = HeldTables { dir: dir.path().to_owned(), ..HeldTables::default() };
        let onlooker = Onlooker::of(create(table.clone(), CUT_BYTES));
        foresee(&table);
        tables.look(0);
        assert_eq!((names(), onlooker.slices()), (2, 3), "RocksDB still has it");
        fs::remove_file(table).expect("removed");
        tables.look(0);
        assert_eq!(names(), 0);
        let deadline = Instant::now() + Duration::from_secs(60);
        while onlooker.slices() > 1 {
            assert!(Instant::now() < deadline, "it was not cut down");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    #[test]
    fn second_names_that_a_crash_left_go_when_they_can() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let [left, stuck] = ["1.sst.obsolete", "2.sst.obsolete"].map(|name| dir.path().join(name));
        create(left.clone(), 1);
        fs::create_dir(&stuck).expect("what cannot be removed as a file");
        File::open(dir.path()).and_then(|dir| dir.set_modified(SystemTime::UNIX_EPOCH)).expect("at rest");
        let mut tables = HeldTables { dir: dir.path().to_owned(), ..HeldTables::default() };
        tables.look(0);
        assert_eq!((left.exists(), tables.has_warned, tables.unchanged_since), (false, true, None));
    }

    #[test]
    fn only_so_many_are_held() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let mut tables = HeldTables { dir: dir.path().to_owned(), ..HeldTables::default() };
        for number in 0..5 {
            create(dir.path().join(format!("{number}.sst")), CUT_BYTES);
            tables.look(2);
        }
        assert_eq!(tables.known.values().flatten().count(), 2);
    }
}
