//! What would fail later, looked at first: the target, the groups, the nodes' disks. And what nodes say of their work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_cloud_migration::{Failure, Options, Record, State, Target};
use flotilla_proto::identity::stamp;
use flotilla_proto::kv_v1::{MoveProgress, ReplicaStatus};
use flotilla_proto::migration_v1::{Check, HeldGroup, PreflightResponse, WorkRequest, WorkResponse};
use flotilla_shardctrler::api::GroupState;
use flotilla_types::{ConfigNum, GroupId, NodeId, ShardId};
use futures::future::join_all;
use tokio::time::timeout;

use super::dumper;
use super::reporter::Reporter;
use super::target;
use crate::hosted::Hosted;
use crate::replicas::Replicas;
use crate::services::status;
use crate::shard_move::{DELETING, MoveKey, MoveTracker};

/// How long a node may take to speak of itself.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long nodes may take to write what they hold in memory.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the target may take, all looks together.
const TARGET_TIMEOUT: Duration = Duration::from_secs(20);
/// A move is stuck if so many attempts in a row came to nothing.
const STUCK_FAILURES: u32 = 8;
/// What a core dumps and sends in a second, for the estimate only.
const BYTES_PER_SECOND: u64 = 100 << 20;

/// Looks at everything and says what it found.
pub async fn look(
    replicas: &Replicas,
    target: Option<Target>,
    options: Option<Options>,
) -> PreflightResponse {
    let target = target.unwrap_or_default();
    let options = options.unwrap_or_default().filled();
    let words = target.check().and_then(|()| options.check());
    let mut checks =
        vec![check("options", words.map_err(|refusal| no("options_invalid", false, refusal.message)))];
    if checks[0].ok {
        let record = Record { target: Some(target), ..Record::default() };
        let looked = timeout(TARGET_TIMEOUT, at_target(replicas, &record)).await;
        let late = |_| Err(no("target_unreachable", true, "it did not answer within 20 s"));
        checks.push(check("target", looked.unwrap_or_else(late)));
    }
    let nodes = ask_all(replicas, known_nodes(replicas), WorkRequest::default(), ASK_TIMEOUT).await;
    let held = held(&nodes);
    checks.push(check("groups", groups(replicas, &held)));
    checks.push(check("moves", moves(&nodes)));
    let bytes = held.values().map(|(bytes, _)| bytes).sum();
    checks.push(check("disks", disks(&nodes, &held)));
    PreflightResponse { elsewhere: None, checks, bytes, seconds: (bytes / BYTES_PER_SECOND).max(1) }
}

fn check(name: &str, found: Result<(), Failure>) -> Check {
    let failure = found.err();
    let message = failure.as_ref().map(|failure| failure.message.clone()).unwrap_or_default();
    Check { name: name.to_owned(), ok: failure.is_none(), message, failure }
}

fn no(code: &str, retryable: bool, message: impl Into<String>) -> Failure {
    Failure { code: code.to_owned(), phase: State::Init.into(), message: message.into(), retryable }
}

async fn at_target(replicas: &Replicas, record: &Record) -> Result<(), Failure> {
    let looked = async { target::open_hastily(replicas, record)?.check_writable().await };
    looked.await.map_err(|error| target::failure(&error, State::Init))
}

fn known_nodes(replicas: &Replicas) -> BTreeSet<u64> {
    replicas.node().topology.now().directory.nodes.iter().map(|node| node.node).collect()
}

/// The bytes of each group, and whether somebody leads it.
fn held(nodes: &[WorkResponse]) -> BTreeMap<u64, (u64, bool)> {
    let mut held: BTreeMap<u64, (u64, bool)> = BTreeMap::new();
    for HeldGroup { gid, leads, bytes, .. } in nodes.iter().flat_map(|node| &node.groups) {
        let group = held.entry(*gid).or_default();
        *group = (group.0.max(*bytes), group.1 || *leads);
    }
    held
}

fn groups(replicas: &Replicas, held: &BTreeMap<u64, (u64, bool)>) -> Result<(), Failure> {
    let known = replicas.node().topology.now();
    let live =
        known.directory.groups.iter().filter(|group| group.gid > 0 && group.state() == GroupState::Live);
    let live: Vec<u64> = live.map(|group| group.gid).collect();
    if live.is_empty() {
        return Err(no("no_group", false, "no group has joined: there is nothing to carry; join one first"));
    }
    let led = |gid: &u64| held.get(gid).is_some_and(|(_, led)| *led);
    let headless: Vec<String> = live.iter().filter(|gid| !led(gid)).map(u64::to_string).collect();
    if headless.is_empty() {
        return Ok(());
    }
    let headless = headless.join(", ");
    let message = format!("no leader answers for groups {headless}; bring a majority of their nodes back");
    Err(no("no_leader", true, message))
}

/// Moves that go on are waited for; one that fails and fails would only use up the time for that.
fn moves(nodes: &[WorkResponse]) -> Result<(), Failure> {
    match nodes.iter().flat_map(|node| &node.groups).find(|group| !group.stuck_move.is_empty()) {
        Some(HeldGroup { stuck_move, .. }) => {
            Err(no("moves_stuck", true, format!("{stuck_move}; see flotilla status")))
        }
        None => Ok(()),
    }
}

