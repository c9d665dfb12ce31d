//! `CLUSTER`: the shards and their leaders, described as a Redis Cluster.
//!
//! A shard is a range of Redis's hash slots, so a cluster client that sends each slot to its leader saves the
//! gateway a hop. The description is only advice. Every node serves every key, so an old or wrong one costs
//! time and never causes a redirect or a wrong result.
//!
//! A Flotilla node leads some groups and follows others, whereas clients assume that a node has one role.
//! Every node is therefore a primary, and no replicas are listed.
//!
//! An isolated node gives the slots that it cannot serve to the nodes that it cannot reach. An error would
//! not make a client leave: ioredis keeps its old slots then, and knows only the nodes that have any.

use std::collections::BTreeMap;
use std::fmt::Write;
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
use super::{map, number};
use crate::command::{Command, Flags, Handler};
use crate::connection_state::ConnectionState;
use crate::error::{self, OutcomeUnknown};
use crate::overlay::{Overlay, Stop};
use crate::value::Value;

/// How long a node may take to say which groups it leads. ioredis waits one second for the whole command.
const NODE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the answers are reused. After a failover, all clients ask at once.
const LEADERS_AGE_MAX: Duration = Duration::from_millis(100);

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("cluster", -2, Handler::Subcommands(SUBCOMMANDS)),
    // These permit and forbid reads from replicas. Reads are linearizable either way.
    Command::new("readonly", 1, Handler::Data(|_, _| Ok(Value::OK))).flags(Flags::FAST),
    Command::new("readwrite", 1, Handler::Data(|_, _| Ok(Value::OK))).flags(Flags::FAST),
];

// A transaction holds all of its replies at once, and a layout can have megabytes.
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
type LedGroups = BTreeMap<u64, Vec<u64>>;

/// The latest [`LedGroups`], and when they arrived.
#[derive(Default)]
pub(super) struct LeaderCache(Mutex<Option<(Instant, Arc<LedGroups>)>>);

impl LeaderCache {
    async fn get(&self, gateway: &Gateway) -> Result<Arc<LedGroups>, Error> {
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

/// The nodes that serve the Redis protocol, and the slots that clients should send to each.
struct Layout {
    /// The config number.
    epoch: u64,
    nodes: Vec<Node>,
    /// The number of slots whose group has no known leader.
    leaderless_slots: u32,
    /// Whether the node has such slots, and reaches neither most nodes nor the controller's leader.
    is_isolated: bool,
}

struct Node {
    id: String,
    host: String,
    port: u16,
    is_own: bool,
    is_responding: bool,
    /// The first and the last slot of each range, in ascending order.
    slots: Vec<(u32, u32)>,
}

fn describe(
    state: &mut ConnectionState,
    reply: fn(&Layout) -> Value,
) -> BoxFuture<'_, Result<Value, OutcomeUnknown>> {
    Box::pin(async move {
        let server = state.server();
        let led = match server.leaders.get(server.gateway()).await {
            Ok(led) => led,
            Err(failure) => return Ok(error::reply(failure)),
        };
        let local = state.record().local.map(|address| address.to_string()).unwrap_or_default();
        Ok(reply(&Layout::new(&server.gateway().topology(), &led, server.info.node.get(), &local)))
    })
}

impl Layout {
    /// Gives each shard to its leader. If that is unknown or has no Redis address, the node `own` takes the
    /// shard, unless it is isolated. `local` is the address of `own` until the registry has one.
    fn new(view: &TopologyView, led: &LedGroups, own: u64, local: &str) -> Self {
        let advertised = view.registry.nodes.iter().filter(|record| !record.redis_address.is_empty());
        let mut addresses: BTreeMap<u64, &str> =
            advertised.map(|record| (record.node, record.redis_address.as_str())).collect();
        addresses.entry(own).or_insert(local);
        let node = |(node, address): (u64, &str)| {
            let (host, port) = address.rsplit_once(':').unwrap_or_default();
            let described = Node {
                id: node_id(view, node),
                host: host.trim_matches(['[', ']']).to_owned(),
                port: port.parse().unwrap_or(0),
                is_own: node == own,
                is_responding: node == own || led.contains_key(&node),
                slots: Vec::new(),
            };
            (node, described)
        };
        let mut nodes: BTreeMap<u64, Node> = addresses.into_iter().map(node).collect();
        let leaders: BTreeMap<u64, u64> =
            led.iter().flat_map(|(node, gids)| gids.iter().map(move |gid| (*gid, *node))).collect();
        let is_silent = |node: &u64| *node != own && !led.contains_key(node);
        let silent_count = view.registry.nodes.iter().filter(|record| is_silent(&record.node)).count();
        let is_isolated = 2 * silent_count >= view.registry.nodes.len()
            && !leaders.contains_key(&0)
            && view.config.shards.iter().any(|gid| !leaders.contains_key(gid));
        let other_side: Vec<u64> =
            nodes.keys().copied().filter(|node| is_isolated && is_silent(node)).collect();
        // Clients avoid a node that is flagged as failing, and this node's view of the others means nothing.
        nodes.values_mut().for_each(|node| node.is_responding |= is_isolated);
        let shards = view.registry.shards;
        let mut leaderless_slots = 0;
        for (shard, gid) in (0..shards).zip(&view.config.shards).filter(|(_, gid)| **gid != 0) {
            let [first, end] = [shard, shard + 1].map(|shard| (shard * SLOTS).div_ceil(shards));
            let leader = leaders.get(gid).copied();
            leaderless_slots += if leader.is_none() { end - first } else { 0 };
            let substitute = other_side.get(shard as usize * other_side.len() / shards as usize).copied();
            let target = leader.or(substitute).filter(|leader| nodes.contains_key(leader)).unwrap_or(own);
            let Some(Node { slots, .. }) = nodes.get_mut(&target) else { continue };
            match slots.last_mut() {
                Some((_, last)) if *last + 1 == first => *last = end - 1,
                _ => slots.push((first, end - 1)),
            }
        }
        Self { epoch: view.config.num, nodes: nodes.into_values().collect(), leaderless_slots, is_isolated }
    }

