//! One leader goes elsewhere: the node that leads is found and asked.

use flotilla_env::leader::{Miss, find_leader};
use flotilla_proto::ctrl_v1::{GroupRecord, HandOverRequest};
use flotilla_types::NodeId;

use crate::replicas::Local;

/// Why another replica does not lead, in words.
#[derive(Debug, thiserror::Error)]
pub enum NotDone {
    /// Nothing was begun: nobody leads the group, or who leads it sees an obstacle. In a new group both are over in a moment.
    #[error("{0}")]
    Refused(String),
    /// It was told to lead and did not take over: each try holds up the group's writes.
    #[error("{0}")]
    InVain(String),
}

/// Makes the replica of a group on `node` its leader.
pub async fn carry_out(local: &Local, group: &GroupRecord, node: u64) -> Result<(), NotDone> {
    let replica = group.replicas.iter().find(|replica| replica.node == node);
    let Some(member) = replica.map(|replica| replica.member) else {
        return Err(NotDone::Refused("it has no replica there".to_owned()));
    };
    let request = HandOverRequest { gid: group.gid, incarnation: group.incarnation, member };
    let replicas = group.replicas.iter().map(|replica| replica.node);
    let candidates = local.beats.leader(group).into_iter().chain(replicas).collect();
    let attempt = |asked: u64| async move {
        let known = local.topology.now();
        let address = known.address(NodeId(asked)).ok_or(Miss::new(None))?;
        match local.controller.hand_over(address, request).await {
            Ok(answer) if answer.done || !answer.elsewhere => Ok(answer),
            Ok(answer) => Err(Miss { error: None, hint: Some(answer.leader_node).filter(|node| *node != 0) }),
            Err(status) => Err(Miss::new(Some(format!("node {asked}: {}", status.message())))),
        }
    };
    match find_leader(candidates, attempt).await {
        Ok((_, answer)) if answer.done => {
            local.beats.moved(group.gid, node);
            Ok(())
        }
        Ok((_, answer)) if answer.tried => Err(NotDone::InVain(answer.refusal)),
        Ok((_, answer)) => Err(NotDone::Refused(answer.refusal)),
        Err(errors) => {
            let last = errors.into_iter().flatten().next_back();
            Err(NotDone::Refused(last.unwrap_or_else(|| "nobody leads it".to_owned())))
        }
    }
}
