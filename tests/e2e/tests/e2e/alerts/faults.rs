//! Injects the faults of the chaos harness, and checks what `flotilla status`, the logs and the alerts say.
//!
//! The expectations are the two tables in `faults.md`. While a fault lasts, there must be a
//! moment at which all of this holds:
//!
//! * Everything in the fault's row is reported, with the text that follows it in parentheses.
//! * `status` and the alerts report nothing critical that is not in the row, and nothing under a name in the
//!   row with another text, such as the wrong node.
//!
//! Before the fault and after it, `status` exits with 0 and reports nothing in the row, nor does any alert.
//! `ALERT_FAULTS=kill,pause` selects other faults for a test, and `--nocapture` shows what was reported.

use std::time::Duration;

use flotilla_chaos::{FaultClass, HostCapabilities, ObservedCluster, RunTag, parse_fault_classes};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{binary, ports};
use flotilla_test_support::tools;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::prometheus::Prometheus;
use super::{between, read};
use crate::OBSERVED_CLUSTER_LOCK;

const PAGE: &str = "tests/e2e/tests/e2e/alerts/faults.md";

/// The faults that `make test-root` injects. `make test-long` injects the others.
const QUICK_FAULTS: [FaultClass; 13] = [
    FaultClass::Kill,
    FaultClass::KillGroup,
    FaultClass::KillAll,
    FaultClass::KillControllers,
    FaultClass::Pause,
    FaultClass::PartitionOneWay,
    FaultClass::CutClients,
    FaultClass::CutPeers,
    FaultClass::FullDisk,
    FaultClass::IoError,
    FaultClass::Corruption,
    FaultClass::Wipe,
    FaultClass::ClockSkew,
];
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A problem of `status`, an event in a log, or an alert.
#[derive(Debug)]
struct Signal {
    name: String,
    text: String,
    is_critical: bool,
}

/// A signal that must be reported: its name, and a part of its text.
#[derive(Debug)]
struct Expected {
    name: String,
    text: String,
}

impl Expected {
    /// Parses a table cell such as `` `name` (text), `other_name` ``.
    fn parse_cell(cell: &str) -> Vec<Self> {
        let parts: Vec<&str> = cell.split('`').skip(1).collect();
        let parse = |pair: &[&str]| Self {
            name: pair[0].to_owned(),
            text: between(pair[1], "(", ')').collect::<String>().to_lowercase(),
        };
        parts.chunks(2).map(parse).collect()
    }

    fn matches(&self, signal: &Signal) -> bool {
        signal.name == self.name && signal.text.to_lowercase().contains(&self.text)
    }
}

/// What a fault must look like.
struct Row {
    problems: Vec<Expected>,
    alerts: Vec<Expected>,
    events: Vec<Expected>,
    events_afterwards: Vec<Expected>,
}

/// Returns the row of `class`, or `None` if the page says why the fault is not reported.
fn row_of(class: FaultClass) -> Option<Row> {
    let page = read(PAGE);
    let rows = page.lines().map(|line| line.trim_matches('|').split('|').collect::<Vec<_>>());
    let name = format!("`{}`", class.name());
    let rows: Vec<_> = rows.filter(|cells| cells.len() > 1 && cells[0].contains(&name)).collect();
    assert_eq!(rows.len(), 1, "{PAGE} must have one row for the fault {name}");
    match rows[0][1..] {
        [reason] => {
            assert!(reason.trim().ends_with('.'), "{PAGE} must say why {name} is not reported");
            None
        }
        [problems, alerts, events, afterwards] => Some(Row {
            problems: Expected::parse_cell(problems),
            alerts: Expected::parse_cell(alerts),
            events: Expected::parse_cell(events),
            events_afterwards: Expected::parse_cell(afterwards),
        }),
        _ => panic!("the row of {name} in {PAGE} has the wrong number of columns"),
    }
}

