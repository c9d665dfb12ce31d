//! Decides whether and how work is repeated. It does no I/O, and looks only at the codes of errors.
//!
//! | What has happened | Decided by |
//! |---|---|
//! | The store has refused a direct form | [`needs_overlay`] |
//! | An attempt on an overlay has failed | [`after_error`] |
//! | An attempt on an overlay has conflicted | [`after_conflict`] |
//! | An execution has ended, or its queue has returned the window | [`after_execution`] |
//! | Another node has failed a forwarded window | [`drop_failures_of_home`] |
//!
//! Nothing here repeats work whose outcome is unknown. Below the gateway, the client resends a request under
//! its write id.
//!
//! # Conflicts
//!
//! Each remedy delays other requests more than the one before, so it is used only once that one has failed.
//!
//! | What keeps happening | Remedy |
//! |---|---|
//! | Other requests write the keys | Reserve the keys before they are loaded, so that those requests wait. |
//! | Conflicts go on | Halve the batches, which may succeed apart. |
//! | The keys of a single batch expire | Pause their clocks, which also delays their readers. |
//! | A script needs other keys as time passes | Run it on a [forecast](crate::overlay::forecast). |
//!
//! The *horizon* of a forecast is how far it looks ahead.

use std::time::Duration;

use flotilla_gateway::{Error, Reason, TIMEOUT_DEFAULT};
use flotilla_proto::kv_v1::RefusalCause;
use tokio::time::Instant;

use super::batch::BatchOutcome;
use crate::overlay::limits::LARGE_TIME_MAX;

/// Work that fails after this time has waited in vain, and another try would wait as long again.
pub(super) const LONG_WAIT: Duration = Duration::from_secs(TIMEOUT_DEFAULT.as_secs() / 2);
/// The conflicts after which each further one halves the batches.
const SHARED_CONFLICTS_MAX: usize = 2;
/// The conflicts after which a batch no longer serves blocked clients, whose other keys may be the cause.
const SERVING_CONFLICTS_MAX: usize = 8;
/// The attempts that a reader may lose to changed pages before it reserves its keys: one for each level.
const STALE_READS_MAX: usize = 3;
/// The attempts that a batch loses to expiry before it pauses clocks.
const EXPIRIES_BEFORE_PAUSE: usize = 2;
/// The attempts that a script loses to expiry before it runs on a forecast, if it keeps finding new keys.
const EXPIRIES_BEFORE_FORECAST: usize = 4;
/// The loads and runs for which a forecast leaves time at least.
const HORIZON_ROUNDS: u32 = 4;
/// The bounds of how far a forecast looks ahead. The writers of its keys wait that long.
const HORIZON_MIN: Duration = Duration::from_millis(10);
pub(super) const HORIZON_MAX: Duration = Duration::from_secs(2);

/// The attempts that an execution has lost, apart from those after which it halved its batches.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(super) struct Losses {
    pub conflicts: usize,
    /// The conflicts of a single batch during which one of its keys expired.
    pub expiries: usize,
}

impl Losses {
    /// Returns whether the clocks of the keys must be paused.
    pub fn keys_keep_expiring(self) -> bool {
        self.expiries >= EXPIRIES_BEFORE_PAUSE
    }
}

/// What is known about an attempt that has conflicted.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Conflict {
    pub has_several_batches: bool,
    /// Whether any command may write.
    pub may_write: bool,
    /// Whether the batches include a script, have no watches, and wrote nothing.
    pub is_script_that_only_read: bool,
    /// Whether a page of a collection changed while it was loaded.
    pub has_stale_pages: bool,
    pub has_lost_to_expiry: bool,
    /// Whether it is a large request that has found keys which are about to expire.
    pub must_hold_keys: bool,
    pub has_read_time: bool,
    /// Whether it read the time, and did not find the keys for that time soon enough.
    pub is_behind_time: bool,
    /// How long the latest run that found new keys took, with their load, if there was one.
    pub round_time: Option<Duration>,
    /// The horizon that its forecast suggests for the next one, if it had one.
    pub suggested_horizon: Option<Duration>,
    /// How long it has waited for its reservations and its commit.
    pub waited: Duration,
    /// The time since the first attempt began.
    pub elapsed: Duration,
    /// The time until it is too late to begin another.
    pub time_left: Duration,
}

