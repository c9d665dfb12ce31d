//! Checks that run once the cluster is idle: leaked tasks and files, disk usage, and unexplained gaps in a
//! shard's availability.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_checker::history::{Action, Fault, HistoryLine};
use flotilla_checker::invariants::availability;
use flotilla_checker::invariants::leaks::{self, LeakBounds, ResourceCounts};
use flotilla_node::{Node, NodeSettings};
use flotilla_shardkv::KvLimits;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::disk::FileKind;
use crate::host::Host;
use crate::observe::{self, Digests};
use crate::plan::{FaultClass, SimPlan};
use crate::world::World;

/// Availability gaps longer than this are counted. Only those above `gap_ms_max` are violations.
const GAP_THRESHOLD_NS: u64 = 1_000_000_000;

/// How long calls to a host may hang after it loses power (see `SimNet::detach`).
const DEAD_CONNECTION_TIMEOUT_NS: u64 = 8_000_000_000;

/// An upper bound on the client's backoff (`BACKOFF` in `client/src/lib.rs`).
const CLIENT_BACKOFF_MS_MAX: u64 = 500;

/// Twice the time for which a client's poll of change feeds waits.
const POLL_END_TIMEOUT: Duration = Duration::from_secs(10);

/// A little longer than an unused Raft stream stays open.
const STREAM_CLOSE_DELAY: Duration = Duration::from_secs(65);

/// The tasks and files that an idle cluster may have.
///
/// A node's tasks include three streams to each node on which it has recently had a follower. They stay open
/// for up to a minute, and each has three tasks in the simulator.
const LEAK_BOUNDS: LeakBounds =
    LeakBounds { node_tasks: 90, replica_tasks: 24, client_tasks: 4, node_files: 16, replica_files: 16 };

/// The Raft log size allowed per node. A seed with large values and rare snapshots writes tens of megabytes.
const LOG_BYTES_MAX: u64 = 64 << 20;
/// The size allowed per node for files other than the log and the replicas' data.
const NODE_OVERHEAD_BYTES_MAX: u64 = 1 << 20;
/// The allowed ratio of file size to live data: 2 copies (database and snapshot) of 6 overlapping SSTs in
/// each of 3 groups that have owned the data.
const SPACE_AMPLIFICATION_MAX: u64 = 2 * 6 * 3;
/// The snapshots allowed per replica: the newest, one that is still being read, and one spare.
const SNAPSHOTS_MAX: usize = 3;

/// Checks the number of snapshots and the total size of the files. Memory usage is not checked.
fn check_disk_usage(world: &World) {
    for (id, host) in world.hosts() {
        let files = host.disk.paths();
        if let Some((replica, count)) = most_snapshots(&files).filter(|(_, count)| *count > SNAPSHOTS_MAX) {
            world.record_violation(
                "resource-bounds",
                format!("{replica} on node {id} has {count} snapshots; the limit is {SNAPSHOTS_MAX}"),
            );
        }
    }
    let stored_bytes = |host: &Host| {
        host.with_node(|node| node.status().replicas.iter().map(|replica| replica.storage_bytes).sum::<u64>())
    };
    let data_bytes: u64 = world.hosts().filter_map(|(_, host)| stored_bytes(host)).sum();
    let bytes = |kind| world.hosts().map(|(_, host)| host.disk.bytes(kind)).sum::<u64>();
    let files = bytes(FileKind::Any);
    let log_bytes = bytes(FileKind::Log);
    world.count("bytes_at_rest", files);
    world.count("log_bytes_at_rest", log_bytes);
    if let Some(message) = disk_usage_violation(world.plan.nodes, data_bytes, log_bytes, files - log_bytes) {
        world.record_violation("resource-bounds", message);
    }
}

fn disk_usage_violation(nodes: u64, data_bytes: u64, log_bytes: u64, other_bytes: u64) -> Option<String> {
    let logs_max = nodes * LOG_BYTES_MAX;
    let others_max = nodes * NODE_OVERHEAD_BYTES_MAX + SPACE_AMPLIFICATION_MAX * data_bytes;
    (log_bytes > logs_max || other_bytes > others_max).then(|| {
        format!(
            "{nodes} nodes have {log_bytes} bytes of Raft logs (limit {logs_max}) and {other_bytes} bytes \
             of other files (limit {others_max}) for {data_bytes} bytes of live data"
        )
    })
}

