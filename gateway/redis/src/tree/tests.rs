//! Compares the tree with `Vec` and `BTreeMap` across commits, and counts the pages that operations touch.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_env::Rng;

use super::node::{Content, Node};
use super::{Fault, PAGE_BYTES, Page, PageId, Pages, Tree};

#[derive(Default)]
struct Store {
    rows: BTreeMap<u64, Bytes>,
    loaded: BTreeMap<u64, Page>,
    requested: BTreeSet<u64>,
    readahead_bytes: usize,
    loads: usize,
    stamp: u64,
}

impl Pages for Store {
    fn get(&mut self, id: PageId) -> Option<Page> {
        self.loaded.get(&id.number).cloned()
    }

    fn request(&mut self, id: PageId, _: usize) {
        self.requested.insert(id.number);
    }

    fn readahead_bytes(&self) -> usize {
        self.readahead_bytes
    }
}

impl Store {
    /// Repeats `operation` on clones of `tree` until it has its pages, as the executor does.
    fn try_run<T>(
        &mut self,
        tree: &mut Tree,
        operation: impl Fn(&mut Tree, &mut Self) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        loop {
            let mut attempt = tree.clone();
            let result = operation(&mut attempt, self);
            if !matches!(result, Err(Fault::Missing)) {
                *tree = attempt;
                return result;
            }
            assert!(!self.requested.is_empty());
            self.loads += 1;
            while let Some(number) = self.requested.pop_first() {
                let page = Page::decode(self.rows.get(&number).ok_or(Fault::Corrupt)?.clone())?;
                assert!(self.loaded.insert(number, page).is_none());
            }
        }
    }

    fn run<T>(&mut self, tree: &mut Tree, operation: impl Fn(&mut Tree, &mut Self) -> Result<T, Fault>) -> T {
        self.try_run(tree, operation).unwrap()
    }

    /// Commits `tree`, checks that exactly its pages are stored, and returns how many were written.
    fn commit(&mut self, tree: &mut Tree) -> usize {
        self.stamp += 1;
        let encoded = tree.encode(self.stamp);
        let written = encoded.pages.len();
        let (rows, bytes) = tree.pending();
        assert_eq!(rows, written + encoded.freed.len());
        assert!(bytes >= encoded.root.len() + encoded.pages.iter().map(|(_, row)| row.len()).sum::<usize>());
        self.rows.extend(encoded.pages);
        for number in encoded.freed {
            self.rows.remove(&number).unwrap();
        }
        *tree = Tree::decode(encoded.root).unwrap();
        assert_eq!(self.count_pages(&tree.root), self.rows.len());
        self.loaded.clear();
        self.loads = 0;
        written
    }

    fn count_pages(&self, node: &Node) -> usize {
        let mut count = 0;
        for item in node.items() {
            if let Content::Stored { id, entries, bytes } = item.content {
                let page = Page::decode(self.rows[&id.number].clone()).unwrap();
                let child = page.body.clone().into_node();
                let totals = child.totals();
                assert_eq!((page.stamp(), totals.entries, totals.bytes), (id.stamp, entries, bytes));
                count += 1 + self.count_pages(&child);
            }
        }
        count
    }
}

/// Returns a number that is usually below 3, and rarely up to `max`.
fn skewed(random: &Rng, max: usize) -> usize {
    random.index(if random.below(40) == 0 { max + 1 } else { 3 })
}

fn list(count: usize, page_bytes: usize) -> (Store, Tree) {
    let mut store = Store::default();
    let mut tree = Tree::new(page_bytes);
    for index in 0..count {
        tree.insert_at(&mut store, index, format!("{index:024}").into()).unwrap();
    }
    store.commit(&mut tree);
    (store, tree)
}

#[test]
fn operations_by_key_agree_with_a_btreemap() {
    for page_bytes in [1, 8, 64, 128, 200, 300, PAGE_BYTES] {
        let random = Rng::new(page_bytes as u64);
        let (mut store, mut tree) = list(0, page_bytes);
        let mut model = BTreeMap::<Bytes, Bytes>::new();
        for step in 0..4000 {
            tree.is_scattered = true;
            let key = Bytes::from("k".repeat(skewed(&random, 300)) + &random.below(200).to_string());
            let rank = model.range(..key.clone()).count();
            assert_eq!(store.run(&mut tree, |tree, pages| tree.rank(pages, &key)), rank);
            assert_eq!(store.run(&mut tree, |tree, pages| tree.get(pages, &key)).as_ref(), model.get(&key));
            // The tree grows and shrinks in turn.
            if random.below(10) < if step % 1000 < 600 { 9 } else { 2 } {
                let value = Bytes::from(step.to_string().repeat(skewed(&random, page_bytes)));
                let old = store.run(&mut tree, |tree, pages| tree.insert(pages, key.clone(), value.clone()));
                assert_eq!(old, model.insert(key, value));
            } else {
                let ranks = rank..rank + skewed(&random, 100);
                let entries = store.run(&mut tree, |tree, pages| tree.entries(pages, ranks.clone()));
                let expected = model.iter().skip(rank).take(ranks.len());
                assert!(entries.iter().map(|entry| (&entry.key, &entry.value)).eq(expected));
                store.run(&mut tree, |tree, pages| tree.remove_range(pages, ranks.clone()));
                for entry in entries {
                    model.remove(&entry.key);
                }
            }
            assert_eq!(tree.len(), model.len());
            if random.below(50) == 0 {
                store.commit(&mut tree);
            }
        }
    }
}

