//! What a node says that it is: `ROLE`, and the same in `INFO`, `HELLO` and `PING`.
//!
//! A node that serves is a primary without replicas, because it takes writes and Raft does the replication.
//! One that cannot serve is a replica that has lost its primary, and fails `PING`. Load balancers and
//! Sentinel clients then choose another node, whichever of these commands they check.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::connection_state::ConnectionState;
use super::number;
use crate::commands::table::{Command, Flags, Handler};
use crate::resp::value::Value;

/// How often a connection that was told of an outage looks whether it has ended.
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) const COMMANDS: &[Command] =
    &[Command::new("role", 1, Handler::Stateful(role)).flags(Flags::NOSCRIPT.union(Flags::FAST))];

/// What a client uses its connection for. The port is a sentinel's too, and StackExchange.Redis accepts a
/// sentinel only if `INFO` says that it is one.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Purpose {
    #[default]
    Unknown,
    /// It has sent `SENTINEL`, and otherwise only what every connection may need.
    Sentinel,
    Data,
}

impl Purpose {
    /// Takes the connection's next command into account.
    pub fn observe(&mut self, command: &str) {
        *self = match command {
            _ if *self == Self::Data => return,
            "auth" | "hello" | "info" | "ping" | "role" => return,
            _ if command.ends_with("subscribe") => return,
            _ if command.starts_with("sentinel|") => Self::Sentinel,
            _ => Self::Data,
        };
    }

    /// Returns the mode that `INFO` and `HELLO` report. A library that reads `cluster` there refuses commands
    /// on several slots without sending them.
    pub fn mode(self) -> &'static str {
        if self == Self::Sentinel { "sentinel" } else { "standalone" }
    }
}

/// Returns the reply to `PING` if the node cannot serve. The reason may name addresses and paths, so only an
/// admin gets it.
pub(super) fn ping_error(state: &ConnectionState) -> Option<Value> {
    let reason = state.server().not_serving_reason()?;
    let reason = if state.caller().is_admin() { &reason } else { "see flotilla status" };
    Some(Value::error(format!("CLUSTERDOWN this node is not serving, so use another: {reason}")))
}

/// Returns whether the node is a primary. If not, the connection closes once it is one again, as it does when
/// Redis changes its role. Libraries would go on taking the node for a replica.
fn report_is_primary(state: &mut ConnectionState) -> bool {
    let server = state.server().clone();
    if server.not_serving_reason().is_none() {
        return true;
    }
    if let Some(stop) = state.stop.take() {
        let spawner = server.gateway().env().spawner.clone();
        spawner.spawn(async move {
            while !stop.is_cancelled() && server.not_serving_reason().is_some() {
                sleep(OUTAGE_POLL_INTERVAL).await;
            }
            stop.cancel();
        });
    }
    false
}

fn role(state: &mut ConnectionState, _: &[Bytes]) -> Value {
    Value::Array(if report_is_primary(state) {
        vec![Value::bulk("master"), number(0), Value::Array(Vec::new())]
    } else {
        vec![Value::bulk("slave"), Value::bulk("?"), number(0), Value::bulk("connect"), Value::Integer(-1)]
    })
}

/// Returns the fields of `INFO replication` that state the role.
pub(super) fn info_fields(state: &mut ConnectionState) -> Vec<(&'static str, String)> {
    let role: &[_] = if report_is_primary(state) {
        &[("role", "master")]
    } else {
        &[("role", "slave"), ("master_host", "?"), ("master_port", "0"), ("master_link_status", "down")]
    };
    role.iter()
        .chain(&[("connected_slaves", "0")])
        .map(|(name, value)| (*name, (*value).to_owned()))
        .collect()
}

/// Returns the role that `HELLO` reports.
pub(super) fn hello_role(state: &ConnectionState) -> &'static str {
    if state.server().not_serving_reason().is_none() { "master" } else { "replica" }
}
