//! The simulated world: the hosts, network and object store of a run, with its history and counters.
//!
//! `World` also controls the lifecycle of the nodes. Each start creates a new incarnation. A crash detaches
//! that incarnation's network and disk at once, so its remaining tasks have no effect while they shut down.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flotilla_checker::history::{Event, Fault, HistoryLine, NodeView, Violation};
use flotilla_checker::invariants::Invariants;
use flotilla_client::ClientOptions;
use flotilla_env::failpoints::{Failpoints, failpoint};
use flotilla_env::{Environment, Spawner};
use flotilla_node::error_chain;
use flotilla_node::{Node, NodeError, NodeOptions};
use flotilla_raft_store::LogWriterMode;
use flotilla_types::{ClusterId, NodeId};
use flotilla_workload::{HistorySink as _, MemorySink, RedisTarget, Stopwatch, WorkloadContext};
use parking_lot::Mutex;
use tokio::io::DuplexStream;
use tokio_util::sync::CancellationToken;

use crate::clock::SimClock;
use crate::continuous::chain_log::ChainLog;
use crate::counters::with_aliases;
use crate::disk::image::DiskImage;
use crate::disk::{DiskFaults, SimDisk};
use crate::host::{Crash, Host, NodeIncarnation, NodeStatus};
use crate::migration_workload::StartedMigration;
use crate::net::{
    ByteStream, FIRST_CLIENT_HOST, HostId, HostNetwork, SimNet, address, etcd_address, forwarded_address,
    peer_address,
};
use crate::objstore::{Sender, SimObjectStore};
use crate::plan::{FaultClass, SimPlan};
use crate::trace::Trace;
use flotilla_env::Rng;

/// The number of consecutive unhealthy polls after which the operator restarts a node.
const UNHEALTHY_POLLS_MAX: u32 = 6;

/// The delay before each attempt to initialise a new cluster.
const INIT_RETRY_INTERVAL: std::time::Duration = std::time::Duration::from_millis(20);

/// How long a host keeps sending what its node has written before a graceful exit, as a kernel does.
const SOCKET_FLUSH_DELAY: std::time::Duration = std::time::Duration::from_millis(10);

/// The id of the initial cluster.
pub const CLUSTER: ClusterId = ClusterId(0x51);

/// The number of a cluster that [`World::namesake`] creates.
const NAMESAKE_NUMBER: u16 = 100;

/// The new cluster that replaces the initial one for a restore.
#[derive(Clone, Debug)]
struct ClusterReset {
    cluster: ClusterId,
    shards: u32,
}

/// The state of one run.
pub struct World {
    /// The parameters of the run.
    pub plan: SimPlan,
    /// The root RNG, from which the components fork their own.
    pub rng: Rng,
    /// The network.
    pub net: Arc<SimNet>,
    /// The object store.
    pub object_store: Arc<SimObjectStore>,
    /// The migrations that the controller accepted.
    pub migrations: Mutex<Vec<StartedMigration>>,
    /// The contents of the exports that succeeded.
    pub(crate) exports: Mutex<Vec<flotilla_checker::invariants::dump_consistency::DumpContents>>,
    /// The points and bases of the continuous backup.
    pub(crate) chains: Mutex<ChainLog>,
    /// The hash over all events.
    pub trace: Arc<Trace>,
    /// The history that the checkers examine.
    pub history: Arc<MemorySink>,
    /// The source of the history's timestamps.
    pub stopwatch: Stopwatch,
    /// The failpoints and probes, shared by all nodes.
    pub failpoints: Failpoints,
    /// The number of [`World::second_cluster`] calls that lead to this one, or `NAMESAKE_NUMBER`.
    number: u16,
    hosts: BTreeMap<HostId, Host>,
    /// The hosts that are not part of the cluster at the moment.
    absent_hosts: Mutex<std::collections::BTreeSet<HostId>>,
    counts: Mutex<BTreeMap<String, u64>>,
    invariants: Mutex<Invariants>,
    /// The hosts that are lost for good, whose views the invariants ignore.
    lost_hosts: Mutex<std::collections::BTreeSet<HostId>>,
    /// A node that the operator has added to `--controllers`.
    added_controller: Mutex<Option<HostId>>,
    reset: Mutex<Option<ClusterReset>>,
    /// Whether the operator has yet to run `flotilla init` on the current cluster.
    needs_init: AtomicBool,
    /// In an upgrade, the probability in thousandths that a node starts as this release, not the previous.
    pub(crate) upgraded_permille: Mutex<u64>,
}

