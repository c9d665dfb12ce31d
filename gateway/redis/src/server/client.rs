//! `CLIENT`, and the list of a node's connections.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flotilla_server::auth::audit;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::handshake::protocol_number;
use super::{DEFAULT_USER, answer, audited, is, number, quote};
use crate::command::{Command, Flags, Handler};
use crate::connection_state::ConnectionState;
use crate::error::{self, OutcomeUnknown};
use crate::parser::parse_integer;
use crate::pubsub::Subscriber;
use crate::value::{Protocol, Value};

/// The maximum length of a connection's name, and of its library's name and version.
const ATTRIBUTE_BYTES_MAX: usize = 256;

pub(crate) const COMMANDS: &[Command] =
    &[Command::new("client", -2, Handler::Subcommands(SUBCOMMANDS)).flags(Flags::NOSCRIPT)];

const SUBCOMMANDS: &[Command] = &[
    Command::new("client|getname", 2, Handler::Stateful(get_name)).flags(Flags::NOSCRIPT),
    Command::new("client|id", 2, Handler::Stateful(|state, _| number(state.record().id)))
        .flags(Flags::NOSCRIPT),
    Command::new("client|info", 2, Handler::Stateful(info)).flags(Flags::NOSCRIPT),
    Command::new("client|kill", -3, Handler::Async(kill)).flags(Flags::NOSCRIPT.union(Flags::ADMIN)),
    // A transaction holds all of its replies at once, and this one can have megabytes.
    Command::new("client|list", -2, Handler::Stateful(|state, args| answer(list(state, args))))
        .flags(Flags::NOSCRIPT.union(Flags::NO_MULTI)),
    Command::new("client|setinfo", 4, Handler::Stateful(|state, args| answer(set_info(state, args))))
        .flags(Flags::NOSCRIPT),
    Command::new("client|setname", 3, Handler::Stateful(|state, args| answer(set_name(state, args))))
        .flags(Flags::NOSCRIPT),
    Command::new("client|unblock", -3, Handler::Stateful(|state, args| answer(unblock(state, args))))
        .flags(Flags::NOSCRIPT.union(Flags::ADMIN)),
];

/// The open connections of a node. The listener bounds their number.
#[derive(Default)]
pub(crate) struct Clients {
    last_id: AtomicU64,
    /// The last id at the time of the last `CONFIG RESETSTAT`.
    reset_id: AtomicU64,
    open: Mutex<BTreeMap<u64, Arc<ClientRecord>>>,
}

/// What other connections can see of a connection.
pub(crate) struct ClientRecord {
    /// Unique on this node until it restarts.
    pub id: u64,
    pub local: Option<SocketAddr>,
    pub details: Mutex<Details>,
    pub killed: CancellationToken,
    pub subscriber: OnceLock<Arc<Subscriber>>,
    remote: Option<SocketAddr>,
    opened: Instant,
}

/// The part of a [`ClientRecord`] that its connection can change. An empty string means "not set".
#[derive(Default)]
pub(crate) struct Details {
    pub name: String,
    pub user: String,
    pub protocol: Protocol,
    pub database: u8,
    library_name: String,
    library_version: String,
}

impl Clients {
    /// Lists a new connection.
    pub fn add(&self, remote: Option<SocketAddr>, local: Option<SocketAddr>) -> Arc<ClientRecord> {
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let details = Mutex::default();
        let killed = CancellationToken::new();
        let opened = Instant::now();
        let record = Arc::new(ClientRecord {
            id,
            local,
            details,
            killed,
            subscriber: OnceLock::new(),
            remote,
            opened,
        });
        self.open.lock().insert(id, record.clone());
        record
    }

    /// Removes a connection that has closed.
    pub fn remove(&self, id: u64) {
        self.open.lock().remove(&id);
    }

    /// Returns the number of open connections.
    pub(super) fn open_count(&self) -> usize {
        self.open.lock().len()
    }

    /// Returns the number of connections with a subscription.
    pub(super) fn subscribed_count(&self) -> usize {
        self.all().iter().filter(|record| record.is_subscribed()).count()
    }

