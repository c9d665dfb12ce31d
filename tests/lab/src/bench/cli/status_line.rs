//! Shows the progress of a run on stderr.

use std::cell::Cell;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use flotilla_cli::Progress;

use crate::bench::progress::RunProgress;

/// The minimum time between progress lines when stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// A progress line that is updated in place on a terminal, and printed periodically otherwise.
pub struct StatusLine {
    progress: Progress,
    terminal: bool,
    last_printed: Cell<Instant>,
}

impl StatusLine {
    /// Creates an empty status line.
    pub fn new() -> Self {
        Self {
            progress: Progress::spinner(),
            terminal: std::io::stderr().is_terminal(),
            last_printed: Cell::new(Instant::now()),
        }
    }

    /// Updates the line with `status`.
    pub fn show(&self, label: &str, status: &RunProgress) {
        if !self.terminal && self.last_printed.get().elapsed() < LINE_INTERVAL {
            return;
        }
        self.last_printed.set(Instant::now());
        self.progress.set_status(format!("{label}: {status}"));
    }

    /// Prints a permanent line above the status line.
    pub fn println(&self, text: impl std::fmt::Display) {
        self.progress.println(text);
    }
}
