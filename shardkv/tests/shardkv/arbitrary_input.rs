//! Applies arbitrary and corrupted commands. No input from a client or peer may panic a replica or violate an
//! invariant.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_shardkv::api::command::{Kind, MoveId, Seal, SettledReported, Tick, Write};
use flotilla_shardkv::api::feed::{Archive, ChangesQuery, Event, FeedPosition, FeedState, RenewFeeds};
use flotilla_shardkv::api::freeze::{ExpireFreeze, Freeze, RenewFreeze, SetFence, Thaw};
use flotilla_shardkv::api::op::{self, Op};
use flotilla_shardkv::api::restore::{
    AbandonRestore, FollowRestore, FollowStep, OpenRestore, PublishRestore, RestoreRows, StagedBatch,
};
use flotilla_shardkv::api::txn::{
    AttemptId, Commit, Condition, Decision, Evaluation, Finish, Inquire, Intent, IntentId, Prepare,
    PrepareVote, Resolution, Verdict,
};
use flotilla_shardkv::api::{
    Chunk, Code, Command, Compare, FinalShardState, GracePeriod, HoldExpiry, KeySetVersion, LockMode,
    PrefixId, Query, Reply, Row, ScanQuery, ScanValidation, TrackPrefixes, TransferCursor, Txn, WriteId,
};
use flotilla_shardkv::{Options, ShardKv};
use flotilla_shardkv_testkit::cluster::{self, Group, invariants};
use flotilla_types::{ConfigNum, GroupId, PerformanceHints, ShardConfig, ShardId, Wire};
use proptest::prelude::*;

const KEYS: [&[u8]; 4] = [b"a", b"b", b"", b"{foo}1"];

fn bytes() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        4 => (0..KEYS.len()).prop_map(|key| Bytes::from_static(KEYS[key])),
        1 => prop::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from),
    ]
}

fn number() -> impl Strategy<Value = u64> + Clone {
    prop_oneof![8 => 0u64..6, 1 => Just(u64::MAX), 1 => any::<u64>()]
}

fn small_number() -> impl Strategy<Value = u32> + Clone {
    prop_oneof![8 => 0u32..4, 1 => any::<u32>()]
}

/// A TTL and a Unix expiry time. Usually only one of them is set.
fn expiry() -> BoxedStrategy<(u64, u64)> {
    prop_oneof![6 => (number(), Just(0u64)), 3 => (Just(0u64), number()), 1 => (number(), number())].boxed()
}

// The strategies are boxed because their value trees would otherwise overflow the stack.
fn single_op() -> BoxedStrategy<op::Kind> {
    prop_oneof![
        bytes().prop_map(|key| op::Kind::Get(op::Get { key, any_type: false })),
        (bytes(), bytes(), expiry()).prop_map(|(key, value, (ttl_ms, expires_at_ms))| {
            op::Kind::Put(op::Put { key, value, ttl_ms, expires_at_ms, ..op::Put::default() })
        }),
        (bytes(), bytes()).prop_map(|(key, suffix)| op::Kind::Append(op::Append { key, suffix })),
        bytes().prop_map(|key| op::Kind::Delete(op::Delete { key })),
        (bytes(), number(), number()).prop_map(|(key, delta, ttl_ms)| cluster::increment(
            &key,
            delta.cast_signed(),
            ttl_ms
        )),
        (bytes(), number(), number()).prop_map(|(key, ttl, version)| cluster::keep_alive(&key, ttl, version)),
        (bytes(), expiry()).prop_map(|(key, (ttl_ms, expires_at_ms))| {
            op::Kind::Expire(op::Expire { key, ttl_ms, expires_at_ms })
        }),
        (bytes(), prop::option::of(bytes()), number(), number()).prop_map(|(key, new, version, ttl_ms)| {
            let expected = (version > 2).then_some(op::Expected::Version(version));
            op::Kind::CompareAndSet(op::CompareAndSet { key, expected, new, ttl_ms })
        }),
    ]
    .boxed()
}

