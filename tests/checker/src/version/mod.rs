//! Checker A. The version of each answer says where its operation stands, so nothing has to be searched: it judges a
//! whole run in O(n log n).
//!
//! A shard counts its writes; a key's version is that count at its last change, and an absent key answers the count
//! itself. So the answers to one key, sorted by version, *are* the order, and what is left is to look whether
//!
//! * every change has a version of its own (of its shard, if the number of shards is known);
//! * the order keeps real time: who is called after an answer stands behind it, a change strictly;
//! * the values follow: a put leaves its value, an append the value before with its token at the end, a delete nothing;
//!   every read at a version agrees with it; every swap was done, or not, as the value or version before it demanded;
//! * a version that no acknowledged change carries comes from an operation of unknown outcome, each used once;
//! * the configuration of the answers never goes back in real time, and at each one only one group answers
//!   (for each shard, or for each key if the number of shards is not known);
//! * the operations of a batch were done in one moment.
//!
//! Without operations of unknown outcome this is complete: what it passes is linearizable.
//!
//! What it does not check. With unknown outcomes it is lenient where it cannot tell: one removal of unknown outcome may
//! explain more than one gap, and a swap of unknown outcome counts as able to act whatever it expected, which is why it cannot
//! tell which of several values expired. Deletes that found nothing carry no version, nor do such reads in batches and scans: a
//! place is looked for, unless a removal of unknown outcome may have made one. Keys with an acknowledged change that carries no
//! version stay open, and so do mismatches on keys whose words of unknown outcome cannot be told apart.

mod batches;
mod facts;
mod positions;
mod presence;
mod replay;
mod state;
mod unknown_ops;

use std::collections::BTreeMap;

use flotilla_types::shard_of_key;

use crate::history::Operation;
use crate::keys::OpsByKey;
use crate::verdict::{CheckLimits, Verdict};

use facts::KeyFacts;
use positions::Position;

/// Judges every key, then every shard.
pub fn check(keys: &OpsByKey<'_>, limits: &CheckLimits) -> Verdict {
    let mut verdict = Verdict::new("A");
    let mut shards: BTreeMap<u32, (Vec<Position>, Vec<&Operation>)> = BTreeMap::new();
    for (number, (key, operations)) in keys.iter().enumerate() {
        // Without their number, each key counts as a shard of its own.
        let shard = limits.shards.map_or_else(
            || u32::try_from(number).unwrap_or(u32::MAX),
            |shards| shard_of_key(key.bytes(), shards).get(),
        );
        let Some(facts) = KeyFacts::new(operations) else {
            verdict.add_undecided(key, "an acknowledged change carries no version");
            continue;
        };
        let result = replay::check_key(facts);
        verdict.keys += 1;
        if let Some(reason) = result.undecided {
            verdict.add_undecided(key, reason);
        }
        match result.violation.or_else(|| positions::check_key(&result.positions)) {
            Some((op, message)) => verdict.add_violation(op, message),
            None => {
                let (positions, all) = shards.entry(shard).or_default();
                positions.extend(result.positions);
                all.extend(operations);
            }
        }
    }
    for (positions, all) in shards.values() {
        let violation = positions::check_shard(positions).or_else(|| positions::check_config_and_group(all));
        if let Some((op, message)) = violation.or_else(|| batches::check(positions)) {
            verdict.add_violation(op, message);
        }
    }
    verdict
}

/// What is wrong, with the operation that shows it.
type OpViolation<'a> = (&'a Operation, String);
