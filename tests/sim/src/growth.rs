//! Runs the cluster setting `groups-per-node` among faults and among admins that make groups leave.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_client::{Client, ClientError};
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState, Registry};
use tokio::time::{Instant, sleep};

use crate::observe::{self, Digests};
use crate::run::RunError;
use crate::world::World;

const GROUPS_PER_NODE: u64 = 2;
/// How long the healed cluster may take to create the missing groups.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Turns the policy on, if the plan has it.
pub(crate) async fn start(world: &World, client: &Client) {
    let value = GROUPS_PER_NODE.to_string();
    while world.plan.auto_join && client.admin().configure("groups-per-node", &value).await.is_err() {
        sleep(Duration::from_millis(100)).await;
    }
}

/// Returns whether only the policy can have created a group with this gid.
fn is_automatic(world: &World, gid: u64) -> bool {
    gid != 0 && world.plan.groups.iter().all(|(planned, _)| *planned != gid)
}

/// Counts the groups that the policy has created so far. Call it at the end of the fault phase.
pub(crate) fn count_created(world: &World) {
    if world.plan.auto_join {
        let replicas =
            observe::poll_nodes(world, Digests::Skip).into_iter().filter_map(|view| view.replicas).flatten();
        let gids: BTreeSet<u64> = replicas.map(|it| it.gid).filter(|gid| is_automatic(world, *gid)).collect();
        world.count("auto_joins_under_faults", gids.len() as u64);
    }
}

/// Checks that the healed cluster reaches the target, and that the policy has never exceeded it.
pub(crate) async fn finish(world: &World, client: &Client) -> Result<(), RunError> {
    if !world.plan.auto_join {
        return Ok(());
    }
    // Each Leave of the admins has lowered the target.
    Box::pin(start(world, client)).await;
    let wanted = (GROUPS_PER_NODE * world.plan.nodes).min(world.plan.shards.into());
    let deadline = Instant::now() + TIMEOUT;
    let registry = loop {
        match undrain_all(client).await {
            Ok(registry) if groups_at(&registry, u64::MAX) >= wanted => break registry,
            _ if Instant::now() < deadline => sleep(Duration::from_millis(500)).await,
            _ => {
                let status = client.admin().scheduler_status().await.map(|status| status.auto_join);
                let message = format!("fewer than {wanted} groups after {TIMEOUT:?}: {status:?}");
                return Err(RunError::new("liveness", message));
            }
        }
    };
    for group in registry.groups.iter().filter(|group| is_automatic(world, group.gid)) {
        let gid = group.gid;
        let groups = groups_at(&registry, group.incarnation);
        if groups > wanted {
            let message = format!("group {gid} joined as one of {groups} groups, but the target is {wanted}");
            return Err(RunError::new("convergence", message));
        }
    }
    Ok(())
}

/// Undoes the drains that the admins have left behind, and returns the registry.
pub(crate) async fn undrain_all(client: &Client) -> Result<Registry, ClientError> {
    let registry = client.admin().registry().await?;
    for record in registry.nodes.iter().filter(|record| record.drained) {
        client.admin().undrain(record.node).await?;
    }
    Ok(registry)
}

/// Returns the number of shard groups that had joined and not left in `config`.
fn groups_at(registry: &Registry, config: u64) -> u64 {
    let is_live = |group: &&GroupRecord| {
        let has_left = group.state() != GroupState::Live && group.leave_config <= config;
        group.gid != 0 && group.incarnation <= config && !has_left
    };
    registry.groups.iter().filter(is_live).count() as u64
}
