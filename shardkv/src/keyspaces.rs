//! Stores etcd keyspaces. [`flotilla_keyspace`] has their rules, and this module gives it the shard's rows.
//!
//! A keyspace is stored like a [collection](crate::collections): its header is a metadata row, and its other
//! rows count as pages. Moves, snapshots, digests and backups therefore copy it, no database counts it, and
//! a garbage row deletes it.
//!
//! | What                         | How                                                                     |
//! |------------------------------|-------------------------------------------------------------------------|
//! | a write                      | has a session, which stores the response even if that is a failure      |
//! | the rows that it changes     | all take one new version, by which `PollKey` sees the header change     |
//! | a lease, a pending purge     | is a row with a deadline, which `Expire` passes to the rules            |
//! | the renewal of a lease       | is a native keep-alive, so grace periods and deferral apply             |
//! | a restore or a recovery      | raises the revision, because later ones may have been issued and lost   |

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::request::Kind;
use flotilla_etcd_messages::keyspace::{Request, Response, response};
use flotilla_keyspace::{Budget, Change, Changes, Context, Effect, Row, Rows, Scan, Stored};
use flotilla_types::clock::{is_raised_counter, raised_counter};
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::{
    GENERATION_BYTES, check_keyspace_name, garbage_key, generation_of, keyspace_key, keyspace_name,
    keyspaces_prefix, pages_prefix,
};
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, IndexedWriteBatch, Reader, ShardId, slot_of_key};
use prost::Message;

use crate::api::op::{self, KeyspaceOp};
use crate::api::{Code, Reply, RowKind, ValueType};
use crate::collections::garbage_key_of;
use crate::expiry::ExpiryBudget;
use crate::rows::{KEY_SPACE_PREFIX_BYTES, KeySpace, ShardPrefix};
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::values::{DataRow, or_corrupt};
use crate::write_batch::{ShardWriteBatch, read_data};

/// What a scan costs its log entry in bytes, besides its rows. Even one that finds nothing must seek.
const SCAN_BYTES: usize = 8 * 1024;

/// The data rows of one shard at one time.
struct ShardRows<'a, 't> {
    rows: &'a dyn Reader,
    /// The apply batch whose log entry pays for the reads, if any.
    payer: Option<&'a IndexedWriteBatch<'t>>,
    prefix: ShardPrefix,
    state: &'a ShardState,
    /// The shard's time, or for a read the leader's. It is never 0, which as a deadline means "never".
    time_ms: u64,
}

impl ShardRows<'_, '_> {
    fn charge(&self, bytes: usize) {
        self.payer.inspect(|batch| batch.charge(bytes));
    }
}

impl Rows for ShardRows<'_, '_> {
    fn get(&self, key: &[u8]) -> Result<Option<Row>, EngineError> {
        if !self.state.has_rows() {
            return Ok(None);
        }
        let Some(row) = read_data(self.rows, &self.prefix.key(KeySpace::Data, &[key]))? else {
            return Ok(None);
        };
        self.charge(key.len() + row.value.len());
        // A lease that a keep-alive could still extend must not look expired.
        let expires_at_ms = if row.expires_at_ms == 0 || row.is_expired(self.state.time_of(key).max(1)) {
            row.expires_at_ms
        } else {
            row.expires_at_ms.max(self.state.grace_until_ms()).max(self.time_ms.saturating_add(1))
        };
        Ok(Some(Row { value: row.value, version: row.version, expires_at_ms }))
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Scan<'a> {
        self.charge(SCAN_BYTES);
        let [start, end] = [start, end].map(|key| self.prefix.key(KeySpace::Data, &[key]));
        Box::new(self.rows.scan(&start, &end).map(|stored| {
            let (key, value) = stored?;
            self.charge(key.len() + value.len());
            Ok((key.slice(KEY_SPACE_PREFIX_BYTES..), or_corrupt(DataRow::decode(&value), "data")?.value))
        }))
    }
}

/// Decodes a request to the keyspace with the header `key`. The error is an `Invalid` refusal.
fn decode_request(key: &[u8], request: &Bytes, declared: op::Effect) -> Result<Request, Reply> {
    let invalid = |message: String| Reply::refused(Code::Invalid, message);
    let name = keyspace_name(key).filter(|name| keyspace_key(name) == key);
    let name = name.ok_or_else(|| invalid("the key is not that of a keyspace's header".to_owned()))?;
    check_keyspace_name(&String::from_utf8_lossy(name)).map_err(invalid)?;
    let request = Request::decode(request.clone())
        .map_err(|error| invalid(format!("the keyspace request is malformed: {error}")))?;
    let allowed = match declared {
        op::Effect::Reads => Effect::Reads,
        op::Effect::Removes => Effect::Removes,
        op::Effect::Adds => Effect::Adds,
    };
    // Sessions, freezes and the check for a full disk have all relied on the declaration.
    match flotilla_keyspace::effect(&request) {
        effect if effect > allowed => {
            Err(invalid(format!("the keyspace request declares the effect {allowed:?}, but has {effect:?}")))
        }
        _ => Ok(request),
    }
}