    fn slots(&self) -> Value {
        let mut ranges: Vec<_> =
            self.nodes.iter().flat_map(|node| node.slots.iter().map(move |range| (*range, node))).collect();
        ranges.sort_by_key(|(range, _)| *range);
        let entry = |((first, last), node): ((u32, u32), &Node)| {
            let host = Value::bulk(node.host.clone());
            let id = Value::bulk(node.id.clone());
            let primary = Value::Array(vec![host, number(node.port.into()), id, map([])]);
            Value::Array(vec![number(first.into()), number(last.into()), primary])
        };
        Value::Array(ranges.into_iter().map(entry).collect())
    }

    fn shards(&self) -> Value {
        let entry = |node: &Node| {
            let slots = node.slots.iter().flat_map(|(first, last)| [*first, *last]);
            let primary = map([
                ("id", Value::bulk(node.id.clone())),
                ("port", number(node.port.into())),
                ("ip", Value::bulk(node.host.clone())),
                ("endpoint", Value::bulk(node.host.clone())),
                ("role", Value::bulk("master")),
                ("replication-offset", number(0)),
                ("health", Value::bulk(if node.is_responding { "online" } else { "fail" })),
            ]);
            let slots = Value::Array(slots.map(|slot| number(slot.into())).collect());
            map([("slots", slots), ("nodes", Value::Array(vec![primary]))])
        };
        Value::Array(self.nodes.iter().map(entry).collect())
    }

    fn nodes(&self) -> Value {
        let mut text = String::new();
        for Node { id, host, port, is_own, is_responding, slots } in &self.nodes {
            let (flags, link) = match (is_own, is_responding) {
                (true, _) => ("myself,master", "connected"),
                (false, true) => ("master", "connected"),
                (false, false) => ("master,fail?", "disconnected"),
            };
            // There is no cluster bus, so its port and the times of its messages are 0.
            let _ = write!(text, "{id} {host}:{port}@0 {flags} - 0 0 {} {link}", self.epoch);
            for (first, last) in slots {
                let _ =
                    if first == last { write!(text, " {first}") } else { write!(text, " {first}-{last}") };
            }
            text.push('\n');
        }
        Value::text(text)
    }

