//! Which nodes host a group: replicas come and go, one change of a group at a time, and nodes are drained.
//!
//! ```text
//!   ChangeReplicas            the group's leader: learner, snapshot, joint change        Placed
//!   ------------> change ------------------------------------------------------> none ------->
//!                   |  another ChangeReplicas that removes the node that joins: the change is turned round, or goes elsewhere
//!                   |  or that adds the node of a plain removal: its replica stays
//!                   |  or that replaces a lost node: it becomes part of the change
//!                   '-> change
//! ```
//!
//! The directory says at once what the replicas will be; whoever leads the group then, and whoever leads it after a crash, carries
//! it out. A replica that goes stays named in the change until the leader has reported that the members are the replicas; from then
//! on its node removes it.

use std::collections::BTreeSet;

use flotilla_types::limits::REPLICAS_MAX;

use crate::api::command::{ChangeReplicas, Drain, Placed};
use crate::api::{Cause, Change, Code, GroupRecord, GroupState, NodeRecord, Replica};
use crate::apply::groups::check_host;
use crate::draft::Draft;
use crate::machine::ShardCtrler;
use crate::refusal::{Grant, Refusal, Verdict, ensure};

/// Decides a change of a group's replicas.
pub(crate) fn change(draft: &mut Draft<'_, '_, '_>, wish: &ChangeReplicas) -> Verdict {
    let group = find(draft, wish)?.clone();
    ensure(wish.add != 0 || wish.remove != 0, || "add, remove: neither names a node; name one".to_owned())?;
    ensure(wish.add != wish.remove, || format!("add, remove: both name node {}; name two", wish.add))?;
    match &group.change {
        Some(running) if is_same(running, wish) => return Ok(Grant::default()),
        Some(running) if wish.remove == 0 && removed_by(draft, running) == Some(wish.add) => {
            check_taker(draft, wish.add)?;
            let next = put_back(draft, &group, running);
            draft.put_group(next);
            return Ok(Grant::default());
        }
        // The change might wait for that node for ever.
        Some(_) if wish.cause() == Cause::Lost && wish.add != 0 && wish.remove != 0 => {}
        Some(running) if running.joins == 0 || wish.remove != running.joins => {
            return Err(busy(draft, &group, running));
        }
        Some(running) if wish.add == 0 => {
            let next = turned_round(draft, &group, running)?;
            draft.put_group(next);
            return Ok(Grant::default());
        }
        _ => {}
    }
    check_add(draft, &group, wish)?;
    check_remove(&group, wish)?;
    let mut next = group;
    let new = Change { first_new: draft.counters.member_next, ..Change::default() };
    let Change { mut goes, first_new, .. } = next.change.take().unwrap_or(new);
    goes.extend(next.replicas.extract_if(.., |replica| replica.node == wish.remove));
    if let Some(disk) = draft.directory.node(wish.add).map(|node| node.disk) {
        next.replicas.push(draft.issue_member(wish.add, disk));
    }
    let revision = draft.counters.revision + 1;
    let cause = Cause::try_from(wish.cause).unwrap_or(Cause::Wish).into();
    next.change = Some(Change { revision, cause, joins: wish.add, goes, first_new });
    draft.put_group(next);
    Ok(Grant::default())
}

/// Takes note that a group's members are what they should be. What says something else, or is old, changes nothing.
pub(crate) fn placed(draft: &mut Draft<'_, '_, '_>, placed: &Placed) -> Verdict {
    let life = |group: &&GroupRecord| (group.gid, group.incarnation) == (placed.gid, placed.incarnation);
    let Some(group) = draft.directory.groups.iter().find(life) else { return Ok(Grant::default()) };
    let wanted: BTreeSet<u64> = group.replicas.iter().map(|replica| replica.member).collect();
    let found: BTreeSet<u64> = placed.members.iter().copied().collect();
    let newer = group.change.as_ref().is_some_and(|change| placed.revision >= change.revision);
    if newer && wanted == found {
        let done = GroupRecord { change: None, ..group.clone() };
        draft.put_group(done);
    }
    Ok(Grant::default())
}

