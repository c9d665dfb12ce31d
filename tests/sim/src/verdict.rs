//! What is judged when a run is over.

use flotilla_checker::history::{Fault, Operation, Outcome, Violation};
use flotilla_checker::invariants::cut::{self, Dump};
use flotilla_checker::invariants::non_vacuity::{self, Floor};
use flotilla_checker::{Limits, judge_within, report, undecided};

use crate::migration_workload;
use crate::nemesis::UNMET;
use crate::plan::Plan;
use crate::world::World;

/// Where fewer operations were acknowledged before all was healed, the run says next to nothing of its faults. Some runs are like that:
/// their clusters are down nearly all the while. That most are not is asked of many seeds together (`farm.rs`).
const IDLE: usize = 20;
/// The groups' first elections, and some time to spare.
const FIRST_SECONDS: u64 = 5;

/// A run in which so many faults met nobody, and none met anybody, proves nothing: they do not work.
const UNMET_MAX: u64 = 10;

/// The first of the clients that a dump's rows are read by.
const DUMP_READERS: u64 = 1_000_000;

/// What came of the migrations that wrote a manifest. One that cannot be read back is a violation at once.
fn dumps(world: &World) -> Vec<Dump> {
    let end_ns = world.stopwatch.now_ns();
    let mut dumps = Vec::new();
    for carried in world.carried.lock().clone() {
        match migration_workload::read_back(world, &carried, end_ns) {
            Some(Ok(dump)) => dumps.push(dump),
            Some(Err(why)) => world.violation("I11", format!("the dump of migration {}: {why}", carried.id)),
            None if carried.done_ns.is_some() => {
                world.violation("I11", format!("migration {} is done, and there is no manifest", carried.id));
            }
            None => {}
        }
    }
    world.count("dumps_judged", dumps.len() as u64);
    dumps
}

/// How many faults met nobody. That the object store is out may well go unnoticed: it is not asked all the time.
fn unmet(world: &World) -> u64 {
    let counts = world.counts().into_iter();
    let kinds = counts.filter_map(|(name, count)| Some((name.strip_prefix(UNMET)?.to_owned(), count)));
    kinds.filter(|(kind, _)| kind != "store_out").map(|(_, count)| count).sum()
}

/// How many operations must have been acknowledged before all was healed: where nobody is hindered, one a second is far less than a single
/// client does. Faults, and groups that are read-only for long, may leave none.
fn floor(plan: &Plan) -> usize {
    let hindered = !plan.classes.is_empty() || plan.migrates;
    let seconds = plan.faults_for.as_secs().saturating_sub(FIRST_SECONDS);
    if hindered { 0 } else { usize::try_from(seconds).unwrap_or(0) }
}

/// Everything that is wrong with a history. `healed_ns`: when all was healed, if the run came to its end.
pub fn judge(
    world: &World,
    history: &[Operation],
    faults: &[Fault],
    healed_ns: Option<u64>,
) -> Vec<Violation> {
    let answered = healed_ns.map(|healed_ns| non_vacuity::answered_before(history, healed_ns));
    let limits = Limits { shards: Some(world.plan.shards), ..Limits::default() };
    let dumps = dumps(world);
    let mut history = history.to_vec();
    let mut found: Vec<Violation> = Vec::new();
    for dump in &dumps {
        found.extend(cut::check(dump, &history));
    }
    // Afterwards, since a dump is no operation of the history that another dump is judged by.
    for (dump, number) in dumps.iter().zip(0..) {
        let reads = cut::reads(dump, &history, DUMP_READERS + number * DUMP_READERS);
        history.extend(reads);
    }
    let history = &history;
    let verdicts = judge_within(history, &limits);
    found.extend(verdicts.violations().cloned());
    found.extend(undecided(&verdicts.each));
    let mut besides = vec!["I12", "panic"];
    if healed_ns.is_some() {
        // A cluster that has converged has its key space whole.
        besides.extend(["I7", "I9", "liveness"]);
    }
    for (name, count) in report::checked(&verdicts, world.looks(), &besides) {
        world.count(&name, count);
    }
    world.count("checked_I11", dumps.len() as u64);
    if let Some(answered) = answered {
        let acknowledged = answered.iter().filter(|op| matches!(op.outcome, Outcome::Ok(_))).count();
        world.count("idle_runs", u64::from(acknowledged < IDLE));
        let faults_min = usize::from(unmet(world) >= UNMET_MAX);
        let floor = Floor { acknowledged: floor(&world.plan), faults: faults_min };
        found.extend(non_vacuity::check(&answered, faults, floor));
    }
    found
}

#[cfg(test)]
mod tests {
    use flotilla_checker::generate::{self, Shape};

    use super::*;
    use crate::plan::{Class, Overrides};

    #[test]
    fn a_run_without_traffic_before_it_was_healed_proves_nothing() {
        let calm =
            Overrides { calm: true, migrates: Some(false), faults_ms: Some(20_000), ..Overrides::default() };
        let floor = |overrides: &Overrides| floor(&Plan::draw(7, overrides));
        let least = Floor { acknowledged: floor(&calm), faults: 0 };
        let history = generate::history(1, &Shape::default());
        let missing = |healed_ns| {
            let answered = non_vacuity::answered_before(&history, healed_ns);
            non_vacuity::check(&answered, &[], least).len()
        };
        assert_eq!(missing(u64::MAX), 0);
        assert_eq!(missing(0), 1, "all was answered after it");
        let down = Overrides { calm: false, with: vec![Class::Crash], ..calm };
        assert_eq!(floor(&down), 0, "all nodes may be down all the while");
    }
}
