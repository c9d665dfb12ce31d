//! The `key-space` invariant: in a converged cluster, the groups' shards cover the key space exactly.
//!
//! Every assigned shard is served by exactly the group that the config names, no group holds a shard in any
//! other phase, no deletion at the source of a move is pending, and no transaction has left an intent or a
//! decision behind.
//!
//! Rows of departed shards that await garbage collection are not checked. The history checkers verify the
//! keys themselves.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{NodeView, ReplicaView, ShardView};

/// Describes each violation; the result is empty if the invariant holds. `owners` lists the gid of each
/// shard, or 0 if it is unassigned.
pub fn check<'a>(views: impl IntoIterator<Item = &'a NodeView>, owners: &[u64]) -> Vec<String> {
    let groups = leaders(views);
    let mut problems = Vec::new();
    let mut served: BTreeMap<u32, BTreeSet<u64>> = BTreeMap::new();
    for (gid, replica) in &groups {
        if replica.pending_source_gcs > 0 {
            problems.push(format!("group {gid} has {} pending source deletions", replica.pending_source_gcs));
        }
        for shard in &replica.shards {
            if shard.intents + shard.decisions > 0 {
                let ShardView { shard, intents, decisions, .. } = shard;
                problems.push(format!(
                    "shard {shard} in group {gid} has {intents} intents and {decisions} decisions"
                ));
            }
            if shard.phase == "serving" {
                served.entry(shard.shard).or_default().insert(*gid);
            } else {
                problems.push(format!("group {gid} still has shard {} as {}", shard.shard, shard.phase));
            }
        }
    }
    for (shard, owner) in (0..).zip(owners) {
        let serving_groups: Vec<u64> = served.remove(&shard).unwrap_or_default().into_iter().collect();
        match (serving_groups.as_slice(), owner) {
            ([], 0) => {}
            ([], owner) => {
                problems.push(format!("no group serves shard {shard}, which belongs to group {owner}"))
            }
            ([gid], owner) if gid == owner => {}
            (serving_groups, owner) => problems.push(format!(
                "groups {serving_groups:?} serve shard {shard}, which belongs to group {owner}"
            )),
        }
    }
    problems.extend(served.keys().map(|shard| format!("shard {shard} is served but does not exist")));
    problems
}

/// Returns the view of each shard group's leader. If several replicas claim to lead, the highest
/// `(incarnation, term)` wins.
fn leaders<'a>(views: impl IntoIterator<Item = &'a NodeView>) -> BTreeMap<u64, &'a ReplicaView> {
    let mut leaders: BTreeMap<u64, &ReplicaView> = BTreeMap::new();
    let all = views.into_iter().flat_map(|view| view.replicas.iter().flatten());
    for replica in all.filter(|replica| replica.gid != 0 && replica.role == "leader") {
        let newest =
            |other: &&ReplicaView| (other.incarnation, other.term) < (replica.incarnation, replica.term);
        if leaders.get(&replica.gid).is_none_or(newest) {
            leaders.insert(replica.gid, replica);
        }
    }
    leaders
}
