//! Drives one restore from start to end, and streams its progress to the client.

use std::collections::BTreeMap;

use flotilla_dump::Manifest;
use flotilla_objstore::{ObjstoreError, RequestOptions, Target};
use flotilla_proto::restore_v1::{RestoreProgress, RunRequest};
use flotilla_types::GroupId;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::readers::{CONCURRENT_FILES_MAX, ReaderPool};
use super::steps::{RestoreRun, abandon_open_restore};
use super::{RestoreError, continuous, users};
use crate::BackupContext;
use crate::target;

/// The maximum number of groups that import files concurrently.
const CONCURRENT_GROUPS_MAX: usize = 128;

type ImportFuture<'a> = BoxFuture<'a, Result<(), RestoreError>>;

/// Spawns a restore, or abandons the open one if the request says so, and returns a channel of its progress.
/// The task continues if the receiver is dropped, and holds `permit` until it ends.
pub fn start(
    context: BackupContext,
    request: RunRequest,
    permit: Option<OwnedSemaphorePermit>,
) -> mpsc::Receiver<RestoreProgress> {
    let (progress, receiver) = mpsc::channel(16);
    let spawner = context.env.spawner.clone();
    spawner.spawn(async move {
        let _permit = permit;
        let reporter = ProgressReporter::new(progress.clone());
        let result = if request.abandon {
            abandon(&context, request.force).await
        } else {
            run(&context, request, &reporter).await
        };
        // The client has stopped waiting for a restore that the controller's leader drives.
        if progress.is_closed()
            && result.as_ref().is_err_and(|error| error.code() == ObjstoreError::Cancelled.code())
        {
            return;
        }
        let last = result.unwrap_or_else(|error| {
            tracing::warn!(event = "restore_failed", code = error.code(), "the restore failed: {error}");
            let failure_code = error.code().to_owned();
            let failure = error.to_string();
            RestoreProgress { failure_code, failure, retryable: error.is_retryable(), ..reporter.current() }
        });
        let _ = progress.send(last).await;
    });
    receiver
}

async fn abandon(context: &BackupContext, force: bool) -> Result<RestoreProgress, RestoreError> {
    if !force {
        Box::pin(continuous::check_not_following(context)).await?;
    }
    abandon_open_restore(context, "an operator abandoned it").await?;
    tracing::info!("restore abandoned on request");
    Ok(RestoreProgress { phase: "abandoned".to_owned(), done: true, ..RestoreProgress::default() })
}

/// Returns the location of the dump that `request` names.
pub(super) fn location(request: &RunRequest) -> target::RequestedLocation {
    let RunRequest { url, credentials, external_id, .. } = request.clone();
    target::RequestedLocation { url, credentials, external_id }
}

async fn run(
    context: &BackupContext,
    request: RunRequest,
    reporter: &ProgressReporter,
) -> Result<RestoreProgress, RestoreError> {
    reporter.enter_phase("check").await;
    if request.promote {
        return Box::pin(continuous::promote(context, &request, reporter)).await;
    }
    if request.follow || request.at_ms != 0 {
        return Box::pin(continuous::restore(context, &request, reporter)).await;
    }
    let target = target::open_location(&context.env, &location(&request), RequestOptions::default())?;
    let manifest = match target.get_manifest().await {
        Err(ObjstoreError::NotFound { .. }) => {
            if !Box::pin(continuous::exists(&target)).await? {
                return Err(RestoreError::NoManifest(request.url));
            }
            return Box::pin(continuous::restore(context, &request, reporter)).await;
        }
        manifest => manifest?,
    };
    reporter.set_totals(&manifest);
    target.check_lengths(&manifest).await?;
    let rules = users::rules_of(manifest.access.as_ref())?;
    let mut done = Box::pin(load(context, request, &target, manifest, reporter)).await?;
    if let Some(rules) = &rules {
        done.notes = users::notes(context, rules).await;
    }
    Ok(done)
}

/// Opens, imports and publishes the restore of `manifest`, as far as that has not been done.
async fn load(
    context: &BackupContext,
    request: RunRequest,
    target: &Target,
    manifest: Manifest,
    reporter: &ProgressReporter,
) -> Result<RestoreProgress, RestoreError> {
    reporter.enter_phase("open").await;
    let restore = RestoreRun::open(context, manifest, &request.url).await?;
    if restore.was_published() {
        restore.importer().await_served().await?;
        return Ok(RestoreProgress {
            phase: "already restored".to_owned(),
            done: true,
            ..reporter.current()
        });
    }
    let readers = ReaderPool::new(restore.importer(), request, target);
    match import_and_publish(&restore, &readers, reporter).await {
        Err(error) if error.is_permanent() => roll_back(&restore, reporter, error).await,
        // The publish command, which completes the restore, may have been applied, so do not report the
        // restore as still open.
        Err(error) if reporter.current().phase == "publish" => Err(error),
        result => result.map_err(|error| RestoreError::LeftOpen(error.into())),
    }
}

