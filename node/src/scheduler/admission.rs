//! Rejects administrative commands that the current liveness of the nodes makes unsafe.
//!
//! The state machine does not know which nodes are down, so the controller's leader checks that before it
//! proposes. For example, it does not move a shard to a group without a quorum. Each check returns the
//! refusal, or `None` to let the state machine decide.

use std::collections::BTreeSet;

use flotilla_proto::ctrl_v1::{
    CancelMove, ChangeReplicas, Code, Directory, Drain, GroupRecord, GroupState, Join, Leave, Move, MoveMany,
    NewGroup, Response,
};
use flotilla_raft_store::Group;
use flotilla_shardctrler::api::{Answer, Cause, ConfigAnswer, Query};
use flotilla_shardctrler::{ShardCtrler, placement, rebalance};
use flotilla_types::{ConfigNum, GroupId, ShardId};

use super::liveness::Liveness;
use crate::replica::peers::Peers;

/// Describes a node that is down.
pub(super) fn silent(liveness: &Liveness, node: u64) -> String {
    let seconds = liveness.silence(node).as_secs();
    match liveness.is_heard(node) {
        true => format!("node {node} is heard, but has not answered at its address for {seconds} s"),
        false => format!("node {node} has not been heard for {seconds} s"),
    }
}

/// The first of these nodes that is of no use to a group, and why, if the others are no majority.
fn missed(liveness: &Liveness, gid: u64, nodes: &[u64]) -> Option<(u64, String)> {
    let lack = |&node: &u64| match liveness.has_stopped(node, gid) {
        true => Some((node, format!("its replica on node {node} has stopped (see flotilla status)"))),
        false => liveness.is_silent(node).then(|| (node, silent(liveness, node))),
    };
    let away: Vec<_> = nodes.iter().filter_map(lack).collect();
    let has_majority = 2 * (nodes.len() - away.len()) > nodes.len();
    away.into_iter().next().filter(|_| !has_majority)
}

fn refused(machine: &ShardCtrler, message: String) -> Response {
    let (config, revision) = (machine.latest().num, machine.directory().revision);
    Response { code: Code::Refused.into(), message, config, revision, ..Response::default() }
}

/// Judges a wish by what the controller's leader hears of the nodes. What the state refuses anyway is left to it, and what it has done
/// already, too: the same request may come again.
pub type Check<W> = fn(&Liveness, &Group<ShardCtrler>, &W) -> Option<Response>;

/// Why new groups that somebody asks for could not begin just now: most nodes of one are silent. If they never came back, it could
/// neither be changed nor leave. Or an old group without a majority would get shards, as all are made equal. What the state refuses
/// anyway is left to it.
pub fn cannot_begin(liveness: &Liveness, controller: &Group<ShardCtrler>, join: &Join) -> Option<Response> {
    let machine = controller.machine();
    let directory = machine.directory();
    let is_new = |group: &&NewGroup| {
        let known = directory.group(group.gid);
        known.is_none_or(|known| known.state() == GroupState::TornDown)
            && group.nodes.iter().all(|node| directory.node(*node).is_some())
    };
    let mut new = join.groups.iter().filter(is_new);
    if let Some((gid, (_, why))) =
        new.find_map(|group| Some((group.gid, missed(liveness, group.gid, &group.nodes)?)))
    {
        let message =
            format!("nodes: group {gid} would have no majority: {why}; bring it back, or name other nodes");
        return Some(refused(&machine, message));
    }
    if join.groups.is_empty() || !join.groups.iter().all(|group| is_new(&group)) {
        return None;
    }
    let all = machine.live().map(|group| group.gid).chain(join.groups.iter().map(|group| group.gid));
    let (gid, why) =
        unable_to_take(liveness, &machine, &rebalance(&machine.latest().shards, &all.collect()))?;
    let message = format!(
        "groups: group {gid} would get shards, too, and has no majority: {why}; bring it back, or let it leave first"
    );
    Some(refused(&machine, message))
}

/// Why a shard that somebody moves could not arrive just now: most nodes of its new owner are silent.
pub fn cannot_move(liveness: &Liveness, controller: &Group<ShardCtrler>, command: &Move) -> Option<Response> {
    cannot_arrive(liveness, &controller.machine(), std::slice::from_ref(command))
}

/// The same of several shards.
pub fn cannot_move_many(
    liveness: &Liveness,
    controller: &Group<ShardCtrler>,
    command: &MoveMany,
) -> Option<Response> {
    let machine = controller.machine();
    if command.base != machine.latest().num {
        return None;
    }
    cannot_arrive(liveness, &machine, &command.moves)
}

fn cannot_arrive(liveness: &Liveness, machine: &ShardCtrler, moves: &[Move]) -> Option<Response> {
    let mut owners = machine.latest().shards.clone();
    for one in moves {
        *owners.get_mut(one.shard as usize)? = one.gid;
    }
    let (gid, why) = unable_to_take(liveness, machine, &owners)?;
    let message =
        format!("gid: group {gid} has no majority: {why}; bring it back, or name another group that has one");
    Some(refused(machine, message))
}

