//! Reusing the name of a user or a role, after a deletion or by a restore, widens no user's rights.

use std::collections::BTreeSet;

use flotilla_shardctrler::Code;
use flotilla_shardctrler::api::AccessRules;
use flotilla_shardctrler::api::access::{
    CERTIFICATE_CUTOFFS_MAX, CertificateCutoff, Change, NewUser, Origin, Permission, UserState,
};
use flotilla_shardctrler::api::command::{Finalize, Kind, Register};
use flotilla_shardctrler_testkit::{TestCtrler, register};
use flotilla_types::cluster_version::{SECOND, THIRD};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::access::{Cluster, add_user, role};

fn cluster(version: u32) -> Cluster {
    Cluster(TestCtrler::with_one_group(version))
}

fn without_token(name: &str) -> Change {
    Change::AddUser(NewUser { name: name.to_owned(), ..NewUser::default() })
}

fn delete(name: &str) -> Change {
    Change::DeleteUser(name.to_owned())
}

impl Cluster {
    #[track_caller]
    fn change_at(&mut self, now_ms: u64, change: Change) {
        let response = self.0.apply_at(now_ms, Kind::Access(change.into()));
        assert_eq!(response.code(), Code::Ok, "{}", response.message);
    }

    fn cutoffs<const N: usize>(&self, names: [&str; N]) -> [u64; N] {
        names.map(|name| self.rules().certificate_cutoff_ms(name))
    }

    fn restore_at(&mut self, now_ms: u64, backup: AccessRules) {
        self.open_restore();
        self.change_at(now_ms, Change::ImportRules(backup));
    }
}

fn grants(rules: &AccessRules, user: &str) -> BTreeSet<String> {
    rules.grants(rules.user(user).expect(user)).map(ToString::to_string).collect()
}

#[test]
fn cutoff_of_a_deleted_user_outlives_the_next_user_a_backup_and_a_recovery() {
    let mut source = cluster(THIRD);
    source.change_at(10, without_token("ada"));
    source.change_at(20, add_user("bob", &[], "b"));
    assert_eq!(source.cutoffs(["ada", "bob"]), [0, 0], "a certificate may be older than the first user");
    source.change_at(30, delete("ada"));
    source.change_at(40, add_user("ada", &[], "a"));
    source.change_at(50, delete("bob"));
    assert_eq!(source.cutoffs(["ada", "bob"]), [30, 50]);

    let mut target = cluster(THIRD);
    target.restore_at(60, source.rules().for_backup(true, THIRD).expect("a backup"));
    target.change_at(70, without_token("bob"));
    assert_eq!(target.cutoffs(["ada", "bob"]), [30, 50]);
    assert_eq!(target.rules().origin(), Origin::Unspecified);

    let mut rebuilt = cluster(THIRD);
    assert_eq!(rebuilt.recover(Some(source.rules())).code(), Code::Ok);
    assert_eq!(rebuilt.cutoffs(["ada", "bob"]), [30, 50]);
}

#[test]
fn cutoff_never_goes_back_and_an_untrusted_clock_refuses_every_certificate() {
    let mut cluster = cluster(THIRD);
    for now_ms in [50, 20] {
        cluster.change_at(now_ms, without_token("ada"));
        cluster.change_at(now_ms, delete("ada"));
    }
    assert_eq!(cluster.cutoffs(["ada"]), [50]);
    cluster.change_at(60, without_token("ada"));
    cluster.change_at(0, delete("ada"));
    assert_eq!(cluster.cutoffs(["ada"]), [u64::MAX]);
    cluster.change_at(70, without_token("ada"));
    assert_eq!(cluster.cutoffs(["ada"]), [70]);
}

