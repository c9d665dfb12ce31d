//! [`Cache`]: the scripts that `EVALSHA` can name on this node.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::source::{Sha, Source};

/// The most scripts in the cache.
pub(super) const SCRIPTS_MAX: usize = 10_000;
/// The most bytes of text in the cache. Bytecode takes a few times as much.
pub(super) const TEXT_BYTES_MAX: usize = 8 * 1024 * 1024;

/// How a script entered the cache. A client that sent `EVAL` still has the text at hand, so its script is
/// evicted first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    Eval,
    Load,
}

/// A script's place in the order of eviction: its origin, and the number of its last use.
type Rank = (Origin, u64);

/// A cache of scripts that evicts the least recently used one.
#[derive(Default)]
pub(super) struct Cache {
    ranks: HashMap<Sha, Rank>,
    sources: BTreeMap<Rank, Arc<Source>>,
    uses: u64,
    text_bytes: usize,
}

impl Cache {
    /// Returns the number of scripts and the bytes of their texts.
    pub fn size(&self) -> (usize, usize) {
        (self.sources.len(), self.text_bytes)
    }

    /// Returns a script, and counts that as a use.
    pub fn get(&mut self, sha: Sha) -> Option<Arc<Source>> {
        let source = Arc::clone(self.sources.get(self.ranks.get(&sha)?)?);
        self.insert(&source, Origin::Eval);
        Some(source)
    }

    /// Adds a script or counts a use of it. A script that was once loaded stays a loaded one.
    pub fn insert(&mut self, source: &Arc<Source>, origin: Origin) {
        let origin = self.remove(source.sha).map_or(origin, |earlier| earlier.max(origin));
        while self.sources.len() >= SCRIPTS_MAX || self.text_bytes + source.text.len() > TEXT_BYTES_MAX {
            let Some(evicted) = self.sources.values().next() else { break };
            self.remove(evicted.sha);
        }
        self.uses += 1;
        self.text_bytes += source.text.len();
        self.ranks.insert(source.sha, (origin, self.uses));
        self.sources.insert((origin, self.uses), Arc::clone(source));
    }

    /// Removes a script and returns its origin.
    pub fn remove(&mut self, sha: Sha) -> Option<Origin> {
        let rank = self.ranks.remove(&sha)?;
        self.text_bytes -= self.sources.remove(&rank)?.text.len();
        Some(rank.0)
    }
}
