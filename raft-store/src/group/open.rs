//! Opens a replica: recovers its log and data, checks that they are consistent, and starts its tasks.

use std::sync::Arc;

use flotilla_env::failpoints::Failpoints;
use flotilla_env::{Environment, Spawner};
use flotilla_resources::memory::Share;
use flotilla_resources::resource::Resource;
use flotilla_types::StateMachine;
use futures::future::BoxFuture;
use openraft::ConfigError;
use openraft::errors::RaftError;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;

use super::disk_space::DeadDataEstimator;
use super::divergence::check_marker;
use super::log_compaction::{LogCompactor, stagger_phase};
use super::options::{GroupOptions, RaftTimings, raft_config};
use super::propose::ProposalQueue;
use super::quorum::QuorumTracker;
use super::read::{LeadershipCheck, ReadQueue};
use super::status::{RaftState, publish_raft_state};
use super::{Group, GroupInner, corrupt_snapshot, election_timer, fast_failover, heartbeat, log_reversion};
use crate::blocking::blocking;
use crate::error::{StoreError, error_chain};
use crate::ids::ReplicaId;
use crate::log::replica_log::{ReplicaLog, next_index, read_log_record};
use crate::log::store::LogStore;
use crate::raft_types::{C, Raft, Runtime};
use crate::state::dir::ReplicaDir;
use crate::state::erased::ErasedReplica;
use crate::state::range_gc::run_range_gc;
use crate::state::state_machine::RaftStateMachineImpl;
use crate::state::view::{FailureKind, Replica, StorageFailure};
use crate::store::Store;
use crate::transport::handler::{GroupHandler, LastContact, PENDING_APPENDS_MAX};
use crate::transport::peer_client::{PeerClients, PeerState};
use crate::transport::sideload_staging::SideloadStager;

impl<M: StateMachine> Group<M> {
    /// Opens and starts a replica, creating it if this disk has never held it. Peers can reach it once it is
    /// passed to [`crate::RaftServer::register`].
    ///
    /// # Errors
    /// - [`StoreError::InvalidSettings`] if the timings are inconsistent.
    /// - [`StoreError::AlreadyOpen`] if the replica is already open.
    /// - [`StoreError::Destroyed`] if it was destroyed on this disk.
    /// - [`StoreError::Corrupt`] if its log or data is damaged, or the two do not match.
    /// - [`StoreError::Diverged`] if it has found that its committed log conflicts with a leader's.
    /// - [`StoreError::Io`] on an I/O failure.
    /// - [`StoreError::Stopped`] if openraft fails to start.
    pub async fn open(
        options: GroupOptions<M>,
        store: &Arc<Store>,
        env: &Environment,
    ) -> Result<Self, StoreError> {
        let GroupOptions { replica: id, machine_options, timings, mut limits, forced } = options;
        limits.keep_bytes = limits.keep_bytes.min(store.snapshot_log_bytes_max);
        limits.snapshot_log_bytes = limits.snapshot_log_bytes.min(store.snapshot_log_bytes_max as u64);
        let config = Arc::new(raft_config(id.to_string(), &timings)?);
        let claim = store.claim(id)?;
        let faults = &env.failpoints;
        let (log, replica) =
            open_storage::<M>(id, machine_options, store, limits.entry_cache_bytes_max, faults).await?;
        if let Some(forced) = forced {
            super::force::force_membership(id, &log, forced).await?;
        }
        let applied_at_open = replica.view.read().applied.last;
        let spawner = env.spawner.child();
        let peers = new_peer_clients(id, log.clone(), store, env, &timings, spawner.token().child_token());
        let memory = store.memory().pool(Share::Applies).clone();
        let raft =
            start_raft(config, peers.clone(), log.clone(), replica.clone(), env.random.next_u64(), memory)
                .await;
        let raft = raft.map_err(|error| match &*replica.failure.borrow() {
            Some(failure) if failure.kind == FailureKind::Corrupt => {
                StoreError::corrupt(format!("replica {id}"), &failure.reason)
            }
            _ => StoreError::Stopped { replica: id, reason: error_chain(&error) },
        })?;
        peers.metrics.get_or_init(|| raft.metrics());
        let (raft_state, role, stop_reason) =
            spawn_status_tasks(env, &raft, replica.failure.subscribe(), &peers);
        let (proposals, proposal_task) = ProposalQueue::new(
            raft.clone(),
            raft_state.clone(),
            &limits,
            store,
            peers.clone(),
            replica.clone(),
        );
        spawner.spawn(proposal_task);
        let leadership = LeadershipCheck::new(raft.clone(), peers.clone(), raft_state.clone(), role.clone());
        let reads = ReadQueue::spawn(leadership, replica.applied_next.clone(), &spawner);
        spawner.spawn(run_range_gc(replica.clone(), stagger_phase(id.member), limits.staggered_gc_bytes_min));
        let compactor = LogCompactor {
            raft: raft.clone(),
            log: log.clone(),
            replica: replica.clone(),
            limits: limits.clone(),
            peers: peers.clone(),
        };
        spawner.spawn(super::commit_index::persist_when_idle(log.clone(), raft_state.clone()));
        spawner.spawn(compactor.run(id.member, raft_state.clone(), replica.space_freed.subscribe()));
        let handler = Arc::new(GroupHandler {
            raft: raft.clone(),
            replica: replica.clone(),
            peers: peers.clone(),
            append_permits: Semaphore::new(PENDING_APPENDS_MAX),
            first_member: log.forced_recovery().first_new_member.into(),
            applied_at_open,
            stager: SideloadStager::default(),
            space: store.space.clone(),
            incoming_snapshot: Default::default(),
            leader_contact: LastContact::default(),
            vote_requested: LastContact::default(),
            closed_streams: watch::Sender::new(0),
        });
        spawn_peer_tasks(&handler, &role, env, &spawner);
        store.progress.register(&handler);
        let estimator = Arc::new(Mutex::new(DeadDataEstimator::new(replica.machine().live_bytes())));
        let dead_data = store.dead_data.lock().entry(id).or_insert(estimator).clone();
        let store = store.clone();
        let claim = Mutex::new(Some(claim));
        let inner = GroupInner {
            data_bytes: Mutex::default(),
            dead_data,
            raft,
            replica,
            log,
            peers,
            limits,
            proposals,
            reads,
            handler,
            raft_state,
            role,
            stop_reason,
            spawner,
            store,
            claim,
        };
        Ok(Self { inner: Arc::new(inner) })
    }
}

