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
    numbers: AtomicU64,
    answers: watch::Sender<BTreeMap<MemberId, Answer>>,
}

/// Ordered: a later term's heartbeats have higher numbers too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Answer {
    term: u64,
    number: u64,
}

impl ReadIndexAcks {
    /// The next number. Requests and confirmations draw from the same ones: a request with a higher number than a
    /// confirmation was sent after that had begun.
    pub fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// A member answered the request `number` as a follower of the leader of `term`.
    pub fn answered(&self, member: MemberId, term: u64, number: u64) {
        let answer = Answer { term, number };
        self.answers.send_modify(|answers| {
            let last = answers.entry(member).or_insert(answer);
            *last = answer.max(*last);
        });
    }

    /// Resolves when a member answers again.
    pub async fn heard(&self, member: MemberId) {
        let mut answers = self.watch();
        let before = answers.borrow_and_update().get(&member).copied();
        // It fails only without a sender, and that is here.
        let _ = answers.wait_for(|now| now.get(&member).copied() != before).await;
    }

    /// Resolves when all these members have followed since `begun` was drawn.
    pub async fn all_heard(&self, members: &[MemberId], begun: u64) {
        let new = |answer: &Answer| answer.number > begun;
        let all = |answers: &BTreeMap<MemberId, Answer>| {
            members.iter().all(|member| answers.get(member).is_some_and(new))
        };
        // It fails only without a sender, and that is here.
        let _ = self.watch().wait_for(all).await;
    }

    /// Changes with every answer.
    pub fn watch(&self) -> watch::Receiver<BTreeMap<MemberId, Answer>> {
        self.answers.subscribe()
    }
}

/// Whether whoever answers an append so follows: also one that misses an entry does.
pub(crate) fn follows(answer: &StreamAppendResult<C>) -> bool {
    !matches!(answer, Err(StreamAppendError::HigherVote(_)))
}

/// Whether a majority of each of the sets of voters, `own` among them, has followed in `term` after `begun` was drawn.
pub(crate) fn is_majority(
    answers: &BTreeMap<MemberId, Answer>,
    own: MemberId,
    term: u64,
    begun: u64,
    voters: &[BTreeSet<MemberId>],
) -> bool {
    let new = |answer: &Answer| answer.term == term && answer.number > begun;
    let follows = |voter: &&MemberId| **voter == own || answers.get(*voter).is_some_and(new);
    voters.iter().all(|voters| 2 * voters.iter().filter(follows).count() > voters.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn confirmed(read_index_acks: &ReadIndexAcks, begun: u64, voters: &[&[u64]]) -> bool {
        let set = |set: &&[u64]| set.iter().copied().map(MemberId).collect();
        let sets: Vec<BTreeSet<MemberId>> = voters.iter().map(set).collect();
        is_majority(&read_index_acks.watch().borrow(), MemberId(1), 7, begun, &sets)
    }

    #[test]
    fn only_requests_sent_since_in_the_same_term_confirm() {
        let read_index_acks = ReadIndexAcks::default();
        let early = read_index_acks.number();
        let begun = read_index_acks.number();
        assert!(confirmed(&read_index_acks, begun, &[&[1]]), "alone it is the majority");
        read_index_acks.answered(MemberId(2), 7, early);
        assert!(!confirmed(&read_index_acks, begun, &[&[1, 2, 3]]), "sent before");
        read_index_acks.answered(MemberId(3), 6, read_index_acks.number());
        assert!(!confirmed(&read_index_acks, begun, &[&[1, 2, 3]]), "another term");
        read_index_acks.answered(MemberId(2), 7, read_index_acks.number());
        assert!(confirmed(&read_index_acks, begun, &[&[1, 2, 3]]));
        assert!(!confirmed(&read_index_acks, begun, &[&[1, 2, 3], &[1, 4, 5]]), "both sets of voters count");
        assert!(!confirmed(&read_index_acks, begun, &[&[2, 3, 4]]), "it is no voter itself");
        read_index_acks.answered(MemberId(2), 7, early);
        assert!(confirmed(&read_index_acks, begun, &[&[1, 2, 3]]), "an old answer takes nothing back");
    }
}
