//! The `tracing` subscriber. Flotilla has no spans, so it handles only single lines.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use flotilla_node::ProcessLog;
use flotilla_proto::monitor_v1::Event;
use tracing::callsite::{Identifier, rebuild_interest_cache};
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata, Subscriber, span};

use super::filter::{AUDIT_TARGET, Filter, OWN_TARGET};
use super::limiter::{Budget, Limiter};
use super::line::{EVENT_FIELD, Line};

/// The number of recent events that are kept.
pub const RECENT_EVENTS_MAX: usize = 500;
/// The size of the recent lines that are kept: about 5,000 typical ones.
pub const RECENT_LINES_BYTES_MAX: usize = 1024 * 1024;

type WriteLine = dyn Fn(Level, &str) + Send + Sync;

/// Filters, limits, formats and remembers the lines of a process.
pub struct Logger {
    initial_filter: Filter,
    json: bool,
    write: Box<WriteLine>,
    state: Mutex<State>,
}

struct State {
    filter: Filter,
    /// Bounded by the number of call sites in the program.
    sites: HashMap<Identifier, CallSite>,
    events: VecDeque<Event>,
    lines: VecDeque<String>,
    lines_bytes: usize,
}

struct CallSite {
    metadata: &'static Metadata<'static>,
    limiter: Limiter,
    /// The message of the latest line that was not suppressed.
    message: String,
}

impl Logger {
    /// Creates a logger that passes each line to `write`, which must not block.
    pub fn new(filter: Filter, json: bool, write: impl Fn(Level, &str) + Send + Sync + 'static) -> Self {
        let (sites, events, lines) = Default::default();
        let state = Mutex::new(State { filter: filter.clone(), sites, events, lines, lines_bytes: 0 });
        Self { initial_filter: filter, json, write: Box::new(write), state }
    }

    /// Logs one line for each call site that had lines suppressed since the previous call.
    pub fn report_suppressed(&self) {
        let summarize = |site: &mut CallSite| {
            let count = Some(site.limiter.take_suppressed()).filter(|count| *count > 0)?;
            let message = format!("suppressed {count} more lines like this one: {}", site.message);
            let mut line = Line::new(*site.metadata.level(), site.metadata.target(), message);
            line.event = Some("lines_suppressed".to_owned());
            line.add("suppressed", count);
            Some(line)
        };
        let summaries: Vec<Line> = self.lock().sites.values_mut().filter_map(summarize).collect();
        summaries.iter().for_each(|line| self.emit(line));
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies the rate limit. A suppressed line is never formatted, so a flood of them is cheap.
    fn admit(&self, event: &tracing::Event<'_>) -> bool {
        let (metadata, now) = (event.metadata(), Instant::now());
        // An operator who turns on debug lines wants all of them.
        if metadata.target() == AUDIT_TARGET || *metadata.level() > Level::INFO {
            return true;
        }
        let new_site = || {
            let mut budget = BudgetVisitor(Budget::of(None));
            event.record(&mut budget);
            CallSite { metadata, limiter: Limiter::new(budget.0, now), message: String::new() }
        };
        self.lock().sites.entry(metadata.callsite()).or_insert_with(new_site).limiter.admit(now)
    }

    fn emit(&self, line: &Line) {
        let text = line.to_text();
        if self.lock().filter.targets.would_enable(line.target, &line.level) {
            (self.write)(line.level, &if self.json { line.to_json() } else { text.clone() });
        }
        // These leave the node. Debug lines and those of libraries may hold values and headers.
        if line.level <= Level::INFO && (line.target.starts_with(OWN_TARGET) || line.target == AUDIT_TARGET) {
            self.lock().remember(text, line.to_event());
        }
    }
}

impl State {
    fn remember(&mut self, text: String, event: Option<Event>) {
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

struct BudgetVisitor(Budget);

impl Visit for BudgetVisitor {
    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == EVENT_FIELD {
            self.0 = Budget::of(Some(value));
        }
    }
}

impl Subscriber for Logger {
    // `tracing` caches the result for each call site, so a disabled line takes no lock.
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        // The dashboard shows the events under any filter.
        let is_event = *metadata.level() <= Level::INFO && metadata.fields().field(EVENT_FIELD).is_some();
        metadata.is_event()
            && (is_event || self.lock().filter.targets.would_enable(metadata.target(), metadata.level()))
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.lock().filter.targets.iter().map(|(_, level)| level).chain([LevelFilter::INFO]).max()
    }

    fn event(&self, event: &tracing::Event<'_>) {
        if !self.admit(event) {
            return;
        }
        let metadata = event.metadata();
        let mut line = Line::new(*metadata.level(), metadata.target(), String::new());
        event.record(&mut line);
        if let Some(site) = self.lock().sites.get_mut(&metadata.callsite()) {
            site.message.clone_from(&line.message);
        }
        self.emit(&line);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

impl ProcessLog for Logger {
    fn recent_events(&self, count: usize) -> Vec<Event> {
        self.lock().events.iter().rev().take(count).cloned().collect()
    }

    fn recent_lines(&self) -> String {
        self.lock().lines.iter().map(String::as_str).collect()
    }

    fn filter(&self) -> String {
        self.lock().filter.text.clone()
    }

    fn set_filter(&self, text: &str) -> Result<(), String> {
        let filter =
            if text.is_empty() { self.initial_filter.clone() } else { Filter::parse_at_run_time(text)? };
        self.lock().filter = filter;
        rebuild_interest_cache();
        Ok(())
    }
}

impl fmt::Debug for Logger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Logger").finish_non_exhaustive()
    }
}
