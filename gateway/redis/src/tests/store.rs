//! [`Store`]: an in-memory stand-in for all groups, which counts the requests of a gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes};
use flotilla_client::{Code, Op, Reply};
use flotilla_env::net::{ConnectionClass, GrpcService, Network, NetworkError};
use flotilla_env::{Clock, Environment};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{
    CommandResponse, CommandStreamRequest, CommandStreamResponse, Compare, LargeCommandRequest,
    PollKeyRequest, PollKeyResponse, ReserveRequest, TaggedReply, ValueType,
};
use flotilla_types::keys::{generation_of, page_key, split_database};
use flotilla_types::{Wire, slot_of_key};
use futures::StreamExt;
use http::{HeaderMap, HeaderValue};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::body::Body;

/// The network and the clock of a gateway. The clock advances by a second with each load, and by a
/// millisecond with each validation.
#[derive(Clone, Default)]
pub(super) struct Store(pub Arc<Mutex<State>>);

/// The value, the version and the type of each key.
type Rows = BTreeMap<Bytes, (Bytes, u64, ValueType)>;

#[derive(Clone, Default)]
pub(super) struct State {
    pub rows: Rows,
    /// Rows that `after_load` may write.
    pub later_rows: Rows,
    pub page_reads: u64,
    /// The pages that were put or deleted.
    pub page_writes: u64,
    pub is_disk_full: bool,
    /// Whether a full disk has used up its allowance for writes that consume data.
    pub refuses_growth: bool,
    pub times_out_writes: bool,
    /// A key whose puts are refused.
    pub refused_key: Option<Bytes>,
    /// How long each message takes to arrive.
    pub latency: Duration,
    version: u64,
    /// The latest version at the latest deletion.
    removed: u64,
    /// The keys that were read, with repetitions.
    pub gets: u64,
    /// The requests that only get keys.
    pub loads: u64,
    /// The requests that write, whether or not their comparisons held.
    pub commits: u64,
    /// The requests that exceed the limits of the public APIs.
    pub large_commands: u64,
    /// The requests that only compare keys.
    pub validations: u64,
    /// If set, the clock also advances with the time since then.
    pub started: Option<Instant>,
    /// The Unix times in milliseconds at which keys expire.
    pub deadlines: BTreeMap<Bytes, u64>,
    /// How far the clock of the keys is behind that of the gateway.
    pub lag_ms: u64,
    /// The time at which a reservation holds all keys.
    held_at_ms: Option<u64>,
    pub reserved: BTreeSet<Bytes>,
    /// If set, writes are refused as during a freeze, with this `retry_after_ms`.
    pub freeze_retry_ms: Option<u64>,
    /// If set, all requests are refused with this reply.
    pub refusal: Option<Reply>,
    /// What other clients do after each load.
    pub after_load: Option<fn(&mut State)>,
}

