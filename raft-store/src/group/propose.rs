//! The write path: batches proposals into log entries.
//!
//! At most [`ENTRIES_IN_FLIGHT`] entries are in flight. Commands that arrive meanwhile are queued and share
//! the next entry. An idle group proposes at once; a busy one may delay a small entry ([`super::linger`]).
//! A leader with a distant quorum has more entries in flight instead ([`super::entry_window`]).
//!
//! ```text
//!   propose -> bounded queue -> ProposalBatcher -> one entry -> openraft (replicate, commit, apply)
//!      ^                                                           |
//!      '---------------- responses, in command order <-------------'
//! ```

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::failpoints::{Failpoints, failpoint};
use flotilla_proto::raft_v1 as pb;
use flotilla_resources::blocking::{blocking, blocking_if};
use flotilla_resources::memory::Share;
use flotilla_resources::resource::{Permit, Resource};
use flotilla_types::limits::{COMMAND_BYTES_MAX, LARGE_COMMAND_BYTES_MAX};
use flotilla_types::shares::UNMETERED;
use flotilla_types::{StateMachine, Wire};
use futures::future::{FutureExt, OptionFuture};
use futures::stream::{FuturesUnordered, StreamExt};
use openraft::errors::{ClientWriteError, ForwardToLeader};
use openraft::impls::ProgressResponder;
use prost::Message;
use tokio::sync::{Notify, RwLock, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::entry_window::{ENTRIES_IN_FLIGHT, ENTRY_BYTES, EntryWindow};
use super::linger::{Linger, NodeLinger};
use super::options::{GroupLimits, large_work_time};
use super::outage::{Outage, OutageReporter};
use super::status::{RaftState, Role};
use crate::disk::Disk;
use crate::error::{LeaderInfo, ProposeError, error_chain};
use crate::log::writer::LogWriter;
use crate::metrics::StoreMetrics;
use crate::raft_types::{C, Commands, Raft};
use crate::state::view::Replica;
use crate::store::Store;
use crate::transport::peer_client::PeerClients;

/// The maximum number of commands batched into one entry. A single proposal is never split.
const ENTRY_COMMANDS_MAX: usize = 1024;

/// The retry delay suggested in [`ProposeError::Overloaded`].
const RETRY_AFTER_MS: u64 = 20;

/// What a group may queue even if other groups, such as some without a quorum, have used up the node's limit.
const QUEUE_BYTES_GUARANTEED: usize = 128 * 1024;

type ProposeResult<M> = Result<Vec<<M as StateMachine>::Response>, ProposeError>;

/// One caller's commands and reply channel. The commands are never split across entries.
struct Proposal<M: StateMachine> {
    commands: Vec<Bytes>,
    /// The sideloaded SST, or empty. A proposal with an SST has exactly one command and gets its own entry.
    sst: Bytes,
    bytes: usize,
    /// Whether all of the commands [may linger](flotilla_types::PerformanceHints::may_linger).
    may_linger: bool,
    queued_at: Instant,
    reply: oneshot::Sender<ProposeResult<M>>,
    /// The proposal's part of the group's limit and of the node's.
    _permits: (Permit, Option<Permit>),
    _pending: PendingProposal,
}

/// Counts the proposals of a group.
#[derive(Default)]
struct ProposalCounts {
    started: AtomicU64,
    ended: AtomicU64,
    on_end: Notify,
}

/// Counts its proposal as ended when it is dropped.
struct PendingProposal(Arc<ProposalCounts>);

impl Drop for PendingProposal {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::SeqCst);
        self.0.on_end.notify_waiters();
    }
}

/// The sending side of a group's proposal queue, which is bounded by count and by bytes.
pub(crate) struct ProposalQueue<M: StateMachine> {
    queue: mpsc::Sender<Proposal<M>>,
    counts: Arc<ProposalCounts>,
    /// Each entry in flight has a shared permit, and a pause has the exclusive one.
    permits: Arc<RwLock<()>>,
    group_memory: Resource,
    node_memory: Resource,
    raft_state: watch::Receiver<RaftState>,
    limits: GroupLimits,
    writer: Arc<LogWriter>,
    faults: Failpoints,
}

