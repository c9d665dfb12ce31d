//! Linearizable reads with batched ReadIndex (section 6.4 of Ongaro's dissertation).
//!
//! 1. The read task takes all queued reads as one batch.
//! 2. It sends a [leader check](crate::transport::leader_check) to other voters, and waits until a quorum
//!    has acknowledged a check, heartbeat or append that was sent after the batch was taken. The read index
//!    is the commit index, once that belongs to the leader's term.
//! 3. It waits until the state machine has applied the read index.
//! 4. Each caller runs its query against the applied state. It may do so at any later time, because that
//!    state only moves forward. A read therefore takes no memory for its result until its caller wants it.
//!
//! A read never joins a round that is already in flight. That round's acknowledgements may predate the read,
//! and a new leader may have committed writes in between.
//!
//! To save messages, most rounds ask only the [`PreferredQuorum`], and ask all voters if it is late.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Spawner;
use flotilla_types::MemberId;
use flotilla_types::mutants::{self, Mutant};
use futures::stream::{FuturesUnordered, StreamExt};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::status::{RaftState, Role};
use crate::error::ReadError;
use crate::raft_types::{Raft, Vote};
use crate::transport::leader_check::pacer::Pacer;
use crate::transport::leader_check::sender::Check;
use crate::transport::peer_client::PeerClients;
use crate::transport::read_index_acks::{has_quorum, minimal_quorum};

/// The timeout for a read to confirm leadership with a quorum and for its read index to be applied.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(3);
const QUEUED_READS_MAX: usize = 65_536;
const RETRY_AFTER_MS: u64 = 20;
/// The interval at which a round asks all voters, to find the fastest ones again.
const PREFERRED_QUORUM_AGE_MAX: Duration = Duration::from_secs(1);
/// The preferred quorum is late after this time plus twice its round trip.
const PREFERRED_QUORUM_MARGIN: Duration = Duration::from_millis(5);

/// The other voters that were the first to complete a quorum when all were asked.
struct PreferredQuorum {
    members: Vec<MemberId>,
    /// How long a round waits for them before it asks all voters.
    timeout: Duration,
    expires_at: Instant,
}

/// A caller that waits for its read index to be confirmed and applied.
type PendingRead = oneshot::Sender<Result<(), ReadError>>;

/// The sending side of a group's bounded read queue.
pub(crate) struct ReadQueue {
    queue: mpsc::Sender<PendingRead>,
    pub leadership: Arc<LeadershipCheck>,
}

impl ReadQueue {
    /// Spawns the read task, and returns its queue.
    pub fn spawn(
        leadership: Arc<LeadershipCheck>,
        applied_next: watch::Sender<u64>,
        spawner: &Spawner,
    ) -> Self {
        let (queue, receiver) = mpsc::channel(QUEUED_READS_MAX);
        let executor =
            ReadExecutor { leadership: leadership.clone(), applied_next, mutant_lease: Default::default() };
        spawner.spawn(run(executor, receiver, spawner.clone()));
        Self { queue, leadership }
    }

