//! Executes operations over the Redis protocol, with the `redis` crate.
//!
//! A client keeps a connection to one node, and changes to another after a failure. Neither it nor the crate
//! sends a command twice. An error reply is recorded as definitely not applied, so the checkers test that
//! claim. A write without a reply has an unknown outcome. The clients of [`failover`](crate::failover)
//! instead stay with one node and resend.
//!
//! Replies carry no versions, so the `version` checker leaves the keys that these clients write undecided.

mod commands;
pub(crate) mod pubsub;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::{Action, ByteString, OpOutcome, Operation};
use flotilla_env::Rng;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, Cmd, ProtocolVersion, RedisConnectionInfo, RedisResult, Value, cmd,
};
use tokio::io::DuplexStream;
use tokio::time::{Instant, sleep, timeout_at};

use crate::context::WorkloadContext;
use crate::execute::history_operation;
use crate::stopwatch::Stopwatch;
use crate::txn_request::{KeyAction, TxnReply, TxnRequest};
use crate::worker::is_ok;
use commands::{to_command, to_mget, to_multi, to_reply, to_script, to_txn_reply};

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

impl Access {
    fn of(request: &TxnRequest) -> Self {
        if request.is_read_only() { Self::Read } else { Self::Write }
    }
}

/// How a transaction without `WATCH` is sent.
#[derive(Clone, Copy)]
enum Form {
    Single,
    Mget,
    Multi,
    Eval,
}

impl Form {
    fn name(self) -> &'static str {
        match self {
            Self::Single => "single",
            Self::Mget => "mget",
            Self::Multi => "multi",
            Self::Eval => "eval",
        }
    }

    /// Converts the reply to the last command of `request`.
    fn to_reply(self, request: &TxnRequest, reply: Value) -> TxnReply {
        let (succeeded, replies): (bool, Value) = match self {
            Self::Single => (true, Value::Array(vec![reply])),
            Self::Mget | Self::Multi => (true, reply),
            Self::Eval => redis::from_redis_value(reply).expect("the script returns a pair"),
        };
        to_txn_reply(succeeded, request.branch(succeeded), replies)
    }
}

/// A reply or the outcome of a failure, and the time at which the client learned it.
type Returned<T> = (Result<T, OpOutcome>, u64);

type Connecting = BoxFuture<'static, io::Result<DuplexStream>>;
/// Connects a client number to an address of a simulated network.
type Connector = Box<dyn Fn(u64, String) -> Connecting + Send + Sync>;

/// The Redis ports of a cluster, and counts of the requests to them.
pub struct RedisTarget {
    addresses: Vec<String>,
    /// `None` for TCP.
    connector: Option<Connector>,
    counts: Mutex<BTreeMap<String, u64>>,
}

impl RedisTarget {
    /// Creates a target from the `host:port` of each node.
    pub fn new(addresses: Vec<String>) -> Self {
        Self { addresses, connector: None, counts: Mutex::default() }
    }

    /// Creates a target whose connections come from `connector`, which takes a client number and an address.
    pub fn simulated(
        addresses: Vec<String>,
        connector: impl Fn(u64, String) -> Connecting + Send + Sync + 'static,
    ) -> Self {
        Self { connector: Some(Box::new(connector)), ..Self::new(addresses) }
    }

