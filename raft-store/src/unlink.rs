//! Removing large files piecemeal. To free their space may take a disk a millisecond a megabyte, and syncs of the log wait meanwhile.
//!
//! A file loses its name at once, but the system frees it only when it is closed: that is left to one thread, which rests after each. If
//! the process ends first the system frees the rest, so nobody waits for that thread.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};

/// Smaller files are freed on the spot...
const LARGE_BYTES: u64 = 256 * 1024;
/// ... and so is any while so many wait, or this part of the files that the process may have open.
const WAITING_MAX: u64 = 4096;
const OPEN_FILES_PART: u64 = 16;
/// A rest is so many times as long as it took to free the file before.
const REST_FACTOR: u32 = 9;
/// No file waits longer for rests: its space may be needed.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// Files without names, and since when.
static NAMELESS: LazyLock<SyncSender<(File, Instant)>> = LazyLock::new(|| {
    let allowed = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let (sender, files) = sync_channel(WAITING_MAX.min(allowed / OPEN_FILES_PART) as usize);
    let thread = std::thread::Builder::new().name("flotilla-unlink".to_owned());
    if let Err(error) = thread.spawn(move || free(&files)) {
        tracing::warn!(%error, "no thread to free files piecemeal: whoever removes one waits for it");
    }
    sender
});

fn free(files: &Receiver<(File, Instant)>) {
    for (file, since) in files {
        let began = Instant::now();
        drop(file);
        std::thread::sleep((began.elapsed() * REST_FACTOR).min(DELAY_MAX.saturating_sub(since.elapsed())));
    }
}

/// As [`fs::remove_file`]; the space may come back later.
pub(crate) fn remove_file(path: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    let frees_much = found.is_file() && found.nlink() == 1 && found.len() >= LARGE_BYTES;
    let file = if frees_much { File::open(path).ok() } else { None };
    fs::remove_file(path)?;
    // Some file systems give an open file a hidden name instead, and its directory could not go.
    if let Some(file) = file.filter(|file| file.metadata().is_ok_and(|now| now.nlink() == 0)) {
        drop(NAMELESS.try_send((file, Instant::now())));
    }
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
mod tests {
    use super::*;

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
        let deadline = Instant::now() + 6 * DELAY_MAX;
        while fs::read_dir("/proc/self/fd").expect("list").flatten().any(is_ours) {
            assert!(Instant::now() < deadline, "a removed file stays open");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}
