//! The migration worker, which runs on every node.
//!
//! It watches the jobs, then plans, dumps and uploads the groups assigned to this node, and removes the local
//! files of finished migrations. It receives no instructions: it derives its work from the replicated job.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_cloud_migration::command::{CompensationDone, FileDumped, FilesPlanned, GroupFailed, Kind};
use flotilla_cloud_migration::{
    Command, CompensationKind, DumpFile, FileStage, FreezeUntil, Job, JobFailure, JobState, limits, tasks,
};
use flotilla_node_base::controller::job_cache::JobsSnapshot;
use flotilla_objstore::{BackupKey, ObjstoreError};
use flotilla_proto::migration_v1::ChangeCode;
use flotilla_types::GroupId;
use futures::FutureExt;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, info, info_span, warn};

use super::dumper::{self, DumpError};
use super::file_permits::{FILE_PERMITS, permits_for};
use super::job_client::JobRpcError;
use super::uploader::{FileUploader, UploadError};
use super::{schedule, target};
use crate::BackupContext;

/// How often the worker rechecks the jobs while they do not change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a failed step is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Files of one group that are dumped concurrently. While one is fsynced, the next is read and compressed.
const CONCURRENT_DUMPS_MAX: usize = 2;
/// Further files that may wait to be recorded in the job. Their records share the controller's log entries,
/// which would otherwise set the pace for thousands of small shards.
const CONCURRENT_RECORDS_MAX: usize = 64;
/// The number of object store failures without upload progress after which the job fails. Each failure is a
/// request that has used up its own retries.
const TARGET_FAILURES_MAX: u32 = 240;

/// Identifies an assignment: the migration id, the gid and the assignment number.
type AssignmentKey = (u64, u64, u32);

/// The worker of one node.
pub struct MigrationWorker {
    context: BackupContext,
    /// The uploader of the newest migration. All groups share it, so that its limits apply per node.
    uploader: Mutex<Option<(u64, FileUploader)>>,
}

impl MigrationWorker {
    pub fn new(context: BackupContext) -> Arc<Self> {
        Arc::new(Self { context, uploader: Mutex::default() })
    }

    fn node(&self) -> u64 {
        self.context.identity.node.get()
    }

