//! After healing everything must converge: what is still missing, in words.

use std::collections::BTreeSet;

use flotilla_checker::history::{NodeView, ReplicaView};
use flotilla_checker::invariants::convergence::{ExpectedState, unmet_conditions as unconverged};
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState, Registry, ShardConfig};

/// What keeps the cluster from having converged; nothing: it has.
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

/// A migration that is not over and tidied up, or a group that is still read-only.
pub fn unfinished_migration(views: &[NodeView]) -> Option<String> {
    let all =
        || views.iter().flat_map(|view| view.replicas.iter().flatten().map(|replica| (view.node, replica)));
    let job = all().find_map(|(node, replica)| {
        let job = replica.jobs.iter().find(|job| !job.is_terminal() || job.pending_cleanups > 0)?;
        let (id, state, pending) = (job.id, &job.state, job.pending_cleanups);
        Some(format!("migration {id} is {state} on node {node} and owes {pending} things"))
    });
    let frozen = || {
        let (node, replica) = all().find(|(_, replica)| !replica.freezes.is_empty())?;
        Some(format!("group {} on node {node} is read-only: {:?}", replica.gid, replica.freezes))
    };
    job.or_else(frozen)
}

/// The members of a group are those that the directory names, on every replica.
fn membership_mismatch(views: &[NodeView], record: &GroupRecord) -> Option<String> {
    let gid = record.gid;
    let members: BTreeSet<u64> = record.replicas.iter().map(|replica| replica.member).collect();
    let all = views.iter().flat_map(|view| replicas(view, gid).map(|replica| (view.node, replica)));
    all.filter_map(|(node, replica)| {
        let voters: BTreeSet<u64> = replica.voters.iter().copied().collect();
        let ok = voters == members && replica.digest.is_some();
        (!ok).then(|| {
            let digest = replica.digest;
            format!("group {gid} on node {node} has voters {voters:?} of {members:?} and digest {digest:x?}")
        })
    })
    .next()
}

fn replicas(view: &NodeView, gid: u64) -> impl Iterator<Item = &ReplicaView> {
    view.replicas.iter().flatten().filter(move |replica| replica.gid == gid)
}

/// Some key of a shard.
pub fn key_in_shard(shard: u32, shards: u32) -> String {
    let mut keys = (0..).map(|number| format!("last-{number}"));
    let is_in_shard =
        |key: &String| flotilla_types::slot::shard_of_key(key.as_bytes(), shards).get() == shard;
    keys.find(is_in_shard).expect("there is no end of keys")
}
