//! Makes a [stalled](super::progress) leader hand its leadership to a member that does better.
//!
//! The leader asks the other voters first. If they are about as slow, the cause is the load and not this
//! node, and it stays. Safety does not depend on any of this, because the usual voting rules apply.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_types::MemberId;
use flotilla_types::mutants::{self, Mutant};
use futures::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::TransferLeaderRequest;
use tokio::time::{sleep, timeout};

use super::members::{LEADER_LAG_MAX, start_transfer};
use super::progress::{StallCause, TICK};
use crate::raft_types::{LogId, Raft};
use crate::transport::peer_client::{MemberProgress, PeerClient, PeerClients, Traffic};

/// A leader that has achieved nothing for this long steps down even if it sees no quorum for its successor,
/// which may reach voters that the leader does not.
const HOPELESS_AFTER: Duration = Duration::from_millis(4500);
/// The longest time for which slow links count as a stall. The whole network may be that slow.
const SLOW_LINKS_TIME_MAX: Duration = Duration::from_secs(600);

/// Another voter's answer.
struct Voter {
    member: MemberId,
    last: Option<LogId>,
    progress: MemberProgress,
}

/// Runs until the replica stops. Sleeps unless the replica is stalled.
pub(super) async fn run(raft: Raft, peers: PeerClients) {
    loop {
        peers.progress.stalled.notified().await;
        if !mutants::is_injected(Mutant::StalledLeaderStays) {
            Box::pin(step_down(&raft, &peers)).await;
        }
        // A follower sends too little to notice when its links have recovered, so it probes them.
        if peers.progress.has_slow_links.load(Ordering::Relaxed) {
            let voters = other_voters(&raft, &peers);
            let mut slow = 0;
            for voter in &voters {
                slow += usize::from(peers.streams.probes.is_slow(voter).await);
            }
            let is_recent = peers.progress.stall().is_none_or(|it| it.since.elapsed() < SLOW_LINKS_TIME_MAX);
            peers.progress.has_slow_links.store(is_recent && 2 * slow > voters.len(), Ordering::Relaxed);
        }
    }
}

pub(crate) fn other_voters(raft: &Raft, peers: &PeerClients) -> Vec<PeerClient> {
    let membership = raft.server_metrics().borrow_watched().membership_config.clone();
    let others = membership.voter_ids().filter(|member| *member != peers.local.member);
    others.filter_map(|id| Some(peers.client_for(id, membership.get_node(&id)?, Traffic::Control))).collect()
}

/// Transfers the leadership if this replica is a stalled leader and has a successor.
async fn step_down(raft: &Raft, peers: &PeerClients) {
    let metrics = raft.server_metrics().borrow_watched().clone();
    let vote = metrics.vote;
    let term = vote.leader_id.term;
    if metrics.state != ServerState::Leader || *peers.progress.deposed_in.borrow() == Some(term) {
        return;
    }
    let clients = other_voters(raft, peers);
    let mut requests = Vec::new();
    for client in &clients {
        requests.push(client.query_state(term));
    }
    let replies = join_all(requests).await;
    // On a hung log, openraft waits forever to save the later vote, and does not publish its new role.
    let mut is_deposed = peers.log.bounds().vote.is_some_and(|own| own.leader_id.term > term);
    let mut voters = Vec::new();
    for (client, reply) in clients.iter().zip(replies) {
        let Ok((reply, progress)) = reply else { continue };
        is_deposed |= reply.vote.committed && reply.vote.leader_id.term > term;
        if reply.vote == vote {
            voters.push(Voter { member: client.target, last: reply.last_log_id, progress });
        }
    }
    if is_deposed {
        peers.progress.deposed_in.send_replace(Some(term));
        return peers.hibernation.interrupt();
    }
    let Some(stall) = peers.progress.stall() else { return };
    // Spread the groups of this node over the others, and try another voter in the next term.
    let rotation = peers.local.gid.get().wrapping_add(term) as usize % voters.len().max(1);
    voters.rotate_left(rotation);
    let delay = peers.progress.delay();
    let is_hopeless =
        delay >= HOPELESS_AFTER && !peers.streams.appends.is_transferring(peers.local.gid, HOPELESS_AFTER);
    let presumed = if is_hopeless { clients.len() - voters.len() } else { 0 };
    let successor = choose_successor(stall.cause, delay, &voters, presumed, clients.len() + 1);
    let Some(mut client) = clients.into_iter().find(|client| Some(client.target) == successor) else {
        return;
    };
    tracing::warn!(
        replica = %peers.local, peer = client.peer.node.get(),
        "this leader is stepping down, because {}", stall.cause.description()
    );
    peers.progress.has_slow_links.fetch_or(stall.cause == StallCause::Commit, Ordering::Relaxed);
    drop(timeout(TICK, start_transfer(raft, peers, client.target)).await);
    sleep(TICK).await;
    if peers.log.bounds().vote == Some(vote) {
        // openraft is blocked, or the successor waits for entries that do not arrive. If it wins without
        // them, they were not committed.
        let request = TransferLeaderRequest::new(vote, client.target, None);
        drop(RaftNetworkV2::transfer_leader(&mut client, request, RPCOption::new(TICK)).await);
    }
}

