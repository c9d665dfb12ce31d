//! Publishes this replica's role, leader and indexes for others to watch.

use flotilla_env::failpoints::{Failpoints, probe};
use flotilla_types::MemberId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

use crate::error::LeaderInfo;
use crate::raft_types::{C, LogId, Raft};
use crate::state::view::StorageFailure;

/// What a replica is in Raft's eyes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Role {
    /// Has not heard of its log or of anybody yet.
    #[default]
    Starting,
    /// Receives the log and does not vote.
    Learner,
    /// Follows a leader.
    Follower,
    /// Asks to be elected.
    Candidate,
    /// Leads.
    Leader,
    /// Stopped.
    Stopped,
}

/// A replica's present state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftState {
    /// What it is.
    pub role: Role,
    /// The term it knows of.
    pub term: u64,
    /// Who leads, if known.
    pub leader: Option<LeaderInfo>,
    /// Whom it has given its vote, while nobody is known to lead.
    pub voted_for: Option<LeaderInfo>,
    /// The index of the last applied entry; none if nothing was applied.
    pub applied: Option<u64>,
    /// The index of the last entry known to be committed.
    pub committed: Option<u64>,
}

pub(crate) fn role(state: ServerState) -> Role {
    match state {
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    }
}

fn raft_state(
    server_metrics: &RaftServerMetrics<C>,
    applied: Option<LogId>,
    committed: Option<LogId>,
) -> RaftState {
    let term = server_metrics.vote.leader_id.term;
    let with_peer = |id: MemberId| Some((id, server_metrics.membership_config.get_node(&id)?.clone()));
    let voted_for = server_metrics.vote.leader_id.voted_for;
    let is_election_pending = server_metrics.current_leader.is_none()
        && !server_metrics.vote.committed
        && voted_for != server_metrics.id;
    // What openraft says before it has read the disk must not pass for a term and members.
    let starting = term == 0 && server_metrics.membership_config.log_id().is_none();
    RaftState {
        role: match server_metrics.state {
            ServerState::Learner if starting => Role::Starting,
            state => role(state),
        },
        term,
        leader: server_metrics.current_leader.and_then(with_peer),
        voted_for: is_election_pending.then(|| with_peer(voted_for)).flatten(),
        applied: applied.map(|id| id.index),
        committed: committed.map(|id| id.index),
    }
}

/// Turns openraft's metrics into [`RaftState`] until the replica has stopped; then says why.
///
/// It watches the pieces: the metrics as a whole are sent anew whenever Raft has done anything, be it only that time has
/// passed, and would wake this task several times for each entry.
pub(crate) async fn publish_raft_state(
    raft: Raft,
    sender: watch::Sender<RaftState>,
    stopped: watch::Sender<Option<String>>,
    failure: watch::Receiver<Option<StorageFailure>>,
    faults: Failpoints,
) {
    let (mut server_metrics, metrics) = (raft.server_metrics(), raft.metrics());
    let (mut applied, mut committed) = (raft.watch_apply_progress(), raft.watch_commit_progress());
    // Not to outlive the replica.
    drop(raft);
    loop {
        let current = raft_state(&server_metrics.borrow_watched(), applied.get(), committed.get());
        sender.send_if_modified(|previous| {
            let changed = *previous != current;
            if current.role == Role::Leader && previous.role != Role::Leader {
                faults.hit(probe::ELECTION_WON);
            }
            *previous = current;
            changed
        });
        let changed = tokio::select! {
            biased;
            changed = server_metrics.changed() => changed,
            changed = committed.changed() => changed,
            changed = applied.changed() => changed,
        };
        if changed.is_err() {
            break;
        }
    }
    sender.send_modify(|progress| {
        progress.role = Role::Stopped;
        (progress.leader, progress.voted_for) = (None, None);
    });
    let reason = match &metrics.borrow_watched().running_state {
        Ok(()) => "raft is gone".to_owned(),
        Err(fatal) => crate::error::error_chain(fatal),
    };
    let reason = failure.borrow().as_ref().map_or(reason, |failure| failure.reason.clone());
    stopped.send_replace(Some(reason));
}