/// Starts openraft. This is not an `async fn`, because the body of one is compiled in the crate that polls
/// it, and this body contains all of openraft's core.
#[inline(never)]
fn start_raft(
    config: Arc<openraft::Config>,
    peers: PeerClients,
    log: Arc<ReplicaLog>,
    replica: Arc<dyn ErasedReplica>,
    seed: u64,
    memory: Resource,
) -> BoxFuture<'static, Result<Raft, RaftError<C, ConfigError>>> {
    let log_store = LogStore { log: log.clone(), replica_for_invariants: Some(Arc::downgrade(&replica)) };
    let state_machine = RaftStateMachineImpl { replica, log, memory };
    let raft = Raft::new(peers.local.member, config, peers, log_store, state_machine);
    Box::pin(Runtime::scope(seed, Box::pin(raft)))
}

fn new_peer_clients(
    id: ReplicaId,
    log: Arc<ReplicaLog>,
    store: &Store,
    env: &Environment,
    timings: &RaftTimings,
    stop: CancellationToken,
) -> PeerClients {
    PeerClients(Arc::new(PeerState {
        network: env.network.clone(),
        cluster: store.identity().cluster,
        local: id,
        log,
        stop,
        metrics: Default::default(),
        timings: timings.clone(),
        heartbeat_origin: store.heartbeat_origin,
        addresses: store.addresses.clone(),
        snapshot_limiter: store.snapshot_limiter.clone(),
        streams: store.streams.clone(),
        spawner: env.spawner.clone(),
        clock: env.clock.clone(),
        random: env.random.clone(),
        clocks: Arc::default(),
        round_trips: Default::default(),
        disks: Arc::default(),
        read_index_acks: Arc::default(),
        quorum: Arc::new(QuorumTracker::new(timings)),
        snapshot_progress: Arc::default(),
        reverted_voters: Mutex::default(),
        progress: Default::default(),
        commit_delay: Default::default(),
        hibernation: Default::default(),
        hibernating_groups: store.hibernating_groups.clone(),
        faults: env.failpoints.clone(),
    }))
}

/// Spawns the tasks for heartbeats, the election timer, fast failover, and the detection of reverted logs and
/// corrupt snapshots.
fn spawn_peer_tasks(
    handler: &Arc<GroupHandler>,
    role: &watch::Receiver<RaftState>,
    env: &Environment,
    spawner: &Spawner,
) {
    let GroupHandler { raft, peers, .. } = &**handler;
    spawner.spawn(log_reversion::run(raft.clone(), peers.clone(), role.clone()));
    spawner.spawn(corrupt_snapshot::run(raft.clone(), handler.replica.clone(), peers.clone()));
    spawner.spawn(heartbeat::run(raft.clone(), peers.clone(), role.clone()));
    spawner.spawn(super::step_down::run(raft.clone(), peers.clone()));
    spawner.spawn(election_timer::run(handler.clone(), role.clone(), env.random.clone()));
    spawner.spawn(fast_failover::run(
        raft.clone(),
        peers.clone(),
        handler.leader_contact.clone(),
        handler.closed_streams.subscribe(),
    ));
}

/// The Raft state with every change, the same with only the changes of role, and the stop reason.
type StatusWatchers =
    (watch::Receiver<RaftState>, watch::Receiver<RaftState>, watch::Receiver<Option<String>>);

