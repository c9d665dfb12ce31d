//! What counts as a *clock jump*, when it may be undone, and how the clock bounds a lost counter.
//!
//! Replicated time follows the leaders' clocks and never goes back. If the clocks of a quorum jump forward
//! and are then corrected, it stays ahead of them until an operator resets it. The shard groups, the
//! controller and `flotilla status` all use these rules.

/// The largest difference between two times that is not a clock jump. It exceeds the skew that a group
/// tolerates between its members, and a smaller difference soon ends by itself.
pub const CLOCK_JUMP_MS_MIN: u64 = 60_000;

/// Returns by how much `time_ms` is ahead of the clock `now_ms`, or `None` if that is not a clock jump or the
/// clock is unknown (0).
pub fn clock_jump_ms(time_ms: u64, now_ms: u64) -> Option<u64> {
    time_ms.checked_sub(now_ms).filter(|ahead_ms| now_ms != 0 && *ahead_ms > CLOCK_JUMP_MS_MIN)
}

/// The reason why replicated time must not be reset to the leader's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ResetRefusal {
    /// The leader has no timestamp. The request may be retried.
    #[error(
        "the leader does not trust its clock, because it has just jumped or differs from the clocks of a \
         quorum; correct the nodes' clocks and retry"
    )]
    Untrusted,
    /// The clocks of the leader and of the requester differ by this many seconds.
    #[error(
        "the leader's clock and the clock of this host differ by {0} s, and the limit is {max} s; correct \
         the one that is wrong and retry",
        max = CLOCK_JUMP_MS_MIN / 1000
    )]
    Disagrees(u64),
}

/// Checks that the leader's clock `now_ms` is confirmed by the requester's clock `clock_ms`.
///
/// To the cluster, clocks that have jumped backwards look like clocks that were corrected. A reset to such
/// clocks would expire keys and locks early as soon as they are really corrected.
///
/// # Errors
/// Fails if the leader has no timestamp or the two clocks disagree.
pub fn check_reset(now_ms: u64, clock_ms: u64) -> Result<(), ResetRefusal> {
    match now_ms.abs_diff(clock_ms) {
        _ if now_ms == 0 => Err(ResetRefusal::Untrusted),
        difference_ms if difference_ms > CLOCK_JUMP_MS_MIN => {
            Err(ResetRefusal::Disagrees(difference_ms / 1000))
        }
        _ => Ok(()),
    }
}

/// More versions or fencing tokens than one counter issues in a millisecond. Times the Unix time, it stays
/// exact in JSON and Lua (2^53) until the year 2255.
const COUNTS_PER_MS_MAX: u64 = 1000;
/// How far a counter is raised if the clock is no bound. At 100,000 a second, this many take four months.
const COUNTER_STEP: u64 = 1 << 40;
/// The least by which a counter is raised. The clock passes this margin within a second.
const COUNTER_STEP_MIN: u64 = 1000 * COUNTS_PER_MS_MAX;
/// The limit of the bound that a clock gives. It keeps the counters far from overflow.
const CLOCK_BOUND_MAX: u64 = 1 << 59;

/// Returns the value from which a write counter or the fencing tokens continue after a restore or a recovery,
/// which know the counter only up to `known`.
///
/// The result is the Unix time in microseconds. No counter grows that fast, so it exceeds all that any
/// cluster has issued, including one that was restored from the same backup. A large margin would break that
/// for the next restore, so it is used only if some clock must be wrong, or `now_ms` is unknown (0).
pub fn raised_counter(known: u64, now_ms: u64) -> u64 {
    let bound = now_ms.saturating_mul(COUNTS_PER_MS_MAX).min(CLOCK_BOUND_MAX);
    if bound > known.max(COUNTER_STEP) {
        return bound.max(known + COUNTER_STEP_MIN);
    }
    // The remainder keeps two restores of one backup apart.
    known.saturating_add(COUNTER_STEP + bound % COUNTER_STEP)
}

/// Returns whether a write counter is so high that it descends from a [`raised_counter`].
pub fn is_raised_counter(counter: u64) -> bool {
    counter >= COUNTER_STEP
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const ISSUED_PER_SECOND: u64 = 500_000;

    #[test]
    fn raised_counter_exceeds_what_earlier_restores_and_recoveries_issued() {
        let restored = raised_counter(7, NOW_MS);
        let recovered = raised_counter(restored, NOW_MS + 1000);
        assert!(recovered > restored + ISSUED_PER_SECOND);
        let restored_again = raised_counter(7, NOW_MS + 2000);
        assert!(restored_again > recovered + ISSUED_PER_SECOND && restored_again < 1 << 53);
    }

    #[test]
    fn counter_is_raised_even_if_the_clock_is_behind_or_unknown() {
        let known = raised_counter(0, 2 * NOW_MS);
        assert_eq!(raised_counter(known, 0), known + COUNTER_STEP);
        assert!(raised_counter(known, NOW_MS + 1000) > raised_counter(known, NOW_MS) + ISSUED_PER_SECOND);
    }
}
