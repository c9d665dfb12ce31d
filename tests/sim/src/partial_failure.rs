//! The partial failure phase checks liveness without healing, as TigerBeetle's simulator does.
//!
//! Healing every fault before checking liveness hides a cluster that waits for a useless node. This phase
//! instead chooses a *core*: nodes that work, reach each other, and hold a quorum of every group. Each other
//! node gets a fault that lasts until the checks of [`availability`] have ended.
//!
//! Some seeds revert one disk instead. Others stall a quorum, so that only the diagnosis can be checked.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::NodeView;
use flotilla_client::Client;
use flotilla_env::Rng;
use flotilla_shardkv::KvLimits;
use flotilla_types::{GroupId, ShardId};
use tokio::time::{Instant, sleep, timeout};

use crate::availability::{self, FAILOVER_TIMEOUT};
use crate::disk::Stall;
use crate::host::Crash;
use crate::net::HostId;
use crate::observe::{self, Digests};
use crate::run::{RunError, heal, wait_for_convergence};
use crate::world::World;
use crate::{partition, run_status};

/// How long the cluster must keep serving after the failover. It exceeds the delay of leader balancing.
const SERVING_DURATION: Duration = Duration::from_secs(14);
/// An idle time after which the groups hibernate.
const IDLE_DURATION: Duration = Duration::from_secs(6);
/// How long the healed cluster may take to be reported as healthy again.
const HEALTHY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a shard may take to move, apart from its time on a slow link. Some seeds move one row at a time.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);
/// The bandwidth of a slow link, and the size of a value that takes it three seconds.
const SLOW_LINK_BYTES_PER_SECOND: u32 = 100_000;
const LARGE_VALUE_BYTES: usize = 300_000;
const LARGE_KEY: &str = "serving-large";

/// The lasting fault of one node.
#[derive(Debug)]
enum NodeFault {
    Stalled(Stall),
    /// The link to one other node is blocked, in one direction or both.
    BrokenLink(Vec<(HostId, HostId)>),
    /// The links to all other nodes are blocked, each in one direction or both.
    Isolated(Vec<(HostId, HostId)>),
    /// The links from all other nodes have little bandwidth.
    SlowLinks,
    Paused,
    Down,
    /// The node has restarted with an old copy of its disk.
    Reverted,
}

type Faults = BTreeMap<HostId, NodeFault>;

/// Runs the phase on a converged cluster, and leaves it converged.
pub(crate) async fn run(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    run_status::enter_phase("partial failure");
    // A drain that has yet to continue would change the quorums for which the faults are drawn.
    crate::growth::undrain_all(client).await.map_err(|error| RunError::new("liveness", error))?;
    wait_for_convergence(world, client).await?;
    let rng = world.rng.fork("partial failure", 0);
    let was_healthy = availability::diagnose(world).await.is_healthy();
    world.count("healthy_before_partial_failure", u64::from(was_healthy));
    let at_ns = world.stopwatch.now_ns();
    let views = observe::poll_nodes(world, Digests::Skip);
    let has_core = rng.permille(850);
    let faults =
        if has_core { faults_outside_core(world, &views, &rng) } else { stalled_quorum(world, &views, &rng) };
    let detail = format!("{faults:?}");
    let violation = |checker, reason| RunError::new(checker, format!("with the faults {detail}: {reason}"));

    Box::pin(inject(world, &faults, &rng)).await.map_err(|reason| violation("liveness", reason))?;
    world.record_event("partial_failure", None, &detail);
    if has_core {
        Box::pin(check_core(world, client, &faults)).await.map_err(|it| violation(it.checker, it.message))?;
        let moved = Box::pin(move_shard(world, client, &faults, &rng)).await;
        moved.map_err(|reason| violation("liveness", reason))?;
        world.count("partial_failures_served", u64::from(!faults.is_empty()));
    }
    let is_truthful = Box::pin(availability::check_healthy_implies_writable(world, client)).await;
    is_truthful.map_err(|reason| violation("health", reason))?;
    let nodes = Vec::from_iter(faults.into_keys());
    world.record_fault(at_ns, "partial_failure", &nodes, &detail, "the faults lasted through the checks");

    heal(world);
    let after_healing = |checker, reason| RunError::new(checker, format!("after healing {detail}: {reason}"));
    if was_healthy {
        let healthy = availability::wait_until_healthy(world, HEALTHY_TIMEOUT).await;
        healthy.map_err(|reason| after_healing("health", reason))?;
    }
    wait_for_convergence(world, client).await.map_err(|error| after_healing(error.checker, error.message))
}

