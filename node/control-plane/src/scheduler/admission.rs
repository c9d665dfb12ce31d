//! Rejects administrative commands that the current liveness of the nodes makes unsafe.
//!
//! The state machine does not know which nodes are down, so the controller's leader checks that before it
//! proposes. For example, it does not move a shard to a group without a quorum. Each check returns the
//! refusal, or `None` to let the state machine decide.

use std::cell::LazyCell;
use std::collections::BTreeSet;

use flotilla_node_data::replica::group_client::GroupClient;
use flotilla_proto::ctrl_v1::{
    CancelMove, ChangeReplicas, Code, Drain, GroupRecord, GroupState, Join, Leave, Move, NewGroup, Registry,
    Response,
};
use flotilla_raft_store::Group;
use flotilla_shardctrler::api::command::Kind;
use flotilla_shardctrler::api::{ChangeCause, ConfigLookup, Query, QueryResult};
use flotilla_shardctrler::{ShardCtrler, placement, redundancy};
use flotilla_types::limits::{GROUPS_MAX, REPLICAS_MAX};
use flotilla_types::{ConfigNum, GroupId, ShardId};

use super::liveness::Liveness;

/// Describes a node that is down.
pub(super) fn describe_down_node(liveness: &Liveness, node: u64) -> String {
    let seconds = liveness.downtime(node).as_secs();
    match liveness.has_recent_heartbeat(node) {
        true => {
            format!(
                "node {node} sends heartbeats but has been unreachable at its peer address for {seconds} s"
            )
        }
        false => format!("node {node} has sent no heartbeat for {seconds} s"),
    }
}

/// If the healthy replicas on `nodes` are not a quorum, returns the first node that is down or whose replica
/// has stopped, with the reason.
fn quorum_blocker(liveness: &Liveness, gid: u64, nodes: &[u64]) -> Option<(u64, String)> {
    let describe_if_down = |&node: &u64| match liveness.has_stopped(node, gid) {
        true => Some((node, format!("its replica on node {node} has stopped (see flotilla status)"))),
        false => liveness.is_down(node).then(|| (node, describe_down_node(liveness, node))),
    };
    let down: Vec<_> = nodes.iter().filter_map(describe_if_down).collect();
    let has_quorum = 2 * (nodes.len() - down.len()) > nodes.len();
    down.into_iter().next().filter(|_| !has_quorum)
}

fn refused(machine: &ShardCtrler, message: String) -> Response {
    let config = machine.latest_config().num;
    let revision = machine.registry().revision;
    Response { code: Code::Refused.into(), message, config, revision, ..Response::default() }
}

/// Checks a command against the liveness of the nodes, and returns the refusal, if any.
///
/// A check passes commands that the state machine will refuse anyway, so that the client gets the more
/// specific error. It also passes commands that have already taken effect, because they may be retries.
pub fn check(liveness: &Liveness, controller: &Group<ShardCtrler>, command: &Kind) -> Option<Response> {
    // Other commands do not read the state, which would block a thread while the disk is stalled.
    let machine = LazyCell::new(|| controller.machine());
    let reason = match command {
        Kind::Join(join) => check_join(liveness, &machine, join),
        Kind::Leave(leave) => check_leave(liveness, &machine, leave),
        Kind::Move(one) => check_moves(liveness, &machine, std::slice::from_ref(one)),
        Kind::MoveMany(many) if many.base == machine.latest_config().num => {
            check_moves(liveness, &machine, &many.moves)
        }
        Kind::ChangeReplicas(change) => check_change_replicas(liveness, &machine, change),
        Kind::Drain(drain) => check_drain(liveness, &machine, drain),
        _ => None,
    };
    reason.map(|message| refused(&machine, message))
}

