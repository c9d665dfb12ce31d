//! The Raft replicas that this node hosts.
//!
//! Services look up a group's local replica in [`Replicas`]. A node hosts at most one replica of each group.
//!
//! * `manager` opens the replicas that the controller's registry places on this node's disk, reopens those
//!   that stopped after an I/O error, and deletes those that were removed from their group.
//! * `reconciler` runs for each replica. On the leader it performs the I/O that the state machine asks for.
//! * `membership` runs for each replica. On the leader it changes the Raft membership to match the registry.
//! * `recheck` is the one timer that backs up those two, which otherwise sleep until an event wakes them.
//! * `shutdown` transfers leaderships and closes the replicas gracefully.
//! * `watcher` logs changes of leaders, quorums and reachability, and `quorum` explains a missing quorum.
//! * `comparison` compares the digests of each replica with another member's, in the background.
//! * `write_pause` pauses a group's writes for the cut of a continuous backup or an export.
//! * `group_client` is the client by which one group calls another.
//!
//! A replica is identified by its gid, the group's incarnation and its member id, and is bound to one disk
//! id. A wiped node gets a new disk id and rejoins as a new member, so no member ever forgets a vote or an
//! acknowledged entry.

pub(crate) mod comparison;
pub mod group_client;
pub mod manager;
mod membership;
pub mod quorum;
pub(crate) mod recheck;
pub mod reconciler;
mod shutdown;
pub(crate) mod watcher;
pub mod write_pause;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use flotilla_env::Spawner;
use flotilla_proto::kv_v1::DigestMismatch;
use flotilla_raft_store::{Group, LeaderInfo, RaftServer, RaftState, ReplicaId, Role, StoreError};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardkv::ShardKv;
use flotilla_types::GroupId;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::replica::write_pause::WritePauses;

/// Why a replica failed to open or has stopped.
#[derive(Clone)]
pub struct ReplicaError {
    /// The error and its causes.
    pub reason: String,
    /// Whether its committed log conflicts with a leader's.
    pub diverged: bool,
    /// Whether its data is corrupt.
    pub corrupt: bool,
}

impl From<&StoreError> for ReplicaError {
    fn from(error: &StoreError) -> Self {
        Self {
            reason: flotilla_node_base::error::error_chain(error),
            diverged: matches!(error, StoreError::Diverged(_)),
            corrupt: matches!(error, StoreError::Corrupt { .. }),
        }
    }
}

/// The replicas that are open on a node. Cheap to clone.
#[derive(Clone, Default)]
pub struct Replicas {
    running: Arc<RwLock<BTreeMap<GroupId, RunningReplica>>>,
    errors: Arc<watch::Sender<BTreeMap<GroupId, ReplicaError>>>,
    /// The differences that [`comparison`] has found.
    mismatches: Arc<RwLock<BTreeMap<ReplicaId, DigestMismatch>>>,
    stopping: CancellationToken,
    in_flight_calls: TaskTracker,
    shutting_down: Arc<AtomicBool>,
    /// The leader of each group at the time of shutdown, for redirecting clients.
    leader_hints: Arc<RwLock<BTreeMap<GroupId, LeaderInfo>>>,
    open_count: Arc<AtomicU64>,
    /// Wakes the tasks of the leaders; see [`recheck`].
    recheck: watch::Sender<()>,
    /// The write pauses of the groups that this node leads.
    pub write_pauses: Arc<WritePauses>,
}

impl Replicas {
    /// Returns the controller replica, if this node hosts one.
    pub fn controller(&self) -> Option<Group<ShardCtrler>> {
        match self.running.read().get(&GroupId::CONTROLLER).map(|running| &running.hosted) {
            Some(HostedReplica::Controller(group)) => Some(group.clone()),
            _ => None,
        }
    }

    /// Returns the replica of shard group `gid`, if this node hosts one.
    pub fn shard_group(&self, gid: GroupId) -> Option<Group<ShardKv>> {
        match self.running.read().get(&gid).map(|running| &running.hosted) {
            Some(HostedReplica::Shards(group)) => Some(group.clone()),
            _ => None,
        }
    }

    /// Returns the open replicas of shard groups, ordered by gid.
    pub fn shard_groups(&self) -> Vec<Group<ShardKv>> {
        let shard_group = |running: &RunningReplica| match &running.hosted {
            HostedReplica::Controller(_) => None,
            HostedReplica::Shards(group) => Some(group.clone()),
        };
        self.running.read().values().filter_map(shard_group).collect()
    }

