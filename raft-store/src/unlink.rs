//! Removing large files piecemeal. To free their space may take a disk a millisecond a megabyte, and syncs of the log wait meanwhile.
//!
//! A file loses its name at once, but the system frees it only when it is closed: that is left to one thread, which cuts it down slice
//! by slice and rests after each. If the process ends first the system frees the rest, so nobody waits for that thread.
//!
//! Only a file without any name is cut, so no snapshot or backup that links to it loses a byte. Nor is one that this process has open
//! elsewhere: a dump may still read the tables of a replica that was removed.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::fstatvfs;
use rustix::process::{Resource, getrlimit};

/// Smaller files are freed on the spot...
const LARGE_BYTES: u64 = 256 * 1024;
/// ... and so is any while so many wait, or this part of the files that the process may have open.
const WAITING_MAX: u64 = 4096;
const OPEN_FILES_PART: u64 = 16;
/// Files of this size and more are cut down. Tables that come in bulk are smaller, and many.
pub(crate) const CUT_BYTES: u64 = 6 * 1024 * 1024;
/// So much of them is freed at a time.
const SLICE_BYTES: u64 = 2 * 1024 * 1024;
/// A rest is so many times as long as it took to free the slice before.
const REST_FACTOR: u32 = 29;
/// No file waits longer for rests: its space may be needed...
const DELAY_MAX: Duration = Duration::from_secs(20);
/// ... and none at all while what waits is more than this part of the space that is left, or nearly as many files as may wait.
const SPACE_PART: u64 = 8;

static BACKLOG: Mutex<Backlog> = Mutex::new(Backlog { files: 0, bytes: 0 });

/// A file without a name.
struct Nameless {
    file: File,
    bytes: u64,
    since: Instant,
}

/// Those that wait.
static NAMELESS: LazyLock<SyncSender<Nameless>> = LazyLock::new(|| {
    let (sender, files) = sync_channel(open_files_max());
    let thread = std::thread::Builder::new().name("flotilla-unlink".to_owned());
    if let Err(error) = thread.spawn(move || free(&files)) {
        tracing::warn!(%error, "no thread to free files piecemeal: whoever removes one waits for it");
    }
    sender
});

/// How many files may be kept open only to be freed later.
pub(crate) fn open_files_max() -> usize {
    let allowed = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    WAITING_MAX.min(allowed / OPEN_FILES_PART) as usize
}

fn free(files: &Receiver<Nameless>) {
    for Nameless { file, mut bytes, since } in files {
        let space = fstatvfs(&file).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        let bound = Backlog { files: open_files_max() * 7 / 8, bytes: space / SPACE_PART };
        cut_down(file, |took| {
            let slice_bytes = bytes.min(SLICE_BYTES);
            bytes -= slice_bytes;
            let rest = BACKLOG.lock().freed(slice_bytes, took, since.elapsed(), &bound);
            std::thread::sleep(rest);
        });
        BACKLOG.lock().remove(bytes);
    }
}

/// What waits to be freed, with what is left of the file that is being freed.
struct Backlog {
    files: usize,
    bytes: u64,
}

impl Backlog {
    fn add(&mut self, bytes: u64) {
        (self.files, self.bytes) = (self.files + 1, self.bytes + bytes);
    }

    fn remove(&mut self, bytes: u64) {
        (self.files, self.bytes) = (self.files - 1, self.bytes - bytes);
    }

    /// A slice of the oldest file, which has that `age`, took so long: how long to rest. Not at all beyond `bound`.
    ///
    /// Each slice has its share of the time that is left: if the first ones rested as long as they like, all others would go at once in the end.
    fn freed(&mut self, slice_bytes: u64, took: Duration, age: Duration, bound: &Self) -> Duration {
        let slices = u32::try_from(self.bytes / slice_bytes.max(1)).unwrap_or(u32::MAX);
        self.bytes -= slice_bytes;
        if self.files > bound.files || self.bytes > bound.bytes {
            return Duration::ZERO;
        }
        let share = DELAY_MAX.saturating_sub(age) / slices.max(1);
        (took * REST_FACTOR).min(share.saturating_sub(took))
    }
}

/// Tells `rest` how long each slice took. What cannot be cut goes when the file is closed.
fn cut_down(file: File, mut rest: impl FnMut(Duration)) {
    let found = file.metadata().ok().filter(|found| found.len() >= CUT_BYTES && is_open_once(found));
    let slices = found.map_or(0, |found| found.len().div_ceil(SLICE_BYTES));
    for left in (1..slices).rev() {
        let began = Instant::now();
        if file.set_len(left * SLICE_BYTES).is_err() {
            break;
        }
        rest(began.elapsed());
    }
    let began = Instant::now();
    drop(file);
    rest(began.elapsed());
}

/// Whether this process has only one descriptor of a file. Without a name it gets no more.
fn is_open_once(file: &Metadata) -> bool {
    let Ok(all) = fs::read_dir("/proc/self/fd").and_then(Iterator::collect::<io::Result<Vec<_>>>) else {
        return false;
    };
    let open = all.iter().filter_map(|open| fs::metadata(open.path()).ok());
    open.filter(|open| (open.dev(), open.ino()) == (file.dev(), file.ino())).count() == 1
}

