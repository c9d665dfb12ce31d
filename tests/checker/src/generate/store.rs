//! An in-memory model of the store, with a write counter and an owning group per shard.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_types::shard_of_key;

use crate::byte_string::ByteString;
use crate::history::{Action, Expected, OpReply};

/// The number of states kept per key.
const PAST_STATES_MAX: usize = 8;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Row {
    pub(super) value: Bytes,
    pub(super) version: u64,
}

/// The state of a key after one write.
#[derive(Clone, Debug)]
pub(super) struct PastState {
    pub(super) row: Option<Row>,
    /// The shard's write counter after the write.
    pub(super) counter: u64,
    /// The time at which the write was acknowledged.
    pub(super) returned_ns: u64,
    /// Whether the write was an append.
    pub(super) by_append: bool,
}

pub(super) struct ModelStore {
    pub(super) counters: Vec<u64>,
    pub(super) rows: BTreeMap<ByteString, Row>,
    /// The latest states of each key, oldest first.
    pub(super) past_states: BTreeMap<ByteString, Vec<PastState>>,
    /// The current config number.
    pub(super) config: u64,
    /// The gid that owns each shard.
    pub(super) owners: Vec<u64>,
    /// For each shard, the latest config in which it replied, and the return time of the first such reply.
    pub(super) first_reply: Vec<Option<(u64, u64)>>,
}

impl ModelStore {
    pub(super) fn new(shards: u32) -> Self {
        Self {
            counters: vec![0; shards as usize],
            rows: BTreeMap::new(),
            past_states: BTreeMap::new(),
            config: 1,
            owners: vec![1; shards as usize],
            first_reply: vec![None; shards as usize],
        }
    }

    pub(super) fn shard(&self, key: &ByteString) -> usize {
        let shards = u32::try_from(self.counters.len()).expect("the shard count fits in u32");
        shard_of_key(key.bytes(), shards).get() as usize
    }

    /// Moves a shard to the next of three groups.
    pub(super) fn move_shard(&mut self, shard: usize) {
        self.config += 1;
        self.owners[shard] = self.owners[shard] % 3 + 1;
    }

    /// Records the return time of the shard's first reply in the current config.
    pub(super) fn record_reply(&mut self, key: &ByteString, at_ns: u64) {
        let shard = self.shard(key);
        if self.first_reply[shard].is_none_or(|(config, _)| config < self.config) {
            self.first_reply[shard] = Some((self.config, at_ns));
        }
    }

    /// Executes an action correctly and returns the reply.
    pub(super) fn apply(&mut self, key: &ByteString, action: &Action, returned_ns: u64) -> OpReply {
        let row = self.rows.get(key).cloned();
        match action {
            Action::Get => self.read(key, row.as_ref()),
            Action::Put { value } => self.write(key, action, Some(value.0.clone()), returned_ns),
            Action::Append { value } => {
                let old = row.map(|row| row.value).unwrap_or_default();
                let new = [&old[..], value.bytes()].concat();
                self.write(key, action, Some(new.into()), returned_ns)
            }
            Action::Increment { .. } | Action::Expire { .. } => unreachable!("counters are not generated"),
            Action::Delete if row.is_none() => OpReply { version: None, ..self.make_reply(key) },
            Action::Delete => self.write(key, action, None, returned_ns),
            Action::Swap { expected, new } => match (matches_expected(expected, row.as_ref()), new) {
                (false, _) => {
                    let version = row.map(|row| row.version).or(self.make_reply(key).version);
                    OpReply { version, ..self.make_reply(key) }
                }
                (true, None) if row.is_none() => OpReply { done: true, ..self.make_reply(key) },
                (true, new) => self.write(key, action, new.as_ref().map(|text| text.0.clone()), returned_ns),
            },
        }
    }

    /// Returns the reply to a get that finds `row`.
    pub(super) fn read(&self, key: &ByteString, row: Option<&Row>) -> OpReply {
        let reply = OpReply { done: true, ..self.make_reply(key) };
        match row {
            None => reply,
            Some(row) => {
                OpReply { value: Some(ByteString(row.value.clone())), version: Some(row.version), ..reply }
            }
        }
    }

    /// Returns a reply that is not `done` and carries the shard's write counter, config and owner.
    pub(super) fn make_reply(&self, key: &ByteString) -> OpReply {
        let shard = self.shard(key);
        OpReply {
            done: false,
            version: Some(self.counters[shard]),
            config: Some(self.config),
            gid: Some(self.owners[shard]),
            ..OpReply::default()
        }
    }

    /// Increments the shard's write counter and sets the key to `new`, or deletes it if `new` is `None`.
    pub(super) fn write(
        &mut self,
        key: &ByteString,
        action: &Action,
        new: Option<Bytes>,
        returned_ns: u64,
    ) -> OpReply {
        let shard = self.shard(key);
        self.counters[shard] += 1;
        let version = self.counters[shard];
        let row = new.map(|value| Row { value, version });
        match &row {
            Some(row) => self.rows.insert(key.clone(), row.clone()),
            None => self.rows.remove(key),
        };
        let by_append = matches!(action, Action::Append { .. });
        let state = PastState { row, counter: version, returned_ns, by_append };
        let states = self.past_states.entry(key.clone()).or_default();
        if states.len() == PAST_STATES_MAX {
            states.remove(0);
        }
        states.push(state);
        OpReply { done: true, ..self.make_reply(key) }
    }
}

/// Returns whether `row` satisfies a swap's condition.
pub(super) fn matches_expected(expected: &Expected, row: Option<&Row>) -> bool {
    match (expected, row) {
        (Expected::Absent, row) => row.is_none(),
        (Expected::Value(value), Some(row)) => row.value == value.0,
        (Expected::Version(version), Some(row)) => row.version == *version,
        (Expected::Value(_) | Expected::Version(_), None) => false,
    }
}