fn missing(expected: &[Expected], signals: &[Signal]) -> Vec<String> {
    let missing = expected.iter().filter(|expected| !signals.iter().any(|signal| expected.matches(signal)));
    missing.map(|expected| format!("missing {} ({})", expected.name, expected.text)).collect()
}

/// Returns the signals that are critical or have a name in `named`, unless they match one of `allowed`.
fn unexpected(named: &[Expected], allowed: &[Expected], signals: &[Signal]) -> Vec<String> {
    let matters = |signal: &&Signal| signal.is_critical || named.iter().any(|item| item.name == signal.name);
    let wrong =
        signals.iter().filter(matters).filter(|signal| !allowed.iter().any(|item| item.matches(signal)));
    wrong.map(|signal| format!("unexpected {} ({})", signal.name, signal.text)).collect()
}

/// Everything that an operator can see at one moment.
struct Observation {
    exit_code: i32,
    problems: Vec<Signal>,
    alerts: Vec<Signal>,
    events: Vec<Signal>,
}

impl Observation {
    fn mismatches_during(&self, row: &Row) -> Vec<String> {
        let Self { problems, alerts, events, .. } = self;
        [
            missing(&row.problems, problems),
            unexpected(&row.problems, &row.problems, problems),
            missing(&row.alerts, alerts),
            unexpected(&row.alerts, &row.alerts, alerts),
            missing(&row.events, events),
        ]
        .concat()
    }

    fn mismatches_without(&self, row: &Row) -> Vec<String> {
        let exit = (self.exit_code != 0).then(|| format!("status exited with {}", self.exit_code));
        let problems = unexpected(&row.problems, &[], &self.problems);
        [exit.into_iter().collect(), problems, unexpected(&row.alerts, &[], &self.alerts)].concat()
    }

    /// Lists all problems and alerts, and the first line of each kind of event.
    fn describe(&self) -> String {
        let mut seen = std::collections::BTreeSet::new();
        let events = self.events.iter().filter(|event| seen.insert(&event.name));
        let signals = self.problems.iter().chain(&self.alerts).chain(events);
        signals.map(|signal| format!("\n    {}: {}", signal.name, signal.text)).collect()
    }
}

struct Operator {
    prometheus: Prometheus,
    cluster: ObservedCluster,
}

impl Operator {
    async fn observe(&self) -> Observation {
        let endpoints = self.cluster.endpoints().join(",");
        let status = binary::run(&["--endpoints", &endpoints, "--json", "status"]).await;
        let signal = |name: &Value, text: &Value, severity: &Value| Signal {
            name: name.as_str().unwrap().to_owned(),
            text: text.as_str().unwrap().to_owned(),
            is_critical: severity == "critical",
        };
        let problem = |problem: &Value| {
            assert!(problem["next_step"].as_str().is_some_and(|step| !step.is_empty()), "{problem}");
            signal(&problem["kind"], &problem["message"], &problem["severity"])
        };
        let problems = match status.exit_code {
            0 | 1 => status.json()["problems"].as_array().unwrap().iter().map(problem).collect(),
            code => {
                let name = format!("exit code {code}");
                let text = status.stdout + &status.stderr;
                vec![Signal { name, text, is_critical: true }]
            }
        };
        let alert = |alert: &Value| {
            let labels = &alert["labels"];
            signal(&labels["alertname"], &alert["annotations"]["summary"], &labels["severity"])
        };
        let rules = self.prometheus.rules().await.unwrap();
        let alerts = rules.iter().flat_map(|rule| rule["alerts"].as_array().unwrap()).map(alert).collect();
        let event = |line: &str| {
            let name = line.split_once(" event=")?.1.split(' ').next()?.to_owned();
            Some(Signal { name, text: line.to_owned(), is_critical: false })
        };
        let logs = self.cluster.logs_since_fault();
        let events = logs.iter().flat_map(|log| log.lines()).filter_map(event).collect();
        Observation { exit_code: status.exit_code, problems, alerts, events }
    }