    /// Returns the numbers of acknowledged requests by workload and form, such as `bank_watch`, and those of
    /// `error_replies`, `lost_replies` and `watch_conflicts`.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        self.counts.lock().clone()
    }

    /// Returns the forms of request that a [`Workload`](crate::Workload) and a
    /// [`TxnWorkload`](crate::TxnWorkload) send, but of which none has been acknowledged.
    pub fn missing_forms(&self) -> Vec<String> {
        let txns = ["keys", "lists", "bank"]
            .into_iter()
            .flat_map(|workload| ["mget", "multi", "watch", "eval"].map(|form| format!("{workload}_{form}")));
        let all = txns.chain(["keys_single", "keys_pipelined", "lists_pipelined"].map(str::to_owned));
        let counts = self.counts();
        all.filter(|name| !counts.contains_key(name)).collect()
    }

    async fn connect(
        &self,
        client: u64,
        address: &str,
        protocol: ProtocolVersion,
    ) -> RedisResult<MultiplexedConnection> {
        let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        let Some(connector) = &self.connector else {
            let version = if protocol == ProtocolVersion::RESP2 { 2 } else { 3 };
            let client = Client::open(format!("redis://{address}/?protocol=resp{version}"))?;
            return Box::pin(client.get_multiplexed_async_connection_with_config(&config)).await;
        };
        let stream = connector(client, address.to_owned()).await?;
        let info = RedisConnectionInfo::default().set_protocol(protocol);
        let (connection, driver) =
            Box::pin(MultiplexedConnection::new_with_config(&info, stream, config)).await?;
        // The task ends when the connection is dropped.
        tokio::spawn(driver);
        Ok(connection)
    }

    fn count(&self, name: &str) {
        *self.counts.lock().entry(name.to_owned()).or_default() += 1;
    }
}

impl std::fmt::Debug for RedisTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RedisTarget").field("addresses", &self.addresses).finish_non_exhaustive()
    }
}

/// One client of a [`RedisTarget`]. It executes one pipeline or transaction at a time.
pub(crate) struct RedisClient {
    target: Arc<RedisTarget>,
    number: u64,
    stopwatch: Stopwatch,
    /// The prefix of this client's counters.
    workload: &'static str,
    /// The index of the node in use, modulo their number, and the connection to it if that is idle.
    idle: Mutex<(usize, Option<MultiplexedConnection>)>,
    changes_nodes: bool,
    rng: Rng,
}

impl RedisClient {
    pub fn new(
        target: Arc<RedisTarget>,
        number: u64,
        stopwatch: Stopwatch,
        workload: &'static str,
        rng: Rng,
    ) -> Self {
        Self {
            idle: Mutex::new((rng.index(target.addresses.len()), None)),
            changes_nodes: true,
            target,
            number,
            stopwatch,
            workload,
            rng,
        }
    }

    /// Makes the client use only the target's address with the index `node`.
    pub fn staying_with(self, node: usize) -> Self {
        Self { idle: Mutex::new((node, None)), changes_nodes: false, ..self }
    }

    /// Sends all `actions` without waiting for replies, and returns their history operations in order. They
    /// are concurrent, so each has its own logical client id.
    pub async fn pipeline(
        &self,
        context: &WorkloadContext,
        actions: Vec<KeyAction>,
        short_timeout: Option<Duration>,
    ) -> Vec<Operation> {
        let form = if actions.len() == 1 { "single" } else { "pipelined" };
        let mut commands = Vec::new();
        for (key, action) in &actions {
            let access = if *action == Action::Get { Access::Read } else { Access::Write };
            commands.push((to_command(key, action), access));
        }
        let called_ns = self.stopwatch.now_ns();
        let replies = self.call(commands, short_timeout).await;
        let mut operations = Vec::new();
        for ((key, action), (result, returned_ns)) in actions.into_iter().zip(replies) {
            let result = result.map(|value| to_reply(&action, value)).inspect(|_| self.count_ack(form));
            let outcome = result.map_or_else(|outcome| outcome, OpOutcome::Ok);
            let timestamps = (called_ns, returned_ns);
            operations.push(history_operation(context.new_client_id(), &key, action, timestamps, outcome));
        }
        operations
    }

    /// Executes a transaction in a random form. It must not compare versions.
    pub async fn txn(
        &self,
        request: &TxnRequest,
        short_timeout: Option<Duration>,
    ) -> Result<TxnReply, OpOutcome> {
        if !request.compares.is_empty() && self.rng.permille(600) {
            return self.watch(request, short_timeout).await;
        }
        self.txns(std::slice::from_ref(request), short_timeout).await.remove(0).0
    }

