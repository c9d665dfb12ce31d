//! A hold keeps its keys from expiring, but no one sees a key after its deadline or after its expiry.

use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::feed::RenewFeeds;
use flotilla_shardkv::api::freeze::{Freeze, SetFence, Thaw};
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::txn::Condition;
use flotilla_shardkv::api::{Code, GracePeriod, HoldExpiry, LockMode, Query, QueryResult, ScanQuery, Txn};
use flotilla_shardkv::{is_expiry_conflict, merge_evaluations};
use flotilla_shardkv_testkit::cluster::txn::{compare, txn};
use flotilla_shardkv_testkit::cluster::{expire, get, keep_alive, put, to_bytes};
use flotilla_types::cluster_version::{SECOND, THIRD};
use flotilla_types::limits::{TXN_KEYS_MAX, TxnLimits};
use flotilla_types::{ShardConfig, ShardId};

use super::{A, A2, A3, B, Fixture, P, P2, SHARDS, ops, text};

const HOLDER: u64 = 7;
const TTL_MS: u64 = 100;
const FROZEN_MS: u64 = 20_000;

impl Fixture {
    /// Returns a shard 0 that has a change feed, and so removes every expired key that is not held.
    fn with_watched_shard() -> Self {
        let mut fixture = Self::new();
        let now_ms = fixture.cluster.now_ms;
        let renewal = RenewFeeds { shards: vec![0], now_ms, keep_ms: 60_000, keep_bytes: 1 << 20 };
        fixture.serving(0).commit(Kind::RenewFeeds(renewal));
        fixture
    }

    /// Returns a shard 0 in which `A` and `A2` are held and due, while `A3` has expired and been removed.
    fn with_hold() -> Self {
        let mut fixture = Self::with_watched_shard();
        fixture.put_expiring(&[A, A2, A3]);
        fixture.hold(HOLDER, 0, &[A, A2]);
        fixture.cluster.now_ms += TTL_MS;
        assert_eq!(fixture.sweep(), 2);
        fixture
    }

    /// Returns a shard 0 in which `A` and `A2` became due during a freeze that has just ended.
    fn after_thaw() -> Self {
        let mut fixture = Self::new();
        fixture.put_expiring(&[A, A2]);
        let now_ms = fixture.cluster.now_ms;
        let group = fixture.serving(0);
        let config = group.leader.kv.config().get();
        let freeze = Freeze { freeze: 1, migration: 1, config, lease_ms: 1, now_ms, writes_wait: false };
        assert_eq!(group.commit(Kind::Freeze(freeze)).code(), Code::Ok);
        let now_ms = now_ms + FROZEN_MS;
        group.commit(Kind::Thaw(Thaw { freeze: 1, now_ms }));
        fixture.cluster.now_ms = now_ms;
        fixture
    }

    fn put_expiring(&mut self, keys: &[&[u8]]) {
        for key in keys {
            self.write(put(key, b"v", TTL_MS));
        }
    }

    fn hold(&mut self, holder: u64, account: u64, keys: &[&[u8]]) {
        let keys = keys.iter().copied().map(to_bytes).collect();
        let hold = HoldExpiry { holder, keys, now_ms: self.cluster.now_ms, account, ..HoldExpiry::default() };
        self.serving(0).commit(Kind::HoldExpiry(hold));
    }

    /// Raises the cluster version of the group that serves shard 0.
    fn finalize(&mut self, cluster_version: u32) {
        let latest = self.cluster.configs.last().expect("a config").clone();
        self.serving(0).commit(Kind::Reconfigure(ShardConfig {
            num: latest.num + 1,
            cluster_version,
            ..latest
        }));
    }

    /// Sends `requests` with the timestamp of the hold.
    fn while_paused<T>(&mut self, requests: impl FnOnce(&mut Self) -> T) -> T {
        self.cluster.now_ms -= TTL_MS;
        let result = requests(self);
        self.cluster.now_ms += TTL_MS;
        result
    }

