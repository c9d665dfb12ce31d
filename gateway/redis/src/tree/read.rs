//! The operations that read a tree. Each goes on past a missing page, so that it needs one load per level.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::encoding::Body;
use super::node::{Content, Item, Node, Position};
use super::{Entry, Fault, PageId, Pages, Tree};

/// The most entries for which a read allocates before it knows that it has their pages.
const RESERVED_ENTRIES_MAX: usize = 1024;

impl Tree {
    /// Returns the value of `key`.
    pub fn get(&self, pages: &mut dyn Pages, key: &[u8]) -> Result<Option<Bytes>, Fault> {
        Ok(self.find(pages, key)?.map(|(_, value)| value))
    }

    /// Returns the number of entries whose keys are below `key`.
    pub fn rank(&self, pages: &mut dyn Pages, key: &[u8]) -> Result<usize, Fault> {
        self.read(pages, |reader| reader.locate(&self.root, Position::Key(key)).0)
    }

    /// Returns the rank and the value of `key`.
    pub fn find(&self, pages: &mut dyn Pages, key: &[u8]) -> Result<Option<(usize, Bytes)>, Fault> {
        let (rank, entry) = self.read(pages, |reader| reader.locate(&self.root, Position::Key(key)))?;
        Ok(entry.map(|entry| (rank, entry.value)))
    }

    /// Succeeds once the leaves of all `keys` are in memory.
    pub fn prefetch<K: AsRef<[u8]>>(
        &self,
        pages: &mut dyn Pages,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<(), Fault> {
        if !self.has_pages() {
            return Ok(());
        }
        self.read(pages, |reader| {
            for key in keys {
                reader.locate(&self.root, Position::Key(key.as_ref()));
            }
        })
    }

    /// Succeeds once all pages are in memory.
    pub fn prefetch_all(&self, pages: &mut dyn Pages) -> Result<(), Fault> {
        self.read(pages, |reader| reader.visit(&self.root))
    }

    /// Returns the entries with `ranks`, as far as they exist.
    pub fn entries(&self, pages: &mut dyn Pages, ranks: Range<usize>) -> Result<Vec<Entry>, Fault> {
        let count = ranks.end.min(self.len()).saturating_sub(ranks.start);
        let mut entries = Vec::with_capacity(count.min(RESERVED_ENTRIES_MAX));
        self.read(pages, |reader| reader.collect(&self.root, &ranks, &mut entries))?;
        Ok(entries)
    }

    /// Like [`Self::entries`], for ranks in any order.
    pub fn entries_at(&self, pages: &mut dyn Pages, ranks: &[usize]) -> Result<Vec<Entry>, Fault> {
        let ranks = ranks.iter().filter(|rank| **rank < self.len());
        self.read(pages, |reader| {
            ranks.filter_map(|rank| reader.locate(&self.root, Position::At(*rank)).1).collect()
        })
    }

    /// Returns a copy that refers to no stored page.
    pub fn detach(&self, pages: &mut dyn Pages) -> Result<Self, Fault> {
        let root = self.read(pages, |reader| reader.copy(&self.root))?;
        Ok(Self { root, header: self.header.clone(), ..Self::new(self.page_bytes) })
    }

    fn read<T>(&self, pages: &mut dyn Pages, read: impl FnOnce(&mut Reader<'_>) -> T) -> Result<T, Fault> {
        let mut reader = Reader { pages, page_bytes: self.split_bytes(), fault: None };
        let result = read(&mut reader);
        reader.fault.map_or(Ok(result), Err)
    }
}

/// The access of one operation to the pages.
pub(super) struct Reader<'a> {
    pub pages: &'a mut dyn Pages,
    pub page_bytes: usize,
    /// If this is set, the operation has skipped a subtree, and its result is void.
    pub fault: Option<Fault>,
}

impl Reader<'_> {
    /// Returns a child of `parent` if it is in memory.
    pub fn peek(&mut self, parent: &Node, index: usize) -> Option<Body> {
        match &parent.items()[index].content {
            Content::Value(_) => None,
            Content::Dirty(child) => Some(Body::Node(Arc::clone(child))),
            Content::Stored { id, entries, .. } => {
                let child = self.pages.get(*id)?.body;
                if child.height_and_entries() != (parent.height - 1, *entries) {
                    self.fault = Some(Fault::Corrupt);
                    return None;
                }
                Some(child)
            }
        }
    }

