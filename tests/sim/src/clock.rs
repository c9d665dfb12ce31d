//! A wall clock for each machine: it starts off the mark, runs a little fast or slow, and may jump.

use flotilla_env::Clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::net::HostId;
use crate::plan::{FaultClass, SimPlan};
use crate::trace::Trace;
use flotilla_env::Rng;

/// Where all clocks would stand if they were right: some day, so that a lucky zero cannot hide a mistake.
const START_MS: i64 = 1_800_000_000_000;

/// One machine's wall clock.
#[derive(Debug)]
pub struct SimClock {
    started: Instant,
    state: Mutex<ClockSkew>,
}

#[derive(Clone, Copy, Debug)]
struct ClockSkew {
    /// Milliseconds ahead of the truth.
    offset_ms: i64,
    /// Microseconds gained in each second.
    drift_ppm: i64,
}

impl SimClock {
    /// A clock in a world that began at `started`.
    pub fn new(started: Instant, offset_ms: i64, drift_ppm: i64) -> Self {
        Self { started, state: Mutex::new(ClockSkew { offset_ms, drift_ppm }) }
    }

    /// A machine's clock, which is right where clocks are not a fault of the run.
    pub fn random(plan: &SimPlan, rng: &Rng, trace: &Trace, id: HostId) -> Self {
        let rng = rng.fork("clock", id);
        let (offset, drift) = match plan.classes.contains(&FaultClass::Clock) {
            true => (random_signed(&rng, 3_000), random_signed(&rng, 2_000)),
            false => (random_signed(&rng, 20), random_signed(&rng, 50)),
        };
        Self::new(trace.started(), offset, drift)
    }

    /// Jumps.
    pub fn jump(&self, by_ms: i64) {
        self.state.lock().offset_ms += by_ms;
    }

    /// Shows the right time from now on: somebody set it.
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

/// From minus to plus `bound`.
pub fn random_signed(rng: &Rng, bound: u64) -> i64 {
    let bound = bound.min(1 << 40);
    i64::try_from(rng.range(0, 2 * bound)).unwrap_or(0) - i64::try_from(bound).unwrap_or(0)
}
