//! Groups a history's operations by key.

use std::collections::{BTreeMap, HashMap};

use crate::byte_string::ByteString;
use crate::history::Operation;

/// The operations on each key, in history order.
pub(crate) type OpsByKey<'a> = BTreeMap<&'a ByteString, Vec<&'a Operation>>;

/// Groups operations by key. Uses a hash map and sorts afterwards, because there are far fewer keys than
/// operations.
pub(crate) fn group_by_key(history: &[Operation]) -> OpsByKey<'_> {
    let mut keys: HashMap<&ByteString, Vec<&Operation>> = HashMap::new();
    for operation in history {
        keys.entry(&operation.key).or_default().push(operation);
    }
    keys.into_iter().collect()
}
