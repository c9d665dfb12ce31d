//! A write that is repeated with its idempotency key, under a new write id, is applied once.

use flotilla_shardkv::KvLimits;
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::{
    Code, IDEMPOTENCY_CALL_MAX, IDEMPOTENCY_WINDOW, IdempotencyKey, Reply, ShardPhase, WriteId,
};
use flotilla_shardkv::rows::{IdempotencyId, RowKey};
use flotilla_shardkv_testkit::cluster::{Group, TestCluster, cas, delete, increment, invariants, put};
use flotilla_types::{GroupId, ShardId};

use crate::clock_reset::Shard;
use crate::restore::{PUBLISH, new_cluster, restore};

const WINDOW_MS: u64 = IDEMPOTENCY_WINDOW.as_secs() * 1000;
const DAY_MS: u64 = 24 * 3_600_000;

fn named(name: &str) -> Option<IdempotencyKey> {
    Some(IdempotencyKey { key: name.to_owned().into(), user: "ada".to_owned() })
}

/// Sends `op` as a new client, with an idempotency key.
fn send(shard: &mut Shard, key: Option<IdempotencyKey>, op: OpKind) -> Reply {
    shard.cluster.next_idempotency_key = key;
    shard.run(op)
}

/// Increments the key `k`, and returns the value in the reply.
fn count(shard: &mut Shard, name: &str) -> Result<i64, Code> {
    value(&send(shard, named(name), increment(b"k", 1, 0)))
}

fn value(reply: &Reply) -> Result<i64, Code> {
    let text = reply.value.as_ref().ok_or(reply.code())?;
    Ok(String::from_utf8_lossy(text).parse().expect("an integer"))
}

fn records(group: &Group) -> Vec<IdempotencyId> {
    let keys = invariants::rows(&group.leader, b"", b"").into_iter().map(|(key, _)| RowKey::decode(&key));
    keys.filter_map(|key| if let Some(RowKey::Idempotency { id, .. }) = key { Some(id) } else { None })
        .collect()
}

#[test]
fn repeat_is_applied_once_after_snapshot_move_restore_and_during_a_freeze() {
    let mut shard = Shard::new(KvLimits::default());
    assert_eq!((count(&mut shard, "a"), count(&mut shard, "b")), (Ok(1), Ok(2)));
    let check = |shard: &mut Shard, when: &str| {
        shard.cluster.now_ms += 1000;
        assert_eq!(count(shard, "a"), Ok(1), "{when}");
        assert_eq!(
            send(shard, named("a"), increment(b"k", 2, 0)).code(),
            Code::IdempotencyKeyReused,
            "{when}"
        );
        assert_eq!(shard.get("k").as_deref(), Some("2"), "{when}");
    };
    shard.serving().leader = shard.serving().leader.clone_from_rows();
    check(&mut shard, "after a snapshot");
    shard.complete_move();
    check(&mut shard, "after a move");
    shard.dump_and_restore();
    check(&mut shard, "after a restore");
    shard.freeze();
    check(&mut shard, "during a freeze");
    assert_eq!(count(&mut shard, "c"), Err(Code::ReadOnly));
}

#[test]
fn scope_is_the_user_and_the_written_key() {
    let mut shard = Shard::new(KvLimits::default());
    let key =
        |user: &str, name: &'static str| Some(IdempotencyKey { key: name.into(), user: user.to_owned() });
    for (expected, user, name) in [(1, "ada", "x"), (2, "bob", "x"), (3, "ad", "ax"), (1, "ada", "x")] {
        assert_eq!(value(&send(&mut shard, key(user, name), increment(b"k", 1, 0))), Ok(expected));
    }
    assert_eq!(value(&send(&mut shard, key("ada", "x"), increment(b"other", 9, 0))), Ok(9));
}

#[test]
fn outcomes_are_remembered_and_refusals_are_not() {
    let mut shard = Shard::new(KvLimits::default());
    assert_eq!(send(&mut shard, named("delete"), delete(b"k")).code(), Code::NoKey);
    shard.run(put(b"k", b"text", 0));
    assert_eq!(send(&mut shard, named("delete"), delete(b"k")).code(), Code::NoKey);
    assert_eq!(send(&mut shard, named("cas"), cas(b"k", None, Some(b"v"))).code(), Code::CompareFailed);
    assert_eq!(count(&mut shard, "count"), Err(Code::NotAnInteger));
    shard.run(delete(b"k"));
    assert_eq!(send(&mut shard, named("cas"), cas(b"k", None, Some(b"v"))).code(), Code::CompareFailed);
    assert_eq!(count(&mut shard, "count"), Ok(1));
    assert_eq!(
        (count(&mut shard, ""), count(&mut shard, &"n".repeat(256))),
        (Err(Code::Invalid), Err(Code::Invalid))
    );
    assert_eq!(count(&mut shard, &"n".repeat(255)), Ok(2));
}

