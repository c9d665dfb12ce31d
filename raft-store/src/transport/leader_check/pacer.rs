//! Decides when a request may start although earlier ones are still in flight.
//!
//! Between nearby nodes, one request at a time is best: the wait is short, and makes the next batch larger.
//! Between distant nodes, that wait would double a read's latency, so several requests overlap.
//! The *minimum* round trip tells the two cases apart, because a busy CPU raises it far less than the mean.
//!
//! Time only decides when a request is sent. It never decides whether a read is confirmed.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// The shortest interval between overlapping requests, which is the timer's resolution.
const INTERVAL_MIN: Duration = Duration::from_millis(1);
const REQUESTS_PER_ROUND_TRIP: u32 = 8;
const IN_FLIGHT_MAX: usize = 16;
/// The age after which a longer round trip replaces the minimum.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(1);

/// Paces the ReadIndex rounds of one group, or the exchanges with one node.
#[derive(Default)]
pub(crate) struct Pacer {
    /// The shortest recent round trip, and when it was measured.
    round_trip_min: Option<(Duration, Instant)>,
    last_started_at: Option<Instant>,
}

impl Pacer {
    /// Waits until a request may join `in_flight` others. Never returns if one of them must end first.
    pub async fn ready(&self, in_flight: usize) {
        if in_flight == 0 {
            return;
        }
        match self.next_start(in_flight) {
            Some(start) => sleep_until(start).await,
            None => std::future::pending().await,
        }
    }

    fn next_start(&self, in_flight: usize) -> Option<Instant> {
        let (round_trip, _) = self.round_trip_min?;
        let interval = (round_trip / REQUESTS_PER_ROUND_TRIP).max(INTERVAL_MIN);
        let may_overlap = round_trip >= 2 * INTERVAL_MIN && in_flight < IN_FLIGHT_MAX;
        may_overlap.then_some(self.last_started_at? + interval)
    }

    /// Records that a request starts, and returns the current time.
    pub fn start(&mut self) -> Instant {
        *self.last_started_at.insert(Instant::now())
    }

    /// Records that a request has succeeded at `now`.
    pub fn on_success(&mut self, started_at: Instant, now: Instant) {
        let round_trip = now - started_at;
        if self.round_trip_min.is_none_or(|(min, at)| round_trip <= min || now - at > SAMPLE_AGE_MAX) {
            self.round_trip_min = Some((round_trip, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn requests_overlap_only_if_every_recent_round_trip_was_long() {
        let mut pacer = Pacer::default();
        let start = pacer.start();
        assert_eq!(pacer.next_start(1), None, "the distance is unknown");
        pacer.on_success(start, start + MS / 2);
        pacer.on_success(start, start + 24 * MS);
        assert_eq!(pacer.next_start(1), None, "the node is nearby and busy");
        let later = start + SAMPLE_AGE_MAX;
        pacer.on_success(later, later + 24 * MS);
        assert_eq!(pacer.next_start(1), Some(start + 3 * MS));
        assert_eq!(pacer.next_start(IN_FLIGHT_MAX), None);
    }
}