impl World {
    /// Creates a world whose nodes are all down.
    pub fn new(plan: SimPlan, trace: Trace) -> Arc<Self> {
        Arc::new(Self::build(plan, Arc::new(trace), "/sim"))
    }

    /// Creates the world of another cluster, which shares only the object store, the trace and the time. The
    /// hosts of this world reach its nodes at the addresses that those advertise.
    pub fn second_cluster(&self, plan: SimPlan) -> Arc<Self> {
        let cluster = ClusterId(self.cluster().0 + 1);
        let second = Arc::new(Self {
            object_store: self.object_store.clone(),
            stopwatch: self.stopwatch.clone(),
            reset: Mutex::new(Some(ClusterReset { cluster, shards: plan.shards })),
            number: self.number + 1,
            ..Self::build(plan, self.trace.clone(), "/second")
        });
        self.net.next_cluster.get_or_init(|| (second.number, second.net.clone()));
        second
    }

    /// Like [`World::second_cluster`], but the cluster has this one's id and addresses, as after a second
    /// installation. No other cluster reaches it. A run can have one such cluster.
    pub fn namesake(&self, plan: SimPlan) -> Arc<Self> {
        Arc::new(Self {
            object_store: self.object_store.clone(),
            stopwatch: self.stopwatch.clone(),
            reset: Mutex::new(Some(ClusterReset { cluster: self.cluster(), shards: plan.shards })),
            number: NAMESAKE_NUMBER,
            ..Self::build(plan, self.trace.clone(), "/namesake")
        })
    }

    /// Returns the requests of this cluster's nodes that have changed the bucket, oldest first.
    pub fn store_writes(&self) -> Vec<String> {
        self.object_store.writes_of(self.number)
    }

    /// Starts or ends an outage of the object store that affects only this cluster.
    pub fn set_store_reachable(&self, is_reachable: bool) {
        self.object_store.set_reachable_from(self.number, is_reachable);
    }

    fn build(plan: SimPlan, trace: Arc<Trace>, dir: &str) -> Self {
        let rng = Rng::new(plan.seed).fork("world", 0);
        let net = SimNet::new(rng.fork("net", 0), trace.clone());
        let failpoints = match plan.classes.contains(&FaultClass::Failpoints) {
            true => Failpoints::seeded(plan.seed),
            false => Failpoints::probes_only(),
        };
        if plan.small_parts {
            failpoints.force(failpoint::TINY_PARTS);
        }
        plan.forced_failpoints.iter().for_each(|name| failpoints.force(name));
        let host = |id| {
            let disk = SimDisk::new(rng.fork("disk", id));
            disk.set_baseline_faults(DiskFaults {
                sync_ms: plan.sync_ms,
                fake_fsync: plan.fake_fsync,
                ..DiskFaults::default()
            });
            let clock = Arc::new(SimClock::random(&plan, &rng, &trace, id));
            (id, Host::new(clock, disk, format!("{dir}/n{id}").into()))
        };
        let hosts = (1..=plan.nodes).map(host).collect();
        Self {
            object_store: SimObjectStore::new(rng.fork("store", 0), trace.clone()),
            migrations: Mutex::default(),
            exports: Mutex::default(),
            chains: Mutex::default(),
            rng,
            net,
            history: Arc::default(),
            stopwatch: Stopwatch::start(),
            failpoints,
            number: 0,
            hosts,
            absent_hosts: Mutex::default(),
            counts: Mutex::default(),
            invariants: Mutex::default(),
            lost_hosts: Mutex::default(),
            added_controller: Mutex::default(),
            reset: Mutex::default(),
            needs_init: AtomicBool::new(true),
            upgraded_permille: Mutex::default(),
            trace,
            plan,
        }
    }

