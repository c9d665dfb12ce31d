//! Change feeds: from a valid position every change is read once and in order, whatever happens to the shard.

use bytes::Bytes;
use flotilla_shardkv::api::command::{Kind, Tick};
use flotilla_shardkv::api::feed::{
    ChangesQuery, Event, EventKind, FeedPosition, FeedState, RenewFeeds, ShardChanges,
};
use flotilla_shardkv::api::op::{Expected, Kind as OpKind};
use flotilla_shardkv::api::recovery::{Pause, RecoveryStep, Reset, StepKind};
use flotilla_shardkv::api::txn::Verdict;
use flotilla_shardkv::api::{
    Chunk, Code, Command, Query, QueryResult, Reply, ShardPhase, TransferReply, WriteId,
};
use flotilla_shardkv::rows::{KeySpace, RowKey};
use flotilla_shardkv::{Action, KvLimits};
use flotilla_shardkv_testkit::cluster::txn::txn;
use flotilla_shardkv_testkit::cluster::{
    Replica, append, atomic, cas, delete, expire, get, invariants, put, put_until, write_of,
};
use flotilla_types::{
    ConfigNum, Engine, GroupId, IndexedWriteBatch, PerformanceHints, ShardConfig, ShardId, StateMachine,
    WriteBatch, WriteOp, shard_of_key,
};
use proptest::prelude::*;

use crate::clock_reset::Shard;
use crate::restore::{PUBLISH, new_cluster, restore};

pub const KEEP_MS: u64 = 1000;
pub const UNLIMITED: u64 = 1 << 30;

fn renewal(shards: Vec<u32>, now_ms: u64, keep_bytes: u64) -> RenewFeeds {
    RenewFeeds { shards, now_ms, keep_ms: KEEP_MS, keep_bytes }
}

fn query(shard: u32, after: Option<u64>, bytes_max: usize) -> ChangesQuery {
    ChangesQuery { positions: vec![FeedPosition { shard, after }], bytes_max, ..ChangesQuery::default() }
}

fn read(replica: &Replica, query: ChangesQuery) -> Vec<ShardChanges> {
    match replica.query(Query::Changes(query)) {
        QueryResult::Changes(shards) => shards,
        other => panic!("expected changes: {other:?}"),
    }
}

/// Reads a shard's events after `after`, in pages of `bytes_max`.
pub fn read_all(replica: &Replica, shard: u32, mut after: u64, bytes_max: usize) -> Result<Vec<Event>, Code> {
    let mut events = Vec::new();
    loop {
        let changes = read(replica, query(shard, Some(after), bytes_max)).remove(0);
        if let Some(refusal) = changes.refusal {
            return Err(refusal.code());
        }
        events.extend(changes.events);
        if changes.through == changes.latest {
            return Ok(events);
        }
        assert!(changes.through > after, "a page made no progress");
        after = changes.through;
    }
}

fn show(events: &[Event]) -> String {
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let show = |event: &Event| match event.kind() {
        EventKind::Put => format!("{}:{}={}", event.version, text(&event.key), text(&event.value)),
        kind => format!("{}:{kind:?}({})", event.version, text(&event.key)),
    };
    events.iter().map(show).collect::<Vec<_>>().join(" ")
}

/// Returns a transaction that takes `count` versions.
fn many_puts(count: usize) -> OpKind {
    atomic((0..count).map(|index| put((index % 7).to_string().as_bytes(), b"", 0)).collect())
}

impl Shard {
    fn watched(keep_bytes: u64) -> Self {
        let mut shard = Self::new(KvLimits::default());
        shard.renew(keep_bytes);
        shard
    }

    pub fn renew(&mut self, keep_bytes: u64) {
        let command = Kind::RenewFeeds(renewal(vec![0], self.cluster.timestamp(), keep_bytes));
        assert_eq!(self.serving().commit(command).code(), Code::Ok);
    }

    pub fn run(&mut self, op: OpKind) -> Reply {
        let id = self.cluster.fresh_id();
        self.write(id, op)
    }

    /// Lets `ms` pass and commits an `Expire`.
    pub fn expire_after(&mut self, ms: u64) {
        self.cluster.now_ms += ms;
        let tick = Tick { shard: 0, now_ms: self.cluster.now_ms };
        self.serving().commit(Kind::Expire(tick));
    }

