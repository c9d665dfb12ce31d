//! The commands that report on the node and on the durability of writes: `INFO`, `TIME`, `WAIT`, `WAITAOF`.

use std::fmt::Write;

use bytes::Bytes;
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState};
use futures::future::BoxFuture;

use super::keyspace::{Count, count_keys};
use super::{REDIS_VERSION, Server, answer, is, is_flush_mode};
use crate::command::{Command, Flags, Handler};
use crate::connection_state::ConnectionState;
use crate::error::{self, OutcomeUnknown};
use crate::overlay::{Overlay, Stop};
use crate::parser::parse_integer;
use crate::value::Value;

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("function", -2, Handler::Subcommands(FUNCTION_SUBCOMMANDS)).flags(Flags::NOSCRIPT),
    Command::new("info", -1, Handler::Async(info)),
    Command::new("time", 1, Handler::Data(time)).flags(Flags::FAST),
    Command::new("wait", 3, Handler::Stateful(|state, args| answer(wait(state, args)))),
    Command::new("waitaof", 4, Handler::Stateful(|state, args| answer(wait_for_fsync(state, args)))),
];

const FUNCTION_SUBCOMMANDS: &[Command] =
    &[Command::new("function|flush", -2, Handler::Stateful(flush_functions)).flags(Flags::NOSCRIPT)];

/// Answers `INFO`. Libraries send it on every new connection, so by default it asks no other node. Only a
/// request that names the section `keyspace`, or all sections, counts the keys.
fn info<'a>(
    state: &'a mut ConnectionState,
    args: &'a [Bytes],
) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    Box::pin(async move {
        let names = |section: &str| args[1..].iter().any(|arg| is(arg, section));
        let wants_all = names("all") || names("everything");
        let wants_default = wants_all || args.len() == 1 || names("default");
        let mut sections = local_sections(state);
        sections.retain(|(title, _)| wants_default || names(title));
        if wants_all || names("keyspace") {
            let keys = match count_keys(state.server().gateway(), &state.call(), Count::Approximate).await {
                Ok(keys) => keys,
                Err(error) => return Ok(error),
            };
            let database = (keys > 0).then(|| ("db0", format!("keys={keys}")));
            sections.push(("Keyspace", database.into_iter().collect()));
        }
        let texts: Vec<String> =
            sections.iter().map(|(title, fields)| format!("# {title}\r\n{}", field_lines(fields))).collect();
        Ok(Value::text(texts.join("\r\n")))
    })
}

/// Returns one `name:value` line for each field.
pub(super) fn field_lines(fields: &[(&str, String)]) -> String {
    fields.iter().fold(String::new(), |mut text, (name, value)| {
        let _ = write!(text, "{name}:{value}\r\n");
        text
    })
}

fn local_sections(state: &ConnectionState) -> Vec<(&'static str, Vec<(&'static str, String)>)> {
    let server = state.server();
    let uptime = server.started.elapsed().as_secs();
    let (scripts, script_bytes) = server.scripts.cached();
    let fixed = |name, value: &str| (name, value.to_owned());
    let node = vec![
        fixed("redis_version", REDIS_VERSION),
        fixed("server_name", "flotilla"),
        fixed("flotilla_version", server.info.version),
        ("flotilla_node", server.info.node.to_string()),
        // A library that reads `cluster` here refuses commands on several slots without sending them.
        fixed("redis_mode", "standalone"),
        ("arch_bits", usize::BITS.to_string()),
        ("tcp_port", state.record().local.map_or(0, |address| address.port()).to_string()),
        ("uptime_in_seconds", uptime.to_string()),
        ("uptime_in_days", (uptime / (24 * 60 * 60)).to_string()),
    ];
    let clients =
        vec![("connected_clients", server.clients.open_count().to_string()), fixed("blocked_clients", "0")];
    let memory = vec![
        ("used_memory_scripts", script_bytes.to_string()),
        ("number_of_cached_scripts", scripts.to_string()),
        fixed("maxmemory", "0"),
        fixed("maxmemory_policy", "noeviction"),
    ];
    let persistence = vec![
        fixed("loading", "0"),
        fixed("rdb_bgsave_in_progress", "0"),
        fixed("aof_enabled", "1"),
        fixed("aof_rewrite_in_progress", "0"),
        ("flotilla_fsync", u8::from(server.info.fsyncs).to_string()),
    ];
    let statistics = vec![
        ("total_connections_received", server.clients.accepted_count().to_string()),
        fixed("evicted_keys", "0"),
    ];
    vec![
        ("Server", node),
        ("Clients", clients),
        ("Memory", memory),
        ("Persistence", persistence),
        ("Stats", statistics),
        ("Replication", vec![fixed("role", "master"), ("flotilla_write_quorum", quorum(server).to_string())]),
        ("Cluster", vec![fixed("cluster_enabled", "1")]),
    ]
}

