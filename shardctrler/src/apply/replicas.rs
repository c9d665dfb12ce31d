//! Replica changes and node draining: the ChangeReplicas, FinishReplicaChange and Drain commands.
//!
//! A group has at most one replica change in flight:
//!
//! ```text
//!              ChangeReplicas                FinishReplicaChange
//!   no change ----------------> in flight -----------------------> no change
//!                                |     ^
//!                                '-----'
//!                             ChangeReplicas
//! ```
//!
//! ChangeReplicas writes the desired replica set to the registry immediately. The group's leader then adds a
//! learner, catches it up and changes the Raft membership by joint consensus. After a crash the next leader
//! continues from the registry. An outgoing replica stays listed in the replica change until the leader
//! reports, with FinishReplicaChange, that the voters match the desired set. Only then does its node delete
//! it.
//!
//! While a replica change is in flight, a different ChangeReplicas is refused unless it does one of the
//! following:
//!
//! - It removes the node that is being added. This rolls the replica change back, or redirects it if the
//!   request also adds another node.
//! - It adds the node of a plain removal, which cancels the removal.
//! - It replaces a lost node. The replacement becomes part of the replica change.

use std::collections::BTreeSet;

use flotilla_types::limits::REPLICAS_MAX;

use crate::api::command::{ChangeReplicas, Drain, FinishReplicaChange};
use crate::api::{ChangeCause, Code, GroupRecord, GroupState, NodeRecord, Replica, ReplicaChange};
use crate::apply::groups::check_can_host_replica;
use crate::redundancy;
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::registry::present_groups;
use crate::state_machine::ShardCtrler;
use crate::write_batch::CtrlerWriteBatch;

/// Starts, amends or rolls back a change of a group's replicas. Repeating the in-flight change is a no-op.
pub(crate) fn change_replicas(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &ChangeReplicas,
) -> CommandResult {
    let group = find_group(batch, request)?.clone();
    ensure(request.add != 0 || request.remove != 0, || {
        "add, remove: both are unset; specify a node to add or to remove".to_owned()
    })?;
    ensure(request.add != request.remove, || {
        format!("add, remove: both name node {}; they must differ", request.add)
    })?;
    match &group.change {
        Some(in_flight) if is_same_change(in_flight, request) => return Ok(CommandOutput::default()),
        Some(in_flight)
            if request.remove == 0 && cancellable_removal_node(batch, in_flight) == Some(request.add) =>
        {
            check_target_node(batch, request.add)?;
            let next = cancel_removal(batch, &group, in_flight);
            put_changed_group(batch, next, request);
            return Ok(CommandOutput::default());
        }
        // Allow replacing a lost node, because the in-flight change might otherwise wait for it forever.
        Some(_) if request.cause() == ChangeCause::Lost && request.add != 0 && request.remove != 0 => {}
        Some(in_flight) if in_flight.adding_node == 0 || request.remove != in_flight.adding_node => {
            return Err(change_in_progress(batch, &group, in_flight));
        }
        Some(in_flight) if request.add == 0 => {
            let next = reverse_change(batch, &group, in_flight)?;
            put_changed_group(batch, next, request);
            return Ok(CommandOutput::default());
        }
        _ => {}
    }
    check_add(batch, &group, request)?;
    check_remove(&group, request)?;
    check_fault_tolerance(batch, &group, request)?;
    let mut next = group;
    let new = ReplicaChange { first_new_member: batch.counters.next_member, ..ReplicaChange::default() };
    let ReplicaChange { removing: mut removals, first_new_member, .. } = next.change.take().unwrap_or(new);
    removals.extend(next.replicas.extract_if(.., |replica| replica.node == request.remove));
    if let Some(disk) = batch.registry.node(request.add).map(|node| node.disk) {
        next.replicas.push(batch.allocate_member(request.add, disk));
    }
    let revision = batch.counters.revision + 1;
    let cause = ChangeCause::try_from(request.cause).unwrap_or(ChangeCause::Requested).into();
    next.change = Some(ReplicaChange {
        revision,
        cause,
        adding_node: request.add,
        removing: removals,
        first_new_member,
    });
    put_changed_group(batch, next, request);
    Ok(CommandOutput::default())
}

/// Stores `group`. If an operator has changed its size, records the size that the scheduler is to keep.
fn put_changed_group(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    mut group: GroupRecord,
    request: &ChangeReplicas,
) {
    let is_resized =
        batch.registry.group(group.gid).is_some_and(|old| old.replicas.len() != group.replicas.len());
    if is_resized && request.cause() == ChangeCause::Requested {
        group.explicit_replicas = redundancy::explicit_after_resize(&batch.registry, &group);
    }
    batch.put_group(group);
}

