//! Network faults between nodes and between nodes and clients: partitions, resets, delay, packet loss, slow
//! links and half-open connections.
//!
//! Partitions use iptables rules when the nodes run in network namespaces. Otherwise the proxies emulate them
//! by holding back data until the fault is healed.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use flotilla_env::Rng;
use flotilla_test_support::link::LinkFault;
use tokio::task::JoinHandle;

use super::{FaultClass, InjectedFault};
use crate::net::CLIENTS;
use crate::net::filter::{FilterAction, PacketFilter};
use crate::run::context::RunContext;
use crate::run::liveness;

const SLOW_LINK: LinkFault = LinkFault::Throttled { bytes_per_second: 125_000 };

/// Directed links as `(from, to)` pairs of node ids or [`CLIENTS`].
type LinkList = Vec<(u64, u64)>;

pub(super) async fn inject(
    class: FaultClass,
    ctx: &RunContext,
    rng: &Rng,
    hold: Duration,
) -> Result<Option<InjectedFault>> {
    let (chosen, move_request) = match class {
        FaultClass::CutMoveLinks => cut_move_links(ctx, rng).unzip(),
        _ => (choose_links(class, ctx, rng), None),
    };
    let Some((links, detail)) = chosen else { return Ok(None) };
    // A ring of three nodes is fully connected, so there is no link to cut.
    if links.is_empty() {
        return Ok(None);
    }
    let nodes: BTreeSet<u64> =
        links.iter().flat_map(|(from, to)| [*from, *to]).filter(|end| *end != CLIENTS).collect();
    let evidence = match class {
        FaultClass::Delay => {
            inject_with_proxy(
                class,
                ctx,
                &links,
                LinkFault::Delayed(Duration::ZERO..Duration::from_millis(150)),
                hold,
            )
            .await
        }
        FaultClass::SlowLink => inject_with_proxy(class, ctx, &links, SLOW_LINK, hold).await,
        FaultClass::HalfOpen => inject_with_proxy(class, ctx, &links, LinkFault::HalfOpen, hold).await,
        FaultClass::Reset if !ctx.use_packet_filters => {
            inject_with_proxy(class, ctx, &links, LinkFault::Reset, hold).await
        }
        FaultClass::Reset => inject_with_packet_filter(class, ctx, links, FilterAction::Reset, hold).await?,
        FaultClass::PacketLoss => {
            inject_with_packet_filter(class, ctx, links, FilterAction::RandomLoss, hold).await?
        }
        FaultClass::WrongMtu => {
            inject_with_packet_filter(class, ctx, links, FilterAction::DropLarge, hold).await?
        }
        _ if ctx.use_packet_filters => {
            inject_with_packet_filter(class, ctx, links, FilterAction::Drop, hold).await?
        }
        _ => inject_with_proxy(class, ctx, &links, LinkFault::Stalled, hold).await,
    };
    // If the move was refused, as during a backup, nothing has to use these links.
    if evidence.is_empty()
        && let Some(was_refused) = move_request
        && was_refused.await?
    {
        return Ok(None);
    }
    Ok(InjectedFault::new(nodes.into_iter().collect::<Vec<_>>(), detail, evidence))
}

async fn inject_with_packet_filter(
    class: FaultClass,
    ctx: &RunContext,
    links: LinkList,
    action: FilterAction,
    hold: Duration,
) -> Result<String> {
    let filter = PacketFilter::install(ctx.nodes.network(), links.clone(), action).await?;
    if class == FaultClass::WrongMtu {
        for link in links {
            Box::pin(liveness::check_link_is_reported(ctx, class.name(), link)).await;
        }
    }
    let network = ctx.nodes.network();
    let hits = ctx.hold_and_check(class, hold, async || filter.matched_packets(network).await).await;
    filter.remove(network).await?;
    let packets = hits?;
    Ok(if packets == 0 { String::new() } else { format!("{packets} packets matched the filters") })
}

async fn inject_with_proxy(
    class: FaultClass,
    ctx: &RunContext,
    links: &LinkList,
    fault: LinkFault,
    hold: Duration,
) -> String {
    let all = ctx.nodes.links();
    let before = all.hits(links);
    all.set(links, &fault);
    let hits = ctx.hold_and_check(class, hold, async || Ok(all.hits(links) - before)).await;
    all.set(links, &LinkFault::Healthy);
    let hits = hits.unwrap_or(0);
    if hits == 0 { String::new() } else { format!("{hits} chunks or connections were affected") }
}

