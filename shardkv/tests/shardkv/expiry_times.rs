//! Puts and expires at a Unix time, and the expiry times and lengths in replies. `schedules` also runs them
//! through moves, retries and transactions across shards.

use flotilla_shardkv::KvLimits;
use flotilla_shardkv::api::op::{Expire, Kind as OpKind, Put};
use flotilla_shardkv::api::{Code, Reply};
use flotilla_shardkv_testkit::cluster::{
    append, atomic, expire, expire_at, get, increment, put, put_until, to_bytes,
};

use crate::clock_reset::Shard;

const DAY_MS: u64 = 24 * 3600 * 1000;

/// Returns the remaining TTL and the expiry time of the key `k`, which must exist.
pub fn expiry(shard: &mut Shard) -> (u64, u64) {
    let now_ms = shard.cluster.now_ms;
    let reply = shard.serving().get(&to_bytes(b"k"), now_ms);
    assert_eq!(reply.code(), Code::Ok);
    (reply.ttl_ms, reply.expires_at_ms)
}

/// Returns a new shard, and one whose replicated time is a day ahead of Unix time after a clock reset.
fn shards() -> [Shard; 2] {
    let mut reset = Shard::new(KvLimits::default());
    reset.cluster.now_ms += DAY_MS;
    reset.run(put(b"other", b"", 0));
    reset.cluster.now_ms -= DAY_MS;
    assert_eq!(reset.reset(), Code::Ok);
    // The reset has lowered the session floor to the present, and a write id must be above it.
    reset.cluster.now_ms += 1;
    let reply = reset.run(put(b"other", b"", 0));
    assert_eq!(reply.code(), Code::Ok, "{reply:?}");
    [Shard::new(KvLimits::default()), reset]
}

#[test]
fn writing_back_the_reported_expiry_time_never_extends_a_ttl() {
    for mut shard in shards() {
        let at_ms = shard.cluster.now_ms + 100;
        shard.run(put(b"k", b"1", 100));
        assert_eq!(expiry(&mut shard), (100, at_ms));
        shard.cluster.now_ms += 40;
        shard.run(put_until(b"k", b"2", at_ms));
        for op in [expire_at(b"k", at_ms), increment(b"k", 1, 0), expire(b"k", 60)] {
            let reply = shard.run(op);
            assert_eq!((reply.ttl_ms, reply.expires_at_ms), (60, at_ms));
        }
        shard.cluster.now_ms += 59;
        assert_eq!(expiry(&mut shard), (1, at_ms));
        shard.cluster.now_ms += 1;
        assert_eq!(shard.get("k"), None);
    }
}

#[test]
fn distant_expiry_time_survives_a_snapshot_a_move_and_a_restore() {
    let at_ms = i64::MAX.cast_unsigned();
    for mut shard in shards() {
        shard.run(put_until(b"k", b"v", at_ms));
        let expected = (at_ms - shard.cluster.now_ms, at_ms);
        shard.serving().leader = shard.serving().leader.clone_from_rows();
        shard.complete_move();
        assert_eq!(expiry(&mut shard), expected);
        shard.dump_and_restore();
        assert_eq!(expiry(&mut shard), expected);
        assert_eq!(shard.run(expire(b"k", 0)).expires_at_ms, 0);
        assert_eq!(expiry(&mut shard), (0, 0));
    }
}

#[test]
fn expiry_time_that_has_passed_deletes_the_key_within_its_txn() {
    for mut shard in shards() {
        let now_ms = shard.cluster.now_ms;
        for op in [put_until(b"k", b"v", now_ms), put_until(b"k", b"v", 1), expire_at(b"k", now_ms)] {
            let ops = vec![put(b"k", b"old", 0), op.clone(), get(b"k"), increment(b"k", 1, 0)];
            let results = shard.run(atomic(ops)).results;
            let seen: Vec<_> =
                results[1..].iter().map(|it| (it.code(), it.created, it.expires_at_ms)).collect();
            assert_eq!(seen, [(Code::Ok, false, 0), (Code::NoKey, false, 0), (Code::Ok, true, 0)], "{op:?}");
            assert_eq!((shard.run(op).code(), shard.get("k")), (Code::Ok, None));
        }
    }
}

#[test]
fn expiry_time_is_refused_together_with_a_ttl_or_during_clock_skew() {
    let mut shard = Shard::new(KvLimits::default());
    shard.run(put(b"k", b"v", 0));
    let key = to_bytes(b"k");
    let expires_at_ms = shard.cluster.now_ms + 100;
    let both_put = OpKind::Put(Put { key: key.clone(), ttl_ms: 1, expires_at_ms, ..Put::default() });
    let both_expire = OpKind::Expire(Expire { key, ttl_ms: 1, expires_at_ms });
    for op in [both_put.clone(), both_expire, atomic(vec![both_put])] {
        assert_eq!(shard.run(op).code(), Code::Invalid);
    }
    shard.cluster.has_trusted_clocks = false;
    for op in [put_until(b"k", b"new", expires_at_ms), expire_at(b"k", expires_at_ms)] {
        assert_eq!(shard.run(op).code(), Code::NotReady);
    }
    assert_eq!((shard.get("k").as_deref(), expiry(&mut shard)), (Some("v"), (0, 0)));
}

#[test]
fn retry_gets_the_first_length_and_expiry_time_after_a_move_and_a_restore() {
    let at_ms = 9_999_999_999_000;
    let cases = [
        (append(b"k", b"23"), vec![(3, 0)]),
        (expire_at(b"k", at_ms), vec![(0, at_ms)]),
        (
            atomic(vec![append(b"k", b""), expire_at(b"k", at_ms), get(b"k")]),
            vec![(0, 0), (1, 0), (0, at_ms), (0, at_ms)],
        ),
    ];
    for (op, expected) in cases {
        let mut shard = Shard::new(KvLimits::default());
        shard.run(put(b"k", b"1", 0));
        let id = shard.cluster.fresh_id();
        let first = shard.write(id, op.clone());
        let replies = std::iter::once(&first).chain(&first.results);
        assert_eq!(replies.map(|it| (it.length, it.expires_at_ms)).collect::<Vec<_>>(), expected);
        shard.cluster.now_ms += 100;
        shard.run(put(b"k", b"another", 500));
        shard.complete_move();
        shard.dump_and_restore();
        assert_eq!(Reply { time_ms: first.time_ms, ..shard.write(id, op) }, first);
    }
}

#[test]
fn write_id_is_not_reused_for_another_expiry_time() {
    let ops = [
        put(b"k", b"v", 0),
        put(b"k", b"v", 7),
        put_until(b"k", b"v", 7),
        put_until(b"k", b"v", 8),
        expire(b"k", 0),
        expire(b"k", 7),
        expire_at(b"k", 7),
        expire_at(b"k", 8),
    ];
    let mut shard = Shard::new(KvLimits::default());
    for first in &ops {
        let id = shard.cluster.fresh_id();
        assert!(shard.write(id, first.clone()).is_outcome());
        for second in ops.iter().filter(|second| *second != first) {
            assert_eq!(shard.write(id, second.clone()).code(), Code::WriteIdReused, "{first:?}, {second:?}");
        }
    }
}
