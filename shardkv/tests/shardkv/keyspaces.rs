//! Etcd keyspaces in a shard. `flotilla-keyspace` tests their rules, and these tests their storage. After
//! every command, the testkit checks the counts and indexes, and that a restarted replica is the same.

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_etcd_messages::keyspace::request::Kind as Call;
use flotilla_etcd_messages::keyspace::{
    CreateRequest, DeleteRequest, Empty, EventsRequest, Keyspace, Lease, PageRequest, Position, Request,
    Response, response,
};
use flotilla_etcd_messages::rpc::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RequestOp, TxnRequest, compare, request_op,
};
use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::freeze::{Freeze, Thaw};
use flotilla_shardkv::api::op::{Effect, KeyspaceOp, Kind as OpKind, Put};
use flotilla_shardkv::api::recovery::{FinishRefill, Pause, RecoveryStep, Reset, StepKind};
use flotilla_shardkv::api::restore::{OpenRestore, PublishRestore, RestoreRows};
use flotilla_shardkv::api::{Code, Command, IdempotencyKey, Query, QueryResult, Reply, ScanQuery, ValueType};
use flotilla_shardkv::{Action, KvLimits, Options, ShardKv};
use flotilla_shardkv_testkit::cluster::{
    self, Group, Replica, TestCluster, apply_entries, atomic, invariants, keep_alive, write_of,
};
use flotilla_types::clock::raised_counter;
use flotilla_types::cluster_version::{FIRST, THIRD};
use flotilla_types::keys::{RESERVED_START, database_prefix, keyspace_key, keyspaces_prefix};
use flotilla_types::state_machine::Outage;
use flotilla_types::{ConfigNum, GroupId, ShardConfig, ShardId, StateMachine, shard_of_key};
use proptest::prelude::*;
use prost::Message;

use crate::archive::{Backup, start};
use crate::clock_reset::Shard;
use crate::collections::hidden_rows;
use crate::feed::UNLIMITED;
use crate::restore::{RESTORE_ID, keys, restore};
use crate::standby::Pair;

const LEASE: i64 = 7;
const LEASE_MS: u64 = 2000;
const MINUTE_MS: u64 = 60_000;

fn header() -> Bytes {
    keyspace_key(b"tenant")
}

fn encode(call: Call) -> KeyspaceOp {
    let request = Request { kind: Some(call), is_copy: false };
    let effect = match flotilla_keyspace::effect(&request) {
        flotilla_keyspace::Effect::Reads => Effect::Reads,
        flotilla_keyspace::Effect::Removes => Effect::Removes,
        flotilla_keyspace::Effect::Adds => Effect::Adds,
    };
    KeyspaceOp { key: header(), request: request.encode_to_vec().into(), effect: effect.into() }
}

fn op(call: Call) -> OpKind {
    OpKind::Keyspace(encode(call))
}

fn decode(reply: Reply) -> Response {
    assert_eq!(reply.code(), Code::Ok, "{reply:?}");
    Response::decode(reply.value.expect("a response")).expect("a valid response")
}

fn failure(response: &Response) -> Option<Reason> {
    if let Some(response::Kind::Failure(failure)) = &response.kind { Some(failure.reason()) } else { None }
}

fn create(generation: u8) -> Call {
    Call::Create(CreateRequest { generation: vec![generation; 16].into(), ..CreateRequest::default() })
}

fn put_request(key: &str, value: &str, lease: i64) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), lease, ..PutRequest::default() }
}

fn put(key: &str, value: &str, lease: i64) -> Call {
    Call::Put(put_request(key, value, lease))
}

fn txn(compare: Vec<Compare>, request: request_op::Request) -> Call {
    Call::Txn(TxnRequest {
        compare,
        success: vec![RequestOp { request: Some(request) }],
        failure: Vec::new(),
    })
}

fn delete_all() -> Call {
    let all = DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: true };
    txn(Vec::new(), request_op::Request::RequestDeleteRange(all))
}

fn grant() -> Call {
    Call::Grant(LeaseGrantRequest { id: LEASE, ttl: (LEASE_MS / 1000).cast_signed() })
}

