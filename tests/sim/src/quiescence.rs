//! What is judged when all is quiet: what is left of tasks and files (I13), how much the files hold (I10), and whether shards at rest
//! were ever silent (I8).

use std::collections::{BTreeMap, BTreeSet};

use flotilla_checker::history::{Fault, Line};
use flotilla_checker::invariants::gaps;
use flotilla_checker::invariants::leaks::{self, Bounds, Census};
use flotilla_node::Settings;
use tokio::runtime::Handle;

use crate::disk::Target;
use crate::host::Machine;
use crate::observe;
use crate::plan::{Class, Plan};
use crate::world::World;

/// Silences of shards at rest that are longer than this are counted.
const GAP_COUNTED_NS: u64 = 1_000_000_000;

/// So long after a machine has lost its power, calls may hang on connections to its old life (`SimNet::fence`).
const DEAD_NS: u64 = 8_000_000_000;

/// An upper bound on the client's backoff (`BACKOFF` in `client/src/lib.rs`).
const CLIENT_PAUSE_MS_MAX: u64 = 500;

/// What a cluster at rest may have. Found by counting: seeds of all kinds have about half of it.
const BOUNDS: Bounds =
    Bounds { node_tasks: 60, replica_tasks: 24, other_tasks: 4, node_files: 16, replica_files: 16 };

/// What the logs of each node may hold. Where snapshots are rare, a seed of large values writes some tens of megabytes.
const LOG_BYTES: u64 = 64 << 20;
/// What the other files of each node may hold besides rows.
const NODE_BYTES: u64 = 1 << 20;
/// How many times the rows that there are those files may hold: six tables that repeat each other, in the database and again in its
/// snapshot, and the same in three groups that have had the rows.
const ROWS_TIMES: u64 = 2 * 6 * 3;
/// How many snapshots a replica may have: the newest, one that somebody still reads, and one to spare.
const SNAPSHOTS_MAX: usize = 3;

/// Judges how much the disks hold. Memory is not looked at.
fn hoards(world: &World) {
    for (id, machine) in world.machines() {
        let files = machine.drive.paths();
        if let Some((replica, count)) = most_snapshots(&files).filter(|(_, count)| *count > SNAPSHOTS_MAX) {
            world.violation("I10", format!("{count} snapshots are in {replica} of node {id}"));
        }
    }
    let held = |machine: &Machine| {
        machine.ask(|node| node.report().replicas.iter().map(|replica| replica.storage_bytes).sum::<u64>())
    };
    let rows: u64 = world.machines().filter_map(|(_, machine)| held(machine)).sum();
    let bytes = |of| world.machines().map(|(_, machine)| machine.drive.bytes(of)).sum::<Option<u64>>();
    let (Some(files), Some(logs)) = (bytes(Target::Any), bytes(Target::Log)) else { return };
    world.count("bytes_at_rest", files);
    world.count("log_bytes_at_rest", logs);
    world.count("checked_I10", 1);
    if let Some(what) = hoarded(world.plan.nodes, rows, logs, files - logs) {
        world.violation("I10", what);
    }
}

fn hoarded(nodes: u64, rows: u64, logs: u64, others: u64) -> Option<String> {
    let (logs_max, others_max) = (nodes * LOG_BYTES, nodes * NODE_BYTES + ROWS_TIMES * rows);
    (logs > logs_max || others > others_max).then(|| {
        format!(
            "the logs of {nodes} nodes hold {logs} bytes and their other files {others} for {rows} of rows, \
             more than {logs_max} or {others_max}"
        )
    })
}

/// The directory of the replica with the most snapshots among these files, and how many it has.
fn most_snapshots(files: &[String]) -> Option<(&str, usize)> {
    let mut replicas: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (replica, path) in files.iter().filter_map(|path| path.split_once("/snapshot-")) {
        replicas.entry(replica).or_default().extend(path.split('/').next());
    }
    let counts = replicas.into_iter().map(|(replica, snapshots)| (replica, snapshots.len()));
    counts.max_by_key(|(_, count)| *count)
}

