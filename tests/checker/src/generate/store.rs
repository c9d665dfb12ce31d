//! The store: one map, shards with write counters, owners that change.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_types::shard_of_key;

use crate::byte_string::ByteString;
use crate::history::{Action, Expected, OpReply};

/// How many states of a key are remembered.
const PAST_STATES_MAX: usize = 8;

/// One key's row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Row {
    pub(super) value: Bytes,
    pub(super) version: u64,
}

/// A state that a key was in.
#[derive(Clone, Debug)]
pub(super) struct PastState {
    pub(super) row: Option<Row>,
    /// The shard's counter then.
    pub(super) counter: u64,
    /// When the change that led to it was answered.
    pub(super) returned_ns: u64,
    /// Whether that change was an append.
    pub(super) by_append: bool,
}

/// The store.
pub(super) struct ModelStore {
    pub(super) counters: Vec<u64>,
    pub(super) rows: BTreeMap<ByteString, Row>,
    /// The latest states of each key, the present one last.
    pub(super) past_states: BTreeMap<ByteString, Vec<PastState>>,
    /// The configuration, and each shard's owner in it.
    pub(super) config: u64,
    pub(super) owners: Vec<u64>,
    /// For each shard, a configuration that an answer named, and when it was heard.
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
        let shards = u32::try_from(self.counters.len()).expect("made from a u32");
        shard_of_key(key.bytes(), shards).get() as usize
    }

    /// A shard goes to the next of three groups.
    pub(super) fn move_shard(&mut self, shard: usize) {
        self.config += 1;
        self.owners[shard] = self.owners[shard] % 3 + 1;
    }

    /// Notes that an answer was heard, once for each configuration.
    pub(super) fn record_reply(&mut self, key: &ByteString, at_ns: u64) {
        let shard = self.shard(key);
        if self.first_reply[shard].is_none_or(|(config, _)| config < self.config) {
            self.first_reply[shard] = Some((self.config, at_ns));
        }
    }

    /// Acts, and answers.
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
            Action::Delete if row.is_none() => OpReply { version: None, ..self.make_reply(key, false) },
            Action::Delete => self.write(key, action, None, returned_ns),
            Action::Swap { expected, new } => match (matches_expected(expected, row.as_ref()), new) {
                (false, _) => {
                    let version = row.map(|row| row.version).or(self.make_reply(key, false).version);
                    OpReply { version, ..self.make_reply(key, false) }
                }
                (true, None) if row.is_none() => self.make_reply(key, true),
                (true, new) => self.write(key, action, new.as_ref().map(|text| text.0.clone()), returned_ns),
            },
        }
    }

    /// What a read of this row answers.
    pub(super) fn read(&self, key: &ByteString, row: Option<&Row>) -> OpReply {
        let reply = self.make_reply(key, true);
        match row {
            None => reply,
            Some(row) => {
                OpReply { value: Some(ByteString(row.value.clone())), version: Some(row.version), ..reply }
            }
        }
    }

    /// Signed, with the shard's counter.
    pub(super) fn make_reply(&self, key: &ByteString, done: bool) -> OpReply {
        let shard = self.shard(key);
        OpReply {
            value: None,
            done,
            version: Some(self.counters[shard]),
            config: Some(self.config),
            gid: Some(self.owners[shard]),
        }
    }

    /// Counts on and writes (none: removes).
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
        self.make_reply(key, true)
    }
}

/// Whether a row is as a swap expects it.
pub(super) fn matches_expected(expected: &Expected, row: Option<&Row>) -> bool {
    match (expected, row) {
        (Expected::Absent, row) => row.is_none(),
        (Expected::Value(value), Some(row)) => row.value == value.0,
        (Expected::Version(version), Some(row)) => row.version == *version,
        (Expected::Value(_) | Expected::Version(_), None) => false,
    }
}
