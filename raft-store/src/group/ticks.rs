//! Pauses openraft's tick timer unless an election may be due. Heartbeats have their own timer
//! ([`super::heartbeat`]), so ticks are needed only for elections, and they would wake every replica twenty
//! times a second.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Random;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until};

use super::heartbeat::next_tick;
use crate::transport::handler::GroupHandler;

/// Pauses ticks while this replica is the leader, or has heard from its leader within `election_ms_min`. No
/// election timeout can expire during that time or soon after it. Runs until the replica stops.
///
/// openraft does not see the heartbeats of a hibernating leader, and would campaign at its first tick. After
/// such a heartbeat, ticks therefore stay paused for the whole lease and a random election timeout.
pub(crate) async fn run(handler: Arc<GroupHandler>, random: Arc<dyn Random>) {
    let raft = &handler.raft;
    let timings = &handler.peers.timings;
    let [election_min, lease, idle_interval] =
        [timings.election_ms_min, timings.election_ms_max, timings.idle_heartbeat_ms()]
            .map(Duration::from_millis);
    // Deadlines are rounded up to a heartbeat tick, when the node wakes anyway. This delays no election,
    // which starts only after the leader lease plus an election timeout.
    let aligned = |at| next_tick(handler.peers.heartbeat_origin, idle_interval, at);
    let mut server_metrics = raft.server_metrics();
    // The latest renewal of a hibernating leader's lease, and the time of the election if it is the last.
    let mut election: Option<(Instant, Instant)> = None;
    loop {
        let (is_leader, has_leader) = {
            let metrics = server_metrics.borrow_and_update();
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
        raft.runtime_config().tick(!is_leader && paused_until.is_none());
        tokio::select! {
            biased;
            changed = server_metrics.changed() => if changed.is_err() { return },
            () = sleep_until(paused_until.unwrap_or(now + election_min)), if !is_leader => {}
        }
    }
}