impl State {
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.version += 1;
        self.rows.insert(key.into(), (value.into(), self.version, ValueType::String));
    }

    /// Returns the number of pages whose generation is in use. A real store deletes the others.
    pub fn pages(&self) -> usize {
        let collections = self.rows.iter().filter(|(_, row)| row.2.is_collection());
        let counts = collections.map(|(key, row)| {
            let page = |number| page_key(slot_of_key(key), generation_of(&row.0), number);
            self.rows.range(page(0)..page(u64::MAX)).count()
        });
        counts.sum()
    }

    fn refusal(&self, op: &Op) -> Option<Code> {
        match op.kind.as_ref()? {
            Kind::Txn(txn) => txn.then_ops.iter().find_map(|op| self.refusal(op)),
            _ if self.refuses_growth && op.may_grow() => Some(Code::DiskFull),
            Kind::Put(_) if self.times_out_writes => Some(Code::Timeout),
            Kind::Put(put) if self.refused_key.as_ref() == Some(&put.key) => Some(Code::DiskFull),
            Kind::Put(_) => (self.is_disk_full && op.adds_data()).then_some(Code::DiskFull),
            Kind::Get(get) if get.any_type => None,
            Kind::Get(_) | Kind::Append(_) | Kind::Increment(_) => {
                self.rows.get(&op.key()?[..])?.2.is_collection().then_some(Code::WrongType)
            }
            _ => None,
        }
    }

    pub fn value(&self, key: &str) -> Option<Bytes> {
        self.rows.get(key.as_bytes()).map(|row| row.0.clone())
    }

    pub fn now_ms(&self) -> u64 {
        let elapsed_ms = self.started.map_or(0, |started| started.elapsed().as_millis() as u64);
        1000 * (1000 + self.loads) + self.validations + elapsed_ms
    }

    fn key_time_ms(&self) -> u64 {
        self.held_at_ms.unwrap_or(self.now_ms() - self.lag_ms)
    }

    fn execute(&mut self, op: &Op) -> Reply {
        if self.freeze_retry_ms.is_none() {
            let time_ms = self.key_time_ms();
            self.rows.retain(|key, _| self.deadlines.get(key).is_none_or(|at_ms| *at_ms > time_ms));
        }
        if let Some(retry_after_ms) = self.freeze_retry_ms.filter(|_| !op.is_read_only()) {
            return Reply { retry_after_ms, ..Reply::refused(Code::ReadOnly, "frozen") };
        }
        if let Some(code) = self.refusal(op) {
            return Reply::refused(code, "refused");
        }
        let reply = self.apply(op);
        if !op.is_read_only() {
            self.commits += 1;
        } else if matches!(&op.kind, Some(Kind::Txn(txn)) if txn.then_ops.is_empty()) {
            self.validations += 1;
        } else {
            self.loads += 1;
            if let Some(after_load) = self.after_load {
                after_load(self);
            }
        }
        reply
    }

    pub fn apply(&mut self, op: &Op) -> Reply {
        if !matches!(op.kind, Some(Kind::Txn(_))) && op.key().is_some_and(|key| split_database(key).is_none())
        {
            self.page_reads += u64::from(op.is_read_only());
            self.page_writes += u64::from(!op.is_read_only());
        }
        self.gets += u64::from(matches!(op.kind, Some(Kind::Get(_))));
        match op.kind.as_ref().expect("an operation") {
            Kind::Get(get) => match self.rows.get(&get.key).cloned() {
                Some((value, version, kind)) => {
                    let expires_at_ms = self.deadlines.get(&get.key).copied().unwrap_or(0);
                    let ttl_ms = expires_at_ms.saturating_sub(self.key_time_ms());
                    Reply {
                        value: Some(value),
                        version,
                        expires_at_ms,
                        ttl_ms,
                        value_type: kind.into(),
                        ..Reply::ok()
                    }
                }
                None => Reply { code: Code::NoKey.into(), version: self.version, ..Reply::default() },
            },
            Kind::Put(put) => {
                self.version += 1;
                self.rows.insert(put.key.clone(), (put.value.clone(), self.version, put.value_type()));
                self.expire(&put.key, put.ttl_ms, put.expires_at_ms)
            }
            Kind::Expire(expire) => self.expire(&expire.key, expire.ttl_ms, expire.expires_at_ms),
            Kind::KeepAlive(keep_alive) => self.expire(&keep_alive.key, keep_alive.ttl_ms, 0),
            Kind::Delete(delete) => {
                let code = if self.rows.remove(&delete.key).is_some() { Code::Ok } else { Code::NoKey };
                self.removed = self.version;
                Reply { code: code.into(), ..Reply::default() }
            }
            Kind::Txn(txn) if self.touched_bytes(&txn.then_ops) > txn.limits().bytes => {
                Reply::refused(Code::TooLarge, "too many bytes")
            }
            Kind::Txn(txn) if txn.compares.iter().all(|compare| self.holds(compare)) => {
                Reply { results: txn.then_ops.iter().map(|op| self.apply(op)).collect(), ..Reply::ok() }
            }
            Kind::Txn(txn) => {
                let results = txn.else_ops.iter().map(|op| self.apply(op)).collect();
                Reply { code: Code::CompareFailed.into(), results, ..Reply::default() }
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    fn expire(&mut self, key: &Bytes, ttl_ms: u64, expires_at_ms: u64) -> Reply {
        if ttl_ms != 0 {
            self.deadlines.insert(key.clone(), self.key_time_ms() + ttl_ms);
        } else if expires_at_ms != 0 {
            self.deadlines.insert(key.clone(), expires_at_ms);
        } else {
            self.deadlines.remove(key);
        }
        Reply { version: self.version, ..Reply::ok() }
    }

    fn touched_bytes(&self, ops: &[Op]) -> usize {
        let rows = ops.iter().filter_map(|op| match &op.kind {
            Some(Kind::Get(get)) => self.rows.get(&get.key),
            Some(Kind::Delete(delete)) => self.rows.get(&delete.key),
            _ => None,
        });
        rows.map(|row| row.0.len()).sum()
    }

    fn holds(&self, compare: &Compare) -> bool {
        let row = self.rows.get(&compare.key);
        match &compare.condition {
            Some(Condition::Version(version)) => row.map_or(0, |row| row.1) == *version,
            Some(Condition::Unchanged(seen)) => {
                row.is_some_and(|row| row.1 == seen.version)
                    && self.deadlines.get(&compare.key).is_none_or(|at_ms| *at_ms <= seen.expires_at_ms)
            }
            Some(Condition::Exists(exists)) => row.is_some() == *exists,
            Some(Condition::AbsentSince(version)) => row.is_none() && self.removed <= *version,
            other => panic!("unexpected {other:?}"),
        }
    }

    /// Answers one message of the RPC with `path`.
    fn answer(&mut self, path: &str, message: Bytes) -> Vec<u8> {
        if path.ends_with("/PollKey") {
            let poll = PollKeyRequest::decode_from(message).expect("a poll");
            let row = self.rows.get(&poll.key);
            let (version, value_type) = row.map_or((0, 0), |row| (row.1, row.2.into()));
            return PollKeyResponse { version, value_type, ..PollKeyResponse::default() }.to_bytes().to_vec();
        }
        if path.ends_with("/Reserve") {
            let request = ReserveRequest::decode_from(message).expect("a reservation");
            if request.keys.is_empty() {
                self.reserved.clear();
                self.held_at_ms = None;
            } else if request.advance_to_ms != 0 {
                self.held_at_ms = self.held_at_ms.max(Some(request.advance_to_ms));
            } else if request.pauses_clock {
                self.held_at_ms = Some(self.now_ms() - self.lag_ms);
            }
            self.reserved.extend(request.keys);
            return Vec::new();
        }
        if path.ends_with("/LargeCommand") {
            let command = LargeCommandRequest::decode_from(message).expect("a command").command;
            let reply = Reply { gid: command.gid, ..self.execute(&command.op.expect("an operation")) };
            self.large_commands += 1;
            return CommandResponse { reply: Some(reply) }.to_bytes().to_vec();
        }
        let mut replies = Vec::new();
        for tagged in CommandStreamRequest::decode_from(message).expect("commands").commands {
            let command = tagged.command.expect("a command");
            let op = command.op.expect("an operation");
            let reply =
                Reply { gid: command.gid, ..self.refusal.clone().unwrap_or_else(|| self.execute(&op)) };
            replies.push(TaggedReply { tag: tagged.tag, reply: Some(reply) });
        }
        CommandStreamResponse { replies }.to_bytes().to_vec()
    }
}

impl Store {
    /// Returns an environment with this network and this clock.
    pub fn environment(&self) -> Environment {
        Environment { network: Arc::new(self.clone()), clock: Arc::new(self.clone()), ..Environment::real() }
    }

    /// Answers the length-prefixed `messages` of the RPC with `path`.
    fn answer_all(&self, path: &str, mut messages: Bytes) -> Bytes {
        let mut answers = Vec::new();
        while !messages.is_empty() {
            messages.advance(1);
            let length = messages.get_u32() as usize;
            let answer = self.0.lock().answer(path, messages.split_to(length));
            answers.push(0_u8);
            answers.extend(u32::try_from(answer.len()).expect("a short message").to_be_bytes());
            answers.extend(answer);
        }
        answers.into()
    }

    fn respond(self, request: http::Request<Body>) -> http::Response<Body> {
        let path = request.uri().path().to_owned();
        if !["/Reserve", "/PollKey", "/CommandStream", "/LargeCommand"]
            .iter()
            .any(|name| path.ends_with(name))
        {
            return tonic::Status::unavailable("not served").into_http();
        }
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        let latency = self.0.lock().latency;
        let frames = BodyStream::new(request.into_body()).then(move |frame| async move {
            if !latency.is_zero() {
                sleep(latency).await;
            }
            frame
        });
        let answers = StreamBody::new(frames)
            .map_frame(move |frame| frame.map_data(|data| self.answer_all(&path, data)));
        http::Response::new(Body::new(answers.with_trailers(ready(Some(Ok(trailers))))))
    }
}

impl Network for Store {
    fn connect(&self, _: &str, _: ConnectionClass) -> Result<GrpcService, NetworkError> {
        let store = self.clone();
        Ok(GrpcService::new(tower::service_fn(move |request: http::Request<Body>| {
            ready(Ok(store.clone().respond(request)))
        })))
    }
}

impl Clock for Store {
    fn now_ms(&self) -> u64 {
        self.0.lock().now_ms()
    }
}
