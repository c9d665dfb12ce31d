//! Executes operations over the Redis protocol, with the `redis` crate.
//!
//! A client keeps a connection to one node, and changes to another after a failure. Neither it nor the crate
//! sends a command twice. An error reply is recorded as definitely not applied, so the checkers test that
//! claim. A write without a reply has an unknown outcome.
//!
//! Replies carry no versions, so the `version` checker leaves the keys that these clients write undecided.

mod commands;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flotilla_checker::history::{Action, ByteString, OpOutcome, Operation};
use flotilla_env::Rng;
use futures::future::join_all;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, Value, cmd};
use tokio::time::{Instant, sleep, timeout_at};

use crate::context::WorkloadContext;
use crate::execute::history_operation;
use crate::txn_request::{KeyAction, TxnReply, TxnRequest};
use crate::worker::is_ok;
use commands::{to_command, to_reply, to_script, to_txn_reply};

/// The timeout of a request. It exceeds the gateway's, so that the gateway has to report the outcome.
const TIMEOUT: Duration = Duration::from_secs(12);
/// The delay after a failure to connect, so that a cluster that is down causes no busy loop.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// The share of requests, per mille, before which a client leaves a working connection for the next node.
const SWITCH_PER_MILLE: u64 = 20;

/// Whether a request can change data, which decides its outcome if there is no reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Access {
    /// It has failed.
    Read,
    /// Its outcome is unknown.
    Write,
}

/// The Redis ports of a cluster, and counts of the requests to them.
#[derive(Debug)]
pub struct RedisTarget {
    addresses: Vec<String>,
    counts: Mutex<BTreeMap<String, u64>>,
}

impl RedisTarget {
    /// Creates a target from the `host:port` of each node.
    pub fn new(addresses: Vec<String>) -> Self {
        Self { addresses, counts: Mutex::default() }
    }

    /// Returns the numbers of acknowledged requests by workload and form, such as `bank_watch`, and those of
    /// `error_replies`, `lost_replies` and `watch_conflicts`.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        lock(&self.counts).clone()
    }

    /// Returns the forms of request that a [`Workload`](crate::Workload) and a
    /// [`TxnWorkload`](crate::TxnWorkload) send, but of which none has been acknowledged.
    pub fn missing_forms(&self) -> Vec<String> {
        let txns = ["keys", "lists", "bank"]
            .into_iter()
            .flat_map(|workload| ["mget", "multi", "watch", "eval"].map(|form| format!("{workload}_{form}")));
        let all = txns.chain(["keys_single", "keys_pipelined"].map(str::to_owned));
        let counts = self.counts();
        all.filter(|name| !counts.contains_key(name)).collect()
    }

    fn count(&self, name: &str) {
        *lock(&self.counts).entry(name.to_owned()).or_default() += 1;
    }
}

/// One client of a [`RedisTarget`]. It executes one pipeline or transaction at a time.
pub(crate) struct RedisClient {
    target: Arc<RedisTarget>,
    /// The prefix of this client's counters.
    workload: &'static str,
    /// The index of the node in use, modulo their number, and the connection to it if that is idle.
    idle: Mutex<(usize, Option<MultiplexedConnection>)>,
    rng: Rng,
}

impl RedisClient {
    pub fn new(target: Arc<RedisTarget>, workload: &'static str, rng: Rng) -> Self {
        Self { idle: Mutex::new((rng.index(target.addresses.len()), None)), target, workload, rng }
    }

