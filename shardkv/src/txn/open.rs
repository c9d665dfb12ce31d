//! The intents and decisions of each shard: their rows, their copy in memory, and the index of locks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::keys::{database_bit, has_prefix};
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::wire::decode_strict;
use flotilla_types::{EngineError, Reader, ShardId, Wire, shard_of_key};
use prost::Message;

use super::retry_later;
use crate::api::op::Kind;
use crate::api::txn::{AttemptId, Decision, Inquire, Intent, IntentId, LockConflict, Prepare, Verdict};
use crate::api::{Code, FinalShardState, IntentStatus, LockMode, Reply, Txn};
use crate::databases::ALL_DATABASES;
use crate::key_sets::TRACKED_PREFIXES_MAX;
use crate::rows::{KeySpace, RowKey};
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::validate::validate_part;
use crate::write_batch::ShardWriteBatch;

/// The intents and decisions of one shard.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct OpenTxns {
    /// The intents, by prepare number.
    pub(super) intents: BTreeMap<u64, Arc<Intent>>,
    pub(super) decisions: BTreeMap<AttemptId, Arc<Decision>>,
    /// Whether a lock is exclusive, by key and prepare number.
    pub(super) locks: BTreeMap<(Bytes, u64), bool>,
    /// The databases that intents may write, as one bit for each, by prepare number.
    writers: BTreeMap<u64, u32>,
    /// Likewise those whose key sets they compare. That takes a shared lock on a whole database.
    database_locks: BTreeMap<u64, u32>,
    /// How many of `locks` belong to a large transaction, which counts towards no limit of the others.
    pub(super) large_locks: u64,
    /// The total size of the encoded [small intents](Self::small_intents).
    pub(super) intent_bytes: u64,
    /// The sum of their [`held_bytes`].
    pub(super) held_bytes: u64,
}

/// Returns the memory that `intent` and its locks take, plus what applying it will.
pub(super) fn held_bytes(intent: &Intent) -> u64 {
    intent.part.footprint() as u64 + u64::from(intent.touched_bytes)
}

impl OpenTxns {
    /// Returns the intents of the transactions that are not large.
    pub(super) fn small_intents(&self) -> impl Iterator<Item = &Arc<Intent>> {
        self.intents.values().filter(|intent| !intent.part.is_large())
    }

    /// Returns the intent of a large transaction, of which there is at most one.
    pub(crate) fn large_intent(&self) -> Option<&Intent> {
        self.intents.values().find(|intent| intent.part.is_large()).map(AsRef::as_ref)
    }

    /// Returns the intent that keeps a request from reading `key`.
    pub(crate) fn read_blocker(&self, key: &Bytes) -> Option<&Intent> {
        // An exclusive lock has one holder, so the first holder decides.
        let ((locked, number), is_exclusive) = self.locks.range((key.clone(), 0)..).next()?;
        (locked == key && *is_exclusive).then(|| &*self.intents[number])
    }

    /// Returns an intent that keeps a request from comparing the key sets of `databases`.
    pub(crate) fn key_set_blocker(&self, databases: u32) -> Option<&Intent> {
        let (number, _) = self.writers.iter().find(|(_, written)| **written & databases != 0)?;
        Some(&self.intents[number])
    }

    /// Returns the lowest and the highest prepare number of the intents that may write.
    pub(crate) fn writer_numbers(&self) -> Option<(u64, u64)> {
        Some((*self.writers.first_key_value()?.0, *self.writers.last_key_value()?.0))
    }

    /// Returns whether an intent may write a key that starts with `prefix`.
    pub(crate) fn may_write_under(&self, prefix: &Bytes) -> bool {
        let mut locks =
            self.locks.range((prefix.clone(), 0)..).take_while(|((key, _), _)| has_prefix(key, prefix));
        locks.any(|((_, number), is_exclusive)| *is_exclusive && self.writers.contains_key(number))
    }