    /// Runs until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut jobs_rx = self.context.jobs.watch();
        let mut running: BTreeMap<AssignmentKey, CancellationToken> = BTreeMap::new();
        let mut checkpointed = BTreeSet::new();
        loop {
            let current = jobs_rx.borrow_and_update().clone();
            if current.is_loaded {
                self.checkpoint_frozen_groups(&current, &mut checkpointed);
                self.sync_assignments(&current, &mut running);
                self.clean_up(&current).await;
            }
            let next_poll = self.context.store.aligned_deadline(POLL_INTERVAL);
            if matches!(timeout_at(next_poll, jobs_rx.changed()).await, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Takes a checkpoint of every frozen group with a local replica, for jobs that thaw before the files are
    /// dumped ([`FreezeUntil::Pinned`]). Any replica can then take over if the assigned node fails.
    fn checkpoint_frozen_groups(&self, cached: &JobsSnapshot, checkpointed: &mut BTreeSet<(u64, u64)>) {
        let node = self.node();
        checkpointed.retain(|(id, _)| !cached.can_discard(*id));
        for job in cached.jobs.values().filter(|job| needs_early_checkpoint(job)) {
            let hosted = job.groups.iter().filter(|group| group.is_frozen() && group.nodes.contains(&node));
            for gid in hosted.map(|group| group.gid) {
                if !checkpointed.insert((job.id, gid)) {
                    continue;
                }
                let context = self.context.clone();
                let job = job.clone();
                self.context.env.spawner.spawn(async move {
                    if let Err(error) = dumper::get_or_create_checkpoint(&context, &job, GroupId(gid)).await {
                        info!(
                            migration = job.id,
                            gid,
                            %error,
                            "no checkpoint taken; this node cannot take over the group's dump"
                        );
                    }
                });
            }
        }
    }

    /// Starts a task for each new assignment of this node, and cancels the tasks of assignments that have
    /// ended.
    fn sync_assignments(
        self: &Arc<Self>,
        cached: &JobsSnapshot,
        running: &mut BTreeMap<AssignmentKey, CancellationToken>,
    ) {
        let node = self.node();
        let assigned = cached.jobs.values().flat_map(|job| {
            tasks::assigned_groups(job, node).map(|group| (job.id, group.gid, group.assignment))
        });
        let assigned: Vec<AssignmentKey> = assigned.collect();
        running.retain(|key, stop| {
            let keep = assigned.contains(key) && !stop.is_cancelled();
            if !keep {
                stop.cancel();
            }
            keep
        });
        for key in assigned {
            if running.contains_key(&key) {
                continue;
            }
            let stop = self.context.env.spawner.token().child_token();
            running.insert(key, stop.clone());
            let assignment = Assignment {
                worker: self.clone(),
                key,
                stop,
                target_health: Mutex::default(),
                dump_key: OnceLock::new(),
                dump_permits: Semaphore::new(CONCURRENT_DUMPS_MAX * FILE_PERMITS),
            };
            let (migration, gid, _) = key;
            self.context.env.spawner.spawn(assignment.run().instrument(info_span!(
                "migration",
                migration,
                gid
            )));
        }
    }

    /// Removes the local files and checkpoints of finished migrations, and records that in their jobs.
    async fn clean_up(&self, cached: &JobsSnapshot) {
        let node = self.node();
        let staging = &self.context.staging;
        let pending_cleanup =
            cached.jobs.values().filter(|job| job.has_compensation(CompensationKind::CleanNode, node));
        pending_cleanup
            .map(Job::dump_id)
            .filter(|id| cached.can_discard(*id))
            .for_each(|id| staging.close(id));
        let staged = match staging.job_ids() {
            Ok(staged) => staged,
            Err(error) => return warn!(%error, "cannot list the local files of migrations"),
        };
        for id in staged.into_iter().filter(|id| cached.can_discard(*id)) {
            let staging = staging.clone();
            // This may delete gigabytes just as writes resume, so keep it off the async worker threads.
            if let Err(error) = dumper::run_blocking(move || staging.discard(id)).await {
                warn!(migration = id, %error, "cannot remove the migration's local files; will retry");
                return;
            }
        }
        for job in cached
            .jobs
            .values()
            .filter(|job| tasks::can_discard(job) && job.has_compensation(CompensationKind::CleanNode, node))
        {
            let done = CompensationDone {
                kind: CompensationKind::CleanNode.into(),
                id: node,
                thaw_unconfirmed: false,
            };
            let command = Command { id: job.id, epoch: 0, kind: Some(Kind::CompensationDone(done)) };
            if let Err(error) = self.context.job_client.propose(command).await {
                tracing::debug!(
                    migration = job.id,
                    %error,
                    "cannot record the removal of local files in the job; will retry"
                );
            }
        }
    }

    fn uploader(&self, job: &Job) -> Result<FileUploader, ObjstoreError> {
        let mut current = self.uploader.lock();
        if let Some((_, uploader)) = current.as_ref().filter(|(id, _)| *id == job.id) {
            return Ok(uploader.clone());
        }
        let uploader = FileUploader::open(&self.context, job)?;
        *current = Some((job.id, uploader.clone()));
        Ok(uploader)
    }
}

fn needs_early_checkpoint(job: &Job) -> bool {
    let freeze_until = job.options.unwrap_or_default().freeze_until();
    freeze_until == FreezeUntil::Pinned && job.needs_freeze() && !job.state().is_terminal()
}

/// The work on one group that is assigned to this node.
struct Assignment {
    worker: Arc<MigrationWorker>,
    key: AssignmentKey,
    stop: CancellationToken,
    target_health: Mutex<TargetHealth>,
    /// The job's encryption key. It is read once, because the credentials file may be rewritten at any time.
    dump_key: OnceLock<Option<BackupKey>>,
    dump_permits: Semaphore,
}

/// Tracks the object store failures since an assignment last made upload progress.
#[derive(Default)]
struct TargetHealth {
    /// The highest number of uploaded files and parts seen for the group.
    uploaded: u64,
    /// The number of failures since `uploaded` last grew.
    failures: u32,
    /// The time of the first of those failures.
    failing_since: Option<Instant>,
    /// Whether the wait for working credentials has been logged since then.
    is_wait_logged: bool,
}

impl TargetHealth {
    /// Resets the failure count if more of the group's `files` or their parts are uploaded than ever before.
    fn observe_progress(&mut self, files: &[DumpFile]) {
        let parts = |file: &DumpFile| file.upload.as_ref().map_or(0, |upload| u64::from(upload.parts_done));
        let uploaded_count = |file: &DumpFile| parts(file) + u64::from(file.stage() == FileStage::Done);
        let uploaded: u64 = files.iter().map(uploaded_count).sum();
        if uploaded > self.uploaded {
            *self = Self { uploaded, ..Self::default() };
        }
    }

    /// Counts and classifies a failure. A retryable error becomes permanent after [`TARGET_FAILURES_MAX`]
    /// failures without progress, one of the credentials after [`target::credentials_wait`], and either after
    /// the job's timeout while groups are frozen.
    fn on_error(&mut self, job: &Job, error: &ObjstoreError) -> WorkerError {
        let failing_for = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        let reason = match target::credentials_wait(job, error) {
            Some(limit) if failing_for < limit => {
                if !std::mem::replace(&mut self.is_wait_logged, true) {
                    warn!(migration = job.id, %error, "the upload waits for working credentials");
                }
                target::describe_wait(error)
            }
            _ if error.is_retryable() => {
                self.failures += 1;
                error.to_string()
            }
            _ => return WorkerError::Permanent(target::job_failure(error, JobState::Upload)),
        };
        if self.failures >= TARGET_FAILURES_MAX {
            let limit = format!("{TARGET_FAILURES_MAX} attempts without progress");
            return WorkerError::Permanent(target::timeout_failure(error, JobState::Upload, &limit));
        }
        match job.frozen_timeout_ms().filter(|ms| failing_for >= Duration::from_millis(*ms)) {
            Some(ms) => WorkerError::Permanent(target::frozen_timeout_failure(error, JobState::Upload, ms)),
            None => WorkerError::Transient(reason),
        }
    }
}

/// The reason why a step of an assignment did not complete.
enum WorkerError {
    /// The migration has ended, or the group was reassigned.
    Cancelled,
    /// The step is retried after [`RETRY_DELAY`].
    Transient(String),
    /// This node cannot complete the assignment. The controller reassigns the group or fails the job.
    Permanent(JobFailure),
}

impl From<JobRpcError> for WorkerError {
    fn from(error: JobRpcError) -> Self {
        match error {
            _ if error.is_terminal_or_fenced() => WorkerError::Cancelled,
            // A retry would be refused for the same reason.
            JobRpcError::Refused { code: ChangeCode::Invalid | ChangeCode::TooMany, message } => {
                let code = "record_refused".to_owned();
                WorkerError::Permanent(JobFailure { code, message, ..JobFailure::default() })
            }
            _ => WorkerError::Transient(error.to_string()),
        }
    }
}

impl Assignment {
    /// Runs until the group's files are all uploaded, the group is reassigned, or the migration ends.
    async fn run(self) {
        let cancel_guard = self.stop.clone().drop_guard();
        self.worker.context.metrics.set_last_error("");
        while !self.stop.is_cancelled() {
            let result = tokio::select! {
                () = self.stop.cancelled() => break,
                result = self.step() => result,
            };
            match result {
                Ok(()) => {}
                Err(WorkerError::Cancelled) => break,
                Err(WorkerError::Transient(reason)) => {
                    tracing::debug!(
                        migration = self.key.0,
                        gid = self.key.1,
                        reason,
                        "worker step did not complete; will retry"
                    );
                    self.worker.context.metrics.set_last_error(&reason);
                    sleep(RETRY_DELAY).await;
                }
                Err(WorkerError::Permanent(failure)) => {
                    let (id, gid, _) = self.key;
                    warn!(
                        migration = id,
                        gid,
                        code = failure.code,
                        message = failure.message,
                        "this node cannot dump or upload the group; reporting the failure to the controller"
                    );
                    let failed = GroupFailed { gid, failure: Some(failure) };
                    let _ = self.propose(Kind::GroupFailed(failed)).await;
                    sleep(RETRY_DELAY).await;
                }
            }
        }
        drop(cancel_guard);
    }

    fn classify_dump_error(&self, error: &DumpError, job: &Job) -> WorkerError {
        if matches!(error, DumpError::Cancelled) {
            return WorkerError::Cancelled;
        }
        let node = self.worker.node();
        let code = error.code().to_owned();
        let message = format!("node {node}: {error}");
        WorkerError::Permanent(JobFailure {
            code,
            phase: job.state,
            message,
            retryable: error.is_retryable(),
        })
    }

    fn on_target_error(&self, job: &Job, error: &ObjstoreError) -> WorkerError {
        let mut health = self.target_health.lock();
        let classified = health.on_error(job, error);
        if let (WorkerError::Transient(_), Some(since)) = (&classified, health.failing_since) {
            schedule::report_stall(&self.worker.context, job, error, since.elapsed());
        }
        classified
    }

    async fn propose(&self, kind: Kind) -> Result<(), JobRpcError> {
        let (id, _, assignment) = self.key;
        let command = Command { id, epoch: assignment.into(), kind: Some(kind) };
        self.worker.context.job_client.propose(command).await.map(drop)
    }

    /// Does the work that the job's current state allows, then waits briefly for the job to change.
    async fn step(&self) -> Result<(), WorkerError> {
        let (id, gid, _) = self.key;
        let mut jobs_rx = self.worker.context.jobs.watch();
        let job = jobs_rx.borrow_and_update().jobs.get(&id).cloned();
        let job = job.ok_or(WorkerError::Cancelled)?;
        let group = job.group(gid).ok_or(WorkerError::Cancelled)?;
        if !group.plan_complete {
            return self.plan(&job).await;
        }
        let files = self.fetch_files().await?;
        match job.state() {
            JobState::Dump => self.dump(&job, &files).await,
            JobState::Upload => self.upload(&job, &files).await,
            _ => {
                let _ = timeout(POLL_INTERVAL, jobs_rx.changed()).await;
                Ok(())
            }
        }
    }

    /// Fetches the group's files from the controller, and updates the target's health with their upload
    /// progress.
    async fn fetch_files(&self) -> Result<Vec<DumpFile>, WorkerError> {
        let (id, gid, _) = self.key;
        let mut files = self.worker.context.job_client.files(id).await?;
        files.retain(|file| file.gid == gid);
        self.target_health.lock().observe_progress(&files);
        Ok(files)
    }

    async fn plan(&self, job: &Job) -> Result<(), WorkerError> {
        let (_, gid, _) = self.key;
        let freeze_until = job.options.unwrap_or_default().freeze_until();
        if freeze_until == FreezeUntil::Pinned && job.group(gid).is_some_and(|group| !group.is_pinned()) {
            let result = dumper::get_or_create_checkpoint(&self.worker.context, job, GroupId(gid)).await;
            result.map_err(|error| self.classify_dump_error(&error, job))?;
            // Planning and dumping read all the data. Report the checkpoint first, and leave the disk and the
            // CPU to the other checkpoints until the thaw, so that writers wait for neither.
            self.propose(Kind::FilesPlanned(FilesPlanned { gid, ..FilesPlanned::default() })).await?;
            self.wait_for_job(|job| !job.holds_freeze()).await;
        }
        let plan = dumper::plan_files(&self.worker.context, job, GroupId(gid), &self.stop).await;
        let plan = plan.map_err(|error| self.classify_dump_error(&error, job))?;
        let from = job.group(gid).map_or(0, |group| group.files_planned as usize);
        let remaining = plan.get(from..).unwrap_or_default();
        let mut batches = remaining.chunks(limits::FILES_PER_COMMAND_MAX).peekable();
        let mut offset = from;
        loop {
            let files = batches.next().unwrap_or_default().to_vec();
            let count = files.len();
            let last = batches.peek().is_none();
            let planned =
                FilesPlanned { gid, offset: u32::try_from(offset).unwrap_or(u32::MAX), files, last };
            self.propose(Kind::FilesPlanned(planned)).await?;
            offset += count;
            if last {
                break;
            }
        }
        info!(migration = job.id, gid, files = plan.len(), "group planned");
        self.wait_for_job(|job| job.group(gid).is_some_and(|group| group.plan_complete)).await;
        Ok(())
    }

    /// Dumps every file of the group that is not in the staging area. That includes files that the job lists
    /// as dumped, by another node or on a disk since replaced: after the thaw it may be too late to dump
    /// them.
    async fn dump(&self, job: &Job, files: &[DumpFile]) -> Result<(), WorkerError> {
        let staging = &self.worker.context.staging;
        let is_staged = |file: &DumpFile| {
            file.meta.as_ref().is_some_and(|meta| staging.has_file(job.dump_id(), file.index, meta.length))
        };
        let missing = files.iter().filter(|file| !is_staged(file));
        let dumps = missing.map(|file| self.dump_file(job, file).boxed());
        let concurrency = CONCURRENT_DUMPS_MAX * FILE_PERMITS + CONCURRENT_RECORDS_MAX;
        stream::iter(dumps.collect::<Vec<_>>()).buffer_unordered(concurrency).try_collect::<()>().await?;
        // Other groups may take hours. Wait here instead of starting another step, which would fetch the
        // files of all groups from the controller again.
        while !self.wait_for_job(|job| job.state() != JobState::Dump).await && files.iter().all(is_staged) {}
        Ok(())
    }

    fn dump_key(&self, job: &Job) -> Result<Option<&BackupKey>, WorkerError> {
        if let Some(key) = self.dump_key.get() {
            return Ok(key.as_ref());
        }
        let key = target::dump_key(&self.worker.context.env, job).map_err(|error| {
            let message = format!("node {}: {error}", self.worker.node());
            WorkerError::Permanent(JobFailure { message, ..target::job_failure(&error, job.state()) })
        })?;
        Ok(self.dump_key.get_or_init(|| key).as_ref())
    }

    /// Dumps one file, and records its metadata in the job.
    async fn dump_file(&self, job: &Job, file: &DumpFile) -> Result<(), WorkerError> {
        let key = self.dump_key(job)?;
        let permit = self.dump_permits.acquire_many(permits_for(file.planned_bytes)).await;
        let meta = dumper::dump_file(&self.worker.context, job, file, key, &self.stop).await;
        drop(permit);
        let meta = meta.map_err(|error| self.classify_dump_error(&error, job))?;
        self.worker.context.metrics.set_last_error("");
        self.propose(Kind::FileDumped(FileDumped { file: file.index, meta: Some(meta) })).await?;
        Ok(())
    }

    /// Uploads the group's remaining files concurrently.
    ///
    /// The uploader admits `2 * parallel_parts` files per node. The others wait to be recorded in the job.
    async fn upload(&self, job: &Job, files: &[DumpFile]) -> Result<(), WorkerError> {
        let gid = self.key.1;
        let uploader = self.worker.uploader(job);
        let uploader = uploader.map_err(|error| self.on_target_error(job, &error))?;
        let parallel_parts = job.options.unwrap_or_default().with_defaults().parallel_parts as usize;
        let concurrency = 2 * parallel_parts + CONCURRENT_RECORDS_MAX;
        let remaining = files.iter().filter(|file| file.stage() != FileStage::Done);
        let uploads: Vec<_> = remaining.map(|file| self.upload_file(&uploader, job, file).boxed()).collect();
        stream::iter(uploads).buffer_unordered(concurrency).try_collect::<()>().await?;
        self.wait_for_job(|job| job.group(gid).is_none_or(|group| group.files_done >= group.files_planned))
            .await;
        Ok(())
    }

    async fn upload_file(
        &self,
        uploader: &FileUploader,
        job: &Job,
        file: &DumpFile,
    ) -> Result<(), WorkerError> {
        let id = job.dump_id();
        let assignment = self.key.2;
        let staging = &self.worker.context.staging;
        let length = file.meta.as_ref().map_or(0, |meta| meta.length);
        if !staging.has_file(id, file.index, length) {
            self.dump_file(job, file).await?;
        }
        match uploader.upload(job, file, assignment, &self.stop).await {
            Ok(()) => {}
            Err(UploadError::JobRpc(error)) => return Err(error.into()),
            Err(error @ UploadError::NotDumped(_)) => return Err(WorkerError::Transient(error.to_string())),
            Err(UploadError::Store(error)) => {
                if matches!(error, ObjstoreError::LocalCorrupt { .. }) {
                    warn!(
                        migration = id,
                        file = file.index,
                        %error,
                        "local dump file is corrupt; dumping it again"
                    );
                    let _ = staging.remove(id, file.index);
                }
                if matches!(error, ObjstoreError::Misconfigured { .. }) {
                    // An open target keeps its region and its CAs, so the next step opens it again.
                    self.worker.uploader.lock().take();
                }
                // Refresh the progress first: uploads that succeeded since the last failure reset the failure
                // count.
                self.fetch_files().await?;
                return Err(self.on_target_error(job, &error));
            }
        }
        self.worker.context.metrics.set_last_error("");
        if !job.options.as_ref().is_some_and(|options| options.keep_files) {
            // Free the disk space now that the file is uploaded. Even an unlink can block on a busy disk.
            let staging = staging.clone();
            let index = file.index;
            let _ = dumper::run_blocking(move || staging.remove(id, index)).await;
        }
        Ok(())
    }

    /// Waits up to [`POLL_INTERVAL`] until the cached job satisfies `condition` or is deleted. Returns
    /// `false` on timeout. The cache lags behind the controller, so without this wait the next step could
    /// repeat finished work.
    async fn wait_for_job(&self, condition: impl Fn(&Job) -> bool) -> bool {
        let id = self.key.0;
        let mut jobs_rx = self.worker.context.jobs.watch();
        let wait = jobs_rx.wait_for(|cached| cached.jobs.get(&id).is_none_or(&condition));
        timeout(POLL_INTERVAL, wait).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::{JobFreeze, MultipartUpload};

    use super::*;

    #[test]
    fn target_errors_become_permanent_without_progress() {
        let busy = ObjstoreError::Busy { operation: String::new(), message: String::new() };
        let sent = |parts_done| DumpFile {
            upload: Some(MultipartUpload { parts_done, ..MultipartUpload::default() }),
            ..DumpFile::default()
        };
        let mut health = TargetHealth::default();
        for parts in 1..4 {
            health.observe_progress(&[sent(parts)]);
            let is_retried = (1..TARGET_FAILURES_MAX)
                .all(|_| matches!(health.on_error(&Job::default(), &busy), WorkerError::Transient(_)));
            assert!(is_retried, "progress to {parts} parts resets the failure count");
        }
        health.observe_progress(&[sent(1)]);
        let WorkerError::Permanent(failure) = health.on_error(&Job::default(), &busy) else {
            panic!("uploading the same parts again must not count as progress");
        };
        assert!(
            failure.message.ends_with("stopped retrying after 240 attempts without progress"),
            "{failure:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn target_errors_time_out_sooner_while_frozen() {
        let busy = ObjstoreError::Busy { operation: String::new(), message: String::new() };
        let frozen = Job { freeze: Some(JobFreeze::default()), ..Job::default() };
        let mut health = TargetHealth::default();
        for seconds in [29, 1] {
            assert!(matches!(health.on_error(&frozen, &busy), WorkerError::Transient(_)));
            sleep(Duration::from_secs(seconds)).await;
        }
        assert!(
            matches!(health.on_error(&Job::default(), &busy), WorkerError::Transient(_)),
            "the timeout applies only while frozen"
        );
        assert!(matches!(health.on_error(&frozen, &busy), WorkerError::Permanent(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn upload_waits_a_day_for_credentials_unless_writes_are_blocked() {
        let cause = flotilla_objstore::Cause::UnknownKey;
        let denied = ObjstoreError::Denied { operation: String::new(), message: String::new(), cause };
        let job = Job { state: JobState::Upload.into(), ..Job::default() };
        let frozen = Job { freeze: Some(JobFreeze::default()), ..job.clone() };
        let mut health = TargetHealth::default();
        let mut waits = |job: &Job| matches!(health.on_error(job, &denied), WorkerError::Transient(_));
        assert!((0..2 * TARGET_FAILURES_MAX).all(|_| waits(&job)));
        sleep(Duration::from_secs(23 * 3600)).await;
        assert!(waits(&job) && !waits(&frozen));
        sleep(Duration::from_secs(3600)).await;
        assert!(!waits(&job));
    }

    #[test]
    fn job_refusals_map_to_worker_errors() {
        let refused = |code| JobRpcError::Refused { code, message: "files: too many".to_owned() };
        assert!(matches!(WorkerError::from(refused(ChangeCode::TooMany)), WorkerError::Permanent(_)));
        assert!(matches!(WorkerError::from(refused(ChangeCode::Refused)), WorkerError::Transient(_)));
        assert!(matches!(WorkerError::from(refused(ChangeCode::Fenced)), WorkerError::Cancelled));
    }
}
