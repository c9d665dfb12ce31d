//! Measures whether a link is still too slow for this node to lead. Only a former leader that could not
//! commit asks, so a healthy cluster sends no probes.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::raft_v1 as pb;
use flotilla_types::NodeId;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::appends::sender::StreamKind;
use super::peer_client::PeerClient;

/// A leader that sends at this rate, 10 Mbit/s, is not stalled. A probe must be somewhat faster, so that a
/// link near the limit does not make the leadership go back and forth.
pub(crate) const SLOW_LINK_BYTES_PER_SECOND: f64 = 1.25e6;
const PROBE_BYTES: usize = 2 * 1024 * 1024;
const PROBE_TIMEOUT: Duration = Duration::from_millis(1250);
/// For how long all groups of the node reuse the result of a probe.
const RESULT_AGE_MAX: Duration = Duration::from_secs(8);

/// When the link to each node was last probed, and whether it was slow. Locked during a probe, because
/// concurrent probes would slow each other down.
#[derive(Default)]
pub(crate) struct LinkProbes(Mutex<BTreeMap<NodeId, (Instant, bool)>>);

impl LinkProbes {
    /// Returns whether the link to the member's node is slow or broken.
    pub async fn is_slow(&self, client: &PeerClient) -> bool {
        let mut results = self.0.lock().await;
        results.retain(|_, (at, _)| at.elapsed() < RESULT_AGE_MAX);
        if let Some((_, is_slow)) = results.get(&client.peer.node) {
            return *is_slow;
        }
        let Ok((sender, _)) = client.peers.streams.appends.get_or_open(client, StreamKind::Probe) else {
            return true;
        };
        // The receiver discards an append without a route, and replies at once.
        let padding = pb::Entry { sst: vec![0; PROBE_BYTES].into(), ..Default::default() };
        let request = pb::AppendRequest { entries: vec![padding], ..Default::default() };
        let reply = timeout(PROBE_TIMEOUT, sender.send(request, PROBE_BYTES)).await;
        let is_slow = !matches!(reply, Ok(Ok(Ok(_))));
        sender.finish();
        results.insert(client.peer.node, (Instant::now(), is_slow));
        is_slow
    }
}
