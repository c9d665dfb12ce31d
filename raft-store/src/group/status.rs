//! Publishes this replica's role, leader and indexes for others to watch.

use flotilla_env::failpoints::{Failpoints, probe};
use flotilla_types::MemberId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

use crate::error::Leader;
use crate::raft_types::{C, LogId, Raft};
use crate::state::view::Failure;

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
pub struct Progress {
    /// What it is.
    pub role: Role,
    /// The term it knows of.
    pub term: u64,
    /// Who leads, if known.
    pub leader: Option<Leader>,
    /// Whom it has given its vote, while nobody is known to lead.
    pub candidate: Option<Leader>,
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

fn progress(server: &RaftServerMetrics<C>, applied: Option<LogId>, committed: Option<LogId>) -> Progress {
    let term = server.vote.leader_id.term;
    let named = |id: MemberId| Some((id, server.membership_config.get_node(&id)?.clone()));
    let voted_for = server.vote.leader_id.voted_for;
    let is_open = server.current_leader.is_none() && !server.vote.committed && voted_for != server.id;
    // What openraft says before it has read the disk must not pass for a term and members.
    let starting = term == 0 && server.membership_config.log_id().is_none();
    Progress {
        role: match server.state {
            ServerState::Learner if starting => Role::Starting,
            state => role(state),
        },
        term,
        leader: server.current_leader.and_then(named),
        candidate: is_open.then(|| named(voted_for)).flatten(),
        applied: applied.map(|id| id.index),
        committed: committed.map(|id| id.index),
    }
}

/// Turns openraft's metrics into [`Progress`] until the replica has stopped; then says why.
///
/// It watches the pieces: the metrics as a whole are sent anew whenever Raft has done anything, be it only that time has
/// passed, and would wake this task several times for each entry.
pub(crate) async fn watch_raft(
    raft: Raft,
    sender: watch::Sender<Progress>,
    stopped: watch::Sender<Option<String>>,
    failure: watch::Receiver<Option<Failure>>,
    faults: Failpoints,
) {
    let (mut server, metrics) = (raft.server_metrics(), raft.metrics());
    let (mut applied, mut committed) = (raft.watch_apply_progress(), raft.watch_commit_progress());
    // Not to outlive the replica.
    drop(raft);
    loop {
        let now = progress(&server.borrow_watched(), applied.get(), committed.get());
        sender.send_if_modified(|before| {
            let changed = *before != now;
            if now.role == Role::Leader && before.role != Role::Leader {
                faults.seen(probe::ELECTION_WON);
            }
            *before = now;
            changed
        });
        let changed = tokio::select! {
            biased;
            changed = server.changed() => changed,
            changed = committed.changed() => changed,
            changed = applied.changed() => changed,
        };
        if changed.is_err() {
            break;
        }
    }
    sender.send_modify(|progress| {
        progress.role = Role::Stopped;
        (progress.leader, progress.candidate) = (None, None);
    });
    let reason = match &metrics.borrow_watched().running_state {
        Ok(()) => "raft is gone".to_owned(),
        Err(fatal) => crate::error::describe(fatal),
    };
    let reason = failure.borrow().as_ref().map_or(reason, |failure| failure.reason.clone());
    stopped.send_replace(Some(reason));
}
