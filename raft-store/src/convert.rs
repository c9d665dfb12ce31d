//! Conversions between openraft's types and the protobuf messages used on disk and on the wire.
//!
//! openraft's own serde format is not stable across versions, so it is never stored or sent.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::{ClusterId, MemberId};
use openraft::raft::{AppendError, AppendResult};

use crate::ids::{Peer, ReplicaId};
use crate::raft_types::{
    C, Commands, Entry, LogId, Membership, Payload, SnapshotMeta, StoredMembership, Vote,
};

type LeaderId = openraft::alias::LeaderIdOf<C>;
type CommittedLeaderId = openraft::alias::CommittedLeaderIdOf<C>;

/// A message that lacks a required field or is inconsistent.
#[derive(Debug, thiserror::Error)]
#[error("malformed Raft message: {0}")]
pub(crate) struct MalformedError(pub String);

pub(crate) fn required<T>(field: Option<T>, name: &str) -> Result<T, MalformedError> {
    field.ok_or_else(|| MalformedError(format!("{name} is missing")))
}

/// The sender and recipient of a Raft message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Route {
    pub cluster: ClusterId,
    pub to: ReplicaId,
    pub from: MemberId,
}

impl From<Route> for pb::Route {
    fn from(route: Route) -> Self {
        Self {
            cluster_high: (route.cluster.0 >> 64) as u64,
            cluster_low: route.cluster.0 as u64,
            gid: route.to.gid.get(),
            incarnation: route.to.incarnation.get(),
            from_member: route.from.get(),
            to_member: route.to.member.get(),
            protocol: flotilla_proto::identity::PROTOCOL,
        }
    }
}

impl From<pb::Route> for Route {
    fn from(route: pb::Route) -> Self {
        Self {
            cluster: ClusterId(u128::from(route.cluster_high) << 64 | u128::from(route.cluster_low)),
            to: ReplicaId {
                gid: route.gid.into(),
                incarnation: route.incarnation.into(),
                member: route.to_member.into(),
            },
            from: route.from_member.into(),
        }
    }
}

pub(crate) fn log_id_to_pb(id: &LogId) -> pb::LogId {
    pb::LogId { term: id.leader_id.term, index: id.index }
}

pub(crate) fn log_id_from_pb(id: &pb::LogId) -> LogId {
    LogId::new(CommittedLeaderId::new(id.term), id.index)
}

pub(crate) fn vote_to_pb(vote: &Vote) -> pb::Vote {
    pb::Vote { term: vote.leader_id.term, member: vote.leader_id.voted_for.get(), committed: vote.committed }
}

pub(crate) fn vote_from_pb(vote: &pb::Vote) -> Vote {
    let leader_id = LeaderId { term: vote.term, voted_for: MemberId(vote.member) };
    Vote { leader_id, committed: vote.committed }
}

fn membership_to_pb(membership: &Membership) -> pb::Membership {
    let ids = |set: &BTreeSet<MemberId>| pb::MemberSet { members: set.iter().map(|id| id.get()).collect() };
    let member = |(id, peer): (&MemberId, &Peer)| pb::Member {
        member: id.get(),
        peer: Some(pb::Peer { node: peer.node.get(), address: peer.address.clone() }),
    };
    pb::Membership {
        configs: membership.get_joint_config().iter().map(ids).collect(),
        members: membership.nodes().map(member).collect(),
    }
}

fn membership_from_pb(membership: pb::Membership) -> Result<Membership, MalformedError> {
    if membership.configs.is_empty() && membership.members.is_empty() {
        return Ok(Membership::default());
    }
    let ids = |set: pb::MemberSet| set.members.into_iter().map(MemberId).collect::<BTreeSet<_>>();
    let mut nodes = BTreeMap::new();
    for member in membership.members {
        let peer = required(member.peer, "a member's peer")?;
        nodes.insert(MemberId(member.member), Peer { node: peer.node.into(), address: peer.address });
    }
    Membership::new(membership.configs.into_iter().map(ids).collect(), nodes)
        .map_err(|error| MalformedError(error.to_string()))
}

