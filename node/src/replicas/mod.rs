//! The replicas that this node hosts: opened from disk at the start, created when the directory says so, removed
//! when their group is torn down.
//!
//! A replica is started only if the directory (or this node's own log) names this very disk: after a wipe the node has
//! another disk id, and its old replicas are never started again under their old identity.

mod leaving;
mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState};
use flotilla_raft_store::{Group, GroupOptions, Leader, Peer, RaftServer, ReplicaId, Store, StoreError};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardkv::ShardKv;
use flotilla_types::{ConfigNum, GroupId, MemberId, NodeId, StateMachine};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{error, info, warn};

use crate::balance::{Loads, Reports};
use crate::bootstrap;
use crate::caretaker::{self, beats::Beats};
use crate::controller::ControllerClient;
use crate::hosted::{Hosted, Running};
use crate::machines;
use crate::members;
use crate::migration::carrier::Carrier;
use crate::migration::jobs::Jobs;
use crate::migration::metrics::Meters;
use crate::options::NodeOptions;
use crate::peers::Peers;
use crate::reconcile::{ActionExecutor, reconcile};
use crate::shard_move::{MoveTarget, ShardKvExecutor, ShardMoves};
use crate::topology::{Knowledge, Topology};

pub use records::peers_of;
use records::{founds, own, own_replicas, peers};

/// How long to wait for news of the directory before looking again at what could not be opened.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Everything a replica needs from its node.
pub struct Local {
    /// What the node was told.
    pub options: NodeOptions,
    /// Where others reach it.
    pub address: String,
    /// When it started.
    pub started: tokio::time::Instant,
    /// Its environment.
    pub env: Environment,
    /// Its log and data.
    pub store: Arc<Store>,
    /// Routes Raft requests to replicas.
    pub raft: RaftServer,
    /// What it knows of the cluster.
    pub topology: Topology,
    /// How it asks the controller.
    pub controller: ControllerClient,
    /// How it asks other groups.
    pub peers: Peers,
    /// Its moves.
    pub moves: ShardMoves,
    /// How many operations its shards get.
    pub loads: Loads,
    /// What groups have said of their shards, if it leads the controller.
    pub reports: Reports,
    /// What it holds of migrations.
    pub carrier: Carrier,
    /// What it knows of them.
    pub jobs: Jobs,
    /// What it counts of its work for them.
    pub meters: Meters,
    /// What it heard of other nodes, if it leads the controller.
    pub beats: Beats,
}

/// The hosted replicas; cheap to clone.
#[derive(Clone)]
pub struct Replicas {
    node: Arc<Local>,
    running: Arc<RwLock<BTreeMap<GroupId, Running>>>,
    problems: Arc<watch::Sender<BTreeMap<GroupId, String>>>,
    stopping: CancellationToken,
    calls: TaskTracker,
    leaving: Arc<AtomicBool>,
    farewell: Arc<RwLock<BTreeMap<GroupId, Leader>>>,
    openings: Arc<AtomicU64>,
}

impl Replicas {
    /// None yet.
    pub fn new(node: Arc<Local>) -> Self {
        Self {
            node,
            running: Arc::default(),
            problems: Arc::default(),
            stopping: CancellationToken::new(),
            calls: TaskTracker::new(),
            leaving: Arc::default(),
            farewell: Arc::default(),
            openings: Arc::default(),
        }
    }

    /// The node they live on.
    pub fn node(&self) -> &Arc<Local> {
        &self.node
    }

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
    pub fn all(&self) -> Vec<(ReplicaId, Hosted)> {
        self.running.read().values().map(|running| (running.replica, running.hosted.clone())).collect()
    }

    /// The same, each with the number of its opening.
    pub fn openings(&self) -> Vec<(ReplicaId, Hosted, u64)> {
        let running = self.running.read();
        running.values().map(|running| (running.replica, running.hosted.clone(), running.opening)).collect()
    }

    /// Replicas that could not be opened or have stopped, with the reason.
    pub fn problems(&self) -> BTreeMap<GroupId, String> {
        self.problems.borrow().clone()
    }

    fn problem(&self, gid: GroupId, problem: String) {
        self.problems.send_modify(|problems| drop(problems.insert(gid, problem)));
    }

    /// Resolves when there are replicas and none of them is alive: the node is of no use any more.
    pub async fn all_stopped(&self) -> String {
        let mut problems = self.problems.subscribe();
        let dead = |problems: &BTreeMap<GroupId, String>| {
            let running = self.running.read();
            !running.is_empty() && running.keys().all(|gid| problems.contains_key(gid))
        };
        let why = problems.wait_for(dead).await.map(|problems| problems.values().next_back().cloned());
        why.ok().flatten().unwrap_or_default()
    }

    /// Opens every replica that this disk holds.
    pub async fn open_known(&self) -> Result<(), StoreError> {
        for replica in self.node.store.replicas()? {
            self.open(replica).await;
        }
        Ok(())
    }

