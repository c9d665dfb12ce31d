//! The `version` checker: verifies linearizability in O(n log n), using the versions in the replies.
//!
//! Each shard has a write counter. A key's version is the counter's value at the key's last write, and a
//! reply for an absent key carries the counter itself. Sorting a key's replies by version therefore yields
//! the linearization order without a search. The checker verifies that:
//!
//! * every write has a unique version;
//! * the order respects real time: an operation called after a reply has at least that reply's version, and a
//!   write has a higher one;
//! * replaying the writes in order produces the values that were read, and every swap succeeded exactly if
//!   its condition held;
//! * a version that no acknowledged write produced is explained by an unknown operation, each used at most
//!   once;
//! * the configs in replies never decrease in real time, and only one group replies in each config;
//! * transactions within a shard are atomic.
//!
//! Versions need not be consecutive. Transactions across shards on other keys take versions that no operation
//! shows, and so do an expiry in a watched shard and the end of a change feed.
//!
//! If the number of shards is known, versions, configs and transactions are compared across all keys of a
//! shard; otherwise each key is checked on its own.
//!
//! # Limits
//!
//! Without unknown operations the check is complete: a history that passes is linearizable. With them, the
//! checker accepts what it cannot refute:
//!
//! * One unknown delete may explain several absences.
//! * An unknown swap is assumed to be applicable whatever its condition. An expiry is modelled as such a swap
//!   (see [`crate::expiry`]), so the expiry of one value may also explain the disappearance of another.
//! * Deletes, transaction reads and scans carry no version if the key is absent. The checker looks for a
//!   version at which the key was absent, but skips this if an unknown delete may have removed the key.
//!
//! A key is undecided if an acknowledged write has no version, or if there is a mismatch and the values of
//! the key's unknown writes are ambiguous. Keys with increments have their own replay, in `counter`.

mod atomicity;
mod counter;
mod facts;
mod presence;
mod real_time_order;
mod replay;
mod state;
mod unknown_ops;

use std::collections::BTreeMap;

use flotilla_types::shard_of_key;

use crate::history::Operation;
use crate::keys::OpsByKey;
use crate::verdict::{CheckLimits, Verdict};

use facts::KeyFacts;
use real_time_order::Position;

/// The name of this checker in verdicts and violations.
pub(crate) const NAME: &str = "version";

/// Checks each key on its own, then the keys that passed shard by shard.
pub fn check(keys: &OpsByKey<'_>, limits: &CheckLimits) -> Verdict {
    let mut verdict = Verdict::new(NAME);
    let mut shards: BTreeMap<u32, (Vec<Position>, Vec<&Operation>)> = BTreeMap::new();
    for (number, (key, operations)) in keys.iter().enumerate() {
        // If the number of shards is unknown, treat each key as a separate shard.
        let shard = limits.shards.map_or_else(
            || u32::try_from(number).unwrap_or(u32::MAX),
            |shards| shard_of_key(key.bytes(), shards).get(),
        );
        let result = match counter::is_counter(operations) {
            true => Some(counter::check_key(operations)),
            false => KeyFacts::new(operations).map(replay::check_key),
        };
        let Some(result) = result else {
            verdict.add_undecided(key, "an acknowledged write has no version");
            continue;
        };
        verdict.keys += 1;
        if let Some(reason) = result.undecided {
            verdict.add_undecided(key, reason);
        }
        match result.violation.or_else(|| real_time_order::check_key(&result.positions)) {
            Some((op, message)) => verdict.add_violation(op, message),
            None => {
                let (positions, all) = shards.entry(shard).or_default();
                positions.extend(result.positions);
                all.extend(operations);
            }
        }
    }
    for (positions, all) in shards.values() {
        let violation =
            real_time_order::check_shard(positions).or_else(|| real_time_order::check_config_and_group(all));
        if let Some((op, message)) = violation.or_else(|| atomicity::check(positions)) {
            verdict.add_violation(op, message);
        }
    }
    verdict
}

/// A violation: the offending operation and a message.
type OpViolation<'a> = (&'a Operation, String);
