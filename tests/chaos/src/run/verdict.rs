//! What is wrong with a run, by its record.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use flotilla_checker::history::{
    ByteString, Event, Fault, HistoryLine, NodeView, Operation, ReplicaView, Violation,
};
use flotilla_checker::invariants::Invariants;
use flotilla_checker::invariants::dump_consistency::{self, DumpContents};
use flotilla_checker::invariants::non_vacuity::{self, MinimumActivity};
use flotilla_checker::{CheckLimits, Verdict, Verdicts, check_enough_decided, check_history_with_limits};
use flotilla_types::shard_of_key;
use flotilla_workload::HistorySink;

use super::availability;
use super::recorder::HistoryRecorder;
use crate::node::fleet::NodeSet;

/// So many operations are in memory at a time while they are judged, which takes some gigabytes; of one shard, all are.
const BATCH_OPS_MAX: u64 = 2_000_000;

/// What a run is judged by, and how often each was looked at.
pub(crate) struct CheckSummary {
    /// A to D, in a line each; and I11, if there were dumps.
    pub verdicts: Vec<String>,
    /// By name: `checked_I4` and the like, and `operations_decided_B`.
    pub counts: BTreeMap<String, u64>,
}

/// Judges what was recorded; what is wrong goes into the record.
pub(crate) fn check_run(
    recorder: &HistoryRecorder,
    shards: u32,
    dumps: &[DumpContents],
    faults_min: usize,
) -> Result<CheckSummary> {
    let (faults, observations) = recorder.with_lines(faults_and_observations);
    let mut checked = count_checks(&observations);
    let mut violations = check_invariants(observations);
    let op_counts = recorder.op_counts();
    let parts = u32::try_from(op_counts.total.div_ceil(BATCH_OPS_MAX)).unwrap_or(u32::MAX);
    let mut results = CheckerResults::compute(recorder, shards, dumps, parts)?;
    violations.append(&mut results.violations);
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
    checked.extend(results.verdicts.iter().map(|verdict| (verdict.checker, verdict.keys as u64)));
    checked.extend(
        ["key-space", "availability", "convergence", "non-vacuity", "process-health"].map(|check| (check, 1)),
    );
    checked.insert("dump-consistency", dumps.len() as u64);
    let checked = checked.into_iter().filter(|(_, count)| *count > 0);
    let mut counts: BTreeMap<_, _> =
        checked.map(|(check, count)| (format!("checked_{check}"), count)).collect();
    counts
        .extend(results.decided.iter().map(|(check, count)| (format!("operations_decided_{check}"), *count)));
    let mut verdicts = results.summary_lines(op_counts.total);
    if !dumps.is_empty() {
        let rows: usize = dumps.iter().map(|dump| dump.rows.len()).sum();
        verdicts.push(format!(
            "dump-consistency: {} dumps with {rows} rows judged as cuts of the history",
            dumps.len()
        ));
    }
    Ok(CheckSummary { verdicts, counts })
}

/// What the four checkers make of the operations.
#[derive(Default)]
struct CheckerResults {
    /// A to D.
    verdicts: Vec<Verdict>,
    /// Those that search leave keys open; on the others they have decided so many operations.
    decided: BTreeMap<&'static str, u64>,
    /// Everything wrong, also where they disagree, and silences of shards.
    violations: Vec<Violation>,
}