    /// Sends all `actions` without waiting for replies, and returns their history operations in order. They
    /// are concurrent, so each has its own logical client id.
    pub async fn pipeline(
        &self,
        context: &WorkloadContext,
        actions: Vec<KeyAction>,
        short_timeout: Option<Duration>,
    ) -> Vec<Operation> {
        let deadline = Instant::now() + short_timeout.unwrap_or(TIMEOUT);
        let stopwatch = context.stopwatch();
        let form = if actions.len() == 1 { "single" } else { "pipelined" };
        let called_ns = stopwatch.now_ns();
        let connection = &self.connection(deadline).await;
        let execute = |(key, action): KeyAction| async move {
            let access = if action == Action::Get { Access::Read } else { Access::Write };
            let result = match connection {
                Ok(open) => self.send(open, to_command(&key, &action), access, deadline).await,
                Err(outcome) => Err(outcome.clone()),
            };
            let timestamps = (called_ns, stopwatch.now_ns());
            let result = result.map(|value| to_reply(&action, value)).inspect(|_| self.count_ack(form));
            let outcome = result.map_or_else(|outcome| outcome, OpOutcome::Ok);
            history_operation(context.new_client_id(), &key, action, timestamps, outcome)
        };
        let operations = join_all(actions.into_iter().map(execute)).await;
        if operations.iter().all(is_ok) {
            lock(&self.idle).1 = connection.clone().ok();
        }
        operations
    }

    /// Executes a transaction as `MGET`, as `MULTI` with or without `WATCH`, or as `EVAL`. It must not
    /// compare versions.
    pub async fn txn(
        &self,
        request: &TxnRequest,
        short_timeout: Option<Duration>,
    ) -> Result<TxnReply, OpOutcome> {
        let deadline = Instant::now() + short_timeout.unwrap_or(TIMEOUT);
        let connection = self.connection(deadline).await?;
        let access = if request.is_read_only() { Access::Read } else { Access::Write };
        let (form, succeeded, replies) = if self.rng.permille(400) {
            let reply = self.send(&connection, to_script(request), access, deadline).await?;
            let (succeeded, replies) = redis::from_redis_value(reply).expect("the script returns a pair");
            ("eval", succeeded, replies)
        } else if !request.compares.is_empty() {
            let keys: Vec<&String> = request.compares.iter().map(|(key, _)| key).collect();
            self.send(&connection, cmd("WATCH").arg(&keys).clone(), Access::Read, deadline).await?;
            let values =
                self.send(&connection, cmd("MGET").arg(&keys).clone(), Access::Read, deadline).await?;
            // The else branch starts with a get of each compared key.
            let seen = to_txn_reply(false, &request.otherwise[..keys.len()], values);
            let succeeded = request.failed_compare(&seen).is_none();
            ("watch", succeeded, self.exec(&connection, request.branch(succeeded), access, deadline).await?)
        } else if access == Access::Read && self.rng.permille(600) {
            let keys: Vec<&String> = request.then.iter().map(|(key, _)| key).collect();
            (
                "mget",
                true,
                self.send(&connection, cmd("MGET").arg(&keys).clone(), Access::Read, deadline).await?,
            )
        } else {
            ("multi", true, self.exec(&connection, &request.then, access, deadline).await?)
        };
        lock(&self.idle).1 = Some(connection);
        if replies == Value::Nil && form == "watch" {
            self.target.count("watch_conflicts");
            return Err(OpOutcome::Fail { reason: "redis: a watched key has changed".to_owned() });
        }
        self.count_ack(form);
        Ok(to_txn_reply(succeeded, request.branch(succeeded), replies))
    }

    /// Sends `actions` between `MULTI` and `EXEC`, and returns the reply to `EXEC`.
    async fn exec(
        &self,
        connection: &MultiplexedConnection,
        actions: &[KeyAction],
        access: Access,
        deadline: Instant,
    ) -> Result<Value, OpOutcome> {
        let queued = actions.iter().map(|(key, action)| to_command(key, action));
        let commands = [vec![cmd("MULTI")], queued.collect(), vec![cmd("EXEC")]].concat();
        let sending = commands.into_iter().map(|command| self.send(connection, command, access, deadline));
        join_all(sending).await.pop().expect("the outcome of EXEC")
    }