fn compact(revision: i64) -> Call {
    Call::Compact(CompactionRequest { revision, physical: false })
}

fn events_from(revision: i64) -> Call {
    let from = Some(Position { revision, sub: 0 });
    Call::Events(EventsRequest { from, bytes_max: 1 << 20, ..EventsRequest::default() })
}

fn query(replica: &Replica, op: KeyspaceOp, now_ms: u64) -> Reply {
    let shard = shard_of_key(&op.key, replica.options.shards);
    match replica.query(Query::Keyspace { shard, key: op.key, request: op.request, now_ms }) {
        QueryResult::Reply(reply) => reply,
        other => panic!("expected a reply: {other:?}"),
    }
}

/// Returns a shard with the keys `a` at revision 2 and `leased` at revision 3. An `Expire` removes four keys.
fn tenant() -> Shard {
    let mut shard = Shard::at_version(KvLimits { expire_keys_max: 4, ..KvLimits::default() }, THIRD);
    for call in [create(1), put("a", "1", 0), grant(), put("leased", "2", LEASE)] {
        assert_eq!(failure(&shard.call(call)), None);
    }
    shard
}

impl Shard {
    fn send(&mut self, op: OpKind) -> Reply {
        let gid = self.serving().leader.kv.gid();
        self.cluster.write(gid, &header(), None, op)
    }

    fn call(&mut self, call: Call) -> Response {
        decode(self.send(op(call)))
    }

    fn read(&mut self, call: Call) -> Response {
        let now_ms = self.cluster.now_ms;
        decode(query(&self.serving().leader, encode(call), now_ms))
    }

    fn keyspace(&mut self) -> Option<Keyspace> {
        self.read(Call::Describe(Empty {})).keyspace
    }

    fn revision(&mut self) -> i64 {
        self.keyspace().expect("the keyspace exists").revision
    }

    /// Returns all keys and values, as `a=1 b=2`.
    fn listing(&mut self) -> String {
        let all = PageRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            keys_max: u64::MAX,
            bytes_max: 1 << 20,
            ..PageRequest::default()
        };
        let Some(response::Kind::Page(page)) = self.read(Call::Page(all)).kind else { panic!("no page") };
        let show = |bytes: &Bytes| bytes.escape_ascii().to_string();
        page.kvs
            .iter()
            .map(|kv| format!("{}={}", show(&kv.key), show(&kv.value)))
            .collect::<Vec<_>>()
            .join(" ")
    }

    fn lease(&mut self) -> Option<Lease> {
        match self.read(Call::Lease(LeaseTimeToLiveRequest { id: LEASE, keys: false })).kind {
            Some(response::Kind::Lease(lease)) => Some(lease),
            _ => None,
        }
    }

    /// Renews the lease as a gateway does.
    fn keep_lease_alive(&mut self) -> Code {
        let lease = self.lease().expect("the lease exists");
        self.send(keep_alive(&lease.row_key, LEASE_MS, lease.row_version)).code()
    }

    /// Lets `ms` pass, and does all the work that is due then.
    fn pass(&mut self, ms: u64) {
        self.cluster.now_ms += ms;
        self.cluster.settle();
    }

    /// Returns a cluster of `shards` shards into which this one was restored `after_ms` from now.
    fn restored(&self, shards: u32, after_ms: u64, is_cutover: bool) -> Self {
        Self::published(self.loaded(shards), self.cluster.now_ms + after_ms, is_cutover)
    }

    /// Returns a cluster of `shards` shards with an open restore of this one.
    fn loaded(&self, shards: u32) -> TestCluster {
        let now_ms = self.cluster.now_ms;
        let mut cluster =
            TestCluster { cluster_version: THIRD, now_ms, next_client: 9000, ..TestCluster::new(shards) };
        cluster.publish_config(vec![1; shards as usize]);
        cluster.groups =
            [1, 2].map(|gid| Group::new(Options::new(GroupId(gid), ConfigNum(1), shards))).into();
        cluster.settle();
        restore(&self.cluster, &mut cluster);
        cluster
    }

    fn published(mut cluster: TestCluster, now_ms: u64, is_cutover: bool) -> Self {
        cluster.now_ms = now_ms;
        let grace_from_ms = if is_cutover { now_ms } else { 0 };
        let publish = PublishRestore { restore: RESTORE_ID, now_ms, grace_from_ms, is_cutover };
        for group in &mut cluster.groups {
            assert_eq!(group.commit(Kind::PublishRestore(publish)).code(), Code::Ok);
        }
        Self { cluster }
    }

    /// Returns the id of a recovery, which is the number of the next config.
    fn recovery(&self) -> u64 {
        self.cluster.configs.len() as u64
    }

    fn recovery_step(&mut self, kind: &StepKind) {
        let step =
            RecoveryStep { recovery: self.recovery(), now_ms: self.cluster.now_ms, kind: Some(kind.clone()) };
        for group in &mut self.cluster.groups {
            assert_eq!(group.commit(Kind::Recovery(step.clone())).code(), Code::Ok);
        }
    }

    /// Gives the shard to group `holder` in a recovery.
    fn recover(&mut self, holder: u64, damaged: Vec<u32>, refill: Vec<u32>) {
        self.recovery_step(&StepKind::Pause(Pause { lost_quorum: false }));
        let config = Some(ShardConfig { num: self.recovery(), shards: vec![holder], cluster_version: THIRD });
        let version_floor = raised_counter(0, self.cluster.now_ms);
        self.recovery_step(&StepKind::Reset(Reset { config, damaged, refill, version_floor }));
    }

    /// Asserts that the revisions up to `issued` are compacted, and that the next write has a later one.
    fn assert_raised_above(&mut self, issued: i64) {
        assert_eq!(failure(&self.read(events_from(issued))), Some(Reason::Compacted));
        // A recovery expires the sessions up to its own time.
        self.pass(1);
        assert!(self.call(put("new", "", 0)).keyspace.expect("it exists").revision > issued + 1_000_000);
    }
}

