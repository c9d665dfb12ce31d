//! Applies entries in batches: many entries become one write batch and one published state machine.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_env::failpoints::probe;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::{EngineError, StateMachine, Txn, Wire};
use openraft::storage::{ApplyResponder, EntryResponder};
use prost::Message;

use super::engine::closed_error;
use super::view::{AppliedPosition, AppliedView, Replica, STATE_MACHINE_KEYS, StateMachineReader};
use crate::blocking::blocking;
use crate::invariants;
use crate::log::keys::LogKey;
use crate::raft_types::{C, Commands, Payload, Responses, StoredMembership};

/// Where a round stops taking more.
pub(crate) const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;
pub(crate) const BATCH_ENTRIES_MAX: usize = 1024;
/// A larger round may run long enough to be worth moving other tasks off this thread, which costs several wake-ups and cold caches. The
/// small writes of some hundred clients are to stay below it.
const INLINE_BYTES_MAX: usize = 256 * 1024;
/// One command of more may bring many rows, or large ones, for each of which an old one is looked for.
const INLINE_COMMAND_BYTES_MAX: usize = 32 * 1024;
/// About how many rows a command writes: a client's write, its key, its session, and now and then another.
const WRITES_PER_COMMAND: usize = 3;
/// Why a replica stops that is sound, but cannot read a command.
pub(crate) const UNKNOWN_COMMAND_ERROR: &str = "this node's software is older than a command in the log";

/// Entries to apply together.
#[derive(Default)]
pub(crate) struct ApplyBatch {
    pub entries: Vec<EntryResponder<C>>,
    bytes: usize,
    /// The last entry brings a table, whose rows only a later round sees.
    ends_with_sst: bool,
    has_large_command: bool,
}

impl ApplyBatch {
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
        self.ends_with_sst || self.bytes >= BATCH_BYTES_MAX || self.entries.len() >= BATCH_ENTRIES_MAX
    }

    /// The index of the entry that brings a table, if one does.
    pub fn sst_index(&self) -> Option<u64> {
        self.entries.last().filter(|_| self.ends_with_sst).map(|(entry, _)| entry.log_id.index)
    }

    /// Whether it is quick enough to run in the middle of other tasks.
    pub fn is_small(&self) -> bool {
        // A table gets a file.
        self.bytes <= INLINE_BYTES_MAX && !self.ends_with_sst && !self.has_large_command
    }
}

fn has_large_command(batch: &Bytes) -> bool {
    let is_large = |bytes: &Bytes| bytes.len() > INLINE_COMMAND_BYTES_MAX;
    is_large(batch)
        && pb::CommandBatch::decode(batch.clone()).is_ok_and(|decoded| decoded.commands.iter().any(is_large))
}

type PendingResponses = Vec<(ApplyResponder<C>, Responses)>;

impl<M: StateMachine> Replica<M> {
    /// Applies a round and answers it. On an error nothing of the round is visible, and the replica must stop.
    pub fn apply(&self, pending: ApplyBatch) -> Result<(), EngineError> {
        // A panic inside openraft's task would leave a node that calls itself leader and fails every write.
        let applied = catch_unwind(AssertUnwindSafe(|| self.apply_batch(pending)));
        let replies = applied.unwrap_or_else(|panic| Err(panic_to_error(&*panic)));
        let replies = replies.inspect_err(|error| self.fail(error))?;
        for (responder, responses) in replies {
            responder.send(responses);
        }
        Ok(())
    }

    fn apply_batch(&self, pending: ApplyBatch) -> Result<PendingResponses, EngineError> {
        let before = self.view.read().clone();
        let mut machine = M::clone(&before.machine);
        let applied_before = before.applied.last;
        let mut applied = before.applied;
        let mut replies = PendingResponses::with_capacity(pending.entries.len());
        let reader = StateMachineReader(before.db.engine.latest_reader());
        let mut txn = Txn::new(&reader);
        let mut sst = None;
        for (entry, responder) in pending.entries {
            if !self.allows_gaps {
                check_order(&applied, entry.log_id.index)?;
                debug_assert_eq!(invariants::entries_follow(applied.last, [entry.log_id]), Ok(()));
            }
            debug_assert!(sst.is_none(), "an entry with an SST must end its apply batch");
            let responses = match entry.payload {
                Payload::Blank => Responses::default(),
                Payload::Membership(members) => {
                    applied.membership = StoredMembership::new(Some(entry.log_id), members);
                    Responses::default()
                }
                Payload::Normal(Commands { batch, sst: entry_sst }) => {
                    if !entry_sst.is_empty() {
                        txn.offer_sideloaded();
                    }
                    let responses = apply_commands(&mut machine, &mut txn, batch)?;
                    if let Some(prefix) = txn.accepted_sideload_prefix() {
                        let (index, term) = (entry.log_id.index, entry.log_id.leader_id.term);
                        sst = Some((entry_sst, prefix.clone(), LogKey::Sst(self.id, index, term).encode()));
                    }
                    responses
                }
            };
            applied.last = Some(entry.log_id);
            replies.extend(responder.map(|responder| (responder, responses)));
        }
        machine.finish_batch(&mut txn);
        let mut batch = txn.into_batch();
        drop(reader);
        check_keys(&batch)?;
        applied.write_to(&mut batch);
        let next_index = crate::log::replica::next_index(&applied.last);
        let gc_epoch = machine.gc_epoch();
        before.db.engine.set_bulk_loading(machine.is_bulk_loading());
        if let Some((sst, prefix, log_key)) = sst {
            // Before the rest, and not while readers wait: nobody reads these rows yet.
            before.db.engine.ingest_sst(&sst, prefix, &log_key)?;
            self.faults.hit(probe::SST_INGESTED);
        }
        let db = before.db.clone();
        let after = AppliedView { machine: Arc::new(machine), db: before.db, applied };
        // Before the lock is taken, not while readers wait for it.
        db.engine.prepare_write(&batch, &|| self.is_closed());
        let old = {
            let mut view = self.view.write();
            if !Arc::ptr_eq(&view.db, &db) {
                return Err(closed_error());
            }
            assert_eq!(view.applied.last, applied_before, "two writers changed the applied state at once");
            db.engine.write(batch)?;
            std::mem::replace(&mut *view, after)
        };
        drop(old);
        self.applied_next.send_replace(next_index);
        self.gc_trigger.send_if_modified(|(_, current)| std::mem::replace(current, gc_epoch) != gc_epoch);
        Ok(replies)
    }
}

