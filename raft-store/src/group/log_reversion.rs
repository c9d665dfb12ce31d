//! Handles members whose log has reverted, because their node was started on an old copy of its disk.
//!
//! Nothing on such a disk shows the loss, so the leader polls each member for its last log id. It removes a
//! member that has less than it acknowledged. The node's membership logic then adds the member back as a
//! learner, and promotes it once it has caught up.
//!
//! Left alone, openraft would keep sending entries that follow one the member lacks. Resending the lost
//! entries is not enough either: the member may also have forgotten votes, so two leaders could each find a
//! quorum. The removal is therefore committed by the other members alone. If one of them knows a newer
//! leader, it fails.
//!
//! The same task completes a joint membership change that an earlier leader left unfinished.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_types::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::VoteRequest;
use openraft::{ChangeMembers, ServerState};
use tokio::time::sleep_until;

use super::heartbeat::aligned_deadline;
use crate::ids::Peer;
use crate::raft_types::{LogId, Raft, Vote};
use crate::transport::peer_client::PeerClients;

/// How often to ask.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Looks after the others while this replica leads. Runs until it stops.
pub(crate) async fn run(raft: Raft, peers: PeerClients) {
    let mut server_metrics = raft.server_metrics();
    let (mut previous_joint, mut reported) = (None, BTreeSet::new());
    loop {
        while server_metrics.borrow_and_update().state != ServerState::Leader {
            reported.clear();
            if server_metrics.changed().await.is_err() {
                return;
            }
        }
        sleep_until(aligned_deadline(peers.heartbeat_origin, POLL_INTERVAL)).await;
        let members = raft.server_metrics().borrow_watched().membership_config.clone();
        let is_joint = members.membership().get_joint_config().len() > 1;
        let current_joint = is_joint.then(|| *members.log_id());
        if is_joint && current_joint == previous_joint {
            finish_joint_change(&raft, &peers).await;
        }
        previous_joint = current_joint;
        for member in find_reverted_members(&raft, &peers).await {
            remove_reverted_member(&raft, &peers, member, reported.insert(member)).await;
        }
    }
}

/// Ends a change of members that a leader before this one began and did not end: openraft leaves that to whoever asked for it. Until
/// then both the old and the new members must agree to everything.
async fn finish_joint_change(raft: &Raft, peers: &PeerClients) {
    let no_op_change = ChangeMembers::AddVoterIds(BTreeSet::new());
    if let Err(error) = raft.change_membership(no_op_change, false).await {
        tracing::warn!(replica = %peers.local, %error, "a change of members stays half-way");
    }
}

/// How far a member is.
pub(crate) struct MemberLog {
    /// Its last entry.
    pub last: Option<LogId>,
    /// How many it has yet to apply.
    pub unapplied: u64,
}

/// Of a member that follows the leader of `vote`. None: it does not, or it does not answer.
pub(crate) async fn query_member_log(
    peers: &PeerClients,
    member: MemberId,
    peer: &Peer,
    vote: Vote,
) -> Option<MemberLog> {
    // A vote that nobody asks for yet: given or not, it changes nothing there, and the answer names the last entry.
    let request = VoteRequest::new(Vote::new(vote.leader_id.term, peers.local.member), None);
    let (reply, unapplied) = peers.client_for(member, peer, true).request_vote(request, true).await.ok()?;
    // As long as it follows this leader, it drops nothing that the two agreed on.
    (reply.vote == vote).then_some(MemberLog { last: reply.last_log_id, unapplied })
}

/// Members that have less than they acknowledged, and that the others can do without: a voter only if this leader and those that have
/// all that they acknowledged are a majority. A change that cannot be committed would stop the group.
async fn find_reverted_members(raft: &Raft, peers: &PeerClients) -> Vec<MemberId> {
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
    reverted.filter(|member| has_quorum || !voters.contains(member)).collect()
}

/// `should_log`: nobody has been told yet.
async fn remove_reverted_member(raft: &Raft, peers: &PeerClients, member: MemberId, should_log: bool) {
    if should_log {
        let cause = "a member has lost entries that it had acknowledged: its disk is an old copy";
        tracing::error!(replica = %peers.local, %member, "{cause}; it votes again once it has caught up");
    }
    let is_voter =
        raft.server_metrics().borrow_watched().membership_config.voter_ids().any(|id| id == member);
    let members = [member].into();
    let change =
        if is_voter { ChangeMembers::RemoveVoters(members) } else { ChangeMembers::RemoveNodes(members) };
    if let Err(error) = raft.change_membership(change, false).await {
        tracing::warn!(replica = %peers.local, %member, %error, "it is still a member");
    }
}
