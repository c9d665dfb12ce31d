//! `SENTINEL`: every node is a sentinel, and names a node as the primary of any service.
//!
//! The primary depends on the name of the service, by the rendezvous hashing of [`Layout`]. Unlike that of a
//! cluster client, it does not depend on who leads the groups. So it stays the same during elections, and an
//! isolated node names the same one as the others. It is only advice, because every node serves every key.
//!
//! It lists no replicas. Clients check the `ROLE` of those, and every node that serves is a primary.
//!
//! Clients wait as little as 100 ms for a sentinel, which is too short to find a node silent. The answers
//! therefore come from the latest probe of [`monitor`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_gateway::{Error, TIMEOUT_DEFAULT};
use flotilla_proto::redis_v1::{DeliverRequest, Publication};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::cluster::{Layout, LedGroups, Node};
use super::{Server, map};
use crate::commands::publish::SWITCH_CHANNEL;
use crate::commands::table::{Command, Flags, Handler};
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::value::Value;
use crate::server::connection_state::ConnectionState;

/// The service of Redis's examples, and the default of most deployments.
const DEFAULT_SERVICE: &str = "mymaster";
/// The number of services whose new primaries a node announces, and the length of their names.
const SERVICES_MAX: usize = 256;
const SERVICE_BYTES_MAX: usize = 256;
/// The time between two probes, for each [`NODES_PER_INTERVAL`] nodes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const NODES_PER_INTERVAL: usize = 32;
/// The delay of the second probe that a node must miss to count as down.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(200);

pub(crate) const COMMANDS: &[Command] =
    &[Command::new("sentinel", -2, Handler::Subcommands(SUBCOMMANDS)).flags(Flags::NOSCRIPT)];

// A transaction holds all of its replies at once, and these grow with the cluster.
const FLAGS: Flags = Flags::NOSCRIPT.union(Flags::NO_MULTI);
const SUBCOMMANDS: &[Command] = &[
    Command::new("sentinel|get-master-addr-by-name", 3, Handler::Async(|it, args| ask(it, args, address)))
        .flags(FLAGS),
    Command::new("sentinel|master", 3, Handler::Async(|it, args| ask(it, args, master))).flags(FLAGS),
    Command::new("sentinel|masters", 2, Handler::Async(|state, _| Box::pin(masters(state)))).flags(FLAGS),
    Command::new("sentinel|replicas", 3, Handler::Async(|it, args| ask(it, args, replicas))).flags(FLAGS),
    Command::new("sentinel|sentinels", 3, Handler::Async(|it, args| ask(it, args, sentinels))).flags(FLAGS),
    Command::new("sentinel|slaves", 3, Handler::Async(|it, args| ask(it, args, replicas))).flags(FLAGS),
];

/// What a node knows as a sentinel.
#[derive(Default)]
pub(super) struct Sentinel {
    /// The result of the latest probe, unless that has failed.
    probed: Mutex<Option<Arc<LedGroups>>>,
    /// The services that clients have asked for, each with its latest primary in the form `host port`.
    services: Mutex<BTreeMap<Bytes, String>>,
}

impl Sentinel {
    /// Makes [`Self::take_switches`] report the changes of a service's primary.
    fn remember(&self, layout: &Layout, service: &[u8]) {
        let mut services = self.services.lock();
        if service.len() <= SERVICE_BYTES_MAX && !services.contains_key(service) {
            if services.len() >= SERVICES_MAX {
                services.pop_first();
            }
            services.insert(Bytes::copy_from_slice(service), host_and_port(layout.primary_of(service)));
        }
    }

    /// Returns a message for each service whose primary has changed since the previous call.
    fn take_switches(&self, layout: &Layout) -> Vec<Publication> {
        self.remember(layout, DEFAULT_SERVICE.as_bytes());
        let mut messages = Vec::new();
        for (service, old) in self.services.lock().iter_mut() {
            let new = host_and_port(layout.primary_of(service));
            if *old != new {
                let payload = Some([&service[..], format!(" {old} {new}").as_bytes()].concat().into());
                messages.push(Publication { channel: SWITCH_CHANNEL.into(), payload, ..Default::default() });
                *old = new;
            }
        }
        messages
    }
}

fn host_and_port(node: &Node) -> String {
    format!("{} {}", node.host, node.port)
}

