//! [`Group`]: the handle through which a node drives one replica of a Raft group.
//!
//! ```text
//!   Group::open -> follower of an unknown leader -> initialize (once per group), or added as a learner
//!       |      propose, read, members ...  (leader only)
//!       |      read_local, machine, watch  (every replica)
//!       '-> shutdown: transfers leadership and closes    |   stopped(): the reason for a failure
//! ```
//!
//! A write goes through a bounded queue, is batched with concurrent writes into one log entry, and returns
//! the state machine's response once this replica has applied it. A read goes through another bounded queue,
//! shares one ReadIndex round with concurrent reads, and then runs against the applied state.
//!
//! openraft implements elections, replication and membership changes. This module replaces its heartbeat
//! timer and its snapshot policy with tasks that suit many groups per node. The tasks run until
//! [`Group::shutdown`] or [`Group::crash`], one of which the holder of the `Group` must call.
//!
//! * Startup: [`options`], [`open`].
//! * Requests: [`propose`] (with [`linger`], [`entry_window`] and [`sideload`]), [`read`], [`members`],
//!   [`status`], [`quorum`], [`outage`].
//! * Log compaction: [`log_compaction`], [`retention`]. Free space and dead data: [`disk_space`].
//! * Heartbeats and elections: [`heartbeat`], [`hibernation`], [`election_timer`], [`fast_failover`].
//! * The commit index: [`commit_delay`], [`commit_index`].
//! * Recovery from damaged disks: [`log_reversion`], [`divergence`], [`corrupt_snapshot`].
//! * Recovery from a lost quorum: [`force`].
//! * Hung disks and slow links: [`progress`], [`step_down`].

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Spawner;
use flotilla_types::StateMachine;
use flotilla_types::cluster_version::FIRST;
use openraft::Instant;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::blocking::blocking;
use crate::error::{LeaderInfo, ProposeError, ReadError, StoreError, error_chain};
use crate::ids::{Peer, ReplicaId};
use crate::log::replica_log::ReplicaLog;
use crate::raft_types::Raft;
use crate::state::engine::CachePolicy;
use crate::state::meter::{Execution, MeteredReader};
use crate::state::view::{FailureKind, Replica};
use crate::store::{ReplicaClaim, Store};
use crate::transport::clock_skew::SkewStatus;
use crate::transport::handler::GroupHandler;
use crate::transport::peer_client::PeerClients;

pub(crate) mod commit_delay;
mod commit_index;
mod corrupt_snapshot;
pub(crate) mod disk_space;
pub(crate) mod divergence;
mod election_timer;
mod entry_window;
mod fast_failover;
pub mod force;
pub(crate) mod heartbeat;
pub(crate) mod hibernation;
pub(crate) mod linger;
mod log_compaction;
mod log_reversion;
pub mod members;
mod open;
pub mod options;
mod outage;
pub mod progress;
mod propose;
pub mod quorum;
mod read;
mod retention;
mod sideload;
pub mod status;
pub(crate) mod step_down;

use log_compaction::{LogCompactor, PurgeOutcome};
use members::Members;
use options::GroupLimits;
use propose::ProposalQueue;
use read::ReadQueue;
use status::{RaftState, Role};

/// How long after a vote request the candidate is expected to win. One that has not appeared as leader by
/// then may have died.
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
    peers: PeerClients,
    limits: GroupLimits,
    proposals: ProposalQueue<M>,
    reads: ReadQueue,
    handler: Arc<GroupHandler>,
    raft_state: watch::Receiver<RaftState>,
    role: watch::Receiver<RaftState>,
    stop_reason: watch::Receiver<Option<String>>,
    spawner: Spawner,
    store: Arc<Store>,
    claim: Mutex<Option<ReplicaClaim>>,
    /// The last known size of the data database, which a stalled replica does not ask for.
    data_bytes: Mutex<u64>,
    dead_data: Arc<Mutex<disk_space::DeadDataEstimator>>,
}

/// A point-in-time status report of one replica.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicaStatus {
    /// The role, term, leader, and the commit and applied indexes.
    pub raft_state: RaftState,
    /// The index of the last log entry, or `None` if the log is empty.
    pub last_log: Option<u64>,
    /// The last index that the latest snapshot covers, or `None` without a snapshot.
    pub snapshot: Option<u64>,
    /// The index of the last purged entry, or `None` if nothing was purged.
    pub purged: Option<u64>,
    /// The latest membership known to this replica.
    pub members: Members,
    /// The approximate size of the data database.
    pub data_bytes: u64,
}