#[test]
fn retry_gets_the_first_response_after_a_move_and_a_restore_even_if_that_was_a_failure() {
    let mut shard = tenant();
    let if_b_exists = Compare {
        key: "b".into(),
        result: compare::CompareResult::Greater.into(),
        target_union: Some(compare::TargetUnion::Version(0)),
        ..Compare::default()
    };
    let calls = [
        txn(vec![if_b_exists], request_op::Request::RequestPut(put_request("late", "", 0))),
        put("late", "", LEASE + 1),
        put("b", "3", 0),
    ];
    let writes = calls.map(|call| (shard.cluster.fresh_id(), op(call)));
    let send_all = |shard: &mut Shard| writes.clone().map(|(id, op)| decode(shard.write(id, op)));
    let first = send_all(&mut shard);
    assert_eq!(first.each_ref().map(failure), [None, Some(Reason::LeaseNotFound), None]);
    shard.call(Call::Grant(LeaseGrantRequest { id: LEASE + 1, ttl: 60 }));
    for change in [|_: &mut Shard| {}, Shard::freeze] {
        let mut shard = shard.restored(1, 0, true);
        change(&mut shard);
        assert_eq!(send_all(&mut shard), first);
    }
    shard.complete_move();
    assert_eq!(send_all(&mut shard), first);
    assert_eq!((shard.listing().as_str(), shard.revision()), ("a=1 b=3 leased=2", 4));
    assert_eq!(shard.write(writes[2].0, op(put("b", "other", 0))).code(), Code::WriteIdReused);
}

#[test]
fn large_responses_count_towards_the_limit_on_sessions() {
    let mut shard = Shard::at_version(KvLimits { session_rows_max: 8, ..KvLimits::default() }, THIRD);
    shard.call(create(1));
    let value = "v".repeat(8 * 16 * 1024);
    let codes = [(); 2].map(|()| {
        shard.call(put("a", &value, 0));
        shard.send(op(delete_all())).code()
    });
    assert_eq!(codes, [Code::Ok, Code::Overloaded]);
    assert_eq!(shard.keyspace().expect("it exists").keys, 1);
}