/// Decides that a node is to host nothing, or may host again.
pub(crate) fn drain(draft: &mut Draft<'_, '_, '_>, wish: &Drain) -> Verdict {
    let unknown =
        || Refusal::not_found(format!("node: {} never registered; see flotilla ctl nodes", wish.node));
    let known = draft.directory.node(wish.node).ok_or_else(unknown)?.clone();
    if known.drained != wish.undo {
        return Ok(Grant::default());
    }
    if !wish.undo {
        check_room(draft, wish.node)?;
    }
    draft.put_node(NodeRecord { drained: !wish.undo, ..known });
    Ok(Grant::default())
}

fn find<'s>(state: &'s ShardCtrler, wish: &ChangeReplicas) -> Result<&'s GroupRecord, Refusal> {
    let gid = wish.gid;
    let group = state.directory.group(gid).filter(|group| group.state() != GroupState::TornDown);
    let unknown = || Refusal::not_found(format!("gid: there is no group {gid}; see flotilla ctl groups"));
    let group = group.ok_or_else(unknown)?;
    if wish.incarnation != 0 && wish.incarnation != group.incarnation {
        return Err(Refusal::refused(format!(
            "gid: group {gid} is not the one it was; look again, then retry"
        )));
    }
    if !group.initialised {
        return Err(Refusal::refused(format!(
            "gid: group {gid} has not started yet; wait until it has a leader"
        )));
    }
    Ok(group)
}

fn is_same(running: &Change, wish: &ChangeReplicas) -> bool {
    let goes: Vec<u64> = running.goes.iter().map(|replica| replica.node).collect();
    let wanted: Vec<u64> = Some(wish.remove).filter(|node| *node != 0).into_iter().collect();
    running.joins == wish.add && goes == wanted
}

/// The replica that was to come goes instead, and those that were to go stay, unless their disk is gone.
fn turned_round(state: &ShardCtrler, group: &GroupRecord, running: &Change) -> Result<GroupRecord, Refusal> {
    let mut next = group.clone();
    let mut goes: Vec<Replica> =
        next.replicas.extract_if(.., |replica| replica.node == running.joins).collect();
    for replica in &running.goes {
        let disk = state.directory.node(replica.node).map(|node| node.disk);
        let stays = disk == Some(replica.disk) && !next.is_on(replica.node);
        if stays { &mut next.replicas } else { &mut goes }.push(*replica);
    }
    if next.replicas.is_empty() {
        let gid = group.gid;
        let message = format!("remove: nothing would be left of group {gid}; add a replica elsewhere first");
        return Err(Refusal::refused(message));
    }
    if next.replicas.len() > REPLICAS_MAX {
        return Err(Refusal::too_many(format!(
            "remove: group {} would have more than {REPLICAS_MAX} replicas if all that are going stayed; wait until the change is done",
            group.gid
        )));
    }
    let (revision, first_new) = (state.counters.revision + 1, running.first_new);
    next.change = Some(Change { revision, cause: Cause::Undo.into(), joins: 0, goes, first_new });
    Ok(next)
}

/// The node whose replica a change does nothing but remove, on somebody's wish, if its disk is still there.
fn removed_by(state: &ShardCtrler, running: &Change) -> Option<u64> {
    let ([replica], 0, Cause::Wish) = (&running.goes[..], running.joins, running.cause()) else {
        return None;
    };
    state.directory.node(replica.node).filter(|node| node.disk == replica.disk).map(|node| node.node)
}

