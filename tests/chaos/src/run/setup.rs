//! Derives the parameters of a run from its seed, and bootstraps the cluster.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_checker::history::{HistoryLine, RunInfo};
use flotilla_client::{Client, ClientOptions};
use flotilla_env::Environment;
use flotilla_env::Rng;
use flotilla_proto::ctrl_v1::NewGroup;
use flotilla_workload::{
    AdminOptions, HistorySink, HttpTarget, RedisTarget, Stopwatch, TxnOptions, WorkloadContext,
    WorkloadOptions,
};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::context::RunContext;
use super::migrations::CREDENTIALS_DIR;
use super::recorder::HistoryRecorder;
use crate::ChaosOptions;
use crate::faults::FaultClass;
use crate::host::capabilities::{Capability, HostCapabilities, noop_fsync_library};
use crate::host::cleanup::RunTag;
use crate::net::network::Network;
use crate::node::node_set::{NodeSet, NodeSetOptions};
use crate::node::poller::{ClusterStatus, StatusPoller};
use crate::node::process::SHUTDOWN_TIMEOUT;
use crate::node::resources::ResourceUsage;

/// How long a new cluster may take to start serving.
pub(crate) const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of one client call.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of replicas per group.
const REPLICAS: u64 = 3;
/// The first client number of the transaction workload.
const TXN_CLIENT_BASE: u64 = 4_000_000;
/// About how many operations each client of that workload executes at most. They are all checked at once, in
/// memory.
const TXN_OPS_PER_CLIENT_MAX: u32 = 50_000;
/// The number of other clients below which that workload slows down in proportion.
const TXN_FULL_RATE_CLIENTS: usize = 24;
/// How long shards retain events. With the default, those of a long run could fill a loop disk.
const WATCH_KEEP: &str = "2m";
/// How long events must be retained. Clock faults and the limit in bytes can shorten [`WATCH_KEEP`].
const EVENT_RETENTION_MIN: Duration = Duration::from_secs(30);
/// The duration from which a run has enough data to need the next two limits.
const LONG_RUN_MIN: Duration = Duration::from_secs(180);
/// Buffers that are sized for a large host would fill throughout the run, which looks like a leak.
const LONG_RUN_MEMORY_BYTES: u64 = 512 << 20;
/// Without this limit, the admins request moves faster than they finish, and every backup times out.
const LONG_RUN_UNSETTLED_CONFIGS_MAX: u64 = 3;

/// The parameters of a run, derived from the seed, the options and the host's capabilities.
#[derive(Clone, Debug)]
pub(crate) struct RunParams {
    pub classes: Vec<FaultClass>,
    pub shards: u32,
    /// Each group's id and nodes. All but the last group join at the start; the admin workload may join the
    /// last one later.
    groups: Vec<(u64, Vec<u64>)>,
    pub settings: Vec<(String, String)>,
    pub cluster_settings: Vec<(String, String)>,
    /// The HTTP address of each node, in the order of their ids. If it is empty, the workload uses HTTP.
    pub http_addresses: Vec<String>,
    /// Whether the nodes have a Redis port, even if the workload does not use it.
    pub serves_redis: bool,
    /// The maximum size of a value.
    value_bytes: u64,
    use_namespaces: bool,
    use_packet_filters: bool,
    use_loop_disks: bool,
}

/// A bootstrapped cluster that is serving requests.
pub(crate) struct RunningCluster {
    pub ctx: RunContext,
    pub client_factory: WorkloadContext,
    /// Set if most clients speak the Redis protocol.
    pub redis: Option<Arc<RedisTarget>>,
    /// Set if the clients of the gateway also use HTTP.
    pub http: Option<Arc<HttpTarget>>,
    pub poller: StatusPoller,
    pub poller_task: JoinHandle<()>,
    pub dir: PathBuf,
    /// The highest resource usage of any node right after bootstrap.
    pub baseline_usage: ResourceUsage,
}

