//! Applies arbitrary requests to the rules of an etcd keyspace, a second apart, and expires the due rows.
//!
//! A read or a failed request must change nothing, a revision must never fall, expiry must come to an end,
//! and the header must count the keys that a range finds.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::{Keyspace, PageRequest, Request, request, response};
use flotilla_keyspace::{Budget, Changes, Context, Effect, Row, Rows, Scan, Stored};
use flotilla_types::EngineError;
use flotilla_types::keys::{generation_of, keyspace_key};
use prost::Message as _;

use super::choices::Choices;

/// Bounds the time per input. Longer inputs would add no coverage.
const REQUESTS_MAX: usize = 40;
const BYTES_MAX: usize = 8 * 1024;
/// More steps than the rows of any input need.
const EXPIRY_STEPS_MAX: usize = 2 * BYTES_MAX;

#[derive(Default)]
struct Shard(BTreeMap<Bytes, Row>);

impl Rows for Shard {
    fn get(&self, key: &[u8]) -> Result<Option<Row>, EngineError> {
        Ok(self.0.get(key).cloned())
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Scan<'a> {
        let range = Bytes::copy_from_slice(start)..Bytes::copy_from_slice(end);
        Box::new(self.0.range(range).map(|(key, row)| Ok((key.clone(), row.value.clone()))))
    }
}

impl Shard {
    fn store(&mut self, changes: Changes) {
        if let Some((key, value)) = changes.header {
            let generation = self.0.get(&key).map(|row| generation_of(&row.value));
            if generation != value.as_deref().map(generation_of) {
                self.0.clear();
            }
            self.0.extend(value.map(|value| (key, Row { value, version: 1, expires_at_ms: 0 })));
        }
        for change in changes.rows {
            let row =
                change.value.map(|value| Row { value, version: 1, expires_at_ms: change.expires_at_ms });
            let old = self.0.remove(&change.key);
            let stored = old.map_or(Stored::Absent, |old| Stored::Bytes(old.value.len()));
            assert!([Stored::Unknown, stored].contains(&change.stored), "another row is stored");
            self.0.extend(row.map(|row| (change.key, row)));
        }
    }

    fn expire(&mut self, time_ms: u64) {
        for _ in 0..EXPIRY_STEPS_MAX {
            let is_due = |(_, row): &(&Bytes, &Row)| (1..=time_ms).contains(&row.expires_at_ms);
            let Some((key, _)) = self.0.iter().find(is_due) else { return };
            let mut budget = Budget { rows: 2, bytes: 100 };
            let changes = flotilla_keyspace::expire(self, key, time_ms, &mut budget);
            self.store(changes.expect("expiry reads only valid rows"));
        }
        panic!("rows stay due");
    }

    fn describe(&self, key: &Bytes) -> Option<Keyspace> {
        self.0.get(key).map(|row| flotilla_keyspace::describe(&row.value).expect("a valid header"))
    }

    fn count_keys(&self, key: &Bytes, time_ms: u64) -> u64 {
        let all = Bytes::from_static(&[0]);
        let page = PageRequest { key: all.clone(), range_end: all, bytes_max: 1 << 20, ..Default::default() };
        let request = Request { kind: Some(request::Kind::Page(page)), is_copy: true };
        match flotilla_keyspace::read(self, key, &request, time_ms).expect("valid rows").kind {
            Some(response::Kind::Page(page)) if page.next.is_empty() => page.count.unsigned_abs(),
            other => panic!("a range of all keys gave {other:?}"),
        }
    }
}

/// Runs one input: a sequence of length-prefixed requests. The input is also decoded as a header row.
pub fn run(data: &[u8]) {
    if data.len() > BYTES_MAX {
        return;
    }
    let _ = flotilla_keyspace::describe(data);
    let key = keyspace_key(b"fuzz");
    let mut shard = Shard::default();
    for (frame, seconds) in Choices::split_frames(data).take(REQUESTS_MAX).zip(1..) {
        let Ok(request) = Request::decode(frame) else { continue };
        let time_ms = seconds * 1000;
        let before = shard.describe(&key);
        let context = Context { time_ms, unix_time_ms: time_ms, first_revision: 1 };
        let (response, changes) =
            flotilla_keyspace::write(&shard, &key, &request, context).expect("valid rows");
        let has_failed = matches!(response.kind, Some(response::Kind::Failure(_)));
        if has_failed || flotilla_keyspace::effect(&request) == Effect::Reads {
            assert_eq!(changes, Changes::default(), "{request:?} gave {response:?}");
        }
        shard.store(changes);
        shard.expire(time_ms);
        let Some(after) = shard.describe(&key) else { continue };
        assert_eq!(after.keys, shard.count_keys(&key, time_ms), "after {request:?}");
        // An import lacks the events of its first revision, which therefore counts as compacted.
        assert!(after.purged <= after.compacted && after.compacted <= after.revision + 1, "{after:?}");
        if let Some(before) = before.filter(|_| !matches!(request.kind, Some(request::Kind::Create(_)))) {
            assert!(before.revision <= after.revision, "{request:?} changed {before:?} to {after:?}");
        }
    }
}