    /// Returns an intent that keeps a request from writing `key`.
    fn write_blocker(&self, key: &Bytes) -> Option<&Intent> {
        self.lock_holder(key).or_else(|| {
            let (number, _) =
                self.database_locks.iter().find(|(_, locked)| **locked & database_bit(key) != 0)?;
            Some(&*self.intents[number])
        })
    }

    /// Returns an intent that has a lock on `key` itself.
    pub(crate) fn lock_holder(&self, key: &Bytes) -> Option<&Intent> {
        let ((locked, number), _) = self.locks.range((key.clone(), 0)..).next()?;
        (locked == key).then(|| &*self.intents[number])
    }

    /// Returns the first key from `start` on that is locked exclusively, and its intent.
    pub(crate) fn first_exclusive(&self, start: &Bytes) -> Option<(&Bytes, &Intent)> {
        let ((key, number), _) = self.locks.range((start.clone(), 0)..).find(|(_, exclusive)| **exclusive)?;
        Some((key, &self.intents[number]))
    }

    /// Returns the intent that keeps a request from reading `key`, or from writing it if `writes` is set.
    ///
    /// It does not matter here that a key with a TTL needs an exclusive lock: any lock on it is exclusive.
    fn blocker(&self, (key, writes): (&Bytes, bool)) -> Option<&Intent> {
        if writes { self.write_blocker(key) } else { self.read_blocker(key) }
    }

    /// Returns the number of intents, the oldest of them, and the number of decisions.
    pub(crate) fn status(&self) -> (u64, Option<IntentStatus>, u64) {
        let oldest = self.intents.values().next().map(|intent| IntentStatus {
            primary: intent.attempt.primary,
            prepared_at_ms: intent.prepared_at_ms,
            keys: intent.part.keys().collect::<BTreeSet<_>>().len() as u64,
        });
        (self.intents.len() as u64, oldest, self.decisions.len() as u64)
    }

    fn add_intent(&mut self, intent: Intent) {
        self.remove_intent(intent.number);
        let locks_before = self.locks.len();
        let expiring = intent.expiring_keys.iter().map(|key| (key, true));
        for (key, is_exclusive) in intent.part.accesses().chain(expiring) {
            if is_exclusive || !mutants::is_injected(Mutant::NoSharedLocks) {
                *self.locks.entry((key.clone(), intent.number)).or_default() |= is_exclusive;
            }
        }
        for (key, _) in intent.part.accesses().filter(|(_, writes)| *writes) {
            *self.writers.entry(intent.number).or_default() |= database_bit(key);
        }
        for (_, databases) in intent.part.key_set_compares() {
            *self.database_locks.entry(intent.number).or_default() |= databases;
        }
        if intent.part.is_large() {
            self.large_locks = (self.locks.len() - locks_before) as u64;
        } else {
            self.intent_bytes += intent.encoded_len() as u64;
            self.held_bytes += held_bytes(&intent);
        }
        self.intents.insert(intent.number, Arc::new(intent));
    }

    fn remove_intent(&mut self, number: u64) {
        let Some(intent) = self.intents.remove(&number) else { return };
        for key in intent.part.keys().chain(&intent.expiring_keys) {
            self.locks.remove(&(key.clone(), number));
        }
        self.writers.remove(&number);
        self.database_locks.remove(&number);
        if intent.part.is_large() {
            self.large_locks = 0;
        } else {
            self.intent_bytes -= intent.encoded_len() as u64;
            self.held_bytes -= held_bytes(&intent);
        }
        if self.intents.is_empty() {
            assert!(self.locks.is_empty(), "a lock has outlived its intent");
            assert_eq!((self.intent_bytes, self.held_bytes), (0, 0), "bytes are counted without an intent");
        }
    }
}

impl ShardKv {
    /// Returns the transaction epoch of `shard`, or `None` if the group does not serve it.
    pub fn txn_epoch(&self, shard: ShardId) -> Option<u64> {
        self.serves(shard).then(|| self.state(shard).txn_epoch)
    }

