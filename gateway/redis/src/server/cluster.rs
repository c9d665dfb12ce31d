//! `CLUSTER`: the nodes, described as a Redis Cluster with one primary, which has all slots.
//!
//! Every node answers for all keys, and cannot tell a cluster client from a plain one. Cluster clients send
//! `DBSIZE`, `KEYS`, `SCAN` and `WAIT` to every primary and combine the replies, so with several primaries
//! they would count everything several times. The other nodes are listed as replicas, so that a client knows
//! whom to ask when its primary fails.
//!
//! The primary depends on the client's IP address, by rendezvous hashing. That spreads the clients over the
//! nodes, and yet all nodes give one client the same answer. It is only advice, and never causes a redirect.
//!
//! An isolated node names a node that it cannot reach. An error would not make a client leave: ioredis keeps
//! its old slots then.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::TopologyView;
use flotilla_gateway::{Error, Gateway, Size};
use flotilla_types::slot::{SLOTS, slot_of_key};
use futures::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::info::field_lines;
use super::{is, map, number};
use crate::commands::table::{Command, Flags, Handler};
use crate::overlay::{Overlay, Stop};
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::value::Value;
use crate::server::connection_state::ConnectionState;

/// How long a node may take to say which groups it leads. ioredis waits one second for the whole command.
const NODE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the answers are reused. After a failover, all clients ask at once.
const LEADERS_AGE_MAX: Duration = Duration::from_millis(100);
/// The name with which StackExchange.Redis introduces itself.
const STACK_EXCHANGE: &str = "SE.Redis";
const LAST_SLOT: u32 = SLOTS - 1;

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("cluster", -2, Handler::Subcommands(SUBCOMMANDS)),
    // These permit and forbid reads from replicas. Reads are linearizable either way.
    Command::new("readonly", 1, Handler::Stateful(set_read_only)).flags(Flags::FAST),
    Command::new("readwrite", 1, Handler::Stateful(set_read_only)).flags(Flags::FAST),
];

// A transaction holds all of its replies at once, and a layout grows with the cluster.
const SUBCOMMANDS: &[Command] = &[
    Command::new("cluster|info", 2, Handler::Async(|state, _| describe(state, Layout::info))),
    Command::new("cluster|keyslot", 3, Handler::Data(key_slot)),
    Command::new("cluster|myid", 2, Handler::Stateful(own_id)),
    Command::new("cluster|nodes", 2, Handler::Async(|state, _| describe(state, Layout::nodes)))
        .flags(Flags::NO_MULTI),
    Command::new("cluster|shards", 2, Handler::Async(|state, _| describe(state, Layout::shards)))
        .flags(Flags::NO_MULTI),
    Command::new("cluster|slots", 2, Handler::Async(|state, _| describe(state, Layout::slots)))
        .flags(Flags::NO_MULTI),
];

/// The groups that each responding node leads, by node id.
pub(super) type LedGroups = BTreeMap<u64, Vec<u64>>;

/// The latest [`LedGroups`], and when they arrived.
#[derive(Default)]
pub(super) struct LeaderCache(Mutex<Option<(Instant, Arc<LedGroups>)>>);

impl LeaderCache {
    pub async fn get(&self, gateway: &Gateway) -> Result<Arc<LedGroups>, Error> {
        let asked = Instant::now();
        let _in_flight = gateway.begin(asked + NODE_TIMEOUT).await?;
        // The lock is held while the nodes are asked, so that concurrent commands share the answers.
        let mut cached = self.0.lock().await;
        if let Some((_, led)) = cached.as_ref().filter(|(arrived, _)| *arrived + LEADERS_AGE_MAX >= asked) {
            return Ok(led.clone());
        }
        let led = Arc::new(gateway.client(Size::Small, Instant::now() + NODE_TIMEOUT)?.led_groups().await);
        *cached = Some((Instant::now(), led.clone()));
        Ok(led)
    }
}