    /// Returns a host. Panics if `id` is not a node of the plan.
    pub fn host(&self, id: HostId) -> &Host {
        &self.hosts[&id]
    }

    /// Kills a host's node and takes the host out of the run, or makes it available again. An absent host is
    /// not polled, not chosen for faults and not started.
    pub fn set_absent(&self, id: HostId, is_absent: bool) {
        if is_absent {
            self.crash(id, Crash::Kill);
            self.absent_hosts.lock().insert(id);
        } else {
            self.absent_hosts.lock().remove(&id);
        }
    }

    fn is_present(&self, id: HostId) -> bool {
        !self.absent_hosts.lock().contains(&id)
    }

    /// Returns all hosts that are not absent, ordered by id.
    pub fn hosts(&self) -> impl Iterator<Item = (HostId, &Host)> {
        self.hosts.iter().map(|(id, host)| (*id, host)).filter(|(id, _)| self.is_present(*id))
    }

    /// Returns the ids of all hosts that are not absent, in order.
    pub fn host_ids(&self) -> Vec<HostId> {
        self.hosts().map(|(id, _)| id).collect()
    }

    /// Returns the context from which workloads create clients and record operations.
    pub fn workload_context(self: &Arc<Self>) -> WorkloadContext {
        let is_endpoint = |id: &HostId| !self.plan.scale || *id <= crate::scale::LASTING_NODES;
        let endpoints: Vec<String> = self.host_ids().into_iter().filter(is_endpoint).map(address).collect();
        let world = self.clone();
        let env_factory = move |number: u64| world.client_env(number);
        WorkloadContext::new(
            ClientOptions::new(endpoints),
            env_factory,
            self.stopwatch.clone(),
            self.history.clone(),
        )
    }

    /// Returns the nodes' Redis servers, for the workloads.
    pub fn redis_target(self: &Arc<Self>) -> RedisTarget {
        let world = self.clone();
        let addresses = self.host_ids().into_iter().map(address).collect();
        RedisTarget::simulated(addresses, move |number, to| Box::pin(world.clone().connect_redis(number, to)))
    }

    /// Connects client `number` to the Redis server of the node that has the client address `to`.
    ///
    /// # Errors
    /// Fails if the server cannot be reached.
    pub async fn connect_redis(self: Arc<Self>, number: u64, to: String) -> io::Result<DuplexStream> {
        let ByteStream { server, server_end, client_end } =
            ByteStream::open(self.net.clone(), FIRST_CLIENT_HOST + number, &to).await?;
        // The connection's task inherits the process. A node that is not up closes the connection.
        let process = self.host(server).process;
        process.spawn(async move { self.host(server).with_node(|node| node.serve_redis(server_end)) });
        Ok(client_end)
    }

    /// Returns the environment of client `number`. If the nodes enforce access rules, it has a token.
    pub fn client_env(&self, number: u64) -> Environment {
        self.client_env_as(number, number)
    }

    /// Returns the environment of client `number`, with the token of client `owner`.
    pub fn client_env_as(&self, number: u64, owner: u64) -> Environment {
        let token = self
            .plan
            .users
            .then(|| crate::user_workload::client_token(&self.plan, owner).parse().expect("a valid token"));
        self.anonymous_env(number).with_credentials(None, token.as_ref())
    }

