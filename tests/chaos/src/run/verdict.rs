//! Runs the history checkers and the invariants on a finished run.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use flotilla_checker::history::{ByteString, Event, Fault, HistoryLine, NodeView, Operation, Violation};
use flotilla_checker::invariants::Invariants;
use flotilla_checker::invariants::dump_consistency::{self, DumpContents};
use flotilla_checker::invariants::non_vacuity::{self, MinimumActivity};
use flotilla_checker::{
    CheckLimits, SEARCH_CHECKER_NAMES, Verdict, Verdicts, check_enough_decided, check_history_with_limits,
    txn,
};
use flotilla_types::shard_of_key;
use flotilla_workload::HistorySink;

use super::availability;
use super::recorder::HistoryRecorder;
use crate::node::node_set::NodeSet;

/// The target number of operations to check at a time, which takes a few GB of memory. A shard is never
/// split, so a part can be larger.
const PART_OPS_TARGET: u64 = 2_000_000;
/// The number of operations above which `porcupine`'s timeout for a key shrinks in proportion, to a fiftieth
/// at most. The keys that time out would otherwise take longer than the run. `wgl` keeps its limits.
const FULL_SEARCH_OPS_MAX: u64 = 200_000;

/// A summary of the checks that ran.
pub(crate) struct CheckSummary {
    /// One line per history checker, one for `dump-consistency` if there were dumps, and one per checker of
    /// transactions and watchers.
    pub verdicts: Vec<String>,
    /// The counters of the checkers of transactions and watchers.
    pub txn_counts: BTreeMap<String, u64>,
}

/// Checks the recorded history and appends all violations to it.
pub(crate) fn check_run(
    recorder: &HistoryRecorder,
    shards: u32,
    dumps: &[DumpContents],
    faults_min: usize,
) -> Result<CheckSummary> {
    let (faults, observations) = recorder.with_lines(faults_and_observations);
    let mut violations = check_invariants(observations);
    let op_counts = recorder.op_counts();
    let parts = u32::try_from(op_counts.total.div_ceil(PART_OPS_TARGET)).unwrap_or(u32::MAX);
    let mut results = CheckerResults::compute(recorder, shards, dumps, parts)?;
    violations.append(&mut results.violations);
    let txns = txn::check(&recorder.txn_lines()?, dumps);
    violations.extend(txns.violations().cloned());
    violations.extend(non_vacuity::check(
        &[],
        &faults,
        MinimumActivity { acknowledged: 0, faults: faults_min },
    ));
    for violation in violations {
        recorder.put(HistoryLine::Violation(violation));
    }
    if op_counts.acks.is_empty() {
        recorder.violation("non-vacuity", "no operation was acknowledged");
    }
    for counter in ["txns_committed", "watch_events"] {
        if !txns.counts.contains_key(counter) {
            recorder.violation("non-vacuity", &format!("the counter {counter} is zero"));
        }
    }
    let mut verdicts = results.summary_lines(op_counts.total);
    if !dumps.is_empty() {
        let rows: usize = dumps.iter().map(|dump| dump.rows.len()).sum();
        verdicts.push(format!(
            "dump-consistency: {} dumps with {rows} rows checked against the history",
            dumps.len()
        ));
    }
    verdicts.extend(txns.per_checker.iter().map(Verdict::to_string));
    Ok(CheckSummary { verdicts, txn_counts: txns.counts })
}

/// The combined results of the four history checkers.
#[derive(Default)]
struct CheckerResults {
    /// One verdict per checker.
    verdicts: Vec<Verdict>,
    /// For each search-based checker, the number of operations on keys that it decided. These checkers leave
    /// a key undecided if the search exceeds its limits.
    decided: BTreeMap<&'static str, u64>,
    /// All violations, including disagreements between checkers, inconsistent dumps and unexplained outages.
    violations: Vec<Violation>,
}

