//! Transactions across shards in a schedule. Shard 0 is their participant and shard 1 their primary.
//!
//! The reply to a commit must be that of running the whole transaction at once, and an intent must get the
//! verdict of the commit that its vote was part of.

use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::txn::{Inquire, Verdict};
use flotilla_shardkv::api::{Code, Reply, Txn, WriteId};
use flotilla_shardkv::is_expiry_conflict;
use flotilla_types::ShardId;

use super::ScheduleRunner;
use crate::cluster::model::{ModelReply, is_read};
use crate::cluster::txn::Attempt;
use crate::steps::{SHARDS, TxnStep, key_of};

const PARTICIPANT: u32 = 0;
const PRIMARY: u32 = 1;

/// Returns the refusal that `reply` must be if it is an expiry conflict. The model does not predict its
/// deadline.
fn expiry_conflict(reply: &Reply) -> ModelReply {
    ModelReply { expires_at_ms: reply.expires_at_ms, ..ModelReply::refusal(Code::Overloaded) }
}

/// An attempt and how far its coordinator has come.
pub(super) struct Coordinator {
    attempt: Attempt,
    /// The result of the commit, once it has been applied.
    verdict: Option<Verdict>,
    is_finished: bool,
}

impl ScheduleRunner {
    /// Returns the number of attempts that have committed.
    pub fn committed_txns(&self) -> usize {
        self.coordinators.iter().filter(|it| it.verdict.is_some_and(|it| it != Verdict::Abort)).count()
    }

    pub(super) fn begin_attempt(&mut self, client: u64, txn: Option<Txn>) {
        let last = self.coordinators.iter().map(|it| &it.attempt).rfind(|it| it.write_id.client == client);
        let seq = last.map_or(1, |last| last.write_id.seq + 1);
        let (txn, id) = match (txn.filter(|txn| txn.spans_shards(SHARDS)), last) {
            (Some(txn), _) => (txn, WriteId { client, lane: 1, seq, issued_at_ms: self.cluster.now_ms }),
            (None, Some(last)) => (last.txn.clone(), last.write_id),
            (None, None) => return,
        };
        if self.cluster.serving_group(PRIMARY).is_some() {
            let attempt = self.cluster.begin(txn, id);
            self.coordinators.push(Coordinator { attempt, verdict: None, is_finished: false });
        }
    }

    pub(super) fn step_attempt(&mut self, age: usize, step: TxnStep) {
        let Some(index) = self.coordinators.len().checked_sub(1 + age) else { return };
        let Coordinator { attempt, verdict, is_finished } = &self.coordinators[index];
        match (step, *verdict) {
            (TxnStep::Write, _) => self.write_without_votes(index),
            (TxnStep::Prepare, _) => self.prepare(index),
            (TxnStep::Next, _) if attempt.votes.is_empty() => self.prepare(index),
            (TxnStep::Next, None) => self.commit(index),
            (TxnStep::Next, Some(_)) if *is_finished => {
                let id = attempt.id;
                if self.cluster.serving_group(PRIMARY).is_some() {
                    self.cluster.forget(id);
                }
            }
            (TxnStep::Next | TxnStep::Finish, Some(verdict)) => {
                let is_applied = self.finish(attempt.intent(0), verdict);
                self.coordinators[index].is_finished |= is_applied;
            }
            (TxnStep::Finish, None) => {}
        }
    }

    /// Lets the participant ask for the verdicts on all its intents, and apply them.
    pub(super) fn inquire(&mut self) {
        if self.cluster.serving_group(PRIMARY).is_none() {
            return;
        }
        for intent in self.cluster.open_intents() {
            let voted = |it: &&Coordinator| !it.attempt.votes.is_empty() && it.attempt.intent(0) == intent;
            let expected = self.coordinators.iter().find(voted).and_then(|it| it.verdict);
            let verdict = self.cluster.inquire(intent);
            assert_eq!(verdict, expected.unwrap_or(Verdict::Abort), "the verdict on {intent:?}");
            self.finish(intent, verdict);
        }
    }

    // Returns whether the group that serves `shard` is frozen, or `None` if no group serves it.
    fn is_shard_frozen(&mut self, shard: u32) -> Option<bool> {
        self.cluster.serving_group(shard).map(|group| group.leader.kv.is_frozen())
    }

