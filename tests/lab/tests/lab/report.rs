//! Tests of `flotilla-lab report` with complete, truncated and invalid histories.

use std::path::Path;
use std::process::Command;

const RUN: &str =
    r#"{"line":"run","kind":"sim","seed":7,"command":"flotilla-sim --seed 7","version":"0.1.0"}"#;
const VIOLATION: &str =
    r#"{"line":"violation","at_ns":5,"check":"single-owner","message":"two groups serve shard 3"}"#;
const END: &str = r#"{"line":"end","at_ns":1000,"counts":{"checked_single-owner":9}}"#;

fn report(arguments: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(crate::LAB).arg("report").args(arguments).output();
    let output = output.expect("the binary runs");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn write_file(directory: &Path, name: &str, content: &str) -> String {
    let path = directory.join(name);
    std::fs::write(&path, content).expect("a file");
    path.display().to_string()
}

#[test]
fn renders_page_next_to_history_file() {
    let directory = tempfile::tempdir().expect("a directory");
    let history = write_file(directory.path(), "seed-7.jsonl", &[RUN, VIOLATION, END].join("\n"));
    let (code, output) = report(&[&history]);
    assert_eq!(code, Some(0), "{output}");
    let page = std::fs::read_to_string(directory.path().join("seed-7.html")).expect("a page");
    assert!(page.contains("Failed: single-owner") && page.contains("flotilla-sim --seed 7"));
}

#[test]
fn earlier_report_is_replaced_but_foreign_page_is_not() {
    let directory = tempfile::tempdir().expect("a directory");
    let history = write_file(directory.path(), "run.jsonl", &[RUN, END].join("\n"));
    assert_eq!([report(&[&history]).0, report(&[&history]).0], [Some(0), Some(0)]);
    let page = write_file(directory.path(), "run.html", "precious");
    let (code, output) = report(&[&history]);
    assert!(code == Some(2) && output.contains("run.html"), "{output}");
    assert_eq!(std::fs::read_to_string(page).expect("the page"), "precious");
}

#[test]
fn truncated_history_is_rendered_as_inconclusive() {
    let directory = tempfile::tempdir().expect("a directory");
    let history = write_file(directory.path(), "8.jsonl", &[RUN, &END[..20]].join("\n"));
    let page = directory.path().join("page.html").display().to_string();
    let (code, output) = report(&[&history, "--output", &page]);
    assert!(code == Some(0) && output.contains("line 2 is truncated"), "{output}");
    let page = std::fs::read_to_string(page).expect("a page");
    assert!(page.contains("Inconclusive: the history is incomplete"));
}

#[test]
fn invalid_input_is_a_usage_error() {
    let directory = tempfile::tempdir().expect("a directory");
    let history = write_file(directory.path(), "a.jsonl", &format!("{RUN}\n{{\"line\":\"opp\"}}\n{END}\n"));
    let missing = directory.path().join("none.jsonl").display().to_string();
    for (arguments, expected) in
        [(&[&history[..]][..], "line 2 is not a valid history line"), (&[&missing], "cannot read")]
    {
        let (code, output) = report(arguments);
        assert!(
            code == Some(2) && output.contains(expected),
            "{arguments:?}: expected {expected:?} in the output, got: {output}"
        );
    }
}
