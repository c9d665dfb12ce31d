//! The key layout of the log database.
//!
//! | key | bytes | value | written |
//! |---|---|---|---|
//! | [`LogKey::Format`] | `00` | the format version | once |
//! | [`LogKey::BatchSequence`] | `01` | the last batch's sequence number | by every batch |
//! | [`LogKey::State`] | `02 gid incarnation member` | vote, committed, purged, last | by every operation |
//! | [`LogKey::Tombstone`] | `03 gid incarnation member` | empty | on removal; never deleted |
//! | [`LogKey::Entry`] | `10 gid incarnation member index` | a log entry | once; later truncated or purged |
//! | [`LogKey::Sst`] | `11 gid incarnation member index term` | a sideloaded SST | with its entry |
//!
//! Numbers are encoded as big-endian `u64`, so keys sort in numeric order.

use flotilla_types::engine::prefix_end;

use crate::ids::ReplicaId;

/// A key of the log database.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LogKey {
    /// The version of the on-disk format.
    Format,
    /// The sequence number of the last write batch.
    BatchSequence,
    /// A replica's hard state and the bounds of its log.
    State(ReplicaId),
    /// Marks a replica as destroyed, so that it can never be created on this disk again.
    Tombstone(ReplicaId),
    /// The entry at an index of a replica's log.
    Entry(ReplicaId, u64),
    /// The sideloaded SST of the entry with this index and term. The two identify an entry uniquely, so the
    /// key never refers to different contents.
    Sst(ReplicaId, u64, u64),
}

const FORMAT: u8 = 0x00;
const BATCH_SEQUENCE: u8 = 0x01;
const STATE: u8 = 0x02;
const TOMBSTONE: u8 = 0x03;
const ENTRY: u8 = 0x10;
/// The first byte of SST keys. An engine may store the values of these keys as separate files.
pub(crate) const SST: u8 = 0x11;

impl LogKey {
    pub fn encode(self) -> Vec<u8> {
        match self {
            Self::Format => vec![FORMAT],
            Self::BatchSequence => vec![BATCH_SEQUENCE],
            Self::State(replica) => replica_key(STATE, replica),
            Self::Tombstone(replica) => replica_key(TOMBSTONE, replica),
            Self::Entry(replica, index) => {
                let mut key = replica_key(ENTRY, replica);
                key.extend_from_slice(&index.to_be_bytes());
                key
            }
            Self::Sst(replica, index, term) => {
                let mut key = replica_key(SST, replica);
                key.extend_from_slice(&index.to_be_bytes());
                key.extend_from_slice(&term.to_be_bytes());
                key
            }
        }
    }

    pub fn decode(key: &[u8]) -> Option<Self> {
        let (kind, rest) = key.split_first()?;
        let numbers: Vec<u64> =
            rest.chunks(8).map(|n| n.try_into().map(u64::from_be_bytes)).collect::<Result<_, _>>().ok()?;
        let replica =
            |n: &[u64]| ReplicaId { gid: n[0].into(), incarnation: n[1].into(), member: n[2].into() };
        match (*kind, numbers.as_slice()) {
            (FORMAT, []) => Some(Self::Format),
            (BATCH_SEQUENCE, []) => Some(Self::BatchSequence),
            (STATE, n @ [_, _, _]) => Some(Self::State(replica(n))),
            (TOMBSTONE, n @ [_, _, _]) => Some(Self::Tombstone(replica(n))),
            (ENTRY, n @ [_, _, _, index]) => Some(Self::Entry(replica(n), *index)),
            (SST, n @ [_, _, _, index, term]) => Some(Self::Sst(replica(n), *index, *term)),
            _ => None,
        }
    }

    /// Returns the key range that holds the state records of all replicas.
    pub fn state_range() -> (Vec<u8>, Vec<u8>) {
        (vec![STATE], vec![STATE + 1])
    }

    /// Returns the key ranges that hold a replica's entries and its sideloaded SSTs.
    pub fn entry_ranges(replica: ReplicaId) -> [(Vec<u8>, Vec<u8>); 2] {
        [ENTRY, SST].map(|kind| {
            let start = replica_key(kind, replica);
            let end = prefix_end(&start);
            (start, end)
        })
    }
}

fn replica_key(kind: u8, replica: ReplicaId) -> Vec<u8> {
    let mut key = Vec::with_capacity(41);
    key.push(kind);
    for number in [replica.gid.get(), replica.incarnation.get(), replica.member.get()] {
        key.extend_from_slice(&number.to_be_bytes());
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLICA: ReplicaId = ReplicaId {
        gid: flotilla_types::GroupId(1),
        incarnation: flotilla_types::ConfigNum(2),
        member: flotilla_types::MemberId(u64::MAX),
    };

    #[test]
    fn keys_round_trip_and_sort() {
        let keys = [
            LogKey::Format,
            LogKey::BatchSequence,
            LogKey::State(REPLICA),
            LogKey::Tombstone(REPLICA),
            LogKey::Entry(REPLICA, 0),
            LogKey::Entry(REPLICA, 256),
            LogKey::Sst(REPLICA, 3, u64::MAX),
            LogKey::Sst(REPLICA, 4, 0),
        ];
        for key in keys {
            assert_eq!(LogKey::decode(&key.encode()), Some(key));
            assert_eq!(LogKey::decode(&[&key.encode(), &[0][..]].concat()), None);
        }
        assert!(keys.map(LogKey::encode).is_sorted());
    }

    #[test]
    fn entry_ranges_cover_only_their_replica() {
        let other = ReplicaId { gid: 2.into(), ..REPLICA };
        let ends = [
            (LogKey::Entry(REPLICA, u64::MAX), LogKey::Entry(other, 0)),
            (LogKey::Sst(REPLICA, u64::MAX, u64::MAX), LogKey::Sst(other, 0, 0)),
        ];
        for ((start, end), (inside, outside)) in LogKey::entry_ranges(REPLICA).into_iter().zip(ends) {
            let inside = inside.encode();
            let outside = outside.encode();
            assert!(start <= inside && inside < end && end <= outside);
        }
    }
}
