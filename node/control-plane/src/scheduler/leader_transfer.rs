//! Transfers the leadership of a group to the replica on a given node.
//!
//! The controller's leader finds the group's leader and sends it `TransferLocalLeader`, which
//! [`transfer_local_leader`] serves.

use std::time::Duration;

use flotilla_node_base::leader::{FailedAttempt, find_leader};
use flotilla_node_data::replica::{HostedReplica, Replicas};
use flotilla_proto::ctrl_v1::{
    Code, GroupRecord, GroupState, Registry, Response, TransferLeaderRequest, TransferLocalLeaderRequest,
    TransferLocalLeaderResponse,
};
use flotilla_raft_store::{Group, MembershipError};
use flotilla_shardctrler::ShardCtrler;
use flotilla_types::{MemberId, NodeId, StateMachine};
use tokio::time::{Instant, sleep};

use super::Scheduler;
use super::admission::describe_down_node;

/// How long a refused transfer is retried: the group may be new, or in an election. It is shorter than the
/// client's timeout for its first attempt.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The reason why a leader transfer failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The transfer did not start, because the group has no leader or its leader refused. In a new group both
    /// are transient.
    #[error("{0}")]
    Refused(String),
    /// The transfer started, but the target did not become leader. It is not retried, because each attempt
    /// blocks the group's writes.
    #[error("{0}")]
    TimedOut(String),
}

/// Makes the group's replica on `node` the leader.
///
/// # Errors
/// Returns [`TransferError::Refused`] if the transfer could not start, and [`TransferError::TimedOut`] if the
/// target did not become leader in time.
pub async fn transfer_to_node(
    scheduler: &Scheduler,
    group: &GroupRecord,
    node: u64,
) -> Result<(), TransferError> {
    let replica = group.replicas.iter().find(|replica| replica.node == node);
    let Some(member) = replica.map(|replica| replica.member) else {
        return Err(TransferError::Refused("the group has no replica on that node".to_owned()));
    };
    let request = TransferLocalLeaderRequest { gid: group.gid, incarnation: group.incarnation, member };
    let replicas = group.replicas.iter().map(|replica| replica.node);
    let candidates = scheduler.liveness.leader(group).into_iter().chain(replicas).collect();
    let attempt = |candidate: u64| async move {
        let cached = scheduler.context.topology.current();
        let address = cached.peer_address(NodeId(candidate)).ok_or(FailedAttempt::new(None))?;
        match scheduler.context.controller.transfer_local_leader(address, request).await {
            Ok(response) if response.done || !response.not_leader => Ok(response),
            Ok(response) => {
                Err(FailedAttempt { error: None, hint: Some(response.leader_node).filter(|node| *node != 0) })
            }
            Err(status) => Err(FailedAttempt::new(Some(format!("node {candidate}: {}", status.message())))),
        }
    };
    match find_leader(candidates, attempt).await {
        Ok((_, response)) if response.done => {
            scheduler.liveness.record_transfer(group.gid, node);
            Ok(())
        }
        Ok((_, response)) if response.timed_out => Err(TransferError::TimedOut(response.refusal)),
        Ok((_, response)) => Err(TransferError::Refused(response.refusal)),
        Err(errors) => {
            let last = errors.into_iter().flatten().next_back();
            Err(TransferError::Refused(last.unwrap_or_else(|| "the group has no leader".to_owned())))
        }
    }
}

/// Serves an operator's `TransferLeader` request on the controller's leader. After a successful transfer,
/// leader balancing leaves the group alone for a while.
pub async fn handle_request(
    scheduler: &Scheduler,
    controller: &Group<ShardCtrler>,
    request: &TransferLeaderRequest,
) -> Response {
    let machine = controller.machine();
    let registry = machine.registry();
    let TransferLeaderRequest { gid, node } = *request;
    let respond = |code: Code, message: String| Response {
        code: code.into(),
        message,
        config: machine.latest_config().num,
        revision: registry.revision,
        ..Response::default()
    };
    let group = registry.group(gid).filter(|group| group.state() != GroupState::TornDown);
    let Some(group) = group else {
        return respond(Code::NotFound, format!("gid: there is no group {gid}; see flotilla status"));
    };
    if let Err((code, message)) = check_target_node(scheduler, registry, group, node) {
        return respond(code, message);
    }
    let started = Instant::now();
    let outcome = loop {
        match transfer_to_node(scheduler, group, node).await {
            Err(TransferError::Refused(_)) if started.elapsed() < RETRY_TIMEOUT => sleep(RETRY_DELAY).await,
            outcome => break outcome,
        }
    };
    match outcome {
        Ok(()) => {
            scheduler.liveness.pin_leader(gid);
            respond(Code::Ok, String::new())
        }
        Err(reason) => respond(
            Code::Refused,
            format!("cannot transfer the leadership of group {gid} to node {node}: {reason}"),
        ),
    }
}

