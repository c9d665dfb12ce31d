//! The record of a standby, and the users of its point.

use flotilla_cloud_migration::command::{Kind as JobKind, RestoreAction};
use flotilla_cloud_migration::restore::StandbyStep::{
    self, Abandon, Begin, Commit, Promote, Publish, Reload,
};
use flotilla_cloud_migration::restore::{Promotion, StagedPoint, StandbyAction};
use flotilla_cloud_migration::{JobFailure, Standby, StandbyBase};
use flotilla_shardctrler::Code;
use flotilla_shardctrler::api::AccessRules;
use flotilla_shardctrler::api::access::{Origin, UserState};
use flotilla_shardctrler_testkit::{TestCtrler, migration};
use flotilla_types::cluster_version::{FIRST, SECOND, THIRD};

use crate::access::Cluster;

fn base(chain: u64) -> StandbyBase {
    StandbyBase { chain, after: 2, first: 5, ..StandbyBase::default() }
}

fn commit(point: u64, access: Option<AccessRules>) -> StandbyStep {
    Commit(StagedPoint { point, time_ms: point, access })
}

fn promote(min_point: u64, confirmed: Option<&AccessRules>) -> StandbyStep {
    let access_digest = confirmed.map(AccessRules::digest).unwrap_or_default();
    Promote(Promotion { chain: 1, min_point, access_digest })
}

/// Opens a standby, and applies steps, each with the revision that its sender has seen and the expected code.
fn run<const N: usize>(steps: [(u64, StandbyStep, Code); N]) -> Cluster {
    run_at(FIRST, steps)
}

/// Like [`run`], at the cluster version `version`.
fn run_at<const N: usize>(version: u32, steps: [(u64, StandbyStep, Code); N]) -> Cluster {
    let mut cluster = Cluster(TestCtrler::with_one_group(version));
    // The second request resumes the first.
    for restore in [7, 8] {
        let standby = Some(Box::new(Standby { follows: true, base: base(1), ..Standby::default() }));
        cluster.job(JobKind::Restore(RestoreAction { restore, standby, ..RestoreAction::default() }));
    }
    for (index, (revision, step, code)) in steps.into_iter().enumerate() {
        let kind = JobKind::Standby(StandbyAction { restore: 7, revision, step: Some(step) });
        let response = cluster.0.apply_at(1, migration(0, 0, kind));
        assert_eq!(response.code(), code, "step {index}: {}", response.message);
    }
    cluster
}

#[test]
fn only_a_committed_point_is_published_and_deposed_leaders_are_fenced() {
    let cluster = run([
        (0, promote(0, None), Code::Invalid),
        (0, Begin(()), Code::Ok),
        (0, Abandon(JobFailure::default()), Code::Fenced),
        (1, Begin(()), Code::Ok),
        (1, commit(5, None), Code::Fenced),
        (2, commit(4, None), Code::Invalid),
        (2, commit(5, None), Code::Ok),
        (2, Begin(()), Code::Fenced),
        (3, Publish(()), Code::Invalid),
        (3, Begin(()), Code::Ok),
        (0, promote(6, None), Code::Invalid),
        (0, promote(5, None), Code::Ok),
        (4, commit(6, None), Code::Invalid),
        (4, Reload(base(2)), Code::Invalid),
        (2, Publish(()), Code::Fenced),
        (4, Publish(()), Code::Ok),
        (0, promote(5, None), Code::Ok),
        (4, Abandon(JobFailure::default()), Code::Fenced),
    ]);
    let record = cluster.0.state_machine.latest_restore().expect("it was published");
    assert_eq!(record.ended_ms, 5, "counters continue from the point's time if the clock is behind it");
}

#[test]
fn standby_loads_a_dump_only_until_its_first_round() {
    for (cluster, expected) in [(run([]), true), (run([(0, Begin(()), Code::Ok)]), false)] {
        assert_eq!(cluster.0.state_machine.latest_restore().map(|it| it.is_loading_dump()), Some(expected));
    }
}

#[test]
fn standby_holds_no_point_after_a_reload() {
    let cluster = run([
        (0, Begin(()), Code::Ok),
        (1, commit(9, None), Code::Ok),
        (2, Reload(base(2)), Code::Ok),
        (2, Reload(base(2)), Code::Fenced),
        (0, promote(0, None), Code::Invalid),
        (3, commit(5, None), Code::Invalid),
    ]);
    let record = cluster.0.state_machine.latest_restore().expect("it was opened");
    assert_eq!(record.open_standby().map(|it| (it.reload_config, it.committed_round)), Some((2, 0)));
}

#[test]
fn users_are_those_of_the_published_point_and_are_enabled_only_if_the_source_confirms_them() {
    let rules = Cluster::with_alice().rules();
    let mut earlier = rules.clone();
    "removed".clone_into(&mut earlier.users[0].name);
    for (confirmed, state) in [(None, UserState::Restored), (Some(&rules), UserState::Enabled)] {
        let cluster = run([
            (0, Begin(()), Code::Ok),
            (1, commit(5, Some(earlier.clone())), Code::Ok),
            (2, Begin(()), Code::Ok),
            (3, commit(6, Some(rules.clone())), Code::Ok),
            (4, Begin(()), Code::Ok),
            (5, commit(7, None), Code::Ok),
            (1, commit(5, Some(earlier.clone())), Code::Fenced),
            (0, promote(5, Some(&earlier)), Code::Invalid),
            (6, Begin(()), Code::Ok),
            (0, promote(7, confirmed), Code::Ok),
            (7, commit(8, Some(earlier.clone())), Code::Invalid),
            (7, Publish(()), Code::Ok),
        ]);
        assert_eq!(cluster.rules().users.len(), 1);
        assert_eq!(cluster.user("alice").state(), state);
    }
}

#[test]
fn standby_refuses_the_certificates_that_its_source_has_revoked_before_it_opens() {
    let rules = AccessRules { revoked_serials: vec!["bad".to_owned()], ..Cluster::with_alice().rules() };
    for version in [SECOND, THIRD] {
        let cluster =
            run_at(version, [(0, Begin(()), Code::Ok), (1, commit(5, Some(rules.clone())), Code::Ok)]);
        assert_eq!((cluster.rules().is_revoked("bad"), cluster.rules().users.len()), (version == THIRD, 0));
    }
}

#[test]
fn standby_records_the_security_of_a_point_only_if_its_rules_have_an_origin() {
    let cases = [(Origin::Unspecified, None), (Origin::Open, Some(false)), (Origin::Secure, Some(true))];
    for (origin, expected) in cases {
        let rules = AccessRules { origin: origin.into(), ..Cluster::with_alice().rules() };
        let cluster = run_at(THIRD, [(0, Begin(()), Code::Ok), (1, commit(5, Some(rules)), Code::Ok)]);
        let record = cluster.0.state_machine.latest_restore().expect("a restore");
        assert_eq!(record.standby.as_ref().expect("a standby").secured, expected);
    }
}