    /// Returns the number of connections since the start or the last [`Self::reset_accepted_count`].
    pub(super) fn accepted_count(&self) -> u64 {
        self.last_id.load(Ordering::Relaxed).saturating_sub(self.reset_id.load(Ordering::Relaxed))
    }

    pub(super) fn reset_accepted_count(&self) {
        self.reset_id.store(self.last_id.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Returns the connections that have not been killed, oldest first.
    fn all(&self) -> Vec<Arc<ClientRecord>> {
        self.open.lock().values().filter(|record| !record.killed.is_cancelled()).cloned().collect()
    }
}

impl ClientRecord {
    /// Returns the numbers of channels, patterns and shard channels.
    fn subscriptions(&self) -> [usize; 3] {
        self.subscriber.get().map_or([0; 3], |subscriber| subscriber.counts())
    }

    pub fn is_subscribed(&self) -> bool {
        self.subscriptions() != [0; 3]
    }

    fn user(&self) -> String {
        let details = self.details.lock();
        if details.user.is_empty() { DEFAULT_USER.to_owned() } else { details.user.clone() }
    }

    /// Returns the connection's line of `CLIENT LIST`, without the line feed.
    fn describe(&self) -> String {
        let id = self.id;
        let age = self.opened.elapsed().as_secs();
        let user = self.user();
        let remote = address_text(self.remote);
        let local = address_text(self.local);
        let [sub, psub, ssub] = self.subscriptions();
        let Details { name, protocol, database, library_name, library_version, .. } = &*self.details.lock();
        format!(
            "id={id} addr={remote} laddr={local} name={name} age={age} db={database} sub={sub} psub={psub} \
             ssub={ssub} user={user} resp={} lib-name={library_name} lib-ver={library_version}",
            protocol_number(*protocol)
        )
    }
}

fn address_text(address: Option<SocketAddr>) -> String {
    address.map(|address| address.to_string()).unwrap_or_default()
}

/// Parses the name of a connection.
pub(super) fn parse_name(name: &[u8]) -> Result<String, Value> {
    parse_attribute("Client names", name)
}

/// Parses a value that must fit into a line of `CLIENT LIST`. An error calls it `subject`.
fn parse_attribute(subject: &str, value: &[u8]) -> Result<String, Value> {
    if !value.iter().all(u8::is_ascii_graphic) {
        Err(Value::error(format!("ERR {subject} cannot contain spaces, newlines or special characters.")))
    } else if value.len() > ATTRIBUTE_BYTES_MAX {
        Err(Value::error(format!("ERR {subject} cannot be longer than {ATTRIBUTE_BYTES_MAX} bytes.")))
    } else {
        Ok(String::from_utf8_lossy(value).into_owned())
    }
}

fn set_name(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, Value> {
    state.record().details.lock().name = parse_name(&args[2])?;
    Ok(Value::OK)
}

fn get_name(state: &mut ConnectionState, _: &[Bytes]) -> Value {
    let name = state.record().details.lock().name.clone();
    if name.is_empty() { Value::Null } else { Value::bulk(name) }
}

fn set_info(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, Value> {
    let attribute = quote(&args[2]);
    let mut details = state.record().details.lock();
    let field = match attribute.to_ascii_lowercase().as_str() {
        "lib-name" => &mut details.library_name,
        "lib-ver" => &mut details.library_version,
        _ => return Err(Value::error(format!("ERR Unrecognized option '{attribute}'"))),
    };
    *field = parse_attribute(&attribute, &args[3])?;
    Ok(Value::OK)
}

fn info(state: &mut ConnectionState, _: &[Bytes]) -> Value {
    let queued = state.transaction.queued().map_or("-1".to_owned(), |queued| queued.to_string());
    let watched = state.transaction.watched();
    Value::text(format!("{} multi={queued} watch={watched}\n", state.record().describe()))
}

/// Keeps the `records` whose type of client is `name`.
fn retain_type(records: &mut Vec<Arc<ClientRecord>>, name: &[u8]) -> Result<(), Value> {
    if ["normal", "master", "primary", "replica", "slave", "pubsub"].iter().any(|known| is(name, known)) {
        records.retain(|record| is(name, if record.is_subscribed() { "pubsub" } else { "normal" }));
        Ok(())
    } else {
        Err(Value::error(format!("ERR Unknown client type '{}'", quote(name))))
    }
}

/// Lists the connections. A user who is not an admin sees only its own.
fn list(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, Value> {
    let mut records = state.server().clients.all();
    match &args[2..] {
        [] => {}
        [option, name] if is(option, "type") => retain_type(&mut records, name)?,
        [option, ids @ ..] if is(option, "id") && !ids.is_empty() => {
            let ids: Option<std::collections::BTreeSet<i64>> =
                ids.iter().map(|id| parse_integer(id)).collect();
            let ids = ids.ok_or_else(|| Value::error("ERR Invalid client ID"))?;
            records.retain(|record| i64::try_from(record.id).is_ok_and(|id| ids.contains(&id)));
        }
        _ => return Err(error::syntax()),
    }
    if !state.caller().is_admin() {
        records.retain(|record| record.details.lock().user == state.caller().name());
    }
    let flags = |record: &ClientRecord| match record {
        _ if state.server().blocking.is_blocked(record.id) => " flags=b\n",
        _ if record.is_subscribed() => " flags=P\n",
        _ => " flags=N\n",
    };
    Ok(Value::text(records.iter().map(|record| record.describe() + flags(record)).collect::<String>()))
}

fn unblock(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, Value> {
    let reply = match &args[3..] {
        [] => Value::NullArray,
        [reason] if is(reason, "timeout") => Value::NullArray,
        [reason] if is(reason, "error") => Value::error("UNBLOCKED client unblocked via CLIENT UNBLOCK"),
        [_] => return Err(Value::error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        _ => return Err(error::syntax()),
    };
    let id = u64::try_from(error::integer(&args[2])?);
    Ok(Value::Integer(id.is_ok_and(|id| state.server().blocking.unblock(id, reply)).into()))
}

fn kill<'a>(
    state: &'a mut ConnectionState,
    args: &'a [Bytes],
) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    Box::pin(async move {
        let killed = kill_matching(state, args);
        let reply = async move {
            audit::detail(format_args!("closed {} connections", killed.as_ref().unwrap_or(&0)));
            Ok(match killed {
                Err(error) => error,
                Ok(count) if args.len() > 3 => Value::count(count),
                Ok(0) => Value::error("ERR No such client"),
                Ok(_) => Value::OK,
            })
        };
        audited(state, "CLIENT KILL", reply).await
    })
}

/// Closes the connections that match all filters in `args`, and returns their number.
fn kill_matching(state: &mut ConnectionState, args: &[Bytes]) -> Result<usize, Value> {
    let mut records = state.server().clients.all();
    // The older form has only an address, and does not spare the caller.
    let only_address = [Bytes::from_static(b"addr"), args[2].clone()];
    let (filters, mut skips_self) =
        if args.len() == 3 { (&only_address[..], false) } else { (&args[2..], true) };
    for filter in filters.chunks(2) {
        let [name, value] = filter else { return Err(error::syntax()) };
        match quote(name).to_ascii_lowercase().as_str() {
            "id" => {
                let id = parse_integer(value).and_then(|id| u64::try_from(id).ok()).filter(|id| *id > 0);
                let id = id.ok_or_else(|| Value::error("ERR client-id should be greater than 0"))?;
                records.retain(|record| record.id == id);
            }
            "addr" => records.retain(|record| address_text(record.remote).as_bytes() == value),
            "laddr" => records.retain(|record| address_text(record.local).as_bytes() == value),
            "user" => records.retain(|record| record.user().as_bytes() == value),
            "type" => retain_type(&mut records, value)?,
            "skipme" if is(value, "yes") || is(value, "no") => skips_self = is(value, "yes"),
            _ => return Err(error::syntax()),
        }
    }
    let own_id = state.record().id;
    records.retain(|record| !skips_self || record.id != own_id);
    for record in &records {
        if record.id == own_id { state.close() } else { record.killed.cancel() }
    }
    Ok(records.len())
}
