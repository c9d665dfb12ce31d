//! Users, roles and revoked certificates. `TestCtrler` also checks after every command that a restart would
//! load the same state, and that a refused command changed nothing.

use flotilla_cloud_migration::command::{Empty, Kind as JobKind, RestoreAction, RestoreStep};
use flotilla_shardctrler::api::access::{
    AccessChange, Change, Grant, NewToken, NewUser, PREFIX_BYTES_MAX, Permission, REVOKED_SERIALS_MAX,
    ROLE_GRANTS_MAX, ROLES_MAX, Role, USER_ROLES_MAX, USER_TOKENS_MAX, USERS_MAX, User, UserRole, UserState,
    UserToken, format_token, hash_token, token_id,
};
use flotilla_shardctrler::api::command::{Command, Kind};
use flotilla_shardctrler::api::recovery::{Begin, Recover, Step};
use flotilla_shardctrler::api::{AccessRules, RecoveredGroup, Recovery, RecoveryAction};
use flotilla_shardctrler::{Code, Options, RECOVERY_STEP, Response, ShardCtrler};
use flotilla_shardctrler_testkit::{TestCtrler, create_job, migration};
use flotilla_types::cluster_version::{FIRST, THIRD};
use flotilla_types::{Engine, IndexedWriteBatch, StateMachine};

/// A controller with one settled group.
pub struct Cluster(pub TestCtrler);

impl Cluster {
    pub fn new() -> Self {
        Self(TestCtrler::with_one_group(FIRST))
    }

    /// Returns a cluster with the role `app` and its user `alice`, whose token is `a`.
    pub fn with_alice() -> Self {
        let mut cluster = Self::new();
        cluster.change(Change::AddRole(role("app", &[(Permission::Read, "app/")])));
        cluster.change(add_user("alice", &["app"], "a"));
        cluster
    }

    pub fn rules(&self) -> AccessRules {
        (**self.0.state_machine.access()).clone()
    }

    pub fn user(&self, name: &str) -> User {
        self.rules().user(name).expect(name).clone()
    }

    #[track_caller]
    pub fn change(&mut self, change: Change) {
        let response = self.0.apply(Kind::Access(change.into()));
        assert_eq!(response.code(), Code::Ok, "{}", response.message);
        assert_eq!(response.token, self.rules().revision);
    }

    #[track_caller]
    fn refuse(&mut self, change: Change, code: Code, text: &str) {
        let response = self.0.apply(Kind::Access(change.into()));
        assert!(response.code() == code && response.message.contains(text), "{response:?}");
    }

    #[track_caller]
    pub fn job(&mut self, kind: JobKind) -> u64 {
        let response = self.0.apply_at(1, migration(0, 0, kind));
        assert_eq!(response.code(), Code::Ok, "{}", response.message);
        response.migration
    }

    pub fn open_restore(&mut self) {
        let step = RestoreStep::Open.into();
        let url = "s3://b/p".to_owned();
        self.job(JobKind::Restore(RestoreAction { restore: 1, step, url, ..RestoreAction::default() }));
    }

    pub fn recover(&mut self, access: Option<AccessRules>) -> Response {
        self.recover_with(Begin { access, ..Begin::default() })
    }

    /// Recovers the controller with what the survivors know. It bypasses the testkit, whose invariants allow
    /// no revision to jump.
    pub fn recover_with(&mut self, known: Begin) -> Response {
        let ctrler = &self.0;
        let registry = (**ctrler.state_machine.registry()).clone();
        let survivor = registry.group(0).map(|group| group.replicas[0]);
        let forced = RecoveredGroup { action: RecoveryAction::Force.into(), survivor, ..Default::default() };
        let begin = Begin {
            recovery: Some(Recovery {
                id: RECOVERY_STEP,
                plan: 1,
                groups: vec![forced],
                ..Recovery::default()
            }),
            revision: registry.revision,
            registry: Some(registry),
            config: Some((**ctrler.state_machine.latest_config()).clone()),
            ..known
        };
        let kind = Some(Kind::Recover(Recover { step: Some(Step::Begin(Box::new(begin))) }));
        self.apply_unchecked(Command { request_id: 0, now_ms: 1, kind })
    }

    pub fn apply_unchecked(&mut self, command: Command) -> Response {
        let ctrler = &mut self.0;
        let view = ctrler.engine.view();
        let mut writes = IndexedWriteBatch::new(&view);
        let response = ctrler.state_machine.apply(&mut writes, command);
        ctrler.engine.write(writes.into_batch()).expect("a write");
        let reopened = ShardCtrler::open(&ctrler.options, &ctrler.engine.view()).expect("valid rows");
        assert_eq!(reopened.access(), ctrler.state_machine.access());
        response.expect("a response")
    }
}