impl RunParams {
    pub fn from_seed(options: &ChaosOptions, capabilities: &HostCapabilities) -> Self {
        let rng = Rng::new(options.seed).fork("birth", 2);
        let use_namespaces = capabilities.has(Capability::NetworkNamespaces) && !options.loopback;
        let is_supported = |class: &FaultClass| {
            class.unsupported_reason(capabilities).is_none()
                && (use_namespaces || !class.required_capabilities().contains(&Capability::NetworkNamespaces))
        };
        let classes: Vec<FaultClass> = options.classes.iter().copied().filter(is_supported).collect();
        let pick = |rng: &Rng, from: &[u64]| rng.pick(from).copied().unwrap_or(1).to_string();
        let value_bytes = rng.pick(&[100, 100, 2000, 4000]).copied().unwrap_or(100);
        // Slow enough that faults hit moves in progress, but fast enough that a move catches up with the
        // writes. The shards are watched, so a move copies every write, and not only the last one to a key.
        // A long run has more data, and backups wait for moves.
        let scaled_bytes = value_bytes * (options.duration.as_secs() / 120).max(1);
        let slow_move_rate = 1024 * scaled_bytes;
        // Each chunk takes a round trip and an fsync, so chunks of one row cannot outrun the writers.
        let chunk_sizes = [12 * scaled_bytes, 160 * scaled_bytes, u64::MAX].map(|bytes| bytes.min(1 << 20));
        let mut settings = vec![
            ("block_cache_bytes".to_owned(), (8 << 20).to_string()),
            // Each group appends a few hundred entries per second, so a node that is down for long needs a
            // snapshot.
            ("snapshot_log_entries".to_owned(), pick(&rng, &[200, 1000, 2000])),
            ("chunk_bytes".to_owned(), pick(&rng, &chunk_sizes)),
            ("bulk_bytes_min".to_owned(), pick(&rng, &[300, 1 << 20])),
        ];
        if options.duration >= LONG_RUN_MIN {
            settings.push(("memory_limit_bytes".to_owned(), LONG_RUN_MEMORY_BYTES.to_string()));
        }
        let cluster_settings = vec![
            ("move-bytes-per-second".to_owned(), pick(&rng, &[0, slow_move_rate, 4 * slow_move_rate])),
            ("watch-keep".to_owned(), WATCH_KEEP.to_owned()),
        ];
        let groups = (1..=options.groups + 1).map(|gid| (gid, group_nodes(gid, options.nodes))).collect();
        Self {
            shards: u32::try_from(rng.within(4..24)).unwrap_or(8),
            groups,
            settings,
            cluster_settings,
            http_addresses: Vec::new(),
            serves_redis: options.redis,
            value_bytes,
            use_namespaces,
            use_packet_filters: use_namespaces && capabilities.has(Capability::PacketFilters),
            use_loop_disks: options.disable_fsync
                || classes.iter().any(|class| class.required_capabilities().contains(&Capability::LoopDisks)),
            classes,
        }
    }