/// What is known about an attempt that has failed with an error.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Failure {
    pub has_several_batches: bool,
    pub is_large: bool,
    /// Whether blocked clients shared the attempt, and whether one of them needed further keys.
    pub serves_blocked_clients: bool,
    pub serves_other_keys: bool,
    /// How long the attempt took.
    pub duration: Duration,
}

/// What follows an attempt that has not succeeded.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Ends with this error.
    Fail(Error),
    TimeOut,
    /// Starts again with the limits of a large request.
    BecomeLarge,
    /// Starts again without the blocked clients.
    ServeNoOthers,
    /// Starts again with the first half of the batches.
    Halve,
    Retry(Retry),
}

/// How the next attempt with the same batches is made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Retry {
    /// The losses, including the latest.
    pub losses: Losses,
    pub reserves_keys: bool,
    pub serves_blocked_clients: bool,
    /// How far its forecast looks ahead, if it needs one.
    pub horizon: Option<Duration>,
}

/// Why a queue has returned a window that it has not executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Delay {
    /// The queue has stalled, and the window may fare better in another.
    Split,
    /// The window has spent its time behind a large request, or behind work that waited for one.
    BehindLargeRequest,
}

/// How long a window has waited. It has [`TIMEOUT_DEFAULT`] for each *period*.
#[derive(Clone, Copy)]
pub(super) struct Waited {
    pub started: Instant,
    pub period_started: Instant,
    /// Whether its client can wait for another period.
    pub may_extend: bool,
    /// Whether the node's own process was stalled during the latest execution, and the client still waits.
    pub was_stalled: bool,
}

/// What follows an execution.
#[derive(PartialEq, Debug)]
pub(super) enum Next {
    Finish(Vec<BatchOutcome>),
    /// Starts again within the same period.
    Resubmit,
    /// Starts again with a new period.
    Extend,
}

/// Returns what follows `result`. A window waits longer than one period only where it would in Redis: for the
/// keys or the queue of a large request, as for a script, and after a stall of the node itself.
pub(super) fn after_execution(result: Result<Vec<BatchOutcome>, Delay>, waited: Waited) -> Next {
    let may_extend = || waited.may_extend && waited.started.elapsed() < LARGE_TIME_MAX;
    let has_waited_for_key = |outcome: &BatchOutcome| {
        outcome.error().is_some_and(Error::is_key_held) && waited.period_started.elapsed() >= LONG_WAIT
    };
    let is_transient = |error: &Error| matches!(error.reason, Reason::Overloaded | Reason::Unavailable);
    let needs_period = |outcome: &BatchOutcome| {
        has_waited_for_key(outcome) || waited.was_stalled && outcome.error().is_some_and(is_transient)
    };
    match result {
        Ok(outcomes) if outcomes.first().is_some_and(needs_period) && may_extend() => Next::Extend,
        Ok(outcomes) => Next::Finish(outcomes),
        Err(Delay::BehindLargeRequest) if may_extend() => Next::Extend,
        Err(_) => Next::Resubmit,
    }
}

/// Removes from the `outcomes` of a forwarded window the failures that this node may not share, so that it
/// executes those batches itself. `duration` is how long they took to arrive.
pub(super) fn drop_failures_of_home(outcomes: &mut Vec<BatchOutcome>, duration: Option<Duration>) {
    let is_outage = |error: &Error| {
        matches!(error.reason, Reason::Unavailable | Reason::ReadOnly)
            && duration.is_some_and(|duration| duration >= LONG_WAIT)
    };
    let may_succeed_here = |error: &Error| !error.is_outcome_unknown() && !is_outage(error);
    if let Some(first) = outcomes.iter().position(|outcome| outcome.error().is_some_and(may_succeed_here)) {
        outcomes.truncate(first);
    }
}

