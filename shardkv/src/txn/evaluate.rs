//! Runs the comparisons and branches of each shard's part of a transaction, and merges the results of the
//! shards into one reply.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_types::limits::{TXN_BYTES_MAX, TXN_OPS_MAX};
use flotilla_types::{EngineError, IndexedWriteBatch, ShardId, shard_of_key};
use prost::Message;

use crate::api::op::Kind;
use crate::api::txn::Evaluation;
use crate::api::{Code, Op, Reply, Txn};
use crate::expiry::Deadlines;
use crate::state_machine::ShardKv;
use crate::validate::ValidatedWrite;
use crate::write_batch::ShardWriteBatch;
use crate::write_stager::{Detail, INTEGER_BYTES_MAX, StagedWrite, WriteStager};

/// The tag and the length of a short result in an encoded reply.
const RESULT_FRAME_BYTES: usize = 2;

/// The effects of a transaction on each shard of this group.
pub(crate) type StagedShards = BTreeMap<ShardId, StagedWrite>;

/// What one command or query has used of its limits so far, in all its shards.
#[derive(Default)]
pub(super) struct Work {
    /// The size of the stored values that it has touched.
    pub(super) touched_bytes: usize,
    /// The size of the values that the else branch and the then branch return.
    read_bytes: [usize; 2],
}

impl ShardKv {
    /// Executes the parts of `write`, whose operation is `txn`, and returns the reply to the whole
    /// transaction. The effects are left in `staged`, and must be dropped if the reply is a refusal.
    pub(crate) fn stage_txn(
        &self,
        rows: &mut IndexedWriteBatch<'_>,
        write: &ValidatedWrite,
        txn: &Txn,
        staged: &mut StagedShards,
    ) -> Result<Reply, EngineError> {
        let now_ms = self.read_time_ms(write.now_ms);
        let votes = write.commit.as_ref().map_or(&[][..], |commit| &commit.votes[..]);
        let mut succeeded = votes.iter().all(|vote| vote.evaluation.compares_hold);
        let mut work = Work::default();
        for (&shard, part) in write.parts.iter().filter(|(_, part)| !part.compares.is_empty()) {
            let mut batch = self.shard_batch(rows, shard);
            batch.advance_time(now_ms);
            let mut stager = WriteStager::new(&batch).after_touching(work.touched_bytes);
            if let Some(refusal) = batch.load_keys(&mut stager, part, compared_keys(part))? {
                return Ok(refusal);
            }
            succeeded = succeeded && stager.all_hold(part)?;
            work.touched_bytes = stager.touched_bytes();
            staged.insert(shard, stager.finish());
        }
        let mut deadlines = merge_deadlines(votes.iter().map(|vote| &vote.evaluation));
        let mut executed = Vec::with_capacity(write.parts.len());
        for (&shard, part) in &write.parts {
            let mut batch = self.shard_batch(rows, shard);
            batch.advance_time(now_ms);
            let stager = match staged.remove(&shard) {
                Some(compared) => WriteStager::resume(&batch, compared),
                None => WriteStager::new(&batch),
            };
            let mut stager = stager.after_touching(work.touched_bytes);
            let reply = batch.run_branch(&mut stager, part, succeeded, &mut work)?;
            deadlines = deadlines.merge(stager.deadlines(part, write.now_ms));
            let excess = batch.refuse_if_touches_too_much(&stager, part);
            staged.insert(shard, stager.finish());
            if let Some(refusal) = excess {
                return Ok(refusal);
            }
            executed.push((shard, reply));
        }
        let voted = votes.iter().map(|vote| (ShardId(vote.intent.shard), vote.evaluation.of(succeeded)));
        let replies = voted.chain(executed.iter().map(|(shard, reply)| (*shard, reply))).collect();
        let refusal = deadlines.refusal(txn, succeeded);
        Ok(refusal.unwrap_or_else(|| merge_branch(txn, succeeded, self.options.shards, &replies)))
    }
}