/// Ends a group's replica change if the reported voters match the desired replicas. A stale or mismatching
/// report is ignored.
pub(crate) fn finish_replica_change(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    report: &FinishReplicaChange,
) -> CommandResult {
    let is_same_incarnation =
        |group: &&GroupRecord| (group.gid, group.incarnation) == (report.gid, report.incarnation);
    let Some(group) = batch.registry.groups.iter().find(is_same_incarnation) else {
        return Ok(CommandOutput::default());
    };
    let expected: BTreeSet<u64> = group.replicas.iter().map(|replica| replica.member).collect();
    let found: BTreeSet<u64> = report.members.iter().copied().collect();
    let is_current = group.change.as_ref().is_some_and(|change| report.revision >= change.revision);
    if is_current && expected == found {
        let done = GroupRecord { change: None, ..group.clone() };
        batch.put_group(done);
    }
    Ok(CommandOutput::default())
}

/// Marks a node as drained, or clears the mark. The scheduler then moves a drained node's replicas away.
pub(crate) fn drain(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Drain) -> CommandResult {
    let unknown =
        || Refusal::not_found(format!("node: {} never registered; see flotilla ctl nodes", request.node));
    let known = batch.registry.node(request.node).ok_or_else(unknown)?.clone();
    if known.drained != request.undo {
        return Ok(CommandOutput::default());
    }
    if !request.undo {
        check_drainable(batch, request.node)?;
        if !request.force
            && let Some(loss) = redundancy::drain_loss(&batch.registry, request.node, |_| true)
        {
            return Err(Refusal::refused(loss));
        }
    }
    batch.put_node(NodeRecord { drained: !request.undo, ..known });
    Ok(CommandOutput::default())
}

fn find_group<'s>(state: &'s ShardCtrler, request: &ChangeReplicas) -> Result<&'s GroupRecord, Refusal> {
    let gid = request.gid;
    let group = state.registry.group(gid).filter(|group| group.state() != GroupState::TornDown);
    let unknown = || Refusal::not_found(format!("gid: there is no group {gid}; see flotilla status"));
    let group = group.ok_or_else(unknown)?;
    if request.incarnation != 0 && request.incarnation != group.incarnation {
        return Err(Refusal::refused(format!(
            "gid: group {gid} has a different incarnation; see flotilla status, then retry"
        )));
    }
    if !group.initialised {
        return Err(Refusal::refused(format!(
            "gid: group {gid} has not started yet; wait until it has a leader"
        )));
    }
    Ok(group)
}

fn is_same_change(in_flight: &ReplicaChange, request: &ChangeReplicas) -> bool {
    let removals: Vec<u64> = in_flight.removing.iter().map(|replica| replica.node).collect();
    let expected: Vec<u64> = Some(request.remove).filter(|node| *node != 0).into_iter().collect();
    in_flight.adding_node == request.add && removals == expected
}

/// Returns `group` with its in-flight change rolled back: the incoming replica is removed, and the outgoing
/// replicas stay unless their disks were replaced.
fn reverse_change(
    state: &ShardCtrler,
    group: &GroupRecord,
    in_flight: &ReplicaChange,
) -> Result<GroupRecord, Refusal> {
    let mut next = group.clone();
    let mut removals: Vec<Replica> =
        next.replicas.extract_if(.., |replica| replica.node == in_flight.adding_node).collect();
    for replica in &in_flight.removing {
        let disk = state.registry.node(replica.node).map(|node| node.disk);
        let stays = disk == Some(replica.disk) && !next.has_replica_on(replica.node);
        if stays { &mut next.replicas } else { &mut removals }.push(*replica);
    }
    if next.replicas.is_empty() {
        let gid = group.gid;
        let message =
            format!("remove: group {gid} would have no replicas left; add a replica elsewhere first");
        return Err(Refusal::refused(message));
    }
    if next.replicas.len() > REPLICAS_MAX {
        return Err(Refusal::too_many(format!(
            "remove: rolling back would leave group {} with more than {REPLICAS_MAX} replicas; wait until \
             the change has finished",
            group.gid
        )));
    }
    let revision = state.counters.revision + 1;
    let first_new_member = in_flight.first_new_member;
    next.change = Some(ReplicaChange {
        revision,
        cause: ChangeCause::Rollback.into(),
        adding_node: 0,
        removing: removals,
        first_new_member,
    });
    Ok(next)
}

/// Returns the outgoing node if the replica change is a removal that can be cancelled: an operator requested
/// it, it removes exactly one replica and adds none, and the node still has that replica's disk.
fn cancellable_removal_node(state: &ShardCtrler, in_flight: &ReplicaChange) -> Option<u64> {
    let ([replica], 0, ChangeCause::Requested) =
        (&in_flight.removing[..], in_flight.adding_node, in_flight.cause())
    else {
        return None;
    };
    state.registry.node(replica.node).filter(|node| node.disk == replica.disk).map(|node| node.node)
}

