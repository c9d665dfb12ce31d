//! Finds the ranges that contain a key, in logarithmic time for each.
//!
//! This is an interval tree in an array. The ranges are ordered by their start, the middle of each slice is
//! the root of that slice, and each root knows the greatest end in its slice.

use bytes::Bytes;
use flotilla_client::shared_watch::Selection;

/// A fixed set of ranges.
pub struct RangeIndex(Vec<Node>);

struct Node {
    selection: Selection,
    /// Empty means unbounded.
    end_max: Bytes,
}

impl RangeIndex {
    /// Returns the index of `selections`, which must ascend.
    pub fn new(selections: impl Iterator<Item = Selection>) -> Self {
        let node = |selection: Selection| Node { end_max: selection.end.clone(), selection };
        let mut nodes: Vec<_> = selections.map(node).collect();
        link(&mut nodes);
        Self(nodes)
    }

    /// Calls `found` with each selection that contains `key`.
    pub fn find<'a>(&'a self, key: &[u8], found: &mut impl FnMut(&'a Selection)) {
        find(&self.0, key, found);
    }
}

/// Sets the greatest ends in `nodes`, and returns that of the root.
fn link(nodes: &mut [Node]) -> Option<&Bytes> {
    let (left, rest) = nodes.split_at_mut(nodes.len() / 2);
    let (root, right) = rest.split_first_mut()?;
    for end in [link(left), link(right)].into_iter().flatten() {
        if !root.end_max.is_empty() && is_before(&root.end_max, end) {
            root.end_max = end.clone();
        }
    }
    Some(&root.end_max)
}

fn find<'a>(nodes: &'a [Node], key: &[u8], found: &mut impl FnMut(&'a Selection)) {
    let middle = nodes.len() / 2;
    let Some(root) = nodes.get(middle).filter(|root| is_before(key, &root.end_max)) else { return };
    find(&nodes[..middle], key, found);
    if *root.selection.start <= *key {
        if is_before(key, &root.selection.end) {
            found(&root.selection);
        }
        find(&nodes[middle + 1..], key, found);
    }
}

fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn index_finds_what_a_linear_search_finds(
            ranges in btree_set((vec(0..4u8, 0..3), vec(0..4u8, 0..3)), 0..40),
            key in vec(0..4u8, 1..4),
        ) {
            let select = |(start, end): (Vec<u8>, Vec<u8>)| {
                Selection { start: start.into(), end: end.into(), shard: None }
            };
            let selections: Vec<_> = ranges.into_iter().map(select).collect();
            let mut found = Vec::new();
            RangeIndex::new(selections.iter().cloned()).find(&key, &mut |it| found.push(it.clone()));
            let contains = |it: &Selection| it.start <= key && (it.end.is_empty() || it.end > key);
            prop_assert_eq!(found, selections.into_iter().filter(contains).collect::<Vec<_>>());
        }
    }
}
