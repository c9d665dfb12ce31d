//! Detects stalls of the host itself. As in Gil Tene's jHiccup, a thread that only sleeps records how late it
//! wakes up.
//!
//! A VM or container that exhausts its CPU quota is suspended until the next period, along with every server
//! in it. Clients then see a gap that the servers did not cause. Disk stalls are not detected.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const SLEEP_INTERVAL: Duration = Duration::from_millis(2);
/// The delay above which a wakeup counts as a hiccup. Shorter delays may be ordinary CPU scheduling latency.
const HICCUP_THRESHOLD: Duration = Duration::from_millis(5);

/// The hiccups in one interval.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hiccups {
    /// The number of wakeups that were later than [`HICCUP_THRESHOLD`].
    pub count: u64,
    /// The longest wakeup delay.
    pub longest: Duration,
}

/// A handle to the measuring thread, which exits when the handle is dropped.
pub struct HiccupMeter(Arc<Mutex<Hiccups>>);

impl HiccupMeter {
    /// Starts the measuring thread.
    pub fn start() -> Self {
        Self::start_with_sleep(std::thread::sleep)
    }

    fn start_with_sleep(mut sleep: impl FnMut(Duration) + Send + 'static) -> Self {
        let hiccups = Arc::new(Mutex::new(Hiccups::default()));
        let shared = Arc::downgrade(&hiccups);
        std::thread::spawn(move || {
            let mut woke_at = Instant::now();
            while let Some(hiccups) = shared.upgrade() {
                sleep(SLEEP_INTERVAL);
                let before = std::mem::replace(&mut woke_at, Instant::now());
                let (delay, mut hiccups) =
                    ((woke_at - before).saturating_sub(SLEEP_INTERVAL), hiccups.lock());
                *hiccups = Hiccups {
                    count: hiccups.count + u64::from(delay > HICCUP_THRESHOLD),
                    longest: hiccups.longest.max(delay),
                };
            }
        });
        Self(hiccups)
    }

    /// Returns the hiccups since the previous call.
    pub fn take(&self) -> Hiccups {
        std::mem::take(&mut self.0.lock())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[test]
    fn late_wakeup_is_reported_once_and_thread_stops_on_drop() {
        let ((sleep_tx, sleep_rx), (wake_tx, wake_rx)) = (sync_channel(0), sync_channel(0));
        let meter = HiccupMeter::start_with_sleep(move |_| {
            sleep_tx.send(()).unwrap();
            wake_rx.recv().unwrap()
        });
        sleep_rx.recv().unwrap();
        std::thread::sleep(SLEEP_INTERVAL + 2 * HICCUP_THRESHOLD);
        wake_tx.send(()).unwrap();
        sleep_rx.recv().unwrap();
        let (first, second) = (meter.take(), meter.take());
        assert!(first.count == 1 && first.longest >= 2 * HICCUP_THRESHOLD, "{first:?}");
        assert_eq!((second.count, second.longest), (0, Duration::ZERO));
        drop(meter);
        wake_tx.send(()).unwrap();
        assert!(sleep_rx.recv().is_err());
    }
}
