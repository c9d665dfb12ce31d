//! Archiving: a dump plus the changed rows equals a later dump, or the reader is told that it has a gap.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_shardkv::KvLimits;
use flotilla_shardkv::api::command::{Kind, Tick};
use flotilla_shardkv::api::feed::{Archive, RenewFeeds};
use flotilla_shardkv::api::freeze::Freeze;
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::{Code, IdempotencyKey, Row, RowKind, WriteId};
use flotilla_shardkv::rows::IdempotencyId;
use flotilla_shardkv::values::{DataRow, SessionRow};
use flotilla_shardkv_testkit::cluster::txn::txn;
use flotilla_shardkv_testkit::cluster::{Replica, TestCluster, append, atomic, delete, get, put};
use flotilla_shardkv_testkit::steps::{key_of, shard_of};
use flotilla_types::{GroupId, ShardId, StateMachine};
use proptest::prelude::*;

use crate::clock_reset::Shard;
use crate::feed::{KEEP_MS, UNLIMITED, event_rows, read_all};
use crate::restore::new_cluster;

type Rows = BTreeMap<(RowKind, Bytes), Bytes>;

pub fn start(backlog_bytes_max: u64) -> Kind {
    Kind::Archive(Archive { backlog_bytes_max, ..Archive::default() })
}

fn release(counters: Vec<u64>) -> Kind {
    Kind::Archive(Archive { counters, ..Archive::default() })
}

fn stop() -> Kind {
    Kind::Archive(Archive { stop: true, ..Archive::default() })
}

/// A copy of one shard, made from a dump and then from changed rows alone.
pub struct Backup {
    shard: ShardId,
    counter: u64,
    rows: Rows,
}

impl Backup {
    pub fn dump(replica: &Replica, shard: ShardId) -> Self {
        let counter = replica.kv.export_info(shard).expect("the shard is served").counter;
        let mut backup = Self { shard, counter, rows: Rows::new() };
        let view = replica.engine.view();
        replica
            .kv
            .export(&view, shard, &[], &[])
            .for_each(|row| backup.apply(row.expect("a row").into_stored()));
        backup
    }

    fn apply(&mut self, row: Row) {
        let key = (row.kind(), row.key);
        match row.value {
            Some(value) => self.rows.insert(key, value),
            None => self.rows.remove(&key),
        };
    }

    /// Applies the changed rows in pages of `bytes_max`, and asserts that the result equals a new dump.
    pub fn catch_up(&mut self, replica: &Replica, bytes_max: usize) -> Result<(), Code> {
        let info = replica.kv.export_info(self.shard).expect("the shard is served");
        let view = replica.engine.view();
        while self.counter < info.counter {
            let page = replica.kv.changed_rows(&view, self.shard, self.counter, info.counter, bytes_max);
            let page = page.expect("a read").map_err(|refusal| refusal.code())?;
            self.counter = page.through;
            page.rows.into_iter().for_each(|row| self.apply(row));
        }
        self.rows.retain(|(kind, key), value| match kind {
            RowKind::Data => DataRow::decode(value).expect("a valid row").is_dumped(key, info.time_ms),
            RowKind::Session => {
                let is_record = key.len() == size_of::<IdempotencyId>();
                let limit_ms = if is_record { info.time_ms } else { info.floor_ms };
                SessionRow::decode(value).expect("a valid row").issued_at_ms > limit_ms
            }
        });
        assert_eq!(self.rows, Self::dump(replica, self.shard).rows);
        Ok(())
    }
}

fn archived(backlog_bytes_max: u64) -> (Shard, Backup) {
    let mut shard = Shard::new(KvLimits::default());
    shard.run(put(b"old", b"v", 0));
    shard.serving().commit(start(backlog_bytes_max));
    let backup = Backup::dump(&shard.serving().leader, ShardId(0));
    (shard, backup)
}

#[test]
fn small_session_shares_the_event_of_its_write_and_watchers_never_see_it() {
    let (mut shard, mut backup) = archived(UNLIMITED);
    shard.renew(UNLIMITED);
    let ops = [put(b"k", &[0; 2000], 0), delete(b"none"), atomic(vec![get(b"k"), delete(b"k")])];
    let events = ops.map(|op| {
        shard.run(op);
        event_rows(&shard.serving().leader)
    });
    assert_eq!(events, [1, 2, 4], "a session alone takes an event, and so does a large one");
    let watched = read_all(&shard.serving().leader, 0, 1, 1).unwrap();
    assert_eq!(watched.iter().map(|event| event.rows.len()).collect::<Vec<_>>(), [0, 0]);
    assert_eq!(backup.catch_up(&shard.serving().leader, 1), Ok(()));
}

