//! Finds the nodes that should not lead because their disk or their links are slow.
//!
//! Each node reports the time of a write to its log, and that of a probe of each link. A replica's *delay* is
//! the former plus the one-way time to the nearest quorum. A replica is slow if its delay is far above the
//! lowest in its group, so none is if all disks are slow or all links are long.
//!
//! Followers take the same measurements as leaders, so a node does not look better once it has lost its
//! leaders, and its recovery shows. If leading is what makes it slow, its [`Backoff`] stops the flapping.

use std::sync::Arc;
use std::time::Duration;

use flotilla_node_data::NodeContext;
use flotilla_proto::ctrl_v1::node_heartbeat::Delays;
use flotilla_proto::ctrl_v1::{GroupRecord, NodeHeartbeat, Registry};
use flotilla_proto::kv_v1::SLOW_DISK_MS_MIN;
use flotilla_shardctrler::leader_balance::Speeds;
use tokio::time::{Instant, sleep_until};

/// How often a node measures one of its links, at most.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// From this CPU use on, a node's measurements show its queues rather than its disk and links.
const BUSY_CPU_PERCENT: u32 = 80;
/// For how long a busy node is not judged afterwards. Links are measured in turn, so their results lag.
pub(super) const BUSY_GRACE: Duration = Duration::from_secs(60);
/// The bounds of a [`Backoff`].
const BACKOFF_MIN: Duration = Duration::from_secs(30);
const BACKOFF_MAX: Duration = Duration::from_secs(16 * 60);

/// Keeps the measurements of this node's links current. Runs until the node stops.
pub async fn measure_links(context: Arc<NodeContext>) {
    loop {
        sleep_until(context.store.aligned_deadline(PROBE_INTERVAL)).await;
        context.store.measure_next_link().await;
    }
}

/// Returns the measurements for this node's heartbeat.
pub(super) fn own_delays(context: &NodeContext, backoff: &Backoff) -> Delays {
    let millis = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
    let disk = context.store.log_latency();
    let links = context.store.link_delays().into_iter();
    Delays {
        disk_ms: millis(disk.median.unwrap_or(disk.latest)),
        link_ms: links.map(|(node, time)| (node.get(), millis(time))).collect(),
        backing_off: backoff.is_active(),
    }
}

/// Compares the replicas of each group. `heartbeat` returns that of a node that is alive, and `was_busy`
/// whether a node was busy within [`BUSY_GRACE`].
pub(super) fn assess<'h>(
    registry: &Registry,
    heartbeat: impl Fn(u64) -> Option<&'h NodeHeartbeat>,
    was_busy: impl Fn(u64) -> bool,
) -> Speeds {
    let mut speeds = Speeds::default();
    for group in &registry.groups {
        let is_drained = |node| registry.node(node).is_some_and(|record| record.drained);
        let nodes = group.replicas.iter().map(|replica| replica.node).filter(|node| !is_drained(*node));
        let delays: Vec<_> = nodes.filter_map(|it| Some((it, delay_ms(group, it, &heartbeat)?))).collect();
        let Some(lowest) = delays.iter().map(|(_, delay)| *delay).min() else { continue };
        for (node, _) in delays.into_iter().filter(|(_, delay)| *delay >= 2 * lowest + SLOW_DISK_MS_MIN) {
            // A busy node may only seem slow. It keeps its leaders, but gets no others.
            match was_busy(node) {
                true => speeds.backing_off.insert(node),
                false => speeds.slow.insert((group.gid, node)),
            };
        }
    }
    let is_backing_off =
        |node: &u64| heartbeat(*node).and_then(|it| it.delays.as_ref()).is_some_and(|it| it.backing_off);
    speeds.backing_off.extend(registry.nodes.iter().map(|record| record.node).filter(is_backing_off));
    speeds
}

pub(super) fn is_busy(heartbeat: &NodeHeartbeat) -> bool {
    heartbeat.usage.is_some_and(|usage| usage.cpu_percent >= BUSY_CPU_PERCENT)
}

/// Returns the delay of the group's replica on `node`, or `None` if it reports none or a quorum is down.
fn delay_ms<'h>(
    group: &GroupRecord,
    node: u64,
    heartbeat: &impl Fn(u64) -> Option<&'h NodeHeartbeat>,
) -> Option<u64> {
    let own = heartbeat(node)?;
    let probe_ms =
        |from: &NodeHeartbeat, to: &NodeHeartbeat| from.delays.as_ref()?.link_ms.get(&to.node).copied();
    // A leader needs both directions, for its entries and for its clients' requests. A link without a useful
    // measurement counts as fast, which makes no replica slow unless others are measured as much slower.
    let link_ms = |other: &NodeHeartbeat| match other.node == node || is_busy(other) {
        true => 0,
        false => probe_ms(own, other).max(probe_ms(other, own)).unwrap_or(0),
    };
    let mut links: Vec<u32> =
        group.replicas.iter().filter_map(|it| heartbeat(it.node)).map(link_ms).collect();
    links.sort_unstable();
    let to_quorum_ms = *links.get(group.replicas.len() / 2)?;
    Some(u64::from(own.delays.as_ref()?.disk_ms) + u64::from(to_quorum_ms / 2))
}

