//! Shows progress on stderr: a bar or spinner on a terminal, and occasional lines otherwise.

use std::cell::{Cell, RefCell};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use flotilla_proto::format;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use rustix::process::getpgrp;
use rustix::termios::tcgetpgrp;

use crate::output;

/// The interval between progress lines when stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a wait shows none of the cluster's problems. A new group has no quorum until its first election.
pub(crate) const DIAGNOSIS_DELAY: Duration = Duration::from_secs(5);
/// The interval between two frames of a spinner.
const TICK_INTERVAL: Duration = Duration::from_millis(120);

/// A progress indicator on stderr. It is cleared on drop.
pub struct Progress {
    bar: ProgressBar,
    terminal: bool,
    /// The time of the last progress line, if stderr is not a terminal.
    last_printed: Cell<Instant>,
    message: RefCell<String>,
    /// Formats an amount for a progress line.
    format_amount: fn(u64) -> String,
}

impl Progress {
    /// Creates a bar that counts bytes, or a plain counter if `total` is unknown.
    pub fn bytes(total: Option<u64>) -> Self {
        let template = match total {
            Some(_) => "{bar:30} {percent:>3} %  {bytes}/{total_bytes}  {bytes_per_sec}  eta {eta}  {msg}",
            None => "{spinner} {bytes}  {bytes_per_sec}  {msg}",
        };
        let mut progress = Self::new(ProgressBar::new(total.unwrap_or(0)), template);
        progress.format_amount = format::bytes;
        progress
    }

    /// Creates a bar that counts items, or a plain counter if `total` is unknown.
    pub fn count(total: Option<u64>) -> Self {
        let template = match total {
            Some(_) => "{bar:30} {percent:>3} %  {human_pos}/{human_len}  {per_sec}  eta {eta}  {msg}",
            None => "{spinner} {human_pos}  {per_sec}  {msg}",
        };
        Self::new(ProgressBar::new(total.unwrap_or(0)), template)
    }

    /// Creates a spinner that shows a status message and the elapsed time.
    pub fn spinner() -> Self {
        let progress = Self::new(ProgressBar::new_spinner(), "{spinner} {msg}  ({elapsed})");
        if progress.terminal {
            progress.bar.enable_steady_tick(TICK_INTERVAL);
        }
        progress
    }

    /// Sets the completed and the total amount.
    pub fn set_position(&self, done: u64, total: u64) {
        self.bar.set_length(total.max(done));
        self.advance(done.saturating_sub(self.bar.position()));
        self.bar.set_position(done);
    }

    fn new(bar: ProgressBar, template: &str) -> Self {
        bar.set_style(ProgressStyle::with_template(template).expect("the templates above are well formed"));
        // A background job would draw over the shell's prompt.
        let is_background = tcgetpgrp(std::io::stderr()).is_ok_and(|foreground| foreground != getpgrp());
        let terminal = std::io::stderr().is_terminal() && !is_background;
        if !terminal {
            bar.set_draw_target(ProgressDrawTarget::hidden());
        }
        Self {
            bar,
            terminal,
            last_printed: Cell::new(Instant::now()),
            message: RefCell::default(),
            format_amount: |count| count.to_string(),
        }
    }

    /// Adds `by` to the completed amount.
    pub fn advance(&self, by: u64) {
        self.bar.inc(by);
        if !self.terminal && self.last_printed.get().elapsed() >= LINE_INTERVAL {
            self.last_printed.set(Instant::now());
            let done = (self.format_amount)(self.bar.position());
            let total = self.bar.length().filter(|total| *total > 0).map(self.format_amount);
            let of = total.map(|total| format!(" of {total}")).unwrap_or_default();
            output::stderr_line(format!("{done}{of}  {}", self.bar.message()).trim_end());
        }
    }

    /// Sets the message. Without a terminal, prints it immediately if it has changed.
    pub fn set_status(&self, message: impl Into<String>) {
        let message = message.into();
        if *self.message.borrow() == message {
            return;
        }
        if !self.terminal {
            output::stderr_line(&message);
        }
        self.set_label(message.clone());
        self.message.replace(message);
    }

    /// Sets the message. Without a terminal, it appears only in the periodic progress lines.
    pub fn set_label(&self, message: impl Into<String>) {
        self.bar.set_message(output::for_stderr(message.into()));
    }

    /// Prints a permanent line above the bar.
    pub fn println(&self, text: impl std::fmt::Display) {
        self.bar.suspend(|| output::stderr_line(text));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
