//! The reference model of a shard: a map, a write counter, a clock, and the last reply of each lane. It knows
//! nothing of groups, moves or storage, and its sessions never expire.

use std::collections::BTreeMap;

use flotilla_shardkv::api::op::{Expected, Kind as OpKind};
use flotilla_shardkv::api::{Code, Reply, WriteId};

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
}

/// A reply without its routing metadata.
#[derive(Clone, Debug, PartialEq)]
pub struct ModelReply {
    pub code: Code,
    pub value: Option<Vec<u8>>,
    pub version: u64,
    pub batch: Vec<ModelReply>,
}

impl From<&Reply> for ModelReply {
    fn from(reply: &Reply) -> Self {
        Self {
            code: reply.code(),
            value: reply.value.as_ref().map(|value| value.to_vec()),
            version: reply.version,
            batch: reply.batch.iter().map(ModelReply::from).collect(),
        }
    }
}

fn model_reply(code: Code, version: u64) -> ModelReply {
    ModelReply { code, value: None, version, batch: Vec::new() }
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

    /// Advances the shard's time to `now_ms` if that is later.
    pub fn advance_time(&mut self, now_ms: u64) {
        self.time_ms = self.time_ms.max(now_ms);
    }

    /// Returns the shard's time.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Applies a write that has reached the serving group, and returns the expected reply.
    pub fn write(&mut self, id: WriteId, op: &OpKind) -> ModelReply {
        if is_read(op) {
            return self.run(op);
        }
        match self.lanes.get(&(id.client, id.lane)) {
            Some((seq, reply)) if *seq == id.seq => return reply.clone(),
            Some((seq, _)) if *seq > id.seq => return model_reply(Code::SessionExpired, 0),
            _ => {}
        }
        let outcome = self.run(op);
        self.lanes.insert((id.client, id.lane), (id.seq, outcome.clone()));
        outcome
    }

    pub fn get(&self, key: &[u8]) -> ModelReply {
        match self.live(key) {
            None => model_reply(Code::NoKey, self.counter),
            Some(value) => {
                ModelReply { value: Some(value.bytes.clone()), ..model_reply(Code::Ok, value.version) }
            }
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
                    None => old.is_none(),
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
            OpKind::Batch(batch) => self.batch(batch.ops.iter().filter_map(|op| op.kind.as_ref())),
        }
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
        self.keys.insert(key.to_vec(), Value { bytes, version: self.counter, expires_at_ms });
        model_reply(Code::Ok, self.counter)
    }

    fn remove(&mut self, key: &[u8]) -> ModelReply {
        self.counter += 1;
        self.keys.remove(key);
        model_reply(Code::Ok, self.counter)
    }
}