#[test]
fn operations_by_rank_agree_with_a_vec() {
    for page_bytes in [1, 64, 128, 300, PAGE_BYTES] {
        let random = Rng::new(page_bytes as u64);
        let (mut store, mut tree) = list(0, page_bytes);
        let mut model = Vec::new();
        for step in 0..4000 {
            let rank = [0, model.len(), random.index(model.len() + 1)][random.index(3)];
            let value = Bytes::from(step.to_string().repeat(skewed(&random, page_bytes)));
            match random.below(10) {
                0..3 => {
                    let ranks = rank..model.len().min(rank + skewed(&random, 200));
                    store.run(&mut tree, |tree, pages| tree.remove_range(pages, ranks.clone()));
                    model.drain(ranks);
                }
                3 if rank < model.len() => {
                    store.run(&mut tree, |tree, pages| tree.set_at(pages, rank, value.clone()));
                    model[rank] = value;
                }
                _ => {
                    store.run(&mut tree, |tree, pages| tree.insert_at(pages, rank, value.clone()));
                    model.insert(rank, value);
                }
            }
            let found = store.run(&mut tree, |tree, pages| tree.entries_at(pages, &[rank]));
            assert_eq!(found.first().map(|entry| &entry.value), model.get(rank));
            if random.below(50) == 0 {
                let mut copy = store.run(&mut tree, |tree, pages| tree.detach(pages));
                let entries = copy.entries(&mut Store::default(), 0..usize::MAX).unwrap();
                assert!(entries.iter().map(|entry| &entry.value).eq(&model));
                Store::default().commit(&mut copy);
                store.commit(&mut tree);
            }
        }
        store.run(&mut tree, |tree, pages| tree.remove_range(pages, 0..usize::MAX));
        store.commit(&mut tree);
        assert!(!tree.has_pages());
    }
}

#[test]
fn operations_take_one_load_per_level_and_trims_load_no_removed_leaf() {
    let (mut store, mut tree) = list(3200, 512);
    assert_eq!(tree.root.height, 2);
    let inner_pages = tree.root.items().len();
    assert_eq!(store.rows.len() - inner_pages, 201, "appends fill all leaves after the first split");
    store.run(&mut tree, |tree, pages| tree.entries(pages, 0..usize::MAX));
    assert_eq!(store.loads, 2);
    store.run(&mut tree, |tree, pages| tree.set_at(pages, 1000, Bytes::new()));
    assert_eq!(store.commit(&mut tree), 2);
    store.run(&mut tree, |tree, pages| tree.remove_range(pages, 5..3195));
    assert_eq!((store.loads, store.loaded.len()), (2, inner_pages + 2));
    store.commit(&mut tree);
}

#[test]
fn scattered_removals_merge_pages() {
    let (mut store, mut tree) = list(3200, 512);
    for rank in 1..=200 {
        store.run(&mut tree, |tree, pages| tree.remove_range(pages, rank..rank + 15));
    }
    store.commit(&mut tree);
    assert!(store.rows.len() < 50, "{} pages", store.rows.len());
}

#[test]
fn large_scattered_tree_splits_its_pages_for_a_put_but_not_for_a_removal() {
    for (count, is_scattered, splits) in [(4000, true, false), (17_000, false, false), (17_000, true, true)] {
        let (mut store, mut tree) = list(count, 1024);
        tree.is_scattered = is_scattered;
        let bytes = tree.total_bytes();
        store.run(&mut tree, |tree, pages| tree.remove_range(pages, 1000..1001));
        assert_eq!(tree.total_bytes(), bytes - 32);
        store.run(&mut tree, |tree, pages| tree.set_at(pages, 1000, Bytes::new()));
        assert_eq!(store.commit(&mut tree) > 2, splits);
    }
}

#[test]
fn large_entry_is_written_once_and_never_in_the_root() {
    let (mut store, mut tree) = list(0, PAGE_BYTES);
    let value = Bytes::from(vec![0; 2 * PAGE_BYTES]);
    for key in ["c", "a", "d", "b"] {
        store.run(&mut tree, |tree, pages| tree.insert(pages, key.into(), value.clone()));
        assert_eq!(store.commit(&mut tree), 1);
    }
}

#[test]
fn readahead_loads_the_nearest_siblings() {
    let (mut store, mut tree) = list(320, 512);
    store.readahead_bytes = 2 * 512;
    for rank in [160, 159, 176] {
        store.run(&mut tree, |tree, pages| tree.entries_at(pages, &[rank]));
    }
    assert_eq!((store.loads, store.loaded.len()), (1, 3));
}

#[test]
fn damaged_rows_cause_no_panic() {
    let (intact, tree) = list(20, 100);
    let mut rows = intact.rows;
    rows.insert(0, tree.encode(0).root);
    let exercise = |number: u64, row: Bytes| {
        let mut store = Store { rows: rows.clone(), ..Store::default() };
        store.rows.insert(number, row);
        let mut tree = Tree::decode(store.rows[&0].clone())?;
        store.try_run(&mut tree, |tree, pages| {
            assert_eq!(tree.entries(pages, 0..usize::MAX)?.len(), tree.len());
            tree.insert_at(pages, 7, Bytes::new())?;
            tree.remove_range(pages, 1..19)
        })
    };
    for (number, row) in &rows {
        for index in 0..row.len() {
            assert_eq!(exercise(*number, row.slice(..index)), Err(Fault::Corrupt));
            for mask in [1, 4, 0x80] {
                let mut damaged = row.to_vec();
                damaged[index] ^= mask;
                assert_ne!(exercise(*number, damaged.into()), Err(Fault::Missing));
            }
        }
    }
}
