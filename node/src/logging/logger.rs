//! The layer that limits, formats, writes and remembers the lines that pass the filter.
//!
//! The `fmt` layer of `tracing-subscriber` does not fit: it writes newlines in values unescaped and values of
//! any length, and it cannot log the summary of suppressed lines under their own target.

use std::sync::Arc;

use flotilla_proto::monitor_v1::Event;
use parking_lot::Mutex;
use tracing::{Dispatch, Level, Subscriber, span};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{Layer, Registry, reload};

use super::filter::{AUDIT_TARGET, Filter, OWN_TARGET};
use super::history::History;
use super::limiter::CallSites;
use super::line::{Format, Line};

type WriteLine = dyn Fn(Level, &str) + Send + Sync;

/// The log of a process. A node uses it to serve the recent lines and to change the filter. Cheap to clone.
#[derive(Clone)]
pub struct Logger(Arc<Shared>);

struct Shared {
    initial_filter: Filter,
    filter: reload::Handle<Filter, Registry>,
    format: Format,
    write: Box<WriteLine>,
    call_sites: Mutex<CallSites>,
    history: Mutex<History>,
}

impl Logger {
    /// Creates a logger and the subscriber that feeds it. `write` receives each line, and must not block.
    pub(super) fn new(initial_filter: Filter, format: Format, write: Box<WriteLine>) -> (Self, Dispatch) {
        let (filter_layer, filter) = reload::Layer::new(initial_filter.clone());
        let logger = Self(Arc::new(Shared {
            initial_filter,
            filter,
            format,
            write,
            call_sites: Mutex::default(),
            history: Mutex::default(),
        }));
        let subscriber = tracing_subscriber::registry().with(filter_layer).with(logger.clone());
        (logger, Dispatch::new(subscriber))
    }

    /// Returns up to `count` of the most recent events, newest first.
    pub(crate) fn recent_events(&self, count: usize) -> Vec<Event> {
        self.0.history.lock().events.iter().rev().take(count).cloned().collect()
    }

    /// Returns the most recent lines, oldest first.
    pub(crate) fn recent_lines(&self) -> String {
        self.0.history.lock().lines.iter().map(String::as_str).collect()
    }

    /// Returns the filter in effect.
    pub(crate) fn filter(&self) -> String {
        self.0.filter.with_current(|filter| filter.text.clone()).unwrap_or_default()
    }

    /// Changes the filter, or returns why `text` is invalid. An empty text restores the initial filter.
    pub(crate) fn set_filter(&self, text: &str) -> Result<(), String> {
        let filter =
            if text.is_empty() { self.0.initial_filter.clone() } else { Filter::parse_at_run_time(text)? };
        self.0.filter.reload(filter).map_err(|error| error.to_string())
    }

    /// Logs one line for each call site that had lines suppressed since the previous call.
    pub(super) fn report_suppressed(&self) {
        let summaries = self.0.call_sites.lock().take_summaries();
        summaries.iter().for_each(|line| self.emit(line));
    }

    fn emit(&self, line: &Line) {
        let text = line.to_text();
        // An event that the filter does not select goes only to the history.
        let is_selected = |filter: &Filter| filter.targets.would_enable(line.target, &line.level);
        if self.0.filter.with_current(is_selected).unwrap_or(true) {
            match self.0.format {
                Format::Text => (self.0.write)(line.level, &text),
                Format::Json => (self.0.write)(line.level, &line.to_json()),
            }
        }
        // The history leaves the node. Debug lines and those of libraries may hold values and headers.
        if line.level <= Level::INFO && (line.target.starts_with(OWN_TARGET) || line.target == AUDIT_TARGET) {
            self.0.history.lock().push(text, line.to_event());
        }
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for Logger {
    fn on_new_span(&self, attributes: &span::Attributes<'_>, id: &span::Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        // A span's fields are stored as a line without a message.
        let mut fields = Line::new(*span.metadata().level(), span.metadata().target(), String::new());
        attributes.record(&mut fields);
        span.extensions_mut().insert(fields);
    }

    fn on_event(&self, event: &tracing::Event<'_>, context: Context<'_, S>) {
        let metadata = event.metadata();
        // An operator who turns on debug lines wants all of them.
        let is_limited = metadata.target() != AUDIT_TARGET && *metadata.level() <= Level::INFO;
        // A suppressed line is never formatted, so a flood of them is cheap.
        if is_limited && !self.0.call_sites.lock().admit(event) {
            return;
        }
        let mut line = Line::new(*metadata.level(), metadata.target(), String::new());
        event.record(&mut line);
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(fields) = span.extensions().get::<Line>() {
                line.inherit_fields(fields);
            }
        }
        self.0.call_sites.lock().set_message(metadata, &line.message);
        self.emit(&line);
    }
}