/// Returns whether to run `batches` on an overlay after their direct form has failed in `duration`. If that
/// fails too, it at least finds the error reply of Redis, and limits it to the command that caused it.
pub(super) fn needs_overlay(error: &Error, batches: usize, duration: Duration) -> bool {
    matches!(
        error.reason,
        Reason::NotAnInteger | Reason::WrongType | Reason::TooLarge | Reason::InvalidArgument
    ) || batches > 1 && is_worth_splitting(error, duration)
}

/// Returns the step after an attempt that has failed with `error`.
pub(super) fn after_error(error: Error, failure: Failure) -> Step {
    let is_worth_splitting = is_worth_splitting(&error, failure.duration);
    if error.is_outcome_unknown() {
        Step::Fail(error)
    } else if needs_large_limits(&error, failure) {
        Step::BecomeLarge
    } else if failure.has_several_batches && is_worth_splitting {
        Step::Halve
    } else if failure.serves_blocked_clients && (failure.serves_other_keys || is_worth_splitting) {
        Step::ServeNoOthers
    } else {
        Step::Fail(error)
    }
}

/// Returns whether [`after_error`] makes the request large.
pub(super) fn needs_large_limits(error: &Error, failure: Failure) -> bool {
    error.reason == Reason::TooLarge && !failure.has_several_batches && !failure.is_large
}

/// Returns whether work that failed together with `error` had no effect, and may succeed in smaller parts.
pub(super) fn may_be_caused_by_one_part(error: &Error) -> bool {
    matches!(error.reason, Reason::TooLarge | Reason::InvalidArgument | Reason::ReadOnly | Reason::DiskFull)
}

/// If the work has waited in vain for a freeze to end, each part would wait as long again.
fn is_worth_splitting(error: &Error, duration: Duration) -> bool {
    may_be_caused_by_one_part(error) && !(error.reason == Reason::ReadOnly && duration >= LONG_WAIT)
}

/// Returns the error of a batch that has run out of time for further attempts.
pub(super) fn contended() -> Error {
    let message = "the keys were busy for 10 seconds, and the request had no effect: retry";
    Error::new(Reason::Overloaded, message)
}

/// Returns the step after `conflict`, which follows the `earlier` losses.
pub(super) fn after_conflict(earlier: Losses, conflict: &Conflict) -> Step {
    if conflict.time_left.is_zero() {
        // The request that held its keys for `LONG_WAIT` has ended by changing its keys.
        let held = || Step::Fail(Error { cause: RefusalCause::KeyHeld, ..contended() });
        return if conflict.waited >= LONG_WAIT { held() } else { Step::TimeOut };
    }
    if conflict.has_several_batches && earlier.conflicts >= SHARED_CONFLICTS_MAX {
        return Step::Halve;
    }
    let is_expiry = conflict.has_lost_to_expiry && !conflict.has_several_batches;
    let expiries = if conflict.must_hold_keys {
        EXPIRIES_BEFORE_PAUSE
    } else {
        earlier.expiries + usize::from(is_expiry)
    };
    let losses = Losses { conflicts: earlier.conflicts + 1, expiries };
    Step::Retry(Retry {
        losses,
        reserves_keys: needs_reservation(losses, conflict),
        serves_blocked_clients: losses.conflicts < SERVING_CONFLICTS_MAX,
        horizon: needs_forecast(losses, conflict).then(|| horizon(conflict)),
    })
}

/// One atomic load is enough for work that only reads the same keys and pages again.
fn needs_reservation(losses: Losses, conflict: &Conflict) -> bool {
    if conflict.has_stale_pages {
        return losses.conflicts > STALE_READS_MAX || conflict.may_write;
    }
    losses.conflicts > 1 || !conflict.is_script_that_only_read
}

