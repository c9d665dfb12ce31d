//! Publishes this replica's role, leader and indexes on a watch channel.

use std::sync::Arc;

use flotilla_env::failpoints::Failpoints;
use flotilla_types::MemberId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

use super::quorum::QuorumTracker;
use crate::code_probe;
use crate::error::LeaderInfo;
use crate::raft_types::{C, LogId, Raft};
use crate::state::view::StorageFailure;

/// A replica's Raft role.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Role {
    /// Has no term or membership yet: it is still loading its log, or is new and has not been contacted.
    #[default]
    Starting,
    /// Receives the log and does not vote.
    Learner,
    /// Receives the log and votes.
    Follower,
    /// Is campaigning for leadership.
    Candidate,
    /// Considers itself the leader.
    Leader,
    /// Has been shut down or has failed.
    Stopped,
}

/// A replica's current Raft state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftState {
    /// The replica's role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The last known leader of the current term. It may be unreachable or already replaced.
    pub leader: Option<LeaderInfo>,
    /// The other member that this replica has voted for, while the election has no known winner.
    pub voted_for: Option<LeaderInfo>,
    /// The applied index, or `None` if nothing has been applied.
    pub applied: Option<u64>,
    /// The term of the last applied entry, or 0.
    pub applied_term: u64,
    /// The commit index at the time of the last apply, or `None` if no entry is known to be committed.
    /// [`super::Group::status`] has the current one.
    pub committed: Option<u64>,
    /// The number of terms whose leader this replica has seen since it was opened, without the first.
    pub leader_changes: u64,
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
    // openraft reports a learner in term 0 until it has loaded its state. Do not present that as a real role.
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
        applied_term: applied.map_or(0, |id| id.leader_id.term),
        committed: committed.map(|id| id.index),
        leader_changes: 0,
    }
}

/// Publishes openraft's metrics as [`RaftState`] until the replica stops, then publishes the stop reason.
///
/// `sender` gets every change. `role_sender` gets only those of the server metrics, so that its receivers
/// sleep while entries are applied. openraft's combined metrics channel is updated on every event, and would
/// wake this task several times per entry.
pub(crate) async fn publish_raft_state(
    raft: Raft,
    (sender, role_sender): (watch::Sender<RaftState>, watch::Sender<RaftState>),
    stopped: watch::Sender<Option<String>>,
    failure: watch::Receiver<Option<StorageFailure>>,
    mut deposed_in: watch::Receiver<Option<u64>>,
    quorum: Arc<QuorumTracker>,
    faults: Failpoints,
) {
    let mut server_metrics = raft.server_metrics();
    let metrics = raft.metrics();
    let mut applied = raft.watch_apply_progress();
    let committed = raft.watch_commit_progress();
    // Do not keep Raft alive: this task ends when Raft's channels close.
    drop(raft);
    let mut last_term_with_leader = None;
    let mut leader_changes = 0;
    let mut published_metrics = None;
    loop {
        let mut current_metrics = server_metrics.borrow_watched().clone();
        // This changes with each append, and must not wake the receivers of `role_sender`.
        current_metrics.last_leader_contact = None;
        if current_metrics.state == ServerState::Leader
            && *deposed_in.borrow() == Some(current_metrics.vote.leader_id.term)
        {
            current_metrics.state = ServerState::Follower;
            current_metrics.current_leader = None;
        }
        let mut current = raft_state(&current_metrics, applied.get(), committed.get());
        if current.leader.is_some() {
            let last_term = last_term_with_leader.replace(current.term);
            leader_changes += u64::from(last_term.is_some_and(|term| term != current.term));
        }
        current.leader_changes = leader_changes;
        let role_state = (published_metrics.as_ref() != Some(&current_metrics)).then(|| current.clone());
        published_metrics = Some(current_metrics);
        sender.send_if_modified(|previous| {
            let changed = *previous != current;
            if current.role == Role::Leader && previous.role != Role::Leader {
                quorum.on_elected();
                faults.hit(code_probe::ELECTION_WON);
            }
            let serves = |it: &RaftState| it.role == Role::Leader && it.applied_term >= it.term;
            if serves(&current) && !serves(previous) {
                quorum.on_term_applied();
            }
            *previous = current;
            changed
        });
        if let Some(state) = role_state {
            role_sender.send_replace(state);
        }
        let changed = tokio::select! {
            biased;
            changed = server_metrics.changed() => changed,
            changed = applied.changed() => changed,
            Ok(()) = deposed_in.changed() => Ok(()),
        };
        if changed.is_err() {
            break;
        }
    }
    for sender in [&sender, &role_sender] {
        sender.send_modify(|state| (state.role, state.leader, state.voted_for) = (Role::Stopped, None, None));
    }
    let reason = match &metrics.borrow_watched().running_state {
        Ok(()) => "the Raft task has exited".to_owned(),
        Err(fatal) => crate::error::error_chain(fatal),
    };
    let reason = failure.borrow().as_ref().map_or(reason, |failure| failure.reason.clone());
    stopped.send_replace(Some(reason));
}
