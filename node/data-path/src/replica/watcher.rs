//! Logs the changes of each group's leader and quorum, and of the other nodes' reachability and clocks.
//!
//! One task polls all replicas at a heartbeat tick, when the node is awake anyway. A leader that lasts for
//! less than one poll is not logged, but leaves a gap in the logged terms. Each poll also tells the
//! [`LinkMonitor`] which nodes Raft has no contact with.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_node_base::links::LinkMonitor;
use flotilla_proto::ctrl_v1::GroupState;
use flotilla_proto::format;
use flotilla_raft_store::{Group, ReplicaId, Role};
use flotilla_types::{NodeId, StateMachine};
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::HostedReplica;
use super::quorum::no_quorum_message;
use crate::NodeContext;

const POLL_INTERVAL: Duration = Duration::from_millis(600);
/// How long a quorum must be missing before that is logged. An ordinary failover takes less.
const QUORUM_MISSING_MIN: Duration = Duration::from_secs(3);
/// How long a node must leave all groups unanswered before it is logged as unreachable.
const SILENCE_MIN: Duration = Duration::from_secs(2);

/// What has been logged about one replica.
#[derive(Default)]
struct Logged {
    /// The current leader's node and term.
    leader: Option<(NodeId, u64)>,
    /// Whether the previous poll found no leader. One such poll may have met a leader transfer.
    was_leaderless: bool,
    quorum_lost_at: Option<Instant>,
}

/// What one poll has found out about another node.
#[derive(Default)]
struct PeerContact {
    silent_for: Option<Duration>,
    has_answered: bool,
    is_leading: bool,
    clock_skew: Option<Duration>,
}

/// Logs the changes until the node stops. It is silent during a shutdown, which causes changes on purpose.
pub async fn watch(context: Arc<NodeContext>) {
    let NodeContext { replicas, topology, store, links, .. } = &*context;
    let mut monitor = LinkMonitor::new(links.clone());
    let mut logged = BTreeMap::<ReplicaId, Logged>::new();
    let mut unreachable = BTreeMap::new();
    let mut skewed = BTreeSet::new();
    loop {
        sleep_until(store.aligned_deadline(POLL_INTERVAL)).await;
        if replicas.is_shutting_down() {
            continue;
        }
        let registry = topology.current().registry;
        let records: BTreeMap<_, _> =
            registry.groups.iter().map(|it| ((it.gid, it.incarnation), it)).collect();
        let mut previous = std::mem::take(&mut logged);
        let mut peers = BTreeMap::new();
        for (id, hosted) in replicas.all() {
            // A replica that is leaving its group loses its leader and its quorum as planned.
            let is_placed_here = records.get(&(id.gid.get(), id.incarnation.get())).is_none_or(|record| {
                record.state() != GroupState::TornDown
                    && record.replicas.iter().any(|replica| replica.member == id.member.get())
            });
            if is_placed_here && !hosted.has_stopped() {
                let logged = logged.entry(id).or_insert(previous.remove(&id).unwrap_or_default());
                match &hosted {
                    HostedReplica::Controller(group) => poll_replica(group, logged, &mut peers),
                    HostedReplica::Shards(group) => poll_replica(group, logged, &mut peers),
                }
            }
        }
        let is_silent = |peer: &NodeId| !peers[peer].has_answered && peers[peer].silent_for.is_some();
        let (silent, others): (Vec<NodeId>, Vec<NodeId>) = peers.keys().copied().partition(is_silent);
        monitor.poll(&silent, &others);
        log_reachability(&peers, &mut unreachable);
        skewed = log_clock_skew(&peers, &skewed);
        unreachable.retain(|peer, _| peers.contains_key(peer) || registry.node(peer.get()).is_some());
    }
}

fn poll_replica<M: StateMachine>(
    group: &Group<M>,
    logged: &mut Logged,
    peers: &mut BTreeMap<NodeId, PeerContact>,
) {
    let leader = group.leader().filter(|_| group.has_quorum()).map(|(_, peer)| peer.node);
    log_leader(group, leader, logged);
    log_quorum(group, logged);
    for contact in group.contacts() {
        let peer = peers.entry(contact.node).or_default();
        peer.silent_for = peer.silent_for.max(contact.silent_for);
        peer.has_answered |= contact.answered_ago.is_some_and(|ago| ago < SILENCE_MIN);
        peer.clock_skew = peer.clock_skew.max(contact.clock_skew);
        peer.is_leading |= leader == Some(contact.node);
    }
}

