//! Runs the [`QueueWorkload`] in seeds with Redis clients, and checks that its garbage is collected.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::keys::{GENERATION_BYTES, is_receipt, split_database};
use flotilla_workload::{QueueWorkload, RedisTarget, SCRATCH_PREFIX};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::observe::{self, Digests};
use crate::restore_workload::read_all_rows;
use crate::run::RunError;
use crate::world::World;

/// How long a cluster without faults may take to delete the pages of dropped collections.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(60);

/// The queues and their clients. Without Redis clients in the plan, its methods do nothing.
pub(crate) struct Queues {
    world: Arc<World>,
    target: Arc<RedisTarget>,
    workload: QueueWorkload,
    clients: JoinSet<()>,
}

impl Queues {
    /// Creates the queues, which must precede the first backup.
    pub async fn create(world: &Arc<World>) -> Result<Self, RunError> {
        let queues = Self::idle(world);
        if world.plan.redis {
            queues.workload.create_group().await.map_err(violation)?;
        }
        Ok(queues)
    }

    /// Starts the clients for the duration of the faults.
    pub fn start(&mut self) {
        if self.world.plan.redis {
            self.clients = self.workload.start(self.world.plan.fault_duration);
        }
    }

    fn idle(world: &Arc<World>) -> Self {
        let target = Arc::new(world.redis_target());
        let workload = QueueWorkload::new(target.clone(), world.stopwatch.clone(), world.plan.seed);
        Self { world: world.clone(), target, workload, clients: JoinSet::new() }
    }

    /// Waits for the clients, and checks their histories against the cluster that is `serving` now.
    pub async fn finish(self, serving: &Arc<World>) -> Result<(), RunError> {
        if !self.world.plan.redis {
            return Ok(());
        }
        self.clients.join_all().await;
        let last = Self::idle(serving);
        self.workload.check(&last.workload.read_all().await.map_err(violation)?).map_err(violation)?;
        last.workload.check_wake_ups().await.map_err(violation)?;
        for (name, count) in self.target.counts().into_iter().chain(last.target.counts()) {
            self.world.count(&format!("redis_{name}"), count);
        }
        self.world.count("pages_kept", wait_for_garbage_collection(serving).await?);
        Ok(())
    }
}

/// Checks that a restored cluster has all pages of its queues, and soon no others. Returns their number.
pub(crate) async fn check_restored(world: &Arc<World>) -> Result<u64, RunError> {
    if !world.plan.redis {
        return Ok(0);
    }
    Queues::idle(world).workload.read_all().await.map_err(violation)?;
    wait_for_garbage_collection(world).await
}

/// Returns whether expiry or garbage collection may change the row of `key`, so that only
/// [`check_restored`] can judge it.
pub(crate) fn may_be_garbage(key: &[u8]) -> bool {
    split_database(key).is_none_or(|(_, name)| name.starts_with(SCRATCH_PREFIX.as_bytes()))
}

/// Waits until every page belongs to a collection, and returns the number of pages.
async fn wait_for_garbage_collection(world: &World) -> Result<u64, RunError> {
    let deadline = Instant::now() + COLLECTION_TIMEOUT;
    loop {
        match count_pages(world) {
            Err(_) if Instant::now() < deadline => sleep(Duration::from_secs(1)).await,
            result => return result.map_err(violation),
        }
    }
}

fn count_pages(world: &World) -> Result<u64, String> {
    let rows = read_all_rows(world, &observe::poll_nodes(world, Digests::Skip))?;
    let (keys, pages): (Vec<_>, Vec<_>) = rows
        .iter()
        .filter(|(key, _)| !is_receipt(key.bytes()))
        .partition(|(key, _)| split_database(key.bytes()).is_some());
    let generations: BTreeSet<&[u8]> =
        keys.iter().filter_map(|(_, (_, value))| value.bytes().get(..GENERATION_BYTES)).collect();
    let is_owned = |key: &[u8]| key.windows(GENERATION_BYTES).any(|part| generations.contains(part));
    match pages.iter().find(|(key, _)| !is_owned(key.bytes())) {
        Some((key, _)) => Err(format!("the row {key} belongs to no collection, and was not deleted")),
        None => Ok(pages.len() as u64),
    }
}

fn violation(message: String) -> RunError {
    RunError::new("queues", message)
}
