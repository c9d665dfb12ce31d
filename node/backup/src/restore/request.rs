//! Handles the request for a restore, on any node. For a single dump, it also runs the steps.

use flotilla_cloud_migration::command::{RestoreAction, RestoreStep};
use flotilla_cloud_migration::{RestoreOutcome, RestorePhase, RestoreRecord};
use flotilla_objstore::{ObjstoreError, RequestOptions};
use flotilla_proto::ctrl_v1::AccessRules;
use flotilla_proto::restore_v1::{RestoreProgress, RunRequest};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tracing::{info, warn};

use super::dump::Dump;
use super::importer::Importer;
use super::progress::ProgressReporter;
use super::{RestoreError, continuous, location, promotion, steps, users};
use crate::BackupContext;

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
        let result = run(&context, &request, &reporter).await;
        // The client has stopped waiting for a restore that the controller's leader drives.
        if progress.is_closed()
            && result.as_ref().is_err_and(|error| error.code() == ObjstoreError::Cancelled.code())
        {
            return;
        }
        let last = result.unwrap_or_else(|error| {
            warn!(event = "restore_failed", code = error.code(), "the restore failed: {error}");
            let failure_code = error.code().to_owned();
            let failure = error.to_string();
            RestoreProgress { failure_code, failure, retryable: error.is_retryable(), ..reporter.current() }
        });
        let _ = progress.send(last).await;
    });
    receiver
}

async fn run(
    context: &BackupContext,
    request: &RunRequest,
    reporter: &ProgressReporter,
) -> Result<RestoreProgress, RestoreError> {
    if context.topology.bootstrap().id() == 0 {
        return Err(RestoreError::Refused(context.topology.waiting_reason().unwrap_or_default()));
    }
    if request.abandon {
        if !request.force {
            Box::pin(continuous::check_not_following(context)).await?;
        }
        let reason = "an operator abandoned it".to_owned();
        let action = RestoreAction { step: RestoreStep::Abandon.into(), reason, ..RestoreAction::default() };
        steps::propose_step(context, action).await?;
        info!("restore abandoned on request");
        return Ok(reporter.done(RestorePhase::Abandoned));
    }
    reporter.enter_phase(RestorePhase::Check).await;
    if request.promote {
        return Box::pin(promotion::promote(context, request, reporter)).await;
    }
    if !request.follow && request.at_ms == 0 {
        match Dump::open(context, location(request), RequestOptions::default()).await {
            Err(RestoreError::NoManifest(_)) if Box::pin(continuous::exists(context, request)).await? => {}
            dump => return Box::pin(restore_dump(context, request, &dump?, reporter)).await,
        }
    }
    Box::pin(continuous::restore(context, request, reporter)).await
}

/// Takes all steps of the restore of a dump. Each skips what an earlier request has done.
async fn restore_dump(
    context: &BackupContext,
    request: &RunRequest,
    dump: &Dump,
    reporter: &ProgressReporter,
) -> Result<RestoreProgress, RestoreError> {
    reporter.set_totals(&dump.manifest);
    dump.target.check_lengths(&dump.manifest).await?;
    let rules = users::rules_of(dump.manifest.access.as_ref())?;
    Box::pin(users::check(context, request, rules.as_ref())).await?;

    reporter.enter_phase(RestorePhase::Open).await;
    let id = dump.restore_id();
    let url = dump.location.url.clone();
    let source = dump.manifest.cluster.clone();
    let opened =
        steps::open(context, RestoreAction { restore: id, url, source, ..RestoreAction::default() }).await?;
    let importer = Importer::new(context, id, opened.config).await?;
    if opened.is_published {
        return steps::finish(&importer, rules, reporter.done(RestorePhase::AlreadyRestored)).await;
    }
    // The config cannot change while the restore is open.
    if importer.config.num > opened.config {
        return Err(RestoreError::Refused(format!(
            "the restore opened at config {} has ended, and the cluster is now at config {}; run `flotilla \
             restore` again",
            opened.config, importer.config.num
        )));
    }
    let files_read_by_leaders =
        match Box::pin(load_and_publish(&importer, dump, rules.as_ref(), reporter)).await {
            Err(error) if error.is_permanent() => {
                roll_back(&importer, error).await?;
                return steps::finish(&importer, rules, reporter.done(RestorePhase::Done)).await;
            }
            result => result?,
        };
    let done = steps::finish(&importer, rules, reporter.done(RestorePhase::Done)).await?;
    info!(event = "restore_finished", files_read_by_leaders, "the restore has published {} keys", done.keys);
    Ok(done)
}

/// Returns the number of files that the leaders of the groups have read.
async fn load_and_publish(
    importer: &Importer,
    dump: &Dump,
    rules: Option<&AccessRules>,
    reporter: &ProgressReporter,
) -> Result<u64, RestoreError> {
    let load = async {
        steps::open_groups(importer, importer.config.num).await?;
        let cluster = &dump.manifest.cluster;
        let files = dump.manifest.files.len();
        info!(event = "restore_started", files, "a restore started from a backup of cluster {cluster}");
        let delegated_files = dump.load(importer, reporter).await?;
        if let Some(rules) = rules {
            users::import(&importer.context, rules).await?;
        }
        Ok(delegated_files)
    };
    let delegated_files = load.await.map_err(RestoreError::left_open)?;
    // The next command may be applied even if it fails, so its error must not say that the restore is open.
    reporter.enter_phase(RestorePhase::Publish).await;
    steps::publish(importer).await?;
    Ok(delegated_files)
}

/// Abandons the restore after a permanent error, which leaves the cluster empty, and returns that error.
/// Succeeds instead if another node has published the same restore in the meantime.
async fn roll_back(importer: &Importer, error: RestoreError) -> Result<(), RestoreError> {
    let abandoned = steps::abandon(importer, &error.to_string()).await;
    let is_published =
        |record: RestoreRecord| record.id == importer.id && record.outcome() == RestoreOutcome::Published;
    if matches!(abandoned, Err(RestoreError::Refused(_)))
        && steps::latest(&importer.context).await?.is_some_and(is_published)
    {
        return Ok(());
    }
    warn!(%error, "restore abandoned after a permanent error");
    abandoned.and(Err(error))
}
