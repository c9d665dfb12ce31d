//! The node's wall clock, and the heartbeat ticks to which all its periodic work is aligned.

use std::time::Duration;

use flotilla_env::Clock;
use tokio::time::Instant;

use super::Store;
use crate::group::heartbeat;

impl Store {
    /// Returns the node-wide heartbeat tick closest to `wait` from now. Periodic work scheduled for that
    /// instant causes no extra wake-up on an idle node.
    pub fn aligned_deadline(&self, wait: Duration) -> Instant {
        heartbeat::aligned_deadline(self.heartbeat_origin, wait)
    }

    /// Returns the node's wall clock, in milliseconds since the Unix epoch.
    pub fn clock_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Like [`Self::clock_ms`], but returns `None` for a minute after the clock is seen to have jumped
    /// forward. Call it every few seconds, so that this minute starts soon after the jump.
    pub fn trusted_clock_ms(&self) -> Option<u64> {
        Some(self.clock_ms()).filter(|now_ms| self.clock_jumps.is_trusted(&*self.clock, *now_ms))
    }

    /// See [`Clock::suspended_ms`].
    pub(crate) fn suspended_ms(&self) -> u64 {
        self.clock.suspended_ms()
    }
}

/// Returns the origin of the heartbeat ticks. It is derived from the wall clock, so all nodes on a host wake
/// at the same instants and reply to each other without another wake-up.
pub(super) fn heartbeat_origin(clock: &dyn Clock) -> Instant {
    // Take the wall clock modulo ten default intervals, a period that many other intervals also divide.
    let elapsed = clock.now_ms() % (10 * heartbeat::IDLE_INTERVAL.as_millis() as u64);
    let now = Instant::now();
    let elapsed = Duration::from_millis(elapsed);
    now.checked_sub(elapsed).unwrap_or(now)
}
