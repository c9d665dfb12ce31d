//! Tests of `ConfigOrder`.

use flotilla_checker::history::{NodeView, ReplicaView};
use flotilla_checker::invariants::{ConfigOrder, Invariant};

use super::{replica, shard, view, violation_messages};

fn at(config: u64, shard_config: u64) -> NodeView {
    view(ReplicaView { config, shards: vec![shard(0, "serving", shard_config)], ..replica() })
}

#[test]
fn growing_configs_and_restarts_pass() {
    let down = NodeView { at_ns: 0, node: 1, replicas: None };
    assert_eq!(
        violation_messages(ConfigOrder::default(), &[at(3, 3), at(5, 4), at(5, 5), down, at(4, 4)]),
        ""
    );
    let mut invariant = ConfigOrder::default();
    assert_eq!(invariant.observe(&at(5, 5)), []);
    invariant.on_restart(1);
    assert_eq!(invariant.observe(&at(4, 4)), []);
    let reopened = view(ReplicaView { open_id: 2, config: 3, shards: Vec::new(), ..replica() });
    assert_eq!(invariant.observe(&reopened), []);
}

#[test]
fn unknown_state_is_no_regression_and_hides_none() {
    let unknown = view(ReplicaView { is_state_unknown: true, config: 0, ..replica() });
    let then = |last| violation_messages(ConfigOrder::default(), &[at(3, 3), unknown.clone(), last]);
    assert_eq!(then(at(3, 3)), "");
    assert!(then(at(2, 2)).contains("replica config went back from 3 to 2"));
}

#[test]
fn config_regression_is_detected() {
    assert!(
        violation_messages(ConfigOrder::default(), &[at(3, 3), at(2, 2)])
            .contains("replica config went back from 3 to 2")
    );
    assert!(
        violation_messages(ConfigOrder::default(), &[at(5, 5), at(5, 4)])
            .contains("shard 0 went back from 5 to 4")
    );
    assert!(
        violation_messages(ConfigOrder::default(), &[at(5, 6)])
            .contains("shard 0 is at config 6, ahead of its group at 5")
    );
}
