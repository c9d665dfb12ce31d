//! `CONFIG`. Flotilla is configured by flags and cluster settings, so no parameter changes what it does.
//!
//! The fixed parameters describe Flotilla in Redis's terms, and can be set only to the values that they have.
//! An application that asks for eviction or keyspace events thus learns that it will not get them. The
//! thresholds for Redis's memory encodings promise nothing that a client could observe, so a node stores them
//! until it restarts, and ignores them.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_server::auth::audit;
use flotilla_types::keys::DATABASES;
use flotilla_types::limits::VALUE_BYTES_MAX;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::{Server, answer, audited, is, quote};
use crate::commands::table::{Command, Flags, Handler};
use crate::overlay::Lookups;
use crate::overlay::glob::Glob;
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::parser::parse_integer;
use crate::resp::value::Value;
use crate::server::connection_state::ConnectionState;

/// The maximum total length of the patterns of one `CONFIG GET`, with one byte between them.
const PATTERNS_BYTES_MAX: usize = 4096;

/// The encoding thresholds, with Redis's defaults.
const THRESHOLDS: [(&str, i64); 16] = [
    ("hash-max-listpack-entries", 512),
    ("hash-max-listpack-value", 64),
    ("hash-max-ziplist-entries", 512),
    ("hash-max-ziplist-value", 64),
    ("list-compress-depth", 0),
    ("list-max-listpack-size", -2),
    ("list-max-ziplist-size", -2),
    ("set-max-intset-entries", 512),
    ("set-max-listpack-entries", 128),
    ("set-max-listpack-value", 64),
    ("stream-node-max-bytes", 4096),
    ("stream-node-max-entries", 100),
    ("zset-max-listpack-entries", 128),
    ("zset-max-listpack-value", 64),
    ("zset-max-ziplist-entries", 128),
    ("zset-max-ziplist-value", 64),
];

pub(crate) const COMMANDS: &[Command] =
    &[Command::new("config", -2, Handler::Subcommands(SUBCOMMANDS)).flags(Flags::NOSCRIPT)];

const FOR_ADMINS: Flags = Flags::NOSCRIPT.union(Flags::ADMIN);

const SUBCOMMANDS: &[Command] = &[
    Command::new("config|get", -3, Handler::Stateful(get)).flags(Flags::NOSCRIPT),
    Command::new("config|resetstat", 2, Handler::Stateful(reset_statistics)).flags(FOR_ADMINS),
    Command::new("config|set", -4, Handler::Async(set)).flags(FOR_ADMINS),
];

/// The current values of the [`THRESHOLDS`].
pub(super) struct Settings(Mutex<BTreeMap<&'static str, i64>>);

impl Default for Settings {
    fn default() -> Self {
        Self(Mutex::new(THRESHOLDS.into()))
    }
}

fn fixed_parameters(server: &Server) -> [(&'static str, String); 8] {
    [
        // The Raft log takes the place of the append-only file.
        ("appendfsync", if server.info.fsyncs { "always" } else { "no" }.to_owned()),
        ("appendonly", "yes".to_owned()),
        ("databases", DATABASES.to_string()),
        ("maxmemory", "0".to_owned()),
        ("maxmemory-policy", "noeviction".to_owned()),
        ("notify-keyspace-events", String::new()),
        ("proto-max-bulk-len", VALUE_BYTES_MAX.to_string()),
        ("save", String::new()),
    ]
}

fn get(state: &mut ConnectionState, args: &[Bytes]) -> Value {
    let server = state.server();
    let patterns = &args[2..];
    if patterns.iter().map(|pattern| pattern.len() + 1).sum::<usize>() > PATTERNS_BYTES_MAX {
        return Value::error(format!(
            "ERR the patterns exceed {PATTERNS_BYTES_MAX} bytes: ask for * instead"
        ));
    }
    let globs: Vec<Glob> = patterns.iter().map(|pattern| Glob::new(&pattern.to_ascii_lowercase())).collect();
    let thresholds =
        server.settings.0.lock().clone().into_iter().map(|(name, value)| (name, value.to_string()));
    let parameters = fixed_parameters(server).into_iter().chain(thresholds);
    let matching = parameters.filter(|(name, _)| globs.iter().any(|glob| glob.matches(name.as_bytes())));
    Value::Map(matching.map(|(name, value)| (Value::bulk(name), Value::bulk(value))).collect())
}

fn set<'a>(
    state: &'a mut ConnectionState,
    args: &'a [Bytes],
) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    let server = state.server().clone();
    audited(state, "CONFIG SET", Box::pin(async move { Ok(answer(set_all(&server, &args[2..]))) }))
}

/// Sets all of the parameters in `pairs`, or none.
fn set_all(server: &Server, pairs: &[Bytes]) -> Result<Value, Value> {
    let (pairs, []) = pairs.as_chunks::<2>() else { return Err(error::syntax()) };
    let fixed = fixed_parameters(server);
    let mut changes = BTreeMap::new();
    for [name, value] in pairs {
        let failed = |reason: &str| {
            let name = quote(name);
            Value::error(format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}"))
        };
        if let Some((_, current)) = fixed.iter().find(|(known, _)| is(name, known)) {
            if !is(value, current) {
                return Err(failed("can't set immutable config"));
            }
        } else if let Some((known, _)) = THRESHOLDS.iter().find(|(known, _)| is(name, known)) {
            let value = parse_integer(value);
            let value = value.ok_or_else(|| failed("argument couldn't be parsed into an integer"))?;
            if changes.insert(*known, value).is_some() {
                return Err(failed("duplicate parameter"));
            }
        } else {
            let name = quote(name);
            let message = format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'");
            return Err(Value::error(message));
        }
    }
    let described: Vec<String> = changes.iter().map(|(name, value)| format!("set {name}={value}")).collect();
    audit::detail(format_args!("{}", described.join("; ")));
    server.settings.0.lock().extend(changes);
    Ok(Value::OK)
}

/// Resets the counters of `INFO`. The node's metrics never go back.
fn reset_statistics(state: &mut ConnectionState, _: &[Bytes]) -> Value {
    state.server().clients.reset_accepted_count();
    state.server().metrics.reset_statistics();
    *state.executor().lookups().lock() = Lookups::default();
    Value::OK
}
