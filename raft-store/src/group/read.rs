//! Linearizable reads with batched ReadIndex (section 6.4 of Ongaro's dissertation).
//!
//! 1. The read task takes all queued reads as one batch.
//! 2. It gets a read index from openraft, and waits until a quorum has acknowledged a heartbeat or append
//!    that was sent after the batch was taken.
//! 3. It waits until the state machine has applied the read index.
//! 4. Each caller runs its query against the applied state. It may do so at any later time, because that
//!    state only moves forward. A read therefore takes no memory for its result until its caller wants it.
//!
//! A read never joins a round that is already in flight. That round's acknowledgements may predate the read,
//! and a new leader may have committed writes in between.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Spawner;
use flotilla_types::StateMachine;
use flotilla_types::mutants::{self, Mutant};
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::options::{GroupLimits, RaftTimings};
use super::propose::leader_hint;
use super::status::{RaftState, Role};
use crate::error::{ReadError, error_chain};
use crate::raft_types::{C, Raft};
use crate::state::view::Replica;
use crate::transport::read_index_acks::{ReadIndexAcks, has_quorum};

const RETRY_AFTER_MS: u64 = 20;

type ReadResult<M> = Result<<M as StateMachine>::QueryResult, ReadError>;

/// A caller that waits for its read index to be confirmed and applied.
type PendingRead = oneshot::Sender<Result<(), ReadError>>;

/// The sending side of a group's bounded read queue.
pub(crate) struct ReadQueue {
    queue: mpsc::Sender<PendingRead>,
    pub leadership: Arc<LeadershipCheck>,
}

impl ReadQueue {
    /// Returns the queue and its read task, which the caller must spawn.
    pub fn new<M: StateMachine>(
        leadership: Arc<LeadershipCheck>,
        replica: Arc<Replica<M>>,
        limits: &GroupLimits,
        timings: &RaftTimings,
        spawner: Spawner,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (queue, receiver) = mpsc::channel(limits.queue_reads_max.max(1));
        let timeout = Duration::from_millis(timings.read_ms_max);
        let executor = ReadExecutor { leadership: leadership.clone(), replica, timeout };
        (Self { queue, leadership }, run(executor, receiver, spawner))
    }

    /// Waits until the applied state includes every write that was committed before the call.
    pub async fn barrier(&self) -> Result<(), ReadError> {
        {
            let raft_state = self.leadership.raft_state.borrow();
            match raft_state.role {
                Role::Leader => {}
                Role::Stopped => return Err(ReadError::Stopped),
                _ => return Err(ReadError::NotLeader { leader: raft_state.leader.clone() }),
            }
        }
        let (reply, reply_receiver) = oneshot::channel();
        match self.queue.try_send(reply) {
            Ok(()) => reply_receiver.await.unwrap_or(Err(ReadError::Stopped)),
            Err(mpsc::error::TrySendError::Full(_)) => {
                Err(ReadError::Overloaded { retry_after_ms: RETRY_AFTER_MS })
            }
            Err(mpsc::error::TrySendError::Closed(_)) => Err(ReadError::Stopped),
        }
    }
}

/// Runs one ReadIndex round at a time. Reads that arrive during a round wait for the next.
async fn run<M: StateMachine>(
    executor: ReadExecutor<M>,
    mut receiver: mpsc::Receiver<PendingRead>,
    spawner: Spawner,
) {
    let (mut batch, mut lease) = (Vec::new(), None);
    while receiver.recv_many(&mut batch, usize::MAX).await > 0 {
        let confirmed = match mutants::is_injected(Mutant::LateAckConfirmsRead) {
            true => executor.mutant_confirm_by_lease(&mut lease).await,
            false => executor.confirm().await,
        };
        if mutants::is_injected(Mutant::ReadTasksLeak) {
            spawner.spawn(std::future::pending());
        }
        for read in std::mem::take(&mut batch) {
            // The caller may have cancelled.
            let _ = read.send(confirmed.clone());
        }
    }
}

/// Confirms this replica's leadership with a quorum.
pub(crate) struct LeadershipCheck {
    raft: Raft,
    read_index_acks: Arc<ReadIndexAcks>,
    raft_state: watch::Receiver<RaftState>,
    /// The timeout for the quorum's acknowledgements. It is no longer than openraft's own, because later
    /// reads queue behind this round.
    timeout: Duration,
}

impl LeadershipCheck {
    /// `read_index_acks` must be the instance in which the replica's peer clients record replies.
    pub fn new(
        raft: Raft,
        read_index_acks: Arc<ReadIndexAcks>,
        raft_state: watch::Receiver<RaftState>,
        timings: &RaftTimings,
    ) -> Arc<Self> {
        let timeout = Duration::from_millis(timings.election_ms_max);
        Arc::new(Self { raft, read_index_acks, raft_state, timeout })
    }

