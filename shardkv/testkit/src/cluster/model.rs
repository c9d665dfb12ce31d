//! The reference model of a shard: a map, a write counter, a clock, and the last reply of each lane. It knows
//! nothing of groups, moves or storage, and its sessions never expire.

use std::collections::BTreeMap;

use flotilla_shardkv::api::op::{Expected, Kind as OpKind};
use flotilla_shardkv::api::{Code, Reply, WriteId};

use crate::steps::key_of;

/// How long the model remembers an idempotency key. It is short, so that schedules reach it.
pub const IDEMPOTENCY_RETENTION_MS: u64 = 60;

#[derive(Clone, Debug, PartialEq)]
struct Value {
    bytes: Vec<u8>,
    version: u64,
    expires_at_ms: u64,
}

/// The client-visible state of one shard.
#[derive(Clone, Debug, Default)]
pub struct ShardModel {
    keys: BTreeMap<Vec<u8>, Value>,
    counter: u64,
    time_ms: u64,
    lanes: BTreeMap<(u64, u32), (u64, ModelReply)>,
    /// The time, operation and reply of the first write with each written key and idempotency key.
    records: BTreeMap<(Vec<u8>, u8), (u64, OpKind, ModelReply)>,
    /// The number of writes that were answered from such a record.
    pub repeats: usize,
}

/// A reply without its routing metadata.
#[derive(Clone, Debug, PartialEq)]
pub struct ModelReply {
    pub code: Code,
    pub value: Option<Vec<u8>>,
    pub version: u64,
    pub ttl_ms: u64,
    pub created: bool,
    pub batch: Vec<ModelReply>,
}

impl From<&Reply> for ModelReply {
    fn from(reply: &Reply) -> Self {
        Self {
            code: reply.code(),
            value: reply.value.as_ref().map(|value| value.to_vec()),
            version: reply.version,
            ttl_ms: reply.ttl_ms,
            created: reply.created,
            batch: reply.batch.iter().map(ModelReply::from).collect(),
        }
    }
}

fn model_reply(code: Code, version: u64) -> ModelReply {
    ModelReply { code, value: None, version, ttl_ms: 0, created: false, batch: Vec::new() }
}

/// Returns whether `op` is a get or a batch of gets.
pub fn is_read(op: &OpKind) -> bool {
    matches!(op, OpKind::Get(_))
        || matches!(
            op,
            OpKind::Batch(batch) if batch.ops.iter().all(|op| matches!(op.kind, Some(OpKind::Get(_))))
        )
}

impl ShardModel {
    /// Returns the recorded reply to `id`, if that is the last write of its lane.
    pub fn cached_reply(&self, id: WriteId) -> Option<&ModelReply> {
        let last = self.lanes.get(&(id.client, id.lane));
        last.filter(|(seq, _)| *seq == id.seq).map(|(_, reply)| reply)
    }

    /// Returns the reply to `op` if the shard remembers its idempotency key.
    pub fn repeated_reply(&self, key: Option<u8>, op: &OpKind) -> Option<ModelReply> {
        let (at_ms, first, reply) = self.records.get(&(key_of(op).to_vec(), key?))?;
        let reply = if first == op { reply.clone() } else { model_reply(Code::IdempotencyKeyReused, 0) };
        (self.time_ms < at_ms + IDEMPOTENCY_RETENTION_MS).then_some(reply)
    }

    /// Advances the shard's time to `now_ms` if that is later.
    pub fn advance_time(&mut self, now_ms: u64) {
        self.time_ms = self.time_ms.max(now_ms);
    }

    /// Returns the shard's time.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Applies a write that has reached the serving group, and returns the expected reply.
    pub fn write(&mut self, id: WriteId, key: Option<u8>, op: &OpKind) -> ModelReply {
        if is_read(op) {
            return self.run(op);
        }
        match self.lanes.get(&(id.client, id.lane)) {
            Some((seq, reply)) if *seq == id.seq => return reply.clone(),
            Some((seq, _)) if *seq > id.seq => return model_reply(Code::SessionExpired, 0),
            _ => {}
        }
        let repeated = self.repeated_reply(key, op);
        let outcome = repeated.clone().unwrap_or_else(|| self.run(op));
        if !matches!(outcome.code, Code::Ok | Code::NoKey | Code::CompareFailed) {
            return outcome;
        }
        if repeated.is_some() {
            self.repeats += 1;
        } else if let Some(key) = key {
            self.records.insert((key_of(op).to_vec(), key), (self.time_ms, op.clone(), outcome.clone()));
        }
        self.lanes.insert((id.client, id.lane), (id.seq, outcome.clone()));
        outcome
    }

    pub fn get(&self, key: &[u8]) -> ModelReply {
        match self.live(key) {
            None => model_reply(Code::NoKey, self.counter),
            Some(value) => ModelReply {
                value: Some(value.bytes.clone()),
                ttl_ms: value.expires_at_ms.saturating_sub(self.time_ms),
                ..model_reply(Code::Ok, value.version)
            },
        }
    }

