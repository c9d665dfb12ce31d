//! Rejects Raft messages that no correct member sends, before Raft stores any part of them.
//!
//! Raft trusts its members. A replica stores the highest term that it sees and every entry that a leader
//! sends, so a single bad message could otherwise stop a group for good, restarts included. These checks do
//! not make Raft Byzantine fault tolerant: a member can still send valid entries that no client asked for.

use flotilla_env::Clock;
use flotilla_proto::raft_v1 as pb;
use flotilla_resources::blocking::blocking_if;
use openraft::raft::AppendEntriesRequest;

use crate::convert::MalformedError;
use crate::raft_types::{C, Commands, Membership, Payload};
use crate::state::erased::ErasedReplica;

/// Terms up to this are accepted whatever the clock says. At ten elections per second, a group needs 13 years
/// to reach it.
const TERM_BASE: u64 = 1 << 32;
/// The highest index at which a snapshot may end. It leaves space for as many entries again.
const INDEX_MAX: u64 = u64::MAX / 4;
/// The commands of a larger entry are decoded off the async worker thread.
const INLINE_BYTES_MAX: usize = 256 * 1024;

/// Checks that `term` is at most [`TERM_BASE`] plus the Unix time in milliseconds.
///
/// The bound grows faster than elections raise the term. With a fixed bound, a message with exactly that term
/// would make every later election fail. With a bound relative to the replica's own term, a few such messages
/// would keep new replicas from joining.
pub(crate) fn check_term(term: u64, clock: &dyn Clock) -> Result<(), MalformedError> {
    if term <= TERM_BASE || term - TERM_BASE <= clock.now_ms() {
        return Ok(());
    }
    Err(MalformedError(format!("term {term} is higher than elections can have reached")))
}

/// Checks the term of a reply that tells the leader to step down.
pub(crate) fn check_append_reply(reply: &pb::AppendReply, clock: &dyn Clock) -> Result<(), MalformedError> {
    match &reply.result {
        Some(pb::append_reply::Result::HigherVote(vote)) => check_term(vote.term, clock),
        _ => Ok(()),
    }
}

/// Checks that a leader sent `request`, and that `replica` could apply all of its entries.
pub(crate) fn check_append(
    request: &AppendEntriesRequest<C>,
    replica: &dyn ErasedReplica,
) -> Result<(), MalformedError> {
    let entry_ids = request.entries.iter().map(|entry| entry.log_id);
    let ids = entry_ids.chain(request.prev_log_id).chain(request.leader_commit);
    check_leader(&crate::convert::vote_to_pb(&request.vote), ids.map(|id| id.leader_id.term))?;
    request.entries.iter().try_for_each(|entry| match &entry.payload {
        Payload::Blank => Ok(()),
        Payload::Membership(membership) => check_membership(membership),
        Payload::Normal(Commands { batch, .. }) => {
            let decoded =
                blocking_if(batch.len() > INLINE_BYTES_MAX, || replica.check_commands(batch.clone()));
            let index = entry.log_id.index;
            decoded.map_err(|error| {
                MalformedError(format!("entry {index}: {}", crate::error::error_chain(&error)))
            })
        }
    })
}

/// Checks that a leader sent the snapshot that `begin` announces, and that a log can continue after it.
pub(crate) fn check_snapshot(vote: &pb::Vote, begin: &pb::SnapshotBegin) -> Result<(), MalformedError> {
    let meta = crate::convert::required(begin.meta.clone(), "the snapshot's meta")?;
    let meta = crate::convert::snapshot_meta_from_pb(meta)?;
    let last = crate::convert::required(meta.last_log_id, "the snapshot's last log id")?;
    check_leader(vote, [last.leader_id.term].into_iter())?;
    if last.index > INDEX_MAX {
        return Err(MalformedError(format!("index {} is above the limit of {INDEX_MAX}", last.index)));
    }
    check_membership(meta.last_membership.membership())
}

/// Checks that `vote` is that of an elected leader, whose log holds no entry of a later term.
fn check_leader(vote: &pb::Vote, entry_terms: impl Iterator<Item = u64>) -> Result<(), MalformedError> {
    if !vote.committed {
        return Err(MalformedError("the sender has not been elected".to_owned()));
    }
    match entry_terms.max() {
        Some(term) if term > vote.term => {
            Err(MalformedError(format!("the leader of term {} names an entry of term {term}", vote.term)))
        }
        _ => Ok(()),
    }
}

fn check_membership(membership: &Membership) -> Result<(), MalformedError> {
    let configs = membership.get_joint_config();
    match configs.is_empty() || configs.iter().any(std::collections::BTreeSet::is_empty) {
        true => Err(MalformedError("a membership has no voters".to_owned())),
        false => Ok(()),
    }
}
