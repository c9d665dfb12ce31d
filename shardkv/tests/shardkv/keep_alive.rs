//! A keep-alive changes only a key's expiry time, and every copy of the key gets that change.

use flotilla_shardkv::KvLimits;
use flotilla_shardkv::api::command::{Kind, Write};
use flotilla_shardkv::api::freeze::{Freeze, SetFence, Thaw};
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::txn::Condition;
use flotilla_shardkv::api::{Code, Command, Query, QueryResult, Reply, WriteId};
use flotilla_shardkv::rows::RowKey;
use flotilla_shardkv_testkit::cluster::txn::{compare, txn};
use flotilla_shardkv_testkit::cluster::{apply_entries, atomic, expire, get, keep_alive, put, write_of};
use flotilla_types::shares::{Account, UNMETERED};
use flotilla_types::{Reader, ShardId};

use crate::archive::{Backup, start};
use crate::clock_reset::Shard;
use crate::collections::{PAGES, hidden_rows, list};
use crate::feed::UNLIMITED;

#[test]
fn keep_alive_only_extends_a_ttl_and_watchers_see_only_the_expiry() {
    let mut shard = Shard::new(KvLimits::default());
    shard.run(put(b"k", b"v", 50));
    shard.run(put(b"permanent", b"v", 0));
    shard.renew(UNLIMITED);
    for (op, code, version, ttl_ms) in [
        (keep_alive(b"k", 10, 0), Code::Ok, 1, 50),
        (keep_alive(b"k", 100, 1), Code::Ok, 1, 100),
        (keep_alive(b"k", 900, 2), Code::CompareFailed, 1, 0),
        (keep_alive(b"permanent", 10, 0), Code::Ok, 2, 0),
        (keep_alive(b"k", 0, 0), Code::Invalid, 0, 0),
        (atomic(vec![keep_alive(b"k", 900, 0)]), Code::Invalid, 0, 0),
        (atomic(vec![keep_alive(b"k", 9000, 0), put(b"k", b"hidden", 0)]), Code::Invalid, 0, 0),
    ] {
        let reply = shard.run(op.clone());
        assert_eq!((reply.code(), reply.version, reply.ttl_ms), (code, version, ttl_ms), "{op:?}");
        assert_eq!(reply.value, None, "the caller may lack permission to read");
    }
    shard.expire_after(99);
    assert_eq!(shard.run(get(b"k")).version, 1);
    assert_eq!(shard.events(2).unwrap(), "");
    shard.cluster.now_ms += 1;
    assert_eq!(shard.run(keep_alive(b"k", 100, 1)).code(), Code::NoKey);
    shard.expire_after(0);
    assert_eq!(shard.events(2).unwrap(), "4:Expired(k)");
}

#[test]
fn keep_alive_at_any_step_of_a_move_reaches_the_target_and_a_dump() {
    for steps in 0..12 {
        let mut shard = Shard::new(KvLimits::default());
        for key in [b"k", b"x", b"y", b"z"] {
            shard.run(put(key, &[0; 100], 50));
        }
        shard.start_move();
        (0..steps).for_each(|_| shard.step());
        let is_applied = shard.run(keep_alive(b"k", 900, 1)).code() == Code::Ok;
        shard.cluster.settle();
        shard.dump_and_restore();
        let read = shard.run(get(b"k"));
        assert_eq!((read.version, read.ttl_ms), (1, if is_applied { 900 } else { 50 }), "{steps}");
        assert_eq!(shard.run(keep_alive(b"k", 1000, 1)).ttl_ms, 1000, "a lock keeps its token");
        assert!(shard.run(put(b"k", b"next holder", 50)).version > 4);
    }
}

#[test]
fn continuous_backup_gets_the_keep_alive_of_any_value() {
    for (ops, pages) in
        [(vec![put(b"k", b"v", 0)], 0), (vec![put(b"k", &[0; 2000], 0)], 0), (list(b"k", 1), PAGES)]
    {
        let mut shard = Shard::new(KvLimits::default());
        shard.run(atomic(ops));
        shard.run(expire(b"k", 50));
        shard.serving().commit(start(UNLIMITED));
        let mut backup = Backup::dump(&shard.serving().leader, ShardId(0));
        assert_eq!(shard.run(keep_alive(b"k", 900, 0)).ttl_ms, 900);
        shard.expire_after(100);
        assert_eq!(backup.catch_up(&shard.serving().leader, 1), Ok(()));
        assert_eq!(hidden_rows(&shard.serving().leader), pages);
    }
}