    /// The state stays `ok` while a group has no leader. Clients would otherwise stop using the other groups.
    /// As in Redis Cluster, it is `fail` on the minority side of a partition.
    fn info(&self) -> Value {
        let ranges = self.nodes.iter().flat_map(|node| &node.slots);
        let assigned: u32 = ranges.map(|(first, last)| last - first + 1).sum();
        Value::text(field_lines(&[
            ("cluster_state", if assigned == SLOTS && !self.is_isolated { "ok" } else { "fail" }.to_owned()),
            ("cluster_slots_assigned", assigned.to_string()),
            ("cluster_slots_ok", (assigned - self.leaderless_slots).to_string()),
            ("cluster_slots_pfail", self.leaderless_slots.to_string()),
            ("cluster_slots_fail", "0".to_owned()),
            ("cluster_known_nodes", self.nodes.len().to_string()),
            ("cluster_size", self.nodes.iter().filter(|node| !node.slots.is_empty()).count().to_string()),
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

fn key_slot(_: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(number(slot_of_key(&args[2]).get().into()))
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::{NodeRecord, Registry, ShardConfig};
    use flotilla_types::shard_of_key;

    use super::*;

    /// Returns the layout that node 1 reports. Node 3 has no Redis address, and node 4 does not respond.
    fn layout(owners: Vec<u64>) -> Layout {
        layout_with(owners, &[(1, vec![10]), (2, vec![0, 20]), (3, vec![30])].into())
    }

    fn layout_with(owners: Vec<u64>, led: &LedGroups) -> Layout {
        let node = |(node, address): (u64, &str)| NodeRecord {
            node,
            redis_address: address.to_owned(),
            ..NodeRecord::default()
        };
        let nodes = [(1, "a:1"), (2, "[::1]:2"), (3, ""), (4, "d:4")].map(node).into();
        let registry = Registry { shards: owners.len().try_into().unwrap(), nodes, ..Registry::default() };
        let view =
            TopologyView { config: ShardConfig { num: 7, shards: owners }.into(), registry: registry.into() };
        Layout::new(&view, led, 1, "")
    }

    #[test]
    fn own_node_takes_the_shards_whose_leader_is_unknown_or_has_no_address() {
        let id = |node| format!("{node:040}");
        let expected = format!(
            "{} a:1@0 myself,master - 0 0 7 connected 4096-16383\n\
             {} ::1:2@0 master - 0 0 7 connected 0-4095\n\
             {} d:4@0 master,fail? - 0 0 7 disconnected\n",
            id(1),
            id(2),
            id(4)
        );
        let layout = layout(vec![20, 10, 30, 40]);
        assert_eq!((layout.nodes(), layout.leaderless_slots), (Value::text(expected), 4096));
    }

    #[test]
    fn isolated_node_reports_failure_and_sends_clients_to_the_other_nodes() {
        let isolated = layout_with(vec![10, 20], &[(1, vec![])].into());
        let slots: Vec<_> = isolated.nodes.iter().map(|node| node.slots.clone()).collect();
        assert_eq!(slots, [vec![], vec![(0, 8191)], vec![(8192, 16383)]]);
        assert!(format!("{:?}", isolated.info()).contains("cluster_state:fail"));

        let electing = layout_with(vec![10, 20], &[(1, vec![]), (2, vec![]), (3, vec![])].into());
        assert_eq!(electing.nodes[0].slots, [(0, 16383)]);
        assert!(format!("{:?}", electing.info()).contains("cluster_state:ok"));
    }

    #[test]
    fn slot_ranges_agree_with_the_shards_of_keys() {
        for shards in [1, 3, 7, 1000, SLOTS - 1] {
            let layout = layout((0..shards).map(|shard| if shard % 2 == 0 { 10 } else { 20 }).collect());
            for key in (0..1000).map(|n: u32| n.to_string()) {
                let slot = u32::from(slot_of_key(key.as_bytes()).get());
                let has_slot =
                    |node: &Node| node.slots.iter().any(|(first, last)| (*first..=*last).contains(&slot));
                let is_even = shard_of_key(key.as_bytes(), shards).get().is_multiple_of(2);
                assert_eq!(
                    [0, 1].map(|n| has_slot(&layout.nodes[n])),
                    [is_even, !is_even],
                    "{key} of {shards}"
                );
            }
        }
    }
}