/// Spawns the tasks that publish the Raft state and the stop reason, and that stop the replica on a storage
/// failure. They use the node's spawner, because they must outlive the group's tasks to report the stop.
fn spawn_status_tasks(
    env: &Environment,
    raft: &Raft,
    failure: watch::Receiver<Option<StorageFailure>>,
    peers: &PeerClients,
) -> StatusWatchers {
    let (raft_state_sender, raft_state) = watch::channel(RaftState::default());
    let (role_sender, role) = watch::channel(RaftState::default());
    let (stopped_sender, stopped) = watch::channel(None);
    let faults = env.failpoints.clone();
    let publish = publish_raft_state(
        raft.clone(),
        (raft_state_sender, role_sender),
        stopped_sender,
        failure.clone(),
        peers.progress.deposed_in.subscribe(),
        peers.quorum.clone(),
        faults,
    );
    env.spawner.spawn(publish);
    env.spawner.spawn(stop_on_storage_failure(raft.clone(), peers.local, failure));
    (raft_state, role, stopped)
}

/// Shuts Raft down when the data database fails, so that the replica neither serves nor votes. Also ends
/// when the replica is dropped, which closes the channel.
async fn stop_on_storage_failure(
    raft: Raft,
    id: ReplicaId,
    mut failure: watch::Receiver<Option<StorageFailure>>,
) {
    if let Ok(failure) = failure.wait_for(Option::is_some).await.map(|failure| failure.clone())
        && let Some(failure) = failure
    {
        let advice = match failure.kind {
            FailureKind::Diverged => "its data is kept; `flotilla status` has the next step",
            FailureKind::NeedsUpgrade => "its data is intact, but needs the release that the reason names",
            FailureKind::Corrupt => {
                "the replica's data is corrupt: it is replaced automatically after node-lost-after, or at \
                 once with `flotilla ctl remove-replica --force`; drain the node if its disk is bad"
            }
            FailureKind::Other => "the node will reopen the replica",
        };
        tracing::error!(
            replica = %id, reason = failure.reason, advice,
            "stopping the replica, because its data cannot be used"
        );
        drop(raft.shutdown().await);
    }
}

type ReplicaStorage<M> = (Arc<ReplicaLog>, Arc<Replica<M>>);

/// Opens a replica's log and data database, and checks that they are consistent with each other.
async fn open_storage<M: StateMachine>(
    id: ReplicaId,
    machine_options: M::Options,
    store: &Arc<Store>,
    entry_cache_bytes_max: usize,
    faults: &Failpoints,
) -> Result<ReplicaStorage<M>, StoreError> {
    let name = || format!("replica {id}");
    // Wait for any log writes that a previous instance of this replica left in the queue.
    store
        .writer
        .write(Vec::new())
        .await
        .map_err(|source| StoreError::io(format!("open {}", name()), source))?;
    let is_registered =
        read_log_record(&*store.log, id).map_err(|error| StoreError::from_io(name(), error))?.is_some();
    if store.is_destroyed(id)? {
        return Err(StoreError::Destroyed(id));
    }
    check_marker(store, id)?;
    if !is_registered && store.has_data(id) {
        return Err(StoreError::corrupt(name(), "its data exists but the Raft log has no record of it"));
    }
    let mut log = ReplicaLog::open(id, store.log.clone(), store.writer.clone(), entry_cache_bytes_max)?;
    log.faults = faults.clone();
    log.share = store.log_size.add_replica();
    let purged = log.bounds().purged;
    if purged.is_some() && !store.has_data(id) {
        return Err(StoreError::corrupt(
            name(),
            "its data is missing and cannot be rebuilt, because the start of its log was purged",
        ));
    }
    if !is_registered {
        let failed = |source| StoreError::io(format!("register {}", name()), source);
        log.register().await.map_err(failed)?;
    }
    let mut replica = blocking(|| {
        let (dir, db) = ReplicaDir::open(store.replica_path(id), store.disk.clone())?;
        Replica::<M>::open(id, machine_options, dir, db)
    })?;
    replica.faults = faults.clone();
    // A snapshot that was received but not yet installed counts, because openraft installs it at startup.
    let applied = replica.view.read().applied.last;
    let snapshot = replica.snapshot.lock().as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
    if applied.max(snapshot) < purged {
        let detail = format!(
            "its log is purged up to entry {}, but its data ends before that entry",
            next_index(&purged).saturating_sub(1)
        );
        return Err(StoreError::corrupt(name(), detail));
    }
    if let Some(newest) = applied.max(snapshot).filter(|id| Some(*id) > log.bounds().last) {
        // The data is ahead of the log, which happens if a log write failed. Restart the log after the data.
        // openraft then builds a snapshot that covers the purged prefix.
        // Applied entries are committed. Any entries of an older term that the log has in their place are
        // not, so drop the whole log.
        log.truncate_after(None);
        log.purge(newest);
    }
    Ok((Arc::new(log), Arc::new(replica)))
}
