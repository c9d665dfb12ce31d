//! The operator who opens the target. Each command is repeated until it succeeds.
//!
//! Random faults rarely hit the few milliseconds between two steps of a promotion or a cutover. The driver
//! therefore interrupts its first commands at a chosen step, and cancels them or kills a leader there.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use flotilla_admin::cutover;
use flotilla_cloud_migration::{CutoverState, RestoreOutcome, RestoreRecord, Standby};
use flotilla_env::{Environment, Rng};
use flotilla_proto::identity::with_identity;
use flotilla_proto::migration_v1::ChangeCode;
use flotilla_proto::restore_v1::RunRequest;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::chain_log::PointId;
use super::{CHECKER, Cluster, POLL_INTERVAL, PREFIX, Scenario, TIME_LIMIT, newest_point};
use crate::host::Crash;
use crate::liveness::key_in_shard;
use crate::migration_workload::{MigrationWorkload, url};
use crate::observe;
use crate::restore_workload::request_restore;
use crate::run::RunError;
use crate::schedule_workload::controller_state;
use crate::world::{CLUSTER, World};

/// The client number of the restore requests.
const CLIENT_NUMBER: u64 = 962;
/// How often the driver looks for the step at which it interrupts.
const STEP_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long it looks for a step of the standby.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Driver<'a> {
    source: &'a Cluster,
    target: &'a Cluster,
    env: Environment,
    rng: Rng,
    /// Whether the driver abandons the standby whenever it has interrupted a cutover.
    abandons: bool,
    last_failure: RefCell<String>,
}

impl<'a> Driver<'a> {
    pub fn new(source: &'a Cluster, target: &'a Cluster) -> Self {
        let env = target.world.client_env(CLIENT_NUMBER);
        Self {
            source,
            target,
            env,
            rng: source.world.rng.fork("driver", 0),
            abandons: source.world.rng.fork("abandoned standby", 0).permille(300),
            last_failure: RefCell::default(),
        }
    }

    /// Returns the point that the target has published, or `None` if it stays a standby. Call it when the
    /// faults begin.
    pub async fn open_target(&self, scenario: Scenario) -> Result<Option<PointId>, RunError> {
        let faults = self.source.world.plan.fault_duration;
        let start = Instant::now() + self.rng.duration(faults / 3..faults);
        let commands = async {
            match scenario {
                Scenario::Restore => Box::pin(self.restore(start)).await,
                Scenario::Promote => Box::pin(self.promote(start)).await,
                Scenario::Cutover => Box::pin(self.cut_over(start)).await?,
                Scenario::Impostor => {
                    Box::pin(self.follow(start)).await;
                    return Ok(None);
                }
            }
            let standby = self.published().await;
            self.source.world.count("standby_reloads", u64::from(standby.reload_config > 0));
            Ok(Some((standby.base.chain, standby.point)))
        };
        timeout(faults + TIME_LIMIT, commands).await.map_err(|_| self.timeout_error())?
    }

    /// Repeats `request` until it succeeds, and returns the point that the target has published.
    pub async fn open_with(&self, request: RunRequest) -> Result<PointId, RunError> {
        let commands = async {
            while !self.request(request.clone()).await {}
            self.published().await
        };
        let standby = timeout(TIME_LIMIT, Box::pin(commands)).await.map_err(|_| self.timeout_error())?;
        Ok((standby.base.chain, standby.point))
    }

    fn timeout_error(&self) -> RunError {
        let failure = self.last_failure.borrow();
        let backups = controller_state(&self.source.world).0;
        let record = self.record();
        RunError::new("liveness", format!("the target did not open: {failure}; {record:?}; {backups:?}"))
    }

    /// Returns the point that the target holds, if it is or was a standby.
    pub fn held_point(&self) -> Option<PointId> {
        self.record().standby.map(|standby| (standby.base.chain, standby.point))
    }

    /// Returns whether the standby reports that it cannot follow the backup.
    pub fn is_failing(&self) -> bool {
        self.record().standby.is_some_and(|standby| standby.failure.is_some())
    }

    async fn restore(&self, start: Instant) {
        let world = &self.source.world;
        sleep_until(start).await;
        let requests = async {
            loop {
                // The cluster abandons a restore whose base retention has deleted.
                let record = Some(self.record()).filter(|it| it.outcome() != RestoreOutcome::Abandoned);
                let resumed_ms = record.and_then(|record| Some(record.standby?.at_ms));
                let Some(at_ms) = resumed_ms.or_else(|| self.random_time()) else {
                    sleep(POLL_INTERVAL).await;
                    continue;
                };
                if self.request(RunRequest { url: url(PREFIX), at_ms, ..RunRequest::default() }).await {
                    return;
                }
            }
        };
        tokio::join!(requests, self.interrupt_standby());
        let Standby { base, point, point_ms, at_ms, .. } = self.published().await;
        let next_ms = world.chains.lock().time_ms((base.chain, point + 1)).unwrap_or(u64::MAX);
        if !(point_ms..next_ms).contains(&at_ms) {
            self.violation(format!("time {at_ms} gave the point that lasts from {point_ms} to {next_ms}"));
        }
        world.count("points_restored", 1);
    }

