//! Starts an election at once when the leader's process has died, instead of waiting out its lease.
//!
//! 1. When a stream from the leader ends, a voter calls the leader's address.
//! 2. If the connection is refused, the process is gone. In every other case the election timers decide.
//! 3. The voters compare their last log ids. The most up-to-date one campaigns at once, the next a little
//!    later.
//!
//! Safety does not depend on the diagnosis. This is the election of a leader transfer, with ordinary voting.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::net::is_refused;
use flotilla_types::MemberId;
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::ids::Peer;
use crate::log::replica::ReplicaLog;
use crate::raft_types::{C, LogId, Raft};
use crate::transport::handler::Heard;
use crate::transport::peer_client::PeerClients;

/// How long an answer may take, and how long after each other voters stand: an election takes less.
const STEP: Duration = Duration::from_millis(100);
/// How often a leader is called that neither answers nor refuses: the old connection may be what has ended.
const CALLS: u32 = 3;
const CALL_PAUSE: Duration = Duration::from_millis(5);

/// Looks after the leader whenever one of its streams has `ended`. Runs until the replica stops.
pub(crate) async fn fill(
    raft: Raft,
    log: Arc<ReplicaLog>,
    links: PeerClients,
    heard: Heard,
    mut ended: watch::Receiver<u64>,
) {
    let (own, mut server) = (links.own.member, raft.server_metrics());
    while ended.changed().await.is_ok() {
        let (since, before) = (Instant::now(), server.borrow_watched().clone());
        let Some(leader) = before.current_leader.filter(|leader| *leader != own) else { continue };
        let Some(peer) = before.membership_config.get_node(&leader) else { continue };
        if !voters(&before).contains(&own) || !is_gone(&links, leader, peer, before.vote.leader_id.term).await
        {
            continue;
        }
        let turn = turn(&log, &links, &before, leader).await;
        // Any vote since then means that somebody else stands, or leads.
        let vote = before.vote;
        if timeout(STEP * turn, server.wait_until(|now| now.vote != vote)).await.is_ok() {
            continue;
        }
        // It refuses us, and yet it speaks to us.
        if heard.last().is_some_and(|last| last > since) {
            continue;
        }
        tracing::info!(replica = %links.own, %leader, turn, "the leader's process is gone: standing for election");
        if raft.handle_transfer_leader(TransferLeaderRequest::new(vote, own, None)).await.is_err() {
            return;
        }
    }
}

fn voters(server: &RaftServerMetrics<C>) -> Vec<MemberId> {
    server.membership_config.voter_ids().collect()
}

/// Whether nobody listens at the leader's address.
async fn is_gone(links: &PeerClients, leader: MemberId, peer: &Peer, term: u64) -> bool {
    for _ in 0..CALLS {
        match links.link(leader, peer, true).last_log(term, STEP).await {
            Err(status) if is_refused(&status) => return true,
            Err(status) if status.code() != tonic::Code::DeadlineExceeded => sleep(CALL_PAUSE).await,
            _ => return false,
        }
    }
    false
}

/// How many of the other voters had better stand first: those with more entries. Among equals each group has another order, so that
/// a node's groups do not all go to the same one.
async fn turn(log: &ReplicaLog, links: &PeerClients, server: &RaftServerMetrics<C>, leader: MemberId) -> u32 {
    let voters = voters(server);
    let (own, gid, count) = (links.own.member, links.own.gid.get(), voters.len().max(1) as u64);
    let order = |member: MemberId| (member.get().wrapping_add(gid) % count, member);
    let key = |last: Option<LogId>| last.map(|id| (id.leader_id.term, id.index));
    let others = voters.iter().filter(|voter| ![own, leader].contains(voter));
    let asked = others.filter_map(|voter| {
        let link = links.link(*voter, server.membership_config.get_node(voter)?, true);
        Some(async move {
            let last = link.last_log(server.vote.leader_id.term, STEP).await.ok()?;
            Some((key(last), order(*voter)))
        })
    });
    let answers = join_all(asked).await;
    let here = (key(log.bounds().last), order(own));
    let before = answers.into_iter().flatten().filter(|other| *other > here).count();
    u32::try_from(before).unwrap_or(u32::MAX)
}
