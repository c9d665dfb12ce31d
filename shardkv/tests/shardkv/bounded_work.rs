//! The work of a command, a log entry and a page of a scan is bounded by the stored data that it touches, not
//! by the size of the request.

use flotilla_shardkv::api::command::{Kind, MoveId, Tick};
use flotilla_shardkv::api::op::{Expected, Kind as OpKind};
use flotilla_shardkv::api::{
    Code, Freeze, LockMode, Query, QueryResult, Reply, ScanQuery, ShardStatus, WriteId,
};
use flotilla_shardkv::{Action, KvLimits, Options, ShardKv};
use flotilla_shardkv_testkit::cluster::{append, apply_entries, atomic, cas, delete, get, put, write_of};
use flotilla_shardkv_testkit::steps::txn_of;
use flotilla_types::limits::{TXN_OPS_MAX, VALUE_BYTES_MAX};
use flotilla_types::{
    Bytes, ConfigNum, GroupId, MemEngine, ShardConfig, ShardId, StateMachine, shard_of_key,
};

const NOW_MS: u64 = 1_000_000;
const MIB: usize = 1024 * 1024;

/// A group that serves every shard.
pub struct Group {
    pub kv: ShardKv,
    pub engine: MemEngine,
}

impl Group {
    fn new(shards: u32) -> Self {
        Self::with_limits(shards, KvLimits::default())
    }

    pub fn with_limits(shards: u32, limits: KvLimits) -> Self {
        let options = Options { limits, ..Options::new(GroupId(1), ConfigNum(1), shards) };
        let engine = MemEngine::default();
        let kv = ShardKv::open(&options, &engine.view());
        let mut group = Self { kv: kv.expect("an empty engine opens"), engine };
        group.apply(Kind::Reconfigure(ShardConfig {
            num: 1,
            shards: vec![1; shards as usize],
            cluster_version: 1,
        }));
        group
    }

    /// Returns a group with one shard whose keys `[0]`, `[1]` and so on have values of 1 MiB.
    fn with_large_values(count: u8, ttl_ms: u64) -> Self {
        let mut group = Self::new(1);
        for key in 0..count {
            let reply = group.apply(write(key.into(), put(&[key], &vec![7; MIB], ttl_ms)));
            assert_eq!(reply.code(), Code::Ok);
        }
        group
    }

    fn apply_entries(&mut self, entries: Vec<Vec<Kind>>) -> Vec<Reply> {
        apply_entries(&mut self.kv, &self.engine, entries)
    }

    fn apply(&mut self, kind: Kind) -> Reply {
        self.apply_entries(vec![vec![kind]]).remove(0)
    }

    fn query(&self, query: Query) -> QueryResult {
        self.kv.query(&self.engine.view(), query).expect("MemEngine is infallible")
    }

    fn status(&self) -> ShardStatus {
        let QueryResult::Status(mut status) = self.query(Query::Status) else { panic!("not a status") };
        status.shards.remove(0)
    }

    fn value(&self, key: &'static [u8]) -> Bytes {
        let result =
            self.query(Query::Get { shard: ShardId(0), key: key.into(), now_ms: 0, locks: LockMode::Wait });
        let QueryResult::Reply(reply) = result else { panic!("not a reply") };
        reply.value.expect("the key exists")
    }
}

fn write(client: u64, op: OpKind) -> Kind {
    write_at(0, client, NOW_MS, op)
}

/// Returns the first write of `client`.
pub fn write_at(shard: u32, client: u64, now_ms: u64, op: OpKind) -> Kind {
    Kind::Write(write_of(shard, WriteId { client, lane: 0, seq: 1, issued_at_ms: now_ms }, op, now_ms))
}

#[test]
fn appends_of_a_txn_extend_one_copy_and_leave_earlier_reads_intact() {
    let mut group = Group::new(1);
    let len = VALUE_BYTES_MAX - TXN_OPS_MAX;
    group.apply(write(1, put(b"large", &vec![7; len], 0)));
    let before = group.value(b"large");
    let suffix: Vec<u8> = (0..TXN_OPS_MAX).map(|index| index as u8).collect();
    let appends = suffix.iter().map(|byte| append(b"large", &[*byte])).collect();
    assert_eq!(group.apply(write(2, atomic(appends))).code(), Code::Ok);
    assert!(before.len() == len && group.value(b"large") == [&before[..], &suffix].concat());

    let ops = vec![append(b"k", b"a"), get(b"k"), append(b"k", b"b"), append(b"k", b"c"), get(b"k")];
    let replies = group.apply(write(3, atomic(ops))).results;
    assert_eq!(replies.into_iter().filter_map(|reply| reply.value).collect::<Vec<_>>(), ["a", "abc"]);
}