#[test]
fn events_stay_until_neither_watchers_nor_the_backup_need_them() {
    let (mut shard, mut backup) = archived(UNLIMITED);
    shard.renew(UNLIMITED);
    shard.run(put(b"k", b"1", 0));
    assert_eq!(backup.catch_up(&shard.serving().leader, 1), Ok(()));
    shard.serving().commit(release(vec![2]));
    assert_eq!(shard.events(1).unwrap(), "2:k=1");
    shard.run(put(b"k", b"2", 0));
    shard.expire_after(2 * KEEP_MS);
    assert_eq!(shard.serving().leader.kv.lapsed_feeds(u64::MAX).count(), 0);
    assert_eq!(backup.catch_up(&shard.serving().leader, 1), Ok(()));
    shard.serving().commit(release(vec![3]));
    assert_eq!(event_rows(&shard.serving().leader), 0);
}

#[test]
fn every_gap_frees_the_backlog_and_is_reported_although_archiving_has_restarted() {
    let gaps: [fn(&mut Shard); 3] = [
        |shard| drop(shard.serving().commit(stop())),
        |shard| (0..3).for_each(|_| drop(shard.run(put(b"k", &[0; 400], 0)))),
        |shard| {
            shard.expire_after(3_600_000);
            shard.cluster.now_ms -= 3_600_000;
            assert_eq!(shard.reset(), Code::Ok);
        },
    ];
    for gap in gaps {
        let (mut shard, mut backup) = archived(1000);
        gap(&mut shard);
        shard.serving().commit(release(vec![backup.counter]));
        assert_eq!(shard.feed(), None);
        shard.serving().commit(start(1000));
        assert_eq!(backup.catch_up(&shard.serving().leader, 1), Err(Code::Compacted));

        let mut backup = Backup::dump(&shard.serving().leader, ShardId(0));
        shard.cluster.next_idempotency_key = Some(IdempotencyKey { key: "1".into(), user: String::new() });
        assert_eq!(shard.run(put(b"k", b"v", 50)).code(), Code::Ok);
        assert_eq!(backup.catch_up(&shard.serving().leader, 1), Ok(()));
    }
}

#[test]
fn released_events_no_longer_count_towards_the_limit() {
    let (mut shard, mut backup) = archived(1000);
    for _ in 0..30 {
        shard.run(put(b"k", b"v", 0));
        shard.serving().commit(release(vec![backup.counter]));
        assert_eq!(backup.catch_up(&shard.serving().leader, 1), Ok(()));
    }
}

#[test]
fn frozen_group_starts_archiving_and_does_not_stop() {
    let mut shard = Shard::new(KvLimits::default());
    let freeze = Freeze { freeze: 1, migration: 1, config: 1, lease_ms: 1000, ..Freeze::default() };
    let codes = [Kind::Freeze(freeze), start(1000), stop()].map(|kind| shard.serving().commit(kind).code());
    assert_eq!(codes, [Code::Ok, Code::Ok, Code::ReadOnly]);
    assert_eq!(shard.serving().leader.kv.archives().count(), 1);
}

#[derive(Clone, Debug)]
enum Step {
    /// A write, with or without an idempotency key.
    Write(OpKind, Option<u8>),
    /// Prepares a transaction on both shards, and leaves its intent open.
    Prepare {
        commits: bool,
    },
    Resolve,
    ExpireAfter(u64),
    Watch,
    Assign(Vec<u64>),
    /// Performs each group's pending actions once.
    Progress,
    CatchUp {
        bytes_max: usize,
    },
    Release,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => (crate::schedules::op(), prop::option::of(0..3u8)).prop_map(|(op, key)| Step::Write(op, key)),
        2 => any::<bool>().prop_map(|commits| Step::Prepare { commits }),
        2 => Just(Step::Resolve),
        2 => prop_oneof![5 => 1..60u64, 1 => Just(2_000_000)].prop_map(Step::ExpireAfter),
        1 => Just(Step::Watch),
        1 => prop::collection::vec(1..3u64, 2).prop_map(Step::Assign),
        6 => Just(Step::Progress),
        2 => (0..2000usize).prop_map(|bytes_max| Step::CatchUp { bytes_max }),
        2 => Just(Step::Release),
    ]
}

