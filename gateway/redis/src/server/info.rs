//! The commands that report on the node and on the durability of writes: `INFO`, `WAIT` and the like.

use std::env::consts::{ARCH, OS};
use std::fmt::{Display, Write};
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::pausable_process::Process;
use flotilla_gateway::{Call, Error, Reason};
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState};
use flotilla_resources::platform;
use tokio::time::Instant;

use super::keyspace::{EXAMINED_KEYS_MAX, count_databases};
use super::{REDIS_VERSION, Server, answer, cluster, is, is_flush_mode, role};
use crate::commands::table::{Access, Command, Flags, Handler, Keys};
use crate::overlay::{Overlay, Stop};
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::parser::parse_integer;
use crate::resp::value::Value;
use crate::server::connection_state::ConnectionState;
use crate::server::metrics::CommandStatistics;

/// How long `INFO` waits for the key counts, unless it names their section.
const COUNT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long it then leaves them out without trying.
const COUNT_BACKOFF: Duration = Duration::from_secs(5);
/// The number of keys that `INFO` scans for a user with prefixes, unless it names their section.
const SCANNED_KEYS_DEFAULT: usize = 1000;

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("function", -2, Handler::Subcommands(FUNCTION_SUBCOMMANDS)).flags(Flags::NOSCRIPT),
    Command::new("info", -1, Handler::Async(|state, args| Box::pin(info(state, args)))),
    Command::new("memory", -2, Handler::Subcommands(MEMORY_SUBCOMMANDS)),
    Command::new("time", 1, Handler::Data(time)).flags(Flags::FAST),
    Command::new("wait", 3, Handler::Stateful(|state, args| answer(wait(state, args)))),
    Command::new("waitaof", 4, Handler::Stateful(|state, args| answer(wait_for_fsync(state, args)))),
];

const FUNCTION_SUBCOMMANDS: &[Command] =
    &[Command::new("function|flush", -2, Handler::Stateful(flush_functions)).flags(Flags::NOSCRIPT)];

const MEMORY_SUBCOMMANDS: &[Command] = &[Command::new("memory|usage", -3, Handler::Data(memory_usage))
    .flags(Flags::READONLY)
    .keys(Keys::Range { first: 2, last: 2, step: 1, access: Access::Read })];

