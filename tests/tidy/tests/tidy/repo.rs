//! Access to the repository's files.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the repository's root directory.
pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is tests/tidy").to_owned()
}

/// Returns the directories of the workspace's crates, relative to the root.
pub fn members() -> Vec<String> {
    let manifest: toml::Table = read(&root().join("Cargo.toml")).parse().expect("the root manifest is TOML");
    let members = manifest["workspace"]["members"].as_array().expect("a list of members");
    members.iter().map(|member| member.as_str().expect("a path").to_owned()).collect()
}

/// Returns a file's contents. Panics with the file's path if it cannot be read.
pub fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}

/// Formats a path relative to the repository's root.
pub fn relative_path(path: &Path) -> String {
    path.strip_prefix(root()).unwrap_or(path).display().to_string()
}

/// Returns the sorted paths of all files under `dir` that have one of the extensions. Skips `target` and
/// hidden directories.
pub fn files(dir: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(dir) else { return Vec::new() };
    let mut found = Vec::new();
    for path in entries.map(|entry| entry.expect("a readable directory entry").path()) {
        let file_name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if path.is_dir() && file_name != "target" && !file_name.starts_with('.') {
            found.extend(files(&path, extensions));
        } else if path.extension().is_some_and(|ext| extensions.iter().any(|extension| ext == *extension)) {
            found.push(path);
        }
    }
    found.sort();
    found
}
