//! From the disk to a running replica.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::failpoints::Failpoints;
use flotilla_env::{Environment, Spawner};
use flotilla_types::StateMachine;
use futures::future::BoxFuture;
use openraft::errors::Fatal;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::log_compaction::{LogCompactor, stagger_phase};
use super::options::{GroupOptions, RaftTimings, raft_config};
use super::propose::ProposalQueue;
use super::read::{LeadershipCheck, ReadQueue};
use super::status::{RaftState, publish_raft_state};
use super::{Group, GroupInner, corrupt_snapshot, fast_failover, heartbeat, log_reversion, ticks};
use crate::blocking::blocking;
use crate::error::{StoreError, error_chain};
use crate::ids::ReplicaId;
use crate::log::replica::{ReplicaLog, next_index, read_log_record};
use crate::log::store::LogStore;
use crate::raft_types::{C, Raft, Runtime};
use crate::state::apply::UNKNOWN_COMMAND_ERROR;
use crate::state::dir::ReplicaDir;
use crate::state::erased::ErasedReplica;
use crate::state::range_gc::run_range_gc;
use crate::state::state_machine::RaftStateMachineImpl;
use crate::state::view::Replica;
use crate::store::Store;
use crate::transport::handler::{GroupHandler, LastContact};
use crate::transport::peer_client::PeerClients;
use crate::transport::sst_staging::SstStager;