#[test]
fn requests_use_up_the_budget_of_their_log_entry() {
    let mut shard = Shard::at_version(KvLimits { touched_bytes_max: 10_000, ..KvLimits::default() }, THIRD);
    shard.call(create(1));
    let now_ms = shard.cluster.now_ms;
    let mut write = |call| Kind::Write(write_of(0, shard.cluster.fresh_id(), op(call), now_ms));
    let entries = [put("a", &"v".repeat(10_000), 0), delete_all()]
        .map(|first| vec![write(first), write(put("b", "", 0))]);
    let leader = &mut shard.serving().leader;
    let replies = apply_entries(&mut leader.kv, &leader.engine, entries.into());
    let codes: Vec<_> = replies.iter().map(Reply::code).collect();
    assert_eq!(codes, [Code::Ok, Code::Overloaded, Code::Ok, Code::Overloaded]);
}

#[test]
fn malformed_and_misdeclared_requests_are_refused_and_change_nothing() {
    let mut shard = tenant();
    let lease = shard.lease().expect("the lease exists").row_key;
    let before = keys(&shard.cluster);
    let valid = encode(put("a", "new", 0));
    let forged = Put { key: "k".into(), value: vec![1; 16].into(), value_type: 6, ..Put::default() };
    let bad = [
        KeyspaceOp { effect: Effect::Reads.into(), ..valid.clone() },
        KeyspaceOp { effect: Effect::Removes.into(), ..valid.clone() },
        KeyspaceOp { effect: 9, ..valid.clone() },
        KeyspaceOp { request: vec![0xff].into(), ..valid.clone() },
        KeyspaceOp { key: "tenant".into(), ..encode(create(2)) },
        KeyspaceOp { key: keyspace_key(b"two words"), ..encode(create(2)) },
        KeyspaceOp { key: [&keyspaces_prefix()[..], b"\0\0tenant"].concat().into(), ..encode(create(2)) },
    ];
    for op in bad.iter().chain([&valid]) {
        assert_eq!(query(&shard.serving().leader, op.clone(), 0).code(), Code::Invalid, "{op:?}");
    }
    let native = [
        atomic(vec![OpKind::Keyspace(valid.clone())]),
        OpKind::Put(forged),
        cluster::put(&header(), b"", 0),
        cluster::delete(&header()),
        cluster::expire(&lease, 1),
    ];
    for op in bad.map(OpKind::Keyspace).into_iter().chain(native) {
        assert_eq!(shard.send(op.clone()).code(), Code::Invalid, "{op:?}");
    }
    shard.cluster.next_idempotency_key = Some(IdempotencyKey { key: "once".into(), user: String::new() });
    assert_eq!(shard.send(OpKind::Keyspace(valid)).code(), Code::Invalid);
    assert_eq!(keys(&shard.cluster), before);
}

#[test]
fn only_a_new_lease_needs_a_trusted_clock() {
    let mut shard = tenant();
    shard.cluster.has_trusted_clocks = false;
    let other = Call::Grant(LeaseGrantRequest { id: LEASE + 1, ttl: 60 });
    assert_eq!([other, put("a", "2", LEASE)].map(|it| shard.send(op(it)).code()), [Code::NotReady, Code::Ok]);
}

#[test]
fn other_apis_see_no_rows_of_a_keyspace_and_a_node_sees_its_header() {
    let mut shard = tenant();
    shard.pass(LEASE_MS - 1);
    shard.renew(UNLIMITED);
    let polled = shard.serving().get(&header(), 0);
    shard.call(put("a", "2", 0));
    assert!(shard.serving().get(&header(), 0).version > polled.version);
    shard.expire_after(1);
    assert_eq!(shard.lease(), None);
    let version = shard.run(cluster::put(b"native", b"v", 0)).version;
    assert_eq!(shard.events(polled.version).unwrap(), format!("{version}:native=v"));

    let keyspace = shard.keyspace();
    let leader = &shard.serving().leader;
    let rows = |start: Bytes| {
        leader.page(ScanQuery { shards: vec![ShardId(0)], start, ..ScanQuery::default() }, 0).rows
    };
    assert_eq!(
        [Bytes::new(), RESERVED_START.into(), database_prefix(15)].map(|it| rows(it).len()),
        [1, 0, 0]
    );
    assert_eq!(leader.status().shards[0].keys, 1);
    let [row] = &rows(keyspaces_prefix())[..] else { panic!("expected one header") };
    assert_eq!((&row.key, row.value_type()), (&header(), ValueType::Keyspace));
    assert_eq!(flotilla_keyspace::describe(&row.value), keyspace);
}

