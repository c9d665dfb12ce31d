//! Checks that run before a migration starts: its options, the target, group leaders, stuck shard moves and
//! free disk space.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_cloud_migration::{JobFailure, JobOptions, JobState, JobTarget};
use flotilla_env::Environment;
use flotilla_node_base::controller::topology::Topology;
use flotilla_node_data::shard_move::{MoveKey, MoveTracker, STEP_DELETING};
use flotilla_proto::kv_v1::{MoveProgress, ReplicaStatus};
use flotilla_proto::migration_v1::{GetWorkerStatusResponse, HostedGroup, PreflightCheck, PreflightResponse};
use flotilla_shardctrler::api::GroupState;
use flotilla_types::{ConfigNum, GroupId, ShardId};
use tokio::time::timeout;

use super::{shared_directory, target};
use crate::BackupContext;

/// The timeout for all requests of the target check together.
const TARGET_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of consecutive failed attempts from which a shard move counts as stuck.
const STUCK_MOVE_FAILURES_MIN: u32 = 8;
/// The dump and upload throughput of one CPU core. It is used only to estimate the duration.
const ESTIMATED_BYTES_PER_SECOND: u64 = 100 << 20;

/// Runs the checks, and returns their results with an estimate of the dump's size and duration.
pub async fn run(
    context: &BackupContext,
    target: Option<JobTarget>,
    options: Option<JobOptions>,
) -> PreflightResponse {
    let target = target.unwrap_or_default();
    let options = options.unwrap_or_default().with_defaults();
    let validation = target.validate().and_then(|()| options.validate());
    let mut checks = vec![check_result(
        "options",
        validation.map_err(|refusal| permanent_failure("options_invalid", refusal.message)),
    )];
    if checks[0].ok {
        let directory = target.is_directory().then(|| target.url.clone());
        let result = timeout(TARGET_TIMEOUT, check_target(&context.env, target)).await;
        let timed_out = |_| {
            Err(retryable_failure(
                "target_unreachable",
                format!("the object store did not respond within {} s", TARGET_TIMEOUT.as_secs()),
            ))
        };
        checks.push(check_result("target", result.unwrap_or_else(timed_out)));
        if let Some(url) = directory.filter(|_| checks[1].ok) {
            checks.push(check_shared(context, &url).await);
        }
    }
    let nodes = context.job_client.all_worker_statuses().await;
    let summaries = summarize_groups(&nodes);
    checks.push(check_result("groups", check_groups(&context.topology, &summaries)));
    checks.push(check_result("moves", check_moves(&nodes)));
    let bytes = summaries.values().map(|(bytes, _)| bytes).sum();
    checks.push(check_result("disks", check_disks(&nodes, &summaries)));
    PreflightResponse { leader: None, checks, bytes, seconds: (bytes / ESTIMATED_BYTES_PER_SECOND).max(1) }
}

/// Runs the checks that a job does not repeat before its freeze, and returns the first failure.
pub async fn check_cluster(context: &BackupContext, target: &JobTarget) -> Option<JobFailure> {
    if target.is_directory()
        && let Err(failure) = shared_directory::check_on_all_nodes(context, &target.url).await
    {
        return Some(failure);
    }
    let nodes = context.job_client.all_worker_statuses().await;
    let summaries = summarize_groups(&nodes);
    check_groups(&context.topology, &summaries)
        .and(check_moves(&nodes))
        .and(check_disks(&nodes, &summaries))
        .err()
}

fn check_result(name: &str, result: Result<(), JobFailure>) -> PreflightCheck {
    let failure = result.err();
    let message = failure.as_ref().map(|failure| failure.message.clone()).unwrap_or_default();
    PreflightCheck { name: name.to_owned(), ok: failure.is_none(), message, failure }
}

fn retryable_failure(code: &str, message: impl Into<String>) -> JobFailure {
    JobFailure { retryable: true, ..permanent_failure(code, message) }
}

fn permanent_failure(code: &str, message: impl Into<String>) -> JobFailure {
    JobFailure {
        code: code.to_owned(),
        phase: JobState::Init.into(),
        message: message.into(),
        retryable: false,
    }
}

async fn check_target(env: &Environment, location: JobTarget) -> Result<(), JobFailure> {
    let result = async { target::open_fail_fast(env, location)?.check_writable().await };
    result.await.map_err(|error| target::job_failure(&error, JobState::Init))
}

/// Checks that all nodes see the same directory. A node that is down does not prevent a backup.
async fn check_shared(context: &BackupContext, url: &str) -> PreflightCheck {
    match shared_directory::check_on_all_nodes(context, url).await {
        Ok(silent) if !silent.is_empty() => PreflightCheck {
            message: format!("nodes {silent:?} did not respond and were not checked"),
            ..check_result("shared", Ok(()))
        },
        checked => check_result("shared", checked.map(drop)),
    }
}

