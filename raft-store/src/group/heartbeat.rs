//! Schedules a leader's heartbeats on node-wide ticks, in place of openraft's per-group timer.
//!
//! All leaders on a node send their heartbeats at the same instants. An idle node therefore wakes once for
//! all its groups, and the heartbeats for one peer node share a message.
//!
//! While all members reply, the leader skips two of every three ticks. The interval is limited by the
//! leader's lease, which expires `election_ms_max` after the last heartbeat that a quorum acknowledged. A
//! group that stays idle [hibernates](super::hibernation).
//!
//! A leader whose lease has expired may still reach some members, if only in one direction. Each heartbeat,
//! append or snapshot resets their election timers, which could keep a connected quorum from electing a new
//! leader. It therefore sends leader checks, which reset nothing, and pauses all replication unless a quorum
//! answers. This replaces etcd's CheckQuorum, because openraft keeps such a leader in its role.

use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use flotilla_types::MemberId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::hibernation::HibernatingLeader;
use super::options::RaftTimings;
use super::quorum::Replication;
use super::status::RaftState;
use crate::raft_types::Raft;
use crate::transport::leader_check::sender::Check;
use crate::transport::peer_client::PeerClients;
use crate::transport::read_index_acks::has_quorum;

/// The heartbeat interval while all members reply, with default timings.
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_millis(RaftTimings::IDLE_HEARTBEAT_MS);

/// Sends heartbeats while this replica is the leader. Runs until the replica stops.
pub(crate) async fn run(raft: Raft, peers: PeerClients, mut role: watch::Receiver<RaftState>) {
    let origin = peers.heartbeat_origin;
    let [interval, idle_interval] =
        [peers.timings.heartbeat_ms, peers.timings.idle_heartbeat_ms()].map(Duration::from_millis);
    let mut deadline = origin;
    let mut active_at = Instant::now();
    let mut last_entry = None;
    let mut checking_since = None;
    let mut server_metrics = raft.server_metrics();
    loop {
        while server_metrics.borrow_and_update().state != ServerState::Leader {
            checking_since = None;
            peers.quorum.set_replication(Replication::Running);
            // A follower's server metrics change with each append, but `role` lets it sleep until an
            // election.
            if role.changed().await.is_err() {
                return;
            }
            deadline = next_tick(origin, interval, Instant::now());
        }
        // Even an expired timer would wait for the next millisecond, and a write is waiting for a woken
        // group.
        if deadline > Instant::now() {
            sleep_until(deadline).await;
        }
        // The heartbeats tell the followers whether this leader has a quorum.
        peers.quorum.refresh(&raft);
        let start_sequence = peers.read_index_acks.next_sequence();
        let now = Instant::now();
        deadline = next_tick(origin, interval, now);
        let last = peers.log.bounds().last;
        if peers.hibernation.take_activity() | (std::mem::replace(&mut last_entry, last) != last) {
            active_at = now;
        }
        checking_since = check_quorum(&raft, &peers, checking_since.unwrap_or(now));
        if peers.quorum.is_paused() || is_suspended(peers.quorum.time_since_quorum(), &peers.timings) {
            continue;
        }
        // openraft ignores the trigger if this replica has lost its leadership, or is transferring it.
        if raft.trigger().heartbeat().await.is_err() {
            return;
        }
        let members = server_metrics.borrow_watched().membership_config.clone();
        peers.round_trips.on_heartbeat(peers.local.member, &members.voter_ids().collect::<Vec<_>>());
        let others = members.nodes().map(|(member, _)| *member).filter(|id| *id != peers.local.member);
        let others: Vec<MemberId> = others.collect();
        if timeout_at(deadline, peers.read_index_acks.wait_for_all(&others, start_sequence)).await.is_ok() {
            deadline = next_tick(origin, idle_interval, now);
        }
        let is_idle = now - active_at >= peers.timings.idle_before_hibernation()
            || peers.faults.fires(failpoint::EARLY_HIBERNATION);
        if is_idle && let Some(leader) = ready_to_hibernate(&raft, &peers, start_sequence, now) {
            peers.quorum.on_quorum(now);
            tokio::select! {
                biased;
                // The role, the vote or the membership has changed, or the replica has stopped.
                _ = server_metrics.changed() => {}
                () = peers.hibernate(leader) => {}
            }
            deadline = origin;
        }
    }
}

