//! What is wrong with a run, by its record.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use flotilla_checker::history::{Event, Fault, Line, Operation, ReplicaView, Text, View, Violation};
use flotilla_checker::invariants::Invariants;
use flotilla_checker::invariants::cut::{self, Dump};
use flotilla_checker::invariants::non_vacuity::{self, Floor};
use flotilla_checker::{Limits, Verdict, Verdicts, judge_within, undecided};
use flotilla_types::shard_of_key;
use flotilla_workload::Sink;

use super::gaps;
use super::recorder::Recorder;
use crate::node::fleet::Fleet;

/// So many operations are in memory at a time while they are judged, which takes some gigabytes; of one shard, all are.
const AT_A_TIME: u64 = 2_000_000;

/// What a run is judged by, and how often each was looked at.
pub(crate) struct Judged {
    /// A to D, in a line each; and I11, if there were dumps.
    pub verdicts: Vec<String>,
    /// By name: `checked_I4` and the like, and `operations_decided_B`.
    pub counts: BTreeMap<String, u64>,
}

/// Judges what was recorded; what is wrong goes into the record.
pub(crate) fn judge(recorder: &Recorder, shards: u32, dumps: &[Dump], faults_min: usize) -> Result<Judged> {
    let (faults, stamped) = recorder.with_lines(sorted);
    let mut checked = compared(&stamped);
    let mut wrong = watched(stamped);
    let tally = recorder.tally();
    let parts = u32::try_from(tally.all.div_ceil(AT_A_TIME)).unwrap_or(u32::MAX);
    let mut opinions = Opinions::on(recorder, shards, dumps, parts)?;
    wrong.append(&mut opinions.wrong);
    wrong.extend(non_vacuity::check(&[], &faults, Floor { acknowledged: 0, faults: faults_min }));
    for violation in wrong {
        recorder.put(Line::Violation(violation));
    }
    if tally.acks.is_empty() {
        recorder.violation("I12", "no operation was acknowledged");
    }
    checked.extend(opinions.verdicts.iter().map(|verdict| (verdict.by, verdict.keys as u64)));
    checked.extend(["I7", "I8", "I9", "I12", "I13"].map(|by| (by, 1)));
    checked.insert("I11", dumps.len() as u64);
    let checked = checked.into_iter().filter(|(_, count)| *count > 0);
    let mut counts: BTreeMap<_, _> = checked.map(|(by, count)| (format!("checked_{by}"), count)).collect();
    counts.extend(opinions.decided.iter().map(|(by, count)| (format!("operations_decided_{by}"), *count)));
    let mut verdicts = opinions.lines(tally.all);
    if !dumps.is_empty() {
        let rows: usize = dumps.iter().map(|dump| dump.rows.len()).sum();
        verdicts.push(format!("I11: {} dumps with {rows} rows judged as cuts of the history", dumps.len()));
    }
    Ok(Judged { verdicts, counts })
}

/// What the four checkers make of the operations.
#[derive(Default)]
struct Opinions {
    /// A to D.
    verdicts: Vec<Verdict>,
    /// Those that search leave keys open; on the others they have decided so many operations.
    decided: BTreeMap<&'static str, u64>,
    /// Everything wrong, also where they disagree, and silences of shards.
    wrong: Vec<Violation>,
}

impl Opinions {
    /// On all operations, in so many parts: no checker compares what is of different shards. That a dump is one
    /// moment is so seen among the shards of each part only.
    fn on(recorder: &Recorder, shards: u32, dumps: &[Dump], parts: u32) -> Result<Self> {
        let (parts, limits) = (parts.clamp(1, shards), Limits { shards: Some(shards), ..Limits::default() });
        let mut surroundings = recorder.with_lines(gaps::surroundings);
        let (mut all, mut read) = (Self::default(), 0);
        for part in 0..parts {
            let is_in_part = |key: &Text| shard_of_key(key.bytes(), shards).get() % parts == part;
            let history = recorder.operations(|operation| is_in_part(&operation.key))?;
            for mut dump in dumps.iter().cloned() {
                dump.rows.retain(|key, _| is_in_part(key));
                all.wrong.extend(cut::check(&dump, &history));
            }
            read += history.len() as u64;
            all.add(judge_within(&history, &limits), &history);
            all.wrong.extend(gaps::unexcused(&mut surroundings, history));
        }
        let wanted = recorder.tally().all;
        ensure!(read == wanted, "of {wanted} operations, the record has {read}");
        all.wrong.extend(undecided(&all.verdicts));
        Ok(all)
    }

