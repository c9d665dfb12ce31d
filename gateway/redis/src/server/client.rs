//! `CLIENT`, and the list of a node's connections. `LIST`, `KILL` and `UNBLOCK` reach all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flotilla_env::Random;
use flotilla_proto::identity::with_identity;
use flotilla_proto::redis_v1::{ClientAction, ClientsRequest, ClientsResponse};
use flotilla_server::auth::audit;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

use super::handshake::protocol_number;
use super::{DEFAULT_USER, Server, answer, audited, is, number, quote};
use crate::commands::table::{Command, Flags, Handler};
use crate::execution::peers::{CALL_TIMEOUT, Peer};
use crate::execution::pubsub::Subscriber;
use crate::overlay::limits::Limits;
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::parser::parse_integer;
use crate::resp::value::{Protocol, Value};
use crate::server::connection_state::ConnectionState;

/// The maximum length of a connection's name, and of its library's name and version.
const ATTRIBUTE_BYTES_MAX: usize = 256;
const UNBLOCKED: &str = "UNBLOCKED client unblocked via CLIENT UNBLOCK";

pub(crate) const COMMANDS: &[Command] =
    &[Command::new("client", -2, Handler::Subcommands(SUBCOMMANDS)).flags(Flags::NOSCRIPT)];

const SUBCOMMANDS: &[Command] = &[
    Command::new("client|getname", 2, Handler::Stateful(get_name)).flags(Flags::NOSCRIPT),
    Command::new("client|id", 2, Handler::Stateful(|state, _| number(state.record().id)))
        .flags(Flags::NOSCRIPT),
    Command::new("client|info", 2, Handler::Stateful(info)).flags(Flags::NOSCRIPT),
    Command::new("client|kill", -3, Handler::Async(|state, args| Box::pin(kill(state, args))))
        .flags(Flags::NOSCRIPT.union(Flags::ADMIN)),
    // A transaction holds all of its replies at once, and this one can have megabytes.
    Command::new(
        "client|list",
        -2,
        Handler::Async(|state, args| Box::pin(list(state, args).map(answer).map(Ok))),
    )
    .flags(Flags::NOSCRIPT.union(Flags::NO_MULTI)),
    Command::new("client|setinfo", 4, Handler::Stateful(|state, args| answer(set_info(state, args))))
        .flags(Flags::NOSCRIPT),
    Command::new("client|setname", 3, Handler::Stateful(|state, args| answer(set_name(state, args))))
        .flags(Flags::NOSCRIPT),
    Command::new("client|unblock", -3, Handler::Async(|state, args| Box::pin(unblock(state, args))))
        .flags(Flags::NOSCRIPT.union(Flags::ADMIN)),
];

/// The open connections of a node. The listener bounds their number.
#[derive(Default)]
pub(crate) struct Clients {
    /// Random, so that nodes and their restarts use different ids. It has 52 bits, to fit into a double.
    first_id: OnceLock<u64>,
    accepted: AtomicU64,
    /// The value of `accepted` at the time of the last `CONFIG RESETSTAT`.
    accepted_at_reset: AtomicU64,
    open: Mutex<BTreeMap<u64, Arc<ClientRecord>>>,
}

/// What other connections can see of a connection.
pub(crate) struct ClientRecord {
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
    /// Whether it has sent `READONLY`, as a cluster client does to a replica.
    pub is_read_only: bool,
    pub library_name: String,
    library_version: String,
}

impl Clients {
    /// Lists a new connection.
    pub fn add(
        &self,
        random: &dyn Random,
        remote: Option<SocketAddr>,
        local: Option<SocketAddr>,
    ) -> Arc<ClientRecord> {
        let first_id = *self.first_id.get_or_init(|| (random.next_u64() >> 12) + 1);
        let id = first_id + self.accepted.fetch_add(1, Ordering::Relaxed);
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
        self.accepted.load(Ordering::Relaxed).saturating_sub(self.accepted_at_reset.load(Ordering::Relaxed))
    }

