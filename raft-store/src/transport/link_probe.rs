//! Measures links by sending padding, because the small messages of a follower or an idle leader pass a slow
//! link as fast as any other.
//!
//! Each node sends small probes to its peers in turn, by which the scheduler chooses leaders. Only a former
//! leader that could not commit sends large ones, to learn whether its links are still too slow.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::raft_v1 as pb;
use flotilla_types::NodeId;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::appends::sender::{AppendSender, StreamKind};
use super::peer_client::PeerClient;

/// A leader that sends at this rate, 10 Mbit/s, is not stalled. A probe must be somewhat faster, so that a
/// link near the limit does not make the leadership go back and forth.
pub(crate) const SLOW_LINK_BYTES_PER_SECOND: f64 = 1.25e6;
const PROBE_BYTES: usize = 2 * 1024 * 1024;
const PROBE_TIMEOUT: Duration = Duration::from_millis(1250);
/// For how long all groups of the node reuse the result of a probe.
const RESULT_AGE_MAX: Duration = Duration::from_secs(8);
/// The size of a small probe. It takes a third of a second at 100 kB/s.
const SMALL_PROBE_BYTES: usize = 32 * 1024;
/// The time between two routine measurements. It does not depend on the number of links, so neither does the
/// traffic of an idle node.
const MEASURE_INTERVAL: Duration = Duration::from_millis(4500);
/// A small probe that takes this much longer than the link's previous one is repeated, up to `ATTEMPTS_MAX`
/// times in all, because it may only have waited in a queue.
const INCREASE_MAX: Duration = Duration::from_millis(50);
const ATTEMPTS_MAX: usize = 3;

/// The results of the probes of a node's links.
#[derive(Default)]
pub(crate) struct LinkProbes {
    /// When the link to each node last had a large probe, and whether it was slow. Locked during any probe,
    /// because concurrent probes would slow each other down.
    large: Mutex<BTreeMap<NodeId, (Instant, bool)>>,
    small: parking_lot::Mutex<Measurements>,
}

#[derive(Default)]
struct Measurements {
    /// When the link to each node last had a small probe, and its duration if the node answered.
    links: BTreeMap<NodeId, (Instant, Option<Duration>)>,
    /// When a link last turned out much slower than before. The cause may affect all, so older results are
    /// due.
    slowed_at: Option<Instant>,
}

impl Measurements {
    /// Returns the one of `peers` with the oldest result, if a measurement is due.
    fn next_due(&self, peers: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        let (oldest, node) = peers.map(|node| (self.links.get(&node).map(|(at, _)| *at), node)).min()?;
        let is_routine_due = self.links.values().all(|(at, _)| at.elapsed() >= MEASURE_INTERVAL);
        (is_routine_due || oldest.is_none() || oldest < self.slowed_at).then_some(node)
    }
}

impl LinkProbes {
    /// Returns whether the link to the member's node is slow or broken.
    pub async fn is_slow(&self, client: &PeerClient) -> bool {
        let mut results = self.large.lock().await;
        results.retain(|_, (at, _)| at.elapsed() < RESULT_AGE_MAX);
        if let Some((_, is_slow)) = results.get(&client.peer.node) {
            return *is_slow;
        }
        let Ok((sender, _)) = client.peers.streams.appends.get_or_open(client, StreamKind::Probe) else {
            return true;
        };
        let is_slow = send_padding(&sender, PROBE_BYTES).await.is_none_or(|time| time >= PROBE_TIMEOUT);
        sender.finish();
        results.insert(client.peer.node, (Instant::now(), is_slow));
        is_slow
    }

    /// Measures the link to the one of `peers` whose result is the oldest, if that is due. Forgets the links
    /// to all other nodes.
    pub async fn measure_next(&self, peers: BTreeMap<NodeId, PeerClient>) {
        let (node, previous) = {
            let mut results = self.small.lock();
            results.links.retain(|node, _| peers.contains_key(node));
            let Some(node) = results.next_due(peers.keys().copied()) else { return };
            (node, results.links.get(&node).and_then(|(_, delay)| *delay))
        };
        let client = &peers[&node];
        let _only_probe = self.large.lock().await;
        let mut delay = None;
        if let Ok((sender, _)) = client.peers.streams.appends.get_or_open(client, StreamKind::Probe) {
            delay = measure(&sender, previous.unwrap_or_default()).await;
            sender.finish();
        }
        let now = Instant::now();
        let mut results = self.small.lock();
        // A link that is too congested for the probe must not lose its earlier result, and count as fast.
        results.links.insert(node, (now, delay.or(previous)));
        if previous.zip(delay).is_some_and(|(previous, delay)| delay > 2 * previous + INCREASE_MAX) {
            results.slowed_at = Some(now);
        }
    }

    /// Returns the duration of the latest small probe that each node has answered.
    pub fn delays(&self) -> BTreeMap<NodeId, Duration> {
        self.small.lock().links.iter().filter_map(|(node, (_, delay))| Some((*node, (*delay)?))).collect()
    }
}

/// Returns the duration of a small probe, or `None` if the peer does not answer.
async fn measure(sender: &AppendSender, previous: Duration) -> Option<Duration> {
    // An empty probe opens the connection, and tells a node that is down from a slow link.
    send_padding(sender, 0).await.filter(|time| *time < PROBE_TIMEOUT)?;
    let mut shortest = Duration::MAX;
    for _ in 0..ATTEMPTS_MAX {
        shortest = shortest.min(send_padding(sender, SMALL_PROBE_BYTES).await?);
        if shortest <= previous + INCREASE_MAX || shortest >= PROBE_TIMEOUT {
            break;
        }
    }
    Some(shortest)
}

/// Returns the time until the reply to `bytes` of padding, which it awaits for `PROBE_TIMEOUT`. Returns
/// `None` if the stream fails.
async fn send_padding(sender: &AppendSender, bytes: usize) -> Option<Duration> {
    // The receiver discards an append without a route, and replies at once.
    let padding = pb::Entry { sst: vec![0; bytes].into(), ..Default::default() };
    let request = pb::AppendRequest { entries: vec![padding], ..Default::default() };
    let started = Instant::now();
    let reply = timeout(PROBE_TIMEOUT, sender.send(request, bytes)).await;
    matches!(reply, Ok(Ok(Ok(_))) | Err(_)).then(|| started.elapsed())
}
