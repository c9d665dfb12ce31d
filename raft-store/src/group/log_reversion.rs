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

use super::heartbeat::moment_in;
use crate::ids::Peer;
use crate::raft_types::{LogId, Raft, Vote};
use crate::transport::peer_client::PeerClients;

/// How often to ask.
const INTERVAL: Duration = Duration::from_secs(5);

/// Looks after the others while this replica leads. Runs until it stops.
pub(crate) async fn watch(raft: Raft, links: PeerClients) {
    let mut server = raft.server_metrics();
    let (mut half_way, mut told) = (None, BTreeSet::new());
    loop {
        while server.borrow_and_update().state != ServerState::Leader {
            told.clear();
            if server.changed().await.is_err() {
                return;
            }
        }
        sleep_until(moment_in(links.since, INTERVAL)).await;
        let members = raft.server_metrics().borrow_watched().membership_config.clone();
        let changing = members.membership().get_joint_config().len() > 1;
        let now = changing.then(|| *members.log_id());
        if changing && now == half_way {
            finish(&raft, &links).await;
        }
        half_way = now;
        for member in forgetful(&raft, &links).await {
            exclude(&raft, &links, member, told.insert(member)).await;
        }
    }
}

/// Ends a change of members that a leader before this one began and did not end: openraft leaves that to whoever asked for it. Until
/// then both the old and the new members must agree to everything.
async fn finish(raft: &Raft, links: &PeerClients) {
    let nobody_else = ChangeMembers::AddVoterIds(BTreeSet::new());
    if let Err(error) = raft.change_membership(nobody_else, false).await {
        tracing::warn!(replica = %links.own, %error, "a change of members stays half-way");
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
pub(crate) async fn member_log(
    links: &PeerClients,
    member: MemberId,
    peer: &Peer,
    vote: Vote,
) -> Option<MemberLog> {
    // A vote that nobody asks for yet: given or not, it changes nothing there, and the answer names the last entry.
    let question = VoteRequest::new(Vote::new(vote.leader_id.term, links.own.member), None);
    let (answer, unapplied) = links.link(member, peer, true).ask(question, true).await.ok()?;
    // As long as it follows this leader, it drops nothing that the two agreed on.
    (answer.vote == vote).then_some(MemberLog { last: answer.last_log_id, unapplied })
}

/// Members that have less than they acknowledged, and that the others can do without: a voter only if this leader and those that have
/// all that they acknowledged are a majority. A change that cannot be committed would stop the group.
async fn forgetful(raft: &Raft, links: &PeerClients) -> Vec<MemberId> {
    let metrics = raft.metrics().borrow_watched().clone();
    let acknowledged =
        metrics.replication.iter().flatten().filter(|(member, _)| **member != links.own.member);
    let asked = acknowledged.filter_map(|(member, matched)| {
        let peer = metrics.membership_config.get_node(member)?;
        let matched = (*matched)?;
        Some(async move {
            let last = member_log(links, *member, peer, metrics.vote).await?.last;
            Some((*member, last >= Some(matched)))
        })
    });
    let answers: Vec<(MemberId, bool)> =
        futures::future::join_all(asked).await.into_iter().flatten().collect();
    let voters: BTreeSet<MemberId> = metrics.membership_config.voter_ids().collect();
    let whole = answers.iter().filter(|(member, whole)| *whole && voters.contains(member)).count();
    let majority = 2 * (whole + 1) > voters.len();
    let forgetful = answers.into_iter().filter(|(_, whole)| !whole).map(|(member, _)| member);
    forgetful.filter(|member| majority || !voters.contains(member)).collect()
}

/// `first`: nobody has been told yet.
async fn exclude(raft: &Raft, links: &PeerClients, member: MemberId, first: bool) {
    if first {
        let cause = "a member has lost entries that it had acknowledged: its disk is an old copy";
        tracing::error!(replica = %links.own, %member, "{cause}; it votes again once it has caught up");
    }
    let votes = raft.server_metrics().borrow_watched().membership_config.voter_ids().any(|id| id == member);
    let members = [member].into();
    let change =
        if votes { ChangeMembers::RemoveVoters(members) } else { ChangeMembers::RemoveNodes(members) };
    if let Err(error) = raft.change_membership(change, false).await {
        tracing::warn!(replica = %links.own, %member, %error, "it is still a member");
    }
}
