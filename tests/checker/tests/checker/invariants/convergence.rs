//! Tests of `invariants::convergence`.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_checker::history::{NodeView, ReplicaView};
use flotilla_checker::invariants::convergence::{ExpectedState, unmet_conditions};

use super::{node_view, replica};

fn expected() -> ExpectedState {
    ExpectedState { config: 3, owners: vec![1], groups: BTreeMap::from([(1, BTreeSet::from([1, 2]))]) }
}

fn follower() -> ReplicaView {
    ReplicaView { member: 12, role: "follower".to_owned(), ..replica() }
}

fn problems(first: ReplicaView, second: ReplicaView) -> String {
    unmet_conditions(&[node_view(1, vec![first]), node_view(2, vec![second])], &expected()).join("; ")
}

#[test]
fn quiescent_cluster_has_converged() {
    assert_eq!(problems(replica(), follower()), "");
}

#[test]
fn each_unmet_condition_is_reported() {
    assert!(problems(follower(), follower()).contains("group 1 has 0 leaders"));
    assert!(
        problems(replica(), ReplicaView { applied: 5, ..follower() })
            .contains("applied 90 on node 1, 5 on node 2")
    );
    assert!(problems(replica(), ReplicaView { digest: Some(1), ..follower() }).contains("digest"));
    assert!(problems(replica(), ReplicaView { voters: vec![11], ..follower() }).contains("voters"));
    assert!(
        problems(replica(), ReplicaView { problem: "disk full".into(), ..follower() }).contains("disk full")
    );
    let late = |replica| ReplicaView { config: 2, ..replica };
    assert!(problems(late(replica()), late(follower())).contains("is at config 2, the newest is 3"));
    let empty = |replica| ReplicaView { shards: vec![], ..replica };
    assert!(problems(empty(replica()), empty(follower())).contains("no group serves shard 0"));
    let down = NodeView { at_ns: 0, node: 2, replicas: None };
    let alone = unmet_conditions(&[node_view(1, vec![replica()]), down], &expected()).join("; ");
    assert!(alone.contains("node 2 is not responding") && alone.contains("no replica on node 2"), "{alone}");
    let stale = ReplicaView { gid: 9, ..replica() };
    let views = [node_view(1, vec![replica(), stale]), node_view(2, vec![follower()])];
    assert!(
        unmet_conditions(&views, &expected()).join("; ").contains("node 1 still has a replica of group 9")
    );
}