fn time(overlay: &mut Overlay, _: &[Bytes]) -> Result<Value, Stop> {
    let now_ms = overlay.observe_time();
    let parts = [now_ms / 1000, now_ms % 1000 * 1000];
    Ok(Value::Array(parts.map(|part| Value::bulk(part.to_string())).into()))
}

/// Returns the number of replicas that are certain to have every acknowledged write: the smallest quorum of
/// any shard group. A replica that is still being added does not count.
fn quorum(server: &Server) -> usize {
    let voters = |group: &GroupRecord| {
        let is_adding = group.change.as_ref().is_some_and(|change| change.adding_node != 0);
        group.replicas.len().saturating_sub(usize::from(is_adding))
    };
    let registry = server.gateway().topology().registry;
    let groups =
        registry.groups.iter().filter(|group| group.gid != 0 && group.state() != GroupState::TornDown);
    groups.map(voters).min().unwrap_or(0) / 2 + 1
}

/// Answers `WAIT` at once, because the connection's writes have reached a quorum before their replies. The
/// gateway cannot tell when more replicas have them, so it never reports more.
fn wait(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, Value> {
    let wanted = error::integer(&args[1])?;
    confirm(wanted, quorum(state.server()) - 1, &args[2])
}

/// Answers `WAITAOF` like [`wait`]. One replica of the quorum counts as the local one.
fn wait_for_fsync(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, Value> {
    let wanted_local = error::integer(&args[1])?;
    if !(0..=1).contains(&wanted_local) {
        return Err(Value::error("ERR value is out of range, value must between 0 and 1"));
    }
    let Some(wanted_replicas @ 0..) = parse_integer(&args[2]) else {
        return Err(Value::error("ERR value is out of range, must be positive"));
    };
    let server = state.server();
    let fsynced = if server.info.fsyncs { quorum(server) } else { 0 };
    let local = confirm(wanted_local, fsynced.min(1), &args[3])?;
    let replicas = confirm(wanted_replicas, fsynced.saturating_sub(1), &args[3])?;
    Ok(Value::Array(vec![local, replicas]))
}

/// Returns the reply that reports `copies`. Without a timeout, Redis never reports fewer than are `wanted`,
/// so a client need not check the number.
fn confirm(wanted: i64, copies: usize, timeout_ms: &[u8]) -> Result<Value, Value> {
    match parse_integer(timeout_ms) {
        None => Err(Value::error("ERR timeout is not an integer or out of range")),
        Some(..0) => Err(Value::error("ERR timeout is negative")),
        Some(0) if usize::try_from(wanted).is_ok_and(|wanted| wanted > copies) => Err(Value::error(format!(
            "ERR only {copies} of {wanted} copies can be confirmed, so the command would wait forever: ask \
             for fewer, or pass a timeout"
        ))),
        Some(_) => Ok(Value::count(copies)),
    }
}

/// Answers `FUNCTION FLUSH`, with which test suites clean up. There are no functions to delete.
fn flush_functions(_: &mut ConnectionState, args: &[Bytes]) -> Value {
    if is_flush_mode(&args[2..]) {
        Value::OK
    } else {
        Value::error("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
    }
}