fn reply_with(response: &Response) -> Reply {
    Reply { value: Some(response.encode_to_vec().into()), ..Reply::ok() }
}

impl ShardKv {
    /// Answers a `Query::Keyspace`. The caller is responsible for linearizability.
    pub(crate) fn read_keyspace(
        &self,
        rows: &dyn Reader,
        shard: ShardId,
        key: &Bytes,
        request: &Bytes,
        now_ms: u64,
    ) -> Result<Reply, EngineError> {
        if let Some(refusal) = self.refuse_unless_readable(shard) {
            return Ok(refusal);
        }
        let checked = self.check_key_shard(shard, key);
        let request = match checked.and_then(|()| decode_request(key, request, op::Effect::Reads)) {
            Ok(request) => request,
            Err(refusal) => return Ok(self.with_gid(refusal)),
        };
        let state = self.state(shard);
        let time_ms = state.time_at(self.read_time_ms(now_ms)).max(1);
        let rows = ShardRows { rows, payer: None, prefix: state.prefix(shard), state, time_ms };
        let mut response = flotilla_keyspace::read(&rows, key, &request, time_ms)?;
        let version = rows.get(key)?.map_or(0, |header| header.version);
        if let Some(response::Kind::Failure(failure)) = &mut response.kind {
            failure.may_be_lost = version == 0 && is_raised_counter(state.counter);
        }
        Ok(self.served_reply(shard, Reply { version, ..reply_with(&response) }))
    }
}

