//! Linearizable reads: reads that wait share one confirmation of leadership, and a read only joins a confirmation
//! that begins after it arrived.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Spawner;
use flotilla_types::StateMachine;
use flotilla_types::mutants::{self, Bug};
use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::options::{GroupLimits, RaftTimings};
use super::propose::leader;
use super::status::{Progress, Role};
use crate::error::{ReadError, describe};
use crate::raft_types::{C, Raft};
use crate::state::view::Replica;
use crate::transport::read_index_acks::{ReadIndexAcks, is_majority};

const RETRY_AFTER_MS: u64 = 20;
/// The most reads that share one snapshot of the rows.
const BATCH_MAX: usize = 256;

type Reply<M> = Result<<M as StateMachine>::Answer, ReadError>;

struct Read<M: StateMachine> {
    query: M::Query,
    reply: oneshot::Sender<Reply<M>>,
}

/// The way into a group's queue of reads.
pub(crate) struct Reads<M: StateMachine> {
    queue: mpsc::Sender<Read<M>>,
    pub leadership: Arc<Leadership>,
}

impl<M: StateMachine> Reads<M> {
    /// The queue, and the task that must run.
    pub fn new(
        leadership: Arc<Leadership>,
        replica: Arc<Replica<M>>,
        limits: &GroupLimits,
        timings: &RaftTimings,
        spawner: Spawner,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (queue, queued) = mpsc::channel(limits.queue_reads_max.max(1));
        let patience = Duration::from_millis(timings.read_ms_max);
        let reader = Reader { leadership: leadership.clone(), replica, patience };
        (Self { queue, leadership }, run(Arc::new(reader), queued, spawner))
    }

    pub async fn read(&self, query: M::Query) -> Reply<M> {
        {
            let progress = self.leadership.progress.borrow();
            match progress.role {
                Role::Leader => {}
                Role::Stopped => return Err(ReadError::Stopped),
                _ => return Err(ReadError::NotLeader { leader: progress.leader.clone() }),
            }
        }
        let (reply, wait) = oneshot::channel();
        match self.queue.try_send(Read { query, reply }) {
            Ok(()) => wait.await.unwrap_or(Err(ReadError::Stopped)),
            Err(mpsc::error::TrySendError::Full(_)) => {
                Err(ReadError::Overloaded { retry_after_ms: RETRY_AFTER_MS })
            }
            Err(mpsc::error::TrySendError::Closed(_)) => Err(ReadError::Stopped),
        }
    }
}

/// One confirmation at a time; what arrives meanwhile waits for the next. The queries of a batch run in a task of
/// their own, so that the next confirmation need not wait for them.
async fn run<M: StateMachine>(reader: Arc<Reader<M>>, mut queued: mpsc::Receiver<Read<M>>, spawner: Spawner) {
    let (mut batch, mut trust) = (Vec::new(), None);
    while queued.recv_many(&mut batch, usize::MAX).await > 0 {
        let confirmed = match mutants::is(Bug::LateAnswerConfirms) {
            true => reader.trust(&mut trust).await,
            false => reader.confirm().await,
        };
        let reads = std::mem::take(&mut batch);
        match confirmed {
            Ok(()) => {
                let reader = reader.clone();
                spawner.spawn(async move {
                    reader.answer(reads);
                    if mutants::is(Bug::ReadTasksStay) {
                        std::future::pending::<()>().await;
                    }
                });
            }
            Err(error) => {
                for read in reads {
                    let _ = read.reply.send(Err(error.clone()));
                }
            }
        }
    }
}

/// Whether this replica leads: asked of the others, not of itself.
pub(crate) struct Leadership {
    raft: Raft,
    read_index_acks: Arc<ReadIndexAcks>,
    progress: watch::Receiver<Progress>,
    /// As long as openraft itself would wait: whoever reads next waits behind this.
    patience: Duration,
}

impl Leadership {
    /// `read_index_acks` is where the replica's links note who answers.
    pub fn new(
        raft: Raft,
        read_index_acks: Arc<ReadIndexAcks>,
        progress: watch::Receiver<Progress>,
        timings: &RaftTimings,
    ) -> Arc<Self> {
        let patience = Duration::from_millis(timings.election_ms_max);
        Arc::new(Self { raft, read_index_acks, progress, patience })
    }

    /// Returns when a majority has followed this leader after the call; with the index of the last entry that may have
    /// been committed before.
    pub async fn confirm(&self) -> Result<u64, ReadError> {
        if mutants::is(Bug::LateAnswerConfirms) {
            return self.confirm_hastily().await;
        }
        let begun = self.read_index_acks.number();
        // Sends heartbeats. That it returns proves too little: see `transport::read_index_acks`.
        let (read, _) = self.raft.get_read_log_id(ReadPolicy::ReadIndex).await.map_err(read_error)?;
        let followed = self.followed(read.log_id().leader_id.term, begun);
        let followed = tokio::time::timeout(self.patience, followed).await;
        followed.unwrap_or(Err(ReadError::NoQuorum)).map(|()| read.index())
    }

