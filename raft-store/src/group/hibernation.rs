//! Hibernation: an idle group stops its Raft heartbeats, so that none of its tasks has to run.
//!
//! ```text
//!            the log is committed and unchanged for a while, and a quorum answers
//!   awake  ---------------------------------------------------------------------->  hibernating
//!          <----------------------------------------------------------------------
//!            a proposal, a membership change or a leader transfer; a member out of sync; no quorum
//! ```
//!
//! Failures must still be noticed as early as before. One task per node therefore lists all hibernating
//! leaders in one [leader check](crate::transport::leader_check) per peer node, at the interval of idle
//! heartbeats. A follower that has exactly the leader's log counts that as a heartbeat. It refuses votes for
//! the duration of the leader lease, and campaigns at the [usual time](super::election_timer) if the checks
//! stop. Unlike quiescence based on node liveness, this also notices a single replica that has stopped.
//!
//! Reads do not wake a group, because they need only leader checks. The first write waits for one round of
//! heartbeats, since openraft accepts proposals only while it knows of a recent quorum.
//!
//! Hibernation changes only when heartbeats are sent and elections start, so safety does not depend on it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{MemberId, StateMachine};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Group;
use super::heartbeat::next_tick;
use crate::code_probe;
use crate::ids::ReplicaId;
use crate::raft_types::{LogId, Raft, StoredMembership, Vote};
use crate::transport::leader_check::sender::Check;
use crate::transport::peer_client::PeerClients;

/// One replica's hibernation state.
#[derive(Default)]
pub(crate) struct Hibernation {
    state: Mutex<State>,
    interrupted: Notify,
}

#[derive(Default)]
struct State {
    /// Whether something has needed the group awake since [`Hibernation::take_activity`].
    is_active: bool,
    /// Set while this replica is a hibernating leader.
    leader: Option<HibernatingLeader>,
    /// When this leader last woke, until openraft's lease has been renewed.
    woken_at: Option<Instant>,
    /// When the latest check that each member confirmed was sent.
    confirmed_at: BTreeMap<MemberId, Instant>,
    /// The hibernating leader, and when this replica last heard from it or, as that leader, from a quorum.
    lease: Option<(Vote, Instant)>,
}

/// What a hibernating leader tells the members.
pub(super) struct HibernatingLeader {
    pub vote: Vote,
    pub last: LogId,
    pub membership: Arc<StoredMembership>,
    /// When the last Raft heartbeat was sent.
    pub since: Instant,
    /// When the latest checks were queued.
    pub checked_at: Instant,
}

impl Hibernation {
    /// Ends the leader's hibernation, or postpones it.
    pub fn interrupt(&self) {
        let mut state = self.state.lock();
        state.is_active = true;
        if state.leader.take().is_some() {
            state.woken_at = Some(Instant::now());
            self.interrupted.notify_waiters();
        }
    }

    /// Returns whether [`Self::interrupt`] was called since the previous call.
    pub(super) fn take_activity(&self) -> bool {
        std::mem::take(&mut self.state.lock().is_active)
    }

    /// Returns for how long this replica has been a hibernating leader.
    pub fn duration(&self) -> Option<Duration> {
        self.state.lock().leader.as_ref().map(|leader| leader.since.elapsed())
    }

    /// Returns the members that have confirmed a check that was sent within `timeout`.
    pub(super) fn confirmed_within(&self, timeout: Duration) -> Vec<MemberId> {
        let state = self.state.lock();
        state.confirmed_at.iter().filter(|(_, at)| at.elapsed() <= timeout).map(|(id, _)| *id).collect()
    }

    /// Records that the leader with `vote` was known to be alive at `at`.
    pub fn renew_lease(&self, vote: Vote, at: Instant) {
        self.state.lock().lease = Some((vote, at));
    }

    /// Forgets the lease of the leader with `vote`, which is handing over its leadership.
    pub fn end_lease(&self, vote: Vote) {
        self.state.lock().lease.take_if(|(holder, _)| *holder == vote);
    }

    /// Returns when the lease of the leader with `vote` was last renewed during a hibernation.
    pub fn lease_renewed_at(&self, vote: Vote) -> Option<Instant> {
        self.state.lock().lease.filter(|(holder, _)| *holder == vote).map(|(_, at)| at)
    }
}

impl PeerClients {
    /// Wakes the group, and waits until openraft accepts proposals. It times out after the duration of a
    /// lease, and leaves the refusal to openraft.
    pub(super) async fn wake(&self, raft: &Raft) {
        self.hibernation.interrupt();
        let Some(woken_at) = self.hibernation.state.lock().woken_at else { return };
        let lease = Duration::from_millis(self.timings.election_ms_max);
        let mut metrics = raft.metrics();
        let renewed = metrics.wait_until(|metrics| {
            metrics.state != ServerState::Leader
                || metrics.membership_config.voter_ids().eq([metrics.id])
                || metrics.last_quorum_acked.is_some_and(|acked| acked.elapsed() <= lease / 2)
        });
        drop(timeout_at(woken_at + lease, Box::pin(renewed)).await);
        self.hibernation.state.lock().woken_at.take_if(|at| *at == woken_at);
    }

