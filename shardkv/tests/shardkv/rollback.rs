//! Moves that a later config reverses.
//!
//! If the shard is already sealed and the target is down, only the target knows whether it has accepted
//! writes. The shard must stay unavailable until the target recovers, and then return with all writes. If the
//! shard is not sealed, the move is rolled back, and its change log must not accumulate.

use flotilla_shardkv::Options;
use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::{Code, Reply, ShardPhase};
use flotilla_shardkv_testkit::cluster::{Group, TestCluster, delete, put, to_bytes};
use flotilla_types::{ConfigNum, GroupId, ShardId, StateMachine};

const SOURCE: GroupId = GroupId(1);
const TARGET: GroupId = GroupId(2);
const SHARD: ShardId = ShardId(0);
const KEY: &[u8] = b"key";

/// Returns a cluster whose configs 1 to 3 assign the shard to the source, the target and the source again.
fn round_trip_cluster() -> TestCluster {
    let mut cluster = TestCluster::new(1);
    for gid in [SOURCE, TARGET, SOURCE] {
        cluster.publish_config(vec![gid.get()]);
    }
    for gid in [SOURCE, TARGET] {
        cluster.groups.push(Group::new(Options::new(gid, ConfigNum(1), 1)));
    }
    cluster
}

fn reconfigure(cluster: &mut TestCluster, num: usize) {
    for gid in [SOURCE, TARGET] {
        let config = cluster.configs[num].clone();
        assert_eq!(group(cluster, gid).commit(Kind::Reconfigure(config)).code(), Code::Ok);
    }
}

fn group(cluster: &mut TestCluster, gid: GroupId) -> &mut Group {
    cluster.group(gid).expect("the group exists")
}

fn read(cluster: &mut TestCluster, gid: GroupId) -> Reply {
    let now_ms = cluster.now_ms;
    group(cluster, gid).get(&to_bytes(KEY), now_ms)
}

fn write(cluster: &mut TestCluster, gid: GroupId, value: &[u8]) {
    assert_eq!(cluster.write(gid, KEY, None, put(KEY, value, 0)).code(), Code::Ok);
}

/// When the target of a move crashes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CrashPoint {
    AfterServing,
    BeforeFinalChunk,
}

/// Crashes the target after the seal: before it commits the final chunk or after it has
/// committed that chunk and served a write.
fn assert_shard_returns(crash: CrashPoint) {
    let has_served = crash == CrashPoint::AfterServing;
    let mut cluster = round_trip_cluster();
    reconfigure(&mut cluster, 1);
    write(&mut cluster, SOURCE, b"before");
    reconfigure(&mut cluster, 2);
    let rows = cluster.pull_action(TARGET, SHARD).expect("the target is pulling the shard");
    assert!(cluster.step(TARGET, &rows), "the first chunk must be installed");
    let rest = cluster.pull_action(TARGET, SHARD).expect("the target asks for the final chunk");
    if has_served {
        assert!(cluster.step(TARGET, &rest), "the final chunk must be installed");
        write(&mut cluster, TARGET, b"after");
    } else {
        drop(cluster.execute(&rest));
    }

    // While the target is down, the source adopts config 3. It must not roll back the sealed move.
    for _ in 0..3 {
        let actions = group(&mut cluster, SOURCE).leader.kv.actions();
        for action in &actions {
            cluster.step(SOURCE, action);
        }
    }
    let kv = &group(&mut cluster, SOURCE).leader.kv;
    assert_eq!((kv.config(), kv.phase(SHARD)), (ConfigNum(3), ShardPhase::Sealed));
    let refused = read(&mut cluster, SOURCE);
    assert_eq!(refused.code(), Code::WrongGroup, "{refused:?}");
    assert_eq!(refused.hint.map(|hint| hint.gid), Some(TARGET.get()));

    group(&mut cluster, TARGET).leader.restart();
    cluster.settle();
    let last: &[u8] = if has_served { b"after" } else { b"before" };
    assert_eq!(read(&mut cluster, SOURCE).value.as_deref(), Some(last));
    assert_eq!(group(&mut cluster, SOURCE).leader.kv.phase(SHARD), ShardPhase::Serving);
    assert_eq!(group(&mut cluster, TARGET).leader.kv.phase(SHARD), ShardPhase::Absent);
}

#[test]
fn shard_returns_after_target_crash_before_final_chunk() {
    assert_shard_returns(CrashPoint::BeforeFinalChunk);
}

#[test]
fn shard_returns_with_writes_after_target_crash_while_serving() {
    assert_shard_returns(CrashPoint::AfterServing);
}

/// After each command, `Group::commit` checks that the key has at most one change-log entry and that the
/// entry is indexed.
#[test]
fn change_log_entries_of_rolled_back_moves_do_not_pile_up() {
    // The three bits select a delete or a put: during the first move, after its rollback, and during the next
    // move.
    for deletes in 0..8 {
        let mut cluster = round_trip_cluster();
        cluster.publish_config(vec![TARGET.get()]);
        reconfigure(&mut cluster, 1);
        write(&mut cluster, SOURCE, b"before");
        for step in 0..3 {
            reconfigure(&mut cluster, step + 2);
            match deletes >> step & 1 {
                0 => write(&mut cluster, SOURCE, b"again"),
                _ => drop(cluster.write(SOURCE, KEY, None, delete(KEY))),
            }
        }
        cluster.settle();
        let found = read(&mut cluster, TARGET);
        assert_eq!(found.code(), if deletes < 4 { Code::Ok } else { Code::NoKey }, "{deletes:03b}");
    }
}