/// Returns the voter that should replace a leader whose work is late by `delay`, if any. `voter_count`
/// includes the leader and the voters that have not answered, of which `presumed` are assumed to work.
fn choose_successor(
    cause: StallCause,
    delay: Duration,
    voters: &[Voter],
    presumed: usize,
    voter_count: usize,
) -> Option<MemberId> {
    let does_better = |voter: &&Voter| {
        !voter.progress.is_stalled && (cause == StallCause::Links || 2 * voter.progress.recent_delay < delay)
    };
    // The members through which a successor could commit.
    let usable = match cause {
        StallCause::Disk | StallCause::Apply => voters.len() + 1,
        StallCause::Log => voters.len(),
        StallCause::Links | StallCause::Commit => voters.iter().filter(does_better).count(),
    };
    let candidates = voters.iter().filter(does_better).filter(|it| it.progress.unapplied <= LEADER_LAG_MAX);
    candidates
        .max_by_key(|voter| voter.last)
        .filter(|_| 2 * (usable + presumed) > voter_count)
        .map(|voter| voter.member)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the successor in a group of three, given the delays in seconds. A delay of 3 is a stall.
    fn successor(cause: StallCause, delay: u64, others: &[u64]) -> Option<u64> {
        let voter = |(delay, member): (&u64, u64)| {
            let recent_delay = Duration::from_secs(*delay);
            let progress = MemberProgress { unapplied: 0, is_stalled: *delay >= 3, recent_delay };
            Voter { member: MemberId(member), last: None, progress }
        };
        let voters: Vec<Voter> = others.iter().zip(2..).map(voter).collect();
        choose_successor(cause, Duration::from_secs(delay), &voters, 0, 3).map(|member| member.get())
    }

    #[test]
    fn leader_steps_down_only_for_a_member_that_does_much_better() {
        assert_eq!(successor(StallCause::Apply, 3, &[0, 3]), Some(2));
        assert_eq!(successor(StallCause::Apply, 3, &[2, 2]), None, "all are overloaded");
        assert_eq!(successor(StallCause::Apply, 60, &[3, 3]), None, "all have stalled");
        assert_eq!(successor(StallCause::Apply, 5, &[2, 3]), Some(2), "a slow member beats a hung one");
        assert_eq!(successor(StallCause::Apply, 0, &[0, 0]), None, "the leader has just resumed");
    }

    #[test]
    fn hopeless_leader_counts_on_a_voter_that_it_cannot_reach() {
        let progress = MemberProgress { unapplied: 0, is_stalled: false, recent_delay: Duration::ZERO };
        let voters = [Voter { member: MemberId(2), last: None, progress }];
        assert_eq!(choose_successor(StallCause::Log, HOPELESS_AFTER, &voters, 1, 3), Some(MemberId(2)));
    }

    #[test]
    fn leader_stays_if_its_successor_could_not_commit() {
        assert_eq!(successor(StallCause::Apply, 3, &[0]), Some(2));
        assert_eq!(successor(StallCause::Log, 3, &[0]), None);
        assert_eq!(successor(StallCause::Commit, 3, &[0, 3]), None);
        assert!(successor(StallCause::Commit, 3, &[0, 0]).is_some());
    }
}
