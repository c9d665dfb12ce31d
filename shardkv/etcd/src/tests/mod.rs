//! Tests of the rules, on a shard that is a map in memory.

mod history;
mod import;
mod limits;
mod model;
mod txn;

use std::cell::Cell;
use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_etcd_messages::keyspace::request::Kind;
use flotilla_etcd_messages::keyspace::{
    CreateRequest, Empty, EventsRequest, Keyspace, Position, Request, Response, response,
};
use flotilla_etcd_messages::mvcc::{Event, KeyValue};
use flotilla_etcd_messages::rpc::request_op::Request as Op;
use flotilla_etcd_messages::rpc::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use flotilla_types::EngineError;
use flotilla_types::keys::keyspace_key;

use crate::{Budget, Changes, Context, Effect, RangeReader, Row, Rows, Scan, Stored, effect};

const START_MS: u64 = 1_800_000_000_000;

#[derive(Clone)]
struct Shard {
    rows: BTreeMap<Bytes, Row>,
    key: Bytes,
    time_ms: u64,
    /// By how much `time_ms` is ahead of Unix time.
    offset_ms: u64,
    first_revision: u64,
    counter: u64,
    gets: Cell<usize>,
    scans: Cell<usize>,
    /// The changes for which a real shard would have read the stored row.
    lookups: usize,
}

impl Rows for Shard {
    fn get(&self, key: &[u8]) -> Result<Option<Row>, EngineError> {
        self.gets.set(self.gets.get() + 1);
        Ok(self.rows.get(key).cloned())
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Scan<'a> {
        assert!(start < end);
        self.scans.set(self.scans.get() + 1);
        let rows = self.rows.range(Bytes::copy_from_slice(start)..Bytes::copy_from_slice(end));
        Box::new(rows.map(|(key, row)| Ok((key.clone(), row.value.clone()))))
    }
}

impl Shard {
    fn empty() -> Self {
        Self {
            rows: BTreeMap::new(),
            key: keyspace_key(b"test"),
            time_ms: START_MS,
            offset_ms: 0,
            first_revision: 1,
            counter: 0,
            gets: Cell::new(0),
            scans: Cell::new(0),
            lookups: 0,
        }
    }

    /// Returns a shard with a new keyspace.
    fn new() -> Self {
        let mut shard = Self::empty();
        shard.run(create(1, None)).unwrap();
        shard
    }

    fn commit(&mut self, changes: Changes) {
        self.counter += 1;
        let header = changes.header.map(|(key, value)| (key, value, 0, Stored::Unknown));
        let rows = changes.rows.into_iter().map(|row| (row.key, row.value, row.expires_at_ms, row.stored));
        for (key, value, expires_at_ms, stored) in rows.chain(header) {
            assert!(key.len() <= flotilla_types::limits::KEY_BYTES_MAX);
            let replaced = match value {
                Some(value) => self.rows.insert(key, Row { value, version: self.counter, expires_at_ms }),
                None => self.rows.remove(&key),
            };
            let replaced = replaced.map(|row| (row.value.len(), row.expires_at_ms));
            match stored {
                Stored::Unknown => self.lookups += 1,
                Stored::Absent => assert_eq!(replaced, None),
                Stored::Bytes(bytes) => assert_eq!(replaced, Some((bytes, 0))),
            }
        }
    }

    fn respond(&mut self, request: &Request) -> Response {
        if effect(request) == Effect::Reads {
            return crate::read(self, &self.key, request, self.time_ms).unwrap();
        }
        let unix_time_ms = self.time_ms - self.offset_ms;
        let context = Context { time_ms: self.time_ms, unix_time_ms, first_revision: self.first_revision };
        let (response, changes) = crate::write(self, &self.key, request, context).unwrap();
        if matches!(response.kind, Some(response::Kind::Failure(_))) {
            assert_eq!(changes, Changes::default());
        }
        self.commit(changes);
        response
    }

    fn run_as(&mut self, kind: Kind, is_copy: bool) -> Result<Response, Reason> {
        match self.respond(&Request { kind: Some(kind), is_copy }) {
            Response { kind: Some(response::Kind::Failure(failure)), .. } => Err(failure.reason()),
            response => Ok(response),
        }
    }

    fn run(&mut self, kind: Kind) -> Result<Response, Reason> {
        self.run_as(kind, false)
    }

    fn state(&mut self) -> Keyspace {
        self.run(Kind::Describe(Empty {})).unwrap().keyspace.unwrap()
    }

    fn txn(&mut self, txn: TxnRequest) -> Result<TxnResponse, Reason> {
        let Some(response::Kind::Txn(response)) = self.run(Kind::Txn(txn))?.kind else { panic!("not a txn") };
        Ok(response)
    }

    fn ops(&mut self, ops: impl IntoIterator<Item = Op>) -> Result<TxnResponse, Reason> {
        self.txn(txn_of(ops))
    }

