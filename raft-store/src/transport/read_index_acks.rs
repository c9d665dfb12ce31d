//! Counts the replies to leader checks, heartbeats and appends that confirm leadership for a read.
//!
//! openraft's own count would not do, because it does not see [leader checks](super::leader_check), which
//! confirm most reads and do not wake a hibernating group.
//!
//! Requests and reads take sequence numbers from one counter, and a reply counts only for its own request.
//! One that was sent before an election, but arrives after a read has started, therefore confirms nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_types::MemberId;
use openraft::raft::{AppendError, AppendResult};
use tokio::sync::watch;

use crate::raft_types::{C, LogId};

/// The latest request that each member has acknowledged to this replica as leader.
#[derive(Default)]
pub(crate) struct ReadIndexAcks {
    last_sequence: AtomicU64,
    /// The highest commit index that this replica has sent to another member.
    sent_commit: AtomicU64,
    acks: watch::Sender<BTreeMap<MemberId, Ack>>,
}

/// An acknowledged request. Ordering by term agrees with ordering by sequence, because the counter is never
/// reset.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ack {
    term: u64,
    sequence: u64,
}

impl ReadIndexAcks {
    /// Returns a new sequence number. Requests and leadership checks share the counter, so a request with a
    /// higher number than a check was sent after that check began.
    pub fn next_sequence(&self) -> u64 {
        self.last_sequence.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Records that `member` accepted this replica as the leader of `term` in its reply to request
    /// `sequence`.
    pub fn record(&self, member: MemberId, term: u64, sequence: u64) {
        let ack = Ack { term, sequence };
        self.acks.send_modify(|acks| {
            let last = acks.entry(member).or_insert(ack);
            *last = ack.max(*last);
        });
    }

    /// Records that a request with the commit index `commit` is about to be sent.
    pub fn on_commit_sent(&self, commit: Option<LogId>) {
        self.sent_commit.fetch_max(commit.map_or(0, |id| id.index), Ordering::SeqCst);
    }

    /// Returns the highest index that another member may have applied because this replica told it to.
    pub fn sent_commit(&self) -> u64 {
        self.sent_commit.load(Ordering::SeqCst)
    }

    /// Waits for the next acknowledgement from `member`.
    pub async fn wait_for_ack(&self, member: MemberId) {
        let mut acks = self.watch();
        let before = acks.borrow_and_update().get(&member).copied();
        // This cannot fail, because `self` holds the sender.
        let _ = acks.wait_for(|current| current.get(&member).copied() != before).await;
    }

    /// Waits until all `members` have acknowledged a request that was sent after `start_sequence` was taken.
    pub async fn wait_for_all(&self, members: &[MemberId], start_sequence: u64) {
        let is_fresh = |ack: &Ack| ack.sequence > start_sequence;
        let all = |acks: &BTreeMap<MemberId, Ack>| {
            members.iter().all(|member| acks.get(member).is_some_and(is_fresh))
        };
        // This cannot fail, because `self` holds the sender.
        let _ = self.watch().wait_for(all).await;
    }

    /// Returns a receiver that is notified on every acknowledgement.
    pub fn watch(&self) -> watch::Receiver<BTreeMap<MemberId, Ack>> {
        self.acks.subscribe()
    }
}

/// Returns whether an append result accepts the sender as leader. A log conflict does; only a higher vote
/// does not.
pub(crate) fn accepts_leader(result: &AppendResult<C>) -> bool {
    !matches!(result, Err(AppendError::HigherVote(_)))
}

/// Returns whether a quorum of every set in `voters` has acknowledged a request of `term` sent after
/// `start_sequence` was taken. A joint configuration has two sets. `local_id` counts in each set that
/// contains it.
pub(crate) fn has_quorum(
    acks: &BTreeMap<MemberId, Ack>,
    local_id: MemberId,
    term: u64,
    start_sequence: u64,
    voters: &[BTreeSet<MemberId>],
) -> bool {
    let is_fresh = |ack: &Ack| ack.term == term && ack.sequence > start_sequence;
    let has_acked = |voter: &&MemberId| **voter == local_id || acks.get(*voter).is_some_and(is_fresh);
    voters.iter().all(|voters| 2 * voters.iter().filter(has_acked).count() > voters.len())
}

/// Returns members whose acknowledgements satisfy [`has_quorum`], and of which none can be left out.
pub(crate) fn minimal_quorum(
    acks: &BTreeMap<MemberId, Ack>,
    local_id: MemberId,
    term: u64,
    start_sequence: u64,
    voters: &[BTreeSet<MemberId>],
) -> Vec<MemberId> {
    let mut needed = acks.clone();
    for (member, ack) in acks {
        needed.remove(member);
        if !has_quorum(&needed, local_id, term, start_sequence, voters) {
            needed.insert(*member, *ack);
        }
    }
    needed.into_keys().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn confirmed(read_index_acks: &ReadIndexAcks, start_sequence: u64, voters: &[&[u64]]) -> bool {
        let set = |set: &&[u64]| set.iter().copied().map(MemberId).collect();
        let sets: Vec<BTreeSet<MemberId>> = voters.iter().map(set).collect();
        has_quorum(&read_index_acks.watch().borrow(), MemberId(1), 7, start_sequence, &sets)
    }

    #[test]
    fn only_later_requests_in_same_term_confirm_leadership() {
        let read_index_acks = ReadIndexAcks::default();
        let early = read_index_acks.next_sequence();
        let start_sequence = read_index_acks.next_sequence();
        assert!(confirmed(&read_index_acks, start_sequence, &[&[1]]), "a single voter is a quorum");
        read_index_acks.record(MemberId(2), 7, early);
        assert!(!confirmed(&read_index_acks, start_sequence, &[&[1, 2, 3]]), "sent before the check began");
        read_index_acks.record(MemberId(3), 6, read_index_acks.next_sequence());
        assert!(!confirmed(&read_index_acks, start_sequence, &[&[1, 2, 3]]), "another term");
        read_index_acks.record(MemberId(2), 7, read_index_acks.next_sequence());
        assert!(confirmed(&read_index_acks, start_sequence, &[&[1, 2, 3]]));
        assert!(
            !confirmed(&read_index_acks, start_sequence, &[&[1, 2, 3], &[1, 4, 5]]),
            "both sets of voters count"
        );
        assert!(!confirmed(&read_index_acks, start_sequence, &[&[2, 3, 4]]), "the leader is not a voter");
        read_index_acks.record(MemberId(2), 7, early);
        assert!(
            confirmed(&read_index_acks, start_sequence, &[&[1, 2, 3]]),
            "a late reply does not overwrite a newer one"
        );
    }
}