impl CheckerResults {
    /// Checks all operations, split by shard into `parts` parts to bound memory use.
    ///
    /// The split hides nothing from the history checkers, because none of them compares operations of
    /// different shards. It does weaken the dump check: that a dump reflects a single point in time is
    /// verified only among the shards of each part.
    fn compute(recorder: &HistoryRecorder, shards: u32, dumps: &[DumpContents], parts: u32) -> Result<Self> {
        let parts = parts.clamp(1, shards);
        let expected = recorder.op_counts().total;
        let mut limits = CheckLimits { shards: Some(shards), ..CheckLimits::default() };
        limits.search_time_max /= (expected / FULL_SEARCH_OPS_MAX).clamp(1, 50) as u32;
        let mut context = recorder.with_lines(availability::context_lines);
        let mut all = Self::default();
        let mut read = 0;
        let mut requests = availability::RequestShards::default();
        for part in 0..parts {
            let is_in_part = |key: &ByteString| shard_of_key(key.bytes(), shards).get() % parts == part;
            let history = recorder.operations(|operation| {
                requests.observe(operation, shards);
                is_in_part(&operation.key)
            })?;
            for mut dump in dumps.iter().cloned() {
                dump.rows.retain(|key, _| is_in_part(key));
                all.violations.extend(dump_consistency::check(&dump, &history));
            }
            read += history.len() as u64;
            all.add(check_history_with_limits(&history, &limits), &history);
            let history = requests.without_exempt_waits(&context, history);
            all.violations.extend(availability::unexplained_outages(&mut context, history));
        }
        ensure!(read == expected, "the history file has {read} operations, expected {expected}");
        all.violations.extend(check_enough_decided(&all.verdicts));
        Ok(all)
    }

    /// Merges the verdicts for one more part.
    fn add(&mut self, verdicts: Verdicts, history: &[Operation]) {
        self.violations.extend(verdicts.violations().cloned());
        for verdict in
            verdicts.per_checker.iter().filter(|verdict| SEARCH_CHECKER_NAMES.contains(&verdict.checker))
        {
            let undecided: BTreeSet<&ByteString> = verdict.undecided.iter().map(|(key, _)| key).collect();
            let decided = history.iter().filter(|operation| !undecided.contains(&operation.key)).count();
            *self.decided.entry(verdict.checker).or_default() += decided as u64;
        }
        if self.verdicts.is_empty() {
            self.verdicts = verdicts.per_checker;
            return;
        }
        for (all, mut part) in self.verdicts.iter_mut().zip(verdicts.per_checker) {
            all.keys += part.keys;
            all.undecided.append(&mut part.undecided);
            all.violations.append(&mut part.violations);
        }
    }

    /// Returns one line per checker.
    fn summary_lines(&self, operations: u64) -> Vec<String> {
        let describe = |verdict: &Verdict| match self.decided.get(verdict.checker) {
            Some(decided) => format!("{verdict}; {decided} of {operations} operations decided"),
            None => verdict.to_string(),
        };
        self.verdicts.iter().map(describe).collect()
    }
}

/// An input to the invariants that are checked on node status.
enum Observation {
    View(NodeView),
    Restarted(u64),
    DiskRolledBack(u64),
}

/// Extracts the faults and the observations from the history.
///
/// Observations are sorted by timestamp, so a status that was requested before a restart is processed before
/// it, even if the response was recorded later.
fn faults_and_observations(lines: &[HistoryLine]) -> (Vec<Fault>, Vec<(u64, Observation)>) {
    let mut faults = Vec::new();
    let mut observations = Vec::new();
    for line in lines {
        match line {
            HistoryLine::Fault(fault) => faults.push(fault.clone()),
            HistoryLine::View(view) => observations.push((view.at_ns, Observation::View(view.clone()))),
            HistoryLine::Event(Event { name, at_ns, node: Some(node), .. }) if name == "restarted" => {
                observations.push((*at_ns, Observation::Restarted(*node)));
            }
            HistoryLine::Event(Event { name, at_ns, node: Some(node), .. }) if name == "disk_rolled_back" => {
                observations.push((*at_ns, Observation::DiskRolledBack(*node)));
            }
            _ => {}
        }
    }
    observations.sort_by_key(|(at_ns, _)| *at_ns);
    (faults, observations)
}

fn check_invariants(observations: Vec<(u64, Observation)>) -> Vec<Violation> {
    let mut invariants = Invariants::default();
    let mut found = Vec::new();
    for (_, observation) in observations {
        match observation {
            Observation::View(view) => found.extend(invariants.observe(&view)),
            Observation::Restarted(node) => invariants.on_restart(node),
            Observation::DiskRolledBack(node) => invariants.on_disk_rollback(node),
        }
    }
    found
}

