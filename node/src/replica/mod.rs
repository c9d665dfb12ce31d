//! The Raft replicas that this node hosts.
//!
//! [`Replicas`] is the registry in which services look up a group. `manager` opens and removes replicas, and
//! runs two tasks for each: `reconciler` performs the I/O that the state machine asks for, and `membership`
//! keeps the Raft membership equal to the directory. `shutdown` closes them gracefully. `peers` is the client
//! by which one group calls another.

pub mod manager;
mod membership;
pub mod peers;
pub mod reconciler;
mod shutdown;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use flotilla_env::Spawner;
use flotilla_raft_store::{Group, LeaderInfo, RaftServer, ReplicaId, Role};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardkv::ShardKv;
use flotilla_types::GroupId;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// The registry of the replicas that are open on a node. Cheap to clone.
#[derive(Clone, Default)]
pub struct Replicas {
    running: Arc<RwLock<BTreeMap<GroupId, RunningReplica>>>,
    errors: Arc<watch::Sender<BTreeMap<GroupId, String>>>,
    stopping: CancellationToken,
    in_flight_calls: TaskTracker,
    shutting_down: Arc<AtomicBool>,
    /// The leader of each group at the time of shutdown, for redirecting clients.
    leader_hints: Arc<RwLock<BTreeMap<GroupId, LeaderInfo>>>,
    open_count: Arc<AtomicU64>,
}

impl Replicas {
    /// The replica of the controller, if this node hosts one.
    pub fn controller(&self) -> Option<Group<ShardCtrler>> {
        match self.running.read().get(&GroupId::CONTROLLER).map(|running| &running.hosted) {
            Some(HostedReplica::Controller(group)) => Some(group.clone()),
            _ => None,
        }
    }

    /// The replica of a shard group, if this node hosts one.
    pub fn shard_group(&self, gid: GroupId) -> Option<Group<ShardKv>> {
        match self.running.read().get(&gid).map(|running| &running.hosted) {
            Some(HostedReplica::Shards(group)) => Some(group.clone()),
            _ => None,
        }
    }

    /// Every hosted replica, by group.
    pub(crate) fn all(&self) -> Vec<(ReplicaId, HostedReplica)> {
        self.running.read().values().map(|running| (running.replica, running.hosted.clone())).collect()
    }

    /// The same, each with the number of its opening.
    pub(crate) fn all_with_open_seq(&self) -> Vec<(ReplicaId, HostedReplica, u64)> {
        let running = self.running.read();
        running.values().map(|running| (running.replica, running.hosted.clone(), running.open_seq)).collect()
    }

    /// Replicas that could not be opened or have stopped, with the reason.
    pub(crate) fn errors(&self) -> BTreeMap<GroupId, String> {
        self.errors.borrow().clone()
    }

    fn set_error(&self, gid: GroupId, error: String) {
        self.errors.send_modify(|errors| drop(errors.insert(gid, error)));
    }

    fn clear_error(&self, gid: GroupId) {
        self.errors.send_if_modified(|errors| errors.remove(&gid).is_some());
    }

    /// Resolves when there are replicas and none of them is alive: the node is of no use any more.
    pub(crate) async fn wait_all_stopped(&self) -> String {
        let mut errors = self.errors.subscribe();
        let are_all_stopped = |errors: &BTreeMap<GroupId, String>| {
            let running = self.running.read();
            !running.is_empty() && running.keys().all(|gid| errors.contains_key(gid))
        };
        let reason =
            errors.wait_for(are_all_stopped).await.map(|errors| errors.values().next_back().cloned());
        reason.ok().flatten().unwrap_or_default()
    }
}

/// One replica, by what it replicates.
#[derive(Clone)]
pub enum HostedReplica {
    /// The controller.
    Controller(Group<ShardCtrler>),
    /// A shard group.
    Shards(Group<ShardKv>),
}

impl HostedReplica {
    /// Whether it has stopped by itself, and why does not matter here.
    pub fn has_stopped(&self) -> bool {
        let role = match self {
            Self::Controller(group) => group.watch().borrow().role,
            Self::Shards(group) => group.watch().borrow().role,
        };
        role == Role::Stopped
    }

    /// Who leads its group, if known.
    pub fn leader(&self) -> Option<LeaderInfo> {
        match self {
            Self::Controller(group) => group.leader(),
            Self::Shards(group) => group.leader(),
        }
    }

    /// Whether what it has stored contradicts itself.
    pub fn is_corrupt(&self) -> bool {
        match self {
            Self::Controller(group) => group.is_corrupt(),
            Self::Shards(group) => group.is_corrupt(),
        }
    }
}

/// A hosted replica with the tasks that work for it.
struct RunningReplica {
    replica: ReplicaId,
    hosted: HostedReplica,
    /// Grows with every replica that this node opens.
    open_seq: u64,
    tasks: Spawner,
    raft: RaftServer,
}

impl RunningReplica {
    /// Hands over, ends the tasks, closes the replica.
    async fn stop(self) {
        self.tasks.stop().await;
        match &self.hosted {
            HostedReplica::Controller(group) => group.shutdown().await,
            HostedReplica::Shards(group) => group.shutdown().await,
        }
        self.raft.unregister(self.replica);
    }

    /// Ends a replica that nobody needs any more: with its group torn down, nobody would take over.
    async fn stop_without_transfer(self) {
        self.tasks.stop().await;
        self.crash().await;
    }

    /// Ends at once, without a word to anybody.
    async fn crash(self) {
        self.raft.unregister(self.replica);
        match &self.hosted {
            HostedReplica::Controller(group) => group.crash().await,
            HostedReplica::Shards(group) => group.crash().await,
        }
    }
}
