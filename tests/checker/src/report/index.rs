//! The index page of a soak test: one row per run, known bugs, mutants and sometimes-assertions.

use std::collections::BTreeMap;
use std::time::Duration;

use super::check_statuses::CHECKED_PREFIX;
use super::document;
use super::escaping::{escape, truncate};
use super::markdown_table::MarkdownTable;
use super::sections::{self, RunVerdict};
use super::sorted_history::SortedHistory;
use super::time::{count, duration};
use crate::history::{HistoryLine, OpOutcome};

/// The maximum number of runs listed. Failed runs come first.
const ROWS_MAX: usize = 500;
const MESSAGE_CHARS_MAX: usize = 160;

/// One run's row in the index.
#[derive(Clone, PartialEq, Debug)]
pub struct RunSummary {
    name: String,
    verdict: RunVerdict,
    /// The first line of the first violation. Empty if there is none.
    first_violation: String,
    span_ns: u64,
    /// The number of acknowledged operations.
    pub operations: u64,
    /// The number of injected faults.
    pub faults: u64,
    command: String,
    counts: BTreeMap<String, u64>,
    /// The path of the run's report, relative to the index.
    pub page: Option<String>,
}

impl RunSummary {
    /// Summarizes a complete history. `page` is the path of its report, relative to the index.
    pub fn new(lines: &[HistoryLine], page: Option<String>) -> Self {
        let history = SortedHistory::new(lines);
        let ok = |operation: &&&crate::history::Operation| matches!(operation.outcome, OpOutcome::Ok(_));
        let first = history.violations.first();
        Self {
            name: sections::name(&history),
            verdict: RunVerdict::of(&history),
            first_violation: first
                .map(|first| format!("{}: {}", first.check, first.message.lines().next().unwrap_or_default()))
                .unwrap_or_default(),
            span_ns: history.span_ns,
            operations: history.operations.iter().filter(ok).count() as u64,
            faults: history.faults.len() as u64,
            command: history.run.map(|run| run.command.clone()).unwrap_or_default(),
            counts: history.end.map(|end| end.counts.clone()).unwrap_or_default(),
            page,
        }
    }

    /// Summarizes a history that was reduced to its `run`, `violation` and `end` lines.
    ///
    /// The numbers of operations and faults come from the counters. The counters are then dropped, to save
    /// memory over thousands of runs; the caller should sum them into [`SoakReport::counts`].
    pub fn from_counts(lines: &[HistoryLine]) -> Self {
        let mut summary = Self::new(lines, None);
        let counts = std::mem::take(&mut summary.counts);
        let faults = counts.iter().filter(|(name, _)| name.starts_with("fault_"));
        summary.faults = faults.map(|(_, count)| count).sum();
        summary.operations = counts.get("acked").copied().unwrap_or(0);
        if summary.verdict == RunVerdict::Inconclusive && summary.operations > 0 {
            summary.verdict = RunVerdict::Passed;
        }
        summary
    }

    /// Returns whether the run had a violation.
    pub fn has_failed(&self) -> bool {
        self.verdict == RunVerdict::Failed
    }
}

/// The contents of the index page.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct SoakReport {
    /// The page title.
    pub title: String,
    /// One summary per run.
    pub runs: Vec<RunSummary>,
    /// The hand-maintained table of bugs found so far.
    pub bugs: Option<MarkdownTable>,
    /// The hand-maintained table of mutants and how quickly each is detected.
    pub mutants: Option<MarkdownTable>,
    /// The counters whose sum over all runs must not be zero.
    pub required_counters: Vec<String>,
    /// The summed counters of the runs that were summarized by [`RunSummary::from_counts`].
    pub counts: BTreeMap<String, u64>,
    /// The wall-clock time of all runs, if it was measured.
    pub elapsed: Option<Duration>,
}

/// Renders the index page as HTML.
pub fn index(soak: &SoakReport) -> String {
    let mutants = section("Mutants", "mutants", soak.mutants.as_ref());
    let bugs = section("Bugs found", "bugs", soak.bugs.as_ref());
    let body = [header(soak), figures(soak), runs(soak), bugs, mutants, counter_sections(soak)];
    document(&soak.title, "", &body.concat())
}

fn header(soak: &SoakReport) -> String {
    let of = |verdict: RunVerdict| soak.runs.iter().filter(|run| run.verdict == verdict).count() as u64;
    let (failed, inconclusive, missing) =
        (of(RunVerdict::Failed), of(RunVerdict::Inconclusive), missing_counters(soak).len());
    let mut parts =
        vec![format!("{} of {} runs passed", count(of(RunVerdict::Passed)), count(soak.runs.len() as u64))];
    parts.extend((failed > 0).then(|| format!("{} failed", count(failed))));
    parts.extend((inconclusive > 0).then(|| format!("{} inconclusive", count(inconclusive))));
    parts
        .extend((missing > 0).then(|| {
            format!("{missing} of {} sometimes-assertions never hit", soak.required_counters.len())
        }));
    let class = if failed > 0 || missing > 0 {
        "red"
    } else if inconclusive > 0 || soak.runs.is_empty() {
        "grey"
    } else {
        "green"
    };
    let title = escape(&soak.title);
    format!(
        "<header class=\"{class}\"><p class=\"name\">{title}</p><h1 id=\"verdict\">{}</h1></header>",
        parts.join(", ")
    )
}