/// The nodes that serve the Redis protocol, as one client should see them.
pub(super) struct Layout {
    /// The config number.
    epoch: u64,
    /// The primary, and then the replicas. This node is always among them.
    pub nodes: Vec<Node>,
    /// The number of slots that have a group.
    assigned_slots: u32,
    /// The number of slots whose group has no known leader.
    leaderless_slots: u32,
    /// Whether the node has such slots, and reaches neither most nodes nor the controller's leader.
    pub is_isolated: bool,
    /// Whether the node passes the checks of load balancers.
    is_serving: bool,
}

pub(super) struct Node {
    pub id: String,
    pub host: String,
    pub port: u16,
    pub is_own: bool,
    /// Whether it responds, or if this node is isolated, whether it is on the other side.
    pub is_usable: bool,
    /// Whether it leads a group with shards, which shows that it reaches other nodes.
    is_leader: bool,
    is_drained: bool,
}

impl Node {
    /// Returns the node's weight in the rendezvous hashing of `key`.
    fn weight(&self, key: &[u8]) -> [u8; 20] {
        sha1_smol::Sha1::from([self.id.as_bytes(), b" ", key].concat()).digest().bytes()
    }
}

/// Returns whether the connection may see a cluster. StackExchange.Redis asks every server for its nodes,
/// also under Sentinel. Given any, it would bypass a load balancer, and refuse other databases and commands
/// on several slots.
pub(super) fn is_enabled(state: &ConnectionState) -> bool {
    !state.record().details.lock().library_name.starts_with(STACK_EXCHANGE)
}

fn describe(
    state: &mut ConnectionState,
    reply: fn(&Layout) -> Value,
) -> BoxFuture<'_, Result<Value, OutcomeUnknown>> {
    Box::pin(async move {
        if !is_enabled(state) {
            return Ok(Value::error("ERR This instance has cluster support disabled"));
        }
        let server = state.server();
        let led = server.leaders.get(server.gateway()).await;
        Ok(led.map_or_else(error::reply, |led| reply(&Layout::of_connection(state, &led))))
    })
}

impl Layout {
    /// Returns what this node tells the client of a connection.
    pub fn of_connection(state: &ConnectionState, led: &LedGroups) -> Self {
        let server = state.server();
        let local = state.record().local.map(|address| address.to_string()).unwrap_or_default();
        let client = state.call().quota.address().map(|address| address.ip().to_canonical());
        let layout = Self::new(&server.gateway().topology(), led, server.info.node.get(), &local, client);
        Self { is_serving: server.not_serving_reason().is_none(), ..layout }
    }

    /// Returns what the node `own` tells `client`. `local` is its address until the registry has one.
    pub fn new(view: &TopologyView, led: &LedGroups, own: u64, local: &str, client: Option<IpAddr>) -> Self {
        let led_groups: BTreeSet<u64> = led.values().flatten().copied().collect();
        let owners: BTreeSet<u64> = view.config.shards.iter().copied().collect();
        let is_silent = |node: u64| node != own && !led.contains_key(&node);
        let silent_count = view.registry.nodes.iter().filter(|record| is_silent(record.node)).count();
        let is_isolated = 2 * silent_count >= view.registry.nodes.len()
            && !led_groups.contains(&0)
            && !owners.is_subset(&led_groups);

        let advertised = view.registry.nodes.iter().filter(|record| !record.redis_address.is_empty());
        let mut addresses: BTreeMap<u64, &str> =
            advertised.map(|record| (record.node, record.redis_address.as_str())).collect();
        addresses.entry(own).or_insert(local);
        let node = |(node, address): (u64, &str)| {
            let (host, port) = address.rsplit_once(':').unwrap_or_default();
            Node {
                id: node_id(view, node),
                host: host.trim_matches(['[', ']']).to_owned(),
                port: port.parse().unwrap_or(0),
                is_own: node == own,
                is_usable: is_silent(node) == is_isolated,
                is_leader: led.get(&node).is_some_and(|gids| gids.iter().any(|gid| owners.contains(gid))),
                is_drained: view.registry.node(node).is_some_and(|record| record.drained),
            }
        };
        let mut nodes: Vec<Node> = addresses.into_iter().map(node).collect();
        let client = client.map(|address| address.to_string()).unwrap_or_default();
        nodes.sort_by_cached_key(|node| {
            Reverse((node.is_usable, node.is_leader, node.weight(client.as_bytes())))
        });

        let shards = view.registry.shards;
        let mut assigned_slots = 0;
        let mut leaderless_slots = 0;
        for (shard, gid) in (0..shards).zip(&view.config.shards).filter(|(_, gid)| **gid != 0) {
            let slots = ((shard + 1) * SLOTS).div_ceil(shards) - (shard * SLOTS).div_ceil(shards);
            assigned_slots += slots;
            leaderless_slots += if led_groups.contains(gid) { 0 } else { slots };
        }
        Self {
            epoch: view.config.num,
            nodes,
            assigned_slots,
            leaderless_slots,
            is_isolated,
            is_serving: true,
        }
    }