impl CheckerResults {
    /// On all operations, in so many parts: no checker compares what is of different shards. That a dump is one
    /// moment is so seen among the shards of each part only.
    fn compute(recorder: &HistoryRecorder, shards: u32, dumps: &[DumpContents], parts: u32) -> Result<Self> {
        let (parts, limits) =
            (parts.clamp(1, shards), CheckLimits { shards: Some(shards), ..CheckLimits::default() });
        let mut context = recorder.with_lines(availability::context_lines);
        let (mut all, mut read) = (Self::default(), 0);
        for part in 0..parts {
            let is_in_part = |key: &ByteString| shard_of_key(key.bytes(), shards).get() % parts == part;
            let history = recorder.operations(|operation| is_in_part(&operation.key))?;
            for mut dump in dumps.iter().cloned() {
                dump.rows.retain(|key, _| is_in_part(key));
                all.violations.extend(dump_consistency::check(&dump, &history));
            }
            read += history.len() as u64;
            all.add(check_history_with_limits(&history, &limits), &history);
            all.violations.extend(availability::unexplained_outages(&mut context, history));
        }
        let expected = recorder.op_counts().total;
        ensure!(read == expected, "of {expected} operations, the record has {read}");
        all.violations.extend(check_enough_decided(&all.verdicts));
        Ok(all)
    }

    /// Adds the verdicts on another part.
    fn add(&mut self, verdicts: Verdicts, history: &[Operation]) {
        self.violations.extend(verdicts.violations().cloned());
        for verdict in verdicts.per_checker.iter().filter(|verdict| ["B", "C"].contains(&verdict.checker)) {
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
            all.elapsed += part.elapsed;
        }
    }

    /// A line for each checker.
    fn summary_lines(&self, operations: u64) -> Vec<String> {
        let describe = |verdict: &Verdict| match self.decided.get(verdict.checker) {
            Some(decided) => format!("{verdict}; {decided} of {operations} operations decided"),
            None => verdict.to_string(),
        };
        self.verdicts.iter().map(describe).collect()
    }
}

/// What invariants of nodes are shown.
enum Observation {
    View(NodeView),
    Restarted(u64),
    DiskRolledBack(u64),
}

/// Faults, and what nodes said, by stamp: an answer that was asked for before a restart counts before it.
fn faults_and_observations(lines: &[HistoryLine]) -> (Vec<Fault>, Vec<(u64, Observation)>) {
    let (mut faults, mut observations) = (Vec::new(), Vec::new());
    for line in lines {
        match line {
            HistoryLine::Fault(fault) => faults.push(fault.clone()),
            HistoryLine::View(view) => observations.push((view.at_ns, Observation::View(view.clone()))),
            HistoryLine::Event(Event { name, at_ns, node: Some(node), .. }) if name == "restarted" => {
                observations.push((*at_ns, Observation::Restarted(*node)));
            }
            HistoryLine::Event(Event { name, at_ns, node: Some(node), .. }) if name == "forgot" => {
                observations.push((*at_ns, Observation::DiskRolledBack(*node)));
            }
            _ => {}
        }
    }
    observations.sort_by_key(|(at_ns, _)| *at_ns);
    (faults, observations)
}

/// How much there was for each invariant that views can violate. Digests are rare, and one says nothing alone: those count that met
/// another one of their group at the same index.
fn count_checks(observations: &[(u64, Observation)]) -> BTreeMap<&'static str, u64> {
    let responses = observations.iter().filter_map(|(_, observation)| match observation {
        Observation::View(view) => view.replicas.as_ref(),
        Observation::Restarted(_) | Observation::DiskRolledBack(_) => None,
    });
    let (mut digests, mut counts) = (BTreeSet::new(), BTreeMap::new());
    let mut add = |check: &'static str, count: u64| *counts.entry(check).or_insert(0) += count;
    for replicas in responses {
        ["single-owner", "config-order", "resource-bounds"].into_iter().for_each(|check| add(check, 1));
        for replica in replicas {
            let index = (replica.gid, replica.incarnation, replica.applied);
            add("replica-consistency", u64::from(replica.digest.is_some() && !digests.insert(index)));
            add("jobs", replica.jobs.len() as u64);
        }
    }
    counts
}

fn check_invariants(observations: Vec<(u64, Observation)>) -> Vec<Violation> {
    let (mut invariants, mut found) = (Invariants::default(), Vec::new());
    for (_, observation) in observations {
        match observation {
            Observation::View(view) => found.extend(invariants.observe(&view)),
            Observation::Restarted(node) => invariants.on_restart(node),
            Observation::DiskRolledBack(node) => invariants.on_disk_rollback(node),
        }
    }
    found
}