#[test]
fn new_user_gets_no_certificate_from_before_deletions_were_recorded() {
    let mut upgraded = cluster(SECOND);
    upgraded.change_at(10, add_user("kept", &[], "k"));
    upgraded.change_at(10, without_token("ada"));
    upgraded.change_at(20, delete("ada"));
    let old = upgraded.rules();
    assert!(!old.needs_third_version());
    let Kind::Register(node) = register(1, 101) else { unreachable!() };
    upgraded.0.apply_ok(Kind::Register(Register { cluster_version_max: THIRD, ..node }));
    let finalized = upgraded.0.apply_at(30, Kind::Finalize(Finalize { cluster_version: THIRD }));
    assert_eq!(finalized.code(), Code::Ok, "{}", finalized.message);
    let mut restored = cluster(THIRD);
    restored.restore_at(30, AccessRules { origin: Origin::Unrecorded.into(), ..old });

    for mut cluster in [upgraded, restored] {
        cluster.change_at(40, add_user("ada", &[], "a"));
        cluster.change_at(40, without_token("new"));
        assert_eq!(cluster.cutoffs(["kept", "ada", "new"]), [0, 30, 30]);
    }
}

#[test]
fn full_table_of_cutoffs_refuses_no_deletion_and_revives_no_certificate() {
    let mut cluster = cluster(THIRD);
    cluster.change_at(1, without_token("0001"));
    cluster.change_at(1, without_token("ada"));
    cluster.change_at(1, without_token("kept"));
    let cutoff = |n: u64| CertificateCutoff { user: format!("{n:04}"), issued_until_ms: n };
    let certificate_cutoffs = (1..).take(CERTIFICATE_CUTOFFS_MAX).map(cutoff).collect();
    cluster.restore_at(1, AccessRules { certificate_cutoffs, ..AccessRules::default() });
    cluster.change_at(9000, delete("ada"));
    assert_eq!(cluster.cutoffs(["0001", "0002", "ada", "kept"]), [1, 0, 9000, 0]);
    cluster.change_at(9001, without_token("0002"));
    assert_eq!(cluster.cutoffs(["0002"]), [2]);
    assert_eq!(cluster.rules().certificate_cutoffs.len(), CERTIFICATE_CUTOFFS_MAX);
}

#[test]
fn restored_user_keeps_its_own_role_beside_a_wider_one_of_that_name() {
    let long = "r".repeat(64);
    let [mut source, mut target] = [cluster(THIRD), cluster(THIRD)];
    for name in ["app", &long] {
        source.change(Change::AddRole(role(name, &[(Permission::Read, "public/")])));
        target.change(Change::AddRole(role(name, &[(Permission::Read, "")])));
    }
    source.change(add_user("ada", &["app", &long], "a"));
    target.change(Change::AddRole(role("app.restored", &[(Permission::Admin, "")])));
    target.restore_at(10, source.rules());
    let once = target.rules();
    assert_eq!(target.user("ada").roles, ["app.restored2".to_owned(), "r".repeat(55) + ".restored"]);
    assert_eq!(grants(&once, "ada"), grants(&source.rules(), "ada"));
    target.change_at(20, Change::ImportRules(source.rules()));
    assert_eq!(target.rules(), once, "the import is idempotent");
}

#[test]
fn certificate_does_not_log_in_as_a_namesake_who_may_do_more() {
    let [mut source, mut target] = [cluster(THIRD), cluster(THIRD)];
    for (cluster, narrow, wide, suffix) in
        [(&mut source, "wider", "narrower", "s"), (&mut target, "narrower", "wider", "t")]
    {
        cluster.change(Change::AddRole(role("all", &[(Permission::Read, "")])));
        cluster.change(Change::AddRole(role("some", &[(Permission::Read, "public/")])));
        cluster.change(add_user(narrow, &["some"], &format!("1{suffix}")));
        cluster.change(add_user(wide, &["all"], &format!("2{suffix}")));
        cluster.change(without_token("disabled"));
        cluster.change(without_token("deleted"));
        cluster.change(Change::AddRole(role("monitor", &[])));
        cluster.change(add_user("monitors", &["monitor"], &format!("3{suffix}")));
    }
    source.change(Change::AddRole(role("admins", &[(Permission::Admin, "")])));
    for (name, roles) in [("was-plain", ["some"]), ("was-admin", ["admins"])] {
        source.change(add_user(name, &roles, &format!("{name}-s")));
        target.change(add_user(name, &["monitor", "some"], &format!("{name}-t")));
    }
    source.change(add_user("same", &["some"], "shared"));
    target.change(add_user("same", &["all"], "shared"));
    source.change(Change::DisableUser("disabled".to_owned()));
    target.change_at(5, delete("deleted"));
    target.restore_at(10, source.rules());
    assert_eq!(target.cutoffs(["wider", "narrower", "same", "disabled", "deleted"]), [10, 0, 0, 10, 5]);
    assert_eq!(target.cutoffs(["was-plain", "was-admin", "monitors"]), [10, 0, 0]);
}

