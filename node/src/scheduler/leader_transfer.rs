//! Transfers the leadership of a group to the replica on a given node.
//!
//! The controller's leader finds the group's leader and sends it `HandOver`, which [`hand_over`] serves.

use std::time::Duration;

use flotilla_env::leader::{Miss, find_leader};
use flotilla_proto::ctrl_v1::{
    Code, GroupRecord, GroupState, HandOverRequest, HandOverResponse, Response, TransferLeaderRequest,
};
use flotilla_raft_store::{Group, MemberError};
use flotilla_shardctrler::ShardCtrler;
use flotilla_types::{MemberId, NodeId, StateMachine};
use tokio::time::{Instant, sleep};

use super::Scheduler;
use super::admission::silent;
use crate::replica::{Hosted, Replicas};

/// How long a transfer is tried that is refused: the group may be new, or between two leaders. Less than a client waits for its
/// first answer.
const REFUSED_MAX: Duration = Duration::from_secs(1);
/// Between two tries.
const REFUSED_PAUSE: Duration = Duration::from_millis(50);

/// Why another replica does not lead, in words.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// Nothing was begun: nobody leads the group, or who leads it sees an obstacle. In a new group both are over in a moment.
    #[error("{0}")]
    Refused(String),
    /// It was told to lead and did not take over: each try holds up the group's writes.
    #[error("{0}")]
    TimedOut(String),
}

/// Makes the replica of a group on `node` its leader.
pub async fn carry_out(scheduler: &Scheduler, group: &GroupRecord, node: u64) -> Result<(), TransferError> {
    let replica = group.replicas.iter().find(|replica| replica.node == node);
    let Some(member) = replica.map(|replica| replica.member) else {
        return Err(TransferError::Refused("it has no replica there".to_owned()));
    };
    let request = HandOverRequest { gid: group.gid, incarnation: group.incarnation, member };
    let replicas = group.replicas.iter().map(|replica| replica.node);
    let candidates = scheduler.liveness.leader(group).into_iter().chain(replicas).collect();
    let attempt = |asked: u64| async move {
        let known = scheduler.topology.now();
        let address = known.address(NodeId(asked)).ok_or(Miss::new(None))?;
        match scheduler.controller.hand_over(address, request).await {
            Ok(answer) if answer.done || !answer.elsewhere => Ok(answer),
            Ok(answer) => Err(Miss { error: None, hint: Some(answer.leader_node).filter(|node| *node != 0) }),
            Err(status) => Err(Miss::new(Some(format!("node {asked}: {}", status.message())))),
        }
    };
    match find_leader(candidates, attempt).await {
        Ok((_, answer)) if answer.done => {
            scheduler.liveness.moved(group.gid, node);
            Ok(())
        }
        Ok((_, answer)) if answer.tried => Err(TransferError::TimedOut(answer.refusal)),
        Ok((_, answer)) => Err(TransferError::Refused(answer.refusal)),
        Err(errors) => {
            let last = errors.into_iter().flatten().next_back();
            Err(TransferError::Refused(last.unwrap_or_else(|| "nobody leads it".to_owned())))
        }
    }
}

/// Makes another replica lead a group, on the word of the controller's leader.
pub async fn by_request(
    scheduler: &Scheduler,
    controller: &Group<ShardCtrler>,
    request: &TransferLeaderRequest,
) -> Response {
    let machine = controller.machine();
    let directory = machine.directory();
    let (gid, node) = (request.gid, request.node);
    let answer = |code: Code, message: String| Response {
        code: code.into(),
        message,
        config: machine.latest().num,
        revision: directory.revision,
        ..Response::default()
    };
    let group = directory.group(gid).filter(|group| group.state() != GroupState::TornDown);
    let Some(group) = group else {
        return answer(Code::NotFound, format!("gid: there is no group {gid}; see flotilla ctl groups"));
    };
    if let Err((code, message)) =
        check(scheduler, directory.node(node).map(|record| record.drained), group, node)
    {
        return answer(code, message);
    }
    let began = Instant::now();
    let outcome = loop {
        match carry_out(scheduler, group, node).await {
            Err(TransferError::Refused(_)) if began.elapsed() < REFUSED_MAX => sleep(REFUSED_PAUSE).await,
            outcome => break outcome,
        }
    };
    match outcome {
        Ok(()) => {
            scheduler.liveness.hold(gid);
            answer(Code::Ok, String::new())
        }
        Err(why) => answer(Code::Refused, format!("group {gid} is not led from node {node}: {why}")),
    }
}

fn check(
    scheduler: &Scheduler,
    drained: Option<bool>,
    group: &GroupRecord,
    node: u64,
) -> Result<(), (Code, String)> {
    let gid = group.gid;
    match drained {
        None => {
            return Err((Code::NotFound, format!("node: {node} never registered; see flotilla ctl nodes")));
        }
        Some(true) => {
            let message = format!("node: {node} is drained; undo that first: flotilla ctl undrain {node}");
            return Err((Code::Refused, message));
        }
        Some(false) => {}
    }
    if !group.is_on(node) {
        let on: Vec<String> = group.replicas.iter().map(|replica| replica.node.to_string()).collect();
        let message = format!(
            "node: group {gid} has no replica on node {node}; name one of {}, or add one: flotilla ctl add-replica {gid} {node}",
            on.join(", ")
        );
        return Err((Code::NotFound, message));
    }
    if scheduler.liveness.is_silent(node) {
        return Err((
            Code::Refused,
            format!("node: {}; bring it back, or name another one", silent(&scheduler.liveness, node)),
        ));
    }
    Ok(())
}

/// Hands over a group that this node leads.
pub async fn hand_over(replicas: &Replicas, request: &HandOverRequest) -> HandOverResponse {
    let life = (request.gid, request.incarnation);
    let hosted = replicas.all().into_iter().find(|(id, _)| (id.gid.get(), id.incarnation.get()) == life);
    match hosted.map(|(_, hosted)| hosted) {
        Some(Hosted::Controller(group)) => hand(&group, request.member).await,
        Some(Hosted::Shards(group)) => hand(&group, request.member).await,
        None => elsewhere(None),
    }
}

async fn hand<M: StateMachine>(group: &Group<M>, member: u64) -> HandOverResponse {
    let leads =
        |leader: Option<flotilla_raft_store::Leader>| elsewhere(leader.map(|(_, peer)| peer.node.get()));
    if !group.is_leader() {
        let done = group.leader().is_some_and(|(leader, _)| leader.get() == member);
        return HandOverResponse { done, ..leads(group.leader()) };
    }
    let refused = |refusal: String| HandOverResponse { refusal, ..HandOverResponse::default() };
    let member = MemberId(member);
    let done = if member.get() == 0 { group.hand_over().await } else { group.transfer_leader(member).await };
    let is_other = |(leader, _): (MemberId, _)| member.get() != 0 && leader != member;
    match done {
        // On a busy machine somebody else may have been elected meanwhile: that one is asked next.
        Ok(true) if group.leader().is_some_and(is_other) => leads(group.leader()),
        Ok(true) => HandOverResponse { done: true, ..HandOverResponse::default() },
        Ok(false) => {
            HandOverResponse { tried: true, ..refused("it did not take over in time; retry".to_owned()) }
        }
        Err(MemberError::NotLeader { leader }) => leads(leader),
        Err(error) => refused(error.to_string()),
    }
}

fn elsewhere(leader: Option<u64>) -> HandOverResponse {
    HandOverResponse { elsewhere: true, leader_node: leader.unwrap_or(0), ..HandOverResponse::default() }
}