/// Why there is no move to take back: the shard's owner serves it. The state knows that only once *all* shards of that group have come to
/// rest; what it refuses anyway is left to it.
pub async fn cannot_cancel(
    peers: &Peers,
    controller: &Group<ShardCtrler>,
    request_id: u64,
    command: &CancelMove,
) -> Option<Response> {
    // A new leader may not have applied yet what others were answered.
    controller.read(Query::Config(None)).await.ok()?;
    let machine = controller.machine();
    // Whoever repeats a request gets its answer, though the shard has come to rest by now.
    if machine.has_answered(request_id) {
        return None;
    }
    let (latest, shard) = (machine.latest(), ShardId(command.shard));
    let gid = latest.owner(shard);
    if gid == GroupId::NOBODY {
        return None;
    }
    let owned = |num| {
        let found = controller.read_local(Query::Config(Some(ConfigNum(num))));
        matches!(found, Ok(Answer::Config(ConfigAnswer::Found(config))) if config.owner(shard) == gid)
    };
    // Whoever has not heard of the move yet may still serve the shard from an earlier stay.
    let has_come = |served: ConfigNum| (served.get()..latest.num).all(&owned);
    peers.serves(gid, latest.number(), shard, has_come).await.then(|| {
        let message = format!(
            "shard: {shard} is not moving: group {gid} serves it; to give it to another one: flotilla ctl move {shard} GID"
        );
        refused(&machine, message)
    })
}

/// Why the shards of groups that somebody lets go could not arrive just now.
pub fn cannot_leave(
    liveness: &Liveness,
    controller: &Group<ShardCtrler>,
    command: &Leave,
) -> Option<Response> {
    let machine = controller.machine();
    let mut stay: BTreeSet<u64> = machine.live().map(|group| group.gid).collect();
    if !command.gids.iter().all(|gid| stay.remove(gid)) {
        return None;
    }
    let owners = rebalance(&machine.latest().shards, &stay);
    let (gid, why) = unable_to_take(liveness, &machine, &owners)?;
    let message = format!(
        "gids: group {gid} would get shards and has no majority: {why}; bring it back, or let it leave, too"
    );
    Some(refused(&machine, message))
}

/// A group that would get a shard if these were the owners, though it has no majority, and why it has none.
fn unable_to_take(liveness: &Liveness, machine: &ShardCtrler, owners: &[u64]) -> Option<(u64, String)> {
    let changed = owners.iter().zip(&machine.latest().shards).filter(|(next, now)| next != now);
    let takers: BTreeSet<u64> = changed.map(|(next, _)| *next).collect();
    takers.into_iter().find_map(|gid| {
        let group = machine.directory().group(gid).filter(|group| group.state() == GroupState::Live)?;
        Some((gid, without_majority(liveness, machine.directory(), group)?))
    })
}

/// Why a group has no majority just now; none: it has one.
fn without_majority(liveness: &Liveness, directory: &Directory, group: &GroupRecord) -> Option<String> {
    let nodes: Vec<u64> = group.replicas.iter().map(|replica| replica.node).collect();
    if let Some((_, why)) = missed(liveness, group.gid, &nodes) {
        return Some(why);
    }
    // Replicas on new disks are heard, and have no vote until a majority of the old ones gives it to them.
    let wiped = group.change.as_ref().filter(|change| group.initialised && change.cause() == Cause::Wiped)?;
    let has_majority = placement::can_end(directory, group, |node| !liveness.is_silent(node));
    (!has_majority).then(|| format!("too few others are left, and node {} has lost its disk", wiped.joins))
}

/// Why a change of a group's replicas that somebody asks for would do harm just now; what the state says of it is not looked at.
/// (If it comes to pass all the same, the group's leader waits until it does none.)
pub fn harm(
    liveness: &Liveness,
    controller: &Group<ShardCtrler>,
    change: &ChangeReplicas,
) -> Option<Response> {
    let machine = controller.machine();
    let directory = machine.directory();
    let group = directory.group(change.gid)?;
    let (gid, add, remove) = (change.gid, change.add, change.remove);
    if add != 0 && directory.node(add).is_some() && !group.is_on(add) && liveness.is_silent(add) {
        let message = format!("add: {}; bring it back, or name another one", silent(liveness, add));
        return Some(refused(&machine, message));
    }
    // One that is under way may still be taken back.
    if group.change.is_none()
        && let Some(why) = without_majority(liveness, directory, group)
    {
        let message = format!("gid: group {gid} has no majority that could change it: {why}; bring it back");
        return Some(refused(&machine, message));
    }
    if add != 0 || !group.is_on(remove) || group.replicas.len() == 1 {
        return None;
    }
    let stay: Vec<u64> =
        group.replicas.iter().map(|replica| replica.node).filter(|node| *node != remove).collect();
    let (first, why) = missed(liveness, gid, &stay)?;
    let message = format!(
        "remove: without node {remove} group {gid} would have no majority: {why}; bring it back, or remove that replica instead: \
         flotilla ctl remove-replica {gid} {first}"
    );
    Some(refused(&machine, message))
}

/// Why a node that somebody drains could not be emptied just now: whoever could take one of its replicas is silent.
pub fn cannot_drain(
    liveness: &Liveness,
    controller: &Group<ShardCtrler>,
    command: &Drain,
) -> Option<Response> {
    let machine = controller.machine();
    let (directory, node) = (machine.directory(), command.node);
    if command.undo || directory.node(node)?.drained {
        return None;
    }
    let there = directory.groups.iter().filter(|group| group.state() != GroupState::TornDown);
    let (gid, taker) = there.filter(|group| group.is_on(node)).find_map(|group| {
        let takers: Vec<u64> = directory.takers(group).map(|record| record.node).collect();
        let nobody = takers.iter().all(|taker| liveness.is_silent(*taker));
        takers.first().filter(|_| nobody).map(|taker| (group.gid, *taker))
    })?;
    let message = format!(
        "node: no node that is in touch can take the replica of group {gid} on node {node}: {}; bring it back, or start another node, and retry, \
         or give the replica up first: flotilla ctl remove-replica {gid} {node}",
        silent(liveness, taker)
    );
    Some(refused(&machine, message))
}
