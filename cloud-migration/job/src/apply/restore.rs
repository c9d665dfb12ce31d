//! The state of a restore into this cluster. One command opens it, and one either publishes (completes,
//! making the data visible) or abandons it, atomically for all groups.

use crate::apply::{ApplyResult, truncate_utf8};
use crate::command::{RestoreAction, RestoreStep};
use crate::limits;
use crate::refusal::{CommandError, Refusal, RefusalKind, ensure};
use crate::restore::{RestoreOutcome, RestoreRecord};
use crate::store::JobStore;

/// Opens, publishes or abandons a restore. Each step is idempotent. The result's `token` is the restore's
/// config number, and its `count` is 1 if the restore is published.
pub(super) fn apply_step(
    store: &mut impl JobStore,
    request: &RestoreAction,
    clock_ms: u64,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let latest = store.latest_restore().cloned();
    let updated = match RestoreStep::try_from(request.step) {
        Ok(RestoreStep::Open) => open(store, request, latest.as_ref(), now_ms)?,
        Ok(RestoreStep::Publish) => {
            let restore = matching_restore(request, latest)?;
            ensure(restore.standby.is_none(), || "step: a standby must be promoted".to_owned())?;
            publish(restore, clock_ms)?
        }
        Ok(RestoreStep::Abandon) => {
            abandon(store, matching_restore(request, latest)?, &request.reason, now_ms)?
        }
        Err(_) => return Err(Refusal::invalid(format!("step: {} is unknown", request.step)).into()),
    };
    let token = updated.config;
    let count = u64::from(updated.outcome() == RestoreOutcome::Published);
    if store.latest_restore() != Some(&updated) {
        store.set_latest_restore(updated);
    }
    Ok(ApplyResult { token, count, ..ApplyResult::default() })
}

fn open(
    store: &impl JobStore,
    request: &RestoreAction,
    latest: Option<&RestoreRecord>,
    now_ms: u64,
) -> Result<RestoreRecord, Refusal> {
    ensure(request.restore != 0, || "restore: the id must not be 0".to_owned())?;
    let url = &request.url;
    let max = limits::URL_BYTES_MAX;
    ensure(url.len() <= max, || format!("url: {} bytes, the limit is {max}", url.len()))?;
    let standby = request.standby.as_deref().map(super::standby::initial).transpose()?;
    if let (Some(latest), Some(standby)) = (latest, &standby)
        && latest.is_same_request(url, standby)
    {
        let mut resumed = latest.clone();
        if let Some(own) = resumed.standby.as_mut().filter(|_| latest.is_open()) {
            own.credentials.clone_from(&standby.credentials);
        }
        return Ok(resumed);
    }
    match latest {
        // A standby's id is random, so this is a delayed copy of the command that opened it.
        Some(latest) if latest.id == request.restore && standby.is_some() => return Ok(latest.clone()),
        Some(latest) if latest.outcome() == RestoreOutcome::Abandoned => {}
        Some(latest) if latest.id == request.restore => return Ok(latest.clone()),
        Some(latest) => {
            let message = match latest.is_open() {
                true => format!(
                    "another restore, from {}, is in progress; finish it, or abandon it with --abandon",
                    latest.url
                ),
                false => {
                    format!("this cluster was restored from {}: restore into an empty cluster", latest.url)
                }
            };
            return Err(Refusal::new(RefusalKind::Conflict(0), message));
        }
        None => {}
    }
    if let Some(active) = store.jobs().values().find(|job| !job.state().is_terminal()) {
        let message =
            format!("migration {} is still running ({}); cancel it first", active.id, active.state());
        return Err(Refusal::new(RefusalKind::Conflict(active.id), message));
    }
    // Groups may still be frozen, and abandoning the restore would create a config in spite of the pause.
    if let Some(ended) = store.jobs().values().find(|job| job.pauses_moves) {
        let id = ended.id;
        let state = ended.state();
        let message = format!("migration {id} has ended ({state}), but its freeze has not; retry shortly");
        return Err(Refusal::refused(message));
    }
    let cluster = store.cluster();
    if cluster.groups.is_empty() {
        return Err(Refusal::invalid("no group has joined, so the data has nowhere to go; join one first"));
    }
    if cluster.settled < cluster.config {
        let config = cluster.config;
        let settled = cluster.settled;
        let message =
            format!("config {config} is not settled yet (all groups have settled {settled}); retry shortly");
        return Err(Refusal::refused(message));
    }
    Ok(RestoreRecord {
        id: request.restore,
        outcome: RestoreOutcome::Open.into(),
        config: cluster.config,
        fresh_config: 0,
        url: url.clone(),
        source: truncate_utf8(&request.source, limits::IDENTIFIER_BYTES_MAX),
        reason: String::new(),
        opened_ms: now_ms,
        ended_ms: 0,
        standby,
    })
}

