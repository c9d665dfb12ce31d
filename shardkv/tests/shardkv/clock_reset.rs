//! A clock jump can be undone, without reviving an expired key or applying a write twice.

use std::collections::BTreeSet;

use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::freeze::Freeze;
use flotilla_shardkv::api::{Code, Reply, ResetClock, ScanQuery, ShardPhase, WriteId};
use flotilla_shardkv::{KvLimits, Options};
use flotilla_shardkv_testkit::cluster::{Group, TestCluster, append, put, to_bytes};
use flotilla_types::{ConfigNum, GroupId, ShardId, StateMachine};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::restore::{PUBLISH, restore};

const SECOND: u64 = 1000;
const HOUR: u64 = 3600 * SECOND;
const DAY: u64 = 24 * HOUR;
const START: u64 = 1000 * DAY;

/// One shard that moves between two groups.
pub struct Shard {
    pub cluster: TestCluster,
}

impl Shard {
    pub fn new(limits: KvLimits) -> Self {
        Self::at_version(limits, 1)
    }

    pub fn at_version(limits: KvLimits, cluster_version: u32) -> Self {
        let mut cluster = TestCluster { cluster_version, ..TestCluster::new(1) };
        cluster.now_ms = START;
        cluster.chunk_bytes = 100;
        cluster.publish_config(vec![1]);
        let group = |gid| Group::new(Options { limits, ..Options::new(GroupId(gid), ConfigNum(1), 1) });
        cluster.groups = vec![group(1), group(2)];
        cluster.settle();
        Self { cluster }
    }

    /// Returns the group that serves the shard, or group 1 during a handoff.
    pub fn serving(&mut self) -> &mut Group {
        let phase = self.cluster.groups[1].leader.kv.phase(ShardId(0));
        let is_second = matches!(phase, ShardPhase::Serving | ShardPhase::Gcing | ShardPhase::BePulling);
        &mut self.cluster.groups[usize::from(is_second)]
    }

    pub fn write(&mut self, id: WriteId, op: flotilla_shardkv::api::op::Kind) -> Reply {
        let gid = self.serving().leader.kv.gid();
        self.cluster.write(gid, b"k", Some(id), op)
    }

    /// Appends one byte to the key `log` as a new client with the leaders' clock, and returns the write's id.
    fn append_new(&mut self) -> WriteId {
        let id = self.cluster.fresh_id();
        assert_eq!(self.retry(id), Code::Ok);
        id
    }

    fn retry(&mut self, id: WriteId) -> Code {
        self.write(id, append(b"log", b"x")).code()
    }

    fn put(&mut self, key: &str, ttl_ms: u64) {
        assert_eq!(self.run(put(key.as_bytes(), b"v", ttl_ms)).code(), Code::Ok, "{key}");
    }

    pub fn get(&mut self, key: &str) -> Option<String> {
        let now_ms = self.cluster.now_ms;
        let reply = self.serving().get(&to_bytes(key.as_bytes()), now_ms);
        reply.value.map(|value| String::from_utf8_lossy(&value).into_owned())
    }

    fn scanned_expiry_ms(&mut self, key: &str) -> u64 {
        let start = to_bytes(key.as_bytes());
        let scan = ScanQuery {
            shards: vec![ShardId(0)],
            start,
            rows_max: 1,
            keys_only: true,
            ..ScanQuery::default()
        };
        self.serving().leader.page(scan, 0).rows[0].expires_at_ms
    }

    fn has(&mut self, key: &str) -> bool {
        self.get(key).is_some()
    }

    pub fn reset(&mut self) -> Code {
        let now_ms = self.cluster.now_ms;
        self.serving().commit(Kind::ResetClock(ResetClock { shard: 0, now_ms, clock_ms: now_ms })).code()
    }

    /// Gives the shard to the other group in a new config.
    pub fn start_move(&mut self) {
        let owner = self.cluster.configs.last().expect("a config").shards[0];
        self.cluster.publish_config(vec![3 - owner]);
    }

