//! A rolling upgrade among faults, with rollbacks before, during and after its Finalize.
//!
//! The cluster starts at the previous release's cluster version. A node of that release is this build without
//! support for the newer version.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_node::Node;
use flotilla_proto::ctrl_v1::command::{Command, Finalize, Kind};
use flotilla_raft_store::Group;
use flotilla_types::cluster_version::{SUPPORTED, SupportedVersions};
use flotilla_types::{GroupId, StateMachine};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::host::Crash;
use crate::net::HostId;
use crate::run::{RunError, wait_for_convergence};
use crate::world::World;

/// The cluster versions of a node that imitates the previous release.
pub const PREVIOUS: SupportedVersions = SupportedVersions { max: SUPPORTED.previous(), ..SUPPORTED };
/// The cluster versions of a node that imitates release 0.1.0.
pub const FIRST_RELEASE: SupportedVersions = SupportedVersions { max: SUPPORTED.min, ..SUPPORTED };

const STEP_INTERVAL: Duration = Duration::from_millis(700);
/// How long the healed cluster may take to finalize.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Restarts a host's node as a release that supports `versions`, and gives it time to register.
pub async fn restart_as(world: &Arc<World>, id: HostId, versions: SupportedVersions) {
    world.crash(id, Crash::Kill);
    let mut options = world.node_options(id);
    options.settings.cluster_versions = versions;
    world.start_with(id, options);
    sleep(Duration::from_secs(5)).await;
}

/// Returns the cluster version of each open replica of a shard group.
pub fn replica_versions(world: &World) -> Vec<u32> {
    let versions = |node: &Node| -> Vec<u32> {
        let replicas = node.status().replicas.into_iter();
        let groups = replicas.filter_map(|replica| node.replicas().shard_group(GroupId(replica.gid)));
        groups.map(|group| group.machine().cluster_version()).collect()
    };
    world.hosts().filter_map(|(_, host)| host.with_node(versions)).flatten().collect()
}

/// Proposes a Finalize without the leader's check that all nodes run, as if one had stopped just after it.
pub async fn finalize_unchecked(world: &World) {
    let replica = |id: HostId| world.host(id).with_node(|node| node.replicas().controller()).flatten();
    let Some(leader) = world.host_ids().into_iter().filter_map(replica).find(Group::is_leader) else {
        return;
    };
    let kind = Some(Kind::Finalize(Finalize { cluster_version: SUPPORTED.max }));
    drop(timeout(STEP_INTERVAL, leader.propose(Command { request_id: 0, now_ms: 0, kind })).await);
}

fn restart(world: &Arc<World>, id: HostId) {
    if world.crash(id, Crash::Kill) {
        world.start(id);
    }
}

/// Restarts the nodes that the registry shows as old, one at a time, until a Finalize succeeds.
async fn upgrade_and_finalize(world: &Arc<World>, client: &Client) {
    let admin = client.with_timeout(3 * STEP_INTERVAL).admin();
    while admin.finalize(SUPPORTED.max).await.is_err() {
        if world.plan.seed % 2 == 1 {
            Box::pin(finalize_unchecked(world)).await;
        }
        let nodes = admin.registry().await.unwrap_or_default().nodes;
        for old in nodes.iter().filter(|record| record.cluster_version_max < SUPPORTED.max) {
            restart(world, old.node);
            sleep(STEP_INTERVAL).await;
        }
        sleep(STEP_INTERVAL).await;
    }
}

/// Runs beside the nemesis until `deadline`. Every restart, also one by the nemesis, may be a rollback.
pub(crate) async fn run(world: &Arc<World>, client: &Client, deadline: Instant) {
    *world.upgraded_permille.lock() = 750;
    let operate = async {
        upgrade_and_finalize(world, client).await;
        world.count("finalized_under_faults", 1);
        std::future::pending::<()>().await;
    };
    let _ = timeout_at(deadline, Box::pin(operate)).await;
    *world.upgraded_permille.lock() = 1000;
}

/// Finalizes the healed cluster if the faults have prevented that, and checks that every replica switches.
pub(crate) async fn finish(world: &Arc<World>, client: &Client) -> Result<(), RunError> {
    if !world.plan.upgrade {
        return Ok(());
    }
    let finalized = timeout(TIMEOUT, Box::pin(upgrade_and_finalize(world, client))).await;
    finalized.map_err(|_| RunError::new("liveness", format!("not finalized after {TIMEOUT:?}")))?;
    Box::pin(wait_for_convergence(world, client)).await?;
    let versions = replica_versions(world);
    if versions.iter().any(|version| *version != SUPPORTED.max) {
        return Err(RunError::new("upgrade", format!("the replicas have the cluster versions {versions:?}")));
    }
    Ok(())
}
