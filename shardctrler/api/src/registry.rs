//! The registry: the cluster's nodes with their addresses, and its groups with their replicas.

/// One replica of a group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct Replica {
    /// The node that hosts the replica.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// The replica's Raft member id. The controller never reuses one.
    #[prost(uint64, tag = "2")]
    pub member: u64,
    /// The id of the disk that holds the replica. A node with a different disk id does not start it.
    #[prost(fixed64, tag = "3")]
    pub disk: u64,
}

/// The lifecycle state of a group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum GroupState {
    /// The group may own shards.
    Live = 0,
    /// The group has left and is still moving its shards to other groups.
    Leaving = 1,
    /// The group has left and finished all of its moves. Nodes delete its replicas.
    TornDown = 2,
}

/// The registry's record of one incarnation of a group.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct GroupRecord {
    /// The group id. 0 is the controller.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// The number of the config that the group's Join created, or 0 for the controller. It distinguishes
    /// groups that reuse a gid.
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// The desired replicas. During a replica change, the Raft membership may not match them yet.
    #[prost(message, repeated, tag = "3")]
    pub replicas: Vec<Replica>,
    /// The group's lifecycle state.
    #[prost(enumeration = "GroupState", tag = "4")]
    pub state: i32,
    /// Whether the group has elected a leader. From then on, a replica with an empty disk must not bootstrap
    /// the group.
    #[prost(bool, tag = "5")]
    pub initialised: bool,
    /// The latest config that the group has reported as settled (all its shard moves up to that config have
    /// finished).
    #[prost(uint64, tag = "6")]
    pub settled: u64,
    /// The number of the config that the group's Leave created, or 0 while the group is `Live`.
    #[prost(uint64, tag = "7")]
    pub leave_config: u64,
    /// The registry revision at which the group was torn down, or 0 before that.
    #[prost(uint64, tag = "8")]
    pub teardown_revision: u64,
    /// The replicas that bootstrap the Raft group, each with exactly this membership. If a quorum of them
    /// lose their disks before the group is initialised, all are replaced by new members. Empty for the
    /// controller.
    #[prost(message, repeated, tag = "9")]
    pub initial_members: Vec<Replica>,
    /// The replica change in progress, if any. A member that appears neither here nor in `replicas` has
    /// permanently left the Raft membership.
    #[prost(message, optional, tag = "20")]
    pub change: Option<ReplicaChange>,
}

/// The reason for a replica change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum ChangeCause {
    /// An operator requested the replica change.
    Requested = 0,
    /// The replica's node is drained.
    Drain = 1,
    /// The replica's node has been down, or the replica stopped, for longer than `node_lost_after_ms`.
    Lost = 2,
    /// Two replicas share a zone, and a node in another zone is available.
    Zone = 3,
    /// An earlier change is being rolled back.
    Rollback = 4,
    /// The replica's node registered with a new disk id.
    Wiped = 5,
    /// The replica's node hosts more replicas than another node.
    Balance = 6,
}

/// A replica change in progress. It lasts until the group's leader reports that the Raft membership matches
/// the desired replicas.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct ReplicaChange {
    /// The registry revision that recorded the replica change. A report based on an earlier revision cannot
    /// complete it.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// The reason for the replica change.
    #[prost(enumeration = "ChangeCause", tag = "2")]
    pub cause: i32,
    /// The node that gets a new replica, or 0 for none.
    #[prost(uint64, tag = "3")]
    pub adding_node: u64,
    /// The replicas being removed. Their nodes keep them running until the replica change is complete.
    #[prost(message, repeated, tag = "4")]
    pub removing: Vec<Replica>,
    /// The next member id when the replica change began. Members with lower ids predate the replica change.
    #[prost(uint64, tag = "5")]
    pub first_new_member: u64,
}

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

/// The registry's record of a node.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct NodeRecord {
    /// The node id, from 1.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// The address at which clients reach the node, as `host:port`.
    #[prost(string, tag = "2")]
    pub address: String,
    /// The address at which other nodes reach the node, as `host:port`.
    #[prost(string, tag = "5")]
    pub peer_address: String,
    /// The address at which Redis clients reach the node, as `host:port`. Empty if it has no Redis listener.
    #[prost(string, tag = "6")]
    pub redis_address: String,
    /// The node's failure domain. May be empty.
    #[prost(string, tag = "3")]
    pub zone: String,
    /// The disk id with which the node last registered.
    #[prost(fixed64, tag = "4")]
    pub disk: u64,
    /// Whether the node is drained: it gets no new replicas, and its replicas and leaders are moved to other
    /// nodes.
    #[prost(bool, tag = "20")]
    pub drained: bool,
}

impl NodeRecord {
    /// Returns the node's client address and its peer address.
    pub fn addresses(&self) -> [&str; 2] {
        [&self.address, &self.peer_address]
    }
}

/// The cluster's nodes, groups and settings.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct Registry {
    /// The revision, which increases by one with each change.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// The cluster id, as 32 hex digits.
    #[prost(string, tag = "2")]
    pub cluster: String,
    /// The number of shards. It never changes.
    #[prost(uint32, tag = "3")]
    pub shards: u32,
    /// The groups in gid order, starting with the controller. A bounded number of torn-down groups are
    /// retained, so that nodes that were down still delete their replicas. A gid can therefore appear more
    /// than once; the record with the highest incarnation is the current one.
    #[prost(message, repeated, tag = "4")]
    pub groups: Vec<GroupRecord>,
    /// The nodes in id order.
    #[prost(message, repeated, tag = "5")]
    pub nodes: Vec<NodeRecord>,
    /// The cluster settings. Absent if none has ever been set.
    #[prost(message, optional, tag = "10")]
    pub settings: Option<super::ClusterSettings>,
    /// The next member id to issue, or 0 before bootstrap. A lower id that appears in no group record has
    /// been removed permanently.
    #[prost(uint64, tag = "20")]
    pub next_member: u64,
    /// The recoveries from a lost quorum, oldest first.
    #[prost(message, repeated, tag = "40")]
    pub recoveries: Vec<super::Recovery>,
    /// The bootstrap id, which `flotilla init` generated. It distinguishes clusters that share a cluster id.
    #[prost(fixed64, tag = "30")]
    pub bootstrap: u64,
    /// The latest 1024 disks that have left the cluster, oldest first.
    #[prost(message, repeated, tag = "31")]
    pub removed_disks: Vec<RemovedDisk>,
}

/// A disk that has left the cluster. A node that starts on it exits and keeps its data.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct RemovedDisk {
    /// The node that the disk belonged to.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// The disk id.
    #[prost(fixed64, tag = "2")]
    pub disk: u64,
    /// Whether the node has registered another disk, as opposed to having been removed. A replaced disk may
    /// return while a group still lists a replica on it.
    #[prost(bool, tag = "3")]
    pub replaced: bool,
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