    pub fn events(&mut self, after: u64) -> Result<String, Code> {
        read_all(&self.serving().leader, 0, after, usize::MAX).map(|events| show(&events))
    }

    pub fn feed(&mut self) -> Option<FeedState> {
        self.serving().leader.kv.feed(ShardId(0)).copied()
    }

    /// Starts a move, and lets both groups adopt its config.
    pub fn begin_copy(&mut self) {
        self.start_move();
        let num = ConfigNum(self.cluster.configs.len() as u64 - 1);
        for gid in [GroupId(1), GroupId(2)] {
            self.cluster.step(gid, &Action::FetchConfig { num });
        }
    }

    /// Returns group 2's request for the next chunk, unless its move has ended.
    fn pull(&mut self) -> Option<Action> {
        self.cluster.pull_action(GroupId(2), ShardId(0))
    }

    /// Copies the shard until group 2 has an event.
    fn pull_first_event(&mut self) {
        while event_rows(&self.cluster.groups[1].leader) == 0 {
            let pull = self.pull().expect("the move has not ended");
            self.cluster.step(GroupId(2), &pull);
        }
    }

    fn write_command(&mut self, op: OpKind) -> Kind {
        Kind::Write(write_of(0, self.cluster.fresh_id(), op, self.cluster.now_ms))
    }
}

/// Applies `commands` in one apply batch, and returns what it wrote.
fn apply_together(replica: &mut Replica, commands: Vec<Kind>) -> Vec<WriteOp> {
    let view = replica.engine.view();
    let mut rows = IndexedWriteBatch::new(&view);
    for kind in commands {
        replica.kv.apply(&mut rows, Command { kind: Some(kind) }).expect("MemEngine is infallible");
    }
    replica.kv.finish_batch(&mut rows);
    let ops = rows.into_batch().ops;
    replica.engine.write(WriteBatch { ops: ops.clone() }).expect("MemEngine is infallible");
    invariants::check(replica);
    ops
}

pub fn event_rows(replica: &Replica) -> usize {
    let rows = invariants::rows(replica, &RowKey::SHARD_ROWS, b"");
    rows.iter().filter(|(key, _)| matches!(RowKey::decode(key), Some(RowKey::Event { .. }))).count()
}

#[test]
fn each_committed_change_has_one_event() {
    let mut shard = Shard::new(KvLimits::default());
    shard.run(put(b"before", b"v", 0));
    assert_eq!(
        read(&shard.serving().leader, query(0, None, 1))[0].refusal.as_ref().map(Reply::code),
        Some(Code::NotReady)
    );
    shard.renew(UNLIMITED);
    assert_eq!(read(&shard.serving().leader, query(0, None, 1))[0].through, 1);
    let id = shard.cluster.fresh_id();
    for _retry in 0..2 {
        shard.write(id, append(b"a", b"x"));
    }
    for unchanged in
        [delete(b"none"), cas(b"a", Some(Expected::Version(9)), Some(b"y")), atomic(vec![get(b"a")])]
    {
        shard.run(unchanged);
    }
    shard.run(append(b"a", b"y"));
    shard.run(atomic(vec![put(b"c", b"1", 0), put(b"b", b"2", 0), put(b"c", b"3", 0), delete(b"a")]));
    assert_eq!(shard.events(1).unwrap(), "2:a=x 3:a=xy 5:b=2 6:c=3 7:Delete(a)");
    assert_eq!(
        [0, 7, 8].map(|after| shard.events(after)),
        [Err(Code::Compacted), Ok(String::new()), Err(Code::Invalid)]
    );

    let filtered =
        ChangesQuery { start: "b".into(), end: "c".into(), keys_only: true, ..query(0, Some(1), usize::MAX) };
    let changes = read(&shard.serving().leader, filtered).remove(0);
    assert_eq!((show(&changes.events).as_str(), changes.through), ("5:b=", 7));
    assert_eq!(shard.serving().leader.status().shards[0].feed_events, Some(6));
}

