//! Limits the bulk data in flight to a node, so that it does not delay heartbeats.
//!
//! Heartbeats have their own connection, but they share the queue of the slowest link on the path, and TCP
//! fills that queue. The window therefore follows the round-trip time, as in LEDBAT (RFC 6817): it doubles
//! with each round trip while data is acknowledged promptly, and halves while it is not.

use std::time::Duration;

use tokio::time::Instant;

/// The time that data may spend in queues. It is well below the timeout of a heartbeat.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(75);
const BYTES_MIN: usize = 16 * 1024;
const BYTES_INITIAL: usize = 64 * 1024;
const BYTES_MAX: usize = 8 * 1024 * 1024;
/// After this long without an acknowledgement the window starts again, because the link may have changed.
const IDLE_MAX: Duration = Duration::from_secs(1);

/// The congestion window of one link.
pub(crate) struct Window {
    bytes: usize,
    round_trip_min: Duration,
    acked_at: Instant,
}

impl Default for Window {
    fn default() -> Self {
        Self { bytes: BYTES_INITIAL, round_trip_min: Duration::MAX, acked_at: Instant::now() }
    }
}

impl Window {
    /// Returns how many bytes may be in flight.
    pub fn bytes(&mut self) -> usize {
        if self.acked_at.elapsed() > IDLE_MAX {
            *self = Self::default();
        }
        self.bytes
    }

    /// Records that `bytes` were acknowledged `round_trip` after they were sent.
    pub fn on_ack(&mut self, bytes: usize, round_trip: Duration) {
        self.acked_at = Instant::now();
        // At the smallest window, the delay is the link's own or that of other traffic.
        if round_trip < self.round_trip_min || self.bytes == BYTES_MIN {
            self.round_trip_min = round_trip;
        }
        self.bytes = match round_trip - self.round_trip_min <= QUEUE_DELAY_MAX {
            true => (self.bytes + bytes).min(BYTES_MAX),
            false => self.bytes.saturating_sub(bytes / 2).max(BYTES_MIN),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends 50 full windows, and returns the last window and the longest time that one spent in the queue.
    fn send(bytes_per_second: f64, latency: Duration) -> (usize, Duration) {
        let mut window = Window::default();
        window.on_ack(0, latency);
        let mut longest = Duration::ZERO;
        for _ in 0..50 {
            let bytes = window.bytes();
            let queued = Duration::from_secs_f64(bytes as f64 / bytes_per_second);
            window.on_ack(bytes, latency + queued);
            longest = longest.max(queued);
        }
        (window.bytes(), longest)
    }

    #[tokio::test(start_paused = true)]
    async fn window_keeps_a_slow_queue_short_and_fills_a_long_fast_link() {
        assert!(send(1e6, Duration::from_millis(1)).1 <= 2 * QUEUE_DELAY_MAX);
        assert_eq!(send(1e9, Duration::from_millis(150)).0, BYTES_MAX);
    }
}