/// Keeps a file's space from being freed with its last name, until [`release`].
pub(crate) fn hold(path: &Path) -> Option<File> {
    File::options().write(true).open(path).ok()
}

/// Closes a file that was held. If it has no name any more, its space comes back piecemeal.
pub(crate) fn release(file: File) {
    // Some file systems give an open file a hidden name instead, and its directory could not go.
    let Some(bytes) = file.metadata().ok().filter(|now| now.nlink() == 0).map(|now| now.len()) else {
        return;
    };
    BACKLOG.lock().add(bytes);
    if NAMELESS.try_send(Nameless { file, bytes, since: Instant::now() }).is_err() {
        BACKLOG.lock().remove(bytes);
    }
}

/// As [`fs::remove_file`]; the space may come back later.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    let frees_much = found.is_file() && found.nlink() == 1 && found.len() >= LARGE_BYTES;
    let file = if frees_much { hold(path) } else { None };
    fs::remove_file(path)?;
    file.into_iter().for_each(release);
    Ok(())
}

/// As [`fs::remove_dir_all`]; the space may come back later.
pub(crate) fn remove_dir_all(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        for entry in fs::read_dir(path)?.flatten() {
            let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
            // What fails here fails again below.
            let _ = if is_dir { remove_dir_all(&entry.path()) } else { remove_file(&entry.path()) };
        }
    }
    fs::remove_dir_all(path)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// Another process that has a file open: it sees what becomes of that, and does not count as a reader.
    pub struct Onlooker(Child);

    impl Onlooker {
        pub fn of(file: File) -> Self {
            Self(Command::new("cat").stdin(Stdio::piped()).stdout(file).spawn().expect("a process"))
        }

        pub fn slices(&self) -> u64 {
            let file = fs::metadata(format!("/proc/{}/fd/1", self.0.id())).expect("it is open");
            file.len().div_ceil(SLICE_BYTES)
        }
    }

    impl Drop for Onlooker {
        fn drop(&mut self) {
            let _ = self.0.wait();
        }
    }

    #[test]
    fn a_file_is_freed_a_slice_at_a_time_unless_somebody_reads_it() {
        let file = tempfile::tempfile().expect("temporary file");
        file.set_len(CUT_BYTES + 1).expect("a length");
        let again = || file.try_clone().expect("a descriptor");
        let onlooker = Onlooker::of(again());
        cut_down(again(), drop);
        assert_eq!(onlooker.slices(), 4, "it is still open here");
        let mut left = Vec::new();
        cut_down(file, |_| left.push(onlooker.slices()));
        assert_eq!(left, [3, 2, 1, 1], "the last one goes with the last descriptor");
    }

    #[test]
    fn a_backlog_is_freed_evenly_and_in_time_or_at_once_if_room_is_short() {
        let ms = Duration::from_millis;
        let of = |files, slices| Backlog { files, bytes: slices * SLICE_BYTES };
        let (mut backlog, mut age) = (of(1, 2000), Duration::ZERO);
        while backlog.bytes > 0 {
            let rest = backlog.freed(SLICE_BYTES, ms(2), age, &of(1, 2000));
            assert_eq!(rest, ms(8), "after {age:?}");
            age += ms(2) + rest;
        }
        assert_eq!(age, DELAY_MAX);
        let rest = |bound| of(5, 10).freed(SLICE_BYTES, ms(2), ms(0), &bound);
        assert_eq!([of(5, 9), of(4, 9), of(5, 8)].map(rest), [ms(2) * REST_FACTOR, ms(0), ms(0)]);
    }

    #[test]
    fn names_go_at_once_space_follows_and_links_are_not_followed() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (gone, kept) = (dir.path().join("gone"), dir.path().join("kept"));
        let large = vec![7; LARGE_BYTES as usize];
        for dir in [&gone, &gone.join("below"), &kept] {
            fs::create_dir(dir).and_then(|()| fs::write(dir.join("file"), &large)).expect("a file");
        }
        fs::hard_link(kept.join("file"), gone.join("hard")).expect("a link");
        for soft in [gone.join("soft"), dir.path().join("soft")] {
            std::os::unix::fs::symlink(&kept, soft).expect("a link");
        }
        remove_dir_all(&gone).and_then(|()| remove_dir_all(&dir.path().join("soft"))).expect("removed");
        assert_eq!(fs::read_dir(dir.path()).expect("list").count(), 1);
        assert_eq!(fs::read(kept.join("file")).expect("read"), large);
        let is_ours =
            |open: fs::DirEntry| fs::read_link(open.path()).is_ok_and(|file| file.starts_with(&gone));
        let deadline = Instant::now() + 3 * DELAY_MAX;
        while fs::read_dir("/proc/self/fd").expect("list").flatten().any(is_ours) {
            assert!(Instant::now() < deadline, "a removed file stays open");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}
