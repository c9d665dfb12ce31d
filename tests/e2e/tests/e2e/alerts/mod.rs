//! The alert rules and the Grafana dashboard in `deploy/`, checked with `promtool` and a real Prometheus.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

mod faults;
mod interop;
mod prometheus;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const RULES: &str = "deploy/prometheus/alerts.yml";
const RULE_TESTS: &str = "deploy/prometheus/alerts_test.yml";

fn repo_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(repo_path(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the parts of `text` that follow `start`, each up to the next `end`.
fn between<'a>(text: &'a str, start: &'a str, end: char) -> impl Iterator<Item = &'a str> {
    text.split(start).skip(1).filter_map(move |rest| Some(rest.split_once(end)?.0))
}

#[test]
fn every_alert_has_a_test() {
    let rules = read(RULES);
    let tests = read(RULE_TESTS);
    let names: BTreeSet<&str> = between(&rules, "- alert: Flotilla", '\n').collect();
    assert!(names.contains("NoQuorum"), "{names:?}");
    assert_eq!(between(&tests, "alertname=\"Flotilla", '"').collect::<BTreeSet<_>>(), names, "{RULE_TESTS}");
}
