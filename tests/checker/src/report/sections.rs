//! The static HTML sections of a report: verdict, key figures, check statuses, violations, parameters and
//! counters.

use std::collections::BTreeMap;

use super::check_statuses::{self, CHECKED_PREFIX, CHECKERS, CheckInfo, CheckStatus, INVARIANTS};
use super::escaping::{escape, truncate};
use super::outage::FaultImpact;
use super::sorted_history::SortedHistory;
use super::time::{count, duration, timestamp};
use super::traffic::{latency, quantile};
use crate::history::{OpOutcome, Violation};

/// The number of violations shown expanded. The rest are collapsed.
const EXPANDED_VIOLATIONS_MAX: usize = 4;
/// The maximum number of violations listed.
const VIOLATIONS_MAX: usize = 100;
const MESSAGE_CHARS_MAX: usize = 4_000;

/// The overall result of a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum RunVerdict {
    /// The history contains a violation.
    Failed,
    /// The history has no `end` line or no acknowledged operation.
    Inconclusive,
    /// The run completed without a violation.
    Passed,
}

impl RunVerdict {
    pub(super) fn of(history: &SortedHistory<'_>) -> Self {
        let is_acknowledged =
            |operation: &crate::history::Operation| matches!(operation.outcome, OpOutcome::Ok(_));
        if !history.violations.is_empty() {
            Self::Failed
        } else if history.end.is_none()
            || !history.operations.iter().any(|operation| is_acknowledged(operation))
        {
            Self::Inconclusive
        } else {
            Self::Passed
        }
    }

    pub(super) fn class(self) -> &'static str {
        match self {
            Self::Failed => "red",
            Self::Inconclusive => "grey",
            Self::Passed => "green",
        }
    }
}

/// Returns the run's title, such as `sim seed 7`.
pub(super) fn name(history: &SortedHistory<'_>) -> String {
    let kind = history.run.map_or("run", |run| &run.kind);
    let seed = history.run.and_then(|run| run.seed).map(|seed| format!(" seed {seed}"));
    format!("{kind}{}", seed.unwrap_or_default())
}

/// Renders the verdict, the seed and the command that reproduces the run.
pub(super) fn header(history: &SortedHistory<'_>) -> String {
    let verdict = RunVerdict::of(history);
    let headline = match verdict {
        RunVerdict::Failed => failure_headline(&history.violations),
        RunVerdict::Inconclusive if history.end.is_none() => {
            "Inconclusive: the history is incomplete".to_owned()
        }
        RunVerdict::Inconclusive => "Inconclusive: no operation was acknowledged".to_owned(),
        RunVerdict::Passed => "Passed: no violations found".to_owned(),
    };
    let version = history.run.map(|run| format!("<p class=\"version\">{}</p>", escape(&run.version)));
    let command = history.run.filter(|run| !run.command.is_empty()).map(|run| {
        format!(
            "<p class=\"command\"><span>reproduce with</span><code id=\"command\">{}</code>\
             <button id=\"copy\" hidden>copy</button></p>",
            escape(&run.command)
        )
    });
    format!(
        "<header class=\"{}\"><p class=\"name\">{}</p><h1 id=\"verdict\">{}</h1>{}{}</header>",
        verdict.class(),
        escape(&name(history)),
        escape(&headline),
        command.unwrap_or_default(),
        version.unwrap_or_default(),
    )
}

fn failure_headline(violations: &[&Violation]) -> String {
    let mut by: BTreeMap<&str, u64> = BTreeMap::new();
    violations.iter().for_each(|violation| *by.entry(&violation.check).or_default() += 1);
    let by: Vec<_> = by
        .iter()
        .map(|(by, count)| if *count == 1 { (*by).to_owned() } else { format!("{by} ×{count}") })
        .collect();
    format!("Failed: {}", by.join(", "))
}