pub fn role(name: &str, grants: &[(Permission, &str)]) -> Role {
    let grants = grants.iter().map(|(permission, prefix)| Grant::new(*permission, *prefix)).collect();
    Role { name: name.to_owned(), grants }
}

pub fn add_user(name: &str, roles: &[&str], token: &str) -> Change {
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    Change::AddUser(NewUser { name: name.to_owned(), roles, token_hash: hash_token(token).to_vec() })
}

fn add_token(user: &str, token: &str) -> Change {
    Change::AddToken(NewToken { user: user.to_owned(), hash: hash_token(token).to_vec() })
}

fn revoke_token(user: &str, token: &str) -> Change {
    Change::RevokeToken(UserToken { user: user.to_owned(), id: token_id(&hash_token(token)) })
}

fn user_role(user: &str, role: &str) -> UserRole {
    UserRole { user: user.to_owned(), role: role.to_owned() }
}

fn owner(rules: &AccessRules, token: &str) -> Option<String> {
    rules.token_owner(&hash_token(token)).map(|user| user.name.clone())
}

#[test]
fn tokens_rotate_and_die_with_their_user() {
    let mut cluster = Cluster::with_alice();
    cluster.change(add_token("alice", "b"));
    cluster.change(revoke_token("alice", "a"));
    assert_eq!(["a", "b"].map(|token| owner(&cluster.rules(), token)), [None, Some("alice".to_owned())]);
    cluster.change(Change::DisableUser("alice".into()));
    assert!(!cluster.user("alice").is_enabled());
    cluster.change(Change::EnableUser("alice".into()));
    assert!(cluster.user("alice").is_enabled());
    cluster.change(Change::DeleteUser("alice".into()));
    cluster.change(add_user("alice", &[], "c"));
    assert_eq!((owner(&cluster.rules(), "b"), cluster.user("alice").roles), (None, vec![]));
}

#[test]
fn grants_are_a_set_and_a_deleted_role_does_not_come_back_to_its_users() {
    use Permission::{Read, Write};
    let mut cluster = Cluster::with_alice();
    cluster.change(Change::Grant(role("app", &[(Write, "app/"), (Read, "a"), (Read, "app/")])));
    assert_eq!(cluster.rules().roles, [role("app", &[(Read, "a"), (Read, "app/"), (Write, "app/")])]);
    cluster.change(Change::Revoke(role("app", &[(Read, "app/")])));
    let rules = cluster.rules();
    let grants: Vec<_> = rules.grants(&rules.users[0]).map(Grant::to_string).collect();
    assert_eq!(grants, ["read \"a\"", "write \"app/\""]);
    cluster.change(Change::DeleteRole("app".into()));
    cluster.change(Change::AddRole(role("app", &[(Permission::Admin, "")])));
    assert_eq!(cluster.user("alice").roles, [""; 0]);
}

#[test]
fn serial_is_revoked_in_any_notation() {
    let mut cluster = Cluster::new();
    cluster.change(Change::RevokeCertificate("00:0A:fF".into()));
    let rules = cluster.rules();
    assert_eq!(["aff", "0AFF", "af", "not hex"].map(|it| rules.is_revoked(it)), [true, true, false, true]);
    cluster.change(Change::UnrevokeCertificate("0aff".into()));
    assert!(!cluster.rules().is_revoked("aff"));
}

#[test]
fn only_a_real_change_raises_the_revision_and_never_that_of_the_registry() {
    let registry = Cluster::new().0.state_machine.registry().clone();
    let mut cluster = Cluster::with_alice();
    cluster.change(Change::GrantRole(user_role("alice", "app")));
    cluster.change(Change::EnableUser("alice".into()));
    assert_eq!((cluster.rules().revision, cluster.0.state_machine.registry()), (2, &registry));
}

#[test]
fn late_duplicate_does_not_bring_back_a_revoked_token() {
    let mut cluster = Cluster::with_alice();
    let add = Command { request_id: 7, now_ms: 1, kind: Some(Kind::Access(add_token("alice", "b").into())) };
    let first = cluster.0.apply_command(add.clone());
    cluster.change(revoke_token("alice", "b"));
    assert_eq!(cluster.0.apply_command(add), first);
    assert_eq!(owner(&cluster.rules(), "b"), None);
}

