//! The access control workload, which `--users` adds. The nodes enforce the rules, and two thirds of the
//! other workloads' clients run as ordinary users, whose shares the shards count. The rest run as an admin.
//!
//! One task adds users and tokens and revokes them for good. Another presents those tokens to random nodes.
//! The controller names the nodes that have confirmed each change, and those nodes must keep to it through
//! every fault:
//!
//! * A node that has confirmed a revocation never admits the token again, even with a wiped or corrupt disk.
//! * A node that has confirmed a token never rejects it before its revocation is requested.
//! * The rules keep a cutoff for the certificates of every deleted user, also after a restore.
//! * A recovery keeps every change that a surviving node has confirmed.
//! * A restore brings back all users and roles, and admits none of them until they are enabled.
//! * A cutover keeps every change that was acknowledged before it was done, and enables the users.
//!
//! The simulator has no TLS, so no certificate is ever presented.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_admin::users::{self, AccessUpdate};
use flotilla_client::access::{
    Change, Grant, NewUser, Permission, Role, UserState, UserToken, hash_token, token_id,
};
use flotilla_client::{Admin, Client, ClientError};
use flotilla_cloud_migration::CutoverState;
use flotilla_env::net::GrpcService;
use flotilla_env::{Environment, Rng};
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{AccessRules, ChangeAccessRequest, QueryRequest};
use flotilla_shardkv::KvLimits;
use flotilla_workload::WorkloadContext;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::continuous::Scenario;
use crate::net::{HostId, address, connect, peer_address};
use crate::plan::SimPlan;
use crate::run::RunError;
use crate::schedule_workload::controller_state;
use crate::world::World;

/// The users as whom the other workloads run. Each has a role of the same name.
const HARNESS_USERS: [(&str, &[Permission]); 3] = [
    (ADMIN, &[Permission::Admin]),
    ("harness-a", &[Permission::Read, Permission::Write]),
    ("harness-b", &[Permission::Read, Permission::Write]),
];
const ADMIN: &str = "harness";
/// The client numbers of the probes and of the admin after a restore.
const PROBE_CLIENT: u64 = 940;
const RESTORE_CLIENT: u64 = 941;
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the nodes of a healed cluster may take to confirm the rules.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A token whose creation was acknowledged.
#[derive(Clone)]
struct IssuedToken {
    secret: String,
    user: String,
    /// The nodes that have confirmed its creation.
    added_on: BTreeSet<HostId>,
    /// The nodes that have confirmed its revocation, or `None` if none was requested.
    revoked_on: Option<BTreeSet<HostId>>,
}

/// The workload. It does nothing unless the plan has users.
#[derive(Clone)]
pub struct UserWorkload {
    world: Arc<World>,
    admin: Admin,
    rng: Arc<Rng>,
    tokens: Arc<Mutex<Vec<IssuedToken>>>,
    tasks: Arc<Mutex<Vec<JoinHandle<()>>>>,
}

fn violation(message: impl std::fmt::Display) -> RunError {
    RunError::new("access", message)
}

fn grpc(env: &Environment, address: &str) -> ShardCtrlerServiceClient<GrpcService> {
    ShardCtrlerServiceClient::new(connect(env, address))
}

/// Returns whether `node` admits `secret`, or `None` if it gives no answer.
pub async fn admits(world: &World, node: HostId, secret: &str) -> Option<bool> {
    let token = secret.parse().expect("a valid token");
    let mut grpc =
        grpc(&world.anonymous_env(PROBE_CLIENT).with_credentials(None, Some(&token)), &address(node));
    let query = grpc.query(QueryRequest { stale: true, ..QueryRequest::default() });
    let misled = || world.net.counts().get("wrong_server").copied();
    let misled_before = misled();
    let result = timeout(PROBE_TIMEOUT, query).await.ok()?;
    // While names are swapped, the answer may be that of another node, which has other rules.
    if misled() != misled_before {
        return None;
    }
    match result {
        Ok(_) => Some(true),
        Err(status) => (status.code() == tonic::Code::Unauthenticated).then_some(false),
    }
}

fn token_of(user: &str) -> String {
    format!("flotilla_{user}")
}

fn is_harness_user(name: &str) -> bool {
    HARNESS_USERS.iter().any(|(user, _)| *user == name)
}