/// Each node must have room for all that it may be given: in the worst case every group that it hosts, uncompressed.
fn disks(nodes: &[WorkResponse], held: &BTreeMap<u64, (u64, bool)>) -> Result<(), Failure> {
    let lack = |WorkResponse { node, groups, disk_free_bytes: free, .. }: &WorkResponse| {
        let needed: u64 = groups.iter().filter_map(|group| Some(held.get(&group.gid)?.0)).sum();
        (*free < needed).then(|| format!("node {node} has {free} bytes free and may need {needed}"))
    };
    let tight: Vec<String> = nodes.iter().filter_map(lack).collect();
    if tight.is_empty() {
        return Ok(());
    }
    Err(no("no_space", false, format!("{}, until the dump is sent: make room", tight.join(", "))))
}

/// What preflight wants to know of a replica; none: it has no shards to speak of.
fn held_group(replica: &ReplicaStatus, moves: &MoveTracker) -> Option<HeldGroup> {
    let (gid, shards) = (replica.gid, &replica.group.as_ref()?.shards);
    let is_stuck = |one: &&MoveProgress| {
        let key = MoveKey { gid: GroupId(gid), config: ConfigNum(one.config), shard: ShardId(one.shard) };
        moves.failures(key) >= STUCK_FAILURES
    };
    let stuck = replica.moves.iter().find(is_stuck).map(|one| {
        let MoveProgress { shard, from, retries, last_error, .. } = one;
        let what = match one.step.as_str() {
            DELETING => format!("is not deleted by group {from}"),
            _ => format!("does not get to group {gid}"),
        };
        format!("shard {shard} {what} after {retries} attempts: {last_error}")
    });
    let bytes = shards.iter().map(|shard| shard.bytes).sum();
    Some(HeldGroup { gid, leads: replica.role == "leader", bytes, stuck_move: stuck.unwrap_or_default() })
}

/// What this node says of its work.
pub fn work(replicas: &Replicas) -> WorkResponse {
    let (local, hosted) = (replicas.node(), status::report(replicas, None).replicas);
    WorkResponse {
        groups: hosted.iter().filter_map(|replica| held_group(replica, &local.moves.progress)).collect(),
        disk_free_bytes: free_bytes(&local.options.dir),
        ..local.meters.work(local.options.node.get())
    }
}

/// Writes what this node's replicas hold in memory: a pin writes the rest, while the group is read-only.
pub async fn flush(replicas: &Replicas) {
    for (_, hosted) in replicas.all() {
        if let Hosted::Shards(group) = hosted {
            dumper::blocking(move || group.flush()).await;
        }
    }
}

/// The same on all nodes; one that does not answer in time writes it later.
pub async fn flush_all(replicas: &Replicas) {
    let request = WorkRequest { id: 0, flush: true };
    ask_all(replicas, known_nodes(replicas), request, FLUSH_TIMEOUT).await;
}

fn free_bytes(dir: &std::path::Path) -> u64 {
    rustix::fs::statvfs(dir).map_or(u64::MAX, |stat| stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// What the nodes that are assigned to a migration say of their work; nothing while there is none.
pub async fn gather(replicas: &Replicas, record: &Record) -> Vec<WorkResponse> {
    if !matches!(record.state(), State::Dump | State::Upload) {
        return Vec::new();
    }
    let nodes = record.groups.iter().map(|group| group.node).filter(|node| *node > 0).collect();
    ask_all(replicas, nodes, WorkRequest::default(), ASK_TIMEOUT).await
}

async fn ask_all(
    replicas: &Replicas,
    nodes: BTreeSet<u64>,
    request: WorkRequest,
    patience: Duration,
) -> Vec<WorkResponse> {
    let known = replicas.node().topology.now();
    let reporter = Reporter::new(replicas.clone());
    let asked =
        nodes.into_iter().filter_map(|node| known.address(NodeId(node)).map(str::to_owned)).map(|address| {
            let reporter = reporter.clone();
            async move {
                let call = reporter.at(&address, |mut grpc, cluster| async move {
                    grpc.work(stamp(request, Some(cluster))).await
                });
                timeout(patience, call).await.ok()?.ok()
            }
        });
    join_all(asked).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_needs_room_for_its_own_groups_only() {
        let node = |node, disk_free_bytes, gids: &[u64]| {
            let groups = gids.iter().map(|gid| HeldGroup { gid: *gid, bytes: 100, ..HeldGroup::default() });
            WorkResponse { node, disk_free_bytes, groups: groups.collect(), ..WorkResponse::default() }
        };
        let look = |free| {
            let nodes = [node(1, 100, &[1]), node(2, free, &[2, 3]), node(3, 0, &[])];
            disks(&nodes, &held(&nodes))
        };
        assert_eq!(look(200), Ok(()));
        let said = "node 2 has 199 bytes free and may need 200, until the dump is sent: make room";
        assert_eq!(look(199), Err(no("no_space", false, said)));
    }
}
