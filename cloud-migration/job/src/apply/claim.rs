//! The controller's record of its claims on the prefixes of schedules.
//!
//! A claim is recorded here, and written to the target afterwards. Every later state of this cluster
//! therefore knows the newest claim there, and no earlier copy of it does. Both commands are a
//! compare-and-set on the recorded token.

use crate::apply::{ApplyResult, schedule, termination};
use crate::command::ScheduleRefused;
use crate::refusal::{CommandError, Refusal, RefusalKind, ensure};
use crate::state::JobState;
use crate::store::JobStore;
use crate::{Backups, ClaimRecord, limits};

/// The number of prefixes whose claims are remembered. Returning to an earlier one takes a takeover.
const CLAIMS_MAX: usize = 16;

/// Replaces the record of the prefix, unless its token is no longer `expected_token`.
pub(super) fn record(
    store: &mut impl JobStore,
    expected_token: u64,
    request: &ClaimRecord,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let url = request.url.as_str();
    ensure(url.len() <= limits::URL_BYTES_MAX && request.token != 0, || "the claim is malformed".to_owned())?;
    let mut backups = store.backups();
    check_token(&backups, url, expected_token)?;
    let is_scheduled = backups.is_scheduled_to(url);
    if request.is_takeover && is_scheduled {
        schedule::check_clock(now_ms)?;
        // The previous writer may count on the same backups, so retention forgets them.
        backups.kept.clear();
        backups.expired.clear();
        backups.clear_delete_error();
        backups.end_chain();
        backups.due_ms = now_ms;
        backups.retry_ms = 0;
        backups.failures = 0;
        backups.last_failure = None;
    }
    let (chain, point) = match (backups.claim(url), &backups.chain) {
        _ if request.is_takeover => (0, 0),
        (Some(old), _) => (old.chain, old.point),
        (None, Some(chain)) if is_scheduled => (chain.id, chain.number),
        (None, _) => (0, 0),
    };
    backups.claims.retain(|claim| claim.url != url);
    if backups.claims.len() >= CLAIMS_MAX {
        let oldest = usize::from(backups.is_scheduled_to(&backups.claims[0].url));
        backups.claims.remove(oldest);
    }
    backups.claims.push(ClaimRecord { chain, point, ..request.clone() });
    store.set_backups(backups);
    Ok(ApplyResult::default())
}

/// Makes the next backup due, and records that it has failed. Its retries find out when the cause is gone.
pub(super) fn record_refusal(
    store: &mut impl JobStore,
    expected_token: u64,
    request: &ScheduleRefused,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let mut backups = store.backups();
    check_token(&backups, &request.url, expected_token)?;
    let schedule = backups.schedule.clone().filter(|it| it.url() == request.url).ok_or_else(stale)?;
    schedule::check_clock(now_ms)?;
    let failure = termination::validated_failure(&request.failure, JobState::Init)?;
    backups.due_ms = backups.due_ms.min(now_ms);
    schedule::record_failure(&mut backups, &schedule, failure, now_ms);
    store.set_backups(backups);
    Ok(ApplyResult::default())
}

fn check_token(backups: &Backups, url: &str, expected_token: u64) -> Result<(), Refusal> {
    if backups.claim(url).map_or(0, |claim| claim.token) == expected_token { Ok(()) } else { Err(stale()) }
}

fn stale() -> Refusal {
    Refusal::new(RefusalKind::Fenced, "the schedule or its claim has changed; read it again")
}