#[test]
fn repeat_from_the_end_of_the_window_is_never_applied_however_late_it_arrives() {
    let limits = KvLimits::default();
    let issue_delay_ms = limits.future_skew_max_ms + IDEMPOTENCY_CALL_MAX.as_secs() * 1000;
    let mut shard = Shard::new(limits);
    let start_ms = shard.cluster.now_ms;
    assert_eq!(count(&mut shard, "a"), Ok(1));
    let issued_at_ms = start_ms + WINDOW_MS + issue_delay_ms;
    let retention_ms = limits.idempotency_retention_ms;
    for (age_ms, expected) in [
        (WINDOW_MS + issue_delay_ms, Ok(1)),
        (retention_ms - 1, Ok(1)),
        (retention_ms, Err(Code::SessionExpired)),
    ] {
        shard.cluster.now_ms = start_ms + age_ms;
        let id = WriteId { issued_at_ms, ..shard.cluster.fresh_id() };
        shard.cluster.next_idempotency_key = named("a");
        assert_eq!(value(&shard.write(id, increment(b"k", 1, 0))), expected, "after {age_ms} ms");
    }
    assert_eq!(count(&mut shard, "a"), Ok(2), "a call that starts after the retention is a new write");
}

#[test]
fn evicted_sessions_take_no_idempotency_key_with_them() {
    let mut shard = Shard::new(KvLimits { session_rows_max: 4, ..KvLimits::default() });
    let first = shard.cluster.fresh_id();
    shard.cluster.next_idempotency_key = named("a");
    shard.write(first, increment(b"k", 1, 0));
    for _ in 0..20 {
        shard.cluster.now_ms += 3000;
        shard.run(put(b"other", b"", 0));
    }
    assert_eq!(shard.write(first, increment(b"k", 1, 0)).code(), Code::SessionExpired, "the session is gone");
    assert_eq!(count(&mut shard, "a"), Ok(1));
}

#[test]
fn full_shard_refuses_new_keys_and_neither_forgets_one_nor_evicts_a_session() {
    let limits = KvLimits { session_rows_max: 4, idempotency_bytes_max: 1000, ..KvLimits::default() };
    let mut shard = Shard::new(limits);
    let ordinary = shard.cluster.fresh_id();
    let gateway = shard.cluster.fresh_id();
    shard.write(ordinary, increment(b"other", 1, 0));
    let mut results = Vec::new();
    for seq in 1..=40 {
        shard.cluster.now_ms += 3000;
        shard.cluster.next_idempotency_key = named(&seq.to_string());
        let id = WriteId { seq, issued_at_ms: shard.cluster.now_ms, ..gateway };
        results.push(value(&shard.write(id, increment(b"k", 1, 0))));
    }
    let accepted = results.iter().take_while(|result| result.is_ok()).count();
    assert!((10..20).contains(&accepted), "{results:?}");
    assert!(
        results[accepted..].iter().all(|result| *result == Err(Code::IdempotencyKeysFull)),
        "{results:?}"
    );
    assert_eq!(
        value(&shard.write(ordinary, increment(b"other", 1, 0))),
        Ok(1),
        "the old session still answers"
    );
    assert_eq!(value(&shard.run(increment(b"other", 1, 0))), Ok(2));
    assert_eq!(count(&mut shard, "1"), Ok(1));

    let retry_after_ms = send(&mut shard, named("new"), delete(b"k")).retry_after_ms;
    shard.cluster.now_ms += retry_after_ms - 1;
    assert_eq!(count(&mut shard, "new"), Err(Code::IdempotencyKeysFull));
    shard.cluster.now_ms += 1;
    assert!(count(&mut shard, "new").is_ok());
    assert_eq!(count(&mut shard, "2"), Ok(2));
}

#[test]
fn ordinary_writes_remove_expired_records_in_bounded_batches() {
    let mut shard = Shard::new(KvLimits::default());
    (0..70).for_each(|name| assert!(count(&mut shard, &name.to_string()).is_ok()));
    shard.cluster.now_ms += DAY_MS;
    for left in [6, 0] {
        shard.run(put(b"other", b"", 0));
        assert_eq!(records(shard.serving()).len(), left);
    }
}

