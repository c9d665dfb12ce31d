//! Takes an empty directory into use as a data directory, without touching anyone else's files.
//!
//! A node creates, replaces and deletes files under common names such as `log` and `data`. It may do so only
//! in a directory that was empty when it first used it. The file `identity` proves that for a complete data
//! directory, and the marker file for one whose creation was interrupted.

use std::io;
use std::path::Path;

use crate::error::StoreError;
use crate::files::{DirEntry, FileSystem, OpenMode};

/// Created before every other file, and removed after `identity` is written.
const MARKER_FILE: &str = "flotilla-creating";

/// Checks that `dir`, which has no identity, is empty or was left by an interrupted creation.
pub(crate) fn check_unused(files: &dyn FileSystem, dir: &Path) -> Result<(), StoreError> {
    let entries =
        files.list(dir).map_err(|error| StoreError::io(format!("list {}", dir.display()), error))?;
    let has = |name: &str| entries.iter().any(|entry| entry.name == name);
    // `data` is created after the identity.
    if has("data") && has("mark") && has("log") {
        let detail = "it contains replica data but no identity file";
        return Err(StoreError::corrupt(format!("data directory {}", dir.display()), detail).node_wide());
    }
    if has(MARKER_FILE) && !has("data") {
        return Ok(());
    }
    let is_harmless = |entry: &&DirEntry| match entry.name.as_str() {
        "LOCK" => !entry.is_dir && entry.bytes == 0,
        name => belongs_to_file_system(name),
    };
    match entries.iter().find(|entry| !is_harmless(entry)) {
        Some(entry) => Err(StoreError::NotEmpty { dir: dir.to_owned(), entry: entry.name.clone() }),
        None => Ok(()),
    }
}

/// Returns whether `name` is `lost+found` or hidden, like `.snapshot`. A node keeps no data under such names.
pub(crate) fn belongs_to_file_system(name: &str) -> bool {
    name == "lost+found" || name.starts_with('.')
}

/// Durably marks `dir` as being created. [`check_unused`] must have accepted it.
pub(crate) fn begin(files: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    files.open(&dir.join(MARKER_FILE), OpenMode::Create)?.sync()?;
    files.sync_dir(dir)
}

/// Removes the marker from `dir`, which has an identity. A failure is harmless, and the next start retries.
pub(crate) fn finish(files: &dyn FileSystem, dir: &Path) {
    let marker = dir.join(MARKER_FILE);
    if files.is_file(&marker) {
        let _ = files.remove_file(&marker);
    }
}
