//! How far the others' logs went when they voted for this replica: so that it need not search for that once it leads.
//!
//! openraft begins anew with every leader. By halves it looks for the last entry that a follower has in common with it: in a long log a
//! dozen questions, one after the other, and meanwhile nothing is committed. But whoever gives its vote says what its last entry is; and if
//! the leader has that very entry, their logs are the same up to there. So the first question is answered from here.
//!
//! That is as good as an answer to an append: the vote went to the voter's disk behind all of its entries, and since then it takes
//! none from an earlier leader. (openraft takes it for a sign of life as well, and so takes proposals at once. Reads have an account of
//! their own: [`super::followers`].)

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use flotilla_types::MemberId;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;

use crate::log::replica::ReplicaLog;
use crate::raft_types::{C, LogId, Vote};

/// The last words of one replica's voters.
pub(crate) struct Voters {
    /// Not to hold it open: a call to a voter may outlive the replica.
    log: Weak<ReplicaLog>,
    said: Mutex<BTreeMap<MemberId, Voted>>,
}

/// What a member said with its vote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Voted {
    /// For this replica, in this term.
    vote: Vote,
    last: LogId,
}

impl Voters {
    /// Of the replica with this log; nobody has voted yet.
    pub fn new(log: &Arc<ReplicaLog>) -> Self {
        Self { log: Arc::downgrade(log), said: Mutex::default() }
    }

    /// A member has given its vote, and its last entry is this one.
    pub fn voted(&self, member: MemberId, vote: Vote, last: Option<LogId>) {
        if let Some(last) = last {
            self.said.lock().insert(member, Voted { vote, last });
        }
    }

    /// What a member said, once: afterwards it has more.
    pub fn take(&self, member: MemberId) -> Option<Voted> {
        // openraft's debug builds insist that nobody acknowledges more than he was sent.
        if cfg!(debug_assertions) { None } else { self.said.lock().remove(&member) }
    }

    /// The last entry that the member has in common with this replica, if that answers the request: what it asks for is there.
    pub fn answer(&self, voted: Voted, request: &AppendEntriesRequest<C>) -> Option<LogId> {
        let Voted { vote, last } = voted;
        let answers = vote.leader_id == request.vote.leader_id && request.prev_log_id <= Some(last);
        (answers && self.log.upgrade()?.holds(&last)).then_some(last)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_env::Environment;
    use flotilla_proto::raft_v1 as pb;
    use flotilla_types::{ClusterId, ConfigNum, GroupId, NodeId};

    use super::*;
    use crate::convert::{log_id_from, vote_from};
    use crate::ids::ReplicaId;
    use crate::log::writer::Done;
    use crate::raft_types::{Entry, Payload};
    use crate::store::{Store, StoreOptions};

    fn id(term: u64, index: u64) -> LogId {
        log_id_from(&pb::LogId { term, index })
    }

    fn vote(term: u64, committed: bool) -> Vote {
        vote_from(&pb::Vote { term, member: 1, committed })
    }

    fn request(term: u64, previous: u64) -> AppendEntriesRequest<C> {
        let (vote, prev_log_id) = (vote(term, true), Some(id(1, previous)));
        AppendEntriesRequest { vote, prev_log_id, entries: Vec::new(), leader_commit: None }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_vote_says_what_is_common_if_the_leader_has_it() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let options = StoreOptions::new(dir.path(), ClusterId(7), NodeId(1));
        let store = Store::open(options, &Environment::real()).expect("store");
        let own = ReplicaId { gid: GroupId(1), incarnation: ConfigNum(1), member: MemberId(1) };
        let log = ReplicaLog::open(own, store.log.clone(), store.writer.clone(), 1 << 20).expect("log");
        let log = Arc::new(log);
        log.append((0..9).map(|index| Entry { log_id: id(1, index), payload: Payload::Blank }), Done::Nobody);
        let voters = Voters::new(&log);
        let said = |last| Voted { vote: vote(2, false), last };
        assert_eq!(voters.answer(said(id(1, 7)), &request(2, 4)), Some(id(1, 7)));
        assert_eq!(voters.answer(said(id(1, 7)), &request(2, 8)), None, "it may lack what is asked for");
        assert_eq!(voters.answer(said(id(1, 7)), &request(3, 4)), None, "it voted in another term");
        assert_eq!(voters.answer(said(id(0, 7)), &request(2, 4)), None, "another leader's entry");
        assert_eq!(voters.answer(said(id(1, 9)), &request(2, 4)), None, "the leader has no such entry");
        drop(log);
        assert_eq!(voters.answer(said(id(1, 7)), &request(2, 4)), None, "the replica is closed");
    }
}