fn any_txn() -> BoxedStrategy<Txn> {
    let ops = || {
        prop::collection::vec(prop::option::weighted(0.97, single_op()).prop_map(|kind| Op { kind }), 0..3)
    };
    let condition = prop_oneof![
        bytes().prop_map(Condition::Value),
        number().prop_map(Condition::Version),
        any::<bool>().prop_map(Condition::Exists),
        number().prop_map(Condition::AbsentSince),
        (number(), number()).prop_map(|(version, at_ms)| Condition::unchanged(version, at_ms)),
        (small_number(), number())
            .prop_map(|(databases, version)| Condition::KeySetVersion(KeySetVersion { databases, version })),
    ];
    let compare = (bytes(), prop::option::weighted(0.95, condition))
        .prop_map(|(key, condition)| Compare { key, condition });
    (prop::collection::vec(compare, 0..2), ops(), ops())
        .prop_map(|(compares, then_ops, else_ops)| Txn { then_ops, compares, else_ops, ..Default::default() })
        .boxed()
}

fn attempt() -> impl Strategy<Value = AttemptId> {
    (prop_oneof![3 => Just(2), 1 => small_number()], prop_oneof![3 => Just(0), 1 => number()], 0u64..2)
        .prop_map(|(primary, epoch, nonce)| AttemptId { primary, epoch, nonce })
}

// Most of these commands are nearly valid: their shards are those of the transaction's keys.
fn txn_kind() -> BoxedStrategy<Kind> {
    let reply = |code: i32, results| Reply { code, results, ..Reply::default() };
    let code = || prop_oneof![6 => Just(1), 1 => 0i32..24];
    let results = prop::collection::vec(code().prop_map(move |code| reply(code, Vec::new())), 0..3);
    let branch = (code(), results).prop_map(move |(code, results)| reply(code, results)).boxed();
    let evaluation =
        (any::<bool>(), branch.clone(), branch).prop_map(|(compares_hold, then_reply, else_reply)| {
            Evaluation { compares_hold, then_reply, else_reply, ..Evaluation::default() }
        });
    let resolution = (small_number(), number(), attempt(), 0i32..5)
        .prop_map(|(shard, number, attempt, verdict)| Resolution { shard, number, attempt, verdict });
    prop_oneof![
        4 => (any_txn(), attempt(), number()).prop_map(|(txn, attempt, now_ms)| {
            let part = Txn::join(txn.split(3).into_values().take(1 + (now_ms % 2) as usize));
            Kind::Prepare(Prepare { attempt, part, now_ms, account: 0 })
        }),
        3 => (any_txn(), attempt(), id(), evaluation, number()).prop_map(|(txn, attempt, id, evaluation, now_ms)| {
            let mut shards: Vec<u32> = txn.split(3).keys().map(|shard| shard.get()).collect();
            let shard = shards.pop().unwrap_or(0);
            let vote =
                |shard| PrepareVote { intent: IntentId { shard, number: 1 }, evaluation: evaluation.clone() };
            let votes: Vec<_> = shards.into_iter().skip(usize::from(now_ms % 3 == 0)).map(vote).collect();
            let forget = vec![AttemptId { nonce: now_ms, ..attempt }];
            let commit = (!votes.is_empty()).then(|| Box::new(Commit { attempt, votes, forget }));
            let op = Some(Op { kind: Some(op::Kind::Txn(txn)) });
            Kind::Write(Write { shard, id, op, now_ms, idempotency_key: None, commit, account: 0 })
        }),
        3 => (prop::collection::vec(resolution, 0..4), prop::collection::vec(attempt(), 0..2))
            .prop_map(|(resolutions, forget)| Kind::Finish(Finish { resolutions, forget })),
        1 => (attempt(), small_number(), number()).prop_map(|(attempt, shard, number)| {
            Kind::Inquire(Inquire { attempt, intent: IntentId { shard, number } })
        }),
    ]
    .boxed()
}

