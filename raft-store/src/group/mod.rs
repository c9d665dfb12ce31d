//! One replica of a Raft group, as its node uses it.
//!
//! ```text
//!   Group::open -> follower of an unknown leader -> initialize (once per group), or added as a learner
//!       |      propose, read, members ...  (leader only)
//!       |      read_local, machine, watch  (every replica)
//!       '-> shutdown: transfers leadership and closes    |   stopped(): it failed, and why
//! ```
//!
//! * Starting: [`options`], [`open`].
//! * Requests: [`propose`] (with [`linger`] and [`sideload`]), [`read`], [`members`], [`status`].
//! * Keeping the log short: [`log_compaction`], [`retention`].
//! * Leadership: [`heartbeat`], [`ticks`], [`fast_failover`].
//! * Damaged members: [`log_reversion`], [`corrupt_snapshot`].

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::failpoints::Failpoints;
use flotilla_env::{Clock, Spawner};
use flotilla_types::StateMachine;
use openraft::Instant;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::blocking::blocking;
use crate::error::{LeaderInfo, ProposeError, ReadError, StoreError, error_chain};
use crate::ids::{Peer, ReplicaId};
use crate::log::replica::ReplicaLog;
use crate::raft_types::Raft;
use crate::state::view::Replica;
use crate::store::{ReplicaClaim, Store};
use crate::transport::clock_skew::{PeerClocks, SkewStatus};
use crate::transport::handler::GroupHandler;
use crate::transport::peer_client::PeerClients;

mod corrupt_snapshot;
mod fast_failover;
pub(crate) mod heartbeat;
mod linger;
mod log_compaction;
mod log_reversion;
pub mod members;
mod open;
pub mod options;
mod propose;
mod read;
mod retention;
mod sideload;
pub mod status;
mod ticks;

use log_compaction::{LogCompactor, PurgeOutcome};
use members::Members;
use options::{GroupLimits, RaftTimings};
use propose::ProposalQueue;
use read::ReadQueue;
use status::{RaftState, Role};

/// How long an election takes at most, if it goes well. Who has the votes and is not heard by then may be dead.
const ELECTION_DURATION_MAX: Duration = Duration::from_millis(50);

/// A handle to one replica of a group. Cheap to clone.
pub struct Group<M: StateMachine> {
    pub(crate) inner: Arc<GroupInner<M>>,
}

impl<M: StateMachine> Clone for Group<M> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone() }
    }
}

impl<M: StateMachine> std::fmt::Debug for Group<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group").field("replica", &self.id()).finish_non_exhaustive()
    }
}

pub(crate) struct GroupInner<M: StateMachine> {
    pub raft: Raft,
    pub replica: Arc<Replica<M>>,
    pub log: Arc<ReplicaLog>,
    pub timings: RaftTimings,
    peers: PeerClients,
    limits: GroupLimits,
    proposals: ProposalQueue<M>,
    reads: ReadQueue<M>,
    handler: Arc<GroupHandler>,
    clock: Arc<dyn Clock>,
    clocks: Arc<PeerClocks>,
    progress: watch::Receiver<RaftState>,
    stop_reason: watch::Receiver<Option<String>>,
    spawner: Spawner,
    faults: Failpoints,
    store: Arc<Store>,
    claim: Mutex<Option<ReplicaClaim>>,
}

/// What a replica can say of itself.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicaStatus {
    /// What it is, how far it has got, and whom it follows.
    pub progress: RaftState,
    /// The index of the last entry of its log.
    pub last_log: Option<u64>,
    /// The index of its last snapshot.
    pub snapshot: Option<u64>,
    /// The index up to which its log was purged.
    pub purged: Option<u64>,
    /// Who belongs to the group.
    pub members: Members,
    /// What its data database takes, about.
    pub data_bytes: u64,
}

impl<M: StateMachine> Group<M> {
    /// Which replica this is.
    pub fn id(&self) -> ReplicaId {
        self.inner.replica.id
    }

    /// Replicates a command and answers what applying it answered.
    pub async fn propose(&self, command: M::Command) -> Result<M::Response, ProposeError> {
        let mut responses = self.propose_many(vec![command]).await?;
        responses.pop().ok_or_else(|| ProposeError::Unknown("no response".to_owned()))
    }

    /// Replicates commands in one log entry, applied one after the other with nothing in between.
    pub async fn propose_many(&self, commands: Vec<M::Command>) -> Result<Vec<M::Response>, ProposeError> {
        self.inner.proposals.propose(commands).await
    }

    /// Reads what is true now: the answer holds at some moment between the call and its return.
    pub async fn read(&self, query: M::Query) -> Result<M::QueryResult, ReadError> {
        self.inner.reads.read(query).await
    }

    /// Reads what this replica has applied, which may be old.
    pub fn read_local(&self, query: M::Query) -> Result<M::QueryResult, ReadError> {
        self.read_local_at(query).map(|(_, result)| result)
    }

