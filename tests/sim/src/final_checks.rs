//! The checks at the end of a run: the history checkers, dump consistency and non-vacuity.

use flotilla_checker::history::{Fault, HistoryLine, OpOutcome, Operation, Violation};
use flotilla_checker::invariants::dump_consistency::{self, DumpContents};
use flotilla_checker::invariants::non_vacuity::{self, MinimumActivity};
use flotilla_checker::invariants::reply_fields;
use flotilla_checker::txn::{WatchRecord, Watched};
use flotilla_checker::{CheckLimits, check_enough_decided, check_history_with_limits, txn};

use crate::continuous::followed;
use crate::migration_workload;
use crate::nemesis::NO_EFFECT_PREFIX;
use crate::plan::{FaultClass, SimPlan, random_sizes};
use crate::world::World;

/// A run with fewer acknowledged operations before healing counts as idle, because it barely tests its
/// faults. A single idle run is acceptable, since its cluster may be down nearly all the time. `runner.rs`
/// fails a batch in which most seeds are idle.
const IDLE_ACKS_THRESHOLD: usize = 20;
/// The time allowed for the groups' first elections, with a margin.
const STARTUP_SECONDS: u64 = 5;

/// A run fails if at least this many faults had no effect and none had any, because fault injection is then
/// probably broken.
const NO_EFFECT_FAULTS_MAX: u64 = 10;

/// The first client id of the synthetic reads that represent a dump's rows in the history.
const FIRST_DUMP_READER: u64 = 1_000_000;

/// Reads the dump of every migration that wrote a manifest. Records a violation for an unreadable or missing
/// dump.
fn read_dumps(world: &World) -> Vec<DumpContents> {
    let end_ns = world.stopwatch.now_ns();
    let mut dumps = Vec::new();
    for migration in world.migrations.lock().clone() {
        match migration_workload::read_dump(world, &migration, end_ns) {
            Some(Ok(dump)) => dumps.push(dump),
            Some(Err(reason)) => world.record_violation(
                "dump-consistency",
                format!("the dump of migration {}: {reason}", migration.id),
            ),
            None if migration.done_ns.is_some() => {
                world.record_violation(
                    "dump-consistency",
                    format!("migration {} is done but has no manifest", migration.id),
                );
            }
            None => {}
        }
    }
    world.count("dumps_checked", dumps.len() as u64);
    dumps
}

/// Returns how many faults had no observable effect. Object store outages are excluded, because the store is
/// often unused.
fn faults_without_effect(world: &World) -> u64 {
    let counts = world.counts().into_iter();
    let kinds =
        counts.filter_map(|(name, count)| Some((name.strip_prefix(NO_EFFECT_PREFIX)?.to_owned(), count)));
    kinds.filter(|(kind, _)| kind != "store_outage").map(|(_, count)| count).sum()
}

/// Returns the minimum number of operations that must be acknowledged before healing.
///
/// Without faults this is one per second, far below the rate of a single client. With faults or migrations,
/// which freeze groups, it is zero.
fn acks_min(plan: &SimPlan) -> usize {
    let may_stall = !plan.classes.is_empty() || plan.migrates || plan.continuous.is_some();
    let seconds = plan.fault_duration.as_secs().saturating_sub(STARTUP_SECONDS);
    if may_stall { 0 } else { usize::try_from(seconds).unwrap_or(0) }
}

/// Frees the watchers in `lines` from the check of the retention, if a full disk may have ended a feed. With
/// the default retention, no run is long enough for a feed to lapse.
pub(crate) fn excuse_dropped_events(world: &World, lines: &mut [HistoryLine]) {
    let plan = &world.plan;
    let may_fill = plan.classes.contains(&FaultClass::Disk) || random_sizes(plan).iter().any(Option::is_some);
    if !may_fill || !world.counts().contains_key("feed_ended") {
        return;
    }
    for line in lines {
        if let HistoryLine::Watch(WatchRecord { item: Watched::Opened { retention_ns, .. }, .. }) = line {
            *retention_ns = 0;
        }
    }
}