#[test]
fn unwatched_put_writes_no_more_rows_and_a_watched_one_writes_one_more() {
    let key_spaces = |shard: &mut Shard| -> Vec<u8> {
        let command = shard.write_command(put(b"k", b"v", 0));
        let key_space = |op: WriteOp| match op {
            WriteOp::Put { key, .. } => key.get(13).copied().unwrap_or(u8::MAX),
            other => panic!("a put deleted rows: {other:?}"),
        };
        apply_together(&mut shard.serving().leader, vec![command]).into_iter().map(key_space).collect()
    };
    // The last row is the shard's state.
    let [data, event, session, age] =
        [KeySpace::Data, KeySpace::Event, KeySpace::Session, KeySpace::SessionAge].map(|it| it as u8);
    assert_eq!(key_spaces(&mut Shard::new(KvLimits::default())), [data, session, age, u8::MAX]);
    assert_eq!(key_spaces(&mut Shard::watched(UNLIMITED)), [data, event, session, age, u8::MAX]);
}

#[test]
fn progress_never_overtakes_the_events_of_a_full_page() {
    let mut shard = Shard::watched(UNLIMITED);
    for _ in 0..5 {
        shard.run(many_puts(1000));
    }
    let leader = &shard.serving().leader;
    let all = read_all(leader, 0, 0, usize::MAX).unwrap();
    assert_eq!(all.len(), 5 * 7);
    assert_eq!(read_all(leader, 0, 0, 1).unwrap(), all);
    let page = |after| {
        let is_point_read = leader.kv.is_point_read(&Query::Changes(query(0, Some(after), usize::MAX)));
        (is_point_read, read(leader, query(0, Some(after), usize::MAX))[0].through)
    };
    assert_eq!([page(0), page(1000)], [(false, 5000), (true, 1512)], "apply waits for few point reads only");
}

#[test]
fn busy_shard_does_not_delay_a_quiet_one() {
    let mut cluster = new_cluster(2, 1);
    cluster.groups[0].commit(Kind::RenewFeeds(renewal(vec![0, 1], cluster.now_ms, UNLIMITED)));
    assert_eq!([b"b", b"a"].map(|key| shard_of_key(key, 2).get()), [0, 1]);
    for key in [b"b", b"b", b"b", b"a"] {
        cluster.write(GroupId(1), key, None, put(key, b"v", 0));
    }
    let positions = [0, 1].map(|shard| FeedPosition { shard, after: Some(0) }).to_vec();
    let shards = read(&cluster.groups[0].leader, ChangesQuery { positions, ..query(0, None, 1) });
    assert_eq!(
        [(shards[0].through, shards[0].latest), (shards[1].through, shards[1].latest)],
        [(0, 3), (1, 1)]
    );
}

#[test]
fn missing_event_is_corruption_and_not_a_gap() {
    for writes in [1, 5] {
        let mut shard = Shard::watched(UNLIMITED);
        (1..writes).for_each(|_| drop(shard.run(many_puts(1024))));
        let old_rows = shard.serving().leader.engine.view();
        shard.run(many_puts(2));
        let result =
            shard.serving().leader.kv.query(&old_rows, Query::Changes(query(0, Some(0), usize::MAX)));
        assert!(result.is_err_and(|error| error.to_string().contains("is missing")), "{writes} writes");
    }
}

#[test]
fn retention_keeps_one_to_two_segments_by_size() {
    let mut shard = Shard::watched(500);
    for version in 1..=60 {
        // Each event counts as 50 bytes.
        shard.run(put(b"k", b"v", 0));
        let compacted = shard.feed().unwrap().compacted;
        assert!((version.min(10)..=20).contains(&(version - compacted)), "{compacted} at {version}");
        assert!(event_rows(&shard.serving().leader) <= 20);
        assert_eq!(
            read_all(&shard.serving().leader, 0, compacted, 1).unwrap().len() as u64,
            version - compacted
        );
        assert!(compacted == 0 || shard.events(compacted - 1) == Err(Code::Compacted));
    }
    assert_eq!(shard.serving().leader.kv.gc_epoch(), 0, "trimming needs no range GC");
}

#[test]
fn retention_keeps_every_event_for_the_configured_time() {
    let mut shard = Shard::watched(UNLIMITED);
    for version in 1..=20 {
        shard.cluster.now_ms += KEEP_MS / 4;
        shard.run(put(b"k", b"v", 0));
        let retained = version - shard.feed().unwrap().compacted;
        assert!((version.min(5)..=8).contains(&retained), "{retained} events at {version}");
    }
}

