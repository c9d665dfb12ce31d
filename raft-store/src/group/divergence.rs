//! Stops a replica whose committed log conflicts with a leader's.
//!
//! Raft rules this out as long as no voter forgets anything. A voter that starts from an old copy of its disk
//! can, however, help to elect a leader that lacks committed entries. openraft assumes that committed entries
//! match, so a replica that has them would follow that leader with different data for ever.
//!
//! Terms never decrease along a log. Comparing the log ids in each message with the last committed one
//! therefore finds the conflict without reading the log. A leader with a shorter log shows itself by the
//! first entry of its term.
//!
//! The replica may hold the only copy of acknowledged writes. It records the conflict in the file
//! [`MARKER_FILE`] and does not open while that exists, because a later snapshot would overwrite its data.

use std::cmp::Ordering;

use crate::blocking::blocking;
use crate::error::StoreError;
use crate::files::write_durably;
use crate::ids::ReplicaId;
use crate::log::replica_log::LogBounds;
use crate::raft_types::{LogId, Vote};
use crate::state::view::{FailureKind, StorageFailure};
use crate::store::Store;
use crate::transport::handler::GroupHandler;

/// The file in a diverged replica's directory that describes the conflict.
const MARKER_FILE: &str = "DIVERGED";

/// Fails with [`StoreError::Diverged`] if the replica has recorded a conflict.
pub(super) fn check_marker(store: &Store, id: ReplicaId) -> Result<(), StoreError> {
    let files = store.disk.files();
    let path = store.replica_path(id).join(MARKER_FILE);
    if !files.is_file(&path) {
        return Ok(());
    }
    Err(StoreError::Diverged(match files.read(&path) {
        Ok(conflict) => String::from_utf8_lossy(&conflict).into_owned(),
        Err(error) => format!("cannot read the details in {}: {error}", path.display()),
    }))
}

/// Returns whether one log can hold both entries.
fn are_compatible(a: LogId, b: LogId) -> bool {
    let terms = a.leader_id.term.cmp(&b.leader_id.term);
    terms == Ordering::Equal || terms == a.index.cmp(&b.index)
}

/// Describes the conflict between the log `own` and that of `leader`, which has committed `leader_commit` and
/// also holds `entries`.
fn find_conflict(
    own: &LogBounds,
    leader: Vote,
    leader_commit: Option<LogId>,
    entries: impl Iterator<Item = LogId>,
) -> Option<String> {
    let term = leader.leader_id.term;
    let member = leader.leader_id.voted_for;
    let followed = own.vote?.leader_id;
    // Two leaders of one term give the same ids to different entries.
    if followed.term == term && followed.voted_for != member && own.last?.leader_id.term == term {
        let first = followed.voted_for;
        return Some(format!(
            "it has entries of term {term} from member {first}, but member {member} also leads that term"
        ));
    }
    let committed = own.committed?;
    // The uncommitted entries of a deposed leader may differ.
    let is_current = term >= followed.term;
    let mut ids = entries.filter(|_| is_current).chain(leader_commit);
    let other = ids.find(|id| !are_compatible(*id, committed))?;
    Some(format!(
        "it has committed entry {} of term {}, but the leader, member {member}, has entry {} of term {}",
        committed.index, committed.leader_id.term, other.index, other.leader_id.term
    ))
}

/// A conflict, and the replica's vote when it was found.
pub(crate) struct Conflict {
    description: String,
    own_vote: Vote,
}

impl GroupHandler {
    /// Compares the log ids in a message from `leader` with this replica's log. If they conflict, the caller
    /// must drop the message and call [`Self::on_conflict`].
    pub fn find_conflict(
        &self,
        leader: Vote,
        leader_commit: Option<LogId>,
        entries: impl Iterator<Item = LogId>,
    ) -> Option<Conflict> {
        let mut own = self.peers.log.bounds();
        own.committed = own.committed.max(own.purged).max(self.applied_at_open);
        let description = find_conflict(&own, leader, leader_commit, entries)?;
        Some(Conflict { description, own_vote: own.vote? })
    }

    /// Stops the replica, unless it is part of a quorum without `leader`. In that case `leader` is the one
    /// that stops, as soon as it hears from that quorum's leader.
    pub async fn on_conflict(&self, leader: Vote, conflict: Conflict) {
        let Conflict { description, own_vote } = conflict;
        if own_vote != leader && self.peers.quorum.missing_for().is_none() {
            return;
        }
        // The log's copy of the vote may be behind openraft's. If so, the leader's next message decides.
        let term = self.raft.with_raft_state(|state| state.vote_ref().leader_id.term).await;
        if term.ok() != Some(own_vote.leader_id.term) {
            return;
        }
        let dir = self.replica.dir();
        let path = dir.path().join(MARKER_FILE);
        let files = dir.disk().files();
        if !files.is_file(&path)
            && let Err(error) = blocking(|| write_durably(files, &path, description.as_bytes()))
        {
            tracing::error!(path = %path.display(), %error, "cannot record that the replica has diverged");
        }
        let reason = StoreError::Diverged(description).to_string();
        self.replica.stop(StorageFailure { reason, kind: FailureKind::Diverged });
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::raft_v1 as pb;

    use super::*;
    use crate::convert::{log_id_from_pb, vote_from_pb};

    fn id(term: u64, index: u64) -> LogId {
        log_id_from_pb(&pb::LogId { term, index })
    }

    fn leader(term: u64, member: u64) -> Vote {
        vote_from_pb(&pb::Vote { term, member, committed: true })
    }

    #[test]
    fn only_what_raft_rules_out_is_a_conflict() {
        let vote = Some(leader(3, 1));
        let own = LogBounds { vote, committed: Some(id(3, 10)), purged: None, last: Some(id(3, 12)) };
        for (case, sender, commit, entry, is_conflict) in [
            ("the own leader", leader(3, 1), Some(id(2, 5)), Some(id(3, 10)), false),
            ("an uncommitted entry is replaced", leader(4, 2), None, Some(id(4, 11)), false),
            ("a deposed leader's uncommitted entry", leader(2, 2), Some(id(2, 5)), Some(id(2, 11)), false),
            ("a committed entry is replaced", leader(4, 2), None, Some(id(4, 10)), true),
            ("a shorter log", leader(4, 2), Some(id(4, 8)), None, true),
            ("a longer log of an earlier term", leader(4, 2), None, Some(id(2, 11)), true),
            ("a commit in an earlier term", leader(2, 2), Some(id(2, 10)), None, true),
            ("a second leader of the term", leader(3, 2), None, None, true),
        ] {
            let conflict = find_conflict(&own, sender, commit, entry.into_iter());
            assert_eq!(conflict.is_some(), is_conflict, "{case}: {conflict:?}");
        }
        let voted_for_loser = LogBounds { vote: Some(Vote { committed: false, ..leader(4, 3) }), ..own };
        assert_eq!(find_conflict(&voted_for_loser, leader(4, 2), None, [id(4, 13)].into_iter()), None);
    }
}
