//! The admin workload: concurrent clients that keep changing groups, shard assignments, replicas and leaders.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_proto::ctrl_v1::GroupState;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::admin_ops::random_op;
use crate::context::WorkloadContext;
use flotilla_env::Rng;

/// The options of an [`AdminWorkload`].
#[derive(Clone, Debug)]
pub struct AdminOptions {
    /// The seed for all random choices.
    pub seed: u64,
    /// The number of concurrent admins, each with its own client.
    pub admins: usize,
    /// The client number of the first admin. The admins' numbers must not overlap those of other workloads.
    pub first_client: u64,
    /// The groups that may join, as (gid, nodes).
    pub groups: Vec<(u64, Vec<u64>)>,
    /// The range of the random delay before each operation of an admin.
    pub interval: Range<Duration>,
    /// The relative weights of joins, leaves, moves and other operations, in that order. The others are
    /// replica changes, leader transfers, drains and cancelled moves.
    pub weights: [u32; 4],
    /// The admins wait while the moves of more than this many configs are unfinished.
    pub unsettled_configs_max: u64,
    /// The number of highest-numbered shards that the admins neither move nor release.
    pub reserved_shards: usize,
}

impl Default for AdminOptions {
    fn default() -> Self {
        Self {
            seed: 1,
            admins: 2,
            first_client: 1_000_000,
            groups: Vec::new(),
            interval: Duration::from_millis(200)..Duration::from_secs(2),
            weights: [1, 1, 3, 0],
            unsettled_configs_max: u64::MAX,
            reserved_shards: 0,
        }
    }
}

/// The number of successful admin operations by name, such as `join` or `add_replica`.
pub type AdminOpCounts = BTreeMap<&'static str, u64>;

/// A handle to the running admins.
#[derive(Debug)]
pub struct AdminWorkload {
    stop: CancellationToken,
    tasks: JoinSet<AdminOpCounts>,
}

impl AdminWorkload {
    /// Spawns one task per admin.
    pub fn start(options: AdminOptions, context: &WorkloadContext) -> Self {
        let options = Arc::new(options);
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        for index in 0..options.admins as u64 {
            let worker = AdminWorker {
                number: options.first_client + index,
                options: options.clone(),
                context: context.clone(),
            };
            tasks.spawn(worker.run(stop.clone()));
        }
        Self { stop, tasks }
    }

    /// Waits for the operations in flight, stops the admins and returns their counts. Their changes are not
    /// undone, so a node may remain drained.
    pub async fn stop(self) -> AdminOpCounts {
        self.stop.cancel();
        let mut totals = AdminOpCounts::new();
        for (name, count) in self.tasks.join_all().await.into_iter().flatten() {
            *totals.entry(name).or_default() += count;
        }
        totals
    }
}

struct AdminWorker {
    number: u64,
    options: Arc<AdminOptions>,
    context: WorkloadContext,
}

impl AdminWorker {
    async fn run(self, stop: CancellationToken) -> AdminOpCounts {
        let rng = Rng::new(self.options.seed).fork("admins", self.number);
        let mut client = None;
        let mut committed = AdminOpCounts::new();
        loop {
            tokio::select! {
                () = stop.cancelled() => return committed,
                () = sleep(rng.duration(self.options.interval.clone())) => {}
            }
            if client.is_none() {
                client = Box::pin(self.context.connect(self.number)).await.ok();
            }
            let Some(client) = &client else { continue };
            if let Some(name) = self.run_one_op(client, &rng).await {
                *committed.entry(name).or_default() += 1;
            }
        }
    }

    /// Executes one random operation, and returns its name if it succeeded.
    async fn run_one_op(&self, client: &Client, rng: &Rng) -> Option<&'static str> {
        // After a cutover, `client` has the topology of another cluster than its `Admin`.
        let config = client.admin().client().config();
        let registry = client.admin().client().registry();
        let is_behind = registry.groups.iter().any(|group| {
            group.gid != 0
                && matches!(group.state(), GroupState::Live | GroupState::Leaving)
                && config.num.saturating_sub(group.settled) > self.options.unsettled_configs_max
        });
        if is_behind {
            return None;
        }
        let op = random_op(&self.options, &config, &registry, rng)?;
        let result = op.execute(&client.admin()).await;
        let outcome = match &result {
            Ok(config) => format!("config {config}"),
            Err(error) => error.to_string(),
        };
        self.context.record_event(op.to_event(outcome));
        result.is_ok().then(|| op.name())
    }
}
