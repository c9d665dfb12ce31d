//! Tests of `FreezeSafety`.

use flotilla_checker::history::{FreezeView, JobView, NodeView, ReplicaView};
use flotilla_checker::invariants::{FreezeSafety, Invariant};

use super::{replica, view, violation_messages};

const FREEZE: FreezeView = FreezeView { freeze: 3, migration: 7, writes: 0, thawed: false };

fn frozen(writes: u64) -> NodeView {
    view(ReplicaView { freezes: vec![FreezeView { writes, ..FREEZE }], ..replica() })
}

fn frozen_after_thaw(writes: u64) -> NodeView {
    view(ReplicaView { freezes: vec![FreezeView { writes, thawed: true, ..FREEZE }], ..replica() })
}

fn ended(at_ns: u64) -> NodeView {
    let job = JobView { id: 7, state: "cancelled".to_owned(), ..JobView::default() };
    NodeView { at_ns, ..view(ReplicaView { gid: 0, jobs: vec![job], ..replica() }) }
}

#[test]
fn freeze_without_writes_passes() {
    let later = NodeView { at_ns: 30_000_000_000, ..frozen(40) };
    assert_eq!(violation_messages(FreezeSafety::default(), &[frozen(40), ended(1_000), later]), "");
}

#[test]
fn write_during_freeze_is_detected() {
    let messages = violation_messages(FreezeSafety::default(), &[frozen(40), frozen(41)]);
    assert!(messages.contains("written to during freeze 3"), "{messages}");
}

#[test]
fn writes_may_grow_only_until_the_last_intent_is_finished() {
    let messages = |states: [(u64, u64); 3]| {
        let views = states.map(|(writes, intents)| {
            let mut view = frozen(writes);
            view.replicas.iter_mut().flatten().for_each(|replica| replica.shards[0].intents = intents);
            view
        });
        violation_messages(FreezeSafety::default(), &views)
    };
    assert_eq!(messages([(40, 2), (43, 0), (41, 1)]), "", "the last view is of a lagging replica");
    assert!(messages([(40, 0), (40, 1), (41, 0)]).contains("written to during freeze 3"));
}

#[test]
fn reactivated_freeze_is_detected() {
    let none = || view(replica());
    let reactivated =
        violation_messages(FreezeSafety::default(), &[frozen(40), none(), frozen_after_thaw(40)]);
    assert!(
        reactivated
            .contains("freeze 3 had ended on member 11 of group 1 (incarnation 1) but is active again"),
        "{reactivated}"
    );
    let down = NodeView { at_ns: 0, node: 1, replicas: None };
    let mut replayed = FreezeSafety::default();
    [frozen(40), none(), down].iter().for_each(|view| drop(replayed.observe(view)));
    replayed.on_restart(1);
    assert!(replayed.observe(&frozen(40)).is_empty(), "a restarted replica replays its log");
}

#[test]
fn freeze_after_thaw_or_outliving_job_is_detected() {
    assert!(
        violation_messages(FreezeSafety::default(), &[frozen_after_thaw(40)]).contains("after it was thawed")
    );
    let earlier = [frozen(40), frozen_after_thaw(40)];
    assert_eq!(violation_messages(FreezeSafety::default(), &earlier), "", "a later freeze was thawed");
    let later = NodeView { at_ns: 90_000_000_000, ..frozen(40) };
    let messages = violation_messages(FreezeSafety::default(), &[ended(1_000), later]);
    assert!(messages.contains("still read-only for migration 7"), "{messages}");
}