#[test]
fn records_that_expire_or_are_replaced_at_any_step_of_a_move_arrive_correctly() {
    for steps in 0.. {
        let mut shard = Shard::new(KvLimits { seal_threshold_bytes: 0, ..KvLimits::default() });
        (0..4).for_each(|name| assert!(count(&mut shard, &name.to_string()).is_ok()));
        shard.start_move();
        (0..steps).for_each(|_| shard.step());
        if shard.cluster.groups[0].leader.kv.phase(ShardId(0)) != ShardPhase::BePulling && steps > 0 {
            assert!(steps > 4, "the move took only {steps} steps");
            return;
        }
        assert_eq!(count(&mut shard, "4"), Ok(5));
        shard.cluster.now_ms += DAY_MS;
        assert_eq!((count(&mut shard, "0"), count(&mut shard, "5")), (Ok(6), Ok(7)));
        shard.cluster.settle();
        assert_eq!(shard.serving().leader.kv.gid(), GroupId(2));
        let after = ["0", "5", "1", "4"].map(|name| count(&mut shard, name));
        assert_eq!(after, [Ok(6), Ok(7), Ok(8), Ok(9)], "after {steps} steps");
    }
}

#[test]
fn restore_into_other_shard_counts_keeps_each_record_once_and_with_its_key() {
    let write_all = |cluster: &mut TestCluster| {
        for key in (0..12).map(|number| format!("key{number}")) {
            cluster.next_idempotency_key = named("a");
            let reply = cluster.write(GroupId(1), key.as_bytes(), None, increment(key.as_bytes(), 1, 0));
            assert_eq!(value(&reply), Ok(1), "{key} of {} shards", cluster.shards);
        }
    };
    let mut old = new_cluster(3, 1);
    write_all(&mut old);
    for shards in [1, 8] {
        let mut new = TestCluster { next_client: old.next_client, ..new_cluster(shards, 1) };
        restore(&old, &mut new);
        new.groups[0].commit(PUBLISH);
        write_all(&mut new);
        assert_eq!(records(&new.groups[0]).len(), 12);
    }
}

#[test]
fn record_keeps_its_lifetime_through_a_clock_reset_and_a_restore() {
    let mut shard = Shard::new(KvLimits::default());
    shard.cluster.now_ms += DAY_MS;
    shard.run(put(b"other", b"", 0));
    shard.cluster.now_ms -= DAY_MS;
    assert_eq!(shard.reset(), Code::Ok);
    shard.cluster.now_ms += 1;
    assert_eq!(count(&mut shard, "a"), Ok(1));
    shard.dump_and_restore();
    shard.cluster.now_ms += WINDOW_MS;
    assert_eq!(count(&mut shard, "a"), Ok(1));
    shard.cluster.now_ms += WINDOW_MS;
    assert_eq!(count(&mut shard, "a"), Ok(2));
}

#[test]
fn leader_that_distrusts_its_clock_answers_repeats_but_takes_no_new_key() {
    let mut shard = Shard::new(KvLimits::default());
    assert_eq!(count(&mut shard, "a"), Ok(1));
    shard.cluster.has_trusted_clocks = false;
    assert_eq!((count(&mut shard, "a"), count(&mut shard, "b")), (Ok(1), Err(Code::NotReady)));
}

/// Dumps contain these. If one changed, a repeat after a restore would be applied again.
#[test]
fn record_identities_are_stable() {
    let mut shard = Shard::new(KvLimits::default());
    assert_eq!(count(&mut shard, "a"), Ok(1));
    let hex: String = records(shard.serving())[0].iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, "1dcd5bd99c1026399efb24fb0765f9167b5a");
}

#[test]
fn user_fills_only_its_share_of_the_records_also_after_a_move_and_a_restore() {
    let mut shard = Shard::new(KvLimits { idempotency_bytes_max: 1000, ..KvLimits::default() });
    shard.cluster.account = 1;
    let accepted = (0..20).filter(|name| count(&mut shard, &name.to_string()).is_ok()).count();
    assert!((5..9).contains(&accepted), "{accepted}");
    shard.complete_move();
    assert_eq!(count(&mut shard, "new"), Err(Code::IdempotencyKeysFull));
    assert_eq!(count(&mut shard, "0"), Ok(1), "a repeat is still answered");
    shard.cluster.account = 2;
    assert!(count(&mut shard, "other").is_ok());

    let held = |shard: &mut Shard| -> Vec<_> {
        let usages = shard.serving().leader.kv.largest_usages(0);
        usages.into_iter().map(|(resource, usage)| (resource, usage.account, usage.held)).collect()
    };
    let before = held(&mut shard);
    assert_eq!(before.len(), 2, "{before:?}");
    shard.dump_and_restore();
    assert_eq!(held(&mut shard), before);
}

