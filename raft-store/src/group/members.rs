//! Changing who belongs to a group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_env::failpoints::probe;
use flotilla_types::{MemberId, StateMachine};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, InitializeError, RaftError};
use openraft::{ChangeMembers, Instant, RaftMetrics};

use super::log_reversion::MemberLog;
use super::propose::leader_hint;
use super::status::Role;
use super::{Group, log_reversion};
use crate::error::MembershipError;
use crate::ids::Peer;
use crate::log::replica::{ReplicaLog, next_index};
use crate::raft_types::{C, Raft};
use crate::transport::peer_client::PeerClients;

/// How many entries a voter may lack, or have yet to apply, that is to lead: what is on its way arrives before it stands.
pub const LEADER_LAG_MAX: u64 = 1000;

/// Who belongs to a group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Members {
    /// Those whose votes count. While members change, those of the old and of the new set.
    pub voters: BTreeMap<MemberId, Peer>,
    /// Those that only receive the log.
    pub learners: BTreeMap<MemberId, Peer>,
    /// Whether a change is under way.
    pub is_joint: bool,
    /// Whether these members are committed, and no change is under way.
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
    /// Who belongs to the group, as far as this replica knows. The newest members known count, committed or not.
    pub fn members(&self) -> Members {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        Members::from_metrics(&metrics)
    }

    /// Makes a new group of `members`, all of them voters. Exactly once in the group's life, under the controller's
    /// record; a replica whose log is not empty has been initialised and stays as it is.
    pub async fn initialize(&self, members: BTreeMap<MemberId, Peer>) -> Result<(), MembershipError> {
        match self.raft().initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::APIError(error)) => Err(MembershipError::Refused(error.to_string())),
            Err(RaftError::Fatal(_)) => Err(MembershipError::Stopped),
        }
    }

    /// Adds a member that receives the log and does not vote. Does not wait until it has caught up: see
    /// [`Group::lag`].
    pub async fn add_learner(&self, member: MemberId, peer: Peer) -> Result<(), MembershipError> {
        self.raft().add_learner(member, peer, false).await.map(drop).map_err(membership_error)
    }

    /// Makes exactly `voters` the voters. New ones must be learners; those that are left out are removed.
    pub async fn change_members(&self, voters: BTreeSet<MemberId>) -> Result<(), MembershipError> {
        let change = ChangeMembers::ReplaceAllVoters(voters);
        let changed = self.raft().change_membership(change, false).await.map(drop).map_err(membership_error);
        changed.inspect(|()| self.inner.faults.hit(probe::REPLICA_REPLACED))
    }

    /// Removes members that do not vote.
    pub async fn remove_learners(&self, members: BTreeSet<MemberId>) -> Result<(), MembershipError> {
        let change = ChangeMembers::RemoveNodes(members);
        self.raft().change_membership(change, true).await.map(drop).map_err(membership_error)
    }

    /// Records another address for members that are there. Ids that are not members are refused: this must never
    /// add anyone.
    pub async fn update_peer_addresses(
        &self,
        peers: BTreeMap<MemberId, Peer>,
    ) -> Result<(), MembershipError> {
        let members = self.members();
        let known = |id: &MemberId| members.voters.contains_key(id) || members.learners.contains_key(id);
        if let Some(unknown) = peers.keys().find(|id| !known(id)) {
            return Err(MembershipError::Refused(format!("{unknown} is not a member")));
        }
        let change = ChangeMembers::SetNodes(peers);
        self.raft().change_membership(change, true).await.map(drop).map_err(membership_error)
    }

    /// How many entries each other member is behind, if this replica leads; none for one that was not heard of.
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

    /// Whether this leader brings a member up to date that is far behind. Another leader would begin with a new snapshot.
    pub fn is_catching_up_member(&self) -> bool {
        let active = self.active_members(self.member_timeout());
        let is_far_behind =
            |member, lag| lag > Some(LEADER_LAG_MAX) || self.inner.peers.snapshot_progress.is_sending(member);
        self.lag().into_iter().any(|(member, lag)| active.contains(&member) && is_far_behind(member, lag))
    }

    /// The members that answered this leader within so long, itself included; none on a replica that does not lead.
    pub fn active_members(&self, timeout: Duration) -> BTreeSet<MemberId> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        active_members(&metrics, timeout)
    }

    /// How long a member may be silent before this leader counts it as away.
    pub fn member_timeout(&self) -> Duration {
        Duration::from_millis(3 * self.inner.timings.election_ms_max)
    }

    /// Whether this replica was the leader at some moment after the call, which a majority has confirmed.
    pub async fn confirm_leadership(&self) -> bool {
        let timeout = Duration::from_millis(self.inner.timings.read_ms_max);
        let confirmed = self.inner.reads.leadership.confirm();
        matches!(tokio::time::timeout(timeout, confirmed).await, Ok(Ok(_)))
    }

    /// Asks `member` to lead, and waits until this replica does not, or the time is up. Whether it worked; it has if
    /// `member` is this replica. Only a voter that answers and has nearly everything is asked: from then on this leader takes no
    /// commands, whether the other one takes over or not.
    pub async fn transfer_leader(&self, member: MemberId) -> Result<bool, MembershipError> {
        let mut progress = self.watch();
        if progress.borrow().role != Role::Leader {
            let leader = progress.borrow().leader.clone();
            return Err(MembershipError::NotLeader { leader });
        }
        if member == self.id().member {
            return Ok(true);
        }
        if let Some(reason) = transfer_blocker(self.raft(), &self.inner.log, &self.inner.peers, member).await
        {
            return Err(MembershipError::Refused(format!("{member} cannot lead: {reason}")));
        }
        self.raft().trigger().transfer_leader(member).await.map_err(|_| MembershipError::Stopped)?;
        let timeout = Duration::from_millis(self.inner.timings.leader_transfer_ms_max);
        // The new leader is known once its first append has arrived.
        let has_new_leader = |current: &super::status::RaftState| {
            current.role != Role::Leader
                && current.leader.as_ref().is_some_and(|(id, _)| *id != self.id().member)
        };
        let transferred = match tokio::time::timeout(timeout, progress.wait_for(has_new_leader)).await {
            Ok(result) => result.map(|_| true).map_err(|_| MembershipError::Stopped)?,
            Err(_) => false,
        };
        if transferred {
            self.inner.faults.hit(probe::LEADER_TRANSFERRED);
        }
        Ok(transferred)
    }

    /// Asks the voter that is least behind to lead, and waits as [`Group::transfer_leader`] does; the next one if that cannot. Whether
    /// it worked; also if there is nobody else to lead.
    pub async fn transfer_leader_to_best(&self) -> Result<bool, MembershipError> {
        let mut candidates = self.members().voters.into_keys().collect();
        let mut outcome = Ok(true);
        // A silent one could not take over.
        while let Some(target) = self.best_transfer_target(&candidates) {
            outcome = self.transfer_leader(target).await;
            if !matches!(outcome, Err(MembershipError::Refused(_))) {
                break;
            }
            candidates.remove(&target);
        }
        outcome
    }

    /// Waits until the present leader has committed an entry of its own, at most so long. All writers wait for that entry, and without this
    /// replica it might take longer.
    pub async fn wait_for_new_leader_commit(&self, timeout: Duration) {
        let (mut committed, term) = (self.raft().watch_commit_progress(), self.watch().borrow().term);
        let committed_in_term = async {
            while committed.get().is_none_or(|id| id.leader_id.term < term) {
                if committed.changed().await.is_err() {
                    return;
                }
            }
        };
        // Whoever leaves does so all the same.
        let _ = tokio::time::timeout(timeout, committed_in_term).await;
    }

    /// The one of these that is least behind, other than this replica, and answers.
    pub fn best_transfer_target(&self, members: &BTreeSet<MemberId>) -> Option<MemberId> {
        let (lag, active) = (self.lag(), self.active_members(self.member_timeout()));
        let is_eligible = |id: &&MemberId| **id != self.id().member && active.contains(id);
        let lag_of = |id: &&MemberId| lag.get(id).copied().flatten().unwrap_or(u64::MAX);
        // Among equals each group has another order: a node that leaves does not hand everything to the same one.
        let count = members.len().max(1) as u64;
        let tie_break = |id: &&MemberId| id.get().wrapping_add(self.id().gid.get()) % count;
        members.iter().filter(is_eligible).min_by_key(|id| (lag_of(id), tie_break(id))).copied()
    }
}

