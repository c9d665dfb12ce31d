//! Applies committed entries in batches. Each batch becomes one engine write and one new version of the state
//! machine, which readers see together.
//!
//! Apply must not stall the async worker threads, which also send the heartbeats of all groups. A batch with
//! few bytes starts *inline*, on the worker thread, because most such batches are cheap. If it turns out to
//! be expensive ([`super::meter`]), the attempt is dropped and the batch starts again off that thread.
//! Dropping it is safe: until its end, a batch changes only a clone of the state machine and a write buffer.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::wire::decode_strict;
use flotilla_types::{EngineError, IndexedWriteBatch, StateMachine};
use openraft::storage::EntryResponder;
use prost::Message;
use tokio::time::Instant;

use super::engine::closed_error;
use super::meter::{Execution, MeteredReader};
use super::view::{AppliedPosition, AppliedView, Replica, STATE_MACHINE_KEYS, StateMachineReader};
use crate::blocking::blocking;
use crate::code_probe;
use crate::invariants;
use crate::log::keys::LogKey;
use crate::raft_types::{C, Commands, Payload, Responses, StoredMembership};

/// An apply batch takes no more entries once it has reached this size, or `BATCH_ENTRIES_MAX` entries.
pub(crate) const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;
pub(crate) const BATCH_ENTRIES_MAX: usize = 1024;
/// Batches up to this size are applied directly on the async worker thread. A larger batch may run long
/// enough to justify `block_in_place`, which costs several thread wake-ups and cold CPU caches. The limit is
/// chosen so that the small writes of a few hundred clients stay below it.
const INLINE_BYTES_MAX: usize = 256 * 1024;
/// A batch with a command larger than this is never applied inline. Such a command may write many keys or
/// large values, and reads the old value of each.
const INLINE_COMMAND_BYTES_MAX: usize = 32 * 1024;
/// After a small batch has turned out to be expensive, no batch starts inline for this long. Each failed
/// attempt may read one large value on the worker thread.
const INLINE_PAUSE: Duration = Duration::from_secs(1);
/// A batch is written once its work has reached this many bytes, and its remaining entries form another. That
/// bounds the write buffer, which holds every value that the batch has changed.
pub(super) const BATCH_WORK_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The estimated writes per command, used to preallocate: the client's key, its session, and occasionally one
/// more.
const WRITES_PER_COMMAND: usize = 3;

/// Consecutive entries that are applied in one engine write.
#[derive(Default)]
pub(crate) struct ApplyBatch {
    pub entries: Vec<EntryResponder<C>>,
    bytes: usize,
    /// Whether the last entry has a sideloaded SST. Such an entry ends the batch, because its keys are
    /// readable only after ingestion.
    ends_with_sst: bool,
    has_large_command: bool,
    /// The index after which the batch takes no more entries.
    last_index: Option<u64>,
}

impl ApplyBatch {
    pub fn ending_at(last_index: Option<u64>) -> Self {
        Self { last_index, ..Self::default() }
    }

    pub fn push(&mut self, item: EntryResponder<C>) {
        self.bytes += match &item.0.payload {
            Payload::Normal(commands) => {
                self.ends_with_sst = !commands.sst.is_empty();
                self.has_large_command |= has_large_command(&commands.batch);
                commands.len()
            }
            _ => 64,
        };
        self.entries.push(item);
    }

    pub fn is_full(&self) -> bool {
        self.ends_with_sst
            || self.bytes >= BATCH_BYTES_MAX
            || self.entries.len() >= BATCH_ENTRIES_MAX
            || self.entries.last().is_some_and(|(entry, _)| Some(entry.log_id.index) == self.last_index)
    }

    /// Returns the index of the entry with a sideloaded SST, if there is one.
    pub fn sst_index(&self) -> Option<u64> {
        self.entries.last().filter(|_| self.ends_with_sst).map(|(entry, _)| entry.log_id.index)
    }

    /// Returns whether the batch may be cheap enough to apply on an async worker thread.
    pub fn is_small(&self) -> bool {
        // Ingesting an SST involves file I/O.
        self.bytes <= INLINE_BYTES_MAX && !self.ends_with_sst && !self.has_large_command
    }
}

fn has_large_command(batch: &Bytes) -> bool {
    let is_large = |bytes: &Bytes| bytes.len() > INLINE_COMMAND_BYTES_MAX;
    is_large(batch)
        && pb::CommandBatch::decode(batch.clone()).is_ok_and(|decoded| decoded.commands.iter().any(is_large))
}

impl<M: StateMachine> Replica<M> {
    /// Like [`Replica::apply`], but on the async worker thread, and only if that is cheap. Leaves the entries
    /// that it has not applied in `pending`.
    pub fn apply_inline(&self, pending: &mut ApplyBatch) -> Result<(), EngineError> {
        let is_small = pending.is_small();
        if is_small && self.expensive_apply_at.lock().is_none_or(|at| at.elapsed() >= INLINE_PAUSE) {
            self.apply_some(&mut pending.entries, is_small, Execution::Inline)?;
        }
        Ok(())
    }