    /// As [`Group::read_local`], with the index of the last entry applied at that moment: equal on two replicas, the
    /// answers must be equal too.
    pub fn read_local_at(&self, query: M::Query) -> Result<(u64, M::QueryResult), ReadError> {
        let replica = &self.inner.replica;
        let query = match read::try_point_read(replica, query) {
            Ok((applied, result)) => return Ok((applied, result?)),
            Err(query) => query,
        };
        let is_bulk_scan = M::is_bulk_scan(&query);
        let run_query = |applied, machine: &M, reader: &dyn flotilla_types::Reader| {
            read::run_query(replica, machine, reader, query).map(|result| (applied, result))
        };
        match is_bulk_scan {
            true => blocking(|| replica.read_at(true, run_query)),
            false => replica.read_at(false, run_query),
        }
    }

    /// Calls `read` with what this replica has applied, the machine and its rows of one moment. The rows are held for so long. For whoever
    /// reads much of them, once: it drives nothing out of the cache.
    pub fn with_scan_view<T>(&self, read: impl FnOnce(&M, &dyn flotilla_types::Reader) -> T) -> T {
        self.inner.replica.read_no_fill_cache(read)
    }

    /// The machine of this replica's applied state.
    pub fn machine(&self) -> Arc<M> {
        self.inner.replica.machine()
    }

    /// What this replica's applied state calls for.
    pub fn actions(&self) -> Vec<M::Action> {
        self.machine().actions()
    }

    /// Whether this replica believes that it leads.
    pub fn is_leader(&self) -> bool {
        self.inner.progress.borrow().role == Role::Leader
    }

    /// The time to stamp into a command: what this node's clock shows, in milliseconds since 1970 UTC. 0, which lets no
    /// time pass, on a replica that does not lead, and while a majority of the members does not agree. A new leader waits
    /// here for the first answers of the others, which it needs for the command as well, but not for long.
    pub async fn command_timestamp(&self) -> u64 {
        let try_timestamp = || {
            let now_ms = self.inner.clock.now_ms();
            match self.skew_status(now_ms) {
                SkewStatus::InSync => Some(now_ms),
                SkewStatus::Skewed => Some(0),
                SkewStatus::Unknown => None,
            }
        };
        if !self.is_leader() {
            return 0;
        }
        if let Some(now_ms) = try_timestamp() {
            return now_ms;
        }
        let timeout = Duration::from_millis(self.inner.timings.election_ms_max);
        tokio::time::timeout(timeout, self.inner.clocks.wait_until(try_timestamp)).await.unwrap_or(0)
    }

    fn skew_status(&self, now_ms: u64) -> SkewStatus {
        if self.inner.clocks.was_in_sync_at(now_ms) {
            return SkewStatus::InSync;
        }
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.membership().voter_ids();
        let status = self.inner.clocks.skew_status(voters, self.id().member, now_ms);
        if self.inner.clocks.should_warn(status) {
            tracing::warn!(
                replica = %self.id(),
                "the clocks of most members differ from this leader's by more than 10 s: nothing expires until they \
                 agree; correct this node's clock, or the others'"
            );
        }
        status
    }

    /// Who leads, if known: this replica while a majority answers it, or a leader that was heard not long ago.
    /// [`RaftState::leader`] stays while nothing newer is known, also on a replica that is cut off.
    pub fn leader(&self) -> Option<LeaderInfo> {
        let timeout = Duration::from_millis(2 * self.inner.timings.election_ms_max);
        let is_live = match self.is_leader() {
            true => self.has_recent_quorum_ack(timeout),
            false => self.inner.handler.leader_contact.is_within(timeout),
        };
        is_live.then(|| self.inner.progress.borrow().leader.clone()).flatten()
    }

    /// Who is about to lead: this replica has just given it its vote. Whoever asks there waits for the end of the election and goes on
    /// at once; here the news would come later.
    pub fn pending_leader(&self) -> Option<LeaderInfo> {
        let is_recent = self.inner.handler.vote_requested.is_within(ELECTION_DURATION_MAX);
        self.inner.progress.borrow().voted_for.clone().filter(|_| is_recent)
    }

    /// Whether a majority has answered this leader within so long. Raft lets a leader that is cut off believe in itself.
    fn has_recent_quorum_ack(&self, timeout: Duration) -> bool {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let is_sole_voter = metrics.membership_config.membership().voter_ids().eq([self.id().member]);
        is_sole_voter || metrics.last_quorum_acked.is_some_and(|acked| acked.elapsed() <= timeout)
    }

    /// Whether this replica follows a leader that has fallen silent: some heartbeats are missing.
    pub fn is_leader_silent(&self) -> bool {
        let timeout = Duration::from_millis(self.inner.timings.leader_silence_ms_max());
        let is_follower = self.inner.progress.borrow().role == Role::Follower;
        is_follower && !self.inner.handler.leader_contact.is_within(timeout)
    }

    /// How many of the entries that its leader calls committed this replica has yet to apply; none: it is getting a snapshot.
    pub fn apply_lag(&self) -> Option<u64> {
        let committed =
            crate::log::replica::next_index(&self.raft().metrics().borrow_watched().cluster_committed);
        let lag = committed.saturating_sub(*self.inner.replica.applied_next.borrow());
        (self.inner.handler.snapshot_permit.available_permits() > 0).then_some(lag)
    }

