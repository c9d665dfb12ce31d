//! The leak check of `process-health`: in an idle cluster, the numbers of tasks and files depend only on the
//! numbers of nodes, replicas and clients, not on past restarts, moves, snapshots or migrations.
//!
//! A task left behind by a dead node counts as a leak. Memory is left to [`super::resource_bounds`]. OS
//! handles are not counted, and a leak that stays within the bounds for the length of the run is missed.

use crate::history::Violation;

/// The resources in use in an idle cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ResourceCounts {
    /// The time of the measurement.
    pub at_ns: u64,
    /// The number of running nodes.
    pub nodes: u64,
    /// The number of replicas on those nodes.
    pub replicas: u64,
    /// The number of connected clients, including those of the harness.
    pub clients: u64,
    /// The number of live tasks.
    pub tasks: u64,
    /// The paths of the files on each node's disk, by node id.
    pub files: Vec<(u64, Vec<String>)>,
}

/// The number of tasks and files allowed per node, replica and client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeakBounds {
    /// Tasks per node, excluding its replicas.
    pub node_tasks: u64,
    /// Tasks per replica.
    pub replica_tasks: u64,
    /// Tasks per client.
    pub client_tasks: u64,
    /// Files per node, excluding its replicas.
    pub node_files: u64,
    /// Files per replica.
    pub replica_files: u64,
}

/// Returns a violation for each exceeded bound, and for each node with leftover migration files.
pub fn check(usage: &ResourceCounts, bounds: &LeakBounds) -> Vec<Violation> {
    let tasks = bounds.node_tasks * usage.nodes
        + bounds.replica_tasks * usage.replicas
        + bounds.client_tasks * usage.clients;
    let mut found = Vec::new();
    if usage.tasks > tasks {
        let ResourceCounts { nodes, replicas, clients, .. } = usage;
        found.push(format!(
            "{} tasks are alive for {nodes} nodes, {replicas} replicas and {clients} clients; \
             the limit is {tasks}",
            usage.tasks
        ));
    }
    let files = bounds.node_files * usage.nodes + bounds.replica_files * usage.replicas;
    let all: u64 = usage.files.iter().map(|(_, files)| files.len() as u64).sum();
    if all > files {
        found.push(format!("{all} files are on disk; the limit is {files} ({})", largest_directory(usage)));
    }
    found.extend(usage.files.iter().filter_map(|(node, files)| leftover_migration_file(*node, files)));
    let to_violation =
        |message| Violation { at_ns: usage.at_ns, check: "process-health".to_owned(), message, key: None };
    found.into_iter().map(to_violation).collect()
}

/// Reports a file in a migration's staging directory, which must be removed when the migration ends.
fn leftover_migration_file(node: u64, files: &[String]) -> Option<String> {
    let left = files.iter().find(|path| path.contains("/migration/"))?;
    Some(format!("{left} is still on node {node} after all migrations have been cleaned up"))
}

/// Describes the directory with the most files.
fn largest_directory(usage: &ResourceCounts) -> String {
    let mut counts = std::collections::BTreeMap::new();
    for (node, path) in
        usage.files.iter().flat_map(|(node, files)| files.iter().map(move |path| (*node, path)))
    {
        let dir = path.rsplit_once('/').map_or("", |(dir, _)| dir);
        *counts.entry((node, dir)).or_insert(0u64) += 1;
    }
    let largest = counts.into_iter().max_by_key(|(_, count)| *count);
    largest.map_or_else(String::new, |((node, dir), count)| format!("{count} in {dir} of node {node}"))
}