    /// Moves the shard to the other group.
    pub fn complete_move(&mut self) {
        self.start_move();
        self.cluster.settle();
    }

    /// Starts a freeze that has no timestamp.
    pub fn freeze(&mut self) {
        let freeze = Freeze { freeze: 1, config: 1, lease_ms: 1, ..Freeze::default() };
        assert_eq!(self.serving().commit(Kind::Freeze(freeze)).code(), Code::Ok);
    }

    /// Performs each pending action of both groups once.
    pub fn step(&mut self) {
        for (index, gid) in [GroupId(1), GroupId(2)].into_iter().enumerate() {
            for action in self.cluster.groups[index].leader.kv.actions() {
                self.cluster.step(gid, &action);
            }
        }
    }

    /// Replaces the cluster by a new one into which its dump was restored.
    pub fn dump_and_restore(&mut self) {
        let limits = self.cluster.groups[0].leader.options.limits;
        let mut new = Self::at_version(limits, self.cluster.cluster_version).cluster;
        new.now_ms = self.cluster.now_ms;
        new.next_client = self.cluster.next_client;
        restore(&self.cluster, &mut new);
        for group in &mut new.groups {
            group.commit(PUBLISH);
        }
        self.cluster = new;
    }
}

/// Runs a clock jump of one day, then `before_reset`, the reset and `after_reset`, and checks TTLs and ids.
fn check_short_clock_jump(before_reset: impl Fn(&mut Shard), after_reset: impl Fn(&mut Shard)) {
    let mut shard = Shard::new(KvLimits::default());
    let before = shard.append_new();
    shard.put("expired", HOUR);
    shard.put("long", 30 * DAY);
    shard.cluster.now_ms = START + DAY;
    let during = shard.append_new();
    shard.put("during", 60 * SECOND);
    assert!(!shard.has("expired"));

    shard.cluster.now_ms = START + 300 * SECOND;
    before_reset(&mut shard);
    let refused = shard.cluster.fresh_id();
    assert_eq!(shard.retry(refused), Code::SessionExpired, "the clock jump did no damage");
    assert_eq!(shard.reset(), Code::Ok);
    after_reset(&mut shard);
    assert_eq!(shard.reset(), Code::Ok, "a second reset changes nothing");

    shard.cluster.now_ms += 1;
    shard.append_new();
    assert_eq!((shard.retry(before), shard.retry(during)), (Code::SessionExpired, Code::Ok));
    assert_eq!(shard.get("log").as_deref(), Some("xxx"), "a retry was applied");
    shard.put("new", 2 * SECOND);
    assert_eq!(shard.scanned_expiry_ms("new"), shard.cluster.now_ms + 2 * SECOND);
    shard.cluster.now_ms += 2 * SECOND - 1;
    assert!(shard.has("new") && shard.has("during") && !shard.has("expired"));
    shard.cluster.now_ms += 1;
    assert!(!shard.has("new") && shard.has("during"));
    shard.cluster.now_ms += 58 * SECOND;
    shard.cluster.settle();
    assert!(!shard.has("during") && shard.has("long"));

    // The clocks reach the time of the clock jump.
    shard.cluster.now_ms = START + DAY;
    shard.append_new();
    assert_eq!(shard.retry(during), Code::Ok);
    assert_eq!(shard.get("log").as_deref(), Some("xxxx"), "a retry was applied");
}

#[test]
fn reset_restores_ttls_and_write_ids() {
    check_short_clock_jump(|_| {}, |_| {});
}

#[test]
fn reset_during_a_move_reaches_the_target_and_returns_with_the_shard() {
    let begin = |shard: &mut Shard| {
        shard.start_move();
        (0..3).for_each(|_| shard.step());
        assert_eq!(shard.cluster.groups[0].leader.kv.phase(ShardId(0)), ShardPhase::BePulling);
    };
    let finish = |shard: &mut Shard| assert!(shard.cluster.settle() > 0);
    check_short_clock_jump(begin, finish);
    // Group 1 remembers the time and the floor of the clock jump, which must not win when the shard returns.
    check_short_clock_jump(Shard::complete_move, Shard::complete_move);
}

