//! Shard moves on the real state machines: bounds within which all properties hold.

use flotilla_model::moves::{KEYS, MoveModel};
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv_testkit::cluster::{append, delete};

use crate::assert_holds;

const A: &[u8] = KEYS[0];
const B: &[u8] = KEYS[1];

/// Returns two clients, which write both keys and delete one.
fn three_writes() -> Vec<Vec<OpKind>> {
    vec![vec![append(A, b"1"), delete(A)], vec![append(B, b"2")]]
}

fn one_write() -> Vec<Vec<OpKind>> {
    vec![vec![append(A, b"1")]]
}

#[test]
fn move_with_concurrent_clients_holds() {
    assert_holds(MoveModel::new(&[1, 2], three_writes(), 1), 16_000);
}

/// Config 3 rolls the first move back unless it is sealed, and config 4 repeats it.
#[test]
fn alternating_moves_hold() {
    assert_holds(MoveModel::new(&[1, 2, 1, 2], one_write(), 1), 13_000);
}

#[test]
fn moves_through_three_groups_hold() {
    assert_holds(MoveModel::new(&[1, 2, 3, 1], one_write(), 0), 2_400);
}

/// The same scenarios with one more fault.
mod long {
    use super::*;

    #[test]
    #[ignore = "long: run by make test-long"]
    fn move_with_concurrent_clients_holds() {
        assert_holds(MoveModel::new(&[1, 2], three_writes(), 2), 190_000);
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn alternating_moves_hold() {
        assert_holds(MoveModel::new(&[1, 2, 1, 2], one_write(), 2), 150_000);
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn moves_through_three_groups_hold() {
        assert_holds(MoveModel::new(&[1, 2, 3, 1], one_write(), 1), 55_000);
    }
}
