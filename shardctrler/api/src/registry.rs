//! Who is where: groups with their replicas, nodes with their addresses.

/// One replica of a group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct Replica {
    /// The node that hosts it.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// Its Raft member id: issued once, never reused.
    #[prost(uint64, tag = "2")]
    pub member: u64,
    /// The disk it lives on. A node with another disk does not start it.
    #[prost(fixed64, tag = "3")]
    pub disk: u64,
}

/// Where a group stands.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum GroupState {
    /// It may own shards.
    Live = 0,
    /// It left: it gives its shards away and then has nothing more to do.
    Leaving = 1,
    /// It owes nothing and is owed nothing: nodes remove its replicas.
    TornDown = 2,
}

/// One group.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct GroupRecord {
    /// Its gid; 0 is the controller.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// Its life: the number of the configuration whose Join created it (0 for the controller).
    #[prost(uint64, tag = "2")]
    pub incarnation: u64,
    /// Its replicas as they should be.
    #[prost(message, repeated, tag = "3")]
    pub replicas: Vec<Replica>,
    /// Where it stands.
    #[prost(enumeration = "GroupState", tag = "4")]
    pub state: i32,
    /// It has been initialised: from now on an empty disk never initialises it.
    #[prost(bool, tag = "5")]
    pub initialised: bool,
    /// Everything up to this configuration is settled there.
    #[prost(uint64, tag = "6")]
    pub settled: u64,
    /// The configuration whose Leave made it go; 0 while it is live.
    #[prost(uint64, tag = "7")]
    pub leave_config: u64,
    /// The directory's revision that tore it down; 0 before.
    #[prost(uint64, tag = "8")]
    pub teardown_revision: u64,
    /// The members that make the group: each of them initialises itself with exactly these, and nobody else does. While the
    /// group is not initialised and most of them are lost, there are new ones. None for the controller.
    #[prost(message, repeated, tag = "9")]
    pub initial_members: Vec<Replica>,
    /// A change of its replicas that is under way; `replicas` says what they will be. A member of the group that neither
    /// names is out of Raft's members for good.
    #[prost(message, optional, tag = "20")]
    pub change: Option<ReplicaChange>,
}

/// Why a group's replicas change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum ChangeCause {
    /// Somebody asked for it.
    Requested = 0,
    /// The node is drained.
    Drain = 1,
    /// The node has not been seen for too long.
    Lost = 2,
    /// Two replicas were in one zone, and there is a node in another.
    Zone = 3,
    /// A change was taken back.
    Rollback = 4,
    /// The node came with another disk.
    Wiped = 5,
    /// The node hosts more replicas than another one.
    Balance = 6,
}

/// A change of a group's replicas, from its decision until its leader has reported that Raft's members are the replicas.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct ReplicaChange {
    /// The directory's revision that decided it: what a leader saw before says nothing of it.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// Why.
    #[prost(enumeration = "ChangeCause", tag = "2")]
    pub cause: i32,
    /// The node that gets a replica; 0: none.
    #[prost(uint64, tag = "3")]
    pub adding_node: u64,
    /// The replicas that go. They stay on their nodes until the members have changed.
    #[prost(message, repeated, tag = "4")]
    pub removing: Vec<Replica>,
    /// The first member id that could be issued for it: members below it are from before.
    #[prost(uint64, tag = "5")]
    pub first_new_member: u64,
}

impl GroupRecord {
    /// Whether the group has a replica on a node, or will have one.
    pub fn has_replica_on(&self, node: u64) -> bool {
        self.replicas.iter().any(|replica| replica.node == node)
    }

    /// The replicas that go.
    pub fn removing_replicas(&self) -> &[Replica] {
        self.change.as_ref().map_or(&[], |change| &change.removing)
    }

    /// Whether a member belongs to a set that was given up before it had made the group.
    pub fn is_superseded_member(&self, member: u64) -> bool {
        self.initial_members.iter().map(|replica| replica.member).min().is_some_and(|first| member < first)
    }
}