/// Judges what is left once the cluster has converged.
pub fn leaks(world: &World) {
    let views = observe::look(world, false);
    let replicas = views.iter().flat_map(|view| &view.replicas).flatten().count() as u64;
    let tasks = Handle::current().metrics().num_alive_tasks() as u64;
    let files: Vec<_> = world.machines().map(|(id, machine)| (id, machine.drive.paths())).collect();
    world.count("tasks_at_rest", tasks);
    world.count("files_at_rest", files.iter().map(|(_, files)| files.len() as u64).sum());
    world.count("replicas_at_rest", replicas);
    let plan = &world.plan;
    let census = Census {
        at_ns: world.stopwatch.now_ns(),
        nodes: plan.nodes,
        replicas,
        others: (plan.clients + plan.admins) as u64 + 10,
        tasks,
        files,
    };
    leaks::check(&census, &BOUNDS).into_iter().for_each(|violation| world.report(violation));
    world.count("checked_I13", 1);
    hoards(world);
}

/// Judges whether a shard answered nobody for too long without a reason in the record. Not asked where the trouble is no fault that
/// has a beginning and an end.
pub fn gaps(world: &World, lines: &[Line]) {
    if world.plan.lying || is_always_bad(&world.plan) {
        return;
    }
    let bound_ns = gap_ms_max(&world.plan.settings) * 1_000_000;
    let mut gaps = gaps::find(lines, GAP_COUNTED_NS);
    // Most runs have none, and copying a record takes long.
    if !gaps.is_empty() {
        gaps = gaps::find(&lines.iter().map(in_full).collect::<Vec<_>>(), GAP_COUNTED_NS);
    }
    gaps.iter().filter_map(|gap| gap.violation(bound_ns)).for_each(|violation| world.report(violation));
    world.count("checked_I8", 1);
    world.count("gaps_above_second", gaps.len() as u64);
}

/// A fault with its whole consequences.
fn in_full(line: &Line) -> Line {
    match line {
        Line::Fault(fault) if ["power_loss", "wipe"].contains(&&fault.kind[..]) => {
            let until_ns = fault.until_ns.map(|until| until.max(fault.at_ns + DEAD_NS));
            Line::Fault(Fault { until_ns, ..fault.clone() })
        }
        _ => line.clone(),
    }
}

/// How long a shard at rest may answer nobody while no fault is near.
///
/// What the views show to stir is excused already, elections too: so the shard's leader is the same all the while. A leader that is
/// silent for longer than this would have been replaced, and clients would have found the next one:
///
/// ```text
///   its lease               election_max_ms   until it is over, nobody votes for another one
///   an election             election_max_ms   the longest timeout
///   another election        election_max_ms   the votes of the first one were split
///   two pauses of a client  2 * 500 ms        whom it asks after the first may not know the new leader yet
/// ```
fn gap_ms_max(settings: &Settings) -> u64 {
    3 * settings.election_max_ms + 2 * CLIENT_PAUSE_MS_MAX
}

fn is_always_bad(plan: &Plan) -> bool {
    [Class::Network, Class::Sites, Class::Clock].iter().any(|class| plan.classes.contains(class))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Overrides;

    #[test]
    fn files_that_hold_far_more_than_the_rows_are_found() {
        // Three replicas with a megabyte each.
        let (nodes, rows) = (3, 3 << 20);
        assert_eq!(hoarded(nodes, rows, 100 << 20, 20 * rows), None);
        assert!(hoarded(nodes, rows, 0, 50 * rows).is_some_and(|what| what.contains("3 nodes")));
        assert!(hoarded(nodes, rows, 200 << 20, rows).is_some());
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
    fn the_bound_is_above_what_is_counted_and_the_record_says_what_it_is_made_of() {
        for seed in 0..200 {
            let plan = Plan::draw(seed, &Overrides::default());
            let bound_ms = gap_ms_max(&plan.settings);
            assert!((GAP_COUNTED_NS / 1_000_000..10_000).contains(&bound_ms), "seed {seed}: {bound_ms} ms");
            let said = format!("election_max_ms: {},", plan.settings.election_max_ms);
            assert!(plan.words()["settings"].contains(&said), "seed {seed}");
        }
    }
}
