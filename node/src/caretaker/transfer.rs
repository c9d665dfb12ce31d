//! One leader goes elsewhere: the node that leads is found and asked.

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
    let mut queue: Vec<u64> = local.beats.leader(group).into_iter().collect();
    queue.extend(group.replicas.iter().map(|replica| replica.node));
    let (mut tried, mut last) = (Vec::new(), "nobody leads it".to_owned());
    while !queue.is_empty() {
        let next = queue.remove(0);
        if tried.contains(&next) {
            continue;
        }
        tried.push(next);
        let known = local.topology.now();
        let Some(address) = known.address(NodeId(next)) else { continue };
        match local.controller.hand_over(address, request).await {
            Ok(answer) if answer.done => {
                local.beats.moved(group.gid, node);
                return Ok(());
            }
            Ok(answer) if answer.elsewhere && answer.leader_node != 0 => queue.insert(0, answer.leader_node),
            Ok(answer) if answer.elsewhere => {}
            Ok(answer) if answer.tried => return Err(NotDone::InVain(answer.refusal)),
            Ok(answer) => return Err(NotDone::Refused(answer.refusal)),
            Err(status) => last = format!("node {next}: {}", status.message()),
        }
    }
    Err(NotDone::Refused(last))
}