    fn prepare(&mut self, index: usize) {
        let Some(is_frozen) = self.is_shard_frozen(PARTICIPANT) else { return };
        let attempt = &mut self.coordinators[index].attempt;
        let part = attempt.txn.split(SHARDS).remove(&ShardId(PARTICIPANT)).expect("it spans both shards");
        let expected = match is_frozen {
            true => Err(Code::ReadOnly),
            false => self.models[PARTICIPANT as usize].prepare(attempt.id, part, self.cluster.now_ms),
        };
        let vote = self.cluster.prepare(attempt, PARTICIPANT);
        if let Some(repeated) = vote.as_ref().ok().filter(|vote| vote.intent == attempt.votes[0].intent) {
            assert_eq!(*repeated, attempt.votes[0], "a repeated Prepare got another vote");
        }
        assert_eq!(vote.map(|vote| vote.intent.number).map_err(|refusal| refusal.code()), expected);
    }

    fn write_without_votes(&mut self, index: usize) {
        let Some(group) = self.cluster.serving_group(PRIMARY) else { return };
        let gid = group.leader.kv.gid();
        if group.leader.kv.is_frozen() {
            return;
        }
        let serves_both = self.is_serving(gid.get(), ShardId(PARTICIPANT));
        let Attempt { txn, write_id, .. } = self.coordinators[index].attempt.clone();
        let op = OpKind::Txn(txn.clone());
        let now_ms = self.cluster.now_ms;
        let reply = self.cluster.write(gid, &key_of(&op), Some(write_id), op.clone());
        let [other, primary] = &mut self.models[..] else { panic!("expected two shards") };
        primary.advance_time(now_ms);
        let expected = primary.write_with(write_id, None, &op, |primary| {
            if !serves_both {
                return ModelReply::refusal(Code::OutDated);
            }
            if txn.accesses().any(|(key, writes)| other.is_locked(key, writes)) {
                return ModelReply::refusal(Code::KeyLocked);
            }
            other.advance_time(now_ms);
            if is_expiry_conflict(&reply) {
                return expiry_conflict(&reply);
            }
            primary.run_unless_locked(&op, Some(other))
        });
        assert_eq!(ModelReply::from(&reply), expected, "the write of {txn:?}");
    }

    fn commit(&mut self, index: usize) {
        let Some(is_frozen) = self.is_shard_frozen(PRIMARY) else { return };
        let attempt = self.coordinators[index].attempt.clone();
        let participant = self.models[PARTICIPANT as usize].as_prepared(attempt.votes[0].intent.number);
        let model = &mut self.models[PRIMARY as usize];
        let op = OpKind::Txn(attempt.txn.clone());
        let (reply, verdict) = self.cluster.commit_attempt(&attempt);
        let mut is_executed = false;
        let expected = if is_frozen {
            let stored = model.cached_reply(attempt.write_id).filter(|_| !is_read(&op));
            stored.cloned().unwrap_or(ModelReply::refusal(Code::ReadOnly))
        } else {
            model.advance_time(self.cluster.now_ms);
            model.write_with(attempt.write_id, None, &op, |model| {
                is_executed = true;
                // The epoch also ends if the participant inquires about another attempt.
                match participant.filter(|_| reply.code() != Code::OutDated) {
                    None => ModelReply::refusal(Code::OutDated),
                    Some(_) if is_expiry_conflict(&reply) => expiry_conflict(&reply),
                    mut participant => model.run_unless_locked(&op, participant.as_mut()),
                }
            })
        };
        assert_eq!(ModelReply::from(&reply), expected, "the commit of {attempt:?}");
        let expected = match expected.code {
            Code::Ok if is_executed => Verdict::Then,
            Code::CompareFailed if is_executed => Verdict::Else,
            _ => Verdict::Abort,
        };
        assert_eq!(verdict, expected, "the commit of {attempt:?}");
        self.coordinators[index].verdict = Some(verdict);
    }

    // Returns whether a group serves the participant, and so has applied the verdict.
    fn finish(&mut self, intent: Inquire, verdict: Verdict) -> bool {
        let is_served = self.cluster.serving_group(PARTICIPANT).is_some();
        if is_served {
            self.cluster.finish(intent, verdict);
            self.models[PARTICIPANT as usize].finish(intent.intent.number, verdict);
        }
        is_served
    }
}
