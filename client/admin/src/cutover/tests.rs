//! The decisions of a cutover. The simulator runs whole cutovers.

use flotilla_proto::ctrl_v1::access::User;
use flotilla_proto::ctrl_v1::settings::Setting;
use flotilla_proto::ctrl_v1::{AccessRules, ClusterSettings, NodeRecord, Registry};
use flotilla_proto::migration_v1::CutoverState::*;
use flotilla_proto::migration_v1::{
    BackupSchedule, Backups, ChainRecord, JobTarget, RestoreOutcome, RestoreRecord, Standby, StandbyBase,
};

use super::*;
use crate::users::{AccessReport, AccessUpdate};

/// Returns a standby that has the source's last point, which is one second old.
fn facts(state: CutoverState) -> Facts {
    let cutover =
        Cutover { id: 5, state: state.into(), standby: "b".into(), restore: 7, ..Default::default() };
    let chain = ChainRecord { id: 2, number: 9, time_ms: 9000, base: 1, cutover: 5, ..Default::default() };
    let base = StandbyBase { chain: 2, ..Default::default() };
    let standby = Standby { follows: true, base, point: 9, point_ms: 9000, ..Default::default() };
    Facts {
        source: "a".into(),
        backups: Backups { cutover: Some(cutover), chain: Some(chain), ..Default::default() },
        now_ms: 10_000,
        standby: "b".into(),
        endpoints: vec!["b:1".into(), "b".repeat(1020), "b:2".into()],
        restore: RestoreRecord { id: 7, source: "a".into(), standby: Some(standby), ..Default::default() },
        standby_has_schedule: false,
    }
}

fn standby(facts: &mut Facts) -> &mut Standby {
    facts.restore.standby.as_mut().unwrap()
}

#[track_caller]
fn expect(state: CutoverState, change: fn(&mut Facts), expected: &str) {
    let mut facts = facts(state);
    change(&mut facts);
    let step = format!("{:?}", facts.next_step(Options::default().max_lag));
    assert!(step.contains(expected), "{step}");
}

#[test]
fn source_is_fenced_only_for_a_standby_that_follows_it_closely() {
    expect(Cancelled, |_| {}, "state: Preparing");
    expect(Preparing, |_| {}, "state: Fencing");
    expect(Preparing, |it| it.now_ms += 2001, "behind");
    for state in [Cancelled, Preparing] {
        expect(state, |it| it.restore.source = "c".into(), "follows cluster c");
        expect(state, |it| it.restore.standby = None, "not a standby");
        expect(state, |it| standby(it).point = 0, "loading its base");
        expect(state, |it| standby(it).base.chain = 1, "current chain");
        expect(state, |it| standby(it).stop_point = 9, "was promoted");
    }
}

