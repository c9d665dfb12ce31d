//! Which failures a group survives, judged by the number and the zones of its replicas.
//!
//! The controller, `flotilla status` and the metrics share these definitions. They ignore whether nodes are
//! up. A node without a zone is a zone of its own.

use super::{GroupRecord, GroupState, Registry};

/// The fewest replicas with which a group survives the failure of one.
pub const FAULT_TOLERANT_REPLICAS_MIN: usize = 3;

/// Why a group survives fewer failures than one would expect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Weakness<'a> {
    /// It has this many replicas, fewer than the cluster setting `replicas`.
    UnderReplicated(usize),
    /// It has no quorum without this zone, although the cluster has nodes outside the zone.
    DependsOnZone(&'a str),
    /// It cannot lose a replica, by the operator's choice: `replicas` asks for no more, or there is one node.
    FewReplicas,
    /// All nodes of the cluster are in this zone.
    SingleZone(&'a str),
}

impl GroupRecord {
    /// Returns the nodes of the desired replicas.
    pub fn nodes(&self) -> Vec<u64> {
        self.replicas.iter().map(|replica| replica.node).collect()
    }

    /// Returns the nodes on which the group relies now. A new replica counts once its change has finished.
    fn established_nodes(&self) -> Vec<u64> {
        let mut nodes = self.nodes();
        if let Some(change) = self.change.as_ref().filter(|change| change.adding_node != 0) {
            nodes.retain(|node| *node != change.adding_node);
            nodes.extend(change.removing.iter().map(|replica| replica.node));
        }
        nodes
    }
}

impl Registry {
    /// Returns the cluster setting `replicas`. 0 leaves the number of replicas to the operator.
    pub fn replicas_setting(&self) -> usize {
        let setting = self.settings.and_then(|settings| settings.replicas);
        usize::try_from(setting.unwrap_or(0)).unwrap_or(usize::MAX)
    }

    /// Returns the zone of `node`, if it has one.
    pub fn zone(&self, node: u64) -> Option<&str> {
        self.node(node).map(|record| record.zone.as_str()).filter(|zone| !zone.is_empty())
    }

    /// Counts those of `nodes` that are in the zone of `node`. Returns 0 if it has no zone.
    pub fn count_in_zone_of(&self, node: u64, nodes: &[u64]) -> usize {
        let Some(zone) = self.zone(node) else { return 0 };
        nodes.iter().filter(|other| self.zone(**other) == Some(zone)).count()
    }

    /// Returns a zone without which replicas on `nodes` have no quorum, if there is one.
    pub fn critical_zone(&self, nodes: &[u64]) -> Option<&str> {
        let node = nodes.iter().find(|node| 2 * self.count_in_zone_of(**node, nodes) >= nodes.len())?;
        self.zone(*node)
    }

    /// Returns the worst weakness of `group`, unless it has none or is leaving.
    pub fn weakness(&self, group: &GroupRecord) -> Option<Weakness<'_>> {
        if group.state() != GroupState::Live {
            return None;
        }
        let nodes = group.established_nodes();
        if nodes.len() < self.replicas_setting() && self.nodes.len() > 1 {
            return Some(Weakness::UnderReplicated(nodes.len()));
        }
        if nodes.len() < FAULT_TOLERANT_REPLICAS_MIN {
            return Some(Weakness::FewReplicas);
        }
        let zone = self.critical_zone(&nodes)?;
        let is_only_zone = self.nodes.iter().all(|record| record.zone == zone);
        Some(if is_only_zone { Weakness::SingleZone(zone) } else { Weakness::DependsOnZone(zone) })
    }
}