    /// Waits until a quorum has acknowledged this leader after the call began. Returns the read index, which
    /// is at least the index of every entry committed before the call.
    pub async fn confirm(&self) -> Result<u64, ReadError> {
        if mutants::is_injected(Mutant::LateAckConfirmsRead) {
            return self.mutant_confirm_by_any_reply().await;
        }
        let start_sequence = self.read_index_acks.next_sequence();
        // This sends heartbeats. Its success alone does not prove leadership: see
        // `transport::read_index_acks`.
        let (read_log_id, _) = self.raft.get_read_log_id(ReadPolicy::ReadIndex).await.map_err(read_error)?;
        let acked = self.wait_for_quorum_acks(read_log_id.log_id().leader_id.term, start_sequence);
        let acked = tokio::time::timeout(self.timeout, acked).await;
        acked.unwrap_or(Err(ReadError::NoQuorum)).map(|()| read_log_id.index())
    }

    /// The deliberately wrong version of `confirm` for [`Mutant::LateAckConfirmsRead`], under which append
    /// streams count late replies as fresh.
    ///
    /// It bypasses openraft's ReadIndex, which would reject most late replies and hide the bug. It still
    /// waits for a commit in the current term, because omitting that would be a different bug.
    async fn mutant_confirm_by_any_reply(&self) -> Result<u64, ReadError> {
        let (start_sequence, term) = (self.read_index_acks.next_sequence(), self.raft_state.borrow().term);
        self.raft.trigger().heartbeat().await.map_err(|_| ReadError::Stopped)?;
        self.wait_for_quorum_acks(term, start_sequence).await?;
        let mut committed = self.raft.watch_commit_progress();
        let committed_in_term =
            committed.wait_until(|id| id.as_ref().is_some_and(|id| id.leader_id.term >= term));
        let last = committed_in_term.await.map_err(|_| ReadError::Stopped)?;
        Ok(last.map_or(0, |id| id.index))
    }

    /// Waits until a quorum has acknowledged requests of `term` that were sent after `start_sequence` was
    /// taken. Fails if this replica loses leadership or stops.
    async fn wait_for_quorum_acks(&self, term: u64, start_sequence: u64) -> Result<(), ReadError> {
        let (mut acks, mut server_metrics) = (self.read_index_acks.watch(), self.raft.server_metrics());
        let mut raft_state = self.raft_state.clone();
        let deposed = raft_state.wait_for(|current| current.role != Role::Leader || current.term > term);
        let mut deposed = std::pin::pin!(deposed);
        loop {
            let voters = server_metrics.borrow_and_update().membership_config.get_joint_config().clone();
            if has_quorum(&acks.borrow_and_update(), *self.raft.node_id(), term, start_sequence, &voters) {
                return Ok(());
            }
            tokio::select! {
                biased;
                Ok(()) = acks.changed() => {}
                // The set of voters may change during the wait.
                Ok(()) = server_metrics.changed() => {}
                current = &mut deposed => return Err(match current.as_deref() {
                    Err(_) | Ok(RaftState { role: Role::Stopped, .. }) => ReadError::Stopped,
                    Ok(current) => ReadError::NotLeader { leader: current.leader.clone() },
                }),
            }
        }
    }
}

struct ReadExecutor<M: StateMachine> {
    leadership: Arc<LeadershipCheck>,
    replica: Arc<Replica<M>>,
    timeout: Duration,
}

impl<M: StateMachine> ReadExecutor<M> {
    /// Confirms leadership, then waits until the read index is applied.
    async fn confirm(&self) -> Result<(), ReadError> {
        if mutants::is_injected(Mutant::StaleRead) {
            return Ok(());
        }
        let confirmed = tokio::time::timeout(self.timeout, async {
            let index = self.leadership.confirm().await?;
            let mut applied = self.replica.applied_next.subscribe();
            let reached = applied.wait_for(|next| *next > index).await;
            reached.map(drop).map_err(|_| ReadError::Stopped)
        });
        confirmed.await.unwrap_or(Err(ReadError::NoQuorum))
    }

    /// The deliberately wrong version of `confirm` for [`Mutant::LateAckConfirmsRead`]. It treats a
    /// confirmation as a lease that starts when the reply arrives, however late that is.
    async fn mutant_confirm_by_lease(&self, lease: &mut Option<(u64, Instant)>) -> Result<(), ReadError> {
        let (role, term) = {
            let raft_state = self.leadership.raft_state.borrow();
            (raft_state.role, raft_state.term)
        };
        let is_valid =
            lease.is_some_and(|(lease_term, deadline)| lease_term == term && Instant::now() < deadline);
        if role != Role::Leader || !is_valid {
            self.confirm().await?;
            *lease = Some((term, Instant::now() + self.leadership.timeout));
        }
        Ok(())
    }
}

/// Runs one query. A storage error also stops the replica.
pub(crate) fn run_query<M: StateMachine>(
    replica: &Replica<M>,
    machine: &M,
    reader: &dyn flotilla_types::Reader,
    query: M::Query,
) -> ReadResult<M> {
    machine.query(reader, query).map_err(|error| {
        replica.fail(&error);
        ReadError::Failed(error_chain(&error))
    })
}

fn read_error(error: RaftError<C, LinearizableReadError<C>>) -> ReadError {
    match error {
        RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => {
            ReadError::NotLeader { leader: leader_hint(forward) }
        }
        RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => ReadError::NoQuorum,
        RaftError::Fatal(_) => ReadError::Stopped,
    }
}
