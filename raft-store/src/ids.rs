//! Identifiers of replicas and peers.

use std::fmt;
use std::str::FromStr;

use flotilla_types::{GroupId, Incarnation, MemberId, NodeId};

/// Identifies a replica: one member of one incarnation of a group. An id is never reused, even after the
/// replica is destroyed. Displayed as `g1-i2-m3`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReplicaId {
    /// The replica's group.
    pub gid: GroupId,
    /// The group's incarnation: the number of the config that its Join created.
    pub incarnation: Incarnation,
    /// The Raft member id (openraft's node id).
    pub member: MemberId,
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "g{}-i{}-m{}", self.gid, self.incarnation, self.member)
    }
}

/// The error for a string that is not of the form `g<gid>-i<incarnation>-m<member>`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("replica id {0:?} is not of the form g1-i2-m3")]
pub struct ParseReplicaIdError(String);

impl FromStr for ReplicaId {
    type Err = ParseReplicaIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let mut parts = text.split('-');
            let mut number = |letter: char| parts.next()?.strip_prefix(letter)?.parse::<u64>().ok();
            let gid = number('g')?;
            let incarnation = number('i')?;
            let member = number('m')?;
            let id = Self { gid: gid.into(), incarnation: incarnation.into(), member: member.into() };
            (id.to_string() == text).then_some(id)
        };
        parse().ok_or_else(|| ParseReplicaIdError(text.to_owned()))
    }
}

/// A member's location, as recorded in the group's Raft membership.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Peer {
    /// The node that hosts the member.
    pub node: NodeId,
    /// The node's peer address, as `host:port`.
    pub address: String,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {} at {}", self.node, self.address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_id_round_trips_and_rejects_malformed_text() {
        let id = ReplicaId { gid: GroupId(1), incarnation: 22.into(), member: MemberId(333) };
        assert_eq!(id.to_string().parse(), Ok(id));
        for bad in ["", "g1", "g1-i2", "g1-i2-m3-x", "g1-i2-m+3", "g01-i2-m3", "i1-g2-m3"] {
            assert!(bad.parse::<ReplicaId>().is_err(), "{bad}");
        }
    }
}