/// A gap would be applied for good, and nobody would ever know.
fn check_order(applied: &AppliedPosition, index: u64) -> Result<(), EngineError> {
    match crate::log::replica::next_index(&applied.last) {
        next_index if next_index == index => Ok(()),
        next_index => {
            Err(EngineError::corrupt(format!("a gap: entry {index} was to be applied, {next_index} is next")))
        }
    }
}

fn apply_commands<M: StateMachine>(
    machine: &mut M,
    txn: &mut Txn<'_>,
    batch: Bytes,
) -> Result<Responses, EngineError> {
    let failed = |error| EngineError::new("decode a log entry", error);
    let batch = pb::CommandBatch::decode(batch).map_err(failed)?;
    txn.reserve(WRITES_PER_COMMAND * batch.commands.len());
    let mut responses = Vec::with_capacity(batch.commands.len());
    for command in batch.commands {
        let command = decode_strict(command)?;
        responses.push(match M::may_block(&command) {
            true => blocking(|| machine.apply(txn, command))?,
            false => machine.apply(txn, command)?,
        });
    }
    Ok(Responses::new(responses))
}

/// Decodes a command of which this software knows everything.
///
/// A decoder leaves out what it does not know. Applied without it, a command would do something else here than on replicas with newer
/// software, and nobody would notice. No client can bring this about: whoever proposes encodes what it has decoded itself.
fn decode_strict<T: Wire>(stored: Bytes) -> Result<T, EngineError> {
    let len = stored.len();
    let command = T::decode_from(stored)?;
    match command.bytes_len() == len {
        true => Ok(command),
        false => Err(EngineError::corrupt(UNKNOWN_COMMAND_ERROR)),
    }
}

/// A machine that wrote over the replica's own rows would forget what was applied.
fn check_keys(batch: &flotilla_types::WriteBatch) -> Result<(), EngineError> {
    use flotilla_types::WriteOp;
    let is_reserved = |op: &WriteOp| match op {
        WriteOp::Put { key, .. } | WriteOp::Delete { key } => !STATE_MACHINE_KEYS.contains(&key.as_ref()),
        WriteOp::DeleteRange { start, end } => {
            start.as_ref() < STATE_MACHINE_KEYS.start || end.as_ref() > STATE_MACHINE_KEYS.end
        }
    };
    match batch.ops.iter().any(is_reserved) {
        true => Err(EngineError::corrupt("the machine wrote a key that starts with 0x00 or 0xff")),
        false => Ok(()),
    }
}

fn panic_to_error(panic: &(dyn std::any::Any + Send)) -> EngineError {
    let message = panic.downcast_ref::<&str>().copied().map(str::to_owned);
    let message = message.or_else(|| panic.downcast_ref::<String>().cloned());
    EngineError::corrupt(format!("apply panicked: {}", message.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use flotilla_types::engine::MemEngine;

    use super::*;
    use crate::test_machine::{Command, PUT, TestKv, command};

    fn apply(command: Bytes) -> Result<u64, EngineError> {
        let (mut machine, reader) = (TestKv::default(), MemEngine::default().view());
        let batch = pb::CommandBatch { commands: vec![command] };
        apply_commands(&mut machine, &mut Txn::new(&reader), batch.encode_to_vec().into())?;
        Ok(machine.applied())
    }

    #[test]
    fn command_with_unknown_fields_stops_apply() {
        let known = Command { inner: Some(Box::new(command(PUT, "b", ""))), ..command(PUT, "a", "1") };
        // Field 15, one byte long: here, and in the message within, which is written last.
        let newer = [&known.to_bytes()[..], &[0x7a, 1, 9]].concat();
        let mut nested = known.to_bytes().to_vec();
        let inner_len = known.inner.as_ref().map_or(0, |inner| inner.bytes_len());
        let at = nested.len() - inner_len - 1;
        assert_eq!(usize::from(nested[at]), inner_len);
        nested[at] += 3;
        nested.extend([0x7a, 1, 9]);
        for newer in [newer, nested] {
            let error = apply(newer.clone().into()).expect_err("it stops");
            assert!(
                error.context.contains("software is older") && crate::error::is_corrupt(&error),
                "{error}"
            );
            // A node that gets it from a client proposes what it knows of it.
            let proposed = Command::decode_from(newer.into()).expect("a decoder passes over it");
            assert_eq!(proposed, known);
            assert_eq!(apply(proposed.to_bytes()).expect("nothing new is left"), 1);
        }
    }
}
