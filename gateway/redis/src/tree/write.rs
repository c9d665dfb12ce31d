//! The operations that change a tree. Each takes the nodes on its path out of their parents, changes them,
//! and puts them back as dirty nodes.

use std::mem::{replace, take};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::node::{Content, Item, Node, Position, separator};
use super::read::{Reader, overlaps};
use super::{Fault, Pages, Tree};

impl Tree {
    /// Sets `key`, and returns its previous value.
    pub fn insert(
        &mut self,
        pages: &mut dyn Pages,
        key: Bytes,
        value: Bytes,
    ) -> Result<Option<Bytes>, Fault> {
        let entry = Item { key: key.clone(), content: Content::Value(value) };
        self.write(pages, |writer, root| writer.put(root, Position::Key(&key), entry))
    }

    /// Inserts an entry without a key before the one with `rank`, or at the end.
    pub fn insert_at(&mut self, pages: &mut dyn Pages, rank: usize, value: Bytes) -> Result<(), Fault> {
        let entry = Item { key: Bytes::new(), content: Content::Value(value) };
        self.write(pages, |writer, root| drop(writer.put(root, Position::Before(rank), entry)))
    }

    /// Replaces the entry with `rank` by one without a key.
    pub fn set_at(&mut self, pages: &mut dyn Pages, rank: usize, value: Bytes) -> Result<(), Fault> {
        let entry = Item { key: Bytes::new(), content: Content::Value(value) };
        self.write(pages, |writer, root| drop(writer.put(root, Position::At(rank), entry)))
    }

    /// Removes the entries with `ranks`, as far as they exist. It needs no leaf that it removes entirely.
    pub fn remove_range(&mut self, pages: &mut dyn Pages, ranks: Range<usize>) -> Result<(), Fault> {
        self.write(pages, |writer, root| writer.remove(root, &ranks))
    }

    fn write<T>(
        &mut self,
        pages: &mut dyn Pages,
        write: impl FnOnce(&mut Writer<'_>, &mut Node) -> T,
    ) -> Result<T, Fault> {
        let reader = Reader { pages, page_bytes: self.split_bytes(), fault: None };
        let mut writer = Writer { reader, released: &mut self.released };
        let root = Arc::make_mut(&mut self.root);
        let result = write(&mut writer, root);
        writer.adjust_height(root, self.page_bytes);
        writer.reader.fault.map_or(Ok(result), Err)
    }
}

struct Writer<'a> {
    reader: Reader<'a>,
    released: &'a mut Arc<Vec<u64>>,
}