#[test]
fn steady_writes_need_no_range_delete_and_a_burst_is_still_deleted() {
    let mut shard = Shard::watched(UNLIMITED);
    let mut range_deletes = |puts: usize| {
        shard.cluster.now_ms += KEEP_MS;
        let command = shard.write_command(many_puts(puts));
        let ops = apply_together(&mut shard.serving().leader, vec![command]);
        ops.iter().filter(|op| matches!(op, WriteOp::DeleteRange { .. })).count()
    };
    assert_eq!([600, 500, 700, 600].map(&mut range_deletes), [0; 4]);
    assert_eq!([1, 1, 1, 1].map(&mut range_deletes), [0, 1, 1, 0]);
    assert_eq!(event_rows(&shard.serving().leader), 2);
}

#[test]
fn expiry_is_an_event_of_its_own_whether_the_row_is_removed_or_replaced() {
    let mut shard = Shard::watched(UNLIMITED);
    let start_ms = shard.cluster.now_ms;
    shard.run(atomic(vec![put(b"a", b"1", 10), put(b"b", b"2", 10), put(b"c", b"3", 0), expire(b"c", 20)]));
    let expiries: Vec<_> = read_all(&shard.serving().leader, 0, 0, 1)
        .unwrap()
        .iter()
        .map(|it| it.expires_at_ms - start_ms)
        .collect();
    assert_eq!(expiries, [10, 10, 20]);
    shard.cluster.now_ms += 10;
    assert_eq!(shard.run(delete(b"b")).code(), Code::NoKey);
    assert_eq!(shard.run(put(b"a", b"new", 0)).version, 6);
    shard.expire_after(10);
    assert_eq!(shard.events(4).unwrap(), "5:Expired(a) 6:a=new 7:Expired(b) 8:Expired(c)");
}

#[test]
fn position_does_not_survive_an_expiry_between_two_feeds() {
    let mut shard = Shard::watched(UNLIMITED);
    shard.run(put(b"k", b"v", 3 * KEEP_MS));
    shard.expire_after(2 * KEEP_MS - 1);
    let now_ms = shard.cluster.now_ms;
    let kv = &shard.serving().leader.kv;
    assert_eq!([now_ms, now_ms + 1].map(|now_ms| kv.lapsed_feeds(now_ms).count()), [0, 1]);
    shard.expire_after(1);
    assert_eq!((shard.feed(), event_rows(&shard.serving().leader)), (None, 0));
    shard.expire_after(KEEP_MS);
    shard.renew(UNLIMITED);
    assert_eq!([shard.events(1), shard.events(2)], [Err(Code::Compacted), Ok(String::new())]);
}

#[test]
fn end_of_a_feed_does_not_delete_the_events_of_the_next_in_the_same_batch() {
    let mut shard = Shard::watched(UNLIMITED);
    let mut commands = vec![shard.write_command(many_puts(300))];
    shard.cluster.now_ms += 2 * KEEP_MS;
    let now_ms = shard.cluster.now_ms;
    commands.extend([
        Kind::Expire(Tick { shard: 0, now_ms }),
        Kind::RenewFeeds(renewal(vec![0], now_ms, UNLIMITED)),
    ]);
    commands.push(shard.write_command(put(b"k", b"v", 0)));
    apply_together(&mut shard.serving().leader, commands);
    assert_eq!((shard.events(301).unwrap().as_str(), event_rows(&shard.serving().leader)), ("302:k=v", 1));
}

#[test]
fn lease_is_renewed_when_half_is_left_and_starts_with_the_first_timestamp() {
    let mut shard = Shard::new(KvLimits::default());
    shard.cluster.has_trusted_clocks = false;
    shard.renew(UNLIMITED);
    shard.expire_after(100 * KEEP_MS);
    let now_ms = shard.cluster.now_ms;
    assert_eq!(shard.feed().map(|feed| feed.until_ms), Some(now_ms + 2 * KEEP_MS));
    let kv = &shard.serving().leader.kv;
    let cases =
        [(now_ms + KEEP_MS, UNLIMITED), (now_ms + KEEP_MS + 1, UNLIMITED), (0, UNLIMITED), (now_ms, 9)];
    let needed =
        cases.map(|(now_ms, keep_bytes)| kv.needs_renewal(ShardId(0), &renewal(vec![], now_ms, keep_bytes)));
    assert_eq!(needed, [false, true, false, true]);
}