    /// Applies a batch off the async worker thread, and sends the responses to its proposers.
    ///
    /// # Errors
    /// Fails if the engine fails, an entry is out of order or does not decode, the state machine fails,
    /// or the replica is closed. The new state is not published then, and the replica must stop.
    pub fn apply(&self, pending: ApplyBatch) -> Result<(), EngineError> {
        let is_small = pending.is_small();
        let mut entries = pending.entries;
        while !entries.is_empty() {
            blocking(|| self.apply_some(&mut entries, is_small, Execution::Unlimited))?;
        }
        Ok(())
    }

    /// Applies and removes the first of `entries`: at least one, unless an inline attempt is interrupted.
    fn apply_some(
        &self,
        entries: &mut Vec<EntryResponder<C>>,
        is_small: bool,
        execution: Execution,
    ) -> Result<(), EngineError> {
        let responses =
            self.apply_batch(entries, is_small, execution).inspect_err(|error| self.fail(error))?;
        for ((_, responder), responses) in entries.drain(..responses.len()).zip(responses) {
            if let Some(responder) = responder {
                responder.send(responses);
            }
        }
        Ok(())
    }

    /// Returns the responses of the entries that were applied.
    fn apply_batch(
        &self,
        entries: &[EntryResponder<C>],
        is_small: bool,
        execution: Execution,
    ) -> Result<Vec<Responses>, EngineError> {
        let before = self.view.read().clone();
        let mut machine = M::clone(&before.machine);
        let applied_before = before.applied.last;
        let mut applied = before.applied;
        let mut replies = Vec::with_capacity(entries.len());
        let reader = StateMachineReader(before.db.engine.latest_reader());
        let meter = MeteredReader::new(&reader, execution);
        let mut writes = IndexedWriteBatch::new(&meter);
        let mut sst = None;
        for (entry, _) in entries.iter().take_while(|_| meter.bytes() < BATCH_WORK_BYTES_MAX) {
            if !self.allows_gaps {
                check_order(&applied, entry.log_id.index)?;
                invariants::entries_follow(applied.last, [entry.log_id]).map_err(EngineError::corrupt)?;
            }
            assert!(sst.is_none(), "an entry with an SST must end its apply batch");
            let responses = match entry.payload.clone() {
                Payload::Blank => Responses::default(),
                Payload::Membership(members) => {
                    applied.membership = StoredMembership::new(Some(entry.log_id), members);
                    Responses::default()
                }
                Payload::Normal(Commands { batch, sst: entry_sst }) => {
                    if !entry_sst.is_empty() {
                        writes.offer_sideloaded();
                    }
                    let responses =
                        apply_commands(&mut machine, &mut writes, &meter, &self.large_work_bytes, batch);
                    if is_small && meter.is_expensive() {
                        *self.expensive_apply_at.lock() = Some(Instant::now());
                    }
                    if meter.is_interrupted() {
                        return Ok(Vec::new());
                    }
                    if let Some(prefix) = writes.accepted_sideload_prefix() {
                        let index = entry.log_id.index;
                        let term = entry.log_id.leader_id.term;
                        sst = Some((entry_sst, prefix.clone(), LogKey::Sst(self.id, index, term).encode()));
                    }
                    responses?
                }
            };
            applied.last = Some(entry.log_id);
            replies.push(responses);
        }
        machine.finish_batch(&mut writes);
        let mut batch = writes.into_batch();
        drop(reader);
        check_keys(&batch)?;
        applied.write_to(&mut batch);
        let ids = entries[..replies.len()].iter().map(|(entry, _)| entry.log_id);
        super::term_changes::record(&mut batch, applied_before.into_iter().chain(ids));
        let next_index = crate::log::replica_log::next_index(&applied.last);
        let gc_epoch = machine.gc_epoch();
        let has_same_actions = machine.has_same_actions(&before.machine);
        debug_assert!(!has_same_actions || machine.actions() == before.machine.actions());
        before.db.engine.set_bulk_loading(machine.is_bulk_loading());
        if let Some((sst, prefix, log_key)) = sst {
            // Ingest before the batch that records the entry as applied. This needs no view lock, because the
            // published state does not refer to these keys yet.
            before.db.engine.ingest_sst(&sst, prefix, &log_key)?;
            self.faults.hit(code_probe::SST_INGESTED);
        }
        let db = before.db.clone();
        let after = AppliedView { machine: Arc::new(machine), db: before.db, applied };
        // Wait out any write stall now, so that readers are not blocked on the view lock during it.
        db.engine.prepare_write(&batch, &|| self.is_closed());
        let (old, watched_rows) = {
            let mut view = self.view.write();
            if !Arc::ptr_eq(&view.db, &db) {
                return Err(closed_error());
            }
            assert_eq!(view.applied.last, applied_before, "two writers changed the applied state at once");
            let watched_rows = self.row_watches.written_by(&batch);
            db.engine.write(batch)?;
            (std::mem::replace(&mut *view, after), watched_rows)
        };
        drop(old);
        watched_rows.iter().for_each(|row| row.send_replace(()));
        self.applied_next.send_replace(next_index);
        self.actions_changed.send_if_modified(|()| !has_same_actions);
        self.gc_trigger.send_if_modified(|(_, current)| std::mem::replace(current, gc_epoch) != gc_epoch);
        Ok(replies)
    }
}