/// Abandons the restore after a permanent error, which leaves the cluster empty. Succeeds instead if another
/// driver has published the same restore in the meantime.
async fn roll_back(
    restore: &RestoreRun,
    reporter: &ProgressReporter,
    error: RestoreError,
) -> Result<RestoreProgress, RestoreError> {
    let abandoned = restore.abandon(&error.to_string()).await;
    if abandoned.is_err() && restore.wait_published().await {
        restore.importer().await_served().await?;
        return Ok(RestoreProgress { phase: "done".to_owned(), done: true, ..reporter.current() });
    }
    tracing::warn!(%error, "restore abandoned after a permanent error");
    abandoned.and(Err(error))
}

async fn import_and_publish(
    restore: &RestoreRun,
    readers: &ReaderPool<'_>,
    reporter: &ProgressReporter,
) -> Result<RestoreProgress, RestoreError> {
    reporter.enter_phase("restore").await;
    let cluster = &restore.manifest().cluster;
    let files = restore.manifest().files.len();
    tracing::info!(event = "restore_started", files, "a restore started from a backup of cluster {cluster}");
    import_all_files(restore, readers, reporter).await?;
    reporter.enter_phase("count").await;
    let keys = restore.verify().await?;
    if let Some(rules) = users::rules_of(restore.manifest().access.as_ref())? {
        users::import(&restore.importer().context, &rules).await?;
    }
    reporter.enter_phase("publish").await;
    restore.publish().await?;
    let files_read_by_leaders = readers.delegated_files();
    tracing::info!(
        event = "restore_finished",
        files_read_by_leaders,
        "the restore has published {keys} keys"
    );
    Ok(RestoreProgress { phase: "done".to_owned(), keys, done: true, ..reporter.current() })
}

/// Imports the files of all groups concurrently. A group commits and applies its batches serially, so
/// importing in manifest order would leave the other groups idle.
pub(super) async fn import_all_files(
    restore: &RestoreRun,
    readers: &ReaderPool<'_>,
    reporter: &ProgressReporter,
) -> Result<(), RestoreError> {
    let importer = restore.importer();
    // The futures are boxed because the compiler otherwise cannot prove that a future borrowing the iterated
    // items is `Send`.
    let mut groups: BTreeMap<Option<GroupId>, Vec<ImportFuture<'_>>> = BTreeMap::new();
    for (file, index) in restore.manifest().files.iter().zip(0..) {
        let gid = importer.target_shards(file).next().map(|shard| importer.config.owner(shard));
        groups.entry(gid).or_default().push(Box::pin(async move {
            // This future is large. Boxing it allocates only once the file starts, not for thousands of
            // queued files.
            Box::pin(readers.import_file(index, file)).await?;
            reporter.file_imported(file.length).await;
            Ok(())
        }));
    }
    let groups = groups.into_values().map(|files| run_concurrently(files, CONCURRENT_FILES_MAX)).collect();
    run_concurrently(groups, CONCURRENT_GROUPS_MAX).await
}

fn run_concurrently(imports: Vec<ImportFuture<'_>>, concurrency: usize) -> ImportFuture<'_> {
    Box::pin(stream::iter(imports).buffer_unordered(concurrency).try_collect())
}

/// Tracks the progress of a restore and streams it to the client.
pub(super) struct ProgressReporter {
    progress: Mutex<RestoreProgress>,
    sender: mpsc::Sender<RestoreProgress>,
}

impl ProgressReporter {
    pub(super) fn new(sender: mpsc::Sender<RestoreProgress>) -> Self {
        Self { progress: Mutex::default(), sender }
    }

    /// Reports `progress` if it is new. Returns whether the client is still connected.
    pub(super) async fn replace(&self, progress: RestoreProgress) -> bool {
        if self.current() != progress {
            *self.progress.lock() = progress;
            self.report().await;
        }
        !self.sender.is_closed()
    }

    fn set_totals(&self, manifest: &Manifest) {
        let mut progress = self.progress.lock();
        progress.files_total = manifest.files.len() as u64;
        progress.bytes_total = manifest.bytes;
        progress.keys = manifest.sums.keys();
    }

    pub(super) fn current(&self) -> RestoreProgress {
        self.progress.lock().clone()
    }

    async fn enter_phase(&self, phase: &str) {
        phase.clone_into(&mut self.progress.lock().phase);
        self.report().await;
    }

    async fn file_imported(&self, bytes: u64) {
        {
            let mut progress = self.progress.lock();
            progress.files += 1;
            progress.bytes += bytes;
        }
        self.report().await;
    }

    // A send error is ignored: the restore continues if the client has disconnected.
    async fn report(&self) {
        let progress = self.current();
        let _ = self.sender.send(progress).await;
    }
}