#[test]
fn clock_reset_keeps_the_feed_and_events_report_unix_time() {
    let mut shard = Shard::new(KvLimits::default());
    let start_ms = shard.cluster.now_ms;
    shard.expire_after(24 * 3_600_000);
    shard.cluster.now_ms = start_ms;
    shard.renew(UNLIMITED);
    assert_eq!(shard.reset(), Code::Ok);
    shard.expire_after(KEEP_MS);
    assert_eq!(shard.run(put(b"k", b"v", 5)).code(), Code::Ok);
    assert_eq!(read_all(&shard.serving().leader, 0, 0, 1).unwrap()[0].expires_at_ms, start_ms + KEEP_MS + 5);
    shard.expire_after(KEEP_MS);
    assert_eq!(shard.feed(), None, "the lease follows the corrected clock");
}

#[test]
fn frozen_group_starts_a_feed_and_ends_none() {
    let mut shard = Shard::new(KvLimits::default());
    shard.run(put(b"k", b"v", 0));
    shard.freeze();
    let proof = shard.serving().leader.kv.freeze_proof(1);
    shard.renew(UNLIMITED);
    shard.expire_after(9 * KEEP_MS);
    assert_eq!(shard.serving().leader.kv.lapsed_feeds(u64::MAX).count(), 0);
    assert_eq!((shard.events(1), shard.serving().leader.kv.freeze_proof(1)), (Ok(String::new()), proof));
}

#[test]
fn participant_writes_its_events_when_it_finishes_a_commit() {
    let mut cluster = new_cluster(2, 2);
    for group in &mut cluster.groups {
        group.commit(Kind::RenewFeeds(renewal(vec![0, 1], 1_000_000, UNLIMITED)));
    }
    for (value, commits) in [(b"1", false), (b"2", true)] {
        let id = cluster.fresh_id();
        let mut attempt =
            cluster.begin(txn(vec![], vec![put(b"a", value, 0), put(b"b", value, 0)], vec![]), id);
        cluster.prepare(&mut attempt, 0).expect("no key is locked");
        let verdict = if commits { cluster.commit_attempt(&attempt).1 } else { Verdict::Abort };
        assert_eq!(read_all(&cluster.groups[0].leader, 0, 0, 1), Ok(vec![]));
        cluster.finish(attempt.intent(0), verdict);
        cluster.finish(attempt.intent(0), verdict);
    }
    let events = [0, 1]
        .map(|shard: u32| show(&read_all(&cluster.groups[shard as usize].leader, shard, 0, 1).unwrap()));
    assert_eq!(events, ["3:b=2", "1:a=2"], "each `Prepare` has reserved a version");
}

#[test]
fn reserved_version_delays_no_event_and_does_not_depend_on_a_later_feed() {
    for (was_watched, shown, key_versions) in
        [(true, "4:{b}c=c 5:Expired(b) 6:b=new", vec![0, 2, 3]), (false, "3:{b}c=c 4:b=new", vec![0, 2])]
    {
        let mut cluster = new_cluster(2, 2);
        let renew = Kind::RenewFeeds(renewal(vec![0], cluster.now_ms, UNLIMITED));
        cluster.write(GroupId(1), b"b", None, put(b"b", b"old", 10));
        cluster.now_ms += 10;
        if was_watched {
            cluster.groups[0].commit(renew.clone());
        }
        let id = cluster.fresh_id();
        let mut attempt = cluster.begin(txn(vec![], vec![put(b"b", b"new", 0), get(b"a")], vec![]), id);
        cluster.prepare(&mut attempt, 0).expect("no key is locked");
        cluster.groups[0].commit(renew);
        cluster.write(GroupId(1), b"b", None, put(b"{b}c", b"c", 0));
        assert_eq!(read_all(&cluster.groups[0].leader, 0, 2, 1).unwrap().len(), 1);
        let (reply, verdict) = cluster.commit_attempt(&attempt);
        cluster.finish(attempt.intent(0), verdict);
        let events = read_all(&cluster.groups[0].leader, 0, 2, 1).unwrap();
        assert_eq!(show(&events), shown);
        assert_eq!(events.iter().map(|event| event.key_version).collect::<Vec<_>>(), key_versions);
        assert_eq!(key_versions.last(), Some(&reply.results[0].version));
    }
}