/// Probes the nodes for ever, and announces new primaries to the subscribers of this node, whose address is
/// `local`.
///
/// Calls `close_connections` whenever the node has been isolated for as long as a command waits. A client
/// with a command in flight leaves then, because that fails. Subscribers and blocked clients would stay.
pub(crate) async fn monitor(server: &Server, local: &str, close_connections: impl Fn()) {
    let queue = server.gateway().env().random.next_u64();
    let mut offset = 0;
    let mut isolated_since = None;
    loop {
        let led = probe(server).await.ok();
        server.sentinel.probed.lock().clone_from(&led);
        let view = server.gateway().topology();
        if let Some(led) = led {
            let layout = Layout::new(&view, &led, server.info.node.get(), local, None);
            let messages = server.sentinel.take_switches(&layout);
            let request = DeliverRequest { queue, offset, messages, dropped_age_ms: None };
            offset += request.messages.len() as u64;
            server.executor.outbox().subscriptions().receive(request).await;

            isolated_since = layout.is_isolated.then(|| isolated_since.unwrap_or_else(Instant::now));
            if isolated_since.take_if(|since| since.elapsed() >= TIMEOUT_DEFAULT).is_some() {
                if server.clients.open_count() > 0 {
                    tracing::warn!("closing the Redis connections, because this node reaches no quorum");
                }
                close_connections();
            }
        }
        let intervals = view.registry.nodes.len().div_ceil(NODES_PER_INTERVAL).max(1);
        sleep(PROBE_INTERVAL.mul_f64(intervals as f64)).await;
    }
}

/// Asks the nodes, and again if one has stopped responding. One late response must not move any clients.
async fn probe(server: &Server) -> Result<Arc<LedGroups>, Error> {
    let previous = server.sentinel.probed.lock().clone().unwrap_or_default();
    let led = server.leaders.get(server.gateway()).await?;
    if previous.keys().all(|node| led.contains_key(node)) {
        return Ok(led);
    }
    sleep(CONFIRMATION_DELAY).await;
    server.leaders.get(server.gateway()).await
}

async fn layout(state: &mut ConnectionState) -> Result<Layout, Value> {
    let server = state.server();
    let probed = server.sentinel.probed.lock().clone();
    let led = match probed {
        Some(led) => led,
        None => server.leaders.get(server.gateway()).await.map_err(error::reply)?,
    };
    Ok(Layout::of_connection(state, &led))
}

/// Answers a subcommand that names a service.
fn ask<'a>(
    state: &'a mut ConnectionState,
    args: &'a [Bytes],
    reply: fn(&Layout, &Bytes) -> Value,
) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    Box::pin(async move {
        let layout = layout(state).await;
        let layout = layout.inspect(|layout| state.server().sentinel.remember(layout, &args[2]));
        Ok(super::answer(layout.map(|layout| reply(&layout, &args[2]))))
    })
}

/// Lists the default service, and one with the name of the connection. redis-py looks for its service in this
/// list, and can tell a sentinel another name in no other way.
async fn masters(state: &mut ConnectionState) -> Result<Value, OutcomeUnknown> {
    let mut services = vec![Bytes::from(DEFAULT_SERVICE)];
    let name = state.record().details.lock().name.clone();
    services.extend((!name.is_empty() && name != DEFAULT_SERVICE).then(|| name.into()));
    let list = |layout| Value::Array(services.iter().map(|service| master(&layout, service)).collect());
    Ok(super::answer(layout(state).await.map(list)))
}

fn address(layout: &Layout, service: &Bytes) -> Value {
    let primary = layout.primary_of(service);
    Value::Array(vec![Value::bulk(primary.host.clone()), text(primary.port)])
}

fn master(layout: &Layout, service: &Bytes) -> Value {
    let primary = layout.primary_of(service);
    map([
        ("name", Value::Bulk(service.clone())),
        ("ip", Value::bulk(primary.host.clone())),
        ("port", text(primary.port)),
        ("runid", Value::bulk(primary.id.clone())),
        ("flags", Value::bulk("master")),
        ("num-slaves", text(0)),
        ("num-other-sentinels", text(layout.nodes.len() - 1)),
        ("quorum", text(layout.nodes.len() / 2 + 1)),
    ])
}

fn replicas(_: &Layout, _: &Bytes) -> Value {
    Value::Array(Vec::new())
}

fn sentinels(layout: &Layout, _: &Bytes) -> Value {
    let others = layout.nodes.iter().filter(|node| !node.is_own);
    Value::Array(others.map(describe).collect())
}

fn describe(node: &Node) -> Value {
    map([
        ("name", Value::bulk(format!("{}:{}", node.host, node.port))),
        ("ip", Value::bulk(node.host.clone())),
        ("port", text(node.port)),
        ("runid", Value::bulk(node.id.clone())),
        ("flags", Value::bulk(if node.is_usable { "sentinel" } else { "s_down,sentinel" })),
    ])
}

/// Returns `number` as a string, which is how a sentinel sends it.
fn text(number: impl std::fmt::Display) -> Value {
    Value::bulk(number.to_string())
}