    /// Adds the verdicts on another part.
    fn add(&mut self, judged: Verdicts, history: &[Operation]) {
        self.wrong.extend(judged.violations().cloned());
        for verdict in judged.each.iter().filter(|verdict| ["B", "C"].contains(&verdict.by)) {
            let open: BTreeSet<&Text> = verdict.open.iter().map(|(key, _)| key).collect();
            let decided = history.iter().filter(|operation| !open.contains(&operation.key)).count();
            *self.decided.entry(verdict.by).or_default() += decided as u64;
        }
        if self.verdicts.is_empty() {
            self.verdicts = judged.each;
            return;
        }
        for (all, mut more) in self.verdicts.iter_mut().zip(judged.each) {
            all.keys += more.keys;
            all.open.append(&mut more.open);
            all.violations.append(&mut more.violations);
            all.took += more.took;
        }
    }

    /// A line for each checker.
    fn lines(&self, operations: u64) -> Vec<String> {
        let of = |verdict: &Verdict| match self.decided.get(verdict.by) {
            Some(decided) => format!("{verdict}; {decided} of {operations} operations decided"),
            None => verdict.to_string(),
        };
        self.verdicts.iter().map(of).collect()
    }
}

/// What invariants of nodes are shown.
enum Seen {
    View(View),
    Restarted(u64),
    Forgot(u64),
}

/// Faults, and what nodes said, by stamp: an answer that was asked for before a restart counts before it.
fn sorted(lines: &[Line]) -> (Vec<Fault>, Vec<(u64, Seen)>) {
    let (mut faults, mut stamped) = (Vec::new(), Vec::new());
    for line in lines {
        match line {
            Line::Fault(fault) => faults.push(fault.clone()),
            Line::View(view) => stamped.push((view.at_ns, Seen::View(view.clone()))),
            Line::Event(Event { name, at_ns, node: Some(node), .. }) if name == "restarted" => {
                stamped.push((*at_ns, Seen::Restarted(*node)));
            }
            Line::Event(Event { name, at_ns, node: Some(node), .. }) if name == "forgot" => {
                stamped.push((*at_ns, Seen::Forgot(*node)));
            }
            _ => {}
        }
    }
    stamped.sort_by_key(|(at_ns, _)| *at_ns);
    (faults, stamped)
}

/// How much there was for each invariant that views can violate. Digests are rare, and one says nothing alone: those count that met
/// another one of their group at the same index.
fn compared(stamped: &[(u64, Seen)]) -> BTreeMap<&'static str, u64> {
    let answers = stamped.iter().filter_map(|(_, seen)| match seen {
        Seen::View(view) => view.replicas.as_ref(),
        Seen::Restarted(_) | Seen::Forgot(_) => None,
    });
    let (mut digests, mut counts) = (BTreeSet::new(), BTreeMap::new());
    let mut add = |by: &'static str, count: u64| *counts.entry(by).or_insert(0) += count;
    for replicas in answers {
        ["I4", "I5", "I10"].into_iter().for_each(|by| add(by, 1));
        for replica in replicas {
            let index = (replica.gid, replica.incarnation, replica.applied);
            add("I6", u64::from(replica.digest.is_some() && !digests.insert(index)));
            add("jobs", replica.jobs.len() as u64);
        }
    }
    counts
}

fn watched(stamped: Vec<(u64, Seen)>) -> Vec<Violation> {
    let (mut invariants, mut found) = (Invariants::default(), Vec::new());
    for (_, seen) in stamped {
        match seen {
            Seen::View(view) => found.extend(invariants.see(&view)),
            Seen::Restarted(node) => invariants.restarted(node),
            Seen::Forgot(node) => invariants.forgot(node),
        }
    }
    found
}

/// Counts of what happened, for the sums over many runs.
pub(crate) fn happened(lines: &[Line]) -> BTreeMap<String, u64> {
    let mut seen = Happened::default();
    for line in lines {
        match line {
            Line::View(View { replicas, .. }) => {
                replicas.iter().flatten().for_each(|replica| seen.replica(replica))
            }
            Line::Event(event) if event.name == "elected" => seen.count("elections"),
            Line::Event(event) if event.name == "restarted" => seen.count("restarts"),
            Line::Fault(fault) if fault.kind.starts_with("partition") => seen.count("partitions"),
            Line::Fault(fault) if fault.kind.starts_with("kill") => seen.count("crashes"),
            Line::Fault(fault) if fault.kind.starts_with("power") => seen.count("power_cuts"),
            _ => {}
        }
    }
    seen.counts
}

