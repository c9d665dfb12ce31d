//! A large cluster that shrinks and grows under load (`--scale`).
//!
//! The cluster has as many groups as nodes and twice as many shards, so a node hosts three replicas at any
//! size. Before the clients start, [`measure`] counts the traffic of a backup, of an idle cluster, of a shard
//! move and of a node's restart. [`shrink_and_grow`] then removes four fifths of the groups and nodes and
//! adds them again, each time under the seed's faults.
//!
//! The results are the run's counters `traffic_PHASE_ms` and `traffic_PHASE_RPC_{messages,bytes}`. They are
//! totals over the cluster of requests and replies, without the overhead of HTTP/2 and TLS.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, GroupId, GroupState, NewGroup, Registry, ShardId};
use flotilla_node::NodeSettings;
use flotilla_proto::ctrl_v1::GroupRecord;
use flotilla_types::Wire as _;
use tokio::time::{Instant, sleep};

use crate::host::Crash;
use crate::migration_workload::MigrationWorkload;
use crate::plan::{FaultClass, SimPlan};
use crate::run::{RunError, heal};
use crate::world::World;
use crate::{nemesis, run_status};

/// The cluster shrinks to one in this many groups and nodes.
const SHRINK_FACTOR: u64 = 5;
/// The first nodes, which are never removed. They host the controller and are the clients' endpoints.
pub(crate) const LASTING_NODES: u64 = 5;
const IDLE_DURATION: Duration = Duration::from_secs(10);
/// The time in which groups hibernate and the scheduler starts any leader transfer that is due.
const QUIET_DURATION: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long one step may take, faults included.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns `base` with a cluster of `nodes` nodes. It keeps the seed's faults and kinds of operations.
pub(crate) fn plan(base: SimPlan, nodes: u64) -> SimPlan {
    let groups: Vec<_> = (1..=nodes).map(|gid| (gid, placement(gid, nodes))).collect();
    let mut plan = SimPlan {
        scale: true,
        nodes,
        initial_groups: groups.len(),
        groups,
        shards: u32::try_from(2 * nodes).unwrap_or(u32::MAX),
        settings: NodeSettings {
            block_cache_bytes: 1 << 20,
            balance_leaders_after_ms: 1_000,
            balance_replicas_after_ms: 2_000,
            replica_changes_max: nodes / SHRINK_FACTOR,
            ..NodeSettings::default()
        },
        admins: 0,
        clock_jumps: false,
        migrates: false,
        schedules: false,
        restores: false,
        ..base
    };
    plan.classes.remove(&FaultClass::Store);
    // Many keys with short lives reach most shards.
    plan.workload.append_keys = 16;
    plan.workload.shared_keys = 16;
    plan.workload.ops_per_key = 20;
    plan.workload.think_time = Duration::ZERO..Duration::from_millis(200);
    plan
}

/// Places a group on three of the first `nodes` nodes. No two groups of a full round share two nodes, so each
/// node has six peers, the most that three replicas allow.
fn placement(gid: u64, nodes: u64) -> Vec<u64> {
    [0, 1, 3].map(|offset| (gid - 1 + offset) % nodes + 1).into()
}

/// Measures the traffic of a cluster without clients or faults.
pub(crate) async fn measure(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    world.failpoints.set_quiet(true);
    wait_until_settled(client).await?;
    // The backup comes first, so that the idle cluster has a finished job, as most real ones do.
    let backup = async { MigrationWorkload::new(world.clone()).take_backup().await };
    count_traffic(world, "backup", Box::pin(backup)).await.map_err(|why| RunError::new("liveness", why))?;
    wait_until_leaders_rest(world).await?;
    count_traffic(world, "idle", sleep(IDLE_DURATION)).await;
    let move_shard = async {
        let moved = client.admin().move_shard(ShardId(0), GroupId(2)).await;
        moved.map_err(|error| RunError::new("liveness", error))?;
        sleep(QUIET_DURATION).await;
        wait_until_settled(client).await
    };
    let registry = count_traffic(world, "move", move_shard).await?;
    world.count("registry_bytes", registry.to_bytes().len() as u64);
    let restart = async {
        world.crash(world.plan.nodes, Crash::Kill);
        world.start(world.plan.nodes);
        sleep(QUIET_DURATION).await;
    };
    count_traffic(world, "restart", restart).await;
    Ok(())
}

/// Shrinks the cluster and lets it grow again. The nemesis runs at the start of each half.
pub(crate) async fn shrink_and_grow(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    let faults = async || {
        world.failpoints.set_quiet(false);
        nemesis::run(world.clone(), Instant::now() + world.plan.fault_duration).await;
        heal(world);
    };
    tokio::join!(faults(), count_traffic(world, "shrink", Box::pin(shrink(world, client)))).1?;
    tokio::join!(faults(), count_traffic(world, "grow", Box::pin(grow(world, client)))).1
}

