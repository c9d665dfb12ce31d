//! Structural invariants that must hold after every command: the in-memory state matches the stored rows,
//! counts and indexes are exact, and counters never decrease. Replies are checked against the `model`
//! instead.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::feed::Event;
use flotilla_shardkv::api::txn::Intent;
use flotilla_shardkv::api::{GroupStatus, KeyCount, Query, QueryResult, RowKind, ValueType};
use flotilla_shardkv::rows::{IdempotencyId, RowKey, ShardPrefix};
use flotilla_shardkv::state::{Phase, ShardState};
use flotilla_shardkv::values::{ChangeRow, DataRow, SessionRow};
use flotilla_types::keys::{DATABASES, garbage_key, garbage_pages, is_page, pages_prefix, split_database};
use flotilla_types::shares::{self, Ledger};
use flotilla_types::{Reader, ShardId, StateMachine, Wire, slot_of_key};

use super::Replica;

/// Returns the stored rows with `start <= key < end`. An empty `end` means no upper bound.
pub fn rows(replica: &Replica, start: &[u8], end: &[u8]) -> Vec<(Bytes, Bytes)> {
    let view = replica.engine.view();
    view.scan(start, end).map(|row| row.expect("MemEngine is infallible")).collect()
}

/// The counts and indexes of one shard prefix, recomputed from its stored rows.
#[derive(Default)]
struct RowCounts {
    keys: u64,
    bytes: u64,
    databases: [KeyCount; DATABASES as usize],
    pages: Vec<Bytes>,
    /// The prefixes of the pages for which metadata rows and garbage rows are responsible.
    page_owners: Vec<Vec<u8>>,
    expiries: BTreeMap<Bytes, u64>,
    expiry_index: BTreeMap<Bytes, u64>,
    sessions: BTreeMap<(u64, u32), u64>,
    session_index: BTreeMap<(u64, u32), u64>,
    record_bytes: u64,
    session_extra_weight: u64,
    session_ledger: Ledger,
    idempotency_ledger: Ledger,
    records: BTreeMap<IdempotencyId, u64>,
    record_index: BTreeMap<IdempotencyId, u64>,
    large_replies: Vec<(u64, u64, IdempotencyId)>,
    changes: BTreeMap<(RowKind, Bytes), u64>,
    change_index: BTreeMap<(RowKind, Bytes), u64>,
    intents: Vec<Intent>,
    decisions: usize,
    events: Vec<u64>,
}

impl RowCounts {
    fn scan(replica: &Replica, prefix: ShardPrefix) -> Self {
        let mut counts = Self::default();
        let start = prefix.encode();
        for (key, value) in rows(replica, &start, &flotilla_types::engine::prefix_end(&start)) {
            counts.count(RowKey::decode(&key).expect("every stored key decodes"), &value);
        }
        counts
    }

    fn count_data(&mut self, key: &Bytes, row: &DataRow) {
        if let Some((database, _)) = split_database(key) {
            let count = &mut self.databases[usize::from(database)];
            count.keys += 1;
            count.expiring += u64::from(row.expires_at_ms != 0);
            if row.generation() != 0 {
                self.page_owners.extend(garbage_pages(&garbage_key(slot_of_key(key), row.generation())));
            }
        } else if let Some(pages) = garbage_pages(key) {
            self.page_owners.push(pages);
        } else if row.value_type == ValueType::Keyspace {
            self.page_owners.push(pages_prefix(slot_of_key(key), row.generation()));
        } else {
            self.pages.push(key.clone());
        }
    }

