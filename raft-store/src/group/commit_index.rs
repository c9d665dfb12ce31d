//! Persists the commit index of an idle replica.
//!
//! The commit index normally reaches the disk with the next append. Raft does not need more, because a leader
//! tells a restarted replica what is committed. But a replica that restarts after its quorum was lost has no
//! leader. It applies only up to its own commit index, so stale reads would miss the group's last writes.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::status::RaftState;
use crate::log::replica_log::ReplicaLog;

/// How long a replica must not have written to its log before it spends a write on the commit index alone.
const IDLE_TIME: Duration = Duration::from_millis(200);

/// Runs until the replica stops.
pub(super) async fn persist_when_idle(log: Arc<ReplicaLog>, mut raft_state: watch::Receiver<RaftState>) {
    // A new commit index is followed by a new applied index, which changes the state.
    while raft_state.changed().await.is_ok() {
        log.persist_committed_after(IDLE_TIME).await;
    }
}