#[test]
fn lease_lives_while_it_is_renewed_and_then_takes_all_its_keys_in_one_revision() {
    let mut shard = tenant();
    (0..10).for_each(|key| drop(shard.call(put(&key.to_string(), "", LEASE))));
    let lease = shard.lease();
    for _ in 0..3 {
        shard.pass(LEASE_MS - 1);
        assert_eq!(shard.keep_lease_alive(), Code::Ok);
        assert_eq!(shard.lease(), lease, "the row keeps its version");
        shard.complete_move();
    }
    assert_eq!(shard.revision(), 13);
    shard.expire_after(LEASE_MS);
    assert_eq!((shard.listing().as_str(), shard.revision(), shard.lease()), ("a=1", 14, None));
}

#[test]
fn lease_does_not_wait_for_expired_keys_or_for_the_end_of_a_purge() {
    let mut shard = tenant();
    for number in 0..24 {
        shard.call(put("a", "1", 0));
        shard.run(cluster::put(&[number], b"v", 1));
    }
    shard.call(compact(27));
    // The purge is due first, and then goes to the end of the queue.
    shard.expire_after(LEASE_MS);
    let now_ms = shard.cluster.now_ms;
    assert!(shard.serving().leader.kv.has_due_keyspace_rows(ShardId(0), now_ms + 1));
    shard.expire_after(1);
    assert_eq!(shard.listing(), "a=1");
    assert!(shard.keyspace().is_some_and(|keyspace| keyspace.purged < keyspace.compacted));
    assert_eq!(shard.serving().leader.status().shards[0].keys, 16);
    shard.pass(1);
    assert!(!shard.serving().leader.kv.has_due_keyspace_rows(ShardId(0), now_ms + 2));
}

#[test]
fn lease_can_be_renewed_after_an_outage_that_outlasts_it() {
    for is_renewed in [true, false] {
        let mut shard = tenant();
        shard.cluster.now_ms += 2 * LEASE_MS;
        assert!(shard.lease().is_some_and(|lease| lease.remaining_ms > 0), "only the log ends a lease");
        let now_ms = shard.cluster.now_ms;
        let outage = Outage { duration_ms: 2 * LEASE_MS, ended_ms: now_ms, now_ms };
        let grace = shard.serving().leader.kv.after_outage(outage).and_then(|command| command.kind);
        shard.serving().commit(grace.expect("the lease needs a grace period"));
        shard.expire_after(4000);
        assert_eq!(failure(&shard.call(put("leased", "3", LEASE))), None);
        assert!(!is_renewed || shard.keep_lease_alive() == Code::Ok);
        shard.pass(LEASE_MS - 1);
        assert_eq!(shard.listing(), if is_renewed { "a=1 leased=3" } else { "a=1" });
    }
}

#[test]
fn frozen_keyspace_serves_reads_and_keep_alives_only() {
    let mut shard = tenant();
    let now_ms = shard.cluster.now_ms;
    let freeze = Freeze { freeze: 1, config: 1, lease_ms: MINUTE_MS, now_ms, ..Freeze::default() };
    shard.serving().commit(Kind::Freeze(freeze));
    for _ in 0..3 {
        shard.expire_after(LEASE_MS - 1);
        assert_eq!(shard.keep_lease_alive(), Code::Ok);
    }
    assert_eq!(shard.send(op(put("a", "2", 0))).code(), Code::ReadOnly);
    assert_eq!(shard.call(Call::Describe(Empty {})).keyspace, shard.keyspace());
    let now_ms = shard.cluster.now_ms;
    shard.serving().commit(Kind::Thaw(Thaw { freeze: 1, now_ms }));
    shard.pass(LEASE_MS - 1);
    assert_eq!(shard.listing(), "a=1 leased=2");
    shard.pass(1);
    assert_eq!(shard.listing(), "a=1");
}