/// Draws a fault for as many nodes as every group can spare, beginning with a leader.
fn faults_outside_core(world: &World, views: &[NodeView], rng: &Rng) -> Faults {
    let replicas = views.iter().flat_map(|view| view.replicas.iter().flatten());
    let gids: Vec<u64> = replicas.map(|replica| replica.gid).collect();
    let gid = rng.one_of(&gids);
    let leader = observe::find_leader(views, gid).map(|(node, _)| node).filter(|_| rng.permille(750));
    let mut nodes = world.host_ids();
    rng.shuffle(&mut nodes);
    nodes.sort_by_key(|node| Some(*node) != leader);
    let mut faults = Faults::new();
    for node in nodes.iter().copied() {
        // A node with a corrupt file may fail at any time, so no quorum can depend on it.
        let is_in_core = |host: &&HostId| {
            **host != node && !faults.contains_key(host) && !world.host(**host).has_corruption()
        };
        let keeps_quorum = |gid: &u64| {
            let hosts = observe::replica_hosts(views, *gid);
            2 * hosts.iter().filter(is_in_core).count() > hosts.len()
        };
        if !gids.iter().all(keeps_quorum) {
            continue;
        }
        let others: Vec<HostId> = nodes.iter().copied().filter(|other| *other != node).collect();
        let links_to = |other| partition::random_directions(rng, node, other);
        // Together with another fault, a reverted disk could lose an acknowledged write.
        let can_revert = faults.is_empty() && !world.host(node).has_corruption();
        let fault = match rng.below(16) {
            0..=1 if can_revert => return [(node, NodeFault::Reverted)].into(),
            0..=4 if observe::replica_hosts(views, gid).contains(&node) => {
                NodeFault::Stalled(Stall::Data(gid))
            }
            0..=5 => NodeFault::Stalled(Stall::Everything),
            6 => NodeFault::Stalled(Stall::Log),
            7..=10 => NodeFault::BrokenLink(links_to(rng.one_of(&others))),
            11..=12 => NodeFault::SlowLinks,
            13 => NodeFault::Isolated(others.into_iter().flat_map(links_to).collect()),
            14 => NodeFault::Paused,
            _ => NodeFault::Down,
        };
        faults.insert(node, fault);
    }
    faults
}

/// Draws a stall for all replicas of a group that has shards, or for all but one.
fn stalled_quorum(world: &World, views: &[NodeView], rng: &Rng) -> Faults {
    let gid = rng.one_of(&Vec::from_iter(availability::shard_of_each_group(world).into_keys()));
    let mut hosts = observe::replica_hosts(views, gid);
    rng.shuffle(&mut hosts);
    let stall = if rng.permille(700) { Stall::Data(gid) } else { Stall::Log };
    let stalled = hosts.into_iter().skip(usize::from(rng.permille(300)));
    stalled.map(|node| (node, NodeFault::Stalled(stall))).collect()
}

/// Injects `faults`, either into hibernating groups or while calls are in flight.
async fn inject(world: &Arc<World>, faults: &Faults, rng: &Rng) -> Result<(), String> {
    let nodes = world.host_ids();
    availability::wait_until_serving(world, &nodes).await?;
    match rng.permille(300) {
        true => sleep(IDLE_DURATION).await,
        false => drop(timeout(rng.millis(1, 30), availability::wait_until_serving(world, &nodes)).await),
    }
    for (&node, fault) in faults {
        let others: Vec<HostId> = nodes.iter().copied().filter(|other| *other != node).collect();
        match fault {
            NodeFault::Stalled(stall) => world.host(node).disk.stall(*stall),
            NodeFault::BrokenLink(links) | NodeFault::Isolated(links) => {
                links.iter().for_each(|(from, to)| world.net.block(*from, *to));
            }
            NodeFault::SlowLinks => {
                for other in others {
                    world.net.limit_bandwidth(other, node, Some(SLOW_LINK_BYTES_PER_SECOND));
                }
            }
            NodeFault::Paused => world.pause(node),
            NodeFault::Down => drop(world.crash(node, Crash::random(rng))),
            NodeFault::Reverted => {
                let image = world.host(node).disk.image();
                availability::wait_until_serving(world, &nodes).await?;
                world.crash(node, Crash::Kill);
                // After a write without this node, a quorum of the others has all that it acknowledged.
                availability::wait_until_serving(world, &others).await?;
                world.revert_disk(node, image);
                world.start(node);
            }
        }
    }
    Ok(())
}

