//! The unsynced changes of a file or directory: visible to the process, but not yet durable.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::image::Entry;
use flotilla_env::Rng;

/// A change to the contents of a file.
#[derive(Clone, Debug)]
pub(super) enum FileChange {
    Write { offset: usize, bytes: Arc<Vec<u8>> },
    SetLen(usize),
}

impl FileChange {
    pub fn apply(&self, file: &mut Arc<Vec<u8>>) {
        match self {
            // Most files are written with a single call, so the visible and durable contents can share a
            // buffer.
            Self::Write { offset: 0, bytes } if file.is_empty() => *file = bytes.clone(),
            Self::Write { offset, bytes } => {
                let file = Arc::make_mut(file);
                file.resize(file.len().max(*offset), 0);
                // Overwrite the existing bytes, then append the remainder.
                let overlap = bytes.len().min(file.len() - offset);
                file[*offset..offset + overlap].copy_from_slice(&bytes[..overlap]);
                file.extend_from_slice(&bytes[overlap..]);
            }
            Self::SetLen(length) => Arc::make_mut(file).resize(*length, 0),
        }
    }

    /// Returns a random partial version of a write, as a power cut might leave it.
    pub fn torn(&self, rng: &Rng) -> Option<Self> {
        let Self::Write { offset, bytes } = self else { return None };
        let kept = usize::try_from(rng.below(bytes.len() as u64)).ok()?;
        let mut bytes = bytes.to_vec();
        match rng.permille(500) {
            true => bytes.truncate(kept),
            // The new file size reached the disk, but some of the data did not.
            false => bytes[kept..].fill(0),
        }
        Some(Self::Write { offset: *offset, bytes: Arc::new(bytes) })
    }
}

/// The durable and visible contents of a file.
#[derive(Clone, Debug, Default)]
pub(super) struct FileContent {
    pub durable: Arc<Vec<u8>>,
    pub visible: Arc<Vec<u8>>,
    pub unsynced: Vec<FileChange>,
    /// Whether corruption was injected into the file.
    pub is_corrupt: bool,
}

/// A change to the entries of a directory.
#[derive(Clone, Debug)]
pub(super) enum DirChange {
    Put(String, Entry),
    Remove(String),
    Rename(String, String),
}

impl DirChange {
    pub fn apply(&self, names: &mut BTreeMap<String, Entry>) {
        match self {
            Self::Put(name, entry) => drop(names.insert(name.clone(), *entry)),
            Self::Remove(name) => drop(names.remove(name)),
            Self::Rename(from, to) => {
                if let Some(entry) = names.remove(from) {
                    names.insert(to.clone(), entry);
                }
            }
        }
    }
}

/// The durable and visible entries of a directory.
#[derive(Clone, Debug, Default)]
pub(super) struct DirContent {
    pub durable: BTreeMap<String, Entry>,
    pub visible: BTreeMap<String, Entry>,
    pub unsynced: Vec<DirChange>,
}

/// Returns how many of `count` unsynced changes survive a power cut, biased towards all and none.
pub(super) fn random_prefix_len(count: usize, rng: &Rng) -> usize {
    match rng.below(4) {
        0 => count,
        1 => 0,
        _ => usize::try_from(rng.below(count as u64 + 1)).unwrap_or(count),
    }
}
