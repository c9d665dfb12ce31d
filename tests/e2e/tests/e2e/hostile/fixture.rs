//! A cluster that is attacked while a well-behaved client runs, and the checks after the attacks.

use std::cell::Cell;
use std::process::Command;
use std::time::{Duration, Instant};

use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::hostile::well_behaved::WellBehavedClient;
use tokio::time::{sleep, timeout};

/// How long one attack may take: nothing an attacker does may depend on the node for ever.
const ATTACK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an honest write and read may take at worst, and in 95 of 100 cases, on a machine that is busy attacking.
const LATENCY_MAX: Duration = Duration::from_secs(10);
const LATENCY_P95_MAX: Duration = Duration::from_secs(2);
/// How soon after an attack every node must answer.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the nodes are asked for their memory.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How much a node's memory may grow: its caches fill as well.
const MEMORY_GROWTH_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// How many files an attacked node may have open: far fewer than an attacker has connections.
const OPEN_FILES_MAX: usize = 512;

/// A cluster that is being attacked.
pub struct AttackFixture {
    pub cluster: Cluster,
    /// The node that leads group 1: the one that attacks are aimed at.
    pub node: u64,
    /// Its gRPC port.
    pub target: String,
    /// The gRPC port of the controller's leader.
    pub controller: String,
    well_behaved: WellBehavedClient,
    initial_memory_bytes: u64,
}

impl AttackFixture {
    /// Three nodes, one group, one honest client.
    pub async fn setup() -> Self {
        let cluster = Cluster::builder().shards(8).http().weight(Weight::Medium).start().await;
        let client = cluster.client().await;
        cluster.join(&client, &[(1, &[1, 2, 3])]).await;
        cluster.wait_settled(&client).await;
        let (node, controller) = (cluster.wait_leader(1).await, cluster.wait_leader(0).await);
        let [target, controller] = [node, controller].map(|node| cluster.node(node).spec().listen.clone());
        let initial_memory_bytes = max_memory_bytes(&cluster).await;
        Self {
            cluster,
            node,
            target,
            controller,
            well_behaved: WellBehavedClient::start(client),
            initial_memory_bytes,
        }
    }

    /// Lets the nodes open few files from now on, as an operator's limit would.
    pub fn limit_open_files(&self) {
        for node in self.cluster.nodes() {
            let pid = self.cluster.node(node).pid().expect("it runs").as_raw_nonzero();
            let limits = [format!("--pid={pid}"), format!("--nofile={OPEN_FILES_MAX}")];
            let result = Command::new("prlimit").args(limits).status();
            assert!(result.is_ok_and(|status| status.success()), "prlimit comes with util-linux");
        }
    }

    /// Lets an attack run, looking all the while at what memory the nodes take; then every node must still answer.
    pub async fn attack(&self, name: &str, attack: impl Future<Output = ()>) {
        let started = Instant::now();
        let peak = Cell::new(0);
        let watch = async {
            loop {
                let view = self.cluster.view().await;
                let memory = view.nodes.values().map(|status| status.memory_bytes).max().unwrap_or_default();
                peak.set(memory.max(peak.get()));
                sleep(MEMORY_POLL_INTERVAL).await;
            }
        };
        let result = timeout(ATTACK_TIMEOUT, async {
            tokio::select! { () = attack => (), () = watch => () }
        })
        .await;
        assert!(result.is_ok(), "{name} is not over after {ATTACK_TIMEOUT:?}");
        self.cluster.check_process_health();
        let peak = max_memory_bytes(&self.cluster).await.max(peak.get());
        println!("{name}: {:?}, at most {} MiB", started.elapsed(), peak >> 20);
        let limit = self.initial_memory_bytes + MEMORY_GROWTH_BYTES_MAX;
        assert!(
            peak <= limit,
            "{name}: a node took {peak} bytes of memory, it had {} before",
            self.initial_memory_bytes
        );
    }

    /// The honest client has been served well, replicas are alike, no node panicked.
    pub async fn finish(self) {
        let latencies = self.well_behaved.stop().await;
        assert!(latencies.len() > 10, "only {} honest operations: this shows nothing", latencies.len());
        let (p95, worst) = (latencies[latencies.len() * 95 / 100], latencies[latencies.len() - 1]);
        println!("{} honest pairs of operations: p95 {p95:?}, worst {worst:?}", latencies.len());
        assert!(
            p95 <= LATENCY_P95_MAX && worst <= LATENCY_MAX,
            "an honest client waited: p95 {p95:?}, worst {worst:?}"
        );
        self.cluster.finish().await;
    }
}

/// The most memory that a node has, by its own word; every node must give it.
async fn max_memory_bytes(cluster: &Cluster) -> u64 {
    eventually("every node answers", RECOVERY_TIMEOUT, async || {
        let view = cluster.view().await;
        let (found, expected) = (view.nodes.len(), cluster.nodes().len());
        let max = view.nodes.values().map(|status| status.memory_bytes).max().unwrap_or_default();
        if found == expected { Ok(max) } else { Err(format!("{found} of {expected} do")) }
    })
    .await
}
