//! One client of the transaction workload: sends requests and records them as [`Transaction`] lines.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_checker::history::{
    Action, ByteString, Expected, HistoryLine, OpOutcome, OpReply, Operation, Violation,
};
use flotilla_checker::txn::{Access, Step, Transaction, TxnKind, TxnOutcome};
use flotilla_client::{Client, ClientError};
use flotilla_env::Rng;
use parking_lot::Mutex;
use tokio::time::{Duration, timeout};
use tokio_util::sync::CancellationToken;

use super::TxnOptions;
use crate::context::WorkloadContext;
use crate::execute::{error_outcome, execute};
use crate::gateway::{GatewayClient, GatewayRequest};
use crate::keys::KeyRange;
use crate::options::SHORT_TIMEOUT;
use crate::redis::RedisClient;
use crate::scan::{count, scan};
use crate::txn_request::{KeyAction, TxnReply, TxnRequest};

/// Chooses a closure's further actions from the values that it has read. It is called for each run.
pub(super) type Decide<'a> = &'a (dyn Fn(&[Option<Bytes>]) -> Vec<KeyAction> + Sync);

pub(super) struct TxnClient {
    options: Arc<TxnOptions>,
    context: WorkloadContext,
    client: Client,
    gateway: Option<GatewayClient>,
    /// Set if one-shot transactions and single operations use the Redis protocol.
    redis: Option<RedisClient>,
    number: usize,
    client_id: u64,
    next_token: AtomicU64,
    rng: Rng,
}

/// The error of a closure.
enum ClosureError {
    Client(ClientError),
    /// The closure returned an error on purpose. Its reads must still be validated, and its writes discarded.
    RolledBack,
}

impl From<ClientError> for ClosureError {
    fn from(error: ClientError) -> Self {
        Self::Client(error)
    }
}

impl TxnClient {
    /// Connects as the workload's client `number`. Returns `None` if `stop` is cancelled first.
    pub async fn connect(
        options: Arc<TxnOptions>,
        context: &WorkloadContext,
        number: usize,
        stop: &CancellationToken,
    ) -> Option<Self> {
        let client_number = options.first_client + number as u64;
        let rng = Rng::new(options.seed);
        let workload = if number < options.list_clients { "lists" } else { "bank" };
        let redis =
            context.redis(workload, number, client_number, options.seed).filter(|_| options.uses_gateway);
        let gateway = (options.uses_gateway && number % 2 == 1).then(|| {
            context.gateway(
                client_number,
                options.uses_idempotency_keys,
                rng.fork("txn gateway", number as u64),
            )
        });
        Some(Self {
            client: context.connect_until(client_number, stop).await?,
            options,
            context: context.clone(),
            gateway,
            redis,
            number,
            client_id: context.new_client_id(),
            next_token: AtomicU64::new(0),
            rng: rng.fork("txn session", number as u64),
        })
    }

    /// Returns text that is unique in the run.
    pub fn unique(&self) -> String {
        format!("t{}.{}", self.number, self.next_token.fetch_add(1, Ordering::Relaxed))
    }

    /// Executes an action on one key. Returns whether it was acknowledged.
    pub async fn plain(&self, key: &str, action: Action) -> bool {
        if let Some(redis) = &self.redis {
            let sending = redis.pipeline(&self.context, vec![(key.to_owned(), action)], self.short_timeout());
            return self.record_operation(Box::pin(sending).await.remove(0));
        }
        let client = self.client.with_timeout(self.short_timeout().unwrap_or(self.client.timeout()));
        self.record_operation(
            Box::pin(execute(&client, self.context.stopwatch(), self.client_id, key, action)).await,
        )
    }

    /// Returns whether the client can send a [`Self::pipeline`].
    pub fn speaks_redis(&self) -> bool {
        self.redis.is_some()
    }

    /// Sends transactions without comparisons in one Redis pipeline. Returns whether all were acknowledged.
    pub async fn pipeline(&self, requests: &[TxnRequest]) -> bool {
        let redis = self.redis.as_ref().expect("only a Redis client sends pipelines");
        let called_ns = self.context.stopwatch().now_ns();
        let results = Box::pin(redis.txns(requests, self.short_timeout())).await;
        for (position, (request, (result, returned_ns))) in requests.iter().zip(&results).enumerate() {
            let mut steps = Vec::new();
            for (index, (key, action)) in request.then.iter().enumerate() {
                let reply = result.as_ref().ok().map(|reply| &reply.replies[index]);
                push_step(&mut steps, key.clone().into(), action, reply);
            }
            let outcome = result.as_ref().map_or_else(txn_outcome, |_| TxnOutcome::Committed);
            self.record(self.client_id, TxnKind::Then, position, steps, (called_ns, *returned_ns), outcome);
        }
        results.iter().all(|(result, _)| result.is_ok())
    }

