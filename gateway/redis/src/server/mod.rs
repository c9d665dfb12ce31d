//! Connections, and the commands that need their state.
//!
//! A request passes through [`connection`], [`dispatch`] and [`pipeline`] to the executor. The other modules
//! have the commands that name no key: those about the connection, the node, the cluster and all keys.
//!
//! Flotilla has little of Redis's configuration and statistics. These commands answer what client libraries
//! and tools ask for, and only with what is true of Flotilla. They leave out a field that has no true value.

mod client;
mod cluster;
mod command_info;
mod config;
pub(super) mod connection;
pub(super) mod connection_state;
pub(super) mod dispatch;
mod handshake;
mod info;
pub(super) mod keyspace;
pub(super) mod metrics;
mod multi;
mod peer_service;
mod pipeline;
pub(super) mod preview;
mod pubsub;
mod role;
mod scan;
mod script;
pub(super) mod sentinel;

use std::sync::Arc;

use bytes::Bytes;
use flotilla_gateway::Gateway;
use flotilla_server::auth::{Access, audit};
use flotilla_types::NodeId;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

pub(super) use self::client::ClientRecord;
use self::connection_state::ConnectionState;
use self::metrics::RedisMetrics;
use crate::commands::arguments::is;
use crate::commands::script::Scripts;
use crate::commands::table::Command;
use crate::execution::executor::Executor;
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::value::Value;
use crate::resp::value::map;

/// This folder's part of the command table.
pub(super) const TABLES: &[&[Command]] = &[
    client::COMMANDS,
    cluster::COMMANDS,
    command_info::COMMANDS,
    config::COMMANDS,
    handshake::COMMANDS,
    info::COMMANDS,
    keyspace::COMMANDS,
    multi::COMMANDS,
    pubsub::COMMANDS,
    role::COMMANDS,
    scan::COMMANDS,
    script::COMMANDS,
    sentinel::COMMANDS,
];

/// The version of Redis whose behaviour the commands follow. Libraries choose their features by it.
const REDIS_VERSION: &str = "7.2.4";
/// The name of the user who has no name. Clients send it if they are configured with only a password.
const DEFAULT_USER: &str = "default";

/// What the Redis commands report about their node.
#[derive(Clone, Copy, Debug)]
pub struct NodeInfo {
    /// The id of the node.
    pub node: NodeId,
    /// The version of Flotilla.
    pub version: &'static str,
    /// Whether the node fsyncs its Raft log. It is false only with `--unsafe-no-fsync`.
    pub fsyncs: bool,
}

/// Returns why the node cannot serve, or `None` if it can.
type ServingCheck = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// The state that all Redis connections of a node share. None of it is replicated or stored.
pub(super) struct Server {
    pub executor: Executor,
    pub scripts: Scripts,
    pub access: Access,
    pub clients: client::Clients,
    pub metrics: Arc<RedisMetrics>,
    info: NodeInfo,
    serving_check: ServingCheck,
    started: Instant,
    /// When `INFO` may try again to count the keys, after it has failed to.
    counts_keys_from: Mutex<Instant>,
    settings: config::Settings,
    cursors: scan::Cursors,
    count_pauses: keyspace::CountPauses,
    leaders: cluster::LeaderCache,
    sentinel: sentinel::Sentinel,
}

impl Server {
    /// Creates the state of a node that has no connections yet.
    pub fn new(executor: Executor, access: Access, info: NodeInfo, serving_check: ServingCheck) -> Arc<Self> {
        Arc::new_cyclic(|server| Self {
            scripts: Scripts::new(executor.gateway().env()),
            executor,
            access,
            clients: client::Clients::default(),
            metrics: Arc::new(RedisMetrics::new(server.clone())),
            info,
            serving_check,
            started: Instant::now(),
            counts_keys_from: Mutex::new(Instant::now()),
            settings: config::Settings::default(),
            cursors: scan::Cursors::default(),
            count_pauses: keyspace::CountPauses::default(),
            leaders: cluster::LeaderCache::default(),
            sentinel: sentinel::Sentinel::default(),
        })
    }

    fn not_serving_reason(&self) -> Option<String> {
        (self.serving_check)()
    }

    fn gateway(&self) -> &Gateway {
        self.executor.gateway()
    }
}

/// Returns the reply of a command whose errors are replies too.
pub(super) fn answer(result: Result<Value, Value>) -> Value {
    result.unwrap_or_else(|error| error)
}

/// Returns the start of `arg`, for an error message.
fn quote(arg: &[u8]) -> String {
    error::quote(arg, error::QUOTED_BYTES_MAX)
}

/// Returns a number that is far below 2^63, such as an id.
fn number(number: u64) -> Value {
    Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// Returns whether `options` are those of a flush: nothing, `SYNC` or `ASYNC`.
pub(super) fn is_flush_mode(options: &[Bytes]) -> bool {
    match options {
        [] => true,
        [mode] => is(mode, "sync") || is(mode, "async"),
        _ => false,
    }
}

/// Runs an admin's `command`, and writes it to the audit log under `name`. The line omits the text of an
/// error, which may quote a key.
fn audited<'a>(
    state: &ConnectionState,
    name: &str,
    command: BoxFuture<'a, Result<Value, OutcomeUnknown>>,
) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    let describe = |result: &Result<Value, OutcomeUnknown>| match result {
        Ok(reply) if reply.is_error() => "REFUSED".to_owned(),
        Ok(_) => audit::OK.to_owned(),
        Err(_) => audit::OUTCOME_UNKNOWN.to_owned(),
    };
    Box::pin(audit::record(state.caller().clone(), format!("redis {name}"), command, describe))
}
