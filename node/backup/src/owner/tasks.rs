//! The I/O behind each task of a migration's owner.

use std::time::Duration;

use flotilla_cloud_migration::command::{
    CompensationDone, Empty, GroupFrozen, GroupRef, Kind, SetExternalId, SetProgress,
};
use flotilla_cloud_migration::job::FreezeAck;
use flotilla_cloud_migration::tasks::OwnerTask;
use flotilla_cloud_migration::{
    BackupSchedule, Command, Compensation, CompensationKind, DumpFile, FileStage, Job, JobFailure, JobFreeze,
    JobGroup, JobState, JobTarget,
};
use flotilla_dump::{DumpPlan, FORMAT, KEYSPACES_FORMAT, Manifest, ManifestAccess};
use flotilla_env::failpoints::failpoint;
use flotilla_objstore::{ListedUpload, ObjstoreError, RequestOptions, Target};
use flotilla_proto::migration_v1::{ChangeCode, ChangeResponse};
use flotilla_shardkv::api::freeze::Freeze;
use flotilla_types::cluster_version::THIRD;
use flotilla_types::{ConfigNum, GroupId, Wire};
use futures::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::BackupContext;
use crate::claim::{self, ClaimError, Intent};
use crate::freeze;
use crate::job_client::JobRpcError;
use crate::{schedule, target};

/// How long a group stays frozen without a renewal. It is longer than a job owner failover.
pub(super) const FREEZE_LEASE: Duration = Duration::from_secs(30);
/// How long the job owner retries an unavailable target before it fails the job, if no group is frozen.
const TARGET_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay after which the `LATE_FREEZE` failpoint resends a freeze that was already thawed.
const LATE_FREEZE_DELAY: Duration = Duration::from_millis(300);

/// The owner of one migration, for one epoch.
pub(super) struct JobOwner {
    pub context: BackupContext,
    pub id: u64,
    pub epoch: u64,
    /// Whether the cluster lock was released. The mutex also serializes renewals with the release.
    pub lock_released: Mutex<bool>,
}

/// The result of one attempt at a task.
pub(super) enum TaskOutcome {
    /// The task is complete, and its result is recorded in the job.
    Done,
    /// The attempt failed for the given reason, and should be retried.
    Retry(String),
    /// The migration must fail.
    Fail(JobFailure),
}

impl From<JobRpcError> for TaskOutcome {
    fn from(error: JobRpcError) -> Self {
        TaskOutcome::Retry(error.to_string())
    }
}

impl JobOwner {
    /// Proposes a command for the job, fenced by this owner's epoch.
    ///
    /// # Errors
    /// Fails like `JobClient::propose`.
    pub async fn propose(&self, kind: Kind) -> Result<ChangeResponse, JobRpcError> {
        self.context.job_client.propose(Command { id: self.id, epoch: self.epoch, kind: Some(kind) }).await
    }

    /// Ends a task with the command that records its result in the job.
    pub async fn complete(&self, kind: Kind) -> TaskOutcome {
        self.propose(kind).await.map_or_else(TaskOutcome::from, |_| TaskOutcome::Done)
    }

    /// Logs the job's new state, and updates the metrics if the state is terminal.
    pub fn on_state_entered(&self, job: &Job) {
        let migration = job.id;
        let state = job.state();
        let seconds = job.updated_ms.saturating_sub(job.created_ms) as f64 / 1000.0;
        match job.error.as_ref().filter(|_| state == JobState::Error) {
            Some(error) => warn!(
                event = "migration_failed",
                migration,
                code = error.code,
                "migration {migration} has failed in state {}: {}",
                error.phase(),
                error.message
            ),
            None if state.is_terminal() => info!(
                event = "migration_ended",
                migration,
                %state,
                "migration {migration} has ended in state {state} after {seconds:.1} s"
            ),
            None => {
                info!(event = "migration_state", migration, %state, "migration {migration} is in state {state}");
            }
        }
        self.context.metrics.set_last_error("");
        if state.is_terminal() {
            self.context.metrics.record_finished_job(job);
        }
    }