/// Returns the token of client `number`.
pub fn client_token(plan: &SimPlan, number: u64) -> String {
    // A user's share of a tiny session table would refuse its new clients for minutes.
    let has_capacity = plan.settings.kv_limits.session_rows_max == KvLimits::default().session_rows_max;
    let index = usize::try_from(number).ok().filter(|index| has_capacity && *index < plan.all_clients());
    token_of(index.map_or(ADMIN, |index| HARNESS_USERS[(index + 1) % HARNESS_USERS.len()].0))
}

/// Creates the users of the other workloads in a new cluster.
pub async fn create_users(world: &World) {
    for (user, permissions) in HARNESS_USERS {
        create_user(world, user, permissions).await;
    }
}

/// Creates a user, and waits until all nodes admit it. The peer port stands in for the root certificate.
async fn create_user(world: &World, user: &str, permissions: &[Permission]) {
    let name = user.to_owned();
    let token = token_of(user);
    let token_hash = hash_token(&token).to_vec();
    let grants = permissions.iter().map(|permission| Grant::new(*permission, "")).collect();
    let changes = [
        Change::AddRole(Role { name: name.clone(), grants }),
        Change::AddUser(NewUser { roles: vec![name.clone()], name, token_hash }),
    ];
    let env = world.anonymous_env(PROBE_CLIENT);
    for node in world.host_ids() {
        while admits(world, node, &token).await != Some(true) {
            for (host, change) in
                (1..=world.plan.controllers).flat_map(|id| changes.clone().map(|it| (id, it)))
            {
                let request = ChangeAccessRequest { request_id: 0, change: Some(change.into()), wait_ms: 0 };
                let mut grpc = grpc(&env, &peer_address(host));
                drop(timeout(PROBE_TIMEOUT, grpc.change_access(request)).await);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

impl UserWorkload {
    /// Starts to change and to probe the rules.
    pub fn start(world: &Arc<World>, client: &Client) -> Self {
        let workload = Self {
            world: world.clone(),
            admin: client.with_timeout(Duration::from_secs(2)).admin(),
            rng: Arc::new(world.rng.fork("users", 0)),
            tokens: Arc::default(),
            tasks: Arc::default(),
        };
        if world.plan.users {
            workload.spawn(workload.clone().change_forever());
            workload.spawn(workload.clone().probe_forever());
        }
        workload
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().push(tokio::spawn(task));
    }

    fn stop(&self) {
        self.tasks.lock().drain(..).for_each(|task| task.abort());
    }

    fn confirmed(&self, update: &AccessUpdate) -> BTreeSet<HostId> {
        self.world.count("access_changes", 1);
        self.world.count("access_changes_unconfirmed", u64::from(!update.unconfirmed_nodes.is_empty()));
        // A replaced cluster accepts changes again, which concern only its own data.
        if controller_state(&self.world).0.cutover_state() == CutoverState::Done {
            return BTreeSet::new();
        }
        self.world.host_ids().into_iter().filter(|node| !update.unconfirmed_nodes.contains(node)).collect()
    }

    async fn change_forever(self) {
        loop {
            sleep(self.rng.millis(20, 300)).await;
            // After an error, the model claims nothing about the change.
            drop(self.change_once().await);
        }
    }

    async fn change_once(&self) -> Result<(), ClientError> {
        let valid: Vec<_> = self.tokens.lock().iter().filter(|it| it.revoked_on.is_none()).cloned().collect();
        match (self.rng.below(5), self.rng.pick(&valid)) {
            (0, Some(token)) => {
                let (secret, update) = users::add_token(&self.admin, &token.user).await?;
                self.record(secret, token.user.clone(), &update);
            }
            (1, Some(token)) => {
                let user = token.user.clone();
                let id = token_id(&hash_token(&token.secret));
                self.revoke(Change::RevokeToken(UserToken { user, id }), |it| it.secret == token.secret)
                    .await?;
            }
            (2, Some(token)) => {
                self.revoke(Change::DeleteUser(token.user.clone()), |it| it.user == token.user).await?;
            }
            _ => {
                let name = format!("u{:x}", self.rng.next_u64());
                users::add_role(&self.admin, &name, vec![Grant::new(Permission::Read, name.as_str())])
                    .await?;
                let (secret, update) = users::add_user(&self.admin, &name, &[&name]).await?;
                self.record(secret, name, &update);
            }
        }
        Ok(())
    }

    fn record(&self, secret: String, user: String, update: &AccessUpdate) {
        self.tokens.lock().push(IssuedToken {
            secret,
            user,
            added_on: self.confirmed(update),
            revoked_on: None,
        });
    }

    async fn revoke(
        &self,
        change: Change,
        affects: impl Fn(&IssuedToken) -> bool,
    ) -> Result<(), ClientError> {
        let mark = |nodes: BTreeSet<HostId>| {
            for token in self.tokens.lock().iter_mut().filter(|token| affects(token)) {
                token.revoked_on.get_or_insert_default().extend(&nodes);
            }
        };
        mark(BTreeSet::new());
        let update = users::change_access(&self.admin, change).await?;
        mark(self.confirmed(&update));
        Ok(())
    }

    async fn probe_forever(self) {
        loop {
            sleep(self.rng.millis(5, 40)).await;
            // The latest changes are the ones that a node is most likely to forget.
            let Some(last) = self.tokens.lock().len().checked_sub(1) else { continue };
            let index = last - self.rng.index((last + 1).min(8));
            let probes = self.world.host_ids().into_iter().map(|node| self.probe(node, index));
            futures::future::join_all(probes).await;
        }
    }

    async fn probe(&self, node: HostId, index: usize) {
        let before = self.tokens.lock()[index].clone();
        let Some(is_admitted) = admits(&self.world, node, &before.secret).await else { return };
        let is_revoked = before.revoked_on.is_some_and(|nodes| nodes.contains(&node));
        let is_valid = before.added_on.contains(&node) && self.tokens.lock()[index].revoked_on.is_none();
        self.world.count("revoked_tokens_probed", u64::from(is_revoked));
        self.world.count("valid_tokens_probed", u64::from(is_valid));
        if (is_admitted && is_revoked) || (!is_admitted && is_valid) {
            let action = if is_admitted { "admits a revoked" } else { "rejects a valid" };
            self.world.record_violation("access", format!("node {node} {action} token of {}", before.user));
        }
    }

    /// Stops the workload on a healed cluster, and checks that all nodes converge on the right rules.
    pub(crate) async fn finish(&self) -> Result<(), RunError> {
        if self.world.plan.users {
            self.stop();
            self.check_rules(&self.converged_rules(&self.admin).await?, &BTreeSet::new())?;
        }
        Ok(())
    }

    /// Waits until all nodes have confirmed the rules, and checks that they admit exactly its valid tokens.
    async fn converged_rules(&self, admin: &Admin) -> Result<AccessRules, RunError> {
        let deadline = Instant::now() + CONFIRM_TIMEOUT;
        loop {
            let problem = match users::access_rules(admin).await {
                Ok(report) if report.status.unconfirmed_nodes.is_empty() => {
                    match self.find_disagreement(&report.rules).await {
                        Some(problem) => problem,
                        None => return Ok(report.rules),
                    }
                }
                Ok(report) => format!("{:?}", report.status),
                Err(error) => error.to_string(),
            };
            if Instant::now() > deadline {
                return Err(violation(format!("the nodes did not converge on the access rules: {problem}")));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn find_disagreement(&self, rules: &AccessRules) -> Option<String> {
        let tokens = self.tokens.lock().clone();
        for token in &tokens {
            let expected =
                rules.token_owner(&hash_token(&token.secret)).is_some_and(|user| user.is_enabled());
            for node in self.world.host_ids() {
                let found = admits(&self.world, node, &token.secret).await;
                if found != Some(expected) {
                    return Some(format!("node {node} answers {found:?} to a token of {}", token.user));
                }
            }
        }
        None
    }

    /// Checks that `rules` hold every acknowledged change, except those that only `lost` nodes confirmed.
    fn check_rules(&self, rules: &AccessRules, lost: &BTreeSet<HostId>) -> Result<(), RunError> {
        let has_survived = |nodes: &BTreeSet<HostId>| !nodes.is_subset(lost);
        for token in self.tokens.lock().iter() {
            let exists = rules.token_owner(&hash_token(&token.secret)).is_some();
            let is_wrong = match &token.revoked_on {
                Some(nodes) => exists && has_survived(nodes),
                None => !exists && has_survived(&token.added_on),
            };
            if is_wrong {
                let what = if exists { "revocation" } else { "creation" };
                return Err(violation(format!("the confirmed {what} of a token of {} is lost", token.user)));
            }
            // A user is deleted only after its token was issued. Earlier cluster versions record no cutoff.
            let is_deleted = rules.users.iter().all(|user| user.name != token.user);
            let needs_cutoff = is_deleted && has_survived(&token.added_on) && !self.world.plan.upgrade;
            if needs_cutoff && rules.certificate_cutoff_ms(&token.user) == 0 {
                return Err(violation(format!("the deleted user {} has no certificate cutoff", token.user)));
            }
            self.world.count("certificate_cutoffs_checked", u64::from(needs_cutoff));
        }
        Ok(())
    }

    /// Stops the workload, and checks the users of the healed cluster that a continuous backup has opened.
    pub(crate) async fn check_target(
        &self,
        world: &Arc<World>,
        client: &Client,
        scenario: Scenario,
    ) -> Result<(), RunError> {
        if !self.world.plan.users {
            return Ok(());
        }
        self.stop();
        let target = Self { world: world.clone(), ..self.clone() };
        let rules = target.converged_rules(&client.admin()).await?;
        let expected = if scenario == Scenario::Cutover {
            self.check_rules(&rules, &BTreeSet::new())?;
            UserState::Enabled
        } else {
            UserState::Restored
        };
        for user in rules.users.iter().filter(|user| !is_harness_user(&user.name)) {
            if user.state() != expected {
                return Err(violation(format!("in the target, {user:?} is not {expected:?}")));
            }
            self.world.count("users_restored", 1);
        }
        Ok(())
    }

    /// Changes the rules while `disaster` loses nodes and recovers the cluster.
    pub(crate) async fn around_recovery(
        &self,
        client: &Client,
        disaster: impl Future<Output = Result<(), RunError>>,
    ) -> Result<(), RunError> {
        if !self.world.plan.users {
            return disaster.await;
        }
        self.spawn(self.clone().change_forever());
        let result = disaster.await;
        self.stop();
        result?;
        let recoveries = client.admin().registry().await.map_err(violation)?.recoveries;
        let lost = recoveries.iter().flat_map(|recovery| recovery.lost_nodes.iter().copied()).collect();
        let is_forced = recoveries.iter().any(|it| it.group(0, 0).is_some_and(|it| it.survivor.is_some()));
        self.world.count("access_rules_recovered", u64::from(is_forced));
        self.check_rules(&self.converged_rules(&self.admin).await?, &lost)
    }

    /// Checks the users after `restore` has replaced the cluster by its last backup, if it does.
    pub(crate) async fn around_restore(
        &self,
        context: &WorkloadContext,
        restore: impl Future<Output = Result<(), RunError>>,
    ) -> Result<(), RunError> {
        if !self.world.plan.users {
            return restore.await;
        }
        let dumped = self.converged_rules(&self.admin).await?;
        restore.await?;
        if !self.world.was_reset() {
            return Ok(());
        }
        let admin = Box::pin(context.connect(RESTORE_CLIENT)).await.map_err(violation)?.admin();
        let restored = self.converged_rules(&admin).await?;
        let mut others = restored.users.iter().filter(|user| !is_harness_user(&user.name));
        if let Some(user) = others.find(|user| user.state() != UserState::Restored) {
            return Err(violation(format!("the restore has let in {user:?}")));
        }
        users::change_access(&admin, Change::EnableRestored(true)).await.map_err(violation)?;
        let enabled = self.converged_rules(&admin).await?;
        let users = |rules: &AccessRules| {
            Vec::from_iter(rules.users.iter().filter(|it| !is_harness_user(&it.name)).cloned())
        };
        let has_cutoffs =
            dumped.certificate_cutoffs.iter().all(|it| enabled.certificate_cutoff_ms(&it.user) != 0);
        if (users(&enabled), &enabled.roles) != (users(&dumped), &dumped.roles) || !has_cutoffs {
            return Err(violation(format!("the rules {dumped:?} were restored as {enabled:?}")));
        }
        self.world.count("users_restored", users(&enabled).len() as u64);
        Ok(())
    }
}
