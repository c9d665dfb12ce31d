//! Detects that the log's files were removed, moved or replaced while the node is running.
//!
//! An open file stays writable after its name is gone, and an fsync of it succeeds. The node would go on
//! acknowledging writes that no restart can find. The usual causes are `rm -rf` in the wrong directory, a
//! cleanup job that deletes `*.log`, and a file system that is mounted over the directory after the start.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::wal_corruption::wal_number;

/// A listing can miss a WAL file that RocksDB creates or renames meanwhile, so it is repeated this often
/// before the WAL counts as removed.
const LISTINGS_MAX: usize = 3;

/// Checks that the files which RocksDB has open are still those in the log's directory.
pub(crate) struct RemovalCheck {
    dir: PathBuf,
    /// RocksDB's lock file. RocksDB keeps it open, so no other file can get its inode number.
    lock: PathBuf,
    /// The device and inode numbers of `lock`.
    lock_id: (u64, u64),
    /// The number and path of the newest WAL file that a listing has found.
    wal: (u64, PathBuf),
}

impl RemovalCheck {
    /// Records the files of the open database in `dir`.
    pub fn new(dir: &Path) -> io::Result<Self> {
        let lock = dir.join("LOCK");
        let wal = newest_wal(dir, 0)?;
        Ok(Self { dir: dir.to_owned(), lock_id: file_id(&lock)?, lock, wal })
    }

    /// Fails if the directory is no longer the one that was opened, or has lost its WAL. Usually costs two
    /// `stat` calls.
    pub fn check(&mut self) -> io::Result<()> {
        match file_id(&self.lock) {
            Ok(id) if id == self.lock_id => {}
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => return Err(removed(&self.dir.display())),
        }
        // RocksDB deletes or recycles a WAL file only after it has switched to a newer one.
        if !self.wal.1.try_exists()? {
            self.wal = newest_wal(&self.dir, self.wal.0)?;
        }
        Ok(())
    }
}

fn file_id(path: &Path) -> io::Result<(u64, u64)> {
    fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Returns the newest WAL file in `dir`. Fails unless its number is greater than `after`.
fn newest_wal(dir: &Path, after: u64) -> io::Result<(u64, PathBuf)> {
    for _ in 0..LISTINGS_MAX {
        let paths = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        let newest = paths.into_iter().filter_map(|path| Some((wal_number(&path)?, path))).max();
        if let Some(newest) = newest.filter(|(number, _)| *number > after) {
            return Ok(newest);
        }
    }
    Err(removed(&format_args!("the WAL (*.log) in {}", dir.display())))
}

fn removed(what: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("{what} was removed, moved or replaced while the node was running"))
}
