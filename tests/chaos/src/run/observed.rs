//! A cluster that suffers one chosen fault at a time, for as long as a test observes it.
//!
//! Tests of monitoring use it to see what status, logs and alerts say about a fault. The injectors are those
//! of a chaos run, with these differences:
//!
//! * A fault of one node always hits node 1, which leads group 1 at that moment.
//! * A fault lasts until the observer returns.
//! * A fault that is harmless for some of its random parameters gets a harmful one.
//!
//! ```text
//!                node 1   node 2   node 3   node 4
//!   controller     x      leader     x
//!   group 1      leader     x        x
//!   group 2                 x        x      leader
//! ```
//!
//! With these leaders, every partition of the four nodes separates some leader from a follower.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use flotilla_env::Rng;
use flotilla_types::GroupId;
use flotilla_workload::Workload;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::{Instant, sleep};

use super::setup::{self, RunParams, RunningCluster};
use super::{failover, verdict};
use crate::ChaosOptions;
use crate::faults::FaultClass;
use crate::host::capabilities::HostCapabilities;
use crate::host::cleanup::{CleanupGuard, RunTag};

/// The node that faults of one node hit.
const VICTIM: u64 = 1;
/// Each group, with the node that leads it when a fault starts.
const LEADERS: [(u64, u64); 3] = [(0, 2), (1, VICTIM), (2, 4)];
/// How often to try a fault that depends on timing, such as a kill during a snapshot install.
const ATTEMPTS_MAX: u64 = 6;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Receives a message when a fault is in effect. Dropping the message ends the fault.
pub(crate) type Observer = mpsc::Sender<oneshot::Sender<()>>;

/// Four nodes on 127.0.0.1 under a light load. Dropping the cluster removes its processes, mounts and
/// cgroups. These are named after the process, so a process can run only one such cluster at a time.
pub struct ObservedCluster {
    _load: Workload,
    cluster: RunningCluster,
    active_faults: Mutex<mpsc::Receiver<oneshot::Sender<()>>>,
    /// The length of each node's log when the latest fault started.
    log_offsets: parking_lot::Mutex<Vec<usize>>,
    // Declared last, so that cleanup runs after everything else has been dropped.
    _cleanup: CleanupGuard,
}

impl ObservedCluster {
    /// Starts a cluster in `dir` that is prepared for the faults in `classes`. The nodes serve HTTP on
    /// `http_addresses`.
    ///
    /// # Errors
    /// Fails if the cluster does not start serving.
    pub async fn start(
        binary: &Path,
        dir: &Path,
        http_addresses: &[String; 4],
        classes: &[FaultClass],
        capabilities: &HostCapabilities,
    ) -> Result<Self> {
        let options = ChaosOptions {
            old_binary: None,
            binary: binary.to_owned(),
            duration: Duration::ZERO,
            nodes: 4,
            groups: 2,
            clients: 4,
            rate: 60,
            classes: classes.to_vec(),
            require_all_faults: false,
            seed: 1,
            dir: dir.to_owned(),
            history_path: None,
            moves: false,
            redis: false,
            etcd: false,
            store: None,
            throughput_min: 0.0,
            loopback: true,
            recovery_timeout: RECOVERY_TIMEOUT,
            disable_fsync: false,
            progress: Arc::new(|_| {}),
        };
        let mut params = RunParams::from_seed(&options, capabilities);
        params.http_addresses = http_addresses.to_vec();
        params.serves_redis = true;
        let settings = [
            ("block_cache_bytes", 8 << 20),
            ("disk_reserve_bytes", 32 << 20),
            ("disk_free_bytes_min", 64 << 20),
            ("snapshot_log_entries", 100),
        ];
        params.settings = settings.map(|(name, value)| (name.to_owned(), value.to_string())).into();
        // The scheduler must leave the leaders and replicas in place, also those on a full disk.
        params.cluster_settings = ["balance-leaders-after", "balance-replicas-after", "replica-changes-max"]
            .map(|name| (name.to_owned(), "0".to_owned()))
            .into();
        let cleanup = CleanupGuard(RunTag::current());
        let mut cluster = Box::pin(setup::start_cluster(&options, &params, &cleanup.0)).await?;
        let (observer, active_faults) = mpsc::channel(1);
        cluster.ctx.observer = Some(observer);
        *cluster.ctx.victim.get_mut() = Some(VICTIM);
        Ok(Self {
            _load: Workload::start(params.workload_options(&options), &cluster.client_factory),
            cluster,
            active_faults: Mutex::new(active_faults),
            log_offsets: parking_lot::Mutex::default(),
            _cleanup: cleanup,
        })
    }