fn any_op() -> BoxedStrategy<Option<Op>> {
    let kinds = prop_oneof![
        4 => single_op(),
        1 => any_txn().prop_map(op::Kind::Txn),
        1 => single_op().prop_map(|inner| cluster::atomic(vec![cluster::atomic(vec![inner])])),
    ];
    prop::option::weighted(0.95, prop::option::weighted(0.95, kinds).prop_map(|kind| Op { kind })).boxed()
}

fn id() -> impl Strategy<Value = Option<WriteId>> {
    let id = (number(), small_number(), number(), number())
        .prop_map(|(client, lane, seq, issued_at_ms)| WriteId { client, lane, seq, issued_at_ms });
    prop::option::weighted(0.95, id)
}

fn cursor() -> impl Strategy<Value = Option<TransferCursor>> {
    let round = (small_number(), number(), number(), number());
    let parts = (0i32..4, bytes(), number(), round);
    let cursor = parts.prop_map(|(phase, key, counter, round)| {
        let (rounds, round_until, round_bytes, previous_round_bytes) = round;
        TransferCursor {
            phase,
            key,
            counter,
            rounds,
            round_until,
            round_bytes,
            previous_round_bytes,
            event: round_bytes,
            round_until_event: counter,
        }
    });
    prop::option::weighted(0.7, cursor)
}

// Generates valid, nearly valid and random rows.
fn row() -> BoxedStrategy<Row> {
    let data = (number(), number(), bytes()).prop_map(|(version, expiry, value)| {
        let version = version.to_be_bytes();
        let expiry = expiry.to_be_bytes();
        Bytes::from([&[1][..], &version, &expiry, &value].concat())
    });
    let session = (number(), number(), 0u8..4, 0u8..2).prop_map(|(seq, issued, code, batch)| {
        let seq = seq.to_be_bytes();
        let issued = issued.to_be_bytes();
        Bytes::from([&[1][..], &seq, &issued, &[code], &[0; 8], &[0, batch]].concat())
    });
    // The key of a session or of an idempotency record.
    let lane = (number(), prop_oneof![Just(4), Just(10)])
        .prop_map(|(client, rest)| Bytes::from([&client.to_be_bytes()[..], &[0; 10][..rest]].concat()));
    prop_oneof![
        4 => (bytes(), prop::option::weighted(0.8, data))
            .prop_map(|(key, value)| Row { kind: 0, key, value }),
        2 => (lane, prop::option::weighted(0.8, session))
            .prop_map(|(key, value)| Row { kind: 1, key, value }),
        1 => (0i32..3, bytes(), prop::option::of(bytes()))
            .prop_map(|(kind, key, value)| Row { kind, key, value }),
    ]
    .boxed()
}

fn chunk() -> BoxedStrategy<Chunk> {
    let intent = (number(), attempt(), any_txn()).prop_map(|(number, attempt, part)| Intent {
        number,
        attempt,
        part,
        ..Intent::default()
    });
    let decision =
        (attempt(), 0i32..5).prop_map(|(attempt, verdict)| Decision { attempt, verdict, intents: vec![] });
    let txns = (prop::option::weighted(0.2, intent), prop::option::weighted(0.2, decision));
    let last =
        (number(), number(), number(), txns).prop_map(|(counter, time_ms, floor_ms, txns)| FinalShardState {
            counter,
            time_ms,
            floor_ms,
            prepares: counter,
            feed: (time_ms % 2 == 1).then(|| FeedState {
                compacted: floor_ms,
                mark: time_ms,
                ..FeedState::default()
            }),
            intents: Vec::from_iter(txns.0),
            decisions: Vec::from_iter(txns.1),
            ..FinalShardState::default()
        });
    let last = prop::option::weighted(0.3, last.prop_map(Box::new).boxed());
    let parts =
        (small_number(), number(), cursor(), cursor(), prop::collection::vec(row(), 0..5), last, number());
    parts
        .prop_map(|(shard, config, cursor, next, rows, last, remaining_bytes)| Chunk {
            shard,
            config,
            cursor,
            next,
            rows,
            last,
            remaining_bytes,
            sideloaded: None,
            events: (1..=remaining_bytes % 3).map(|version| Event { version, ..Event::default() }).collect(),
        })
        .boxed()
}

