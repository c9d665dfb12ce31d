//! The conditions that a healed cluster must reach: converged groups, and finished migrations and
//! transactions.

use std::collections::BTreeSet;

use flotilla_checker::history::NodeView;
use flotilla_checker::invariants::convergence::{ExpectedState, unmet_conditions as unconverged};
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState, Registry, ShardConfig};

use crate::observe::replicas;
use crate::world::World;

/// Describes why the cluster has not converged, or returns `None` if it has.
pub fn convergence_problems(views: &[NodeView], config: &ShardConfig, registry: &Registry) -> Option<String> {
    let live = || registry.groups.iter().filter(|record| record.state() != GroupState::TornDown);
    let nodes = |record: &GroupRecord| record.replicas.iter().map(|replica| replica.node).collect();
    let expected = ExpectedState {
        config: config.num,
        owners: config.shards.clone(),
        groups: live().map(|record| (record.gid, nodes(record))).collect(),
    };
    let leaving = live().find(|record| record.state() == GroupState::Leaving);
    let leaving = leaving.map(|record| format!("group {} is still leaving", record.gid));
    let problems = leaving.into_iter().chain(live().find_map(|record| membership_mismatch(views, record)));
    let problems: Vec<String> = problems.chain(unconverged(views, &expected)).collect();
    (!problems.is_empty()).then(|| problems.join("; "))
}

/// Describes a migration that has not finished its cleanup, or a group that is still frozen.
pub fn unfinished_migration(views: &[NodeView]) -> Option<String> {
    let job = replicas(views).find_map(|(node, replica)| {
        let job = replica.jobs.iter().find(|job| !job.is_terminal() || job.pending_cleanups > 0)?;
        let id = job.id;
        let state = &job.state;
        let pending = job.pending_cleanups;
        Some(format!("migration {id} is {state} on node {node} with {pending} pending cleanups"))
    });
    let frozen = || {
        let (node, replica) = replicas(views).find(|(_, replica)| !replica.freezes.is_empty())?;
        Some(format!("group {} on node {node} is still frozen: {:?}", replica.gid, replica.freezes))
    };
    job.or_else(frozen)
}

/// Describes a node that still coordinates a transaction, or holds a request that waits for a lock.
pub fn unfinished_transaction(world: &World) -> Option<String> {
    world.hosts().find_map(|(id, host)| {
        let pending = host.with_node(|node| node.pending_transactions()).filter(|pending| *pending > 0)?;
        Some(format!("node {id} has {pending} coordinators and lock waiters"))
    })
}

/// Describes a replica of the group whose voters differ from the registry, whose digest is missing, or that
/// reports no quorum.
fn membership_mismatch(views: &[NodeView], record: &GroupRecord) -> Option<String> {
    let gid = record.gid;
    let members: BTreeSet<u64> = record.replicas.iter().map(|replica| replica.member).collect();
    replicas(views).filter(|(_, replica)| replica.gid == gid).find_map(|(node, replica)| {
        let voters: BTreeSet<u64> = replica.voters.iter().copied().collect();
        let ok = voters == members && replica.digest.is_some() && replica.has_quorum;
        (!ok).then(|| {
            let digest = replica.digest;
            let has_quorum = replica.has_quorum;
            format!(
                "group {gid} on node {node} has voters {voters:?} (expected {members:?}), \
                 digest {digest:x?} and has_quorum {has_quorum}"
            )
        })
    })
}

/// Returns a key that starts with `prefix` and hashes to `shard`.
pub fn key_in_shard(prefix: &str, shard: u32, shards: u32) -> String {
    assert!(shard < shards, "a cluster with {shards} shards has no shard {shard}");
    let mut keys = (0..).map(|number| format!("{prefix}{number}"));
    let is_in_shard =
        |key: &String| flotilla_types::slot::shard_of_key(key.as_bytes(), shards).get() == shard;
    keys.find(is_in_shard).expect("the iterator is infinite")
}
