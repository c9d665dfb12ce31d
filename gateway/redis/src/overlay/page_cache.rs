//! [`PageCache`]: the pages of collections that a node has recently read or written.
//!
//! Every write of a page gives it a new random stamp, which its parent records. A reader asks for a page with
//! that stamp, so the cache needs no invalidation. It also holds [`Hint`]s, which need not be current.
//!
//! Eviction approximates LRU with two maps. A page that is used moves to the young one. When that holds half
//! of the capacity, it replaces the old one.

use std::collections::HashMap;
use std::mem::{replace, take};

use bytes::Bytes;
use flotilla_resources::resource::{Permit, Resource};
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::shares::UNMETERED;
use parking_lot::Mutex;

use super::Hint;
use crate::tree::Page;

/// The memory of an entry besides its page.
const ENTRY_BYTES: usize = 240;
/// A page is cached only if this many of its size would fit.
const PAGES_MIN: usize = 16;

/// Maps the key of a page to one version of it, and any other key to its hint.
pub(crate) struct PageCache {
    memory: Resource,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    young: HashMap<Bytes, Entry>,
    young_bytes: usize,
    old: HashMap<Bytes, Entry>,
}

enum Item {
    Page(Page),
    Hint(Hint),
}

struct Entry {
    item: Item,
    bytes: usize,
    _permit: Permit,
}

impl PageCache {
    /// Returns an empty cache that stays within `memory`.
    pub fn new(memory: Resource) -> Self {
        Self { memory, state: Mutex::default() }
    }

    pub fn get(&self, key: &Bytes, stamp: u64) -> Option<Page> {
        let is_current = |page: &Page| page.stamp() == stamp || mutants::is_injected(Mutant::StalePage);
        let matching = |entry: &Entry| match &entry.item {
            Item::Page(page) if is_current(page) => Some(page.clone()),
            _ => None,
        };
        let state = self.state.lock();
        if let Some(entry) = state.young.get(key) {
            return matching(entry);
        }
        let page = matching(state.old.get(key)?)?;
        drop(state);
        self.set(key.clone(), Some(page.clone()));
        Some(page)
    }

    /// Replaces or removes the page under `key`.
    pub fn set(&self, key: Bytes, page: Option<Page>) {
        let bytes = ENTRY_BYTES + page.as_ref().map_or(0, Page::memory_bytes);
        self.set_item(key, page.map(Item::Page), bytes);
    }

    pub fn hint(&self, key: &Bytes) -> Option<Hint> {
        let state = self.state.lock();
        match &state.young.get(key).or_else(|| state.old.get(key))?.item {
            Item::Hint(hint) => Some(hint.clone()),
            Item::Page(_) => None,
        }
    }

    /// Replaces or removes the hint for `key`.
    pub fn set_hint(&self, key: &[u8], hint: Option<Hint>) {
        let bytes = ENTRY_BYTES + key.len() + hint.as_ref().map_or(0, Hint::memory_bytes);
        self.set_item(Bytes::copy_from_slice(key), hint.map(Item::Hint), bytes);
    }

    fn set_item(&self, key: Bytes, item: Option<Item>, bytes: usize) {
        let capacity = self.memory.usable();
        // Declared first, so that the pages are freed after the lock is released.
        let _evicted;
        let mut state = self.state.lock();
        state.old.remove(&key);
        state.young_bytes -= state.young.remove(&key).map_or(0, |entry| entry.bytes);
        let Some(item) = item.filter(|_| bytes <= capacity / PAGES_MIN) else { return };
        if state.young_bytes + bytes > capacity / 2 || self.memory.used() > capacity {
            let young = take(&mut state.young);
            _evicted = replace(&mut state.old, young);
            state.young_bytes = 0;
        }
        state.young_bytes += bytes;
        state.young.insert(key, Entry { item, bytes, _permit: self.memory.force_acquire(UNMETERED, bytes) });
    }
}