    /// Scans a range. It records one read of all keys if they fit into one page, and otherwise a separate
    /// read for each key. Returns whether the scan completed.
    pub async fn scan(&self, range: KeyRange) -> bool {
        let page_size = if self.rng.permille(500) { 1 + self.rng.index(5) } else { range.names.len().max(1) };
        let reads =
            Box::pin(scan(&self.client, self.gateway.as_ref(), &self.context, range, page_size)).await;
        let reply = |read: &Operation| {
            if let OpOutcome::Ok(reply) = &read.outcome { Some(reply.clone()) } else { None }
        };
        let found = reads.iter().filter_map(reply).filter(|reply| reply.value.is_some()).count();
        let is_whole = found < page_size && self.options.marks_transactions;
        let Some(first) = reads.first().filter(|_| is_whole) else {
            return reads.into_iter().map(|read| self.record_operation(read)).filter(|is_ok| *is_ok).count()
                > 0;
        };
        let mut steps = Vec::new();
        for read in &reads {
            push_step(&mut steps, read.key.clone(), &Action::Get, reply(read).as_ref());
        }
        let timestamps = (first.called_ns, first.returned_ns.unwrap_or(first.called_ns));
        self.record(self.context.new_client_id(), TxnKind::Scan, 0, steps, timestamps, TxnOutcome::Committed);
        true
    }

    /// Counts the keys of `range`, and reports a violation unless there are `expected`, or none. The latter
    /// is recorded as a read. Returns whether the count completed.
    pub async fn check_count(&self, range: KeyRange, expected: u64) -> bool {
        let called_ns = self.context.stopwatch().now_ns();
        let counting = count(&self.client, self.gateway.as_ref(), &range.prefix);
        let Some(count) = Box::pin(counting).await else { return false };
        let at_ns = self.context.stopwatch().now_ns();
        if self.options.marks_transactions && count == 0 {
            let absent = |key: String| Step { key: key.into(), access: Access::Read(None), version: None };
            let steps = range.names.into_iter().map(absent).collect();
            self.record(
                self.context.new_client_id(),
                TxnKind::Scan,
                0,
                steps,
                (called_ns, at_ns),
                TxnOutcome::Committed,
            );
        } else if self.options.marks_transactions && count != expected {
            let message = format!("a count found {count} keys under {}, which has {expected}", range.prefix);
            let violation = Violation { at_ns, check: "bank".to_owned(), message, key: None };
            self.context.sink().put(HistoryLine::Violation(violation));
        }
        true
    }

    /// Lists the keys with `prefix` over Redis, and reports a violation unless the list `is_possible`.
    /// Returns whether it was acknowledged.
    pub async fn check_listing(&self, prefix: &str, is_possible: fn(&[String]) -> bool) -> bool {
        let redis = self.redis.as_ref().expect("only a Redis client lists keys");
        let uses_scan = self.options.marks_transactions && self.rng.permille(500);
        let Some(keys) = Box::pin(redis.keys(prefix, uses_scan)).await else { return false };
        if !is_possible(&keys) {
            let message = format!("KEYS or SCAN returned a set of keys that never existed: {keys:?}");
            let at_ns = self.context.stopwatch().now_ns();
            let violation = Violation { at_ns, check: "bank".to_owned(), message, key: None };
            self.context.sink().put(HistoryLine::Violation(violation));
        }
        true
    }

    /// Reads `keys` atomically.
    pub async fn read(&self, keys: &[String]) -> Option<Vec<OpReply>> {
        let gets = keys.iter().map(|key| (key.clone(), Action::Get)).collect();
        Some(self.one_shot(&[], &[], gets, Vec::new()).await?.replies)
    }