#[test]
fn old_history_is_purged_without_any_client_and_an_idle_keyspace_then_has_no_timer() {
    let mut shard = tenant();
    shard.call(Call::Revoke(LeaseRevokeRequest { id: LEASE }));
    (0..12).for_each(|value| drop(shard.call(put("a", &value.to_string(), 0))));
    let rows = hidden_rows(&shard.serving().leader);
    (0..5).for_each(|_| shard.pass(10 * MINUTE_MS));
    assert_eq!(failure(&shard.read(events_from(2))), None);
    (0..4).for_each(|_| shard.pass(10 * MINUTE_MS));
    let keyspace = shard.keyspace().expect("it exists");
    assert_eq!((keyspace.purged, keyspace.bytes), (keyspace.revision, keyspace.live_bytes));
    assert!(hidden_rows(&shard.serving().leader) < rows - 12);
    assert_eq!(shard.listing(), "a=11");
    let now_ms = shard.cluster.now_ms;
    assert_eq!(shard.serving().leader.kv.next_expiry_in_ms(ShardId(0), now_ms), None);
}

#[test]
fn deletion_frees_every_row_and_spares_a_successor_of_the_same_name() {
    let mut shard = tenant();
    let delete = |shard: &mut Shard| {
        let id = shard.keyspace().expect("it exists").id;
        assert_eq!(shard.call(Call::Delete(DeleteRequest { id })), Response::default());
    };
    shard.cluster.now_ms += LEASE_MS;
    delete(&mut shard);
    assert_eq!(failure(&shard.call(create(1))), Some(Reason::Invalid), "its rows are being deleted");
    for call in [create(2), Call::Grant(LeaseGrantRequest { id: LEASE, ttl: 60 }), put("b", "3", LEASE)] {
        shard.call(call);
    }
    shard.pass(1);
    assert_eq!((shard.listing().as_str(), shard.revision()), ("b=3", 2));
    delete(&mut shard);
    shard.pass(1);
    assert_eq!((hidden_rows(&shard.serving().leader), shard.keyspace()), (0, None));
}

#[test]
fn restore_into_any_number_of_shards_issues_no_revision_again() {
    for shards in [1, 5] {
        let mut restored = tenant().restored(shards, 1000, false);
        assert_eq!(restored.listing(), "a=1 leased=2");
        restored.assert_raised_above(3);
        let issued = restored.revision();
        tenant().restored(shards, 5000, false).assert_raised_above(issued);

        restored.pass(LEASE_MS);
        let keyspace = restored.keyspace().expect("it exists");
        assert_eq!((restored.listing().as_str(), keyspace.purged), ("a=1 new=", keyspace.compacted));
    }
}

#[test]
fn point_in_time_has_the_writes_purges_and_keep_alives_since_its_base() {
    for shards in [1, 5] {
        let mut source = tenant();
        source.serving().commit(start(UNLIMITED));
        let standby = source.loaded(shards);
        let counters = vec![source.serving().leader.kv.exportable_shards()[0].counter];
        for call in [put("a", "2", 0), put("b", "3", LEASE), compact(5)] {
            assert_eq!(failure(&source.call(call)), None);
        }
        source.pass(LEASE_MS - 1);
        assert_eq!(source.keep_lease_alive(), Code::Ok);
        let mut pair = Pair { source: source.cluster, standby, counters };
        pair.catch_up(1);
        assert_eq!(keys(&pair.standby), keys(&pair.source));

        let mut source = Shard { cluster: pair.source };
        source.call(put("lost", "", 0));
        let mut restored = Shard::published(pair.standby, source.cluster.now_ms, false);
        restored.assert_raised_above(source.revision());
        restored.pass(LEASE_MS / 2);
        assert_eq!(restored.listing(), "a=2 b=3 leased=2 new=");
        restored.pass(LEASE_MS);
        let keyspace = restored.keyspace().expect("it exists");
        assert_eq!((restored.listing().as_str(), keyspace.purged), ("a=2 new=", keyspace.compacted));
    }
}

