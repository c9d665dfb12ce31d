//! Transfers leadership away from a leader whose snapshot is corrupt.
//!
//! Followers reject such a snapshot, and the leader would resend it forever. After the transfer, the new
//! leader sends its own snapshot. This replica keeps running, unlike one that finds corruption while serving,
//! because a group that is replacing a member may need its vote.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;

use super::members::{start_transfer, transfer_blocker};
use crate::blocking::blocking;
use crate::error::{error_chain, is_corrupt};
use crate::raft_types::Raft;
use crate::state::erased::ErasedReplica;
use crate::transport::peer_client::PeerClients;

/// Verifies this replica's latest snapshot whenever a follower has rejected one. Runs until the replica
/// stops.
pub(crate) async fn run(raft: Raft, replica: Arc<dyn ErasedReplica>, peers: PeerClients) {
    loop {
        peers.snapshot_progress.rejected_as_corrupt.notified().await;
        let Some(snapshot) = replica.latest_snapshot() else { continue };
        let Err(error) = blocking(|| replica.verify_snapshot(&snapshot, &peers.stop)) else { continue };
        if is_corrupt(&error) {
            let error = error_chain(&error);
            let advice = "once the group's other replicas are healthy, drain this node and wipe it";
            tracing::error!(
                replica = %peers.local, error, advice,
                "this replica's snapshot is corrupt; transferring leadership so that another voter sends one"
            );
            transfer_leadership(&raft, &peers).await;
        }
    }
}

/// Transfers leadership to the first eligible voter. If there is none, the next rejected snapshot triggers
/// another attempt.
async fn transfer_leadership(raft: &Raft, peers: &PeerClients) {
    let members = raft.metrics().borrow_watched().membership_config.clone();
    for member in members.voter_ids().filter(|member| *member != peers.local.member) {
        if transfer_blocker(raft, peers, member).await.is_none() {
            // This fails only if the replica has stopped.
            let _ = start_transfer(raft, peers, member).await;
            return;
        }
    }
}
