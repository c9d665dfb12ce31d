//! The steps of a two-phase commit, one at a time, each sent to the group that serves its shard.

use flotilla_shardkv::api::command::{Kind, TxnResult, Write};
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::txn::{
    AttemptId, Condition, Finish, Inquire, Prepare, PrepareVote, Resolution, Verdict,
};
use flotilla_shardkv::api::{Compare, Op, Reply, Response, Txn, WriteId};
use flotilla_shardkv::build_commit;
use flotilla_types::{ShardId, shard_of_key};

use super::{Group, TestCluster, to_bytes};

/// What a coordinator knows of one attempt.
#[derive(Clone, Debug)]
pub struct Attempt {
    pub id: AttemptId,
    pub write_id: WriteId,
    pub txn: Txn,
    /// The first vote of each participant that has voted.
    pub votes: Vec<PrepareVote>,
}

impl TestCluster {
    /// Returns the group that serves `shard`, or `None` during a handoff.
    pub fn serving_group(&mut self, shard: u32) -> Option<&mut Group> {
        self.groups.iter_mut().find(|group| group.leader.kv.txn_epoch(ShardId(shard)).is_some())
    }

    /// Commits a command in the group that serves `shard`. Panics if there is none.
    pub fn send_to_shard(&mut self, shard: u32, kind: Kind) -> Response {
        self.serving_group(shard).expect("a group serves the shard").respond(kind)
    }

    /// Begins an attempt in the current epoch of the transaction's primary.
    pub fn begin(&mut self, txn: Txn, write_id: WriteId) -> Attempt {
        let primary = shard_of_key(txn.primary_key().expect("the transaction has a key"), self.shards);
        let kv = &self.serving_group(primary.get()).expect("a group serves the primary").leader.kv;
        let epoch = kv.txn_epoch(primary).expect("the primary is served");
        self.next_client += 1;
        let id = AttemptId { primary: primary.get(), epoch, nonce: self.next_client };
        Attempt { id, write_id, txn, votes: Vec::new() }
    }

    /// Returns the `Prepare` of an attempt for one of its participants.
    pub fn prepare_command(&self, attempt: &Attempt, shard: u32) -> Kind {
        let part = attempt.txn.split(self.shards).remove(&ShardId(shard)).expect("the shard takes part");
        Kind::Prepare(Prepare { attempt: attempt.id, part, now_ms: self.timestamp(), account: self.account })
    }

    /// Prepares an attempt in one participant, and returns its vote.
    ///
    /// # Errors
    /// Returns the participant's refusal.
    pub fn prepare(&mut self, attempt: &mut Attempt, shard: u32) -> Result<PrepareVote, Box<Reply>> {
        let response = self.send_to_shard(shard, self.prepare_command(attempt, shard));
        let Some(TxnResult::Votes(mut voted)) = response.txn else {
            return Err(response.reply.expect("every response has a reply").into());
        };
        let vote = voted.votes.remove(0);
        if attempt.votes.iter().all(|first| first.intent.shard != shard) {
            attempt.votes.push(vote.clone());
        }
        Ok(vote)
    }

    /// Returns the write that commits an attempt with its votes.
    pub fn commit_command(&mut self, attempt: &Attempt) -> Write {
        Write {
            shard: attempt.id.primary,
            id: Some(attempt.write_id),
            op: Some(Op { kind: Some(OpKind::Txn(attempt.txn.clone())) }),
            now_ms: self.timestamp(),
            idempotency_key: self.next_idempotency_key.take(),
            commit: Some(Box::new(build_commit(attempt.id, attempt.votes.clone()))),
            account: self.account,
        }
    }

    /// Applies the commit. Returns the reply for the client and the verdict for the participants.
    pub fn commit_attempt(&mut self, attempt: &Attempt) -> (Reply, Verdict) {
        let write = self.commit_command(attempt);
        let Response { reply, txn } = self.send_to_shard(write.shard, Kind::Write(write));
        let verdict = match txn {
            Some(TxnResult::Committed(decision)) => decision.verdict(),
            _ => Verdict::Abort,
        };
        (reply.expect("every response has a reply"), verdict)
    }

    /// Applies a verdict to one intent.
    pub fn finish(&mut self, intent: Inquire, verdict: Verdict) {
        let response = self.send_to_shard(intent.intent.shard, finish_command(intent, verdict));
        assert!(response.reply.as_ref().is_some_and(Reply::is_outcome), "Finish was refused: {response:?}");
    }

    /// Deletes the decision of an attempt.
    pub fn forget(&mut self, attempt: AttemptId) {
        let finish = Finish { forget: vec![attempt], resolutions: Vec::new() };
        self.send_to_shard(attempt.primary, Kind::Finish(finish));
    }

    /// Asks the primary for the verdict on an intent.
    pub fn inquire(&mut self, inquire: Inquire) -> Verdict {
        match self.send_to_shard(inquire.attempt.primary, Kind::Inquire(inquire)).txn {
            Some(TxnResult::Verdict(verdict)) => verdict.try_into().expect("a known verdict"),
            other => panic!("expected a verdict: {other:?}"),
        }
    }

    /// Returns the intents in all served shards.
    pub fn open_intents(&self) -> Vec<Inquire> {
        self.groups.iter().flat_map(|group| group.leader.kv.open_intents()).collect()
    }

    /// Finishes all intents and then deletes all decisions, as the leaders do after a coordinator has failed.
    pub fn resolve_txns(&mut self) {
        for intent in self.open_intents() {
            let verdict = self.inquire(intent);
            self.finish(intent, verdict);
        }
        let decisions = self.groups.iter().flat_map(|group| group.leader.kv.open_decisions());
        for attempt in decisions.map(|decision| decision.attempt).collect::<Vec<_>>() {
            self.forget(attempt);
        }
        assert!(self.groups.iter().all(|group| !group.leader.kv.has_open_txns()), "a transaction is left");
    }
}

impl Attempt {
    /// Returns the intent behind a vote of this attempt.
    pub fn intent(&self, vote: usize) -> Inquire {
        Inquire { attempt: self.id, intent: self.votes[vote].intent }
    }
}

/// Returns the `Finish` that applies a verdict to one intent.
pub fn finish_command(Inquire { attempt, intent }: Inquire, verdict: Verdict) -> Kind {
    let resolutions =
        vec![Resolution { shard: intent.shard, number: intent.number, attempt, verdict: verdict.into() }];
    Kind::Finish(Finish { resolutions, forget: Vec::new() })
}

pub fn compare(key: &[u8], condition: Condition) -> Compare {
    Compare { key: to_bytes(key), condition: Some(condition) }
}

pub fn txn(compares: Vec<Compare>, then_ops: Vec<OpKind>, else_ops: Vec<OpKind>) -> Txn {
    let ops = |kinds: Vec<OpKind>| kinds.into_iter().map(|kind| Op { kind: Some(kind) }).collect();
    Txn { compares, then_ops: ops(then_ops), else_ops: ops(else_ops), ..Default::default() }
}