    /// Sends transactions in one pipeline, each as one command, as `MULTI` or as `EVAL`.
    pub async fn txns(
        &self,
        requests: &[TxnRequest],
        short_timeout: Option<Duration>,
    ) -> Vec<Returned<TxnReply>> {
        let mut commands = Vec::new();
        let mut ends = Vec::new();
        for request in requests {
            let (form, own_commands) = self.random_form(request);
            commands.extend(own_commands.into_iter().map(|command| (command, Access::of(request))));
            ends.push((form, commands.len() - 1));
        }
        let replies = self.call(commands, short_timeout).await;
        let mut results = Vec::new();
        for (request, (form, last)) in requests.iter().zip(ends) {
            let (result, returned_ns) = replies[last].clone();
            if result.is_ok() {
                self.count_ack(if requests.len() == 1 { form.name() } else { "pipelined" });
            }
            results.push((result.map(|reply| form.to_reply(request, reply)), returned_ns));
        }
        results
    }

    /// Returns the keys that start with `prefix`, or `None` if `KEYS` fails.
    ///
    /// With `uses_scan`, it sends one `SCAN`, for which the keys must be few.
    pub async fn keys(&self, prefix: &str, uses_scan: bool) -> Option<Vec<String>> {
        let mut command = cmd(if uses_scan { "SCAN" } else { "KEYS" });
        if uses_scan {
            command.arg(0).arg("MATCH");
        }
        command.arg(format!("{prefix}*"));
        let reply = self.call(vec![(command, Access::Read)], None).await.remove(0).0.ok()?;
        self.count_ack("listing");
        if !uses_scan {
            return Some(redis::from_redis_value(reply).expect("KEYS returns strings"));
        }
        let (cursor, keys): (u64, _) = redis::from_redis_value(reply).expect("a cursor and strings");
        assert_eq!(cursor, 0, "SCAN of {prefix} has not ended");
        Some(keys)
    }

    /// Sends a pipeline of `commands`, which semicolons separate, and returns the last reply.
    pub async fn run(&self, commands: &str) -> Result<Value, OpOutcome> {
        self.run_each(commands, None).await.pop().expect("a reply to each command")
    }

    /// Like [`Self::run`], but returns all replies.
    pub async fn run_each(&self, commands: &str, timeout: Option<Duration>) -> Vec<Result<Value, OpOutcome>> {
        let parse =
            |text: &str| (Cmd::new().arg(text.split_whitespace().collect::<Vec<_>>()).clone(), Access::Write);
        let commands = commands.split(';').map(parse).collect();
        self.call(commands, timeout).await.into_iter().map(|(result, _)| result).collect()
    }

    fn random_form(&self, request: &TxnRequest) -> (Form, Vec<Cmd>) {
        if !request.compares.is_empty() || self.rng.permille(350) {
            return (Form::Eval, vec![to_script(request, &self.rng)]);
        }
        match &request.then[..] {
            gets if request.is_read_only() && self.rng.permille(600) => (Form::Mget, vec![to_mget(gets)]),
            [(key, action)] if self.rng.permille(700) => (Form::Single, vec![to_command(key, action)]),
            actions => (Form::Multi, to_multi(actions)),
        }
    }

    /// Watches and reads the compared keys, and sends the branch that their values select.
    async fn watch(
        &self,
        request: &TxnRequest,
        short_timeout: Option<Duration>,
    ) -> Result<TxnReply, OpOutcome> {
        let deadline = Instant::now() + short_timeout.unwrap_or(TIMEOUT);
        let connection = self.connection(deadline).await?;
        // The else branch starts with a get of each compared key.
        let gets = &request.otherwise[..request.compares.len()];
        let keys: Vec<&String> = gets.iter().map(|(key, _)| key).collect();
        let reads = vec![(cmd("WATCH").arg(keys).clone(), Access::Read), (to_mget(gets), Access::Read)];
        let mut replies = self.send(&connection, reads, deadline).await;
        replies.remove(0).0?;
        let seen = to_txn_reply(false, gets, replies.remove(0).0?);
        let succeeded = request.failed_compare(&seen).is_none();
        let actions = request.branch(succeeded);
        let commands = to_multi(actions).into_iter().map(|command| (command, Access::of(request))).collect();
        let reply = self.send(&connection, commands, deadline).await.pop().expect("the outcome of EXEC").0?;
        self.idle.lock().1 = Some(connection);
        if reply == Value::Nil {
            self.target.count("watch_conflicts");
            return Err(OpOutcome::Fail { reason: "redis: a watched key has changed".to_owned() });
        }
        self.count_ack("watch");
        Ok(to_txn_reply(succeeded, actions, reply))
    }

