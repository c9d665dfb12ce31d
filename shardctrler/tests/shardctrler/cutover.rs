//! The source's record of a cutover.

use flotilla_cloud_migration::CutoverState::{self, *};
use flotilla_cloud_migration::command::{Empty, Kind, NodeRef, RecordPoint, SetProgress, SetSchedule};
use flotilla_cloud_migration::{BackupSchedule, ChangeCutoverRequest, JobState};
use flotilla_shardctrler::Code;
use flotilla_shardctrler::api::Recovery;
use flotilla_shardctrler::api::access::Change;
use flotilla_shardctrler::api::command::{self, Lock};
use flotilla_shardctrler::api::recovery::{Begin, Recover, Step};
use flotilla_shardctrler_testkit::{join, migration};
use flotilla_types::cluster_version::SECOND;

use crate::backup_schedule::{Cluster, hourly};

const STATES: [CutoverState; 8] =
    [Unspecified, Preparing, Fencing, Fenced, Committed, Done, Cancelling, Cancelled];

fn continuous() -> BackupSchedule {
    BackupSchedule { point_interval_ms: 1000, ..hourly("s3://b/p/", 1) }
}

/// Returns a source whose cutover is in `state`. Its last point is point 9 of chain 1.
fn source_in(state: CutoverState) -> Cluster {
    advance(Cluster::new(1), state)
}

fn advance(mut source: Cluster, state: CutoverState) -> Cluster {
    source.set(Some(continuous()));
    let is_on_path =
        |next: &&CutoverState| **next <= state && (state <= Done || ![Committed, Done].contains(*next));
    for &next in STATES[1..].iter().filter(is_on_path) {
        assert_eq!(change(&mut source, next, |_| {}), Code::Ok, "{next:?}");
        if next == Fenced {
            assert_eq!(change(&mut source, Committed, |_| {}), Code::Refused, "there is no last point");
            record_last_point(&mut source);
        }
    }
    source
}

fn record_last_point(source: &mut Cluster) {
    let cutover = source.backups().cutover.unwrap_or_default().id;
    let point =
        RecordPoint { target: continuous().target, chain: 1, number: 9, cutover, ..Default::default() };
    assert_eq!(apply(source, migration(0, 0, Kind::RecordPoint(point))), Code::Ok);
}

fn apply(source: &mut Cluster, kind: command::Kind) -> Code {
    source.ctrler.apply_at(source.now_ms, kind).code()
}

fn change(source: &mut Cluster, next: CutoverState, edit: impl Fn(&mut ChangeCutoverRequest)) -> Code {
    let request = source.backups().cutover.unwrap_or_default().change_to(next);
    let mut request =
        ChangeCutoverRequest { standby: "b".repeat(32), restore: 7, chain: 1, point: 9, ..request };
    edit(&mut request);
    source.try_apply(0, Kind::ChangeCutover(request)).code()
}

#[test]
fn commit_and_cancel_exclude_each_other_and_done_is_final() {
    let allowed: [&[CutoverState]; 8] = [
        &[Preparing],
        &[Fencing, Cancelling],
        &[Fenced, Cancelling],
        &[Committed, Cancelling],
        &[Done],
        &[],
        &[Cancelled],
        &[Preparing],
    ];
    for (state, allowed) in STATES.into_iter().zip(allowed) {
        for next in STATES {
            let mut source = source_in(state);
            assert_ne!(change(&mut source, next, |it| it.id += 1), Code::Ok, "another cutover's request");
            let code = change(&mut source, next, |_| {});
            assert_eq!(code == Code::Ok, allowed.contains(&next), "{state:?} to {next:?}");
        }
        let forced = change(&mut source_in(state), Cancelling, |it| it.force = true);
        assert_eq!(forced == Code::Ok, ![Done, Cancelling].contains(&state), "{state:?}");
    }
}

#[test]
fn registry_shows_the_fence_from_version_2_and_the_successor_once_it_is_done() {
    for state in STATES {
        assert_eq!(source_in(state).ctrler.state_machine.registry().fence, None, "{state:?}");
        let source = advance(Cluster::at_version(SECOND, 1), state);
        let successor = source.ctrler.state_machine.registry().fence.clone().map(|fence| fence.successor);
        let expected = if state == Done { "b".repeat(32) } else { String::new() };
        assert_eq!(successor, state.needs_fence().then_some(expected), "{state:?}");
    }
}