fn commit_everywhere(cluster: &mut TestCluster, kind: &Kind) {
    cluster.groups.iter_mut().for_each(|group| drop(group.commit(kind.clone())));
}

fn run(cluster: &mut TestCluster, backups: &mut [Backup], step: Step) {
    let now_ms = cluster.now_ms;
    match step {
        Step::Progress => {
            for index in 0..2 {
                for action in cluster.groups[index].leader.kv.actions() {
                    cluster.step(GroupId(index as u64 + 1), &action);
                }
            }
        }
        Step::Release => commit_everywhere(cluster, &release(backups.iter().map(|it| it.counter).collect())),
        _ if (0..2).any(|shard| cluster.serving_group(shard).is_none()) => {}
        Step::Write(op, key) => {
            let gid = cluster.serving_group(shard_of(&op).get()).expect("a group").leader.kv.gid();
            cluster.next_idempotency_key =
                key.map(|key| IdempotencyKey { key: vec![key].into(), user: String::new() });
            cluster.write(gid, &key_of(&op), None, op);
        }
        Step::Prepare { commits } => {
            let id = cluster.fresh_id();
            let mut attempt =
                cluster.begin(txn(vec![], vec![append(b"a", b"1"), put(b"b", b"2", 40)], vec![]), id);
            if cluster.prepare(&mut attempt, 0).is_ok() && commits {
                cluster.commit_attempt(&attempt);
            }
        }
        Step::Resolve => cluster.resolve_txns(),
        Step::ExpireAfter(ms) => {
            cluster.now_ms += ms;
            for shard in 0..2 {
                cluster.send_to_shard(shard, Kind::Expire(Tick { shard, now_ms: now_ms + ms }));
            }
        }
        Step::Watch => {
            let renewal = RenewFeeds { shards: vec![0, 1], now_ms, keep_ms: 30, keep_bytes: 200 };
            commit_everywhere(cluster, &Kind::RenewFeeds(renewal));
        }
        Step::Assign(owners) => _ = cluster.publish_config(owners),
        Step::CatchUp { bytes_max } => {
            for backup in backups {
                let snapshot =
                    cluster.serving_group(backup.shard.get()).expect("a group").leader.clone_from_rows();
                assert_eq!(backup.catch_up(&snapshot, bytes_max), Ok(()));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(96) })]

    #[test]
    fn dump_plus_changed_rows_equals_the_state(
        before in prop::collection::vec(step(), 0..15),
        after in prop::collection::vec(step(), 0..80),
        chunk_bytes in 1..2000usize,
    ) {
        let mut cluster = new_cluster(2, 2);
        cluster.chunk_bytes = chunk_bytes;
        before.into_iter().for_each(|step| run(&mut cluster, &mut [], step));
        cluster.settle();
        commit_everywhere(&mut cluster, &start(UNLIMITED));
        let dump = |shard| Backup::dump(&cluster.serving_group(shard).unwrap().leader, ShardId(shard));
        let mut backups = [0, 1].map(dump);
        after.into_iter().for_each(|step| run(&mut cluster, &mut backups, step));
        cluster.settle();
        run(&mut cluster, &mut backups, Step::CatchUp { bytes_max: usize::MAX });
    }
}

#[test]
fn group_without_keys_names_its_continuous_backup_as_the_obstacle_to_a_restore() {
    let mut cluster = new_cluster(1, 1);
    let group = &mut cluster.groups[0];
    group.commit(start(UNLIMITED));
    assert_eq!(group.leader.kv.not_empty_reason(), None);
    group.commit(stop());
    assert!(group.leader.kv.not_empty_reason().unwrap().contains("continuous backup"));
}

#[test]
fn kinds_and_keys_of_rows_in_backups_are_stable() {
    let mut cluster = new_cluster(1, 1);
    cluster.groups[0].commit(start(UNLIMITED));
    let id = WriteId { client: 7, lane: 2, seq: 1, issued_at_ms: cluster.now_ms };
    cluster.write(GroupId(1), b"k", Some(id), put(b"k", b"v", 0));
    let replica = &cluster.groups[0].leader;
    let page =
        replica.kv.changed_rows(&replica.engine.view(), ShardId(0), 0, 1, usize::MAX).unwrap().unwrap();
    let keys: Vec<_> = page.rows.iter().map(|row| (row.kind, row.key.to_vec())).collect();
    assert_eq!(keys, [(0, b"k".to_vec()), (1, vec![0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 2])]);
}
