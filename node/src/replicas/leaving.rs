//! How a node takes leave: it hands over what it leads, says where its clients find it now, and closes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_raft_store::{Group, Leader, MemberError};
use flotilla_types::{GroupId, StateMachine};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::info;

use super::Replicas;
use crate::caretaker;
use crate::hosted::Hosted;

/// How long telling the controller that this node leaves may take.
const TELL_MAX: Duration = Duration::from_millis(200);
/// How long the node stays for what others still need it for: a moment, if all goes well.
const LEAVE_MAX: Duration = Duration::from_millis(200);

impl Replicas {
    /// Cancelled once the node has handed over what it led: streams end then, since nobody needs this node any more.
    pub fn stopping(&self) -> &CancellationToken {
        &self.stopping
    }

    /// Clients' calls and streams that are in work: replicas stay open for them.
    pub fn calls(&self) -> &TaskTracker {
        &self.calls
    }

    /// Whether the node is about to stop.
    pub fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Who led a group when this node closed its replica.
    pub fn last_leader(&self, gid: GroupId) -> Option<Leader> {
        self.farewell.read().get(&gid).cloned()
    }

    /// Hands over all that this node leads, all at once, while it goes on serving: it knows whom to send its clients to.
    pub async fn hand_over(&self) {
        self.leaving.store(true, Ordering::Relaxed);
        // Or leaders would be moved here while others leave.
        let told = timeout(TELL_MAX, caretaker::beat::send(self));
        let all = self.all().into_iter().map(|(replica, hosted)| async move {
            let done = match &hosted {
                Hosted::Controller(group) if group.is_leader() => leave(group).await,
                Hosted::Shards(group) if group.is_leader() => leave(group).await,
                _ => return,
            };
            match done {
                Ok(true) => info!(%replica, "leadership handed over"),
                Ok(false) => info!(%replica, "nobody took over"),
                Err(error) => info!(%replica, %error, "leadership not handed over"),
            }
        });
        let (_, _) = tokio::join!(told, futures::future::join_all(all));
    }

    /// Hands leaderships over, where there is somebody to take them, and closes every replica.
    pub async fn stop(&self) {
        let leaders =
            self.all().into_iter().filter_map(|(replica, hosted)| Some((replica.gid, hosted.leader()?)));
        *self.farewell.write() = leaders.collect();
        self.stopping.cancel();
        // What this node had in its logs when it led is answered once the next leaders have committed it.
        self.calls.close();
        let _ = timeout(LEAVE_MAX, self.calls.wait()).await;
        let all = std::mem::take(&mut *self.running.write());
        futures::future::join_all(all.into_values().map(|running| running.stop(&self.node.raft))).await;
    }

    /// Ends every replica at once, without a word to anybody.
    pub async fn crash(&self) {
        self.stopping.cancel();
        let all = std::mem::take(&mut *self.running.write());
        futures::future::join_all(all.into_values().map(|running| running.crash(&self.node.raft))).await;
    }
}

async fn leave<M: StateMachine>(group: &Group<M>) -> Result<bool, MemberError> {
    // `hand_over` also says true if there is nobody to ask.
    let done = group.hand_over().await.map(|done| done && !group.is_leader());
    if done == Ok(true) {
        group.wait_for_successor(LEAVE_MAX).await;
    }
    done
}
