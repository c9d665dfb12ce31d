//! Notices when this node's wall clock jumps against the time that has passed on its host.
//!
//! The comparison with a quorum (`transport::clock_skew`) cannot help if all clocks jump together, as they do
//! when they share a bad time server. A node therefore trusts a forward jump only after it has lasted for
//! [`PROBATION`], and a jump that is corrected sooner never reaches replicated time. A jump can also be
//! right, for example after a virtual machine was paused, so it cannot be distrusted forever. The sleep of a
//! host is no jump, because the kernel measures it.
//!
//! A clock that has jumped backwards stays trusted, because an old timestamp does not change replicated time.
//! A node that starts while its clock is ahead has nothing to compare its clock with.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::Clock;
use flotilla_types::clock::CLOCK_JUMP_MS_MIN;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{info, warn};

/// How long the wall clock must keep a new offset before that offset is accepted.
const PROBATION: Duration = Duration::from_secs(60);
/// A reading that is at most this much later than the last trusted one is trusted without taking the lock.
const FAST_PATH_MS: u64 = 100;

/// Tracks the offset of the wall clock from the sum of the monotonic clock and the host's sleep.
pub(crate) struct JumpDetector {
    origin: Instant,
    offsets: Mutex<Offsets>,
    last_trusted_ms: AtomicU64,
}

struct Offsets {
    accepted_ms: i128,
    /// The offset after a jump, and when it was first seen.
    on_probation: Option<(i128, Instant)>,
}

impl JumpDetector {
    /// Creates a detector that accepts the current reading of `clock`.
    pub fn new(clock: &dyn Clock) -> Self {
        let now_ms = clock.now_ms();
        let accepted_ms = i128::from(now_ms) - i128::from(clock.suspended_ms());
        let offsets = Mutex::new(Offsets { accepted_ms, on_probation: None });
        Self { origin: Instant::now(), offsets, last_trusted_ms: AtomicU64::new(now_ms) }
    }

    /// Returns whether `now_ms`, which was just read from `clock`, may become a timestamp.
    pub fn is_trusted(&self, clock: &dyn Clock, now_ms: u64) -> bool {
        if now_ms.wrapping_sub(self.last_trusted_ms.load(Ordering::Relaxed)) <= FAST_PATH_MS {
            return true;
        }
        let passed_ms = self.origin.elapsed().as_millis().cast_signed() + i128::from(clock.suspended_ms());
        let offset_ms = i128::from(now_ms) - passed_ms;
        let is_trusted = self.offsets.lock().observe(offset_ms);
        if is_trusted {
            self.last_trusted_ms.store(now_ms, Ordering::Relaxed);
        }
        is_trusted
    }
}

impl Offsets {
    fn observe(&mut self, offset_ms: i128) -> bool {
        let is_near = |other_ms: i128| offset_ms.abs_diff(other_ms) <= CLOCK_JUMP_MS_MIN.into();
        let seconds = (offset_ms - self.accepted_ms) / 1000;
        match self.on_probation {
            None if is_near(self.accepted_ms) => {}
            Some(_) if is_near(self.accepted_ms) => {
                info!(event = "local_clock_jump", "this node's clock has jumped back to where it was")
            }
            Some((jumped_ms, since)) if is_near(jumped_ms) => {
                if since.elapsed() < PROBATION {
                    return seconds < 0;
                }
                warn!("this node's clock has kept its jump of {seconds:+} s, so the node now accepts it");
            }
            _ => {
                self.on_probation = Some((offset_ms, Instant::now()));
                let effect = match seconds < 0 {
                    true => "keys and locks may expire late".to_owned(),
                    false => {
                        format!("for {PROBATION:?}, the groups that it leads set no TTL and grant no lock")
                    }
                };
                warn!(
                    event = "local_clock_jump",
                    "this node's clock has jumped by {seconds:+} s; {effect}. Check its time server"
                );
                return seconds < 0;
            }
        }
        self.accepted_ms = offset_ms;
        self.on_probation = None;
        true
    }
}