    /// The replica's state, present and to come.
    pub fn watch(&self) -> watch::Receiver<RaftState> {
        self.inner.progress.clone()
    }

    /// What the replica can say of itself. It counts its files for that: [`Group::watch`] is cheaper.
    pub fn status(&self) -> ReplicaStatus {
        let db = self.inner.replica.view.read().db.clone();
        let data_bytes = blocking(move || db.engine.size_bytes());
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched().clone();
        let index = |id: &Option<crate::raft_types::LogId>| id.as_ref().map(|id| id.index);
        ReplicaStatus {
            progress: RaftState { leader: self.leader(), ..self.inner.progress.borrow().clone() },
            last_log: metrics.last_log_index,
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
            members: Members::from_metrics(&metrics),
            data_bytes,
        }
    }

    /// Builds a snapshot now and purges the log as the limits say.
    pub async fn snapshot_now(&self) -> Result<(), StoreError> {
        let compactor = LogCompactor {
            raft: self.raft().clone(),
            log: self.inner.log.clone(),
            replica: self.inner.replica.clone(),
            limits: self.inner.limits.clone(),
            peers: self.inner.peers.clone(),
        };
        // Raft's own numbers lag behind what was answered; the replica's do not.
        let has_new_entries =
            compactor.has_applied_since_snapshot(self.inner.replica.applied_next.borrow().checked_sub(1));
        let purge =
            if has_new_entries { compactor.snapshot_and_purge().await } else { compactor.purge().await };
        match purge {
            PurgeOutcome::Done | PurgeOutcome::Deferred => Ok(()),
            PurgeOutcome::Stopped => {
                Err(StoreError::Stopped { replica: self.id(), reason: self.stop_reason() })
            }
        }
    }

    /// Asks this replica to stand for election now.
    pub async fn campaign(&self) -> Result<(), StoreError> {
        let stopped = |_| StoreError::Stopped { replica: self.id(), reason: self.stop_reason() };
        self.raft().trigger().elect(true).await.map_err(stopped)
    }

    /// Waits until the replica has stopped, and says why: shut down, or a failure of its storage, after which it
    /// neither serves nor votes.
    pub async fn stopped(&self) -> String {
        let mut stopped = self.inner.stop_reason.clone();
        let reason = stopped.wait_for(Option::is_some).await.map(|reason| reason.clone());
        reason.ok().flatten().unwrap_or_else(|| "the replica is gone".to_owned())
    }

    /// Whether it stopped because its stored bytes contradict themselves. Opening them again would not mend them.
    pub fn is_corrupt(&self) -> bool {
        self.inner.replica.failure.borrow().as_ref().is_some_and(|failure| failure.corrupt)
    }

    /// Hands leadership over if others can take it, stops, and closes the replica's files. The data stays; reads fail
    /// from then on.
    pub async fn shutdown(&self) {
        if self.is_leader() && self.transfer_leader_to_best().await == Ok(false) {
            tracing::info!(replica = %self.id(), "nobody took over in time");
        }
        self.stop_tasks().await;
        self.flush();
        self.close();
    }

    /// Stops and closes without handing over or flushing: what a simulation calls a crash, after it has cut the replica
    /// off from its disk and its peers.
    pub async fn crash(&self) {
        self.stop_tasks().await;
        self.close();
    }

    async fn stop_tasks(&self) {
        self.inner.handler.stop.cancel();
        if let Err(error) = self.raft().shutdown().await {
            tracing::warn!(replica = %self.id(), %error, "raft did not stop cleanly");
        }
        self.inner.spawner.stop().await;
    }

    fn close(&self) {
        blocking(|| self.inner.replica.close());
        self.inner.claim.lock().take();
    }

    /// Writes what is in memory to the disk, as far as that is possible: so that the next start has little to apply again, and the
    /// next checkpoint little to write.
    pub fn flush(&self) {
        let db = self.inner.replica.view.read().db.clone();
        if let Err(error) = blocking(|| db.engine.flush()) {
            tracing::warn!(replica = %self.id(), error = %error_chain(&error), "cannot flush");
        }
    }

    /// The node's storage below this replica.
    pub fn store(&self) -> &Arc<Store> {
        &self.inner.store
    }

    /// Waits until this replica knows a leader, at most so long.
    pub async fn wait_for_leader(&self, timeout: Duration) -> Option<(flotilla_types::MemberId, Peer)> {
        let mut progress = self.watch();
        let known = tokio::time::timeout(timeout, progress.wait_for(|progress| progress.leader.is_some()));
        known.await.ok()?.ok()?.leader.clone()
    }

    fn stop_reason(&self) -> String {
        self.inner.stop_reason.borrow().clone().unwrap_or_else(|| "it does not answer".to_owned())
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    pub(crate) fn handler(&self) -> Arc<GroupHandler> {
        self.inner.handler.clone()
    }
}
