//! Membership changes and leader transfer. Voters are changed by joint consensus (section 6 of the Raft
//! paper), unless all quorums of the old and the new voters overlap, as when one is added or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_types::{MemberId, StateMachine};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, InitializeError, RaftError};
use openraft::{ChangeMembers, Instant, RaftMetrics};

use super::log_reversion::MemberLog;
use super::propose::leader_hint;
use super::read::READ_TIMEOUT;
use super::status::Role;
use super::{Group, log_reversion};
use crate::code_probe;
use crate::error::MembershipError;
use crate::ids::Peer;
use crate::log::replica_log::next_index;
use crate::raft_types::{C, Raft};
use crate::transport::peer_client::PeerClients;
use crate::transport::snapshot::RESUME_TIMEOUT;

/// The most entries that the target of a leader transfer may have left to receive and apply. Entries in
/// flight reach the target before it campaigns.
pub const LEADER_LAG_MAX: u64 = 1000;
/// How long a leader transfer waits for the new leader, for example during a graceful shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1500);

/// A group's Raft membership.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members {
    /// The voters. In a joint configuration, the union of the old and new sets.
    pub voters: BTreeMap<MemberId, Peer>,
    /// The members that receive the log but do not vote.
    pub learners: BTreeMap<MemberId, Peer>,
    /// Whether the group is in a joint configuration.
    pub is_joint: bool,
    /// Whether this membership is committed and not joint.
    pub is_stable: bool,
}

impl Members {
    pub(crate) fn from_metrics(metrics: &RaftMetrics<C>) -> Self {
        let stored = &metrics.membership_config;
        let membership = stored.membership();
        let is_joint = membership.get_joint_config().len() > 1;
        let committed = metrics.local_committed.as_ref().map(|id| id.index);
        let is_stable = !is_joint && stored.log_id().as_ref().map(|id| id.index) <= committed;
        let voters: BTreeSet<MemberId> = membership.voter_ids().collect();
        let all = membership.nodes().map(|(id, peer)| (*id, peer.clone()));
        let (voting, learning) = all.partition(|(id, _)| voters.contains(id));
        Self { voters: voting, learners: learning, is_joint, is_stable }
    }
}

impl<M: StateMachine> Group<M> {
    /// Returns the latest membership in this replica's log, whether committed or not.
    pub fn members(&self) -> Members {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        Members::from_metrics(&metrics)
    }