    /// Expires and removes enough keys of shard 0 to raise all its bounds by key hash.
    fn expire_many_keys(&mut self) {
        let puts = (0..200).map(|index| put(format!("{{b}}{index}").as_bytes(), b"", TTL_MS));
        self.write(OpKind::Txn(ops(puts.collect())));
        self.cluster.now_ms += TTL_MS;
        self.sweep();
    }

    /// Returns whether a read of `key` and `P` is refused.
    fn conflicts_with_p(&mut self, key: &[u8]) -> bool {
        let read = ops(vec![get(key), get(P)]);
        let parts = read.split(SHARDS).into_iter();
        let evaluations = parts.map(|(shard, part)| (shard, self.vote(part).evaluation)).collect();
        is_expiry_conflict(&merge_evaluations(&read, SHARDS, &evaluations))
    }

    fn values_for_holder(&mut self) -> [String; 2] {
        self.while_paused(|fixture| [A, A2].map(|key| fixture.value(key)))
    }
}

#[test]
fn holder_commits_after_the_deadline_while_readers_wait() {
    let mut fixture = Fixture::with_hold();
    fixture.write(put(A3, b"other", 0));
    fixture.hold(HOLDER + 1, 0, &[]);
    assert_eq!(fixture.value(A3), "other");
    let held = QueryResult::Held { key: to_bytes(A), holder: HOLDER };
    assert_eq!(fixture.read(A, LockMode::Wait), held);
    assert_eq!(fixture.read_txn(ops(vec![get(A)])), held);
    let scan = ScanQuery { shards: vec![ShardId(0)], ..ScanQuery::default() };
    let query = Query::Scan { scan, now_ms: fixture.cluster.now_ms };
    assert_eq!(fixture.serving(0).leader.query(query), held);

    let exists = vec![compare(A, Condition::Exists(true)), compare(A2, Condition::Exists(true))];
    fixture.while_paused(|fixture| {
        assert!(fixture.vote(txn(exists.clone(), Vec::new(), Vec::new())).evaluation.compares_hold);
        let renewal = txn(exists, vec![expire(A, TTL_MS)], Vec::new());
        assert_eq!(fixture.write(OpKind::Txn(renewal)).code(), Code::Ok);
    });
    fixture.hold(HOLDER, 0, &[]);
    assert_eq!([A, A2].map(|key| fixture.value(key)), ["v", "-"]);
    assert_eq!(fixture.sweep(), 2);
}

#[test]
fn later_write_sees_the_expiry_of_its_key_and_then_so_does_the_holder() {
    let writes: [fn(&mut Fixture) -> Code; 3] = [
        |fixture| fixture.write(expire(A, TTL_MS)).code(),
        |fixture| fixture.write(OpKind::Txn(ops(vec![get(A), expire(A3, 1)]))).results[0].code(),
        |fixture| fixture.run(ops(vec![get(A), put(P, b"", 0)])).results[0].code(),
    ];
    for write in writes {
        let mut fixture = Fixture::with_hold();
        assert_eq!(write(&mut fixture), Code::NoKey);
        fixture.while_paused(|fixture| fixture.hold(HOLDER, 0, &[A]));
        assert_eq!(fixture.values_for_holder(), ["-", "v"]);
        assert_eq!(fixture.sweep(), 1);
    }
}

#[test]
fn hold_ends_with_a_new_attempt_a_freeze_a_move_or_its_age() {
    let ends: [fn(&mut Fixture); 4] = [
        |fixture| fixture.hold(HOLDER, 0, &[A, A2]),
        |fixture| fixture.freeze(1),
        |fixture| {
            fixture.move_to([2, 2, 3]);
        },
        |fixture| {
            fixture.cluster.now_ms += 10_000;
            assert_eq!(fixture.sweep(), 0);
        },
    ];
    for end in ends {
        let mut fixture = Fixture::with_hold();
        assert_eq!(fixture.values_for_holder(), ["v", "v"]);
        end(&mut fixture);
        assert_eq!(fixture.values_for_holder(), ["-", "-"]);
    }
}