    /// Returns whether a shard that the group serves has an intent or a decision.
    pub fn has_open_txns(&self) -> bool {
        self.all_served_txns().next().is_some()
    }

    /// Returns the inquiry for each intent in the shards that the group serves, in ascending order.
    pub fn open_intents(&self) -> impl Iterator<Item = Inquire> {
        self.all_served_txns().flat_map(|(shard, open)| {
            let intents = open.intents.values();
            intents.map(move |intent| Inquire { attempt: intent.attempt, intent: intent.id(shard) })
        })
    }

    /// Returns the decisions in the shards that the group serves.
    pub fn open_decisions(&self) -> impl Iterator<Item = &Decision> {
        self.all_served_txns().flat_map(|(_, open)| open.decisions.values().map(AsRef::as_ref))
    }

    /// Returns whether the group serves the intent's shard, and the intent has not finished.
    pub fn has_intent(&self, intent: IntentId) -> bool {
        self.served_txns(ShardId(intent.shard)).is_some_and(|open| open.intents.contains_key(&intent.number))
    }

    /// Returns the intent with the lowest prepare number in `shard`, if the group serves it.
    pub fn oldest_intent(&self, shard: ShardId) -> Option<IntentId> {
        Some(self.served_txns(shard)?.intents.values().next()?.id(shard))
    }

    /// Returns the intent with the highest prepare number in `shard`, if the group serves it.
    pub fn newest_intent(&self, shard: ShardId) -> Option<IntentId> {
        Some(self.served_txns(shard)?.intents.values().next_back()?.id(shard))
    }

    /// Returns an intent for which a write of `op`, whose primary is `shard`, would be refused with
    /// `KeyLocked`.
    pub fn op_lock_conflict(&self, shard: ShardId, op: &Kind) -> Option<LockConflict> {
        if let Kind::Txn(txn) = op {
            return self.part_lock_conflict(txn);
        }
        Some(self.served_txns(shard)?.blocker((op.key()?, !op.is_read_only()))?.conflict(shard))
    }

    /// Returns an intent whose locks keep the group from executing `part`. Keys of other groups are ignored.
    pub fn part_lock_conflict(&self, part: &Txn) -> Option<LockConflict> {
        self.find_conflict(part, None)
    }

    /// Returns an intent for which `prepare` would be refused with `KeyLocked`.
    pub fn prepare_lock_conflict(&self, prepare: &Prepare) -> Option<LockConflict> {
        self.find_conflict(&prepare.part, Some(prepare.attempt))
    }

    /// Returns a refusal if `prepare` is large, and the group has the intents of another large transaction.
    pub fn refuse_second_large_txn(&self, prepare: &Prepare) -> Option<Reply> {
        if !prepare.part.is_large() {
            return None;
        }
        let mut intents = self.all_served_txns().filter_map(|(_, open)| open.large_intent());
        let message = format!(
            "group {} prepares one large transaction at a time, and shard {} has yet to decide the last one; \
             retry, and see `flotilla status` if it lasts",
            self.gid(),
            intents.find(|intent| intent.attempt != prepare.attempt)?.attempt.primary
        );
        Some(retry_later(Code::Overloaded, message))
    }

    /// Returns the [footprint](Txn::footprint) of `intent` if it is that of a large transaction, or else 0.
    pub(crate) fn large_intent_bytes(&self, intent: IntentId) -> usize {
        let found = self.served_txns(ShardId(intent.shard)).and_then(|open| open.intents.get(&intent.number));
        found.filter(|it| it.part.is_large()).map_or(0, |it| it.part.footprint())
    }

    fn find_conflict(&self, part: &Txn, own: Option<AttemptId>) -> Option<LockConflict> {
        if self.open_txns.is_empty() {
            return None;
        }
        let on_keys = part.accesses().filter_map(|(key, writes)| {
            let shard = shard_of_key(key, self.options.shards);
            Some((shard, self.served_txns(shard)?.blocker((key, writes))?))
        });
        let on_key_sets = part.key_set_compares().filter_map(|(key, databases)| {
            let shard = shard_of_key(key, self.options.shards);
            Some((shard, self.served_txns(shard)?.key_set_blocker(databases)?))
        });
        let (shard, intent) = on_keys.chain(on_key_sets).find(|(_, intent)| Some(intent.attempt) != own)?;
        Some(intent.conflict(shard))
    }

