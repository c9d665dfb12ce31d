//! Checks this build against the files that each release has recorded in `releases/VERSION`.
//!
//! `make record-release` runs these tests in a mode in which they first write the files of the workspace's
//! version. Once that version is tagged, its files never change. A failure here means that a change needs a
//! gate (see `CONTRIBUTING.md`), not that the files need to be recorded again. No release's files are ever
//! deleted, because its data must open in every later release.

mod definitions;
mod interop;
mod replay;

use std::fs;
use std::path::{Path, PathBuf};

use flotilla_shardctrler_testkit::recording::DIRECTORY_VARIABLE;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/releases");

/// Returns whether the changelog has a dated section for `version`. Between releases, the workspace keeps the
/// version of the latest one.
fn is_released(version: &str) -> bool {
    include_str!("../../../../CHANGELOG.md").contains(&format!("\n## {version} - "))
}

/// Returns the path to which to write the file `name`, if a release is being recorded.
fn path_to_record(name: &str) -> Option<PathBuf> {
    std::env::var_os(DIRECTORY_VARIABLE)?;
    let version = env!("CARGO_PKG_VERSION");
    assert!(
        !is_released(version),
        "{version} is released, so its files must not be recorded again: first raise the workspace's version"
    );
    let dir = Path::new(RELEASES).join(version);
    fs::create_dir_all(&dir).expect("the directory can be created");
    Some(dir.join(name))
}

/// Returns the file `name` of every release.
fn recorded(name: &str) -> Vec<PathBuf> {
    let paths: Vec<_> = list(Path::new(RELEASES)).into_iter().map(|dir| dir.join(name)).collect();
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

#[test]
fn files_of_every_release_are_protected_from_recording() {
    let names = list(Path::new(RELEASES)).into_iter().filter_map(|dir| Some(dir.file_name()?.to_owned()));
    let mut unreleased = names.filter(|name| !is_released(&name.to_string_lossy()));
    // Only the release that is being made has files and no date yet.
    assert!(unreleased.all(|name| name == env!("CARGO_PKG_VERSION")));
    assert!(is_released("0.2.0") && !is_released("0.2"));
}
