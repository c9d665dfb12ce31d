//! Generates a worker's random operations and values.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_checker::history::{Action, Expected, OpOutcome, OpReply, Operation};

use crate::keys::Key;
use crate::options::{OpMix, WorkloadOptions};
use crate::ttl::{LONG_TTL, has_short_ttl};
use crate::txn_request::KeyAction;
use flotilla_env::Rng;

/// The maximum number of keys in [`LastValues`].
const CACHED_KEYS_MAX: usize = 64;

/// The value and version that a worker last saw for each key. They let some of its compare-and-sets succeed.
#[derive(Debug, Default)]
pub(crate) struct LastValues {
    keys: BTreeMap<Bytes, OpReply>,
}

impl LastValues {
    /// Updates the entry for the operation's key from its reply.
    pub fn observe(&mut self, operation: &Operation) {
        let OpOutcome::Ok(reply) = &operation.outcome else { return };
        let key = operation.key.0.clone();
        let last = match &operation.action {
            Action::Get => reply.clone(),
            Action::Put { value } => OpReply { value: Some(value.clone()), ..reply.clone() },
            Action::Swap { new, .. } if reply.done => OpReply { value: new.clone(), ..reply.clone() },
            // After an append, a delete or a failed compare the value is unknown or absent.
            _ => {
                self.keys.remove(&key);
                return;
            }
        };
        if self.keys.len() == CACHED_KEYS_MAX && !self.keys.contains_key(&key) {
            self.keys.pop_first();
        }
        self.keys.insert(key, last);
    }

    /// Returns whether `operation` is a read that found nothing where this worker last saw a value with a
    /// short TTL.
    pub fn observes_expiry(&self, operation: &Operation) -> bool {
        let OpOutcome::Ok(OpReply { value: None, .. }) = &operation.outcome else { return false };
        let before = self.keys.get(&operation.key.0).and_then(|last| last.value.as_ref());
        operation.action == Action::Get && before.is_some_and(has_short_ttl)
    }

    /// Returns the condition for a compare-and-set: the last seen value or version, or absence if there is
    /// none.
    fn cas_expectation(&self, key: &str, rng: &Rng) -> Expected {
        match self.keys.get(key.as_bytes()) {
            Some(OpReply { value: Some(value), version, .. }) => match version {
                Some(version) if rng.permille(500) => Expected::Version(*version),
                _ => Expected::Value(value.clone()),
            },
            _ => Expected::Absent,
        }
    }
}

/// Draws an action for `key`. `token` must be unique in the run, so that each written value identifies its
/// write.
pub(crate) fn random_action(
    options: &WorkloadOptions,
    key: &Key,
    token: &str,
    last_values: &LastValues,
    rng: &Rng,
) -> Action {
    let OpMix { get, put, append, delete, swap } = options.mix;
    let weights = if key.append_only { [get, 0, append, 0, 0] } else { [get, put, append, delete, swap] };
    match weighted_index(weights, rng) {
        0 => Action::Get,
        1 => Action::Put { value: random_value(options, token, rng) },
        2 => Action::Append { value: format!("{token};").into_bytes().into() },
        3 => Action::Delete,
        _ => {
            let expected = last_values.cas_expectation(&key.name, rng);
            let new = (!rng.permille(100)).then(|| random_value(options, token, rng));
            Action::Swap { expected, new }
        }
    }
}

/// Draws an action for a counter. The deltas are large, so that a sum identifies the increments in it.
pub(crate) fn random_counter_action(rng: &Rng) -> Action {
    match rng.below(10) {
        0..3 => Action::Get,
        3 => Action::Expire { ttl_ms: LONG_TTL.as_secs() * 1000 },
        4 => Action::Expire { ttl_ms: 0 },
        _ => Action::Increment { delta: rng.below(1 << 48).cast_signed() - (1 << 47) },
    }
}

/// Draws an action for each key of a transaction. 40% of them only read, which tests whether the others are
/// observed atomically.
pub(crate) fn random_txn(
    options: &WorkloadOptions,
    keys: Vec<Key>,
    token: &str,
    last_values: &LastValues,
    rng: &Rng,
) -> Vec<KeyAction> {
    let only_reads = rng.permille(400);
    let choose = |(index, key): (usize, Key)| {
        let action = match only_reads {
            true => Action::Get,
            false => random_action(options, &key, &format!("{token}-{index}"), last_values, rng),
        };
        (key.name, action)
    };
    keys.into_iter().enumerate().map(choose).collect()
}

fn random_value(options: &WorkloadOptions, token: &str, rng: &Rng) -> flotilla_checker::history::ByteString {
    let length = usize::try_from(rng.within(options.value_bytes.clone())).unwrap_or(usize::MAX);
    // `repeat` is faster than `format!` padding, which writes one character at a time.
    let padding = ".".repeat(length.saturating_sub(token.len() + 1));
    [token, &padding, ";"].concat().into_bytes().into()
}

/// Draws an index with a probability proportional to its weight. Returns 0 if all weights are 0.
fn weighted_index(weights: [u32; 5], rng: &Rng) -> usize {
    let mut left = rng.below(weights.iter().map(|weight| u64::from(*weight)).sum());
    for (index, weight) in weights.into_iter().enumerate() {
        match left.checked_sub(u64::from(weight)) {
            Some(rest) => left = rest,
            None => return index,
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weighted_index_follows_weights() {
        let rng = Rng::new(1);
        let mut counts = [0; 5];
        for _ in 0..1000 {
            counts[weighted_index([1, 0, 3, 0, 0], &rng)] += 1;
        }
        assert_eq!(counts[0] + counts[2], 1000);
        assert!((200..300).contains(&counts[0]), "{counts:?}");
        assert_eq!(weighted_index([0; 5], &rng), 0);
    }

    #[test]
    fn values_have_requested_length_and_start_with_token() {
        let options = WorkloadOptions { value_bytes: 40..41, ..WorkloadOptions::default() };
        let text = random_value(&options, "7.1", &Rng::new(1));
        assert_eq!(text.bytes().len(), 40);
        assert!(text.bytes().starts_with(b"7.1."));
        let short = WorkloadOptions { value_bytes: 0..1, ..WorkloadOptions::default() };
        assert_eq!(random_value(&short, "7.1", &Rng::new(1)).bytes(), b"7.1;");
    }
}
