//! Drives a cutover from a cluster, the *source*, to a standby that follows its continuous backup.
//!
//! The two clusters need not reach or trust each other, so this module carries the facts between them. It
//! keeps no state: each pass reads both clusters and takes the next step of the source's
//! [record](flotilla_proto::migration_v1::cutover). A call may therefore be dropped at any time, be repeated,
//! or run together with others.
//!
//! The standby also gets the source's cluster settings and backup schedule. That happens while the record is
//! committed, so a repeated call finishes what a dropped one has begun. A standby that is nevertheless left
//! without a schedule reports that by itself.

mod calls;
mod handover;
mod plan;
#[cfg(test)]
mod tests;

use std::time::Duration;

use flotilla_client::{Admin, ClientError};
use flotilla_proto::migration_v1::{ChangeCutoverRequest, Cutover, CutoverState, GetBackupsResponse};
use tokio::time::{Instant, sleep, timeout};

use crate::users::access_rules;
pub use handover::{DifferentSetting, different_settings};
use plan::{Facts, Step};

/// The delay between two passes that have to wait.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The same while the source is fenced, when clients are waiting too.
const FENCED_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a call waits in one state of the record, or for the source. The source itself cancels earlier.
const STATE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the source's clients may have to wait for the standby to take over the backup schedule.
const SCHEDULE_HEAD_START: Duration = Duration::from_secs(1);

/// The next step if the standby of a committed cutover will not return.
pub(crate) const LOST_STANDBY_ADVICE: &str = "if the standby is lost for good, destroy it and run `flotilla \
    migration cutover --cancel --force`";

/// The next step for a fence of which the controller has no reliable record.
pub(crate) const IN_DOUBT_ADVICE: &str = "if a standby was opened, use that cluster; if none was, abandon the \
    standbys and run `flotilla migration cutover --cancel --force`";

/// The options of [`run`].
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The source is fenced only once the standby is at most this far behind. Default: 3 seconds.
    pub max_lag: Duration,
    /// Whether to proceed although users would have different access on the standby. Default: false.
    pub force: bool,
    /// Whether a secure source may hand its data to an open standby, which serves anyone. Default: false.
    pub insecure: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self { max_lag: Duration::from_secs(3), force: false, insecure: false }
    }
}

/// The result of [`run`].
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The source's record of the cutover, which is done.
    pub record: Cutover,
    /// Why the standby has refused a cluster setting or the backup schedule during this call. A standby of
    /// cluster version 3 that is left without a schedule is unhealthy until an operator sets or removes it.
    pub refusals: Vec<String>,
    /// The differences in access that [`Options::force`] has accepted during this call, such as the source's
    /// users that the standby has dropped in favour of its own.
    pub access_differences: Vec<String>,
}