    /// Sends a command, and returns its reply or the outcome of its failure. Concurrent calls are pipelined
    /// in the order in which they are first polled.
    async fn send(
        &self,
        connection: &MultiplexedConnection,
        command: Cmd,
        access: Access,
        deadline: Instant,
    ) -> Result<Value, OpOutcome> {
        let reason = match timeout_at(deadline, connection.clone().send_packed_command(&command)).await {
            Ok(Ok(Value::ServerError(error))) => {
                self.target.count("error_replies");
                return Err(OpOutcome::Fail { reason: format!("redis: {error}") });
            }
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(error)) => format!("redis: {error}"),
            Err(_) => "redis: no reply".to_owned(),
        };
        self.target.count("lost_replies");
        Err(if access == Access::Write { OpOutcome::Unknown { reason } } else { OpOutcome::Fail { reason } })
    }

    /// Takes the idle connection, or connects to the next node with RESP2 or RESP3. The caller puts the
    /// connection back unless a command fails.
    async fn connection(&self, deadline: Instant) -> Result<MultiplexedConnection, OpOutcome> {
        let address = {
            let (node, connection) = &mut *lock(&self.idle);
            if let Some(connection) = connection.take().filter(|_| !self.rng.permille(SWITCH_PER_MILLE)) {
                return Ok(connection);
            }
            *node += 1;
            &self.target.addresses[*node % self.target.addresses.len()]
        };
        let url = format!("redis://{address}/?protocol=resp{}", 2 + self.rng.below(2));
        let client = Client::open(url).expect("a valid address");
        let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let connecting = Box::pin(client.get_multiplexed_async_connection_with_config(&config));
        let reason = match timeout_at(deadline, connecting).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        sleep(RECONNECT_DELAY).await;
        Err(OpOutcome::Fail { reason: format!("redis: cannot connect: {reason}") })
    }

    fn count_ack(&self, form: &str) {
        self.target.count(&format!("{}_{form}", self.workload));
    }
}

/// Returns a get of `pipeline` and a write of its key that took effect in the wrong order. The history
/// checkers accept any order, because the operations are concurrent.
pub(crate) fn find_reordered(
    pipeline: &[Operation],
    is_append_only: impl Fn(&ByteString) -> bool,
) -> Option<[&Operation; 2]> {
    pipeline.iter().enumerate().find_map(|(position, get)| {
        let (Action::Get, OpOutcome::Ok(reply)) = (&get.action, &get.outcome) else { return None };
        let value = reply.value.as_ref().map_or(&[][..], ByteString::bytes);
        let same_key = pipeline.iter().enumerate().filter(|(_, write)| write.key == get.key);
        let mut reordered = same_key.filter(|(other, write)| {
            let (Action::Put { value: token } | Action::Append { value: token }) = &write.action else {
                return false;
            };
            match value.split_inclusive(|byte| *byte == b';').any(|part| part == token.bytes()) {
                true => *other > position,
                false => *other < position && is_append_only(&get.key) && is_ok(write),
            }
        });
        reordered.next().map(|(_, write)| [get, write])
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use flotilla_checker::history::OpReply;

    use super::*;

    #[test]
    fn get_sees_exactly_the_earlier_appends_of_its_pipeline() {
        let operation = |action, value: Option<&str>| {
            let reply = OpReply { value: value.map(|text| text.to_owned().into()), ..OpReply::default() };
            history_operation(1, "key", action, (0, 1), OpOutcome::Ok(reply))
        };
        let append = |token: &str| operation(Action::Append { value: token.to_owned().into() }, None);
        let is_reordered = |read, is_append_only| {
            let pipeline = [append("1;"), operation(Action::Get, Some(read)), append("2;")];
            find_reordered(&pipeline, |_| is_append_only).is_some()
        };
        assert!(!is_reordered("1;12;", true) && !is_reordered("3;", false));
        assert!(is_reordered("3;", true) && is_reordered("1;2;", false));
    }
}
