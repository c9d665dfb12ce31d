//! The reference model of a shard: a map, a write counter, a clock, the last reply of each lane, and the
//! prepared transactions. It knows nothing of groups, moves or storage, and its sessions never expire.

use std::collections::BTreeMap;

use flotilla_shardkv::api::op::{Expected, Kind as OpKind};
use flotilla_shardkv::api::txn::{AttemptId, Condition, Verdict};
use flotilla_shardkv::api::{Code, Reply, Txn, WriteId};
use flotilla_types::shard_of_key;

use crate::steps::{SHARDS, key_of};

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
    /// The prepared transactions, by prepare number.
    prepared: BTreeMap<u64, Prepared>,
    prepares: u64,
    /// The deadlines that keep-alives have promised during a freeze.
    promised: BTreeMap<Vec<u8>, u64>,
    /// The number of requests that met a lock.
    pub conflicts: usize,
}

/// This shard's part of an attempt, and the shard's time and write counter when it was prepared.
#[derive(Clone, Debug)]
struct Prepared {
    attempt: AttemptId,
    part: Txn,
    time_ms: u64,
    counter: u64,
}

/// A reply without its routing metadata.
#[derive(Clone, Debug, PartialEq)]
pub struct ModelReply {
    pub code: Code,
    pub value: Option<Vec<u8>>,
    pub version: u64,
    pub ttl_ms: u64,
    pub expires_at_ms: u64,
    pub length: u64,
    pub created: bool,
    pub results: Vec<ModelReply>,
}

impl From<&Reply> for ModelReply {
    fn from(reply: &Reply) -> Self {
        Self {
            code: reply.code(),
            value: reply.value.as_ref().map(|value| value.to_vec()),
            version: reply.version,
            ttl_ms: reply.ttl_ms,
            expires_at_ms: reply.expires_at_ms,
            length: reply.length,
            created: reply.created,
            results: reply.results.iter().map(ModelReply::from).collect(),
        }
    }
}

fn model_reply(code: Code, version: u64) -> ModelReply {
    ModelReply { code, version, ..ModelReply::from(&Reply::default()) }
}

impl ModelReply {
    pub fn refusal(code: Code) -> Self {
        model_reply(code, 0)
    }
}