pub(crate) fn stored_membership_to_pb(stored: &StoredMembership) -> pb::StoredMembership {
    pb::StoredMembership {
        log_id: stored.log_id().as_ref().map(log_id_to_pb),
        membership: Some(membership_to_pb(stored.membership())),
    }
}

pub(crate) fn stored_membership_from_pb(
    stored: pb::StoredMembership,
) -> Result<StoredMembership, MalformedError> {
    let members = membership_from_pb(required(stored.membership, "a stored membership's members")?)?;
    Ok(StoredMembership::new(stored.log_id.as_ref().map(log_id_from_pb), members))
}

pub(crate) fn entry_to_pb(entry: &Entry) -> pb::Entry {
    let (payload, sst) = match &entry.payload {
        Payload::Blank => (pb::entry::Payload::Blank(pb::Blank {}), Bytes::new()),
        Payload::Normal(Commands { batch, sst }) => {
            (pb::entry::Payload::Commands(batch.clone()), sst.clone())
        }
        Payload::Membership(members) => {
            (pb::entry::Payload::Membership(membership_to_pb(members)), Bytes::new())
        }
    };
    pb::Entry {
        log_id: Some(log_id_to_pb(&entry.log_id)),
        payload: Some(payload),
        sst,
        ..pb::Entry::default()
    }
}

pub(crate) fn entry_from_pb(entry: pb::Entry) -> Result<Entry, MalformedError> {
    let log_id = log_id_from_pb(&required(entry.log_id, "an entry's log id")?);
    let payload = match required(entry.payload, "an entry's payload")? {
        pb::entry::Payload::Blank(_) => Payload::Blank,
        pb::entry::Payload::Commands(batch) => Payload::Normal(Commands { batch, sst: entry.sst }),
        pb::entry::Payload::Membership(members) => Payload::Membership(membership_from_pb(members)?),
    };
    Ok(Entry { log_id, payload })
}

/// Converts an AppendEntries request. Rejects it unless its entries follow `prev_log_id` with consecutive
/// indexes and non-decreasing terms.
pub(crate) fn append_request_from_pb(
    request: pb::AppendRequest,
) -> Result<openraft::raft::AppendEntriesRequest<C>, MalformedError> {
    let entries = request.entries.into_iter().map(entry_from_pb).collect::<Result<Vec<Entry>, _>>()?;
    // `None` if `prev_log_id` has index `u64::MAX`, which no entry can follow.
    let first = request.prev_log_id.as_ref().map_or(Some(0), |previous| previous.index.checked_add(1));
    let expected_index = |nth: u64| first.and_then(|first| first.checked_add(nth));
    if let Some((_, entry)) =
        (0..).zip(&entries).find(|(nth, entry)| expected_index(*nth) != Some(entry.log_id.index))
    {
        return Err(MalformedError(format!(
            "entry index {} is not consecutive with the previous one",
            entry.log_id.index
        )));
    }
    let previous_term = request.prev_log_id.iter().map(|previous| previous.term);
    if !previous_term.chain(entries.iter().map(|entry| entry.log_id.leader_id.term)).is_sorted() {
        return Err(MalformedError("the terms of the entries decrease".to_owned()));
    }
    Ok(openraft::raft::AppendEntriesRequest {
        vote: vote_from_pb(&required(request.vote, "the leader's vote")?),
        prev_log_id: request.prev_log_id.as_ref().map(log_id_from_pb),
        entries,
        leader_commit: request.leader_commit.as_ref().map(log_id_from_pb),
    })
}

