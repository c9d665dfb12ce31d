//! A third cluster, which has the source's id and other data, and tries to back up to the source's prefix.
//!
//! 1. While the source serves and both have faults, the impostor sets periodic and continuous schedules.
//! 2. The source loses all its disks, and the impostor goes on. It must be refused with the right code. If it
//!    accepts a schedule because it cannot reach the bucket, its health must name that code later.
//! 3. Up to here, the bucket must have accepted no write or deletion from the impostor.
//! 4. The impostor takes the prefix over, under faults, and runs its retention. No backup object may change.
//! 5. The standby, and a restore into a new cluster, must hold the source's last point.

use std::sync::Arc;
use std::time::Duration;

use flotilla_admin::health::ProblemKind;
use flotilla_cloud_migration::{BackupSchedule, Backups};
use flotilla_dump::Claim;
use flotilla_env::Rng;
use flotilla_proto::migration_v1::{ChangeCode, ChangeResponse, SetScheduleRequest};
use flotilla_proto::restore_v1::RunRequest;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::chain_log::PointId;
use super::driver::Driver;
use super::{
    CHECKER, Cluster, POLL_INTERVAL, PREFIX, compare_target, in_time, newest_point, random_schedule,
    set_schedule, wait_for_points, wait_until,
};
use crate::availability::diagnose;
use crate::migration_workload::{MigrationWorkload, url};
use crate::plan::{FaultClass, SimPlan};
use crate::run::{self, RunError, heal, wait_for_convergence};
use crate::schedule_workload::{self, controller_state};
use crate::world::World;
use crate::{nemesis, run_status};

/// The interval of the impostor's backups. It keeps only one, so its retention would soon delete.
const BACKUP_INTERVAL_MS: u64 = 2_000;
/// How long the impostor has faults while it takes the prefix over.
const TAKEOVER_FAULT_DURATION: Duration = Duration::from_secs(3);

pub(super) struct Impostor {
    source: Arc<World>,
    cluster: Cluster,
    backups: MigrationWorkload,
    rng: Rng,
    _tasks: [AbortOnDropHandle<()>; 3],
}

impl Impostor {
    /// Starts the cluster, and writes to each of its shards.
    pub async fn start(source: &Arc<World>) -> Result<Self, RunError> {
        let rng = source.rng.fork("impostor", 0);
        let mut plan = SimPlan {
            seed: rng.next_u64(),
            nodes: 3,
            groups: vec![(1, vec![1, 2, 3])],
            disk_loss_host: rng.range(1, 3),
            balances: false,
            ..source.plan.clone()
        };
        // The other two clusters already cause outages of the bucket.
        plan.classes.remove(&FaultClass::Store);
        let world = source.namesake(plan);
        let _tasks = run::spawn_background_tasks(&world);
        world.start_all();
        let client = Box::pin(run::bootstrap(&world, &world.workload_context(), usize::MAX)).await?;
        Box::pin(run::write_to_every_shard(&world, &client)).await?;
        let backups = MigrationWorkload::new(world.clone());
        Ok(Self { source: source.clone(), cluster: Cluster { world, client }, backups, rng, _tasks })
    }

    pub fn world(&self) -> &World {
        &self.cluster.world
    }

    /// Sets and removes schedules under faults until `deadline`. The source must have claimed the prefix.
    pub async fn interfere_until(&self, deadline: Instant) {
        let attempts = async {
            loop {
                sleep(self.rng.millis(100, 3_000)).await;
                let schedule = self.rng.permille(850).then(|| self.schedule(self.rng.permille(600)));
                self.world().set_store_reachable(self.rng.permille(700));
                let response = self.request(schedule).await;
                self.world().set_store_reachable(true);
                self.source.count("impostors_refused", u64::from(is_foreign(&response)));
            }
        };
        tokio::select! {
            biased;
            () = nemesis::run(self.cluster.world.clone(), deadline) => {}
            () = Box::pin(attempts) => {}
        }
        self.world().set_store_reachable(true);
        heal(&self.cluster.world);
    }

    /// Loses the source, whose clients have stopped, and makes the remaining checks.
    pub async fn outlive_source(&self, standby: &Driver<'_>, target: &Cluster) -> Result<(), RunError> {
        let source = &self.source;
        run_status::enter_phase("loss of the source");
        self.check_has_not_written()?;
        wait_for_points(source).await?;
        source.reset_cluster(self.rng.one_of(&[1, 2, 5]) as u32);
        // The history checkers verify that this point has every acknowledged write.
        let last = newest_point(source).expect("the source has added points");
        Box::pin(self.check_refusals()).await?;
        wait_until(source, "the standby's last point", || standby.held_point() == Some(last)).await?;

        // A clock that has jumped can give the last point a later time than the impostor's first.
        let restores_by_time = self.rng.permille(500) && !source.plan.classes.contains(&FaultClass::Clock);
        if !restores_by_time {
            Box::pin(self.check_restore(0, last)).await?;
        }
        self.check_has_not_written()?;
        Box::pin(self.take_over()).await?;
        if restores_by_time {
            let at_ms = source.chains.lock().time_ms(last).expect("the point is logged");
            Box::pin(self.check_restore(at_ms, last)).await?;
        }

        wait_until(source, "the standby's report of the takeover", || standby.is_failing()).await?;
        let promotion = RunRequest { promote: true, force: true, ..RunRequest::default() };
        Box::pin(self.check_opens_at(standby, target, promotion, last)).await
    }

    fn schedule(&self, is_continuous: bool) -> BackupSchedule {
        let point_interval_ms = if is_continuous { 500 } else { 0 };
        let schedule = random_schedule(&self.rng);
        BackupSchedule {
            interval_ms: BACKUP_INTERVAL_MS,
            keep: 1,
            point_interval_ms,
            backlog_bytes: 0,
            ..schedule
        }
    }