    /// Like [`Self::peek`], but requests a child that is not in memory, and makes the operation fail.
    pub fn child(&mut self, parent: &Node, index: usize) -> Option<Body> {
        let child = self.peek(parent, index);
        if child.is_none()
            && self.fault != Some(Fault::Corrupt)
            && let Some((id, bytes)) = self.page_of(parent, index)
        {
            self.pages.request(id, bytes);
            if self.fault.replace(Fault::Missing).is_none() {
                self.read_ahead(parent, index);
            }
        }
        child
    }

    fn read_ahead(&mut self, parent: &Node, index: usize) {
        let mut budget = self.pages.readahead_bytes();
        let count = parent.items().len();
        let nearest = (1..count).flat_map(|distance| [index + distance, index.wrapping_sub(distance)]);
        for sibling in nearest.filter(|sibling| *sibling < count) {
            let Some((id, bytes)) = self.page_of(parent, sibling) else { continue };
            if bytes <= budget && self.pages.get(id).is_none() {
                self.pages.request(id, bytes);
                budget -= bytes;
            }
        }
    }

    /// Returns the id and the approximate size of a child's page, unless the child is dirty.
    fn page_of(&self, parent: &Node, index: usize) -> Option<(PageId, usize)> {
        let Content::Stored { id, bytes, .. } = parent.items()[index].content else { return None };
        Some((id, if parent.height == 1 { bytes } else { bytes.min(self.page_bytes) }))
    }

    /// Returns the rank of `position`, and the entry there.
    fn locate(&mut self, node: &Node, position: Position<'_>) -> (usize, Option<Entry>) {
        if node.height == 0 {
            return match node.search(position) {
                Ok(index) => (index, entry(&node.items()[index])),
                Err(index) => (index, None),
            };
        }
        let (index, position) = node.route(position);
        let (rank, entry) = match self.child(node, index) {
            Some(Body::Node(child)) => self.locate(&child, position),
            Some(Body::Leaf(leaf)) => leaf.locate(position),
            None => (0, None),
        };
        (node.items()[..index].iter().map(Item::entries).sum::<usize>() + rank, entry)
    }

    fn collect(&mut self, node: &Node, ranks: &Range<usize>, entries: &mut Vec<Entry>) {
        if node.height == 0 {
            entries.extend(node.items().iter().skip(ranks.start).take(ranks.len()).filter_map(entry));
            return;
        }
        for (index, ranks) in overlaps(node, ranks) {
            match self.child(node, index) {
                Some(Body::Node(child)) => self.collect(&child, &ranks, entries),
                Some(Body::Leaf(leaf)) if self.fault.is_none() => entries.extend(leaf.entries(ranks)),
                _ => {}
            }
        }
    }

    fn visit(&mut self, node: &Node) {
        for index in (0..node.items().len()).take_while(|_| node.height > 0) {
            if let Some(Body::Node(child)) = self.child(node, index) {
                self.visit(&child);
            }
        }
    }

    fn copy(&mut self, node: &Arc<Node>) -> Arc<Node> {
        if node.height == 0 {
            return Arc::clone(node);
        }
        let items = node.items().iter().enumerate().filter_map(|(index, item)| {
            let child = self.child(node, index)?.into_node();
            Some(Item { key: item.key.clone(), content: Content::Dirty(self.copy(&child)) })
        });
        Arc::new(Node::new(node.height, items.collect()))
    }
}

fn entry(item: &Item) -> Option<Entry> {
    Some(Entry { key: item.key.clone(), value: item.value()? })
}

/// Returns the index of each item that has some of `ranks`, and those ranks relative to the item.
pub(super) fn overlaps(node: &Node, ranks: &Range<usize>) -> Vec<(usize, Range<usize>)> {
    let mut overlaps = Vec::new();
    let mut first = 0;
    for (index, item) in node.items().iter().enumerate() {
        if first >= ranks.end {
            break;
        }
        let within = ranks.start.saturating_sub(first)..item.entries().min(ranks.end - first);
        if !within.is_empty() {
            overlaps.push((index, within));
        }
        first += item.entries();
    }
    overlaps
}
