//! Builds requests with explicit write ids, to test duplicate writes, late writes and unknown sessions.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Append, CommandRequest, Get, Op, Put, WriteId};

/// Returns the milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970");
    u64::try_from(since.as_millis()).expect("the time fits in u64")
}

/// Returns the id of write number `seq` on lane 0 of `client`, with the current time as its first attempt.
pub fn write_id(client: u64, seq: u64) -> WriteId {
    WriteId { client, lane: 0, seq, issued_at_ms: now_ms() }
}

/// Builds an append with the given write id.
pub fn append(id: WriteId, key: &str, suffix: &str) -> CommandRequest {
    let key = bytes_of(key);
    let suffix = bytes_of(suffix);
    command(Some(id), Kind::Append(Append { key, suffix }))
}

/// Builds a put with the given write id.
pub fn put(id: WriteId, key: impl Into<Bytes>, value: impl Into<Bytes>) -> CommandRequest {
    command(Some(id), Kind::Put(Put { key: key.into(), value: value.into(), ..Put::default() }))
}

/// Builds a get.
pub fn get(key: &str) -> CommandRequest {
    command(None, Kind::Get(Get { key: bytes_of(key), any_type: false }))
}

/// Wraps an operation in a request. The caller still has to set the gid.
pub fn command(id: Option<WriteId>, kind: Kind) -> CommandRequest {
    CommandRequest { id, op: Some(Op { kind: Some(kind) }), ..CommandRequest::default() }
}

fn bytes_of(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
