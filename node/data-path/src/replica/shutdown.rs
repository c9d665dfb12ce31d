//! Graceful shutdown of the replicas: transfer every leadership, let requests in flight finish, then close.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_raft_store::{Group, LeaderInfo, MembershipError};
use flotilla_types::{GroupId, StateMachine};
use futures::future::BoxFuture;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::info;

use super::{HostedReplica, Replicas, RunningReplica};

/// How long a shutdown waits for a new leader's first commit, and then for requests in flight.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_millis(200);

impl Replicas {
    /// Returns the token that is cancelled after the leader transfers of a shutdown. Streams end then.
    pub fn shutdown_token(&self) -> &CancellationToken {
        &self.stopping
    }

    /// Returns the tracker of client calls and streams in flight. A shutdown waits briefly for them before it
    /// closes the replicas.
    pub fn in_flight_calls(&self) -> &TaskTracker {
        &self.in_flight_calls
    }

    /// Returns whether a graceful shutdown has begun.
    pub fn is_shutting_down(&self) -> bool {
        self.shutting_down.load(Ordering::Relaxed)
    }

    /// Returns the group's leader at the time when the shutdown closed the local replica.
    pub fn last_leader(&self, gid: GroupId) -> Option<LeaderInfo> {
        self.leader_hints.read().get(&gid).cloned()
    }

    /// Marks the node as shutting down, which its next heartbeat reports.
    pub fn begin_shutdown(&self) {
        self.shutting_down.store(true, Ordering::Relaxed);
    }

    /// Transfers all leaderships concurrently. The node keeps serving meanwhile, and redirects its clients.
    pub fn transfer_leaderships(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let all = self.all().into_iter().map(|(replica, hosted)| async move {
                let transferred = match &hosted {
                    HostedReplica::Controller(group) if group.is_leader() => transfer_leadership(group).await,
                    HostedReplica::Shards(group) if group.is_leader() => transfer_leadership(group).await,
                    _ => return,
                };
                match transferred {
                    Ok(true) => info!(%replica, "leadership transferred"),
                    Ok(false) => {
                        info!(%replica, "no other replica took over leadership; shutting down anyway")
                    }
                    Err(error) => info!(%replica, %error, "leader transfer failed; shutting down anyway"),
                }
            });
            futures::future::join_all(all).await;
        })
    }

    /// Waits briefly for requests in flight and closes every replica, transferring any remaining leadership.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let leaders =
                self.all().into_iter().filter_map(|(replica, hosted)| Some((replica.gid, hosted.leader()?)));
            *self.leader_hints.write() = leaders.collect();
            self.stopping.cancel();
            // Writes that this node proposed as leader get their replies once the new leaders have
            // committed them.
            self.in_flight_calls.close();
            let _ = timeout(SHUTDOWN_GRACE_PERIOD, self.in_flight_calls.wait()).await;
            let all = std::mem::take(&mut *self.running.write());
            futures::future::join_all(all.into_values().map(RunningReplica::stop)).await;
        })
    }

    /// Closes every replica immediately, without leader transfers or flushes.
    pub fn crash(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.stopping.cancel();
            let all = std::mem::take(&mut *self.running.write());
            futures::future::join_all(all.into_values().map(RunningReplica::crash)).await;
        })
    }
}

async fn transfer_leadership<M: StateMachine>(group: &Group<M>) -> Result<bool, MembershipError> {
    // `transfer_leader_to_best` also returns true if there is no other voter.
    let transferred =
        group.transfer_leader_to_best().await.map(|transferred| transferred && !group.is_leader());
    if transferred == Ok(true) {
        group.wait_for_new_leader_commit(SHUTDOWN_GRACE_PERIOD).await;
    }
    transferred
}