    /// Waits until there are no `mismatches`. Unlike `eventually`, it returns a timeout as an error, so that
    /// the fault is healed and the other faults are tested too.
    async fn wait(
        &self,
        stage: &str,
        mismatches: impl Fn(&Observation) -> Vec<String>,
    ) -> Result<(), String> {
        let started = Instant::now();
        loop {
            let observation = self.observe().await;
            let found = mismatches(&observation);
            if found.is_empty() || started.elapsed() > WAIT_TIMEOUT {
                println!("{stage}, after {:.1?}: {found:?}{}", started.elapsed(), observation.describe());
                if !found.is_empty() {
                    println!("{}", self.cluster.logs_since_fault().join("\n"));
                }
                return found.is_empty().then_some(()).ok_or(format!("{stage}: {}", found.join("; ")));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Injects one fault, and returns the expectations that were not met.
    async fn test(&self, class: FaultClass, row: &Row) -> Vec<String> {
        let [before, during, after] =
            ["before", "during", "after"].map(|at| format!("{at} {}", class.name()));
        let before = self.wait(&before, |seen| seen.mismatches_without(row)).await;
        before.unwrap();
        let observe = Box::pin(self.wait(&during, |seen| seen.mismatches_during(row)));
        let during = Box::pin(self.cluster.inject(class, observe)).await;
        let during = during.unwrap_or_else(|error| panic!("{}: {error:#}", class.name()));
        let has_cleared = |seen: &Observation| {
            [seen.mismatches_without(row), missing(&row.events_afterwards, &seen.events)].concat()
        };
        let after = self.wait(&after, has_cleared).await;
        [during, after].into_iter().filter_map(Result::err).collect()
    }
}

async fn test_faults(classes: Vec<FaultClass>) {
    tools::require_root();
    let program = tools::pinned("prometheus");
    let selected = std::env::var("ALERT_FAULTS").map(|list| parse_fault_classes(&list).unwrap());
    let classes = selected.unwrap_or(classes);
    let _cluster_guard = OBSERVED_CLUSTER_LOCK.lock().await;
    let _permit = limiter::acquire(Weight::Medium).await;
    let capabilities = HostCapabilities::detect(&RunTag::current());
    for class in &classes {
        if let Some(reason) = class.unsupported_reason(&capabilities) {
            panic!("this host cannot inject {}: {reason}; run `make deps` as root", class.name());
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let targets = [(); 4].map(|()| format!("127.0.0.1:{}", ports::allocate()));
    let binary = binary::flotilla_path();
    let cluster = ObservedCluster::start(&binary, dir.path(), &targets, &classes, &capabilities);
    let cluster = Box::pin(cluster).await.unwrap();
    let operator = Operator { prometheus: Prometheus::start(&program, &targets, None).await, cluster };
    let mut failures = Vec::new();
    for class in classes {
        let Some(row) = row_of(class) else { continue };
        failures.extend(Box::pin(operator.test(class, &row)).await);
    }
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

#[test]
fn every_fault_has_expectations_or_a_reason() {
    for class in FaultClass::ALL {
        match row_of(*class) {
            Some(row) => assert!(!row.problems.is_empty(), "status must report {}", class.name()),
            None => assert!(!QUICK_FAULTS.contains(class), "{} has no expectations", class.name()),
        }
    }
}

mod root {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn common_faults_are_reported_and_then_cleared() {
        Box::pin(test_faults(QUICK_FAULTS.to_vec())).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "long: run by make test-long"]
    async fn other_faults_are_reported_and_then_cleared() {
        let is_left = |class: &FaultClass| !QUICK_FAULTS.contains(class) && row_of(*class).is_some();
        Box::pin(test_faults(FaultClass::ALL.iter().copied().filter(is_left).collect())).await;
    }
}