    /// Applies `then` if `keys` are still as in `seen`, and otherwise reads them and applies `otherwise`.
    pub async fn one_shot(
        &self,
        keys: &[String],
        seen: &[OpReply],
        then: Vec<KeyAction>,
        otherwise: Vec<KeyAction>,
    ) -> Option<TxnReply> {
        let mut compares = Vec::new();
        let mut then_steps = Vec::new();
        for (key, read) in keys.iter().zip(seen) {
            let expected = match (&read.value, read.version) {
                (None, _) => Expected::Absent,
                (_, Some(version)) if self.rng.permille(500) => Expected::Version(version),
                (Some(value), _) => Expected::Value(value.clone()),
            };
            compares.push((key.clone(), expected));
            push_step(&mut then_steps, key.clone().into(), &Action::Get, Some(read));
        }
        let mut request = TxnRequest::new(compares, then);
        request.otherwise.extend(otherwise);
        let called_ns = self.context.stopwatch().now_ns();
        let result = Box::pin(self.send(&request)).await;
        let timestamps = (called_ns, self.context.stopwatch().now_ns());
        for (kind, actions, mut steps) in
            [(TxnKind::Then, &request.then, then_steps), (TxnKind::Else, &request.otherwise, Vec::new())]
        {
            let (outcome, replies) = match &result {
                Ok(reply) if reply.succeeded == (kind == TxnKind::Then) => {
                    assert_eq!(reply.replies.len(), actions.len(), "{request:?} got {reply:?}");
                    (TxnOutcome::Committed, &reply.replies[..])
                }
                Ok(_) => (aborted("the other branch ran"), &[][..]),
                Err(outcome) => (txn_outcome(outcome), &[][..]),
            };
            for (position, (key, action)) in actions.iter().enumerate() {
                push_step(&mut steps, key.clone().into(), action, replies.get(position));
            }
            self.record(self.client_id, kind, 0, steps, timestamps, outcome);
        }
        let reply = result.ok()?;
        if !reply.succeeded && request.failed_compare(&reply).is_none() {
            let message =
                format!("the else branch ran although all comparisons held: {request:?} got {reply:?}");
            let violation =
                Violation { at_ns: timestamps.1, check: "list-append".to_owned(), message, key: None };
            self.context.sink().put(HistoryLine::Violation(violation));
        }
        Some(reply)
    }

    /// Runs a closure that reads `keys` and then executes the actions of `decide`. Returns whether it ended
    /// without an error of the client.
    pub async fn closure(&self, keys: &[String], decide: Decide<'_>) -> bool {
        let runs = Mutex::new(Vec::<Vec<Step>>::new());
        let rolls_back = self.rng.permille(100);
        let (client, drop_after) = self.impatient_client();
        let called_ns = self.context.stopwatch().now_ns();
        let transacting = async {
            let result = client.transact(|tx| run_closure(tx, keys, decide, rolls_back, &runs)).await;
            match result {
                Ok(()) | Err(ClosureError::RolledBack) => Ok(()),
                Err(ClosureError::Client(error)) => Err(error),
            }
        };
        let result = call(drop_after, Box::pin(transacting)).await;
        let timestamps = (called_ns, self.context.stopwatch().now_ns());
        let record =
            |steps, outcome| self.record(self.client_id, TxnKind::Closure, 0, steps, timestamps, outcome);
        let mut runs = runs.into_inner();
        let last = runs.pop().unwrap_or_default();
        runs.into_iter().for_each(|steps| record(steps, aborted("the closure ran again")));
        match &result {
            Ok(()) if rolls_back => {
                record(last[..keys.len()].to_vec(), TxnOutcome::Committed);
                record(last, aborted("the closure returned an error"));
            }
            Ok(()) => record(last, TxnOutcome::Committed),
            Err(outcome) => record(last, txn_outcome(outcome)),
        }
        result.is_ok()
    }

    async fn send(&self, request: &TxnRequest) -> Result<TxnReply, OpOutcome> {
        if let Some(redis) = &self.redis {
            return Box::pin(redis.txn(request, self.short_timeout())).await;
        }
        if let Some(gateway) = &self.gateway {
            let time_limit = self.short_timeout().unwrap_or(self.client.timeout());
            return gateway.call(GatewayRequest::Txn(request), &self.unique(), time_limit).await.0;
        }
        if !self.options.uses_idempotency_keys || request.is_read_only() || !self.rng.permille(100) {
            let (client, drop_after) = self.impatient_client();
            return call(drop_after, request.send(&client)).await;
        }
        // The first call is often dropped while it is in flight, so that the two run concurrently.
        let client = self.client.with_idempotency_key(self.unique());
        let first = call(Some(self.rng.duration(SHORT_TIMEOUT)), request.send(&client)).await;
        match (first, call(None, request.send(&client)).await) {
            (Err(OpOutcome::Fail { .. }), second) | (_, second @ Ok(_)) => second,
            (first, Err(_)) => first,
        }
    }

    fn short_timeout(&self) -> Option<Duration> {
        let is_short = self.rng.permille(self.options.short_timeout_per_mille.into());
        is_short.then(|| self.rng.duration(SHORT_TIMEOUT))
    }

    /// Returns the client for the next call, and the time after which to drop that call, if any.
    fn impatient_client(&self) -> (Client, Option<Duration>) {
        match self.short_timeout() {
            Some(limit) if self.rng.permille(500) => (self.client.with_timeout(limit), None),
            drop_after => (self.client.clone(), drop_after),
        }
    }