async fn shrink(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    let admin = client.admin();
    let nodes = world.plan.nodes;
    let is_surplus = |group: &&GroupRecord| !group.gid.is_multiple_of(SHRINK_FACTOR);
    repeat_until(client, "the surplus groups have left", async |registry| {
        let live = active_groups(registry).filter(is_surplus).filter(|it| it.state() == GroupState::Live);
        let batch: Vec<_> = live.map(|group| GroupId(group.gid)).take(batch_size(nodes)).collect();
        if !batch.is_empty() {
            drop(admin.leave(batch).await);
        }
        active_groups(registry).find(is_surplus).map(|group| format!("{group:?}"))
    })
    .await?;
    let kept = LASTING_NODES.max(nodes / SHRINK_FACTOR);
    repeat_until(client, "the surplus nodes are removed", async |registry| {
        let surplus: Vec<_> = registry.nodes.iter().filter(|record| record.node > kept).collect();
        let counts = replica_counts(registry);
        for record in &surplus {
            if !record.drained {
                drop(admin.drain(record.node).await);
            } else if counts[&record.node] == 0 {
                world.set_absent(record.node, true);
                drop(admin.remove_node(record.node).await);
            }
        }
        (!surplus.is_empty()).then(|| format!("the replicas per node are {counts:?}"))
    })
    .await?;
    world.count("nodes_removed", nodes - world.host_ids().len() as u64);
    Ok(())
}

async fn grow(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    let admin = client.admin();
    let nodes = world.plan.nodes;
    let present = world.host_ids();
    for id in (1..=nodes).filter(|id| !present.contains(id)) {
        world.set_absent(id, false);
        world.host(id).disk.wipe();
        world.start(id);
    }
    // The new groups leave a quarter of the nodes empty, which the scheduler has to fill.
    let new_group = |gid| NewGroup { gid, nodes: placement(gid, nodes * 3 / 4) };
    repeat_until(client, "the groups have joined again", async |registry| {
        let is_missing = |gid: &u64| active_groups(registry).all(|group| group.gid != *gid);
        let batch: Vec<_> = (1..=nodes).filter(is_missing).take(batch_size(nodes)).map(new_group).collect();
        if batch.is_empty() {
            return None;
        }
        Some(format!("{:?}", admin.join(batch).await))
    })
    .await?;
    wait_until_settled(client).await?;
    repeat_until(client, "the replicas are balanced over all nodes", async |registry| {
        let counts = replica_counts(registry);
        let spread = counts.values().max().zip(counts.values().min()).map(|(most, least)| most - least);
        let is_balanced = counts.len() as u64 == nodes && spread <= Some(1);
        let is_changing = active_groups(registry).any(|group| group.change.is_some());
        (!is_balanced || is_changing).then(|| format!("the replicas per node are {counts:?}"))
    })
    .await
    .map(drop)
}

/// Returns how many groups join or leave in one config. The configs follow each other without a wait.
fn batch_size(nodes: u64) -> usize {
    usize::try_from(nodes / SHRINK_FACTOR).unwrap_or(1)
}

fn active_groups(registry: &Registry) -> impl Iterator<Item = &GroupRecord> {
    registry.groups.iter().filter(|group| group.state() != GroupState::TornDown)
}

/// Returns the number of replicas on each node, including those that are being removed.
fn replica_counts(registry: &Registry) -> BTreeMap<u64, u64> {
    let mut counts: BTreeMap<u64, u64> = registry.nodes.iter().map(|record| (record.node, 0)).collect();
    for group in active_groups(registry) {
        for replica in group.replicas.iter().chain(group.removing_replicas()) {
            *counts.entry(replica.node).or_default() += 1;
        }
    }
    counts
}

/// Calls `step` with the current registry until it no longer returns what is missing, and returns that
/// registry. A step may ignore a failed request, because the next one sees whether it took effect.
async fn repeat_until(
    client: &Client,
    goal: &str,
    step: impl AsyncFn(&Registry) -> Option<String>,
) -> Result<Registry, RunError> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let missing = match client.admin().registry().await {
            Ok(registry) => match Box::pin(step(&registry)).await {
                Some(missing) => missing,
                None => return Ok(registry),
            },
            Err(error) => error.to_string(),
        };
        run_status::set_waiting_for(&format!("{goal}: {missing}"));
        if Instant::now() > deadline {
            let status = client.admin().scheduler_status().await.map(|status| status.blockers);
            let message = format!("timed out waiting until {goal}: {missing}; blockers: {status:?}");
            return Err(RunError::new("liveness", message));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_until_settled(client: &Client) -> Result<Registry, RunError> {
    repeat_until(client, "all shards have moved", async |registry| {
        let latest = client.admin().query(None).await.map_or(u64::MAX, |found| found.latest);
        let unsettled = active_groups(registry).find(|group| group.gid != 0 && group.settled < latest);
        unsettled.map(|group| format!("the latest config is {latest}, but {group:?}"))
    })
    .await
}

async fn wait_until_leaders_rest(world: &World) -> Result<(), RunError> {
    let transfers = || world.net.messages.totals().get("TransferLocalLeader").copied();
    let deadline = Instant::now() + STEP_TIMEOUT;
    while Instant::now() < deadline {
        let before = transfers();
        sleep(QUIET_DURATION).await;
        if transfers() == before {
            return Ok(());
        }
    }
    Err(RunError::new("liveness", "the scheduler never stops transferring the leaders of an idle cluster"))
}

/// Runs `work`, and adds its duration and the traffic meanwhile to the counters of `phase`.
async fn count_traffic<T>(world: &World, phase: &str, work: impl Future<Output = T>) -> T {
    let started = Instant::now();
    let before = world.net.messages.totals();
    let result = work.await;
    let elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    world.count(&format!("traffic_{phase}_ms"), elapsed_ms);
    for (method, after) in world.net.messages.totals() {
        let before = before.get(&method).copied().unwrap_or_default();
        if after != before {
            world.count(&format!("traffic_{phase}_{method}_messages"), after.messages - before.messages);
            world.count(&format!("traffic_{phase}_{method}_bytes"), after.bytes - before.bytes);
        }
    }
    result
}