impl<M: StateMachine> Group<M> {
    /// Returns this replica's id.
    pub fn id(&self) -> ReplicaId {
        self.inner.replica.id
    }

    /// Replicates a command and returns the state machine's response, once a quorum has fsynced the entry and
    /// this replica has applied it.
    ///
    /// # Errors
    /// After [`ProposeError::Unknown`] (for example a commit timeout) the command may have been applied, or
    /// may still be. After any other [`ProposeError`] it is never applied.
    pub async fn propose(&self, command: M::Command) -> Result<M::Response, ProposeError> {
        let mut responses = self.propose_many(vec![command]).await?;
        responses.pop().ok_or_else(|| ProposeError::Unknown("no response".to_owned()))
    }

    /// Replicates `commands` in one log entry and returns their responses in order. They are applied
    /// consecutively, with no other command in between.
    ///
    /// # Errors
    /// The same as [`Group::propose`]. An error applies to all of the commands.
    pub async fn propose_many(&self, commands: Vec<M::Command>) -> Result<Vec<M::Response>, ProposeError> {
        let required = commands.iter().map(M::required_version).max();
        self.require_version(required.unwrap_or(FIRST)).await?;
        self.inner.proposals.propose(commands).await
    }

    /// Keeps a command out of the log for as long as a replica may run a release that does not know it.
    async fn require_version(&self, required: u32) -> Result<(), ProposeError> {
        if required <= FIRST || required <= self.machine().cluster_version() {
            return Ok(());
        }
        // A follower or a new leader may not have applied the entry that raised the version.
        if Box::pin(self.read_barrier()).await.is_err() {
            return Err(ProposeError::NotLeader { leader: self.leader() });
        }
        let current = self.machine().cluster_version();
        if required <= current {
            return Ok(());
        }
        Err(ProposeError::Invalid(format!(
            "it needs cluster version {required}, but the cluster is at {current}; upgrade every node, then \
             run `flotilla ctl finalize`"
        )))
    }

    /// Waits for the proposals that are queued or in flight now. It may return early if a later one fails, so
    /// no guarantee may depend on it.
    pub async fn wait_for_proposals(&self) {
        self.inner.proposals.wait_for_pending().await;
    }

    /// Keeps proposals in the queue, in order, until this future is dropped. It signals `on_paused` once
    /// the entries in flight have been applied or have failed, and returns only if that channel is closed.
    pub async fn pause_proposals(&self, on_paused: tokio::sync::oneshot::Sender<()>) {
        self.inner.proposals.pause(on_paused).await;
    }

    /// Runs a linearizable read on the leader, using ReadIndex. The result reflects the state at some point
    /// between the call and its return.
    ///
    /// # Errors
    /// - [`ReadError::NotLeader`] if this replica is not the leader.
    /// - [`ReadError::NoQuorum`] if the read is not confirmed in time.
    /// - [`ReadError::Overloaded`] if the read queue is full.
    /// - [`ReadError::Failed`] if storage fails.
    /// - [`ReadError::Stopped`] if the replica has stopped.
    pub async fn read(&self, query: M::Query) -> Result<M::QueryResult, ReadError> {
        self.read_barrier().await?;
        self.read_local(query)
    }

