//! When openraft's timer runs: only while an election may be near. It serves nothing else, since heartbeats have a timer of
//! their own (see [`super::heartbeat`]), and it would wake every replica twenty times a second.

use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until};

use super::heartbeat::next;
use crate::raft_types::Raft;
use crate::transport::handler::Heard;
use crate::transport::peer_client::PeerClients;

/// Stops the timer while this replica leads, and while it has heard its leader within `election_ms_min`: it would not stand for election
/// sooner, nor soon after. Runs until the replica stops.
pub(crate) async fn keep(raft: Raft, heard: Heard, links: PeerClients) {
    let [patience, calm] =
        [links.timings.election_ms_min, links.timings.calm_ms()].map(Duration::from_millis);
    let mut server = raft.server_metrics();
    loop {
        let (leads, led) = {
            let now = server.borrow_and_update();
            (now.state == ServerState::Leader, now.vote.committed)
        };
        let now = Instant::now();
        // At a moment at which the node wakes anyway. Elections come later: after a lease and an election timeout.
        let until = heard.last().map(|at| next(links.since, calm, at + patience));
        let calm_until = until.filter(|until| led && *until > now);
        raft.runtime_config().tick(!leads && calm_until.is_none());
        tokio::select! {
            biased;
            changed = server.changed() => if changed.is_err() { return },
            () = sleep_until(calm_until.unwrap_or(now + patience)), if !leads => {}
        }
    }
}
