//! The recent lines and events, which `flotilla doctor` and the dashboard fetch.

use std::collections::VecDeque;

use flotilla_proto::monitor_v1::Event;

/// The number of recent events that are kept.
pub const RECENT_EVENTS_MAX: usize = 500;
/// The size of the recent lines that are kept: about 5,000 typical ones.
pub const RECENT_LINES_BYTES_MAX: usize = 1024 * 1024;

/// The recent lines and events, oldest first.
#[derive(Default)]
pub struct History {
    pub events: VecDeque<Event>,
    pub lines: VecDeque<String>,
    lines_bytes: usize,
}

impl History {
    /// Adds a line, and drops the oldest ones that no longer fit.
    pub fn push(&mut self, text: String, event: Option<Event>) {
        self.events.extend(event);
        if self.events.len() > RECENT_EVENTS_MAX {
            self.events.pop_front();
        }
        self.lines_bytes += text.len();
        self.lines.push_back(text);
        while self.lines_bytes > RECENT_LINES_BYTES_MAX
            && let Some(oldest) = self.lines.pop_front()
        {
            self.lines_bytes -= oldest.len();
        }
    }
}