    /// Returns the environment of client `number`, without credentials. Its clock is off by up to 100 ms.
    pub fn anonymous_env(&self, number: u64) -> Environment {
        let rng = self.rng.fork("client", number);
        let offset = i64::try_from(rng.range(0, 200)).unwrap_or(0) - 100;
        // Successive clients may reuse a number. Forking by time gives each one its own session id.
        let now_ns = self.trace.now_ns();
        Environment {
            clock: Arc::new(SimClock::new(self.trace.started(), offset, 0)),
            random: Arc::new(self.rng.fork("client session", number).fork("at", now_ns)),
            memory: flotilla_resources::memory::MemoryBudget::default(),
            backup_dirs: Arc::default(),
            backup_credentials_dir: None,
            tls: None,
            network: Arc::new(HostNetwork::new(
                self.net.clone(),
                FIRST_CLIENT_HOST + number,
                CancellationToken::new(),
            )),
            spawner: Spawner::default(),
            failpoints: Failpoints::none(),
        }
    }

    /// Starts a host's node in the background. Does nothing unless the node is down. After the first start in
    /// a new cluster, the operator runs `flotilla init`.
    pub fn start(self: &Arc<Self>, id: HostId) {
        if self.needs_init.swap(false, Ordering::Relaxed) {
            tokio::spawn(self.clone().init_cluster(id));
        }
        let mut options = self.node_options(id);
        let rng = self.rng.fork("release", id).fork("life", self.host(id).incarnation());
        if self.plan.upgrade && !rng.permille(*self.upgraded_permille.lock()) {
            options.settings.cluster_versions = crate::upgrade::PREVIOUS;
        }
        self.start_with(id, options);
    }

    /// Starts every node that is down.
    pub fn start_all(self: &Arc<Self>) {
        self.host_ids().into_iter().for_each(|id| self.start(id));
    }

    /// Runs `flotilla init` on the node of host `id` until the cluster exists.
    pub async fn init_cluster(self: Arc<Self>, id: HostId) {
        loop {
            tokio::time::sleep(INIT_RETRY_INTERVAL).await;
            let Some(init) = self.host(id).with_node(|node| node.init(self.shards())) else { continue };
            if init.await.err().is_none_or(|status| status.code() == tonic::Code::AlreadyExists) {
                return;
            }
        }
    }

    /// Like [`World::start`], with other options and without `flotilla init`.
    pub fn start_with(self: &Arc<Self>, id: HostId, options: NodeOptions) {
        let host = self.host(id);
        let (incarnation, handle) = {
            let mut state = host.state.lock();
            if !matches!(state.status, NodeStatus::Down) || !self.is_present(id) {
                return;
            }
            state.incarnation += 1;
            let handle = self.new_incarnation(id, state.incarnation, &host.clock);
            state.status = NodeStatus::Starting(handle.clone());
            (state.incarnation, handle)
        };
        self.invariants.lock().on_restart(id);
        self.record_event("started", Some(id), &format!("incarnation {incarnation}"));
        let disk = host.disk.open();
        let world = self.clone();
        host.process.spawn(async move {
            let started = Node::start_on(options, handle.env.clone(), disk, LogWriterMode::Task).await;
            world.on_started(id, incarnation, handle, started);
        });
    }

    fn on_started(
        &self,
        id: HostId,
        incarnation: u64,
        handle: NodeIncarnation,
        started: Result<Node, NodeError>,
    ) {
        let mut state = self.host(id).state.lock();
        let is_current = state.incarnation == incarnation && matches!(state.status, NodeStatus::Starting(_));
        match started {
            Ok(node) if is_current => {
                state.status = NodeStatus::Up(Box::new(node), handle);
                state.start_failures = 0;
            }
            Ok(node) => {
                drop(state);
                tokio::spawn(node.crash());
            }
            Err(error) if is_current => {
                state.status = NodeStatus::Down;
                state.start_failures += 1;
                drop(state);
                self.net.detach(id, Crash::Kill);
                handle.token.cancel();
                self.host(id).disk.crash(Crash::Kill);
                self.record_event("start_failed", Some(id), &error_chain(&error));
            }
            Err(_) => {}
        }
    }

