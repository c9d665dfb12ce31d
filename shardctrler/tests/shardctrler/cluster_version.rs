//! Finalize, and the nodes that a cluster version admits.

use flotilla_cloud_migration::command::{Kind as JobKind, RestoreAction};
use flotilla_cloud_migration::restore::{StandbyAction, StandbyStep};
use flotilla_cloud_migration::{Standby, StandbyBase};
use flotilla_shardctrler::api::command::{Command, Drain, Finalize, Kind, Move, MoveMany, Register, Report};
use flotilla_shardctrler::api::recovery::{Assign, Begin, Recover, Step};
use flotilla_shardctrler::api::{RecoveredGroup, Recovery, RecoveryAction};
use flotilla_shardctrler::{CachedResponse, Code, Options, RECOVERY_STEP, RowKey, ShardCtrler};
use flotilla_shardctrler_testkit::{create_job, join, migration};
use flotilla_types::cluster_version::SupportedVersions;
use flotilla_types::{Engine, IndexedWriteBatch, Reader, StateMachine, Wire, WriteBatch};

use crate::access::Cluster;

fn register(node: u64, cluster_version_min: u32, cluster_version_max: u32) -> Kind {
    let Kind::Register(request) = flotilla_shardctrler_testkit::register(node, 100 + node) else {
        unreachable!("it is a registration")
    };
    Kind::Register(Register { cluster_version_min, cluster_version_max, ..request })
}

fn finalize(cluster_version: u32) -> Kind {
    Kind::Finalize(Finalize { cluster_version })
}

fn settle(settled: u64) -> Kind {
    Kind::Report(Report { gid: 1, incarnation: 1, settled, ..Report::default() })
}

fn command(kind: Kind) -> Command {
    Command { request_id: 0, now_ms: 1, kind: Some(kind) }
}

fn run<const N: usize>(cluster: &mut Cluster, steps: [(Kind, Code); N]) {
    for (index, (kind, code)) in steps.into_iter().enumerate() {
        let response = cluster.0.apply_command(command(kind));
        assert_eq!(response.code(), code, "step {index}: {}", response.message);
    }
}

/// Returns a cluster at version 1 whose only node supports the versions up to 3.
fn upgraded() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.0.options.cluster_versions.max = 3;
    cluster.0.reopen();
    run(&mut cluster, [(register(1, 1, 3), Code::Ok)]);
    cluster
}

#[test]
fn finalize_needs_every_node_and_settled_configs_and_then_excludes_old_nodes() {
    let mut cluster = upgraded();
    let steps = [
        (register(2, 2, 3), Code::Invalid),
        (register(2, 1, 1), Code::Ok),
        (finalize(2), Code::Refused),
        (register(2, 1, 3), Code::Ok),
        (finalize(3), Code::Invalid),
        (finalize(2), Code::Ok),
        (finalize(2), Code::Ok),
        (finalize(1), Code::Invalid),
        (register(2, 1, 1), Code::Invalid),
        (finalize(3), Code::Paused),
        (settle(2), Code::Ok),
        (finalize(3), Code::Ok),
        (join(2, &[2]), Code::Ok),
    ];
    run(&mut cluster, steps);
    let latest = cluster.0.state_machine.latest_config();
    assert_eq!((latest.num, latest.cluster_version), (4, 3));
}

#[test]
fn fully_drained_node_delays_no_finalize_after_the_second_version() {
    let mut cluster = upgraded();
    let drain = |undo| Kind::Drain(Drain { node: 2, undo, force: true });
    let steps = [
        (register(2, 1, 1), Code::Ok),
        (drain(false), Code::Ok),
        (finalize(2), Code::Refused),
        (register(2, 1, 2), Code::Ok),
        (finalize(2), Code::Ok),
        (settle(2), Code::Ok),
        (drain(true), Code::Ok),
        (finalize(3), Code::Refused),
        (drain(false), Code::Ok),
        (finalize(3), Code::Ok),
        (register(2, 1, 2), Code::Invalid),
    ];
    run(&mut cluster, steps);
}

#[test]
fn finalize_waits_for_a_dump() {
    let mut cluster = upgraded();
    cluster.job(create_job("s3://b/p"));
    run(&mut cluster, [(finalize(2), Code::Paused)]);
}

#[test]
fn standby_is_finalized_only_between_the_loads_of_its_bases() {
    let mut cluster = upgraded();
    let base = StandbyBase { chain: 1, after: 2, first: 5, ..StandbyBase::default() };
    let standby = Some(Box::new(Standby { follows: true, base: base.clone(), ..Standby::default() }));
    cluster.job(JobKind::Restore(RestoreAction { restore: 7, standby, ..RestoreAction::default() }));
    let step = |revision, step| {
        migration(0, 0, JobKind::Standby(StandbyAction { restore: 7, revision, step: Some(step) }))
    };
    let steps = [
        (finalize(2), Code::Paused),
        (step(0, StandbyStep::Begin(())), Code::Ok),
        (finalize(2), Code::Ok),
        (step(1, StandbyStep::Reload(base.clone())), Code::Refused),
        (settle(2), Code::Ok),
        (step(1, StandbyStep::Reload(base)), Code::Ok),
    ];
    run(&mut cluster, steps);
}