#[test]
fn keyspace_that_the_backup_lacks_starts_again_at_a_raised_revision() {
    let may_be_lost = |shard: &mut Shard| match shard.read(Call::Describe(Empty {})).kind {
        Some(response::Kind::Failure(failure)) => failure.may_be_lost,
        other => panic!("expected a failure: {other:?}"),
    };
    let mut empty = Shard::at_version(KvLimits::default(), THIRD);
    let mut restored = empty.restored(1, 1000, false);
    assert_eq!([&mut empty, &mut restored].map(may_be_lost), [false, true]);
    restored.call(create(1));
    restored.assert_raised_above(3);
}

#[test]
fn cutover_keeps_revisions_history_and_a_lease_that_became_due_meanwhile() {
    let mut source = tenant();
    let mut target = source.restored(5, 2 * LEASE_MS, true);
    assert_eq!(target.read(events_from(2)), source.read(events_from(2)));
    target.pass(4000);
    assert_eq!(target.keep_lease_alive(), Code::Ok);
    target.pass(LEASE_MS - 1);
    target.call(put("b", "3", 0));
    assert_eq!((target.listing().as_str(), target.revision()), ("a=1 b=3 leased=2", 4));
}

#[test]
fn recovery_raises_the_revision_only_in_a_damaged_shard() {
    let mut shard = tenant();
    shard.recover(1, Vec::new(), Vec::new());
    assert_eq!(shard.revision(), 3);

    let mut shard = tenant();
    shard.recover(1, vec![0], Vec::new());
    assert_eq!(shard.listing(), "a=1 leased=2");
    shard.assert_raised_above(3);
}

#[test]
fn refill_from_a_backup_needs_version_3_and_raises_the_revision() {
    let mut shard = tenant();
    let rows = keys(&shard.cluster).into_values().map(|row| row.into_stored()).collect();
    let batch = RestoreRows { restore: shard.recovery(), last: true, rows, ..RestoreRows::default() };
    let version = |kind| ShardKv::required_version(&Command { kind: Some(kind) });
    assert_eq!(version(Kind::RestoreRows(batch.clone())), THIRD);
    assert_eq!(version(Kind::RestoreRows(RestoreRows::default())), FIRST);
    assert_eq!(version(Kind::Write(write_of(0, shard.cluster.fresh_id(), op(grant()), 0))), THIRD);

    shard.call(put("lost", "", 0));
    shard.recover(2, vec![0], vec![0]);
    assert_eq!(shard.cluster.groups[1].commit(Kind::RestoreRows(batch)).code(), Code::Ok);
    shard.recovery_step(&StepKind::FinishRefill(FinishRefill::default()));
    assert_eq!(shard.listing(), "a=1 leased=2");
    shard.assert_raised_above(4);
}

#[test]
fn recovery_never_serves_the_keyspace_of_a_partial_copy() {
    let mut shard = tenant();
    shard.begin_copy();
    let has_header = |shard: &Shard| {
        invariants::rows(&shard.cluster.groups[1].leader, b"", b"")
            .iter()
            .any(|(key, _)| key.ends_with(&header()))
    };
    // The header is copied last, and then names a revision whose rows the copy lacks.
    for key in 0.. {
        if has_header(&shard) {
            break;
        }
        shard.call(put("a", &key.to_string(), 0));
        (0..4).for_each(|_| {
            if !has_header(&shard) {
                shard.step()
            }
        });
    }
    assert!(!shard.cluster.groups[1].leader.kv.copy_report().copies[0].complete);
    shard.recover(2, vec![0], Vec::new());
    assert_eq!(shard.keyspace(), None);
    shard.expire_after(LEASE_MS);
    invariants::check_pages(&shard.serving().leader);
}