    /// Returns the first line of the history, which describes the run.
    pub fn run_info(&self, options: &ChaosOptions) -> RunInfo {
        let mut params = vec![
            ("nodes".to_owned(), options.nodes.to_string()),
            ("groups".to_owned(), format!("{:?}", self.groups)),
            ("shards".to_owned(), self.shards.to_string()),
            ("clients".to_owned(), options.clients.to_string()),
            ("rate".to_owned(), options.rate.to_string()),
            ("value_bytes".to_owned(), self.value_bytes.to_string()),
            ("namespaces".to_owned(), self.use_namespaces.to_string()),
            ("disks".to_owned(), self.use_loop_disks.to_string()),
            (
                "faults".to_owned(),
                self.classes.iter().map(|class| class.name()).collect::<Vec<_>>().join(","),
            ),
        ];
        params.extend(self.settings.iter().chain(&self.cluster_settings).cloned());
        RunInfo {
            kind: "chaos".to_owned(),
            seed: Some(options.seed),
            command: options.reproduce_command(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            params: params.into_iter().collect(),
        }
    }

    /// Returns the options of the client workload. Clients run in a closed loop, and there is about one key
    /// per client, so that their operations conflict.
    pub fn workload_options(&self, options: &ChaosOptions) -> WorkloadOptions {
        WorkloadOptions {
            clients: options.clients,
            append_keys: 2,
            shared_keys: 3,
            value_bytes: 8..self.value_bytes,
            think_time: Duration::ZERO..Duration::ZERO,
            rate: Some(options.rate),
            uses_gateway: true,
            ..WorkloadOptions::new(options.seed)
        }
    }

    /// Returns the options of the admin workload.
    pub fn admin_options(&self, options: &ChaosOptions) -> AdminOptions {
        // The weights of joins, leaves, moves and other operations (replica changes, leader transfers, drains
        // and cancelled moves). The last weight is low because the faults that destroy a disk cannot run
        // during a replica change.
        let weights = [4, 4, 12, 2];
        let unsettled_configs_max =
            if options.duration >= LONG_RUN_MIN { LONG_RUN_UNSETTLED_CONFIGS_MAX } else { u64::MAX };
        AdminOptions {
            seed: options.seed,
            groups: self.groups.clone(),
            weights,
            unsettled_configs_max,
            ..AdminOptions::default()
        }
    }

    async fn create_network(&self, tag: &RunTag, nodes: u64) -> Result<Network> {
        let nodes: Vec<u64> = (1..=nodes).collect();
        if self.use_namespaces {
            Network::with_namespaces(tag, &nodes).await
        } else {
            Ok(Network::loopback())
        }
    }
}

/// Returns the options of the workload of transactions across shards and watchers.
pub(crate) fn txn_options(options: &ChaosOptions) -> TxnOptions {
    let defaults = TxnOptions::new(options.seed);
    // With few other clients, transactions would take most of a small host and delay the episodes of faults.
    let slowdown = u32::try_from(TXN_FULL_RATE_CLIENTS / options.clients.max(1)).unwrap_or(1).max(1);
    let think_time_max =
        (options.duration * 2 / TXN_OPS_PER_CLIENT_MAX).max(defaults.think_time.end * slowdown);
    TxnOptions {
        first_client: TXN_CLIENT_BASE,
        think_time: Duration::ZERO..think_time_max,
        // A full disk ends the retention of events.
        retention: if options.classes.contains(&FaultClass::FullDisk) {
            Duration::ZERO
        } else {
            EVENT_RETENTION_MIN
        },
        uses_gateway: true,
        marks_transactions: options.old_binary.is_none(),
        ..defaults
    }
}

/// Returns the nodes of group `gid`: three consecutive nodes starting at node `gid`, wrapping around.
fn group_nodes(gid: u64, nodes: u64) -> Vec<u64> {
    (0..REPLICAS.min(nodes)).map(|at| (gid - 1 + at) % nodes + 1).collect()
}

/// Starts a cluster and waits until it serves.
pub(crate) async fn start_cluster(
    options: &ChaosOptions,
    params: &RunParams,
    tag: &RunTag,
) -> Result<RunningCluster> {
    let dir = tag.run_dir(&options.dir);
    // A passing run removes the directory, so it must not be one that an earlier run with this pid has kept.
    let created = std::fs::create_dir_all(&options.dir).and_then(|()| std::fs::create_dir(&dir));
    created.with_context(|| format!("cannot create {}", dir.display()))?;
    let network = params.create_network(tag, options.nodes).await?;
    let stopwatch = Stopwatch::start();
    let history_path = options.history_path.clone().unwrap_or_else(|| dir.join("history.jsonl"));
    let recorder = Arc::new(HistoryRecorder::create(&history_path, stopwatch.clone())?);
    recorder.put(HistoryLine::Run(params.run_info(options)));
    std::fs::create_dir_all(dir.join(CREDENTIALS_DIR))?;
    let nodes = NodeSet::start(&node_set_options(options, params, dir.clone()), network).await?;
    let (status_sender, latest) = watch::channel(ClusterStatus::default());
    let poll_lock = Arc::default();
    let poller = |sink: Arc<HistoryRecorder>| StatusPoller {
        env: Environment::real(),
        addresses: nodes.addresses(),
        stopwatch: stopwatch.clone(),
        sink,
        poll_lock: Arc::clone(&poll_lock),
    };
    let poller_task = tokio::spawn(poller(recorder.clone()).run(status_sender));
    let client_options = ClientOptions::new(nodes.endpoints()).timeout(REQUEST_TIMEOUT);
    let redis = options.redis.then(|| Arc::new(RedisTarget::new(nodes.redis_endpoints())));
    let http = params.http_addresses.is_empty().then(|| Arc::new(HttpTarget::new(nodes.http_endpoints())));
    // Each client has its own connections, so that they fail independently.
    let client_factory =
        WorkloadContext::new(client_options, |_| Environment::real(), stopwatch.clone(), recorder.clone())
            .with_redis(redis.clone())
            .with_http(http.clone());
    let client = join_initial_groups(&client_factory, &params.groups[..params.groups.len() - 1]).await?;
    for (name, value) in &params.cluster_settings {
        Box::pin(client.admin().configure(name, value))
            .await
            .with_context(|| format!("cannot set {name}"))?;
    }
    let poller = poller(recorder.clone());
    let ctx = RunContext {
        tag: tag.clone(),
        nodes,
        stopwatch,
        use_packet_filters: params.use_packet_filters,
        statuses: latest,
        recorder,
        env: Environment::real(),
        client,
        client_factory: client_factory.clone(),
        recovery_timeout: options.recovery_timeout,
        claimed: Arc::default(),
        keys: Mutex::default(),
        victim: Mutex::default(),
        observer: None,
    };
    ctx.require_healthy(BOOTSTRAP_TIMEOUT).await?;
    let baseline_usage = ResourceUsage::max_of(&ctx.nodes.resource_usage());
    if options.disable_fsync {
        disable_fsync(&ctx).await?;
    }
    Ok(RunningCluster { ctx, client_factory, redis, http, poller, poller_task, dir, baseline_usage })
}

fn node_set_options(options: &ChaosOptions, params: &RunParams, dir: PathBuf) -> NodeSetOptions {
    let rng = Rng::new(u64::from(std::process::id()) ^ options.seed);
    let mut settings = params.settings.clone();
    let credentials_dir = std::path::absolute(&dir).unwrap_or_else(|_| dir.clone()).join(CREDENTIALS_DIR);
    settings.push(("backup_credentials_dir".to_owned(), format!("{credentials_dir:?}")));
    NodeSetOptions {
        binary: options.binary.clone(),
        old_binary: options.old_binary.clone(),
        seed: options.seed,
        dir,
        nodes: options.nodes,
        shards: params.shards,
        settings,
        http_addresses: (1..).zip(params.http_addresses.clone()).collect(),
        redis: params.serves_redis,
        etcd: options.etcd,
        disks: params.use_loop_disks,
        cluster: format!("{:016x}{:016x}", rng.next_u64(), rng.next_u64()),
    }
}

/// Makes the current disk contents durable and turns every later fsync into a no-op.
///
/// All nodes stop before any restarts, so a power cut rolls the whole cluster back to one consistent state.
/// The cluster then serves reads that reveal the lost writes. With a rolling restart, each disk would roll
/// back to a different moment. Raft does not tolerate that: replicas can stall or panic, and a cluster that
/// serves no reads gives the history checkers nothing to find.
async fn disable_fsync(ctx: &RunContext) -> Result<()> {
    for node in ctx.nodes.ids() {
        ctx.nodes.allow_exit(node);
        ctx.nodes.node(node)?.process.stop(SHUTDOWN_TIMEOUT).await?;
        if let Some(disk) = &ctx.nodes.node(node)?.disk {
            disk.sync().await?;
        }
    }
    ctx.nodes.set_env_vars(vec![("LD_PRELOAD".into(), noop_fsync_library()?.into_os_string())]);
    for node in ctx.nodes.ids() {
        ctx.start_node(node)?;
    }
    for node in ctx.nodes.ids() {
        ctx.nodes.wait_until_listening(node).await?;
    }
    // The retries of clients would delay the elections, whose proxies run in this process too.
    ctx.require_healthy(BOOTSTRAP_TIMEOUT).await
}

/// Connects to the cluster and joins the initial groups, retrying while the controller bootstraps.
async fn join_initial_groups(client_factory: &WorkloadContext, groups: &[(u64, Vec<u64>)]) -> Result<Client> {
    let deadline = Instant::now() + BOOTSTRAP_TIMEOUT;
    let client = loop {
        match Box::pin(client_factory.connect(u64::MAX)).await {
            Ok(client) => break client,
            Err(error) if Instant::now() >= deadline => {
                return Err(error).context("cannot connect to the new cluster");
            }
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    };
    let groups: Vec<NewGroup> =
        groups.iter().map(|(gid, nodes)| NewGroup { gid: *gid, nodes: nodes.clone() }).collect();
    loop {
        match client.admin().join(groups.clone()).await {
            Ok(_) => return Ok(client),
            Err(error) if Instant::now() >= deadline => {
                return Err(error).context("cannot join the initial groups");
            }
            // Some nodes may not have registered with the controller yet.
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_spread_over_nodes() {
        assert_eq!(group_nodes(1, 5), [1, 2, 3]);
        assert_eq!(group_nodes(4, 5), [4, 5, 1]);
        assert_eq!(group_nodes(2, 3), [2, 3, 1]);
        assert_eq!(group_nodes(1, 1), [1]);
    }
}