    /// The same under [`Bug::LateAnswerConfirms`], for which the links count whatever comes. openraft is not asked: it sees through most
    /// late answers. What earlier leaders committed is known first, as ever: to forget that is another mistake.
    async fn confirm_hastily(&self) -> Result<u64, ReadError> {
        let (begun, term) = (self.read_index_acks.number(), self.progress.borrow().term);
        self.raft.trigger().heartbeat().await.map_err(|_| ReadError::Stopped)?;
        self.followed(term, begun).await?;
        let mut committed = self.raft.watch_commit_progress();
        let own = committed.wait_until(|id| id.as_ref().is_some_and(|id| id.leader_id.term >= term));
        let last = own.await.map_err(|_| ReadError::Stopped)?;
        Ok(last.map_or(0, |id| id.index))
    }

    /// Returns when a majority has followed in `term` after `begun` was drawn.
    async fn followed(&self, term: u64, begun: u64) -> Result<(), ReadError> {
        let (mut answers, mut server) = (self.read_index_acks.watch(), self.raft.server_metrics());
        let mut progress = self.progress.clone();
        let deposed = progress.wait_for(|now| now.role != Role::Leader || now.term > term);
        let mut deposed = std::pin::pin!(deposed);
        loop {
            let voters = server.borrow_and_update().membership_config.get_joint_config().clone();
            if is_majority(&answers.borrow_and_update(), *self.raft.node_id(), term, begun, &voters) {
                return Ok(());
            }
            tokio::select! {
                biased;
                Ok(()) = answers.changed() => {}
                // Who votes may change meanwhile.
                Ok(()) = server.changed() => {}
                now = &mut deposed => return Err(match now.as_deref() {
                    Err(_) | Ok(Progress { role: Role::Stopped, .. }) => ReadError::Stopped,
                    Ok(now) => ReadError::NotLeader { leader: now.leader.clone() },
                }),
            }
        }
    }
}

struct Reader<M: StateMachine> {
    leadership: Arc<Leadership>,
    replica: Arc<Replica<M>>,
    patience: Duration,
}

impl<M: StateMachine> Reader<M> {
    /// Returns when this replica was the leader after the call and has applied all that was committed before it.
    async fn confirm(&self) -> Result<(), ReadError> {
        if mutants::is(Bug::StaleRead) {
            return Ok(());
        }
        let confirmed = tokio::time::timeout(self.patience, async {
            let index = self.leadership.confirm().await?;
            let mut applied = self.replica.applied_next.subscribe();
            let reached = applied.wait_for(|next| *next > index).await;
            reached.map(drop).map_err(|_| ReadError::Stopped)
        });
        confirmed.await.unwrap_or(Err(ReadError::NoQuorum))
    }

    /// The same under [`Bug::LateAnswerConfirms`]: in a term, an answer counts for a whole lease from when it comes, however late it is.
    async fn trust(&self, trust: &mut Option<(u64, Instant)>) -> Result<(), ReadError> {
        let (role, term) = {
            let progress = self.leadership.progress.borrow();
            (progress.role, progress.term)
        };
        let lasts = trust.is_some_and(|(of, until)| of == term && Instant::now() < until);
        if role != Role::Leader || !lasts {
            self.confirm().await?;
            *trust = Some((term, Instant::now() + self.leadership.patience));
        }
        Ok(())
    }

    fn answer(&self, reads: Vec<Read<M>>) {
        let mut reads = reads.into_iter().peekable();
        while reads.peek().is_some() {
            let some = reads.by_ref().take(BATCH_MAX).collect();
            answer_some(&self.replica, some);
        }
    }
}

fn answer_some<M: StateMachine>(replica: &Replica<M>, reads: Vec<Read<M>>) {
    let mut long = Vec::new();
    for read in reads {
        match briefly(replica, read.query) {
            // Whoever has gone needs no answer.
            Ok((_, answer)) => drop(read.reply.send(answer)),
            Err(query) => long.push(Read { query, ..read }),
        }
    }
    if long.is_empty() {
        return;
    }
    replica.read(|machine, rows| {
        for read in long {
            let answer = query(replica, machine, rows, read.query);
            let _ = read.reply.send(answer);
        }
    });
}

/// Answers a brief query, with the index of the last entry applied; gives any other back. The machine that says which it is also answers.
pub(crate) fn briefly<M: StateMachine>(
    replica: &Replica<M>,
    asked: M::Query,
) -> Result<(u64, Reply<M>), M::Query> {
    replica.read_briefly(|applied, machine, rows| match machine.is_point_read(&asked) {
        true => Ok((applied, query(replica, machine, rows, asked))),
        false => Err(asked),
    })
}

/// Runs one query. A panic in it is the query's failure, not the replica's; rows that cannot be read are the replica's.
pub(crate) fn query<M: StateMachine>(
    replica: &Replica<M>,
    machine: &M,
    rows: &dyn flotilla_types::Reader,
    query: M::Query,
) -> Reply<M> {
    match catch_unwind(AssertUnwindSafe(|| machine.query(rows, query))) {
        Ok(answer) => answer.map_err(|error| {
            replica.fail(&error);
            ReadError::Failed(describe(&error))
        }),
        Err(_) => Err(ReadError::Failed("the query panicked".to_owned())),
    }
}

fn read_error(error: RaftError<C, LinearizableReadError<C>>) -> ReadError {
    match error {
        RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => {
            ReadError::NotLeader { leader: leader(forward) }
        }
        RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => ReadError::NoQuorum,
        RaftError::Fatal(_) => ReadError::Stopped,
    }
}
