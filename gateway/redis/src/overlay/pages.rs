//! [`PageSet`]: the pages of collections that one attempt uses.
//!
//! A page is only written together with all its ancestors, up to the key's metadata row. The pages whose
//! stamps match are therefore a snapshot as of the read of that row, and no commit needs to compare them.
//!
//! If the store no longer has a page with the expected stamp, another writer has changed the collection, and
//! the attempt fails. If a metadata row that is read later still leads to that stamp, the page is corrupt.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::Slot;
use flotilla_types::keys::page_key;

use super::Need;
use crate::overlay::limits::Limits;
use crate::overlay::page_cache::PageCache;
use crate::tree::{Page, PageId, Pages};

/// The stale pages that later attempts remember.
const LOST_PAGES_MAX: usize = 4096;
/// The pages that an attempt loads before it knows that it needs them.
const PREFETCH_PAGES_MAX: usize = 64;
/// The loads of an attempt that fetch only what is needed. A high tree gets two for each level, because a
/// sorted set looks up a member and then its score.
const LOADS_WITHOUT_READAHEAD: u32 = 3;
/// The bounds of the readahead, which grows fourfold with each further load.
const READAHEAD_BYTES_MIN: usize = 16 * 1024;
const READAHEAD_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The loads after which an attempt asks for whole collections. The readahead ends at the parent of a page,
/// so a script that pops a long list would otherwise take quadratic time.
const LOADS_BEFORE_WHOLE_TREES: u32 = 16;

#[derive(Default)]
pub(super) struct PageSet {
    pub cache: Option<Arc<PageCache>>,
    /// The pages that were loaded or found in the cache, which may evict them before the next run.
    held: HashMap<Bytes, Page>,
    pub held_bytes: usize,
    /// The keys and stamps of the next load.
    missing: BTreeMap<Bytes, Option<u64>>,
    missing_bytes: usize,
    loads: u32,
    /// The keys and stamps that this attempt has not found in the store.
    stale: BTreeSet<(Bytes, u64)>,
    /// Those of earlier attempts.
    lost: BTreeSet<(Bytes, u64)>,
}

impl PageSet {
    pub fn new(cache: Arc<PageCache>) -> Self {
        Self { cache: Some(cache), ..Self::default() }
    }

    /// Returns the set for an attempt that reads all metadata rows again. It loads the pages that were stale
    /// together with those, because they are likely to keep changing.
    pub fn for_retry(&self) -> Self {
        let lost: BTreeSet<_> = self.stale.iter().chain(&self.lost).take(LOST_PAGES_MAX).cloned().collect();
        let missing = lost.iter().take(PREFETCH_PAGES_MAX).map(|(key, _)| (key.clone(), None)).collect();
        Self { cache: self.cache.clone(), missing, lost, ..Self::default() }
    }

    /// Returns the memory of the pages that are held or asked for.
    pub fn bytes(&self) -> usize {
        self.held_bytes.saturating_add(self.missing_bytes)
    }

    pub fn held_count(&self) -> usize {
        self.held.len()
    }

    pub fn missing_count(&self) -> usize {
        self.missing.len()
    }

    pub fn is_stale(&self) -> bool {
        !self.stale.is_empty()
    }

    /// Returns the pages to load.
    pub fn take_missing(&mut self) -> impl Iterator<Item = (Bytes, Need)> + use<> {
        self.loads += u32::from(!self.missing.is_empty());
        self.missing_bytes = 0;
        take(&mut self.missing).into_iter().map(|(key, stamp)| (key, Need::Page(stamp)))
    }

    /// Adds the `row` that the store has under `key`, and which should have `stamp`.
    pub fn load(&mut self, key: Bytes, stamp: Option<u64>, row: Option<&[u8]>) {
        // Without a copy, a cached page would keep its whole message in memory.
        let page = row.and_then(|row| Page::decode(Bytes::copy_from_slice(row)).ok());
        if let Some(cache) = &self.cache {
            cache.set(key.clone(), page.clone());
        }
        if let Some(page) = page.filter(|page| stamp.is_none_or(|stamp| page.stamp() == stamp)) {
            self.hold(key, page);
        } else if let Some(stamp) = stamp {
            self.stale.insert((key, stamp));
        }
    }

    fn hold(&mut self, key: Bytes, page: Page) {
        self.held_bytes += page.memory_bytes();
        self.held.insert(key, page);
    }

    /// Returns the pages of one collection.
    pub fn of(&mut self, slot: Slot, generation: u128, height: u8, limits: &Limits) -> TreePages<'_> {
        TreePages { set: self, slot, generation, height, bytes_max: limits.loaded_bytes, awaits_load: false }
    }
}

/// The pages of one collection, for one operation on its tree.
pub(super) struct TreePages<'a> {
    set: &'a mut PageSet,
    slot: Slot,
    generation: u128,
    height: u8,
    bytes_max: usize,
    /// Whether the operation has asked for a page that the store may have.
    pub awaits_load: bool,
}

impl TreePages<'_> {
    /// Returns whether to load all pages of a tree of `tree_bytes`, if `bytes_max` may be read ahead.
    pub fn should_load_all(&self, tree_bytes: usize, bytes_max: usize) -> bool {
        self.set.loads >= LOADS_BEFORE_WHOLE_TREES && tree_bytes.max(self.set.bytes()) <= bytes_max
    }
}

impl Pages for TreePages<'_> {
    fn get(&mut self, id: PageId) -> Option<Page> {
        let key = page_key(self.slot, self.generation, id.number);
        if let Some(page) = self.set.held.get(&key).filter(|page| page.stamp() == id.stamp) {
            return Some(page.clone());
        }
        let cache = self.set.cache.as_ref().filter(|_| self.set.held_bytes <= self.bytes_max)?;
        let page = cache.get(&key, id.stamp)?;
        self.set.hold(key, page.clone());
        Some(page)
    }

    fn request(&mut self, id: PageId, bytes: usize) {
        let page = (page_key(self.slot, self.generation, id.number), id.stamp);
        if self.set.lost.contains(&page) {
            return;
        }
        self.awaits_load = true;
        // Beyond the limit, the attempt fails before its next load.
        if self.set.bytes() <= self.bytes_max && self.set.missing.insert(page.0, Some(page.1)).is_none() {
            self.set.missing_bytes = self.set.missing_bytes.saturating_add(bytes);
        }
    }

    fn readahead_bytes(&self) -> usize {
        let exact_loads = LOADS_WITHOUT_READAHEAD.max(2 * u32::from(self.height));
        let Some(steps) = self.set.loads.checked_sub(exact_loads) else { return 0 };
        // Pages that may not be needed must not make the attempt exceed its limit.
        if self.set.bytes() > self.bytes_max / 2 {
            return 0;
        }
        let bytes = READAHEAD_BYTES_MIN.saturating_mul(4_usize.saturating_pow(steps));
        bytes.min(READAHEAD_BYTES_MAX).saturating_sub(self.set.missing_bytes)
    }
}