    /// Returns all open replicas, ordered by gid.
    pub fn all(&self) -> Vec<(ReplicaId, HostedReplica)> {
        self.running.read().values().map(|running| (running.replica, running.hosted.clone())).collect()
    }

    /// Like [`Self::all`], with each replica's `open_seq`.
    pub fn all_with_open_seq(&self) -> Vec<(ReplicaId, HostedReplica, u64)> {
        let running = self.running.read();
        running.values().map(|running| (running.replica, running.hosted.clone(), running.open_seq)).collect()
    }

    /// Returns the error of each replica that failed to open or has stopped.
    pub fn errors(&self) -> BTreeMap<GroupId, ReplicaError> {
        self.errors.borrow().clone()
    }

    /// Returns the groups whose replica has stopped because its committed log conflicts with a leader's.
    pub fn diverged_gids(&self) -> Vec<u64> {
        let errors = self.errors.borrow();
        errors.iter().filter(|(_, error)| error.diverged).map(|(gid, _)| gid.get()).collect()
    }

    fn set_error(&self, gid: GroupId, error: ReplicaError) {
        self.errors.send_modify(|errors| drop(errors.insert(gid, error)));
    }

    fn clear_error(&self, gid: GroupId) {
        self.errors.send_if_modified(|errors| errors.remove(&gid).is_some());
    }

    /// Resolves with one of the errors when at least one replica is open and all open replicas have stopped.
    /// It does not while a replica has diverged, because the node must keep reporting that, or while one
    /// lacks disk space, because it is reopened once there is some.
    pub async fn wait_all_stopped(&self) -> String {
        let mut errors = self.errors.subscribe();
        let are_all_stopped = |errors: &BTreeMap<GroupId, ReplicaError>| {
            let running = self.running.read();
            !running.is_empty()
                && running.keys().all(|gid| errors.contains_key(gid))
                && !errors
                    .values()
                    .any(|error| error.diverged || flotilla_raft_store::is_out_of_space(&error.reason))
        };
        let reason =
            errors.wait_for(are_all_stopped).await.map(|errors| errors.values().next_back().cloned());
        reason.ok().flatten().map(|error| error.reason).unwrap_or_default()
    }
}

/// An open replica of either kind of state machine.
#[derive(Clone)]
pub enum HostedReplica {
    /// A replica of the controller group.
    Controller(Group<ShardCtrler>),
    /// A shard group.
    Shards(Group<ShardKv>),
}

impl HostedReplica {
    /// See [`Group::watch`].
    pub fn watch(&self) -> watch::Receiver<RaftState> {
        match self {
            Self::Controller(group) => group.watch(),
            Self::Shards(group) => group.watch(),
        }
    }

    /// Returns whether the replica has stopped, for any reason.
    pub fn has_stopped(&self) -> bool {
        self.watch().borrow().role == Role::Stopped
    }

    /// Returns the group's leader, if this replica knows a live one.
    pub fn leader(&self) -> Option<LeaderInfo> {
        match self {
            Self::Controller(group) => group.leader(),
            Self::Shards(group) => group.leader(),
        }
    }

    /// Returns whether the replica stopped at corrupt data or at a command from newer software. Reopening it
    /// would not help.
    fn is_beyond_reopening(&self) -> bool {
        match self {
            Self::Controller(group) => group.is_corrupt() || group.needs_upgrade(),
            Self::Shards(group) => group.is_corrupt() || group.needs_upgrade(),
        }
    }
}

/// An open replica and its background tasks.
struct RunningReplica {
    replica: ReplicaId,
    hosted: HostedReplica,
    /// A per-process sequence number, by which status readers can tell that a replica was reopened.
    open_seq: u64,
    tasks: Spawner,
    raft: RaftServer,
}

impl RunningReplica {
    /// Stops the tasks, transfers leadership if possible, and closes the replica.
    async fn stop(self) {
        self.tasks.stop().await;
        match &self.hosted {
            HostedReplica::Controller(group) => group.shutdown().await,
            HostedReplica::Shards(group) => group.shutdown().await,
        }
        self.raft.unregister(self.replica);
    }

    /// Closes a replica that is about to be deleted. It skips the leader transfer, because a torn-down group
    /// has no replica to take over.
    async fn stop_without_transfer(self) {
        self.tasks.stop().await;
        self.crash().await;
    }

    /// Closes the replica immediately, without a leader transfer or a flush.
    async fn crash(self) {
        self.raft.unregister(self.replica);
        match &self.hosted {
            HostedReplica::Controller(group) => group.crash().await,
            HostedReplica::Shards(group) => group.crash().await,
        }
    }
}
