//! The idempotent steps that begin and end a restore, at the controller and in the groups.

use std::time::Duration;

use flotilla_cloud_migration::command::{Command, Kind, RestoreAction, RestoreStep};
use flotilla_cloud_migration::{RestoreOutcome, RestoreRecord};
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_proto::ctrl_v1::AccessRules;
use flotilla_proto::migration_v1::ChangeResponse;
use flotilla_proto::restore_v1::RestoreProgress;
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_types::ShardId;
use tokio::time::{sleep, timeout};

use super::importer::Importer;
use super::{RestoreError, retry, users};
use crate::BackupContext;

/// How long to wait for a group to learn that the restore was abandoned.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for all groups to serve the data after it is published.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a group is polled while waiting for it to apply the outcome.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The controller's answer to [`open`].
pub struct Opened {
    /// The number of the config at which the restore was opened.
    pub config: u64,
    /// Whether an earlier request has already completed the restore.
    pub is_published: bool,
}

/// Opens or resumes a restore in the controller, which then creates no config until the restore ends.
///
/// # Errors
/// Returns [`RestoreError::Refused`] if the cluster is not empty or has another restore. The groups are
/// checked first, so that the refusal does not disturb a cluster that is in use.
pub async fn open(context: &BackupContext, action: RestoreAction) -> Result<Opened, RestoreError> {
    // In any other case the controller resumes the restore, or says which one is in the way.
    if latest(context).await?.is_none_or(|record| record.outcome() == RestoreOutcome::Abandoned) {
        let importer = Importer::new(context, action.restore, 0).await?;
        for gid in importer.groups() {
            importer.send_step(gid, Step::CheckEmpty(true)).await?;
        }
    }
    let response = propose_step(context, RestoreAction { step: RestoreStep::Open.into(), ..action }).await?;
    Ok(Opened { config: response.token, is_published: response.count > 0 })
}

/// Opens the restore in every group, at config number `config`. The groups then refuse client requests until
/// the restore is published or abandoned.
pub async fn open_groups(importer: &Importer, config: u64) -> Result<(), RestoreError> {
    for gid in importer.groups() {
        importer.send_step(gid, Step::Open(config)).await?;
    }
    Ok(())
}

/// Publishes the restore of a dump, which makes its data visible, with one controller command.
///
/// # Errors
/// Fails if this attempt is no longer open. The restore may be published despite a
/// [`RestoreError::GroupUnreachable`].
pub async fn publish(importer: &Importer) -> Result<(), RestoreError> {
    propose_step(&importer.context, fenced_action(importer, RestoreStep::Publish)).await.map(drop)
}

/// Abandons the restore of a dump, which resets every group to empty. Waits a limited time for each group.
///
/// # Errors
/// Returns [`RestoreError::Refused`] if the restore was published or another attempt is open.
pub async fn abandon(importer: &Importer, reason: &str) -> Result<(), RestoreError> {
    let action = RestoreAction { reason: reason.to_owned(), ..fenced_action(importer, RestoreStep::Abandon) };
    propose_step(&importer.context, action).await?;
    for gid in importer.groups() {
        // An unreachable group learns of the outcome when it comes back.
        let closed = async {
            while importer.import_position(gid, 0, ShardId(0)).await.is_ok() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(ABANDON_TIMEOUT, closed).await;
    }
    Ok(())
}

// The config number fences the command to this attempt: the restore may have been abandoned and reopened for
// the same dump, which gives it the same id.
fn fenced_action(importer: &Importer, step: RestoreStep) -> RestoreAction {
    let config = importer.config.num;
    RestoreAction { restore: importer.id, config, step: step.into(), ..RestoreAction::default() }
}

/// Waits until every group serves the published data. Returns `done` with notes on the backup's `rules`.
///
/// # Errors
/// Returns [`RestoreError::GroupUnreachable`] if a group does not respond or does not serve in time.
pub async fn finish(
    importer: &Importer,
    rules: Option<AccessRules>,
    mut done: RestoreProgress,
) -> Result<RestoreProgress, RestoreError> {
    let served = async {
        for gid in importer.groups() {
            loop {
                match importer.import_position(gid, 0, ShardId(0)).await {
                    Ok(position) if !position.published => sleep(POLL_INTERVAL).await,
                    // A group that refuses the query joined after the restore, and took no part in it.
                    Ok(_) | Err(RestoreError::Refused(_)) => break,
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    };
    let message =
        "the restore is published, but some groups do not serve it yet; they will catch up by themselves";
    timeout(PUBLISH_TIMEOUT, served).await.map_err(|_| ActionError(message.to_owned()))??;
    if let Some(rules) = &rules {
        done.notes = users::notes(&importer.context, rules).await;
    }
    Ok(done)
}

/// Returns the controller's record of the latest restore, by a linearizable read.
pub(super) async fn latest(context: &BackupContext) -> Result<Option<RestoreRecord>, RestoreError> {
    retry(context, || Box::pin(async { Ok(context.job_client.latest_restore().await?) })).await
}

pub(super) async fn propose_step(
    context: &BackupContext,
    action: RestoreAction,
) -> Result<ChangeResponse, RestoreError> {
    propose(context, Kind::Restore(action)).await
}

/// Proposes a command to the controller.
pub(super) async fn propose(context: &BackupContext, kind: Kind) -> Result<ChangeResponse, RestoreError> {
    let command = Command { id: 0, epoch: 0, kind: Some(kind) };
    retry(context, || Box::pin(async { Ok(context.job_client.propose(command.clone()).await?) })).await
}
