//! Property tests: no sequence of valid commands, invalid commands or arbitrary bytes causes a panic or
//! violates the testkit's invariants.

use flotilla_shardctrler::api::command::{
    Bootstrap, CancelMove, ChangeReplicas, Command, Drain, FinishReplicaChange, Join, Kind, Leave, Lock,
    Move, MoveMany, NewGroup, Register, RemoveNode, Report, Unlock,
};
use flotilla_shardctrler::api::{GroupState, Replica};
use flotilla_shardctrler::{Code, Options, Query, QueryResult, RowKey};
use flotilla_shardctrler_testkit::{CLUSTER, TestCtrler};
use flotilla_types::cluster_version::{FIRST, SECOND};
use flotilla_types::{Bytes, Engine, Wire, WriteBatch};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

/// Returns limits that are small enough for short command sequences to reach.
fn small_options() -> Options {
    Options {
        cluster_versions: flotilla_types::cluster_version::SUPPORTED,
        retained_configs_min: 3,
        retained_configs_max: 8,
        cached_responses_max: 4,
        retained_torn_down_groups: 2,
    }
}

fn name_string() -> impl Strategy<Value = String> {
    prop_oneof![Just("a".to_owned()), Just("b".to_owned()), Just("c".to_owned()), any::<String>()]
}

fn register() -> impl Strategy<Value = Kind> {
    let cluster = prop_oneof![9 => Just(CLUSTER.to_owned()), 1 => Just("f".repeat(32)), 1 => any::<String>()];
    let address = prop_oneof![9 => (1u64..9).prop_map(|n| format!("h{n}:1")), 1 => any::<String>()];
    (cluster, 0u64..6, 0u64..4, address, name_string()).prop_map(|(cluster, node, disk, address, zone)| {
        let peer_address = format!("peer-{address}");
        Kind::Register(Register {
            cluster,
            node,
            disk,
            address,
            peer_address,
            zone,
            cluster_version_max: SECOND,
            ..Register::default()
        })
    })
}

fn join() -> impl Strategy<Value = Kind> {
    let group = (0u64..9, vec(0u64..6, 0..4)).prop_map(|(gid, nodes)| NewGroup { gid, nodes });
    vec(group, 0..3).prop_map(|groups| Kind::Join(Join { groups }))
}

fn valid_join() -> impl Strategy<Value = Kind> {
    (1u64..9).prop_map(|gid| Kind::Join(Join { groups: vec![NewGroup { gid, nodes: vec![1, 2] }] }))
}

/// Generates reports with small incarnations and config numbers, so that some match existing groups.
fn report() -> impl Strategy<Value = Kind> {
    let member = 1000u64..1040;
    (0u64..9, 0u64..30, any::<bool>(), 0u64..40, member).prop_map(
        |(gid, incarnation, initialised, settled, member)| {
            Kind::Report(Report { gid, incarnation, initialised, settled, member })
        },
    )
}

fn lock() -> impl Strategy<Value = Kind> {
    let ttl = prop_oneof![0u64..100, any::<u64>()];
    (name_string(), ttl).prop_map(|(holder, ttl_ms)| {
        let is_retry = ttl_ms % 2 == 1;
        Kind::Lock(Lock { holder, ttl_ms, maybe_duplicate: is_retry })
    })
}

