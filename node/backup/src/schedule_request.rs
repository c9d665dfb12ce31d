//! Prepares a request to change the backup schedule, on the controller's leader: merges it with the current
//! schedule, and claims the prefix.

use std::time::Duration;

use flotilla_cloud_migration::{BackupSchedule, Backups, JobFailure, Refusal};
use flotilla_objstore::ObjstoreError;
use flotilla_proto::migration_v1::{ChangeCode, ChangeResponse, SetScheduleRequest};
use flotilla_shardctrler::ShardCtrler;
use flotilla_types::cluster_version::THIRD;
use tokio::time::timeout;
use tracing::warn;

use super::archive;
use super::claim::{ClaimError, Intent, claim};
use super::target::record_key;
use crate::BackupContext;

/// How long a request waits for the target. Each backup and each point checks the claim again.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a takeover waits for the target.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the schedule that `request` asks for, or `None` for its removal.
///
/// # Errors
/// Fails if the result is invalid. An oversized request must not reach the log.
pub fn merge(
    context: &BackupContext,
    backups: &Backups,
    request: &SetScheduleRequest,
) -> Result<Option<BackupSchedule>, Refusal> {
    let Some(change) = &request.schedule else {
        if request.take_over || !request.reset.is_empty() {
            return Err(Refusal::invalid(
                "schedule: it is required with reset and take_over, but may be empty",
            ));
        }
        return Ok(None);
    };
    let mut schedule = backups.schedule.clone().unwrap_or_default().changed(change, &request.reset)?;
    record_key(&context.env, schedule.target.as_mut());
    schedule.validate()?;
    Ok(Some(schedule))
}

/// Claims the prefix of `schedule`. Returns the response if the schedule must not be set.
pub async fn refuse_target(
    context: &BackupContext,
    state: &ShardCtrler,
    schedule: &BackupSchedule,
    take_over: bool,
) -> Option<ChangeResponse> {
    let cutover = state.backups().cutover_state();
    // The controller refuses the schedule then.
    if cutover.is_active() || cutover.needs_fence() {
        return None;
    }
    if take_over && state.latest_config().cluster_version < THIRD {
        let message = "a takeover needs cluster version 3; upgrade all nodes and run `flotilla ctl finalize`";
        return Some(refusal(ChangeCode::Refused, message.to_owned()));
    }
    if take_over && state.latest_restore().is_some_and(|restore| restore.is_open()) {
        let message = "this cluster is a standby or is being restored; take the prefix over once it serves";
        return Some(refusal(ChangeCode::Refused, message.to_owned()));
    }
    let (intent, limit) =
        if take_over { (Intent::TakeOver, TAKEOVER_TIMEOUT) } else { (Intent::Check, CLAIM_TIMEOUT) };
    let claimed = async { claim(context, &archive::open(&context.env, schedule)?, schedule, intent).await };
    match timeout(limit, Box::pin(claimed)).await {
        Ok(Err(error @ ClaimError::Target(ObjstoreError::Key(_)))) if !take_over => {
            let message = format!(
                "{error}. If the backups there have another key, --take-over leaves them as they are"
            );
            Some(failed(ChangeCode::Invalid, JobFailure { message, ..error.to_failure() }))
        }
        Ok(Err(error)) if is_permanent(&error) => Some(failed(ChangeCode::Invalid, error.to_failure())),
        Ok(Err(error)) if take_over => Some(failed(ChangeCode::Refused, error.to_failure())),
        Err(_) if take_over => {
            let message = format!("the takeover did not finish within {} s; repeat it", limit.as_secs());
            Some(refusal(ChangeCode::Refused, message))
        }
        _ => None,
    }
}

/// Tells the standbys if the change from `old` to `new` has ended a continuous backup, so that they do not
/// take the lack of points for the loss of this cluster.
pub async fn announce_end(
    context: &BackupContext,
    old: Option<&BackupSchedule>,
    new: Option<&BackupSchedule>,
) {
    let is_continuous = |schedule: &&BackupSchedule| schedule.point_interval_ms > 0;
    let Some(old) = old.filter(is_continuous) else { return };
    if new.filter(is_continuous).is_some_and(|new| new.url() == old.url()) {
        return;
    }
    let announce = async {
        let target = archive::open(&context.env, old)?;
        // A write could create a bucket or directory that is lost.
        if target.next_chain().await? > 1 {
            claim(context, &target, old, Intent::Check).await?;
            target.put_end().await?;
        }
        Ok::<(), ClaimError>(())
    };
    if !matches!(
        timeout(CLAIM_TIMEOUT, Box::pin(announce)).await,
        Ok(Ok(()) | Err(ClaimError::Foreign { .. }))
    ) {
        warn!(url = old.url(), "cannot record the end of the continuous backup in its location");
    }
}

/// Returns whether no backup could succeed until an operator acts.
fn is_permanent(error: &ClaimError) -> bool {
    use ObjstoreError::{Credentials, Invalid, Key, Misconfigured};
    matches!(
        error,
        ClaimError::Foreign { .. }
            | ClaimError::Target(Invalid(_) | Key(_) | Credentials(_) | Misconfigured { .. })
    )
}

/// Returns the response that refuses a request.
pub fn refusal(code: ChangeCode, message: String) -> ChangeResponse {
    ChangeResponse { code: code.into(), message, ..ChangeResponse::default() }
}

/// Returns the response that refuses a request because of `failure`.
pub fn failed(code: ChangeCode, failure: JobFailure) -> ChangeResponse {
    ChangeResponse { failure: Some(failure.clone()), ..refusal(code, failure.message) }
}