fn follow_restore() -> BoxedStrategy<Kind> {
    let part = (small_number(), prop::collection::vec(row(), 0..3), number(), number()).prop_map(
        |(shard, rows, counter, time_ms)| RestoreRows {
            shard,
            rows,
            counter,
            time_ms,
            floor_ms: time_ms,
            ..RestoreRows::default()
        },
    );
    let round = || prop_oneof![3 => 1u64..3, 1 => number()];
    let stage = (round(), prop_oneof![Just(0), number()], prop::collection::vec(part, 0..3))
        .prop_map(|(round, batch, parts)| FollowStep::Stage(StagedBatch { round, batch, parts }));
    let apply = round().prop_map(FollowStep::Apply);
    let step = prop_oneof![4 => stage, 4 => apply, 1 => Just(FollowStep::Reload(()))];
    // The testkit lets a command advance by only one config.
    let reload_config = prop_oneof![6 => Just(0), 2 => 1u64..3, 1 => Just(u64::MAX)];
    (prop_oneof![4 => Just(1), 1 => number()], reload_config, prop::option::weighted(0.97, step))
        .prop_map(|(restore, reload_config, step)| {
            Kind::FollowRestore(FollowRestore { restore, reload_config, step })
        })
        .boxed()
}

fn kind() -> BoxedStrategy<Kind> {
    let at = (small_number(), number()).prop_map(|(shard, config)| MoveId { shard, config });
    let tick = (small_number(), number()).prop_map(|(shard, now_ms)| Tick { shard, now_ms });
    prop_oneof![
        6 => (small_number(), id(), any_op(), number(), prop::option::weighted(0.3, bytes())).prop_map(
            |(shard, id, op, now_ms, key)| {
                let idempotency_key =
                    key.map(|key| flotilla_shardkv::api::IdempotencyKey { key, user: String::new() });
                Kind::Write(Write { shard, id, op, now_ms, idempotency_key, commit: None, account: 0 })
            }
        ),
        3 => (number(), prop::collection::vec(0u64..3, 0..4))
            .prop_map(|(num, shards)| Kind::Reconfigure(ShardConfig { num, shards, cluster_version: 1 })),
        10 => txn_kind(),
        2 => follow_restore(),
        1 => (number(), any::<bool>(), number())
            .prop_map(|(cutover, lift, config)| SetFence { cutover, lift, config, now_ms: 0 })
            .prop_map(Kind::SetFence),
        3 => (prop::collection::vec(small_number(), 0..4), number(), number(), number()).prop_map(
            |(shards, now_ms, keep_ms, keep_bytes)| {
                Kind::RenewFeeds(RenewFeeds { shards, now_ms, keep_ms, keep_bytes })
            }
        ),
        3 => (number(), prop::collection::vec(number(), 0..4), prop::bool::weighted(0.2)).prop_map(
            |(backlog_bytes_max, counters, stop)| Kind::Archive(Archive { backlog_bytes_max, counters, stop })
        ),
        5 => chunk().prop_map(Kind::InsertShards),
        2 => (small_number(), number(), cursor(), number())
            .prop_map(|(shard, config, cursor, now_ms)| Kind::Seal(Seal { shard, config, cursor, now_ms })),
        2 => at.clone().prop_map(Kind::DeleteShards),
        1 => at.prop_map(Kind::AckSourceGc),
        1 => tick.clone().prop_map(Kind::Tick),
        1 => tick.prop_map(Kind::Expire),
        1 => (small_number(), small_number(), number(), number()).prop_map(|(shard, bytes, hash, now_ms)| {
            let prefixes = vec![PrefixId { bytes, hash }];
            Kind::TrackPrefixes(TrackPrefixes { shards: vec![shard], prefixes, account: hash, now_ms })
        }),
        2 => (0..2u64, 0..=KEYS.len(), number()).prop_map(|(holder, count, now_ms)| {
            let keys = KEYS.into_iter().take(count).map(Bytes::from_static).collect();
            let advances = count == 1;
            Kind::HoldExpiry(HoldExpiry { holder, keys, now_ms, account: holder, advances, renews: count == 0 && now_ms % 2 == 1 })
        }),
        1 => (small_number(), number(), number()).prop_map(|(shard, now_ms, grace_ms)| {
            Kind::GracePeriod(GracePeriod { shards: vec![shard], now_ms, grace_ms })
        }),
        1 => number().prop_map(|settled| Kind::SettledReported(SettledReported { settled })),
        4 => (small_number(), number(), number(), number(), number())
            .prop_map(|(freeze, migration, config, lease_ms, now_ms)| {
                let freeze = freeze.into();
                let writes_wait = now_ms % 2 == 0;
                Kind::Freeze(Freeze { freeze, migration, config, lease_ms, now_ms, writes_wait })
            }),
        1 => (small_number(), number())
            .prop_map(|(freeze, now_ms)| Kind::Thaw(Thaw { freeze: freeze.into(), now_ms })),
        1 => small_number().prop_map(|freeze| Kind::RenewFreeze(RenewFreeze { freeze: freeze.into() })),
        2 => (small_number(), number())
            .prop_map(|(restore, config)| Kind::OpenRestore(OpenRestore { restore: restore.into(), config })),
        1 => small_number()
            .prop_map(|id| PublishRestore { restore: id.into(), ..PublishRestore::default() })
            .prop_map(Kind::PublishRestore),
        1 => (small_number(), small_number()).prop_map(|(restore, fresh)| {
            Kind::AbandonRestore(AbandonRestore { restore: restore.into(), fresh_config: fresh.into() })
        }),
        2 => (
            (small_number(), small_number(), small_number(), number()),
            any::<bool>(),
            prop::collection::vec(row(), 0..5),
            number(),
            number()
        ).prop_map(
            |((restore, shard, file, batch), last, rows, counter, time_ms)| Kind::RestoreRows(RestoreRows {
                restore: restore.into(), shard, file, batch, last, rows, counter, time_ms,
                floor_ms: time_ms, sideloaded: None, clock: None,
            })),
        1 => (small_number(), number()).prop_map(|(shard, now_ms)|
            Kind::ResetClock(flotilla_shardkv::api::ResetClock { shard, now_ms, clock_ms: now_ms })),
        1 => (small_number(), small_number(), number()).prop_map(|(freeze, renewals, now_ms)|
            Kind::ExpireFreeze(ExpireFreeze { freeze: freeze.into(), renewals: renewals.into(), now_ms })),
    ]
    .boxed()
}