    /// Crashes a node, and returns `false` if it was already down.
    pub fn crash(&self, id: HostId, crash: Crash) -> bool {
        let host = self.host(id);
        let status = std::mem::replace(&mut host.state.lock().status, NodeStatus::Down);
        let handle = match &status {
            NodeStatus::Down => return false,
            NodeStatus::Starting(handle) | NodeStatus::Stopping(handle) | NodeStatus::Up(_, handle) => {
                handle.clone()
            }
        };
        // A paused node can be killed. Its next incarnation must not be paused.
        self.resume(id);
        self.net.detach(id, crash);
        handle.token.cancel();
        host.disk.crash(crash);
        if let NodeStatus::Up(node, _) = status {
            tokio::spawn(node.crash());
        }
        self.record_event("crashed", Some(id), if crash == Crash::Kill { "killed" } else { "lost power" });
        true
    }

    /// Kills every node.
    pub fn kill_all(&self) {
        for id in self.host_ids() {
            self.crash(id, Crash::Kill);
        }
    }

    /// Stops a node gracefully in the background. Returns `false` if it is not up.
    pub fn stop(self: &Arc<Self>, id: HostId) -> bool {
        let host = self.host(id);
        let (node, handle, incarnation) = {
            let mut state = host.state.lock();
            match std::mem::replace(&mut state.status, NodeStatus::Down) {
                NodeStatus::Up(node, handle) => {
                    state.status = NodeStatus::Stopping(handle.clone());
                    (node, handle, state.incarnation)
                }
                other => {
                    state.status = other;
                    return false;
                }
            }
        };
        self.record_event("stopping", Some(id), "");
        let world = self.clone();
        host.process.spawn(async move {
            node.stop().await;
            tokio::time::sleep(SOCKET_FLUSH_DELAY).await;
            let host = world.host(id);
            let ended = {
                let mut state = host.state.lock();
                let is_current =
                    state.incarnation == incarnation && matches!(state.status, NodeStatus::Stopping(_));
                if is_current {
                    state.status = NodeStatus::Down;
                }
                is_current
            };
            if ended {
                world.net.detach(id, Crash::Kill);
                handle.token.cancel();
                host.disk.crash(Crash::Kill);
                world.record_event("stopped", Some(id), "");
            }
        });
        true
    }

    /// Pauses a node, like `SIGSTOP`. Its tasks do not run and its messages are held back.
    pub fn pause(&self, id: HostId) {
        self.net.set_paused(id, true);
        self.host(id).process.set_paused(true);
    }

    /// Resumes a paused node, like `SIGCONT`.
    pub fn resume(&self, id: HostId) {
        self.net.set_paused(id, false);
        self.host(id).process.set_paused(false);
    }

    /// Reverts the disk of a host whose node is down, and lets the invariants expect its older state.
    pub fn revert_disk(&self, id: HostId, image: DiskImage) {
        self.host(id).disk.set_image(image);
        self.invariants.lock().on_disk_rollback(id);
        self.record_event("disk_rolled_back", Some(id), "");
    }

    /// Acts as the operator of one host: restarts its node if it has exited, failed to start or has failed
    /// replicas.
    ///
    /// On the one host that may lose its disk, the operator also replaces the disk after two failed starts,
    /// or if the error message contains "corrupt".
    pub fn supervise(self: &Arc<Self>, id: HostId) {
        let host = self.host(id);
        if let Some(reason) = host.exit_result() {
            let reason = reason.err().map(|error| error_chain(&error)).unwrap_or_default();
            self.record_event("exited", Some(id), &reason);
            self.crash(id, Crash::Kill);
            host.state.lock().start_failures += 1;
            if reason.contains("corrupt") && self.can_lose_disk(id) {
                self.replace_disk(id);
            }
        }
        if host.poll_unhealthy(self.can_lose_disk(id)) >= UNHEALTHY_POLLS_MAX {
            self.restart_unhealthy(id);
            return;
        }
        let (down, failures) = {
            let state = host.state.lock();
            (matches!(state.status, NodeStatus::Down), state.start_failures)
        };
        if !down || failures == 0 {
            return;
        }
        if failures >= 2 && self.can_lose_disk(id) {
            self.replace_disk(id);
        }
        self.start(id);
    }

