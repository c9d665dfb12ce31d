//! Changes between what is durable and what is seen, of one file and of one directory.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::image::Entry;
use flotilla_env::Rng;

/// A change of a file's bytes.
#[derive(Clone, Debug)]
pub(super) enum FileChange {
    Write { offset: usize, bytes: Arc<Vec<u8>> },
    SetLen(usize),
}

impl FileChange {
    pub fn apply(&self, file: &mut Arc<Vec<u8>>) {
        match self {
            // Most files are written in one piece: what is seen of them and what is durable are the same bytes.
            Self::Write { offset: 0, bytes } if file.is_empty() => *file = bytes.clone(),
            Self::Write { offset, bytes } => {
                let file = Arc::make_mut(file);
                file.resize(file.len().max(*offset), 0);
                // Some replace others, the rest comes behind the end.
                let overlap = bytes.len().min(file.len() - offset);
                file[*offset..offset + overlap].copy_from_slice(&bytes[..overlap]);
                file.extend_from_slice(&bytes[overlap..]);
            }
            Self::SetLen(length) => Arc::make_mut(file).resize(*length, 0),
        }
    }

    /// A part of it, as a power cut in the middle of it leaves.
    pub fn torn(&self, rng: &Rng) -> Option<Self> {
        let Self::Write { offset, bytes } = self else { return None };
        let kept = usize::try_from(rng.below(bytes.len() as u64)).ok()?;
        let mut bytes = bytes.to_vec();
        match rng.permille(500) {
            true => bytes.truncate(kept),
            // The file has grown already, the bytes have not arrived.
            false => bytes[kept..].fill(0),
        }
        Some(Self::Write { offset: *offset, bytes: Arc::new(bytes) })
    }
}

/// A file's bytes.
#[derive(Clone, Debug, Default)]
pub(super) struct FileContent {
    pub durable: Arc<Vec<u8>>,
    pub visible: Arc<Vec<u8>>,
    pub unsynced: Vec<FileChange>,
}

/// A change of a directory's names.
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

/// A directory's names.
#[derive(Clone, Debug, Default)]
pub(super) struct DirContent {
    pub durable: BTreeMap<String, Entry>,
    pub visible: BTreeMap<String, Entry>,
    pub unsynced: Vec<DirChange>,
}

/// How many of `count` changes are kept: often all, often none, else any number.
pub(super) fn random_prefix_len(count: usize, rng: &Rng) -> usize {
    match rng.below(4) {
        0 => count,
        1 => 0,
        _ => usize::try_from(rng.below(count as u64 + 1)).unwrap_or(count),
    }
}
