//! Proposing: commands that arrive while entries are under way share the next entry; an idle group makes none wait, a busy one may
//! ([`super::linger`]).
//!
//! ```text
//!   propose -> bounded queue -> coalescer: drain -> one entry (at most `entries_in_flight` under way) -> openraft
//!      ^                                                                                                  |
//!      '----------------------------------- responses, in the entry's order <-----------------------------'
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::failpoints::{Failpoints, failpoint};
use flotilla_proto::raft_v1 as pb;
use flotilla_types::{StateMachine, Wire};
use futures::future::{FutureExt, OptionFuture};
use futures::stream::{FuturesUnordered, StreamExt};
use openraft::errors::{ClientWriteError, ForwardToLeader};
use openraft::impls::ProgressResponder;
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::linger::Linger;
use super::options::{GroupLimits, RaftTimings};
use super::status::{Progress, Role};
use crate::error::{Leader, ProposeError, describe};
use crate::log::writer::LogWriter;
use crate::raft_types::{C, Commands, Raft};

/// What an overloaded caller is told to wait.
const RETRY_AFTER_MS: u64 = 20;

type Reply<M> = Result<Vec<<M as StateMachine>::Response>, ProposeError>;

/// Commands that travel in one entry, and who waits for them.
struct Proposal<M: StateMachine> {
    commands: Vec<Bytes>,
    /// What the only command brings; empty: nothing.
    table: Bytes,
    bytes: usize,
    /// Whether all of the commands [may wait](flotilla_types::Hints::may_linger) for others.
    may_linger: bool,
    queued: Instant,
    reply: oneshot::Sender<Reply<M>>,
    _room: OwnedSemaphorePermit,
}

/// The way into a group's queue.
pub(crate) struct Proposals<M: StateMachine> {
    queue: mpsc::Sender<Proposal<M>>,
    room: Arc<Semaphore>,
    progress: watch::Receiver<Progress>,
    limits: GroupLimits,
    writer: Arc<LogWriter>,
    faults: Failpoints,
}

impl<M: StateMachine> Proposals<M> {
    /// The queue, and the task that must run.
    pub fn new(
        raft: Raft,
        progress: watch::Receiver<Progress>,
        limits: &GroupLimits,
        timings: &RaftTimings,
        writer: Arc<LogWriter>,
        faults: Failpoints,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (queue, queued) = mpsc::channel(limits.queue_proposals_max.max(1));
        let room = Arc::new(Semaphore::new(limits.queue_bytes_max.min(Semaphore::MAX_PERMITS)));
        let patience = Duration::from_millis(timings.propose_ms_max);
        let limits = limits.clone();
        let proposals =
            Self { queue, room, progress, limits: limits.clone(), writer, faults: faults.clone() };
        let coalescer = Coalescer { raft, queued, waiting: VecDeque::new(), limits, patience, faults };
        let linger = Linger::new(Duration::from_millis(timings.linger_ms_max), Instant::now());
        (proposals, coalescer.run(linger))
    }

    /// Proposes commands that are to be applied one after the other, all in one entry.
    pub async fn propose(&self, commands: Vec<M::Command>) -> Reply<M> {
        if commands.iter().any(M::is_sideloaded) {
            return Err(ProposeError::Invalid("a command without the rows that it brings".to_owned()));
        }
        self.submit(commands, Bytes::new()).await
    }

    /// Proposes a command with the table of the rows that it brings.
    pub async fn propose_with(&self, command: M::Command, table: Bytes) -> Result<M::Response, ProposeError> {
        let mut responses = self.submit(vec![command], table).await?;
        responses.pop().ok_or_else(|| ProposeError::Unknown("no response".to_owned()))
    }

