//! What is judged when a run is over.

use flotilla_checker::history::{Fault, OpOutcome, Operation, Violation};
use flotilla_checker::invariants::dump_consistency::{self, DumpContents};
use flotilla_checker::invariants::non_vacuity::{self, MinimumActivity};
use flotilla_checker::{CheckLimits, check_enough_decided, check_history_with_limits, report};

use crate::migration_workload;
use crate::nemesis::NO_EFFECT_PREFIX;
use crate::plan::SimPlan;
use crate::world::World;

/// Where fewer operations were acknowledged before all was healed, the run says next to nothing of its faults. Some runs are like that:
/// their clusters are down nearly all the while. That most are not is asked of many seeds together (`farm.rs`).
const IDLE_ACKS_THRESHOLD: usize = 20;
/// The groups' first elections, and some time to spare.
const STARTUP_SECONDS: u64 = 5;

/// A run in which so many faults met nobody, and none met anybody, proves nothing: they do not work.
const NO_EFFECT_FAULTS_MAX: u64 = 10;

/// The first of the clients that a dump's rows are read by.
const FIRST_DUMP_READER: u64 = 1_000_000;

/// What came of the migrations that wrote a manifest. One that cannot be read back is a violation at once.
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
                    format!("migration {} is done, and there is no manifest", migration.id),
                );
            }
            None => {}
        }
    }
    world.count("dumps_judged", dumps.len() as u64);
    dumps
}

/// How many faults met nobody. That the object store is out may well go unnoticed: it is not asked all the time.
fn faults_without_effect(world: &World) -> u64 {
    let counts = world.counts().into_iter();
    let kinds =
        counts.filter_map(|(name, count)| Some((name.strip_prefix(NO_EFFECT_PREFIX)?.to_owned(), count)));
    kinds.filter(|(kind, _)| kind != "store_out").map(|(_, count)| count).sum()
}

/// How many operations must have been acknowledged before all was healed: where nobody is hindered, one a second is far less than a single
/// client does. Faults, and groups that are read-only for long, may leave none.
fn acks_min(plan: &SimPlan) -> usize {
    let may_stall = !plan.classes.is_empty() || plan.migrates;
    let seconds = plan.fault_duration.as_secs().saturating_sub(STARTUP_SECONDS);
    if may_stall { 0 } else { usize::try_from(seconds).unwrap_or(0) }
}

/// Everything that is wrong with a history. `healed_ns`: when all was healed, if the run came to its end.
pub fn check(
    world: &World,
    history: &[Operation],
    faults: &[Fault],
    healed_ns: Option<u64>,
) -> Vec<Violation> {
    let answered = healed_ns.map(|healed_ns| non_vacuity::returned_before(history, healed_ns));
    let limits = CheckLimits { shards: Some(world.plan.shards), ..CheckLimits::default() };
    let dumps = read_dumps(world);
    let mut history = history.to_vec();
    let mut violations: Vec<Violation> = Vec::new();
    for dump in &dumps {
        violations.extend(dump_consistency::check(dump, &history));
    }
    // Afterwards, since a dump is no operation of the history that another dump is judged by.
    for (dump, number) in dumps.iter().zip(0..) {
        let reads =
            dump_consistency::as_reads(dump, &history, FIRST_DUMP_READER + number * FIRST_DUMP_READER);
        history.extend(reads);
    }
    let history = &history;
    let verdicts = check_history_with_limits(history, &limits);
    violations.extend(verdicts.violations().cloned());
    violations.extend(check_enough_decided(&verdicts.per_checker));
    let mut other_checks = vec!["non-vacuity", "panic"];
    if healed_ns.is_some() {
        // A cluster that has converged has its key space whole.
        other_checks.extend(["key-space", "convergence", "liveness"]);
    }
    for (name, count) in report::checked_counts(&verdicts, world.polls(), &other_checks) {
        world.count(&name, count);
    }
    world.count("checked_dump-consistency", dumps.len() as u64);
    if let Some(answered) = answered {
        let acknowledged = answered.iter().filter(|op| matches!(op.outcome, OpOutcome::Ok(_))).count();
        world.count("idle_runs", u64::from(acknowledged < IDLE_ACKS_THRESHOLD));
        let faults_min = usize::from(faults_without_effect(world) >= NO_EFFECT_FAULTS_MAX);
        let floor = MinimumActivity { acknowledged: acks_min(&world.plan), faults: faults_min };
        violations.extend(non_vacuity::check(&answered, faults, floor));
    }
    violations
}

#[cfg(test)]
mod tests {
    use flotilla_checker::generate::{self, HistoryShape};

    use super::*;
    use crate::plan::{FaultClass, Overrides};

    #[test]
    fn run_without_traffic_before_healing_is_vacuous() {
        let no_faults = Overrides {
            no_faults: true,
            migrates: Some(false),
            faults_ms: Some(20_000),
            ..Overrides::default()
        };
        let acks_min_for = |overrides: &Overrides| acks_min(&SimPlan::from_seed(7, overrides));
        let least = MinimumActivity { acknowledged: acks_min_for(&no_faults), faults: 0 };
        let history = generate::history(1, &HistoryShape::default());
        let missing = |healed_ns| {
            let answered = non_vacuity::returned_before(&history, healed_ns);
            non_vacuity::check(&answered, &[], least).len()
        };
        assert_eq!(missing(u64::MAX), 0);
        assert_eq!(missing(0), 1, "all was answered after it");
        let down = Overrides { no_faults: false, with: vec![FaultClass::Crash], ..no_faults };
        assert_eq!(acks_min_for(&down), 0, "all nodes may be down all the while");
    }
}
