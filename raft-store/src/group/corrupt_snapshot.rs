//! Transfers leadership away from a leader whose snapshot is corrupt.
//!
//! Members refuse such a snapshot, and the leader would resend it forever. Another voter can send its own.
//! This replica keeps running, unlike one that finds corruption while serving, because a group that is
//! replacing a member may need its vote.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use tokio_util::sync::CancellationToken;

use super::members::obstacle;
use crate::blocking::blocking;
use crate::error::{describe, is_corrupt};
use crate::log::replica::ReplicaLog;
use crate::raft_types::Raft;
use crate::state::erased::ErasedReplica;
use crate::transport::peer_client::PeerClients;

/// Reads this replica's snapshot whenever a member has refused it. Runs until the replica stops.
pub(crate) async fn watch(
    raft: Raft,
    replica: Arc<dyn ErasedReplica>,
    log: Arc<ReplicaLog>,
    links: PeerClients,
    stop: CancellationToken,
) {
    loop {
        links.snapshot_progress.refused.notified().await;
        let Some(snapshot) = replica.latest_snapshot() else { continue };
        let Err(error) = blocking(|| replica.verify_snapshot(&snapshot, &stop)) else { continue };
        if is_corrupt(&error) {
            let (error, next) =
                (describe(&error), "when the group has its other replicas, drain this node and wipe it");
            tracing::error!(replica = %links.own, error, next, "the rows of a replica are corrupt: it cannot fill another one");
            hand_over(&raft, &log, &links).await;
        }
    }
}

/// To any voter that can lead at once. If none can, the next refusal comes soon.
async fn hand_over(raft: &Raft, log: &ReplicaLog, links: &PeerClients) {
    let members = raft.metrics().borrow_watched().membership_config.clone();
    for member in members.voter_ids().filter(|member| *member != links.own.member) {
        if obstacle(raft, log, links, member).await.is_none() {
            // It fails only if the replica has stopped.
            let _ = raft.trigger().transfer_leader(member).await;
            return;
        }
    }
}