fn figures(soak: &SoakReport) -> String {
    let sum = |of: fn(&RunSummary) -> u64| soak.runs.iter().map(of).fold(0, u64::saturating_add);
    let hours = sum(|run| run.span_ns) as f64 / 3.6e12;
    let rate = soak.elapsed.map(|elapsed| soak.runs.len() as f64 * 60.0 / elapsed.as_secs_f64().max(0.001));
    let figures = [
        ("runs", count(soak.runs.len() as u64)),
        ("runs per minute", rate.map_or_else(|| "-".to_owned(), |rate| format!("{rate:.0}"))),
        ("hours tested", if hours < 10.0 { format!("{hours:.2}") } else { format!("{hours:.0}") }),
        ("acknowledged", count(sum(|run| run.operations))),
        ("faults", count(sum(|run| run.faults))),
        ("failed runs", count(sum(|run| u64::from(run.has_failed())))),
        (
            "bugs found",
            soak.bugs.as_ref().map_or_else(|| "-".to_owned(), |bugs| count(bugs.rows.len() as u64)),
        ),
    ];
    let figures = figures.map(|(name, figure)| format!("<div><dt>{name}</dt><dd>{figure}</dd></div>"));
    format!("<dl class=\"figures\">{}</dl>", figures.concat())
}

/// Renders a hand-maintained table as a section. Returns an empty string if there is no table.
fn section(title: &str, id: &str, table: Option<&MarkdownTable>) -> String {
    let Some(table) = table else { return String::new() };
    let inner = match table.rows.is_empty() {
        true => "<p class=\"note\">none yet</p>".to_owned(),
        false => table.html(id),
    };
    format!("<section><h2>{title}</h2>{inner}</section>")
}

fn runs(soak: &SoakReport) -> String {
    let mut runs: Vec<&RunSummary> = soak.runs.iter().collect();
    runs.sort_by_key(|run| run.verdict);
    let rows: String = runs.iter().take(ROWS_MAX).map(|run| row(run)).collect();
    let more = runs.len().saturating_sub(ROWS_MAX);
    let more = if more > 0 {
        format!("<p class=\"note\">and {} more</p>", count(more as u64))
    } else {
        String::new()
    };
    format!(
        "<section><h2>Runs</h2><div class=\"wide\"><table id=\"runs\"><thead><tr><th>run</th><th>verdict</th>\
         <th>duration</th>\
         <th>acknowledged</th><th>faults</th><th>first violation, and command to reproduce</th></tr></thead>\
         <tbody>{rows}</tbody></table></div>{more}</section>"
    )
}

fn row(run: &RunSummary) -> String {
    let name = escape(&run.name);
    let name = match &run.page {
        Some(page) => format!("<a href=\"{}\">{name}</a>", escape(&link(page))),
        None => name,
    };
    let verdict = match run.verdict {
        RunVerdict::Failed => "failed",
        RunVerdict::Inconclusive => "inconclusive",
        RunVerdict::Passed => "passed",
    };
    let found = match run.verdict {
        RunVerdict::Passed => String::new(),
        _ => format!(
            "{} <code>{}</code>",
            escape(&truncate(&run.first_violation, MESSAGE_CHARS_MAX)),
            escape(&run.command)
        ),
    };
    format!(
        "<tr><td class=\"number\">{name}</td><td><span class=\"verdict {}\">{verdict}</span></td>\
         <td class=\"number\">{}</td>\
         <td class=\"number\">{}</td><td class=\"number\">{}</td><td>{found}</td></tr>",
        run.verdict.class(),
        duration(run.span_ns),
        count(run.operations),
        count(run.faults),
    )
}

/// Percent-encodes a relative path, so that it cannot be read as a URL scheme such as `javascript:`.
fn link(page: &str) -> String {
    let escaped = page.bytes().map(|byte| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'/' => char::from(byte).to_string(),
        other => format!("%{other:02X}"),
    });
    escaped.collect()
}

/// Sums the counters of all runs. Required counters are included even if they are zero.
fn sums(soak: &SoakReport) -> BTreeMap<&str, u64> {
    let mut sums: BTreeMap<&str, u64> = soak.required_counters.iter().map(|name| (&name[..], 0)).collect();
    for (name, number) in soak.runs.iter().flat_map(|run| &run.counts).chain(&soak.counts) {
        let sum = sums.entry(name).or_default();
        *sum = sum.saturating_add(*number);
    }
    sums
}

fn missing_counters(soak: &SoakReport) -> Vec<&str> {
    let sums = sums(soak);
    soak.required_counters.iter().map(|name| &name[..]).filter(|name| sums[name] == 0).collect()
}