impl<M: StateMachine> ProposalQueue<M> {
    /// Returns the queue and its batching task, which the caller must spawn.
    pub fn new(
        raft: Raft,
        raft_state: watch::Receiver<RaftState>,
        limits: &GroupLimits,
        store: &Arc<Store>,
        peers: PeerClients,
        replica: Arc<Replica<M>>,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (queue, receiver) = mpsc::channel(limits.queue_proposals_max.max(1));
        let group_memory = Resource::new(limits.queue_bytes_max);
        let timeout = Duration::from_millis(peers.timings.propose_ms_max);
        let writer = store.writer.clone();
        let faults = peers.faults.clone();
        let node_memory = store.memory().pool(Share::Proposals).clone();
        let outages = OutageReporter { replica, store: store.clone(), raft_state: raft_state.clone() };
        let proposals = Self {
            queue,
            counts: Arc::default(),
            permits: Arc::default(),
            group_memory,
            node_memory,
            raft_state,
            limits: limits.clone(),
            writer,
            faults,
        };
        let batcher = ProposalBatcher { raft, receiver, pending: VecDeque::new(), timeout, peers, outages };
        let permits = proposals.permits.clone();
        (proposals, batcher.run(permits, store.linger.clone(), store.writer.metrics.clone()))
    }

    /// Proposes `commands` in one entry and waits for their responses.
    pub async fn propose(&self, commands: Vec<M::Command>) -> ProposeResult<M> {
        if commands.iter().any(M::is_sideloaded) {
            return Err(ProposeError::Invalid(
                "a sideloaded command was proposed without its SST".to_owned(),
            ));
        }
        self.submit(commands, Bytes::new()).await
    }

    /// Proposes a sideloaded command together with its SST.
    pub async fn propose_with_sst(
        &self,
        command: M::Command,
        sst: Bytes,
    ) -> Result<M::Response, ProposeError> {
        let mut responses = self.submit(vec![command], sst).await?;
        responses.pop().ok_or_else(|| ProposeError::Unknown("no response".to_owned()))
    }

    /// Waits until as many proposals have ended as have started so far.
    pub async fn wait_for_pending(&self) {
        let started = self.counts.started.load(Ordering::SeqCst);
        loop {
            let ended = self.counts.on_end.notified();
            if self.counts.ended.load(Ordering::SeqCst) >= started {
                return;
            }
            ended.await;
        }
    }

    /// See [`Group::pause_proposals`](super::Group::pause_proposals).
    pub async fn pause(&self, on_paused: oneshot::Sender<()>) {
        let _permit = self.permits.write().await;
        if on_paused.send(()).is_ok() {
            std::future::pending::<()>().await;
        }
    }

