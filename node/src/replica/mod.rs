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
use flotilla_raft_store::{Group, Leader, RaftServer, ReplicaId, Role};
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
    running: Arc<RwLock<BTreeMap<GroupId, Running>>>,
    problems: Arc<watch::Sender<BTreeMap<GroupId, String>>>,
    stopping: CancellationToken,
    calls: TaskTracker,
    leaving: Arc<AtomicBool>,
    /// The leader of each group at the time of shutdown, for redirecting clients.
    leader_hints: Arc<RwLock<BTreeMap<GroupId, Leader>>>,
    openings: Arc<AtomicU64>,
}

impl Replicas {
    /// The replica of the controller, if this node hosts one.
    pub fn controller(&self) -> Option<Group<ShardCtrler>> {
        match self.running.read().get(&GroupId::CONTROLLER).map(|running| &running.hosted) {
            Some(Hosted::Controller(group)) => Some(group.clone()),
            _ => None,
        }
    }

    /// The replica of a shard group, if this node hosts one.
    pub fn shards(&self, gid: GroupId) -> Option<Group<ShardKv>> {
        match self.running.read().get(&gid).map(|running| &running.hosted) {
            Some(Hosted::Shards(group)) => Some(group.clone()),
            _ => None,
        }
    }

    /// Every hosted replica, by group.
    pub(crate) fn all(&self) -> Vec<(ReplicaId, Hosted)> {
        self.running.read().values().map(|running| (running.replica, running.hosted.clone())).collect()
    }

    /// The same, each with the number of its opening.
    pub(crate) fn openings(&self) -> Vec<(ReplicaId, Hosted, u64)> {
        let running = self.running.read();
        running.values().map(|running| (running.replica, running.hosted.clone(), running.opening)).collect()
    }

    /// Replicas that could not be opened or have stopped, with the reason.
    pub(crate) fn problems(&self) -> BTreeMap<GroupId, String> {
        self.problems.borrow().clone()
    }

    fn problem(&self, gid: GroupId, problem: String) {
        self.problems.send_modify(|problems| drop(problems.insert(gid, problem)));
    }

    fn clear_problem(&self, gid: GroupId) {
        self.problems.send_if_modified(|problems| problems.remove(&gid).is_some());
    }

    /// Resolves when there are replicas and none of them is alive: the node is of no use any more.
    pub(crate) async fn all_stopped(&self) -> String {
        let mut problems = self.problems.subscribe();
        let dead = |problems: &BTreeMap<GroupId, String>| {
            let running = self.running.read();
            !running.is_empty() && running.keys().all(|gid| problems.contains_key(gid))
        };
        let why = problems.wait_for(dead).await.map(|problems| problems.values().next_back().cloned());
        why.ok().flatten().unwrap_or_default()
    }
}

/// One replica, by what it replicates.
#[derive(Clone)]
pub enum Hosted {
    /// The controller.
    Controller(Group<ShardCtrler>),
    /// A shard group.
    Shards(Group<ShardKv>),
}

impl Hosted {
    /// Whether it has stopped by itself, and why does not matter here.
    pub fn has_stopped(&self) -> bool {
        let role = match self {
            Self::Controller(group) => group.watch().borrow().role,
            Self::Shards(group) => group.watch().borrow().role,
        };
        role == Role::Stopped
    }

    /// Who leads its group, if known.
    pub fn leader(&self) -> Option<Leader> {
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
struct Running {
    replica: ReplicaId,
    hosted: Hosted,
    /// Grows with every replica that this node opens.
    opening: u64,
    tasks: Spawner,
    raft: RaftServer,
}

impl Running {
    /// Hands over, ends the tasks, closes the replica.
    async fn stop(self) {
        self.tasks.stop().await;
        match &self.hosted {
            Hosted::Controller(group) => group.shutdown().await,
            Hosted::Shards(group) => group.shutdown().await,
        }
        self.raft.unregister(self.replica);
    }

    /// Ends a replica that nobody needs any more: with its group torn down, nobody would take over.
    async fn end(self) {
        self.tasks.stop().await;
        self.crash().await;
    }

    /// Ends at once, without a word to anybody.
    async fn crash(self) {
        self.raft.unregister(self.replica);
        match &self.hosted {
            Hosted::Controller(group) => group.crash().await,
            Hosted::Shards(group) => group.crash().await,
        }
    }
}