#[test]
fn txn_that_touches_too_much_stored_data_is_refused_and_changes_nothing() {
    let check = |keys_max: u8, op: fn(&[u8]) -> OpKind| {
        let mut group = Group::with_limits(1, KvLimits { touched_bytes_max: 4000, ..KvLimits::default() });
        for key in 0..=keys_max {
            group.apply(write(key.into(), put(&[key], &[7; 1000], 0)));
        }
        let digest = group.query(Query::Digest);
        let on_keys = |keys: u8| write(100, OpKind::Txn(txn_of((0..keys).map(|key| op(&[key])).collect())));
        let reply = group.apply(on_keys(keys_max + 1));
        assert!(reply.code() == Code::TooLarge && reply.message.contains("4000 bytes"), "{reply:?}");
        assert_eq!(group.query(Query::Digest), digest);
        assert!(group.apply(on_keys(keys_max)).is_outcome());
    };
    check(4, |key| append(key, b"x"));
    check(4, |key| cas(key, Some(Expected::Value("x".into())), None));
    // These do not keep the stored value in memory.
    check(32, |key| put(key, b"x", 0));
    check(32, delete);
    check(32, |key| cas(key, None, None));
}

#[test]
fn large_replies_and_their_retries_use_up_the_entry_budget() {
    let mut group = Group::with_limits(1, KvLimits { touched_bytes_max: 100_000, ..KvLimits::default() });
    group.apply(write(0, put(b"k", &[7; 1024], 0)));
    let large = |client| write(client, atomic([vec![get(b"k"); 64], vec![delete(b"other")]].concat()));
    for clients in [[1, 2, 3], [1, 1, 1]] {
        let replies = group.apply_entries(vec![clients.map(large).into()]);
        let codes: Vec<Code> = replies.iter().map(Reply::code).collect();
        assert_eq!(codes, [Code::Ok, Code::Ok, Code::Overloaded], "{clients:?}");
    }
}

#[test]
fn entry_budget_refuses_the_same_writes_however_entries_are_batched() {
    let entry = || (100..140).map(|client| write(client, append(&[0], b""))).collect::<Vec<_>>();
    let mut together = Group::with_large_values(1, 0);
    let mut apart = Group::with_large_values(1, 0);
    let replies = together.apply_entries(vec![entry(), entry()]);
    assert_eq!(replies, [apart.apply_entries(vec![entry()]), apart.apply_entries(vec![entry()])].concat());
    assert_eq!(together.query(Query::Digest), apart.query(Query::Digest));

    let codes: Vec<Code> = replies.iter().map(Reply::code).collect();
    assert_eq!(codes, [vec![Code::Ok; 32], vec![Code::Overloaded; 8], vec![Code::Ok; 40]].concat());
    assert_eq!(together.status().version, 1 + 40, "with the retries, each write is applied once");
}

#[test]
fn expire_command_removes_few_large_values_at_a_time() {
    let mut group = Group::with_large_values(3, 10);
    let keys_left = [(); 4].map(|()| {
        group.apply(Kind::Expire(Tick { shard: 0, now_ms: NOW_MS + 10 }));
        group.status().keys
    });
    assert_eq!(keys_left, [2, 1, 0, 0]);
}

#[test]
fn page_ends_after_reading_large_values_that_it_does_not_return() {
    let mut group = Group::with_large_values(20, 10);
    let page = |group: &Group, keys_only| {
        let scan = ScanQuery { shards: vec![ShardId(0)], keys_only, ..ScanQuery::default() };
        let query = Query::Scan { scan, now_ms: 0 };
        let QueryResult::Page(page) = group.query(query) else { panic!("not a page") };
        (page.rows.len(), page.next)
    };
    assert_eq!(page(&group, true), (8, Some(vec![8].into())));
    group.apply(Kind::Tick(Tick { shard: 0, now_ms: NOW_MS + 10 }));
    assert_eq!(page(&group, false), (0, Some(vec![8].into())), "the keys have expired");
}

#[test]
fn log_entry_evicts_one_batch_of_expired_sessions() {
    let mut group = Group::new(1);
    let entry = |clients: std::ops::Range<u64>, now_ms| {
        clients.map(|client| write_at(0, client, now_ms, put(b"k", b"v", 0))).collect::<Vec<_>>()
    };
    group.apply_entries(vec![entry(0..1000, NOW_MS)]);
    let later_ms = NOW_MS + 2 * 3_600_000;
    group.apply_entries(vec![entry(1000..1100, later_ms)]);
    assert_eq!(group.status().sessions, 1000 + 100 - 64);
    group.apply_entries((1100..1120).map(|client| entry(client..client + 1, later_ms)).collect());
    assert_eq!(group.status().sessions, 120, "later entries evict the rest");
}