/// Generates the commands of chains, standbys and cutovers.
fn continuous_backup() -> impl Strategy<Value = Kind> {
    use flotilla_cloud_migration::command::{self as c, Kind as M};
    use flotilla_cloud_migration::restore::{Promotion, StagedPoint, StandbyAction, StandbyStep as S};
    use flotilla_cloud_migration::{BackupSchedule, ChangeCutoverRequest, JobFailure, Standby, StandbyBase};
    let number = || prop_oneof![9 => 0u64..3, 1 => Just(u64::MAX)];
    (0..20, number(), number(), number(), any::<bool>()).prop_map(|(choice, id, chain, point, flag)| {
        let schedule =
            BackupSchedule { point_interval_ms: 1000, ..crate::backup_schedule::hourly("s3://b/p", 1) };
        let base = StandbyBase { chain, first: point, ..StandbyBase::default() };
        let step = |step| M::Standby(StandbyAction { restore: 1, revision: id, step: Some(step) });
        let kind = match choice {
            0..=8 => M::ChangeCutover(ChangeCutoverRequest {
                id,
                state: choice,
                standby: "b".repeat(32),
                restore: 1,
                chain,
                point,
                force: flag,
                endpoints: Vec::new(),
            }),
            9 => M::SetSchedule(c::SetSchedule { schedule: flag.then_some(schedule) }),
            10 => M::RecordPoint(c::RecordPoint {
                target: schedule.target,
                chain,
                number: point,
                time_ms: point,
                base: id,
                cutover: id,
                error: String::new(),
            }),
            11 => M::ArchivingStopped(c::Empty {}),
            12 => {
                let standby = Some(Box::new(Standby { follows: flag, base, ..Standby::default() }));
                M::Restore(c::RestoreAction { restore: 1, standby, ..c::RestoreAction::default() })
            }
            13 => step(S::Begin(())),
            14 => step(S::Commit(StagedPoint { point, time_ms: point, access: None })),
            15 => step(S::Reload(base)),
            16 => step(S::Promote(Promotion {
                chain,
                min_point: point,
                access_digest: "0".repeat(usize::from(flag)),
            })),
            17 => step(S::Publish(())),
            18 => step(S::Abandon(JobFailure::default())),
            _ => step(if flag { S::Progress(point) } else { S::Failing(JobFailure::default()) }),
        };
        Kind::Migration(flotilla_cloud_migration::Command { id: 0, epoch: id, kind: Some(kind) })
    })
}

/// Generates the migration commands of job owners, worker nodes and operators, mostly with ids that exist.
fn migration() -> impl Strategy<Value = Kind> {
    use flotilla_cloud_migration::command::{self as c, Kind as M};
    use flotilla_cloud_migration::{FreezeAck, JobFailure, JobTarget, UploadedPart};
    let empty = c::Empty {};
    // Ids and epochs are mostly 1. Otherwise nearly all commands would be refused and no job would advance.
    let first = |rest: std::ops::Range<u64>| prop_oneof![9 => Just(1u64), 1 => rest];
    let id = first(0..4);
    let gid = first(1..9);
    let node = 1u64..4;
    let file = 0u32..3;
    let create = Just(M::Create(c::Create {
        target: Some(JobTarget { url: "s3://b".to_owned(), ..JobTarget::default() }),
        options: None,
    }));
    let set_progress =
        (prop_oneof![9 => 1i32..5, 1 => 0i32..8], prop_oneof![5 => Just(0u32), 1 => 0u32..101]).prop_map(
            |(state, progress)| M::SetProgress(c::SetProgress { state, progress, detail: String::new() }),
        );
    let frozen = (gid.clone(), first(0..4)).prop_map(|(gid, freeze)| {
        M::GroupFrozen(c::GroupFrozen {
            gid,
            freeze,
            ack: Some(FreezeAck { index: 1, term: 1, write_counter_sum: 1 }),
        })
    });
    let code = prop_oneof![Just("pin_lost".to_owned()), Just("x".to_owned())];
    let failure = code.prop_map(|code| JobFailure { code, ..JobFailure::default() });
    let plan = (
        gid.clone(),
        prop_oneof![4 => Just(0u32), 1 => 0u32..3],
        vec((0u32..12, 0u64..100), 0..3),
        any::<bool>(),
    )
        .prop_map(|(gid, offset, files, last)| {
            let planned = |(shard, bytes)| c::FilePlan { shard, bytes, ..c::FilePlan::default() };
            M::FilesPlanned(c::FilesPlanned {
                gid,
                offset,
                files: files.into_iter().map(planned).collect(),
                last,
            })
        });
    let dumped = (file.clone(), 0u64..3).prop_map(|(file, length)| {
        let blake3 = vec![1; 32].into();
        let rows = 1;
        let dumped = flotilla_cloud_migration::FileMeta { length, rows, blake3, ..Default::default() };
        M::FileDumped(c::FileDumped { file, meta: Some(dumped) })
    });
    let upload = (file.clone(), name_string(), name_string(), 0u64..3).prop_map(
        |(file, replaces, upload, part_bytes)| {
            M::UploadCreated(c::UploadCreated { file, replaces, upload, part_bytes })
        },
    );
    let parts = (file.clone(), name_string(), vec(0u32..4, 0..3)).prop_map(|(file, upload, numbers)| {
        let part = |number| UploadedPart { number, etag: "e".to_owned() };
        M::PartsDone(c::PartsDone { file, upload, parts: numbers.into_iter().map(part).collect() })
    });
    let kind = prop_oneof![
        3 => create,
        1 => Just(M::Cancel(empty)),
        1 => Just(M::Retry(empty)),
        1 => any::<bool>().prop_map(|force| M::Forget(c::Forget { force })),
        3 => node.clone().prop_map(|node| M::Claim(c::NodeRef { node })),
        2 => Just(M::Renew(empty)),
        1 => Just(M::Release(empty)),
        6 => set_progress,
        3 => Just(M::PinConfig(empty)),
        6 => frozen,
        4 => gid.clone().prop_map(|gid| M::FreezeVerified(c::GroupRef { gid })),
        1 => failure.clone().prop_map(M::Fail),
        1 => (gid.clone(), failure)
            .prop_map(|(gid, failure)| M::GroupFailed(c::GroupFailed { gid, failure: Some(failure) })),
        4 => (gid, node, prop_oneof![4 => Just(0u32), 1 => 0u32..3])
            .prop_map(|(gid, node, previous_assignment)| {
                M::Assign(c::Assign { gid, node, previous_assignment })
            }),
        4 => plan,
        4 => dumped,
        2 => upload,
        2 => parts,
        3 => (file, name_string()).prop_map(|(file, etag)| M::FileDone(c::FileDone { file, etag })),
        3 => (0u64..3, 0i32..4).prop_map(|(restore, step)| {
            M::Restore(c::RestoreAction { restore, step, config: restore, ..c::RestoreAction::default() })
        }),
        2 => (0i32..4, 0u64..9).prop_map(|(kind, id)| {
            M::CompensationDone(c::CompensationDone { kind, id, thaw_unconfirmed: id % 2 == 1 })
        }),
    ];
    (id, first(0..4), prop::option::weighted(0.98, kind))
        .prop_map(|(id, epoch, kind)| Kind::Migration(flotilla_cloud_migration::Command { id, epoch, kind }))
}