#[derive(Default)]
struct Happened {
    counts: BTreeMap<String, u64>,
    /// By shard: the group whose leader served it last.
    owners: BTreeMap<u32, u64>,
    /// By member: its last snapshot.
    snapshots: BTreeMap<u64, u64>,
}

impl Happened {
    fn count(&mut self, name: &str) {
        *self.counts.entry(name.to_owned()).or_default() += 1;
    }

    fn replica(&mut self, replica: &ReplicaView) {
        let grew = self.snapshots.insert(replica.member, replica.snapshot);
        if grew.is_some_and(|before| before < replica.snapshot) {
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
pub(crate) fn look_for_panics(recorder: &Recorder, fleet: &Fleet) {
    for node in fleet.ids() {
        let Ok(there) = fleet.node(node) else { continue };
        let log = there.process.log_text();
        if let Some(at) = log.lines().position(|line| line.contains("panicked at")) {
            let words: Vec<&str> = log.lines().skip(at).take(3).collect();
            recorder.violation("I13", &format!("node {node} panicked: {}", words.join(" ")));
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_checker::generate::{Break, Shape, broken, history};
    use flotilla_workload::Stopwatch;

    use super::*;

    const SHARDS: u32 = 5;

    /// How many keys each checker judges, and what is wrong.
    fn judged(history: &[Operation], parts: u32) -> (Vec<usize>, BTreeSet<String>) {
        judged_with(history, &[], parts)
    }

    fn judged_with(history: &[Operation], dumps: &[Dump], parts: u32) -> (Vec<usize>, BTreeSet<String>) {
        let path = std::env::temp_dir().join(format!("record-{}-in-{parts}", std::process::id()));
        let recorder = Recorder::create(&path, Stopwatch::start()).expect("a temporary file");
        history.iter().for_each(|operation| recorder.put(Line::Op(operation.clone())));
        let opinions = Opinions::on(&recorder, SHARDS, dumps, parts).expect("a whole record");
        std::fs::remove_file(&path).expect("it is ours");
        let keys = opinions.verdicts.iter().map(|verdict| verdict.keys).collect();
        (keys, opinions.wrong.into_iter().map(|violation| violation.what).collect())
    }

    #[test]
    fn parts_of_a_history_come_to_what_the_whole_does() {
        let shape = Shape { keys: 12, shards: SHARDS, unknown_per_mille: 0, ..Shape::default() };
        let good = judged(&history(1, &shape), 1);
        assert!(good.1.is_empty(), "{good:?}");
        assert_eq!(judged(&history(1, &shape), 3), good);
        for how in [Break::StaleRead, Break::VersionBack, Break::TwoOwners] {
            let history = (0..).find_map(|seed| broken(seed, &shape, how)).expect("an occasion");
            let whole = judged(&history, 1);
            assert!(!whole.1.is_empty(), "{how:?}");
            assert_eq!(judged(&history, 3), whole, "{how:?}");
        }
    }

    #[test]
    fn a_dump_that_lacks_what_was_written_before_it_is_found() {
        let history =
            history(1, &Shape { keys: 12, shards: SHARDS, unknown_per_mille: 0, ..Shape::default() });
        let counters = (0..SHARDS).map(|shard| (shard, 0)).collect();
        let first = Dump { shards: SHARDS, counters, ..Dump::default() };
        let last = Dump { asked_ns: u64::MAX, done_ns: u64::MAX, ..first.clone() };
        assert_eq!(
            judged_with(&history, &[first], 2).1,
            BTreeSet::new(),
            "before everything it may be empty"
        );
        let wrong = judged_with(&history, &[last], 2).1;
        assert!(wrong.iter().any(|what| what.contains("is not in it")), "{wrong:?}");
    }

    #[test]
    fn what_stays_open_is_not_decided() {
        let history = history(1, &Shape { unknown_per_mille: 0, ..Shape::default() });
        let limits = Limits { search_ops_max: 0, ..Limits::default() };
        let mut opinions = Opinions::default();
        opinions.add(judge_within(&history, &limits), &history);
        assert_eq!(opinions.decided, BTreeMap::from([("B", 0), ("C", 0)]));
        assert!(opinions.lines(7)[1].ends_with("left open; 0 of 7 operations decided"));
        opinions.add(judge_within(&history, &Limits::default()), &history);
        assert_eq!(opinions.decided["B"], history.len() as u64);
    }
}