fn check_target_node(
    scheduler: &Scheduler,
    registry: &Registry,
    group: &GroupRecord,
    node: u64,
) -> Result<(), (Code, String)> {
    let gid = group.gid;
    let Some(record) = registry.node(node) else {
        return Err((Code::NotFound, format!("node: {node} never registered; see flotilla ctl nodes")));
    };
    if record.drained {
        let message = format!("node: {node} is drained; undo that first: flotilla ctl drain --cancel {node}");
        return Err((Code::Refused, message));
    }
    if !group.has_replica_on(node) {
        let hosts: Vec<String> = group.replicas.iter().map(|replica| replica.node.to_string()).collect();
        let message = format!(
            "node: group {gid} has no replica on node {node}; choose one of {}, or add one: flotilla ctl \
             add-replica {gid} {node}",
            hosts.join(", ")
        );
        return Err((Code::NotFound, message));
    }
    if scheduler.liveness.is_down(node) {
        return Err((
            Code::Refused,
            format!(
                "node: {}; bring that node back, or choose another node",
                describe_down_node(&scheduler.liveness, node)
            ),
        ));
    }
    Ok(())
}

/// Serves `TransferLocalLeader`: transfers the local replica's leadership to `request.member`, or to the most
/// up-to-date voter if that is 0. A replica that is not the leader returns a redirect.
pub async fn transfer_local_leader(
    replicas: &Replicas,
    request: &TransferLocalLeaderRequest,
) -> TransferLocalLeaderResponse {
    let incarnation = (request.gid, request.incarnation);
    let hosted =
        replicas.all().into_iter().find(|(id, _)| (id.gid.get(), id.incarnation.get()) == incarnation);
    match hosted.map(|(_, hosted)| hosted) {
        Some(HostedReplica::Controller(group)) => transfer_to_member(&group, request.member).await,
        Some(HostedReplica::Shards(group)) => transfer_to_member(&group, request.member).await,
        None => redirect_response(None),
    }
}

async fn transfer_to_member<M: StateMachine>(group: &Group<M>, member: u64) -> TransferLocalLeaderResponse {
    let redirect_to = |leader: Option<flotilla_raft_store::LeaderInfo>| {
        redirect_response(leader.map(|(_, peer)| peer.node.get()))
    };
    // A leader without a quorum must not report that it leads. Another replica may have taken over.
    if !group.is_leader() || !group.has_quorum() {
        let done = group.leader().is_some_and(|(leader, _)| leader.get() == member);
        return TransferLocalLeaderResponse { done, ..redirect_to(group.leader()) };
    }
    let refused =
        |refusal: String| TransferLocalLeaderResponse { refusal, ..TransferLocalLeaderResponse::default() };
    let member = MemberId(member);
    let done = if member.get() == 0 {
        group.transfer_leader_to_best().await
    } else {
        group.transfer_leader(member).await
    };
    let is_other = |(leader, _): (MemberId, _)| member.get() != 0 && leader != member;
    match done {
        // On a busy host a third member may have won the election. The caller retries there.
        Ok(true) if group.leader().is_some_and(is_other) => redirect_to(group.leader()),
        Ok(true) => TransferLocalLeaderResponse { done: true, ..TransferLocalLeaderResponse::default() },
        Ok(false) => TransferLocalLeaderResponse {
            timed_out: true,
            ..refused("the target replica did not become leader in time; retry".to_owned())
        },
        Err(MembershipError::NotLeader { leader }) => redirect_to(leader),
        Err(error) => refused(error.to_string()),
    }
}

fn redirect_response(leader: Option<u64>) -> TransferLocalLeaderResponse {
    TransferLocalLeaderResponse {
        not_leader: true,
        leader_node: leader.unwrap_or(0),
        ..TransferLocalLeaderResponse::default()
    }
}
