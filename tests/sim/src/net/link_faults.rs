//! The latency and loss parameters of the network.

use std::time::Duration;

use flotilla_env::Rng;

/// The behaviour of all links that are not blocked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LinkFaults {
    /// The minimum latency of a frame.
    pub latency_us_min: u64,
    /// The maximum latency of a frame, excluding tail latency.
    pub latency_us_max: u64,
    /// The rate of frames that get additional tail latency.
    pub tail_permille: u64,
    /// The maximum tail latency.
    pub tail_ms_max: u64,
    /// The rate of unary requests that are lost.
    pub lose_request_permille: u64,
    /// The rate of unary replies that are lost.
    pub lose_reply_permille: u64,
    /// The rate of unary requests that are delivered twice.
    pub duplicate_permille: u64,
    /// The rate of frames that reset their stream, per 10,000.
    pub reset_permyriad: u64,
}

impl Default for LinkFaults {
    /// Returns a fault-free local network.
    fn default() -> Self {
        Self {
            latency_us_min: 100,
            latency_us_max: 1_000,
            tail_permille: 0,
            tail_ms_max: 0,
            lose_request_permille: 0,
            lose_reply_permille: 0,
            duplicate_permille: 0,
            reset_permyriad: 0,
        }
    }
}

impl LinkFaults {
    /// Draws the latency of one frame.
    pub(super) fn latency(&self, rng: &Rng, extra_delay: Duration) -> Duration {
        let base = rng.micros(self.latency_us_min, self.latency_us_max.max(self.latency_us_min));
        let tail = match rng.permille(self.tail_permille) {
            // The product of two uniform draws skews the distribution towards short delays.
            true => Duration::from_millis(self.tail_ms_max * rng.range(1, 100) * rng.range(1, 100) / 10_000),
            false => Duration::ZERO,
        };
        base + tail + extra_delay
    }
}
