//! Counts the replies to heartbeats and appends that confirm leadership for a ReadIndex read.
//!
//! openraft's own count is not enough. It takes the reply to an append as a reply also to later empty
//! requests that end at the same entry (`InflightAppendQueue::drain_acked`, alpha.37). A reply from before an
//! election that arrives after a read has started could then confirm a deposed leader. Here each reply counts
//! only for its own request: heartbeats are sent one at a time, and appends are answered in order.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_types::MemberId;
use openraft::raft::{StreamAppendError, StreamAppendResult};
use tokio::sync::watch;

use crate::raft_types::C;

/// The members that follow one replica.
#[derive(Default)]
pub(crate) struct ReadIndexAcks {
    last_sequence: AtomicU64,
    acks: watch::Sender<BTreeMap<MemberId, Ack>>,
}

/// Ordered: a later term's heartbeats have higher numbers too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ack {
    term: u64,
    sequence: u64,
}

impl ReadIndexAcks {
    /// The next number. Requests and confirmations draw from the same ones: a request with a higher number than a
    /// confirmation was sent after that had begun.
    pub fn next_sequence(&self) -> u64 {
        self.last_sequence.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// A member answered the request `number` as a follower of the leader of `term`.
    pub fn record(&self, member: MemberId, term: u64, sequence: u64) {
        let ack = Ack { term, sequence };
        self.acks.send_modify(|acks| {
            let last = acks.entry(member).or_insert(ack);
            *last = ack.max(*last);
        });
    }

    /// Resolves when a member answers again.
    pub async fn wait_for_ack(&self, member: MemberId) {
        let mut acks = self.watch();
        let before = acks.borrow_and_update().get(&member).copied();
        // It fails only without a sender, and that is here.
        let _ = acks.wait_for(|current| current.get(&member).copied() != before).await;
    }

    /// Resolves when all these members have followed since `start_sequence` was drawn.
    pub async fn wait_for_all(&self, members: &[MemberId], start_sequence: u64) {
        let is_fresh = |ack: &Ack| ack.sequence > start_sequence;
        let all = |acks: &BTreeMap<MemberId, Ack>| {
            members.iter().all(|member| acks.get(member).is_some_and(is_fresh))
        };
        // It fails only without a sender, and that is here.
        let _ = self.watch().wait_for(all).await;
    }

    /// Changes with every answer.
    pub fn watch(&self) -> watch::Receiver<BTreeMap<MemberId, Ack>> {
        self.acks.subscribe()
    }
}

/// Whether whoever answers an append so follows: also one that misses an entry does.
pub(crate) fn accepts_leader(result: &StreamAppendResult<C>) -> bool {
    !matches!(result, Err(StreamAppendError::HigherVote(_)))
}

/// Whether a majority of each of the sets of voters, `local_id` among them, has followed in `term` after `start_sequence` was drawn.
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
        assert!(confirmed(&read_index_acks, start_sequence, &[&[1]]), "alone it is the majority");
        read_index_acks.record(MemberId(2), 7, early);
        assert!(!confirmed(&read_index_acks, start_sequence, &[&[1, 2, 3]]), "sent before");
        read_index_acks.record(MemberId(3), 6, read_index_acks.next_sequence());
        assert!(!confirmed(&read_index_acks, start_sequence, &[&[1, 2, 3]]), "another term");
        read_index_acks.record(MemberId(2), 7, read_index_acks.next_sequence());
        assert!(confirmed(&read_index_acks, start_sequence, &[&[1, 2, 3]]));
        assert!(
            !confirmed(&read_index_acks, start_sequence, &[&[1, 2, 3], &[1, 4, 5]]),
            "both sets of voters count"
        );
        assert!(!confirmed(&read_index_acks, start_sequence, &[&[2, 3, 4]]), "it is no voter itself");
        read_index_acks.record(MemberId(2), 7, early);
        assert!(
            confirmed(&read_index_acks, start_sequence, &[&[1, 2, 3]]),
            "an old answer takes nothing back"
        );
    }
}