    /// Bootstraps the group with `members` as its voters. Does nothing if this replica is already
    /// initialized.
    ///
    /// A group incarnation must be bootstrapped with only one set of members: the initial members that the
    /// controller recorded.
    ///
    /// # Errors
    /// [`MembershipError::Refused`] if `members` does not include this replica. [`MembershipError::Stopped`]
    /// if the replica has stopped.
    pub async fn initialize(&self, members: BTreeMap<MemberId, Peer>) -> Result<(), MembershipError> {
        match self.raft().initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::APIError(error)) => Err(MembershipError::Refused(error.to_string())),
            Err(RaftError::Fatal(_)) => Err(MembershipError::Stopped),
        }
    }

    /// Adds a learner. Does not wait for it to catch up; use [`Group::lag`] to follow its progress.
    ///
    /// # Errors
    /// The same as [`Group::change_members`].
    pub async fn add_learner(&self, member: MemberId, peer: Peer) -> Result<(), MembershipError> {
        let change = ChangeMembers::AddNodes([(member, peer)].into());
        change_membership(self.raft(), &self.inner.peers, change).await
    }

    /// Replaces the set of voters, and waits until the membership change is committed. New voters must
    /// already be learners. Voters that are left out are removed from the group.
    ///
    /// # Errors
    /// - [`MembershipError::NotLeader`] if this replica is not the leader, or loses leadership during the
    ///   change.
    /// - [`MembershipError::InProgress`] if an earlier change, or this leader's first entry, is not
    ///   committed yet.
    /// - [`MembershipError::Refused`] if the resulting membership is invalid.
    /// - [`MembershipError::Unknown`] if the membership change may or may not take effect.
    /// - [`MembershipError::Stopped`] if the replica has stopped.
    pub async fn change_members(&self, voters: BTreeSet<MemberId>) -> Result<(), MembershipError> {
        let change = ChangeMembers::ReplaceAllVoters(voters);
        let changed = change_membership(self.raft(), &self.inner.peers, change).await;
        changed.inspect(|()| self.inner.peers.faults.hit(code_probe::REPLICA_REPLACED))
    }

    /// Removes learners from the group.
    ///
    /// # Errors
    /// [`MembershipError::Refused`] if one of `members` is a voter. Otherwise the same as
    /// [`Group::change_members`].
    pub async fn remove_learners(&self, members: BTreeSet<MemberId>) -> Result<(), MembershipError> {
        change_membership(self.raft(), &self.inner.peers, ChangeMembers::RemoveNodes(members)).await
    }

    /// Updates the addresses of existing members in the Raft membership. Never adds a member.
    ///
    /// # Errors
    /// [`MembershipError::Refused`] if an id in `peers` is not a member. Otherwise the same as
    /// [`Group::change_members`].
    pub async fn update_peer_addresses(
        &self,
        peers: BTreeMap<MemberId, Peer>,
    ) -> Result<(), MembershipError> {
        let members = self.members();
        let known = |id: &MemberId| members.voters.contains_key(id) || members.learners.contains_key(id);
        if let Some(unknown) = peers.keys().find(|id| !known(id)) {
            return Err(MembershipError::Refused(format!("{unknown} is not a member")));
        }
        change_membership(self.raft(), &self.inner.peers, ChangeMembers::SetNodes(peers)).await
    }

    /// Returns each member's replication lag in entries, or `None` for a member whose match index is not
    /// known yet. Empty unless this replica is the leader.
    pub fn lag(&self) -> BTreeMap<MemberId, Option<u64>> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.map_or(0, |index| index + 1);
        let Some(replication) = &metrics.replication else { return BTreeMap::new() };
        let lag_of = |matched: &Option<crate::raft_types::LogId>| {
            matched.as_ref().map(|id| last.saturating_sub(id.index + 1))
        };
        replication.iter().map(|(id, matched)| (*id, lag_of(matched))).collect()
    }

    /// Returns whether this leader is sending a snapshot, or has an active member more than
    /// [`LEADER_LAG_MAX`] entries behind. A leader change would restart that catch-up with a new snapshot, so
    /// a member that has just installed one may be silent for as long as during the transfer.
    pub fn is_catching_up_member(&self) -> bool {
        let snapshots = &self.inner.peers.snapshot_progress;
        let mut active = self.active_members(RESUME_TIMEOUT);
        active.retain(|member| snapshots.has_installed(*member));
        active.extend(self.active_members(self.member_timeout()));
        let is_far_behind = |member, lag| active.contains(&member) && lag > Some(LEADER_LAG_MAX);
        self.lag().into_iter().any(|(member, lag)| snapshots.is_sending(member) || is_far_behind(member, lag))
    }

    /// Returns the members that replied to this leader within `timeout`, including the leader. Empty unless
    /// this replica is the leader.
    pub fn active_members(&self, timeout: Duration) -> BTreeSet<MemberId> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        active_members(&metrics, &self.inner.peers, timeout)
    }

    /// Returns how long a member may go without replying before the leader considers it inactive.
    pub fn member_timeout(&self) -> Duration {
        Duration::from_millis(3 * self.inner.peers.timings.election_ms_max)
    }

    /// Returns whether a quorum confirmed that this replica was the leader at some point after the call
    /// began. Waits at most as long as a read.
    pub async fn confirm_leadership(&self) -> bool {
        let confirmed = self.inner.reads.leadership.confirm();
        matches!(tokio::time::timeout(READ_TIMEOUT, confirmed).await, Ok(Ok(_)))
    }

    /// Transfers leadership to `member`. Returns `true` once another member is known to be the leader, or
    /// `false` after `TRANSFER_TIMEOUT`. Returns `true` at once if `member` is this replica.
    ///
    /// The target is checked first, because the leader stops accepting proposals when a transfer starts,
    /// whether or not the target takes over.
    ///
    /// # Errors
    /// - [`MembershipError::NotLeader`] if this replica is not the leader.
    /// - [`MembershipError::Refused`] if `member` is not a voter, does not reply, has lost entries, has
    ///   stalled, or is more than [`LEADER_LAG_MAX`] entries behind.
    /// - [`MembershipError::Stopped`] if the replica stops.
    pub async fn transfer_leader(&self, member: MemberId) -> Result<bool, MembershipError> {
        let mut raft_state = self.watch();
        if raft_state.borrow().role != Role::Leader {
            let leader = raft_state.borrow().leader.clone();
            return Err(MembershipError::NotLeader { leader });
        }
        if member == self.id().member {
            return Ok(true);
        }
        if let Some(reason) = transfer_blocker(self.raft(), &self.inner.peers, member).await {
            let message = format!("cannot transfer leadership to member {member}: {reason}");
            return Err(MembershipError::Refused(message));
        }
        start_transfer(self.raft(), &self.inner.peers, member).await?;
        // The new leader is known once its first append has arrived.
        let has_new_leader = |current: &super::status::RaftState| {
            current.role != Role::Leader
                && current.leader.as_ref().is_some_and(|(id, _)| *id != self.id().member)
        };
        let new_leader = raft_state.wait_for(has_new_leader);
        let transferred = match tokio::time::timeout(TRANSFER_TIMEOUT, new_leader).await {
            Ok(result) => result.map(|_| true).map_err(|_| MembershipError::Stopped)?,
            Err(_) => false,
        };
        if transferred {
            self.inner.peers.faults.hit(code_probe::LEADER_TRANSFERRED);
        }
        Ok(transferred)
    }

    /// Transfers leadership to the [best](Group::best_transfer_target) eligible voter, as
    /// [`Group::transfer_leader`] does.
    /// Also returns `true` if there is no other active voter to transfer to.
    ///
    /// # Errors
    /// The same as [`Group::transfer_leader`]. [`MembershipError::Refused`] means that every active voter was
    /// ineligible.
    pub async fn transfer_leader_to_best(&self) -> Result<bool, MembershipError> {
        self.transfer_leader_among(self.members().voters.into_keys().collect()).await
    }

    /// Like [`Group::transfer_leader_to_best`], but considers only `candidates`.
    ///
    /// # Errors
    /// The same as [`Group::transfer_leader_to_best`].
    pub async fn transfer_leader_among(
        &self,
        mut candidates: BTreeSet<MemberId>,
    ) -> Result<bool, MembershipError> {
        let mut outcome = Ok(true);
        // Inactive voters are skipped, because they could not take over.
        while let Some(target) = self.best_transfer_target(&candidates) {
            outcome = self.transfer_leader(target).await;
            if !matches!(outcome, Err(MembershipError::Refused(_))) {
                break;
            }
            candidates.remove(&target);
        }
        outcome
    }

    /// Waits up to `timeout` for the current leader to commit an entry of its own term.
    ///
    /// A former leader calls this before it shuts down. All writes wait for that first commit, which may take
    /// longer without this replica's acknowledgement.
    pub async fn wait_for_new_leader_commit(&self, timeout: Duration) {
        let mut committed = self.raft().watch_commit_progress();
        let term = self.watch().borrow().term;
        let committed_in_term = async {
            while committed.get().is_none_or(|id| id.leader_id.term < term) {
                if committed.changed().await.is_err() {
                    return;
                }
            }
        };
        // A timeout is not an error: the caller shuts down either way.
        let _ = tokio::time::timeout(timeout, committed_in_term).await;
    }

    /// Returns the active member of `members` with the least lag, excluding this replica. One on a
    /// [slow node](crate::Store::set_slow_nodes) comes last.
    pub fn best_transfer_target(&self, members: &BTreeSet<MemberId>) -> Option<MemberId> {
        let lag = self.lag();
        let active = self.active_members(self.member_timeout());
        let is_eligible = |id: &&MemberId| **id != self.id().member && active.contains(id);
        let lag_of = |id: &&MemberId| lag.get(id).copied().flatten().unwrap_or(u64::MAX);
        // The tie-break depends on the gid, so that a node that shuts down spreads its leaders over its
        // peers.
        let count = members.len().max(1) as u64;
        let tie_break = |id: &&MemberId| id.get().wrapping_add(self.id().gid.get()) % count;
        let voters = self.members().voters;
        let slow_nodes = self.store().slow_nodes.lock();
        let is_slow = |id: &&MemberId| voters.get(id).is_some_and(|peer| slow_nodes.contains(&peer.node));
        members.iter().filter(is_eligible).min_by_key(|id| (is_slow(id), lag_of(id), tie_break(id))).copied()
    }
}

