//! Handles members whose log has reverted, because their node was started on an old copy of its disk.
//!
//! Nothing on such a disk shows the loss, so the leader polls each member for its last log id. It removes a
//! member whose log is shorter than what that member acknowledged. The node's membership logic then adds the
//! member back as a learner, and promotes it once it has caught up.
//!
//! Without this, openraft would keep sending entries whose predecessor the member lacks. Resending the lost
//! entries is not enough either: the member may also have forgotten votes, so two leaders could each find a
//! quorum. The removal is therefore committed by the other members alone, and fails if one of them knows of a
//! newer leader. A voter without which they are no quorum stays, and is reported.
//!
//! The same task completes a joint membership change that an earlier leader left unfinished.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_types::{MemberId, StateMachine};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{ChangeMembers, ServerState};
use tokio::sync::watch;
use tokio::time::sleep_until;

use super::Group;
use super::heartbeat::aligned_deadline;
use super::members::change_membership;
use super::status::RaftState;
use crate::ids::Peer;
use crate::raft_types::{LogId, Raft, Vote};
use crate::transport::peer_client::{MemberProgress, PeerClients, Traffic};

const POLL_INTERVAL: Duration = Duration::from_secs(5);

impl<M: StateMachine> Group<M> {
    /// Returns whether `member` is a voter that has lost entries which it acknowledged to this leader, and
    /// that cannot be removed because the other voters that answer are no quorum.
    pub fn is_reverted_voter(&self, member: MemberId) -> bool {
        self.is_leader() && self.inner.peers.reverted_voters.lock().contains(&member)
    }
}

/// Polls the other members' logs while this replica is the leader. Runs until the replica stops.
pub(crate) async fn run(raft: Raft, peers: PeerClients, mut role: watch::Receiver<RaftState>) {
    let mut previous_joint = None;
    let mut reported = BTreeSet::new();
    loop {
        while raft.server_metrics().borrow_watched().state != ServerState::Leader {
            reported.clear();
            peers.reverted_voters.lock().clear();
            if role.changed().await.is_err() {
                return;
            }
        }
        sleep_until(aligned_deadline(peers.heartbeat_origin, POLL_INTERVAL)).await;
        // The checks of a hibernating leader compare the logs too, and wake it within this time.
        if peers.hibernation.duration() > Some(peers.timings.quorum_timeout()) {
            peers.reverted_voters.lock().clear();
            continue;
        }
        let members = raft.server_metrics().borrow_watched().membership_config.clone();
        let is_joint = members.membership().get_joint_config().len() > 1;
        let current_joint = is_joint.then(|| *members.log_id());
        if is_joint && current_joint == previous_joint {
            finish_joint_change(&raft, &peers).await;
        }
        previous_joint = current_joint;
        let (removable, needed) = find_reverted_members(&raft, &peers).await;
        *peers.reverted_voters.lock() = needed;
        for member in removable {
            remove_reverted_member(&raft, &peers, member, reported.insert(member)).await;
        }
    }
}

/// Leaves a joint configuration that has lasted a whole poll interval, by proposing a no-op membership
/// change.
///
/// openraft leaves the second step of a membership change to the call that started it, so a leader change can
/// strand the group in the joint configuration, where every commit needs a quorum of both voter sets.
async fn finish_joint_change(raft: &Raft, peers: &PeerClients) {
    let no_op_change = ChangeMembers::AddVoterIds(BTreeSet::new());
    if let Err(error) = change_membership(raft, peers, no_op_change).await {
        tracing::warn!(replica = %peers.local, %error, "cannot leave the joint configuration; will retry");
    }
}

/// A member's own report of its log position.
pub(crate) struct MemberLog {
    /// The id of its last entry, or `None` if its log is empty.
    pub last: Option<LogId>,
    pub progress: MemberProgress,
}

/// Queries a member's log position. Returns `None` if the member does not reply, or does not follow the
/// leader identified by `vote`.
pub(crate) async fn query_member_log(
    peers: &PeerClients,
    member: MemberId,
    peer: &Peer,
    vote: Vote,
) -> Option<MemberLog> {
    let client = peers.client_for(member, peer, Traffic::Control);
    let (reply, progress) = client.query_state(vote.leader_id.term).await.ok()?;
    // While the member follows this leader, it never legitimately truncates entries that it acknowledged to
    // it.
    (reply.vote == vote).then_some(MemberLog { last: reply.last_log_id, progress })
}

/// Returns the members whose log is shorter than what they acknowledged: those that can be removed safely,
/// and the others.
///
/// A voter is removable only if the leader and the intact voters form a quorum, because a membership change
/// that cannot commit would block the group.
async fn find_reverted_members(raft: &Raft, peers: &PeerClients) -> (Vec<MemberId>, Vec<MemberId>) {
    let metrics = raft.metrics().borrow_watched().clone();
    let acknowledged =
        metrics.replication.iter().flatten().filter(|(member, _)| **member != peers.local.member);
    let requests = acknowledged.filter_map(|(member, matched)| {
        let peer = metrics.membership_config.get_node(member)?;
        let matched = (*matched)?;
        Some(async move {
            let last = query_member_log(peers, *member, peer, metrics.vote).await?.last;
            Some((*member, last >= Some(matched)))
        })
    });
    let replies: Vec<(MemberId, bool)> =
        futures::future::join_all(requests).await.into_iter().flatten().collect();
    let voters: BTreeSet<MemberId> = metrics.membership_config.voter_ids().collect();
    let intact = replies.iter().filter(|(member, intact)| *intact && voters.contains(member)).count();
    let has_quorum = 2 * (intact + 1) > voters.len();
    let reverted = replies.into_iter().filter(|(_, intact)| !intact).map(|(member, _)| member);
    reverted.partition(|member| has_quorum || !voters.contains(member))
}

/// Removes `member` from the group. `should_log` is false if this leader has already reported its reversion.
async fn remove_reverted_member(raft: &Raft, peers: &PeerClients, member: MemberId, should_log: bool) {
    if should_log {
        tracing::error!(
            replica = %peers.local, %member,
            "a member has lost entries that it acknowledged, probably because its disk is an old copy; \
             removing it from the group until it has caught up again"
        );
    }
    let is_voter =
        raft.server_metrics().borrow_watched().membership_config.voter_ids().any(|id| id == member);
    let members = [member].into();
    let change =
        if is_voter { ChangeMembers::RemoveVoters(members) } else { ChangeMembers::RemoveNodes(members) };
    if let Err(error) = change_membership(raft, peers, change).await {
        tracing::warn!(replica = %peers.local, %member, %error, "cannot remove the reverted member");
    }
}
