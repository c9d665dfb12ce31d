//! Runs automatic rebalancing under a skewed and shifting load, among all other workloads and faults.
//!
//! One more client reads the shards of one group, and soon turns to those of another. Its reads are not in
//! the history, but the shards that move because of them hold the keys of the other workloads. Rebalancing
//! stays on until the run ends, also in a cluster that restores a backup.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_node::code_probe::AUTO_REBALANCED;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::liveness::key_in_shard;
use crate::plan::SimPlan;
use crate::run::{RunError, wait_for_convergence};
use crate::world::World;

/// The factor by which the fault phase is longer, and its clients and faults are slower. The scheduler needs
/// up to ten seconds without a move or an election to learn the load of every shard.
pub(crate) const SLOWDOWN: u32 = 2;
/// The longest interval between two operations of an admin, for the same reason.
const ADMIN_INTERVAL_MAX: Duration = Duration::from_secs(20);
/// How long the faults wait for the scheduler to announce its first move.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(25);
const SHIFT_INTERVAL: Duration = Duration::from_secs(25);
const READ_INTERVAL: Duration = Duration::from_millis(500);
/// The number of keys in one read of a hot shard.
const READ_KEYS: usize = 100;
/// The time without a new config after which rebalancing counts as stopped. It exceeds the time for which a
/// moved shard is left alone.
const QUIET_DURATION: Duration = Duration::from_secs(20);
/// How long the idle cluster may keep moving shards. Its averages take minutes to decay.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);

/// Adapts `plan` to a run with rebalancing.
pub(crate) fn adapt(plan: &mut SimPlan) {
    plan.balances = true;
    plan.initial_groups = plan.groups.len();
    plan.settings.balance_traffic_min = 50;
    plan.settings.balance_bytes_min = 10_000;
    plan.fault_duration *= SLOWDOWN;
    plan.fault_interval_ms.1 *= u64::from(SLOWDOWN);
    plan.workload.think_time.end *= SLOWDOWN;
    plan.admin_interval.end = ADMIN_INTERVAL_MAX;
}

/// Turns rebalancing on in a new cluster, if the plan has it.
pub(crate) async fn enable(world: &World, client: &Client) {
    for (name, value) in [("rebalance-pause", "1s"), ("auto-rebalance", "1")] {
        while world.plan.balances && client.admin().configure(name, value).await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Starts the skewed load, if the plan has it, and returns when the faults may begin. It ends with them.
pub(crate) async fn start_load(world: &Arc<World>, client: &Client) {
    if !world.plan.balances {
        return;
    }
    let load = read_hot_shards(world.clone(), client.with_timeout(READ_INTERVAL));
    let load = tokio::spawn(load);
    let announcement = async {
        while client.admin().scheduler_status().await.unwrap_or_default().shard_balancing.is_empty() {
            sleep(READ_INTERVAL).await;
        }
    };
    let _ = timeout(ANNOUNCEMENT_TIMEOUT, announcement).await;
    // The scheduler makes the move five seconds later. Faults and admins prevent most of the later ones.
    sleep(world.rng.fork("first automatic move", 0).millis(3_500, 4_400)).await;
    let world = world.clone();
    tokio::spawn(async move {
        let steps = || world.failpoints.probes().get(AUTO_REBALANCED).copied().unwrap_or(0);
        let before = steps();
        sleep(world.plan.fault_duration).await;
        load.abort();
        if !world.plan.classes.is_empty() {
            world.count("auto_rebalanced_under_faults", steps() - before);
        }
    });
}

async fn read_hot_shards(world: Arc<World>, client: Client) {
    let rng = world.rng.fork("hot shards", 0);
    loop {
        let owners = client.config().shards.clone();
        // After a cutover, the client is in another cluster than `world`, with its own number of shards.
        let shards = owners.len() as u32;
        let gid = rng.one_of(&owners);
        let hot = (0..).zip(owners).filter(|(_, owner)| *owner == gid);
        let tags: Vec<String> = hot.map(|(shard, _)| key_in_shard("hot-", shard, shards)).collect();
        let read = |tag| client.get_many((0..READ_KEYS).map(move |index| format!("{{{tag}}}{index}")));
        let started = Instant::now();
        while started.elapsed() < SHIFT_INTERVAL {
            tokio::join!(join_all(tags.iter().map(read)), sleep(READ_INTERVAL));
        }
    }
}

/// Checks that rebalancing stops once the workloads have, and that each of its steps converges in time.
pub(crate) async fn wait_until_stopped(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    if !world.plan.balances {
        return Ok(());
    }
    let deadline = Instant::now() + STOP_TIMEOUT;
    while Instant::now() < deadline {
        wait_for_convergence(world, client).await?;
        let before = client.config().num;
        sleep(QUIET_DURATION).await;
        if client.admin().query(None).await.is_ok_and(|response| response.latest == before) {
            return Ok(());
        }
    }
    Err(RunError::new("liveness", format!("the idle cluster still moves shards after {STOP_TIMEOUT:?}")))
}
