//! [`Cache`]: the scripts that `EVALSHA` can name on this node.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use flotilla_types::shares::{self, Account, Ledger, UNMETERED};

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

/// A cache of scripts that evicts the least recently used one. A user who has its share evicts its own.
#[derive(Default)]
pub(super) struct Cache {
    /// The rank of each script, and the account that added it.
    ranks: HashMap<Sha, (Rank, Account)>,
    by_account: BTreeSet<(Account, Rank)>,
    ledger: Ledger,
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
        let source = Arc::clone(self.sources.get(&self.ranks.get(&sha)?.0)?);
        self.insert(&source, Origin::Eval, UNMETERED);
        Some(source)
    }

    /// Adds a script or counts a use of it. A script that was once loaded stays a loaded one, and it stays
    /// with its first account.
    pub fn insert(&mut self, source: &Arc<Source>, origin: Origin, account: Account) {
        let (origin, account) = match self.remove(source.sha) {
            Some((earlier, first_account)) => (earlier.max(origin), first_account),
            None => {
                self.evict_beyond_share(account);
                (origin, account)
            }
        };
        while self.sources.len() >= SCRIPTS_MAX || self.text_bytes + source.text.len() > TEXT_BYTES_MAX {
            let Some(evicted) = self.sources.values().next() else { break };
            self.remove(evicted.sha);
        }
        self.uses += 1;
        self.text_bytes += source.text.len();
        self.ranks.insert(source.sha, ((origin, self.uses), account));
        self.by_account.insert((account, (origin, self.uses)));
        shares::charge(&mut self.ledger, account, cost(source));
        self.sources.insert((origin, self.uses), Arc::clone(source));
    }

    fn evict_beyond_share(&mut self, account: Account) {
        while shares::check(&self.ledger, account, TEXT_BYTES_MAX as u64).is_err() {
            let own = (account, (Origin::Eval, 0))..=(account, (Origin::Load, u64::MAX));
            let Some(&(_, rank)) = self.by_account.range(own).next() else { break };
            let sha = self.sources[&rank].sha;
            self.remove(sha);
        }
    }

    /// Removes a script and returns its origin and its account.
    pub fn remove(&mut self, sha: Sha) -> Option<(Origin, Account)> {
        let (rank, account) = self.ranks.remove(&sha)?;
        let source = self.sources.remove(&rank)?;
        self.text_bytes -= source.text.len();
        self.by_account.remove(&(account, rank));
        shares::release(&mut self.ledger, account, cost(&source));
        Some((rank.0, account))
    }
}

/// Returns the bytes that a script counts as in a share, which thereby also bounds the number of scripts.
fn cost(source: &Source) -> u64 {
    source.text.len().max(TEXT_BYTES_MAX / SCRIPTS_MAX) as u64
}