    fn count(&mut self, key: RowKey, value: &Bytes) {
        match key {
            RowKey::Data { key, .. } => {
                let row = DataRow::decode(value).expect("a data row");
                self.keys += 1;
                self.count_data(&key, &row);
                self.bytes += (key.len() + row.value.len()) as u64;
                if row.expires_at_ms != 0 {
                    self.expiries.insert(key, row.expires_at_ms);
                }
            }
            RowKey::Expiry { at_ms, key, .. } => {
                assert!(self.expiry_index.insert(key, at_ms).is_none(), "a key has two expiry index entries");
            }
            RowKey::Session { client, lane, .. } => {
                let row = SessionRow::decode(value).expect("a session row");
                self.sessions.insert((client.get(), lane), row.issued_at_ms >> 11);
                shares::charge(&mut self.session_ledger, row.account, 1 + row.extra_weight());
                self.session_extra_weight += row.extra_weight();
            }
            RowKey::SessionAge { bucket, client, lane, .. } => {
                let old = self.session_index.insert((client.get(), lane), bucket);
                assert!(old.is_none(), "a session has two age index entries");
            }
            RowKey::Idempotency { id, .. } => {
                self.record_bytes += (id.len() + value.len()) as u64;
                let record = SessionRow::decode(value).expect("a record");
                self.records.insert(id, record.issued_at_ms);
                shares::charge(&mut self.idempotency_ledger, record.account, (id.len() + value.len()) as u64);
            }
            RowKey::IdempotencyExpiry { at_ms, id, .. } => {
                assert!(self.record_index.insert(id, at_ms).is_none(), "a record has two index entries");
            }
            RowKey::LargeReply { account, at_ms, id, .. } => self.large_replies.push((account, at_ms, id)),
            RowKey::Change { number, .. } => {
                let change = ChangeRow::decode(value).expect("a change row");
                let old = self.changes.insert((change.kind, change.key), number);
                assert!(old.is_none(), "a row has two change-log entries");
            }
            RowKey::ChangeIndex { kind, key, .. } => {
                let number = u64::from_be_bytes(value.as_ref().try_into().expect("8 bytes"));
                self.change_index.insert((kind, key), number);
            }
            RowKey::Intent { .. } => {
                self.intents.push(Intent::decode_from(value.clone()).expect("an intent"))
            }
            RowKey::Event { version, .. } => {
                assert_eq!(Event::decode_from(value.clone()).expect("an event").version, version);
                self.events.push(version);
            }
            RowKey::Decision { .. } => self.decisions += 1,
            other => panic!("{other:?} must not be stored under a shard prefix"),
        }
    }
}

/// Checks all invariants of one replica's current state.
pub fn check(replica: &Replica) {
    let view = replica.engine.view();
    let reopened = ShardKv::open(&replica.options, &view).expect("the stored rows are valid");
    assert_eq!(reopened, replica.kv, "the reopened state differs from the state in memory");
    let status = replica.status();
    for shard in &status.shards {
        let key = RowKey::Shard { shard: ShardId(shard.shard) }.encode();
        let state = view.get(&key).expect("MemEngine is infallible").expect("a present shard has a row");
        check_shard(replica, ShardId(shard.shard), &ShardState::decode_from(state).expect("a state row"));
    }
    check_garbage(replica, &status);
}

fn check_shard(replica: &Replica, shard: ShardId, state: &ShardState) {
    let counts = RowCounts::scan(replica, state.prefix(shard));
    assert_eq!((state.keys, state.bytes), (counts.keys, counts.bytes), "keys and bytes of shard {shard}");
    let mut databases: Vec<_> = state.databases.counts().collect();
    databases.resize(DATABASES.into(), KeyCount::default());
    assert_eq!(databases, counts.databases, "the databases of shard {shard}");
    assert_eq!(state.sessions, counts.sessions.len() as u64, "sessions of shard {shard}");
    assert_eq!(counts.sessions, counts.session_index, "the age index does not match the sessions");
    assert_eq!(counts.expiries, counts.expiry_index, "the expiry index does not match the keys");
    assert_eq!(counts.changes, counts.change_index, "the change index does not match the change log");
    assert_eq!(state.idempotency_bytes, counts.record_bytes, "idempotency records of shard {shard}");
    assert_eq!(state.session_extra_weight, counts.session_extra_weight, "large sessions of shard {shard}");
    assert_eq!(state.session_ledger, counts.session_ledger, "the users' sessions in shard {shard}");
    assert_eq!(state.idempotency_ledger, counts.idempotency_ledger, "the users' records in shard {shard}");
    assert_eq!(counts.records, counts.record_index, "the index does not match the idempotency records");
    let is_bound = |at_ms: &u64| state.next_idempotency_expiry_ms <= *at_ms;
    assert!(counts.records.values().all(is_bound), "next_idempotency_expiry_ms is too late");
    for (account, at_ms, id) in &counts.large_replies {
        assert_eq!(counts.records.get(id), Some(at_ms), "a large reply has no idempotency record");
        let is_bound = state.large_replies.get(account).is_some_and(|bound_ms| bound_ms <= at_ms);
        assert!(is_bound || *at_ms <= state.time_ms, "a large reply would never be discarded");
    }
    let oldest = counts.session_index.values().min();
    assert!(oldest.is_none_or(|oldest| state.oldest_bucket <= *oldest), "oldest_bucket is too high");
    let events = match (&state.phase, &state.feed) {
        (Some(Phase::Pulling(pulling)), _) => pulling.events_after..pulling.events_through,
        (_, feed) => feed.as_ref().map_or(0..0, |feed| feed.deleted..state.counter),
    };
    let expected = events.clone().map(|previous| previous + 1);
    assert!(counts.events.iter().copied().eq(expected), "the events {:?} are not {events:?}", counts.events);
    assert_eq!(state.txn_rows, (counts.intents.len() + counts.decisions) as u64, "open transactions");
    assert!(
        counts.intents.iter().all(|intent| intent.number <= state.prepares),
        "a prepare number is unused"
    );
    for (key, at_ms) in &counts.expiry_index {
        // The intent that locks a key is responsible for its expiry, and so is a hold.
        let holders = counts.intents.iter().filter(|intent| intent.part.keys().any(|locked| locked == key));
        let held = state.holds.iter().map(|hold| hold.time_ms.saturating_add(1));
        let mut bounds =
            holders.map(|intent| intent.next_expiry_ms).chain(held).chain([state.next_expiry_ms]);
        assert!(bounds.any(|bound| (1..=*at_ms).contains(&bound)), "next_expiry_ms is 0 or too late");
        let is_covered = (1..=*at_ms).contains(&state.next_keyspace_expiry_ms);
        assert!(is_covered || !is_page(key), "next_keyspace_expiry_ms is 0 or too late");
    }
}

