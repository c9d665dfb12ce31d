//! Where a record's lines go.

use std::sync::{Mutex, PoisonError};

use flotilla_checker::history::HistoryLine;

/// Takes the lines of a record. Called from many tasks, and never waited for: it must not block for long.
pub trait HistorySink: Send + Sync + 'static {
    /// Takes one line.
    fn put(&self, line: HistoryLine);
}

impl<F: Fn(HistoryLine) + Send + Sync + 'static> HistorySink for F {
    fn put(&self, line: HistoryLine) {
        self(line);
    }
}

/// Keeps the lines in memory, in the order in which they came.
#[derive(Debug, Default)]
pub struct MemorySink {
    lines: Mutex<Vec<HistoryLine>>,
}

impl MemorySink {
    /// What there is so far; it is gone from here.
    pub fn take(&self) -> Vec<HistoryLine> {
        std::mem::take(&mut *self.lines.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl HistorySink for MemorySink {
    fn put(&self, line: HistoryLine) {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner).push(line);
    }
}
