//! Administrators who change groups, shards, replicas and leaders, all the time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::admin_ops::random_op;
use crate::context::WorkloadContext;
use flotilla_env::Rng;

/// What administrators do.
#[derive(Clone, Debug)]
pub struct AdminOptions {
    /// Everything random comes from it.
    pub seed: u64,
    /// How many administrators, each with a client of its own.
    pub admins: usize,
    /// The number of the first one's client: apart from the load's workers.
    pub first_client: u64,
    /// Groups that may join, with their nodes.
    pub groups: Vec<(u64, Vec<u64>)>,
    /// How many groups must stay; at least 1. An administrator goes by what it knows: two at once may go below, and
    /// the cluster itself refuses to lose its last group.
    pub groups_min: usize,
    /// How long an administrator rests between two changes.
    pub interval: Range<Duration>,
    /// How often joins, leaves and moves are drawn, as weights; and changes of where things are: replicas, leaders, drained
    /// nodes, moves that are taken back.
    pub weights: [u32; 4],
}

impl Default for AdminOptions {
    fn default() -> Self {
        Self {
            seed: 1,
            admins: 2,
            first_client: 1_000_000,
            groups: Vec::new(),
            groups_min: 1,
            interval: Duration::from_millis(200)..Duration::from_secs(2),
            weights: [1, 1, 3, 0],
        }
    }
}

/// How many changes were committed, by name: `join`, `add_replica` and so on.
pub type AdminOpCounts = BTreeMap<&'static str, u64>;

/// Administrators at work.
#[derive(Debug)]
pub struct AdminWorkload {
    stop: CancellationToken,
    tasks: JoinSet<AdminOpCounts>,
}

impl AdminWorkload {
    /// Starts them.
    pub fn start(options: AdminOptions, context: &WorkloadContext) -> Self {
        let (options, stop) = (Arc::new(options), CancellationToken::new());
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

    /// Stops them after the changes in flight. What they changed stays as it is: a node may be drained still.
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
        let (mut client, mut committed) = (None, AdminOpCounts::new());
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

    /// Makes one change; gives its name if it was committed.
    async fn run_one_op(&self, client: &Client, rng: &Rng) -> Option<&'static str> {
        let op = random_op(&self.options, &client.config(), &client.registry(), rng)?;
        let result = op.execute(&client.admin()).await;
        let outcome = match &result {
            Ok(config) => format!("configuration {config}"),
            Err(error) => error.to_string(),
        };
        self.context.record_event(op.to_event(outcome));
        result.is_ok().then(|| op.name())
    }
}