#[test]
fn dump_from_before_or_after_the_reset_restores_correctly() {
    check_short_clock_jump(Shard::dump_and_restore, |_| {});
    check_short_clock_jump(|_| {}, Shard::dump_and_restore);
}

#[test]
fn write_evicted_during_a_long_clock_jump_is_refused_when_the_clocks_reach_its_timestamp() {
    let mut shard = Shard::new(KvLimits::default());
    shard.append_new();
    shard.cluster.now_ms = START + DAY;
    let evicted = shard.append_new();
    shard.cluster.now_ms += 2 * HOUR;
    shard.append_new();
    shard.cluster.now_ms -= DAY;
    assert_eq!(shard.reset(), Code::Ok);
    shard.cluster.now_ms += 1;
    shard.append_new();
    shard.dump_and_restore();

    shard.cluster.now_ms = evicted.issued_at_ms;
    let refusal = shard.write(evicted, append(b"log", b"x"));
    assert_eq!(refusal.code(), Code::SessionExpired);
    let id = WriteId { issued_at_ms: refusal.time_ms, ..shard.cluster.fresh_id() };
    assert_eq!(shard.retry(id), Code::Ok, "the refusal must name a timestamp that is accepted");
    assert_eq!(shard.get("log").as_deref(), Some("xxxxx"));
}

#[test]
fn outdated_copy_of_an_evicted_session_is_not_trusted_after_the_floor_was_lowered() {
    let mut shard = Shard::new(KvLimits::default());
    shard.cluster.now_ms = START + DAY;
    let first = shard.append_new();
    shard.start_move();
    shard.cluster.chunk_bytes = 1000;
    (0..2).for_each(|_| shard.step());
    let sessions = |group: &Group| group.leader.status().shards[0].sessions;
    assert_eq!(sessions(&shard.cluster.groups[1]), 1, "the target has copied the first write's session");
    let second = WriteId { seq: 2, ..first };
    assert_eq!(shard.retry(second), Code::Ok);
    shard.cluster.now_ms += 2 * HOUR;
    shard.append_new();
    assert_eq!(sessions(&shard.cluster.groups[0]), 1, "the source has evicted that session");
    shard.cluster.now_ms -= DAY;
    assert_eq!(shard.reset(), Code::Ok);
    shard.cluster.settle();

    shard.cluster.now_ms = second.issued_at_ms;
    assert_eq!(shard.retry(second), Code::SessionExpired);
    assert_eq!(shard.get("log").as_deref(), Some("xxx"));
}

#[test]
fn evicting_sessions_from_the_clock_jump_does_not_block_correct_clocks_again() {
    let mut shard = Shard::new(KvLimits { session_rows_max: 8, ..KvLimits::default() });
    shard.cluster.now_ms = START + DAY;
    let ids: Vec<_> = (0..8).map(|_| shard.append_new()).collect();
    shard.cluster.now_ms = START;
    shard.reset();
    for _ in 0..20 {
        shard.cluster.now_ms += SECOND;
        shard.append_new();
    }
    shard.cluster.now_ms = START + DAY;
    let codes: BTreeSet<_> = ids.into_iter().map(|id| shard.retry(id)).collect();
    assert!(codes.contains(&Code::SessionExpired), "no session was evicted: {codes:?}");
    assert_eq!(shard.get("log").map(|log| log.len()), Some(28));
}

