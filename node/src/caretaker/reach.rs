//! A node that says that it is alive may still be out of reach: it advertises a wrong address, or a firewall lets nobody in. It would be
//! the emptiest for ever, be chosen for every replica, and none of these changes would end.
//!
//! So the nodes that have nothing yet are called back. Those that host something have been reached.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_proto::ctrl_v1::{Directory, GroupRecord, GroupState, NodeRecord};
use flotilla_shardctrler::placement::Health;
use futures::future::join_all;
use tokio::time::Instant;

use crate::controller::ControllerClient;

/// Since when nodes have not answered.
#[derive(Default)]
pub struct Reach(BTreeMap<u64, Instant>);

impl Reach {
    /// Calls the new nodes among those that are alive by `health`. Gives what people are to be told.
    pub async fn check(
        &mut self,
        caller: &ControllerClient,
        directory: &Directory,
        health: &BTreeMap<u64, Health>,
    ) -> Vec<String> {
        let there = directory.groups.iter().filter(|group| group.state() != GroupState::TornDown);
        let hosts: BTreeSet<u64> = there.flat_map(settled_nodes).collect();
        let is_new = |record: &&NodeRecord| {
            !record.drained
                && !hosts.contains(&record.node)
                && health.get(&record.node) == Some(&Health::Alive)
        };
        let new: Vec<&NodeRecord> = directory.nodes.iter().filter(is_new).collect();
        let answers = join_all(new.iter().map(|record| caller.call(&record.address))).await;
        let before = std::mem::take(&mut self.0);
        let mut obstacles = Vec::new();
        for (NodeRecord { node, address, .. }, answer) in new.into_iter().zip(answers) {
            if answer.is_err() {
                self.0.insert(*node, before.get(node).copied().unwrap_or_else(Instant::now));
                obstacles.push(format!(
                    "node {node} is heard, but does not answer at {address}, and gets no replicas: see to its --advertise and to firewalls"
                ));
            }
        }
        obstacles
    }

    /// Those that did not answer count as silent, and as lost after `lost_after` (0: never).
    pub fn correct(&self, health: &mut BTreeMap<u64, Health>, lost_after: Duration) {
        for (node, since) in &self.0 {
            let is_lost = !lost_after.is_zero() && since.elapsed() >= lost_after;
            health.insert(*node, if is_lost { Health::Lost } else { Health::Away });
        }
    }
}

/// The nodes of a group's members from before its change, if it has one.
fn settled_nodes(group: &GroupRecord) -> impl Iterator<Item = u64> {
    let first_new = group.change.as_ref().map_or(u64::MAX, |change| change.first_new);
    let old = group.replicas.iter().chain(group.going()).filter(move |replica| replica.member < first_new);
    old.map(|replica| replica.node)
}
