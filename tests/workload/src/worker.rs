//! A worker: one client that issues random operations, one at a time.

use std::sync::Arc;

use flotilla_checker::describe;
use flotilla_checker::history::{Action, ByteString, HistoryLine, OpOutcome, Operation, Violation};
use flotilla_client::Client;
use tokio::time::{Duration, Instant};

use crate::context::WorkloadContext;
use crate::execute::execute;
use crate::gateway::GatewayClient;
use crate::generator::{LastValues, random_action, random_counter_action, random_txn};
use crate::keys::{Key, KeyPool};
use crate::options::{SHORT_TIMEOUT, WorkloadOptions};
use crate::redis::{RedisClient, find_reordered};
use crate::repeat::execute_repeatedly;
use crate::scan::scan;
use crate::shard_txn::{execute_shard_txn, to_operations, to_request};
use crate::ttl::{execute_ttl_op, expiry_operation, sometimes_keep_alive};
use crate::txn_request::KeyAction;
use crate::worker_pool::{WorkerControl, WorkloadStats};
use flotilla_env::Rng;

/// The shares of a Redis client's requests, per mille, that are transactions and pipelines.
const REDIS_TXN_PER_MILLE: u64 = 200;
const REDIS_PIPELINE_PER_MILLE: u64 = 300;
/// The maximum number of commands in a pipeline.
const PIPELINE_COMMANDS_MAX: u64 = 6;

/// The parameters and shared handles of one worker.
pub(crate) struct Worker {
    pub number: u64,
    /// Set if the worker sends its requests through the gateway.
    pub gateway: Option<GatewayClient>,
    /// Set if the worker speaks the Redis protocol.
    pub redis: Option<RedisClient>,
    pub options: Arc<WorkloadOptions>,
    pub context: WorkloadContext,
    pub keys: Arc<KeyPool>,
    pub control: WorkerControl,
}

/// The kind of request that a worker issued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OpKind {
    Single,
    /// A write that succeeded in a later call with its idempotency key.
    Repeated,
    Txn,
    /// One or more commands of a Redis client.
    Pipeline,
    Scan,
    Ttl,
}

impl Worker {
    /// Runs until stopped or until `ops_per_client` is reached. The operation in flight is never cancelled,
    /// so that it is recorded in the history.
    pub async fn run(self) -> WorkloadStats {
        let rng = Rng::new(self.options.seed).fork("worker", self.number);
        let mut client_id = self.context.new_client_id();
        let mut last_values = LastValues::default();
        let mut stats = WorkloadStats::default();
        let mut client = self.connect().await;
        for op_index in 0..self.options.ops_per_client.unwrap_or(u64::MAX) {
            let Some(connected) = &client else { break };
            let started = Instant::now();
            let think_time = rng.duration(self.options.think_time.clone());
            let (kind, operations) =
                self.run_one_op(connected, client_id, op_index, &last_values, &rng).await;
            if operations.iter().any(is_unknown) {
                client_id = self.context.new_client_id();
            }
            self.update_stats(kind, &operations, &mut stats);
            for operation in operations {
                self.record(operation, &mut last_values, &mut stats);
            }
            if rng.permille(self.options.reconnect_per_mille.into()) {
                client = self.connect().await;
            }
            tokio::select! {
                () = self.control.stop.cancelled() => break,
                () = self.control.rate_limiter.wait(started, think_time) => {}
            }
        }
        stats
    }

