//! Prints the samples as a table in Markdown.
//!
//! A figure is the median of the rounds, and a ratio is the median of the ratios within each round. With one
//! caller, the time is the mean latency; in the rows of watchers, that lasts until all have the change.

use super::meter::Sample;
use super::rows::Row;
use super::{RowSamples, Settings};
use crate::bench::compare::median;
use crate::bench::results::grouped;

const NAME_WIDTH: usize = 32;
const FIGURE_WIDTH: usize = 9;

/// The system whose samples a column needs, beside Flotilla's.
#[derive(Clone, Copy)]
enum Other {
    None,
    Baseline,
    Peer,
}

/// A figure of one round, from Flotilla's sample, the other system's, and the number of callers.
type Figure = fn(&Sample, &Sample, f64) -> f64;

const COLUMNS: [(&str, Other, Figure); 14] = [
    ("CPU us", Other::None, |ours, _, _| ours.cpu_us),
    ("base CPU", Other::Baseline, |_, other, _| other.cpu_us),
    ("CPU/base", Other::Baseline, |ours, other, _| ours.cpu_us / other.cpu_us),
    ("peer CPU", Other::Peer, |_, other, _| other.cpu_us),
    ("CPU/peer", Other::Peer, |ours, other, _| ours.cpu_us / other.cpu_us),
    ("entries", Other::None, |ours, _, _| ours.entries),
    ("base ent.", Other::Baseline, |_, other, _| other.entries),
    ("ops/s", Other::None, |ours, _, _| ours.rate),
    ("rate/base", Other::Baseline, |ours, other, _| ours.rate / other.rate),
    ("peer op/s", Other::Peer, |_, other, _| other.rate),
    ("rate/peer", Other::Peer, |ours, other, _| ours.rate / other.rate),
    ("ms", Other::None, |ours, _, callers| callers * 1e3 / ours.rate),
    ("base ms", Other::Baseline, |_, other, callers| callers * 1e3 / other.rate),
    ("peer ms", Other::Peer, |_, other, callers| callers * 1e3 / other.rate),
];

fn columns(settings: &Settings) -> impl Iterator<Item = (&'static str, Other, Figure)> {
    COLUMNS.into_iter().filter(|(_, other, _)| match other {
        Other::None => true,
        Other::Baseline => settings.baseline.is_some(),
        Other::Peer => settings.has_peer,
    })
}

fn line(name: &str, cells: impl Iterator<Item = String>) -> String {
    cells.fold(format!("| {name:NAME_WIDTH$} |"), |line, cell| format!("{line} {cell:>FIGURE_WIDTH$} |"))
}

/// Returns the first two lines.
pub fn header(settings: &Settings) -> String {
    let titles = line("row", columns(settings).map(|(title, ..)| title.to_owned()));
    format!("{titles}\n{}", line("---", columns(settings).map(|_| "--:".to_owned())))
}

/// Returns the line of `row`.
pub fn row_line(row: &Row, samples: &RowSamples, settings: &Settings) -> String {
    let callers = row.clients as f64 * f64::from(row.operations);
    let cells = columns(settings).map(|(_, other, figure)| {
        let others = match other {
            Other::None => &samples.flotilla,
            Other::Baseline => &samples.baseline,
            Other::Peer => &samples.peer,
        };
        let rounds = samples.flotilla.iter().zip(others).map(|(ours, other)| figure(ours, other, callers));
        format_figure(median(rounds.collect()))
    });
    line(row.name, cells)
}

fn format_figure(number: f64) -> String {
    match number {
        0.0 => "0".to_owned(),
        ..0.1 => format!("{number:.3}"),
        ..10.0 => format!("{number:.2}"),
        ..100.0 => format!("{number:.1}"),
        _ => grouped(number),
    }
}