/// Checks that every page of a served shard has either a metadata row or a garbage row. It is not part of
/// [`check`], because arbitrary commands may put a page without its metadata row.
pub fn check_pages(replica: &Replica) {
    for (key, value) in rows(replica, &RowKey::SHARDS, &RowKey::PENDING_SOURCE_GCS) {
        let Some(RowKey::Shard { shard }) = RowKey::decode(&key) else { panic!("expected a shard's state") };
        let state = ShardState::decode_from(value).expect("a state row");
        let counts = RowCounts::scan(replica, state.prefix(shard));
        for page in counts.pages.iter().filter(|_| state.is_serving()) {
            let owners = counts.page_owners.iter().filter(|prefix| page.starts_with(prefix)).count();
            assert_eq!(owners, 1, "the metadata rows and garbage rows of page {page:?}");
        }
    }
}

// Checks that every shard row is either live or reported as garbage, but not both.
fn check_garbage(replica: &Replica, status: &GroupStatus) {
    let garbage = replica.kv.garbage(&replica.engine.view()).expect("MemEngine is infallible");
    let is_garbage = |key: &Bytes| garbage.iter().any(|(start, end)| start <= key && key < end);
    for (key, _) in rows(replica, &RowKey::SHARD_ROWS, b"") {
        let prefix = RowKey::prefix_of(&key).expect("a prefix");
        let state =
            rows(replica, &RowKey::Shard { shard: prefix.shard }.encode(), &RowKey::PENDING_SOURCE_GCS);
        let present = status.shards.iter().any(|shard| shard.shard == prefix.shard.get());
        let state = state.into_iter().next().map(|row| ShardState::decode_from(row.1).expect("a state row"));
        let alive =
            present && state.is_some_and(|state| state.acquired_config == prefix.acquired_config.get());
        assert_eq!(alive, !is_garbage(&key), "row {:?}", RowKey::decode(&key));
    }
}

/// Returns the rows that must not change during a freeze: all shard states and shard rows, including garbage.
pub fn frozen_rows(replica: &Replica) -> Vec<(Bytes, Bytes)> {
    let mut all = rows(replica, &RowKey::SHARDS, &flotilla_types::engine::prefix_end(&RowKey::SHARDS));
    all.extend(rows(replica, &RowKey::SHARD_ROWS, b""));
    all
}

/// Checks that one command did not decrease a config number or a write counter.
pub fn check_step(before: &ShardKv, after: &ShardKv) {
    let old = status(before);
    let new = status(after);
    assert!(
        old.config <= new.config && new.config <= old.config + 1,
        "the config must advance by at most one"
    );
    assert!(old.settled <= new.settled, "the settled config decreased: {} -> {}", old.settled, new.settled);
    assert!(new.settled <= new.config, "the settled config is ahead of the latest config");
    let has_applied_keep_alives = before.has_deferred_keep_alives() && !after.is_frozen();
    assert!(after.is_frozen() || !after.has_deferred_keep_alives(), "the thaw left keep-alives behind");
    if before.is_frozen()
        && !has_applied_keep_alives
        && before.open_intents().next().is_none()
        && !before.is_recovering()
    {
        assert_eq!(before.exportable_shards(), after.exportable_shards(), "a shard changed despite a proof");
    }
    for shard in &new.shards {
        let previous = old.shards.iter().find(|previous| previous.shard == shard.shard);
        // Abandoning a restore resets the write counter. No client has seen the restored versions.
        let was_reset = before.is_restoring() && shard.version == 0;
        assert!(
            was_reset || previous.is_none_or(|previous| previous.version <= shard.version),
            "the write counter decreased"
        );
        assert!(
            previous.is_none_or(|previous| previous.config <= shard.config),
            "a shard's config decreased"
        );
    }
}

pub(super) fn status(kv: &ShardKv) -> GroupStatus {
    let empty = flotilla_types::MemEngine::default();
    match kv.query(&empty.view(), Query::Status).expect("a status reads no rows") {
        QueryResult::Status(status) => status,
        other => panic!("expected a status: {other:?}"),
    }
}
