//! The static HTML sections of a report: verdict, violations, parameters and counters.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use super::escaping::{escape, truncate};
use super::time::timestamp;
use crate::history::{OpOutcome, Violation};
use crate::sorted_history::SortedHistory;

/// The maximum number of violations listed.
const VIOLATIONS_MAX: usize = 20;
const MESSAGE_CHARS_MAX: usize = 4_000;

/// Returns the run's title, such as `sim seed 7`.
pub(super) fn name(history: &SortedHistory<'_>) -> String {
    let kind = history.run.map_or("run", |run| &run.kind);
    let seed = history.run.and_then(|run| run.seed).map(|seed| format!(" seed {seed}"));
    format!("{kind}{}", seed.unwrap_or_default())
}

/// Returns the verdict's CSS class and its text.
fn verdict(history: &SortedHistory<'_>) -> (&'static str, String) {
    let failed: BTreeSet<&str> = history.violations.iter().map(|violation| &violation.check[..]).collect();
    if !failed.is_empty() {
        ("red", format!("Failed: {}", Vec::from_iter(failed).join(", ")))
    } else if history.end.is_none() {
        ("grey", "Inconclusive: the history is incomplete".to_owned())
    } else if !history.operations.iter().any(|operation| matches!(operation.outcome, OpOutcome::Ok(_))) {
        ("grey", "Inconclusive: no operation was acknowledged".to_owned())
    } else {
        ("green", "Passed: no violations found".to_owned())
    }
}

/// Renders the verdict, the seed and the command that reproduces the run.
pub(super) fn header(history: &SortedHistory<'_>) -> String {
    let (class, headline) = verdict(history);
    let run = history.run.map(|run| {
        let command = escape(&run.command);
        format!("<p><code>{command}</code></p><p class=\"note\">{}</p>", escape(&run.version))
    });
    format!(
        "<header class=\"{class}\"><p class=\"note\">{}</p><h1>{}</h1>{}</header>",
        escape(&name(history)),
        escape(&headline),
        run.unwrap_or_default(),
    )
}

/// Renders the first violations.
pub(super) fn violations(history: &SortedHistory<'_>) -> String {
    if history.violations.is_empty() {
        return String::new();
    }
    let render = |violation: &&Violation| {
        format!(
            "<li><b>{}</b> <time>{}</time><pre>{}</pre></li>",
            escape(&violation.check),
            timestamp(violation.at_ns),
            escape(&truncate(&violation.message, MESSAGE_CHARS_MAX))
        )
    };
    let items: String = history.violations.iter().take(VIOLATIONS_MAX).map(render).collect();
    let total = history.violations.len();
    format!("<h2>Violations ({total})</h2><ol class=\"violations\" id=\"violations\">{items}</ol>")
}

/// Renders the run's parameters and counters.
pub(super) fn params_and_counts(history: &SortedHistory<'_>) -> String {
    let params = history.run.map(|run| list("Parameters", &run.params));
    let counts = history.end.map(|end| list("Counters", &end.counts));
    params.into_iter().chain(counts).collect()
}

fn list(title: &str, values: &BTreeMap<String, impl Display>) -> String {
    let lines: String = values.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
    format!("<details><summary>{title}</summary><pre>{}</pre></details>", escape(&lines))
}
