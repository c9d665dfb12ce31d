//! The metrics of the Redis port. Commands on keys count as the operations that the other protocols have.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotilla_server::metrics::{Operation, Outcome, RequestMetrics, RequestTimer};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Server;
use super::dispatch::Step;
use crate::commands::table::{self, Command, Flags, Handler};
use crate::execution::executor::Work;
use crate::resp::error::OutcomeUnknown;
use crate::resp::value::Value;

/// The label of a command that does not exist or has the wrong number of arguments.
const UNKNOWN: &str = "unknown";
/// The number of error codes that are counted separately, and their length. Scripts can invent codes.
const ERROR_CODES_MAX: usize = 128;
const ERROR_CODE_BYTES_MAX: usize = 32;

/// Measures one command from its admission until its reply is encoded.
pub(crate) struct Timer<'a> {
    metrics: &'a RedisMetrics,
    command: &'a CommandMetrics,
    request: Option<RequestTimer<&'a RequestMetrics>>,
    /// `None` if the command was rejected.
    started: Option<Instant>,
}

#[derive(Debug, Default)]
struct CommandMetrics {
    /// What the command counts as if it is on keys.
    operation: Option<Operation>,
    received: AtomicU64,
    statistics: Mutex<CommandStatistics>,
}

/// What `INFO` reports about the answered calls of a command.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CommandStatistics {
    /// The calls that have run, including the failed ones.
    pub calls: u64,
    pub elapsed: Duration,
    pub rejected: u64,
    pub failed: u64,
}

/// The commands and connections of a node's Redis clients.
#[derive(Debug)]
pub struct RedisMetrics {
    server: Weak<Server>,
    requests: RequestMetrics,
    commands: BTreeMap<&'static str, CommandMetrics>,
    errors: Mutex<BTreeMap<String, u64>>,
    connections: AtomicU64,
    pub(crate) disconnected_subscribers: Arc<AtomicU64>,
}

/// Counts as an open connection until it is dropped.
pub(crate) struct OpenConnection<'a>(&'a AtomicU64);

impl RedisMetrics {
    pub(crate) fn new(server: Weak<Server>) -> Self {
        let commands = table::all().flat_map(|command| match command.handler {
            Handler::Subcommands(subcommands) => subcommands,
            _ => std::slice::from_ref(command),
        });
        let commands = commands.map(|command| (command.name, operation(command)));
        let commands = commands
            .chain([(UNKNOWN, None)])
            .map(|(name, operation)| (name, CommandMetrics { operation, ..CommandMetrics::default() }));
        Self {
            server,
            requests: RequestMetrics::default(),
            commands: commands.collect(),
            errors: Mutex::default(),
            connections: 0.into(),
            disconnected_subscribers: Arc::default(),
        }
    }

    /// Returns the counts and durations of the commands on keys.
    pub fn requests(&self) -> &RequestMetrics {
        &self.requests
    }

    /// Returns whether any command counts as `operation`.
    pub fn has_operation(&self, operation: Operation) -> bool {
        self.commands.values().any(|command| command.operation == Some(operation))
    }

    /// Returns how often each command has been received, by name.
    pub fn commands(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.commands.iter().map(|(name, command)| (*name, command.received.load(Ordering::Relaxed)))
    }

    /// Returns how many loads, conflicts, reruns and forwards the node's requests have needed, by name.
    pub fn steps(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.server.upgrade().map(|server| server.executor.counts()).unwrap_or_default();
        Work::NAMES.into_iter().zip(counts)
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Returns the number of clients that wait in a blocking command.
    pub fn blocked_clients(&self) -> u64 {
        self.server.upgrade().map_or(0, |server| server.executor.blocking().count() as u64)
    }

    /// Returns the number of pub/sub messages that could not be sent to a node, once for each such node.
    pub fn dropped_messages(&self) -> u64 {
        self.server.upgrade().map_or(0, |server| server.executor.outbox().dropped_messages())
    }

    /// Returns the number of subscribers that were disconnected because they would have missed a message.
    pub fn disconnected_subscribers(&self) -> u64 {
        self.disconnected_subscribers.load(Ordering::Relaxed)
    }

    pub(crate) fn open_connection(&self) -> OpenConnection<'_> {
        self.connections.fetch_add(1, Ordering::Relaxed);
        OpenConnection(&self.connections)
    }