#[test]
fn keep_alive_fails_only_a_comparison_of_the_expiry_time_also_after_a_clock_reset() {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    let mut shard = Shard::new(KvLimits::default());
    shard.cluster.now_ms += DAY_MS;
    shard.run(put(b"k", b"v", 50));
    shard.cluster.now_ms -= DAY_MS;
    assert_eq!(shard.reset(), Code::Ok);
    shard.cluster.now_ms += 10;
    let read = shard.run(get(b"k"));
    let codes = |shard: &mut Shard| {
        [Condition::Version(read.version), Condition::unchanged(read.version, read.expires_at_ms)]
            .map(|it| shard.run(OpKind::Txn(txn(vec![compare(b"k", it)], Vec::new(), Vec::new()))).code())
    };
    assert_eq!(codes(&mut shard), [Code::Ok, Code::Ok]);
    assert_eq!(shard.run(keep_alive(b"k", 900, 0)).ttl_ms, 900);
    assert_eq!(codes(&mut shard), [Code::Ok, Code::CompareFailed]);
}

fn freeze(shard: &mut Shard, id: u64) {
    let now_ms = shard.cluster.now_ms;
    let freeze = Freeze { freeze: id, migration: id, config: 1, lease_ms: 1000, now_ms, writes_wait: true };
    assert_eq!(shard.serving().commit(Kind::Freeze(freeze)).code(), Code::Ok);
}

/// Ends a freeze without a grace period.
fn thaw(shard: &mut Shard, id: u64) {
    shard.serving().commit(Kind::Thaw(Thaw { freeze: id, now_ms: 0 }));
}

// `Group::commit` asserts that the shard's rows do not change before the last thaw.
#[test]
fn keep_alive_with_a_version_succeeds_during_a_freeze_and_is_applied_by_the_last_thaw() {
    let mut shard = Shard::new(KvLimits::default());
    shard.run(put(b"k", &[0; 1023], 50));
    shard.run(put(b"l", &[0; 1024], 50));
    shard.run(put(b"expired", b"v", 5));
    shard.cluster.now_ms += 10;
    freeze(&mut shard, 1);
    freeze(&mut shard, 2);
    shard.cluster.now_ms += 500;
    for (op, code, ttl_ms) in [
        (keep_alive(b"k", 100, 1), Code::Ok, 100),
        (keep_alive(b"k", 10, 1), Code::Ok, 100),
        (keep_alive(b"k", 900, 2), Code::CompareFailed, 0),
        (keep_alive(b"k", 900, 0), Code::ReadOnly, 0),
        (keep_alive(b"l", 900, 2), Code::ReadOnly, 0),
        (keep_alive(b"expired", 900, 3), Code::NoKey, 0),
    ] {
        let reply = shard.run(op.clone());
        assert_eq!((reply.code(), reply.ttl_ms), (code, ttl_ms), "{op:?}");
    }
    for (op, is_beyond_limits) in [
        (keep_alive(b"l", 900, 2), true),
        (keep_alive(b"k", 900, 0), false),
        (keep_alive(b"k", 10, 1), false),
    ] {
        let reply = Reply { message: "reworded".to_owned(), ..shard.run(op.clone()) };
        let write = write_of(0, shard.cluster.fresh_id(), op, shard.cluster.now_ms);
        assert_eq!(shard.serving().leader.kv.is_deferral_refusal(&write, &reply), is_beyond_limits);
    }
    shard.cluster.has_trusted_clocks = false;
    assert_eq!(shard.run(keep_alive(b"k", 900, 1)).code(), Code::ReadOnly);
    shard.cluster.has_trusted_clocks = true;
    thaw(&mut shard, 1);
    thaw(&mut shard, 2);
    shard.expire_after(99);
    let read = shard.run(get(b"k"));
    assert_eq!((read.version, read.ttl_ms), (1, 1));
    assert_eq!(shard.get("l"), None);
}

