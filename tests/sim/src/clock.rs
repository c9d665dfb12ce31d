//! Simulated wall clocks. Each host's clock has an initial offset and a drift, and can jump.

use flotilla_env::Clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::net::HostId;
use crate::plan::{FaultClass, SimPlan};
use crate::trace::Trace;
use flotilla_env::Rng;

/// The true Unix time at the start of a run. It is far from zero, so that confusing a timestamp with a
/// duration cannot go unnoticed.
const START_MS: i64 = 1_800_000_000_000;

/// The wall clock of one host.
#[derive(Debug)]
pub struct SimClock {
    started: Instant,
    state: Mutex<ClockSkew>,
}

#[derive(Clone, Copy, Debug)]
struct ClockSkew {
    /// The offset from the true time.
    offset_ms: i64,
    /// Microseconds gained per second.
    drift_ppm: i64,
}

impl SimClock {
    /// Creates a clock for a simulation that began at `started`.
    pub fn new(started: Instant, offset_ms: i64, drift_ppm: i64) -> Self {
        Self { started, state: Mutex::new(ClockSkew { offset_ms, drift_ppm }) }
    }

    /// Creates the clock of host `id` with a random skew: up to 3 s and 2,000 ppm if the plan has clock
    /// faults, and up to 20 ms and 50 ppm otherwise.
    pub fn random(plan: &SimPlan, rng: &Rng, trace: &Trace, id: HostId) -> Self {
        let rng = rng.fork("clock", id);
        let (offset, drift) = match plan.classes.contains(&FaultClass::Clock) {
            true => (random_signed(&rng, 3_000), random_signed(&rng, 2_000)),
            false => (random_signed(&rng, 20), random_signed(&rng, 50)),
        };
        Self::new(trace.started(), offset, drift)
    }

    /// Moves the clock by `by_ms`, backwards if it is negative.
    pub fn jump(&self, by_ms: i64) {
        self.state.lock().offset_ms += by_ms;
    }

    /// Removes the offset and the drift.
    pub fn reset_skew(&self) {
        *self.state.lock() = ClockSkew { offset_ms: 0, drift_ppm: 0 };
    }
}

impl Clock for SimClock {
    fn now_ms(&self) -> u64 {
        let ClockSkew { offset_ms, drift_ppm } = *self.state.lock();
        let elapsed = i64::try_from(self.started.elapsed().as_millis()).unwrap_or(i64::MAX / 2_000_000);
        let now_ms = START_MS + elapsed + elapsed * drift_ppm / 1_000_000 + offset_ms;
        u64::try_from(now_ms).unwrap_or(0)
    }
}

/// Returns a random number in `-bound..=bound`.
pub fn random_signed(rng: &Rng, bound: u64) -> i64 {
    let bound = bound.min(1 << 40);
    i64::try_from(rng.range(0, 2 * bound)).unwrap_or(0) - i64::try_from(bound).unwrap_or(0)
}