/// Renders the key figures: duration, throughput, latency, faults and the longest outage.
pub(super) fn figures(history: &SortedHistory<'_>, impacts: &[FaultImpact<'_>]) -> String {
    let mut latencies: Vec<u64> = Vec::new();
    let [mut fail, mut unknown] = [0, 0];
    for operation in &history.operations {
        match operation.outcome {
            OpOutcome::Ok(_) => latencies.push(latency(operation)),
            OpOutcome::Fail { .. } => fail += 1,
            OpOutcome::Unknown { .. } => unknown += 1,
        }
    }
    latencies.sort_unstable();
    let quantile = |share| quantile(&latencies, share).map_or_else(|| "-".to_owned(), duration);
    let rate = latencies.len() as f64 / (history.span_ns.max(1) as f64 / 1e9);
    let worst = impacts.iter().filter_map(FaultImpact::worst).max_by_key(|(_, outage)| outage.length());
    let worst = worst.map_or_else(|| "-".to_owned(), |(_, outage)| duration(outage.length()));
    let figures = [
        ("duration", duration(history.span_ns)),
        ("acknowledged", count(latencies.len() as u64)),
        ("per second", format!("{rate:.0}")),
        ("failed", count(fail)),
        ("unknown", count(unknown)),
        ("latency p50", quantile(0.5)),
        ("p99", quantile(0.99)),
        ("max", quantile(1.0)),
        ("faults", count(history.faults.len() as u64)),
        ("longest outage", worst),
    ];
    let figures = figures.map(|(name, figure)| format!("<div><dt>{name}</dt><dd>{figure}</dd></div>"));
    format!("<dl class=\"figures\">{}</dl>", figures.concat())
}

/// Renders the status of each invariant, each history checker and every other check that the history names.
pub(super) fn check_statuses(history: &SortedHistory<'_>) -> String {
    let of = |check: &CheckInfo| {
        status_item(
            check.id,
            check.description,
            check_statuses::check_status(check, &history.violations, history.end),
        )
    };
    let checkers: String = CHECKERS.iter().map(of).collect();
    let others: String = check_statuses::other_statuses(history)
        .iter()
        .map(|(name, status)| status_item(name, "", *status))
        .collect();
    format!(
        "<section><h2>Invariants</h2><ul class=\"checks\" id=\"invariants\">{}</ul>\
         <h3>History checkers and other checks</h3><ul class=\"checks\">{checkers}{others}</ul></section>",
        INVARIANTS.iter().map(of).collect::<String>()
    )
}

fn status_item(id: &str, description: &str, status: CheckStatus) -> String {
    let (class, state) = match status {
        CheckStatus::Passed(1) => ("green", "checked once".to_owned()),
        CheckStatus::Passed(times) => ("green", format!("checked {}×", count(times))),
        CheckStatus::Failed(1) => ("red", "violated".to_owned()),
        CheckStatus::Failed(times) => ("red", format!("violated {times}×")),
        CheckStatus::NotChecked => ("grey", "not checked".to_owned()),
    };
    let id = escape(id);
    format!(
        "<li class=\"{class}\" data-check=\"{id}\"><b>{id}</b><span>{description}</span><em>{state}</em></li>"
    )
}

/// Renders the list of violations.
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
    let shown: Vec<String> = history.violations.iter().take(VIOLATIONS_MAX).map(render).collect();
    let (first, more) = shown.split_at(shown.len().min(EXPANDED_VIOLATIONS_MAX));
    let omitted = history.violations.len() - shown.len();
    let omitted = if omitted > 0 { format!("<p>and {omitted} more, not shown</p>") } else { String::new() };
    let more = match more.len() {
        0 => String::new(),
        _ => format!(
            "<details><summary>{} more</summary><ol class=\"violations\" \
             start=\"{}\">{}</ol>{omitted}</details>",
            history.violations.len() - first.len(),
            first.len() + 1,
            more.concat()
        ),
    };
    format!(
        "<section><h2>Violations</h2><ol class=\"violations\" id=\"violations\">{}</ol>{more}</section>",
        first.concat()
    )
}

/// Renders the run's parameters and counters.
pub(super) fn params_and_counts(history: &SortedHistory<'_>) -> String {
    let params = history.run.map(|run| &run.params).into_iter().flatten();
    let params: Vec<_> = params.map(|(name, value)| (name.clone(), value.clone())).collect();
    let counts = history.end.map(|end| &end.counts).into_iter().flatten();
    let counts = counts.filter(|(name, _)| !name.starts_with(CHECKED_PREFIX));
    let counts: Vec<_> = counts.map(|(name, number)| (name.replace('_', " "), count(*number))).collect();
    format!(
        "<section class=\"pair\"><div><h2>Parameters</h2>{}</div><div><h2>Counters</h2>{}</div></section>",
        list("params", &params),
        list("counts", &counts)
    )
}

fn list(id: &str, rows: &[(String, String)]) -> String {
    if rows.is_empty() {
        return "<p class=\"note\">none recorded</p>".to_owned();
    }
    let row =
        |(name, value): &(String, String)| format!("<dt>{}</dt><dd>{}</dd>", escape(name), escape(value));
    format!("<dl class=\"list\" id=\"{id}\">{}</dl>", rows.iter().map(row).collect::<String>())
}
