//! Decides how many entries a leader may have in flight.
//!
//! Few entries in flight make for large entries, which saves CPU time and fsyncs. But if a commit consists
//! mostly of the [round trip](crate::transport::round_trips) to a distant quorum, waiting for a free slot or
//! [lingering](super::linger) only adds latency. The window then grows with the round trip. It shrinks again
//! when commits take much longer than that, because a CPU, a disk or the bandwidth has become the limit.

use std::time::Duration;

/// The usual number of entries in flight. Further commands queue up and share the next entry.
pub(super) const ENTRIES_IN_FLIGHT: usize = 2;
/// The target maximum size of a log entry. A larger proposal gets an entry of its own. The window is not
/// widened while this many bytes are in flight.
pub(super) const ENTRY_BYTES: usize = 1024 * 1024;
/// The window to a distant quorum has one entry for each such part of the round trip.
const ENTRY_INTERVAL: Duration = Duration::from_millis(2);
/// The largest window to a distant quorum.
const DISTANT_ENTRIES_MAX: u128 = 16;
/// The number of samples in the exponential moving average of commit latency.
const LATENCY_SAMPLES: u32 = 8;

/// The size and the recent latency of one group's entries in flight.
#[derive(Default)]
pub(super) struct EntryWindow {
    bytes: usize,
    commit_latency: Duration,
}

impl EntryWindow {
    /// Returns how many entries may be in flight if `round_trip` is what limits the group. Returns `None` if
    /// the usual limit applies.
    pub fn widened(&self, round_trip: Duration) -> Option<usize> {
        let entries = (round_trip.as_micros() / ENTRY_INTERVAL.as_micros()).min(DISTANT_ENTRIES_MAX) as usize;
        let is_congested = self.commit_latency > round_trip * 3 / 2 || self.bytes >= ENTRY_BYTES;
        (entries > ENTRIES_IN_FLIGHT && !is_congested).then_some(entries)
    }

    /// Records the proposal of an entry with `bytes` bytes.
    pub fn on_sent(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Records that an entry with `bytes` bytes completed, successfully or not, after `elapsed`.
    pub fn on_completed(&mut self, bytes: usize, elapsed: Duration) {
        self.bytes -= bytes;
        self.commit_latency = (self.commit_latency * (LATENCY_SAMPLES - 1) + elapsed) / LATENCY_SAMPLES;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn widened(round_trip_ms: u64, commit_ms: u64, bytes_in_flight: usize) -> Option<usize> {
        let mut window = EntryWindow::default();
        for _ in 0..100 {
            window.on_sent(100_000);
            window.on_completed(100_000, Duration::from_millis(commit_ms));
        }
        window.on_sent(bytes_in_flight);
        window.widened(Duration::from_millis(round_trip_ms))
    }

    #[test]
    fn window_is_widened_only_while_the_round_trip_is_the_limit() {
        assert_eq!(widened(20, 25, 0), Some(10));
        assert_eq!(widened(150, 155, 0), Some(16));
        assert_eq!(widened(5, 6, 0), None, "a near quorum");
        assert_eq!(widened(20, 35, 0), None, "slow commits");
        assert_eq!(widened(20, 25, ENTRY_BYTES), None, "large entries");
    }
}
