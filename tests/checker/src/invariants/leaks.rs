//! I13: nothing leaks. Once a cluster has come to rest, its tasks and files are as many as its nodes and replicas
//! call for, whatever it has been through: how many lives, moves, snapshots and migrations came before makes no difference.
//!
//! What it does not check: memory (I10 does, where it is measured); handles of the operating system; a leak smaller than the bounds
//! allow, and one that only a far longer run would show. A task that a dead node left behind counts; what it does is not asked.

use crate::history::Violation;

/// What is left when all is quiet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Census {
    /// When it was taken.
    pub at_ns: u64,
    /// Nodes that run.
    pub nodes: u64,
    /// Replicas on them.
    pub replicas: u64,
    /// Clients that are connected, with the run's own helpers.
    pub others: u64,
    /// Tasks that have not ended.
    pub tasks: u64,
    /// Files on the disk of each node, by path.
    pub files: Vec<(u64, Vec<String>)>,
}

/// The most that a census may count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bounds {
    /// Tasks of a node without replicas.
    pub node_tasks: u64,
    /// Tasks of a replica.
    pub replica_tasks: u64,
    /// Tasks of a client or helper.
    pub other_tasks: u64,
    /// Files of a node without replicas.
    pub node_files: u64,
    /// Files of a replica.
    pub replica_files: u64,
}

/// Everything that is more than it may be.
pub fn check(census: &Census, bounds: &Bounds) -> Vec<Violation> {
    let tasks = bounds.node_tasks * census.nodes
        + bounds.replica_tasks * census.replicas
        + bounds.other_tasks * census.others;
    let mut found = Vec::new();
    if census.tasks > tasks {
        let Census { nodes, replicas, others, .. } = census;
        found.push(format!(
            "{} tasks are alive for {nodes} nodes, {replicas} replicas and {others} others, more than {tasks}",
            census.tasks
        ));
    }
    let files = bounds.node_files * census.nodes + bounds.replica_files * census.replicas;
    let all: u64 = census.files.iter().map(|(_, files)| files.len() as u64).sum();
    if all > files {
        found.push(format!("{all} files are on the disks, more than {files}: {}", most(census)));
    }
    found.extend(census.files.iter().filter_map(|(node, files)| left_behind(*node, files)));
    let by = |what| Violation { at_ns: census.at_ns, by: "I13".to_owned(), what, key: None };
    found.into_iter().map(by).collect()
}

/// What a migration leaves on a node's disk is gone when it is over.
fn left_behind(node: u64, files: &[String]) -> Option<String> {
    let left = files.iter().find(|path| path.contains("/migration/"))?;
    Some(format!("{left} is still on node {node}, and every migration is over and tidied up"))
}

/// The directory with the most files.
fn most(census: &Census) -> String {
    let mut counts = std::collections::BTreeMap::new();
    for (node, path) in
        census.files.iter().flat_map(|(node, files)| files.iter().map(move |path| (*node, path)))
    {
        let dir = path.rsplit_once('/').map_or("", |(dir, _)| dir);
        *counts.entry((node, dir)).or_insert(0u64) += 1;
    }
    let most = counts.into_iter().max_by_key(|(_, count)| *count);
    most.map_or_else(String::new, |((node, dir), count)| format!("{count} in {dir} of node {node}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: Bounds =
        Bounds { node_tasks: 10, replica_tasks: 5, other_tasks: 2, node_files: 3, replica_files: 4 };

    fn census() -> Census {
        let files =
            ["/sim/n1/identity", "/sim/n1/log/wal-1", "/sim/n1/data/wal-1"].map(str::to_owned).to_vec();
        Census { at_ns: 1, nodes: 1, replicas: 2, others: 1, tasks: 22, files: vec![(1, files)] }
    }

    fn words(census: &Census) -> String {
        check(census, &BOUNDS).into_iter().map(|found| found.what).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn what_is_called_for_is_fine() {
        assert_eq!(words(&census()), "");
    }

    #[test]
    fn tasks_and_files_too_many_are_found() {
        assert!(words(&Census { tasks: 23, ..census() }).contains("23 tasks are alive"));
        let mut many = census();
        many.files[0].1.extend((0..9).map(|number| format!("/sim/n1/data/wal-{number}")));
        assert!(words(&many).contains("10 in /sim/n1/data of node 1"), "{}", words(&many));
    }

    #[test]
    fn a_dumped_file_that_stays_is_found() {
        let mut left = census();
        left.files[0].1.push("/sim/n1/migration/m1/f000000.kvd".to_owned());
        assert!(words(&left).contains("f000000.kvd is still on node 1"));
    }
}