    /// Counts a command that was admitted as `step`, and starts to measure it.
    pub(crate) fn start(&self, command: Option<&Command>, step: &Step) -> Option<Timer<'_>> {
        let command = self.commands.get(command.map_or(UNKNOWN, |command| command.name))?;
        command.received.fetch_add(1, Ordering::Relaxed);
        let is_queued = matches!(step, Step::Reply(Value::Simple(_)));
        let is_rejected = matches!(step, Step::Reply(Value::Error(_)));
        let operation = command.operation.filter(|_| !is_queued);
        let request = operation.map(|operation| RequestTimer::start(&self.requests, operation));
        Some(Timer { metrics: self, command, request, started: (!is_rejected).then(Instant::now) })
    }

    /// Returns the statistics of the commands that have been answered since [`Self::reset_statistics`].
    pub(crate) fn command_statistics(&self) -> impl Iterator<Item = (&'static str, CommandStatistics)> {
        let all = self.commands.iter().map(|(name, command)| (*name, *command.statistics.lock()));
        all.filter(|(name, statistics)| *name != UNKNOWN && statistics.calls + statistics.rejected > 0)
    }

    /// Returns the number of error replies with each code since [`Self::reset_statistics`].
    pub(crate) fn error_counts(&self) -> BTreeMap<String, u64> {
        self.errors.lock().clone()
    }

    /// Resets what `INFO` reports. The node's metrics never go back.
    pub(crate) fn reset_statistics(&self) {
        for command in self.commands.values() {
            *command.statistics.lock() = CommandStatistics::default();
        }
        self.errors.lock().clear();
    }

    fn count_error(&self, text: &[u8]) {
        let code = str::from_utf8(error_code(text)).unwrap_or_default();
        let is_plain = (1..=ERROR_CODE_BYTES_MAX).contains(&code.len())
            && code.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
        let mut errors = self.errors.lock();
        let fits = errors.len() < ERROR_CODES_MAX || errors.contains_key(code);
        *errors.entry(if is_plain && fits { code } else { "ERR" }.to_owned()).or_default() += 1;
    }
}

impl Timer<'_> {
    /// Records the command with its `reply`.
    pub fn finish(self, reply: Result<&Value, &OutcomeUnknown>) {
        let outcome = outcome(reply);
        if let Some(request) = self.request {
            request.finish(outcome);
        }
        if let Ok(Value::Error(text)) = reply {
            self.metrics.count_error(text);
        }
        let elapsed = self.started.map(|started| started.elapsed());
        let mut statistics = self.command.statistics.lock();
        if let Some(elapsed) = elapsed {
            statistics.calls += 1;
            statistics.elapsed += elapsed;
            statistics.failed += u64::from(outcome != Outcome::Ok);
        } else {
            statistics.rejected += 1;
        }
    }
}

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn operation(command: &Command) -> Option<Operation> {
    Some(match command.name {
        "scan" | "keys" | "randomkey" | "dbsize" => Operation::Scan,
        "exec" | "rename" | "renamenx" | "copy" => Operation::Txn,
        "del" | "unlink" | "getdel" => Operation::Delete,
        // Their waits would count as slow requests.
        _ if command.flags.contains(Flags::BLOCKING) => return None,
        "append" => Operation::Append,
        "flushall" | "flushdb" | "function|flush" => return None,
        name if name.starts_with("eval") => Operation::Txn,
        _ if command.flags.contains(Flags::READONLY) => Operation::Get,
        name if name.starts_with("incr") || name.starts_with("decr") => Operation::Increment,
        name if name.contains("expire") || name == "persist" || name == "getex" => Operation::Expire,
        _ if command.flags.contains(Flags::WRITE) => Operation::Put,
        _ => return None,
    })
}

fn error_code(text: &[u8]) -> &[u8] {
    text.split(|byte| *byte == b' ').next().unwrap_or_default()
}

/// Classifies a reply by the code of its error.
fn outcome(reply: Result<&Value, &OutcomeUnknown>) -> Outcome {
    match reply {
        Err(OutcomeUnknown) => Outcome::Timeout,
        Ok(Value::Error(text)) => match error_code(text) {
            b"NOAUTH" | b"NOPERM" => Outcome::Denied,
            b"READONLY" => Outcome::ReadOnly,
            b"OOM" => Outcome::DiskFull,
            b"TRYAGAIN" => Outcome::Overloaded,
            b"CLUSTERDOWN" => Outcome::Unavailable,
            _ => Outcome::Rejected,
        },
        Ok(_) => Outcome::Ok,
    }
}