    /// Makes one attempt at `task`. `waited` is the time since the task first failed.
    pub fn execute<'a>(
        &'a self,
        job: &'a Job,
        task: &'a OwnerTask,
        waited: Duration,
    ) -> BoxFuture<'a, TaskOutcome> {
        match task {
            OwnerTask::Start => Box::pin(self.prepare(job, waited)),
            OwnerTask::PinConfig => Box::pin(self.pin_config(job, waited)),
            OwnerTask::Freeze(gid) => Box::pin(self.freeze(job, *gid, waited)),
            OwnerTask::VerifyFreeze(gid) => Box::pin(self.verify_freeze(job, *gid)),
            OwnerTask::Assign(gid) => Box::pin(self.assign(job, *gid, 0)),
            OwnerTask::Advance(JobState::Upload) => Box::pin(self.upload_plan(job, waited)),
            OwnerTask::Advance(state) => Box::pin(self.advance(*state)),
            OwnerTask::Finish => Box::pin(self.upload_manifest(job, waited)),
            OwnerTask::Compensate(compensation) => Box::pin(self.compensate(job, compensation, waited)),
        }
    }

    fn open_target(&self, job: &Job) -> Result<Target, ObjstoreError> {
        target::open_job(&self.context.env, job, RequestOptions::default())
    }

    async fn advance(&self, state: JobState) -> TaskOutcome {
        let set_progress = SetProgress { state: state.into(), ..SetProgress::default() };
        self.complete(Kind::SetProgress(set_progress)).await
    }

    /// Takes the cluster lock, checks that the target holds no dump yet, and advances the job to `Setup`. If
    /// the target is a migration store, registers the migration there and records the id that it assigns.
    async fn prepare(&self, job: &Job, waited: Duration) -> TaskOutcome {
        if let Some(outcome) = self.acquire_lock(job, waited).await {
            return outcome;
        }
        let register = async {
            let target = self.open_target(job)?;
            target.keys().write_key()?;
            if target.has_manifest().await? {
                let url = job.target.clone().unwrap_or_default().url;
                return Err(ObjstoreError::Exists { key: format!("{url}/MANIFEST.json") });
            }
            target.check_not_scheduled().await?;
            if job.external_id.is_empty() { target.register().await } else { Ok(None) }
        };
        match register.await {
            Ok(None) => {}
            Ok(Some(external_id)) => {
                if let Err(error) = self.propose(Kind::SetExternalId(SetExternalId { external_id })).await {
                    return error.into();
                }
            }
            Err(error) => return self.target_error_outcome(job, &error, waited),
        }
        // A checkpoint flushes the memtables while writes are blocked, so flush most of the data beforehand.
        // A retry that reuses an earlier dump already has a freeze, and takes no checkpoints.
        if job.freeze.is_none() {
            let nodes = self.context.job_client.flush_all().await;
            // A group refuses the ids up to that of a freeze which had no migration behind it.
            let seen = nodes.iter().map(|node| node.last_freeze_id).max().unwrap_or(0);
            let issued =
                self.context.replicas.controller().map_or(0, |group| group.machine().last_freeze_id());
            if seen > issued
                && let Err(error) = self.propose(Kind::SkipFreezeIds(seen)).await
            {
                return error.into();
            }
        }
        self.advance(JobState::Setup).await
    }

    /// Maps an error from the target to an outcome. A permanent error fails the job at once. A retryable one
    /// fails it after [`TARGET_TIMEOUT`], one of the credentials after [`target::credentials_wait`], and
    /// either after the job's own timeout while groups are frozen.
    fn target_error_outcome(&self, job: &Job, error: &ObjstoreError, waited: Duration) -> TaskOutcome {
        let phase = job.state();
        let credentials_wait = target::credentials_wait(job, error);
        let Some(limit) = credentials_wait.or(error.is_retryable().then_some(TARGET_TIMEOUT)) else {
            return TaskOutcome::Fail(target::job_failure(error, phase));
        };
        let frozen_timeout_ms = job.frozen_timeout_ms();
        if waited < frozen_timeout_ms.map_or(limit, Duration::from_millis) {
            if credentials_wait.is_some() {
                self.context.metrics.set_last_error(&target::describe_wait(error));
                if waited.is_zero() {
                    warn!(migration = job.id, %error, "the upload waits for working credentials");
                }
            }
            schedule::report_stall(&self.context, job, error, waited);
            return TaskOutcome::Retry(error.to_string());
        }
        TaskOutcome::Fail(match frozen_timeout_ms {
            Some(ms) => target::frozen_timeout_failure(error, phase, ms),
            None => target::timeout_failure(error, phase, &format!("{} s", limit.as_secs())),
        })
    }

    async fn pin_config(&self, job: &Job, waited: Duration) -> TaskOutcome {
        match self.propose(Kind::PinConfig(Empty {})).await {
            Ok(_) => TaskOutcome::Done,
            Err(JobRpcError::Refused { code: ChangeCode::Refused, message }) => {
                let timeout_ms = job.options.unwrap_or_default().with_defaults().drain_timeout_ms;
                if waited < Duration::from_millis(timeout_ms) {
                    return TaskOutcome::Retry(message);
                }
                let message = format!("shard moves did not finish within {timeout_ms} ms: {message}");
                TaskOutcome::Fail(retryable_failure("drain_timeout", job, message))
            }
            Err(error) => error.into(),
        }
    }

    async fn freeze(&self, job: &Job, gid: u64, waited: Duration) -> TaskOutcome {
        let Some(job_freeze) = job.freeze else {
            return TaskOutcome::Retry("the config is not pinned yet".to_owned());
        };
        match self.request_freeze(job, gid, job_freeze).await {
            Ok(ack) => {
                let frozen = GroupFrozen { gid, freeze: job_freeze.id, ack: Some(ack) };
                self.complete(Kind::GroupFrozen(frozen)).await
            }
            Err(reason) => {
                let timeout_ms = job.options.unwrap_or_default().with_defaults().freeze_timeout_ms;
                if waited < Duration::from_millis(timeout_ms) {
                    return TaskOutcome::Retry(reason.to_string());
                }
                let unfrozen: Vec<String> = job
                    .groups
                    .iter()
                    .filter(|group| !group.is_frozen())
                    .map(|group| group.gid.to_string())
                    .collect();
                let groups = unfrozen.join(", ");
                let message =
                    format!("groups {groups} did not become read-only within {timeout_ms} ms: {reason}");
                TaskOutcome::Fail(retryable_failure("freeze_timeout", job, message))
            }
        }
    }

    async fn request_freeze(
        &self,
        job: &Job,
        gid: u64,
        job_freeze: JobFreeze,
    ) -> Result<FreezeAck, flotilla_node_data::replica::reconciler::ActionError> {
        let lease_ms = u64::try_from(FREEZE_LEASE.as_millis()).unwrap_or(u64::MAX);
        let writes_wait = job.options.unwrap_or_default().freeze_until().thaws_early();
        let JobFreeze { id, config, .. } = job_freeze;
        let step = Freeze { freeze: id, migration: job.id, config, lease_ms, now_ms: 0, writes_wait };
        freeze::freeze(&self.context.peers, GroupId(gid), step).await
    }

    async fn verify_freeze(&self, job: &Job, gid: u64) -> TaskOutcome {
        let (Some(job_freeze), Some(group)) = (job.freeze, job.group(gid)) else {
            return TaskOutcome::Retry("the job has no freeze for this group".to_owned());
        };
        let Some(ack) = group.ack else {
            return TaskOutcome::Retry(format!("group {gid} has not acknowledged the freeze"));
        };
        let config = ConfigNum(job_freeze.config);
        match freeze::verify(&self.context.peers, GroupId(gid), config, job_freeze.id, ack).await {
            Ok(true) => self.complete(Kind::FreezeVerified(GroupRef { gid })).await,
            Ok(false) => {
                let message = format!(
                    "group {gid} was thawed or written to during the freeze: the dump would not be \
                     consistent; retry the migration"
                );
                TaskOutcome::Fail(retryable_failure("freeze_broken", job, message))
            }
            Err(reason) => TaskOutcome::Retry(reason.to_string()),
        }
    }

    /// Checks that this cluster is still the writer of the prefix, if `job` is a backup of its schedule. An
    /// old copy of the disks resumes the job that was running, which the writer may have completed since.
    async fn check_claim(&self, job: &Job) -> Result<(), ClaimError> {
        let Some(own) = job.target.as_ref().filter(|_| target::is_scheduled(job)) else { return Ok(()) };
        let Some((url, _)) = own.url.rsplit_once('/') else { return Ok(()) };
        let controller = self.context.replicas.controller();
        let current = controller.and_then(|group| group.machine().backups().schedule.clone());
        // The job outlives a schedule that is removed or moved.
        let schedule = current.filter(|it| it.url() == url).unwrap_or_else(|| BackupSchedule {
            target: Some(JobTarget { url: url.to_owned(), ..own.clone() }),
            ..BackupSchedule::default()
        });
        let prefix = target::open(&self.context.env, schedule.target.clone().unwrap_or_default())?;
        Box::pin(claim::claim(&self.context, &prefix, &schedule, Intent::Check)).await.map(drop)
    }

    /// Returns the outcome of a task that must not write to the target now, or `None` if it may.
    async fn refuse_write(&self, job: &Job, waited: Duration) -> Option<TaskOutcome> {
        Some(match self.check_claim(job).await.err()? {
            ClaimError::Target(error) => self.target_error_outcome(job, &error, waited),
            error @ (ClaimError::Foreign { .. } | ClaimError::Directory(_)) => {
                TaskOutcome::Fail(error.to_failure())
            }
            error => TaskOutcome::Retry(error.to_string()),
        })
    }

    /// Uploads the plan, which lists all files, and advances the job to `Upload`. The plan is uploaded before
    /// the files, so that a reader of the object store can tell which files are missing.
    async fn upload_plan(&self, job: &Job, waited: Duration) -> TaskOutcome {
        if let Some(outcome) = self.refuse_write(job, waited).await {
            return outcome;
        }
        let files = match self.context.job_client.files(self.id).await {
            Ok(files) => files,
            Err(error) => return error.into(),
        };
        let plan = DumpPlan::from_job(job, &files).to_json();
        let put = async { self.open_target(job)?.put_plan(&job.directory(), &plan).await };
        match put.await {
            Ok(()) => self.advance(JobState::Upload).await,
            Err(error) => self.target_error_outcome(job, &error, waited),
        }
    }

    /// Checks the uploaded objects, writes the manifest and advances the job to `Done`. The manifest is the
    /// commit point: without it the objects are not a dump.
    async fn upload_manifest(&self, job: &Job, waited: Duration) -> TaskOutcome {
        if let Some(outcome) = self.refuse_write(job, waited).await {
            return outcome;
        }
        let files = match self.context.job_client.files(self.id).await {
            Ok(files) => files,
            Err(error) => return error.into(),
        };
        let recorded = self.context.replicas.controller().and_then(|group| {
            let machine = group.machine();
            let version = machine.latest_config().cluster_version;
            let rules = machine.dump_access(job.id)?.for_backup(self.context.options.enforce_access, version);
            Some((rules, if version >= THIRD { KEYSPACES_FORMAT } else { FORMAT }))
        });
        let Some((rules, format)) = recorded else {
            return TaskOutcome::Retry("this node's controller replica does not have the job".to_owned());
        };
        let access = rules.map(|rules| ManifestAccess::new(&rules.to_bytes()));
        let manifest = match Manifest::from_job(job, &files) {
            Ok(manifest) => Manifest { format, access, ..manifest },
            Err(error) => return TaskOutcome::Fail(permanent_failure("manifest", job, error.to_string())),
        };
        let put = async {
            // Best effort: leftover empty uploads are no reason to fail a complete dump.
            let cleanup = target::open_job(&self.context.env, job, target::FAIL_FAST)?;
            match cleanup.abort_empty_uploads(&job.directory()).await {
                Ok(aborted) => self.context.metrics.add_aborted_uploads(aborted),
                Err(error) => {
                    warn!(
                        migration = job.id,
                        %error,
                        "cannot abort empty multipart uploads; remove them with `flotilla backup gc`"
                    )
                }
            }
            let target = self.open_target(job)?;
            // The first files may have been uploaded hours ago, so check that they are still intact.
            target.check_lengths_and_etags(&manifest).await?;
            target.put_manifest(&manifest.to_json()).await?;
            target.seal().await
        };
        match put.await {
            Ok(()) => self.advance(JobState::Done).await,
            Err(error @ (ObjstoreError::NotFound { .. } | ObjstoreError::ManifestMismatch { .. })) => {
                let message = format!(
                    "an uploaded object is missing or was changed ({error}): check what else writes to or \
                     deletes from the target, then retry"
                );
                TaskOutcome::Fail(retryable_failure(error.code(), job, message))
            }
            Err(error) => self.target_error_outcome(job, &error, waited),
        }
    }

    async fn compensate(&self, job: &Job, compensation: &Compensation, waited: Duration) -> TaskOutcome {
        let result = match compensation.kind() {
            CompensationKind::Thaw => self.thaw(job, compensation.id).await,
            CompensationKind::CleanStore => match self.context.job_client.files(self.id).await {
                Ok(files) => self.clean_up_target(job, files).await.map_err(|error| error.to_string()),
                Err(error) => return error.into(),
            },
            CompensationKind::CleanNode => return TaskOutcome::Done,
        };
        let thaw_unconfirmed = result.is_err();
        if let Err(reason) = result {
            if !is_freeze_lease_expired(compensation, waited) {
                return TaskOutcome::Retry(reason);
            }
            warn!(
                migration = job.id,
                gid = compensation.id,
                reason,
                "cannot confirm the thaw; the group will thaw itself when its freeze lease expires"
            );
        }
        let done = CompensationDone { kind: compensation.kind, id: compensation.id, thaw_unconfirmed };
        self.complete(Kind::CompensationDone(done)).await
    }

    async fn thaw(&self, job: &Job, gid: u64) -> Result<(), String> {
        let job_freeze = job.freeze.ok_or("the migration has no freeze to thaw")?;
        let config = job_freeze.config;
        if self.context.topology.current().registry.is_torn_down(gid, config) {
            return Ok(());
        }
        let thawed = freeze::thaw(&self.context.peers, GroupId(gid), ConfigNum(config), job_freeze.id).await;
        thawed.map_err(|reason| reason.to_string())?;
        if self.context.env.failpoints.fires(failpoint::LATE_FREEZE) {
            sleep(LATE_FREEZE_DELAY).await;
            let refused = self.request_freeze(job, gid, job_freeze).await;
            tracing::debug!(gid, ?refused, "failpoint resent a freeze after its thaw");
        }
        Ok(())
    }

    async fn clean_up_target(&self, job: &Job, files: Vec<DumpFile>) -> Result<(), ClaimError> {
        match self.check_claim(job).await {
            // The objects may be a complete backup of the prefix's writer.
            Err(ClaimError::Foreign { .. } | ClaimError::Target(ObjstoreError::Key(_))) => return Ok(()),
            checked => checked?,
        }
        let target = self.open_target(job)?;
        let recorded: Vec<ListedUpload> = files
            .into_iter()
            .filter(|file| file.stage() != FileStage::Done)
            .filter_map(|file| Some(ListedUpload { upload_id: file.upload?.id, key: file.key }))
            .collect();
        // A retry would never end, and what remains is no backup without a manifest.
        let unless_forbidden = |result| match result {
            Err(error @ ObjstoreError::Undeletable { .. }) => {
                warn!(migration = job.id, %error, "the migration's partial upload stays in the bucket");
                Ok(0)
            }
            other => other,
        };
        let aborted = unless_forbidden(target.abort_uploads(&job.directory(), &recorded).await)?;
        self.context.metrics.add_aborted_uploads(aborted);
        let keep = job.options.as_ref().is_some_and(|options| options.keep_objects);
        if !keep {
            unless_forbidden(target.delete_objects(&job.directory()).await)?;
        }
        // Any other directory is the operator's.
        if target::is_scheduled(job) {
            target.remove_if_empty().await;
        }
        Ok(())
    }

    /// Renews the freeze lease of every frozen group in the background, while the job needs the freeze.
    pub fn renew_freezes(&self, job: &Job) {
        let Some(job_freeze) = job.freeze.filter(|_| job.needs_freeze()) else { return };
        for group in job.groups.iter().filter(|group| JobGroup::is_frozen(group)) {
            let peers = self.context.peers.clone();
            let gid = GroupId(group.gid);
            self.context.env.spawner.spawn(async move {
                if let Err(reason) =
                    freeze::renew(&peers, gid, ConfigNum(job_freeze.config), job_freeze.id).await
                {
                    tracing::debug!(gid = gid.get(), %reason, "cannot renew the freeze; will retry");
                }
            });
        }
    }
}