/// Generates ChangeReplicas, FinishReplicaChange, Drain and RemoveNode commands.
fn replicas() -> impl Strategy<Value = Kind> {
    let change = (0u64..4, prop_oneof![4 => Just(0u64), 1 => 0u64..40], 0u64..6, 0u64..6, 0i32..6).prop_map(
        |(gid, incarnation, add, remove, cause)| {
            Kind::ChangeReplicas(ChangeReplicas { gid, incarnation, add, remove, cause, force: true })
        },
    );
    let finished = (0u64..9, 0u64..30, 0u64..60, vec(1000u64..1040, 0..4)).prop_map(
        |(gid, incarnation, revision, members)| {
            Kind::FinishReplicaChange(FinishReplicaChange { gid, incarnation, revision, members })
        },
    );
    let drain = (0u64..6, prop::bool::weighted(0.2))
        .prop_map(|(node, undo)| Kind::Drain(Drain { node, undo, force: true }));
    let remove = (0u64..6).prop_map(|node| Kind::RemoveNode(RemoveNode { node }));
    prop_oneof![6 => change, 2 => finished, 2 => drain, 1 => remove]
}

fn kind() -> impl Strategy<Value = Kind> {
    let arbitrary_bootstrap = (any::<u32>(), vec(any::<u64>(), 0..3)).prop_map(|(shards, numbers)| {
        let controllers = numbers.iter().map(|n| Replica { node: *n, member: *n, disk: *n }).collect();
        Kind::Bootstrap(Bootstrap {
            cluster: CLUSTER.into(),
            shards: shards % 20_000,
            controllers,
            id: 0,
            cluster_version: 1,
        })
    });
    prop_oneof![
        1 => arbitrary_bootstrap,
        3 => register(),
        2 => join(),
        4 => valid_join(),
        3 => vec(0u64..9, 0..3).prop_map(|gids| Kind::Leave(Leave { gids })),
        3 => (0u32..12, 0u64..9).prop_map(|(shard, gid)| Kind::Move(Move { shard, gid, release: false })),
        1 => (0u32..12, 0u64..2).prop_map(|(shard, gid)| Kind::Move(Move { shard, gid, release: true })),
        4 => report(),
        6 => migration(),
        2 => replicas(),
        3 => lock(),
        1 => (0u64..4).prop_map(|token| Kind::Unlock(Unlock { token })),
    ]
}

