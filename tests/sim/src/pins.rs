//! Checks that no Join, Leave or rebalancing moves a shard that an operator has pinned.
//!
//! The operator pins the last shard, which a Join would move first, and the random admins leave it alone.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_proto::ctrl_v1::GroupState;
use flotilla_types::{GroupId, ShardId};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::plan::SimPlan;
use crate::world::World;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether the run has this check. The other runs keep all shards for the random admins.
pub(crate) fn is_checked(plan: &SimPlan) -> bool {
    // A recovery from a lost quorum may lose the pin.
    let is_ordinary = !(plan.upgrade || plan.scale || plan.operator_errors || plan.loses_quorum);
    is_ordinary && plan.admins > 0 && plan.shards > 2 && plan.seed % 2 == 1
}

/// Runs the check in the background until `stop` is cancelled, if the run has it.
pub(crate) fn check_until(world: &Arc<World>, client: &Client, stop: CancellationToken) {
    if is_checked(&world.plan) {
        tokio::spawn(stop.run_until_cancelled_owned(Box::pin(check(world.clone(), client.clone()))));
    }
}

async fn check(world: Arc<World>, client: Client) {
    let shard = ShardId(world.plan.shards - 1);
    loop {
        let gid = client.config().owner(shard);
        match client.admin().move_shard(shard, gid).await {
            Ok(pinned) => {
                world.count("pins_checked", 1);
                wait_until_moved(&world, shard, gid, pinned.config).await;
            }
            // The request may still move the shard at any later time.
            Err(error) if error.is_indeterminate() => return,
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until a config after `pinned_at` takes the shard from group `gid`, which must have left by then.
async fn wait_until_moved(world: &World, shard: ShardId, gid: GroupId, pinned_at: u64) {
    loop {
        sleep(POLL_INTERVAL).await;
        let replicas = world.hosts().filter_map(|(_, host)| host.with_node(|it| it.replicas().controller()));
        for controller in replicas.flatten().map(|replica| replica.machine()) {
            let config = controller.latest_config();
            if config.num <= pinned_at || config.owner(shard) == gid {
                continue;
            }
            let group = controller.registry().group(gid.get());
            if group.is_some_and(|group| group.state() == GroupState::Live && group.incarnation <= pinned_at)
            {
                let message = format!("shard {shard} is pinned to group {gid}, but not in {config:?}");
                world.record_violation("pins", message);
            }
            return;
        }
    }
}
