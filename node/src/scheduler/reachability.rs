//! Calls new nodes back at their advertised address.
//!
//! A node that sends heartbeats may still be unreachable, because of a wrong `--advertise` or a firewall. It
//! would stay the emptiest node and be chosen for every new replica, and none of those changes would finish.
//! Nodes that already host a replica have been reached, and are not called.

use std::collections::BTreeSet;

use flotilla_proto::ctrl_v1::{Directory, GroupRecord, GroupState, NodeRecord};
use futures::future::join_all;

use super::liveness::Liveness;
use crate::controller::client::ControllerClient;

/// Calls the new nodes among those that are heard, and notes who does not answer. Gives what people are to be told.
pub async fn check(liveness: &Liveness, controller: &ControllerClient, directory: &Directory) -> Vec<String> {
    let there = directory.groups.iter().filter(|group| group.state() != GroupState::TornDown);
    let hosts: BTreeSet<u64> = there.flat_map(settled_nodes).collect();
    let is_new = |record: &&NodeRecord| {
        !record.drained && !hosts.contains(&record.node) && liveness.is_heard(record.node)
    };
    let new: Vec<&NodeRecord> = directory.nodes.iter().filter(is_new).collect();
    let answers = join_all(new.iter().map(|record| controller.call(&record.address))).await;
    let unreached: Vec<&NodeRecord> = new
        .into_iter()
        .zip(answers)
        .filter_map(|(record, answer)| answer.is_err().then_some(record))
        .collect();
    liveness.set_unreached(unreached.iter().map(|record| record.node));
    let words = |NodeRecord { node, address, .. }: &NodeRecord| {
        format!(
            "node {node} is heard, but does not answer at {address}, and gets no replicas: see to its --advertise and to firewalls"
        )
    };
    unreached.into_iter().map(words).collect()
}

/// The nodes of a group's members from before its change, if it has one.
fn settled_nodes(group: &GroupRecord) -> impl Iterator<Item = u64> {
    let first_new = group.change.as_ref().map_or(u64::MAX, |change| change.first_new);
    let old = group.replicas.iter().chain(group.going()).filter(move |replica| replica.member < first_new);
    old.map(|replica| replica.node)
}