/// Returns the links that the fault affects and a description of them, or `None` if the fault does not apply
/// to the cluster's current state.
fn choose_links(class: FaultClass, ctx: &RunContext, rng: &Rng) -> Option<(LinkList, String)> {
    let mut nodes = ctx.nodes.ids();
    rng.shuffle(&mut nodes);
    let victim = ctx.pick_node(rng);
    let others = nodes.iter().copied().filter(|node| *node != victim);
    Some(match class {
        FaultClass::PartitionHalves => {
            let (left, right) = nodes.split_at(nodes.len() / 2);
            (between(left, right), format!("{left:?} | {right:?}"))
        }
        FaultClass::PartitionBridge => {
            let (bridge, rest) = nodes.split_first()?;
            let (left, right) = rest.split_at(rest.len() / 2);
            (between(left, right), format!("{left:?} | {right:?}, node {bridge} reaches both sides"))
        }
        FaultClass::PartitionRing => (ring(&nodes), format!("ring {nodes:?}")),
        FaultClass::PartitionOneWay if rng.permille(500) => (
            others.map(|other| (other, victim)).collect(),
            format!("node {victim} cannot receive from peers"),
        ),
        FaultClass::PartitionOneWay => {
            (others.map(|other| (victim, other)).collect(), format!("node {victim} cannot send to peers"))
        }
        FaultClass::CutClients => (between(&[CLIENTS], &[victim]), format!("clients | node {victim}")),
        FaultClass::CutPeers => {
            (between(&[victim], &others.collect::<Vec<_>>()), format!("node {victim} | other nodes"))
        }
        FaultClass::CutLink | FaultClass::SlowLink | FaultClass::WrongMtu => {
            let peer = pick_peer(ctx, rng, victim)?;
            if class == FaultClass::CutLink && rng.permille(500) {
                (between(&[victim], &[peer]), format!("node {victim} | node {peer}"))
            } else {
                (vec![(victim, peer)], format!("from node {victim} to node {peer}"))
            }
        }
        FaultClass::Delay => (all_links(&nodes), "0 to 150 ms on every link".to_owned()),
        FaultClass::PacketLoss => (all_links(&nodes), "10% packet loss on every link".to_owned()),
        _ => {
            let peers: Vec<u64> = others.chain([CLIENTS]).collect();
            (between(&[victim], &peers), format!("every link of node {victim}"))
        }
    })
}

/// Picks a node that leads `node` in some group or follows it, so that the link between them is in use.
fn pick_peer(ctx: &RunContext, rng: &Rng, node: u64) -> Option<u64> {
    let status = ctx.cluster_status();
    let mut peers = Vec::new();
    for gid in status.members.keys().copied().filter(|gid| status.nodes_of(*gid).contains(&node)) {
        match status.leader(gid) {
            Some(leader) if leader == node => peers.extend(status.nodes_of(gid)),
            leader => peers.extend(leader),
        }
    }
    peers.retain(|peer| *peer != node);
    rng.pick(&peers).copied()
}

/// Returns the links in both directions between every member of `left` and every member of `right`.
fn between(left: &[u64], right: &[u64]) -> LinkList {
    let pairs = left.iter().flat_map(|from| right.iter().map(move |to| (*from, *to)));
    let pairs: BTreeSet<(u64, u64)> =
        pairs.filter(|(from, to)| from != to).flat_map(|(a, b)| [(a, b), (b, a)]).collect();
    pairs.into_iter().collect()
}

/// Returns every link between two nodes or between a node and the clients.
fn all_links(nodes: &[u64]) -> LinkList {
    let all = [nodes, &[CLIENTS]].concat();
    between(&all, &all)
}

/// Returns the links to cut so that each node reaches only its two neighbors in `nodes`.
fn ring(nodes: &[u64]) -> LinkList {
    let not_adjacent = |a: usize, b: usize| {
        let distance = a.abs_diff(b);
        distance > 1 && distance < nodes.len() - 1
    };
    let all = (0..nodes.len()).flat_map(|a| (0..nodes.len()).map(move |b| (a, b)));
    all.filter(|(a, b)| not_adjacent(*a, *b)).map(|(a, b)| (nodes[a], nodes[b])).collect()
}

/// Requests a shard move between two groups and returns the links between the nodes of the source and the
/// nodes of the target, and the request. Nodes that host both groups are left out.
fn cut_move_links(ctx: &RunContext, rng: &Rng) -> Option<((LinkList, String), JoinHandle<bool>)> {
    let status = ctx.cluster_status();
    let mut groups = status.groups();
    rng.shuffle(&mut groups);
    let mut pairs = groups.iter().flat_map(|source| groups.iter().map(move |target| (*source, *target)));
    pairs.find_map(|(source, target)| {
        let source_nodes = status.nodes_of(source);
        let target_nodes = status.nodes_of(target);
        let left: Vec<u64> = source_nodes.difference(&target_nodes).copied().collect();
        let right: Vec<u64> = target_nodes.difference(&source_nodes).copied().collect();
        if left.is_empty() || right.is_empty() {
            return None;
        }
        let request = ctx.request_move(source, target)?;
        Some(((between(&left, &right), format!("groups {source} {left:?} | {target} {right:?}")), request))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_list_each_link_once_in_both_directions() {
        assert_eq!(between(&[1], &[2]), [(1, 2), (2, 1)]);
        assert_eq!(between(&[1, 2], &[1, 2]), [(1, 2), (2, 1)]);
        // In a ring of five, each node reaches two nodes and is cut off from the other two.
        let cut = ring(&[1, 2, 3, 4, 5]);
        assert_eq!(cut.len(), 10);
        assert!(!cut.contains(&(1, 2)) && !cut.contains(&(5, 1)) && cut.contains(&(1, 3)));
        assert!(ring(&[1, 2, 3]).is_empty());
    }
}
