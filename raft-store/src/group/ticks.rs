//! When openraft's timer runs: only while an election may be near. It serves nothing else, since heartbeats have a timer of
//! their own (see [`super::heartbeat`]), and it would wake every replica twenty times a second.

use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until};

use super::heartbeat::next_tick;
use crate::raft_types::Raft;
use crate::transport::handler::LastContact;
use crate::transport::peer_client::PeerClients;

/// Stops the timer while this replica leads, and while it has heard its leader within `election_ms_min`: it would not stand for election
/// sooner, nor soon after. Runs until the replica stops.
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
        // At a moment at which the node wakes anyway. Elections come later: after a lease and an election timeout.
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