#[test]
fn commit_needs_the_last_point_of_this_very_cutover() {
    let mut source = source_in(Fenced);
    assert_eq!(change(&mut source, Committed, |it| it.point = 8), Code::Refused);
    assert_eq!(change(&mut source, Committed, |it| it.chain = 2), Code::Refused);
    for next in [Cancelling, Cancelled, Preparing, Fencing, Fenced] {
        assert_eq!(change(&mut source, next, |_| {}), Code::Ok);
    }
    assert_eq!(change(&mut source, Committed, |_| {}), Code::Refused);
}

#[test]
fn fence_waits_for_the_thaw_of_a_backup() {
    let mut source = source_in(Unspecified);
    let id = source.start_manual();
    source.apply(id, Kind::Claim(NodeRef { node: 1 }));
    source.apply(id, Kind::SetProgress(SetProgress { state: JobState::Setup.into(), ..Default::default() }));
    source.apply(id, Kind::PinConfig(Empty {}));
    assert_eq!([Preparing, Fencing].map(|next| change(&mut source, next, |_| {})), [Code::Ok, Code::Refused]);
}

#[test]
fn fence_waits_for_shard_moves() {
    let mut source = source_in(Unspecified);
    assert_eq!(apply(&mut source, join(2, &[1])), Code::Ok);
    assert_eq!([Preparing, Fencing].map(|next| change(&mut source, next, |_| {})), [Code::Ok, Code::Refused]);
}

#[test]
fn fenced_controller_refuses_what_the_standby_would_miss() {
    for (state, expected) in [
        (Preparing, [Code::Refused, Code::Paused, Code::Ok, Code::NotFound]),
        (Fencing, [Code::Refused, Code::Paused, Code::Ok, Code::Fenced]),
        (Done, [Code::Ok, Code::Fenced, Code::Ok, Code::NotFound]),
        (Cancelled, [Code::Ok, Code::Ok, Code::Ok, Code::NotFound]),
    ] {
        let mut source = source_in(state);
        assert_eq!(source.backups().schedule.is_none(), state == Done);
        let lock = Lock { holder: "h".into(), ttl_ms: 1, ..Lock::default() };
        let codes = [
            source.try_apply(0, Kind::SetSchedule(SetSchedule { schedule: None })).code(),
            apply(&mut source, join(2, &[1])),
            // A fenced cluster can still be backed up.
            apply(&mut source, command::Kind::Lock(lock)),
            apply(&mut source, command::Kind::Access(Change::DisableUser("ada".into()).into())),
        ];
        assert_eq!(codes, expected, "{state:?}");
        assert_eq!(source.backups().cutover_state(), state);
    }
}

#[test]
fn recovery_begins_only_if_the_groups_need_no_fence() {
    for state in STATES {
        let mut source = source_in(state);
        let recovery = Some(Recovery { id: 2, plan: 1, ..Recovery::default() });
        let revision = source.ctrler.state_machine.registry().revision;
        let step = Some(Step::Begin(Box::new(Begin { recovery, revision, ..Begin::default() })));
        let expected = if state.needs_fence() { Code::Refused } else { Code::Ok };
        assert_eq!(apply(&mut source, command::Kind::Recover(Recover { step })), expected, "{state:?}");
    }
}

#[test]
fn recovered_controller_needs_force_to_end_a_cutover_that_may_have_been_committed() {
    for (state, fenced) in STATES.into_iter().flat_map(|state| [(state, false), (state, true)]) {
        let source = source_in(state);
        let before = source.backups().cutover.unwrap_or_default();
        let mut source = crate::access::Cluster(source.ctrler);
        assert_eq!(source.recover_with(Begin { fenced, ..Begin::default() }).code(), Code::Ok);
        let after = source.0.state_machine.backups().cutover.clone().unwrap_or_default();
        if matches!((state, fenced), (Done, _) | (Unspecified | Cancelled, false)) {
            assert_eq!(after, before);
            continue;
        }
        assert!(after.is_in_doubt() && after.id > before.id, "{state:?} became {after:?}");
        let requests = [(Fenced, false), (Committed, true), (Cancelling, false), (Cancelling, true)];
        let codes = requests.map(|(next, force)| {
            let request = ChangeCutoverRequest { force, ..after.change_to(next) };
            let kind = Some(migration(0, 0, Kind::ChangeCutover(request)));
            source.apply_unchecked(command::Command { request_id: 0, now_ms: 1, kind }).code()
        });
        assert_eq!(codes, [Code::Ok, Code::Refused, Code::Refused, Code::Ok], "{state:?}");
    }
}
