//! Checks this build against the files that each release has recorded in `releases/VERSION`.
//!
//! `make record-release` runs these tests in a mode in which they first write the files of the workspace's
//! version. Once that version is tagged, its files never change. A failure here means that a change needs a
//! gate (see `CONTRIBUTING.md`), not that the files need to be recorded again. A release's
//! `data.tar.gz` and logs are deleted once this build no longer supports its cluster version.

mod definitions;
mod interop;
mod replay;

use std::fs;
use std::path::{Path, PathBuf};

use flotilla_shardctrler_testkit::recording::DIRECTORY_VARIABLE;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/releases");

/// Returns the path to which to write the file `name`, if a release is being recorded.
fn path_to_record(name: &str) -> Option<PathBuf> {
    std::env::var_os(DIRECTORY_VARIABLE)?;
    let dir = Path::new(RELEASES).join(env!("CARGO_PKG_VERSION"));
    fs::create_dir_all(&dir).expect("the directory can be created");
    Some(dir.join(name))
}

/// Returns the file `name` of every release that still has it. There must be one.
fn recorded(name: &str) -> Vec<PathBuf> {
    let paths = list(Path::new(RELEASES)).into_iter().map(|dir| dir.join(name));
    let paths: Vec<_> = paths.filter(|path| path.exists()).collect();
    assert!(!paths.is_empty(), "no release has recorded {name}");
    paths
}

/// Returns the sorted entries of `dir`.
fn list(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).expect("the directory exists");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("a directory entry").path()).collect();
    paths.sort();
    paths
}
