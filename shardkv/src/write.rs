//! A client's write, from the log to the rows.
//!
//! The order: shape, ownership, session, freeze, operation. Ownership stands before the session because a session row is only
//! authoritative where the shard is served: an absent shard's rows are garbage, a pulling one's are half a copy, and a
//! sealed one's have an heir that may know more. Each of these answers with the group to ask. Among groups that serve
//! (at most one at any configuration) the session decides first, so that a retry hears the answer it missed whatever
//! has happened to the key since.

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, Txn};

use crate::api::command::Write;
use crate::api::op::{Batch, Kind};
use crate::api::{Code, Reply, WriteId};
use crate::session::SessionLookup;
use crate::shard_txn::ShardTxn;
use crate::staging::{StagedWrite, WriteStager};
use crate::state_machine::ShardKv;
use crate::validate::{ValidatedWrite, is_read_only, validate_write};
use crate::values::SessionRow;

/// The most bytes of values that a batch of reads alone may answer. Many such batches can be in one round of applies, on
/// every replica; larger reads go one by one, past the log.
const READ_ONLY_BATCH_BYTES_MAX: usize = 256 * 1024;

impl ShardKv {
    pub(crate) fn write(&mut self, rows: &mut Txn<'_>, write: Write) -> Result<Reply, EngineError> {
        let validated = match validate_write(write, self.options.shards) {
            Ok(validated) => validated,
            Err(refusal) => return Ok(self.with_gid(refusal)),
        };
        let shard = validated.shard;
        if let Some(refusal) = self.refuse_unless_serving(shard) {
            return Ok(refusal);
        }
        if self.is_frozen() && !mutants::is_injected(Mutant::FreezeAtProposeOnly) {
            return if is_read_only(&validated.op) {
                let reply = self.begin_txn(rows, shard).stage(&validated.op)?.0;
                Ok(self.served_reply(shard, reply))
            } else {
                self.write_while_frozen(&*rows, &validated)
            };
        }
        let mut txn = self.begin_txn(rows, shard);
        let reply = txn.write(validated)?;
        let state = txn.state;
        self.store_shard_deferred(shard, state);
        Ok(self.served_reply(shard, reply))
    }
}

impl ShardTxn<'_, '_> {
    fn write(&mut self, write: ValidatedWrite) -> Result<Reply, EngineError> {
        self.advance_time(write.now_ms);
        if is_read_only(&write.op) {
            // Nothing to remember: a retry reads again, within the time of the same call.
            return Ok(self.stage(&write.op)?.0);
        }
        match self.lookup_session(write.id)? {
            SessionLookup::New(before) => {
                let (reply, staged) = self.stage(&write.op)?;
                let Some(staged) = staged else { return Ok(reply) };
                if mutants::is_injected(Mutant::WrongGroupAfterApplying) && self.state.move_config().is_some()
                {
                    return staged.commit(self).map(|()| Reply::refused(Code::WrongGroup, "planted"));
                }
                let record_first = mutants::hash_order();
                if record_first {
                    self.record_session(write.id, before.clone(), &reply)?;
                }
                staged.commit(self)?;
                if !record_first {
                    self.record_session(write.id, before, &reply)?;
                }
                self.evict_sessions()?;
                Ok(reply)
            }
            SessionLookup::Duplicate(row) => Ok(row.into_reply()),
            SessionLookup::Refused(refusal) => Ok(refusal),
        }
    }

    /// Moves the shard's time on. It never goes back; 0 is a leader that does not trust its clock.
    pub(crate) fn advance_time(&mut self, now_ms: u64) {
        self.has_timestamp = now_ms != 0;
        self.state.time_ms = self.state.time_ms.max(now_ms);
    }

    // The reply and what to commit with it (which is nothing after a failed compare); no staging: a refusal.
    fn stage(&self, op: &Kind) -> Result<(Reply, Option<StagedWrite>), EngineError> {
        let mut stager = WriteStager::new(self);
        let reply = match op {
            Kind::Batch(batch) => self.run_batch(&mut stager, batch)?,
            single => stager.run(single)?,
        };
        match reply.code() {
            Code::Ok | Code::NoKey => Ok((reply, Some(stager.finish()))),
            Code::CompareFailed => Ok((reply, Some(WriteStager::new(self).finish()))),
            _ => Ok((reply, None)),
        }
    }

    fn run_batch(&self, stager: &mut WriteStager<'_, '_, '_>, batch: &Batch) -> Result<Reply, EngineError> {
        // What a writing batch reads is remembered for its retries, so it is bounded; a reading one's travels once.
        let writes = !batch.ops.iter().filter_map(|op| op.kind.as_ref()).all(is_read_only);
        let max = if writes { self.limits.batch_reads_bytes_max } else { READ_ONLY_BATCH_BYTES_MAX };
        let mut read_bytes = 0;
        let mut batch_reply = Reply { version: self.state.counter, ..Reply::ok() };
        for op in batch.ops.iter().filter_map(|op| op.kind.as_ref()) {
            let reply = stager.run(op)?;
            read_bytes += reply.value.as_ref().map_or(0, |value| value.len());
            if read_bytes > max {
                return Ok(batch_reads_too_large(max));
            }
            batch_reply.code = reply.code;
            batch_reply.message.clone_from(&reply.message);
            batch_reply.batch.push(reply);
            match batch_reply.code() {
                Code::Ok => {}
                Code::NoKey => batch_reply.code = Code::Ok.into(),
                // Nothing of it happens, so no version beyond the present one may be named.
                _ => {
                    batch_reply
                        .batch
                        .iter_mut()
                        .for_each(|reply| reply.version = reply.version.min(batch_reply.version));
                    return Ok(batch_reply);
                }
            }
        }
        batch_reply.version = stager.counter();
        Ok(batch_reply)
    }

    fn record_session(
        &mut self,
        id: WriteId,
        before: Option<SessionRow>,
        reply: &Reply,
    ) -> Result<(), EngineError> {
        let issued_at_ms = before.as_ref().map_or(0, |row| row.issued_at_ms).max(id.issued_at_ms);
        let row = SessionRow::from_reply(id.seq, issued_at_ms, reply);
        self.put_session(id, before.as_ref(), &row)
    }
}

fn batch_reads_too_large(max: usize) -> Reply {
    let message = format!(
        "a batch that reads more than {max} bytes: read less in it, or read in a batch without writes"
    );
    Reply::refused(Code::TooLarge, message)
}