fn needs_forecast(losses: Losses, conflict: &Conflict) -> bool {
    let may_change_keys = conflict.suggested_horizon.is_some()
        || losses.expiries >= EXPIRIES_BEFORE_FORECAST
        || conflict.is_behind_time;
    let reads_time_of_held_keys = losses.keys_keep_expiring() && conflict.has_read_time;
    (may_change_keys && conflict.round_time.is_some()) || reads_time_of_held_keys
}

fn horizon(conflict: &Conflict) -> Duration {
    let needed = conflict.round_time.unwrap_or_default() * HORIZON_ROUNDS;
    let wanted = needed.max(conflict.suggested_horizon.unwrap_or_default());
    // The leases last for twice the time that the work has taken.
    wanted.min(conflict.elapsed).min(conflict.time_left).clamp(HORIZON_MIN, HORIZON_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes the step after the same `conflict` has happened `count` times.
    fn step_after(count: usize, conflict: Conflict) -> String {
        let mut losses = Losses::default();
        let mut remedies = Vec::new();
        for _ in 0..count {
            let retry = match after_conflict(losses, &conflict) {
                Step::TimeOut => return "time out".to_owned(),
                Step::Fail(error) if error.is_key_held() => return "key held".to_owned(),
                Step::Halve => return "halve".to_owned(),
                Step::Retry(retry) => retry,
                other => panic!("{other:?}"),
            };
            losses = retry.losses;
            remedies = vec![
                Some("retry".to_owned()),
                retry.reserves_keys.then(|| "reserve".to_owned()),
                (!retry.serves_blocked_clients).then(|| "serve no others".to_owned()),
                losses.keys_keep_expiring().then(|| "pause".to_owned()),
                retry.horizon.map(|horizon| format!("forecast {horizon:?}")),
            ];
        }
        remedies.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn remedies_escalate_with_the_conflicts() {
        let ms = Duration::from_millis;
        let plain = Conflict { elapsed: ms(5000), time_left: ms(5000), ..Conflict::default() };
        let reader = Conflict { is_script_that_only_read: true, ..plain };
        let stale = Conflict { has_stale_pages: true, ..plain };
        let expiring = Conflict { has_lost_to_expiry: true, round_time: Some(ms(5)), ..plain };
        let shared = Conflict { has_several_batches: true, ..expiring };
        let timed = Conflict { has_read_time: true, round_time: None, ..expiring };
        let behind = Conflict { is_behind_time: true, round_time: Some(ms(100)), ..plain };
        for (count, conflict, expected) in [
            (1, Conflict { time_left: Duration::ZERO, ..plain }, "time out"),
            (1, Conflict { time_left: Duration::ZERO, waited: ms(6000), ..plain }, "key held"),
            (1, plain, "retry, reserve"),
            (7, plain, "retry, reserve"),
            (8, plain, "retry, reserve, serve no others"),
            (1, reader, "retry"),
            (2, reader, "retry, reserve"),
            (3, stale, "retry"),
            (4, stale, "retry, reserve"),
            (1, Conflict { may_write: true, ..stale }, "retry, reserve"),
            (2, shared, "retry, reserve"),
            (3, shared, "halve"),
            (1, timed, "retry, reserve"),
            (2, timed, "retry, reserve, pause, forecast 10ms"),
            (1, Conflict { must_hold_keys: true, ..plain }, "retry, reserve, pause"),
            (3, expiring, "retry, reserve, pause"),
            (4, expiring, "retry, reserve, pause, forecast 20ms"),
            (1, behind, "retry, reserve, forecast 400ms"),
            (1, Conflict { round_time: None, ..behind }, "retry, reserve"),
            (1, Conflict { elapsed: ms(150), ..behind }, "retry, reserve, forecast 150ms"),
            (1, Conflict { time_left: ms(50), ..behind }, "retry, reserve, forecast 50ms"),
            (1, Conflict { suggested_horizon: Some(ms(3000)), ..expiring }, "retry, reserve, forecast 2s"),
        ] {
            assert_eq!(step_after(count, conflict), expected, "{count} times {conflict:?}");
        }
    }
}