/// Removes repeated keys from `RestoreRows` commands. Apply assumes that a dump's keys are unique; a dump
/// that violates this is rejected by the final verification, outside the state machine.
fn without_duplicate_restore_keys(mut kinds: Vec<Kind>) -> Vec<Kind> {
    let mut seen = BTreeSet::new();
    for kind in &mut kinds {
        if let Kind::RestoreRows(batch) = kind {
            batch.rows.retain(|row| row.kind != 0 || seen.insert(row.key.clone()));
        } else if let Kind::FollowRestore(FollowRestore { step: Some(FollowStep::Stage(batch)), .. }) = kind {
            // Increments begin only after the last row of the dump.
            seen.extend(batch.parts.iter().flat_map(|part| &part.rows).map(|row| row.key.clone()));
        }
    }
    kinds
}

fn group() -> Group {
    let mut options = Options::new(GroupId(1), ConfigNum(1), 3);
    // A corrupted config may have any cluster version, and an unknown one stops the replica by design.
    options.cluster_versions.max = u32::MAX;
    options.limits.session_rows_max = 3;
    options.limits.session_window_ms = 4;
    options.limits.expire_keys_max = 1;
    let mut group = Group::new(options);
    group.commit(Kind::Reconfigure(ShardConfig { num: 1, shards: vec![1, 2, 1], cluster_version: 1 }));
    group.commit(Kind::Reconfigure(ShardConfig { num: 2, shards: vec![1, 1, 2], cluster_version: 1 }));
    group
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 300, max_shrink_iters: 3000, failure_persistence: None, ..ProptestConfig::default()
    })]

    #[test]
    fn arbitrary_commands_preserve_invariants(kinds in prop::collection::vec(kind(), 1..60)) {
        let mut group = group();
        for kind in without_duplicate_restore_keys(kinds) {
            group.commit(kind);
        }
    }

    // While the group is frozen, `Group::commit` asserts that no command changes a shard's state or rows.
    #[test]
    fn frozen_group_changes_nothing(
        before in prop::collection::vec(kind(), 0..12),
        frozen in prop::collection::vec(kind(), 1..40),
    ) {
        let mut options = Options::new(GroupId(1), ConfigNum(1), 3);
        options.limits.session_rows_max = 3;
        let mut group = Group::new(options);
        group.commit(Kind::Reconfigure(ShardConfig { num: 1, shards: vec![1, 1, 1], cluster_version: 1 }));
        for kind in
            before.into_iter().filter(|kind| !matches!(kind, Kind::Reconfigure(_) | Kind::OpenRestore(_)))
        {
            group.commit(kind);
        }
        let freeze =
            Freeze { freeze: 1 << 40, migration: 1, config: 1, lease_ms: 1, now_ms: 5, writes_wait: true };
        group.commit(Kind::Freeze(freeze));
        prop_assert!(group.leader.kv.is_frozen());
        for intent in group.leader.kv.open_intents().collect::<Vec<_>>() {
            prop_assert_eq!(group.leader.kv.freeze_proof(freeze.freeze), None);
            // An intent whose vote refused the branch can only be aborted.
            if !group.commit(cluster::txn::finish_command(intent, Verdict::Then)).is_outcome() {
                group.commit(cluster::txn::finish_command(intent, Verdict::Abort));
            }
        }
        let first = group.leader.kv.freeze_proof(freeze.freeze).expect("the freeze is active");
        for kind in frozen {
            group.commit(kind);
        }
        let last = group.leader.kv.freeze_proof(freeze.freeze).expect("no generated command thaws this id");
        prop_assert!(last.writes == first.writes);
    }

    #[test]
    fn arbitrary_commands_during_restore_preserve_invariants(
        kinds in prop::collection::vec(prop_oneof![2 => kind(), 1 => follow_restore()], 1..90),
    ) {
        let mut group = Group::new(Options::new(GroupId(1), ConfigNum(1), 3));
        group.commit(Kind::Reconfigure(ShardConfig { num: 1, shards: vec![1, 1, 1], cluster_version: 1 }));
        group.commit(Kind::OpenRestore(OpenRestore { restore: 1, config: 1 }));
        prop_assert!(group.leader.kv.is_restoring());
        for kind in without_duplicate_restore_keys(kinds) {
            group.commit(kind);
        }
    }

    #[test]
    fn corrupted_commands_preserve_invariants(
        kind in kind(),
        flips in prop::collection::vec((any::<usize>(), any::<u8>()), 1..6),
    ) {
        let mut bytes = Command { kind: Some(kind) }.to_bytes().to_vec();
        for (at, to) in flips {
            if !bytes.is_empty() {
                let index = at % bytes.len();
                bytes[index] = to;
            }
        }
        let mut group = group();
        if let Ok(command) = Command::decode_from(bytes.into()) {
            group.leader.apply(&command);
            invariants::check(&group.leader);
        }
    }

    #[test]
    fn arbitrary_queries_do_not_panic(
        kinds in prop::collection::vec(kind(), 1..20),
        (shard, config, cursor, seal, bytes_max) in
            (small_number(), number(), cursor(), any::<bool>(), any::<usize>()),
        (start, end, now_ms, part) in (bytes(), bytes(), number(), any_txn()),
    ) {
        let mut group = group();
        for kind in without_duplicate_restore_keys(kinds) {
            group.commit(kind);
        }
        let shard = ShardId(shard);
        let config = ConfigNum(config);
        group.leader.query(Query::Transfer { shard, config, cursor, seal, bytes_max });
        let locks = if now_ms % 2 == 0 { LockMode::Wait } else { LockMode::WaitUpTo(0) };
        for shards in [vec![], vec![shard], vec![ShardId(0), shard]] {
            let start = start.clone();
            let end = end.clone();
            let rows_max = bytes_max;
            let keys_only = seal;
            let include_sealed = seal;
            let key_set_prefixes = if rows_max % 4 == 3 { vec![Bytes::new()] } else { Vec::new() };
            let output = (rows_max % 3) as i32;
            let validation = seal.then(|| ScanValidation { output, as_of_ms: now_ms, ..Default::default() });
            let scan = ScanQuery {
                by_shard_from: (!seal && rows_max % 2 == 1).then(|| end.clone()),
                shards,
                start,
                end,
                rows_max,
                keys_only,
                include_sealed,
                key_set_prefixes,
                locks,
                validation,
                covering_prefix: Bytes::new(),
            };
            group.leader.query(Query::Scan { scan, now_ms });
        }
        let position = |after| FeedPosition { shard: shard.get(), after };
        let positions = [None, Some(0), Some(now_ms)].map(position).to_vec();
        let changes = ChangesQuery { positions, shared: None, start: start.clone(), end, keys_only: seal, bytes_max };
        group.leader.query(Query::Changes(changes));
        group.leader.query(Query::Get { shard, key: start, now_ms, locks });
        group.leader.query(Query::ReadTxn { part, now_ms });
    }
}