    /// Creates the first replica of the controller and the cluster with it.
    pub async fn bootstrap(&self) -> Result<(), StoreError> {
        let options = &self.node.options;
        let member = MemberId(options.node.get());
        let replica = ReplicaId { gid: GroupId::CONTROLLER, incarnation: ConfigNum(0), member };
        if self.controller().is_none() {
            self.try_open(replica).await?;
        }
        let members = options
            .controllers
            .iter()
            .map(|(node, address)| (MemberId(node.get()), Peer { node: *node, address: address.clone() }));
        if let Some(group) = self.controller() {
            initialise(&group, members.collect()).await;
            let duty = bootstrap::found_cluster(group, self.node.clone());
            self.node.env.spawner.spawn(duty);
        }
        Ok(())
    }

    /// Follows the directory until the node stops.
    pub async fn follow_directory(self) {
        let mut known = self.node.topology.watch();
        loop {
            let now = known.borrow_and_update().clone();
            self.sync(&now).await;
            // What could not be opened is tried again now and then.
            if matches!(timeout(RETRY_INTERVAL, known.changed()).await, Ok(Err(_))) {
                return;
            }
        }
    }

    async fn sync(&self, known: &Knowledge) {
        let node = self.node.options.node;
        let disk = self.node.store.identity().disk;
        let set = known.directory.settings.unwrap_or_default().snapshot_bytes_per_second;
        let default = self.node.options.settings.snapshot_bytes_per_second;
        self.node.store.throttle_snapshots(set.unwrap_or(default));
        let nodes = known.directory.nodes.iter();
        self.node.store.know_addresses(nodes.map(|record| (NodeId(record.node), record.address.clone())));
        for (replica, hosted) in self.all() {
            if hosted.has_stopped() && !hosted.is_corrupt() {
                self.revive(replica).await;
            }
        }
        let held = self.node.store.remains().unwrap_or_default();
        for record in &known.directory.groups {
            let gone = record.state() == GroupState::TornDown;
            for replica in self.given_up(&held, record, known) {
                self.remove(replica).await;
            }
            for replica in own(record.going(), record, node, disk) {
                if gone {
                    self.remove(replica).await;
                } else if self.is_closed(replica, record) {
                    self.open(replica).await;
                }
            }
            for replica in own_replicas(record, node, disk) {
                if gone {
                    self.remove(replica).await;
                } else if !self.is_destroyed(replica) {
                    self.host(replica, record, known).await;
                }
            }
        }
    }

    /// Replicas of one life of a group that this disk holds and that have left it: the directory knows their ids, and names them
    /// no more.
    fn given_up(
        &self,
        held: &BTreeSet<ReplicaId>,
        record: &GroupRecord,
        known: &Knowledge,
    ) -> Vec<ReplicaId> {
        let (node, disk) = (self.node.options.node, self.node.store.identity().disk);
        // A first controller's disk is bound when its node registers.
        if record.replicas.iter().any(|replica| replica.node == node.get() && replica.disk == 0) {
            return Vec::new();
        }
        let mut stays = own_replicas(record, node, disk);
        stays.extend(own(record.going(), record, node, disk));
        let same = |replica: &ReplicaId| {
            (replica.gid.get(), replica.incarnation.get()) == (record.gid, record.incarnation)
        };
        let known_id = |replica: &ReplicaId| replica.member.get() < known.directory.member_next;
        held.iter()
            .copied()
            .filter(same)
            .filter(known_id)
            .filter(|replica| !stays.contains(replica))
            .collect()
    }

    // Whoever goes still votes until the members have changed, so it is opened again. Only a founder is made, if its node had not
    // come to that: it votes from the first moment, and without it the others may have no majority to change the members.
    fn is_closed(&self, replica: ReplicaId, record: &GroupRecord) -> bool {
        let closed = !self.running.read().contains_key(&replica.gid);
        let held = || self.node.store.replicas().is_ok_and(|held| held.contains(&replica));
        closed && (held() || (founds(replica, record) && !self.is_destroyed(replica)))
    }

    // The directory that this node knows may be older than a removal, after a power cut, say.
    fn is_destroyed(&self, replica: ReplicaId) -> bool {
        // An error here would have a replica that works taken for stopped, for good.
        if self.running.read().get(&replica.gid).is_some_and(|running| running.replica == replica) {
            return false;
        }
        let destroyed = self.node.store.is_destroyed(replica);
        destroyed.unwrap_or_else(|error| {
            self.problem(replica.gid, chain(&error));
            true
        })
    }