/// The time for which a node that has lost a leader for being slow asks for no new ones. It doubles if that
/// happens again soon after its end.
///
/// The node keeps it, because the scheduler's memory is lost when the controller's leader is the one to move.
#[derive(Default)]
pub struct Backoff {
    /// Whether the scheduler's latest answer named this node as slow.
    pub(super) is_slow: bool,
    leaders: usize,
    /// The start and the duration of the latest backoff.
    latest: Option<(Instant, Duration)>,
}

impl Backoff {
    /// Records the number of groups that this node leads.
    pub(super) fn observe_leaders(&mut self, leaders: usize) {
        if leaders < std::mem::replace(&mut self.leaders, leaders) && self.is_slow {
            let duration = match self.latest {
                Some((_, duration)) if self.is_active() => duration,
                Some((at, duration)) if at.elapsed() < 2 * BACKOFF_MAX => BACKOFF_MAX.min(2 * duration),
                _ => BACKOFF_MIN,
            };
            self.latest = Some((Instant::now(), duration));
        }
    }

    fn is_active(&self) -> bool {
        self.latest.is_some_and(|(at, duration)| at.elapsed() < duration)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::{NodeUsage, Replica};

    use super::*;
    use crate::scheduler::liveness::Liveness;

    /// Returns the slow ones of nodes 1 to 3, given for each its disk, its probes of the others and its CPU
    /// use. A node that is left out is down.
    fn slow(nodes: &[(u32, [u32; 3], u32)]) -> Vec<u64> {
        let liveness = Liveness::default();
        report(&liveness, nodes);
        liveness.slow_nodes()
    }

    /// Assesses the same input on a scheduler that may have had earlier heartbeats.
    fn report(liveness: &Liveness, nodes: &[(u32, [u32; 3], u32)]) -> Speeds {
        let heartbeat =
            |(&(disk_ms, links, cpu_percent), node): (&(u32, [u32; 3], u32), u64)| NodeHeartbeat {
                node,
                delays: Some(Delays { disk_ms, link_ms: (1..).zip(links).collect(), backing_off: false }),
                usage: Some(NodeUsage { cpu_percent, ..NodeUsage::default() }),
                ..NodeHeartbeat::default()
            };
        let heartbeats: Vec<_> = nodes.iter().zip(1..).map(heartbeat).collect();
        let replicas = (1..=3).map(|node| Replica { node, ..Replica::default() }).collect();
        let groups = vec![GroupRecord { replicas, ..GroupRecord::default() }];
        let registry = Registry { groups, ..Registry::default() };
        for heartbeat in heartbeats {
            liveness.record_heartbeat(heartbeat);
        }
        liveness.assess_speeds(&registry)
    }

    #[test]
    fn replica_is_slow_only_in_comparison_and_not_for_being_busy() {
        let fast = (1, [1; 3], 0);
        assert_eq!(slow(&[fast, (200, [1; 3], 0), fast]), [2]);
        assert_eq!(slow(&[fast, fast, (1, [330; 3], 0)]), [3]);
        assert!(slow(&[fast, (30, [1; 3], 0), fast]).is_empty(), "the difference is small");
        assert!(slow(&[(150, [1; 3], 0), (200, [1; 3], 0), (300, [1; 3], 0)]).is_empty(), "all are slow");
        assert!(slow(&[fast, fast, (1, [330, 1, 0], 0)]).is_empty(), "each has a fast link to a quorum");
        assert!(slow(&[fast, (1, [330; 3], 0)]).is_empty(), "both depend on the one link that is left");
        assert!(slow(&[fast, fast, (200, [330; 3], 95)]).is_empty(), "node 3 is busy");
        assert_eq!(slow(&[(1, [1; 3], 95), (1, [1; 3], 95), (200, [1; 3], 0)]), [3], "busy, but still fast");
    }

    #[tokio::test(start_paused = true)]
    async fn probes_from_a_busy_period_do_not_make_a_node_slow_after_it() {
        let liveness = Liveness::default();
        let fast = (1, [1; 3], 0);
        for cpu_percent in [95, 50] {
            let speeds = report(&liveness, &[fast, fast, (1, [330; 3], cpu_percent)]);
            assert_eq!(speeds, Speeds { slow: [].into(), backing_off: [3].into() });
            tokio::time::advance(BUSY_GRACE / 2).await;
        }
        assert_eq!(report(&liveness, &[fast, fast, (1, [330; 3], 50)]).slow, [(0, 3)].into());
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_doubles_while_a_node_keeps_losing_leaders_for_being_slow() {
        let mut backoff = Backoff::default();
        let mut lose_leaders = async |is_slow| {
            backoff.is_slow = is_slow;
            [2, 1, 0].into_iter().for_each(|leaders| backoff.observe_leaders(leaders));
            let started = Instant::now();
            while backoff.is_active() {
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            started.elapsed().as_secs()
        };
        assert_eq!(lose_leaders(false).await, 0);
        for seconds in [30, 60, 120, 240, 480, 960, 960] {
            assert_eq!(lose_leaders(true).await, seconds);
        }
        tokio::time::advance(BACKOFF_MAX).await;
        assert_eq!(lose_leaders(true).await, 30);
    }
}
