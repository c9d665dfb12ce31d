//! Generates the tables of `wiki/Alerts.md` and `wiki/Events.md`, and checks that the pages are current.

use std::collections::BTreeSet;

use crate::repo::{files, read, relative_path, root};

const UPDATE_COMMAND: &str = "UPDATE_GOLDENFILES=1 cargo test --workspace --test tidy generated";

/// Checks that `page` ends with `table`. The text before the table is written by hand.
fn assert_table_is_current(page: &str, table: &str) {
    let path = root().join(page);
    let text = read(&path);
    let (introduction, _) = text.split_once("\n| ").expect("the page has a table");
    let expected = format!("{introduction}\n{table}");
    if std::env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1") {
        std::fs::write(&path, &expected).expect("the page is writable");
    }
    let actual = read(&path);
    let difference = actual.lines().zip(expected.lines()).find(|(actual, expected)| actual != expected);
    assert!(
        actual == expected,
        "{page} is out of date; run `{UPDATE_COMMAND}`. It differs at {difference:?}"
    );
}

/// Replaces each placeholder of a format string or a Prometheus template with an ellipsis.
fn without_placeholders(template: &str) -> String {
    let after_placeholders = template.split('{').skip(1).filter_map(|part| Some(part.rsplit_once('}')?.1));
    template.split('{').take(1).chain(after_placeholders).collect::<Vec<_>>().join("…")
}

/// Returns the value of `key` in a rule, which is either on the key's line or in a folded block after it.
fn rule_field(rule: &str, key: &str) -> Option<String> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut lines = rule.lines().skip_while(|line| !line.trim_start().starts_with(&format!("{key}: ")));
    let first = lines.next()?;
    let block = lines.take_while(|line| indent(line) > indent(first)).map(str::trim);
    Some(match first.split_once(": ")?.1 {
        ">-" => block.collect::<Vec<_>>().join(" "),
        value => value.trim_matches('"').to_owned(),
    })
}

fn alert_row(rule: &str) -> String {
    let name = rule.lines().next().expect("a rule starts with its name");
    let field = |key| rule_field(rule, key).unwrap_or_else(|| panic!("the alert {name} has no {key}"));
    let severity = field("labels").replace("{severity: ", "").replace('}', "");
    let delay = rule_field(rule, "for").unwrap_or_else(|| "0".to_owned());
    let summary = without_placeholders(&field("summary"));
    let runbook = without_placeholders(&field("runbook"));
    format!("| `{name}` | {severity} | {delay} | {summary} | {runbook} |\n")
}

/// Returns the message among the arguments of a logging macro: the first literal that is no field's value.
fn message(arguments: &str) -> String {
    let parts: Vec<&str> = arguments.split('"').collect();
    let (literals, _) = parts.as_chunks::<2>();
    let [_, literal] =
        literals.iter().find(|[before, _]| before.trim_end().ends_with(',')).expect("a message");
    without_placeholders(&literal.split("\\\n").map(str::trim_start).collect::<String>())
}

/// Returns a row for each call of a logging macro whose first field is `event`.
fn event_rows(source: &str) -> Vec<String> {
    let row = |(start, marker): (usize, &str)| {
        let call = source[..start].trim_end().strip_suffix("!(").expect("`event` is the first field");
        let level = call.rsplit(|c: char| !c.is_alphabetic()).next().unwrap_or_default().to_uppercase();
        let (name, arguments) = source[start + marker.len()..].split_once('"').expect("the name ends");
        format!("| `{name}` | {level} | {} |\n", message(arguments))
    };
    let fields =
        source.match_indices("event = \"").filter(|(start, _)| source[..*start].ends_with([' ', '(']));
    fields.map(row).collect()
}

#[test]
fn table_of_alerts_is_current() {
    let rules = read(&root().join("deploy/prometheus/alerts.yml"));
    let rows: String = rules.split("- alert: ").skip(1).map(alert_row).collect();
    let header = "| Alert | Severity | After | Summary | Next step |\n|---|---|---|---|---|\n";
    assert_table_is_current("wiki/Alerts.md", &format!("{header}{rows}"));
}

#[test]
fn table_of_events_is_current() {
    let paths = files(&root(), &["rs"]).into_iter().filter(|path| !relative_path(path).contains("tests"));
    let rows: BTreeSet<String> = paths.flat_map(|path| event_rows(&read(&path))).collect();
    let header = "| Event | Level | Message |\n|---|---|---|\n";
    assert_table_is_current("wiki/Events.md", &format!("{header}{}", String::from_iter(rows)));
}

#[test]
fn rows_are_read_from_rules_and_from_code() {
    let rule = "Full\n  labels: {severity: warning}\n  annotations:\n    summary: \"{{ $value }} left.\"\n    \
                runbook: >-\n      Add\n      space.\n";
    assert_eq!(alert_row(rule), "| `Full` | warning | 0 | … left. | Add space. |\n");
    let code = "tracing::warn!(\n event = \"slow\",\n cause = \"disk\",\n \"{} took \\\n  {s:.1} s\", it)";
    assert_eq!(event_rows(code), ["| `slow` | WARN | … took … s |\n"]);
}
