//! Reassigns shards by count after a Join or a Leave.
//!
//! The result is balanced: with `S` shards and `G` groups, every group owns `floor(S/G)` shards or one more.
//! It is also minimal: no balanced assignment can be reached with fewer moves. The minimum is
//!
//! ```text
//!   orphans + sum over groups of max(0, owned - floor) - min(S mod G, number of groups with owned > floor)
//! ```
//!
//! An orphan is a shard without a `Live` owner, and must move in any case. Each group must release the shards
//! above its quota. Each of the `S mod G` quotas of `floor + 1` saves one move exactly if it goes to a group
//! that owns more than `floor`, so the larger quotas go to the groups that own the most shards.
//!
//! If the shards were balanced before, a Join moves no shard between two existing groups and a Leave moves
//! none between two remaining groups, because a Join raises no existing quota and a Leave lowers none. After
//! explicit moves, the next Join or Leave restores the balance and may move shards between existing groups,
//! still as few as possible.
//!
//! The result is deterministic and independent of the order of the groups in the request. Ties go to the
//! lower gid, a group loses its highest-numbered shards, and receiving groups are filled in gid order with
//! shards in ascending order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Returns each shard's owner after balancing over the `live` groups with the fewest possible moves.
///
/// `shards` holds the current owners, indexed by shard. It is returned unchanged if `live` is empty.
pub fn rebalance(shards: &[u64], live: &BTreeSet<u64>) -> Vec<u64> {
    let mut owned: BTreeMap<u64, Vec<usize>> = live.iter().map(|gid| (*gid, Vec::new())).collect();
    let mut unassigned = Vec::new();
    for (shard, gid) in shards.iter().enumerate() {
        owned.get_mut(gid).unwrap_or(&mut unassigned).push(shard);
    }
    let quotas = quotas(&owned, shards.len());
    for (gid, owned) in &mut owned {
        unassigned.extend(owned.drain(quotas[gid].min(owned.len())..));
    }
    unassigned.sort_unstable();
    let mut next = shards.to_vec();
    let mut unassigned = unassigned.into_iter();
    for (gid, owned) in &owned {
        for shard in unassigned.by_ref().take(quotas[gid] - owned.len()) {
            next[shard] = *gid;
        }
    }
    next
}

fn quotas(owned: &BTreeMap<u64, Vec<usize>>, shards: usize) -> BTreeMap<u64, usize> {
    let floor = shards.checked_div(owned.len()).unwrap_or(0);
    let larger = shards.checked_rem(owned.len()).unwrap_or(0);
    let mut order: Vec<_> = owned.iter().map(|(gid, owned)| (Reverse(owned.len()), *gid)).collect();
    order.sort_unstable();
    order.iter().enumerate().map(|(rank, (_, gid))| (*gid, floor + usize::from(rank < larger))).collect()
}
