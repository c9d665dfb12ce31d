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

use super::{ABSENT, Loaded, Metadata, Overlay, Root, SMALL_VALUE_BYTES_MAX, Type};
use crate::overlay::page_cache::PageCache;

/// The values that one run may guess, and the rows of a commit that are remembered.
const ROWS_MAX: usize = 1024;

/// A small row without pages. Only the account that has seen it may use it, because even a discarded run
/// could reveal a deleted value by the time that it takes.
#[derive(Clone)]
pub(crate) struct Hint(Account, Type, Bytes);

impl Hint {
    pub fn memory_bytes(&self) -> usize {
        self.2.len()
    }

    fn new(account: Account, kind: Type, value: &[u8]) -> Option<Self> {
        let fits =
            value.len() <= SMALL_VALUE_BYTES_MAX && (kind == Type::String || generation_of(value) == 0);
        fits.then(|| Self(account, kind, Bytes::copy_from_slice(value)))
    }
}

/// The values that the latest run has taken from hints.
#[derive(Default)]
pub(super) struct Guesses {
    /// `None` if the attempt uses no hints.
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
            && let Some(Hint(owner, kind, value)) = cache.hint(key)
            && owner == *account
        {
            let metadata = Some(Metadata { kind, length: value.len(), expiry: None });
            let root = if kind == Type::String { None } else { Root::decode(kind, &value) };
            let row =
                Loaded { metadata, value: Some(value), root, version: 0, read: 0, source: ABSENT.source };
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

    /// Remembers what `txn`, which is from [`Self::to_txn`], writes for `account`.
    pub fn record_hints(&self, txn: &Txn, account: Account) {
        let Some(cache) = &self.pages.cache else { return };
        let rows = txn.then_ops.iter().filter_map(|op| Some((op.key()?, op)));
        for (key, op) in rows.filter(|(key, _)| split_database(key).is_some()).take(ROWS_MAX) {
            let Some(Kind::Put(put)) = &op.kind else {
                cache.set_hint(key, None);
                continue;
            };
            cache.set_hint(key, Hint::new(account, put.value_type(), &put.value));
        }
    }
}