/// Returns `group` with its in-flight removal cancelled. The replica keeps its member id.
fn cancel_removal(state: &ShardCtrler, group: &GroupRecord, in_flight: &ReplicaChange) -> GroupRecord {
    let mut next = group.clone();
    next.replicas.extend(&in_flight.removing);
    let revision = state.counters.revision + 1;
    let first_new_member = in_flight.first_new_member;
    let addition = in_flight.removing.first().map_or(0, |replica| replica.node);
    next.change = Some(ReplicaChange {
        revision,
        cause: ChangeCause::Rollback.into(),
        adding_node: addition,
        removing: Vec::new(),
        first_new_member,
    });
    next
}

fn change_in_progress(state: &ShardCtrler, group: &GroupRecord, in_flight: &ReplicaChange) -> Refusal {
    let gid = group.gid;
    let advice = match (in_flight.adding_node, cancellable_removal_node(state, in_flight)) {
        (0, None) => "wait until it has finished".to_owned(),
        (0, Some(node)) => {
            format!("wait until it has finished, or roll it back: flotilla ctl add-replica {gid} {node}")
        }
        (node, _) => {
            format!("wait until it has finished, or roll it back: flotilla ctl remove-replica {gid} {node}")
        }
    };
    Refusal::refused(format!(
        "gid: group {gid} already has a replica change in progress ({}); {advice}",
        describe_change(in_flight)
    ))
}

/// Describes a replica change for a refusal message, for example `adding node 4, removing node 2`.
fn describe_change(change: &ReplicaChange) -> String {
    if change.cause() == ChangeCause::Wiped {
        return format!("node {} has a new disk", change.adding_node);
    }
    let addition =
        Some(change.adding_node).filter(|node| *node != 0).map(|node| format!("adding node {node}"));
    let removals = change.removing.iter().map(|replica| format!("removing node {}", replica.node));
    addition.into_iter().chain(removals).collect::<Vec<_>>().join(", ")
}

fn check_target_node(state: &ShardCtrler, node: u64) -> Result<(), Refusal> {
    check_can_host_replica(state, node)
        .map_err(|refusal| Refusal { message: format!("add: {}", refusal.message), ..refusal })
}

fn check_add(state: &ShardCtrler, group: &GroupRecord, request: &ChangeReplicas) -> Result<(), Refusal> {
    let gid = group.gid;
    let node = request.add;
    if node == 0 {
        return Ok(());
    }
    check_target_node(state, node)?;
    if group.has_replica_on(node) {
        let message = format!("add: group {gid} has a replica on node {node} already; choose another node");
        return Err(Refusal::new(Code::AlreadyExists, message));
    }
    if group.removing_replicas().iter().any(|replica| replica.node == node) {
        return Err(Refusal::refused(format!(
            "add: the replica of group {gid} on node {node} is being removed; choose another node, or wait \
             until the removal has finished"
        )));
    }
    if request.remove == 0 && group.replicas.len() >= REPLICAS_MAX {
        return Err(Refusal::too_many(format!(
            "add: group {gid} has {REPLICAS_MAX} replicas, which is the limit; remove one first"
        )));
    }
    Ok(())
}

fn check_remove(group: &GroupRecord, request: &ChangeReplicas) -> Result<(), Refusal> {
    let gid = group.gid;
    let node = request.remove;
    if node == 0 {
        return Ok(());
    }
    if !group.has_replica_on(node) {
        let nodes: Vec<String> = group.replicas.iter().map(|replica| replica.node.to_string()).collect();
        let message =
            format!("remove: group {gid} has no replica on node {node}; its nodes are {}", nodes.join(", "));
        return Err(Refusal::not_found(message));
    }
    if request.add == 0 && group.replicas.len() == 1 {
        return Err(Refusal::refused(format!(
            "remove: node {node} has the only replica of group {gid}; add another first: \
             flotilla ctl add-replica {gid} NODE"
        )));
    }
    Ok(())
}

fn check_fault_tolerance(
    state: &ShardCtrler,
    group: &GroupRecord,
    request: &ChangeReplicas,
) -> Result<(), Refusal> {
    let before = group.nodes();
    let mut after = before.clone();
    after.retain(|node| *node != request.remove);
    after.extend((request.add != 0).then_some(request.add));
    match redundancy::tolerance_loss(&state.registry, group.gid, &before, &after) {
        Some(loss) if !request.force => Err(Refusal::refused(loss)),
        _ => Ok(()),
    }
}

/// Refuses to drain a node if no other node could take one of its replicas.
fn check_drainable(state: &ShardCtrler, node: u64) -> Result<(), Refusal> {
    for group in present_groups(&state.registry).filter(|group| group.has_replica_on(node)) {
        if state.registry.candidate_nodes(group).next().is_none() {
            let gid = group.gid;
            let note = if gid == 0 { " (the controller)" } else { "" };
            return Err(Refusal::refused(format!(
                "node: no other node can take the replica of group {gid}{note} on node {node}; start another \
                 node and retry, or first lower the setting replicas (if it is 0, remove the replica), which \
                 reduces fault tolerance"
            )));
        }
    }
    Ok(())
}