#[test]
fn invalid_changes_are_refused_with_their_reason() {
    use Code::{AlreadyExists, Invalid, NotFound};
    use Permission::{Admin, Read, Script, Unspecified, Write};
    let mut cluster = Cluster::with_alice();
    let short_hash = Change::AddToken(NewToken { user: "alice".into(), hash: vec![1; 31] });
    let long_prefix = "p".repeat(PREFIX_BYTES_MAX + 1);
    for (change, code, text) in [
        (add_user("root", &[], "r"), Invalid, "root is built in"),
        (Change::DeleteUser("root".into()), Invalid, "root is built in"),
        (Change::DisableUser("root".into()), Invalid, "root is built in"),
        (add_token("root", "r"), Invalid, "certificates only"),
        (add_user("", &[], "b"), Invalid, "1 to 64"),
        (add_user("node:3", &[], "b"), Invalid, "1 to 64"),
        (add_user(&"n".repeat(65), &[], "b"), Invalid, "1 to 64"),
        (add_user("alice", &[], "b"), AlreadyExists, "add-token"),
        (add_user("bob", &["app", "nope"], "b"), NotFound, "no role nope"),
        (add_user("bob", &[], "a"), AlreadyExists, "generate another"),
        (short_hash, Invalid, "31 bytes"),
        (revoke_token("alice", "b"), NotFound, "has no token"),
        (Change::DeleteUser("bob".into()), NotFound, "no user bob"),
        (Change::RevokeRole(user_role("alice", "nope")), NotFound, "does not have role nope"),
        (Change::AddRole(role("app", &[])), AlreadyExists, "role grant"),
        (Change::AddRole(role("r", &[(Admin, "p")])), Invalid, "whole cluster"),
        (Change::AddRole(role("r", &[(Script, "p")])), Invalid, "script names no keys"),
        (Change::AddRole(role("r", &[(Unspecified, "")])), Invalid, "permission 0"),
        (Change::Grant(role("app", &[(Write, "w"), (Read, &long_prefix)])), Invalid, "limit is 1024"),
        (Change::Revoke(role("app", &[(Read, "app/"), (Read, "app")])), NotFound, "no grant read \"app\""),
        (Change::RevokeCertificate("xyz".into()), Invalid, "hex digits"),
        (Change::RevokeCertificate("1".repeat(41)), Invalid, "hex digits"),
        (Change::UnrevokeCertificate("1".into()), NotFound, "is not revoked"),
        (Change::ImportRules(AccessRules::default()), Code::Refused, "open restore"),
    ] {
        cluster.refuse(change, code, text);
    }
    assert_eq!(cluster.0.apply(Kind::Access(AccessChange::default())).code(), Invalid);
    assert_eq!(cluster.rules(), Cluster::with_alice().rules());
}

#[test]
fn misplaced_token_and_hashes_reach_no_message() {
    let mut cluster = Cluster::with_alice();
    let token = format_token([0xab; 32]);
    let changes = [
        add_user(&token, &[], "b"),
        add_user("bob", &[&token], "b"),
        Change::DeleteUser(token.clone()),
        Change::RevokeRole(user_role("alice", &token)),
        Change::RevokeRole(user_role(&token, "app")),
        Change::RevokeCertificate(token.clone()),
    ];
    for change in changes {
        let kind = Kind::Access(change.into());
        let text = format!("{kind:?} {:?}", cluster.0.apply(kind.clone()));
        assert!(text.contains("not valid") && !text.contains("abab"), "{text}");
    }
    let hash = format!("{:?}", &hash_token("a")[4..]);
    let debug = format!("{:?} {:?} {:?}", cluster.rules(), add_user("b", &[], "a"), add_token("b", "a"));
    assert!(debug.contains("alice") && !debug.contains(hash.trim_matches(['[', ']'])), "{debug}");
}

#[test]
fn lists_of_one_user_or_role_are_bounded() {
    let mut cluster = Cluster::with_alice();
    (1..USER_TOKENS_MAX).for_each(|n| cluster.change(add_token("alice", &n.to_string())));
    cluster.refuse(add_token("alice", "more"), Code::TooMany, "9 tokens of user alice, but the limit is 8");
    (1..=USER_ROLES_MAX).for_each(|n| cluster.change(Change::AddRole(role(&n.to_string(), &[]))));
    (1..USER_ROLES_MAX).for_each(|n| cluster.change(Change::GrantRole(user_role("alice", &n.to_string()))));
    cluster.refuse(Change::GrantRole(user_role("alice", "16")), Code::TooMany, "17 roles of user alice");
    let grant = |n: usize| Change::Grant(role("app", &[(Permission::Read, &n.to_string())]));
    (1..ROLE_GRANTS_MAX).for_each(|n| cluster.change(grant(n)));
    cluster.refuse(grant(0), Code::TooMany, "65 grants of role app");
}