    pub(super) fn reset_accepted_count(&self) {
        self.accepted_at_reset.store(self.accepted.load(Ordering::Relaxed), Ordering::Relaxed);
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

/// Applies `request` to the connections of this node.
pub(crate) fn serve(server: &Server, request: &ClientsRequest) -> ClientsResponse {
    let ids: BTreeSet<u64> = request.ids.iter().copied().collect();
    let users: BTreeSet<&[u8]> = request.users.iter().map(|user| &user[..]).collect();
    let blocking = server.executor.blocking();
    let mut response = ClientsResponse::default();
    for record in server.clients.all() {
        let (client_type, flags) = if record.is_subscribed() { ("pubsub", "P") } else { ("normal", "N") };
        let is_selected = (ids.is_empty() || ids.contains(&record.id))
            && (users.is_empty() || users.contains(record.details.lock().user.as_bytes()))
            && request.address.as_ref().is_none_or(|it| is(it, &address_text(record.remote)))
            && request.local_address.as_ref().is_none_or(|it| is(it, &address_text(record.local)))
            && request.client_type.as_ref().is_none_or(|it| is(it, client_type));
        let has_applied = match request.action() {
            _ if !is_selected => false,
            ClientAction::List => true,
            ClientAction::Kill => {
                record.killed.cancel();
                true
            }
            ClientAction::Unblock => blocking.unblock(record.id, Value::NullArray),
            ClientAction::UnblockWithError => blocking.unblock(record.id, Value::error(UNBLOCKED)),
        };
        if has_applied {
            let flags = if flags == "N" && record.details.lock().is_read_only { "r" } else { flags };
            let flags = if blocking.is_blocked(record.id) { "b" } else { flags };
            response.ids.push(record.id);
            response.lines.extend([record.describe().as_str(), " flags=", flags, "\n"]);
        }
    }
    response
}

async fn send(mut peer: Peer, request: ClientsRequest) -> Result<Response<ClientsResponse>, Status> {
    peer.clients(with_identity(request, None)).await
}

/// Connections, by node.
type Found = BTreeMap<u64, ClientsResponse>;

/// Returns the connections in the cluster that match `filter`.
async fn find(state: &mut ConnectionState, filter: &ClientsRequest) -> Result<Found, Value> {
    let server = state.server();
    let quota = state.call().quota;
    let mut found = Found::new();
    let mut memory = Vec::new();
    let mut bytes = 0;
    let mut merge = |node: u64, response: ClientsResponse| {
        bytes += response.lines.len();
        let bytes_max = Limits::ORDINARY.reply_bytes;
        if bytes > bytes_max {
            return Err(Value::error(format!(
                "ERR the list of clients exceeds {bytes_max} bytes: select fewer, by TYPE or ID"
            )));
        }
        memory.extend(quota.acquire_memory(response.lines.len()));
        let is_complete = !filter.ids.is_empty() && response.ids == filter.ids;
        found.insert(node, response);
        Ok(if is_complete { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    };
    if merge(server.info.node.get(), serve(server, filter))?.is_continue() {
        server.executor.outbox().peers().ask_all(|peer| send(peer, filter.clone()), merge).await?;
    }
    Ok(found)
}

/// Applies `action` to the connections that were `found`, and returns how many it has affected.
async fn apply(server: &Server, action: ClientAction, found: Found) -> Result<usize, OutcomeUnknown> {
    let peers = server.executor.outbox().peers();
    let mut count = 0;
    for (node, ClientsResponse { ids, .. }) in found {
        // A request without ids would select all connections.
        if ids.is_empty() {
            continue;
        }
        let request = ClientsRequest { action: action.into(), ids, ..ClientsRequest::default() };
        let response = if node == server.info.node.get() {
            serve(server, &request)
        } else {
            let result = peers.call(node, CALL_TIMEOUT, |peer| send(peer, request)).await;
            result.map_err(|error| {
                tracing::warn!(peer = node, %error, "a node did not confirm CLIENT KILL or UNBLOCK");
                OutcomeUnknown
            })?
        };
        count += response.ids.len();
    }
    Ok(count)
}

fn parse_type(name: &Bytes) -> Result<Bytes, Value> {
    if ["normal", "master", "primary", "replica", "slave", "pubsub"].iter().any(|known| is(name, known)) {
        Ok(name.clone())
    } else {
        Err(Value::error(format!("ERR Unknown client type '{}'", quote(name))))
    }
}

/// Parses an id. A negative one becomes 0, which no connection has.
fn parse_id(id: &Bytes) -> Option<u64> {
    parse_integer(id).map(|id| u64::try_from(id).unwrap_or(0))
}

/// Lists the connections. A user who is not an admin sees only its own.
async fn list(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, Value> {
    let mut filter = ClientsRequest::default();
    match &args[2..] {
        [] => {}
        [option, name] if is(option, "type") => filter.client_type = Some(parse_type(name)?),
        [option, ids @ ..] if is(option, "id") && !ids.is_empty() => {
            let ids: Option<Vec<u64>> = ids.iter().map(parse_id).collect();
            filter.ids = ids.ok_or_else(|| Value::error("ERR Invalid client ID"))?;
        }
        _ => return Err(error::syntax()),
    }
    if !state.caller().is_admin() {
        filter.users = vec![state.caller().name().to_owned().into()];
    }
    let found = find(state, &filter).await?;
    Ok(Value::text(without_duplicates(found.values().flat_map(|it| it.lines.split_inclusive('\n')))))
}

/// Joins `lines`, except those of idle connections to replicas that have the name of another connection.
///
/// A cluster client gives its name to its connection to each node. A node of Redis Cluster lists only one of
/// them, and BullMQ counts its workers by that.
fn without_duplicates<'a>(lines: impl Iterator<Item = &'a str> + Clone) -> String {
    let is_to_replica = |line: &str| line.ends_with(" flags=r\n");
    let name =
        |line: &'a str| line.split(' ').find_map(|it| it.strip_prefix("name=")).filter(|it| !it.is_empty());
    let names: BTreeSet<&str> = lines.clone().filter(|line| !is_to_replica(line)).filter_map(name).collect();
    lines.filter(|line| !is_to_replica(line) || name(line).is_none_or(|name| !names.contains(name))).collect()
}

async fn unblock(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, OutcomeUnknown> {
    let action = match &args[3..] {
        [] => ClientAction::Unblock,
        [reason] if is(reason, "timeout") => ClientAction::Unblock,
        [reason] if is(reason, "error") => ClientAction::UnblockWithError,
        [_] => return Ok(Value::error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
        _ => return Ok(error::syntax()),
    };
    let Some(id) = parse_id(&args[2]) else { return Ok(error::not_an_integer()) };
    match find(state, &ClientsRequest { ids: vec![id], ..ClientsRequest::default() }).await {
        Ok(found) => apply(state.server(), action, found).await.map(Value::count),
        Err(reply) => Ok(reply),
    }
}

async fn kill(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, OutcomeUnknown> {
    let found = find_to_kill(state, args).await;
    let server = state.server().clone();
    let reply = async move {
        let count = match found {
            Ok((others, own)) => apply(&server, ClientAction::Kill, others).await? + own,
            Err(reply) => return Ok(reply),
        };
        audit::detail(format_args!("closed {count} connections"));
        Ok(match count {
            _ if args.len() > 3 => Value::count(count),
            0 => Value::error("ERR No such client"),
            _ => Value::OK,
        })
    };
    audited(state, "CLIENT KILL", Box::pin(reply)).await
}

/// Returns the other connections that match all filters in `args`. Also returns 1 if this one matches, which
/// then closes after its reply.
async fn find_to_kill(state: &mut ConnectionState, args: &[Bytes]) -> Result<(Found, usize), Value> {
    let mut filter = ClientsRequest::default();
    // The older form has only an address, and does not spare the caller.
    let only_address = [Bytes::from_static(b"addr"), args[2].clone()];
    let (options, mut skips_self) =
        if args.len() == 3 { (&only_address[..], false) } else { (&args[2..], true) };
    for option in options.chunks(2) {
        let [name, value] = option else { return Err(error::syntax()) };
        match quote(name).to_ascii_lowercase().as_str() {
            "id" => {
                let id = parse_id(value).filter(|id| *id > 0);
                filter.ids = vec![id.ok_or_else(|| Value::error("ERR client-id should be greater than 0"))?];
            }
            "addr" => filter.address = Some(value.clone()),
            "laddr" => filter.local_address = Some(value.clone()),
            "user" if value.is_empty() => return Err(Value::error("ERR No such user ''")),
            "user" if value == DEFAULT_USER => filter.users = vec![value.clone(), Bytes::new()],
            "user" => filter.users = vec![value.clone()],
            "type" => filter.client_type = Some(parse_type(value)?),
            "skipme" if is(value, "yes") || is(value, "no") => skips_self = is(value, "yes"),
            _ => return Err(error::syntax()),
        }
    }
    let mut found = find(state, &filter).await?;
    let local = &mut found.entry(state.server().info.node.get()).or_default().ids;
    let kills_self = !skips_self && local.contains(&state.record().id);
    local.retain(|id| *id != state.record().id);
    if kills_self {
        state.close();
    }
    Ok((found, kills_self.into()))
}
