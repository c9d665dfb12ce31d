//! Renders a history as a self-contained HTML page that needs no network, server or other file.
//!
//! ```text
//!   history --> SortedHistory --+--> traffic, timeline, faults, counterexamples, messages --> JSON --.
//!                               |                                                                   v
//!                               `--> sections, outage table --> HTML ----------------------------> page
//! ```
//!
//! * The page size is bounded for any run length: operations are aggregated into time buckets, views are
//!   merged into segments, and lists are truncated.
//! * The verdict, check statuses, violations and tables are plain HTML and need no JavaScript.
//!   `assets/report.js` draws the charts from the embedded JSON, using uPlot. It reads the serialized field
//!   names, so renaming a field requires a change there too.
//! * Text from the history is untrusted: it is escaped in HTML, and the script inserts it only as text.
//! * A check is shown as passed only if the history records that it ran (see [`CHECKED_PREFIX`]).
//! * The report runs no checks itself. It shows only the violations recorded in the history.

mod annotations;
mod check_statuses;
mod counterexample;
mod escaping;
mod faults;
mod messages;
pub(crate) mod outage;
mod outage_table;
mod sections;
pub(crate) mod sorted_history;
mod time;
mod timeline;
mod traffic;

use std::io;

use serde::Serialize;

use crate::history::HistoryLine;
use escaping::{escape, json};
use sorted_history::SortedHistory;
use time::ms;

pub use check_statuses::{CHECKED_PREFIX, checked_counts};

const CSS: &str = include_str!("../../assets/report.css");
const SCRIPT: &str = include_str!("../../assets/report.js");
const UPLOT_CSS: &str = include_str!("../../assets/uplot/uPlot.min.css");
const UPLOT: &str = include_str!("../../assets/uplot/uPlot.iife.min.js");

/// The JSON that `report.js` draws. Times are milliseconds since the start of the run.
#[derive(Serialize)]
struct ChartData {
    span: f64,
    healed: Option<f64>,
    violations: Vec<f64>,
    traffic: traffic::Traffic,
    faults: Vec<faults::FaultBand>,
    annotations: Vec<annotations::Annotation>,
    timeline: timeline::Timeline,
    counterexamples: Vec<counterexample::Counterexample>,
    diagram: Option<messages::SequenceDiagram>,
}

impl ChartData {
    fn new(history: &SortedHistory<'_>) -> Self {
        let timeline = timeline::Timeline::new(history);
        Self {
            span: ms(history.span_ns),
            healed: history.end.and_then(|end| end.healed_ns).map(ms),
            violations: history.violations.iter().map(|violation| ms(violation.at_ns)).collect(),
            traffic: traffic::Traffic::new(history),
            faults: faults::bands(history),
            annotations: annotations::annotations(history, &timeline),
            timeline,
            counterexamples: counterexample::counterexamples(history),
            diagram: messages::diagram(history),
        }
    }
}

/// Renders the report of one run as HTML.
pub fn page(lines: &[HistoryLine]) -> String {
    let history = SortedHistory::new(lines);
    let impacts = outage::fault_impacts(&history);
    let body = [
        sections::header(&history),
        sections::figures(&history, &impacts),
        sections::check_statuses(&history),
        sections::violations(&history),
        "<div id=\"counterexamples\"></div><div id=\"diagram\"></div><div id=\"run\"></div>".to_owned(),
        outage_table::table(&history, &impacts),
        sections::params_and_counts(&history),
        format!("<script type=\"application/json\" id=\"data\">{}</script>", json(&ChartData::new(&history))),
        format!("<script>{UPLOT}</script><script>{SCRIPT}</script>"),
    ];
    document(&sections::name(&history), &format!("<style>{UPLOT_CSS}</style>"), &body.concat())
}

/// Writes the report of one run to `out`.
///
/// # Errors
/// Returns the I/O error if writing to `out` fails.
pub fn write(lines: &[HistoryLine], mut out: impl io::Write) -> io::Result<()> {
    out.write_all(page(lines).as_bytes())
}

/// The element by which every page can be recognized as a report.
pub const GENERATOR_TAG: &str = "<meta name=\"generator\" content=\"Flotilla\">";

/// Wraps `body` in an HTML document whose content security policy forbids loading external resources.
fn document(title: &str, head: &str, body: &str) -> String {
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">{GENERATOR_TAG}\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <meta name=\"color-scheme\" content=\"light dark\">\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; \
         script-src 'unsafe-inline'; style-src 'unsafe-inline'\">\
         <title>{}</title>{head}<style>{CSS}</style></head>\n<body><main>{body}</main></body></html>\n",
        escape(title)
    )
}
