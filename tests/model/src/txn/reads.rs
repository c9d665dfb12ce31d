//! Reads that bypass the log. The client begins its read again after each reply.

use super::request::{Key, Read};
use super::state::{Intent, Shard, TxnState, Value};
use super::{TxnModel, TxnMutation};

/// What the first round has found in one shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Observation {
    /// The key's value.
    pub value: Option<Value>,
    /// The key's version, or the write counter if the key is missing.
    pub version: u8,
    /// Whether the second round has found the key unchanged.
    pub is_validated: bool,
}

/// A read in progress. The default means that none is.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Reader {
    /// The values that the read's keys have had in the ideal store since it began, in ascending order.
    pub moments: Vec<[Option<Value>; 2]>,
    /// The prepare number of the intent for which a get or a scan has waited.
    pub waited_for: Option<u8>,
    /// The observations of a transaction.
    pub observations: [Option<Observation>; 2],
}

impl TxnModel {
    /// Records the present values of the read's keys in the ideal store.
    pub(super) fn record_moment(state: &mut TxnState, read: Read) {
        let moment = read.keys().map(|key| state.oracle.get(key));
        if let Err(position) = state.reader.moments.binary_search(&moment) {
            state.reader.moments.insert(position, moment);
        }
    }

    /// Queries the shard of the read's first or second key.
    pub(super) fn query(&self, state: &mut TxnState, position: usize) -> Option<()> {
        let read = self.read?;
        Self::record_moment(state, read);
        let reply = match read {
            Read::Get(key) => self.read_page(state, key, 1)?,
            Read::Scan(shard) => self.read_page(state, Key { shard, index: 0 }, 2)?,
            Read::Txn(keys) => self.read_round(state, keys[position], position)?,
        };
        if !reply.is_empty() {
            let reader = std::mem::take(&mut state.reader);
            state.oracle.wrong_reply |= !reader.moments.iter().any(|moment| moment.starts_with(&reply));
        }
        Some(())
    }

    /// Reads both keys from one state of a group, which needs no second round.
    pub(super) fn query_group(&self, state: &mut TxnState) -> Option<()> {
        let keys = self.read?.keys();
        let group = state.served(keys[1].shard)?.group;
        let read = |key: Key| {
            let is_readable = |copy: &&Shard| copy.group == group;
            let moved = state
                .other_copy
                .as_deref()
                .filter(|_| self.has_mutation(TxnMutation::GroupReadAcceptsMovedShard));
            let shard = state.served(key.shard).into_iter().chain(moved).find(is_readable)?;
            let ignores_lock = key == keys[0] && self.has_mutation(TxnMutation::GroupReadChecksPrimaryLocks);
            (shard.exclusive_lock(key.index).is_none() || ignores_lock).then(|| shard.values()[key.index])
        };
        let values = [read(keys[0])?, read(keys[1])?];
        state.oracle.wrong_reply |= values != keys.map(|key| state.oracle.get(key));
        Some(())
    }

    fn lock_for_read<'s>(&self, shard: &'s Shard, index: usize) -> Option<&'s Intent> {
        let ignores = self.has_mutation(TxnMutation::ReadsIgnoreLocks)
            || self.has_mutation(TxnMutation::ReadsIgnoreLocksWithoutRows) && shard.rows[index].is_none();
        shard.exclusive_lock(index).filter(|_| !ignores)
    }

    /// Returns the values of up to `keys_max` keys from `first` on, or nothing if the read must wait.
    fn read_page(&self, state: &mut TxnState, first: Key, keys_max: usize) -> Option<Vec<Option<Value>>> {
        let shard = state.served(first.shard)?;
        let is_later =
            |intent: &Intent| state.reader.waited_for.is_some_and(|number| intent.id.number > number);
        if let Some(intent) = self.lock_for_read(shard, first.index) {
            if !is_later(intent) {
                state.reader.waited_for = Some(intent.id.number);
                return Some(Vec::new());
            }
            // The intent was prepared during the call, and the row has not changed since.
            let at_shard_time = self.has_mutation(TxnMutation::LaterIntentReadAtShardTime);
            let is_late = if at_shard_time { shard.is_late } else { intent.is_late };
            let value = shard.values_at(is_late)[first.index];
            if value.is_none() {
                let at_counter = self.has_mutation(TxnMutation::MissIncludesReservedVersions);
                state.oracle.missed_at = Some(if at_counter { shard.counter } else { intent.counter });
            }
            return Some(vec![value]);
        }
        let is_readable = |index: &usize| {
            self.lock_for_read(shard, *index).is_none_or(|intent| {
                is_later(intent) && self.has_mutation(TxnMutation::ScanIgnoresAllLaterIntents)
            })
        };
        Some(
            (first.index..)
                .take(keys_max)
                .take_while(is_readable)
                .map(|index| shard.values()[index])
                .collect(),
        )
    }

    /// Reads or validates one key. Returns both values once the read is complete, and nothing before.
    fn read_round(&self, state: &mut TxnState, key: Key, position: usize) -> Option<Vec<Option<Value>>> {
        let shard = state.served(key.shard)?;
        let is_unlocked = |mutation| shard.exclusive_lock(key.index).is_none() || self.has_mutation(mutation);
        let mut observations = state.reader.observations;
        if let Some(observation) = observations[position] {
            observations[1 - position]?;
            is_unlocked(TxnMutation::SecondRoundIgnoresLocks).then_some(())?;
            if !self.is_unchanged(shard, key.index, observation) {
                state.reader = Reader::default();
                return Some(Vec::new());
            }
            observations[position] = Some(Observation { is_validated: true, ..observation });
        } else {
            is_unlocked(TxnMutation::FirstRoundIgnoresLocks).then_some(())?;
            let value = shard.values()[key.index];
            let version = value.and(shard.rows[key.index]).map_or(shard.counter, |row| row.version);
            let is_validated = self.has_mutation(TxnMutation::ReadSkipsValidation);
            observations[position] = Some(Observation { value, version, is_validated });
        }
        state.reader.observations = observations;
        let validated =
            |observation: Option<Observation>| Some(observation.filter(|seen| seen.is_validated)?.value);
        Some(observations.into_iter().map(validated).collect::<Option<_>>().unwrap_or_default())
    }

    /// Evaluates `Version` for a key that was present, and `AbsentSince` for one that was missing.
    fn is_unchanged(&self, shard: &Shard, index: usize, observation: Observation) -> bool {
        let is_live = shard.values()[index].is_some();
        let stored = shard.rows[index].map(|row| row.version);
        if observation.value.is_some() {
            return is_live && stored == Some(observation.version);
        }
        let expired = stored.filter(|_| !self.has_mutation(TxnMutation::AbsentSinceIgnoresExpiredRow));
        let stayed_absent = expired.unwrap_or(0).max(shard.removed[index]) <= observation.version;
        !is_live && (stayed_absent || self.has_mutation(TxnMutation::ValidationUsesAbsent))
    }
}