    async fn submit(&self, commands: Vec<M::Command>, sst: Bytes) -> ProposeResult<M> {
        self.check_leader()?;
        let skip_decode_check = commands.iter().all(M::skip_decode_check);
        let may_linger = !commands.is_empty() && commands.iter().all(M::may_linger);
        // A queue that is nearly empty admits a large entry of any size.
        let limit = match commands.iter().any(M::may_be_large) {
            true => LARGE_COMMAND_BYTES_MAX,
            false => self.limits.command_bytes_max.min(self.limits.queue_bytes_max),
        };
        let commands: Vec<Bytes> = commands.into_iter().map(|command| command.to_bytes()).collect();
        let bytes = sst.len() + commands.iter().map(|command| command.len() + 8).sum::<usize>();
        if bytes > limit {
            return Err(ProposeError::TooLarge { bytes, limit });
        }
        if !skip_decode_check {
            check_decodable::<M>(&commands)?;
        }
        let overloaded = || ProposeError::Overloaded { retry_after_ms: RETRY_AFTER_MS };
        if self.writer.is_full() || self.faults.fires(failpoint::REFUSED_PROPOSAL) {
            return Err(overloaded());
        }
        let own = self.group_memory.try_acquire(UNMETERED, bytes).map_err(|_| overloaded())?;
        let shared = (self.group_memory.used() > QUEUE_BYTES_GUARANTEED)
            .then(|| self.node_memory.try_acquire(UNMETERED, bytes).map_err(|_| overloaded()));
        let _permits = (own, shared.transpose()?);
        let (reply, reply_receiver) = oneshot::channel();
        self.counts.started.fetch_add(1, Ordering::SeqCst);
        let _pending = PendingProposal(self.counts.clone());
        let proposal = Proposal {
            commands,
            sst,
            bytes,
            may_linger,
            queued_at: Instant::now(),
            reply,
            _permits,
            _pending,
        };
        match self.queue.try_send(proposal) {
            Ok(()) => {}
            Err(mpsc::error::TrySendError::Full(_)) => return Err(overloaded()),
            Err(mpsc::error::TrySendError::Closed(_)) => return Err(ProposeError::Stopped),
        }
        let result = reply_receiver
            .await
            .unwrap_or_else(|_| Err(ProposeError::Unknown("the replica stopped".to_owned())));
        match result {
            Ok(_) if self.faults.fires(failpoint::LOST_PROPOSAL_RESPONSE) => {
                Err(ProposeError::Unknown("the response was lost".to_owned()))
            }
            result => result,
        }
    }

    /// Fails early if this replica is not the leader. This is only an optimization: openraft checks again.
    fn check_leader(&self) -> Result<(), ProposeError> {
        let raft_state = self.raft_state.borrow();
        match raft_state.role {
            Role::Leader => Ok(()),
            Role::Stopped => Err(ProposeError::Stopped),
            _ => Err(ProposeError::NotLeader { leader: raft_state.leader.clone() }),
        }
    }
}

/// Checks that the encoded commands can be decoded. A committed command that cannot would permanently stop
/// every replica of the group, and prost can encode messages that it refuses to decode, such as deeply nested
/// ones.
fn check_decodable<M: StateMachine>(commands: &[Bytes]) -> Result<(), ProposeError> {
    let decode_error = commands.iter().find_map(|command| M::Command::decode_from(command.clone()).err());
    match decode_error {
        Some(error) => Err(ProposeError::Invalid(error_chain(&error))),
        None => Ok(()),
    }
}

struct ProposalBatcher<M: StateMachine> {
    raft: Raft,
    receiver: mpsc::Receiver<Proposal<M>>,
    /// Proposals taken from the queue for the next entry. They are lingering, or did not fit into the
    /// previous entry.
    pending: VecDeque<Proposal<M>>,
    timeout: Duration,
    peers: PeerClients,
    outages: OutageReporter<M>,
}