/// Returns whether to stop retrying a thaw that has been failing for `waited`.
///
/// By then the group's freeze lease has expired, or will expire when the group comes back. Retrying forever
/// would block joins, leaves and moves, which wait for all thaws.
fn is_freeze_lease_expired(compensation: &Compensation, waited: Duration) -> bool {
    compensation.kind() == CompensationKind::Thaw && waited >= 2 * FREEZE_LEASE
}

pub(super) fn retryable_failure(code: &str, job: &Job, message: String) -> JobFailure {
    JobFailure { retryable: true, ..permanent_failure(code, job, message) }
}

fn permanent_failure(code: &str, job: &Job, message: String) -> JobFailure {
    JobFailure { code: code.to_owned(), phase: job.state, message, retryable: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thaw_of_dead_group_is_skipped_after_one_minute() {
        let thaw = Compensation::new(CompensationKind::Thaw, 2);
        let store = Compensation::new(CompensationKind::CleanStore, 0);
        let minute = Duration::from_secs(60);
        assert!(is_freeze_lease_expired(&thaw, minute) && !is_freeze_lease_expired(&thaw, FREEZE_LEASE));
        assert!(
            !is_freeze_lease_expired(&store, 60 * minute),
            "objects do not expire, so their cleanup is never skipped"
        );
    }
}
