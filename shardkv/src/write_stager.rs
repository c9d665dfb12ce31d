//! Executes the operations of one write in a private buffer. Each operation sees the effects of the earlier
//! ones, and the buffer is committed or dropped as a whole, which makes a transaction atomic.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};
use flotilla_keyspace::Changes;
use flotilla_types::EngineError;
use flotilla_types::keys::{is_hidden, is_reserved};
use flotilla_types::limits::VALUE_BYTES_MAX;

use crate::api::feed::{Event, EventKind};
use crate::api::op::{Append, CompareAndSet, Expected, Expire, Increment, KeepAlive, Kind, Put};
use crate::api::txn::{Condition, Intent};
use crate::api::{Code, Compare, Op, Reply, RowKind, Txn, ValueType};
use crate::collections::garbage_key_of;
use crate::expiry::Deadlines;
use crate::validate::too_large;
use crate::values::DataRow;
use crate::write_batch::{RowLocation, ShardWriteBatch};

/// The maximum length of a value that an increment reads or writes.
pub(crate) const INTEGER_BYTES_MAX: usize = "-9223372036854775808".len();

/// A stored value that is read from the engine but not kept in memory counts this many times less.
const SKIPPED_VALUE_DIVISOR: usize = 8;

/// How much of a key's row a stager holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    /// The version, the type and the expiry time. The value is left empty.
    Header,
    /// The whole row.
    Value,
}

impl Detail {
    /// Returns what evaluating `compare` needs.
    pub(crate) fn of_compare(compare: &Compare) -> Self {
        if matches!(compare.condition, Some(Condition::Value(_))) { Self::Value } else { Self::Header }
    }

    /// Returns what executing `op` needs.
    pub(crate) fn of_op(op: &Op) -> Self {
        if matches!(op.kind, Some(Kind::Put(_) | Kind::Delete(_))) { Self::Header } else { Self::Value }
    }
}

/// A write in progress: the keys that it has touched, and the resulting write counter.
#[derive(Clone)]
pub(crate) struct WriteStager<'s, 'w, 't> {
    batch: &'s ShardWriteBatch<'w, 't>,
    keys: StagedKeys,
    /// The version before the first one that the write takes.
    base: u64,
    counter: u64,
    touched_bytes: usize,
    /// Whether the expiry of a row that is replaced takes a version, for its event.
    is_watched: bool,
}

/// A map of staged keys that avoids allocating in the common case of a single key.
#[derive(Clone, Default)]
struct StagedKeys {
    single: Option<(Bytes, StagedKey)>,
    /// All keys, once there are two or more. Values are boxed because a B-tree node always allocates space
    /// for eleven of them.
    multiple: BTreeMap<Bytes, Box<StagedKey>>,
}

#[derive(Clone)]
struct StagedKey {
    location: RowLocation,
    row: Option<DataRow>,
    detail: Detail,
    /// Whether the key exists after its latest change, or `None` if it has not been changed.
    exists: Option<bool>,
    /// The version of the latest change.
    version: u64,
    /// Whether that change is a keep-alive, after which the row still has its earlier version.
    is_kept_alive: bool,
    /// The version that reports the expiry of the stored row, if a change has replaced it in a watched shard.
    expired_version: Option<u64>,
    /// The version at which a change last created the key, or 0.
    created_version: u64,
    /// The latest expiry time of an expired row that a change has replaced or has not stored, or 0.
    expired_at_ms: u64,
    /// The generations of the metadata rows that changes have put, whether or not those remain.
    generations: Vec<u128>,
}

/// The effects of a fully executed write, ready to be committed.
pub(crate) struct StagedWrite {
    keys: StagedKeys,
    /// The effects of a keyspace request, which stages no keys.
    keyspace: Option<Changes>,
    base: u64,
    counter: u64,
}

impl StagedKeys {
    fn get(&self, key: &Bytes) -> Option<&StagedKey> {
        match &self.single {
            Some((single, staged)) => (single == key).then_some(staged),
            None => self.multiple.get(key).map(AsRef::as_ref),
        }
    }

    fn get_mut(&mut self, key: &Bytes) -> Option<&mut StagedKey> {
        match &mut self.single {
            Some((single, staged)) => (*single == *key).then_some(staged),
            None => self.multiple.get_mut(key).map(AsMut::as_mut),
        }
    }