#[test]
fn hold_lasts_for_as_long_as_it_is_renewed() {
    let mut fixture = Fixture::with_hold();
    fixture.finalize(THIRD);
    for _ in 0..6 {
        fixture.cluster.now_ms += 9000;
        assert_eq!(fixture.sweep(), 2);
        let now_ms = fixture.cluster.now_ms;
        let renewal = HoldExpiry { holder: HOLDER, now_ms, renews: true, ..HoldExpiry::default() };
        fixture.serving(0).commit(Kind::HoldExpiry(renewal));
    }
    fixture.cluster.now_ms += 10_000;
    assert_eq!(fixture.sweep(), 0);
}

#[test]
fn user_holds_the_keys_of_the_largest_transaction_from_version_3_on() {
    let others: Vec<String> = (1..TxnLimits::LARGE.keys).map(|index| format!("{{b}}{index}")).collect();
    let keys: Vec<&[u8]> = others.iter().map(String::as_bytes).chain([A]).collect();
    for (cluster_version, rows_left) in [(SECOND, 0), (THIRD, 1)] {
        let mut fixture = Fixture::with_watched_shard();
        fixture.finalize(cluster_version);
        fixture.put_expiring(&[A]);
        keys.chunks(TXN_KEYS_MAX).for_each(|keys| fixture.hold(HOLDER, 1, keys));
        fixture.cluster.now_ms += TTL_MS;
        assert_eq!(fixture.sweep(), rows_left);
    }
}

#[test]
fn intent_applies_its_vote_after_the_hold_has_ended() {
    let mut fixture = Fixture::with_hold();
    fixture.while_paused(|fixture| fixture.committed(ops(vec![expire(A, TTL_MS), put(P, b"", 0)])));
    fixture.hold(HOLDER, 0, &[]);
    assert_eq!(fixture.sweep(), 1);
    assert!(matches!(fixture.read(A, LockMode::WaitUpTo(0)), QueryResult::Reply(it) if text(&it) == "v"));
    fixture.cluster.resolve_txns();
    assert_eq!(fixture.value(A), "v");
}

#[test]
fn user_with_too_many_holds_leaves_capacity_for_another() {
    let mut fixture = Fixture::with_watched_shard();
    fixture.put_expiring(&[A, A2]);
    (100..220).for_each(|holder| fixture.hold(holder, 1, &[A3]));
    fixture.hold(1, 1, &[A]);
    fixture.hold(2, 2, &[A2]);
    fixture.cluster.now_ms += TTL_MS;
    assert_eq!(fixture.sweep(), 1);
    assert_eq!(fixture.values_for_holder(), ["-", "v"]);
}

#[test]
fn holder_cannot_see_a_held_key_together_with_the_expiry_of_its_twin() {
    let mut fixture = Fixture::with_hold();
    fixture.while_paused(|fixture| {
        for (other, is_refused) in [(A3, true), (A2, false), (&b"{b}never"[..], false)] {
            let read = ops(vec![get(A), get(other)]);
            let evaluations = [(ShardId(0), fixture.vote(read.clone()).evaluation)].into();
            assert_eq!(is_expiry_conflict(&merge_evaluations(&read, SHARDS, &evaluations)), is_refused);
            let write = OpKind::Txn(ops(vec![get(A), get(other), put(b"{b}out", b"v", 0)]));
            assert_eq!(is_expiry_conflict(&fixture.write(write)), is_refused);
            assert_eq!(fixture.value(b"{b}out") == "-", is_refused);
        }
        let overwrite = OpKind::Txn(ops(vec![get(A), put(A3, b"", 0)]));
        assert!(is_expiry_conflict(&fixture.write(overwrite)), "a put reports whether its key existed");
    });
}