/// Returns the restore that `request` refers to. Id 0 matches any open restore. All attempts to restore one
/// dump share an id, so the config number must match too. This fences a driver (the node that coordinates the
/// restore) that has not noticed that its attempt was abandoned and a new one started.
fn matching_restore(
    request: &RestoreAction,
    latest: Option<RestoreRecord>,
) -> Result<RestoreRecord, Refusal> {
    let matches_any = request.restore == 0;
    let found = latest.filter(|latest| latest.id == request.restore || (matches_any && latest.is_open()));
    let missing = if matches_any && request.step == i32::from(RestoreStep::Abandon) {
        "there is no open restore to abandon"
    } else {
        "this restore is not open; start it again"
    };
    let found = found.ok_or_else(|| Refusal::new(RefusalKind::NotFound, missing))?;
    if matches_any || request.config == found.config {
        return Ok(found);
    }
    let message = "config: this restore was abandoned and restarted; run it again to resume the new attempt";
    Err(Refusal::new(RefusalKind::Fenced, message))
}

pub(super) fn publish(restore: RestoreRecord, now_ms: u64) -> Result<RestoreRecord, Refusal> {
    match restore.outcome() {
        // New versions and fencing tokens are derived from `ended_ms`.
        RestoreOutcome::Open if now_ms == 0 => Err(Refusal::refused(
            "the controller's leader does not trust its clock; synchronize the clocks and retry",
        )),
        RestoreOutcome::Open => {
            Ok(RestoreRecord { outcome: RestoreOutcome::Published.into(), ended_ms: now_ms, ..restore })
        }
        RestoreOutcome::Published => Ok(restore),
        RestoreOutcome::Abandoned => Err(Refusal::new(
            RefusalKind::Fenced,
            format!("this restore was abandoned ({}); start it again", restore.reason),
        )),
    }
}

pub(super) fn abandon(
    store: &mut impl JobStore,
    restore: RestoreRecord,
    reason: &str,
    now_ms: u64,
) -> Result<RestoreRecord, Refusal> {
    match restore.outcome() {
        RestoreOutcome::Open => Ok(RestoreRecord {
            outcome: RestoreOutcome::Abandoned.into(),
            // Imported rows are stored under the old config number, so groups are empty under a new one.
            fresh_config: store.new_config(),
            reason: truncate_utf8(reason, limits::DETAIL_BYTES_MAX),
            ended_ms: now_ms,
            ..restore
        }),
        RestoreOutcome::Abandoned => Ok(restore),
        RestoreOutcome::Published => Err(Refusal::new(
            RefusalKind::Fenced,
            "this restore is already published and cannot be abandoned",
        )),
    }
}

/// Refuses if a restore is open.
pub(super) fn check_no_open_restore(store: &impl JobStore) -> Result<(), Refusal> {
    match store.latest_restore().filter(|restore| restore.is_open()) {
        None => Ok(()),
        Some(open) => {
            let message = format!("a restore from {} is in progress; retry when it has finished", open.url);
            Err(Refusal::refused(message))
        }
    }
}
