//! The controller's time can be reset after a clock jump, and a request id serves only one request.

use flotilla_cloud_migration::command::{Empty, Kind as JobKind};
use flotilla_shardctrler::api::command::{Command, Kind, Lock, ResetClock};
use flotilla_shardctrler::{Code, Options, Response};
use flotilla_shardctrler_testkit::{TestCtrler, create_job, join, migration};

const DAY: u64 = 86_400_000;
const NOW: u64 = 1000 * DAY;

fn ctrler() -> TestCtrler {
    let mut ctrler = TestCtrler::bootstrapped(Options::default(), 4, 1);
    assert_eq!(ctrler.apply(join(1, &[1])).code(), Code::Ok);
    ctrler
}

fn apply(ctrler: &mut TestCtrler, request_id: u64, now_ms: u64, kind: Kind) -> Response {
    ctrler.apply_command(Command { request_id, now_ms, kind: Some(kind) })
}

fn lock(holder: &str) -> Kind {
    Kind::Lock(Lock { holder: holder.to_owned(), ttl_ms: 1000, maybe_duplicate: false })
}

fn create() -> Kind {
    migration(0, 0, create_job("s3://bucket/prefix"))
}

fn reset(ctrler: &mut TestCtrler, now_ms: u64, clock_ms: u64) -> (Code, u64) {
    let response = apply(ctrler, 0, now_ms, Kind::ResetClock(ResetClock { clock_ms }));
    (response.code(), response.count)
}

#[test]
fn after_a_reset_a_held_lock_keeps_its_lease_and_then_expires() {
    let ctrler = &mut ctrler();
    let held = apply(ctrler, 0, NOW + DAY, lock("alice"));
    assert_eq!(apply(ctrler, 0, NOW, lock("bob")).code(), Code::Refused);

    assert_eq!(reset(ctrler, NOW, NOW), (Code::Ok, DAY));
    assert_eq!(reset(ctrler, NOW, NOW), (Code::Ok, 0));
    assert_eq!(apply(ctrler, 0, NOW + 999, lock("bob")).code(), Code::Refused);
    assert!(apply(ctrler, 0, NOW + 1000, lock("bob")).token > held.token);
}

#[test]
fn after_a_reset_migrations_have_current_timestamps() {
    let ctrler = &mut ctrler();
    let id = apply(ctrler, 0, NOW + DAY, create()).migration;
    assert_eq!(reset(ctrler, NOW, NOW), (Code::Ok, DAY));
    assert_eq!(apply(ctrler, 0, NOW + 5, migration(id, 0, JobKind::Cancel(Empty {}))).code(), Code::Ok);
    let job = &ctrler.state_machine.migrations()[&id];
    assert_eq!((job.created_ms, job.updated_ms, job.timeline[0].at_ms), (NOW, NOW + 5, NOW));
}

#[test]
fn reset_to_an_unconfirmed_clock_is_refused() {
    let ctrler = &mut ctrler();
    apply(ctrler, 0, NOW, lock("alice"));
    assert_eq!(reset(ctrler, NOW - DAY, NOW), (Code::Invalid, 0));
    assert_eq!(reset(ctrler, 0, NOW), (Code::Paused, 0));
    assert_eq!(ctrler.state_machine.time_ms(), NOW);
}

#[test]
fn request_id_of_another_command_is_refused_and_changes_nothing() {
    let ctrler = &mut ctrler();
    let first = apply(ctrler, 7, NOW, join(2, &[1]));
    ctrler.reopen();
    let digest = ctrler.digest();
    for other in [join(3, &[1]), lock("alice"), create()] {
        let response = apply(ctrler, 7, NOW, other);
        assert_eq!(response.code(), Code::RequestIdReused, "{response:?}");
    }
    assert_eq!(ctrler.digest(), digest);
    assert_eq!(apply(ctrler, 7, NOW + 1, join(2, &[1])), first);
}

#[test]
fn resent_retry_of_the_latest_migration_is_the_same_request() {
    let ctrler = &mut ctrler();
    let id = apply(ctrler, 0, NOW, create()).migration;
    apply(ctrler, 0, NOW, migration(id, 0, JobKind::Cancel(Empty {})));
    let first = apply(ctrler, 7, NOW, migration(0, 0, JobKind::Retry(Empty {})));
    assert_eq!((first.code(), first.migration), (Code::Ok, id + 1), "{first:?}");
    assert_eq!(apply(ctrler, 7, NOW, migration(0, 0, JobKind::Retry(Empty {}))), first);
}