#[test]
fn reset_is_refused_unless_the_clock_is_confirmed_and_the_group_is_writable() {
    let mut shard = Shard::new(KvLimits::default());
    shard.put("key", HOUR);
    let digest = shard.serving().leader.digest();
    // The nodes' clocks have jumped backwards. A reset would expire the key when they are corrected.
    for (now_ms, code) in [(START - DAY, Code::Invalid), (0, Code::NotReady)] {
        let reply =
            shard.serving().commit(Kind::ResetClock(ResetClock { shard: 0, now_ms, clock_ms: START }));
        assert_eq!(reply.code(), code, "{reply:?}");
    }
    assert_eq!(shard.serving().leader.digest(), digest);
    let freeze = Freeze { freeze: 1, config: 1, lease_ms: SECOND, now_ms: START + DAY, ..Freeze::default() };
    assert_eq!(shard.serving().commit(Kind::Freeze(freeze)).code(), Code::Ok);
    assert_eq!(shard.reset(), Code::ReadOnly);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Sends a new write on a lane, with the clock of the leaders or with the true time.
    Write {
        lane: u32,
        true_time: bool,
    },
    Wait(u64),
    /// Sets the leaders' clocks this far ahead of the true time.
    Skew(u64),
    /// Corrects the leaders' clocks and resets the shard.
    Reset,
    Move,
    Work,
    Restore,
}

fn step() -> impl Strategy<Value = Step> {
    let of = |times: &'static [u64]| prop::sample::select(times);
    prop_oneof![
        8 => (0..7u32, any::<bool>()).prop_map(|(lane, true_time)| Step::Write { lane, true_time }),
        7 => of(&[1, 100 * SECOND, HOUR / 2, HOUR, HOUR, HOUR]).prop_map(Step::Wait),
        2 => of(&[0, 2 * HOUR, 3 * HOUR, 3 * HOUR, 5 * HOUR]).prop_map(Step::Skew),
        2 => Just(Step::Reset),
        1 => Just(Step::Move),
        5 => Just(Step::Work),
        1 => Just(Step::Restore),
    ]
}

/// Runs the steps, and retries every acknowledged write whenever the time has changed. Returns the number of
/// retries that were refused although they were above the session floor.
fn run_steps(steps: &[Step], session_rows_max: u64) -> usize {
    let mut shard = Shard::new(KvLimits { session_rows_max, ..KvLimits::default() });
    let mut true_ms = START;
    let mut skew_ms = 0;
    let mut refused_above_floor = 0;
    let mut acknowledged: Vec<WriteId> = Vec::new();
    for (seq, step) in (1..).zip(steps) {
        match *step {
            Step::Write { lane, true_time } => {
                let issued_at_ms = if true_time { true_ms } else { true_ms + skew_ms };
                let id = WriteId { client: 1, lane, seq, issued_at_ms };
                acknowledged.extend((shard.retry(id) == Code::Ok).then_some(id));
            }
            Step::Wait(ms) => true_ms += ms,
            Step::Skew(ms) => skew_ms = ms,
            Step::Reset => {
                skew_ms = 0;
                shard.cluster.now_ms = true_ms;
                shard.reset();
            }
            Step::Move => shard.start_move(),
            Step::Work => shard.step(),
            Step::Restore => {
                shard.cluster.settle();
                shard.dump_and_restore();
            }
        }
        shard.cluster.now_ms = true_ms + skew_ms;
        if matches!(step, Step::Wait(_) | Step::Skew(_) | Step::Reset) {
            for id in &acknowledged {
                let reply = shard.write(*id, append(b"log", b"x"));
                refused_above_floor += usize::from(reply.message.contains("from a clock jump"));
            }
        }
    }
    shard.cluster.settle();
    let applied = shard.get("log").map_or(0, |log| log.len());
    assert_eq!(applied, acknowledged.len(), "with at most {session_rows_max} sessions: {steps:?}");
    refused_above_floor
}

#[test]
fn no_write_is_applied_twice_under_random_clock_jumps_resets_moves_and_restores() {
    let mut runner = TestRunner::deterministic();
    let mut refused_above_floor = 0;
    for run in 0..150 {
        let steps = prop::collection::vec(step(), 60).new_tree(&mut runner).expect("no filters").current();
        refused_above_floor += run_steps(&steps, if run % 2 == 0 { 4 } else { 100 });
    }
    assert!(refused_above_floor >= 20, "only {refused_above_floor} retries met an expired range");
}