impl ShardWriteBatch<'_, '_> {
    /// Reads what `part` needs of its rows into `stager`. Returns a refusal if their values are too large.
    pub(super) fn load_part(
        &self,
        stager: &mut WriteStager<'_, '_, '_>,
        part: &Txn,
    ) -> Result<Option<Reply>, EngineError> {
        let used = part.ops().filter_map(|op| Some((op.key()?, Detail::of_op(op))));
        // Values come first, so that no row is read twice.
        let with_values = compared_keys(part).chain(used).filter(|(_, detail)| *detail == Detail::Value);
        self.load_keys(stager, part, with_values.chain(part.keys().map(|key| (key, Detail::Header))))
    }

    fn load_keys<'k>(
        &self,
        stager: &mut WriteStager<'_, '_, '_>,
        part: &Txn,
        keys: impl Iterator<Item = (&'k Bytes, Detail)>,
    ) -> Result<Option<Reply>, EngineError> {
        for (key, detail) in keys {
            stager.stored_row(key, detail)?;
            if let Some(refusal) = self.refuse_if_touches_too_much(stager, part) {
                return Ok(Some(refusal));
            }
        }
        Ok(None)
    }

    /// Returns the results of both branches of `part`, and discards their effects. `stager` has loaded its
    /// keys.
    pub(super) fn evaluate(
        &self,
        stager: &WriteStager<'_, '_, '_>,
        part: &Txn,
        compares_hold: bool,
        deadlines: Deadlines,
        work: &mut Work,
    ) -> Result<Evaluation, EngineError> {
        work.touched_bytes = stager.touched_bytes();
        let then_reply = self.run_branch(&mut stager.clone(), part, true, work)?;
        let else_reply = self.run_branch(&mut stager.clone(), part, false, work)?;
        Ok(Evaluation {
            compares_hold,
            then_reply,
            else_reply,
            passed_deadline_ms: deadlines.passed_ms,
            next_deadline_ms: deadlines.next_ms,
            is_frozen: false,
        })
    }

    // Returns `Ok` with the result of each operation, or the refusal of one with the results before it.
    fn run_branch(
        &self,
        stager: &mut WriteStager<'_, '_, '_>,
        part: &Txn,
        succeeded: bool,
        work: &mut Work,
    ) -> Result<Reply, EngineError> {
        let mut results = Vec::with_capacity(part.branch(succeeded).len());
        let read_bytes = &mut work.read_bytes[usize::from(succeeded)];
        for op in part.branch(succeeded) {
            let Some(kind) = &op.kind else { continue };
            let result = stager.run(kind)?;
            work.touched_bytes = stager.touched_bytes();
            *read_bytes += bytes_read(op, &result);
            let refusal = (*read_bytes > TXN_BYTES_MAX).then(reads_too_large);
            match refusal.or_else(|| self.refuse_if_touches_too_much(stager, part)) {
                Some(refusal) => return Ok(Reply { results, ..refusal }),
                None if !result.is_outcome() => return Ok(Reply { results, ..result }),
                None => results.push(result),
            }
        }
        Ok(Reply { version: stager.counter(), results, ..Reply::ok() })
    }

    fn refuse_if_touches_too_much(&self, stager: &WriteStager<'_, '_, '_>, part: &Txn) -> Option<Reply> {
        let large_max = if part.is_large() { part.limits().bytes } else { 0 };
        let max = self.limits.touched_bytes_max.max(large_max);
        (stager.touched_bytes() > max).then(|| {
            let message = format!(
                "the stored values of the transaction's keys in one group exceed the limit of {max} bytes; \
                 split the transaction"
            );
            Reply::refused(Code::TooLarge, message)
        })
    }
}

/// Returns the reply to a read-only transaction from the evaluations of all its shards, in a cluster of
/// `shards` shards. It is `TooLarge` if the gets return more than 9 MiB, and `Invalid` if a shard is missing.
/// It may also be an [expiry conflict](crate::is_expiry_conflict).
pub fn merge_evaluations(txn: &Txn, shards: u32, evaluations: &BTreeMap<ShardId, Evaluation>) -> Reply {
    if !txn.keys().all(|key| evaluations.contains_key(&shard_of_key(key, shards))) {
        return mismatch();
    }
    let succeeded = evaluations.values().all(|evaluation| evaluation.compares_hold);
    let replies = evaluations.iter().map(|(shard, evaluation)| (*shard, evaluation.of(succeeded))).collect();
    let Some(mut refusal) = merge_deadlines(evaluations.values()).refusal(txn, succeeded) else {
        return merge_branch(txn, succeeded, shards, &replies);
    };
    if evaluations.values().any(|it| it.is_frozen && it.next_deadline_ms == refusal.expires_at_ms) {
        let message = "a backup's freeze keeps a key of the read from expiring together with the others: \
                       retry after the thaw, or read the keys one by one";
        refusal.message = message.to_owned();
    }
    refusal
}

