//! Schedules a leader's heartbeats on node-wide ticks, in place of openraft's per-group timer.
//!
//! All leaders on a node send their heartbeats at the same instants. An idle node therefore wakes once for
//! all its groups, and the heartbeats for one peer node share a message.
//!
//! While all members reply, the leader skips two of every three ticks. The interval is limited by the
//! leader's lease, which expires `election_ms_max` after the last heartbeat that a quorum acknowledged.

use std::time::Duration;

use flotilla_types::MemberId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::options::RaftTimings;
use crate::raft_types::Raft;
use crate::transport::peer_client::PeerClients;

/// The heartbeat interval while all members reply, with default timings.
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_millis(RaftTimings::IDLE_HEARTBEAT_MS);
/// How long after a tick a heartbeat still belongs to that tick. Allows for timer and scheduling delays.
const TICK_WINDOW: Duration = Duration::from_millis(5);

/// Sends heartbeats while this replica is the leader. Runs until the replica stops.
pub(crate) async fn run(raft: Raft, peers: PeerClients) {
    let origin = peers.heartbeat_origin;
    let [interval, idle_interval] =
        [peers.timings.heartbeat_ms, peers.timings.idle_heartbeat_ms()].map(Duration::from_millis);
    let mut deadline = origin;
    // Server metrics change only with the role, vote or membership, so a follower sleeps from one election to
    // the next.
    let mut server_metrics = raft.server_metrics();
    loop {
        while server_metrics.borrow_and_update().state != ServerState::Leader {
            if server_metrics.changed().await.is_err() {
                return;
            }
            deadline = next_tick(origin, interval, Instant::now());
        }
        sleep_until(deadline).await;
        // The heartbeats tell the followers whether this leader has a quorum.
        peers.quorum.refresh(&raft);
        let start_sequence = peers.read_index_acks.next_sequence();
        // openraft ignores the trigger if this replica has lost leadership in the meantime.
        if raft.trigger().heartbeat().await.is_err() {
            return;
        }
        let now = Instant::now();
        deadline = next_tick(origin, interval, now);
        let members = server_metrics.borrow_watched().membership_config.clone();
        let others = members.nodes().map(|(member, _)| *member).filter(|id| *id != peers.local.member);
        let others: Vec<MemberId> = others.collect();
        if timeout_at(deadline, peers.read_index_acks.wait_for_all(&others, start_sequence)).await.is_ok() {
            deadline = next_tick(origin, idle_interval, now);
        }
    }
}

/// Returns the idle heartbeat tick closest to `delay` from now. Periodic work scheduled for that instant
/// causes no extra wake-up.
pub(crate) fn aligned_deadline(origin: Instant, delay: Duration) -> Instant {
    next_tick(origin, IDLE_INTERVAL, Instant::now() + delay.saturating_sub(IDLE_INTERVAL / 2))
}

/// Returns whether `now` is within [`TICK_WINDOW`] after a tick.
pub(crate) fn is_at_tick(origin: Instant, interval: Duration, now: Instant) -> bool {
    next_tick(origin, interval, now) > now + interval.saturating_sub(TICK_WINDOW)
}

/// Returns the first tick strictly after `now`. Ticks are `interval` apart, starting at `origin`.
pub(crate) fn next_tick(origin: Instant, interval: Duration, now: Instant) -> Instant {
    let ticks = now.saturating_duration_since(origin).as_millis() / interval.as_millis().max(1);
    let ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
    origin + interval * ticks.saturating_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_align_to_node_wide_ticks() {
        let (origin, interval) = (Instant::now(), Duration::from_millis(100));
        let at = |ms| next_tick(origin, interval, origin + Duration::from_millis(ms)) - origin;
        for (now, expected) in [(0, 100), (99, 100), (100, 200), (101, 200), (1999, 2000)] {
            assert_eq!(at(now), Duration::from_millis(expected), "at {now} ms");
        }
        let at_tick = |ms| is_at_tick(origin, interval, origin + Duration::from_millis(ms));
        assert_eq!([99, 100, 104, 105, 199, 201].map(at_tick), [false, true, true, false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn aligned_deadlines_do_not_drift() {
        let origin = Instant::now();
        for tick in 1..=5 {
            sleep_until(aligned_deadline(origin, IDLE_INTERVAL)).await;
            assert_eq!(origin.elapsed(), tick * IDLE_INTERVAL);
            // Simulates the work done at the tick.
            sleep_until(Instant::now() + Duration::from_millis(3)).await;
        }
    }
}
