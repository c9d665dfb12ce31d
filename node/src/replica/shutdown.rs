//! Graceful shutdown of the replicas: transfer every leadership, let requests in flight finish, then close.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_raft_store::{Group, LeaderInfo, MembershipError};
use flotilla_types::{GroupId, StateMachine};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::info;

use super::{HostedReplica, Replicas, RunningReplica};

/// How long the node stays for what others still need it for: a moment, if all goes well.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(200);

impl Replicas {
    /// Cancelled once the node has handed over what it led: streams end then, since nobody needs this node any more.
    pub(crate) fn shutdown_token(&self) -> &CancellationToken {
        &self.stopping
    }

    /// Clients' calls and streams that are in work: replicas stay open for them.
    pub(crate) fn in_flight_calls(&self) -> &TaskTracker {
        &self.in_flight_calls
    }

    /// Whether the node is about to stop.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.shutting_down.load(Ordering::Relaxed)
    }

    /// Who led a group when this node closed its replica.
    pub(crate) fn last_leader(&self, gid: GroupId) -> Option<LeaderInfo> {
        self.leader_hints.read().get(&gid).cloned()
    }

    /// Marks the node as shutting down, which its next heartbeat reports.
    pub(crate) fn begin_shutdown(&self) {
        self.shutting_down.store(true, Ordering::Relaxed);
    }

    /// Transfers all leaderships concurrently. The node keeps serving meanwhile, and redirects its clients.
    pub(crate) async fn transfer_leaderships(&self) {
        let all = self.all().into_iter().map(|(replica, hosted)| async move {
            let transferred = match &hosted {
                HostedReplica::Controller(group) if group.is_leader() => transfer_leadership(group).await,
                HostedReplica::Shards(group) if group.is_leader() => transfer_leadership(group).await,
                _ => return,
            };
            match transferred {
                Ok(true) => info!(%replica, "leadership handed over"),
                Ok(false) => info!(%replica, "nobody took over"),
                Err(error) => info!(%replica, %error, "leadership not handed over"),
            }
        });
        futures::future::join_all(all).await;
    }

    /// Hands leaderships over, where there is somebody to take them, and closes every replica.
    pub(crate) async fn stop(&self) {
        let leaders =
            self.all().into_iter().filter_map(|(replica, hosted)| Some((replica.gid, hosted.leader()?)));
        *self.leader_hints.write() = leaders.collect();
        self.stopping.cancel();
        // What this node had in its logs when it led is answered once the next leaders have committed it.
        self.in_flight_calls.close();
        let _ = timeout(SHUTDOWN_GRACE_PERIOD, self.in_flight_calls.wait()).await;
        let all = std::mem::take(&mut *self.running.write());
        futures::future::join_all(all.into_values().map(RunningReplica::stop)).await;
    }

    /// Ends every replica at once, without a word to anybody.
    pub(crate) async fn crash(&self) {
        self.stopping.cancel();
        let all = std::mem::take(&mut *self.running.write());
        futures::future::join_all(all.into_values().map(RunningReplica::crash)).await;
    }
}

async fn transfer_leadership<M: StateMachine>(group: &Group<M>) -> Result<bool, MembershipError> {
    // `transfer_leader_to_best` also says true if there is nobody to ask.
    let transferred =
        group.transfer_leader_to_best().await.map(|transferred| transferred && !group.is_leader());
    if transferred == Ok(true) {
        group.wait_for_new_leader_commit(SHUTDOWN_GRACE_PERIOD).await;
    }
    transferred
}
