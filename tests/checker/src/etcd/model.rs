//! A model of etcd's transactions on a map, for the requests that the workload sends.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_etcd_messages::mvcc::event::EventType;
use flotilla_etcd_messages::mvcc::{Event, KeyValue};
use flotilla_etcd_messages::rpc::compare::{CompareResult, TargetUnion};
use flotilla_etcd_messages::rpc::request_op::Request;
use flotilla_etcd_messages::rpc::response_op::Response;
use flotilla_etcd_messages::rpc::{
    Compare, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseOp,
    TxnRequest, TxnResponse,
};

/// The keys at one revision.
pub type State = BTreeMap<Bytes, KeyValue>;

/// Runs `txn` on `before`, writing at `revision`. Returns the reply without headers, and the events.
pub fn run(before: &State, revision: i64, txn: &TxnRequest) -> (TxnResponse, Vec<Event>) {
    let mut run = Run { before, state: before.clone(), revision, events: Vec::new() };
    (run.txn(txn), run.events)
}

struct Run<'a> {
    /// What all comparisons see, also nested ones.
    before: &'a State,
    state: State,
    revision: i64,
    events: Vec<Event>,
}

impl Run<'_> {
    fn txn(&mut self, txn: &TxnRequest) -> TxnResponse {
        let succeeded = txn.compare.iter().all(|compare| holds(self.before, compare));
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let respond = |request| ResponseOp { response: Some(self.operation(request)) };
        let responses = branch.iter().filter_map(|op| op.request.as_ref()).map(respond).collect();
        TxnResponse { header: None, succeeded, responses }
    }

    fn operation(&mut self, request: &Request) -> Response {
        match request {
            Request::RequestRange(range) => Response::ResponseRange(self.range(range)),
            Request::RequestPut(put) => Response::ResponsePut(self.put(put)),
            Request::RequestTxn(txn) => Response::ResponseTxn(self.txn(txn)),
            Request::RequestDeleteRange(delete) => {
                let found = select(&self.state, &delete.key, &delete.range_end);
                for kv in &found {
                    self.events.push(apply(&mut self.state, &deletion(kv, self.revision)));
                }
                let deleted = found.len() as i64;
                let prev_kvs = if delete.prev_kv { found } else { Vec::new() };
                Response::ResponseDeleteRange(DeleteRangeResponse { header: None, deleted, prev_kvs })
            }
        }
    }

    fn range(&self, range: &RangeRequest) -> RangeResponse {
        let mut kvs = select(&self.state, &range.key, &range.range_end);
        let count = kvs.len() as i64;
        let more = !range.count_only && range.limit > 0 && count > range.limit;
        if range.count_only {
            kvs.clear();
        } else if more {
            kvs.truncate(range.limit as usize);
        }
        if range.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        RangeResponse { header: None, kvs, more, count }
    }

    fn put(&mut self, put: &PutRequest) -> PutResponse {
        let old = self.state.get(&put.key).cloned();
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: old.as_ref().map_or(self.revision, |old| old.create_revision),
            mod_revision: self.revision,
            version: old.as_ref().map_or(1, |old| old.version + 1),
            value: put.value.clone(),
            lease: put.lease,
        };
        let event = Event { r#type: EventType::Put.into(), kv: Some(kv), prev_kv: None };
        self.events.push(apply(&mut self.state, &event));
        PutResponse { header: None, prev_kv: old.filter(|_| put.prev_kv) }
    }
}

fn holds(state: &State, compare: &Compare) -> bool {
    let mut found = select(state, &compare.key, &compare.range_end);
    if found.is_empty() {
        if matches!(compare.target_union, Some(TargetUnion::Value(_))) {
            return false;
        }
        found.push(KeyValue::default());
    }
    found.iter().all(|kv| {
        let order = match &compare.target_union {
            Some(TargetUnion::Version(version)) => kv.version.cmp(version),
            Some(TargetUnion::CreateRevision(revision)) => kv.create_revision.cmp(revision),
            Some(TargetUnion::ModRevision(revision)) => kv.mod_revision.cmp(revision),
            Some(TargetUnion::Value(value)) => kv.value.cmp(value),
            Some(TargetUnion::Lease(lease)) => kv.lease.cmp(lease),
            None => kv.version.cmp(&0),
        };
        match compare.result() {
            CompareResult::Equal => order.is_eq(),
            CompareResult::Greater => order.is_gt(),
            CompareResult::Less => order.is_lt(),
            CompareResult::NotEqual => order.is_ne(),
        }
    })
}

fn select(state: &State, start: &[u8], end: &[u8]) -> Vec<KeyValue> {
    state.values().filter(|kv| contains(start, end, &kv.key)).cloned().collect()
}

/// Returns whether `key` is in the range that etcd's `key` and `range_end` describe.
pub(super) fn contains(start: &[u8], end: &[u8], key: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        _ => key >= start && key < end,
    }
}

/// Applies `event` to `state`, and returns it with the previous value.
pub fn apply(state: &mut State, event: &Event) -> Event {
    let kv = event.kv.clone().unwrap_or_default();
    let prev_kv = match event.r#type() {
        EventType::Put => state.insert(kv.key.clone(), kv),
        EventType::Delete => state.remove(&kv.key),
    };
    Event { prev_kv, ..event.clone() }
}

/// Returns the event that deletes `kv` at `revision`.
pub(super) fn deletion(kv: &KeyValue, revision: i64) -> Event {
    let tombstone = KeyValue { key: kv.key.clone(), mod_revision: revision, ..KeyValue::default() };
    Event { r#type: EventType::Delete.into(), kv: Some(tombstone), prev_kv: Some(kv.clone()) }
}

/// Returns the revision of `event`.
pub fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Returns whether any operation of `txn` fits `event`. It is much cheaper than [`run`].
pub(super) fn may_cause(txn: &TxnRequest, event: &Event) -> bool {
    let Some(kv) = &event.kv else { return false };
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestPut(put)) => put.key == kv.key && put.value == kv.value,
        Some(Request::RequestDeleteRange(delete)) => contains(&delete.key, &delete.range_end, &kv.key),
        Some(Request::RequestTxn(txn)) => may_cause(txn, event),
        Some(Request::RequestRange(_)) | None => false,
    })
}

/// Returns whether `reply` says that its transaction has changed a key.
pub(super) fn has_written(reply: &TxnResponse) -> bool {
    reply.responses.iter().any(|op| match &op.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(delete)) => delete.deleted > 0,
        Some(Response::ResponseTxn(txn)) => has_written(txn),
        Some(Response::ResponseRange(_)) | None => false,
    })
}

pub(super) fn without_headers(reply: &TxnResponse) -> TxnResponse {
    let mut reply = TxnResponse { header: None, ..reply.clone() };
    for response in reply.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
        match response {
            Response::ResponseRange(range) => range.header = None,
            Response::ResponsePut(put) => put.header = None,
            Response::ResponseDeleteRange(delete) => delete.header = None,
            Response::ResponseTxn(txn) => *txn = without_headers(txn),
        }
    }
    reply
}
