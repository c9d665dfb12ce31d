//! Tests of `invariants::key_space`.

use flotilla_checker::history::{NodeView, ReplicaView, ShardView};
use flotilla_checker::invariants::key_space::check;

use super::{replica, shard, view};

fn group(gid: u64, shards: Vec<ShardView>) -> NodeView {
    view(ReplicaView { gid, member: gid, shards, ..replica() })
}

#[test]
fn complete_key_space_passes() {
    let first = group(1, vec![shard(0, "serving", 3), shard(2, "serving", 3)]);
    let second = group(2, vec![shard(1, "serving", 3)]);
    let old = view(ReplicaView { term: 1, shards: vec![shard(1, "serving", 2)], ..replica() });
    assert_eq!(check([&first, &second, &old], &[1, 2, 1, 0]), Vec::<String>::new());
}

#[test]
fn missing_duplicate_and_leftover_shards_are_detected() {
    let whole = || vec![shard(0, "serving", 3), shard(1, "serving", 3)];
    let problems = |views: &[NodeView], owners: &[u64]| check(views, owners).join("; ");
    assert!(problems(&[group(1, whole())], &[1, 1, 1]).contains("no group serves shard 2"));
    assert!(
        problems(&[group(1, whole()), group(2, vec![shard(1, "serving", 3)])], &[1, 1])
            .contains("groups [1, 2] serve shard 1")
    );
    assert!(
        problems(&[group(1, whole())], &[1, 2])
            .contains("groups [1] serve shard 1, which belongs to group 2")
    );
    assert!(
        problems(&[group(1, whole()), group(2, vec![shard(1, "sealed", 3)])], &[1, 1])
            .contains("group 2 still has shard 1 as sealed")
    );
    assert!(problems(&[group(1, whole())], &[1]).contains("shard 1 is served but does not exist"));
    let locked = ShardView { intents: 1, ..shard(0, "serving", 3) };
    assert!(problems(&[group(1, vec![locked])], &[1]).contains("has 1 intents and 0 decisions"));
    let pending_gc = view(ReplicaView { pending_source_gcs: 2, shards: whole(), ..replica() });
    assert!(problems(&[pending_gc], &[1, 1]).contains("has 2 pending source deletions"));
}
