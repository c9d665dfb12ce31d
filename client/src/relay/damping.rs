//! Makes a node avoid a link that fails repeatedly, as one with heavy packet loss does. Some probes
//! get through such a link, and each would otherwise bring the calls back to it.

use std::time::Duration;

use tokio::time::Instant;

/// A link that has failed this often within [`WINDOW`] is avoided for [`HOLD_TIME`].
const FAILURES_MIN: usize = 3;
const WINDOW: Duration = Duration::from_secs(60);
const HOLD_TIME: Duration = Duration::from_secs(20);

/// The latest times at which a relay has replaced the direct path, oldest first.
#[derive(Default)]
pub(super) struct Damping([Option<Instant>; FAILURES_MIN]);

impl Damping {
    /// Records that a relay has replaced the direct path.
    pub fn record_failure(&mut self) {
        self.0[0] = Some(Instant::now());
        self.0.rotate_left(1);
    }

    /// Returns whether calls should stay with a working relay although a direct probe has succeeded.
    pub fn is_holding(&self) -> bool {
        let [Some(oldest), .., Some(latest)] = self.0 else { return false };
        latest - oldest <= WINDOW && latest.elapsed() < HOLD_TIME
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_repeated_failures_hold_the_relay_and_only_for_a_while() {
        let mut damping = Damping::default();
        for (seconds, is_held) in [(0, false), (5, false), (5, true), (25, true), (90, false)] {
            tokio::time::advance(Duration::from_secs(seconds)).await;
            assert!(!damping.is_holding());
            damping.record_failure();
            assert_eq!(damping.is_holding(), is_held);
        }
    }
}