    /// Issues one request and returns its history operations, one per key.
    async fn run_one_op(
        &self,
        client: &Client,
        client_id: u64,
        op_index: u64,
        last_values: &LastValues,
        rng: &Rng,
    ) -> (OpKind, Vec<Operation>) {
        let options = &self.options;
        let stopwatch = self.context.stopwatch();
        // Use the worker's number, because logical client ids depend on the interleaving of workers.
        let token = format!("{}{}.{op_index}", options.prefix, self.number);
        let short_timeout =
            rng.permille(options.short_timeout_per_mille.into()).then(|| rng.duration(SHORT_TIMEOUT));
        let timeout = short_timeout.unwrap_or(client.timeout());
        let client = &client.with_timeout(timeout);
        if let Some(redis) = &self.redis {
            if !rng.permille(REDIS_TXN_PER_MILLE) {
                return (
                    OpKind::Pipeline,
                    Box::pin(self.run_pipeline(redis, &token, short_timeout, rng)).await,
                );
            }
            let actions = self.random_txn(client, self.keys.random_key(rng), &token, last_values, rng);
            let called_ns = stopwatch.now_ns();
            let result = Box::pin(redis.txn(&to_request(&actions), short_timeout)).await;
            return (OpKind::Txn, to_operations(client_id, actions, (called_ns, stopwatch.now_ns()), result));
        }
        // A separate generator, so that these choices do not shift the others.
        let extra = &Rng::new(options.seed).fork("counters and repeats", (self.number << 32) ^ op_index);
        if extra.permille(options.counter_per_mille.into()) {
            let key = self.keys.counter_key();
            let action = random_counter_action(extra);
            return self.run_single(client, client_id, &key.name, action, &token, extra).await;
        }
        if rng.permille(options.scan_per_mille.into()) {
            let range = self.keys.random_range(rng);
            let page_size = rng.within(1..6);
            let page_size = usize::try_from(page_size).unwrap_or(1);
            return (
                OpKind::Scan,
                scan(client, self.gateway.as_ref(), &self.context, range, page_size).await,
            );
        }
        if rng.permille(options.expire_per_mille.into()) {
            let key = self.keys.ttl_key();
            let (operation, ()) = tokio::join!(
                Box::pin(execute_ttl_op(client, stopwatch, client_id, &key.name, &token, rng)),
                Box::pin(sometimes_keep_alive(client, &key.name, extra)),
            );
            return (OpKind::Ttl, vec![operation]);
        }
        let key = self.keys.random_key(rng);
        if rng.permille(options.txn_per_mille.into()) {
            let actions = self.random_txn(client, key, &token, last_values, rng);
            if let Some(gateway) = &self.gateway {
                let executed = gateway.execute(stopwatch, client_id, actions, &token, timeout).await;
                return (OpKind::Txn, executed.operations);
            }
            return (OpKind::Txn, execute_shard_txn(client, stopwatch, client_id, actions).await);
        }
        let action = random_action(options, &key, &token, last_values, rng);
        self.run_single(client, client_id, &key.name, action, &token, extra).await
    }

    /// Draws the actions of a transaction on `key` and other keys of its shard.
    fn random_txn(
        &self,
        client: &Client,
        key: Key,
        token: &str,
        last_values: &LastValues,
        rng: &Rng,
    ) -> Vec<KeyAction> {
        let same_shard_keys = self.keys.same_shard_keys(&key, client.registry().shards, rng);
        random_txn(&self.options, [vec![key], same_shard_keys].concat(), token, last_values, rng)
    }

    /// Sends one Redis command or a pipeline, and records a violation if its commands were reordered.
    async fn run_pipeline(
        &self,
        redis: &RedisClient,
        token: &str,
        short_timeout: Option<Duration>,
        rng: &Rng,
    ) -> Vec<Operation> {
        let length =
            if rng.permille(REDIS_PIPELINE_PER_MILLE) { rng.range(2, PIPELINE_COMMANDS_MAX) } else { 1 };
        let mut actions = Vec::new();
        let mut append_only = Vec::<ByteString>::new();
        for index in 0..length {
            let (key, action) = if rng.permille(150) {
                (self.keys.counter_key(), random_counter_action(rng))
            } else {
                // Without earlier values, every swap expects an absent key.
                let key = self.keys.random_key(rng);
                let token = format!("{token}-{index}");
                let action = random_action(&self.options, &key, &token, &LastValues::default(), rng);
                (key, action)
            };
            append_only.extend(key.append_only.then(|| key.name.clone().into()));
            // The reply to `PERSIST` does not tell whether the key exists, and no command is such a swap.
            let has_no_command =
                matches!(action, Action::Expire { ttl_ms: 0 } | Action::Swap { new: None, .. });
            actions.push((key.name, if has_no_command { Action::Get } else { action }));
        }
        let operations = redis.pipeline(&self.context, actions, short_timeout).await;
        if let Some(pair) = find_reordered(&operations, |key| append_only.contains(key)) {
            let message =
                format!("a get and a write of one pipeline were reordered:{}", describe::operations(pair));
            let at_ns = self.context.stopwatch().now_ns();
            let key = Some(pair[0].key.clone());
            let violation = Violation { at_ns, check: "pipeline-order".to_owned(), message, key };
            self.context.sink().put(HistoryLine::Violation(violation));
        }
        operations
    }

