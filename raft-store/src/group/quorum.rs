//! Whether a replica is in contact with a quorum, and which members do not answer it.
//!
//! * A **leader** has a quorum if a quorum of voters has elected or acknowledged it within
//!   [`RaftTimings::quorum_timeout`]. Its Raft role does not show that, because openraft keeps a partitioned
//!   leader in its role until it learns of a higher term.
//! * **Any other replica** has a quorum if such a leader has contacted it within that time. Each append and
//!   heartbeat says whether its sender has one, because a leader and a follower of a group of five can reach
//!   each other and still be a minority.
//! * A member is **silent** from the first heartbeat or vote request that it leaves unanswered. A leader asks
//!   all members, and a voter without a leader asks the other voters for pre-votes, so the replicas that lack
//!   a quorum know who is missing. A follower with a leader sends no requests.
//!
//! These facts are reported, and a leader that reaches no quorum [pauses replication](super::heartbeat).
//! They also show [outages](super::outage). Safety does not depend on them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{MemberId, NodeId, StateMachine};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Group;
use super::options::RaftTimings;
use super::outage::Outage;
use super::status::Role;
use crate::log::replica_log::next_index;
use crate::raft_types::Raft;

/// The shortest pause between two checks of [`Group::wait_replicated`].
const REPLICATION_POLL_MIN: Duration = Duration::from_millis(5);

/// What a replica knows of its contact with another member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemberContact {
    /// The other member.
    pub member: MemberId,
    /// The node that hosts it.
    pub node: NodeId,
    /// Whether it votes.
    pub is_voter: bool,
    /// For how long it has not answered this replica. `None` if it answers, if it has been silent only
    /// briefly, or if this replica has nothing to ask it.
    pub silent_for: Option<Duration>,
    /// The time since its last answer, or `None` if this replica remembers none.
    pub answered_ago: Option<Duration>,
    /// How far its wall clock is from this node's, if an answer in the last minute showed that they disagree.
    pub clock_skew: Option<Duration>,
}

/// Whether a leader may send heartbeats, entries and snapshots, all of which reset election timers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Replication {
    Running,
    Paused,
}

/// Records one replica's contact with a quorum and with each member.
pub(crate) struct QuorumTracker {
    timeout: Duration,
    /// A member that has not been asked for this long is forgotten. A leader without a quorum suspends its
    /// heartbeats for half as long.
    forget_after: Duration,
    opened_at: Instant,
    state: Mutex<State>,
    replication: watch::Sender<Replication>,
}

#[derive(Default)]
struct State {
    /// The latest time at which the replica is known to have had a quorum.
    quorum_at: Option<Instant>,
    /// Whether the sender of the latest append or heartbeat had no quorum.
    is_leader_isolated: bool,
    members: BTreeMap<MemberId, Exchange>,
    outage: Option<Outage>,
    /// The latest term for which a working leader has made this replica its successor.
    transferred_term: Option<u64>,
}

impl State {
    /// Returns the time from the last contact with a quorum until `at`.
    fn gap_until(&self, at: Instant) -> Duration {
        self.quorum_at.map_or(Duration::MAX, |last| at.saturating_duration_since(last))
    }

    /// Records an outage, or merges it into one that has not been reported.
    fn add_outage(&mut self, duration: Duration, has_ended: bool) {
        let duration = self.outage.map_or(duration, |earlier| earlier.duration.max(duration));
        let has_ended = has_ended && self.outage.is_none_or(|earlier| earlier.has_ended);
        self.outage = Some(Outage { duration, noticed_at: Instant::now(), has_ended });
    }
}

#[derive(Clone, Copy)]
struct Exchange {
    asked_at: Instant,
    unanswered_since: Option<Instant>,
    answered_at: Option<Instant>,
    /// When the member last answered a leader check, which it does even if its log hangs.
    checked_at: Option<Instant>,
}

impl QuorumTracker {
    pub fn new(timings: &RaftTimings) -> Self {
        Self {
            timeout: timings.quorum_timeout(),
            forget_after: Duration::from_millis(2 * timings.quorum_probe_ms()),
            opened_at: Instant::now(),
            state: Mutex::default(),
            replication: watch::Sender::new(Replication::Running),
        }
    }