/// Refuses a `Join` if a new group would have no quorum, or if the rebalance that follows would give shards
/// to an existing group without one.
///
/// If the nodes of such a new group never came back, the group could neither change its members nor leave.
fn check_join(liveness: &Liveness, machine: &ShardCtrler, join: &Join) -> Option<String> {
    // The state machine refuses such a request before it does any work for it.
    if join.groups.len() > GROUPS_MAX || join.groups.iter().any(|group| group.nodes.len() > REPLICAS_MAX) {
        return None;
    }
    let registry = machine.registry();
    let is_new = |group: &&NewGroup| {
        let existing = registry.group(group.gid);
        existing.is_none_or(|existing| existing.state() == GroupState::TornDown)
            && group.nodes.iter().all(|node| registry.node(*node).is_some())
    };
    let mut new = join.groups.iter().filter(is_new);
    if let Some((gid, (_, reason))) =
        new.find_map(|group| Some((group.gid, quorum_blocker(liveness, group.gid, &group.nodes)?)))
    {
        return Some(format!(
            "nodes: group {gid} would have no quorum: {reason}; bring that node back, or choose other nodes"
        ));
    }
    if join.groups.is_empty() || !join.groups.iter().all(|group| is_new(&group)) {
        return None;
    }
    let all = machine.live_groups().map(|group| group.gid).chain(join.groups.iter().map(|group| group.gid));
    let (gid, reason) = target_without_quorum(liveness, machine, &machine.rebalanced(&all.collect()))?;
    Some(format!(
        "groups: group {gid} would also receive shards but has no quorum: {reason}; bring that node back, or \
         make the group leave first"
    ))
}

/// Refuses a `Move` or a `MoveMany` if a target group has no quorum.
fn check_moves(liveness: &Liveness, machine: &ShardCtrler, moves: &[Move]) -> Option<String> {
    let mut owners = machine.latest_config().shards.clone();
    for shard_move in moves {
        *owners.get_mut(shard_move.shard as usize)? = shard_move.gid;
    }
    let (gid, reason) = target_without_quorum(liveness, machine, &owners)?;
    Some(format!("gid: group {gid} has no quorum: {reason}; bring that node back, or choose another group"))
}

/// Refuses a `CancelMove` if the target group already serves the shard.
///
/// The controller learns that a shard has arrived only when the group has settled (finished) *all* its moves,
/// so this asks the group directly.
pub async fn check_cancel_move(
    peers: &GroupClient,
    controller: &Group<ShardCtrler>,
    request_id: u64,
    command: &CancelMove,
) -> Option<Response> {
    // Do a linearizable read first: a new leader may not have applied all acknowledged commands yet.
    controller.read(Query::Config(None)).await.ok()?;
    let machine = controller.machine();
    // A retried request must get its cached response, even if the shard has stopped moving since.
    if machine.has_cached_response(request_id) {
        return None;
    }
    let latest = machine.latest_config();
    let shard = ShardId(command.shard);
    let gid = latest.owner(shard);
    if gid == GroupId::UNASSIGNED {
        return None;
    }
    let owned = |num| {
        let found = controller.read_local(Query::Config(Some(ConfigNum(num))));
        matches!(found, Ok(QueryResult::Config(ConfigLookup::Found(config))) if config.owner(shard) == gid)
    };
    // A lagging replica may still serve the shard from an earlier period of ownership. The shard has arrived
    // only if the group has owned it in every config since the one that the replica reports.
    let has_arrived = |served: ConfigNum| (served.get()..latest.num).all(&owned);
    peers.is_serving(gid, latest.number(), shard, has_arrived).await.then(|| {
        let message = format!(
            "shard: {shard} is not moving: group {gid} serves it; to move it to another group: flotilla ctl \
             move {shard} GID"
        );
        refused(&machine, message)
    })
}

/// Refuses a `Leave` if shards would move to a group without a quorum.
fn check_leave(liveness: &Liveness, machine: &ShardCtrler, command: &Leave) -> Option<String> {
    let mut remaining: BTreeSet<u64> = machine.live_groups().map(|group| group.gid).collect();
    if !command.gids.iter().all(|gid| remaining.remove(gid)) {
        return None;
    }
    let owners = machine.rebalanced(&remaining);
    let (gid, reason) = target_without_quorum(liveness, machine, &owners)?;
    Some(format!(
        "gids: group {gid} would receive shards but has no quorum: {reason}; bring that node back, or make \
         that group leave too"
    ))
}

/// Returns a group without a quorum that would gain a shard under the assignment `owners`, with the reason.
fn target_without_quorum(
    liveness: &Liveness,
    machine: &ShardCtrler,
    owners: &[u64],
) -> Option<(u64, String)> {
    let changed =
        owners.iter().zip(&machine.latest_config().shards).filter(|(next, current)| next != current);
    let targets: BTreeSet<u64> = changed.map(|(next, _)| *next).collect();
    targets.into_iter().find_map(|gid| {
        let group = machine.registry().group(gid).filter(|group| group.state() == GroupState::Live)?;
        Some((gid, no_quorum_reason(liveness, machine.registry(), group)?))
    })
}