/// Checks the history and the dumps, and returns the violations. An unreadable or missing dump is recorded in
/// `world` instead. `healed_ns` is the time of healing, or `None` if the run was aborted. `history` and
/// `faults` are the operations and faults among `lines`.
pub fn check(
    world: &World,
    lines: &[HistoryLine],
    history: &[Operation],
    faults: &[Fault],
    healed_ns: Option<u64>,
) -> Vec<Violation> {
    let returned = healed_ns.map(|healed_ns| non_vacuity::returned_before(history, healed_ns));
    let fenced_ns = world.chains.lock().fenced_ns;
    let shards = fenced_ns.is_none().then_some(world.plan.shards);
    let limits = CheckLimits { shards, ..CheckLimits::default() };
    let mut dumps = read_dumps(world);
    dumps.extend(world.chains.lock().finish(world));
    dumps.append(&mut world.exports.lock());
    let mut history = history.to_vec();
    let txn_verdicts = match fenced_ns {
        None => txn::check(lines, &dumps),
        Some(fenced_ns) => {
            followed::operations(world, &mut history);
            txn::check(&followed::transactions(world, lines, fenced_ns), &dumps)
        }
    };
    txn_verdicts.counts.iter().for_each(|(name, count)| world.count(name, *count));
    let mut violations: Vec<Violation> = txn_verdicts.violations().cloned().collect();
    for dump in &dumps {
        violations.extend(dump_consistency::check(dump, &history));
    }
    // Add the dumps as reads only now, so that one dump is not checked against the reads of another.
    for (dump, number) in dumps.iter().zip(0..) {
        let reads =
            dump_consistency::as_reads(dump, &history, FIRST_DUMP_READER + number * FIRST_DUMP_READER);
        history.extend(reads);
    }
    let history = &history;
    let verdicts = check_history_with_limits(history, &limits);
    violations.extend(verdicts.violations().cloned());
    violations.extend(check_enough_decided(&verdicts.per_checker));
    let replies = reply_fields::check(history, world.plan.clock_jumps);
    world.count("lengths_checked", replies.lengths);
    world.count("expiry_times_checked", replies.expiry_times);
    violations.extend(replies.violations);
    if let Some(returned) = returned {
        let acknowledged = returned.iter().filter(|op| matches!(op.outcome, OpOutcome::Ok(_))).count();
        world.count("idle_runs", u64::from(acknowledged < IDLE_ACKS_THRESHOLD));
        let faults_min = usize::from(faults_without_effect(world) >= NO_EFFECT_FAULTS_MAX);
        let minimum = MinimumActivity { acknowledged: acks_min(&world.plan), faults: faults_min };
        violations.extend(non_vacuity::check(&returned, faults, minimum));
    }
    violations
}

#[cfg(test)]
mod tests {
    use flotilla_checker::generate::{self, HistoryShape};

    use super::*;
    use crate::plan::Overrides;

    #[test]
    fn run_without_traffic_before_healing_is_vacuous() {
        let no_faults = Overrides {
            no_faults: true,
            migrates: Some(false),
            faults_ms: Some(20_000),
            ..Overrides::default()
        };
        let acks_min_for = |overrides: &Overrides| acks_min(&SimPlan::from_seed(7, overrides));
        let minimum = MinimumActivity { acknowledged: acks_min_for(&no_faults), faults: 0 };
        let history = generate::history(1, &HistoryShape::default());
        let missing = |healed_ns| {
            let returned = non_vacuity::returned_before(&history, healed_ns);
            non_vacuity::check(&returned, &[], minimum).len()
        };
        assert_eq!(missing(u64::MAX), 0);
        assert_eq!(missing(0), 1, "every operation returned after healing");
        let down = Overrides { no_faults: false, with: vec![FaultClass::Crash], ..no_faults };
        assert_eq!(acks_min_for(&down), 0, "all nodes may be down for the whole fault phase");
    }
}