    async fn submit(&self, commands: Vec<M::Command>, table: Bytes) -> Reply<M> {
        self.check_leader()?;
        let flat = commands.iter().all(M::skip_decode_check);
        let may_linger = !commands.is_empty() && commands.iter().all(M::may_linger);
        let commands: Vec<Bytes> = commands.iter().map(Wire::to_bytes).collect();
        let bytes = table.len() + commands.iter().map(|command| command.len() + 8).sum::<usize>();
        let limit = self.limits.command_bytes_max.min(self.limits.queue_bytes_max);
        if bytes > limit {
            return Err(ProposeError::TooLarge { bytes, limit });
        }
        if !flat {
            check_readable::<M>(&commands)?;
        }
        let full = || ProposeError::Overloaded { retry_after_ms: RETRY_AFTER_MS };
        if self.writer.is_full() || self.faults.fires(failpoint::REFUSED_PROPOSAL) {
            return Err(full());
        }
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let _room = self.room.clone().try_acquire_many_owned(permits).map_err(|_| full())?;
        let (reply, wait) = oneshot::channel();
        let proposal = Proposal { commands, table, bytes, may_linger, queued: Instant::now(), reply, _room };
        match self.queue.try_send(proposal) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => return Err(full()),
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(ProposeError::Stopped),
        }
        let answer =
            wait.await.unwrap_or_else(|_| Err(ProposeError::Unknown("the replica stopped".to_owned())));
        match answer {
            Ok(_) if self.faults.fires(failpoint::LOST_PROPOSAL_ANSWER) => {
                Err(ProposeError::Unknown("the answer was lost".to_owned()))
            }
            answer => answer,
        }
    }

    /// Spares what would be refused anyway. openraft has the last word.
    fn check_leader(&self) -> Result<(), ProposeError> {
        let progress = self.progress.borrow();
        match progress.role {
            Role::Leader => Ok(()),
            Role::Stopped => Err(ProposeError::Stopped),
            _ => Err(ProposeError::NotLeader { leader: progress.leader.clone() }),
        }
    }
}

/// A committed command that cannot be decoded would stop every replica of the group for good. An encoder may write
/// what its decoder refuses, such as messages nested too deeply.
fn check_readable<M: StateMachine>(commands: &[Bytes]) -> Result<(), ProposeError> {
    let unreadable = commands.iter().find_map(|command| M::Command::decode_from(command.clone()).err());
    match unreadable {
        Some(error) => Err(ProposeError::Invalid(describe(&error))),
        None => Ok(()),
    }
}

struct Coalescer<M: StateMachine> {
    raft: Raft,
    queued: mpsc::Receiver<Proposal<M>>,
    /// Taken from the queue, for the next entry: they linger, or did not fit into the last.
    waiting: VecDeque<Proposal<M>>,
    limits: GroupLimits,
    patience: Duration,
    faults: Failpoints,
}

impl<M: StateMachine> Coalescer<M> {
    async fn run(mut self, mut linger: Linger) {
        let mut under_way = FuturesUnordered::new();
        let in_flight = self.limits.entries_in_flight.max(1);
        loop {
            let free = under_way.len() < in_flight;
            let until = self.lingers_until(&linger);
            tokio::select! {
                biased;
                Some((commands, took)) = under_way.next() => linger.answered(commands, took),
                () = std::future::ready(()), if free && until.is_none() && !self.waiting.is_empty() => {
                    // What has arrived on other connections is read meanwhile, and joins the entry.
                    tokio::task::yield_now().await;
                    let entry = self.entry();
                    if !entry.is_empty() {
                        let (commands, now) = (count(&entry), Instant::now());
                        linger.sent(commands, now);
                        let written = write(self.raft.clone(), entry, self.patience);
                        under_way.push(written.map(move |()| (commands, now.elapsed())));
                    }
                }
                proposal = self.queued.recv(), if free => match proposal {
                    Some(proposal) => self.waiting.push_back(proposal),
                    // Whoever waits for an answer holds the queue open: nobody misses those that linger.
                    None => break,
                },
                Some(()) = OptionFuture::from(until.map(sleep_until)) => {}
            }
        }
        while under_way.next().await.is_some() {}
    }

    /// Until when those that wait do so for more; none: there are none, or they go as soon as there is room.
    fn lingers_until(&self, linger: &Linger) -> Option<Instant> {
        if self.waiting.is_empty() || !self.waiting.iter().all(|proposal| proposal.may_linger) {
            return None;
        }
        let bytes = self.waiting.iter().map(|proposal| proposal.bytes).sum();
        linger.until(count(&self.waiting), bytes, Instant::now())
    }