#[test]
fn full_tables_refuse_additions_but_no_revocation() {
    let mut cluster = Cluster::with_alice();
    let names = |count: usize| (0..count).map(|n| format!("{n:04}"));
    let full = AccessRules {
        revision: 1,
        users: names(USERS_MAX - 1).map(|name| User { name, ..User::default() }).collect(),
        roles: names(ROLES_MAX - 1).map(|name| role(&name, &[])).collect(),
        revoked_serials: names(REVOKED_SERIALS_MAX - 1).collect(),
        ..AccessRules::default()
    };
    cluster.open_restore();
    cluster.change(Change::ImportRules(full));
    cluster.refuse(add_user("bob", &[], "b"), Code::TooMany, "1025 users");
    cluster.refuse(Change::AddRole(role("more", &[])), Code::TooMany, "1025 roles");
    let one_more = AccessRules { roles: vec![role("more", &[])], ..AccessRules::default() };
    cluster.refuse(Change::ImportRules(one_more), Code::TooMany, "1025 roles");
    let large = |name: String| {
        let grant = |n| Grant::new(Permission::Read, vec![n; PREFIX_BYTES_MAX]);
        Change::Grant(Role { name, grants: (0..64).map(grant).collect() })
    };
    names(15).for_each(|name| cluster.change(large(name)));
    cluster.refuse(large("0015".into()), Code::TooMany, "bytes of users and roles");
    cluster.change(Change::RevokeCertificate("abc".into()));
    cluster.refuse(Change::RevokeCertificate("abd".into()), Code::TooMany, "4097 revoked certificates");
    cluster.change(revoke_token("alice", "a"));
    cluster.change(Change::DisableUser("alice".into()));
}

#[test]
fn manifest_gets_the_rules_from_the_start_of_its_job() {
    let mut cluster = Cluster::with_alice();
    let first = cluster.job(create_job("s3://b/p"));
    let before = cluster.rules();
    cluster.change(Change::DeleteUser("alice".into()));
    let dumped = |cluster: &Cluster, id| cluster.0.state_machine.dump_access(id).map(|it| (**it).clone());
    assert_eq!(dumped(&cluster, first), Some(before));
    cluster.job(JobKind::Cancel(Empty {}));
    let second = cluster.job(create_job("s3://b/q"));
    assert_eq!((dumped(&cluster, first), dumped(&cluster, second)), (None, Some(cluster.rules())));
}

#[test]
fn import_admits_no_user_and_changes_no_existing_access() {
    let mut source = Cluster::new();
    source.change(Change::AddRole(role("app", &[(Permission::Admin, "")])));
    source.change(Change::AddRole(role("jobs", &[(Permission::Write, "jobs/")])));
    source.change(add_user("alice", &["app", "jobs"], "old"));
    source.change(add_user("bob", &["jobs"], "b"));
    source.change(add_token("bob", "a"));
    source.change(add_user("carol", &[], "c"));
    source.change(Change::DisableUser("carol".into()));
    source.change(Change::RevokeCertificate("1".into()));

    let mut cluster = Cluster::with_alice();
    cluster.change(Change::RevokeCertificate("2".into()));
    let before = cluster.rules();
    cluster.open_restore();
    (0..2).for_each(|_| cluster.change(Change::ImportRules(source.rules())));
    let rules = cluster.rules();
    assert_eq!(rules.revision, before.revision + 1, "the import is idempotent");
    assert_eq!((rules.user("alice"), rules.role("app")), (before.user("alice"), before.role("app")));
    assert_eq!(rules.role("jobs"), source.rules().role("jobs"));
    assert_eq!(rules.revoked_serials, ["1", "2"]);
    assert_eq!(cluster.user("bob").tokens, source.user("bob").tokens[..1], "a token has one user");
    let states = |cluster: &Cluster| ["bob", "carol"].map(|name| cluster.user(name).state());
    assert_eq!(states(&cluster), [UserState::Restored, UserState::Disabled]);
    cluster.change(Change::EnableRestored(true));
    assert_eq!(states(&cluster), [UserState::Enabled, UserState::Disabled]);
}

