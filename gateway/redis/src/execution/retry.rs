//! [`next_step`]: what an [`Execution`](super::optimistic::Execution) does after a conflict.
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

/// The conflicts after which each further one halves the batches.
const SHARED_CONFLICTS_MAX: usize = 2;
/// The conflicts after which a batch no longer serves blocked clients, whose other keys may be the cause.
const SERVING_CONFLICTS_MAX: usize = 8;
/// The attempts that a reader may lose to changed pages before it reserves its keys: one for each level.
const STALE_READS_MAX: usize = 3;
/// The attempts that a batch loses to expiry before it pauses clocks.
pub(super) const EXPIRIES_BEFORE_PAUSE: usize = 2;
/// The attempts that a script loses to expiry before it runs on a forecast, if it keeps finding new keys.
const EXPIRIES_BEFORE_FORECAST: usize = 4;
/// The loads and runs for which a forecast leaves time at least.
const HORIZON_ROUNDS: u32 = 4;
/// The bounds of how far a forecast looks ahead. The writers of its keys wait that long.
const HORIZON_MIN: Duration = Duration::from_millis(10);
pub(crate) const HORIZON_MAX: Duration = Duration::from_secs(2);

/// The attempts that an execution has lost, apart from those after which it halved its batches.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Losses {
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
pub(crate) struct Conflict {
    pub has_several_batches: bool,
    /// Whether any command may write.
    pub may_write: bool,
    /// Whether the batches include a script, have no watches, and wrote nothing.
    pub is_script_that_only_read: bool,
    /// Whether a page of a collection changed while it was loaded.
    pub has_stale_pages: bool,
    pub has_lost_to_expiry: bool,
    pub has_read_time: bool,
    /// Whether it read the time, and did not find the keys for that time soon enough.
    pub is_behind_time: bool,
    /// How long the latest run that found new keys took, with their load, if there was one.
    pub round_time: Option<Duration>,
    /// The horizon that its forecast suggests for the next one, if it had one.
    pub suggested_horizon: Option<Duration>,
    /// The time since the first attempt began.
    pub elapsed: Duration,
    /// The time until it is too late to begin another.
    pub time_left: Duration,
}

/// What follows a conflict.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Step {
    TimeOut,
    /// Starts again with the first half of the batches.
    Halve,
    Retry(Retry),
}

/// How the next attempt with the same batches is made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Retry {
    /// The losses, including the latest.
    pub losses: Losses,
    pub reserves_keys: bool,
    pub serves_blocked_clients: bool,
    /// How far its forecast looks ahead, if it needs one.
    pub horizon: Option<Duration>,
}

/// Returns the step after `conflict`, which follows the `earlier` losses.
pub(crate) fn next_step(earlier: Losses, conflict: &Conflict) -> Step {
    if conflict.time_left.is_zero() {
        return Step::TimeOut;
    }
    if conflict.has_several_batches && earlier.conflicts >= SHARED_CONFLICTS_MAX {
        return Step::Halve;
    }
    let is_expiry = conflict.has_lost_to_expiry && !conflict.has_several_batches;
    let losses =
        Losses { conflicts: earlier.conflicts + 1, expiries: earlier.expiries + usize::from(is_expiry) };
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
            let retry = match next_step(losses, &conflict) {
                Step::TimeOut => return "time out".to_owned(),
                Step::Halve => return "halve".to_owned(),
                Step::Retry(retry) => retry,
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