    /// Sends a pipeline, and keeps the connection if no command fails.
    async fn call(
        &self,
        commands: Vec<(Cmd, Access)>,
        short_timeout: Option<Duration>,
    ) -> Vec<Returned<Value>> {
        let deadline = Instant::now() + short_timeout.unwrap_or(TIMEOUT);
        let connection = match self.connection(deadline).await {
            Ok(connection) => connection,
            Err(outcome) => return vec![(Err(outcome), self.stopwatch.now_ns()); commands.len()],
        };
        let replies = self.send(&connection, commands, deadline).await;
        if replies.iter().all(|(result, _)| result.is_ok()) {
            self.idle.lock().1 = Some(connection);
        }
        replies
    }

    /// Sends `commands` in order, without waiting for replies in between.
    async fn send(
        &self,
        connection: &MultiplexedConnection,
        commands: Vec<(Cmd, Access)>,
        deadline: Instant,
    ) -> Vec<Returned<Value>> {
        let mut calls = Vec::new();
        for (command, access) in commands {
            let mut connection = connection.clone();
            calls.push((async move { connection.send_packed_command(&command).await }.boxed(), access));
        }
        let mut receiving = Vec::new();
        for (call, access) in &mut calls {
            receiving.push(self.receive(call, *access, deadline));
        }
        // The crate sends the commands in the order in which their calls are first polled.
        let replies = join_all(receiving).await;
        // It skips an unsent command whose call was dropped, which must not leave a gap in the pipeline.
        calls.into_iter().rev().for_each(drop);
        replies
    }

    async fn receive(
        &self,
        call: &mut BoxFuture<'static, RedisResult<Value>>,
        access: Access,
        deadline: Instant,
    ) -> Returned<Value> {
        let result = match timeout_at(deadline, call).await {
            Ok(Ok(Value::ServerError(error))) => {
                self.target.count("error_replies");
                Err(OpOutcome::Fail { reason: format!("redis: {error}") })
            }
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(error)) => Err(self.lost_reply(access, format!("redis: {error}"))),
            Err(_) => Err(self.lost_reply(access, "redis: no reply".to_owned())),
        };
        (result, self.stopwatch.now_ns())
    }

    fn lost_reply(&self, access: Access, reason: String) -> OpOutcome {
        self.target.count("lost_replies");
        if access == Access::Write { OpOutcome::Unknown { reason } } else { OpOutcome::Fail { reason } }
    }

    /// Takes the idle connection, or connects to the next node with RESP2 or RESP3. The caller puts the
    /// connection back unless a command fails.
    async fn connection(&self, deadline: Instant) -> Result<MultiplexedConnection, OpOutcome> {
        let address = {
            let (node, connection) = &mut *self.idle.lock();
            let switches = || self.changes_nodes && self.rng.permille(SWITCH_PER_MILLE);
            if let Some(connection) = connection.take().filter(|_| !switches()) {
                return Ok(connection);
            }
            *node += usize::from(self.changes_nodes);
            &self.target.addresses[*node % self.target.addresses.len()]
        };
        let protocol = if self.rng.permille(500) { ProtocolVersion::RESP2 } else { ProtocolVersion::RESP3 };
        let connecting = self.target.connect(self.number, address, protocol).boxed();
        let reason = match timeout_at(deadline, connecting).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        sleep(RECONNECT_DELAY).await;
        Err(OpOutcome::Fail { reason: format!("redis: cannot connect: {reason}") })
    }

    pub fn count_ack(&self, form: &str) {
        self.target.count(&format!("{}_{form}", self.workload));
    }
}

/// Returns a get of `pipeline` and a write of its key that took effect in the wrong order. The checkers of
/// single keys accept any order, because the operations are concurrent.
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