    /// Records an operation on one key, and returns whether it was acknowledged.
    fn record_operation(&self, operation: Operation) -> bool {
        let Operation { client, key, action, called_ns, returned_ns, outcome } = operation;
        let mut steps = Vec::new();
        let reply = if let OpOutcome::Ok(reply) = &outcome { Some(reply) } else { None };
        push_step(&mut steps, key, &action, reply);
        self.record(
            client,
            TxnKind::Plain,
            0,
            steps,
            (called_ns, returned_ns.unwrap_or(0)),
            txn_outcome(&outcome),
        );
        reply.is_some()
    }

    /// Writes a line, unless its steps have neither committed nor anything to write.
    fn record(
        &self,
        client: u64,
        kind: TxnKind,
        position: usize,
        mut steps: Vec<Step>,
        timestamps: (u64, u64),
        outcome: TxnOutcome,
    ) {
        let is_write = |step: &Step| !matches!(step.access, Access::Read(_));
        if outcome != TxnOutcome::Committed && !steps.iter().any(is_write) {
            return;
        }
        if matches!(outcome, TxnOutcome::Aborted { .. }) {
            steps.retain(is_write);
        }
        let returned_ns = (!matches!(outcome, TxnOutcome::Unknown { .. })).then_some(timestamps.1);
        let txn =
            Transaction { client, kind, steps, called_ns: timestamps.0, position, returned_ns, outcome };
        self.context.sink().put(HistoryLine::Txn(txn));
    }
}

/// Awaits a call of the client, or drops it after `drop_after`.
async fn call<T>(
    drop_after: Option<Duration>,
    future: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, OpOutcome> {
    let dropped = |_| OpOutcome::Unknown { reason: "the call was dropped".to_owned() };
    let result = match drop_after {
        Some(limit) => timeout(limit, future).await.map_err(dropped)?,
        None => future.await,
    };
    result.map_err(|error| error_outcome(&error))
}

/// Executes one run of a closure, and adds its steps to `runs`.
async fn run_closure(
    tx: flotilla_client::Transaction,
    keys: &[String],
    decide: Decide<'_>,
    rolls_back: bool,
    runs: &Mutex<Vec<Vec<Step>>>,
) -> Result<(), ClosureError> {
    let push = |key: &str, action: &Action, value: Option<Bytes>| {
        let reply = OpReply { value: value.map(ByteString), done: true, ..OpReply::default() };
        let mut runs = runs.lock();
        push_step(runs.last_mut().expect("a run has begun"), key.to_owned().into(), action, Some(&reply));
    };
    runs.lock().push(Vec::new());
    let mut values = Vec::new();
    for key in keys {
        let value = tx.get(key.clone()).await?;
        push(key, &Action::Get, value.clone());
        values.push(value);
    }
    for (key, action) in decide(&values) {
        let mut read = None;
        match &action {
            Action::Get => read = tx.get(key.clone()).await?,
            Action::Put { value } => tx.put(key.clone(), value.0.clone()),
            Action::Append { value } => tx.append(key.clone(), value.0.clone()),
            Action::Delete => tx.delete(key.clone()),
            other => unreachable!("a closure cannot execute {other:?}"),
        }
        push(&key, &action, read);
    }
    if rolls_back { Err(ClosureError::RolledBack) } else { Ok(()) }
}

/// Adds the step for an action, whose reply may be unknown. An expire must directly follow a write of its
/// key, and is recorded as part of that write.
fn push_step(steps: &mut Vec<Step>, key: ByteString, action: &Action, reply: Option<&OpReply>) {
    let version = reply.and_then(|reply| reply.version).filter(|version| *version != 0);
    let access = match (action, reply) {
        (Action::Get, None) => return,
        (Action::Get, Some(reply)) => Access::Read(reply.value.clone()),
        (Action::Put { value }, _) => Access::Put(value.clone()),
        (Action::Append { value }, _) => Access::Append(value.clone()),
        (Action::Delete | Action::Expire { .. }, Some(OpReply { done: false, .. })) => Access::Read(None),
        (Action::Delete, _) => Access::Delete,
        (Action::Expire { .. }, _) => {
            steps.last_mut().expect("an expire follows a write").version = version;
            return;
        }
        (other, _) => unreachable!("the transaction workload has no {other:?}"),
    };
    steps.push(Step { key, access, version });
}

fn txn_outcome(outcome: &OpOutcome) -> TxnOutcome {
    match outcome {
        OpOutcome::Ok(_) => TxnOutcome::Committed,
        OpOutcome::Fail { reason } => aborted(reason),
        OpOutcome::Unknown { reason } => TxnOutcome::Unknown { reason: reason.clone() },
    }
}

fn aborted(reason: &str) -> TxnOutcome {
    TxnOutcome::Aborted { reason: reason.to_owned() }
}
