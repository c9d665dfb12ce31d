//! Tests of `invariants::leaks`.

use flotilla_checker::invariants::leaks::{LeakBounds, ResourceCounts, check};

const BOUNDS: LeakBounds =
    LeakBounds { node_tasks: 10, replica_tasks: 5, client_tasks: 2, node_files: 3, replica_files: 4 };

fn usage() -> ResourceCounts {
    let files = ["/sim/n1/identity", "/sim/n1/log/wal-1", "/sim/n1/data/wal-1"].map(str::to_owned).to_vec();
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