#[test]
fn move_rounds_end_although_events_fill_every_chunk() {
    let mut shard = Shard::new(KvLimits { seal_threshold_bytes: 0, ..KvLimits::default() });
    shard.renew(UNLIMITED);
    shard.begin_copy();
    let id = shard.cluster.fresh_id();
    let mut chunks = 0;
    // One hot key has a single change-log entry, but its events arrive as fast as they are copied.
    while let Some(pull) = shard.pull() {
        chunks += 1;
        assert!(chunks < 200, "the move does not end: {pull:?}");
        shard.write(WriteId { seq: chunks, ..id }, put(b"k", &[b'v'; 40], 0));
        shard.cluster.chunk_bytes = 220;
        shard.cluster.step(GroupId(2), &pull);
    }
    let events = read_all(&shard.cluster.groups[1].leader, 0, 0, usize::MAX).unwrap();
    assert!(events.iter().map(|event| event.version).eq(1..=events.len() as u64) && events.len() > 1);
}

#[test]
fn chunk_with_a_gap_in_its_events_is_refused() {
    let mut shard = Shard::watched(UNLIMITED);
    shard.run(many_puts(3));
    shard.begin_copy();
    shard.cluster.chunk_bytes = 1 << 20;
    let pull = shard.pull().expect("the move has begun");
    let TransferReply::Chunk(mut chunk) = shard.cluster.serve_transfer(GroupId(1), &pull) else {
        panic!("expected a chunk")
    };
    chunk.events.remove(1);
    assert_eq!(shard.cluster.groups[1].commit(Kind::InsertShards(chunk)).code(), Code::Invalid);
}

#[test]
fn rolled_back_move_leaves_the_feed_at_the_source() {
    let mut shard = Shard::watched(UNLIMITED);
    shard.run(many_puts(3));
    shard.begin_copy();
    shard.pull_first_event();
    shard.begin_copy();
    shard.cluster.settle();
    shard.cluster.groups[1].leader.collect_garbage();
    assert_eq!(event_rows(&shard.cluster.groups[1].leader), 0);
    assert_eq!(shard.events(0).unwrap(), "1:0= 2:1= 3:2=");
}

#[test]
fn restore_compacts_the_positions_of_the_empty_cluster() {
    let mut old = Shard::watched(UNLIMITED);
    old.run(many_puts(3));
    let mut new = Shard::watched(UNLIMITED);
    new.expire_after(2 * KEEP_MS);
    assert_eq!(new.serving().leader.kv.first_written_shard(), None, "a feed that has ended is not a write");
    new.renew(UNLIMITED);
    restore(&old.cluster, &mut new.cluster);
    new.serving().commit(PUBLISH);
    assert_eq!(new.feed(), None);
    new.renew(UNLIMITED);
    new.cluster.next_client = old.cluster.next_client;
    assert_eq!(new.run(put(b"k", b"v", 0)).code(), Code::Ok);
    let raised = flotilla_types::clock::raised_counter(3, 0);
    assert_eq!([new.events(0), new.events(3)], [Err(Code::Compacted), Err(Code::Compacted)]);
    assert_eq!(new.events(raised), Ok(format!("{}:k=v", raised + 1)));
}

#[test]
fn recovery_ends_the_feed_of_a_damaged_shard_only() {
    for (holder, damaged) in [(1, vec![]), (1, vec![0]), (2, vec![0])] {
        let mut shard = Shard::watched(UNLIMITED);
        shard.run(many_puts(3));
        shard.begin_copy();
        shard.pull_first_event();
        let config = Some(ShardConfig { num: 3, shards: vec![holder], cluster_version: 1 });
        let reset = Reset { config, damaged: damaged.clone(), refill: Vec::new(), version_floor: 100 };
        for kind in [StepKind::Pause(Pause { lost_quorum: false }), StepKind::Reset(reset)] {
            for group in &mut shard.cluster.groups {
                let step =
                    RecoveryStep { recovery: 3, now_ms: shard.cluster.now_ms, kind: Some(kind.clone()) };
                assert_eq!(group.commit(Kind::Recovery(step)).code(), Code::Ok);
            }
        }
        shard.renew(UNLIMITED);
        // Position 9 stands for a watcher that has seen writes which were lost.
        let results = [2, 9].map(|after| shard.events(after));
        match damaged.is_empty() {
            true => assert_eq!(results, [Ok("3:2=".to_owned()), Err(Code::Invalid)]),
            false => assert_eq!(results, [Err(Code::Compacted), Err(Code::Compacted)], "in group {holder}"),
        }
    }
}

/// A step during a move from group 1 to group 2.
#[derive(Clone, Debug)]
enum MoveStep {
    Puts(usize),
    PutWithTtl,
    ExpireAfter(u64),
    Renew,
    /// Copies the source's leader into its lagging replica.
    Lag,
    Pull {
        from_lagging: bool,
    },
}