fn command() -> impl Strategy<Value = Command> {
    let now = prop_oneof![9 => 0u64..1000, 1 => any::<u64>()];
    (prop_oneof![3 => Just(0u64), 1 => 1u64..9], now, prop::option::weighted(0.98, kind()))
        .prop_map(|(request_id, now_ms, kind)| Command { request_id, now_ms, kind })
}

/// Asserts that no group is still leaving, and that configs and group records are within their retention
/// limits.
fn assert_garbage_collected(ctrler: &TestCtrler) {
    let groups = &ctrler.state_machine.registry().groups;
    assert!(groups.iter().all(|group| group.state() != GroupState::Leaving));
    let torn_down = groups.iter().filter(|group| group.state() == GroupState::TornDown);
    assert!(torn_down.count() <= small_options().retained_torn_down_groups);
    let QueryResult::Status(status) = ctrler.query(Query::Status) else { panic!("expected a status") };
    assert!(status.config + 1 - status.config_oldest <= small_options().retained_configs_min);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    #[test]
    fn random_commands_preserve_invariants(
        version in FIRST..=SECOND,
        shards in 1u32..12,
        steps in vec((command(), prop::bool::weighted(0.05)), 1..60),
    ) {
        let mut ctrler = TestCtrler::bootstrapped_at(version, small_options(), shards, 3);
        for (command, settle) in steps {
            let response = ctrler.apply_command(command.clone());
            if command.request_id != 0 {
                prop_assert_eq!(
                    ctrler.apply_command(command),
                    response,
                    "a repeated request id must get the same response",
                );
            }
            if settle {
                ctrler.settle_all();
            }
            let QueryResult::Status(status) = ctrler.query(Query::Status) else {
                panic!("expected a status")
            };
            prop_assert!(status.config + 1 - status.config_oldest <= small_options().retained_configs_max);
        }
        ctrler.settle_all();
        if !ctrler.live_groups().is_empty() {
            assert_garbage_collected(&ctrler);
        }
    }

    /// Runs the commands that assign shards, on few enough shards and groups that they meet pins.
    #[test]
    fn random_assignments_respect_pins(steps in vec((0..9, 0u32..4, 1u64..4), 1..60)) {
        let mut ctrler = TestCtrler::bootstrapped_at(SECOND, Options::default(), 4, 1);
        for (choice, shard, gid) in steps {
            let request = Move { shard, gid, release: false };
            let base = ctrler.state_machine.latest_config().num;
            ctrler.apply(match choice {
                0 | 1 => Kind::Join(Join { groups: vec![NewGroup { gid, nodes: vec![1] }] }),
                2 => Kind::Leave(Leave { gids: vec![gid] }),
                3..=5 => Kind::Move(request),
                6 => Kind::Move(Move { shard, gid: 0, release: true }),
                7 => Kind::CancelMove(CancelMove { shard }),
                _ => Kind::MoveMany(MoveMany { base, moves: vec![request] }),
            });
            if choice == 0 {
                ctrler.settle_all();
            }
        }
    }

    /// Runs mostly migration commands against one group, interleaved with joins and moves.
    #[test]
    fn random_migration_commands_preserve_invariants(
        steps in vec(prop_oneof![12 => migration(), 1 => valid_join(), 1 => (0u32..4, 1u64..9)
            .prop_map(|(shard, gid)| Kind::Move(Move { shard, gid, release: false }))], 1..120),
    ) {
        let mut ctrler = TestCtrler::bootstrapped(small_options(), 4, 3);
        ctrler.join_first_group(&[1, 2]);
        for kind in steps {
            ctrler.apply(kind);
        }
    }

    #[test]
    fn random_continuous_backup_commands_preserve_invariants(steps in vec(continuous_backup(), 1..200)) {
        let mut ctrler = TestCtrler::bootstrapped(small_options(), 4, 3);
        ctrler.join_first_group(&[1, 2]);
        for kind in steps {
            ctrler.apply_at(1, kind);
        }
    }

    #[test]
    fn commands_before_bootstrap_are_refused_and_store_nothing(commands in vec(command(), 1..20)) {
        let mut ctrler = TestCtrler::new(small_options());
        for command in commands {
            if !matches!(command.kind, Some(Kind::Bootstrap(_))) {
                prop_assert_ne!(ctrler.apply_command(command).code(), Code::Ok);
            }
        }
        prop_assert_eq!(ctrler.digest(), TestCtrler::new(small_options()).digest());
    }

    #[test]
    fn arbitrary_bytes_preserve_invariants(inputs in vec(vec(any::<u8>(), 0..80), 1..20)) {
        let mut ctrler = TestCtrler::bootstrapped(small_options(), 4, 2);
        for input in inputs {
            if let Ok(command) = Command::decode_from(Bytes::from(input)) {
                ctrler.apply_command(command);
            }
        }
    }

    /// Valid commands with one corrupted byte reach deeper code than random bytes do.
    #[test]
    fn corrupted_commands_preserve_invariants(
        commands in vec((command(), any::<prop::sample::Index>(), any::<u8>()), 1..20),
    ) {
        let mut ctrler = TestCtrler::bootstrapped(small_options(), 4, 2);
        for (command, at, byte) in commands {
            let mut bytes = command.to_bytes().to_vec();
            if !bytes.is_empty() {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            if let Ok(command) = Command::decode_from(bytes.into()) {
                ctrler.apply_command(command);
            }
        }
    }
}

/// Checks that the random commands reach the interesting outcomes, so that the tests above are not vacuous.
#[test]
fn random_commands_cover_expected_outcomes() {
    let mut runner = TestRunner::deterministic();
    let sequence = vec((command(), prop::bool::weighted(0.05)), 60);
    let mut seen = std::collections::BTreeSet::<String>::new();
    let expected = [
        "none Invalid",
        "Register Ok",
        "Register Invalid",
        "Register WrongCluster",
        "Join Ok",
        "Join AlreadyExists",
        "Join NotFound",
        "Join TooMany",
        "Leave Ok",
        "Leave Refused",
        "Move Ok",
        "Move NotFound",
        "Move TooMany",
        "ChangeReplicas Ok",
        "ChangeReplicas Refused",
        "FinishReplicaChange Ok",
        "Drain Ok",
        "Drain Refused",
        "RemoveNode Ok",
        "RemoveNode Refused",
        "Register Fenced",
        "Report Ok",
        "Report NotFound",
        "Lock Ok",
        "Lock Refused",
        "Unlock Ok",
        "Unlock Refused",
        "Leaving",
        "TornDown",
        "rejoined",
    ];
    // The rarest outcomes take some hundred sequences, and any change of a strategy reorders them.
    for _ in 0..3000 {
        if expected.iter().all(|case| seen.contains(*case)) {
            break;
        }
        let steps = sequence.new_tree(&mut runner).expect("a strategy without filters").current();
        let mut ctrler = TestCtrler::bootstrapped(small_options(), 5, 3);
        for (command, settle) in steps {
            let name = command.kind.as_ref().map_or("none".to_owned(), |kind| format!("{kind:?}"));
            let name = name.split('(').next().unwrap_or_default().to_owned();
            let fresh = command.request_id == 0;
            let code = ctrler.apply_command(command).code();
            seen.extend(fresh.then(|| format!("{name} {code:?}")));
            if settle {
                ctrler.settle_all();
            }
            let groups = &ctrler.state_machine.registry().groups;
            seen.extend(groups.iter().map(|group| format!("{:?}", group.state())));
            let has_rejoined = groups.windows(2).any(|pair| pair[0].gid == pair[1].gid);
            seen.extend(has_rejoined.then(|| "rejoined".to_owned()));
        }
    }
    for case in expected {
        assert!(seen.contains(case), "never reached: {case}; reached: {seen:?}");
    }
}

/// Negative test: the invariant check must notice a row that is deleted directly from storage.
#[test]
#[should_panic(expected = "stored and in-memory state differ")]
fn invariant_check_detects_lost_row() {
    let mut ctrler = TestCtrler::bootstrapped(Options::default(), 4, 2);
    let mut batch = WriteBatch::default();
    batch.delete(RowKey::Node(2).encode());
    ctrler.engine.write(batch).expect("the in-memory engine does not fail");
    ctrler.apply(flotilla_shardctrler_testkit::register(1, 101));
}