#[test]
fn share_holds_five_replies_of_16_kib_per_second() {
    let limits = KvLimits::default();
    let bytes = 5 * (16 + 1) * 1024 * limits.idempotency_retention_ms / 1000;
    assert!(bytes < flotilla_types::shares::share(limits.idempotency_bytes_max, 0));
}

#[test]
fn flood_of_sessions_from_the_future_neither_expires_nor_blocks_another_user() {
    let mut shard = Shard::new(KvLimits { session_rows_max: 16, ..KvLimits::default() });
    shard.cluster.account = 1;
    let first = shard.cluster.fresh_id();
    assert_eq!(value(&shard.write(first, increment(b"k", 1, 0))), Ok(1));

    shard.cluster.account = 2;
    for index in 0..40 {
        let id = WriteId { issued_at_ms: first.issued_at_ms + 59_000, ..shard.cluster.fresh_id() };
        let expected = if index < 7 { Code::Ok } else { Code::Overloaded };
        assert_eq!(shard.write(id, put(b"other", b"", 0)).code(), expected, "write {index}");
    }
    shard.cluster.account = 1;
    assert_eq!(value(&shard.write(first, increment(b"k", 1, 0))), Ok(1));
    assert_eq!(value(&shard.run(increment(b"k", 1, 0))), Ok(2));

    // Old sessions are evicted long before their hour is over, and a late retry is not applied again.
    shard.cluster.now_ms += WINDOW_MS;
    shard.cluster.account = 2;
    assert_eq!(shard.run(put(b"other", b"", 0)).code(), Code::Ok);
    assert_eq!(shard.write(first, increment(b"k", 1, 0)).code(), Code::SessionExpired);
}

fn read_and_append() -> OpKind {
    use flotilla_shardkv_testkit::cluster::{append, atomic, get};
    atomic(vec![get(b"k"), append(b"k", b"x")])
}

#[test]
fn large_reply_answers_a_retry_and_a_repeat_after_a_move_and_a_restore() {
    let mut shard = Shard::new(KvLimits::default());
    shard.run(put(b"k", &vec![7; 300_000], 0));
    let id = shard.cluster.fresh_id();
    shard.cluster.next_idempotency_key = named("a");
    let first = shard.write(id, read_and_append());
    assert_eq!(first.results[0].value.as_ref().map(|value| value.len()), Some(300_000));
    shard.complete_move();
    shard.dump_and_restore();
    for again in [shard.write(id, read_and_append()), send(&mut shard, named("a"), read_and_append())] {
        assert!(again.results[0].value == first.results[0].value);
    }
}

#[test]
fn large_replies_are_bounded_without_expiring_or_blocking_small_writes() {
    // Each reply has an extra weight of 8.
    for (account, admitted) in [(0, 4), (1, 2)] {
        let mut shard = Shard::new(KvLimits { session_rows_max: 32, ..KvLimits::default() });
        let first = shard.cluster.fresh_id();
        assert_eq!(value(&shard.write(first, increment(b"n", 1, 0))), Ok(1));
        shard.run(put(b"k", &vec![7; 128 * 1024], 0));
        shard.cluster.account = account;
        for index in 0..6 {
            let expected = if index < admitted { Code::Ok } else { Code::Overloaded };
            assert_eq!(shard.run(read_and_append()).code(), expected, "{account}: {index}");
        }
        assert_eq!(shard.get("k").map(|value| value.len()), Some(128 * 1024 + admitted));
        shard.cluster.account = 2;
        assert_eq!(value(&shard.write(first, increment(b"n", 1, 0))), Ok(1));
        assert_eq!(value(&shard.run(increment(b"n", 1, 0))), Ok(2));

        shard.cluster.account = account;
        shard.cluster.now_ms += WINDOW_MS;
        let codes = [(); 2].map(|()| shard.run(read_and_append()).code());
        assert_eq!(codes[1], Code::Ok, "the first attempt evicts the old sessions");
    }
}
