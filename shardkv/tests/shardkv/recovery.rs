//! A recovery interrupts a move at each of its steps, and gives the shard to either side.

use flotilla_shardkv::KvLimits;
use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::recovery::{Pause, RecoveryStep, Reset, StepKind};
use flotilla_shardkv::api::{Code, ShardPhase};
use flotilla_shardkv_testkit::cluster::put;
use flotilla_types::{GroupId, ShardConfig, ShardId, StateMachine};

use crate::clock_reset::Shard;

/// The id of the recovery. The move is at config 2.
const RECOVERY: u64 = 3;
const VERSION_FLOOR: u64 = 1 << 40;
const KEYS: u64 = 8;

fn commit(shard: &mut Shard, gid: u64, recovery: u64, kind: StepKind) -> Code {
    let step = RecoveryStep { recovery, now_ms: shard.cluster.now_ms, kind: Some(kind) };
    shard.cluster.groups[gid as usize - 1].commit(Kind::Recovery(step)).code()
}

/// Returns a shard whose move from group 1 to group 2 has taken `steps` steps.
fn moving_shard(steps: usize) -> Shard {
    let mut shard = Shard::new(KvLimits::default());
    for key in 0..KEYS {
        shard.run(put(key.to_string().as_bytes(), &[b'v'; 40], 0));
    }
    shard.begin_copy();
    for _ in 0..steps {
        let action = shard.cluster.groups[1].leader.kv.actions().remove(0);
        shard.cluster.step(GroupId(2), &action);
    }
    shard
}

fn reset(holder: u64) -> StepKind {
    let config = Some(ShardConfig { num: RECOVERY, shards: vec![holder], cluster_version: 1 });
    StepKind::Reset(Reset { config, damaged: vec![0], refill: Vec::new(), version_floor: VERSION_FLOOR })
}

#[test]
fn chosen_copy_serves_alone_whatever_step_the_move_was_at() {
    let mut kinds = std::collections::BTreeSet::new();
    for (steps, holder) in (0..32).flat_map(|steps| [(steps, 1), (steps, 2)]) {
        let mut shard = moving_shard(steps);
        let old_id = shard.cluster.fresh_id();
        let late = shard.cluster.groups[1].leader.kv.actions().remove(0);
        for gid in [1, 2] {
            let pause = StepKind::Pause(Pause { lost_quorum: gid == holder });
            assert_eq!(commit(&mut shard, gid, RECOVERY, pause), Code::Ok);
        }
        let reports = |shard: &Shard| [0, 1].map(|index| shard.cluster.groups[index].leader.kv.copy_report());
        let paused = reports(&shard);
        shard.cluster.step(GroupId(2), &late);
        assert_eq!(reports(&shard), paused, "a late message changed a paused group");
        assert_eq!(
            shard.cluster.write(GroupId(holder), b"k", None, put(b"k", b"", 0)).code(),
            Code::NotReady
        );

        for gid in [1, 2, 1] {
            assert_eq!(commit(&mut shard, gid, RECOVERY, reset(holder)), Code::Ok);
        }
        shard.cluster.step(GroupId(2), &late);
        let phase = |gid: u64| shard.cluster.groups[gid as usize - 1].leader.kv.phase(ShardId(0));
        assert_eq!((phase(holder), phase(3 - holder)), (ShardPhase::Serving, ShardPhase::Absent));
        assert_eq!(shard.write(old_id, put(b"k", b"", 0)).code(), Code::SessionExpired);

        // The shard moves on like any other, with the keys that the chosen copy had.
        assert_eq!(shard.cluster.publish_config(vec![holder]).get(), RECOVERY);
        shard.cluster.now_ms += 1;
        shard.complete_move();
        let kept = paused[holder as usize - 1].copies.first();
        let found = (0..KEYS).filter(|key| shard.get(&key.to_string()).is_some()).count() as u64;
        assert_eq!(found, kept.map_or(0, |copy| copy.keys), "after {steps} steps, in group {holder}");
        assert_eq!(shard.run(put(b"k", b"", 0)).version, VERSION_FLOOR + 1);
        kinds.insert(kept.map(|copy| (copy.complete, copy.keys == KEYS)));
    }
    for kind in [None, Some((false, false)), Some((true, true))] {
        assert!(kinds.contains(&kind), "no case had the copy {kind:?}");
    }
}

#[test]
fn later_recovery_fences_the_steps_of_an_earlier_one() {
    let mut shard = moving_shard(1);
    assert_eq!(commit(&mut shard, 1, RECOVERY, reset(2)), Code::NotReady, "the group is not paused");
    for recovery in [RECOVERY, RECOVERY + 1] {
        assert_eq!(commit(&mut shard, 1, recovery, StepKind::Pause(Pause { lost_quorum: false })), Code::Ok);
    }
    assert_eq!(commit(&mut shard, 1, RECOVERY, reset(2)), Code::OutDated);
    assert!(shard.get("0").is_some(), "a paused group that has its quorum keeps serving");
}