/// Records a violation for each node whose log contains a panic.
pub(crate) fn check_for_panics(recorder: &HistoryRecorder, nodes: &NodeSet) {
    for node in nodes.ids() {
        let Ok(entry) = nodes.node(node) else { continue };
        let log = entry.process.log_text();
        if let Some(at) = log.lines().position(|line| line.contains("panicked at")) {
            let excerpt: Vec<&str> = log.lines().skip(at).take(3).collect();
            recorder.violation("process-health", &format!("node {node} panicked: {}", excerpt.join(" ")));
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_checker::generate::{Anomaly, HistoryShape, history, history_with_anomaly};
    use flotilla_workload::Stopwatch;

    use super::*;

    const SHARDS: u32 = 5;

    /// Returns the number of keys that each checker checked, and the violation messages.
    fn check_in_parts(history: &[Operation], parts: u32) -> (Vec<usize>, BTreeSet<String>) {
        check_with_dumps(history, &[], parts)
    }

    fn check_with_dumps(
        history: &[Operation],
        dumps: &[DumpContents],
        parts: u32,
    ) -> (Vec<usize>, BTreeSet<String>) {
        let path = std::env::temp_dir().join(format!("history-{}-in-{parts}", std::process::id()));
        let recorder = HistoryRecorder::create(&path, Stopwatch::start()).expect("a temporary file");
        history.iter().for_each(|operation| recorder.put(HistoryLine::Op(operation.clone())));
        let results =
            CheckerResults::compute(&recorder, SHARDS, dumps, parts).expect("a complete history file");
        std::fs::remove_file(&path).expect("remove the temporary file");
        let keys = results.verdicts.iter().map(|verdict| verdict.keys).collect();
        (keys, results.violations.into_iter().map(|violation| violation.message).collect())
    }

    #[test]
    fn checking_in_parts_matches_checking_whole_history() {
        let shape =
            HistoryShape { keys: 12, shards: SHARDS, unknown_per_mille: 0, ..HistoryShape::default() };
        let good = check_in_parts(&history(1, &shape), 1);
        assert!(good.1.is_empty(), "{good:?}");
        assert_eq!(check_in_parts(&history(1, &shape), 3), good);
        for anomaly in [Anomaly::StaleRead, Anomaly::VersionRegression, Anomaly::TwoOwners] {
            let history = (0..)
                .find_map(|seed| history_with_anomaly(seed, &shape, anomaly))
                .expect("a seed that produces the anomaly");
            let whole = check_in_parts(&history, 1);
            assert!(!whole.1.is_empty(), "{anomaly:?}");
            assert_eq!(check_in_parts(&history, 3), whole, "{anomaly:?}");
        }
    }

    #[test]
    fn dump_missing_earlier_write_is_detected() {
        let history = history(
            1,
            &HistoryShape { keys: 12, shards: SHARDS, unknown_per_mille: 0, ..HistoryShape::default() },
        );
        let counters = (0..SHARDS).map(|shard| (shard, 0)).collect();
        let first = DumpContents { shards: SHARDS, counters, ..DumpContents::default() };
        let last = DumpContents { requested_ns: u64::MAX, done_ns: u64::MAX, ..first.clone() };
        assert_eq!(
            check_with_dumps(&history, &[first], 2).1,
            BTreeSet::new(),
            "a dump taken before all writes may be empty"
        );
        let violations = check_with_dumps(&history, &[last], 2).1;
        assert!(violations.iter().any(|message| message.contains("is not in the dump")), "{violations:?}");
    }

    #[test]
    fn undecided_keys_are_not_counted_as_decided() {
        let history = history(1, &HistoryShape { unknown_per_mille: 0, ..HistoryShape::default() });
        let limits = CheckLimits { search_ops_max: 0, ..CheckLimits::default() };
        let mut results = CheckerResults::default();
        results.add(check_history_with_limits(&history, &limits), &history);
        assert_eq!(results.decided, BTreeMap::from([("wgl", 0), ("porcupine", 0)]));
        assert!(results.summary_lines(7)[1].ends_with("undecided; 0 of 7 operations decided"));
        results.add(check_history_with_limits(&history, &CheckLimits::default()), &history);
        assert_eq!(results.decided["wgl"], history.len() as u64);
    }
}
