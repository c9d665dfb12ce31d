//! Decides when openraft's election timer runs. openraft knows neither of hibernation nor of stalls.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Random;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::heartbeat::next_tick;
use super::status::RaftState;
use crate::transport::handler::GroupHandler;
use crate::transport::peer_client::PeerClients;

/// Pauses the timer while this replica is the leader, has stalled, or has heard from its leader within
/// `election_ms_min`. No election timeout can expire during that time or soon after it. Runs until the
/// replica stops.
///
/// openraft does not see the heartbeats of a hibernating leader, and would campaign at once. After such a
/// heartbeat, the timer therefore stays paused for the whole lease and a random election timeout.
pub(crate) async fn run(
    handler: Arc<GroupHandler>,
    mut role: watch::Receiver<RaftState>,
    random: Arc<dyn Random>,
) {
    let raft = &handler.raft;
    let timings = &handler.peers.timings;
    let [election_min, lease, idle_interval] =
        [timings.election_ms_min, timings.election_ms_max, timings.idle_heartbeat_ms()]
            .map(Duration::from_millis);
    // Deadlines are rounded up to a heartbeat tick, when the node wakes anyway. This delays no election,
    // which starts only after the leader lease plus an election timeout.
    let aligned = |at| next_tick(handler.peers.heartbeat_origin, idle_interval, at);
    let server_metrics = raft.server_metrics();
    // The latest renewal of a hibernating leader's lease, and the time of the election if it is the last.
    let mut election: Option<(Instant, Instant)> = None;
    loop {
        let (is_leader, has_leader) = {
            let metrics = server_metrics.borrow_watched();
            (metrics.state == ServerState::Leader, metrics.vote.committed)
        };
        let now = Instant::now();
        election = handler.hibernation_lease().map(|renewed_at| {
            election.filter(|(at, _)| *at == renewed_at).unwrap_or_else(|| {
                let spread = random.below(timings.election_ms_max.saturating_sub(timings.election_ms_min));
                (renewed_at, renewed_at + lease + election_min + Duration::from_millis(spread))
            })
        });
        let hibernation_deadline = election.map(|(renewed_at, election_at)| {
            Some(aligned(renewed_at + lease))
                .filter(|at| now < *at && *at < election_at)
                .unwrap_or(election_at)
        });
        let deadline = handler.leader_contact.last().map(|at| aligned(at + election_min));
        let paused_until = deadline.max(hibernation_deadline).filter(|at| has_leader && *at > now);
        let should_run = !is_leader && paused_until.is_none() && may_campaign(&handler.peers);
        // Setting the switch wakes openraft even if it does not change.
        if raft.runtime_config().is_elect_enabled() != should_run {
            raft.runtime_config().elect(should_run);
        }
        tokio::select! {
            biased;
            changed = role.changed() => if changed.is_err() { return },
            () = sleep_until(paused_until.unwrap_or(now + election_min)), if !is_leader => {}
        }
    }
}

/// A stalled replica campaigns only if the others have failed to elect a leader. It may have the only
/// complete log, which it can then pass on.
fn may_campaign(peers: &PeerClients) -> bool {
    peers.progress.stall().is_none() || peers.quorum.missing_for() >= Some(3 * peers.timings.quorum_timeout())
}