    /// The first half of [`Group::read`]. A local read after this call returns is linearizable.
    ///
    /// # Errors
    /// The same as [`Group::read`].
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        self.inner.reads.barrier().await
    }

    /// Reads this replica's applied state without contacting other members. The result may be stale.
    ///
    /// # Errors
    /// [`ReadError::Failed`] if storage fails, which also stops the replica.
    pub fn read_local(&self, query: M::Query) -> Result<M::QueryResult, ReadError> {
        self.read_local_at(query).map(|(_, result)| result)
    }

    /// Like [`Group::read_local`], but also returns the applied index at which the query ran. Two replicas
    /// must return the same result at the same index.
    ///
    /// # Errors
    /// The same as [`Group::read_local`].
    pub fn read_local_at(&self, query: M::Query) -> Result<(u64, M::QueryResult), ReadError> {
        self.query(query).map(|(applied, result, _)| (applied, result))
    }

    /// Like [`Group::read_local`], but also returns how many bytes the query read from storage, which may be
    /// far more than its result holds.
    ///
    /// # Errors
    /// The same as [`Group::read_local`].
    pub fn read_local_metered(&self, query: M::Query) -> Result<(M::QueryResult, usize), ReadError> {
        self.query(query).map(|(_, result, bytes)| (result, bytes))
    }

    /// Like [`Group::read_local_metered`], but never waits for the disk. Returns `None` if the query is not a
    /// point read, needs the disk or fails. A real failure happens again in any other read, which reports it.
    pub fn read_from_memory(&self, query: M::Query) -> Option<(M::QueryResult, usize)> {
        self.inner.replica.read_from_memory(|machine, rows| {
            let reader = MeteredReader::new(rows, Execution::PointRead);
            let result = machine.is_point_read(&query).then(|| machine.query(&reader, query))?.ok()?;
            Some((result, reader.bytes()))
        })
    }

    /// Returns the applied index, the result and the bytes read. Only point reads and short scans run on an
    /// async worker thread. The query is classified and run against the same state.
    fn query(&self, query: M::Query) -> Result<(u64, M::QueryResult, usize), ReadError> {
        let replica = &self.inner.replica;
        let point_read = replica.read_point(|applied, machine, rows| {
            let reader = MeteredReader::new(rows, Execution::PointRead);
            let result = machine.is_point_read(&query).then(|| machine.query(&reader, query.clone()))?;
            (!reader.is_interrupted()).then_some((applied, result, reader.bytes()))
        });
        let inline = if point_read.is_none() && M::is_short_scan(&query) {
            replica.read_inline(|applied, machine, rows| {
                let reader = MeteredReader::new(rows, Execution::Unlimited);
                // A real failure happens again on the read snapshot, which reports it.
                let result = machine.query(&reader, query.clone()).ok()?;
                Some((applied, Ok(result), reader.bytes()))
            })
        } else {
            point_read
        };
        let (applied, result, bytes) = inline.unwrap_or_else(|| {
            let policy = if M::is_bulk_scan(&query) { CachePolicy::NoFill } else { CachePolicy::Fill };
            blocking(|| {
                replica.read_at(policy, |applied, machine, rows| {
                    let reader = MeteredReader::new(rows, Execution::Unlimited);
                    (applied, machine.query(&reader, query), reader.bytes())
                })
            })
        });
        let result = result.map_err(|error| {
            replica.fail(&error);
            ReadError::Failed(error_chain(&error))
        })?;
        Ok((applied, result, bytes))
    }

    /// Calls `read` with the state machine and a read snapshot of its data, both at the same applied index.
    /// The read snapshot is held until `read` returns. Intended for large one-off scans: it does not fill the
    /// block cache.
    pub fn with_scan_view<T>(&self, read: impl FnOnce(&M, &dyn flotilla_types::Reader) -> T) -> T {
        self.inner.replica.read_at(CachePolicy::NoFill, |_, machine, rows| read(machine, rows))
    }

    /// Returns the in-memory state of the state machine as of the last applied entry.
    pub fn machine(&self) -> Arc<M> {
        self.inner.replica.machine()
    }

    /// Returns the actions that the applied state requires; see [`StateMachine::actions`].
    pub fn actions(&self) -> Vec<M::Action> {
        self.machine().actions()
    }

    /// Returns a channel that changes whenever [`Group::actions`] may have changed. Unlike [`Group::watch`],
    /// it stays silent for the entries that [leave the actions as they
    /// are](flotilla_types::PerformanceHints::has_same_actions), such as most writes.
    pub fn watch_actions(&self) -> watch::Receiver<()> {
        self.inner.replica.actions_changed.subscribe()
    }

    /// Starts to watch the row with the engine key `key`. A read that follows this call misses no put or
    /// deletion that the watch does not report. It does not report range deletions, SSTs and snapshots.
    pub fn watch_row(&self, key: Vec<u8>) -> crate::RowWatch {
        self.inner.replica.row_watches.watch(key)
    }

    /// Returns whether this replica considers itself the leader. A partitioned leader may already have been
    /// replaced; use [`Group::confirm_leadership`] to be sure.
    pub fn is_leader(&self) -> bool {
        self.inner.raft_state.borrow().role == Role::Leader
    }

    /// Returns whether this replica has applied an entry of the current term. Until then, even a leader's
    /// state may lack writes that were acknowledged in earlier terms.
    pub fn has_applied_current_term(&self) -> bool {
        let raft_state = self.inner.raft_state.borrow();
        raft_state.applied_term >= raft_state.term
    }

    /// Returns the timestamp for a new command: this node's wall clock, in milliseconds since the Unix epoch.
    ///
    /// Returns 0, which does not advance replicated time, if this replica is not the leader, its clock has
    /// just jumped forward, or no quorum's clocks agree with it. A new leader waits up to `election_ms_max`
    /// for the first clock samples from its followers. That adds little, since the command cannot commit
    /// without their replies either.
    pub async fn command_timestamp(&self) -> u64 {
        let try_timestamp = || timestamp(self.raft(), &self.inner.peers, &self.inner.store);
        if !self.is_leader() {
            return 0;
        }
        if let Some(now_ms) = try_timestamp() {
            return now_ms;
        }
        let timeout = Duration::from_millis(self.inner.peers.timings.election_ms_max);
        tokio::time::timeout(timeout, self.inner.peers.clocks.wait_until(try_timestamp)).await.unwrap_or(0)
    }

    /// Returns whether this replica leads and its commands get no timestamp, because its clock has just
    /// jumped forward or differs from a quorum's.
    pub fn distrusts_clock(&self) -> bool {
        self.is_leader() && timestamp(self.raft(), &self.inner.peers, &self.inner.store) == Some(0)
    }

    /// Returns the leader if there is recent evidence that it is alive: this replica if a quorum has recently
    /// acknowledged it, or a leader that recently contacted this replica.
    ///
    /// In contrast, [`RaftState::leader`] keeps the last known leader indefinitely on a partitioned replica.
    pub fn leader(&self) -> Option<LeaderInfo> {
        let timeout = self.inner.peers.timings.quorum_timeout();
        let is_live = match self.is_leader() {
            true => self.has_recent_quorum_ack(timeout),
            false => self.inner.handler.leader_contact.is_within(timeout),
        };
        is_live.then(|| self.inner.raft_state.borrow().leader.clone()).flatten()
    }

    /// Returns the candidate that this replica has just voted for, which is probably about to win.
    ///
    /// A client that is redirected there waits for the election to end and is served at once. This replica
    /// would learn the result later.
    pub fn pending_leader(&self) -> Option<LeaderInfo> {
        let is_recent = self.inner.handler.vote_requested.is_within(ELECTION_DURATION_MAX);
        self.inner.raft_state.borrow().voted_for.clone().filter(|_| is_recent)
    }

    /// Returns whether a quorum has acknowledged this leader within `timeout`. A partitioned leader keeps its
    /// role, so the role alone does not show that.
    fn has_recent_quorum_ack(&self, timeout: Duration) -> bool {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let is_sole_voter = metrics.membership_config.membership().voter_ids().eq([self.id().member]);
        is_sole_voter
            || metrics.last_quorum_acked.is_some_and(|acked| acked.elapsed() <= timeout)
            || self.inner.handler.hibernation_lease().is_some_and(|at| at.elapsed() <= timeout)
    }

    /// Returns whether this replica is a follower that has missed a heartbeat from its leader.
    pub fn is_leader_silent(&self) -> bool {
        let timeout = Duration::from_millis(self.inner.peers.timings.leader_silence_ms_max());
        let is_follower = self.inner.raft_state.borrow().role == Role::Follower;
        is_follower && !self.inner.handler.leader_contact.is_within(timeout)
    }

    /// Returns how far the applied index is behind the leader's commit index, in entries. Returns `None`
    /// while the replica is receiving a snapshot.
    pub fn apply_lag(&self) -> Option<u64> {
        let committed =
            crate::log::replica_log::next_index(&self.raft().metrics().borrow_watched().cluster_committed);
        let lag = committed.saturating_sub(*self.inner.replica.applied_next.borrow());
        let snapshot = &self.inner.handler.incoming_snapshot;
        (!snapshot.is_busy() && !snapshot.is_interrupted()).then_some(lag)
    }

    /// Like [`Group::watch`], but changes only with the role, the term, the leader, the vote or the Raft
    /// membership. Its indexes are those of the last such change.
    pub fn watch_role(&self) -> watch::Receiver<RaftState> {
        self.inner.role.clone()
    }

    /// Returns a watch channel of the replica's Raft state, which changes with every apply.
    pub fn watch(&self) -> watch::Receiver<RaftState> {
        self.inner.raft_state.clone()
    }

    /// Returns a full status report. It queries the database for its size, so prefer [`Group::watch`] on hot
    /// paths.
    pub fn status(&self) -> ReplicaStatus {
        if self.stall().is_none() {
            let db = self.inner.replica.view.read().db.clone();
            *self.inner.data_bytes.lock() = blocking(move || db.engine.size_bytes());
        }
        let data_bytes = *self.inner.data_bytes.lock();
        let raft_state = self.inner.raft_state.borrow().clone();
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched().clone();
        let index = |id: &Option<crate::raft_types::LogId>| id.as_ref().map(|id| id.index);
        // The two sources are published separately, so the metrics may be older than the applied index.
        let committed = raft_state.committed.max(index(&metrics.local_committed));
        ReplicaStatus {
            raft_state: RaftState { leader: self.leader(), committed, ..raft_state },
            last_log: metrics.last_log_index,
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
            members: Members::from_metrics(&metrics),
            data_bytes,
        }
    }

    /// Returns the state of the replica's data database, or zeros if it has stalled. May block on the disk.
    pub fn database_stats(&self) -> crate::DatabaseStats {
        if self.stall().is_some() {
            return crate::DatabaseStats::default();
        }
        let db = self.inner.replica.view.read().db.clone();
        blocking(move || db.engine.stats())
    }

    /// Returns the size of the log entries that this replica keeps in memory.
    pub fn entry_cache_bytes(&self) -> usize {
        self.inner.log.entry_cache_bytes()
    }

    /// Builds a snapshot if any entry was applied since the last one, then purges the log according to the
    /// [`GroupLimits`].
    ///
    /// # Errors
    /// [`StoreError::Stopped`] if the replica has stopped.
    pub async fn snapshot_now(&self) -> Result<(), StoreError> {
        let compactor = self.log_compactor();
        // Use the replica's applied index: openraft's metrics may lag behind responses already returned.
        let applied = self.inner.replica.applied_next.borrow().checked_sub(1);
        let has_new_entries = compactor.has_applied_since_snapshot(applied);
        let mut purge =
            if has_new_entries { compactor.snapshot_and_purge().await } else { compactor.purge().await };
        // openraft ignores the trigger while it builds an earlier snapshot.
        if compactor.has_applied_since_snapshot(applied) {
            purge = compactor.snapshot_and_purge().await;
        }
        match purge {
            PurgeOutcome::Done => {
                self.purge_if_disk_is_full().await;
                Ok(())
            }
            PurgeOutcome::Deferred => {
                self.inner.peers.snapshot_progress.purge_deferred.notify_one();
                Ok(())
            }
            PurgeOutcome::Stopped => {
                Err(StoreError::Stopped { replica: self.id(), reason: self.stop_reason() })
            }
        }
    }

    fn log_compactor(&self) -> LogCompactor {
        LogCompactor {
            raft: self.raft().clone(),
            log: self.inner.log.clone(),
            replica: self.inner.replica.clone(),
            limits: self.inner.limits.clone(),
            peers: self.inner.peers.clone(),
        }
    }

    /// Waits until the replica has stopped and returns the reason: a shutdown or a storage failure. A stopped
    /// replica neither serves requests nor votes.
    pub async fn stopped(&self) -> String {
        let mut stopped = self.inner.stop_reason.clone();
        let reason = stopped.wait_for(Option::is_some).await.map(|reason| reason.clone());
        reason.ok().flatten().unwrap_or_else(|| "the replica's tasks have exited".to_owned())
    }

    /// Returns whether the replica stopped at something from another release. Its data is intact.
    pub fn needs_upgrade(&self) -> bool {
        self.inner.replica.failure.borrow().as_ref().is_some_and(|it| it.kind == FailureKind::NeedsUpgrade)
    }

    /// Returns whether the replica stopped because its data is corrupt.
    pub fn is_corrupt(&self) -> bool {
        self.inner.replica.failure.borrow().as_ref().is_some_and(|it| it.kind == FailureKind::Corrupt)
    }

    /// Returns whether the replica stopped because its committed log conflicts with a leader's.
    pub fn has_diverged(&self) -> bool {
        self.inner.replica.failure.borrow().as_ref().is_some_and(|it| it.kind == FailureKind::Diverged)
    }

    /// Shuts the replica down gracefully: transfers leadership if possible, stops its tasks, then flushes and
    /// closes its database. The data stays on disk. Later reads fail.
    pub async fn shutdown(&self) {
        if self.is_leader() && self.transfer_leader_to_best().await == Ok(false) {
            tracing::info!(replica = %self.id(), "leader transfer timed out; shutting down anyway");
        }
        self.stop_tasks().await;
        self.flush();
        self.close();
    }

    /// Stops and closes the replica without a leader transfer or a flush. To simulate a crash, the simulator
    /// calls this after disconnecting the replica from its disk and its peers.
    pub async fn crash(&self) {
        self.stop_tasks().await;
        self.close();
    }

    async fn stop_tasks(&self) {
        self.inner.peers.stop.cancel();
        if let Err(error) = self.raft().shutdown().await {
            tracing::warn!(replica = %self.id(), %error, "Raft did not stop cleanly");
        }
        self.inner.spawner.stop().await;
    }

    fn close(&self) {
        blocking(|| self.inner.replica.close());
        self.inner.claim.lock().take();
    }

    /// Flushes the data database, so that the next start has few entries to reapply and the next checkpoint
    /// has little to write. A failure is only logged.
    pub fn flush(&self) {
        let db = self.inner.replica.view.read().db.clone();
        if let Err(error) = blocking(|| db.engine.flush()) {
            let error = error_chain(&error);
            tracing::warn!(replica = %self.id(), %error, "cannot flush the data database");
        }
    }

    /// Returns the node's store, which holds this replica.
    pub fn store(&self) -> &Arc<Store> {
        &self.inner.store
    }

    /// Waits until this replica knows of a leader and returns it, or returns `None` after `timeout`.
    pub async fn wait_for_leader(&self, timeout: Duration) -> Option<(flotilla_types::MemberId, Peer)> {
        let mut progress = self.watch();
        let known = tokio::time::timeout(timeout, progress.wait_for(|progress| progress.leader.is_some()));
        known.await.ok()?.ok()?.leader.clone()
    }

    fn stop_reason(&self) -> String {
        self.inner.stop_reason.borrow().clone().unwrap_or_else(|| "Raft is not responding".to_owned())
    }

    pub(crate) fn raft(&self) -> &Raft {
        &self.inner.raft
    }

    pub(crate) fn handler(&self) -> Arc<GroupHandler> {
        self.inner.handler.clone()
    }
}

/// Returns the result of [`Group::command_timestamp`] for a leader, or `None` if it lacks clock samples.
fn timestamp(raft: &Raft, peers: &PeerClients, store: &Store) -> Option<u64> {
    let Some(now_ms) = store.trusted_clock_ms() else { return Some(0) };
    if peers.clocks.was_in_sync_at(now_ms) {
        return Some(now_ms);
    }
    let metrics = raft.metrics();
    let metrics = metrics.borrow_watched();
    let voters = metrics.membership_config.membership().voter_ids();
    let status = peers.clocks.skew_status(voters, peers.local.member, now_ms);
    if status == SkewStatus::Skewed && peers.clocks.forget_samples_if_slept(store.suspended_ms()) {
        return None;
    }
    if peers.clocks.should_warn(status) {
        tracing::warn!(
            event = "clock_skew",
            gid = peers.local.gid.get(),
            "this leader's clock is not within 10 s of a quorum of group {}; nothing expires until the \
             clocks agree. Correct the clock of this node or of its peers",
            peers.local.gid
        );
    }
    match status {
        SkewStatus::InSync => Some(now_ms),
        SkewStatus::Skewed => Some(0),
        SkewStatus::Unknown => None,
    }
}