    /// Executes an action on one key. Some writes are repeated with `token` as their idempotency key.
    async fn run_single(
        &self,
        client: &Client,
        client_id: u64,
        key: &str,
        action: Action,
        token: &str,
        rng: &Rng,
    ) -> (OpKind, Vec<Operation>) {
        if let Some(gateway) = &self.gateway {
            let stopwatch = self.context.stopwatch();
            let actions = vec![(key.to_owned(), action)];
            let executed = gateway.execute(stopwatch, client_id, actions, token, client.timeout()).await;
            return (
                if executed.was_repeated { OpKind::Repeated } else { OpKind::Single },
                executed.operations,
            );
        }
        if action == Action::Get || !rng.permille(self.options.repeat_per_mille.into()) {
            return (
                OpKind::Single,
                vec![execute(client, self.context.stopwatch(), client_id, key, action).await],
            );
        }
        // The first two calls often time out while their write is still in flight.
        let keyed = client.with_idempotency_key(token.to_owned());
        let impatient = || keyed.with_timeout(rng.duration(SHORT_TIMEOUT));
        let clients = [impatient(), impatient(), keyed.clone()];
        let (operation, was_repeated) =
            Box::pin(execute_repeatedly(&clients, &self.context, client_id, key, action)).await;
        (if was_repeated { OpKind::Repeated } else { OpKind::Single }, vec![operation])
    }

    /// Connects, retrying on errors. Returns `None` if the worker is stopped first.
    async fn connect(&self) -> Option<Client> {
        self.context.connect_until(self.options.first_client + self.number, &self.control.stop).await
    }

    /// Counts one request, regardless of how many keys it involved.
    fn update_stats(&self, kind: OpKind, operations: &[Operation], stats: &mut WorkloadStats) {
        if !operations.iter().any(is_ok) {
            let count =
                if operations.iter().any(is_unknown) { &mut stats.unknown } else { &mut stats.failed };
            *count += 1;
            return;
        }
        stats.ok += 1;
        self.control.acks.send_modify(|acks| *acks += 1);
        if self.gateway.is_some() && kind != OpKind::Ttl {
            stats.increment("gateway_ops");
        }
        match kind {
            OpKind::Repeated if self.gateway.is_some() => stats.increment("gateway_repeats"),
            OpKind::Scan => stats.increment("scans"),
            OpKind::Repeated => stats.increment("repeats"),
            OpKind::Single if matches!(operations[0].action, Action::Increment { .. }) => {
                stats.increment("increments");
            }
            OpKind::Txn if !operations.iter().all(is_ok) => stats.increment("shard_txns_else"),
            OpKind::Txn if operations.len() > 1 => stats.increment("shard_txns_done"),
            OpKind::Txn | OpKind::Ttl | OpKind::Single | OpKind::Pipeline => {}
        }
    }

    /// Writes `operation` and its TTL expiry, if any, to the history, and updates `last_values`.
    fn record(&self, operation: Operation, last_values: &mut LastValues, stats: &mut WorkloadStats) {
        if last_values.observes_expiry(&operation) {
            stats.increment("expired");
        }
        last_values.observe(&operation);
        let expiry = expiry_operation(&operation, &self.context);
        for operation in [operation].into_iter().chain(expiry) {
            self.context.sink().put(HistoryLine::Op(operation));
        }
    }
}

pub(crate) fn is_ok(operation: &Operation) -> bool {
    matches!(operation.outcome, OpOutcome::Ok(_))
}

fn is_unknown(operation: &Operation) -> bool {
    matches!(operation.outcome, OpOutcome::Unknown { .. })
}