#[test]
fn only_nested_txns_need_decode_check() {
    let command = |kind| {
        let op = Some(Op { kind: Some(kind) });
        Command { kind: Some(Kind::Write(Write { shard: 0, id: None, op, now_ms: 0, ..Write::default() })) }
    };
    let put = cluster::put(b"a", b"1", 0);
    assert!(ShardKv::skip_decode_check(&command(put.clone())));
    let flat = cluster::atomic(vec![put]);
    assert!(ShardKv::skip_decode_check(&command(flat.clone())));
    assert!(!ShardKv::skip_decode_check(&command(cluster::atomic(vec![flat]))));
}

#[test]
fn session_expired_reply_carries_time_above_floor() {
    let mut options = Options::new(GroupId(1), ConfigNum(1), 1);
    options.limits.session_rows_max = 3;
    let mut group = Group::new(options);
    group.commit(Kind::Reconfigure(ShardConfig { num: 1, shards: vec![1], cluster_version: 1 }));
    let mut write = |client, issued_at_ms| {
        let id = WriteId { client, lane: 0, seq: 1, issued_at_ms };
        group.commit(Kind::Write(cluster::write_of(0, id, cluster::put(b"a", b"1", 0), 1_000_000)))
    };
    for client in 1..=6 {
        assert_eq!(write(client, 1_059_000 + client).code(), Code::Ok, "client {client}");
    }
    let refused = write(7, 1_000_000);
    assert_eq!(refused.code(), Code::SessionExpired);
    assert_eq!(write(7, refused.time_ms).code(), Code::Ok);
}
