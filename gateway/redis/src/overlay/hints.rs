//! [`Hint`]: what a node remembers of a key, so that later work on it needs fewer runs and loads.
//!
//! A job queue's script reads keys that it does not declare, and that an earlier script has written. If a run
//! guesses that they still have those values, it usually need not be repeated. A hint may be wrong: its key
//! is loaded and compared like any other.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_proto::kv_v1::Txn;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_types::keys::{generation_of, split_database};
use flotilla_types::shares::Account;

use super::{Loaded, Metadata, Need, Overlay, Root, SMALL_VALUE_BYTES_MAX, Type};
use crate::page_cache::PageCache;

/// The values that one run may guess, and the rows of a commit that are remembered.
const ROWS_MAX: usize = 1024;
/// The pages of a [`Hint::Pages`], and their size. Writes that change more are unlikely to repeat.
const PAGES_MAX: usize = 32;
const PAGES_BYTES_MAX: usize = 128 * 1024;

#[derive(Clone)]
pub(crate) enum Hint {
    /// A small row without pages. Only the account that has seen it may use it, because even a discarded run
    /// could reveal a deleted value by the time that it takes.
    Row(Account, Type, Bytes),
    /// The keys of the pages that the node has written last. The nodes that take turns on a queue or a small
    /// collection keep writing the same ones.
    Pages(Vec<Bytes>),
}

impl Hint {
    pub fn memory_bytes(&self) -> usize {
        match self {
            Self::Row(.., value) => value.len(),
            Self::Pages(keys) => keys.iter().map(|key| size_of::<Bytes>() + key.len()).sum(),
        }
    }

    fn row(account: Account, kind: Type, value: &[u8]) -> Option<Self> {
        let fits =
            value.len() <= SMALL_VALUE_BYTES_MAX && (kind == Type::String || generation_of(value) == 0);
        fits.then(|| Self::Row(account, kind, Bytes::copy_from_slice(value)))
    }
}

/// The values that the latest run has taken from hints.
#[derive(Default)]
pub(super) struct Guesses {
    /// `None` if the attempt uses no hints of rows.
    source: Option<(Arc<PageCache>, Account)>,
    rows: HashMap<Bytes, Guess>,
}

struct Guess {
    /// It has no expiry.
    row: Loaded,
    has_read_expiry: bool,
}

impl Guesses {
    pub fn clear(&mut self) {
        self.rows.clear();
    }

    pub fn get(&self, key: &Bytes) -> Option<&Loaded> {
        self.rows.get(key).map(|guess| &guess.row)
    }

    /// Takes the hint for `key`, if there is one. The run must not have read the key yet.
    pub fn add(&mut self, key: &Bytes) {
        if let Some((cache, account)) = &self.source
            && self.rows.len() < ROWS_MAX
            && let Some(Hint::Row(owner, kind, value)) = cache.hint(key)
            && owner == *account
        {
            let metadata = Some(Metadata { kind, length: value.len(), expiry: None });
            let root = if kind == Type::String { None } else { Root::decode(kind, &value) };
            let row = Loaded { metadata, value: Some(value), root, version: 0, read: 0 };
            self.rows.insert(key.clone(), Guess { row, has_read_expiry: false });
        }
    }

    pub fn record_expiry_read(&mut self, key: &Bytes) {
        if let Some(guess) = self.rows.get_mut(key) {
            guess.has_read_expiry = true;
        }
    }
}

impl Overlay {
    /// Makes this attempt guess values from the hints of `account`.
    pub fn use_hints(&mut self, account: Account) {
        self.guesses.source = self.pages.cache.clone().map(|cache| (cache, account));
    }

    /// Returns whether the latest run would have been the same if it had known that `key` is as `loaded`.
    /// Removes a hint that is wrong.
    pub(super) fn check_guess(&self, key: &Bytes, loaded: &Loaded) -> bool {
        let Some(Guess { row, has_read_expiry }) = self.guesses.rows.get(key) else {
            return loaded.metadata.is_none();
        };
        let kind = |row: &Loaded| row.metadata.map(|metadata| metadata.kind);
        let is_equal = kind(row) == kind(loaded) && row.value == loaded.value;
        if !is_equal && let Some(cache) = &self.pages.cache {
            cache.set_hint(key, None);
        }
        let has_wrong_expiry = *has_read_expiry && loaded.metadata.is_some_and(|it| it.expiry.is_some());
        // An observed time must be later than the load of a key that exists.
        is_equal && !has_wrong_expiry && !self.has_observed_time
    }

    /// Adds to the next load the pages that the hints of its keys name.
    pub fn prefetch_hinted_pages(&mut self) {
        for (key, _) in self.missing.iter().filter(|(_, need)| **need == Need::Value) {
            if let Some(Hint::Pages(keys)) = self.pages.cache.as_ref().and_then(|cache| cache.hint(key)) {
                self.pages.prefetch(keys);
            }
        }
    }

    /// Remembers what `txn`, which is from [`Self::to_txn`], writes for `account`.
    pub fn record_hints(&self, txn: &Txn, account: Account) {
        let Some(cache) = &self.pages.cache else { return };
        // The pages of a collection follow its metadata row.
        let rows = txn.then_ops.chunk_by(|_, op| op.key().is_some_and(|key| split_database(key).is_none()));
        for ops in rows.take(ROWS_MAX) {
            let mut puts = ops.iter().filter_map(|op| match &op.kind {
                Some(Kind::Put(put)) => Some(put),
                _ => None,
            });
            let row = puts.next().and_then(|put| Hint::row(account, put.value_type(), &put.value));
            let bytes: usize = puts.clone().map(|page| page.value.len()).sum();
            let has_few_pages = ops.len() <= PAGES_MAX && (1..=PAGES_BYTES_MAX).contains(&bytes);
            let pages = has_few_pages.then(|| Hint::Pages(puts.map(|page| page.key.clone()).collect()));
            if let Some(key) = ops[0].key() {
                cache.set_hint(key, row.or(pages));
            }
        }
    }
}
