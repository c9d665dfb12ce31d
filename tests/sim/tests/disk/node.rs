//! Tests of a whole node on the simulated disk. A node can crash at any time without leaving tasks behind.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flotilla_env::Environment;
use flotilla_env::failpoints::Failpoints;
use flotilla_env::net::{CallError, ConnectionClass, GrpcService, Listener, Network, NetworkError, Routes};
use flotilla_node::code_probe;
use flotilla_node::{Node, NodeOptions, NodeSettings};
use flotilla_raft_store::LogWriterMode;
use flotilla_types::{ClusterId, GroupId, NodeId};
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneSyncService;

use flotilla_env::Rng;
use flotilla_sim::disk::{DiskFaults, FileKind, SimDisk, Stall};
use flotilla_sim::host::Crash;

/// A network on which every call fails.
struct IsolatedNetwork;

struct NoopListener(SocketAddr);

#[async_trait]
impl Listener for NoopListener {
    fn address(&self) -> SocketAddr {
        self.0
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: CancellationToken) -> Result<(), NetworkError> {
        stop.cancelled().await;
        drop(routes);
        Ok(())
    }
}

#[async_trait]
impl Network for IsolatedNetwork {
    fn connect(&self, _: &str, _: ConnectionClass) -> Result<GrpcService, NetworkError> {
        let refuse = |_| async { Err(CallError("the network is isolated".into())) };
        Ok(BoxCloneSyncService::new(tower::service_fn(refuse)))
    }

    async fn listen_simulated(&self, address: SocketAddr) -> Result<Option<Box<dyn Listener>>, NetworkError> {
        Ok(Some(Box::new(NoopListener(address))))
    }
}

fn options() -> NodeOptions {
    let listen: SocketAddr = ([10, 0, 0, 1], 1).into();
    NodeOptions {
        node: NodeId(1),
        cluster: ClusterId(5),
        dir: "/node".into(),
        listen,
        advertise: None,
        peer_listen: None,
        peer_advertise: None,
        http: None,
        redis: None,
        redis_advertise: None,
        etcd: None,
        etcd_advertise: None,
        controllers: vec![(NodeId(1), "10.0.0.1:301".to_owned())],
        zone: String::new(),
        enforce_access: false,
        version: env!("CARGO_PKG_VERSION"),
        settings: NodeSettings { snapshot_log_entries: 5, ..NodeSettings::default() },
    }
}

fn environment(seed: u64) -> Environment {
    Environment {
        random: Arc::new(Rng::new(seed)),
        network: Arc::new(IsolatedNetwork),
        failpoints: Failpoints::probes_only(),
        ..Environment::real()
    }
}

fn alive_tasks() -> usize {
    tokio::runtime::Handle::current().metrics().num_alive_tasks()
}

async fn crash_and_restart(seed: u64) {
    let rng = Rng::new(seed);
    let disk = SimDisk::new(rng.fork("disk", 1));
    disk.set_faults(DiskFaults { sync_ms: (0, 4), ..DiskFaults::default() });
    for _ in 0..4 {
        let env = environment(rng.range(1, u64::MAX - 1));
        let spawner = env.spawner.clone();
        let uptime = rng.millis(0, 3000);
        disk.set_faults(DiskFaults { stall: rng.permille(300).then_some(Stall::Log), ..disk.faults() });
        let starting = Node::start_on(options(), env, disk.open(), LogWriterMode::Task);
        // The crash may interrupt the startup, which never finishes if the disk is stalled.
        let started = tokio::time::timeout(uptime, starting).await;
        if let Ok(Ok(node)) = started {
            // The crash may also interrupt the bootstrap, which a later start then continues.
            drop(node.init(8).await);
            tokio::time::sleep(uptime).await;
            let status = node.status();
            assert_eq!((status.node, status.storage_bytes), (1, 0));
            disk.detach();
            let crash = tokio::time::timeout(Duration::from_secs(60), node.crash()).await;
            crash.unwrap_or_else(|_| panic!("seed {seed}: Node::crash did not return"));
        } else {
            disk.detach();
            spawner.stop().await;
        }
        disk.crash(if rng.permille(500) { Crash::PowerCut } else { Crash::Kill });
        disk.set_faults(DiskFaults { stall: None, ..disk.faults() });
        // openraft's tasks exit asynchronously after their handles are dropped.
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(alive_tasks(), 0, "seed {seed}: a crashed node leaked tasks");
    }
    let env = environment(seed);
    let faults = env.failpoints.clone();
    let node =
        Node::start_on(options(), env, disk.open(), LogWriterMode::Task).await.expect("the node starts");
    drop(node.init(8).await);
    tokio::time::sleep(Duration::from_secs(20)).await;
    let (applied, digest) = node.digest(GroupId::CONTROLLER).expect("a controller");
    assert!(applied > 0 && digest != 0 && node.digest(GroupId(7)).is_none());
    assert!(faults.probes().contains_key(code_probe::ELECTION_WON), "{:?}", faults.probes());
    node.stop().await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(alive_tasks(), 0, "seed {seed}: a stopped node leaked tasks");
}

#[test]
fn crashed_node_leaks_no_tasks_and_restarts() {
    (0..20).for_each(|seed| super::runtime().block_on(crash_and_restart(seed)));
}

/// Returns the role and the last error of the node's controller replica.
fn controller_status(node: &Node) -> (String, String) {
    let replica = node.status().replicas.into_iter().find(|replica| replica.gid == 0);
    replica.map_or_else(Default::default, |replica| (replica.role, replica.last_error))
}

#[tokio::test(start_paused = true)]
async fn replica_recovers_after_transient_data_write_errors() {
    let disk = SimDisk::new(Rng::new(3));
    let env = environment(3);
    let failing = disk.clone();
    let once = std::sync::Once::new();
    // Fail data writes once the replica is leader, so that its first snapshot fails. The log is
    // unaffected.
    env.failpoints.on_probe(move |name| {
        if name == code_probe::ELECTION_WON {
            once.call_once(|| {
                let only_kind = Some(FileKind::Data);
                failing.set_faults(DiskFaults {
                    write_errors_permille: 1000,
                    only_kind,
                    ..DiskFaults::default()
                });
            });
        }
    });
    let settings = NodeSettings { snapshot_log_entries: 1, ..NodeSettings::default() };
    let options = NodeOptions { settings, ..options() };
    let node = Node::start_on(options, env, disk.open(), LogWriterMode::Task).await.expect("the node starts");
    node.init(8).await.expect("the node is empty");
    tokio::time::sleep(Duration::from_secs(30)).await;
    let (role, problem) = controller_status(&node);
    assert!(role == "stopped" && problem.contains("injected"), "{role}: {problem}");
    disk.set_faults(DiskFaults::default());
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(controller_status(&node), ("leader".to_owned(), String::new()));
    node.stop().await;
}