/// Checks that `index` is the next entry to apply. Skipping an entry would make this replica diverge silently
/// and permanently.
fn check_order(applied: &AppliedPosition, index: u64) -> Result<(), EngineError> {
    match crate::log::replica_log::next_index(&applied.last) {
        next_index if next_index == index => Ok(()),
        next_index => Err(EngineError::corrupt(format!(
            "apply found a gap: entry {index} arrived, expected entry {next_index}"
        ))),
    }
}

fn apply_commands<M: StateMachine>(
    machine: &mut M,
    writes: &mut IndexedWriteBatch<'_>,
    meter: &MeteredReader<'_>,
    large_work_bytes: &AtomicUsize,
    batch: Bytes,
) -> Result<Responses, EngineError> {
    let commands = decode_batch(batch)?;
    writes.begin_entry();
    writes.reserve(WRITES_PER_COMMAND * commands.len());
    let mut responses = Vec::with_capacity(commands.len());
    for command in commands {
        let command = decode_strict(command)?;
        let charged = writes.entry_bytes();
        let large_bytes = machine.large_work_bytes(&command);
        if large_bytes > 0 {
            // The rest of the batch is slow too, so this ends an inline attempt.
            meter.add(large_bytes)?;
            large_work_bytes.fetch_max(large_bytes, Ordering::Relaxed);
        }
        responses.push(match large_bytes > 0 || M::may_block(&command) {
            true => meter.run_blocking(|| machine.apply(writes, command))?,
            false => machine.apply(writes, command)?,
        });
        // The meter does not see the values that a command finds in the write buffer.
        meter.add(writes.entry_bytes() - charged)?;
    }
    Ok(Responses::new(responses))
}

/// Splits the payload of an entry into its encoded commands.
pub(super) fn decode_batch(batch: Bytes) -> Result<Vec<Bytes>, EngineError> {
    let batch = pb::CommandBatch::decode(batch);
    Ok(batch.map_err(|error| EngineError::new("decode a log entry", error))?.commands)
}

/// Rejects writes outside [`STATE_MACHINE_KEYS`], which could overwrite the applied position.
fn check_keys(batch: &flotilla_types::WriteBatch) -> Result<(), EngineError> {
    use flotilla_types::WriteOp;
    let is_reserved = |op: &WriteOp| match op {
        WriteOp::Put { key, .. } | WriteOp::Delete { key } => !STATE_MACHINE_KEYS.contains(&key.as_ref()),
        WriteOp::DeleteRange { start, end } => {
            start.as_ref() < STATE_MACHINE_KEYS.start || end.as_ref() > STATE_MACHINE_KEYS.end
        }
    };
    match batch.ops.iter().any(is_reserved) {
        true => Err(EngineError::corrupt("the state machine wrote a reserved key (first byte 0x00 or 0xff)")),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::Wire;
    use flotilla_types::engine::MemEngine;

    use super::*;
    use crate::test_machine::{Command, PUT, TestKv, command};

    fn apply(command: Bytes) -> Result<u64, EngineError> {
        let mut machine = TestKv::default();
        let reader = MemEngine::default().view();
        let batch = pb::CommandBatch { commands: vec![command] };
        let meter = MeteredReader::new(&reader, Execution::Unlimited);
        apply_commands(
            &mut machine,
            &mut IndexedWriteBatch::new(&meter),
            &meter,
            &AtomicUsize::new(0),
            batch.encode_to_vec().into(),
        )?;
        Ok(machine.applied())
    }

    #[test]
    fn command_with_unknown_fields_stops_apply() {
        let known = Command { inner: Some(Box::new(command(PUT, "b", ""))), ..command(PUT, "a", "1") };
        // Append unknown field 15 with a one-byte value: once to the command, and once to its nested message,
        // which is encoded last.
        let newer = [&known.to_bytes()[..], &[0x7a, 1, 9]].concat();
        let mut nested = known.to_bytes().to_vec();
        let inner_len = known.inner.as_ref().map_or(0, |inner| inner.bytes_len());
        let at = nested.len() - inner_len - 1;
        assert_eq!(usize::from(nested[at]), inner_len);
        nested[at] += 3;
        nested.extend([0x7a, 1, 9]);
        for newer in [newer, nested] {
            let error = apply(newer.clone().into()).expect_err("apply rejects unknown fields");
            let failure = crate::state::view::StorageFailure::from_error(&error);
            assert_eq!(failure.kind, crate::state::view::FailureKind::NeedsUpgrade, "{failure:?}");
            // A node that receives this command from a client proposes only the fields that it knows.
            let proposed = Command::decode_from(newer.into()).expect("decoding skips unknown fields");
            assert_eq!(proposed, known);
            assert_eq!(apply(proposed.to_bytes()).expect("re-encoding dropped the unknown field"), 1);
        }
    }
}