#[test]
fn old_build_neither_applies_nor_opens_a_newer_version() {
    let mut cluster = upgraded();
    let options = Options { cluster_versions: SupportedVersions { min: 1, max: 1 }, ..Options::default() };
    let view = cluster.0.engine.view();
    let mut old = ShardCtrler::open(&options, &view).expect("a rollback is still possible");
    let applied = old.apply(&mut IndexedWriteBatch::new(&view), command(finalize(2)));
    assert!(applied.is_err_and(|error| error.needs_upgrade()));
    run(&mut cluster, [(finalize(2), Code::Ok)]);
    assert!(ShardCtrler::open(&options, &cluster.0.engine.view()).is_err_and(|error| error.needs_upgrade()));
}

#[test]
fn later_build_opens_only_a_finalized_state() {
    let mut cluster = upgraded();
    let options = Options { cluster_versions: SupportedVersions { min: 2, max: 3 }, ..Options::default() };
    assert!(ShardCtrler::open(&options, &cluster.0.engine.view()).is_err_and(|error| error.needs_upgrade()));
    run(&mut cluster, [(finalize(2), Code::Ok)]);
    ShardCtrler::open(&options, &cluster.0.engine.view()).expect("it supports version 2");
}

#[test]
fn recovery_keeps_the_version_whether_the_controller_or_the_groups_have_lost_it() {
    for (controller, groups) in [(1, 2), (2, 1)] {
        let mut cluster = upgraded();
        run(&mut cluster, [(finalize(controller), Code::Ok)]);
        assert_eq!(cluster.recover_with(Begin::default()).code(), Code::Ok);
        let assign = Assign {
            recovery: RECOVERY_STEP,
            holders: vec![1],
            cluster_version: groups,
            ..Assign::default()
        };
        let kind = Kind::Recover(Recover { step: Some(Step::Assign(assign)) });
        assert_eq!(cluster.apply_unchecked(command(kind)).code(), Code::Ok);
        assert_eq!(cluster.0.state_machine.cluster_version(), 2);
    }
}

#[test]
fn pins_wait_for_the_second_version() {
    let mut cluster = upgraded();
    let pin = Move { shard: 0, gid: 1, release: false };
    run(&mut cluster, [(Kind::Move(pin), Code::Ok), (finalize(2), Code::Ok)]);
    assert!(!cluster.0.state_machine.is_pinned(0));
    let release = Move { shard: 0, gid: 0, release: true };
    let many = Kind::MoveMany(MoveMany { base: 2, moves: vec![Move { gid: 1, ..release }] });
    let versions = [Kind::Move(pin), Kind::Move(release), many.clone()]
        .map(|kind| ShardCtrler::required_version(&command(kind)));
    assert_eq!(versions, [2; 3]);
    run(&mut cluster, [(many, Code::Invalid), (Kind::Move(Move { gid: 1, ..release }), Code::Invalid)]);
}

#[test]
fn recovery_keeps_the_pin_of_a_moving_shard_unless_its_target_is_abandoned() {
    for is_abandoned in [false, true] {
        let mut cluster = upgraded();
        let pin = Kind::Move(Move { shard: 0, gid: 2, release: false });
        run(&mut cluster, [(finalize(2), Code::Ok), (join(2, &[1]), Code::Ok), (pin, Code::Ok)]);
        let action = RecoveryAction::Abandon.into();
        let target = RecoveredGroup { gid: 2, incarnation: 3, action, ..RecoveredGroup::default() };
        let groups = Vec::from_iter(is_abandoned.then_some(target));
        let recovery = Some(Recovery { id: RECOVERY_STEP, groups, ..Recovery::default() });
        let revision = cluster.0.state_machine.registry().revision;
        let begin = Step::Begin(Box::new(Begin { recovery, revision, ..Begin::default() }));
        let assign = Step::Assign(Assign { recovery: RECOVERY_STEP, holders: vec![1], ..Assign::default() });
        for step in [begin, assign] {
            let kind = Kind::Recover(Recover { step: Some(step) });
            assert_eq!(cluster.apply_unchecked(command(kind)).code(), Code::Ok);
        }
        assert_eq!(cluster.0.state_machine.is_pinned(0), !is_abandoned);
    }
}

#[test]
fn digest_covers_the_code_of_a_cached_response_but_not_its_wording() {
    let Cluster(mut ctrler) = Cluster::new();
    ctrler.apply_command(Command { request_id: 1, ..command(finalize(2)) });
    let digest = ctrler.digest();
    let key = RowKey::Request(0).encode();
    let row = ctrler.engine.view().get(&key).expect("a read").expect("the refusal is cached");
    let mut cached = CachedResponse::decode_from(row).expect("a valid row");
    for code in [Code::Refused, Code::Invalid] {
        let response = cached.response.as_mut().expect("a response");
        response.message.push('!');
        response.set_code(code);
        let mut batch = WriteBatch::default();
        batch.put(key.clone(), cached.to_bytes());
        ctrler.engine.write(batch).expect("a write");
        assert_eq!(ctrler.digest() == digest, code == Code::Refused);
    }
}