impl<M: StateMachine> ProposalBatcher<M> {
    async fn run(
        mut self,
        permits: Arc<RwLock<()>>,
        node_linger: Arc<NodeLinger>,
        metrics: Arc<StoreMetrics>,
    ) {
        let linger_max = Duration::from_millis(self.peers.timings.linger_ms_max);
        let mut linger = Linger::new(node_linger.clone(), linger_max);
        let mut in_flight = FuturesUnordered::new();
        let mut window = EntryWindow::default();
        let mut sent_at = Instant::now();
        loop {
            let round_trip = self.peers.round_trips.to_quorum();
            let widened = window.widened(round_trip);
            let has_capacity = in_flight.len() < widened.unwrap_or(ENTRIES_IN_FLIGHT);
            let released = node_linger.released();
            let deadline = match widened {
                // The second half of the window is paced. If a burst filled it, later writes would wait for a
                // whole round trip.
                Some(entries) if in_flight.len() > entries / 2 && !self.pending.is_empty() => {
                    Some(sent_at + round_trip / entries as u32).filter(|at| *at > Instant::now())
                }
                Some(_) => None,
                None => self.linger_deadline(&mut linger),
            };
            let can_propose = has_capacity && deadline.is_none() && !self.pending.is_empty();
            tokio::select! {
                biased;
                Some((commands, bytes, elapsed, is_applied)) = in_flight.next() => {
                    window.on_completed(bytes, elapsed);
                    linger.on_completed(commands, elapsed);
                    if is_applied {
                        metrics.commit.observe(elapsed);
                    } else {
                        metrics.proposals_failed.fetch_add(1, Ordering::Relaxed);
                    }
                }
                permit = permits.read(), if can_propose => {
                    // Yield, so that requests already received on other connections can join this entry.
                    tokio::task::yield_now().await;
                    self.peers.wake(&self.raft).await;
                    self.outages.wait_for_state(&self.peers).await;
                    let entry = self.next_entry();
                    let commands = count_commands(&entry);
                    let now = Instant::now();
                    linger.on_sent(commands, now);
                    if !entry.is_empty() {
                        let bytes: usize = entry.iter().map(|proposal| proposal.bytes).sum();
                        window.on_sent(bytes);
                        sent_at = now;
                        let peers = self.peers.clone();
                        // An entry with an SST has exactly one command.
                        let report = self.outages.report(&self.raft, &peers).filter(|_| entry[0].sst.is_empty());
                        let timeout = self.timeout + large_work_time(bytes);
                        let disk = self.outages.store.disk().clone();
                        let written = propose_entry(self.raft.clone(), peers, disk, report, entry, timeout);
                        let outcome = move |is_applied: bool| {
                            drop(permit);
                            (commands, bytes, now.elapsed(), is_applied)
                        };
                        in_flight.push(written.map(outcome));
                    }
                }
                proposal = self.receiver.recv(), if has_capacity && !can_propose => match proposal {
                    Some(proposal) => self.pending.push_back(proposal),
                    // A waiting caller keeps the queue open, so no caller is waiting for `pending` any more.
                    None => break,
                },
                () = released, if deadline.is_some() => {}
                Some(()) = OptionFuture::from(deadline.map(sleep_until)) => {}
            }
        }
        while in_flight.next().await.is_some() {}
    }

    /// Returns until when the pending proposals linger. Returns `None` if there are none, or if they should
    /// be proposed as soon as an in-flight slot is free.
    fn linger_deadline(&self, linger: &mut Linger) -> Option<Instant> {
        if self.pending.is_empty() || !self.pending.iter().all(|proposal| proposal.may_linger) {
            return None;
        }
        let bytes = self.pending.iter().map(|proposal| proposal.bytes).sum();
        linger.deadline(count_commands(&self.pending), bytes, Instant::now())
    }

    /// Takes queued proposals up to the limits of one entry. Rejects those that timed out in the queue, and
    /// drops those whose caller has cancelled.
    fn next_entry(&mut self) -> Vec<Proposal<M>> {
        let mut entry = Vec::new();
        let mut bytes = 0;
        let mut commands = 0;
        let tiny = self.peers.faults.fires(failpoint::TINY_ENTRY);
        let now = Instant::now();
        while let Some(proposal) = self.pending.pop_front().or_else(|| self.receiver.try_recv().ok()) {
            if now.saturating_duration_since(proposal.queued_at) > self.timeout {
                let _ = proposal.reply.send(Err(ProposeError::Overloaded { retry_after_ms: RETRY_AFTER_MS }));
            } else if !proposal.reply.is_closed() {
                let fits = !tiny
                    && proposal.sst.is_empty()
                    && bytes + proposal.bytes <= ENTRY_BYTES
                    && commands + proposal.commands.len() <= ENTRY_COMMANDS_MAX;
                if !fits && !entry.is_empty() {
                    self.pending.push_front(proposal);
                    break;
                }
                bytes += proposal.bytes;
                commands += proposal.commands.len();
                let has_sst = !proposal.sst.is_empty();
                entry.push(proposal);
                if has_sst {
                    break;
                }
            }
        }
        entry
    }
}

fn count_commands<'p, M: StateMachine>(proposals: impl IntoIterator<Item = &'p Proposal<M>>) -> usize {
    proposals.into_iter().map(|proposal| proposal.commands.len()).sum()
}