    /// Records that a quorum has just elected this replica.
    pub fn on_elected(&self) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let gap = state.gap_until(now);
        state.add_outage(gap, false);
        state.quorum_at = Some(now);
    }

    /// Records that this leader has applied the first entry of its term.
    pub fn on_term_applied(&self) {
        if let Some(outage) = &mut self.state.lock().outage {
            *outage = Outage { noticed_at: Instant::now(), has_ended: true, ..*outage };
        }
    }

    /// Records that the leader of `term` works, and is transferring its leadership to this replica.
    pub fn on_transfer(&self, term: u64) {
        self.state.lock().transferred_term = term.checked_add(1);
    }

    /// Returns the outage that this leader of `term` has not reported, or that still lasts.
    pub fn outage(&self, term: u64) -> Option<Outage> {
        let mut state = self.state.lock();
        if state.transferred_term == Some(term) {
            state.outage.take_if(|outage| outage.duration <= self.timeout);
        }
        let now = Instant::now();
        let gap = state.gap_until(now);
        // The reply that ends it may have arrived, although `refresh` has not seen it yet.
        let lasting =
            (gap > self.timeout).then_some(Outage { duration: gap, noticed_at: now, has_ended: true });
        lasting.or(state.outage)
    }

    /// Forgets `outage`, unless it has not ended or another has followed.
    pub fn on_outage_reported(&self, outage: Outage) {
        self.state.lock().outage.take_if(|current| *current == outage && outage.has_ended);
    }

    /// Records that a quorum has answered requests that this leader sent at `at`.
    pub fn on_quorum(&self, at: Instant) {
        let mut state = self.state.lock();
        let gap = state.gap_until(at);
        if gap > self.timeout {
            state.add_outage(gap, true);
        }
        state.quorum_at = state.quorum_at.max(Some(at));
    }

    /// Returns the time since the replica last had a quorum, or `None` if it never had one.
    pub fn time_since_quorum(&self) -> Option<Duration> {
        self.state.lock().quorum_at.map(|at| at.elapsed())
    }

    /// Takes the time of a quorum's last acknowledgement from openraft, if this replica is the leader.
    pub fn refresh(&self, raft: &Raft) {
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return;
        }
        let acked_ago = match metrics.membership_config.membership().voter_ids().eq([metrics.id]) {
            true => Some(Duration::ZERO),
            false => metrics.last_quorum_acked.map(|acked| acked.elapsed()),
        };
        if let Some(at) = acked_ago.and_then(|ago| Instant::now().checked_sub(ago)) {
            self.on_quorum(at);
        }
    }

    /// Records whether the sender of an append or a heartbeat says that it has no quorum.
    pub fn set_leader_isolated(&self, is_isolated: bool) {
        self.state.lock().is_leader_isolated = is_isolated;
    }

    /// Records that this replica has accepted an append or a heartbeat at `now`.
    pub fn on_leader_accepted(&self, now: Instant) {
        let mut state = self.state.lock();
        if !state.is_leader_isolated {
            state.quorum_at = Some(now);
            state.outage = None;
        }
    }

    /// Records that a heartbeat or a vote request was sent to `member` at `now`.
    pub fn on_request(&self, member: MemberId, now: Instant) {
        let members = &mut self.state.lock().members;
        members.retain(|_, exchange| now.duration_since(exchange.asked_at) <= self.forget_after);
        let new = Exchange { asked_at: now, unanswered_since: None, answered_at: None, checked_at: None };
        let exchange = members.entry(member).or_insert(new);
        exchange.asked_at = now;
        exchange.unanswered_since.get_or_insert(now);
    }

    /// Records any answer of `member`.
    pub fn on_answer(&self, member: MemberId) {
        if let Some(exchange) = self.state.lock().members.get_mut(&member) {
            exchange.unanswered_since = None;
            exchange.answered_at = Some(Instant::now());
        }
    }

    /// Records that `member` has answered a leader check. While replication is paused, the checks replace the
    /// heartbeats, so the answer also ends the member's silence.
    pub fn on_check_answered(&self, member: MemberId) {
        if let Some(exchange) = self.state.lock().members.get_mut(&member) {
            exchange.checked_at = Some(Instant::now());
        }
        if self.is_paused() {
            self.on_answer(member);
        }
    }

    /// Returns whether `local` and the members that have answered anything within `time` are a quorum of each
    /// set of `voters`. A refusal counts, because it takes a heartbeat to tell openraft of a later term.
    pub fn reaches_quorum(&self, local: MemberId, voters: &[BTreeSet<MemberId>], time: Duration) -> bool {
        let state = self.state.lock();
        let is_recent =
            |it: &Exchange| it.answered_at.max(it.checked_at).is_some_and(|at| at.elapsed() < time);
        let answers =
            |voter: &&MemberId| **voter == local || state.members.get(*voter).is_some_and(is_recent);
        voters.iter().all(|voters| 2 * voters.iter().filter(answers).count() > voters.len())
    }

    /// Pauses or resumes replication.
    pub(super) fn set_replication(&self, new: Replication) {
        self.replication.send_if_modified(|current| std::mem::replace(current, new) != new);
    }

    /// Returns whether this leader must send nothing that resets an election timer.
    pub fn is_paused(&self) -> bool {
        *self.replication.borrow() == Replication::Paused
    }

    /// Waits until replication is not paused.
    pub async fn wait_until_resumed(self: Arc<Self>) {
        let mut replication = self.replication.subscribe();
        // This cannot fail, because `self` holds the sender.
        let _ = replication.wait_for(|current| *current == Replication::Running).await;
    }

    /// Returns the time since the replica last had a quorum or was opened, or `None` if it has one.
    pub fn missing_for(&self) -> Option<Duration> {
        match self.state.lock().quorum_at {
            Some(at) => Some(at.elapsed()).filter(|elapsed| *elapsed > self.timeout),
            None => Some(self.opened_at.elapsed()),
        }
    }

    /// Returns for how long `member` has been silent, and the time since its last answer.
    fn contact(&self, member: MemberId) -> (Option<Duration>, Option<Duration>) {
        let exchange = self.state.lock().members.get(&member).copied();
        let Some(exchange) = exchange.filter(|it| it.asked_at.elapsed() <= self.forget_after) else {
            return (None, None);
        };
        (exchange.unanswered_since.map(|at| at.elapsed()), exchange.answered_at.map(|at| at.elapsed()))
    }
}