    /// Returns whether the group holds `shard` and answers for it.
    pub fn serves(&self, shard: ShardId) -> bool {
        !self.group.lost_quorum && self.shards.get(shard).is_some_and(ShardState::is_serving)
    }

    /// Returns the shards that the group [serves](Self::serves).
    pub fn served_shards(&self) -> impl Iterator<Item = ShardId> {
        let served = self.shards.iter().filter(|(_, state)| state.is_serving() && !self.group.lost_quorum);
        served.map(|(shard, _)| shard)
    }

    /// Returns the intents and decisions of `shard`, if it has any and the group serves it. A sealed shard
    /// keeps them for the final chunk, but the target may have resolved them since.
    pub(crate) fn served_txns(&self, shard: ShardId) -> Option<&OpenTxns> {
        self.open_txns.get(&shard).filter(|_| self.serves(shard)).map(AsRef::as_ref)
    }

    fn all_served_txns(&self) -> impl Iterator<Item = (ShardId, &OpenTxns)> {
        let served = self.open_txns.iter().filter(|(shard, _)| self.serves(**shard));
        served.map(|(shard, open)| (*shard, &**open))
    }

    /// Returns the locks of `shard` that a read in this mode must respect.
    pub(crate) fn locks_for_read(&self, shard: ShardId, mode: LockMode) -> Option<&OpenTxns> {
        let is_ignored = mode == LockMode::Ignore || mutants::is_injected(Mutant::ReadsIgnoreLocks);
        self.served_txns(shard).filter(|_| !is_ignored)
    }

    /// Stores an intent, and takes its locks.
    pub(super) fn put_intent(&mut self, batch: &mut ShardWriteBatch<'_, '_>, intent: Intent) {
        let stored = intent.to_bytes();
        batch
            .rows
            .put(RowKey::Intent { prefix: batch.prefix(), number: intent.number }.encode(), stored.clone());
        // The keys and values of `intent` are slices of a log entry, which they would keep in memory.
        let intent = Intent::decode_from(stored).unwrap_or(intent);
        self.change_txns(batch, |open| open.add_intent(intent));
    }

    /// Deletes an intent, and releases its locks.
    pub(super) fn delete_intent(&mut self, batch: &mut ShardWriteBatch<'_, '_>, number: u64) {
        batch.rows.delete(RowKey::Intent { prefix: batch.prefix(), number }.encode());
        self.change_txns(batch, |open| open.remove_intent(number));
    }

    pub(super) fn put_decision(&mut self, batch: &mut ShardWriteBatch<'_, '_>, decision: Decision) {
        batch.rows.put(decision_key(batch, decision.attempt), decision.to_bytes());
        self.change_txns(batch, |open| drop(open.decisions.insert(decision.attempt, Arc::new(decision))));
    }

    pub(super) fn delete_decision(&mut self, batch: &mut ShardWriteBatch<'_, '_>, attempt: AttemptId) {
        batch.rows.delete(decision_key(batch, attempt));
        self.change_txns(batch, |open| drop(open.decisions.remove(&attempt)));
    }

    // The shard's entry is removed when a state with no `txn_rows` is stored.
    fn change_txns(&mut self, batch: &mut ShardWriteBatch<'_, '_>, change: impl FnOnce(&mut OpenTxns)) {
        let open = Arc::make_mut(Arc::make_mut(&mut self.open_txns).entry(batch.shard).or_default());
        change(open);
        batch.state.txn_rows = (open.intents.len() + open.decisions.len()) as u64;
    }

