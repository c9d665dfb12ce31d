//! The registry: the cluster's nodes with their addresses, and its groups with their replicas.

use super::{GroupRecord, GroupState, NodeRecord, Registry, Replica};

impl GroupRecord {
    /// Returns whether one of the desired replicas is on `node`.
    pub fn has_replica_on(&self, node: u64) -> bool {
        self.replicas.iter().any(|replica| replica.node == node)
    }

    /// Returns the replicas that the replica change in progress removes.
    pub fn removing_replicas(&self) -> &[Replica] {
        self.change.as_ref().map_or(&[], |change| &change.removing)
    }

    /// Returns whether `member` belongs to a set of initial members that was replaced before it initialised
    /// the group.
    pub fn is_superseded_member(&self, member: u64) -> bool {
        self.initial_members.iter().map(|replica| replica.member).min().is_some_and(|first| member < first)
    }
}

impl NodeRecord {
    /// Returns the node's client address and its peer address.
    pub fn addresses(&self) -> [&str; 2] {
        [&self.address, &self.peer_address]
    }
}

impl Registry {
    /// Returns the latest incarnation of group `gid`.
    pub fn group(&self, gid: u64) -> Option<&GroupRecord> {
        self.groups.iter().filter(|group| group.gid == gid).max_by_key(|group| group.incarnation)
    }

    /// Returns the incarnation of group `gid` that could own shards in `config`: the latest that had joined
    /// by then.
    pub fn group_at(&self, gid: u64, config: u64) -> Option<&GroupRecord> {
        let incarnations = self.groups.iter().filter(|group| group.gid == gid && group.incarnation <= config);
        incarnations.max_by_key(|group| group.incarnation)
    }

    /// Returns the gids of which the registry has no record, in ascending order.
    pub fn unused_gids(&self) -> impl Iterator<Item = u64> {
        (1..=u64::MAX).filter(|gid| self.groups.binary_search_by_key(gid, |group| group.gid).is_err())
    }

    /// Returns the gids of the groups that are not torn down and have a replica on `node`, including one that
    /// is being removed.
    pub fn groups_on_node(&self, node: u64) -> Vec<u64> {
        let is_hosted = |group: &&GroupRecord| {
            let is_leaving = group.removing_replicas().iter().any(|replica| replica.node == node);
            group.state() != GroupState::TornDown && (group.has_replica_on(node) || is_leaving)
        };
        self.groups.iter().filter(is_hosted).map(|group| group.gid).collect()
    }

    /// Returns the nodes that could host another replica of `group`.
    pub fn candidate_nodes(&self, group: &GroupRecord) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.iter().filter(move |record| !record.drained && !group.has_replica_on(record.node))
    }

    /// Returns whether the incarnation of group `gid` that owned shards in `config` is known to be torn down.
    ///
    /// A group is torn down only after all of its moves have finished. A target that is still waiting for
    /// such a source to confirm a deletion can therefore conclude that only the response was lost.
    ///
    /// This copy of the registry may be stale, so the result is false for an incarnation that it does not
    /// know. That applies to an unknown gid, and to a `config` in which the last known incarnation had
    /// already left. The controller deletes a record only when no group can still need it.
    pub fn has_departed(&self, gid: u64, config: u64) -> bool {
        let newest = self.group(gid).map_or(0, |group| group.incarnation);
        match self.group_at(gid, config) {
            Some(group) => {
                let is_known_incarnation = config < group.leave_config || group.incarnation < newest;
                is_known_incarnation && group.state() == GroupState::TornDown
            }
            // The record was deleted. If the gid has joined again, its earlier incarnation was torn down.
            None => newest > 0,
        }
    }

    /// Returns whether the registry knows group `gid`, and every known incarnation that had joined by
    /// `config` is torn down. Unlike [`Registry::has_departed`], it ignores that a newer incarnation may
    /// exist.
    pub fn is_torn_down(&self, gid: u64, config: u64) -> bool {
        let record = self.group_at(gid, config).or_else(|| self.group(gid));
        record.is_some_and(|group| group.incarnation > config || group.state() == GroupState::TornDown)
    }

    /// Returns the record of `node`.
    pub fn node(&self, node: u64) -> Option<&NodeRecord> {
        self.nodes.get(self.nodes.binary_search_by_key(&node, |record| record.node).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group_record(incarnation: u64, state: GroupState) -> GroupRecord {
        let leave_config = if state == GroupState::Live { 0 } else { incarnation + 3 };
        GroupRecord { gid: 7, incarnation, state: state.into(), leave_config, ..GroupRecord::default() }
    }

    #[test]
    fn lookup_resolves_incarnation_by_config() {
        use GroupState::{Leaving, Live, TornDown};
        let mut registry = Registry { groups: vec![group_record(3, Leaving)], ..Registry::default() };
        assert!(!registry.has_departed(7, 4), "a leaving group has not departed");
        assert!(!registry.has_departed(8, 4), "an unknown gid may be newer than the registry");
        registry.groups[0].set_state(TornDown);
        assert!(registry.has_departed(7, 5) && registry.is_torn_down(7, 5));
        assert!(
            !registry.has_departed(7, 6),
            "an owner in or after the leave config must be a newer, unknown incarnation"
        );
        assert!(registry.is_torn_down(7, 6) && !registry.is_torn_down(8, 6));
        registry.groups.push(group_record(9, Live));
        assert!(registry.has_departed(7, 8) && !registry.has_departed(7, 9));
        assert_eq!(registry.group(7).map(|group| group.incarnation), Some(9));
        assert_eq!(registry.group_at(7, 8).map(|group| group.incarnation), Some(3));
        registry.groups.remove(0);
        assert!(registry.has_departed(7, 8), "a newer incarnation implies that the older one departed");
    }
}