/// Counts of what happened, for the sums over many runs.
pub(crate) fn count_events(lines: &[HistoryLine]) -> BTreeMap<String, u64> {
    let mut counter = EventCounter::default();
    for line in lines {
        match line {
            HistoryLine::View(NodeView { replicas, .. }) => {
                replicas.iter().flatten().for_each(|replica| counter.observe_replica(replica))
            }
            HistoryLine::Event(event) if event.name == "elected" => counter.count("elections"),
            HistoryLine::Event(event) if event.name == "restarted" => counter.count("restarts"),
            HistoryLine::Fault(fault) if fault.kind.starts_with("partition") => counter.count("partitions"),
            HistoryLine::Fault(fault) if fault.kind.starts_with("kill") => counter.count("crashes"),
            HistoryLine::Fault(fault) if fault.kind.starts_with("power") => counter.count("power_cuts"),
            _ => {}
        }
    }
    counter.counts
}

#[derive(Default)]
struct EventCounter {
    counts: BTreeMap<String, u64>,
    /// By shard: the group whose leader served it last.
    owners: BTreeMap<u32, u64>,
    /// By member: its last snapshot.
    snapshots: BTreeMap<u64, u64>,
}

impl EventCounter {
    fn count(&mut self, name: &str) {
        *self.counts.entry(name.to_owned()).or_default() += 1;
    }

    fn observe_replica(&mut self, replica: &ReplicaView) {
        let previous = self.snapshots.insert(replica.member, replica.snapshot);
        if previous.is_some_and(|before| before < replica.snapshot) {
            self.count("snapshots");
        }
        if replica.role != "leader" {
            return;
        }
        for shard in replica.shards.iter().filter(|shard| shard.phase == "serving") {
            if self.owners.insert(shard.shard, replica.gid).is_some_and(|gid| gid != replica.gid) {
                self.count("moves");
            }
        }
    }
}

/// No node may have panicked.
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

    /// How many keys each checker judges, and what is wrong.
    fn check_in_parts(history: &[Operation], parts: u32) -> (Vec<usize>, BTreeSet<String>) {
        check_with_dumps(history, &[], parts)
    }

    fn check_with_dumps(
        history: &[Operation],
        dumps: &[DumpContents],
        parts: u32,
    ) -> (Vec<usize>, BTreeSet<String>) {
        let path = std::env::temp_dir().join(format!("record-{}-in-{parts}", std::process::id()));
        let recorder = HistoryRecorder::create(&path, Stopwatch::start()).expect("a temporary file");
        history.iter().for_each(|operation| recorder.put(HistoryLine::Op(operation.clone())));
        let results = CheckerResults::compute(&recorder, SHARDS, dumps, parts).expect("a whole record");
        std::fs::remove_file(&path).expect("it is ours");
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
            let history =
                (0..).find_map(|seed| history_with_anomaly(seed, &shape, anomaly)).expect("an occasion");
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
            "before everything it may be empty"
        );
        let violations = check_with_dumps(&history, &[last], 2).1;
        assert!(violations.iter().any(|message| message.contains("is not in it")), "{violations:?}");
    }

    #[test]
    fn undecided_keys_are_not_counted_as_decided() {
        let history = history(1, &HistoryShape { unknown_per_mille: 0, ..HistoryShape::default() });
        let limits = CheckLimits { search_ops_max: 0, ..CheckLimits::default() };
        let mut results = CheckerResults::default();
        results.add(check_history_with_limits(&history, &limits), &history);
        assert_eq!(results.decided, BTreeMap::from([("B", 0), ("C", 0)]));
        assert!(results.summary_lines(7)[1].ends_with("left open; 0 of 7 operations decided"));
        results.add(check_history_with_limits(&history, &CheckLimits::default()), &history);
        assert_eq!(results.decided["B"], history.len() as u64);
    }
}