    /// Returns the primary for the Sentinel clients of `service`.
    pub fn primary_of(&self, service: &[u8]) -> &Node {
        let rank = |node: &&Node| (node.is_usable, !node.is_drained, node.weight(service));
        self.nodes.iter().max_by_key(rank).expect("this node is among them")
    }

    fn slots(&self) -> Value {
        let mut range = vec![number(0), number(LAST_SLOT.into())];
        for (index, node) in self.nodes.iter().enumerate() {
            if index == 0 || node.is_usable {
                let host = Value::bulk(node.host.clone());
                let id = Value::bulk(node.id.clone());
                range.push(Value::Array(vec![host, number(node.port.into()), id, map([])]));
            }
        }
        Value::Array(vec![Value::Array(range)])
    }

    fn shards(&self) -> Value {
        let entry = |(index, node): (usize, &Node)| {
            map([
                ("id", Value::bulk(node.id.clone())),
                ("port", number(node.port.into())),
                ("ip", Value::bulk(node.host.clone())),
                ("endpoint", Value::bulk(node.host.clone())),
                ("role", Value::bulk(if index == 0 { "master" } else { "replica" })),
                ("replication-offset", number(0)),
                ("health", Value::bulk(if node.is_usable { "online" } else { "fail" })),
            ])
        };
        let slots = Value::Array(vec![number(0), number(LAST_SLOT.into())]);
        let nodes = Value::Array(self.nodes.iter().enumerate().map(entry).collect());
        Value::Array(vec![map([("slots", slots), ("nodes", nodes)])])
    }

    fn nodes(&self) -> Value {
        let mut text = String::new();
        let epoch = self.epoch;
        let primary = &self.nodes[0].id;
        for Node { id, host, port, is_own, is_usable, .. } in &self.nodes {
            let myself = if *is_own { "myself," } else { "" };
            let failing = if *is_usable { "" } else { ",fail?" };
            let link = if *is_usable { "connected" } else { "disconnected" };
            // There is no cluster bus, so its port and the times of its messages are 0.
            let _ = write!(text, "{id} {host}:{port}@0 {myself}");
            let _ = if id == primary {
                writeln!(text, "master{failing} - 0 0 {epoch} {link} 0-{LAST_SLOT}")
            } else {
                writeln!(text, "slave{failing} {primary} 0 0 {epoch} {link}")
            };
        }
        Value::text(text)
    }

    /// The state stays `ok` while a group has no leader. Clients would otherwise stop using the other groups.
    /// As in Redis Cluster, it is `fail` on the minority side of a partition. So it is if `PING` fails.
    fn info(&self) -> Value {
        let assigned = self.assigned_slots;
        let is_ok = assigned == SLOTS && self.is_serving && !self.is_isolated;
        Value::text(field_lines(&[
            ("cluster_state", if is_ok { "ok" } else { "fail" }.to_owned()),
            ("cluster_slots_assigned", assigned.to_string()),
            ("cluster_slots_ok", (assigned - self.leaderless_slots).to_string()),
            ("cluster_slots_pfail", self.leaderless_slots.to_string()),
            ("cluster_slots_fail", "0".to_owned()),
            ("cluster_known_nodes", self.nodes.len().to_string()),
            ("cluster_size", "1".to_owned()),
            ("cluster_current_epoch", self.epoch.to_string()),
            ("cluster_my_epoch", self.epoch.to_string()),
        ]))
    }
}