/// Answers `INFO`. Libraries send it on every new connection, so it must work while a group is down. It
/// leaves the key counts out then, unless the request names their section.
async fn info(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, OutcomeUnknown> {
    let names = |section: &str| args[1..].iter().any(|arg| is(arg, section));
    let wants_all = names("all") || names("everything");
    let wants_default = wants_all || args.len() == 1 || names("default");
    let mut sections: Vec<(&str, String)> =
        local_sections(state).into_iter().map(|(title, fields)| (title, field_lines(&fields))).collect();
    let server = state.server();
    sections.push(("Errorstats", error_lines(server)));
    sections.retain(|(title, _)| wants_default || names(title));
    if wants_all || names("commandstats") {
        sections.push(("Commandstats", command_lines(server)));
    }
    if names("keyspace") {
        match keyspace_lines(server, &state.call(), EXAMINED_KEYS_MAX).await {
            Ok(lines) => sections.push(("Keyspace", lines)),
            Err(failure) => return Ok(error::reply(failure)),
        }
    } else if wants_default && *server.counts_keys_from.lock() <= Instant::now() {
        let call = Call { deadline: Some(Instant::now() + COUNT_TIMEOUT), ..state.call() };
        let lines = keyspace_lines(server, &call, SCANNED_KEYS_DEFAULT).await;
        sections.extend(lines.ok().map(|lines| ("Keyspace", lines)));
    }
    let texts: Vec<String> = sections.iter().map(|(title, lines)| format!("# {title}\r\n{lines}")).collect();
    Ok(Value::text(texts.join("\r\n")))
}

async fn keyspace_lines(server: &Server, call: &Call, scanned_max: usize) -> Result<String, Error> {
    let totals = Box::pin(server.gateway().key_counts(call)).await.inspect_err(|error| {
        if error.reason == Reason::Unavailable {
            *server.counts_keys_from.lock() = Instant::now() + COUNT_BACKOFF;
        }
    })?;
    let mut fields = Vec::new();
    for (database, count) in Box::pin(count_databases(server.gateway(), call, totals, scanned_max)).await? {
        // Tools expect all three numbers. Redis too reports an average of 0 until it has sampled some TTLs.
        let numbers = format!("keys={},expires={},avg_ttl=0", count.keys, count.expiring);
        fields.push((format!("db{database}"), numbers));
    }
    Ok(field_lines(&fields))
}

fn command_lines(server: &Server) -> String {
    let mut fields = Vec::new();
    for (name, CommandStatistics { calls, elapsed, rejected, failed }) in server.metrics.command_statistics()
    {
        let total = elapsed.as_micros();
        let mean = total as f64 / calls.max(1) as f64;
        let numbers = format!(
            "calls={calls},usec={total},usec_per_call={mean:.2},rejected_calls={rejected},\
             failed_calls={failed}"
        );
        fields.push((format!("cmdstat_{name}"), numbers));
    }
    field_lines(&fields)
}

fn error_lines(server: &Server) -> String {
    let field = |(code, count)| (format!("errorstat_{code}"), format!("count={count}"));
    field_lines(&server.metrics.error_counts().into_iter().map(field).collect::<Vec<_>>())
}

/// Returns the fields about the memory of the process, if the operating system reports it.
fn memory_fields() -> Vec<(&'static str, String)> {
    static TOTAL: LazyLock<Option<u64>> =
        LazyLock::new(|| platform::memory_limit().map(|it| it.bytes as u64));
    let Some(resident) = Process::current().resident_bytes() else { return Vec::new() };
    let mut fields = Vec::new();
    for (name, human_name, bytes) in [
        ("used_memory", "used_memory_human", platform::anonymous_bytes()),
        ("used_memory_rss", "used_memory_rss_human", Some(resident)),
        ("used_memory_peak", "used_memory_peak_human", platform::peak_resident_bytes()),
        ("total_system_memory", "total_system_memory_human", *TOTAL),
    ] {
        let Some(bytes) = bytes else { continue };
        let (unit, unit_bytes) = if bytes < 1 << 30 { ('M', 1 << 20) } else { ('G', 1 << 30) };
        fields.push((name, bytes.to_string()));
        fields.push((human_name, format!("{:.2}{unit}", bytes as f64 / f64::from(unit_bytes))));
    }
    fields
}

/// Answers `MEMORY USAGE` with the bytes that one replica stores for the key, before compression.
fn memory_usage(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    for option in args[3..].chunks(2) {
        match option {
            [name, count] if is(name, "samples") && error::integer(count)? >= 0 => {}
            _ => return Err(error::syntax().into()),
        }
    }
    let key = &args[2];
    let bytes = match overlay.type_of(key)? {
        Some(kind) => Some(overlay.collection(key, kind)?.tree().total_bytes()),
        None => overlay.get(key)?.map(|value| value.len()),
    };
    Ok(bytes.map_or(Value::Null, |bytes| Value::count(key.len() + bytes)))
}

/// Returns one `name:value` line for each field.
pub(super) fn field_lines(fields: &[(impl Display, String)]) -> String {
    fields.iter().fold(String::new(), |mut text, (name, value)| {
        let _ = write!(text, "{name}:{value}\r\n");
        text
    })
}

fn local_sections(state: &mut ConnectionState) -> Vec<(&'static str, Vec<(&'static str, String)>)> {
    let mut replication = role::info_fields(state);
    let server = state.server();
    replication.push(("flotilla_write_quorum", quorum(server).to_string()));
    let uptime = server.started.elapsed().as_secs();
    let (scripts, script_bytes) = server.scripts.cached();
    let fixed = |name, value: &str| (name, value.to_owned());
    let node = vec![
        fixed("redis_version", REDIS_VERSION),
        fixed("server_name", "flotilla"),
        fixed("flotilla_version", server.info.version),
        ("flotilla_cluster_id", server.gateway().cluster().to_string()),
        ("flotilla_node", server.info.node.to_string()),
        fixed("redis_mode", state.purpose.mode()),
        ("os", format!("{OS} {ARCH}")),
        ("arch_bits", usize::BITS.to_string()),
        ("tcp_port", state.record().local.map_or(0, |address| address.port()).to_string()),
        ("uptime_in_seconds", uptime.to_string()),
        ("uptime_in_days", (uptime / (24 * 60 * 60)).to_string()),
    ];
    let clients = vec![
        ("connected_clients", server.clients.open_count().to_string()),
        ("blocked_clients", server.executor.blocking().count().to_string()),
        ("pubsub_clients", server.clients.subscribed_count().to_string()),
        ("total_blocking_keys", server.executor.blocking().key_count().to_string()),
    ];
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
    let calls: u64 = server.metrics.command_statistics().map(|(_, command)| command.calls).sum();
    let [channels, patterns, shard_channels] = server.executor.outbox().subscriptions().topic_counts();
    let lookups = *server.executor.lookups().lock();
    let statistics = vec![
        ("total_connections_received", server.clients.accepted_count().to_string()),
        ("total_commands_processed", calls.to_string()),
        ("total_error_replies", server.metrics.error_counts().values().sum::<u64>().to_string()),
        fixed("evicted_keys", "0"),
        ("keyspace_hits", lookups.hits.to_string()),
        ("keyspace_misses", lookups.misses.to_string()),
        ("pubsub_channels", channels.to_string()),
        ("pubsub_patterns", patterns.to_string()),
        ("pubsubshard_channels", shard_channels.to_string()),
    ];
    vec![
        ("Server", node),
        ("Clients", clients),
        ("Memory", [memory_fields(), memory].concat()),
        ("Persistence", persistence),
        ("Stats", statistics),
        ("Replication", replication),
        ("Cluster", vec![("cluster_enabled", u8::from(cluster::is_enabled(state)).to_string())]),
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