/// Returns, for each gid, the size in bytes of its largest replica and whether it has a leader.
fn summarize_groups(nodes: &[GetWorkerStatusResponse]) -> BTreeMap<u64, (u64, bool)> {
    let mut summaries: BTreeMap<u64, (u64, bool)> = BTreeMap::new();
    for HostedGroup { gid, is_leader, bytes, .. } in nodes.iter().flat_map(|node| &node.groups) {
        let group = summaries.entry(*gid).or_default();
        *group = (group.0.max(*bytes), group.1 || *is_leader);
    }
    summaries
}

fn check_groups(topology: &Topology, summaries: &BTreeMap<u64, (u64, bool)>) -> Result<(), JobFailure> {
    let cached = topology.current();
    let live =
        cached.registry.groups.iter().filter(|group| group.gid > 0 && group.state() == GroupState::Live);
    let live: Vec<u64> = live.map(|group| group.gid).collect();
    if live.is_empty() {
        return Err(permanent_failure(
            "no_group",
            "no group has joined, so there is nothing to back up; add one with `flotilla ctl join`",
        ));
    }
    let has_leader = |gid: &u64| summaries.get(gid).is_some_and(|(_, has_leader)| *has_leader);
    let leaderless: Vec<u64> = live.iter().copied().filter(|gid| !has_leader(gid)).collect();
    if leaderless.is_empty() {
        return Ok(());
    }
    let groups = flotilla_proto::format::groups(leaderless);
    let message = format!("no leader of {groups} is reachable; bring a quorum of the nodes back online");
    Err(retryable_failure("no_leader", message))
}

/// Fails if a shard move is stuck. The migration waits for moves to finish, so it would only time out.
fn check_moves(nodes: &[GetWorkerStatusResponse]) -> Result<(), JobFailure> {
    match nodes.iter().flat_map(|node| &node.groups).find(|group| !group.stuck_move.is_empty()) {
        Some(HostedGroup { stuck_move, .. }) => {
            Err(retryable_failure("moves_stuck", format!("{stuck_move}; see `flotilla status`")))
        }
        None => Ok(()),
    }
}

/// Checks that each node has disk space for the worst case: an uncompressed dump of every group that it
/// hosts.
fn check_disks(
    nodes: &[GetWorkerStatusResponse],
    summaries: &BTreeMap<u64, (u64, bool)>,
) -> Result<(), JobFailure> {
    let shortage =
        |GetWorkerStatusResponse { node, groups, disk_free_bytes: free, .. }: &GetWorkerStatusResponse| {
            let needed: u64 = groups.iter().filter_map(|group| Some(summaries.get(&group.gid)?.0)).sum();
            (*free < needed).then(|| format!("node {node} has {free} bytes to spare and may need {needed}"))
        };
    let shortages: Vec<String> = nodes.iter().filter_map(shortage).collect();
    if shortages.is_empty() {
        return Ok(());
    }
    Err(permanent_failure(
        "no_space",
        format!("{} to stage the dump until it is uploaded: free some disk space", shortages.join(", ")),
    ))
}

/// Summarizes a replica for the preflight checks. Returns `None` if its status has no shard state, as for the
/// controller.
pub fn describe_replica(replica: &ReplicaStatus, moves: &MoveTracker) -> Option<HostedGroup> {
    let gid = replica.gid;
    let shards = &replica.group.as_ref()?.shards;
    let is_stuck = |progress: &&MoveProgress| {
        let key =
            MoveKey { gid: GroupId(gid), config: ConfigNum(progress.config), shard: ShardId(progress.shard) };
        moves.consecutive_failures(key) >= STUCK_MOVE_FAILURES_MIN
    };
    let stuck = replica.moves.iter().find(is_stuck).map(|progress| {
        let MoveProgress { shard, from, retries, last_error, .. } = progress;
        let problem = match progress.step.as_str() {
            STEP_DELETING => format!("has not been deleted by group {from}"),
            _ => format!("has not arrived at group {gid}"),
        };
        format!("shard {shard} {problem} after {retries} attempts: {last_error}")
    });
    let bytes = shards.iter().map(|shard| shard.bytes).sum();
    Some(HostedGroup {
        gid,
        is_leader: replica.role == "leader",
        is_cut_off: !replica.has_quorum,
        bytes,
        stuck_move: stuck.unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_check_counts_only_hosted_groups() {
        let node = |node, disk_free_bytes, gids: &[u64]| {
            let groups =
                gids.iter().map(|gid| HostedGroup { gid: *gid, bytes: 100, ..HostedGroup::default() });
            GetWorkerStatusResponse {
                node,
                disk_free_bytes,
                groups: groups.collect(),
                ..GetWorkerStatusResponse::default()
            }
        };
        let check_with_free = |free| {
            let nodes = [node(1, 100, &[1]), node(2, free, &[2, 3]), node(3, 0, &[])];
            check_disks(&nodes, &summarize_groups(&nodes))
        };
        assert_eq!(check_with_free(200), Ok(()));
        let expected = "node 2 has 199 bytes to spare and may need 200 to stage the dump until it is \
            uploaded: free some disk space";
        assert_eq!(check_with_free(199), Err(permanent_failure("no_space", expected)));
    }
}
