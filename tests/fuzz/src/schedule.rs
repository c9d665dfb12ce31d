//! Drives three shard groups through writes, transactions, retries, delayed and duplicated messages, moves,
//! freezes and restarts.
//!
//! Every reply must match a reference map. At the end all moves must finish, and the stored rows must equal
//! the map.

use flotilla_shardkv::api::op::{Expected, Kind as OpKind};

use super::choices::Choices;
use flotilla_shardkv_testkit::cluster;
use flotilla_shardkv_testkit::run::ScheduleRunner;
use flotilla_shardkv_testkit::steps::{GROUPS, KEYS, SHARDS, Step, TxnStep, same_shard_txn, txn_of};

/// Bounds the time per input. Longer schedules would add no coverage.
const STEPS_MAX: usize = 400;

/// Runs one input: two bytes that select the chunk size and the seal threshold (the backlog at which the
/// source of a move stops serving the shard), followed by the steps.
pub fn run(data: &[u8]) {
    let mut choices = Choices::new(data);
    let chunk_bytes = [1, 80, 1 << 20][choices.index(3)];
    let seal_when_bytes = [0, 100, 1 << 16][choices.index(3)];
    let mut run = ScheduleRunner::new(chunk_bytes, seal_when_bytes);
    run.step(Step::Reconfigure { gid: 0 });
    for _ in 0..STEPS_MAX {
        let Some(kind) = choices.next_byte() else { break };
        run.step(choose_step(kind, &mut choices));
    }
    run.heal();
}

fn choose_step(kind: u8, choices: &mut Choices<'_>) -> Step {
    match kind % 22 {
        1 if kind >= 128 => Step::KeyedWrite {
            client: choices.below(3),
            gid: choose_gid_or_owner(choices),
            op: choose_op(choices),
            key: kind % 3,
        },
        0 | 1 => Step::Write {
            client: choices.below(3),
            gid: choose_gid_or_owner(choices),
            op: choose_op(choices),
        },
        2 | 3 => {
            Step::Retry { client: choices.below(3), gid: choose_gid_or_owner(choices), age: choices.below(3) }
        }
        4 => Step::Read { gid: choose_gid(choices), key: choices.index(KEYS.len()) },
        5 => Step::AdvanceTime { ms: choices.below(40) },
        6 => Step::Config { owners: (0..SHARDS).map(|_| choose_gid(choices)).collect() },
        7 => Step::Reconfigure { gid: choices.below(GROUPS + 1) },
        8 => Step::Pull { gid: choose_gid(choices), shard: choose_shard(choices), lagging: choices.flag() },
        9 => Step::Deliver { message: choices.byte().into() },
        10 => Step::Seal { gid: choose_gid(choices), shard: choose_shard(choices) },
        11 => Step::Delete { gid: choose_gid(choices), acknowledged: choices.flag() },
        12 => Step::LateDelete { index: choices.byte().into() },
        13 => Step::LateSeal { index: choices.byte().into() },
        14 => Step::LateAcknowledge { index: choices.byte().into() },
        15 => Step::Restart { gid: choose_gid(choices) },
        16 => Step::Lag { gid: choose_gid(choices) },
        17 => Step::CollectGarbage { gid: choose_gid(choices) },
        18 => Step::Expire { gid: choose_gid(choices), shard: choose_shard(choices) },
        19 if kind >= 128 => choose_txn_step(choices),
        20 => Step::Freeze { gid: choose_gid(choices), age: choices.below(3) },
        21 => Step::Thaw { gid: choose_gid(choices), age: choices.below(3) },
        _ => Step::Progress { index: choices.byte().into() },
    }
}

fn choose_txn_step(choices: &mut Choices<'_>) -> Step {
    match choices.byte() % 8 {
        0 | 1 => {
            let ops = (0..choices.index(5)).map(|_| choose_single_op(choices)).collect();
            Step::Begin { client: choices.below(3), txn: Some(txn_of(ops)) }
        }
        2 => Step::Inquire,
        3 => Step::Coordinate { age: choices.index(3), step: TxnStep::Prepare },
        4 => Step::Coordinate { age: choices.index(3), step: TxnStep::Finish },
        5 => Step::Coordinate { age: choices.index(3), step: TxnStep::Write },
        _ => Step::Coordinate { age: choices.index(3), step: TxnStep::Next },
    }
}

fn choose_gid(choices: &mut Choices<'_>) -> u64 {
    1 + choices.below(GROUPS)
}

// Returns a gid, or 0 for the group that currently serves the key.
fn choose_gid_or_owner(choices: &mut Choices<'_>) -> u64 {
    choices.below(8).saturating_sub(7 - GROUPS)
}

fn choose_shard(choices: &mut Choices<'_>) -> u32 {
    u32::from(choices.byte()) % SHARDS
}

fn choose_op(choices: &mut Choices<'_>) -> OpKind {
    match choices.byte() % 8 {
        7 => {
            let count = 1 + choices.index(3);
            same_shard_txn((0..count).map(|_| choose_single_op(choices)).collect())
        }
        _ => choose_single_op(choices),
    }
}

fn choose_single_op(choices: &mut Choices<'_>) -> OpKind {
    let kind = choices.byte();
    let key = KEYS[choices.index(KEYS.len())];
    match kind % 8 {
        0 if kind >= 128 => {
            let delta = [1, -7, i64::MAX, i64::MIN][choices.index(4)];
            cluster::increment(key, delta, choices.below(50))
        }
        3 if kind >= 128 => cluster::expire(key, choices.below(50)),
        0 | 1 => cluster::append(key, choices.slice(3)),
        2 => cluster::put(key, choices.slice(3), 0),
        3 => cluster::put(key, choices.slice(3), 1 + choices.below(50)),
        4 => cluster::delete(key),
        5 => cluster::cas(key, None, choices.flag().then_some(&b"new"[..])),
        6 => cluster::cas(key, Some(choose_expected(choices)), choices.flag().then_some(&b"v"[..])),
        _ => cluster::get(key),
    }
}

fn choose_expected(choices: &mut Choices<'_>) -> Expected {
    if choices.flag() {
        Expected::Version(choices.below(20))
    } else {
        Expected::Value(cluster::to_bytes(choices.slice(3)))
    }
}