#[test]
fn recovery_frees_the_rows_of_a_partial_copy_whose_header_has_not_arrived() {
    let mut shard = tenant();
    (0..4).for_each(|key| drop(shard.call(put(&key.to_string(), "", 0))));
    shard.begin_copy();
    let has_copied = |shard: &Shard, part: &[u8]| {
        let rows = invariants::rows(&shard.cluster.groups[1].leader, b"", b"");
        rows.iter().any(|(key, _)| key.windows(part.len()).any(|window| window == part))
    };
    while !has_copied(&shard, &[1; 16]) {
        shard.step();
    }
    assert!(!has_copied(&shard, &header()));
    shard.recover(2, vec![0], Vec::new());
    (0..8).for_each(|_| shard.expire_after(LEASE_MS));
    assert_eq!((hidden_rows(&shard.serving().leader), shard.keyspace()), (0, None));
}

#[test]
fn restore_is_refused_by_a_group_that_has_only_a_keyspace() {
    let reply = tenant().serving().commit(Kind::OpenRestore(OpenRestore { restore: RESTORE_ID, config: 1 }));
    assert!(reply.code() == Code::Invalid && reply.message.contains("has been written to;"), "{reply:?}");
}

fn any_call() -> impl Strategy<Value = Call> {
    prop_oneof![
        6 => ("[abc]", "v{0,40}", prop_oneof![Just(0), Just(LEASE)])
            .prop_map(|(key, value, lease)| put(&key, &value, lease)),
        1 => Just(delete_all()),
        2 => Just(grant()),
        1 => Just(Call::Revoke(LeaseRevokeRequest { id: LEASE })),
        2 => (1..12_i64).prop_map(compact),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn moved_and_archived_keyspace_equals_one_that_stayed(
        steps in prop::collection::vec((any_call(), 0..8_u8), 1..20),
    ) {
        let mut still = tenant();
        let mut moved = tenant();
        moved.cluster.chunk_bytes = 600;
        moved.serving().commit(start(UNLIMITED));
        let mut backup = Backup::dump(&moved.serving().leader, ShardId(0));
        moved.start_move();
        for (call, step) in steps {
            prop_assert_eq!(moved.call(call.clone()), still.call(call));
            if step < 2 {
                moved.expire_after(LEASE_MS / 2);
                still.expire_after(LEASE_MS / 2);
            }
            for gid in [GroupId(1), GroupId(2)].into_iter().filter(|_| step >= 4) {
                // An `Expire` would make the two shards differ.
                let actions = moved.cluster.group(gid).expect("the group exists").leader.kv.actions();
                for action in actions.iter().filter(|it| !matches!(it, Action::Expire { .. })) {
                    moved.cluster.step(gid, action);
                }
            }
            if moved.cluster.serving_group(0).is_none() {
                moved.pass(0);
                still.pass(0);
            }
            invariants::check_pages(&moved.serving().leader);
            prop_assert_eq!(backup.catch_up(&moved.serving().leader, 200), Ok(()));
        }
        let rows = [&mut moved, &mut still].map(|shard| {
            shard.pass(0);
            let rows = keys(&shard.cluster).into_values();
            rows.map(|row| (row.key, row.value, row.expires_at_ms)).collect::<Vec<_>>()
        });
        prop_assert_eq!(&rows[0], &rows[1]);
    }

    #[test]
    fn corrupted_requests_break_no_invariant(
        calls in prop::collection::vec((any_call(), any::<prop::sample::Index>(), any::<u8>()), 1..20),
    ) {
        let mut shard = tenant();
        for (call, index, byte) in calls {
            let mut request = encode(call).request.to_vec();
            *index.get_mut(&mut request) = byte;
            let op = KeyspaceOp { key: header(), request: request.into(), effect: Effect::Adds.into() };
            let codes = [query(&shard.serving().leader, op.clone(), 0), shard.send(OpKind::Keyspace(op))];
            prop_assert!(codes.iter().all(|reply| matches!(reply.code(), Code::Ok | Code::Invalid)));
            shard.expire_after(LEASE_MS / 4);
        }
        invariants::check_pages(&shard.serving().leader);
    }
}