    /// Restarts a node that has a failed replica. A restart does not repair corruption, so the disk is then
    /// replaced first.
    fn restart_unhealthy(self: &Arc<Self>, id: HostId) {
        let problems = self.host(id).problems(self.can_lose_disk(id));
        self.record_event("restarted_by_operator", Some(id), &problems);
        self.crash(id, Crash::Kill);
        if problems.contains("corrupt") && self.can_lose_disk(id) {
            self.replace_disk(id);
        }
        self.start(id);
    }

    /// Returns whether the run has corruption or wipe faults and `id` is the host that they target.
    fn can_lose_disk(&self, id: HostId) -> bool {
        let has_disk_loss =
            [FaultClass::Corruption, FaultClass::Wipe].iter().any(|class| self.plan.classes.contains(class));
        has_disk_loss && id == self.plan.disk_loss_host
    }

    fn replace_disk(&self, id: HostId) {
        self.host(id).disk.wipe();
        self.record_event("disk_replaced", Some(id), "all files erased");
    }

    fn new_incarnation(&self, id: HostId, incarnation: u64, clock: &Arc<SimClock>) -> NodeIncarnation {
        let token = CancellationToken::new();
        let object_store =
            self.object_store.connect(Sender { cluster: self.number, host: id }, token.clone());
        let env = Environment {
            clock: clock.clone(),
            random: Arc::new(self.rng.fork("node", id).fork("life", incarnation)),
            memory: flotilla_resources::memory::MemoryBudget::default(),
            backup_dirs: Arc::default(),
            backup_credentials_dir: None,
            tls: None,
            network: Arc::new(
                HostNetwork::new(self.net.clone(), id, token.clone()).with_object_store(object_store),
            ),
            spawner: Spawner::default(),
            failpoints: self.failpoints.clone(),
        };
        NodeIncarnation { token, env }
    }

    /// Kills all nodes and wipes their disks. Nodes started afterwards form a new cluster with `shards`
    /// shards.
    pub fn reset_cluster(&self, shards: u32) {
        for (id, host) in self.hosts() {
            self.crash(id, Crash::Kill);
            host.disk.wipe();
        }
        *self.reset.lock() = Some(ClusterReset { cluster: ClusterId(CLUSTER.0 + 1), shards });
        self.needs_init.store(true, Ordering::Relaxed);
        *self.invariants.lock() = Invariants::default();
        self.record_event("cluster_reset", None, &format!("{shards} shards"));
    }

    /// Returns the id of the current cluster.
    pub fn cluster(&self) -> ClusterId {
        self.reset.lock().as_ref().map_or(CLUSTER, |reset| reset.cluster)
    }

    /// Returns the number of shards of the current cluster.
    pub fn shards(&self) -> u32 {
        self.reset.lock().as_ref().map_or(self.plan.shards, |reset| reset.shards)
    }

    /// Returns whether [`World::reset_cluster`] has been called.
    pub fn was_reset(&self) -> bool {
        self.reset.lock().is_some()
    }

    /// Returns the options with which a host's node starts.
    pub fn node_options(&self, id: HostId) -> NodeOptions {
        let controllers = (1..=self.plan.controllers).chain(*self.added_controller.lock());
        let is_forwarded = (1..NAMESAKE_NUMBER).contains(&self.number);
        NodeOptions {
            node: NodeId(id),
            cluster: self.cluster(),
            dir: self.host(id).dir.clone(),
            listen: address(id).parse().expect("a node's address is a valid socket address"),
            advertise: is_forwarded.then(|| forwarded_address(id, self.number)),
            peer_listen: None,
            peer_advertise: is_forwarded.then(|| peer_address(id)),
            http: None,
            redis: None,
            redis_advertise: None,
            etcd: self.plan.etcd.then(|| etcd_address(id).parse().expect("a valid socket address")),
            etcd_advertise: None,
            controllers: controllers.map(|node| (NodeId(node), peer_address(node))).collect(),
            zone: String::new(),
            enforce_access: self.plan.users,
            version: env!("CARGO_PKG_VERSION"),
            settings: self.plan.settings.clone(),
        }
    }

