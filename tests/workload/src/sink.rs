//! Destinations for history lines.

use flotilla_checker::history::HistoryLine;
use parking_lot::Mutex;

/// A destination for history lines. Many async tasks call it concurrently, so it must not block for long.
pub trait HistorySink: Send + Sync + 'static {
    /// Appends one line.
    fn put(&self, line: HistoryLine);
}

/// A sink that keeps the lines in memory, in arrival order.
#[derive(Debug, Default)]
pub struct MemorySink {
    lines: Mutex<Vec<HistoryLine>>,
}

impl MemorySink {
    /// Removes and returns the lines collected so far.
    pub fn take(&self) -> Vec<HistoryLine> {
        std::mem::take(&mut *self.lines.lock())
    }
}

impl HistorySink for MemorySink {
    fn put(&self, line: HistoryLine) {
        self.lines.lock().push(line);
    }
}