/// Wakes the group, and waits until `change` is committed. A voter that it demotes leaves the group.
///
/// openraft refuses it until the leader has committed an entry of its own term. An earlier leader may have
/// appended another change that this one has never seen, and could otherwise still win an election with it:
/// the completion and the rollback of a joint membership have quorums that do not overlap.
pub(super) async fn change_membership(
    raft: &Raft,
    peers: &PeerClients,
    change: ChangeMembers<MemberId, Peer>,
) -> Result<(), MembershipError> {
    peers.wake(raft).await;
    raft.change_membership(change, false).await.map(drop).map_err(membership_error)
}

/// Starts a leader transfer and ends the hibernation. The leader accepts no writes from now on, so if the
/// transfer fails, the followers must miss its heartbeats and elect another.
pub(super) async fn start_transfer(
    raft: &Raft,
    peers: &PeerClients,
    to: MemberId,
) -> Result<(), MembershipError> {
    let started = raft.trigger().transfer_leader(to).await;
    peers.hibernation.interrupt();
    started.map_err(|_| MembershipError::Stopped)
}

/// Returns why `member` cannot take over leadership now, or `None` if it can.
///
/// The member is queried directly. Its match index is not reliable, because it may since have restarted from
/// an old copy of its disk.
pub(super) async fn transfer_blocker(raft: &Raft, peers: &PeerClients, member: MemberId) -> Option<String> {
    let metrics = raft.metrics().borrow_watched().clone();
    let local_next = next_index(&peers.log.bounds().last);
    let Some(peer) = Members::from_metrics(&metrics).voters.remove(&member) else {
        return Some("it is not a voter".to_owned());
    };
    let Some(MemberLog { last, progress }) =
        log_reversion::query_member_log(peers, member, &peer, metrics.vote).await
    else {
        return Some("it does not reply to this leader; check its disk and network".to_owned());
    };
    let acknowledged = metrics.replication.and_then(|all| all.get(&member).copied().flatten());
    match local_next.saturating_sub(next_index(&last)).saturating_add(progress.unapplied) {
        _ if last < acknowledged => Some("it has lost entries that it acknowledged".to_owned()),
        _ if progress.is_stalled => Some("it has stalled; flotilla status shows why".to_owned()),
        lag if lag > LEADER_LAG_MAX => {
            Some(format!("it is {lag} entries behind; retry when it has caught up"))
        }
        _ => None,
    }
}

/// See [`Group::active_members`].
pub(super) fn active_members(
    metrics: &RaftMetrics<C>,
    peers: &PeerClients,
    timeout: Duration,
) -> BTreeSet<MemberId> {
    let Some(heartbeats) = &metrics.heartbeat else { return BTreeSet::new() };
    let others = heartbeats
        .iter()
        .filter(|(_, last_ack)| last_ack.is_some_and(|last_ack| last_ack.elapsed() <= timeout));
    let hibernating =
        peers.hibernation.confirmed_within(timeout).into_iter().filter(|id| heartbeats.contains_key(id));
    others.map(|(member, _)| *member).chain(hibernating).chain([metrics.id]).collect()
}

fn membership_error(error: RaftError<C, ClientWriteError<C>>) -> MembershipError {
    match error {
        RaftError::Fatal(_) => MembershipError::Stopped,
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            MembershipError::NotLeader { leader: leader_hint(forward) }
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            error @ (ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)),
        )) => MembershipError::InProgress(error.to_string()),
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            MembershipError::Refused(error.to_string())
        }
        RaftError::APIError(error) => MembershipError::Unknown(error.to_string()),
    }
}