    /// What is queued, up to the bounds of an entry. Proposals nobody waits for any more are dropped.
    fn entry(&mut self) -> Vec<Proposal<M>> {
        let (mut entry, mut bytes, mut commands) = (Vec::new(), 0, 0);
        let tiny = self.faults.fires(failpoint::TINY_ENTRY);
        let now = Instant::now();
        while let Some(proposal) = self.waiting.pop_front().or_else(|| self.queued.try_recv().ok()) {
            if now.saturating_duration_since(proposal.queued) > self.patience {
                let _ = proposal.reply.send(Err(ProposeError::Overloaded { retry_after_ms: RETRY_AFTER_MS }));
            } else if !proposal.reply.is_closed() {
                let fits = !tiny
                    && proposal.table.is_empty()
                    && bytes + proposal.bytes <= self.limits.entry_bytes
                    && commands + proposal.commands.len() <= self.limits.entry_commands_max;
                if !fits && !entry.is_empty() {
                    self.waiting.push_front(proposal);
                    break;
                }
                bytes += proposal.bytes;
                commands += proposal.commands.len();
                let is_alone = !proposal.table.is_empty();
                entry.push(proposal);
                if is_alone {
                    break;
                }
            }
        }
        entry
    }
}

/// How many commands they have.
fn count<'p, M: StateMachine>(proposals: impl IntoIterator<Item = &'p Proposal<M>>) -> usize {
    proposals.into_iter().map(|proposal| proposal.commands.len()).sum()
}

/// Writes one entry and answers its proposals.
async fn write<M: StateMachine>(raft: Raft, mut entry: Vec<Proposal<M>>, patience: Duration) {
    let commands = entry.iter_mut().flat_map(|proposal| {
        let commands = proposal.commands.iter_mut();
        commands.map(std::mem::take)
    });
    let batch = pb::CommandBatch { commands: commands.collect() };
    let table = entry.first_mut().map(|proposal| std::mem::take(&mut proposal.table)).unwrap_or_default();
    let written = tokio::time::timeout(patience, submit::<M>(raft, batch, table)).await;
    let late = || Err(ProposeError::Unknown("no commit in time".to_owned()));
    match written.unwrap_or_else(|_| late()) {
        Ok(responses) => answer(entry, responses),
        Err(error) => {
            for proposal in entry {
                let _ = proposal.reply.send(Err(error.clone()));
            }
        }
    }
}

async fn submit<M: StateMachine>(raft: Raft, batch: pb::CommandBatch, table: Bytes) -> Reply<M> {
    let count = batch.commands.len();
    let (responder, applied) = ProgressResponder::<C, _>::complete_only();
    let commands = Commands { batch: batch.encode_to_vec().into(), table };
    if raft.write(commands).responder(responder).await.is_err() {
        return Err(ProposeError::Stopped);
    }
    let unknown = |reason: &str| ProposeError::Unknown(reason.to_owned());
    let applied = applied.await.map_err(|_| unknown("the replica stopped"))?;
    let responses = match applied {
        Ok(applied) => applied.data.take::<M::Response>(),
        Err(ClientWriteError::ForwardToLeader(forward)) => {
            return Err(ProposeError::NotLeader { leader: leader(forward) });
        }
        Err(error) => return Err(unknown(&error.to_string())),
    };
    let whole = responses.filter(|responses| responses.len() == count);
    whole.ok_or_else(|| unknown("the entry was applied without responses"))
}

fn answer<M: StateMachine>(entry: Vec<Proposal<M>>, responses: Vec<M::Response>) {
    let mut responses = responses.into_iter();
    for proposal in entry {
        let own = responses.by_ref().take(proposal.commands.len()).collect();
        // Whoever has gone needs no answer.
        let _ = proposal.reply.send(Ok(own));
    }
}

pub(crate) fn leader(forward: ForwardToLeader<C>) -> Option<Leader> {
    forward.leader_id.zip(forward.leader_node)
}
