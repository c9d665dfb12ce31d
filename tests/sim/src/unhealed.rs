//! Checks liveness at the end of the fault phase, while one node keeps the faults that the nemesis gave it.
//!
//! Unlike in the partial failure phase, the other nodes have not converged, and the workloads still run.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::disk::Stall;
use crate::host::Crash;
use crate::net::HostId;
use crate::plan::{FaultClass, SimPlan};
use crate::run::{RunError, heal};
use crate::world::World;
use crate::{availability, nemesis};

/// The faults of one node.
#[derive(Debug, Default, PartialEq)]
struct NodeFaults {
    blocked_links: Vec<(HostId, HostId)>,
    stall: Option<Stall>,
    is_paused: bool,
    is_down: bool,
}

impl NodeFaults {
    fn of(world: &World, node: HostId) -> Self {
        Self {
            blocked_links: world.net.blocked_links(node),
            stall: world.host(node).disk.faults().stall,
            is_paused: world.net.is_paused(node, node),
            is_down: !world.host(node).is_running(),
        }
    }

    fn inject(&self, world: &World, node: HostId) {
        self.blocked_links.iter().for_each(|(from, to)| world.net.block(*from, *to));
        if let Some(stall) = self.stall {
            world.host(node).disk.stall(stall);
        }
        if self.is_down {
            world.crash(node, Crash::Kill);
        } else if self.is_paused {
            world.pause(node);
        }
    }
}

/// Returns whether the plan has this check. No group may be frozen or exported, and each must be able to
/// spare any node.
pub(crate) fn is_enabled(plan: &SimPlan) -> bool {
    let [.., replica_change_weight] = plan.admin_weights;
    let changes_replicas = plan.resize || (plan.admins > 0 && replica_change_weight > 0);
    let loses_data = plan.fake_fsync
        || [FaultClass::Wipe, FaultClass::Corruption].iter().any(|it| plan.classes.contains(it));
    plan.partial_failure && !plan.migrates && !plan.exports && !changes_replicas && !loses_data
}

/// Runs the nemesis until `deadline`, heals all nodes but one, and requires the healed ones to serve.
pub(crate) async fn run(world: &Arc<World>, deadline: Instant) -> Result<(), RunError> {
    let mut nodes = world.host_ids();
    world.rng.fork("unhealed", 0).shuffle(&mut nodes);
    // The nemesis ends its faults at the deadline, so read them just before it and inject them again.
    let last_faults = async {
        sleep_until(deadline - Duration::from_millis(2)).await;
        let mut all = nodes.iter().map(|node| (*node, NodeFaults::of(world, *node)));
        all.find(|(_, faults)| *faults != NodeFaults::default())
    };
    let ((), last_faults) = tokio::join!(nemesis::run(world.clone(), deadline), last_faults);
    let Some((victim, faults)) = last_faults else { return Ok(()) };
    let at_ns = world.stopwatch.now_ns();
    heal(world);
    faults.inject(world, victim);
    nodes.retain(|node| *node != victim);
    let served = availability::wait_until_serving(world, &nodes).await;
    let elapsed = served
        .map_err(|reason| RunError::new("liveness", format!("with {faults:?} on node {victim}: {reason}")))?;
    let evidence = format!("the other nodes served after {elapsed:?}");
    world.record_fault(at_ns, "unhealed", &[victim], &format!("{faults:?}"), &evidence);
    Ok(())
}