    async fn request(&self, schedule: Option<BackupSchedule>) -> ChangeResponse {
        let request = schedule_workload::request(self.rng.next_u64(), schedule);
        Box::pin(schedule_workload::send(&self.backups, request)).await.unwrap_or_default()
    }

    fn backups(&self) -> Backups {
        controller_state(self.world()).0
    }

    fn check_has_not_written(&self) -> Result<(), RunError> {
        match self.world().store_writes().first() {
            Some(request) => Err(RunError::new(CHECKER, format!("the impostor has written: {request}"))),
            None => Ok(()),
        }
    }

    /// Checks both ways in which the healed impostor learns that the prefix has another writer.
    async fn check_refusals(&self) -> Result<(), RunError> {
        let Cluster { world, client } = &self.cluster;
        set_schedule(world, &self.rng, None).await?;
        Box::pin(wait_for_convergence(world, client)).await?;
        for is_continuous in [false, true] {
            let response = self.request(Some(self.schedule(is_continuous))).await;
            if !is_foreign(&response) || self.backups().schedule.is_some() {
                return Err(RunError::new(CHECKER, format!("the impostor was not refused: {response:?}")));
            }
            self.source.count("impostors_refused", 1);
        }

        world.set_store_reachable(false);
        set_schedule(world, &self.rng, Some(self.schedule(self.rng.permille(600)))).await?;
        world.set_store_reachable(true);
        let code = Backups::FOREIGN_TARGET_CODE;
        let has_failed = || self.backups().last_failure.is_some_and(|failure| failure.code == code);
        wait_until(world, "the impostor's refusal", || has_failed() || !world.store_writes().is_empty())
            .await?;
        self.check_has_not_written()?;
        let problems = Box::pin(diagnose(world)).await.problems;
        if !problems.iter().any(|it| it.kind == ProblemKind::BackupFailing && it.message.contains(code)) {
            return Err(RunError::new(CHECKER, format!("the impostor's health omits {code}: {problems:?}")));
        }
        Ok(())
    }

    /// Takes the prefix over, and waits until retention has deleted one of the new backups.
    async fn take_over(&self) -> Result<(), RunError> {
        run_status::enter_phase("takeover");
        let world = &self.cluster.world;
        let store = &world.object_store;
        let is_backup = |key: &String| !key.starts_with(&format!("{PREFIX}{}", Claim::PREFIX));
        let keys = store.keys().0.into_iter().filter(is_backup);
        let before: Vec<_> = keys.map(|key| (store.object(&key), key)).collect();

        let schedule = self.schedule(true);
        let requests = async {
            loop {
                let request = schedule_workload::request(self.rng.next_u64(), Some(schedule.clone()));
                let request = SetScheduleRequest { take_over: true, ..request };
                let response = Box::pin(schedule_workload::send(&self.backups, request)).await;
                if response.is_some_and(|response| response.code() == ChangeCode::Accepted) {
                    return;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let faults = async {
            nemesis::run(world.clone(), Instant::now() + TAKEOVER_FAULT_DURATION).await;
            heal(world);
        };
        in_time(world, "the takeover", async { tokio::join!(Box::pin(requests), Box::pin(faults)) }).await?;

        let has_base = || self.backups().chain.is_some_and(|chain| chain.base != 0);
        wait_until(world, "a base after the takeover", has_base).await?;
        let first = self.backups().kept.first().map_or(0, |record| record.job);
        let has_deleted = || {
            let Backups { kept, expired, delete_error, .. } = self.backups();
            let is_gone = !kept.is_empty() && kept.iter().chain(&expired).all(|record| record.job > first);
            is_gone || (world.plan.forbids_deletion && !delete_error.is_empty())
        };
        wait_until(world, "retention after the takeover", has_deleted).await?;
        set_schedule(world, &self.rng, None).await?;
        if let Some((_, key)) = before.iter().find(|(bytes, key)| store.object(key) != *bytes) {
            return Err(RunError::new(CHECKER, format!("the takeover has deleted or replaced {key}")));
        }
        self.source.count("prefixes_taken_over", 1);
        Ok(())
    }

    /// Restores the time `at_ms`, or the newest point for 0, into a new cluster on the source's hosts.
    async fn check_restore(&self, at_ms: u64, expected: PointId) -> Result<(), RunError> {
        let world = self.source.clone();
        world.start_all();
        let client = Box::pin(run::bootstrap(&world, &world.workload_context(), 1)).await?;
        let new = Cluster { world, client };
        let request = RunRequest { url: url(PREFIX), at_ms, ..RunRequest::default() };
        Box::pin(self.check_opens_at(&Driver::new(&new, &new), &new, request, expected)).await
    }

    /// Checks that `request` opens `cluster`, which is the target of `driver`, with the point `expected`.
    async fn check_opens_at(
        &self,
        driver: &Driver<'_>,
        cluster: &Cluster,
        request: RunRequest,
        expected: PointId,
    ) -> Result<(), RunError> {
        let point = driver.open_with(request.clone()).await?;
        if point != expected {
            let message =
                format!("{request:?} gave point {point:?} instead of the source's last, {expected:?}");
            return Err(RunError::new(CHECKER, message));
        }
        Box::pin(compare_target(&self.source, cluster, point)).await.map(drop)
    }
}

fn is_foreign(response: &ChangeResponse) -> bool {
    let has_code = response.failure.as_ref().is_some_and(|it| it.code == Backups::FOREIGN_TARGET_CODE);
    has_code && response.code() == ChangeCode::Invalid
}
