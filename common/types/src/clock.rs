//! What counts as a *clock jump*, and when it may be undone.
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