#[test]
fn backup_says_whether_its_cluster_was_secure() {
    let with_user = Cluster::with_alice().rules();
    let only_root = AccessRules::default();
    let recovered = AccessRules { revision: 1 << 40, ..AccessRules::default() };
    for version in [SECOND, THIRD] {
        let was_secured = |rules: &AccessRules, is_enforced| {
            let Some(mut stored) = rules.for_backup(is_enforced, version) else { return false };
            assert_eq!((stored.digest(), stored.needs_third_version()), (rules.digest(), version == THIRD));
            if version == SECOND {
                stored.set_origin(Origin::Unrecorded);
            }
            stored.was_secured()
        };
        let all = [&with_user, &only_root, &recovered];
        assert_eq!(all.map(|rules| was_secured(rules, true)), [true; 3]);
        assert_eq!(all.map(|rules| was_secured(rules, false)), [version == SECOND, false, false]);
    }
}

const ROLES: [&str; 3] = ["a", "a.restored", "b"];
const USERS: [&str; 3] = ["ada", "bob", "eve"];

/// Returns changes that use so few names that two clusters' collide. `side` keeps their tokens apart.
fn changes(side: &'static str) -> impl Strategy<Value = Vec<Change>> {
    let pick = |names: &[&'static str]| proptest::sample::select(names.to_vec());
    let add_role = (pick(&ROLES), pick(&["", "p", "q"]))
        .prop_map(|(name, prefix)| Change::AddRole(role(name, &[(Permission::Read, prefix)])));
    let add = (pick(&USERS), vec(pick(&ROLES), 0..3))
        .prop_map(move |(name, roles)| add_user(name, &roles, &format!("{side}{name}")));
    (vec(add_role, 0..5), vec(prop_oneof![3 => add, 1 => pick(&USERS).prop_map(delete)], 0..8))
        .prop_map(|(roles, users)| [roles, users].concat())
}

proptest! {
    #[test]
    fn restore_changes_no_grants_and_lowers_no_cutoff(theirs in changes("s"), ours in changes("t")) {
        let [source, mut target] = [theirs, ours].map(|changes| {
            let mut cluster = cluster(THIRD);
            for (change, now_ms) in changes.into_iter().zip(1..) {
                cluster.0.apply_at(now_ms, Kind::Access(change.into()));
            }
            cluster
        });
        let [backup, own] = [source.rules(), target.rules()];
        target.restore_at(100, backup.clone());
        let merged = target.rules();
        for name in USERS {
            let cutoff_ms = merged.certificate_cutoff_ms(name);
            prop_assert!(cutoff_ms >= own.certificate_cutoff_ms(name).max(backup.certificate_cutoff_ms(name)));
            if own.user(name).is_some() {
                prop_assert_eq!(merged.user(name), own.user(name));
                prop_assert_eq!(grants(&merged, name), grants(&own, name));
            } else if backup.user(name).is_some() {
                prop_assert_eq!(target.user(name).state(), UserState::Restored);
                prop_assert_eq!(grants(&merged, name), grants(&backup, name));
            }
            if backup.user(name).is_some() && cutoff_ms < 100 {
                let allowed = grants(&backup, name);
                prop_assert!(allowed.contains("read all keys") || grants(&merged, name).is_subset(&allowed));
            }
        }
    }
}
