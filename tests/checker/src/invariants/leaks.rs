//! I13: nothing leaks. Once a cluster has come to rest, its tasks and files are as many as its nodes and replicas
//! call for, whatever it has been through: how many lives, moves, snapshots and migrations came before makes no difference.
//!
//! What it does not check: memory (I10 does, where it is measured); handles of the operating system; a leak smaller than the bounds
//! allow, and one that only a far longer run would show. A task that a dead node left behind counts; what it does is not asked.

use crate::history::Violation;

/// What is left when all is quiet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ResourceCounts {
    /// When it was taken.
    pub at_ns: u64,
    /// Nodes that run.
    pub nodes: u64,
    /// Replicas on them.
    pub replicas: u64,
    /// Clients that are connected, with the run's own helpers.
    pub clients: u64,
    /// Tasks that have not ended.
    pub tasks: u64,
    /// Files on the disk of each node, by path.
    pub files: Vec<(u64, Vec<String>)>,
}

/// The most that a census may count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeakBounds {
    /// Tasks of a node without replicas.
    pub node_tasks: u64,
    /// Tasks of a replica.
    pub replica_tasks: u64,
    /// Tasks of a client or helper.
    pub client_tasks: u64,
    /// Files of a node without replicas.
    pub node_files: u64,
    /// Files of a replica.
    pub replica_files: u64,
}

/// Everything that is more than it may be.
pub fn check(usage: &ResourceCounts, bounds: &LeakBounds) -> Vec<Violation> {
    let tasks = bounds.node_tasks * usage.nodes
        + bounds.replica_tasks * usage.replicas
        + bounds.client_tasks * usage.clients;
    let mut found = Vec::new();
    if usage.tasks > tasks {
        let ResourceCounts { nodes, replicas, clients, .. } = usage;
        found.push(format!(
            "{} tasks are alive for {nodes} nodes, {replicas} replicas and {clients} others, more than {tasks}",
            usage.tasks
        ));
    }
    let files = bounds.node_files * usage.nodes + bounds.replica_files * usage.replicas;
    let all: u64 = usage.files.iter().map(|(_, files)| files.len() as u64).sum();
    if all > files {
        found.push(format!("{all} files are on the disks, more than {files}: {}", largest_directory(usage)));
    }
    found.extend(usage.files.iter().filter_map(|(node, files)| leftover_migration_file(*node, files)));
    let to_violation =
        |message| Violation { at_ns: usage.at_ns, check: "process-health".to_owned(), message, key: None };
    found.into_iter().map(to_violation).collect()
}

/// What a migration leaves on a node's disk is gone when it is over.
fn leftover_migration_file(node: u64, files: &[String]) -> Option<String> {
    let left = files.iter().find(|path| path.contains("/migration/"))?;
    Some(format!("{left} is still on node {node}, and every migration is over and tidied up"))
}

/// The directory with the most files.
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

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: LeakBounds =
        LeakBounds { node_tasks: 10, replica_tasks: 5, client_tasks: 2, node_files: 3, replica_files: 4 };

    fn usage() -> ResourceCounts {
        let files =
            ["/sim/n1/identity", "/sim/n1/log/wal-1", "/sim/n1/data/wal-1"].map(str::to_owned).to_vec();
        ResourceCounts { at_ns: 1, nodes: 1, replicas: 2, clients: 1, tasks: 22, files: vec![(1, files)] }
    }

    fn messages(usage: &ResourceCounts) -> String {
        check(usage, &BOUNDS).into_iter().map(|found| found.message).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn usage_within_bounds_passes() {
        assert_eq!(messages(&usage()), "");
    }

    #[test]
    fn leaked_tasks_and_files_are_detected() {
        assert!(messages(&ResourceCounts { tasks: 23, ..usage() }).contains("23 tasks are alive"));
        let mut many = usage();
        many.files[0].1.extend((0..9).map(|number| format!("/sim/n1/data/wal-{number}")));
        assert!(messages(&many).contains("10 in /sim/n1/data of node 1"), "{}", messages(&many));
    }

    #[test]
    fn leftover_dump_file_is_detected() {
        let mut left = usage();
        left.files[0].1.push("/sim/n1/migration/m1/f000000.kvd".to_owned());
        assert!(messages(&left).contains("f000000.kvd is still on node 1"));
    }
}
