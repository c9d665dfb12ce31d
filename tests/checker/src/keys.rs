//! A history, key by key.

use std::collections::{BTreeMap, HashMap};

use crate::history::Operation;
use crate::text::Text;

/// The operations on each key, in the order of the history.
pub(crate) type Keys<'a> = BTreeMap<&'a Text, Vec<&'a Operation>>;

/// Sorts a history by key. Hashed first: there are far fewer keys to compare than operations.
pub(crate) fn by_key(history: &[Operation]) -> Keys<'_> {
    let mut keys: HashMap<&Text, Vec<&Operation>> = HashMap::new();
    for operation in history {
        keys.entry(&operation.key).or_default().push(operation);
    }
    keys.into_iter().collect()
}
