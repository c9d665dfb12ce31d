//! Collections on the overlay.
//!
//! The key's *metadata row* holds the type, a generation and the root of a [`Tree`]. The other nodes of the
//! tree are pages, whose keys contain the generation. When a write drops a generation, the store deletes its
//! pages in the background, so the overlay deletes or replaces a collection as it does a string.

use std::mem::take;

use bytes::Bytes;
use flotilla_env::Random;
use flotilla_gateway::{Error, Reason};
use flotilla_proto::kv_v1::op::{Delete, Kind, Put};
use flotilla_types::keys::{GENERATION_BYTES, generation_of, page_key};
use flotilla_types::limits::TXN_BYTES_MAX;
use flotilla_types::{Slot, slot_of_key};

use super::{Content, Need, Observed, Overlay, Stop, Type, Write};
use crate::overlay::expiry::{self, Expiry};
use crate::resp::error;
use crate::resp::error::{QUOTED_BYTES_MAX, quote};
use crate::resp::value::Value;
use crate::tree::{Fault, ITEM_BYTES, PAGE_BYTES, Pages, Tree};

/// An upper bound of the size of a page's key.
const PAGE_KEY_BYTES: usize = 40;
/// A collection that loses this much, and more than it keeps, is rewritten under a new generation. Its commit
/// then need not delete each page.
const REWRITE_AFTER_BYTES: usize = 1024 * 1024;
/// The dirty items of a collection that the meter does not count, so that most commits need no permit.
const UNMETERED_ITEMS: usize = 32 * 1024;

/// A collection as the overlay holds it. Cheap to clone.
#[derive(Clone)]
pub(super) struct Root {
    pub kind: Type,
    pub tree: Tree,
    /// 0 if the store has no page of the tree.
    generation: u128,
    /// The size of the tree when it was loaded.
    stored_bytes: usize,
}

impl Root {
    fn new(kind: Type, tree: Tree) -> Self {
        Self { kind, tree, generation: 0, stored_bytes: 0 }
    }

    /// Decodes the value of a metadata row. Returns `None` if it is corrupt.
    pub fn decode(kind: Type, row: &Bytes) -> Option<Self> {
        let tree = Tree::decode(row.slice_ref(row.get(GENERATION_BYTES..)?)).ok()?;
        Some(Self {
            generation: generation_of(row),
            stored_bytes: tree.total_bytes(),
            ..Self::new(kind, tree)
        })
    }

    /// Returns the number of pages that the commit writes, and the size of those and of the root.
    pub fn pending(&self) -> (usize, usize) {
        let (pages, bytes) = self.tree.pending();
        (pages, GENERATION_BYTES + bytes + pages * PAGE_KEY_BYTES)
    }

    /// Appends the operations that store the collection under `key`.
    pub fn encode(&self, key: Bytes, expiry: Option<Expiry>, random: &dyn Random, ops: &mut Vec<Kind>) {
        let generation = match self.generation {
            _ if !self.tree.has_pages() => 0,
            0 => (u128::from(random.next_u64()) << 64) | u128::from(random.next_u64()) | 1,
            stored => stored,
        };
        let encoded = self.tree.encode(random.next_u64());
        let slot = slot_of_key(&key);
        let frees_space = self.tree.total_bytes() <= self.stored_bytes;
        let (ttl_ms, expires_at_ms) = expiry::fields(expiry);
        let value = [&generation.to_be_bytes()[..], &encoded.root[..]].concat().into();
        let value_type = self.kind.into();
        ops.push(Kind::Put(Put {
            key,
            value,
            ttl_ms,
            expires_at_ms,
            value_type,
            frees_space,
            consumes: false,
        }));
        for (number, value) in encoded.pages {
            let key = page_key(slot, generation, number);
            ops.push(Kind::Put(Put { key, value, frees_space, ..Put::default() }));
        }
        if generation != 0 {
            let keys = encoded.freed.into_iter().map(|number| page_key(slot, generation, number));
            ops.extend(keys.map(|key| Kind::Delete(Delete { key })));
        }
    }
}

/// One collection, opened by a command. Its writes reach the overlay at once. Its methods fail with
/// [`Stop::Missing`] if a page is not loaded, and with [`Stop::Abort`] beyond a limit or after corruption.
pub(crate) struct Collection<'a> {
    overlay: &'a mut Overlay,
    name: Bytes,
    key: Bytes,
    slot: Slot,
    root: Root,
    exists: bool,
}