/// Returns why the group has no quorum, or `None` if it has one.
fn no_quorum_reason(liveness: &Liveness, registry: &Registry, group: &GroupRecord) -> Option<String> {
    let nodes: Vec<u64> = group.replicas.iter().map(|replica| replica.node).collect();
    if let Some((_, reason)) = quorum_blocker(liveness, group.gid, &nodes) {
        return Some(reason);
    }
    // A wiped node sends heartbeats, but its new replica cannot vote until a quorum of the old members adds
    // it.
    let wiped =
        group.change.as_ref().filter(|change| group.initialised && change.cause() == ChangeCause::Wiped)?;
    let has_quorum = placement::can_complete(registry, group, |node| !liveness.is_down(node));
    (!has_quorum)
        .then(|| format!("node {} has lost its disk and too few other replicas remain", wiped.adding_node))
}

/// Refuses a replica change that adds a node that is down, changes a group without a quorum, or would leave
/// the group without one.
///
/// The check is advisory. If an unsafe change is committed anyway, the group's leader delays it until it is
/// safe.
fn check_change_replicas(
    liveness: &Liveness,
    machine: &ShardCtrler,
    change: &ChangeReplicas,
) -> Option<String> {
    let registry = machine.registry();
    let group = registry.group(change.gid)?;
    let ChangeReplicas { gid, add, remove, .. } = *change;
    if add != 0 && registry.node(add).is_some() && !group.has_replica_on(add) && liveness.is_down(add) {
        return Some(format!(
            "add: {}; bring that node back, or choose another node",
            describe_down_node(liveness, add)
        ));
    }
    let is_rollback = group.removing_replicas().iter().any(|replica| replica.node == add);
    if !group.has_replica_on(add) && !is_rollback && liveness.is_disk_low(add) {
        return Some(format!(
            "add: the disk of node {add} is low on space (see flotilla status); free some, or choose another \
             node"
        ));
    }
    // Skip this check while a replica change is in progress, so that the replica change can still be rolled
    // back.
    if group.change.is_none()
        && let Some(reason) = no_quorum_reason(liveness, registry, group)
    {
        return Some(format!(
            "gid: group {gid} has no quorum to change its members: {reason}; bring that node back"
        ));
    }
    if add != 0 || !group.has_replica_on(remove) || group.replicas.len() == 1 {
        return None;
    }
    let remaining: Vec<u64> =
        group.replicas.iter().map(|replica| replica.node).filter(|node| *node != remove).collect();
    let (first, reason) = quorum_blocker(liveness, gid, &remaining)?;
    Some(format!(
        "remove: without node {remove} group {gid} would have no quorum: {reason}; bring that node back, or \
         remove its replica instead: flotilla ctl remove-replica {gid} {first} --force"
    ))
}

/// Refuses a `Drain` if, for one of the node's replicas, every node that could take it is down. Without
/// `force`, also refuses if the nodes that would keep a group spread over the zones cannot take replicas.
fn check_drain(liveness: &Liveness, machine: &ShardCtrler, command: &Drain) -> Option<String> {
    let registry = machine.registry();
    let node = command.node;
    if command.undo || registry.node(node)?.drained {
        return None;
    }
    let largest = liveness.disk(node).and_then(|disk| disk.replica_bytes.into_values().max()).unwrap_or(0);
    let has_room =
        |node: u64| liveness.usage(node).is_none_or(|it| i128::from(it.spare_bytes) > largest.into());
    let can_host = |node: u64| !liveness.is_down(node) && !liveness.is_disk_low(node) && has_room(node);
    if !command.force
        && let Some(loss) = redundancy::drain_loss(registry, node, can_host)
    {
        return Some(loss);
    }
    let active_groups = registry.groups.iter().filter(|group| group.state() != GroupState::TornDown);
    let (gid, candidate) = active_groups.filter(|group| group.has_replica_on(node)).find_map(|group| {
        let candidates: Vec<u64> = registry.candidate_nodes(group).map(|record| record.node).collect();
        let all_down = candidates.iter().all(|candidate| liveness.is_down(*candidate));
        candidates.first().filter(|_| all_down).map(|candidate| (group.gid, *candidate))
    })?;
    let note = if gid == 0 { " (the controller)" } else { "" };
    Some(format!(
        "node: no live node can take the replica of group {gid}{note} on node {node}: {}; bring that node \
         back or start a new one and retry, or first lower the setting replicas (if it is 0, remove the \
         replica), which reduces fault tolerance",
        describe_down_node(liveness, candidate)
    ))
}
