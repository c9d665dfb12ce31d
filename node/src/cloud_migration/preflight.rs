//! Checks that run before a migration starts: its options, the target, group leaders, stuck shard moves and
//! free disk space.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_cloud_migration::{Failure, Options, Record, State, Target};
use flotilla_env::Environment;
use flotilla_proto::kv_v1::{MoveProgress, ReplicaStatus};
use flotilla_proto::migration_v1::{Check, HeldGroup, PreflightResponse, WorkResponse};
use flotilla_shardctrler::api::GroupState;
use flotilla_types::{ConfigNum, GroupId, ShardId};
use tokio::time::timeout;

use super::job_client::JobClient;
use super::target;
use crate::controller::topology::Topology;
use crate::shard_move::{DELETING, MoveKey, MoveTracker};

/// How long the target may take, all looks together.
const TARGET_TIMEOUT: Duration = Duration::from_secs(20);
/// A move is stuck if so many attempts in a row came to nothing.
const STUCK_FAILURES: u32 = 8;
/// What a core dumps and sends in a second, for the estimate only.
const BYTES_PER_SECOND: u64 = 100 << 20;

/// Looks at everything and says what it found.
pub async fn run(
    env: &Environment,
    topology: &Topology,
    job_client: &JobClient,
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
        let looked = timeout(TARGET_TIMEOUT, at_target(env, &record)).await;
        let late = |_| Err(no("target_unreachable", true, "it did not answer within 20 s"));
        checks.push(check("target", looked.unwrap_or_else(late)));
    }
    let nodes = job_client.all_workers().await;
    let held = held(&nodes);
    checks.push(check("groups", groups(topology, &held)));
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

async fn at_target(env: &Environment, record: &Record) -> Result<(), Failure> {
    let looked = async { target::open_hastily(env, record)?.check_writable().await };
    looked.await.map_err(|error| target::failure(&error, State::Init))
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

fn groups(topology: &Topology, held: &BTreeMap<u64, (u64, bool)>) -> Result<(), Failure> {
    let known = topology.now();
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
pub fn held_group(replica: &ReplicaStatus, moves: &MoveTracker) -> Option<HeldGroup> {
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

/// Returns the free space on the file system of `dir`, or `u64::MAX` if that is unknown.
pub fn free_bytes(dir: &std::path::Path) -> u64 {
    rustix::fs::statvfs(dir).map_or(u64::MAX, |stat| stat.f_bavail.saturating_mul(stat.f_frsize))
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
