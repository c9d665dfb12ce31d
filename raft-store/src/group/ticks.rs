//! Pauses openraft's tick timer unless an election may be due. Heartbeats have their own timer
//! ([`super::heartbeat`]), so ticks are needed only for elections, and they would wake every replica twenty
//! times a second.

use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until};

use super::heartbeat::next_tick;
use crate::raft_types::Raft;
use crate::transport::handler::LastContact;
use crate::transport::peer_client::PeerClients;

/// Pauses ticks while this replica is the leader, or has heard from its leader within `election_ms_min`. No
/// election timeout can expire during that time or soon after it. Runs until the replica stops.
pub(crate) async fn run(raft: Raft, leader_contact: LastContact, peers: PeerClients) {
    let [election_timeout, idle_interval] =
        [peers.timings.election_ms_min, peers.timings.idle_heartbeat_ms()].map(Duration::from_millis);
    let mut server_metrics = raft.server_metrics();
    loop {
        let (is_leader, has_leader) = {
            let metrics = server_metrics.borrow_and_update();
            (metrics.state == ServerState::Leader, metrics.vote.committed)
        };
        let now = Instant::now();
        // Round up to a heartbeat tick, when the node wakes anyway. This delays no election, which starts
        // only after the leader lease plus an election timeout.
        let deadline = leader_contact
            .last()
            .map(|at| next_tick(peers.heartbeat_origin, idle_interval, at + election_timeout));
        let paused_until = deadline.filter(|deadline| has_leader && *deadline > now);
        raft.runtime_config().tick(!is_leader && paused_until.is_none());
        tokio::select! {
            biased;
            changed = server_metrics.changed() => if changed.is_err() { return },
            () = sleep_until(paused_until.unwrap_or(now + election_timeout)), if !is_leader => {}
        }
    }
}
