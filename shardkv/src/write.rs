//! Applies a client's write.
//!
//! The steps are: validate the write, check that the group serves the shard, look up the session, execute the
//! operations, and store the reply in the session. A frozen group stops after the session lookup. If the
//! write has an idempotency key, its record is looked up and stored along with the session. The commit of a
//! transaction across groups is such a write too, which also stores its decision. A transaction may write
//! any shards of the group, and has its session in its primary shard.
//!
//! Ownership is checked before the session, because a session row is authoritative only in the group that
//! serves the shard. An absent shard's rows are garbage, a pulling shard's rows are incomplete, and a sealed
//! shard's rows may have been superseded at the target. The session is checked before the operations run, so
//! that a retry gets the original reply whatever has happened to the key since.

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, IndexedWriteBatch, Reader};

use crate::api::command::{TxnResult, Write};
use crate::api::op::Kind;
use crate::api::{Code, Reply, Response};
use crate::fingerprint::fingerprint;
use crate::idempotency::IdempotencyLookup;
use crate::options::KvLimits;
use crate::session::SessionLookup;
use crate::state_machine::ShardKv;
use crate::txn::{StagedShards, key_locked};
use crate::validate::{ValidatedWrite, validate_write};
use crate::values::SessionRow;
use crate::write_batch::{ShardWriteBatch, read_session};
use crate::write_stager::{StagedWrite, WriteStager};

/// The retry delay suggested to a write whose log entry has no budget left.
const RETRY_AFTER_MS: u64 = 10;

impl ShardKv {
    pub(crate) fn write(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        write: Write,
    ) -> Result<Response, EngineError> {
        let write = match validate_write(write, self.options.shards) {
            Ok(write) => write,
            Err(refusal) => return Ok(self.with_gid(refusal).into()),
        };
        if let Some(commit) = write.commit.as_ref().filter(|_| !self.is_frozen()) {
            self.forget(rows, &commit.forget);
        }
        let reply = self.write_validated(rows, &write)?;
        let decision = write.commit.and_then(|commit| self.decision(write.shard, commit.attempt).cloned());
        Ok(Response { reply: Some(reply), txn: decision.map(|it| TxnResult::Committed(Box::new(it))) })
    }

    fn write_validated(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        write: &ValidatedWrite,
    ) -> Result<Reply, EngineError> {
        let shard = write.shard;
        if let Some(refusal) = self.refuse_unless_serving(shard) {
            return Ok(refusal);
        }
        if self.is_frozen() && !mutants::is_injected(Mutant::FreezeAtProposeOnly) {
            return self.write_while_frozen(rows, write);
        }
        self.release_holds_for_write(write);
        self.discard_large_replies(rows, write)?;
        let mut others = StagedShards::new();
        let mut batch = self.shard_batch(rows, shard);
        let (reply, is_executed) = batch.write(write, self, &mut others)?;
        if let Some(commit) = write.commit.as_ref().filter(|_| is_executed) {
            self.record_decision(&mut batch, commit, &reply);
        }
        self.store_shard_deferred(shard, batch.state);
        for (other, staged) in others {
            let mut batch = self.shard_batch(rows, other);
            // Even a refusal can reveal that a key has expired, so the time advances in any case.
            batch.advance_time(write.now_ms);
            if is_executed {
                staged.commit(&mut batch)?;
            }
            self.store_shard_deferred(other, batch.state);
        }
        Ok(self.served_reply(shard, reply))
    }

    // Returns a refusal if `write` needs a shard that the group does not serve, or a key that is locked.
    fn refuse_unless_executable(&self, write: &ValidatedWrite) -> Option<Reply> {
        if !matches!(write.op, Kind::Txn(_)) {
            return self.op_lock_conflict(write.shard, &write.op).map(key_locked);
        }
        if let Some(shard) = write.parts.keys().find(|shard| !self.serves(**shard)) {
            let message = format!("shard {shard} is not in the group of the transaction's primary; retry");
            return Some(Reply::refused(Code::OutDated, message));
        }
        write.parts.values().find_map(|part| self.part_lock_conflict(part)).map(key_locked)
    }

    /// Answers `write` from its session if it is a retry. Changes no state, not even the session floor.
    pub(crate) fn stored_reply(
        &self,
        rows: &dyn Reader,
        write: &ValidatedWrite,
    ) -> Result<Option<Reply>, EngineError> {
        if write.op.is_read_only() {
            return Ok(None);
        }
        let state = self.state(write.shard);
        let id = write.id;
        let stored = read_session(rows, state.prefix(write.shard), id.into())?;
        let row = stored.filter(|row| row.issued_at_ms > state.floor_ms && row.seq == id.seq);
        Ok(row.map(|row| self.served_reply(write.shard, row.answer(id, fingerprint(&write.op)))))
    }
}

