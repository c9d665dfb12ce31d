//! Tests of `SingleOwner`.

use flotilla_checker::history::{NodeView, ReplicaView};
use flotilla_checker::invariants::SingleOwner;

use super::{replica, shard, view, violation_messages};

fn with(gid: u64, phase: &str, config: u64) -> NodeView {
    view(ReplicaView { gid, shards: vec![shard(4, phase, config)], ..replica() })
}

#[test]
fn shard_move_passes() {
    let views = [
        with(1, "serving", 3),
        with(1, "be_pulling", 4),
        with(2, "pulling", 4),
        with(1, "sealed", 4),
        with(2, "gcing", 4),
        with(2, "serving", 6),
        with(1, "serving", 3),
    ];
    assert_eq!(violation_messages(SingleOwner::default(), &views), "");
}

#[test]
fn two_owners_are_detected() {
    let both = [with(1, "serving", 4), with(2, "gcing", 4)];
    assert!(violation_messages(SingleOwner::default(), &both).contains("two groups own shard 4 at config 4"));
    let kept = [with(1, "sealed", 5), with(2, "serving", 4)];
    assert!(violation_messages(SingleOwner::default(), &kept).contains("two groups own shard 4 at config 4"));
}
