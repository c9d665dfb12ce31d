//! [`Node`]: a leaf or an inner node in memory, with the totals of its subtree.

use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;

use super::PageId;

/// What an entry counts besides its key and value. It also bounds the number of entries in a page.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = 8;
/// What the reference to a child counts besides its separator.
const CHILD_OVERHEAD_BYTES: usize = 20;

/// An entry of a leaf, or a child of an inner node.
#[derive(Clone)]
pub(super) struct Item {
    /// For a child, its separator: above all keys of earlier children, and not above its own. That of a
    /// node's first child is ignored.
    pub key: Bytes,
    pub content: Content,
}

#[derive(Clone)]
pub(super) enum Content {
    Value(Bytes),
    /// An unchanged child, with the totals of its subtree.
    Stored {
        id: PageId,
        entries: usize,
        bytes: usize,
    },
    Dirty(Arc<Node>),
}

/// The sums over some items and their subtrees.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub entries: usize,
    /// The size of the items without their subtrees.
    pub own_bytes: usize,
    pub bytes: usize,
    pub dirty_pages: usize,
    /// The size of the items and of their dirty descendants.
    pub dirty_bytes: usize,
    /// The number of the items and of those in their dirty descendants.
    pub dirty_items: usize,
}

impl Totals {
    fn combine(self, other: Self, operator: impl Fn(usize, usize) -> usize) -> Self {
        Self {
            entries: operator(self.entries, other.entries),
            own_bytes: operator(self.own_bytes, other.own_bytes),
            bytes: operator(self.bytes, other.bytes),
            dirty_pages: operator(self.dirty_pages, other.dirty_pages),
            dirty_bytes: operator(self.dirty_bytes, other.dirty_bytes),
            dirty_items: operator(self.dirty_items, other.dirty_items),
        }
    }
}

impl Item {
    pub fn dirty(separator: Bytes, child: Node) -> Self {
        Self { key: separator, content: Content::Dirty(Arc::new(child)) }
    }

    pub fn value(&self) -> Option<Bytes> {
        if let Content::Value(value) = &self.content { Some(value.clone()) } else { None }
    }

    pub fn entries(&self) -> usize {
        match &self.content {
            Content::Value(_) => 1,
            Content::Stored { entries, .. } => *entries,
            Content::Dirty(child) => child.totals.entries,
        }
    }

    /// Returns the size of the item within its node.
    pub fn own_bytes(&self) -> usize {
        match &self.content {
            Content::Value(value) => self.key.len() + value.len() + ENTRY_OVERHEAD_BYTES,
            _ => self.key.len() + CHILD_OVERHEAD_BYTES,
        }
    }

    pub fn subtree_bytes(&self) -> usize {
        match &self.content {
            Content::Value(_) => 0,
            Content::Stored { bytes, .. } => *bytes,
            Content::Dirty(child) => child.totals.bytes,
        }
    }

    fn totals(&self) -> Totals {
        let own_bytes = self.own_bytes();
        let dirty = match &self.content {
            Content::Dirty(child) => Totals { dirty_pages: child.totals.dirty_pages + 1, ..child.totals },
            _ => Totals::default(),
        };
        Totals {
            entries: self.entries(),
            own_bytes,
            bytes: own_bytes + self.subtree_bytes(),
            dirty_pages: dirty.dirty_pages,
            dirty_bytes: dirty.dirty_bytes + own_bytes,
            dirty_items: dirty.dirty_items + 1,
        }
    }
}

/// Where an entry is, or belongs, in a subtree.
#[derive(Clone, Copy)]
pub(super) enum Position<'a> {
    Key(&'a [u8]),
    /// The entry with this rank.
    At(usize),
    /// The gap before the entry with this rank, or after the last one.
    Before(usize),
}

/// A node. Between operations, only a root that is a leaf may be empty.
#[derive(Clone, Default)]
pub(super) struct Node {
    /// 0 for a leaf.
    pub height: u8,
    items: Vec<Item>,
    totals: Totals,
}

impl Node {
    pub fn new(height: u8, items: Vec<Item>) -> Self {
        let add = |sum: Totals, item: &Item| sum.combine(item.totals(), usize::saturating_add);
        Self { height, totals: items.iter().fold(Totals::default(), add), items }
    }

    pub fn items(&self) -> &[Item] {
        &self.items
    }

    pub fn totals(&self) -> &Totals {
        &self.totals
    }

    pub fn insert(&mut self, index: usize, item: Item) {
        self.totals = self.totals.combine(item.totals(), usize::saturating_add);
        self.items.insert(index, item);
    }

    pub fn remove(&mut self, index: usize) -> Item {
        let item = self.items.remove(index);
        self.totals = self.totals.combine(item.totals(), usize::saturating_sub);
        item
    }

    /// Returns the index of an inner node's child that has `position`, and the position within that child.
    pub fn route<'a>(&self, mut position: Position<'a>) -> (usize, Position<'a>) {
        let mut index = 0;
        match &mut position {
            Position::Key(key) => index = self.items[1..].partition_point(|item| item.key[..] <= **key),
            Position::At(rank) | Position::Before(rank) => {
                while index + 1 < self.items.len() && *rank >= self.items[index].entries() {
                    *rank -= self.items[index].entries();
                    index += 1;
                }
            }
        }
        (index, position)
    }

    /// Returns the index of a leaf's entry at `position`, or as the error the index for a new entry.
    pub fn search(&self, position: Position<'_>) -> Result<usize, usize> {
        match position {
            Position::Key(key) => self.items.binary_search_by(|item| item.key[..].cmp(key)),
            Position::At(rank) if rank < self.items.len() => Ok(rank),
            Position::At(rank) | Position::Before(rank) => Err(rank.min(self.items.len())),
        }
    }

    /// Returns how many items a split leaves in each half. Two children keep the height logarithmic.
    fn items_min(&self) -> usize {
        if self.height == 0 { 1 } else { 2 }
    }

    pub fn must_split(&self, page_bytes: usize) -> bool {
        self.totals.own_bytes > page_bytes && self.items.len() >= 2 * self.items_min()
    }

    /// Returns halves of about the same size, with the separator between them.
    pub fn split(mut self) -> (Self, Bytes, Self) {
        let mut bytes = 0;
        let first_half = self.items.iter().take_while(|item| {
            bytes += item.own_bytes();
            bytes <= self.totals.own_bytes / 2
        });
        let middle = first_half.count().clamp(self.items_min(), self.items.len() - self.items_min());
        let mut right = self.items.split_off(middle);
        let separator = match self.height {
            0 => separator(&self.items[middle - 1].key, &right[0].key),
            _ => take(&mut right[0].key),
        };
        (Self::new(self.height, self.items), separator, Self::new(self.height, right))
    }

    /// Reverses [`Self::split`].
    pub fn merge(mut self, separator: Bytes, mut right: Self) -> Self {
        if self.height > 0 {
            right.items[0].key = separator;
        }
        self.items.append(&mut right.items);
        Self::new(self.height, self.items)
    }
}

/// Returns the shortest prefix of `right` that is above `left`.
pub(super) fn separator(left: &[u8], right: &Bytes) -> Bytes {
    let common = left.iter().zip(right.iter()).take_while(|(left, right)| left == right).count();
    right.slice(..right.len().min(common + 1))
}
