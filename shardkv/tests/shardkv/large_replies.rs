//! Large replies give way to new idempotency keys, and their writes still apply once.

use flotilla_shardkv::KvLimits;
use flotilla_shardkv::api::{Code, IdempotencyKey, Reply};
use flotilla_shardkv::rows::RowKey;
use flotilla_shardkv::state::ShardState;
use flotilla_shardkv_testkit::cluster::{append, atomic, get, invariants, put};
use flotilla_types::cluster_version::{SECOND, THIRD};
use flotilla_types::{ShardId, Wire};

use crate::archive::{Backup, start};
use crate::clock_reset::Shard;

const VALUE_BYTES: usize = 10_000;
/// The space for about 16 replies.
const LIMIT_BYTES: u64 = 160_000;

fn new_shard(cluster_version: u32) -> Shard {
    let limits = KvLimits { idempotency_bytes_max: LIMIT_BYTES, ..KvLimits::default() };
    let mut shard = Shard::at_version(limits, cluster_version);
    shard.run(put(b"large", &[7; VALUE_BYTES], 0));
    shard
}

fn name_next_write(shard: &mut Shard, name: &str) {
    let key = IdempotencyKey { key: name.to_owned().into(), user: shard.cluster.account.to_string() };
    shard.cluster.next_idempotency_key = Some(key);
}

/// Reads the large value, and appends a byte to `log`.
fn large_write(shard: &mut Shard, number: usize) -> Reply {
    name_next_write(shard, &number.to_string());
    shard.run(atomic(vec![get(b"large"), append(b"log", b"x")]))
}

fn small_write(shard: &mut Shard, number: usize) -> Code {
    name_next_write(shard, &format!("small {number}"));
    shard.run(put(b"small", b"", 0)).code()
}

/// Makes a large write every two seconds, and returns how many succeed.
fn write_steadily(shard: &mut Shard, numbers: std::ops::Range<usize>) -> usize {
    let is_applied = |number: &usize| {
        shard.cluster.now_ms += 2000;
        large_write(shard, *number).code() == Code::Ok
    };
    numbers.filter(is_applied).count()
}

fn full_shards(shard: &mut Shard) -> Vec<ShardId> {
    let now_ms = shard.cluster.now_ms;
    shard.serving().leader.kv.shards_full_of_idempotency_keys(now_ms)
}

#[test]
fn old_replies_are_discarded_and_their_writes_apply_once_after_a_snapshot_a_move_and_a_restore() {
    let mut shard = new_shard(THIRD);
    let events: [fn(&mut Shard); 4] = [
        |_| {},
        |shard| shard.serving().leader = shard.serving().leader.clone_from_rows(),
        Shard::complete_move,
        Shard::dump_and_restore,
    ];
    for (round, event) in events.into_iter().enumerate() {
        let written = 30 * (round + 1);
        assert_eq!(write_steadily(&mut shard, written - 30..written), 30);
        event(&mut shard);
        for old in [0, written - 30] {
            assert_eq!(large_write(&mut shard, old).code(), Code::ReplyDiscarded);
        }
        let recent = large_write(&mut shard, written - 4);
        assert_eq!(recent.results[0].value.as_ref().map(|value| value.len()), Some(VALUE_BYTES));
        assert_eq!(shard.get("log").map(|log| log.len()), Some(written));
    }
    assert_eq!(write_steadily(&mut shard, 120..150), 30);
    name_next_write(&mut shard, "0");
    let other = atomic(vec![get(b"large"), append(b"log", b"y")]);
    assert_eq!(shard.run(other).code(), Code::IdempotencyKeyReused);
}

#[test]
fn burst_of_large_replies_waits_for_seconds_and_delays_no_small_write() {
    for account in [0, 1] {
        let mut shard = new_shard(THIRD);
        shard.cluster.account = account;
        let mut replies = (0..20).map(|number| large_write(&mut shard, number));
        let refusal = replies.find(|reply| !reply.is_outcome()).expect("a refusal");
        assert_eq!((refusal.code(), refusal.retry_after_ms), (Code::Overloaded, 10_000));
        assert_eq!(large_write(&mut shard, 0).code(), Code::Ok, "a young reply is kept");
        shard.cluster.account = 2;
        assert_eq!(small_write(&mut shard, 0), Code::Ok);
        shard.cluster.account = account;
        shard.cluster.now_ms += refusal.retry_after_ms;
        assert_eq!(large_write(&mut shard, 20).code(), Code::Ok);
    }
}

#[test]
fn user_at_its_share_loses_only_its_own_replies() {
    let mut shard = new_shard(THIRD);
    shard.cluster.account = 1;
    assert_eq!(write_steadily(&mut shard, 0..1), 1);
    shard.cluster.account = 2;
    assert_eq!(write_steadily(&mut shard, 0..30), 30);
    assert_eq!(large_write(&mut shard, 0).code(), Code::ReplyDiscarded);
    shard.cluster.account = 1;
    assert_eq!(large_write(&mut shard, 0).code(), Code::Ok);
}

#[test]
fn shard_forgets_an_account_with_its_last_record() {
    let accounts = |shard: &mut Shard| -> Vec<u64> {
        let rows = invariants::rows(&shard.serving().leader, &RowKey::SHARDS, &RowKey::PENDING_SOURCE_GCS);
        let state = ShardState::decode_from(rows[0].1.clone()).expect("a state row");
        state.large_replies.into_keys().collect()
    };
    let mut shard = new_shard(THIRD);
    for account in [0, 1] {
        shard.cluster.account = account;
        assert_eq!(write_steadily(&mut shard, 0..1), 1);
    }
    assert_eq!(accounts(&mut shard), [0, 1]);
    shard.cluster.now_ms += KvLimits::default().idempotency_retention_ms;
    shard.cluster.account = 2;
    assert_eq!(write_steadily(&mut shard, 0..1), 1);
    assert_eq!(accounts(&mut shard), [2]);
}

#[test]
fn continuous_backup_and_move_follow_the_discards() {
    let mut shard = new_shard(THIRD);
    shard.serving().commit(start(1 << 30));
    let mut backup = Backup::dump(&shard.serving().leader, ShardId(0));
    assert_eq!(write_steadily(&mut shard, 0..20), 20);
    assert_eq!(backup.catch_up(&shard.serving().leader, 1), Ok(()));
    shard.start_move();
    for number in 20..40 {
        shard.step();
        write_steadily(&mut shard, number..number + 1);
    }
    shard.cluster.settle();
    assert_eq!(backup.catch_up(&shard.serving().leader, 1), Ok(()));
}

#[test]
fn shard_of_an_older_cluster_version_keeps_every_reply_and_reports_that_it_is_full() {
    let mut shard = new_shard(SECOND);
    assert_eq!(full_shards(&mut shard), []);
    assert_eq!(write_steadily(&mut shard, 0..20), 16);
    assert_eq!(
        (small_write(&mut shard, 0), large_write(&mut shard, 0).code()),
        (Code::IdempotencyKeysFull, Code::Ok)
    );
    assert_eq!(full_shards(&mut shard), [ShardId(0)]);
    shard.cluster.now_ms += KvLimits::default().idempotency_retention_ms;
    assert_eq!(full_shards(&mut shard), []);
}
