//! A history, key by key.

use std::collections::{BTreeMap, HashMap};

use crate::byte_string::ByteString;
use crate::history::Operation;

/// The operations on each key, in the order of the history.
pub(crate) type OpsByKey<'a> = BTreeMap<&'a ByteString, Vec<&'a Operation>>;

/// Sorts a history by key. Hashed first: there are far fewer keys to compare than operations.
pub(crate) fn group_by_key(history: &[Operation]) -> OpsByKey<'_> {
    let mut keys: HashMap<&ByteString, Vec<&Operation>> = HashMap::new();
    for operation in history {
        keys.entry(&operation.key).or_default().push(operation);
    }
    keys.into_iter().collect()
}