impl Overlay {
    /// Opens the collection `name`, which is empty if the key does not exist. Fails with `WRONGTYPE` if the
    /// key has another type than `kind`.
    pub fn collection(&mut self, name: &Bytes, kind: Type) -> Result<Collection<'_>, Stop> {
        let key = self.stored_key(name);
        let root = match self.writes.get(&key) {
            Some(Write::Put(Content::Collection(root), _)) if root.kind == kind => Some(root.clone()),
            Some(Write::Put(..)) => return Err(error::wrong_type().into()),
            Some(Write::Delete | Write::PutAndDelete) => None,
            Some(Write::Expire(_)) | None => {
                let loaded = self.observe(&key, Need::Value, Observed::Version)?;
                let root = loaded.root.clone();
                let metadata = loaded.metadata;
                let is_guess = !self.is_loaded(&key, Need::Value) && self.guesses.get(&key).is_none();
                match metadata {
                    // Readahead guesses the row of another key, whose pages are not in this key's slot.
                    _ if is_guess => root.filter(|root| root.kind == kind && root.generation == 0),
                    Some(metadata) if metadata.kind != kind => return Err(error::wrong_type().into()),
                    Some(_) => Some(root.ok_or_else(|| corrupt(name))?),
                    None => None,
                }
            }
        };
        let exists = root.is_some();
        let mut root = root.unwrap_or_else(|| Root::new(kind, Tree::new(PAGE_BYTES)));
        root.tree.is_scattered = matches!(kind, Type::Hash | Type::Set | Type::SortedSet);
        Ok(Collection { overlay: self, name: name.clone(), slot: slot_of_key(&key), key, root, exists })
    }

    /// Copies the existing key `source`, of any type and with its expiry, to `target` in `database`.
    pub fn transfer(
        &mut self,
        source: &Bytes,
        database: u8,
        target: &Bytes,
        transfer: Transfer,
    ) -> Result<(), Stop> {
        let content = match self.type_of(source)? {
            None => Content::String(self.get(source)?.unwrap_or_default()),
            Some(kind) => {
                let bytes_max = self.limits.txn.bytes;
                let mut collection = self.collection(source, kind)?;
                // Pages belong to one key, and must be in its slot.
                if transfer == Transfer::Copy || slot_of_key(target) != collection.slot {
                    // The size with the keys of the pages is known only once they are loaded.
                    if collection.tree().total_bytes() <= bytes_max {
                        collection.detach()?;
                    }
                    if collection.tree().total_bytes().max(collection.root.pending().1) > bytes_max {
                        return Err(Stop::Exceeded(too_large_to_rewrite(transfer, bytes_max)));
                    }
                    collection.root.stored_bytes = 0;
                }
                Content::Collection(collection.root)
            }
        };
        let expiry = self.expiry(source)?;
        // The source goes first, so that its value never counts twice against the limit on writes.
        if transfer == Transfer::Move {
            self.delete(source)?;
        }
        let key = self.in_database(database, |overlay| overlay.stored_key(target));
        self.write(&key, Write::Put(content, expiry))
    }

    /// Returns `Some` if the run has replaced or deleted the stored `key`, with the type of a collection.
    pub fn written_type(&self, key: &Bytes) -> Option<Option<Type>> {
        match self.writes.get(key)? {
            Write::Put(Content::Collection(root), _) => Some(Some(root.kind)),
            Write::Expire(_) => None,
            _ => Some(None),
        }
    }

    pub fn has_missing_pages(&self) -> bool {
        self.pages.missing_count() > 0
    }

    /// Returns whether a collection has changed between the loads of its metadata row and of a page.
    pub fn has_stale_pages(&self) -> bool {
        self.pages.is_stale()
    }

    /// Returns the memory of the pages that were loaded or taken from the cache.
    pub fn page_bytes(&self) -> usize {
        self.pages.held_bytes
    }

    /// Deletes the collections that the latest command has left empty.
    pub(super) fn delete_emptied(&mut self) -> Result<(), Stop> {
        for key in take(&mut self.emptied) {
            if let Some(Write::Put(Content::Collection(root), _)) = self.writes.get(&key)
                && root.tree.is_empty()
            {
                self.write(&key, Write::Delete)?;
            }
        }
        Ok(())
    }
}

/// Whether the source key stays.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transfer {
    Copy,
    Move,
}