impl<M: StateMachine> Group<M> {
    /// Opens a replica, or makes a new one if this disk never had it, and starts it. It takes part once peers can
    /// reach it: see [`crate::RaftServer::register`].
    pub async fn open(
        options: GroupOptions<M>,
        store: &Arc<Store>,
        env: &Environment,
    ) -> Result<Self, StoreError> {
        let GroupOptions { replica: id, machine_options, timings, limits } = options;
        let config = Arc::new(raft_config(id.to_string(), &timings)?);
        let (claim, faults) = (store.claim(id)?, env.faults.clone());
        let (log, replica) =
            open_storage::<M>(id, machine_options, store, limits.entry_cache_bytes_max, &faults).await?;
        let peers = new_peer_clients(id, store, env, &timings);
        let (clocks, read_index_acks) = (peers.clocks.clone(), peers.read_index_acks.clone());
        let raft =
            start_raft(config, peers.clone(), log.clone(), replica.clone(), env.random.next_u64()).await;
        let raft = raft.map_err(|error| StoreError::Stopped { replica: id, reason: error_chain(&error) })?;
        let (progress, stop_reason) = spawn_status_tasks(env, &raft, &replica);
        let spawner = env.spawner.child();
        let writer = store.writer.clone();
        let (proposals, proposal_task) =
            ProposalQueue::new(raft.clone(), progress.clone(), &limits, &timings, writer, faults.clone());
        spawner.spawn(proposal_task);
        let leadership = LeadershipCheck::new(raft.clone(), read_index_acks, progress.clone(), &timings);
        let (reads, read_task) =
            ReadQueue::new(leadership, replica.clone(), &limits, &timings, spawner.clone());
        spawner.spawn(read_task);
        spawner.spawn(run_range_gc(replica.clone(), stagger_phase(id.member), limits.staggered_gc_bytes_min));
        let compactor = LogCompactor {
            raft: raft.clone(),
            log: log.clone(),
            replica: replica.clone(),
            limits: limits.clone(),
            peers: peers.clone(),
        };
        spawner.spawn(compactor.run(id.member, progress.clone(), replica.space_freed.subscribe()));
        let handler = Arc::new(GroupHandler {
            raft: raft.clone(),
            replica: replica.clone(),
            clock: env.clock.clone(),
            random: env.random.clone(),
            stop: spawner.token().child_token(),
            stager: SstStager::default(),
            snapshot_permit: tokio::sync::Semaphore::new(1),
            chunk_timeout: Duration::from_millis(timings.snapshot_chunk_ms_max),
            leader_contact: LastContact::default(),
            vote_requested: LastContact::default(),
            closed_streams: watch::Sender::new(0),
        });
        spawn_peer_tasks(&handler, &log, &peers, &spawner);
        let (store, claim) = (store.clone(), Mutex::new(Some(claim)));
        let inner = GroupInner {
            raft,
            replica,
            log,
            timings,
            peers,
            limits,
            proposals,
            reads,
            handler,
            clock: env.clock.clone(),
            clocks,
            progress,
            stop_reason,
            spawner,
            faults,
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
) -> BoxFuture<'static, Result<Raft, Fatal<C>>> {
    let log_store = LogStore { log: log.clone(), checked_against: Some(Arc::downgrade(&replica)) };
    let state_machine = RaftStateMachineImpl { replica, log };
    let raft = Raft::new(peers.local.member, config, peers, log_store, state_machine);
    Box::pin(Runtime::scope(seed, Box::pin(raft)))
}

/// The ways to the other members.
fn new_peer_clients(id: ReplicaId, store: &Store, env: &Environment, timings: &RaftTimings) -> PeerClients {
    PeerClients {
        network: env.network.clone(),
        cluster: store.identity().cluster,
        local: id,
        timings: timings.clone(),
        heartbeat_origin: store.heartbeat_origin,
        addresses: store.addresses.clone(),
        snapshot_limiter: store.snapshot_limiter.clone(),
        heartbeat_senders: store.heartbeat_senders.clone(),
        spawner: env.spawner.clone(),
        clocks: Arc::default(),
        read_index_acks: Arc::default(),
        snapshot_progress: Arc::default(),
        faults: env.faults.clone(),
    }
}

/// Says that this replica leads, and looks whether the others remember; or looks whether another one still leads.
fn spawn_peer_tasks(handler: &GroupHandler, log: &Arc<ReplicaLog>, peers: &PeerClients, spawner: &Spawner) {
    let raft = &handler.raft;
    spawner.spawn(log_reversion::run(raft.clone(), peers.clone()));
    spawner.spawn(corrupt_snapshot::run(
        raft.clone(),
        handler.replica.clone(),
        log.clone(),
        peers.clone(),
        handler.stop.clone(),
    ));
    spawner.spawn(heartbeat::run(raft.clone(), peers.clone()));
    spawner.spawn(ticks::run(raft.clone(), handler.leader_contact.clone(), peers.clone()));
    spawner.spawn(fast_failover::run(
        raft.clone(),
        log.clone(),
        peers.clone(),
        handler.leader_contact.clone(),
        handler.closed_streams.subscribe(),
    ));
}

type StatusWatchers = (watch::Receiver<RaftState>, watch::Receiver<Option<String>>);

/// What the replica is, as others may watch it, and why it has stopped. Not under the group's spawner: this must live to
/// say so.
fn spawn_status_tasks<M: StateMachine>(
    env: &Environment,
    raft: &Raft,
    replica: &Arc<Replica<M>>,
) -> StatusWatchers {
    let (progress_sender, progress) = watch::channel(RaftState::default());
    let (stopped_sender, stopped) = watch::channel(None);
    let (failure, faults) = (replica.failure.subscribe(), env.faults.clone());
    env.spawner.spawn(publish_raft_state(raft.clone(), progress_sender, stopped_sender, failure, faults));
    env.spawner.spawn(stop_on_storage_failure(raft.clone(), replica.clone()));
    (progress, stopped)
}

/// Ends a replica whose rows have failed: it neither serves nor votes any more.
async fn stop_on_storage_failure<M: StateMachine>(raft: Raft, replica: Arc<Replica<M>>) {
    let (id, mut failure) = (replica.id, replica.failure.subscribe());
    // Not to outlive the replica.
    drop(replica);
    if let Ok(failure) = failure.wait_for(Option::is_some).await.map(|failure| failure.clone())
        && let Some(failure) = failure
    {
        let advice = match failure.corrupt {
            true if failure.reason.contains(UNKNOWN_COMMAND_ERROR) => {
                "start its node with the newer software: its disk is sound"
            }
            true => {
                "its rows are corrupt: it is replaced after node-lost-after-ms, or at once by flotilla ctl remove-replica and \
                 add-replica; drain a node whose disk is bad"
            }
            false => "its node opens it again",
        };
        tracing::error!(replica = %id, reason = failure.reason, advice, "the rows of a replica have failed: it stops");
        drop(raft.shutdown().await);
    }
}

type ReplicaStorage<M> = (Arc<ReplicaLog>, Arc<Replica<M>>);

/// Opens the log and the data of a replica and checks that they belong together.
async fn open_storage<M: StateMachine>(
    id: ReplicaId,
    machine_options: M::Options,
    store: &Arc<Store>,
    entry_cache_bytes_max: usize,
    faults: &Failpoints,
) -> Result<ReplicaStorage<M>, StoreError> {
    let name = || format!("replica {id}");
    // What an earlier opening has queued comes first.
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
    if !is_registered && store.has_data(id) {
        return Err(StoreError::corrupt(name(), "its data is here and the log has forgotten it"));
    }
    let mut log = ReplicaLog::open(id, store.log.clone(), store.writer.clone(), entry_cache_bytes_max)?;
    log.faults = faults.clone();
    let purged = log.bounds().purged;
    if purged.is_some() && !store.has_data(id) {
        return Err(StoreError::corrupt(
            name(),
            "its data is missing and its log does not reach back to the start",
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
    // A snapshot that was received but not yet installed counts: opening Raft installs it.
    let applied = replica.view.read().applied.last;
    let snapshot = replica.snapshot.lock().as_ref().and_then(|snapshot| snapshot.meta.last_log_id);
    if applied.max(snapshot) < purged {
        let detail = format!(
            "its log starts after entry {}, its data ends before",
            next_index(&purged).saturating_sub(1)
        );
        return Err(StoreError::corrupt(name(), detail));
    }
    if let Some(newest) = applied.max(snapshot).filter(|id| Some(*id) > log.bounds().last) {
        // The data is ahead of a log that failed, so the log restarts after the data. A snapshot must cover
        // what is purged: otherwise this replica could not bring another member up to date.
        if applied > snapshot {
            blocking(|| replica.build_snapshot()).map_err(|error| StoreError::from_io(name(), error))?;
        }
        // What was applied is committed. Entries of an older term in its place are not.
        log.truncate_after(None);
        log.purge(newest);
    }
    Ok((Arc::new(log), Arc::new(replica)))
}