#[test]
fn import_refuses_rules_that_no_command_could_have_built() {
    let mut cluster = Cluster::with_alice();
    cluster.open_restore();
    let user = |name: &str, role: &[&str]| {
        let roles = role.iter().map(|role| (*role).to_owned()).collect();
        User { name: name.to_owned(), roles, ..User::default() }
    };
    for users in [vec![user("root", &[])], vec![user("bob", &["app"])], vec![user("bob", &[]); 2]] {
        let forged = AccessRules { users, ..AccessRules::default() };
        cluster.refuse(
            Change::ImportRules(forged),
            Code::Invalid,
            "the backup's users and roles are not valid",
        );
    }
}

#[test]
fn recovery_continues_from_the_rules_that_the_survivors_applied_at_a_higher_revision() {
    let mut revoked = Cluster::with_alice();
    revoked.change(revoke_token("alice", "a"));
    let known = revoked.rules();
    // A deposed leader never saw the revocation, and has a longer log of changes that were never committed.
    let mut deposed = Cluster::with_alice();
    (0..3).for_each(|n| deposed.change(add_token("alice", &n.to_string())));
    for (mut cluster, known_by_nodes) in [(Cluster::with_alice(), true), (deposed, true), (revoked, false)] {
        let highest = cluster.rules().revision.max(known.revision);
        assert_eq!(cluster.recover(known_by_nodes.then(|| known.clone())).code(), Code::Ok);
        assert_eq!(cluster.rules().users, known.users);
        assert!(cluster.rules().revision >= highest + RECOVERY_STEP);
    }
    let mut cluster = Cluster::with_alice();
    assert_eq!(cluster.recover(Some(AccessRules { roles: vec![], ..known })).code(), Code::Invalid);
    assert_eq!(cluster.rules(), Cluster::with_alice().rules());
}

#[test]
fn retry_of_a_revocation_that_a_recovery_has_undone_is_applied_again() {
    let mut cluster = Cluster::with_alice();
    let known = AccessRules::clone(cluster.0.state_machine.access());
    let kind = Some(Kind::Access(revoke_token("alice", "a").into()));
    let revocation = Command { request_id: u64::MAX, now_ms: 1, kind };
    assert_eq!(cluster.apply_unchecked(revocation.clone()).code(), Code::Ok);
    assert_eq!(cluster.recover(Some(known)).code(), Code::Ok);
    assert!(cluster.rules().token_owner(&hash_token("a")).is_some());
    let reopened = ShardCtrler::open(&Options::default(), &cluster.0.engine.view()).expect("valid rows");
    assert!(!reopened.has_cached_response(revocation.request_id));

    assert_eq!(cluster.apply_unchecked(revocation).code(), Code::Ok);
    assert!(cluster.rules().token_owner(&hash_token("a")).is_none());
}

#[test]
fn user_has_at_most_one_keyspace_from_the_third_version_on() {
    let with = |name: &str, grant: Grant| Role { name: name.to_owned(), grants: vec![grant] };
    let writer = |keyspace: &str| Grant::on_keyspace(Permission::WriteKeyspace, keyspace);
    let kind = Kind::Access(Change::Grant(with("a", writer("a"))).into());
    assert_eq!(ShardCtrler::required_version(&Command { kind: Some(kind), ..Command::default() }), THIRD);

    let mut cluster = Cluster(TestCtrler::with_one_group(THIRD));
    cluster.change(Change::AddRole(with("a", writer("a"))));
    cluster.change(Change::AddRole(with("a-reader", Grant::on_keyspace(Permission::ReadKeyspace, "a"))));
    cluster.change(Change::AddRole(with("b", writer("b"))));
    cluster.change(add_user("alice", &["a", "a-reader"], "a"));
    assert!(cluster.rules().needs_third_version());
    for change in [
        Change::GrantRole(UserRole { user: "alice".to_owned(), role: "b".to_owned() }),
        Change::Grant(with("a", writer("b"))),
        add_user("bob", &["a", "b"], "b"),
    ] {
        cluster.refuse(change, Code::Refused, "would have the keyspaces a and b");
    }
    for (grant, text) in [
        (writer(""), "is unknown"),
        (writer("a b"), "keyspace"),
        (Grant { prefix: b"x".to_vec(), ..writer("a") }, "covers all of it"),
        (Grant::on_keyspace(Permission::Read, "a"), "covers all of it"),
    ] {
        cluster.refuse(Change::Grant(with("a", grant)), Code::Invalid, text);
    }
}
