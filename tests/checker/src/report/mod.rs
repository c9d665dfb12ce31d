//! The report of a run: one HTML page that needs no network, no server and no other file.
//!
//! ```text
//!   lines of a record --> Gathered --+--> traffic, lanes, faults, offence, messages --> JSON --.
//!                                    |                                                        v
//!                                    `--> sections, damage_table ----------------> HTML --> the page <-- assets
//! ```
//!
//! * Everything that can be long is made short here: operations become buckets of time, views become segments, lists
//!   are cut at a limit that the page names. So a page stays small however long the run was.
//! * Verdict, lights, findings and tables are plain HTML and can be read without a script. The charts are drawn by
//!   `tests/checker/assets/report.js` from the JSON, with uPlot (`tests/checker/assets/uplot`).
//! * Text from a run is data: escaped in HTML, and only ever set as text by the script.
//! * A light is green only where the record says that somebody looked (see [`CHECKED_PREFIX`]).
//! * Absent on purpose: any judgement. The page shows what checkers found; it finds nothing itself.

mod annotations;
mod counterexample;
mod faults;
mod html;
mod index;
mod messages;
pub(crate) mod outage;
mod outage_table;
mod sections;
pub(crate) mod sorted_history;
mod status;
mod table;
mod time;
mod timeline;
mod traffic;

use std::io;

use serde::Serialize;

use crate::history::HistoryLine;
use html::{escape, json};
use sorted_history::SortedHistory;
use time::ms;

pub use index::{RunSummary, SoakReport, index};
pub use status::{CHECKED_PREFIX, checked_counts};
pub use table::MarkdownTable;

const CSS: &str = include_str!("../../assets/report.css");
const SCRIPT: &str = include_str!("../../assets/report.js");
const UPLOT_CSS: &str = include_str!("../../assets/uplot/uPlot.min.css");
const UPLOT: &str = include_str!("../../assets/uplot/uPlot.iife.min.js");

/// What the script draws. Stamps are milliseconds from the start of the run.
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

/// The page of one run.
pub fn page(lines: &[HistoryLine]) -> String {
    let history = SortedHistory::new(lines);
    let impacts = outage::fault_impacts(&history);
    let body = [
        sections::header(&history),
        sections::figures(&history, &impacts),
        sections::check_statuses(&history),
        sections::violations(&history),
        "<div id=\"offences\"></div><div id=\"diagram\"></div><div id=\"run\"></div>".to_owned(),
        outage_table::table(&history, &impacts),
        sections::params_and_counts(&history),
        format!("<script type=\"application/json\" id=\"data\">{}</script>", json(&ChartData::new(&history))),
        format!("<script>{UPLOT}</script><script>{SCRIPT}</script>"),
    ];
    document(&sections::name(&history), &format!("<style>{UPLOT_CSS}</style>"), &body.concat())
}

/// Writes the page of one run.
pub fn write(lines: &[HistoryLine], mut out: impl io::Write) -> io::Result<()> {
    out.write_all(page(lines).as_bytes())
}

/// A whole document. The policy lets nothing be loaded from anywhere.
fn document(title: &str, head: &str, body: &str) -> String {
    format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <meta name=\"color-scheme\" content=\"light dark\">\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'\">\
         <title>{}</title>{head}<style>{CSS}</style></head>\n<body><main>{body}</main></body></html>\n",
        escape(title)
    )
}