fn log_leader<M: StateMachine>(group: &Group<M>, leader: Option<NodeId>, logged: &mut Logged) {
    let gid = group.id().gid.get();
    let term = group.watch().borrow().term;
    let name = || format::group(gid);
    let was_leaderless = std::mem::replace(&mut logged.was_leaderless, leader.is_none());
    match (leader, logged.leader) {
        (Some(leader), before) if before != Some((leader, term)) => {
            let before = before.map(|(node, _)| node).filter(|node| *node != leader);
            let before = before.map_or(String::new(), |node| format!(", after node {node}"));
            info!(
                event = "leader_elected",
                gid,
                leader = leader.get(),
                term,
                "node {leader} leads {} in term {term}{before}",
                name()
            );
            logged.leader = Some((leader, term));
        }
        (None, Some((leader, term))) if was_leaderless => {
            warn!(
                event = "leader_lost",
                gid,
                leader = leader.get(),
                term,
                "this node knows no leader of {} any more; node {leader} led it in term {term}",
                name()
            );
            logged.leader = None;
        }
        _ => {}
    }
}

fn log_quorum<M: StateMachine>(group: &Group<M>, logged: &mut Logged) {
    let gid = group.id().gid.get();
    match (group.quorum_missing_for(), logged.quorum_lost_at) {
        (Some(missing_for), None) if missing_for >= QUORUM_MISSING_MIN => {
            // A new member has nothing to lose until a leader has added it.
            if group.watch().borrow().role != Role::Starting
                && let Some(message) = no_quorum_message(group)
            {
                warn!(event = "quorum_lost", gid, "{message}");
                logged.quorum_lost_at = Instant::now().checked_sub(missing_for);
            }
        }
        (None, Some(lost_at)) => {
            let name = format::group(gid);
            let outage = format::duration(lost_at.elapsed());
            info!(event = "quorum_restored", gid, "{name} has a quorum again, after {outage}");
            logged.quorum_lost_at = None;
        }
        _ => {}
    }
}

/// Logs the nodes whose clocks have begun to disagree with this node's, and returns all that disagree. A node
/// that leads no group does not learn that its own clock is wrong, so its leaders report it.
fn log_clock_skew(peers: &BTreeMap<NodeId, PeerContact>, logged: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let mut skewed = BTreeSet::new();
    for (&peer, skew) in peers.iter().filter_map(|(peer, contact)| Some((peer, contact.clock_skew?))) {
        if !logged.contains(&peer) {
            warn!(
                event = "clock_skew",
                peer = peer.get(),
                "the clock of node {peer} differs from this node's by {}; check the time servers of both",
                format::duration(skew)
            );
        }
        skewed.insert(peer);
    }
    skewed
}

/// A node that is no longer asked stays in `unreachable`, because nothing shows that it is back.
fn log_reachability(peers: &BTreeMap<NodeId, PeerContact>, unreachable: &mut BTreeMap<NodeId, Instant>) {
    for (&peer, contact) in peers {
        let is_back = contact.has_answered || (contact.is_leading && contact.silent_for.is_none());
        match (unreachable.get(&peer), contact.silent_for) {
            (Some(since), _) if is_back => {
                let outage = format::duration(since.elapsed());
                info!(
                    event = "peer_reachable",
                    peer = peer.get(),
                    "node {peer} is reachable again, after {outage}"
                );
                unreachable.remove(&peer);
            }
            (None, Some(silent_for)) if !is_back && silent_for >= SILENCE_MIN => {
                warn!(
                    event = "peer_unreachable",
                    peer = peer.get(),
                    "node {peer} has not answered this node's Raft requests for {}; check that it is running \
                     and that its peer port is reachable from here",
                    format::duration(silent_for)
                );
                unreachable.insert(peer, Instant::now().checked_sub(silent_for).unwrap_or_else(Instant::now));
            }
            _ => {}
        }
    }
}
