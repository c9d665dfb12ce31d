//! Chooses the best copy of each shard from the groups' reports.
//!
//! A shard passes from group to group in config order, so the complete copy that was acquired last is the
//! newest. That one rule settles every interrupted move:
//!
//! | source | target | choice |
//! |---|---|---|
//! | forgot its seal | complete | the target's copy; the source's is deleted |
//! | sealed | forgot the last chunks | the source's copy, which lacks what the target accepted |
//! | deleted | forgot the last chunks | the target's partial copy |

use std::collections::BTreeMap;

use flotilla_shardctrler::api::ShardLosses;
use flotilla_shardkv::api::recovery::{CopyReport, ShardCopy};

/// The best copy of every shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ChosenCopies {
    /// For each shard, the group that holds its best copy, or 0 if there is none.
    pub holders: Vec<u64>,
    /// The shards that may have lost writes.
    pub losses: ShardLosses,
    /// The highest write counter of any copy.
    pub counter_max: u64,
}

/// Chooses among the copies in `reports`, which has an entry for every surviving shard group, by gid.
pub fn choose(shards: u32, reports: &BTreeMap<u64, CopyReport>) -> ChosenCopies {
    let mut copies: BTreeMap<u32, Vec<(u64, &ShardCopy)>> = BTreeMap::new();
    for (gid, report) in reports {
        report.copies.iter().for_each(|copy| copies.entry(copy.shard).or_default().push((*gid, copy)));
    }
    let counter_max = copies.values().flatten().map(|(_, copy)| copy.counter).max().unwrap_or(0);
    let mut chosen = ChosenCopies { counter_max, ..ChosenCopies::default() };
    for shard in 0..shards {
        let copies = copies.remove(&shard).unwrap_or_default();
        let usable = copies.iter().filter(|(_, copy)| copy.complete || copy.keys > 0);
        let best = usable.max_by_key(|(_, copy)| (copy.complete, copy.acquired_config));
        // A sealed copy is current only if its target is known never to have served the shard.
        let is_still_pulled = |sealed: &ShardCopy| {
            copies.iter().any(|(gid, copy)| {
                (*gid, copy.acquired_config) == (sealed.sealed_for, sealed.move_config)
                    && !reports[gid].lost_quorum
            })
        };
        match best {
            // Before the first Join, there is no group and nothing to lose.
            None if reports.is_empty() => {}
            None => chosen.losses.missing.push(shard),
            Some((_, copy)) if !copy.complete => chosen.losses.partial.push(shard),
            Some((gid, copy))
                if reports[gid].lost_quorum || copy.sealed_for != 0 && !is_still_pulled(copy) =>
            {
                chosen.losses.stale.push(shard);
            }
            Some(_) => {}
        }
        chosen.holders.push(best.map_or(0, |(gid, _)| *gid));
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses for one shard that moves from group 1 to group 2 at config 5. `lost` lost its quorum.
    fn choose_one(source: Option<ShardCopy>, target: Option<ShardCopy>, lost: u64) -> (u64, &'static str) {
        let report = |(gid, copy): (u64, Option<ShardCopy>)| {
            let copies = Vec::from_iter(copy);
            (gid, CopyReport { config: 5, lost_quorum: gid == lost, copies, ..CopyReport::default() })
        };
        let ChosenCopies { holders, losses, .. } = choose(1, &[(1, source), (2, target)].map(report).into());
        let lists = [(losses.stale, "stale"), (losses.partial, "partial"), (losses.missing, "missing")];
        (holders[0], lists.iter().find(|(list, _)| !list.is_empty()).map_or("intact", |(_, name)| name))
    }

    #[test]
    fn newest_complete_copy_wins_and_possible_loss_is_reported() {
        let serving = ShardCopy { acquired_config: 1, complete: true, keys: 9, ..ShardCopy::default() };
        let sealed = ShardCopy { sealed_for: 2, move_config: 5, ..serving };
        let arrived = ShardCopy { acquired_config: 5, ..serving };
        let pulling = ShardCopy { complete: false, move_config: 5, ..arrived };
        assert_eq!(choose_one(Some(serving), Some(arrived), 1), (2, "intact"), "the source forgot its seal");
        assert_eq!(choose_one(Some(serving), Some(pulling), 2), (1, "intact"), "the source never sealed");
        assert_eq!(choose_one(Some(serving), Some(pulling), 1), (1, "stale"));
        assert_eq!(choose_one(Some(sealed), Some(pulling), 0), (1, "intact"), "the target never served");
        assert_eq!(choose_one(Some(sealed), Some(pulling), 2), (1, "stale"), "the target may have served");
        assert_eq!(choose_one(Some(sealed), None, 0), (1, "stale"), "the target has passed the shard on");
        assert_eq!(choose_one(None, Some(pulling), 2), (2, "partial"));
        assert_eq!(choose_one(None, Some(ShardCopy { keys: 0, ..pulling }), 2), (0, "missing"));
    }
}