    fn put(&mut self, key: &str, value: &str) {
        self.ops([put(key, value, 0)]).unwrap();
    }

    fn grant(&mut self, id: i64, ttl: i64) -> Result<(), Reason> {
        self.run(Kind::Grant(LeaseGrantRequest { id, ttl })).map(drop)
    }

    fn revoke(&mut self, id: i64) -> Result<(), Reason> {
        self.run(Kind::Revoke(LeaseRevokeRequest { id })).map(drop)
    }

    fn compact(&mut self, revision: i64) -> Result<(), Reason> {
        self.run(Kind::Compact(CompactionRequest { revision, physical: false })).map(drop)
    }

    /// Reads a range in pages of one key.
    fn range(&mut self, request: RangeRequest) -> Result<RangeResponse, Reason> {
        let mut reader = RangeReader::new(request).map_err(|failure| failure.reason())?;
        while let Some(mut page) = reader.next_page() {
            page.bytes_max = 1;
            let response = self.run_as(Kind::Page(page), true)?;
            let Some(response::Kind::Page(page)) = response.kind else { panic!("not a page") };
            reader.add(page, response.keyspace.unwrap().revision);
        }
        Ok(reader.finish())
    }

    fn kvs_at(&mut self, revision: i64) -> Result<Vec<KeyValue>, Reason> {
        Ok(self.range(RangeRequest { revision, ..all() })?.kvs)
    }

    /// Reads all events from `revision` on, one at a time.
    fn events(&mut self, revision: i64) -> Result<Vec<Event>, Reason> {
        let mut from = Position { revision, sub: 0 };
        let mut events = Vec::new();
        loop {
            let request =
                EventsRequest { from: Some(from), prev_kv: true, bytes_max: 1, ..Default::default() };
            let response = self.run_as(Kind::Events(request), true)?;
            let Some(response::Kind::Events(page)) = response.kind else { panic!("not events") };
            if from.sub != 0 {
                assert_eq!(page.events[0].kv.as_ref().unwrap().mod_revision, from.revision);
            }
            events.extend(page.events);
            from = page.next.unwrap();
            if from.revision > response.keyspace.unwrap().revision {
                return Ok(events);
            }
        }
    }

    /// Handles the row that is due first, with a budget of two rows. Returns whether there was one.
    fn expire_one(&mut self) -> bool {
        let due = self.rows.iter().filter(|(_, row)| (1..=self.time_ms).contains(&row.expires_at_ms));
        let Some((key, _)) = due.min_by_key(|(_, row)| row.expires_at_ms) else { return false };
        let changes =
            crate::expire(self, key, self.time_ms, &mut Budget { rows: 3, bytes: 1 << 20 }).unwrap();
        assert!(changes.rows.iter().any(|change| change.key == key), "the due row is unchanged");
        self.commit(changes);
        true
    }

    /// Lets time pass, and handles each row at its deadline.
    fn wait(&mut self, ms: u64) {
        let end_ms = self.time_ms + ms;
        loop {
            while self.expire_one() {}
            if self.time_ms == end_ms {
                return;
            }
            let deadlines = self.rows.values().map(|row| row.expires_at_ms).filter(|at_ms| *at_ms != 0);
            self.time_ms = deadlines.min().map_or(end_ms, |at_ms| at_ms.min(end_ms));
        }
    }

    fn raise(&mut self, revision: u64) {
        self.commit(crate::raise(self, &self.key, self.time_ms, |_| revision).unwrap());
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Returns a request for a keyspace whose generation has only the byte `generation`.
fn create(generation: u8, import_revision: Option<i64>) -> Kind {
    let generation = vec![generation; 16].into();
    Kind::Create(CreateRequest { generation, import_revision, ..CreateRequest::default() })
}

fn all() -> RangeRequest {
    RangeRequest { key: bytes("\0"), range_end: bytes("\0"), ..RangeRequest::default() }
}

fn get(key: &str) -> Op {
    Op::RequestRange(RangeRequest { key: bytes(key), ..RangeRequest::default() })
}

fn put(key: &str, value: &str, lease: i64) -> Op {
    Op::RequestPut(PutRequest { key: bytes(key), value: bytes(value), lease, ..PutRequest::default() })
}

fn delete(key: &str, range_end: &str) -> Op {
    Op::RequestDeleteRange(DeleteRangeRequest {
        key: bytes(key),
        range_end: bytes(range_end),
        prev_kv: false,
    })
}

fn list(ops: impl IntoIterator<Item = Op>) -> Vec<RequestOp> {
    ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect()
}

fn txn_of(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    TxnRequest { success: list(ops), ..TxnRequest::default() }
}

fn nested(ops: impl IntoIterator<Item = Op>) -> Op {
    Op::RequestTxn(txn_of(ops))
}

/// Returns the keys, separated by spaces.
fn names(kvs: &[KeyValue]) -> String {
    kvs.iter().map(|kv| kv.key.escape_ascii().to_string()).collect::<Vec<_>>().join(" ")
}