    /// Reads a shard's intents and decisions into memory, when the state machine is opened.
    pub(crate) fn load_txns(&mut self, rows: &dyn Reader, shard: ShardId) -> Result<(), EngineError> {
        let state = self.state(shard);
        if state.txn_rows == 0 {
            return Ok(());
        }
        let prefix = state.prefix(shard);
        let mut open = OpenTxns::default();
        let scan = |space| rows.scan(&prefix.key(space, &[]), &prefix.key_space_end(space));
        for row in scan(KeySpace::Intent) {
            open.add_intent(decode_strict(row?.1)?);
        }
        for row in scan(KeySpace::Decision) {
            let decision: Decision = decode_strict(row?.1)?;
            open.decisions.insert(decision.attempt, Arc::new(decision));
        }
        Arc::make_mut(&mut self.open_txns).insert(shard, Arc::new(open));
        Ok(())
    }

    /// Adds the transaction state of a sealed shard to its final chunk.
    pub(crate) fn export_txns(&self, shard: ShardId, last: &mut FinalShardState) {
        let state = self.state(shard);
        last.prepares = state.prepares;
        last.txn_epoch = state.txn_epoch;
        last.removed = state.removed;
        last.removals.clone_from(&state.removals);
        last.key_set_version = state.databases.key_set_version(ALL_DATABASES);
        last.tracked_prefixes.clone_from(&state.tracked_prefixes);
        let Some(open) = self.open_txns.get(&shard) else { return };
        if !mutants::is_injected(Mutant::IntentsNotMoved) {
            last.intents = open.intents.values().map(|intent| Intent::clone(intent)).collect();
        }
        last.decisions = open.decisions.values().map(|decision| Decision::clone(decision)).collect();
    }

    /// Installs the transaction state of a final chunk that has passed [`check_moved_txns`].
    pub(crate) fn import_txns(&mut self, batch: &mut ShardWriteBatch<'_, '_>, last: &FinalShardState) {
        batch.state.prepares = batch.state.prepares.max(last.prepares);
        batch.state.txn_epoch = batch.state.txn_epoch.max(last.txn_epoch);
        batch.state.removed = batch.state.removed.max(last.removed);
        last.removals.iter().for_each(|removal| batch.state.add_removal(*removal));
        batch.state.databases.set_key_set_versions(last.key_set_version);
        batch.state.tracked_prefixes =
            last.tracked_prefixes.iter().take(TRACKED_PREFIXES_MAX).copied().collect();
        last.intents.iter().for_each(|intent| self.put_intent(batch, intent.clone()));
        last.decisions.iter().for_each(|decision| self.put_decision(batch, decision.clone()));
    }
}

/// Returns the refusal of a command that needs a locked key.
pub(crate) fn key_locked(conflict: LockConflict) -> Reply {
    let message = format!(
        "a key in shard {} is locked by a transaction that shard {} decides; retry when it has finished",
        conflict.intent.shard, conflict.primary
    );
    retry_later(Code::KeyLocked, message)
}

/// Checks the intents and decisions in the final chunk of `shard`.
pub(crate) fn check_moved_txns(last: &FinalShardState, shard: u32, shards: u32) -> Result<(), &'static str> {
    let is_valid_intent = |intent: &Intent| {
        (1..=last.prepares).contains(&intent.number)
            && !intent.part.is_large()
            && validate_part(&intent.part, ShardId(shard), shards).is_ok()
    };
    let is_valid_decision = |decision: &Decision| {
        decision.attempt.primary == shard && matches!(decision.verdict(), Verdict::Then | Verdict::Else)
    };
    let is_valid = last.intents.iter().all(is_valid_intent) && last.decisions.iter().all(is_valid_decision);
    if is_valid { Ok(()) } else { Err("an intent or a decision is invalid") }
}

fn decision_key(batch: &ShardWriteBatch<'_, '_>, attempt: AttemptId) -> Vec<u8> {
    RowKey::Decision { prefix: batch.prefix(), epoch: attempt.epoch, nonce: attempt.nonce }.encode()
}
