//! Corruption at rest: a bit flip or a truncation of one file while the node is down.

use std::path::Path;

use super::image::{DiskImage, Inode};
use flotilla_env::Rng;

/// A class of files that a fault can target.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum FileKind {
    /// A file of the log database.
    Log,
    /// A file of a replica's live database.
    Data,
    /// A file of a retained Raft snapshot.
    Snapshot,
    /// The Raft log's sync marker.
    SyncMarker,
    /// The identity file, which names the cluster, node and disk.
    Identity,
    /// The node's cached topology.
    Topology,
    /// Any file.
    Any,
}

impl FileKind {
    /// Returns whether the file at `path` is of this kind.
    pub fn matches(self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let has_ancestor = |start: &str| {
            path.parent().is_some_and(|dir| {
                dir.components().any(|part| part.as_os_str().to_string_lossy().starts_with(start))
            })
        };
        match self {
            Self::Log => has_ancestor("log"),
            Self::Data => has_ancestor("db-"),
            Self::Snapshot => has_ancestor("snapshot-"),
            Self::SyncMarker => name == "mark",
            Self::Identity => name == "identity",
            Self::Topology => name == "topology",
            Self::Any => true,
        }
    }
}

fn choose_file(image: &DiskImage, kind: FileKind, rng: &Rng) -> Option<(String, Inode, u64)> {
    let files = image.all_files().into_iter();
    let candidates: Vec<_> = files
        .map(|(path, inode)| (path, inode, image.bytes(inode).len() as u64))
        .filter(|(path, _, bytes)| *bytes > 0 && kind.matches(path))
        .collect();
    let (path, inode, bytes) = rng.pick(&candidates)?;
    Some((path.display().to_string(), *inode, *bytes))
}

/// Flips one bit in a random non-empty file of `kind`. Returns a description, or `None` if there is no such
/// file.
pub fn flip_random_bit(image: &mut DiskImage, kind: FileKind, rng: &Rng) -> Option<String> {
    let (path, inode, bytes) = choose_file(image, kind, rng)?;
    let bit = rng.below(8 * bytes);
    image.flip_bit(inode, bit);
    Some(format!("bit {bit} of {path}"))
}

/// Truncates a random non-empty file of `kind`. Returns a description, or `None` if there is no such file.
pub fn truncate(image: &mut DiskImage, kind: FileKind, rng: &Rng) -> Option<String> {
    let (path, inode, bytes) = choose_file(image, kind, rng)?;
    let length = rng.below(bytes);
    image.truncate(inode, length);
    Some(format!("{path} truncated from {bytes} to {length} bytes"))
}