impl<'t> ShardWriteBatch<'_, 't> {
    fn keyspace_rows(&self) -> ShardRows<'_, 't> {
        let time_ms = self.state.time_ms.max(1);
        let rows = &*self.rows;
        ShardRows { rows, payer: Some(rows), prefix: self.prefix(), state: &self.state, time_ms }
    }

    /// Executes `op` without changing anything. Returns its reply, and its changes unless it is refused.
    pub(crate) fn stage_keyspace(&self, op: &KeyspaceOp) -> Result<(Reply, Option<Changes>), EngineError> {
        let request = match decode_request(&op.key, &op.request, op.effect()) {
            Ok(request) => request,
            Err(refusal) => return Ok((refusal, None)),
        };
        let starts_leases = matches!(request.kind, Some(Kind::Grant(_) | Kind::FinishImport(_)));
        if let Err(refusal) = self.new_deadline(starts_leases.into(), 0) {
            return Ok((refusal, None));
        }
        let rows = self.keyspace_rows();
        // A keyspace of this name may have been lost, and its clients may remember its revisions.
        let first_revision = if is_raised_counter(self.state.counter) { self.state.counter } else { 1 };
        let context =
            Context { time_ms: rows.time_ms, unix_time_ms: self.state.unix_time_ms(), first_revision };
        let (response, changes) = flotilla_keyspace::write(&rows, &op.key, &request, context)?;
        Ok((reply_with(&response), Some(changes)))
    }

    /// Stores `changes` under one new version, and records the events of the command so far.
    pub(crate) fn commit_keyspace(&mut self, changes: Changes) -> Result<(), EngineError> {
        let previous = self.state.counter;
        if changes.header.is_some() || !changes.rows.is_empty() {
            self.state.counter = previous.saturating_add(1);
        }
        for change in changes.rows {
            self.set_keyspace_row(change, ValueType::String)?;
        }
        if let Some((key, value)) = changes.header {
            let generation = value.as_deref().map_or(0, generation_of);
            let header = Change { key: key.clone(), value, expires_at_ms: 0, stored: Stored::Unknown };
            let replaced = self.set_keyspace_row(header, ValueType::Keyspace)?;
            if let Some(garbage) =
                Some(replaced).filter(|it| *it != generation).and_then(|it| garbage_key_of(&key, it))
            {
                self.put_garbage(&garbage, Bytes::new())?;
            }
        }
        self.record_events(previous, Vec::new());
        Ok(())
    }

    // Returns the generation of the row that it replaces, or 0.
    fn set_keyspace_row(&mut self, change: Change, value_type: ValueType) -> Result<u128, EngineError> {
        let Change { key, value, expires_at_ms, stored } = change;
        let location = match stored {
            Stored::Unknown => self.locate(&key)?,
            Stored::Absent => self.locate_new(&key),
            Stored::Bytes(bytes) => self.locate_page(&key, bytes),
        };
        let replaced = location.generation();
        let bytes = key.len() + value.as_ref().map_or(0, |value| DataRow::HEADER_BYTES + value.len());
        let row =
            value.map(|value| DataRow { version: self.state.counter, expires_at_ms, value_type, value });
        // A row that is stored again with the same deadline leaves the expiry index as it is.
        self.state.record_deadline(&key, row.as_ref().map_or(0, |row| row.expires_at_ms));
        self.rows.charge(bytes);
        self.set_data(&key, location, row.as_ref());
        self.archive_data(&key, row);
        self.log_change(RowKind::Data, &key, bytes)?;
        Ok(replaced)
    }

    /// Passes the due row `key` of a keyspace to the rules, which revoke its lease, compact or purge.
    pub(crate) fn expire_keyspace_row(
        &mut self,
        key: &Bytes,
        budget: &mut ExpiryBudget,
    ) -> Result<(), EngineError> {
        let rows = self.keyspace_rows();
        let mut left = Budget { rows: budget.rows, bytes: budget.bytes };
        let changes = flotilla_keyspace::expire(&rows, key, rows.time_ms, &mut left)?;
        // `Expire` has read only as many entries of the index as it has rows in its budget.
        *budget = ExpiryBudget { rows: left.rows.min(budget.rows - 1), bytes: left.bytes };
        self.commit_keyspace(changes)
    }

    /// Raises the revisions of the shard's keyspaces, whose clients then list again. The write counter must
    /// have been raised. `now_ms` is the Unix time in milliseconds, or 0 if it is unknown.
    pub(crate) fn raise_revisions(&mut self, now_ms: u64) -> Result<(), EngineError> {
        if mutants::is_injected(Mutant::RevisionNotRaised) {
            return Ok(());
        }
        for key in self.header_keys()? {
            let rows = self.keyspace_rows();
            let raised = |revision| raised_counter(revision, now_ms).max(self.state.counter);
            let changes = flotilla_keyspace::raise(&rows, &key, rows.time_ms, raised)?;
            self.commit_keyspace(changes)?;
        }
        Ok(())
    }

    /// Deletes the keyspaces of a partial copy of the shard, whose rows are from different revisions.
    pub(crate) fn delete_keyspaces(&mut self) -> Result<(), EngineError> {
        for key in self.header_keys()? {
            self.commit_keyspace(Changes { header: Some((key, None)), rows: Vec::new() })?;
        }
        // A move copies a header after the other rows of its keyspace, so those may have none.
        for garbage in self.garbage_keys_of_keyspaces()? {
            self.put_garbage(&garbage, Bytes::new())?;
        }
        self.record_events(self.state.counter, Vec::new());
        Ok(())
    }

    /// Returns the key of the garbage row for each generation that has rows of a keyspace. It reads one row
    /// of every generation, including those of collections.
    fn garbage_keys_of_keyspaces(&self) -> Result<Vec<Bytes>, EngineError> {
        let mut found = Vec::new();
        if self.state.keys == self.state.database_keys() {
            return Ok(found);
        }
        // Both kinds of keys continue with a slot and a generation after `kind_bytes`.
        let any_slot = slot_of_key(b"");
        let (any_pages, any_garbage) = (pages_prefix(any_slot, 0), garbage_key(any_slot, 0));
        let kind_bytes = any_pages.len() - size_of::<u16>() - GENERATION_BYTES;
        let mut start = any_pages[..kind_bytes].to_vec();
        let end = prefix_end(&start);
        let rows = ShardRows { payer: None, ..self.keyspace_rows() };
        while start < end {
            let Some((key, _)) = rows.scan(&start, &end).next().transpose()? else { break };
            let (pages, rest) = key.split_at(any_pages.len().min(key.len()));
            // A keyspace's row has a letter here. A page has 0, because its number is below 2^56.
            if rest.first().is_some_and(u8::is_ascii_lowercase) {
                found.push(Bytes::from([&any_garbage[..kind_bytes], &pages[kind_bytes..]].concat()));
            }
            start = prefix_end(pages);
        }
        Ok(found)
    }

    fn header_keys(&self) -> Result<Vec<Bytes>, EngineError> {
        if self.state.keys == self.state.database_keys() {
            return Ok(Vec::new());
        }
        let start = keyspaces_prefix();
        let rows = ShardRows { payer: None, ..self.keyspace_rows() };
        rows.scan(&start, &prefix_end(&start)).map(|row| Ok(row?.0)).collect()
    }
}