/// Why a member could not take over now. What it acknowledged once does not say what it has: it may be another process by now, on
/// an old copy of its disk.
pub(super) async fn transfer_blocker(
    raft: &Raft,
    log: &ReplicaLog,
    peers: &PeerClients,
    member: MemberId,
) -> Option<String> {
    let metrics = raft.metrics().borrow_watched().clone();
    let local_next = next_index(&log.bounds().last);
    let Some(peer) = Members::from_metrics(&metrics).voters.remove(&member) else {
        return Some("it is not a voter".to_owned());
    };
    let Some(MemberLog { last, unapplied }) =
        log_reversion::query_member_log(peers, member, &peer, metrics.vote).await
    else {
        return Some("it does not answer; retry when it does".to_owned());
    };
    let acknowledged = metrics.replication.and_then(|all| all.get(&member).copied().flatten());
    match local_next.saturating_sub(next_index(&last)).saturating_add(unapplied) {
        _ if last < acknowledged => Some("it has forgotten entries that it had".to_owned()),
        lag if lag > LEADER_LAG_MAX => {
            Some(format!("it is {lag} entries behind; retry when it has caught up"))
        }
        _ => None,
    }
}

/// See [`Group::heard`].
pub(super) fn active_members(metrics: &RaftMetrics<C>, timeout: Duration) -> BTreeSet<MemberId> {
    let Some(heartbeats) = &metrics.heartbeat else { return BTreeSet::new() };
    let others = heartbeats
        .iter()
        .filter(|(_, last_ack)| last_ack.is_some_and(|last_ack| last_ack.elapsed() <= timeout));
    others.map(|(member, _)| *member).chain([metrics.id]).collect()
}

fn membership_error(error: RaftError<C, ClientWriteError<C>>) -> MembershipError {
    match error {
        RaftError::Fatal(_) => MembershipError::Stopped,
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => {
            MembershipError::NotLeader { leader: leader_hint(forward) }
        }
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            error @ ChangeMembershipError::InProgress(_),
        )) => MembershipError::InProgress(error.to_string()),
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            MembershipError::Refused(error.to_string())
        }
        RaftError::APIError(error) => MembershipError::Unknown(error.to_string()),
    }
}