impl Collection<'_> {
    pub fn exists(&self) -> bool {
        self.exists
    }

    pub fn tree(&self) -> &Tree {
        &self.root.tree
    }

    /// Records that the batch [consumes](super::Consumption) data.
    pub fn mark_consumed(&mut self) {
        self.overlay.consumption.by_batch = true;
    }

    /// Returns the most bytes that the run may load.
    pub fn loaded_bytes_max(&self) -> usize {
        self.overlay.limits.loaded_bytes
    }

    /// Charges the run's meter with `bytes`.
    pub fn charge(&mut self, bytes: usize) -> Result<(), Stop> {
        self.overlay.meter.charge(bytes)
    }

    /// Returns a number in `0..bound`, or 0. Each run of a batch gets the same sequence, and so asks for the
    /// same pages.
    pub fn random_below(&mut self, bound: usize) -> usize {
        // Unlike a remainder, this picks nearly the same rank if the bound differs a little between runs.
        let fraction = self.overlay.random.as_ref().map_or(0, Random::next_u64);
        ((u128::from(fraction) * bound as u128) >> u64::BITS) as usize
    }

    /// Runs an `operation` that leaves the tree unchanged.
    pub fn read<T>(
        &mut self,
        operation: impl FnOnce(&Tree, &mut dyn Pages) -> Result<T, Fault>,
    ) -> Result<T, Stop> {
        self.run(|tree, pages| operation(tree, pages))
    }

    /// Runs an `operation` that changes the tree, and keeps the key's expiry. Unless it is a stream, a
    /// collection that is empty at the end of the command is deleted.
    pub fn write<T>(
        &mut self,
        operation: impl FnOnce(&mut Tree, &mut dyn Pages) -> Result<T, Fault>,
    ) -> Result<T, Stop> {
        let expiry = self.overlay.expiry(&self.name)?;
        // Nodes that are not shared with the overlay's copy are changed in place.
        self.overlay.forget_write(&self.key);
        let counted_items = self.tree().dirty_items().max(UNMETERED_ITEMS);
        let length = self.len();
        let result = self.run(operation);
        // The tree of a stream also holds its groups, so its length says nothing.
        if self.root.kind != Type::Stream && self.len() < length {
            self.mark_consumed();
        }
        self.charge(self.tree().dirty_items().saturating_sub(counted_items) * ITEM_BYTES)?;
        let kept_bytes = self.root.tree.total_bytes();
        let removed_bytes = self.root.stored_bytes.saturating_sub(kept_bytes);
        let is_rewrite_smaller = removed_bytes > kept_bytes.max(REWRITE_AFTER_BYTES);
        if result.is_ok()
            && self.root.generation != 0
            && is_rewrite_smaller
            && kept_bytes <= TXN_BYTES_MAX / 2
        {
            self.detach()?;
        }
        self.exists = true;
        if self.root.tree.is_empty() && self.root.kind != Type::Stream {
            self.overlay.emptied.insert(self.key.clone());
        }
        self.overlay.write(&self.key, Write::Put(Content::Collection(self.root.clone()), expiry))?;
        result
    }

    /// Removes all entries without loading a page. Refilling it with less still works on a full disk.
    pub fn clear(&mut self) -> Result<(), Stop> {
        self.root.generation = 0;
        self.root.tree = Tree::new(PAGE_BYTES);
        self.write(|_, _| Ok(()))
    }

    /// Makes the tree independent of its stored pages.
    fn detach(&mut self) -> Result<(), Stop> {
        self.charge(self.len() * ITEM_BYTES)?;
        self.root.tree = self.read(|tree, pages| tree.detach(pages))?;
        self.root.generation = 0;
        Ok(())
    }

    fn run<T>(
        &mut self,
        operation: impl FnOnce(&mut Tree, &mut dyn Pages) -> Result<T, Fault>,
    ) -> Result<T, Stop> {
        let Overlay { pages, limits, may_guess, .. } = &mut *self.overlay;
        let tree = &mut self.root.tree;
        let mut pages = pages.of(self.slot, self.root.generation, tree.height(), limits);
        match operation(tree, &mut pages) {
            Ok(result) => Ok(result),
            Err(Fault::Missing) if pages.awaits_load => {
                if *may_guess && pages.should_load_all(tree.total_bytes(), limits.readahead_bytes) {
                    // This only asks for the pages. The command that needs one reports its corruption.
                    let _ = tree.prefetch_all(&mut pages);
                }
                self.overlay.is_run_valid = false;
                Err(Stop::Missing)
            }
            Err(Fault::Missing | Fault::Corrupt) => Err(corrupt(&self.name)),
        }
    }
}

fn too_large_to_rewrite(transfer: Transfer, bytes_max: usize) -> Error {
    let next_step = match transfer {
        Transfer::Copy => "copy its elements in parts",
        Transfer::Move => "build it in the slot of the new name, as in RENAME {name}:new name",
    };
    let message =
        format!("the collection has more than the {bytes_max} bytes that can be rewritten: {next_step}");
    Error::new(Reason::TooLarge, message)
}

fn corrupt(name: &[u8]) -> Stop {
    Stop::Abort(Value::error(format!(
        "ERR the collection '{}' is corrupt, and nothing was written: delete it, or restore a backup",
        quote(name, QUOTED_BYTES_MAX)
    )))
}