    /// Waits until the applied state includes every write that was committed before the call.
    pub async fn barrier(&self) -> Result<(), ReadError> {
        self.leadership.check_role()?;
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

/// Starts a ReadIndex round for the queued reads whenever the [`Pacer`] allows one.
async fn run(executor: ReadExecutor, mut receiver: mpsc::Receiver<PendingRead>, spawner: Spawner) {
    let mut pacer = Pacer::default();
    let mut rounds = FuturesUnordered::new();
    loop {
        let in_flight = rounds.len();
        let mut batch = Vec::new();
        let fill_batch = async {
            pacer.ready(in_flight).await;
            receiver.recv_many(&mut batch, usize::MAX).await
        };
        tokio::select! {
            biased;
            Some(result) = rounds.next() => {
                if let Ok(started_at) = result {
                    pacer.on_success(started_at, Instant::now());
                }
            }
            reads = fill_batch => {
                if reads == 0 {
                    return;
                }
                rounds.push(executor.run_round(batch, pacer.start()));
                if mutants::is_injected(Mutant::ReadTasksLeak) {
                    spawner.spawn(std::future::pending());
                }
            }
        }
    }
}

/// Confirms this replica's leadership with a quorum.
pub(crate) struct LeadershipCheck {
    raft: Raft,
    peers: PeerClients,
    raft_state: watch::Receiver<RaftState>,
    /// Changes just after `raft_state` does, but only with the role.
    role: watch::Receiver<RaftState>,
    /// The timeout for the quorum's acknowledgements. It is short, because later reads queue behind a round.
    timeout: Duration,
    preferred: parking_lot::Mutex<Option<Arc<PreferredQuorum>>>,
}

impl LeadershipCheck {
    pub fn new(
        raft: Raft,
        peers: PeerClients,
        raft_state: watch::Receiver<RaftState>,
        role: watch::Receiver<RaftState>,
    ) -> Arc<Self> {
        let timeout = Duration::from_millis(peers.timings.election_ms_max);
        Arc::new(Self { raft, peers, raft_state, role, timeout, preferred: Default::default() })
    }

    fn check_role(&self) -> Result<(), ReadError> {
        let raft_state = self.raft_state.borrow();
        if raft_state.role == Role::Leader { Ok(()) } else { Err(not_leader(&raft_state)) }
    }

    /// Waits until a quorum has acknowledged this leader after the call began. Returns the read index, which
    /// is at least the index of every entry committed before the call.
    pub async fn confirm(&self) -> Result<u64, ReadError> {
        self.check_role()?;
        let start_sequence = self.peers.read_index_acks.next_sequence();
        let started_at = Instant::now();
        let preferred = self.preferred.lock().clone().filter(|quorum| started_at < quorum.expires_at);
        let term = self.send_checks(preferred.as_deref())?.leader_id.term;
        let acks_within =
            |limit: Duration| tokio::time::timeout(limit, self.wait_for_quorum_acks(term, start_sequence));
        if let Some(quorum) = &preferred {
            if let Ok(acked) = acks_within(quorum.timeout).await {
                acked?;
                return self.read_index(term).await;
            }
            *self.preferred.lock() = None;
            self.send_checks(None)?;
        }
        acks_within(self.timeout).await.unwrap_or(Err(ReadError::NoQuorum))?;
        if preferred.is_none() {
            self.choose_preferred(term, start_sequence, started_at);
        }
        self.read_index(term).await
    }

    /// Prefers the voters that have just confirmed a round which asked all of them.
    fn choose_preferred(&self, term: u64, start_sequence: u64, started_at: Instant) {
        let timeout = 2 * started_at.elapsed() + PREFERRED_QUORUM_MARGIN;
        // After so slow a round, the wait for a failed voter would cost more than the messages.
        if timeout > self.timeout / 8 {
            return;
        }
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let acks = self.peers.read_index_acks.watch().borrow().clone();
        let voters = membership.get_joint_config();
        let members = minimal_quorum(&acks, *self.raft.node_id(), term, start_sequence, voters);
        let expires_at = started_at + PREFERRED_QUORUM_AGE_MAX;
        *self.preferred.lock() = Some(Arc::new(PreferredQuorum { members, timeout, expires_at }));
    }

    /// Sends a check to the `preferred` voters or else to all others, and returns this leader's vote.
    fn send_checks(&self, preferred: Option<&PreferredQuorum>) -> Result<Vote, ReadError> {
        let (vote, membership) = match &*self.raft.server_metrics().borrow_watched() {
            metrics if metrics.state == ServerState::Leader => {
                (metrics.vote, metrics.membership_config.clone())
            }
            _ => return Err(ReadError::NotLeader { leader: None }),
        };
        let voters = membership.get_joint_config();
        for (&member, peer) in membership.nodes() {
            let is_asked = preferred.is_none_or(|quorum| quorum.members.contains(&member));
            if is_asked && member != self.peers.local.member && voters.iter().any(|set| set.contains(&member))
            {
                let check = Check { peers: self.peers.clone(), member, vote, hibernating_at: None };
                self.peers.streams.checks.send(peer, check);
            }
        }
        Ok(vote)
    }

    /// Returns the commit index of the leader of `term`. Waits until that leader has committed an entry of
    /// its own, because it does not know before then what its predecessors committed.
    ///
    /// Fails if this replica knows of a later term. It is part of the quorum, so this is its own check.
    async fn read_index(&self, term: u64) -> Result<u64, ReadError> {
        loop {
            let mut progress = self.raft.watch_commit_progress();
            let bounds = self.peers.log.bounds();
            let committed = bounds.committed.max(progress.get());
            if bounds.vote.is_none_or(|vote| vote.leader_id.term != term)
                || committed.is_some_and(|id| id.leader_id.term > term)
            {
                return Err(ReadError::NotLeader { leader: None });
            }
            let accept_old_commit = mutants::is_injected(Mutant::ReadBeforeFirstCommit);
            if let Some(committed) = committed.filter(|id| id.leader_id.term == term || accept_old_commit) {
                // openraft may tell a follower of a commit just before it tells the log.
                return Ok(committed.index.max(self.peers.read_index_acks.sent_commit()));
            }
            tokio::select! {
                biased;
                error = self.deposed(term) => return Err(error),
                in_term = progress.wait_until(|id| id.as_ref().is_some_and(|id| id.leader_id.term >= term)) => {
                    in_term.map_err(|_| ReadError::Stopped)?;
                }
            }
        }
    }

    /// Waits until this replica is no longer the leader of `term`, and returns the error for its reads.
    async fn deposed(&self, term: u64) -> ReadError {
        let mut role = self.role.clone();
        loop {
            role.mark_unchanged();
            match &*self.raft_state.borrow() {
                current if current.role != Role::Leader || current.term > term => return not_leader(current),
                _ => {}
            }
            if role.changed().await.is_err() {
                return ReadError::Stopped;
            }
        }
    }

    /// Waits until a quorum has acknowledged requests of `term` that were sent after `start_sequence` was
    /// taken. Fails if this replica loses leadership or stops.
    async fn wait_for_quorum_acks(&self, term: u64, start_sequence: u64) -> Result<(), ReadError> {
        let mut acks = self.peers.read_index_acks.watch();
        let mut server_metrics = self.raft.server_metrics();
        let mut deposed = std::pin::pin!(self.deposed(term));
        loop {
            let membership = server_metrics.borrow_and_update().membership_config.clone();
            let voters = membership.get_joint_config();
            if has_quorum(&acks.borrow_and_update(), *self.raft.node_id(), term, start_sequence, voters) {
                return Ok(());
            }
            tokio::select! {
                biased;
                Ok(()) = acks.changed() => {}
                // The set of voters may change during the wait.
                Ok(()) = server_metrics.changed() => {}
                error = &mut deposed => return Err(error),
            }
        }
    }
}

struct ReadExecutor {
    leadership: Arc<LeadershipCheck>,
    /// The index after the replica's last applied entry.
    applied_next: watch::Sender<u64>,
    /// For [`Mutant::LateAckConfirmsRead`] only: the term and the end of its lease.
    mutant_lease: parking_lot::Mutex<Option<(u64, Instant)>>,
}

impl ReadExecutor {
    /// Answers the reads of `batch`, and returns `started_at` if they were confirmed.
    async fn run_round(&self, batch: Vec<PendingRead>, started_at: Instant) -> Result<Instant, ReadError> {
        let confirmed = match mutants::is_injected(Mutant::LateAckConfirmsRead) {
            true => self.mutant_confirm_by_lease().await,
            false => self.confirm().await,
        };
        for read in batch {
            // The caller may have cancelled.
            let _ = read.send(confirmed.clone());
        }
        confirmed.map(|()| started_at)
    }

    /// Confirms leadership, then waits until the read index is applied.
    async fn confirm(&self) -> Result<(), ReadError> {
        if mutants::is_injected(Mutant::StaleRead) {
            return Ok(());
        }
        let confirmed = tokio::time::timeout(READ_TIMEOUT, async {
            let index = self.leadership.confirm().await?;
            let mut applied = self.applied_next.subscribe();
            let reached = applied.wait_for(|next| *next > index).await;
            reached.map(drop).map_err(|_| ReadError::Stopped)
        });
        confirmed.await.unwrap_or(Err(ReadError::NoQuorum))
    }

    /// The deliberately wrong version of `confirm` for [`Mutant::LateAckConfirmsRead`]. It treats a
    /// confirmation as a lease that starts when the reply arrives, however late that is.
    async fn mutant_confirm_by_lease(&self) -> Result<(), ReadError> {
        let (role, term) = {
            let raft_state = self.leadership.raft_state.borrow();
            (raft_state.role, raft_state.term)
        };
        let lease = *self.mutant_lease.lock();
        let is_valid =
            lease.is_some_and(|(lease_term, deadline)| lease_term == term && Instant::now() < deadline);
        if role != Role::Leader || !is_valid {
            self.confirm().await?;
            *self.mutant_lease.lock() = Some((term, Instant::now() + self.leadership.timeout));
        }
        Ok(())
    }
}

fn not_leader(raft_state: &RaftState) -> ReadError {
    match raft_state.role {
        Role::Stopped => ReadError::Stopped,
        _ => ReadError::NotLeader { leader: raft_state.leader.clone() },
    }
}
