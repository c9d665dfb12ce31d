//! When a leader sends heartbeats: at the same moments as all other leaders of its node. So an idle node wakes once for all
//! its groups, and what they have to say to a peer travels in one packet.
//!
//! While all members answer, two moments of three are left out. What bounds that is the leader's own lease, which ends `election_ms_max`
//! after the last heartbeat that a majority answered.

use std::time::Duration;

use flotilla_types::MemberId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::options::RaftTimings;
use crate::raft_types::Raft;
use crate::transport::peer_client::PeerClients;

/// Between two heartbeats that are not left out, as a rule.
pub(crate) const INTERVAL: Duration = Duration::from_millis(RaftTimings::CALM_MS);
/// How late timers may be, and the groups with what they say.
const BEGINNING: Duration = Duration::from_millis(5);

/// Sends heartbeats while this replica leads. Runs until the replica stops.
pub(crate) async fn send(raft: Raft, links: PeerClients) {
    let since = links.since;
    let [interval, calm] = [links.timings.heartbeat_ms, links.timings.calm_ms()].map(Duration::from_millis);
    let mut moment = since;
    // This changes with votes and members only: a follower sleeps here from one election to the next.
    let mut server = raft.server_metrics();
    loop {
        while server.borrow_and_update().state != ServerState::Leader {
            if server.changed().await.is_err() {
                return;
            }
            moment = next(since, interval, Instant::now());
        }
        sleep_until(moment).await;
        let begun = links.read_index_acks.number();
        // Whoever was deposed meanwhile sends nothing.
        if raft.trigger().heartbeat().await.is_err() {
            return;
        }
        let now = Instant::now();
        moment = next(since, interval, now);
        let members = server.borrow_watched().membership_config.clone();
        let others = members.nodes().map(|(member, _)| *member).filter(|id| *id != links.own.member);
        let others: Vec<MemberId> = others.collect();
        if timeout_at(moment, links.read_index_acks.all_heard(&others, begun)).await.is_ok() {
            moment = next(since, calm, now);
        }
    }
}

/// A moment about `wait` from now at which heartbeats are sent. What is not urgent is done then, and wakes nobody by itself.
pub(crate) fn moment_in(since: Instant, wait: Duration) -> Instant {
    next(since, INTERVAL, Instant::now() + wait.saturating_sub(INTERVAL / 2))
}

/// Whether a moment at which all groups send theirs has only just begun.
pub(crate) fn has_begun(since: Instant, interval: Duration, now: Instant) -> bool {
    next(since, interval, now) > now + interval.saturating_sub(BEGINNING)
}

/// The first moment after `now`.
pub(crate) fn next(since: Instant, interval: Duration, now: Instant) -> Instant {
    let passed = now.saturating_duration_since(since).as_millis() / interval.as_millis().max(1);
    let passed = u32::try_from(passed).unwrap_or(u32::MAX);
    since + interval * passed.saturating_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_leaders_of_a_node_beat_together() {
        let (since, interval) = (Instant::now(), Duration::from_millis(100));
        let at = |ms| next(since, interval, since + Duration::from_millis(ms)) - since;
        for (now, then) in [(0, 100), (99, 100), (100, 200), (101, 200), (1999, 2000)] {
            assert_eq!(at(now), Duration::from_millis(then), "at {now} ms");
        }
        let begins = |ms| has_begun(since, interval, since + Duration::from_millis(ms));
        assert_eq!([99, 100, 104, 105, 199, 201].map(begins), [false, true, true, false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn what_repeats_keeps_its_pace() {
        let since = Instant::now();
        for turn in 1..=5 {
            sleep_until(moment_in(since, INTERVAL)).await;
            assert_eq!(since.elapsed(), turn * INTERVAL);
            // What is done then takes a while.
            sleep_until(Instant::now() + Duration::from_millis(3)).await;
        }
    }
}
