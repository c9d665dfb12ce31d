//! How long the machine itself stands still: a thread that does nothing but nap notes when it wakes late (Tene's jHiccup does the same).
//!
//! A virtual machine or a container that has used up its share of the processors is halted until the next period, and so is every server in
//! it. Clients see a gap then, whatever the servers do. A disk that stands still is not seen here.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const NAP: Duration = Duration::from_millis(2);
/// Only later wakes are counted: up to this the thread may merely have waited for a processor.
const LATE: Duration = Duration::from_millis(5);

/// Those of a stretch of time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hiccups {
    /// How many were longer than 5 ms.
    pub count: u64,
    /// The longest.
    pub longest: Duration,
}

/// The thread, which ends when this is dropped.
pub struct HiccupMeter(Arc<Mutex<Hiccups>>);

impl HiccupMeter {
    /// Begins to look.
    pub fn start() -> Self {
        Self::napping(std::thread::sleep)
    }

    fn napping(mut nap: impl FnMut(Duration) + Send + 'static) -> Self {
        let seen = Arc::new(Mutex::new(Hiccups::default()));
        let shared = Arc::downgrade(&seen);
        std::thread::spawn(move || {
            let mut woke = Instant::now();
            while let Some(seen) = shared.upgrade() {
                nap(NAP);
                let before = std::mem::replace(&mut woke, Instant::now());
                let (late, mut seen) = ((woke - before).saturating_sub(NAP), seen.lock());
                *seen =
                    Hiccups { count: seen.count + u64::from(late > LATE), longest: seen.longest.max(late) };
            }
        });
        Self(seen)
    }

    /// Those since the last call.
    pub fn take(&self) -> Hiccups {
        std::mem::take(&mut self.0.lock())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[test]
    fn a_late_wake_is_told_once_and_the_thread_ends_with_the_meter() {
        let ((naps, napping), (wake, woken)) = (sync_channel(0), sync_channel(0));
        let meter = HiccupMeter::napping(move |_| {
            naps.send(()).unwrap();
            woken.recv().unwrap()
        });
        napping.recv().unwrap();
        std::thread::sleep(NAP + 2 * LATE);
        wake.send(()).unwrap();
        napping.recv().unwrap();
        let (first, second) = (meter.take(), meter.take());
        assert!(first.count == 1 && first.longest >= 2 * LATE, "{first:?}");
        assert_eq!((second.count, second.longest), (0, Duration::ZERO));
        drop(meter);
        wake.send(()).unwrap();
        assert!(napping.recv().is_err());
    }
}