    /// Returns the first or the last millisecond of a random restorable point.
    fn random_time(&self) -> Option<u64> {
        let chains = self.source.world.chains.lock();
        let (chain, number) = *self.rng.pick(&chains.restorable())?;
        let last_ms = chains.time_ms((chain, number + 1)).map(|next_ms| next_ms - 1);
        last_ms.filter(|_| self.rng.permille(500)).or(chains.time_ms((chain, number)))
    }

    /// Makes the target a standby, and checks that it accepts no write until `until`.
    async fn follow(&self, until: Instant) {
        while !self.request_follow().await {}
        let wait = async {
            self.interrupt_standby().await;
            sleep_until(until).await;
        };
        tokio::select! {
            biased;
            () = wait => {}
            () = self.first_write(self.target) => self.violation("a standby has taken a write".to_owned()),
        }
    }

    async fn request_follow(&self) -> bool {
        self.request(RunRequest { url: url(PREFIX), follow: true, ..RunRequest::default() }).await
    }

    /// Returns once `cluster` has acknowledged a write. The write changes no key.
    async fn first_write(&self, cluster: &Cluster) {
        let client = cluster.client.with_timeout(Duration::from_secs(1));
        while Box::pin(client.delete(format!("absent-{}", self.rng.below(100)))).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn promote(&self, start: Instant) {
        let world = &self.source.world;
        self.follow(start).await;
        let force = self.rng.permille(700);
        self.wait_for_standby_step().await;
        let held = self.held_point();
        let oldest = if force { held } else { newest_point(world) };
        let mut request = RunRequest { promote: true, force, ..RunRequest::default() };
        if force && self.rng.permille(500) {
            world.object_store.set_unavailable(true);
            world.count("promotions_without_bucket", u64::from(self.request(request.clone()).await));
            // A standby that is loading a new base has no point to open at.
            world.object_store.set_unavailable(false);
        }
        while !self.request(request.clone()).await {
            // The standby catches up before it refuses for this reason.
            request.force |= self.last_failure.borrow().contains("may still be running");
        }
        let standby = self.published().await;
        if Some((standby.base.chain, standby.point)) < oldest {
            self.violation(format!("the promotion has lost point {oldest:?}: {standby:?}"));
        }
        world.count("promotions", 1);
    }

    async fn cut_over(&self, start: Instant) -> Result<(), RunError> {
        let world = &self.source.world;
        self.follow(start).await;
        let is_target_writable = Cell::new(false);
        let commands = async {
            for _ in 0..self.rng.range(0, 3) {
                Box::pin(self.interrupt_cutover()).await;
            }
            if self.rng.permille(300) {
                tokio::join!(self.run_cutover(), self.run_cutover());
            } else {
                self.run_cutover().await;
            }
            while !is_target_writable.get() {
                sleep(POLL_INTERVAL).await;
            }
            // The source must go on refusing writes, also with a new leader.
            self.kill_leader(world, 1).await;
            sleep(Duration::from_secs(1)).await;
            world.count("cutovers", 1);
        };
        let both_are_writable = async {
            // An abandoned standby is an empty cluster, which accepts writes.
            if self.abandons {
                self.published().await;
            }
            self.first_write(self.target).await;
            is_target_writable.set(true);
            self.first_write(self.source).await;
        };
        tokio::select! {
            biased;
            () = commands => Ok(()),
            () = both_are_writable => Err(RunError::new(CHECKER, "both clusters accept writes")),
        }
    }

    async fn run_cutover(&self) {
        let source = self.source.client.admin();
        let target = self.target.client.admin();
        // The workloads' users exist in both clusters, and their tokens differ in the time of creation.
        let options = cutover::Options { force: self.source.world.plan.users, ..cutover::Options::default() };
        while let Err(error) = Box::pin(cutover::run(&source, &target, options, |_, _| ())).await {
            self.back_off(format!("{error:?}")).await;
            if self.abandons && self.record().outcome() == RestoreOutcome::Abandoned {
                self.request_follow().await;
            }
        }
    }

    /// Runs a cutover up to a random state, crashes its command, and does something else.
    async fn interrupt_cutover(&self) {
        use CutoverState::{Committed, Fenced, Fencing, Preparing};
        let world = &self.source.world;
        let state = [Preparing, Fencing, Fenced, Committed][self.rng.index(4)];
        let reached = async {
            while controller_state(world).0.cutover_state() != state {
                sleep(STEP_POLL_INTERVAL).await;
            }
            sleep(self.rng.millis(0, self.rng.one_of(&[0, 10, 50]))).await;
        };
        tokio::select! {
            biased;
            () = reached => world.record_event("cutover_interrupted", None, &state.name()),
            () = self.run_cutover() => return,
        }
        let abandon = RunRequest { abandon: true, force: true, ..RunRequest::default() };
        if self.abandons && self.request(abandon).await {
            world.count("standbys_abandoned", 1);
        }
        match self.rng.below(5) {
            0 => self.kill_leader(world, self.rng.range(0, 1)).await,
            1 => self.kill_leader(&self.target.world, self.rng.range(0, 1)).await,
            2 => Box::pin(self.send_delayed_cancellation()).await,
            _ => Box::pin(self.cancel()).await,
        }
    }

    /// Tries to cancel the cutover. If that succeeds, every shard of the source must serve again.
    async fn cancel(&self) {
        let Cluster { world, client } = self.source;
        let target = self.rng.permille(500).then(|| self.target.client.admin());
        if !matches!(cutover::cancel(&client.admin(), target.as_ref(), false).await, Ok(true)) {
            return;
        }
        for shard in 0..world.shards() {
            while let Err(error) = client.get(key_in_shard("absent-", shard, world.shards())).await {
                self.back_off(format!("after a cancellation: {error}")).await;
            }
        }
        world.count("cutovers_cancelled", 1);
    }

    /// Sends the request of a cancellation that has made its checks in an earlier state.
    async fn send_delayed_cancellation(&self) {
        let world = &self.source.world;
        let cutover = controller_state(world).0.cutover.unwrap_or_default();
        let request = cutover.change_to(CutoverState::Cancelling);
        let client = MigrationWorkload::new(world.clone());
        let never = CancellationToken::new();
        let call = client.call_leader(&never, |mut grpc| {
            let request = request.clone();
            async move { grpc.change_cutover(with_identity(request, Some(CLUSTER))).await }
        });
        let is_accepted = call.await.is_some_and(|response| response.code() == ChangeCode::Accepted);
        if is_accepted && cutover.state() == CutoverState::Committed {
            self.violation("a committed cutover was cancelled without force".to_owned());
        }
    }

    /// Kills the target's controller leader just after it has begun or committed a round.
    async fn interrupt_standby(&self) {
        for _ in 0..self.rng.range(1, 3) {
            self.wait_for_standby_step().await;
        }
        self.kill_leader(&self.target.world, 0).await;
    }

    async fn wait_for_standby_step(&self) {
        let revision = || self.record().standby.map(|standby| standby.revision);
        let before = revision();
        let deadline = Instant::now() + STEP_TIMEOUT;
        while revision() == before && Instant::now() < deadline {
            sleep(STEP_POLL_INTERVAL).await;
        }
    }

    /// Kills and restarts the leader of a group, unless the run has no faults.
    async fn kill_leader(&self, world: &Arc<World>, gid: u64) {
        if let Some(node) = observe::leader(world, gid)
            && !world.plan.classes.is_empty()
            && world.crash(node, Crash::Kill)
        {
            sleep(self.rng.millis(20, 1_000)).await;
            world.start(node);
        }
    }

    /// Sends `request` to a random node of the target, and returns whether it has succeeded.
    async fn request(&self, request: RunRequest) -> bool {
        let node = self.rng.one_of(&self.target.world.host_ids());
        let Err(reason) = Box::pin(request_restore(&self.env, node, request)).await else { return true };
        self.back_off(reason).await;
        false
    }

    async fn back_off(&self, failure: String) {
        self.source.world.record_event("driver_command_failed", None, &failure);
        self.last_failure.replace(failure);
        sleep(POLL_INTERVAL).await;
    }

    /// Returns the target's restore according to the most recent controller replica that is running.
    fn record(&self) -> RestoreRecord {
        let read = |node: &flotilla_node::Node| {
            let group = node.replicas().controller()?;
            let applied = group.watch().borrow().applied;
            Some((applied, group.machine().latest_restore()?.clone()))
        };
        let records = self.target.world.hosts().filter_map(|(_, host)| host.with_node(read).flatten());
        records.max_by_key(|(applied, _)| *applied).map(|(_, record)| (*record).clone()).unwrap_or_default()
    }

    async fn published(&self) -> Standby {
        while self.record().outcome() != RestoreOutcome::Published {
            sleep(POLL_INTERVAL).await;
        }
        self.record().standby.unwrap_or_default()
    }

    fn violation(&self, message: String) {
        self.source.world.record_violation(CHECKER, message);
    }
}