/// Proposes one entry, waits until it is applied, and sends each proposal its result. Returns whether it is
/// known to have been applied. The entry starts with the `report` of an outage, if there is one.
async fn propose_entry<M: StateMachine>(
    raft: Raft,
    peers: PeerClients,
    disk: Arc<dyn Disk>,
    report: Option<(Outage, Bytes)>,
    mut entry: Vec<Proposal<M>>,
    timeout: Duration,
) -> bool {
    match entry.iter().all(|proposal| proposal.may_linger) {
        true => peers.commit_delay.extend(Instant::now()),
        false => peers.commit_delay.reset(),
    }
    let commands = entry.iter_mut().flat_map(|proposal| {
        let commands = proposal.commands.iter_mut();
        commands.map(std::mem::take)
    });
    let (outage, report) = report.unzip();
    let batch = pb::CommandBatch { commands: report.into_iter().chain(commands).collect() };
    let sst = entry.first_mut().map(|proposal| std::mem::take(&mut proposal.sst)).unwrap_or_default();
    let mut write = std::pin::pin!(write_to_raft::<M>(raft, &*disk, batch, sst));
    let written = loop {
        let written = tokio::time::timeout(timeout, &mut write).await;
        // A retry would send the entry over the slow link a second time.
        if written.is_ok() || !peers.streams.appends.is_transferring(peers.local.gid, timeout / 4) {
            break written;
        }
    };
    let timed_out = || Err(ProposeError::Unknown("timed out waiting for the commit".to_owned()));
    let is_applied = matches!(written, Ok(Ok(_)));
    match written.unwrap_or_else(|_| timed_out()) {
        Ok(mut responses) => {
            if let Some(outage) = outage {
                peers.quorum.on_outage_reported(outage);
                responses.remove(0);
            }
            send_responses(entry, responses);
        }
        Err(error) => {
            for proposal in entry {
                let _ = proposal.reply.send(Err(error.clone()));
            }
        }
    }
    is_applied
}

async fn write_to_raft<M: StateMachine>(
    raft: Raft,
    disk: &dyn Disk,
    batch: pb::CommandBatch,
    sst: Bytes,
) -> ProposeResult<M> {
    let count = batch.commands.len();
    let (responder, applied) = ProgressResponder::<C, _>::complete_only();
    let encoded = blocking_if(batch.encoded_len() > COMMAND_BYTES_MAX, || batch.encode_to_vec());
    let mut commands = Commands { batch: encoded.into(), sst };
    // Otherwise this copy would stay in memory until the entry is applied.
    drop(batch);
    if commands.is_large() {
        commands.batch = blocking(|| disk.stage_sideloaded(commands.batch.clone()));
    }
    if raft.write(commands).responder(responder).await.is_err() {
        return Err(ProposeError::Stopped);
    }
    let unknown = |reason: &str| ProposeError::Unknown(reason.to_owned());
    let applied = applied.await.map_err(|_| unknown("the replica stopped"))?;
    let responses = match applied {
        Ok(applied) => applied.data.take::<M::Response>(),
        Err(ClientWriteError::ForwardToLeader(forward)) => {
            return Err(ProposeError::NotLeader { leader: leader_hint(forward) });
        }
        Err(error) => return Err(unknown(&error.to_string())),
    };
    let complete = responses.filter(|responses| responses.len() == count);
    complete.ok_or_else(|| unknown("the entry was applied without responses"))
}

fn send_responses<M: StateMachine>(entry: Vec<Proposal<M>>, responses: Vec<M::Response>) {
    let mut responses = responses.into_iter();
    for proposal in entry {
        let own_responses = responses.by_ref().take(proposal.commands.len()).collect();
        // The caller may have cancelled.
        let _ = proposal.reply.send(Ok(own_responses));
    }
}

pub(crate) fn leader_hint(forward: ForwardToLeader<C>) -> Option<LeaderInfo> {
    forward.leader_id.zip(forward.leader_node)
}
