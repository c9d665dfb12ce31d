//! Applies a client's write.
//!
//! The steps are: validate the write, check that the group serves the shard, look up the session, execute the
//! operations, and store the reply in the session. A frozen group stops after the session lookup. If the
//! write has an idempotency key, its record is looked up and stored along with the session.
//!
//! Ownership is checked before the session, because a session row is authoritative only in the group that
//! serves the shard. An absent shard's rows are garbage, a pulling shard's rows are incomplete, and a sealed
//! shard's rows may have been superseded at the target. The session is checked before the operations run, so
//! that a retry gets the original reply whatever has happened to the key since.

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, Txn};

use crate::api::command::Write;
use crate::api::op::{Batch, Kind};
use crate::api::{Code, Reply, WriteId};
use crate::fingerprint::fingerprint;
use crate::idempotency::IdempotencyLookup;
use crate::session::SessionLookup;
use crate::shard_txn::ShardTxn;
use crate::state_machine::ShardKv;
use crate::validate::{ValidatedWrite, is_read_only, validate_write};
use crate::values::SessionRow;
use crate::write_stager::{StagedWrite, WriteStager};

/// The maximum total size of the values that a read-only batch may return. Such batches go through the Raft
/// log, so every replica builds their replies, many per apply batch. Larger values must be read by single
/// gets, which bypass the log.
pub const READ_ONLY_BATCH_BYTES_MAX: usize = 256 * 1024;
/// The retry delay suggested to a write whose log entry has no budget left.
const RETRY_AFTER_MS: u64 = 10;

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
            // Reads need no session. A retry reads again, which is linearizable because the call is still
            // open.
            return Ok(self.stage(&write.op)?.0);
        }
        let fingerprint = fingerprint(&write.op);
        match self.lookup_session(write.id)? {
            SessionLookup::New(before) => {
                self.evict_idempotency_records(write.idempotency_id.is_some())?;
                let (reply, staged, new_record) = match self.lookup_idempotency_key(&write, fingerprint)? {
                    IdempotencyLookup::New(id) => {
                        let (reply, staged) = self.stage(&write.op)?;
                        (reply, staged, id)
                    }
                    // The session stores this reply too, because it outlives the record.
                    IdempotencyLookup::Repeat(reply) => (reply, Some(WriteStager::new(self).finish()), None),
                    IdempotencyLookup::Refused(refusal) => return Ok(refusal),
                };
                let Some(staged) = staged else { return Ok(reply) };
                if mutants::is_injected(Mutant::WrongGroupAfterApplying) && self.state.move_config().is_some()
                {
                    return staged.commit(self).map(|()| Reply::refused(Code::WrongGroup, "injected bug"));
                }
                // The `HashOrder` mutant swaps the next two steps at random, to make replicas diverge.
                // Without it, `record_first` is false.
                let record_first = mutants::hash_order();
                if record_first {
                    self.record_session(write.id, fingerprint, before.clone(), &reply)?;
                }
                staged.commit(self)?;
                if !record_first {
                    self.record_session(write.id, fingerprint, before, &reply)?;
                }
                if let Some(id) = new_record {
                    self.record_idempotency_key(id, fingerprint, &reply)?;
                }
                self.evict_sessions()?;
                Ok(reply)
            }
            SessionLookup::Duplicate(row) => Ok(row.answer(write.id, fingerprint)),
            SessionLookup::Refused(refusal) => Ok(refusal),
        }
    }

    /// Advances the shard's replicated time to `now_ms` if that is later. 0 means that the leader does not
    /// trust its clock.
    pub(crate) fn advance_time(&mut self, now_ms: u64) {
        self.has_timestamp = now_ms != 0;
        self.state.time_ms = self.state.time_ms.max(self.state.to_replicated_ms(now_ms));
    }

    // Executes `op` and returns its reply and effects. A failed compare has empty effects but is still
    // recorded in the session. A refusal has none (`None`) and is not recorded.
    fn stage(&self, op: &Kind) -> Result<(Reply, Option<StagedWrite>), EngineError> {
        // An entry is applied atomically, so all values that it changes are in memory at once.
        if self.rows.entry_bytes() >= self.limits.touched_bytes_max {
            return Ok((entry_overloaded(self.limits.touched_bytes_max), None));
        }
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
        // The values read by a batch that also writes are stored in the session row, so their limit is lower.
        let writes = !batch.ops.iter().filter_map(|op| op.kind.as_ref()).all(is_read_only);
        let max = if writes { self.limits.batch_reads_bytes_max } else { READ_ONLY_BATCH_BYTES_MAX };
        let mut read_bytes = 0;
        let mut batch_reply = Reply { version: self.state.counter, ..Reply::ok() };
        for op in batch.ops.iter().filter_map(|op| op.kind.as_ref()) {
            let reply = stager.run(op)?;
            if matches!(op, Kind::Get(_)) {
                read_bytes += reply.value.as_ref().map_or(0, |value| value.len());
            }
            if read_bytes > max {
                return Ok(batch_reads_too_large(max));
            }
            if stager.touched_bytes() > self.limits.touched_bytes_max {
                return Ok(batch_touches_too_much(self.limits.touched_bytes_max));
            }
            batch_reply.code = reply.code;
            batch_reply.message.clone_from(&reply.message);
            batch_reply.batch.push(reply);
            match batch_reply.code() {
                Code::Ok => {}
                Code::NoKey => batch_reply.code = Code::Ok.into(),
                // The whole batch is discarded, so the reply must not expose the versions that it had staged.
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
        fingerprint: u32,
        before: Option<SessionRow>,
        reply: &Reply,
    ) -> Result<(), EngineError> {
        let issued_at_ms = before.as_ref().map_or(0, |row| row.issued_at_ms).max(id.issued_at_ms);
        let row = SessionRow::from_reply(id.seq, issued_at_ms, reply);
        self.state.record_id_time(id.issued_at_ms);
        self.put_session(id, before.as_ref(), &SessionRow { fingerprint: Some(fingerprint), ..row })
    }
}

fn entry_overloaded(max: usize) -> Reply {
    let message = format!(
        "the writes just before this one touched the limit of {max} bytes of stored values per log entry; \
         retry in {RETRY_AFTER_MS} ms"
    );
    Reply { retry_after_ms: RETRY_AFTER_MS, ..Reply::refused(Code::Overloaded, message) }
}

fn batch_touches_too_much(max: usize) -> Reply {
    let message =
        format!("the stored values of the batch's keys exceed the limit of {max} bytes; split the batch");
    Reply::refused(Code::TooLarge, message)
}

fn batch_reads_too_large(max: usize) -> Reply {
    let message =
        format!("the batch reads more than the limit of {max} bytes; read the values with separate gets");
    Reply::refused(Code::TooLarge, message)
}