/// The error of [`run`] or [`cancel`]. At most one cluster is writable after any of them, unless an operator
/// has promoted the standby.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CutoverError {
    /// A call to the source failed.
    #[error("a request to the source failed")]
    Source(#[source] ClientError),
    /// A call to the standby failed.
    #[error("a request to the standby failed")]
    Standby(#[source] ClientError),
    /// A check failed, or the cutover was cancelled. The message names the next step.
    #[error("{0}")]
    Refused(String),
    /// The record stayed in one state for 60 seconds. The message says what it waits for.
    #[error("no progress for 60 s: {0}")]
    Stalled(String),
}

/// Begins a cutover or continues the one in progress, and returns once the standby serves clients.
/// `on_progress` is called repeatedly with the record's state and a description of the current step.
///
/// The standby takes the source's backup schedule, at the URL that it has followed, unless it has its own. It
/// also takes the cluster settings, except for those that [`different_settings`] describes.
///
/// # Errors
/// See [`CutoverError`]. Before the commit, a cutover that stalls, fails a check or loses its standby is
/// cancelled, by this call or within a minute by the source. After the commit, the call waits for the standby
/// without a limit. If it then fails or is dropped, the source stays fenced: call it again, or [`cancel`].
pub async fn run(
    source: &Admin,
    standby: &Admin,
    options: Options,
    mut on_progress: impl FnMut(CutoverState, &str),
) -> Result<Outcome, CutoverError> {
    let mut seen = Seen::default();
    let mut source_failed_at = None;
    loop {
        match Box::pin(take_steps(source, standby, options, &mut seen, &mut on_progress)).await {
            Err(CutoverError::Standby(error)) if seen.has_begun && is_outage(&error) => {
                // The source's clients must not wait for the standby any longer, unless it may be open.
                if !seen.is_promoted
                    && let Err(refusal) = Box::pin(cancel(source, None, false)).await
                {
                    tracing::debug!(%refusal, "cannot cancel the cutover whose standby does not respond");
                }
                if !read_record(source).await.is_ok_and(|it| it.state() == CutoverState::Committed) {
                    return Err(CutoverError::Standby(error));
                }
                source_failed_at = None;
                on_progress(
                    CutoverState::Committed,
                    &format!("waiting for the standby; {LOST_STANDBY_ADVICE}"),
                );
            }
            Err(CutoverError::Source(error)) if seen.has_begun && is_outage(&error) => {
                if source_failed_at.get_or_insert_with(Instant::now).elapsed() >= STATE_TIMEOUT {
                    return Err(CutoverError::Source(error));
                }
            }
            result => return result,
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn is_outage(error: &ClientError) -> bool {
    error.is_retryable() || error.is_indeterminate()
}

/// What [`run`] remembers when a request fails.
#[derive(Default)]
struct Seen {
    /// Whether a cutover was in progress. The call then begins no second one.
    has_begun: bool,
    /// Whether the standby was open when it last responded. The call then does not cancel without it.
    is_promoted: bool,
    /// What the standby has refused to take over.
    refusals: Vec<String>,
    /// What the last check of the users has accepted.
    access_differences: Vec<String>,
}

/// Does the work of [`run`] until a request fails.
async fn take_steps(
    source: &Admin,
    standby: &Admin,
    options: Options,
    seen: &mut Seen,
    on_progress: &mut impl FnMut(CutoverState, &str),
) -> Result<Outcome, CutoverError> {
    let mut entered = (CutoverState::Unspecified, Instant::now());
    let mut last_wait = String::new();
    loop {
        let facts = read_facts(source, standby).await?;
        seen.is_promoted = facts.is_promoted();
        let cutover = facts.cutover();
        let state = cutover.state();
        if state != entered.0 {
            entered = (state, Instant::now());
        }
        if seen.has_begun && matches!(state, CutoverState::Cancelling | CutoverState::Cancelled) {
            return Err(CutoverError::Refused(format!(
                "the cutover took too long, or another command has cancelled it{last_wait}"
            )));
        }
        seen.has_begun |= state == CutoverState::Preparing || state.needs_fence();
        let step = match facts.next_step(options.max_lag) {
            Ok(step) => step,
            Err(problem) => return Err(give_up(source, standby, state, CutoverError::Refused(problem)).await),
        };
        let waiting = match step {
            Step::Finish => {
                let Seen { refusals, access_differences, .. } = std::mem::take(seen);
                return Ok(Outcome { record: cutover, refusals, access_differences });
            }
            Step::Wait(reason) => Some(reason),
            Step::Begin(request) => {
                seen.access_differences = check_users(source, standby, options).await?;
                let refusal = calls::change(source, request).await?;
                seen.has_begun = refusal.is_none();
                refusal
            }
            Step::Change(request) => calls::change(source, request).await?,
            Step::Commit(request) => match check_final_users(source, standby, &facts, options).await {
                Ok(differences) => {
                    if !facts.is_promoted() {
                        seen.access_differences = differences;
                    }
                    calls::change(source, request).await?
                }
                Err(error @ CutoverError::Refused(_)) => {
                    return Err(give_up(source, standby, state, error).await);
                }
                Err(error) => return Err(error),
            },
            Step::Open(mut request) => {
                // The standby compares again, because it may have read further points since the commit.
                let confirmed = access_rules(source).await.map_err(CutoverError::Source)?;
                request.access_digest = confirmed.rules.digest();
                on_progress(state, "opening the standby");
                // Clients are waiting, so the settings are copied meanwhile.
                let (promoted, copied) = tokio::join!(
                    Box::pin(calls::promote(standby, request)),
                    Box::pin(handover::copy_settings(source, standby))
                );
                match promoted? {
                    None => {
                        seen.refusals = copied?;
                        Box::pin(finish(source, standby, &facts, &mut seen.refusals)).await?
                    }
                    failure => failure,
                }
            }
        };
        let Some(reason) = waiting else { continue };
        on_progress(state, &reason);
        last_wait = format!(" ({}: {reason})", state.name());
        if entered.1.elapsed() >= STATE_TIMEOUT && state != CutoverState::Committed {
            return Err(give_up(source, standby, state, CutoverError::Stalled(reason)).await);
        }
        sleep(if state.needs_fence() { FENCED_POLL_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

/// Gives the open standby the backup schedule, and records that the cutover is done. Returns the source's
/// refusal, like [`calls::change`].
///
/// The schedule goes first, because the source forgets it in that state. But its clients learn the standby's
/// addresses only then, so they do not wait for a slow bucket.
async fn finish(
    source: &Admin,
    standby: &Admin,
    facts: &Facts,
    refusals: &mut Vec<String>,
) -> Result<Option<String>, CutoverError> {
    let mut copying = Box::pin(handover::copy_schedule(standby, facts));
    let done = calls::change(source, facts.cutover().change_to(CutoverState::Done));
    let (refusal, done) = match timeout(SCHEDULE_HEAD_START, &mut copying).await {
        Ok(refusal) => (refusal, done.await),
        Err(_) => tokio::join!(copying, done),
    };
    refusals.extend(refusal);
    done
}

/// Ends the outage of a cutover that cannot finish, where that is safe, and returns `error`. [`cancel`]
/// refuses if the cutover is to another standby, or if this one may be open.
async fn give_up(source: &Admin, standby: &Admin, state: CutoverState, error: CutoverError) -> CutoverError {
    if state.is_active()
        && state != CutoverState::Cancelling
        && let Err(refusal) = Box::pin(cancel(source, Some(standby), false)).await
    {
        tracing::debug!(%refusal, "cannot cancel the cutover that has failed");
    }
    error
}

/// Cancels the cutover in progress, and returns once the source serves clients. Returns `false` if there was
/// nothing to cancel.
///
/// Until the cutover is committed, this needs no `standby`, and the source looks for a promotion in the
/// bucket. Afterwards `standby` must show that its restore was abandoned, or else the caller must guarantee
/// with `force` that it will never serve clients. After a recovery of the source's controller, `force` is
/// always needed.
///
/// # Errors
/// [`CutoverError::Refused`] if the cutover is done, or if the standby has been or may still be opened.
/// `force` does not override what `standby` shows.
pub async fn cancel(source: &Admin, standby: Option<&Admin>, force: bool) -> Result<bool, CutoverError> {
    let started = Instant::now();
    // A cutover that begins during this call is not cancelled.
    let mut cancelled_id = None;
    loop {
        let cutover = read_source(source).await?.backups.and_then(|it| it.cutover).unwrap_or_default();
        let state = cutover.state();
        let has_ended = matches!(state, CutoverState::Unspecified | CutoverState::Cancelled);
        if state == CutoverState::Cancelling {
            cancelled_id = Some(cutover.id);
        } else if cancelled_id.is_some_and(|id| has_ended || id != cutover.id) {
            return Ok(true);
        } else if has_ended && !force {
            return Ok(false);
        } else {
            let facts = match standby {
                Some(standby) => Some(read_facts(source, standby).await?),
                None => None,
            };
            let force = plan::check_cancel(&cutover, facts.as_ref(), force).map_err(CutoverError::Refused)?;
            let request = ChangeCutoverRequest { force, ..cutover.change_to(CutoverState::Cancelling) };
            calls::change(source, request).await?;
            cancelled_id = Some(cutover.id);
        }
        if started.elapsed() >= STATE_TIMEOUT {
            return Err(CutoverError::Stalled(plan::LIFTING.to_owned()));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the source's latest cutover. Its state is `Unspecified` if there has been none.
///
/// # Errors
/// [`CutoverError::Source`] if the source's controller does not respond.
pub async fn read_record(source: &Admin) -> Result<Cutover, CutoverError> {
    let response = calls::get_backups(source).await.map_err(CutoverError::Source)?;
    Ok(response.backups.and_then(|backups| backups.cutover).unwrap_or_default())
}

/// Reads the source's records. Refuses a standby that was given as the source.
async fn read_source(source: &Admin) -> Result<GetBackupsResponse, CutoverError> {
    let response = calls::get_backups(source).await.map_err(CutoverError::Source)?;
    if let Some(restore) = &response.restore
        && restore.open_standby().is_some_and(|standby| standby.follows)
    {
        return Err(CutoverError::Refused(format!(
            "this cluster is a standby of cluster {}; name that one in --endpoints, and this one in --to",
            restore.source
        )));
    }
    Ok(response)
}

async fn read_facts(source: &Admin, standby: &Admin) -> Result<Facts, CutoverError> {
    // The standby is read first. If a concurrent command has opened it, the source then shows the commit.
    let own = calls::get_backups(standby).await.map_err(CutoverError::Standby)?;
    let response = read_source(source).await?;
    Ok(Facts {
        source: source.client().cluster().to_string(),
        backups: response.backups.unwrap_or_default(),
        now_ms: response.now_ms,
        standby: standby.client().cluster().to_string(),
        endpoints: standby.client().endpoints(),
        restore: own.restore.unwrap_or_default(),
        standby_has_schedule: own.backups.is_some_and(|backups| backups.schedule.is_some()),
    })
}

async fn check_users(source: &Admin, standby: &Admin, options: Options) -> Result<Vec<String>, CutoverError> {
    let source = access_rules(source).await.map_err(CutoverError::Source)?;
    let standby = access_rules(standby).await.map_err(CutoverError::Standby)?;
    plan::check_users(&source, &standby, options).map_err(CutoverError::Refused)
}

async fn check_final_users(
    source: &Admin,
    standby: &Admin,
    facts: &Facts,
    options: Options,
) -> Result<Vec<String>, CutoverError> {
    let source = access_rules(source).await.map_err(CutoverError::Source)?;
    facts.check_backup_users(&source.rules).map_err(CutoverError::Refused)?;
    // A promoted standby may already have the source's users, in another state.
    let options = Options { force: options.force || facts.is_promoted(), ..options };
    let standby = access_rules(standby).await.map_err(CutoverError::Standby)?;
    plan::check_users(&source, &standby, options).map_err(CutoverError::Refused)
}