#[test]
fn commit_is_refused_if_a_common_deadline_has_passed_since_the_vote() {
    fn replace(fixture: &mut Fixture) {
        fixture.write(put(P, b"new", 0));
    }
    let changes: [fn(&mut Fixture); 3] = [
        |_| {},
        replace,
        |fixture| {
            replace(fixture);
            fixture.assign([1, 2, 2]);
            fixture.while_paused(|fixture| fixture.cluster.settle());
        },
    ];
    for change in changes {
        let mut fixture = Fixture::new();
        fixture.put_expiring(&[A, P]);
        fixture.cluster.now_ms += TTL_MS;
        change(&mut fixture);
        let both = ops(vec![get(A), get(P), put(A2, b"v", 0)]);
        let attempt = fixture.while_paused(|fixture| fixture.prepared(both.clone()));
        assert!(is_expiry_conflict(&fixture.cluster.commit_attempt(&attempt).0));
        fixture.cluster.resolve_txns();
        assert_eq!(fixture.value(A2), "-");
        assert_eq!(fixture.run(both).results[0].code(), Code::NoKey);
    }
}

#[test]
fn hold_advances_to_a_time_before_that_of_its_shard() {
    let mut fixture = Fixture::with_hold();
    for (earlier_ms, value) in [(1, "v"), (0, "-"), (1, "-")] {
        let now_ms = fixture.cluster.now_ms - earlier_ms;
        let keys = vec![to_bytes(A), to_bytes(A2)];
        let advance = HoldExpiry { holder: HOLDER, keys, now_ms, advances: true, ..HoldExpiry::default() };
        fixture.serving(0).commit(Kind::HoldExpiry(advance));
        assert_eq!(fixture.values_for_holder(), [value; 2]);
    }
    assert_eq!(fixture.sweep(), 0);
}

#[test]
fn holder_can_read_an_absent_key_however_many_others_have_expired() {
    let mut fixture = Fixture::new();
    let others = (0..200).map(|index| put(format!("{{b}}{index}").as_bytes(), b"", TTL_MS));
    fixture.write(OpKind::Txn(ops(others.chain([put(A, b"v", TTL_MS)]).collect())));
    fixture.hold(HOLDER, 0, &[A]);
    fixture.cluster.now_ms += TTL_MS;
    assert_eq!(fixture.sweep(), 201);
    let write = OpKind::Txn(ops(vec![get(A), get(A2), put(A3, b"", 0)]));
    assert_eq!(fixture.while_paused(|fixture| fixture.write(write)).code(), Code::Ok);
    fixture.hold(HOLDER, 0, &[]);
    assert_eq!(fixture.sweep(), 1);
}

#[test]
fn renewal_after_a_thaw_finds_its_key_whatever_came_first() {
    let mut fixture = Fixture::after_thaw();
    fixture.cluster.now_ms += 400;
    fixture.write(put(A3, b"v", 0));
    assert_eq!(fixture.sweep(), 3);
    assert_eq!(fixture.value(A), "v");
    assert_eq!(fixture.write(get(A)).ttl_ms, 600);
    let scan = ScanQuery { shards: vec![ShardId(0)], ..ScanQuery::default() };
    let now_ms = fixture.cluster.now_ms;
    assert_eq!(fixture.serving(0).leader.page(scan, now_ms).rows.len(), 3);
    let exists = txn(vec![compare(A, Condition::Exists(true))], Vec::new(), Vec::new());
    assert!(fixture.vote(exists).evaluation.compares_hold);

    let renewed = fixture.write(expire(A, 5000));
    assert_eq!((renewed.ttl_ms, renewed.expires_at_ms), (5000, fixture.cluster.now_ms + 5000));
    fixture.cluster.now_ms += 600;
    assert_eq!(fixture.sweep(), 2);
    assert_eq!([A, A2].map(|key| fixture.value(key)), ["v", "-"]);
}

