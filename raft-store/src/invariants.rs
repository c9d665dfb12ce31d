//! Invariants of the Raft log and of apply, checked before every change that openraft requests.
//!
//! A violation means a bug in openraft or in this crate, or a peer that does not follow the protocol. Going
//! on would corrupt the replica, so [`enforce`] refuses the change and the replica stops. Without debug
//! assertions it does not panic, because no message from a peer may crash the process.

use std::io;

use crate::ids::ReplicaId;
use crate::log::replica_log::next_index;
use crate::raft_types::{LogId, Vote};

/// `Err` describes the violation.
type InvariantResult = Result<(), String>;

/// Turns a violation into an error. It is also a debug assertion, so that CI cannot overlook it.
#[track_caller]
pub(crate) fn enforce(replica: ReplicaId, check: InvariantResult) -> io::Result<()> {
    debug_assert_eq!(check, Ok(()), "replica {replica} violates a Raft invariant");
    check.map_err(|violation| {
        io::Error::other(format!("replica {replica} violates a Raft invariant: {violation}"))
    })
}

fn require(condition: bool, violation: impl FnOnce() -> String) -> InvariantResult {
    if condition { Ok(()) } else { Err(violation()) }
}

/// Checks that `entries` follow `last` without a gap or an overlap, and that their terms do not decrease.
pub(crate) fn entries_follow(
    mut last: Option<LogId>,
    entries: impl IntoIterator<Item = LogId>,
) -> InvariantResult {
    entries.into_iter().try_for_each(|id| {
        let previous = last.replace(id);
        let follows = id.index == next_index(&previous)
            && previous.is_none_or(|at| at.leader_id.term <= id.leader_id.term);
        require(follows, || format!("entry {id} cannot follow {previous:?}"))
    })
}

/// Checks that the term never decreases, and that within a term the vote changes only to the elected leader.
pub(crate) fn vote_advances(old: Option<Vote>, new: Vote) -> InvariantResult {
    // Term 0 has no election: openraft uses it for a new replica's placeholder vote.
    let Some(old) = old.filter(|old| old.leader_id.term > 0) else { return Ok(()) };
    let has_won = new.committed && !old.committed;
    let same_term = new.leader_id.term == old.leader_id.term;
    let same_member = new.leader_id.voted_for == old.leader_id.voted_for;
    let advances = new.leader_id.term > old.leader_id.term || same_term && (same_member || has_won);
    require(advances, || format!("vote {new} cannot replace {old}"))
}

/// Checks that truncating the log from `last` back to `keep` removes no applied entry. Only applied entries
/// are purged, so such a truncation cannot reach into the purged prefix either.
pub(crate) fn truncation_keeps_applied(
    keep: Option<LogId>,
    last: Option<LogId>,
    applied_next: u64,
) -> InvariantResult {
    let keeps_applied = next_index(&keep) >= applied_next.min(next_index(&last));
    require(keeps_applied, || {
        format!("truncating after {keep:?} removes applied entries before {applied_next}")
    })
}

/// Checks that a snapshot on disk covers every entry to be purged.
pub(crate) fn purge_is_covered(upto: LogId, snapshot: Option<LogId>) -> InvariantResult {
    require(upto.index < next_index(&snapshot), || {
        format!("purging up to {upto} passes the snapshot {snapshot:?}")
    })
}

/// Checks that installing a snapshot does not move the applied index back.
pub(crate) fn snapshot_advances(snapshot: Option<LogId>, applied_next: u64) -> InvariantResult {
    let advances = next_index(&snapshot) >= applied_next;
    require(advances, || format!("snapshot {snapshot:?} lacks applied entries before {applied_next}"))
}

#[cfg(test)]
mod tests {
    use flotilla_proto::raft_v1 as pb;

    use super::*;
    use crate::convert::{log_id_from_pb, vote_from_pb};

    fn id(term: u64, index: u64) -> LogId {
        log_id_from_pb(&pb::LogId { term, index })
    }

    #[test]
    fn gaps_overlaps_and_decreasing_terms_are_violations() {
        assert_eq!(entries_follow(None, [id(0, 0), id(1, 1), id(1, 2)]), Ok(()));
        assert!(entries_follow(None, [id(1, 1)]).is_err());
        for entries in
            [[id(2, 6), id(2, 7)], [id(2, 4), id(2, 5)], [id(2, 5), id(2, 7)], [id(3, 5), id(2, 6)]]
        {
            assert!(entries_follow(Some(id(2, 4)), entries).is_err(), "{entries:?}");
        }
    }

    #[test]
    fn second_vote_in_term_is_violation_unless_for_winner() {
        let vote = |term, member, committed| vote_from_pb(&pb::Vote { term, member, committed });
        let after_voting = |new| vote_advances(Some(vote(2, 1, false)), new).is_ok();
        assert_eq!([vote(3, 2, false), vote(2, 1, true), vote(2, 2, true)].map(after_voting), [true; 3]);
        assert_eq!([vote(1, 1, true), vote(2, 2, false)].map(after_voting), [false; 2]);
        assert!(vote_advances(Some(vote(2, 1, true)), vote(2, 2, true)).is_err(), "two leaders in a term");
    }

    #[test]
    fn applied_entries_are_protected_from_truncate_install_and_purge() {
        let truncates = |keep| truncation_keeps_applied(Some(id(1, keep)), Some(id(1, 9)), 5).is_ok();
        assert_eq!([3, 4].map(truncates), [false, true]);
        assert_eq!([3, 4].map(|last| snapshot_advances(Some(id(1, last)), 5).is_ok()), [false, true]);
        assert_eq!([4, 5].map(|upto| purge_is_covered(id(1, upto), Some(id(1, 4))).is_ok()), [true, false]);
        assert!(purge_is_covered(id(0, 0), None).is_err());
    }
}
