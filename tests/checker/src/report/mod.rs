//! Renders a history as a self-contained HTML page that needs no network, server or other file.
//!
//! The page has the verdict, the violations, a counterexample for each of the first violated keys, a timeline
//! of faults, nodes and shards, and the run's parameters and counters.
//!
//! * The page size is bounded for any run length: views are merged into segments, and lists are truncated.
//! * `assets/report.js` draws the counterexamples and the timeline from the embedded JSON. It reads the
//!   serialized field names, so renaming a field requires a change there too. The rest is plain HTML.
//! * Text from the history is untrusted: it is escaped in HTML, and the script inserts it only as text.
//! * The report runs no checks itself. It shows only the violations recorded in the history.

mod annotations;
mod counterexample;
mod escaping;
mod faults;
mod sections;
mod time;
mod timeline;

use serde::Serialize;

use crate::history::HistoryLine;
use crate::sorted_history::SortedHistory;
use escaping::{escape, json};
use time::ms;

const CSS: &str = include_str!("../../assets/report.css");
const SCRIPT: &str = include_str!("../../assets/report.js");

/// The JSON that `report.js` draws. Times are milliseconds since the start of the run.
#[derive(Serialize)]
struct ChartData {
    span: f64,
    healed: Option<f64>,
    violations: Vec<f64>,
    faults: Vec<faults::FaultBand>,
    annotations: Vec<annotations::Annotation>,
    timeline: timeline::Timeline,
    counterexamples: Vec<counterexample::Counterexample>,
}

impl ChartData {
    fn new(history: &SortedHistory<'_>) -> Self {
        Self {
            span: ms(history.span_ns),
            healed: history.end.and_then(|end| end.healed_ns).map(ms),
            violations: history.violations.iter().map(|violation| ms(violation.at_ns)).collect(),
            faults: faults::bands(history),
            annotations: annotations::annotations(history),
            timeline: timeline::Timeline::new(history),
            counterexamples: counterexample::counterexamples(history),
        }
    }
}

/// Renders the report of one run as HTML.
pub fn page(lines: &[HistoryLine]) -> String {
    let history = SortedHistory::new(lines);
    let body = [
        sections::header(&history),
        sections::violations(&history),
        "<div id=\"counterexamples\"></div><div id=\"run\"></div>".to_owned(),
        sections::params_and_counts(&history),
        format!("<script type=\"application/json\" id=\"data\">{}</script>", json(&ChartData::new(&history))),
        format!("<script>{SCRIPT}</script>"),
    ];
    document(&sections::name(&history), &body.concat())
}

/// The element by which every page can be recognized as a report.
pub const GENERATOR_TAG: &str = "<meta name=\"generator\" content=\"Flotilla\">";

/// Wraps `body` in an HTML document whose content security policy forbids loading external resources.
fn document(title: &str, body: &str) -> String {
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">{GENERATOR_TAG}\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <meta name=\"color-scheme\" content=\"light dark\">\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; \
         script-src 'unsafe-inline'; style-src 'unsafe-inline'\">\
         <title>{}</title><style>{CSS}</style></head>\n<body><main>{body}</main></body></html>\n",
        escape(title)
    )
}
