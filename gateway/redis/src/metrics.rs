//! The metrics of the Redis port. Commands on keys count as the operations that the other protocols have.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_server::metrics::{Operation, Outcome, RequestMetrics, RequestTimer};

use super::command::{self, Command, Flags, Handler};
use super::error::OutcomeUnknown;
use super::value::Value;

/// The label of a command that does not exist or has the wrong number of arguments.
const UNKNOWN: &str = "unknown";

/// Measures one command from its admission until its reply is encoded.
pub(super) type Timer<'a> = RequestTimer<&'a RequestMetrics>;

/// The commands and connections of a node's Redis clients.
#[derive(Debug)]
pub struct RedisMetrics {
    requests: RequestMetrics,
    commands: BTreeMap<&'static str, (AtomicU64, Option<Operation>)>,
    connections: AtomicU64,
}

/// Counts as an open connection until it is dropped.
pub(super) struct OpenConnection<'a>(&'a AtomicU64);

impl RedisMetrics {
    pub(super) fn new() -> Self {
        let commands = command::all().flat_map(|command| match command.handler {
            Handler::Subcommands(subcommands) => subcommands,
            _ => std::slice::from_ref(command),
        });
        let commands = commands.map(|command| (command.name, operation(command)));
        let commands = commands.chain([(UNKNOWN, None)]).map(|(name, it)| (name, (AtomicU64::new(0), it)));
        Self { requests: RequestMetrics::default(), commands: commands.collect(), connections: 0.into() }
    }

    /// Returns the counts and durations of the commands on keys.
    pub fn requests(&self) -> &RequestMetrics {
        &self.requests
    }

    /// Returns whether any command counts as `operation`.
    pub fn has_operation(&self, operation: Operation) -> bool {
        self.commands.values().any(|(_, counted_as)| *counted_as == Some(operation))
    }

    /// Returns how often each command has been received, by name.
    pub fn commands(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.commands.iter().map(|(name, (count, _))| (*name, count.load(Ordering::Relaxed)))
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    pub(super) fn open_connection(&self) -> OpenConnection<'_> {
        self.connections.fetch_add(1, Ordering::Relaxed);
        OpenConnection(&self.connections)
    }

    /// Counts a command, and returns the operation that it counts as if it is on keys.
    pub(super) fn count(&self, command: Option<&Command>) -> Option<Operation> {
        let (count, operation) = self.commands.get(command.map_or(UNKNOWN, |command| command.name))?;
        count.fetch_add(1, Ordering::Relaxed);
        *operation
    }
}

impl Drop for OpenConnection<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

fn operation(command: &Command) -> Option<Operation> {
    Some(match command.name {
        "scan" | "keys" | "dbsize" => Operation::Scan,
        "exec" | "rename" | "renamenx" | "copy" => Operation::Txn,
        "del" | "unlink" | "getdel" => Operation::Delete,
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

/// Classifies a reply by the code of its error.
pub(super) fn outcome(reply: Result<&Value, &OutcomeUnknown>) -> Outcome {
    match reply {
        Err(OutcomeUnknown) => Outcome::Timeout,
        Ok(Value::Error(text)) => match text.split(|byte| *byte == b' ').next().unwrap_or_default() {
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
