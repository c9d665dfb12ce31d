//! A cluster that is attacked while a well-behaved client runs, and the checks after the attacks.

use std::cell::Cell;
use std::process::Command;
use std::time::{Duration, Instant};

use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::hostile::well_behaved::WellBehavedClient;
use tokio::time::{sleep, timeout};

/// How long one attack may take. The node must not leave an attacker's connection hanging forever.
const ATTACK_TIMEOUT: Duration = Duration::from_secs(60);
/// Bounds on the latency of the well-behaved client's put-and-get pairs. They are generous because the attack
/// runs on the same host.
const LATENCY_MAX: Duration = Duration::from_secs(10);
const LATENCY_P95_MAX: Duration = Duration::from_secs(2);
/// How soon after an attack every node must respond.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to poll the nodes' memory usage.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How much a node's memory usage may grow. This leaves a margin for its caches to fill.
const MEMORY_GROWTH_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// The file descriptor limit of an attacked node, well below the attacker's number of connections.
const OPEN_FILES_MAX: usize = 512;

/// A cluster that is being attacked.
pub struct AttackFixture {
    pub cluster: Cluster,
    /// The node that leads group 1 and receives the attacks.
    pub node: u64,
    /// That node's client address.
    pub target: String,
    /// The node that leads the controller.
    pub controller: u64,
    well_behaved: WellBehavedClient,
    initial_memory_bytes: u64,
}

impl AttackFixture {
    /// Starts three nodes with one group, and the well-behaved client.
    pub async fn setup() -> Self {
        let cluster = Cluster::builder().shards(8).http().weight(Weight::Medium).start().await;
        let client = cluster.client().await;
        cluster.join(&client, &[(1, &[1, 2, 3])]).await;
        cluster.wait_settled(&client).await;
        let node = cluster.wait_leader(1).await;
        let controller = cluster.wait_leader(0).await;
        let target = cluster.node(node).spec().listen.clone();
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

    /// Lowers the file descriptor limit of the running nodes to [`OPEN_FILES_MAX`].
    pub fn limit_open_files(&self) {
        for node in self.cluster.nodes() {
            let pid = self.cluster.node(node).pid().expect("the node is running").as_raw_nonzero();
            let limits = [format!("--pid={pid}"), format!("--nofile={OPEN_FILES_MAX}")];
            let result = Command::new("prlimit").args(limits).status();
            assert!(result.is_ok_and(|status| status.success()), "prlimit (from util-linux) failed");
        }
    }

    /// Runs an attack while tracking the nodes' memory usage. Asserts that the usage stays bounded and that
    /// every node still responds afterwards.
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
        assert!(result.is_ok(), "{name} did not finish within {ATTACK_TIMEOUT:?}");
        self.cluster.check_process_health();
        let peak = max_memory_bytes(&self.cluster).await.max(peak.get());
        println!("{name}: {:?}, at most {} MiB", started.elapsed(), peak >> 20);
        let limit = self.initial_memory_bytes + MEMORY_GROWTH_BYTES_MAX;
        assert!(
            peak <= limit,
            "{name}: a node used {peak} bytes of memory, up from {}",
            self.initial_memory_bytes
        );
    }

    /// Asserts that the well-behaved client's latency was acceptable, then runs the common final checks.
    pub async fn finish(self) {
        let latencies = self.well_behaved.stop().await;
        assert!(latencies.len() > 10, "only {} operations ran, so the test is vacuous", latencies.len());
        let p95 = latencies[latencies.len() * 95 / 100];
        let worst = latencies[latencies.len() - 1];
        println!("{} put-and-get pairs: p95 {p95:?}, worst {worst:?}", latencies.len());
        assert!(
            p95 <= LATENCY_P95_MAX && worst <= LATENCY_MAX,
            "the well-behaved client was too slow: p95 {p95:?}, worst {worst:?}"
        );
        self.cluster.finish().await;
    }
}

/// Waits until every node responds, and returns the highest memory usage that any of them reports.
async fn max_memory_bytes(cluster: &Cluster) -> u64 {
    eventually("every node responds", RECOVERY_TIMEOUT, async || {
        let view = cluster.view().await;
        let found = view.nodes.len();
        let expected = cluster.nodes().len();
        let max = view.nodes.values().map(|status| status.memory_bytes).max().unwrap_or_default();
        if found == expected { Ok(max) } else { Err(format!("{found} of {expected} nodes responded")) }
    })
    .await
}
