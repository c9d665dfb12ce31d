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
//! A pinned shard stays where it is, unless it is an orphan, and counts towards its group's quota. A group
//! with more pinned shards than `floor` keeps just those, and the other groups share the rest as above.
//!
//! The result is deterministic and independent of the order of the groups in the request. Ties go to the
//! lower gid, a group loses its highest-numbered unpinned shards, and receiving groups are filled in gid
//! order with shards in ascending order.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The shards that a group owns.
#[derive(Default)]
struct Owned {
    pinned: usize,
    unpinned: Vec<usize>,
}

/// Returns each shard's owner after balancing over the `live` groups with the fewest possible moves.
///
/// `shards` holds the current owners, indexed by shard. It is returned unchanged if `live` is empty.
pub fn rebalance(shards: &[u64], live: &BTreeSet<u64>, is_pinned: impl Fn(u32) -> bool) -> Vec<u64> {
    let mut groups: BTreeMap<u64, Owned> = live.iter().map(|gid| (*gid, Owned::default())).collect();
    let mut unassigned = Vec::new();
    for (shard, gid) in (0..).zip(shards) {
        match groups.get_mut(gid) {
            Some(owned) if is_pinned(shard) => owned.pinned += 1,
            Some(owned) => owned.unpinned.push(shard as usize),
            None => unassigned.push(shard as usize),
        }
    }
    let quotas = unpinned_quotas(&groups, shards.len());
    for (gid, Owned { unpinned, .. }) in &mut groups {
        unassigned.extend(unpinned.drain(quotas[gid].min(unpinned.len())..));
    }
    unassigned.sort_unstable();
    let mut next = shards.to_vec();
    let mut unassigned = unassigned.into_iter();
    for (gid, owned) in &groups {
        for shard in unassigned.by_ref().take(quotas[gid] - owned.unpinned.len()) {
            next[shard] = *gid;
        }
    }
    next
}

/// Returns how many shards each group gets besides its pinned ones.
fn unpinned_quotas(groups: &BTreeMap<u64, Owned>, mut shards: usize) -> BTreeMap<u64, usize> {
    let mut quotas = BTreeMap::new();
    let mut sharing: Vec<(&u64, &Owned)> = groups.iter().collect();
    sharing.sort_by_key(|(_, owned)| owned.pinned);
    while let Some(&(gid, owned)) = sharing.last()
        && owned.pinned > shards / sharing.len()
    {
        quotas.insert(*gid, 0);
        shards -= owned.pinned;
        sharing.pop();
    }
    sharing.sort_by_key(|(gid, owned)| (Reverse(owned.pinned + owned.unpinned.len()), **gid));
    for (rank, (gid, owned)) in sharing.iter().enumerate() {
        let quota = shards / sharing.len() + usize::from(rank < shards % sharing.len());
        quotas.insert(**gid, quota - owned.pinned);
    }
    quotas
}