#[test]
fn grace_period_protects_other_keys_and_leaves_an_older_hold_alone() {
    for mut fixture in [Fixture::new(), Fixture::with_watched_shard()] {
        for (key, ttl_ms) in [(A, TTL_MS / 2), (A2, TTL_MS / 2), (A3, TTL_MS)] {
            fixture.write(put(key, b"v", ttl_ms));
        }
        fixture.hold(HOLDER, 0, &[A, A2]);
        fixture.cluster.now_ms += TTL_MS / 2;
        assert_eq!(fixture.sweep(), 3);
        let now_ms = fixture.cluster.now_ms;
        assert!(fixture.serving(0).leader.kv.may_expire_by(ShardId(0), now_ms + TTL_MS));
        fixture.serving(0).commit(Kind::GracePeriod(GracePeriod { shards: vec![0], now_ms, grace_ms: 300 }));
        fixture.cluster.now_ms += TTL_MS / 2;
        assert_eq!(fixture.sweep(), 3);
        assert_eq!(fixture.values_for_holder(), ["v"; 2]);
        assert_eq!(fixture.write(expire(A3, 5000)).code(), Code::Ok);
        fixture.hold(HOLDER, 0, &[]);
        fixture.cluster.now_ms += 300;
        assert_eq!(fixture.sweep(), 1);
    }
}

#[test]
fn stale_transaction_fails_its_comparisons_only_in_a_grace_period() {
    let mut fixture = Fixture::after_thaw();
    let stale_after_ms = fixture.cluster.now_ms;
    for (later_ms, code) in [(0, Code::Ok), (1, Code::CompareFailed), (1000, Code::Ok)] {
        fixture.cluster.now_ms += later_ms;
        let write = txn(vec![compare(A3, Condition::Exists(false))], vec![put(A, b"v", 0)], Vec::new());
        assert_eq!(fixture.write(OpKind::Txn(Txn { stale_after_ms, ..write })).code(), code);
    }
}

#[test]
fn export_has_the_keys_that_a_grace_period_keeps_alive() {
    let mut fixture = Fixture::after_thaw();
    let deadline_ms = fixture.cluster.now_ms - FROZEN_MS + TTL_MS;
    assert_eq!(fixture.write(get(A)).expires_at_ms, fixture.cluster.now_ms + 1000);
    for keys in [2, 0] {
        let replica = &fixture.serving(0).leader;
        let info = replica.kv.export_info(ShardId(0)).unwrap();
        assert_eq!(info.time_ms < deadline_ms, keys > 0);
        assert_eq!(replica.kv.export(&replica.engine.view(), ShardId(0), &[], &[1]).count(), keys);
        fixture.cluster.now_ms += 1000;
        fixture.write(get(A));
    }
}

#[test]
fn renewal_after_a_cancelled_cutover_finds_its_key_although_the_fence_came_in_a_grace_period() {
    let mut fixture = Fixture::after_thaw();
    fixture.write(put(A3, b"v", 0));
    // The repeated lift must not extend the grace period.
    for lift in [false, true, true] {
        let fence = SetFence { cutover: 2, lift, config: 1, now_ms: fixture.cluster.now_ms };
        assert_eq!(fixture.serving(0).commit(Kind::SetFence(fence)).code(), Code::Ok);
        fixture.cluster.now_ms += 2000;
    }
    assert_eq!(fixture.write(expire(A, 5000)).code(), Code::Ok);
    fixture.cluster.now_ms += 1000;
    assert_eq!(fixture.write(expire(A2, 5000)).code(), Code::NoKey);
}

#[test]
fn further_freezes_do_not_shorten_a_grace_period_or_extend_it_for_ever() {
    let mut fixture = Fixture::after_thaw();
    for (id, frozen_ms, value) in [(2, 0, "v"), (3, 50_000, "v"), (4, 0, "-")] {
        let now_ms = fixture.cluster.now_ms;
        let freeze = Freeze { freeze: id, migration: id, config: 1, lease_ms: 1, now_ms, writes_wait: true };
        assert_eq!(fixture.serving(0).commit(Kind::Freeze(freeze)).code(), Code::Ok);
        fixture.serving(0).commit(Kind::Thaw(Thaw { freeze: id, now_ms: now_ms + frozen_ms }));
        fixture.cluster.now_ms += frozen_ms + 500;
        assert_eq!(fixture.value(A), value);
    }
}

