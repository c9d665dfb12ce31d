//! [`Tree`]: the counted B+tree in which every collection is stored. It does no I/O.
//!
//! The root is part of the key's row, and every other node is a row of its own, a *page*. A small collection
//! is only a root. Leaves hold the entries. Inner nodes record how many entries each child has, so an entry
//! can be found by its key or by its *rank*, the number of entries before it. Lists use only ranks.
//!
//! A write copies the path to its leaf into memory, and [`Tree::encode`] turns those *dirty* nodes into rows.
//! A page is thus always written with all its ancestors, and each parent names its children by a [`PageId`].
//! Pages with matching ids are a snapshot as of the root's read, so a commit needs to compare only the root.
//!
//! A node splits when it exceeds the page size. An entry above that size gets a leaf of its own. An empty
//! node is removed, but a small one is merged only with a sibling that is in memory, so that rebalancing
//! never costs a round trip. Removing only empty nodes is known to waste little space (T. Johnson and D.
//! Shasha, "B-trees with inserts and deletes: why free-at-empty is better than merge-at-half", JCSS, 1993).

mod encoding;
mod node;
mod read;
#[cfg(test)]
mod tests;
mod write;

use std::sync::Arc;

use bytes::Bytes;

pub(crate) use self::encoding::{Page, put_varint, take_varint};
use self::node::{Item, Node};

/// The size at which the nodes of a new tree split.
pub(crate) const PAGE_BYTES: usize = 4096;
/// A scattered tree with the size of this many pages gets smaller pages.
const SCATTERED_PAGES_MIN: usize = 512;
/// Those have at least this part of the usual size, and room for this many entries, which keeps the tree low.
const SCATTERED_DIVISOR: usize = 4;
const SCATTERED_ENTRIES_MIN: usize = 16;
/// The memory of an entry or a child in a dirty node, besides its key and value.
pub(crate) const ITEM_BYTES: usize = size_of::<Item>();

/// An element of a tree. The key is empty in a list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Entry {
    pub key: Bytes,
    pub value: Bytes,
}

/// Identifies the contents of a page within its tree.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct PageId {
    /// Names the row. Later commits reuse it.
    pub number: u64,
    /// The random number of the commit that wrote the page.
    pub stamp: u64,
}

/// Why an operation failed. After a failed write the tree can still be used, but must not be committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    /// It needs the pages that it has passed to [`Pages::request`].
    Missing,
    /// A node is malformed, or is not what its parent describes.
    Corrupt,
}

/// The stored pages of one tree.
pub(crate) trait Pages {
    /// Returns the page if it is in memory.
    fn get(&mut self, id: PageId) -> Option<Page>;

    /// Adds a page of about `bytes` to the next load. A page may be requested repeatedly.
    fn request(&mut self, id: PageId, bytes: usize);

    /// Returns how many bytes of a missing page's nearest siblings to request with it.
    fn readahead_bytes(&self) -> usize;
}

/// The rows that commit the changes to a tree.
pub(crate) struct Encoded {
    pub root: Bytes,
    /// The pages to put, with their numbers.
    pub pages: Vec<(u64, Bytes)>,
    /// The numbers of the pages to delete.
    pub freed: Vec<u64>,
}

/// A tree with its uncommitted changes. Clones share their nodes, and are independent of each other.
#[derive(Clone)]
pub(crate) struct Tree {
    root: Arc<Node>,
    /// A few bytes of the collection's own, which are stored with the root.
    pub header: Bytes,
    /// Whether writes go to random keys. It is not stored.
    pub is_scattered: bool,
    page_bytes: usize,
    /// The highest page number that has been used.
    last_page: u64,
    /// The numbers of the stored pages that have become dirty or have been removed.
    released: Arc<Vec<u64>>,
}

impl Tree {
    /// Returns an empty tree whose nodes split above `page_bytes`.
    pub fn new(page_bytes: usize) -> Self {
        Self {
            root: Arc::default(),
            header: Bytes::new(),
            is_scattered: false,
            page_bytes,
            last_page: 0,
            released: Arc::default(),
        }
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.root.totals().entries
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns whether the tree has more nodes than its root.
    pub fn has_pages(&self) -> bool {
        self.root.height > 0
    }

    /// Returns the number of levels below the root.
    pub fn height(&self) -> u8 {
        self.root.height
    }

    /// Returns the size above which a node other than the root splits. In a large scattered tree, writes
    /// rarely share a page, so smaller pages make commits smaller.
    fn split_bytes(&self) -> usize {
        if !self.is_scattered || self.total_bytes() / SCATTERED_PAGES_MIN < self.page_bytes {
            return self.page_bytes;
        }
        (SCATTERED_ENTRIES_MIN * self.average_bytes())
            .clamp(self.page_bytes / SCATTERED_DIVISOR, self.page_bytes)
    }

    /// Returns the size of all nodes for each entry, which is at least 1.
    pub fn average_bytes(&self) -> usize {
        self.total_bytes().div_ceil(self.len().max(1)).max(1)
    }

    /// Returns the approximate size of all nodes.
    pub fn total_bytes(&self) -> usize {
        self.header.len() + self.root.totals().bytes
    }

    /// Returns the number of entries and children in the root and the dirty nodes.
    pub fn dirty_items(&self) -> usize {
        self.root.totals().dirty_items
    }

    /// Returns how many pages a commit would put or delete, and about how many bytes it would write.
    pub fn pending(&self) -> (usize, usize) {
        let totals = self.root.totals();
        let framing = (totals.dirty_pages + 1) * encoding::FRAMING_BYTES;
        (totals.dirty_pages.max(self.released.len()), self.header.len() + totals.dirty_bytes + framing)
    }
}
