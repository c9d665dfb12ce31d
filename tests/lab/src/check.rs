//! `flotilla-lab check --history FILE`: runs the checkers and invariants on a recorded history.

use std::fs::File;
use std::io::BufReader;
use std::path::PathBuf;

use anyhow::Result;
use flotilla_checker::history::Violation;
use flotilla_checker::offline::{self, CheckedRun};
use flotilla_checker::{Verdict, read};
use flotilla_cli::{GlobalArgs, exit, output};
use serde_json::{Value, json};

/// The maximum number of violations, and of undecided keys, printed per checker.
const VIOLATIONS_SHOWN_MAX: usize = 5;

const AFTER_HELP: &str = "\
Four checkers examine the operations: version (by the versions in the replies), wgl and porcupine (by \
searching for a linearization), and append (by the order of appended tokens). Three more examine \
transactions across shards and watchers: list-append, bank and watch. The invariants are checked \
against the status reports of the nodes.

The file holds one JSON object per line. A line may be a bare operation:
  {\"client\":1,\"key\":\"k\",\"action\":{\"do\":\"put\",\"value\":\"v\"},\"called_ns\":10,\"returned_ns\":20,
   \"outcome\":{\"ok\":{\"done\":true,\"version\":1}}}

To check a live cluster, use flotilla check.

Exit codes: 0 all checks passed; 1 a check failed or was inconclusive; 2 the file is not a valid history.";

/// Arguments of `flotilla-lab check`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct CheckArgs {
    /// History file to check
    #[arg(long, value_name = "FILE")]
    history: PathBuf,
}

/// Reads the history, runs the checkers and prints their verdicts.
pub fn run(global: &GlobalArgs, args: &CheckArgs) -> Result<()> {
    let path = &args.history;
    let name = path.display();
    let file =
        File::open(path).map_err(|reason| exit::usage_error(format!("cannot open {name}: {reason}")))?;
    let lines = read::lines(BufReader::new(file));
    let result =
        offline::check_lines(lines).map_err(|reason| exit::usage_error(format!("{name}: {reason}")))?;
    if operations(&result) == 0 {
        return Err(exit::usage_error(format!("{name} contains no operations to check")));
    }
    if global.json {
        output::json(&to_json(&result))?;
    } else {
        output::raw(&[format_text(&result).as_bytes()])?;
    }
    if result.passed() { Ok(()) } else { Err(exit::failure("the history did not pass all checks")) }
}

/// Returns the number of operations, including transactions.
fn operations(result: &CheckedRun) -> usize {
    result.history.len() + result.transactions
}

/// Returns the verdicts, without those on transactions and watchers if the history has none.
fn verdicts(result: &CheckedRun) -> impl Iterator<Item = &Verdict> {
    let txns = result.txns.per_checker.iter().filter(|verdict| verdict.keys > 0 || !verdict.passed());
    result.verdicts.per_checker.iter().chain(txns)
}

fn format_text(result: &CheckedRun) -> String {
    let mut text = String::new();
    let mut push_line = |line: &str| {
        text += line;
        text += "\n";
    };
    if let Some(run) = &result.run {
        push_line(&format!("{} run of {}; reproduce with: {}", run.kind, run.version, run.command));
    }
    push_line(&format!("{} operations, {} node status reports", operations(result), result.views));
    for verdict in verdicts(result) {
        push_line(&verdict.to_string());
        format_violations(&verdict.violations, &mut push_line);
        for (key, reason) in verdict.undecided.iter().take(VIOLATIONS_SHOWN_MAX) {
            push_line(&format!("  undecided: key {key}: {reason}"));
        }
    }
    format_section("the checkers disagree", &result.verdicts.disagreements, &mut push_line);
    format_section("invariants on node status and fault evidence", &result.invariants, &mut push_line);
    format_section("recorded during the run", &result.recorded, &mut push_line);
    push_line(if result.passed() { "result: passed" } else { "result: FAILED" });
    text
}

fn format_section(title: &str, violations: &[Violation], push_line: &mut impl FnMut(&str)) {
    if !violations.is_empty() {
        push_line(&format!("{title}: {} VIOLATIONS", violations.len()));
        format_violations(violations, push_line);
    }
}

fn format_violations(violations: &[Violation], push_line: &mut impl FnMut(&str)) {
    for violation in violations.iter().take(VIOLATIONS_SHOWN_MAX) {
        push_line(&format!("  {}: {}", violation.check, violation.message.replace('\n', "\n  ")));
    }
    if violations.len() > VIOLATIONS_SHOWN_MAX {
        push_line(&format!("  ... and {} more", violations.len() - VIOLATIONS_SHOWN_MAX));
    }
}

fn to_json(result: &CheckedRun) -> Value {
    let verdict = |verdict: &Verdict| {
        let undecided: Vec<_> =
            verdict.undecided.iter().map(|(key, reason)| json!({ "key": key, "reason": reason })).collect();
        json!({
            "checker": verdict.checker, "passed": verdict.passed(), "keys": verdict.keys,
            "undecided": undecided, "violations": verdict.violations,
        })
    };
    json!({
        "passed": result.passed(),
        "operations": operations(result),
        "views": result.views,
        "verdicts": verdicts(result).map(verdict).collect::<Vec<_>>(),
        "disagreements": result.verdicts.disagreements,
        "invariants": result.invariants,
        "recorded": result.recorded,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_checker::generate::{Anomaly, HistoryShape, history, history_with_anomaly};
    use flotilla_checker::history::HistoryLine;

    fn check_and_format(history: Vec<flotilla_checker::history::Operation>) -> String {
        format_text(&offline::check_lines(history.into_iter().map(|op| Ok(HistoryLine::Op(op)))).unwrap())
    }

    #[test]
    fn transactions_count_as_operations() {
        let txn = json!({
            "client": 1, "kind": "then", "steps": [], "called_ns": 1, "returned_ns": 2, "outcome": "committed",
        });
        let line = HistoryLine::Txn(serde_json::from_value(txn).unwrap());
        assert_eq!(operations(&offline::check_lines(std::iter::once(Ok(line))).unwrap()), 1);
    }

    #[test]
    fn violation_report_names_key_and_operations() {
        let shape = HistoryShape::default();
        let good = check_and_format(history(1, &shape));
        assert!(good.contains("version: passed") && good.ends_with("\nresult: passed\n"), "{good}");
        let bad = check_and_format(history_with_anomaly(1, &shape, Anomaly::StaleRead).unwrap());
        assert!(bad.contains("version: VIOLATED") && bad.contains("wgl: VIOLATED"), "{bad}");
        assert!(bad.contains("key key-") && bad.contains(" get -> "), "{bad}");
        assert!(bad.ends_with("\nresult: FAILED\n"), "{bad}");
    }
}
