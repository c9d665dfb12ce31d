//! Tracks the reads that may wait for the disk, so that the progress monitor notices one that hangs.
//!
//! Each step of a scan is a read of its own, so neither a long scan nor a slow consumer looks like a stall. A
//! step takes no lock and reads no clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The start of a tracker that has no read in flight.
const IDLE: u64 = u64::MAX;

/// The reads of a node's databases.
#[derive(Default)]
pub(crate) struct DiskReads {
    /// A logical clock, which each call of [`Self::oldest`] advances.
    clock: AtomicU64,
    /// When the current read of each tracker started.
    starts: Mutex<Vec<Arc<AtomicU64>>>,
}

impl DiskReads {
    /// Returns a tracker for reads that run one after another.
    pub fn tracker(&self) -> ReadTracker<'_> {
        let start = Arc::new(AtomicU64::new(IDLE));
        self.starts.lock().push(start.clone());
        ReadTracker { reads: self, start }
    }

    /// Creates an iterator, and tracks its first seek and each of its steps.
    pub fn iterate<I: Iterator>(&self, seek: impl FnOnce() -> I) -> TrackedIterator<'_, I> {
        let tracker = self.tracker();
        let inner = tracker.run(seek);
        TrackedIterator { tracker, inner }
    }

    /// See [`crate::Disk::oldest_read`].
    pub fn oldest(&self) -> Option<u64> {
        let now = self.clock.fetch_add(1, Ordering::Relaxed);
        let starts = self.starts.lock();
        starts.iter().map(|start| start.load(Ordering::Relaxed)).filter(|start| *start <= now).min()
    }
}

/// Tracks one read at a time.
pub(crate) struct ReadTracker<'a> {
    reads: &'a DiskReads,
    start: Arc<AtomicU64>,
}

impl ReadTracker<'_> {
    /// Runs a read.
    pub fn run<T>(&self, read: impl FnOnce() -> T) -> T {
        self.start.store(self.reads.clock.load(Ordering::Relaxed), Ordering::Relaxed);
        let result = read();
        self.start.store(IDLE, Ordering::Relaxed);
        result
    }
}

impl Drop for ReadTracker<'_> {
    fn drop(&mut self) {
        self.reads.starts.lock().retain(|start| !Arc::ptr_eq(start, &self.start));
    }
}

/// The result of [`DiskReads::iterate`].
pub(crate) struct TrackedIterator<'a, I> {
    tracker: ReadTracker<'a>,
    inner: I,
}

impl<I: Iterator> Iterator for TrackedIterator<'_, I> {
    type Item = I::Item;

    fn next(&mut self) -> Option<I::Item> {
        self.tracker.run(|| self.inner.next())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_that_advances_or_pauses_does_not_look_hung() {
        let reads = DiskReads::default();
        let mut scan = reads.iterate(|| std::iter::from_fn(|| reads.oldest()));
        assert_eq!([scan.next(), scan.next()], [Some(0), Some(1)]);
        assert_eq!(reads.oldest(), None);
        drop(scan);
        assert!(reads.starts.lock().is_empty());
    }

    #[test]
    fn older_scan_does_not_hide_a_hung_read() {
        let reads = DiskReads::default();
        let mut scan = reads.iterate(|| std::iter::from_fn(|| reads.oldest()));
        assert_eq!(reads.tracker().run(|| [scan.next(), scan.next()]), [Some(0), Some(0)]);
    }
}