impl<M: StateMachine> Group<M> {
    /// Returns whether this replica leads a quorum that has answered within two election timeouts, or has
    /// heard from such a leader within that time. A replica that is cut off has none, even if its group does.
    pub fn has_quorum(&self) -> bool {
        self.quorum_missing_for().is_none()
    }

    /// Returns `None` if this replica [has a quorum](Self::has_quorum). Otherwise returns the time since it
    /// last had one, or since it was opened.
    pub fn quorum_missing_for(&self) -> Option<Duration> {
        let tracker = &self.inner.peers.quorum;
        tracker.refresh(self.raft());
        let has_stopped = self.inner.raft_state.borrow().role == Role::Stopped;
        tracker.missing_for().or(has_stopped.then_some(Duration::ZERO))
    }

    /// Waits for about `limit` at most, until each voter that is not silent has stored the entries that this
    /// leader has applied so far.
    pub async fn wait_replicated(&self, limit: Duration) {
        let started = Instant::now();
        let applied_next = *self.inner.replica.applied_next.borrow();
        while started.elapsed() < limit && self.has_live_voter_before(applied_next) {
            tokio::time::sleep(REPLICATION_POLL_MIN.max(started.elapsed() / 10)).await;
        }
    }

    fn has_live_voter_before(&self, end: u64) -> bool {
        let replication = self.raft().metrics().borrow_watched().replication.clone().unwrap_or_default();
        let is_behind = |member: MemberId| replication.get(&member).is_some_and(|id| next_index(id) < end);
        self.contacts().iter().any(|it| it.is_voter && it.silent_for.is_none() && is_behind(it.member))
    }

    /// Returns this replica's contact with each other member.
    pub fn contacts(&self) -> Vec<MemberContact> {
        // A slow answer is no silence. Once the quorum is gone, the missing members must be named at once.
        let silence_min = match (self.has_quorum(), self.is_leader()) {
            (true, true) => self.member_timeout(),
            (true, false) => Duration::MAX,
            (false, _) => Duration::from_millis(self.inner.peers.timings.election_ms_min),
        };
        let membership = self.raft().server_metrics().borrow_watched().membership_config.clone();
        self.inner.peers.clocks.forget_samples_if_slept(self.inner.store.suspended_ms());
        let others = membership.nodes().filter(|(member, _)| **member != self.id().member);
        others
            .map(|(&member, peer)| {
                let (silent_for, answered_ago) = self.inner.peers.quorum.contact(member);
                MemberContact {
                    member,
                    node: peer.node,
                    is_voter: membership.voter_ids().any(|voter| voter == member),
                    silent_for: silent_for.filter(|silence| *silence >= silence_min),
                    answered_ago,
                    clock_skew: self.inner.peers.clocks.skew_of(member, self.inner.store.clock_ms()),
                }
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn leader_reaches_a_quorum_only_with_recent_answers_from_each_set_of_voters() {
        let tracker = QuorumTracker::new(&RaftTimings::default());
        let time = Duration::from_secs(1);
        let voters = |last: u64| (1..=last).map(MemberId).collect::<BTreeSet<_>>();
        let reaches = |sets: &[BTreeSet<MemberId>]| tracker.reaches_quorum(MemberId(1), sets, time);
        (2..=5).for_each(|member| tracker.on_request(MemberId(member), Instant::now()));
        tracker.on_check_answered(MemberId(2));
        assert!(reaches(&[voters(3)]));
        assert!(!reaches(&[voters(3), voters(5)]));
        tracker.on_answer(MemberId(5));
        assert!(reaches(&[voters(3), voters(5)]));
        tokio::time::advance(time).await;
        assert!(!reaches(&[voters(3)]));
    }
}