/// Returns a Redis node id, which has 40 hex digits: the start of the cluster id, and the node id.
fn node_id(view: &TopologyView, node: u64) -> String {
    format!("{:0<24.24}{node:016x}", view.registry.cluster)
}

fn own_id(state: &mut ConnectionState, _: &[Bytes]) -> Value {
    let server = state.server();
    Value::bulk(node_id(&server.gateway().topology(), server.info.node.get()))
}

fn set_read_only(state: &mut ConnectionState, args: &[Bytes]) -> Value {
    state.record().details.lock().is_read_only = is(&args[0], "readonly");
    Value::OK
}

fn key_slot(_: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(number(slot_of_key(&args[2]).get().into()))
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::{NodeRecord, Registry, ShardConfig};

    use super::*;

    /// Returns what the node `own` tells the host `client`. Node 3 has no Redis address.
    fn layout(led: &LedGroups, own: u64, client: u8) -> Layout {
        let owners = vec![10, 20, 30, 40];
        let node = |(node, address): (u64, &str)| NodeRecord {
            node,
            redis_address: address.to_owned(),
            ..NodeRecord::default()
        };
        let nodes = [(1, "a:1"), (2, "[::1]:2"), (3, ""), (4, "d:4")].map(node).into();
        let registry = Registry { shards: owners.len().try_into().unwrap(), nodes, ..Registry::default() };
        let view = TopologyView {
            config: ShardConfig { num: 7, shards: owners, cluster_version: 1 }.into(),
            registry: registry.into(),
        };
        Layout::new(&view, led, own, "", Some(IpAddr::from([10, 0, 0, client])))
    }

    #[test]
    fn one_leader_has_all_slots_and_the_other_nodes_are_its_replicas() {
        let [first, second, fourth] = [1, 2, 4].map(|node| format!("{node:040}"));
        let expected = format!(
            "{second} ::1:2@0 master - 0 0 7 connected 0-16383\n\
             {first} a:1@0 myself,slave {second} 0 0 7 connected\n\
             {fourth} d:4@0 slave,fail? {second} 0 0 7 disconnected\n"
        );
        let layout = layout(&[(1, vec![0]), (2, vec![10, 20]), (3, vec![30])].into(), 1, 1);
        assert_eq!((layout.nodes(), layout.leaderless_slots), (Value::text(expected), 4096));
    }

    #[test]
    fn isolated_node_reports_failure_and_sends_clients_to_the_other_nodes() {
        for client in 0..20 {
            let isolated = layout(&[(1, vec![10])].into(), 1, client);
            assert!(!isolated.nodes[0].is_own);
            assert!(format!("{:?}", isolated.info()).contains("cluster_state:fail"));

            let electing = layout(&[(1, vec![]), (2, vec![]), (3, vec![])].into(), 1, client);
            assert_ne!(electing.nodes[0].port, 4);
            assert!(format!("{:?}", electing.info()).contains("cluster_state:ok"));
        }
    }

    #[test]
    fn nodes_agree_on_the_primary_of_a_client_and_spread_the_clients() {
        let led: LedGroups = [(1, vec![10]), (2, vec![20]), (3, vec![30]), (4, vec![40])].into();
        let mut ports = BTreeSet::new();
        for client in 0..50 {
            assert_eq!(layout(&led, 1, client).slots(), layout(&led, 2, client).slots());
            ports.insert(layout(&led, 1, client).nodes[0].port);
        }
        assert_eq!(ports, BTreeSet::from([1, 2, 4]));
    }
}