    /// Returns the addresses for clients, which network faults affect.
    pub fn endpoints(&self) -> Vec<String> {
        self.cluster.ctx.nodes.endpoints()
    }

    /// Returns the addresses for Redis clients, in the order of the node ids.
    pub fn redis_endpoints(&self) -> Vec<String> {
        self.cluster.ctx.nodes.redis_endpoints()
    }

    /// Returns a key that starts with `prefix` and belongs to group 1, whose leader the faults hit.
    ///
    /// # Errors
    /// Fails if the controller is unavailable.
    pub async fn key_of_victim(&self, prefix: &str) -> Result<String> {
        let config = self.cluster.ctx.client.admin().query(None).await?.config.unwrap_or_default();
        Ok(failover::key_of_group(prefix, &config.shards, GroupId(1)))
    }

    /// Returns what each node has logged since the latest fault started, in the order of the node ids.
    pub fn logs_since_fault(&self) -> Vec<String> {
        let offsets = self.log_offsets.lock().clone();
        let logs = self.logs().into_iter().zip(offsets);
        logs.map(|(log, offset)| log.get(offset..).unwrap_or_default().to_owned()).collect()
    }

    fn logs(&self) -> Vec<String> {
        let nodes = &self.cluster.ctx.nodes;
        let all = nodes.ids().into_iter().filter_map(|node| nodes.node(node).ok());
        all.map(|node| node.process.log_text()).collect()
    }

    /// Injects a fault, runs `observe` while it is in effect, heals it and returns the result of `observe`.
    ///
    /// # Errors
    /// Fails if the cluster is not healthy beforehand, the fault cannot be injected or leaves no evidence
    /// that it took effect, or a node panics or exits without a reason.
    pub async fn inject<T>(&self, class: FaultClass, observe: impl Future<Output = T>) -> Result<T> {
        let ctx = &self.cluster.ctx;
        let mut active_faults = self.active_faults.lock().await;
        for attempt in 0..ATTEMPTS_MAX {
            Box::pin(self.place_leaders()).await?;
            *self.log_offsets.lock() = self.logs().iter().map(String::len).collect();
            let rng = Rng::new(attempt).fork("observed", 0);
            let mut injection = Box::pin(class.inject(ctx, &rng, Duration::ZERO));
            let active = tokio::select! {
                Some(active) = active_faults.recv() => active,
                missed = &mut injection => {
                    missed?;
                    continue;
                }
            };
            let observation = async {
                let observed = observe.await;
                drop(active);
                observed
            };
            let (injected, observed) = tokio::join!(injection, observation);
            let has_evidence = injected?.is_some_and(|(_, fault)| !fault.evidence.is_empty());
            ensure!(has_evidence, "fault {} left no evidence that it took effect", class.name());
            ctx.restart_stopped_nodes();
            for node in ctx.nodes.ids() {
                ctx.nodes.wait_until_listening(node).await?;
            }
            verdict::check_for_panics(&ctx.recorder, &ctx.nodes);
            let violations = ctx.recorder.violations();
            ensure!(violations.is_empty(), "{violations:?}");
            return Ok(observed);
        }
        bail!("fault {} did not take effect in {ATTEMPTS_MAX} attempts", class.name())
    }

    /// Waits until the cluster is healthy and has the leaders with which every fault starts.
    ///
    /// # Errors
    /// Fails if that takes too long.
    pub async fn place_leaders(&self) -> Result<()> {
        let ctx = &self.cluster.ctx;
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let is_healthy = ctx.wait_healthy(RECOVERY_TIMEOUT).await;
            let status = ctx.cluster_status();
            let misplaced = LEADERS.iter().filter(|(gid, node)| status.leader(*gid) != Some(*node));
            let misplaced: Vec<_> = misplaced.collect();
            if is_healthy && misplaced.is_empty() {
                return Ok(());
            }
            let health = status.check_health(&ctx.nodes.ids());
            ensure!(Instant::now() < deadline, "the leaders {misplaced:?} are not in place: {health:?}");
            for (gid, node) in misplaced {
                // A transfer that is refused or fails is repeated in the next round.
                drop(Box::pin(ctx.client.admin().transfer_leader(GroupId(*gid), *node)).await);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for ObservedCluster {
    fn drop(&mut self) {
        self.cluster.poller_task.abort();
    }
}