#[test]
fn renewal_after_the_grace_period_finds_its_key_expired() {
    let mut fixture = Fixture::after_thaw();
    fixture.cluster.now_ms += 1000;
    assert!(matches!(fixture.read(A, LockMode::Wait), QueryResult::Held { .. }));
    assert_eq!(fixture.write(expire(A, 5000)).code(), Code::NoKey);
    assert_eq!(fixture.while_paused(|fixture| fixture.value(A2)), "-");
}

#[test]
fn frozen_key_is_readable_except_together_with_an_expired_twin() {
    let mut fixture = Fixture::new();
    fixture.put_expiring(&[A, P]);
    fixture.freeze(1);
    fixture.cluster.now_ms += TTL_MS;
    assert_eq!([A, P].map(|key| fixture.value(key)), ["v", "-"]);
    for (other, code) in [(P, Code::Overloaded), (P2, Code::Ok)] {
        let read = ops(vec![get(A), get(other)]);
        let parts = read.split(SHARDS).into_iter();
        let evaluations = parts.map(|(shard, part)| (shard, fixture.vote(part).evaluation)).collect();
        let reply = merge_evaluations(&read, SHARDS, &evaluations);
        assert_eq!((reply.code(), reply.message.contains("freeze")), (code, other == P));
    }
}

#[test]
fn frozen_key_is_readable_with_an_old_row_however_many_others_have_expired() {
    let mut fixture = Fixture::new();
    fixture.expire_many_keys();
    fixture.write(put(A, b"old", 0));
    fixture.cluster.now_ms += 20_000;
    fixture.put_expiring(&[A2, P]);
    fixture.write(put(A3, b"old", 10 * TTL_MS));
    fixture.freeze(3);
    fixture.expire_many_keys();
    fixture.write(put(A2, b"new", 0));
    assert_eq!([A, A2, A3].map(|key| fixture.conflicts_with_p(key)), [false, true, false]);
}

#[test]
fn row_with_which_an_intent_replaces_an_expired_one_does_not_count_as_old() {
    let mut fixture = Fixture::new();
    fixture.put_expiring(&[A, A2, P]);
    fixture.freeze(3);
    fixture.cluster.now_ms += TTL_MS;
    fixture.committed(ops(vec![put(A, b"new", 0), put(B, b"", 0)]));
    assert_eq!(fixture.sweep(), 1);
    fixture.cluster.resolve_txns();
    assert!(fixture.conflicts_with_p(A));
}

#[test]
fn put_whose_result_is_ignored_does_not_observe_an_expiry() {
    for (op, code) in [(put(A, b"new", 0), Code::Ok), (get(A), Code::Overloaded)] {
        let mut fixture = Fixture::new();
        fixture.put_expiring(&[A, P]);
        let write = Txn { ignores_created: true, ..ops(vec![op, put(A, b"last", 0), get(P)]) };
        let attempt = fixture.prepared(write);
        fixture.cluster.now_ms += TTL_MS;
        assert_eq!(fixture.cluster.commit_attempt(&attempt).0.code(), code);
    }
}

#[test]
fn keep_alive_after_a_thaw_saves_its_key_and_fails_the_second_round_of_a_read() {
    let mut fixture = Fixture::after_thaw();
    let first_round = fixture.vote(ops(vec![get(A)]));
    assert!(fixture.is_unchanged(&first_round));
    assert_eq!(fixture.write(keep_alive(A, 5000, 1)).ttl_ms, 5000);
    assert!(!fixture.is_unchanged(&first_round));
    fixture.cluster.now_ms += 4999;
    assert_eq!(fixture.sweep(), 1);
    assert_eq!([A, A2].map(|key| fixture.value(key)), ["v", "-"]);
}