    /// Adds a key, or replaces it.
    fn insert(&mut self, key: Bytes, staged: StagedKey) {
        if self.single.as_ref().is_none_or(|(single, _)| *single == key) && self.multiple.is_empty() {
            self.single = Some((key, staged));
            return;
        }
        let all = self.single.take().into_iter().chain([(key, staged)]);
        self.multiple.extend(all.map(|(key, staged)| (key, Box::new(staged))));
    }

    fn into_sorted(self) -> impl Iterator<Item = (Bytes, StagedKey)> {
        self.single.into_iter().chain(self.multiple.into_iter().map(|(key, staged)| (key, *staged)))
    }
}

impl<'s, 'w, 't> WriteStager<'s, 'w, 't> {
    pub(crate) fn new(batch: &'s ShardWriteBatch<'w, 't>) -> Self {
        let base = batch.state.counter;
        let is_watched = batch.is_watched();
        Self { batch, keys: StagedKeys::default(), base, counter: base, touched_bytes: 0, is_watched }
    }

    /// Returns a stager whose writes take the versions that `intent` has reserved.
    pub(crate) fn for_intent(batch: &'s ShardWriteBatch<'w, 't>, intent: &Intent) -> Self {
        Self {
            base: intent.counter,
            counter: intent.counter,
            is_watched: intent.was_watched,
            ..Self::new(batch)
        }
    }

    /// Continues a write that has been staged in the same state of the shard.
    pub(crate) fn resume(batch: &'s ShardWriteBatch<'w, 't>, staged: StagedWrite) -> Self {
        Self { keys: staged.keys, counter: staged.counter, ..Self::new(batch) }
    }

    /// Starts [`Self::touched_bytes`] at what the command has touched so far, in all its shards.
    pub(crate) fn after_touching(self, touched_bytes: usize) -> Self {
        Self { touched_bytes, ..self }
    }

    /// Returns how much the stored values of the keys staged so far count towards a transaction's limit.
    pub(crate) fn touched_bytes(&self) -> usize {
        self.touched_bytes
    }

    // Stages a key as it is stored. The engine reads a whole row to return any part of it, so even a put or a
    // delete costs its log entry the size of the old value.
    fn touch(&mut self, key: &Bytes, detail: Detail) -> Result<(), EngineError> {
        let (location, row) = match detail {
            Detail::Value => self.batch.read_for_update(key)?,
            Detail::Header => {
                let location = self.batch.locate(key)?;
                let header = location.header();
                (location, header)
            }
        };
        let divisor = if detail == Detail::Header { SKIPPED_VALUE_DIVISOR } else { 1 };
        self.touched_bytes += location.value_bytes() / divisor;
        self.batch.rows.charge(location.value_bytes());
        self.keys.insert(
            key.clone(),
            StagedKey {
                location,
                row,
                detail,
                exists: None,
                version: 0,
                is_kept_alive: false,
                expired_version: None,
                created_version: 0,
                expired_at_ms: 0,
                generations: Vec::new(),
            },
        );
        Ok(())
    }

    /// Returns the write counter after the operations staged so far.
    pub(crate) fn counter(&self) -> u64 {
        self.counter
    }

    pub(crate) fn finish(self) -> StagedWrite {
        StagedWrite { keys: self.keys, keyspace: None, base: self.base, counter: self.counter }
    }