/// The replica that was to go stays.
fn put_back(state: &ShardCtrler, group: &GroupRecord, running: &Change) -> GroupRecord {
    let mut next = group.clone();
    next.replicas.extend(&running.goes);
    let (revision, first_new) = (state.counters.revision + 1, running.first_new);
    let joins = running.goes.first().map_or(0, |replica| replica.node);
    next.change = Some(Change { revision, cause: Cause::Undo.into(), joins, goes: Vec::new(), first_new });
    next
}

fn busy(state: &ShardCtrler, group: &GroupRecord, running: &Change) -> Refusal {
    let gid = group.gid;
    let way_out = match (running.joins, removed_by(state, running)) {
        (0, None) => "wait until it is done".to_owned(),
        (0, Some(node)) => {
            format!("wait until it is done, or take it back: flotilla ctl add-replica {gid} {node}")
        }
        (node, _) => {
            format!("wait until it is done, or take it back: flotilla ctl remove-replica {gid} {node}")
        }
    };
    Refusal::refused(format!("gid: group {gid} is changing already ({}); {way_out}", words(running)))
}

/// A change for people: `node 4 joins, node 2 goes`.
fn words(change: &Change) -> String {
    if change.cause() == Cause::Wiped {
        return format!("node {} has a new disk", change.joins);
    }
    let joins = Some(change.joins).filter(|node| *node != 0).map(|node| format!("node {node} joins"));
    let goes = change.goes.iter().map(|replica| format!("node {} goes", replica.node));
    joins.into_iter().chain(goes).collect::<Vec<_>>().join(", ")
}

fn check_taker(state: &ShardCtrler, node: u64) -> Result<(), Refusal> {
    check_host(state, node).map_err(|no| Refusal { message: format!("add: {}", no.message), ..no })
}

fn check_add(state: &ShardCtrler, group: &GroupRecord, wish: &ChangeReplicas) -> Result<(), Refusal> {
    let (gid, node) = (group.gid, wish.add);
    if node == 0 {
        return Ok(());
    }
    check_taker(state, node)?;
    if group.is_on(node) {
        let message = format!("add: group {gid} has a replica on node {node} already; name another node");
        return Err(Refusal::new(Code::AlreadyExists, message));
    }
    if group.going().iter().any(|replica| replica.node == node) {
        return Err(Refusal::refused(format!(
            "add: the replica of group {gid} on node {node} is just going; name another node, or wait until it is gone"
        )));
    }
    if wish.remove == 0 && group.replicas.len() >= REPLICAS_MAX {
        return Err(Refusal::too_many(format!(
            "add: group {gid} has {REPLICAS_MAX} replicas, which is the limit; remove one first"
        )));
    }
    Ok(())
}

fn check_remove(group: &GroupRecord, wish: &ChangeReplicas) -> Result<(), Refusal> {
    let (gid, node) = (group.gid, wish.remove);
    if node == 0 {
        return Ok(());
    }
    if !group.is_on(node) {
        let on: Vec<String> = group.replicas.iter().map(|replica| replica.node.to_string()).collect();
        let message =
            format!("remove: group {gid} has no replica on node {node}; it is on {}", on.join(", "));
        return Err(Refusal::not_found(message));
    }
    if wish.add == 0 && group.replicas.len() == 1 {
        return Err(Refusal::refused(format!(
            "remove: node {node} has the only replica of group {gid}; add another first: flotilla ctl add-replica {gid} NODE"
        )));
    }
    Ok(())
}

/// Refuses to drain a node whose replicas could go nowhere.
fn check_room(state: &ShardCtrler, node: u64) -> Result<(), Refusal> {
    let hosts = |group: &&GroupRecord| group.state() != GroupState::TornDown && group.is_on(node);
    for group in state.directory.groups.iter().filter(hosts) {
        if state.directory.takers(group).next().is_none() {
            let gid = group.gid;
            return Err(Refusal::refused(format!(
                "node: no other node can take the replica of group {gid} on node {node}; start another node and retry, or give \
                 the replica up first: flotilla ctl remove-replica {gid} {node}"
            )));
        }
    }
    Ok(())
}