fn merge_deadlines<'e>(evaluations: impl Iterator<Item = &'e Evaluation>) -> Deadlines {
    evaluations.map(Deadlines::of).fold(Deadlines::default(), Deadlines::merge)
}

// Puts the shards' results into the order of the request. The reply's other fields are the primary's.
fn merge_branch(txn: &Txn, succeeded: bool, shards: u32, replies: &BTreeMap<ShardId, &Reply>) -> Reply {
    let mut unread: BTreeMap<_, _> =
        replies.iter().map(|(shard, reply)| (*shard, (*reply, reply.results.iter()))).collect();
    let mut results = Vec::with_capacity(txn.branch(succeeded).len());
    let mut read_bytes = 0;
    // Packed results count in full, which keeps their session row as small as that of any other transaction.
    let is_packed = txn.branch(succeeded).len() > TXN_OPS_MAX;
    for (index, op) in txn.branch(succeeded).iter().enumerate() {
        let Some((reply, rest)) = op.key().and_then(|key| unread.get_mut(&shard_of_key(key, shards))) else {
            return mismatch();
        };
        let result = match rest.next() {
            Some(result) if is_result_of(op, result) => result,
            None if !reply.is_outcome() => return refused_op(succeeded, index, reply),
            _ => return mismatch(),
        };
        read_bytes +=
            if is_packed { RESULT_FRAME_BYTES + result.encoded_len() } else { bytes_read(op, result) };
        if read_bytes > TXN_BYTES_MAX {
            return refused_op(succeeded, index, &reads_too_large());
        }
        results.push(result.clone());
    }
    let is_complete = unread.values().all(|(reply, rest)| reply.code() == Code::Ok && rest.len() == 0);
    match replies.values().next_back().filter(|_| is_complete) {
        Some(&&Reply { version, config, gid, time_ms, .. }) => Reply {
            code: branch_code(succeeded).into(),
            version,
            config,
            gid,
            time_ms,
            results,
            ..Reply::ok()
        },
        None => mismatch(),
    }
}

// Checks what a session row relies on: it stores only outcomes, and only values whose size is limited.
fn is_result_of(op: &Op, result: &Reply) -> bool {
    let is_small = result.value.as_ref().is_none_or(|value| value.len() <= INTEGER_BYTES_MAX);
    matches!(result.code(), Code::Ok | Code::NoKey) && (is_small || matches!(op.kind, Some(Kind::Get(_))))
}

fn compared_keys(part: &Txn) -> impl Iterator<Item = (&Bytes, Detail)> {
    part.compares.iter().map(|compare| (&compare.key, Detail::of_compare(compare)))
}

fn bytes_read(op: &Op, result: &Reply) -> usize {
    result.value.as_ref().filter(|_| matches!(op.kind, Some(Kind::Get(_)))).map_or(0, Bytes::len)
}

pub(super) fn reads_too_large() -> Reply {
    let message = format!("the transaction reads more than the limit of {TXN_BYTES_MAX} bytes; split it");
    Reply::refused(Code::TooLarge, message)
}

fn branch_code(succeeded: bool) -> Code {
    if succeeded { Code::Ok } else { Code::CompareFailed }
}

// The whole branch is discarded, so the refusal has no results.
fn refused_op(succeeded: bool, index: usize, refusal: &Reply) -> Reply {
    let branch = if succeeded { "then" } else { "else" };
    let message = format!("operation {} of the {branch} branch: {}", index + 1, refusal.message);
    Reply { retry_after_ms: refusal.retry_after_ms, ..Reply::refused(refusal.code(), message) }
}

fn mismatch() -> Reply {
    Reply::refused(Code::Invalid, "the results of the shards do not match the transaction's operations")
}
