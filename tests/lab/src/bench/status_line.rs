//! The live line.

use std::cell::Cell;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use flotilla_bench::RunProgress;
use flotilla_cli::Progress;

/// Where nobody looks on, a line is enough now and then.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Shows on stderr how far a run is: one line that changes on a terminal, a line now and then elsewhere.
pub struct StatusLine {
    progress: Progress,
    terminal: bool,
    last_printed: Cell<Instant>,
}

impl StatusLine {
    /// Nothing yet.
    pub fn new() -> Self {
        Self {
            progress: Progress::spinner(),
            terminal: std::io::stderr().is_terminal(),
            last_printed: Cell::new(Instant::now()),
        }
    }

    /// Shows this.
    pub fn show(&self, label: &str, status: &RunProgress) {
        if !self.terminal && self.last_printed.get().elapsed() < LINE_INTERVAL {
            return;
        }
        self.last_printed.set(Instant::now());
        self.progress.set_status(format!("{label}: {status}"));
    }

    /// A line that stays.
    pub fn println(&self, text: impl std::fmt::Display) {
        self.progress.println(text);
    }
}