/// Returns the replica directory with the most snapshots among `files`, and their number.
fn most_snapshots(files: &[String]) -> Option<(&str, usize)> {
    let mut replicas: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (replica, path) in files.iter().filter_map(|path| path.split_once("/snapshot-")) {
        replicas.entry(replica).or_default().extend(path.split('/').next());
    }
    let counts = replicas.into_iter().map(|(replica, snapshots)| (replica, snapshots.len()));
    counts.max_by_key(|(_, count)| *count)
}

/// Checks that no node holds a poll of a watcher for long after all watchers have stopped.
pub async fn wait_for_polls_to_end(world: &World) {
    let polls = || world.hosts().filter_map(|(_, host)| host.with_node(Node::waiting_polls)).sum::<usize>();
    let deadline = Instant::now() + POLL_END_TIMEOUT;
    while polls() > 0 {
        if Instant::now() > deadline {
            return world.record_violation("process-health", format!("{} polls have no watcher", polls()));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Checks a converged cluster for leaked tasks and files, and for excessive disk usage.
pub async fn check_leaks(world: &World) {
    let views = observe::poll_nodes(world, Digests::Skip);
    let replicas = views.iter().flat_map(|view| &view.replicas).flatten().count() as u64;
    let tasks = Handle::current().metrics().num_alive_tasks() as u64;
    let files: Vec<_> = world.hosts().map(|(id, host)| (id, host.disk.paths())).collect();
    world.count("tasks_at_rest", tasks);
    world.count("files_at_rest", files.iter().map(|(_, files)| files.len() as u64).sum());
    world.count("replicas_at_rest", replicas);
    let plan = &world.plan;
    let mut resource_counts = ResourceCounts {
        at_ns: world.stopwatch.now_ns(),
        nodes: plan.nodes,
        replicas,
        clients: (plan.all_clients() + plan.admins) as u64 + 10,
        tasks,
        files,
    };
    check_disk_usage(world);
    // After many leader changes, most pairs of nodes still have Raft streams. Only tasks are counted again.
    if !leaks::check(&resource_counts, &LEAK_BOUNDS).is_empty() {
        sleep(STREAM_CLOSE_DELAY).await;
        resource_counts.tasks = Handle::current().metrics().num_alive_tasks() as u64;
        world.count("tasks_after_streams_closed", resource_counts.tasks);
    }
    leaks::check(&resource_counts, &LEAK_BOUNDS)
        .into_iter()
        .for_each(|violation| world.report_violation(violation));
}

/// Checks that no shard was unavailable for too long unless the history has a fault or a transition to
/// explain it. Skipped for runs with continuous faults, which have no start and end in the history.
pub fn check_availability(world: &World, lines: &[HistoryLine]) {
    // The history does not show when a cutover has fenced the cluster.
    let is_fenced = world.plan.continuous == Some(crate::continuous::Scenario::Cutover);
    if is_fenced || world.plan.fake_fsync || has_continuous_faults(&world.plan) {
        return;
    }
    let bound_ns = gap_ms_max(&world.plan.settings) * 1_000_000;
    let mut gaps = availability::find(lines, GAP_THRESHOLD_NS);
    let mut extra_ns = 0;
    // Copying the history is slow, so do it only if there are gaps. Most runs have none.
    if !gaps.is_empty() {
        let mut lines = Vec::from_iter(lines.iter().map(extend_fault_duration));
        gaps = availability::find(&lines, GAP_THRESHOLD_NS);
        lines.retain(|line| !matches!(line, HistoryLine::Op(op) if op.action != Action::Get));
        if availability::find(&lines, bound_ns).is_empty() {
            extra_ns = idempotency_wait_ms(&world.plan) * 1_000_000;
        }
    }
    gaps.iter()
        .filter_map(|gap| gap.violation(bound_ns + extra_ns))
        .for_each(|violation| world.report_violation(violation));
    world.count("gaps_above_second", gaps.len() as u64);
}

/// Returns how long a write may wait for space for its idempotency key. A read never waits for that.
fn idempotency_wait_ms(plan: &SimPlan) -> u64 {
    let limits = &plan.settings.kv_limits;
    let may_fill = limits.idempotency_bytes_max < KvLimits::default().idempotency_bytes_max;
    if may_fill { limits.discardable_reply_age_ms } else { 0 }
}

/// Extends a power loss or wipe to cover the time that calls to the crashed node may hang.
fn extend_fault_duration(line: &HistoryLine) -> HistoryLine {
    match line {
        HistoryLine::Fault(fault) if ["power_loss", "wipe"].contains(&&fault.kind[..]) => {
            let until_ns =
                fault.until_ns.map(|deadline| deadline.max(fault.at_ns + DEAD_CONNECTION_TIMEOUT_NS));
            HistoryLine::Fault(Fault { until_ns, ..fault.clone() })
        }
        _ => line.clone(),
    }
}

/// Returns the longest time that a stable shard may be unavailable without a nearby fault.
///
/// Elections and other transitions that appear in the node views are already excused, so the shard had the
/// same leader throughout the gap. A leader that is unresponsive for longer than this sum would have been
/// replaced, and clients would have found its successor:
///
/// ```text
///   leader lease         election_max_ms   followers do not vote until it expires
///   first election       election_max_ms   the longest election timeout
///   second election      election_max_ms   after a split vote
///   two client backoffs  2 * 500 ms        the first node tried may not know the new leader yet
/// ```
fn gap_ms_max(settings: &NodeSettings) -> u64 {
    3 * settings.election_max_ms + 2 * CLIENT_BACKOFF_MS_MAX
}

fn has_continuous_faults(plan: &SimPlan) -> bool {
    [FaultClass::Network, FaultClass::Failpoints, FaultClass::Clock]
        .iter()
        .any(|class| plan.classes.contains(class))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Overrides;

    #[test]
    fn excess_disk_usage_is_detected() {
        // Three replicas with a megabyte each.
        let nodes = 3;
        let data_bytes = 3 << 20;
        assert_eq!(disk_usage_violation(nodes, data_bytes, 100 << 20, 20 * data_bytes), None);
        assert!(
            disk_usage_violation(nodes, data_bytes, 0, 50 * data_bytes)
                .is_some_and(|message| message.contains("3 nodes"))
        );
        assert!(disk_usage_violation(nodes, data_bytes, 200 << 20, data_bytes).is_some());
    }

    #[test]
    fn snapshots_are_counted_by_replica() {
        let path = |replica, snapshot, file| format!("/sim/n1/data/{replica}/{snapshot}/{file}");
        let mut files = vec![path("g1", "snapshot-20-1", "META"), path("g1", "snapshot-20-1", "000001.sst")];
        files.push(path("g1", "tmp-gone-snapshot-10-1", "META"));
        assert_eq!(most_snapshots(&files), Some(("/sim/n1/data/g1", 1)));
        files.extend([path("g2", "snapshot-20-1", "META"), path("g2", "snapshot-20-2", "META")]);
        assert_eq!(most_snapshots(&files), Some(("/sim/n1/data/g2", 2)));
        assert_eq!(most_snapshots(&[path("g1", "db-1", "MANIFEST")]), None);
    }

    #[test]
    fn gap_bound_exceeds_threshold_and_its_input_is_recorded() {
        for seed in 0..200 {
            let plan = SimPlan::from_seed(seed, &Overrides::default());
            let bound_ms = gap_ms_max(&plan.settings);
            assert!((GAP_THRESHOLD_NS / 1_000_000..10_000).contains(&bound_ms), "seed {seed}: {bound_ms} ms");
            let expected = format!("election_max_ms: {},", plan.settings.election_max_ms);
            assert!(plan.describe()["settings"].contains(&expected), "seed {seed}");
        }
    }
}