/// Returns whether `op` is a get or a transaction without writes.
pub fn is_read(op: &OpKind) -> bool {
    matches!(op, OpKind::Get(_)) || matches!(op, OpKind::Txn(txn) if txn.is_read_only())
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
        self.write_with(id, key, op, |model| model.run_unless_locked(op, None))
    }

    /// Like [`Self::write`], where `run` executes the write if it is new.
    pub fn write_with(
        &mut self,
        id: WriteId,
        key: Option<u8>,
        op: &OpKind,
        run: impl FnOnce(&mut Self) -> ModelReply,
    ) -> ModelReply {
        if is_read(op) {
            return run(self);
        }
        match self.lanes.get(&(id.client, id.lane)) {
            Some((seq, reply)) if *seq == id.seq => return reply.clone(),
            Some((seq, _)) if *seq > id.seq => return model_reply(Code::SessionExpired, 0),
            _ => {}
        }
        let repeated = self.repeated_reply(key, op);
        let outcome = repeated.clone().unwrap_or_else(|| run(self));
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
                expires_at_ms: value.expires_at_ms,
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
            OpKind::Put(put) => {
                self.set(&put.key, put.value.to_vec(), self.expiry(put.ttl_ms, put.expires_at_ms))
            }
            OpKind::Append(append) => {
                let old = self.live(&append.key).cloned();
                let (bytes, expires_at_ms) =
                    old.map_or((Vec::new(), 0), |old| (old.bytes, old.expires_at_ms));
                let new = [&bytes[..], &append.suffix[..]].concat();
                ModelReply { length: new.len() as u64, ..self.set(&append.key, new, expires_at_ms) }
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
                    Some(Expected::Version(version)) => old.map_or(0, |old| old.version) == *version,
                };
                match (is_match, &cas.new, old) {
                    (false, _, old) => {
                        model_reply(Code::CompareFailed, old.map_or(self.counter, |old| old.version))
                    }
                    (true, Some(new), _) => self.set(&cas.key, new.to_vec(), self.expiry(cas.ttl_ms, 0)),
                    (true, None, Some(_)) => self.remove(&cas.key),
                    (true, None, None) => model_reply(Code::Ok, self.counter),
                }
            }
            OpKind::Increment(increment) => self.increment(&increment.key, increment.delta, increment.ttl_ms),
            OpKind::Expire(expire) => match self.live(&expire.key).map(|old| old.bytes.clone()) {
                None => model_reply(Code::NoKey, self.counter),
                Some(old) => {
                    let written =
                        self.set(&expire.key, old, self.expiry(expire.ttl_ms, expire.expires_at_ms));
                    let ModelReply { ttl_ms, expires_at_ms, .. } = self.get(&expire.key);
                    ModelReply { ttl_ms, expires_at_ms, ..written }
                }
            },
            OpKind::KeepAlive(it) => self.keep_alive(&it.key, it.ttl_ms, it.expected_version),
            OpKind::Txn(txn) => self.txn(txn, None),
            OpKind::Keyspace(_) => panic!("the model has no keyspaces"),
        }
    }

    /// Returns the reply of a frozen group to a new write without an idempotency key, unless it is refused.
    pub fn write_frozen(&mut self, op: &OpKind, now_ms: u64) -> Option<ModelReply> {
        let OpKind::KeepAlive(op) = op else { return None };
        if op.expected_version == 0 || !self.prepared.is_empty() {
            return None;
        }
        let now_ms = now_ms.max(self.time_ms);
        let mut thawed = self.clone();
        thawed.thaw();
        let reply = thawed.keep_alive(&op.key, now_ms + op.ttl_ms - self.time_ms, op.expected_version);
        if reply.expires_at_ms != 0 {
            self.promised.insert(op.key.to_vec(), reply.expires_at_ms);
        }
        Some(ModelReply { ttl_ms: reply.expires_at_ms.saturating_sub(now_ms), ..reply })
    }

    /// Gives the keys the deadlines that [`Self::write_frozen`] has promised.
    pub fn thaw(&mut self) {
        for (key, expires_at_ms) in std::mem::take(&mut self.promised) {
            self.keep_alive(&key, expires_at_ms - self.time_ms, 0);
        }
    }

    fn keep_alive(&mut self, key: &[u8], ttl_ms: u64, expected_version: u64) -> ModelReply {
        let Some(old) = self.live(key).cloned() else { return model_reply(Code::NoKey, self.counter) };
        if ![0, old.version].contains(&expected_version) {
            return model_reply(Code::CompareFailed, old.version);
        }
        let expires_at_ms = self.time_ms + ttl_ms;
        if old.expires_at_ms != 0 && old.expires_at_ms < expires_at_ms {
            self.counter += 1;
            self.keys.insert(key.to_vec(), Value { expires_at_ms, ..old });
        }
        ModelReply { value: None, ..self.get(key) }
    }

    fn increment(&mut self, key: &[u8], delta: i64, ttl_ms: u64) -> ModelReply {
        let old = self.get(key);
        let (text, expires_at_ms) =
            old.value.map_or((b"0".to_vec(), self.expiry(ttl_ms, 0)), |text| (text, old.expires_at_ms));
        let number = String::from_utf8_lossy(&text).parse::<i64>().ok();
        let Some(number) = number.filter(|number| number.to_string().as_bytes() == text) else {
            return model_reply(Code::NotAnInteger, 0);
        };
        let Some(sum) = number.checked_add(delta) else { return model_reply(Code::Overflow, 0) };
        let created = self.set(key, sum.to_string().into_bytes(), expires_at_ms).created;
        ModelReply { created, ..self.get(key) }
    }

    // With a `participant`, the keys of shard 0 are read from that model and written to it.
    fn txn(&mut self, txn: &Txn, participant: Option<&mut Self>) -> ModelReply {
        let has_participant = participant.is_some();
        let is_remote = |key: &[u8]| has_participant && shard_of_key(key, SHARDS).get() == 0;
        let mut models = [self.clone(), participant.as_deref().cloned().unwrap_or_default()];
        let succeeded = txn.compares.iter().all(|compare| {
            let found = models[usize::from(is_remote(&compare.key))].live(&compare.key);
            match compare.condition.as_ref().expect("a condition") {
                Condition::Value(value) => found.is_some_and(|found| found.bytes == value[..]),
                Condition::Version(version) => found.map_or(0, |found| found.version) == *version,
                Condition::Exists(exists) => found.is_some() == *exists,
                Condition::Unchanged(seen) => found
                    .is_some_and(|it| it.version == seen.version && it.expires_at_ms <= seen.expires_at_ms),
                Condition::KeySetVersion(_) => panic!("the model does not track the versions of key sets"),
                Condition::AbsentSince(_) => panic!("the model does not know when expired keys are removed"),
            }
        });
        let mut results = Vec::new();
        for op in txn.branch(succeeded).iter().filter_map(|op| op.kind.as_ref()) {
            let result = models[usize::from(is_remote(&key_of(op)))].run(op);
            if !matches!(result.code, Code::Ok | Code::NoKey) {
                return ModelReply::refusal(result.code);
            }
            results.push(result);
        }
        let [own, remote] = models;
        *self = own;
        if let Some(participant) = participant {
            *participant = remote;
        }
        ModelReply {
            results,
            ..model_reply(if succeeded { Code::Ok } else { Code::CompareFailed }, self.counter)
        }
    }

    /// Executes `op` unless it meets a lock. A transaction across shards needs the model of its participant.
    pub fn run_unless_locked(&mut self, op: &OpKind, participant: Option<&mut Self>) -> ModelReply {
        let is_locked = match op {
            OpKind::Txn(txn) => txn.accesses().any(|(key, writes)| self.is_locked(key, writes)),
            single => self.is_locked(&key_of(single), !is_read(single)),
        };
        self.conflicts += usize::from(is_locked);
        match op {
            _ if is_locked => ModelReply::refusal(Code::KeyLocked),
            OpKind::Txn(txn) => self.txn(txn, participant),
            single => self.run(single),
        }
    }

    /// Returns whether a lock keeps a request from reading `key`, or from writing it if `writes` is set.
    pub fn is_locked(&self, key: &[u8], writes: bool) -> bool {
        self.prepared.values().any(|prepared| {
            let expires = self.keys.get(key).is_some_and(|value| value.expires_at_ms > prepared.time_ms);
            prepared
                .part
                .accesses()
                .any(|(locked, is_written)| locked == key && (writes || is_written || expires))
        })
    }

    /// Prepares this shard's part of an attempt, and returns the prepare number.
    ///
    /// # Errors
    /// Returns `KeyLocked` if the part meets a lock.
    pub fn prepare(&mut self, attempt: AttemptId, part: Txn, now_ms: u64) -> Result<u64, Code> {
        if let Some((number, _)) = self.prepared.iter().find(|(_, prepared)| prepared.attempt == attempt) {
            return Ok(*number);
        }
        if part.accesses().any(|(key, writes)| self.is_locked(key, writes)) {
            self.conflicts += 1;
            return Err(Code::KeyLocked);
        }
        self.advance_time(now_ms);
        self.prepares += 1;
        let prepared = Prepared { attempt, part, time_ms: self.time_ms, counter: self.counter };
        let writes = |branch| prepared.part.branch(branch).iter().filter(|op| !op.is_read_only()).count();
        self.counter += writes(true).max(writes(false)) as u64;
        self.prepared.insert(self.prepares, prepared);
        Ok(self.prepares)
    }

    /// Returns the current keys at the time and counter of a prepared transaction, unless it has finished.
    pub fn as_prepared(&self, number: u64) -> Option<Self> {
        let Prepared { time_ms, counter, .. } = *self.prepared.get(&number)?;
        Some(Self { time_ms, counter, ..self.clone() })
    }

    /// Applies a verdict to a prepared transaction, unless it has finished.
    pub fn finish(&mut self, number: u64, verdict: Verdict) {
        let Some(prepared) = self.prepared.remove(&number).filter(|_| verdict != Verdict::Abort) else {
            return;
        };
        let now_ms = std::mem::replace(&mut self.time_ms, prepared.time_ms);
        let counter = std::mem::replace(&mut self.counter, prepared.counter);
        for op in prepared.part.branch(verdict == Verdict::Then) {
            self.run(op.kind.as_ref().expect("an operation"));
        }
        self.time_ms = now_ms;
        self.counter += counter - prepared.counter;
    }

    fn expiry(&self, ttl_ms: u64, expires_at_ms: u64) -> u64 {
        if ttl_ms == 0 { expires_at_ms } else { self.time_ms + ttl_ms }
    }

    fn set(&mut self, key: &[u8], bytes: Vec<u8>, expires_at_ms: u64) -> ModelReply {
        if (1..=self.time_ms).contains(&expires_at_ms) {
            return self.remove(key);
        }
        self.counter += 1;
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