fn move_step() -> impl Strategy<Value = MoveStep> {
    prop_oneof![
        4 => (1usize..6).prop_map(MoveStep::Puts),
        1 => Just(MoveStep::PutWithTtl),
        1 => prop_oneof![Just(20), Just(2 * KEEP_MS)].prop_map(MoveStep::ExpireAfter),
        2 => Just(MoveStep::Renew),
        2 => Just(MoveStep::Lag),
        8 => any::<bool>().prop_map(|from_lagging| MoveStep::Pull { from_lagging }),
    ]
}

/// Installs the next chunk of the source's lagging replica, if that has one.
fn pull_from_lagging(shard: &mut Shard, pull: &Action) {
    let Some(lagging) = &shard.cluster.groups[0].lagging else { return };
    if let TransferReply::Chunk(chunk) = shard.cluster.query_transfer(lagging, pull) {
        let Chunk { cursor, next, .. } = &chunk;
        assert!(next.as_ref().map(|it| it.event) >= cursor.as_ref().map(|it| it.event), "{chunk:?}");
        assert_eq!(shard.cluster.groups[1].commit(Kind::InsertShards(chunk)).code(), Code::Ok);
    }
}

/// Returns the part of a replica's feed that watchers can observe: its state, and the rows that it retains.
fn retained(replica: &Replica) -> Option<(FeedState, Vec<Bytes>)> {
    let feed = *replica.kv.feed(ShardId(0))?;
    let is_retained = |key: &Bytes| match RowKey::decode(key) {
        Some(RowKey::Event { version, .. }) => version > feed.compacted,
        _ => false,
    };
    let rows = invariants::rows(replica, b"", b"").into_iter().filter(|(key, _)| is_retained(key));
    Some((FeedState { deleted: 0, ..feed }, rows.map(|(_, value)| value).collect()))
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(96) })]

    #[test]
    fn target_of_a_move_has_the_feed_and_events_that_the_source_had_at_the_seal(
        steps in prop::collection::vec(move_step(), 0..60),
        keep_bytes in prop_oneof![Just(200), Just(UNLIMITED)],
        chunk_bytes in prop_oneof![Just(1), Just(150), Just(2000)],
    ) {
        let mut shard = Shard::new(KvLimits { seal_threshold_bytes: 0, ..KvLimits::default() });
        shard.renew(keep_bytes);
        shard.run(many_puts(9));
        shard.cluster.chunk_bytes = chunk_bytes;
        shard.begin_copy();
        for step in steps {
            let Some(pull) = shard.pull() else { break };
            match step {
                MoveStep::Puts(count) => drop(shard.run(many_puts(count))),
                MoveStep::PutWithTtl => drop(shard.run(put(b"ttl", b"v", 10))),
                MoveStep::ExpireAfter(ms) => shard.expire_after(ms),
                MoveStep::Renew => shard.renew(keep_bytes),
                MoveStep::Lag => {
                    let source = &mut shard.cluster.groups[0];
                    source.lagging = Some(source.leader.clone_from_rows());
                }
                MoveStep::Pull { from_lagging: true } => pull_from_lagging(&mut shard, &pull),
                MoveStep::Pull { from_lagging: false } => drop(shard.cluster.step(GroupId(2), &pull)),
            }
        }
        while let Some(pull) = shard.pull() {
            shard.cluster.step(GroupId(2), &pull);
        }
        let [source, target] = [0, 1].map(|index| &shard.cluster.groups[index].leader);
        prop_assert_eq!(source.kv.phase(ShardId(0)), ShardPhase::Sealed);
        prop_assert_eq!(read_all(source, 0, 0, 1), Err(Code::WrongGroup));
        prop_assert_eq!(retained(target), retained(source));
    }
}

#[test]
fn put_event_has_the_unix_expiry_time_and_one_that_has_passed_is_a_delete() {
    let mut shard = Shard::watched(UNLIMITED);
    let now_ms = shard.cluster.now_ms;
    shard.run(put_until(b"a", b"1", now_ms + 10));
    shard.run(put_until(b"a", b"2", now_ms));
    let events = read_all(&shard.serving().leader, 0, 0, 1).unwrap();
    assert_eq!((show(&events).as_str(), events[0].expires_at_ms), ("1:a=1 2:Delete(a)", now_ms + 10));
}
