//! Starts an election at once when the leader's process has died, instead of waiting out its lease.
//!
//! 1. When a stream from the leader closes, each voter sends an RPC to the leader's address.
//! 2. If the connection is refused, the leader's process is dead. In every other case, including a host
//!    failure or a partition, the normal election timeout applies.
//! 3. The voters compare their last log ids. The most up-to-date one campaigns at once, and the others follow
//!    at intervals of [`ELECTION_STAGGER`] unless they have seen a new vote by then.
//!
//! Safety does not depend on the diagnosis. The election is the same as in a leader transfer: it bypasses the
//! leader lease, but the usual voting rules apply.

use std::time::Duration;

use flotilla_env::net::is_connection_refused;
use flotilla_types::MemberId;
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::ids::Peer;
use crate::raft_types::{C, LogId, Raft};
use crate::transport::handler::LastContact;
use crate::transport::peer_client::{PeerClients, Traffic};

/// The delay between the campaigns of successive voters, which is longer than a normal election. Also the
/// timeout of this module's RPCs.
const ELECTION_STAGGER: Duration = Duration::from_millis(100);
/// Attempts to reach a leader whose RPC fails without a refused connection. The first attempt may have used
/// the old, broken connection.
const CONNECT_ATTEMPTS: u32 = 3;
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(5);

/// Checks whether the leader has died each time `closed_streams` changes, and campaigns if so. Runs until the
/// replica stops.
pub(crate) async fn run(
    raft: Raft,
    peers: PeerClients,
    leader_contact: LastContact,
    mut closed_streams: watch::Receiver<u64>,
) {
    let local_id = peers.local.member;
    let mut server_metrics = raft.server_metrics();
    while closed_streams.changed().await.is_ok() {
        let started = Instant::now();
        let metrics = server_metrics.borrow_watched().clone();
        let Some(leader) = metrics.current_leader.filter(|leader| *leader != local_id) else { continue };
        let Some(peer) = metrics.membership_config.get_node(&leader) else { continue };
        if !voters(&metrics).contains(&local_id)
            || peers.progress.stall().is_some()
            || !is_leader_down(&peers, leader, peer, metrics.vote.leader_id.term).await
        {
            continue;
        }
        let rank = election_rank(&peers, &metrics, leader).await;
        // A changed vote means that another voter is campaigning or has already won.
        let vote = metrics.vote;
        if timeout(ELECTION_STAGGER * rank, server_metrics.wait_until(|current| current.vote != vote))
            .await
            .is_ok()
        {
            continue;
        }
        // The leader refuses our connections but has sent us a message since, so it is alive.
        if leader_contact.last().is_some_and(|last| last > started) {
            continue;
        }
        tracing::info!(
            replica = %peers.local, leader = peer.node.get(), rank,
            "the leader refuses connections and is presumed dead; starting an election"
        );
        if raft.handle_transfer_leader(TransferLeaderRequest::new(vote, local_id, None)).await.is_err() {
            return;
        }
    }
}

fn voters(server_metrics: &RaftServerMetrics<C>) -> Vec<MemberId> {
    server_metrics.membership_config.voter_ids().collect()
}

/// Returns whether connections to the leader's address are refused.
async fn is_leader_down(peers: &PeerClients, leader: MemberId, peer: &Peer, term: u64) -> bool {
    for _ in 0..CONNECT_ATTEMPTS {
        match peers.client_for(leader, peer, Traffic::Control).query_last_log_id(term, ELECTION_STAGGER).await
        {
            Err(status) if is_connection_refused(&status) => return true,
            Err(status) if status.code() != tonic::Code::DeadlineExceeded => sleep(CONNECT_RETRY_DELAY).await,
            _ => return false,
        }
    }
    false
}

/// Returns how many reachable voters should campaign before this one, because their logs are more up to date.
/// The tie-break depends on the gid, so that the dead node's groups do not all elect leaders on the same
/// node.
async fn election_rank(peers: &PeerClients, server_metrics: &RaftServerMetrics<C>, leader: MemberId) -> u32 {
    let voters = voters(server_metrics);
    let local_id = peers.local.member;
    let gid = peers.local.gid.get();
    let count = voters.len().max(1) as u64;
    let tie_break = |member: MemberId| (member.get().wrapping_add(gid) % count, member);
    let key = |last: Option<LogId>| last.map(|id| (id.leader_id.term, id.index));
    let others = voters.iter().filter(|voter| ![local_id, leader].contains(voter));
    let requests = others.filter_map(|voter| {
        let peer_client =
            peers.client_for(*voter, server_metrics.membership_config.get_node(voter)?, Traffic::Control);
        Some(async move {
            let last = peer_client
                .query_last_log_id(server_metrics.vote.leader_id.term, ELECTION_STAGGER)
                .await
                .ok()?;
            Some((key(last), tie_break(*voter)))
        })
    });
    let replies = join_all(requests).await;
    let local_key = (key(peers.log.bounds().last), tie_break(local_id));
    let ahead = replies.into_iter().flatten().filter(|other| *other > local_key).count();
    u32::try_from(ahead).unwrap_or(u32::MAX)
}