/// Sends leader checks if the lease has expired, and pauses or resumes replication. `since` is the time of
/// the first of these checks. Returns it, or `None` if the lease is valid.
fn check_quorum(raft: &Raft, peers: &PeerClients, since: Instant) -> Option<Instant> {
    let quorum = &peers.quorum;
    let lease = Duration::from_millis(peers.timings.election_ms_max);
    let metrics = raft.server_metrics().borrow_watched().clone();
    if metrics.state != ServerState::Leader || quorum.time_since_quorum().is_none_or(|age| age < lease) {
        quorum.set_replication(Replication::Running);
        return None;
    }
    let members = &metrics.membership_config;
    // The first checks get time for their answers, because this process may only have been stopped briefly.
    let is_isolated = since.elapsed() >= Duration::from_millis(peers.timings.heartbeat_reply_ms_max())
        && !quorum.reaches_quorum(metrics.id, members.get_joint_config(), lease);
    quorum.set_replication(if is_isolated { Replication::Paused } else { Replication::Running });
    for (&member, peer) in members.nodes().filter(|(member, _)| **member != metrics.id) {
        if is_isolated {
            quorum.on_request(member, Instant::now());
        }
        let check = Check { peers: peers.clone(), member, vote: metrics.vote, hibernating_at: None };
        peers.streams.checks.send(peer, check);
    }
    Some(since)
}

/// Returns the state in which this leader may hibernate, if its whole log is committed and a quorum has
/// acknowledged the heartbeat that it sent at `since`.
fn ready_to_hibernate(
    raft: &Raft,
    peers: &PeerClients,
    start_sequence: u64,
    since: Instant,
) -> Option<HibernatingLeader> {
    let metrics = raft.server_metrics().borrow_watched().clone();
    let bounds = peers.log.bounds();
    let vote = bounds.vote?;
    let last = bounds.last?;
    let membership = metrics.membership_config;
    let voters = membership.get_joint_config();
    let term = vote.leader_id.term;
    // The checks of reads count as acknowledgements too. They must not let a leader hibernate whose transfer
    // has failed: it accepts no writes, and its followers have to miss it.
    let is_ready = (metrics.state, metrics.vote) == (ServerState::Leader, vote)
        && peers.quorum.missing_for().is_none()
        && (bounds.committed, last.leader_id.term) == (Some(last), term)
        && matches!(&voters[..], [voters] if voters.contains(&metrics.id))
        && has_quorum(&peers.read_index_acks.watch().borrow(), metrics.id, term, start_sequence, voters);
    is_ready.then_some(HibernatingLeader { vote, last, membership, since, checked_at: since })
}

/// Returns whether a leader whose last quorum was `age` ago must not send heartbeats now.
///
/// A quorum may answer leader checks and yet acknowledge no heartbeat in time, because of a hung log or slow
/// links. To let the others elect a new leader, it alternately suspends and sends its heartbeats. This is
/// the rule of openraft's `quorum_loss_probe_interval`, which would mistake hibernation for a lost quorum.
fn is_suspended(age: Option<Duration>, timings: &RaftTimings) -> bool {
    let since_expiry = age.and_then(|age| age.checked_sub(Duration::from_millis(timings.election_ms_max)));
    since_expiry
        .is_some_and(|time| (time.as_millis() / u128::from(timings.quorum_probe_ms())).is_multiple_of(2))
}

/// Returns the idle heartbeat tick closest to `delay` from now. Periodic work scheduled for that instant
/// causes no extra wake-up.
pub(crate) fn aligned_deadline(origin: Instant, delay: Duration) -> Instant {
    next_tick(origin, IDLE_INTERVAL, Instant::now() + delay.saturating_sub(IDLE_INTERVAL / 2))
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
        let origin = Instant::now();
        let interval = Duration::from_millis(100);
        let at = |ms| next_tick(origin, interval, origin + Duration::from_millis(ms)) - origin;
        for (now, expected) in [(0, 100), (99, 100), (100, 200), (101, 200), (1999, 2000)] {
            assert_eq!(at(now), Duration::from_millis(expected), "at {now} ms");
        }
    }

    #[test]
    fn leader_without_quorum_alternately_suspends_and_sends_heartbeats() {
        let suspended = |ms| is_suspended(Some(Duration::from_millis(ms)), &RaftTimings::default());
        assert_eq!(
            [0, 649, 650, 3249, 3250, 5849, 5850].map(suspended),
            [false, false, true, true, false, false, true]
        );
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