/// Checks that the cluster serves through every node that reaches the others, and that it is not reported as
/// healthy while a replica makes no progress.
async fn check_core(world: &World, client: &Client, faults: &Faults) -> Result<(), RunError> {
    let mut gateways = world.host_ids();
    gateways.retain(|node| {
        !matches!(faults.get(node), Some(NodeFault::Isolated(_) | NodeFault::Paused | NodeFault::Down))
            && !world.host(*node).has_corruption()
    });
    // In some seeds, a session expires in less time than the large write takes.
    let has_default_limits = world.plan.settings.kv_limits == KvLimits::default();
    let large_write = async {
        if has_default_limits && faults.values().any(|fault| matches!(fault, NodeFault::SlowLinks)) {
            let client = client.with_timeout(FAILOVER_TIMEOUT + SERVING_DURATION);
            let written = client.put(LARGE_KEY, vec![0; LARGE_VALUE_BYTES]).await;
            written.map_err(|error| format!("a large write failed: {error}"))?;
            // Every later snapshot would carry the value.
            client.delete(LARGE_KEY).await.map_err(|error| format!("a deletion failed: {error}"))?;
        }
        Ok(())
    };
    let early_views = async {
        sleep(FAILOVER_TIMEOUT / 2).await;
        Ok(observe::poll_nodes(world, Digests::Skip))
    };
    let serving = availability::check_keeps_serving(world, &gateways, SERVING_DURATION);
    let checked = tokio::try_join!(serving, Box::pin(large_write), early_views);
    let ((), (), early_views) = checked.map_err(|reason| RunError::new("liveness", reason))?;
    if availability::diagnose(world).await.is_healthy()
        && let Some(stuck) = stuck_replica(&early_views, &observe::poll_nodes(world, Digests::Skip))
    {
        return Err(RunError::new("health", format!("the cluster is healthy, but {stuck}")));
    }
    Ok(())
}

/// Moves a shard, if two groups have any, and waits until the source has deleted its copy.
async fn move_shard(world: &World, client: &Client, faults: &Faults, rng: &Rng) -> Result<(), String> {
    let mut groups = Vec::from_iter(availability::shard_of_each_group(world));
    rng.shuffle(&mut groups);
    let [(source, shard), (target, _), ..] = groups[..] else { return Ok(()) };
    let subject = format!("the move of shard {shard} from group {source} to group {target}");
    let accepted = client.admin().move_shard(ShardId(shard), GroupId(target)).await;
    accepted.map_err(|error| format!("{subject} was not accepted: {error}"))?;
    let started = Instant::now();
    let mut limit = MOVE_TIMEOUT;
    while started.elapsed() < limit {
        let views = observe::poll_nodes(world, Digests::Skip);
        if let Some((node, leader)) = observe::find_leader(&views, target) {
            let is_serving = leader.shards.iter().any(|it| it.shard == shard && it.phase == "serving");
            if is_serving && leader.pending_source_gcs == 0 {
                return Ok(());
            }
            // The leader pulls the shard, so only its links may delay the move.
            if matches!(faults.get(&node), Some(NodeFault::SlowLinks)) {
                let seconds = stored_bytes(world, source) / u64::from(SLOW_LINK_BYTES_PER_SECOND);
                limit = limit.max(MOVE_TIMEOUT + Duration::from_secs(seconds));
            }
        }
        sleep(Duration::from_millis(200)).await;
    }
    Err(format!("{subject} did not end in {limit:?}"))
}

/// Returns the size of the largest replica of group `gid`. It stands in for the size of a shard with its
/// change feed, which no status reports.
fn stored_bytes(world: &World, gid: u64) -> u64 {
    let replicas = world.hosts().filter_map(|(_, host)| host.with_node(|node| node.status().replicas));
    let sizes = replicas.flatten().filter(|replica| replica.gid == gid).map(|replica| replica.storage_bytes);
    sizes.max().unwrap_or(0)
}

/// Describes a replica that was behind its leader in `before`, and has applied nothing until `after`.
fn stuck_replica(before: &[NodeView], after: &[NodeView]) -> Option<String> {
    before.iter().zip(after).find_map(|(old_view, new_view)| {
        old_view.replicas.iter().flatten().find_map(|old| {
            let new = new_view.replicas.iter().flatten().find(|new| new.gid == old.gid)?;
            let (_, leader) = observe::find_leader(before, old.gid)?;
            (old.applied < leader.applied && new.applied == old.applied).then(|| {
                format!("group {} on node {} is stuck at index {}", old.gid, old_view.node, old.applied)
            })
        })
    })
}