impl ShardWriteBatch<'_, '_> {
    // Returns the reply, and whether this command executed the write. If not, the reply is a refusal or that
    // of an earlier command. `others` receives the effects on other shards, for the caller to commit.
    fn write(
        &mut self,
        write: &ValidatedWrite,
        kv: &ShardKv,
        others: &mut StagedShards,
    ) -> Result<(Reply, bool), EngineError> {
        self.advance_time(write.now_ms);
        if write.op.is_read_only() {
            // Reads need no session. A retry reads again, which is linearizable because the call is still
            // open.
            return self.stage(write, kv, others).map(|(reply, staged)| (reply, staged.is_some()));
        }
        let fingerprint = fingerprint(&write.op);
        let before = match self.lookup_session(write.id)? {
            SessionLookup::New(before) => before,
            SessionLookup::Duplicate(row) => return Ok((row.answer(write.id, fingerprint), false)),
            SessionLookup::Refused(refusal) => return Ok((refusal, false)),
        };
        if before.is_none()
            && let Some(refusal) = self.admit_session(write.account)?
        {
            return Ok((refusal, false));
        }
        self.evict_idempotency_records(write)?;
        let lookup = self.lookup_idempotency_key(write, fingerprint)?;
        let is_new = matches!(lookup, IdempotencyLookup::New(_));
        let (reply, staged, new_record) = match lookup {
            IdempotencyLookup::New(id) => {
                let (reply, staged) = self.stage(write, kv, others)?;
                (reply, staged, id)
            }
            // The session stores this reply too, because it outlives the record.
            IdempotencyLookup::Repeat(reply) => (reply, Some(WriteStager::new(self).finish()), None),
            IdempotencyLookup::Refused(refusal) => return Ok((refusal, false)),
        };
        let Some(staged) = staged else { return Ok((reply, false)) };
        if let Some(refusal) = self.admit_reply(write.account, before.as_ref(), &reply)? {
            return Ok((refusal, false));
        }
        if let Some(refusal) = new_record.and_then(|_| self.admit_large_reply(write.account, &reply)) {
            return Ok((refusal, false));
        }
        if mutants::is_injected(Mutant::WrongGroupAfterApplying) && self.state.move_config().is_some() {
            return staged.commit(self).map(|()| (Reply::refused(Code::WrongGroup, "injected bug"), false));
        }
        let record = |batch: &mut Self| {
            batch.record_session(write, fingerprint, before, &reply)?;
            let Some(id) = new_record else { return Ok(()) };
            batch.record_idempotency_key(id, write.account, fingerprint, &reply)
        };
        // In an archived shard, the commit's events carry the recorded rows. The `HashOrder` mutant swaps the
        // two steps at random, to make replicas diverge.
        if self.is_archived() || mutants::hash_order() {
            record(self)?;
            staged.commit(self)?;
        } else {
            staged.commit(self)?;
            record(self)?;
        }
        self.evict_sessions()?;
        Ok((reply, is_new))
    }

    /// Executes `write` and returns its reply and effects. A failed compare-and-set has empty effects but is
    /// still recorded in the session. A refusal has none (`None`) and is not recorded.
    pub(crate) fn stage(
        &mut self,
        write: &ValidatedWrite,
        kv: &ShardKv,
        others: &mut StagedShards,
    ) -> Result<(Reply, Option<StagedWrite>), EngineError> {
        let commit = write.commit.as_deref();
        let refusal = commit
            .and_then(|commit| self.refuse_commit(commit.attempt, kv.served_txns(self.shard)))
            .or_else(|| kv.refuse_unless_executable(write))
            .or_else(|| refuse_if_entry_is_full(self.rows, &self.limits));
        if let Some(refusal) = refusal {
            return Ok((refusal, None));
        }
        if let Kind::Txn(txn) = &write.op {
            let reply = kv.stage_txn(self.rows, write, txn, others)?;
            let own = others.remove(&self.shard).filter(|_| reply.is_outcome());
            return Ok((reply, own));
        }
        if let Kind::Keyspace(op) = &write.op {
            let (reply, changes) = self.stage_keyspace(op)?;
            return Ok((reply, changes.map(StagedWrite::of_keyspace)));
        }
        let mut stager = WriteStager::new(self);
        let reply = stager.run(&write.op)?;
        match reply.code() {
            Code::Ok | Code::NoKey => Ok((reply, Some(stager.finish()))),
            Code::CompareFailed => Ok((reply, Some(WriteStager::new(self).finish()))),
            _ => Ok((reply, None)),
        }
    }

    fn record_session(
        &mut self,
        write: &ValidatedWrite,
        fingerprint: u32,
        before: Option<SessionRow>,
        reply: &Reply,
    ) -> Result<(), EngineError> {
        let ValidatedWrite { id, account, .. } = *write;
        let issued_at_ms = before.as_ref().map_or(0, |row| row.issued_at_ms).max(id.issued_at_ms);
        let row = SessionRow::from_reply(id.seq, issued_at_ms, fingerprint, reply);
        self.state.record_id_time(id.issued_at_ms);
        self.put_session(id, before.as_ref(), &SessionRow { account, ..row })
    }
}

/// Returns a refusal if the earlier commands of this log entry have used up its budget. An entry is applied
/// atomically, so all values that it changes are in memory at once.
pub(crate) fn refuse_if_entry_is_full(rows: &IndexedWriteBatch<'_>, limits: &KvLimits) -> Option<Reply> {
    let max = limits.touched_bytes_max;
    (rows.entry_bytes() >= max).then(|| entry_overloaded(max))
}

fn entry_overloaded(max: usize) -> Reply {
    let message = format!(
        "the writes just before this one touched the limit of {max} bytes of stored values per log entry; \
         retry in {RETRY_AFTER_MS} ms"
    );
    Reply { retry_after_ms: RETRY_AFTER_MS, ..Reply::refused(Code::Overloaded, message) }
}