#[test]
fn leader_attends_to_the_shards_that_expire_first() {
    let shards = 200;
    let mut group = Group::new(200);
    for shard in 0..shards {
        let mut keys = (0u32..).map(|number| number.to_string());
        let key = keys.find(|key| shard_of_key(key.as_bytes(), shards).get() == shard).expect("a key");
        group.apply(write_at(shard, 1, NOW_MS, put(key.as_bytes(), b"v", u64::from(1000 - shard))));
    }
    let expiring = |action| if let Action::Expire { shard } = action { Some(shard.get()) } else { None };
    let mut listed: Vec<u32> = group.kv.actions().into_iter().filter_map(expiring).collect();
    listed.sort_unstable();
    assert_eq!(listed, (shards - 64..shards).collect::<Vec<_>>());
}

#[test]
fn leader_pulls_a_bounded_number_of_waiting_shards_from_each_source_and_config() {
    let options = Options::new(GroupId(1), ConfigNum(1), 3000);
    let engine = MemEngine::default();
    let kv = ShardKv::open(&options, &engine.view()).expect("an empty engine opens");
    let mut group = Group { kv, engine };
    for (num, owners) in [(1, [2, 2, 3]), (2, [1, 2, 1]), (3, [1, 1, 1])] {
        let shards = owners.into_iter().flat_map(|gid| [gid; 1000]).collect();
        group.apply(Kind::Reconfigure(ShardConfig { num, shards, cluster_version: 1 }));
    }
    let pulled = |group: &Group| -> Vec<u32> {
        let shard = |action| if let Action::Pull { shard, .. } = action { Some(shard.get()) } else { None };
        group.kv.first_actions().into_iter().filter_map(shard).collect()
    };
    assert_eq!(pulled(&group), (0..64).chain(2000..2064).chain(1000..1064).collect::<Vec<_>>());
    let is_pull = |action: &&Action| matches!(action, Action::Pull { .. });
    assert_eq!(group.kv.actions().iter().filter(is_pull).count(), 3000);
    group.apply(Kind::AbandonMove(MoveId { shard: 0, config: 2 }));
    assert_eq!(pulled(&group)[..64], (1..65).collect::<Vec<_>>());
}

#[test]
fn only_commands_that_change_the_actions_wake_the_reconciler() {
    let mut group = Group::new(1);
    let config = |num, gid| Kind::Reconfigure(ShardConfig { num, shards: vec![gid], cluster_version: 1 });
    let expire = Kind::Expire(Tick { shard: 0, now_ms: NOW_MS + 5000 });
    for (step, command, is_same) in [
        ("a put", write(1, put(b"a", b"v", 0)), true),
        ("the first TTL", write(2, put(b"b", b"v", 2000)), false),
        ("another TTL", write(3, put(b"c", b"v", 1000)), true),
        ("the last expiry", expire, false),
        ("a config without moves", config(2, 1), false),
        ("the same config again", config(2, 1), true),
        ("a move", config(3, 2), false),
        ("a put while the shard moves away", write(4, put(b"a", b"w", 0)), true),
    ] {
        let before = group.kv.clone();
        group.apply(command);
        assert_eq!(flotilla_types::PerformanceHints::has_same_actions(&group.kv, &before), is_same, "{step}");
        assert_eq!(group.kv.actions() == before.actions(), is_same, "{step}");
    }
}

#[test]
fn leader_may_sleep_until_the_first_key_expires_unless_it_has_no_clock() {
    let mut group = Group::new(1);
    assert_eq!(group.kv.next_expiry_in_ms(ShardId(0), NOW_MS), None);
    group.apply(write(1, put(b"a", b"v", 2000)));
    let waits = [NOW_MS + 500, NOW_MS + 2000, 0].map(|now_ms| group.kv.next_expiry_in_ms(ShardId(0), now_ms));
    assert_eq!(waits, [Some(1500), None, None]);
}

#[test]
fn retries_of_a_large_reply_fill_a_log_entry_of_a_frozen_group() {
    let mut group = Group::with_limits(1, KvLimits { touched_bytes_max: 2 * MIB, ..KvLimits::default() });
    let request = write(1, atomic(vec![put(b"k", &vec![7; MIB], 0), get(b"k")]));
    group.apply(request.clone());
    group.apply(Kind::Freeze(Freeze { freeze: 1, config: 1, lease_ms: 1, ..Freeze::default() }));
    assert!(group.kv.is_frozen());
    let codes: Vec<_> = group.apply_entries(vec![vec![request; 3]]).iter().map(Reply::code).collect();
    assert_eq!(codes, [Code::Ok, Code::Ok, Code::Overloaded]);
}