    async fn host(&self, replica: ReplicaId, record: &GroupRecord, known: &Knowledge) {
        let present = self.running.read().get(&replica.gid).map(|running| running.replica);
        match present {
            Some(present) if present == replica => {}
            // An earlier life of the group: its record says torn down, and it goes first.
            Some(_) => return,
            None => self.open(replica).await,
        }
        // Whoever replaces a founder is added by the others.
        if record.initialised || !founds(replica, record) {
            return;
        }
        let founders = peers(&record.founders, known);
        if let Some(group) = self.shards(replica.gid)
            && founders.len() == record.founders.len()
        {
            initialise(&group, founders).await;
        }
    }

    // A failure of its disk stops a replica until it is opened again, from what it had made durable. A failure of the log
    // stops all of them, and then the node is to be started again.
    async fn revive(&self, replica: ReplicaId) {
        if self.node.store.is_poisoned() {
            return;
        }
        let Some(running) = self.running.write().remove(&replica.gid) else { return };
        warn!(%replica, "replica is opened again");
        running.stop(&self.node.raft).await;
        self.open(replica).await;
    }

    async fn open(&self, replica: ReplicaId) {
        if self.stopping.is_cancelled() {
            return;
        }
        if let Err(error) = self.try_open(replica).await {
            error!(%replica, error = %chain(&error), "replica not opened");
            self.problem(replica.gid, chain(&error));
        }
    }

    async fn try_open(&self, replica: ReplicaId) -> Result<(), StoreError> {
        let node = self.node.clone();
        let hosted = if replica.gid == GroupId::CONTROLLER {
            let options = machines::controller_options(&node);
            let group = self.start::<ShardCtrler>(replica, options).await?;
            let care = caretaker::keep(group.clone(), node.clone());
            let running = self.duties(replica, &group, Arc::new(machines::Idle), Hosted::Controller);
            running.duties.spawn(care);
            running
        } else {
            let Some(options) = machines::shard_options(&node, replica) else {
                warn!(%replica, "replica waits: the number of shards is not known yet");
                return Ok(());
            };
            let group = self.start::<ShardKv>(replica, options).await?;
            let (env, topology) = (node.env.clone(), node.topology.clone());
            let target =
                MoveTarget::new(group.clone(), env, topology.clone(), node.peers.clone(), node.moves.clone());
            let executor = ShardKvExecutor::new(
                group.clone(),
                topology,
                node.controller.clone(),
                node.jobs.clone(),
                target,
            );
            self.duties(replica, &group, Arc::new(executor), Hosted::Shards)
        };
        info!(%replica, "replica opened");
        self.running.write().insert(replica.gid, hosted);
        Ok(())
    }

    async fn start<M: StateMachine>(
        &self,
        replica: ReplicaId,
        machine: M::Options,
    ) -> Result<Group<M>, StoreError> {
        let options: GroupOptions<M> = machines::group_options(&self.node.options.settings, replica, machine);
        let group = Group::open(options, &self.node.store, &self.node.env).await?;
        // Before it is watched: it may stop again at once.
        self.problems.send_if_modified(|problems| problems.remove(&replica.gid).is_some());
        self.node.raft.register(&group);
        Ok(group)
    }

    fn duties<M: StateMachine>(
        &self,
        replica: ReplicaId,
        group: &Group<M>,
        executor: Arc<dyn ActionExecutor<M>>,
        wrap: fn(Group<M>) -> Hosted,
    ) -> Running {
        let duties = self.node.env.spawner.child();
        duties.spawn(reconcile(group.clone(), executor, self.node.env.clone()));
        duties.spawn(members::keep(group.clone(), self.node.clone()));
        let (all, watched) = (self.clone(), group.clone());
        duties.spawn(async move {
            let reason = watched.stopped().await;
            error!(%replica, reason, "replica stopped");
            all.problem(replica.gid, reason);
        });
        let opening = self.openings.fetch_add(1, Ordering::Relaxed) + 1;
        Running { replica, hosted: wrap(group.clone()), opening, duties }
    }

    // Nobody needs this replica any more.
    async fn remove(&self, replica: ReplicaId) {
        let running = {
            let mut all = self.running.write();
            match all.get(&replica.gid) {
                Some(running) if running.replica == replica => all.remove(&replica.gid),
                _ => None,
            }
        };
        if let Some(running) = running {
            running.end(&self.node.raft).await;
        }
        if !self.node.store.remains().is_ok_and(|all| all.contains(&replica)) {
            return;
        }
        match self.node.store.destroy_replica(replica).await {
            Ok(()) => {
                info!(%replica, "replica removed");
                self.problems.send_if_modified(|problems| problems.remove(&replica.gid).is_some());
            }
            Err(error) => warn!(%replica, error = %chain(&error), "replica not removed"),
        }
    }
}

async fn initialise<M: StateMachine>(group: &Group<M>, members: BTreeMap<MemberId, Peer>) {
    if let Err(error) = group.initialize(members).await {
        warn!(replica = %group.id(), %error, "group not initialised");
    }
}

/// An error with its causes, in one line.
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        next = cause.source();
    }
    text
}