impl Writer<'_> {
    /// Puts `entry` at `position`, and returns the value that it replaces.
    fn put(&mut self, node: &mut Node, position: Position<'_>, entry: Item) -> Option<Bytes> {
        if node.height == 0 {
            let found = node.search(position);
            let old = found.ok().and_then(|index| node.remove(index).value());
            node.insert(found.unwrap_or_else(|index| index), entry);
            return old;
        }
        let (index, position) = node.route(position);
        let child = self.reader.child(node, index)?.into_node();
        // An entry at either end of a full leaf begins a new one. So appends fill their pages, and a large
        // entry is not written again with its neighbor.
        if child.height == 0 && child.totals().own_bytes + entry.own_bytes() > self.reader.page_bytes {
            let gap = child.search(position).err();
            let count = child.items().len();
            if gap == Some(0) {
                let mut full = node.remove(index);
                let lower = replace(&mut full.key, separator(&entry.key, &child.items()[0].key));
                node.insert(index, full);
                self.add_leaf(node, index, lower, entry);
                return None;
            }
            if gap == Some(count) {
                let lower = separator(&child.items()[count - 1].key, &entry.key);
                self.add_leaf(node, index + 1, lower, entry);
                return None;
            }
        }
        let (lower, mut child) = self.take_child(node, index, child);
        let old = self.put(&mut child, position, entry);
        self.insert_child(node, index, lower, child);
        self.merge_if_small(node, index);
        old
    }

    fn add_leaf(&mut self, parent: &mut Node, index: usize, separator: Bytes, entry: Item) {
        parent.insert(index, Item::dirty(separator, Node::new(0, vec![entry])));
        self.merge_if_small(parent, index);
    }

    fn remove(&mut self, node: &mut Node, ranks: &Range<usize>) {
        let overlaps = overlaps(node, ranks);
        for (index, within) in overlaps.iter().rev() {
            if within.len() == node.items()[*index].entries() {
                self.release_subtree(node, *index);
                node.remove(*index);
            } else if let Some(child) = self.reader.child(node, *index) {
                let (separator, mut child) = self.take_child(node, *index, child.into_node());
                self.remove(&mut child, within);
                // Splitting a page of an earlier size would make the tree grow, which a full disk refuses.
                node.insert(*index, Item::dirty(separator, child));
            }
        }
        if let Some((first, _)) = overlaps.first() {
            self.merge_if_small(node, first + 1);
            self.merge_if_small(node, *first);
        }
    }

    fn release_subtree(&mut self, parent: &Node, index: usize) {
        self.release(&parent.items()[index].content);
        if parent.height > 1
            && let Some(child) = self.reader.child(parent, index)
        {
            let child = child.into_node();
            (0..child.items().len()).for_each(|index| self.release_subtree(&child, index));
        }
    }

    fn release(&mut self, content: &Content) {
        if let Content::Stored { id, .. } = content {
            Arc::make_mut(self.released).push(id.number);
        }
    }

    /// Removes `child`, which is at `index`, from `parent`. Returns its separator and a node to change.
    fn take_child(&mut self, parent: &mut Node, index: usize, child: Arc<Node>) -> (Bytes, Node) {
        let Item { key, content } = parent.remove(index);
        self.release(&content);
        // Without this reference, a dirty node is copied only if another tree shares it.
        drop(content);
        (key, Arc::unwrap_or_clone(child))
    }

    /// Inserts `child` into `parent`, in as many parts as its size requires.
    fn insert_child(&self, parent: &mut Node, index: usize, separator: Bytes, child: Node) {
        if child.must_split(self.reader.page_bytes) {
            let (left, middle, right) = child.split();
            self.insert_child(parent, index, middle, right);
            self.insert_child(parent, index, separator, left);
        } else {
            parent.insert(index, Item::dirty(separator, child));
        }
    }

    /// Merges the child at `index` with a sibling, if it is dirty and fills less than a quarter of its page.
    fn merge_if_small(&mut self, parent: &mut Node, index: usize) {
        let Some(Item { content: Content::Dirty(child), .. }) = parent.items().get(index) else { return };
        let is_small = child.totals().own_bytes < self.reader.page_bytes / 4;
        if is_small && self.merge_with_next(parent, index).is_none() && index > 0 {
            self.merge_with_next(parent, index - 1);
        }
    }

    /// Merges two children if both are in memory, and the result fills at most three quarters of a page.
    fn merge_with_next(&mut self, parent: &mut Node, index: usize) -> Option<()> {
        let bytes_max = self.reader.page_bytes / 4 * 3;
        let pair = parent.items().get(index..index + 2)?;
        if parent.height == 1 && pair[0].subtree_bytes() + pair[1].subtree_bytes() > bytes_max {
            return None;
        }
        let left = self.reader.peek(parent, index)?.into_node();
        let right = self.reader.peek(parent, index + 1)?.into_node();
        if left.totals().own_bytes + right.totals().own_bytes > bytes_max {
            return None;
        }
        let (middle, right) = self.take_child(parent, index + 1, right);
        let (separator, left) = self.take_child(parent, index, left);
        parent.insert(index, Item::dirty(separator, left.merge(middle, right)));
        Some(())
    }

    /// Adds or removes levels at the top. Even a single large entry leaves the root, which every command
    /// loads.
    fn adjust_height(&mut self, root: &mut Node, page_bytes: usize) {
        while let [only] = root.items()
            && (root.height > 1 || only.subtree_bytes() <= page_bytes)
            && let Some(child) = self.reader.peek(root, 0)
        {
            *root = self.take_child(root, 0, child.into_node()).1;
        }
        if root.items().is_empty() {
            root.height = 0;
        }
        while root.must_split(page_bytes) || (root.height == 0 && root.totals().own_bytes > page_bytes) {
            let child = take(root);
            root.height = child.height + 1;
            self.insert_child(root, 0, Bytes::new(), child);
        }
    }
}
