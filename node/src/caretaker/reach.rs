//! A node that says that it is alive may still be out of reach: it advertises a wrong address, or a firewall lets nobody in. It would be
//! the emptiest for ever, be chosen for every replica, and none of these changes would end.
//!
//! So the nodes that have nothing yet are called back. Those that host something have been reached.

use std::collections::BTreeSet;

use flotilla_proto::ctrl_v1::{Directory, GroupRecord, GroupState, NodeRecord};
use futures::future::join_all;

use crate::replicas::Local;

/// Calls the new nodes among those that are heard, and notes who does not answer. Gives what people are to be told.
pub async fn check(local: &Local, directory: &Directory) -> Vec<String> {
    let there = directory.groups.iter().filter(|group| group.state() != GroupState::TornDown);
    let hosts: BTreeSet<u64> = there.flat_map(settled_nodes).collect();
    let is_new = |record: &&NodeRecord| {
        !record.drained && !hosts.contains(&record.node) && local.beats.is_heard(record.node)
    };
    let new: Vec<&NodeRecord> = directory.nodes.iter().filter(is_new).collect();
    let answers = join_all(new.iter().map(|record| local.controller.call(&record.address))).await;
    let unreached: Vec<&NodeRecord> = new
        .into_iter()
        .zip(answers)
        .filter_map(|(record, answer)| answer.is_err().then_some(record))
        .collect();
    local.beats.set_unreached(unreached.iter().map(|record| record.node));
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