#[test]
fn fence_waits_until_the_continuous_backup_can_get_the_deferred_keep_alives() {
    let mut shard = Shard::new(KvLimits::default());
    shard.run(put(b"k", b"v", 50));
    shard.serving().commit(start(UNLIMITED));
    freeze(&mut shard, 1);
    assert_eq!(shard.run(keep_alive(b"k", 900, 1)).code(), Code::Ok);
    let mut backup = Backup::dump(&shard.serving().leader, ShardId(0));
    let fence = SetFence { cutover: 2, lift: false, config: 1, now_ms: 0 };
    assert_eq!(shard.serving().commit(Kind::SetFence(fence)).code(), Code::NotReady);
    thaw(&mut shard, 1);
    assert_eq!(shard.serving().commit(Kind::SetFence(fence)).code(), Code::Ok);
    assert_eq!(shard.run(keep_alive(b"k", 2000, 1)).code(), Code::Fenced);
    assert_eq!(backup.catch_up(&shard.serving().leader, 1), Ok(()));
}

/// Applies `ops` in one batch and only on the leader, because `Group::commit` checks every row each time.
fn apply_all(shard: &mut Shard, account: Account, ops: impl IntoIterator<Item = OpKind>) -> Vec<Code> {
    let id = shard.cluster.fresh_id();
    let now_ms = shard.cluster.now_ms;
    let write = |(op, seq)| Kind::Write(Write { account, ..write_of(0, WriteId { seq, ..id }, op, now_ms) });
    let entry = ops.into_iter().zip(1..).map(write).collect();
    let leader = &mut shard.serving().leader;
    apply_entries(&mut leader.kv, &leader.engine, vec![entry]).iter().map(Reply::code).collect()
}

#[test]
fn freeze_defers_the_keep_alives_of_8192_keys_within_shares_and_keeps_renewing_those() {
    const KEYS: u64 = 8192;
    const SHARE: u64 = KEYS * 7 / 16;
    let mut shard = Shard::new(KvLimits::default());
    // Each key is named after its version.
    let key = |version: u64| version.to_string().into_bytes();
    let renew = |version| keep_alive(&key(version), 900, version);
    apply_all(&mut shard, UNMETERED, (1..=KEYS + 1).map(|version| put(&key(version), b"", 50)));
    let freeze = Freeze { freeze: 1, migration: 1, config: 1, lease_ms: 1000, ..Freeze::default() };
    shard.serving().leader.apply(&Command { kind: Some(Kind::Freeze(freeze)) });
    let codes = apply_all(&mut shard, 1, [1].into_iter().chain(1..=SHARE).map(renew));
    assert!(codes.iter().all(|code| *code == Code::Ok), "a repeat does not count");
    assert_eq!(apply_all(&mut shard, 1, [SHARE + 1, SHARE].map(renew)), [Code::ReadOnly, Code::Ok]);
    let id = shard.cluster.fresh_id();
    let write = Write { account: 1, ..write_of(0, id, renew(SHARE + 1), shard.cluster.now_ms) };
    let QueryResult::Reply(refusal) = shard.serving().leader.query(Query::PrecheckWrite(write)) else {
        panic!("the leader must keep the retries out of the log")
    };
    assert!(refusal.message.contains("this user's share of 3584 keys"), "{refusal:?}");
    assert_eq!(apply_all(&mut shard, 2, [renew(SHARE + 1)]), [Code::Ok]);
    let codes = apply_all(&mut shard, UNMETERED, (SHARE + 2..=KEYS).map(renew));
    assert!(codes.iter().all(|code| *code == Code::Ok), "an admin may take the rest");
    assert_eq!(apply_all(&mut shard, UNMETERED, [KEYS + 1, KEYS].map(renew)), [Code::ReadOnly, Code::Ok]);
    shard.serving().leader.apply(&Command { kind: Some(Kind::Thaw(Thaw { freeze: 1, now_ms: 0 })) });
    let ledger = shard.serving().leader.engine.view().get(&RowKey::DeferralLedger.encode()).unwrap();
    assert_eq!(ledger, None, "the next freeze starts with unused shares");
    shard.cluster.now_ms += 100;
    assert_eq!(apply_all(&mut shard, UNMETERED, [KEYS + 1, KEYS].map(renew)), [Code::NoKey, Code::Ok]);
}
