//! Checks the key-space invariant on a live cluster: each shard is served by exactly the group that the
//! config names, and no group retains a shard that it has given away.
//!
//! The check legitimately fails while shards move, so it is repeated for a few seconds and the last result
//! counts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use flotilla_proto::kv_v1::{ReplicaStatus, ShardPhase};

use crate::GlobalArgs;
use crate::probe;

const ATTEMPTS_MAX: u32 = 20;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(250);

/// Returns a description of each violation. The list is empty if the invariant holds.
pub async fn find_problems(global: &GlobalArgs) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    let mut poller = probe::Poller::new(global, ATTEMPT_INTERVAL);
    for _ in 0..ATTEMPTS_MAX {
        problems = problems_in(&poller.next_view().await?);
        if problems.is_empty() {
            break;
        }
    }
    Ok(problems)
}

fn problems_in(view: &probe::ClusterView) -> Vec<String> {
    let Some(config) = &view.config else {
        return vec!["no controller replica is reachable, so the shard owners are unknown".to_owned()];
    };
    let mut problems = Vec::new();
    let mut served: BTreeMap<u32, BTreeSet<u64>> = BTreeMap::new();
    for (gid, leader) in leaders(view) {
        let Some(group) = &leader.group else {
            problems.push(format!("the leader of group {gid} did not report its shards"));
            continue;
        };
        if group.pending_source_gcs > 0 {
            problems.push(format!(
                "group {gid} has {} pending shard deletions at source groups",
                group.pending_source_gcs
            ));
        }
        for shard in &group.shards {
            if shard.phase() == ShardPhase::Serving {
                served.entry(shard.shard).or_default().insert(gid);
            } else {
                let phase = shard.phase().as_str_name().to_lowercase();
                problems.push(format!("group {gid} still has shard {} in phase {phase}", shard.shard));
            }
        }
    }
    for (shard, owner) in (0..).zip(&config.shards) {
        let serving_gids: Vec<u64> = served.remove(&shard).into_iter().flatten().collect();
        match (serving_gids.as_slice(), owner) {
            ([], 0) => {}
            ([gid], _) if gid == owner => {}
            ([], _) => {
                problems.push(format!("no group serves shard {shard}, which belongs to group {owner}"))
            }
            _ => problems
                .push(format!("groups {serving_gids:?} serve shard {shard}, which belongs to group {owner}")),
        }
    }
    problems.extend(served.keys().map(|shard| format!("shard {shard} is served but is not in the config")));
    problems
}

/// Returns the leader of each shard group. If several replicas claim to lead, the latest incarnation and term
/// wins.
fn leaders(view: &probe::ClusterView) -> BTreeMap<u64, &ReplicaStatus> {
    let replicas = view.statuses().flat_map(|status| &status.replicas);
    let mut claims: Vec<_> =
        replicas.filter(|replica| replica.gid != 0 && replica.role == "leader").collect();
    claims.sort_by_key(|replica| (replica.incarnation, replica.term));
    claims.into_iter().map(|replica| (replica.gid, replica)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_proto::ctrl_v1::ShardConfig;
    use flotilla_proto::kv_v1::{GetStatusResponse, GroupStatus, ShardStatus};

    fn view(owners: Vec<u64>, shards: Vec<ShardStatus>) -> probe::ClusterView {
        let group = Some(GroupStatus { shards, ..GroupStatus::default() });
        let leader = ReplicaStatus { gid: 1, role: "leader".into(), group, ..ReplicaStatus::default() };
        let status = GetStatusResponse { node: 1, replicas: vec![leader], ..GetStatusResponse::default() };
        let probed = probe::ProbedNode { node: 1, address: "a:1".into(), status: Ok(status) };
        let config = Some(ShardConfig { num: 3, shards: owners, cluster_version: 1 });
        probe::ClusterView { config, nodes: vec![probed], ..probe::ClusterView::default() }
    }

    fn serving(shard: u32) -> ShardStatus {
        ShardStatus { shard, phase: ShardPhase::Serving.into(), ..ShardStatus::default() }
    }

    #[test]
    fn reports_missing_and_leftover_shards() {
        assert_eq!(problems_in(&view(vec![1, 1, 0], vec![serving(0), serving(1)])), Vec::<String>::new());
        assert_eq!(
            problems_in(&view(vec![1, 1], vec![serving(0)])),
            ["no group serves shard 1, which belongs to group 1"]
        );
        let sealed = ShardStatus { phase: ShardPhase::Sealed.into(), ..serving(1) };
        assert_eq!(
            problems_in(&view(vec![1, 0], vec![serving(0), sealed])),
            ["group 1 still has shard 1 in phase sealed"]
        );
        let unknown = probe::ClusterView { config: None, ..view(vec![], vec![]) };
        assert!(problems_in(&unknown)[0].contains("no controller replica"));
    }

    /// Group 1 serves shard 0 in term 0; `other` also claims to be a leader.
    fn problems_with_extra_leader(other: ReplicaStatus) -> Vec<String> {
        let mut view = view(vec![1], vec![serving(0)]);
        let other = ReplicaStatus { role: "leader".into(), ..other };
        view.nodes[0].status.as_mut().unwrap().replicas.insert(0, other);
        problems_in(&view)
    }

    #[test]
    fn checks_latest_leader_of_every_group() {
        let leader = |gid, group| ReplicaStatus { gid, term: 2, group, ..ReplicaStatus::default() };
        let group = |shard, pending_gcs| {
            Some(GroupStatus {
                shards: vec![serving(shard)],
                pending_source_gcs: pending_gcs,
                ..GroupStatus::default()
            })
        };
        assert_eq!(
            problems_with_extra_leader(leader(1, group(0, 2))),
            ["group 1 has 2 pending shard deletions at source groups"]
        );
        assert_eq!(
            problems_with_extra_leader(leader(2, group(0, 0))),
            ["groups [1, 2] serve shard 0, which belongs to group 1"]
        );
        assert_eq!(
            problems_with_extra_leader(leader(2, group(1, 0))),
            ["shard 1 is served but is not in the config"]
        );
        assert_eq!(
            problems_with_extra_leader(leader(2, None)),
            ["the leader of group 2 did not report its shards"]
        );
    }
}