    /// Returns every unexpired key with its value and version.
    pub fn live_entries(&self) -> Vec<(Vec<u8>, Vec<u8>, u64)> {
        let live = self.keys.iter().filter(|(key, _)| self.live(key).is_some());
        live.map(|(key, value)| (key.clone(), value.bytes.clone(), value.version)).collect()
    }

    fn live(&self, key: &[u8]) -> Option<&Value> {
        let value = self.keys.get(key)?;
        (value.expires_at_ms == 0 || value.expires_at_ms > self.time_ms).then_some(value)
    }

    fn run(&mut self, op: &OpKind) -> ModelReply {
        match op {
            OpKind::Get(get) => self.get(&get.key),
            OpKind::Put(put) => self.set(&put.key, put.value.to_vec(), put.ttl_ms),
            OpKind::Append(append) => {
                let old = self.live(&append.key).cloned();
                let (bytes, expires_at_ms) =
                    old.map_or((Vec::new(), 0), |old| (old.bytes, old.expires_at_ms));
                let outcome = self.set(&append.key, [&bytes[..], &append.suffix[..]].concat(), 0);
                self.keys.get_mut(&append.key[..]).expect("just set").expires_at_ms = expires_at_ms;
                outcome
            }
            OpKind::Delete(delete) => match self.live(&delete.key) {
                None => model_reply(Code::NoKey, self.counter),
                Some(_) => self.remove(&delete.key),
            },
            OpKind::CompareAndSet(cas) => {
                let old = self.live(&cas.key);
                let is_match = match &cas.expected {
                    None | Some(Expected::Exists(false)) => old.is_none(),
                    Some(Expected::Exists(true)) => old.is_some(),
                    Some(Expected::Value(value)) => old.is_some_and(|old| old.bytes == value[..]),
                    Some(Expected::Version(version)) => old.is_some_and(|old| old.version == *version),
                };
                match (is_match, &cas.new, old) {
                    (false, _, old) => {
                        model_reply(Code::CompareFailed, old.map_or(self.counter, |old| old.version))
                    }
                    (true, Some(new), _) => self.set(&cas.key, new.to_vec(), cas.ttl_ms),
                    (true, None, Some(_)) => self.remove(&cas.key),
                    (true, None, None) => model_reply(Code::Ok, self.counter),
                }
            }
            OpKind::Increment(increment) => self.increment(&increment.key, increment.delta, increment.ttl_ms),
            OpKind::Expire(expire) => match self.live(&expire.key).map(|old| old.bytes.clone()) {
                None => model_reply(Code::NoKey, self.counter),
                Some(old) => {
                    ModelReply { ttl_ms: expire.ttl_ms, ..self.set(&expire.key, old, expire.ttl_ms) }
                }
            },
            OpKind::Batch(batch) => self.batch(batch.ops.iter().filter_map(|op| op.kind.as_ref())),
        }
    }

    fn increment(&mut self, key: &[u8], delta: i64, ttl_ms: u64) -> ModelReply {
        let old = self.get(key);
        let (text, ttl_ms) = old.value.map_or((b"0".to_vec(), ttl_ms), |text| (text, old.ttl_ms));
        let number = String::from_utf8_lossy(&text).parse::<i64>().ok();
        let Some(number) = number.filter(|number| number.to_string().as_bytes() == text) else {
            return model_reply(Code::NotAnInteger, 0);
        };
        let Some(sum) = number.checked_add(delta) else { return model_reply(Code::Overflow, 0) };
        let created = self.set(key, sum.to_string().into_bytes(), ttl_ms).created;
        ModelReply { created, ..self.get(key) }
    }

    fn batch<'o>(&mut self, ops: impl Iterator<Item = &'o OpKind>) -> ModelReply {
        let before = self.clone();
        let mut inner = Vec::new();
        for op in ops {
            inner.push(self.run(op));
            if inner.last().is_some_and(|last| !matches!(last.code, Code::Ok | Code::NoKey)) {
                let code = inner.last().expect("just pushed").code;
                *self = before;
                inner.iter_mut().for_each(|reply| reply.version = reply.version.min(self.counter));
                return ModelReply { batch: inner, ..model_reply(code, self.counter) };
            }
        }
        ModelReply { batch: inner, ..model_reply(Code::Ok, self.counter) }
    }

    fn set(&mut self, key: &[u8], bytes: Vec<u8>, ttl_ms: u64) -> ModelReply {
        self.counter += 1;
        let expires_at_ms = if ttl_ms == 0 { 0 } else { self.time_ms + ttl_ms };
        let created = self.live(key).is_none();
        self.keys.insert(key.to_vec(), Value { bytes, version: self.counter, expires_at_ms });
        ModelReply { created, ..model_reply(Code::Ok, self.counter) }
    }

    fn remove(&mut self, key: &[u8]) -> ModelReply {
        self.counter += 1;
        self.keys.remove(key);
        model_reply(Code::Ok, self.counter)
    }
}
