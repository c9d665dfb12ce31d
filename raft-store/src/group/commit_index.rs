//! Persists the commit index of an idle replica.
//!
//! The commit index normally reaches the disk with the next append. Raft does not need more, because a leader
//! tells a restarted replica what is committed. But a replica that restarts after its quorum was lost has no
//! leader. It applies only up to its own commit index, so stale reads would miss the group's last writes.

use std::sync::Arc;

use tokio::sync::watch;

use super::status::RaftState;
use crate::log::replica_log::{COMMIT_IDLE_TIME, ReplicaLog};

/// Runs until the replica stops.
pub(super) async fn persist_when_idle(log: Arc<ReplicaLog>, mut raft_state: watch::Receiver<RaftState>) {
    // A new commit index is followed by a new applied index, which changes the state.
    while raft_state.changed().await.is_ok() {
        log.persist_committed_after(COMMIT_IDLE_TIME).await;
    }
}