pub(crate) fn append_request_to_pb(
    request: &openraft::raft::AppendEntriesRequest<C>,
    route: Option<Route>,
) -> pb::AppendRequest {
    pb::AppendRequest {
        route: route.map(pb::Route::from),
        vote: Some(vote_to_pb(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(log_id_to_pb),
        entries: request.entries.iter().map(entry_to_pb).collect(),
        leader_commit: request.leader_commit.as_ref().map(log_id_to_pb),
        no_quorum: false,
    }
}

pub(crate) fn append_reply_to_pb(result: &AppendResult<C>, clock_ms: u64) -> pb::AppendReply {
    let result = match result {
        Ok(matched) => {
            pb::append_reply::Result::Matched(pb::Matched { log_id: matched.as_ref().map(log_id_to_pb) })
        }
        Err(AppendError::Conflict { log_id, hint: _ }) => {
            pb::append_reply::Result::Conflict(log_id_to_pb(log_id))
        }
        Err(AppendError::HigherVote(higher)) => pb::append_reply::Result::HigherVote(vote_to_pb(higher)),
    };
    pb::AppendReply { result: Some(result), clock_ms, ..pb::AppendReply::default() }
}

pub(crate) fn append_reply_from_pb(reply: pb::AppendReply) -> Result<AppendResult<C>, MalformedError> {
    Ok(match required(reply.result, "an append's result")? {
        pb::append_reply::Result::Matched(matched) => Ok(matched.log_id.as_ref().map(log_id_from_pb)),
        pb::append_reply::Result::Conflict(id) => {
            Err(AppendError::Conflict { log_id: log_id_from_pb(&id), hint: None })
        }
        pb::append_reply::Result::HigherVote(higher) => Err(AppendError::HigherVote(vote_from_pb(&higher))),
    })
}

pub(crate) fn snapshot_meta_to_pb(meta: &SnapshotMeta) -> pb::SnapshotMeta {
    pb::SnapshotMeta {
        last_log_id: meta.last_log_id.as_ref().map(log_id_to_pb),
        membership: Some(stored_membership_to_pb(&meta.last_membership)),
    }
}

pub(crate) fn snapshot_meta_from_pb(meta: pb::SnapshotMeta) -> Result<SnapshotMeta, MalformedError> {
    Ok(SnapshotMeta {
        last_log_id: meta.last_log_id.as_ref().map(log_id_from_pb),
        last_membership: stored_membership_from_pb(required(meta.membership, "a snapshot's membership")?)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_with_decreasing_terms_is_malformed() {
        let accepts = |[previous, first, second]: [u64; 3]| {
            let entry = |term, index| pb::Entry {
                log_id: Some(pb::LogId { term, index }),
                payload: Some(pb::entry::Payload::Blank(pb::Blank {})),
                ..pb::Entry::default()
            };
            let request = pb::AppendRequest {
                vote: Some(pb::Vote::default()),
                prev_log_id: Some(pb::LogId { term: previous, index: 4 }),
                entries: vec![entry(first, 5), entry(second, 6)],
                ..pb::AppendRequest::default()
            };
            append_request_from_pb(request).is_ok()
        };
        assert_eq!([[1, 1, 2], [2, 1, 2], [1, 2, 1]].map(accepts), [true, false, false]);
    }

    #[test]
    fn snapshot_without_membership_is_malformed() {
        let complete = snapshot_meta_to_pb(&SnapshotMeta::default());
        assert!(snapshot_meta_from_pb(complete.clone()).is_ok());
        for membership in [None, Some(pb::StoredMembership::default())] {
            assert!(snapshot_meta_from_pb(pb::SnapshotMeta { membership, ..complete.clone() }).is_err());
        }
    }

    #[test]
    fn append_with_non_consecutive_indexes_is_malformed() {
        let request = |previous: Option<u64>, indexes: &[u64]| {
            let id = |index: u64| pb::LogId { term: 1, index };
            let blank = Some(pb::entry::Payload::Blank(pb::Blank {}));
            let entry = |index: &u64| pb::Entry {
                log_id: Some(id(*index)),
                payload: blank.clone(),
                ..pb::Entry::default()
            };
            append_request_from_pb(pb::AppendRequest {
                vote: Some(pb::Vote::default()),
                prev_log_id: previous.map(id),
                entries: indexes.iter().map(entry).collect(),
                ..pb::AppendRequest::default()
            })
        };
        for (previous, indexes) in [(None, &[0, 1][..]), (Some(4), &[5, 6, 7]), (Some(4), &[])] {
            assert_eq!(request(previous, indexes).expect("no gap").entries.len(), indexes.len());
        }
        let last = u64::MAX;
        for (previous, indexes) in [
            (None, &[1][..]),
            (Some(4), &[6]),
            (Some(4), &[5, 7]),
            (Some(4), &[5, 5]),
            (Some(last), &[last]),
            (Some(last - 1), &[last, last]),
        ] {
            assert!(request(previous, indexes).is_err(), "{previous:?} {indexes:?}");
        }
    }
}