fn counter_sections(soak: &SoakReport) -> String {
    let render_counter = |(name, sum): (&str, u64), required: bool| {
        let class = match (required, sum) {
            (true, 0) => "red",
            (true, _) => "green",
            (false, _) => "grey",
        };
        let state = if sum == 0 { "never".to_owned() } else { format!("{}×", count(sum)) };
        let name = escape(name);
        format!(
            "<li class=\"{class}\" data-probe=\"{name}\"><span>{}</span><em>{state}</em></li>",
            name.replace('_', " ")
        )
    };
    let is_required = |name: &str| soak.required_counters.iter().any(|required| required == name);
    let (checked, happened): (Vec<_>, Vec<_>) =
        sums(soak).into_iter().partition(|(name, _)| name.starts_with(CHECKED_PREFIX));
    let (required, other): (Vec<_>, Vec<_>) = happened.into_iter().partition(|(name, _)| is_required(name));
    let checked: Vec<_> =
        checked.into_iter().map(|(name, sum)| (&name[CHECKED_PREFIX.len()..], sum)).collect();
    let list = |title: &str, id: &str, probes: Vec<(&str, u64)>, required: bool| {
        let probes: String = probes.into_iter().map(|probe| render_counter(probe, required)).collect();
        let list = format!("<h2>{title}</h2><ul class=\"checks probes\" id=\"{id}\">{probes}</ul>");
        if probes.is_empty() { String::new() } else { list }
    };
    format!(
        "<section>{}{}{}</section>",
        list("Sometimes-assertions", "sometimes", required, true),
        list("Checks run", "checked", checked, false),
        list("Other counters", "counted", other, false)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{RunEnd, RunInfo, Violation};

    fn run(seed: u64, failed: bool) -> RunSummary {
        let counts = [("elected".to_owned(), seed)].into();
        let mut lines = vec![
            HistoryLine::Run(RunInfo {
                kind: "sim".into(),
                seed: Some(seed),
                command: format!("sim <{seed}>"),
                ..RunInfo::default()
            }),
            HistoryLine::End(RunEnd { at_ns: 3_600_000_000_000, counts, ..RunEnd::default() }),
        ];
        if failed {
            let message = "two groups <b>serve</b>".to_owned();
            lines.push(HistoryLine::Violation(Violation {
                at_ns: 1,
                check: "single-owner".into(),
                message,
                key: None,
            }));
        }
        RunSummary::new(&lines, Some(format!("{seed}.html")))
    }

    #[test]
    fn failed_runs_come_first_and_missing_probes_are_red() {
        let bugs =
            MarkdownTable::read("| seed | what | fix |\n|---|---|---|\n| 2 | lost <i>write</i> | abc |", "");
        let required = vec!["elected".to_owned(), "snapshot_installed".to_owned()];
        let soak = SoakReport {
            title: "soak test".into(),
            runs: vec![run(1, false), run(2, true)],
            bugs,
            required_counters: required,
            ..SoakReport::default()
        };
        let page = index(&soak);
        assert!(page.find("2.html").expect("a link") < page.find("1.html").expect("a link"));
        for part in [
            "0 of 2 runs passed, 1 failed, 1 inconclusive, 1 of 2 sometimes-assertions never hit",
            "lost &lt;i&gt;write",
            "sim &lt;2&gt;",
            "class=\"red\" data-probe=\"snapshot_installed\"",
            "class=\"green\" data-probe=\"elected\"",
            "<dd>2.00</dd>",
        ] {
            assert!(page.contains(part), "{part} is missing");
        }
        assert!(!page.contains("<b>serve"));
    }

    #[test]
    fn summary_is_built_from_counts() {
        let counts = [("acked", 7), ("fault_kill", 2), ("fault_pause", 1)];
        let counts: BTreeMap<_, _> = counts.map(|(name, count)| (name.to_owned(), count)).into();
        let end = RunEnd { counts: counts.clone(), ..RunEnd::default() };
        let passed = RunSummary::from_counts(&[HistoryLine::End(end)]);
        assert_eq!((passed.verdict, passed.operations, passed.faults), (RunVerdict::Passed, 7, 3));
        let idle = RunSummary::from_counts(&[HistoryLine::End(RunEnd::default())]);
        assert_eq!(idle.verdict, RunVerdict::Inconclusive);
        let required = vec!["fault_kill".to_owned()];
        let elapsed = Some(Duration::from_secs(30));
        let page = index(&SoakReport {
            runs: vec![passed, idle],
            required_counters: required,
            counts,
            elapsed,
            ..SoakReport::default()
        });
        for part in ["class=\"green\" data-probe=\"fault_kill\"", "<dt>runs per minute</dt><dd>4</dd>"] {
            assert!(page.contains(part), "{part} is missing");
        }
    }

    #[test]
    fn link_cannot_become_url_scheme() {
        assert_eq!(link("pages/7.html"), "pages/7.html");
        assert_eq!(link("javascript:alert(1)\"<"), "javascript%3Aalert%281%29%22%3C");
    }
}