/// One node.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct NodeRecord {
    /// Its id, from 1.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// Where its gRPC port is reached, `host:port`.
    #[prost(string, tag = "2")]
    pub address: String,
    /// Its failure domain; may be empty.
    #[prost(string, tag = "3")]
    pub zone: String,
    /// Its present disk.
    #[prost(fixed64, tag = "4")]
    pub disk: u64,
    /// It gets no replicas and leads nothing, and what it has goes elsewhere.
    #[prost(bool, tag = "20")]
    pub drained: bool,
}

/// The whole directory.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, serde::Serialize)]
pub struct Registry {
    /// Grows by one with each change.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// The cluster, 32 hex digits.
    #[prost(string, tag = "2")]
    pub cluster: String,
    /// How many shards there are.
    #[prost(uint32, tag = "3")]
    pub shards: u32,
    /// Every group by gid, the controller (0) first; groups that left stay until torn down, and after that as a
    /// record (bounded) so that nodes that were away still remove their replicas.
    #[prost(message, repeated, tag = "4")]
    pub groups: Vec<GroupRecord>,
    /// Every node, in the order of their ids.
    #[prost(message, repeated, tag = "5")]
    pub nodes: Vec<NodeRecord>,
    /// The cluster's settings; none: never changed.
    #[prost(message, optional, tag = "10")]
    pub settings: Option<super::ClusterSettings>,
    /// The next member id. A member below it that no record names is gone for good. 0 before the cluster's birth.
    #[prost(uint64, tag = "20")]
    pub next_member: u64,
}

impl Registry {
    /// The newest life of a group.
    pub fn group(&self, gid: u64) -> Option<&GroupRecord> {
        self.groups.iter().filter(|group| group.gid == gid).max_by_key(|group| group.incarnation)
    }

    /// The life of a group that could own shards at configuration `config`.
    pub fn group_at(&self, gid: u64, config: u64) -> Option<&GroupRecord> {
        let incarnations = self.groups.iter().filter(|group| group.gid == gid && group.incarnation <= config);
        incarnations.max_by_key(|group| group.incarnation)
    }

    /// The nodes that may take one more replica of a group.
    pub fn candidate_nodes(&self, group: &GroupRecord) -> impl Iterator<Item = &NodeRecord> {
        self.nodes.iter().filter(move |record| !record.drained && !group.has_replica_on(record.node))
    }

    /// Whether the life of a group that owned shards at configuration `config` is torn down: whatever it was still to
    /// be asked has been done, only the answer was lost. A life that this directory does not know may be newer than the
    /// directory, so it has not departed: neither one of an unknown gid, nor one that joined after the last known one had
    /// left. (A record is forgotten only when nobody can have a question left.)
    pub fn has_departed(&self, gid: u64, config: u64) -> bool {
        let newest = self.group(gid).map_or(0, |group| group.incarnation);
        match self.group_at(gid, config) {
            Some(group) => {
                let is_known_incarnation = config < group.leave_config || group.incarnation < newest;
                is_known_incarnation && group.state() == GroupState::TornDown
            }
            // Only a gid whose earlier life was torn down can join again.
            None => newest > 0,
        }
    }

    /// Whether no life of a group that this directory knows, and that began before configuration `config`, is there any more.
    pub fn is_torn_down(&self, gid: u64, config: u64) -> bool {
        let record = self.group_at(gid, config).or_else(|| self.group(gid));
        record.is_some_and(|group| group.incarnation > config || group.state() == GroupState::TornDown)
    }

    /// A node.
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
        assert!(!registry.has_departed(7, 4), "it still has to answer");
        assert!(!registry.has_departed(8, 4), "an unknown gid may be newer than the directory");
        registry.groups[0].set_state(TornDown);
        assert!(registry.has_departed(7, 5) && registry.is_torn_down(7, 5));
        assert!(
            !registry.has_departed(7, 6),
            "who owned shards after it had left is a life that is not known here yet"
        );
        assert!(registry.is_torn_down(7, 6) && !registry.is_torn_down(8, 6));
        registry.groups.push(group_record(9, Live));
        assert!(registry.has_departed(7, 8) && !registry.has_departed(7, 9));
        assert_eq!(registry.group(7).map(|group| group.incarnation), Some(9));
        assert_eq!(registry.group_at(7, 8).map(|group| group.incarnation), Some(3));
        registry.groups.remove(0);
        assert!(registry.has_departed(7, 8), "a newer life says that the older one is gone");
    }
}