    /// Hibernates until the group is needed again. Returns at once if it has been needed since
    /// [`Hibernation::take_activity`].
    pub(super) async fn hibernate(&self, leader: HibernatingLeader) {
        let interrupted = self.hibernation.interrupted.notified();
        {
            let mut state = self.hibernation.state.lock();
            if state.is_active {
                return;
            }
            state.confirmed_at.retain(|member, _| leader.membership.get_node(member).is_some());
            state.lease = Some((leader.vote, leader.since));
            state.leader = Some(leader);
        }
        let _registration = Registration::new(self);
        self.faults.hit(code_probe::GROUP_HIBERNATED);
        interrupted.await;
        self.faults.hit(code_probe::GROUP_WOKEN);
    }

    /// Records that `member` is in sync with the hibernating leader with `vote`, as of a check sent at `at`.
    pub fn on_hibernation_confirmed(&self, member: MemberId, vote: Vote, at: Instant) {
        let state = &mut *self.hibernation.state.lock();
        state.confirmed_at.insert(member, at);
        let Some(leader) = state.leader.as_ref().filter(|leader| leader.vote == vote) else { return };
        // The checks of one round leave at slightly different times, and all after this one.
        let round = at.min(leader.checked_at);
        let has_confirmed = |voter: &MemberId| {
            *voter == self.local.member || state.confirmed_at.get(voter).is_some_and(|at| *at >= round)
        };
        let voters = || leader.membership.voter_ids();
        if 2 * voters().filter(has_confirmed).count() > voters().count() {
            state.lease = Some((vote, state.lease.map_or(round, |(_, renewed)| renewed.max(round))));
            self.quorum.on_quorum(round);
        }
    }

    /// Sends this hibernating leader's checks, or wakes it if no quorum has confirmed the previous ones.
    fn check_members(&self, now: Instant, interval: Duration) {
        let mut state = self.hibernation.state.lock();
        let renewed_at = state.lease.map(|(_, at)| at);
        let Some(leader) = &mut state.leader else { return };
        let is_sole_voter = leader.membership.voter_ids().eq([self.local.member]);
        if renewed_at < Some(leader.checked_at) && !is_sole_voter {
            // After a stall of this node, two ticks may be too close together for a reply.
            let has_waited = now - leader.checked_at >= interval / 2;
            drop(state);
            if has_waited {
                self.faults.hit(code_probe::HIBERNATION_LOST_QUORUM);
                self.hibernation.interrupt();
            }
            return;
        }
        if is_sole_voter {
            self.quorum.on_quorum(now);
        }
        leader.checked_at = now;
        let vote = leader.vote;
        let hibernating_at = Some(leader.last);
        let membership = leader.membership.clone();
        drop(state);
        for (&member, peer) in membership.nodes().filter(|(member, _)| **member != self.local.member) {
            self.streams.checks.send(peer, Check { peers: self.clone(), member, vote, hibernating_at });
        }
    }
}

/// The hibernating leaders of a node. `None` while their task is not running.
#[derive(Default)]
pub(crate) struct HibernatingGroups(Mutex<Option<BTreeMap<ReplicaId, PeerClients>>>);

impl HibernatingGroups {
    /// Checks the members of all hibernating groups at each tick, until there are no such groups.
    async fn run(self: Arc<Self>, origin: Instant, interval: Duration) {
        loop {
            sleep_until(next_tick(origin, interval, Instant::now())).await;
            let mut groups = self.0.lock();
            let now = Instant::now();
            groups.take_if(|groups| groups.is_empty());
            let Some(groups) = &*groups else { return };
            groups.values().for_each(|peers| peers.check_members(now, interval));
        }
    }
}

/// A leader's entry in [`HibernatingGroups`]. Dropping it ends the hibernation.
struct Registration<'a>(&'a PeerClients);

impl<'a> Registration<'a> {
    fn new(peers: &'a PeerClients) -> Self {
        let mut groups = peers.hibernating_groups.0.lock();
        if groups.is_none() {
            let interval = Duration::from_millis(peers.timings.idle_heartbeat_ms());
            peers.spawner.spawn(peers.hibernating_groups.clone().run(peers.heartbeat_origin, interval));
        }
        groups.get_or_insert_default().insert(peers.local, peers.clone());
        Self(peers)
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.hibernation.interrupt();
        if let Some(groups) = &mut *self.0.hibernating_groups.0.lock() {
            groups.remove(&self.0.local);
        }
    }
}

impl<M: StateMachine> Group<M> {
    /// Returns whether the group hibernates: it is idle, and its leader sends no Raft heartbeats. It still
    /// serves reads, notices failures as early as otherwise, and wakes for the next write.
    pub fn is_hibernating(&self) -> bool {
        let handler = &self.inner.handler;
        let is_latest_contact = |at| handler.leader_contact.last() == Some(at) && !self.is_leader_silent();
        self.inner.peers.hibernation.duration().is_some()
            || handler.hibernation_lease().is_some_and(is_latest_contact)
    }
}