    /// Records an event in the history, the trace and the counters.
    pub fn record_event(&self, name: &str, node: Option<u64>, detail: &str) {
        self.count(&format!("event_{name}"), 1);
        let at_ns = self.stopwatch.now_ns();
        self.trace.record(&("event", name, node, detail));
        let name = name.to_owned();
        let detail = detail.to_owned();
        self.history.put(HistoryLine::Event(Event { at_ns, name, node, gid: None, shard: None, detail }));
    }

    /// Records a fault that began at `at_ns` and ends now in the history, the trace and the counters.
    /// `evidence` describes its effect.
    pub fn record_fault(&self, at_ns: u64, kind: &str, nodes: &[HostId], detail: &str, evidence: &str) {
        self.count(&format!("fault_{kind}"), 1);
        self.trace.record(&("fault", kind, nodes, detail));
        self.history.put(HistoryLine::Fault(Fault {
            at_ns,
            until_ns: Some(self.stopwatch.now_ns()),
            kind: kind.to_owned(),
            nodes: nodes.to_vec(),
            detail: detail.to_owned(),
            evidence: evidence.to_owned(),
        }));
    }

    /// Records a violation of `checker` at the current time.
    pub fn record_violation(&self, checker: &str, message: String) {
        self.report_violation(Violation {
            at_ns: self.stopwatch.now_ns(),
            check: checker.to_owned(),
            message,
            key: None,
        });
    }

    /// Records a violation that a checker has produced.
    pub fn report_violation(&self, violation: Violation) {
        self.trace.record(&("violation", &violation.check, &violation.message));
        self.history.put(HistoryLine::Violation(violation));
    }

    /// Returns whether a host is lost for good (see [`World::ignore_hosts`]).
    pub fn is_lost(&self, id: HostId) -> bool {
        self.lost_hosts.lock().contains(&id)
    }

    /// Checks the invariants on a node's view.
    pub fn check_view(&self, view: &NodeView) {
        if self.is_lost(view.node) {
            return;
        }
        let found = self.invariants.lock().observe(view);
        found.into_iter().for_each(|violation| self.report_violation(violation));
    }

    /// Lists `node` in the `--controllers` of every node that starts from now on.
    pub fn list_as_controller(&self, node: HostId) {
        *self.added_controller.lock() = Some(node).filter(|node| *node > self.plan.controllers);
    }

    /// Makes the invariants ignore the `lost` hosts from now on. If there are any, the invariants also forget
    /// what they have seen, because a recovery replaces the log entries that only those hosts had.
    pub fn ignore_hosts(&self, lost: std::collections::BTreeSet<HostId>) {
        if !lost.is_empty() {
            *self.invariants.lock() = Invariants::default();
        }
        *self.lost_hosts.lock() = lost;
    }

    /// Adds `amount` to a counter.
    pub fn count(&self, name: &str, amount: u64) {
        *self.counts.lock().entry(name.to_owned()).or_default() += amount;
    }

    /// Returns all counters, including those of the network, object store, failpoints, probes and disks.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let mut counts = self.counts.lock().clone();
        let mut add = |prefix: &str, more: BTreeMap<&'static str, u64>| {
            counts.extend(more.into_iter().map(|(name, count)| (format!("{prefix}{name}"), count)));
        };
        add("net_", self.net.counts());
        add("", self.object_store.counts());
        add("failpoint_", self.failpoints.fired());
        add("", self.failpoints.probes());
        let torn = self.hosts.values().map(|host| host.disk.stats().torn_writes).sum();
        counts.insert("torn_changes".to_owned(), torn);
        with_aliases(counts)
    }
}