    /// Returns whether all comparisons of `txn` hold. It must be called before any operation runs.
    pub(crate) fn all_hold(&mut self, txn: &Txn) -> Result<bool, EngineError> {
        let batch = self.batch;
        if batch.state.is_txn_too_old(txn) {
            return Ok(txn.compares.is_empty());
        }
        for compare in &txn.compares {
            let time_ms = batch.state.time_of(&compare.key);
            let stored = self.stored_row(&compare.key, Detail::of_compare(compare))?;
            let holds = match (&compare.condition, stored.filter(|row| !row.is_expired(time_ms))) {
                (Some(Condition::Value(value)), Some(row)) => {
                    !row.value_type.is_collection() && row.value == *value
                }
                (Some(Condition::Version(version)), row) => row.map_or(0, |row| row.version) == *version,
                // In a grace period, a get reports a later expiry time than the stored one.
                (Some(Condition::Unchanged(seen)), Some(row)) => {
                    let expires_at_ms = row.expires_at_ms.saturating_sub(batch.state.clock.offset_ms);
                    row.version == seen.version && expires_at_ms <= seen.expires_at_ms
                }
                (Some(Condition::Exists(exists)), row) => row.is_some() == *exists,
                // A row that was written after `version` is still stored, or its removal is recorded.
                (Some(Condition::AbsentSince(version)), None) => {
                    stored.map_or(0, |row| row.version).max(batch.state.removed_version(&compare.key))
                        <= *version
                }
                (Some(Condition::KeySetVersion(set)), _) => {
                    batch.state.databases.key_set_version(set.databases) == set.version
                }
                _ => false,
            };
            if !holds {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the deadlines of the staged keys that `part` observes, as they are stored.
    pub(crate) fn deadlines(&self, part: &Txn, now_ms: u64) -> Deadlines {
        let of_key = |key: &Bytes| {
            let row = self.keys.get(key)?.location.header();
            Some(self.batch.state.deadlines_of(key, row.as_ref(), now_ms))
        };
        part.observed_keys()
            .filter(|key| !is_hidden(key))
            .filter_map(of_key)
            .fold(Deadlines::default(), Deadlines::merge)
    }

    /// Executes one operation other than a transaction or a keyspace request. After a refusal or a failed
    /// compare, the caller must drop the stager.
    pub(crate) fn run(&mut self, op: &Kind) -> Result<Reply, EngineError> {
        if let Some(key) = op.key().filter(|_| needs_string(op))
            && let Some(refusal) = self.live_row(key)?.and_then(|row| row.value_type.refuse_unless_string())
        {
            return Ok(refusal);
        }
        match op {
            Kind::Get(get) => Ok(self.get(&get.key)?),
            Kind::Put(put) => self.put(put),
            Kind::Append(append) => self.append(append),
            Kind::Delete(delete) => self.delete(&delete.key),
            Kind::CompareAndSet(cas) => self.compare_and_set(cas),
            Kind::Increment(increment) => self.increment(increment),
            Kind::Expire(expire) => self.expire(expire),
            Kind::KeepAlive(keep_alive) => self.keep_alive(keep_alive),
            Kind::Txn(_) | Kind::Keyspace(_) => {
                Ok(Reply::refused(Code::Invalid, "transactions cannot be nested"))
            }
        }
    }

    fn get(&mut self, key: &Bytes) -> Result<Reply, EngineError> {
        let state = &self.batch.state;
        Ok(match self.live_row(key)? {
            None => self.no_key(),
            Some(row) => state.read_row(row, state.time_of(key)),
        })
    }

    fn put(&mut self, put: &Put) -> Result<Reply, EngineError> {
        let expires_at_ms = match self.batch.new_deadline(put.ttl_ms, put.expires_at_ms) {
            Ok(at) => at,
            Err(refusal) => return Ok(refusal),
        };
        self.stored_row(&put.key, Detail::Header)?;
        Ok(self.set_typed(&put.key, put.value_type(), Some((put.value.clone(), expires_at_ms))))
    }

    fn delete(&mut self, key: &Bytes) -> Result<Reply, EngineError> {
        let time_ms = self.batch.state.time_of(key);
        let exists = self.stored_row(key, Detail::Header)?.is_some_and(|row| !row.is_expired(time_ms));
        Ok(if exists { self.set(key, None) } else { self.no_key() })
    }

    fn append(&mut self, append: &Append) -> Result<Reply, EngineError> {
        let (old, expires_at_ms) = match self.live_row(&append.key)? {
            None => (Bytes::new(), 0),
            Some(row) => (row.value.clone(), row.expires_at_ms),
        };
        let len = old.len() + append.suffix.len();
        if len > VALUE_BYTES_MAX {
            return Ok(too_large("the value after the append", len, VALUE_BYTES_MAX));
        }
        // Drop the staged reference, so that later appends to the key extend the first one's copy in place.
        self.keys.get_mut(&append.key).expect("the key was loaded").row = None;
        let mut value = old.try_into_mut().unwrap_or_else(|shared| {
            let mut copy = BytesMut::with_capacity(len);
            copy.extend_from_slice(&shared);
            copy
        });
        value.extend_from_slice(&append.suffix);
        Ok(Reply { length: len as u64, ..self.set(&append.key, Some((value.freeze(), expires_at_ms))) })
    }

    fn increment(&mut self, increment: &Increment) -> Result<Reply, EngineError> {
        let Increment { key, delta, ttl_ms } = increment;
        let (old, expiry) = match self.live_row(key)? {
            None => (Some(0), self.batch.new_deadline(*ttl_ms, 0)),
            Some(row) => (parse_integer(&row.value), Ok(row.expires_at_ms)),
        };
        let Some(old) = old else {
            let message = "the value is not a signed 64-bit integer in plain decimal, such as -12; put one \
                           or delete the key";
            return Ok(Reply::refused(Code::NotAnInteger, message));
        };
        let Some(new) = old.checked_add(*delta) else {
            let min = i64::MIN;
            let max = i64::MAX;
            let message = format!("adding {delta} would leave the range {min} to {max}; reset the key");
            return Ok(Reply::refused(Code::Overflow, message));
        };
        let created = match expiry {
            Ok(expires_at_ms) => self.set(key, Some((new.to_string().into(), expires_at_ms))).created,
            Err(refusal) => return Ok(refusal),
        };
        Ok(Reply { created, ..self.get(key)? })
    }

    fn expire(&mut self, expire: &Expire) -> Result<Reply, EngineError> {
        let Some(row) = self.live_row(&expire.key)? else { return Ok(self.no_key()) };
        let value = row.value.clone();
        let value_type = row.value_type;
        let written = match self.batch.new_deadline(expire.ttl_ms, expire.expires_at_ms) {
            Ok(at_ms) => self.set_typed(&expire.key, value_type, Some((value, at_ms))),
            Err(refusal) => return Ok(refusal),
        };
        let Reply { ttl_ms, expires_at_ms, .. } = self.get(&expire.key)?;
        Ok(Reply { ttl_ms, expires_at_ms, ..written })
    }

    // The row keeps its version, but the write counter advances: key sets and backups rely on it to show that
    // a row has changed.
    fn keep_alive(&mut self, keep_alive: &KeepAlive) -> Result<Reply, EngineError> {
        let KeepAlive { key, ttl_ms, expected_version } = keep_alive;
        let Some(row) = self.live_row(key)?.cloned() else { return Ok(self.no_key()) };
        let version = row.version;
        if *expected_version != 0 && *expected_version != version {
            return Ok(Reply { code: Code::CompareFailed.into(), version, ..Reply::default() });
        }
        let expires_at_ms = match self.batch.new_deadline(*ttl_ms, 0) {
            Ok(at_ms) => at_ms,
            Err(refusal) => return Ok(refusal),
        };
        if (1..expires_at_ms).contains(&row.expires_at_ms) {
            self.counter = self.counter.saturating_add(1);
            let staged = self.keys.get_mut(key).expect("the key was loaded");
            staged.row = Some(DataRow { expires_at_ms, ..row });
            staged.exists = Some(true);
            staged.version = self.counter;
            staged.is_kept_alive = true;
        }
        let Reply { ttl_ms, expires_at_ms, .. } = self.get(key)?;
        Ok(Reply { version, ttl_ms, expires_at_ms, ..Reply::ok() })
    }

    fn compare_and_set(&mut self, cas: &CompareAndSet) -> Result<Reply, EngineError> {
        let row = self.live_row(&cas.key)?;
        let version = row.map(|row| row.version);
        let is_match = match (&cas.expected, row) {
            (None, row) => row.is_none(),
            (Some(Expected::Exists(exists)), row) => row.is_some() == *exists,
            (Some(Expected::Value(value)), Some(row)) => row.value == *value,
            (Some(Expected::Version(expected)), _) => version.unwrap_or(0) == *expected,
            (Some(_), None) => false,
        };
        if !is_match {
            let version = version.unwrap_or(self.counter);
            return Ok(Reply { code: Code::CompareFailed.into(), version, ..Reply::default() });
        }
        match (&cas.new, version) {
            (Some(new), _) => match self.batch.new_deadline(cas.ttl_ms, 0) {
                Ok(expires_at_ms) => Ok(self.set(&cas.key, Some((new.clone(), expires_at_ms)))),
                Err(refusal) => Ok(refusal),
            },
            (None, Some(_)) => Ok(self.set(&cas.key, None)),
            // The key is absent, as expected, and stays absent. Nothing changes, so the counter does not
            // advance.
            (None, None) => Ok(Reply { version: self.counter, ..Reply::ok() }),
        }
    }

    fn no_key(&self) -> Reply {
        Reply { code: Code::NoKey.into(), version: self.counter, ..Reply::default() }
    }

    /// Returns the key's row including staged changes, even if it has expired.
    pub(crate) fn stored_row(
        &mut self,
        key: &Bytes,
        detail: Detail,
    ) -> Result<Option<&DataRow>, EngineError> {
        if self.keys.get(key).is_none_or(|staged| staged.detail == Detail::Header && detail == Detail::Value)
        {
            self.touch(key, detail)?;
        }
        Ok(self.keys.get(key).and_then(|staged| staged.row.as_ref()))
    }

    // Returns the key's row including staged changes, or `None` if the key is absent or expired.
    fn live_row(&mut self, key: &Bytes) -> Result<Option<&DataRow>, EngineError> {
        let time_ms = self.batch.state.time_of(key);
        Ok(self.stored_row(key, Detail::Value)?.filter(|row| !row.is_expired(time_ms)))
    }

    // Stages a string or a deletion.
    fn set(&mut self, key: &Bytes, to: Option<(Bytes, u64)>) -> Reply {
        self.set_typed(key, ValueType::String, to)
    }

    // Stages a new value and expiry time, or a deletion, under the next version. A value that has already
    // expired is staged as a deletion. The key must already be staged.
    fn set_typed(&mut self, key: &Bytes, value_type: ValueType, to: Option<(Bytes, u64)>) -> Reply {
        let time_ms = self.batch.state.time_of(key);
        let staged = self.keys.get_mut(key).expect("callers stage the key first");
        // Watchers would miss this change. Validation keeps keep-alives out of transactions.
        assert!(!staged.is_kept_alive, "a write must not change a key that it has kept alive");
        if self.is_watched && staged.exists.is_none() && staged.location.is_expired(time_ms) {
            self.counter = self.counter.saturating_add(1);
            staged.expired_version = Some(self.counter);
        }
        self.counter = self.counter.saturating_add(1);
        let version = self.counter;
        staged.version = version;
        let existed = staged.exists.unwrap_or_else(|| staged.location.is_live(time_ms));
        let row = to.map(|(value, expires_at_ms)| DataRow { version, expires_at_ms, value_type, value });
        staged
            .generations
            .extend(row.as_ref().map(DataRow::generation).filter(|generation| *generation != 0));
        let stored = staged.location.header();
        let expired = stored.iter().chain(&row).filter(|row| row.is_expired(time_ms));
        staged.expired_at_ms = expired.map(|row| row.expires_at_ms).fold(staged.expired_at_ms, u64::max);
        staged.row = row.filter(|row| !row.is_expired(time_ms));
        staged.detail = Detail::Value;
        staged.exists = Some(staged.row.is_some());
        let created = !existed && staged.row.is_some();
        if created {
            staged.created_version = version;
        }
        Reply { version, created, ..Reply::ok() }
    }
}

/// Returns whether `op` is refused if its key holds a collection.
fn needs_string(op: &Kind) -> bool {
    match op {
        Kind::Get(get) => !get.any_type,
        Kind::Append(_) | Kind::Increment(_) => true,
        Kind::CompareAndSet(cas) => matches!(cas.expected, Some(Expected::Value(_))),
        Kind::Put(_)
        | Kind::Delete(_)
        | Kind::Expire(_)
        | Kind::KeepAlive(_)
        | Kind::Txn(_)
        | Kind::Keyspace(_) => false,
    }
}

/// Parses a value as Redis does. It must be exactly what an increment would have written: no plus sign, no
/// leading zero and no white space.
fn parse_integer(value: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8((value.len() <= INTEGER_BYTES_MAX).then_some(value)?).ok()?;
    text.parse().ok().filter(|number: &i64| number.to_string() == text)
}

impl StagedKey {
    // Returns the events of a changed key. `offset_ms` is by how much the shard's time is ahead of Unix time.
    fn events(&self, key: &Bytes, offset_ms: u64) -> impl Iterator<Item = Event> + use<> {
        let event = |kind: EventKind, version| Event {
            kind: kind.into(),
            key: key.clone(),
            version,
            ..Event::default()
        };
        let change = match &self.row {
            // Watchers skip this event, which only carries rows for a backup.
            _ if self.is_kept_alive => Event { version: self.version, ..Event::default() },
            None => event(EventKind::Delete, self.version),
            Some(row) => Event {
                value: row.value.clone(),
                value_type: row.value_type.into(),
                expires_at_ms: row.expires_at_ms.saturating_sub(offset_ms),
                ..event(EventKind::Put, self.version)
            },
        };
        self.expired_version.map(|version| event(EventKind::Expired, version)).into_iter().chain([change])
    }
}

/// Whether a write adds its events to a watched shard's feed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FeedEvents {
    /// Watchers see the write.
    Record,
    /// Watchers miss the write. Only an injected bug uses this.
    Omit,
}

impl StagedWrite {
    pub(crate) fn of_keyspace(changes: Changes) -> Self {
        Self { keys: StagedKeys::default(), keyspace: Some(changes), base: 0, counter: 0 }
    }

    /// Writes the final row of each changed key, the write counter, and the events if the shard is watched.
    pub(crate) fn commit(self, batch: &mut ShardWriteBatch<'_, '_>) -> Result<(), EngineError> {
        self.commit_with(batch, FeedEvents::Record)
    }

    /// Like [`Self::commit`], but can omit the events.
    pub(crate) fn commit_with(
        self,
        batch: &mut ShardWriteBatch<'_, '_>,
        feed_events: FeedEvents,
    ) -> Result<(), EngineError> {
        if let Some(changes) = self.keyspace {
            return batch.commit_keyspace(changes);
        }
        let previous = batch.state.counter;
        batch.state.counter = previous.saturating_add(self.counter - self.base);
        batch.state.drop_lapsed_prefixes();
        let mut events = Vec::new();
        // The keys of garbage rows. A rename keeps a generation under another key.
        let mut touched = BTreeSet::new();
        let mut kept = BTreeSet::new();
        for (key, staged) in self.keys.into_sorted().filter(|(_, staged)| staged.exists.is_some()) {
            let generations = staged.generations.iter().copied().chain([staged.location.generation()]);
            touched.extend(generations.filter_map(|generation| garbage_key_of(&key, generation)));
            kept.extend(staged.row.as_ref().and_then(|row| garbage_key_of(&key, row.generation())));
            let needs_events = if is_reserved(&key) { batch.is_archived() } else { batch.is_watched() };
            if feed_events == FeedEvents::Record && needs_events {
                events.extend(staged.events(&key, batch.state.clock.offset_ms));
            }
            if staged.is_kept_alive {
                batch.archive_data(&key, staged.row.clone());
            }
            if staged.row.is_none() {
                batch.state.record_removal(&key, staged.created_version);
            }
            if staged.expired_at_ms != 0 {
                batch.state.record_expiry(&key, staged.expired_at_ms, self.base);
            }
            // A row that replaces an expired one has another expiry time, so this covers every creation.
            let old_expiry = staged.location.header().map(|row| row.expires_at_ms);
            if old_expiry != staged.row.as_ref().map(|row| row.expires_at_ms) {
                batch.state.record_key_set_change(&key);
            }
            batch.set_data(&key, staged.location, staged.row.as_ref());
            let value = staged.row.map_or(0, |row| DataRow::HEADER_BYTES + row.value.len());
            batch.log_change(RowKind::Data, &key, key.len() + value)?;
        }
        for garbage in touched.difference(&kept) {
            batch.put_garbage(garbage, Bytes::new())?;
        }
        if previous != self.base {
            // Watchers may have passed the versions that an intent reserved, so its events get new positions.
            for event in &mut events {
                event.key_version = event.version;
                event.version = previous.saturating_add(event.version - self.base);
            }
        }
        batch.record_events(previous, events);
        Ok(())
    }
}
