//! Increments follow Redis, and expires change only a key's TTL and version. `schedules` runs both through
//! moves and retries.

use flotilla_shardkv::KvLimits;
use flotilla_shardkv::api::{Code, Reply};
use flotilla_shardkv_testkit::cluster::{atomic, expire, get, increment, put};

use crate::clock_reset::Shard;
use crate::expiry_times::expiry;

#[test]
fn increment_accepts_only_plain_decimal_integers_and_never_wraps() {
    let min = i64::MIN.to_string();
    let max = i64::MAX.to_string();
    let mut cases = vec![
        ("0", 0, Ok("0")),
        ("9", 1, Ok("10")),
        ("1", -3, Ok("-2")),
        ("-1", i64::MIN + 1, Ok(&*min)),
        (&*min, i64::MAX, Ok("-1")),
        (&*max, 1, Err(Code::Overflow)),
        (&*min, -1, Err(Code::Overflow)),
    ];
    let bad = ["", "-", "-0", "+1", "01", " 1", "1\n", "1.0", "1e3", "0x1", "٣", "9223372036854775808"];
    cases.extend(bad.map(|text| (text, 1, Err(Code::NotAnInteger))));
    let mut shard = Shard::new(KvLimits::default());
    for (before, delta, expected) in cases {
        shard.run(put(b"k", before.as_bytes(), 0));
        let reply = shard.run(increment(b"k", delta, 0));
        assert_eq!(reply.code(), expected.err().unwrap_or(Code::Ok), "{before:?} + {delta}");
        assert_eq!(reply.value.as_deref(), expected.ok().map(str::as_bytes), "{before:?} + {delta}");
        assert_eq!(shard.get("k").as_deref(), Some(expected.unwrap_or(before)), "{before:?} + {delta}");
    }
}

#[test]
fn ttl_of_an_increment_applies_only_when_it_creates_the_key() {
    let mut shard = Shard::new(KvLimits::default());
    for (wait_ms, value, ttl_ms) in [(0, "1", 100), (60, "2", 40), (39, "3", 1), (1, "1", 100)] {
        shard.cluster.now_ms += wait_ms;
        let reply = shard.run(increment(b"k", 1, 100));
        assert_eq!((reply.value, reply.ttl_ms, reply.created), (Some(value.into()), ttl_ms, value == "1"));
    }
    shard.run(put(b"k", b"5", 0));
    assert_eq!(shard.run(increment(b"k", 1, 100)).ttl_ms, 0);
}

#[test]
fn expire_sets_refreshes_and_clears_a_ttl_but_revives_no_key() {
    let mut shard = Shard::new(KvLimits::default());
    assert_eq!(shard.run(expire(b"k", 50)).code(), Code::NoKey);
    let mut version = shard.run(put(b"k", b"v", 0)).version;
    for new_ms in [50, 50, 0, 70] {
        let reply = shard.run(expire(b"k", new_ms));
        assert!(reply.version > std::mem::replace(&mut version, reply.version));
        shard.cluster.now_ms += 40;
        shard.cluster.settle();
        assert_eq!(expiry(&mut shard).0, new_ms.saturating_sub(40));
        assert_eq!(shard.get("k").as_deref(), Some("v"));
    }
    shard.cluster.now_ms += 30;
    assert_eq!(shard.run(expire(b"k", 0)).code(), Code::NoKey);
    assert_eq!(shard.get("k"), None);
}

#[test]
fn leader_that_distrusts_its_clock_starts_no_ttl() {
    let mut shard = Shard::new(KvLimits::default());
    shard.run(increment(b"k", 1, 500));
    shard.cluster.has_trusted_clocks = false;
    assert_eq!(shard.run(expire(b"k", 50)).code(), Code::NotReady);
    assert_eq!(shard.run(increment(b"new", 1, 50)).code(), Code::NotReady);
    assert_eq!(shard.run(increment(b"k", 1, 50)).ttl_ms, 500);
    assert_eq!(shard.run(expire(b"k", 0)).code(), Code::Ok);
}

#[test]
fn refused_increment_undoes_its_txn() {
    let mut shard = Shard::new(KvLimits::default());
    let reply = shard.run(atomic(vec![increment(b"k", i64::MAX, 0), increment(b"k", 1, 0)]));
    assert_eq!((reply.code(), shard.get("k")), (Code::Overflow, None));
}

#[test]
fn retry_gets_the_first_value_and_ttl_after_a_move_and_a_restore() {
    for op in [increment(b"k", 7, 900), atomic(vec![increment(b"k", 7, 0), expire(b"k", 900), get(b"k")])] {
        let mut shard = Shard::new(KvLimits::default());
        let id = shard.cluster.fresh_id();
        let first = shard.write(id, op.clone());
        shard.cluster.now_ms += 100;
        shard.run(increment(b"k", 1, 0));
        shard.complete_move();
        shard.dump_and_restore();
        assert_eq!(Reply { time_ms: first.time_ms, ..shard.write(id, op) }, first);
        assert_eq!((shard.get("k").as_deref(), expiry(&mut shard).0), (Some("8"), 800));
    }
}