#[test]
fn only_the_recorded_standby_is_opened_and_only_with_the_last_point() {
    expect(Fenced, |_| {}, "state: Committed");
    expect(Fenced, |_| {}, r#"endpoints: ["b:1", "b:2"]"#);
    expect(Fenced, |it| it.backups.chain.as_mut().unwrap().cutover = 4, "writing its last point");
    expect(Fenced, |it| standby(it).point = 8, "has point 8 of 9");
    expect(Fenced, |it| standby(it).base.chain = 1, "current chain");
    expect(Fenced, |it| standby(it).point_ms = 8000, "Wait");
    expect(Committed, |_| {}, "restore_id: 7");
    for state in [Preparing, Fenced, Committed] {
        expect(state, |it| it.standby = "c".into(), "not to c");
        expect(state, |it| it.restore.id = 8, "abandoned");
    }
}

#[test]
fn committed_cutover_is_cancelled_only_if_its_standby_never_opens() {
    let cancel = |state, outcome: Option<RestoreOutcome>, force| {
        let mut facts = facts(state);
        facts.restore.set_outcome(outcome.unwrap_or_default());
        plan::check_cancel(&facts.cutover(), outcome.and(Some(&facts)), force).ok()
    };
    assert_eq!(cancel(Fenced, None, false), Some(false));
    assert_eq!(cancel(Fenced, Some(RestoreOutcome::Open), true), Some(false));
    assert_eq!(cancel(Fenced, Some(RestoreOutcome::Published), true), None);
    assert_eq!(cancel(Committed, None, false), None);
    assert_eq!(cancel(Committed, None, true), Some(true));
    assert_eq!(cancel(Committed, Some(RestoreOutcome::Open), true), None);
    assert_eq!(cancel(Committed, Some(RestoreOutcome::Abandoned), false), Some(true));
    assert_eq!(cancel(Done, None, true), None);
}

#[test]
fn standby_that_has_lost_its_record_may_be_open() {
    let facts = Facts { restore: RestoreRecord::default(), ..facts(Committed) };
    assert!(plan::check_cancel(&facts.cutover(), Some(&facts), false).unwrap_err().contains("is committed"));
}

#[test]
fn users_must_keep_their_access() {
    let report = |enforced, name: &str, role: &str| {
        let users = vec![User { name: name.into(), roles: vec![role.into()], ..User::default() }];
        let status = AccessUpdate { revision: 1, enforced, unconfirmed_nodes: Vec::new() };
        AccessReport { rules: AccessRules { users, ..AccessRules::default() }, status }
    };
    let check = |standby| plan::check_users(&report(true, "shop", "writer"), &standby, Options::default());
    assert_eq!(check(report(true, "operator", "admin")), Ok(Vec::new()));
    assert!(check(report(true, "shop", "reader")).unwrap_err().contains("user shop"));
    let with_two_users = |role| {
        let mut both = report(true, "ada", role);
        both.rules.users.extend(report(true, "shop", role).rules.users);
        both
    };
    let refusal = plan::check_users(&with_two_users("writer"), &with_two_users("reader"), Options::default());
    assert!(refusal.unwrap_err().contains("user ada, user shop"));
    let force = Options { force: true, ..Options::default() };
    let dropped = plan::check_users(&with_two_users("writer"), &with_two_users("reader"), force).unwrap();
    assert_eq!(
        dropped,
        ["the new cluster keeps its own, different user ada, user shop in place of the source's"]
    );
    assert!(check(report(false, "shop", "writer")).unwrap_err().contains("is open"));
    let is_allowed = |enforced, force, insecure| {
        let options = Options { force, insecure, ..Options::default() };
        plan::check_users(&report(true, "shop", "writer"), &report(enforced, "shop", "reader"), options)
            .is_ok()
    };
    assert!(!is_allowed(false, true, false) && is_allowed(false, false, true));
    assert!(is_allowed(true, true, false) && !is_allowed(true, false, true));
}

#[test]
fn commit_needs_the_backup_to_have_the_users_of_the_source() {
    expect(Fenced, |_| {}, "Ok(Commit(");
    let source = AccessRules { revision: 3, ..AccessRules::default() };
    let mut facts = facts(Fenced);
    let mut backup = AccessRules::default();
    standby(&mut facts).access_digest = backup.digest();
    assert_eq!(facts.check_backup_users(&source), Ok(()));
    backup.users.push(User { name: "intruder".into(), ..User::default() });
    standby(&mut facts).access_digest = backup.digest();
    assert!(facts.check_backup_users(&source).unwrap_err().contains("not the source's"));
}

#[test]
fn standby_takes_the_settings_that_no_operator_has_chosen_for_it() {
    let registry = |nodes: usize, values: &str| {
        let mut settings = ClusterSettings::default();
        for (name, value) in values.split(' ').filter_map(|it| it.split_once('=')) {
            Setting::from_name(name).unwrap().set_from_str(&mut settings, value).unwrap();
        }
        Registry {
            nodes: vec![NodeRecord::default(); nodes],
            settings: Some(settings),
            ..Registry::default()
        }
    };
    let init = "replicas=3 groups-per-node=1 balance-replicas-after=10s";
    for (source, nodes, standby, expected) in [
        (init, 3, init, ""),
        (
            "moves-max=9 watch-keep=1h node-lost-after=0",
            3,
            "moves-max=4",
            "node-lost-after=0ms watch-keep=3600s",
        ),
        ("groups-per-node=4 replicas=5", 5, "", ""),
        ("groups-per-node=4 replicas=5", 5, init, "replicas=5"),
        ("auto-groups=1", 3, init, ""),
        ("replicas=5", 4, init, ""),
        ("replicas=1", 3, init, ""),
        ("replicas=5", 5, "replicas=1", ""),
        ("balance-replicas-after=0", 3, init, "balance-replicas-after=0ms"),
        ("balance-replicas-after=0", 3, "balance-replicas-after=1h", ""),
    ] {
        let copied = handover::settings_to_copy(&registry(5, source), &registry(nodes, standby));
        let copied: Vec<_> = copied.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(copied.join(" "), expected, "from {source} to {standby}");
    }
}

#[test]
fn standby_takes_the_schedule_with_its_own_url_and_credentials_unless_it_has_one() {
    let schedule = |url: &str, credentials: &str| BackupSchedule {
        target: Some(JobTarget { url: url.into(), credentials: credentials.into(), ..JobTarget::default() }),
        keep: 30,
        point_interval_ms: 1000,
        ..BackupSchedule::default()
    };
    let mut facts = facts(Committed);
    facts.backups.schedule = Some(schedule("file:///old/prod", "old"));
    facts.restore.url = "file:///new/prod".into();
    standby(&mut facts).credentials = "new".into();
    let request = |version| handover::schedule_request(&facts, version).map(|it| (it.schedule, it.take_over));
    assert_eq!(request(3), Some((Some(schedule("file:///new/prod", "new")), true)));
    assert_eq!(request(2), Some((Some(schedule("file:///new/prod-b", "new")), false)));
    assert_eq!(handover::schedule_request(&Facts { standby_has_schedule: true, ..facts }, 3), None);
}
