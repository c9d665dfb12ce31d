//! Mutation testing of the simulator. For each mutant (`common/types/src/mutants.rs`), runs seeds until the
//! mutant has been detected, and prints a table of how many seeds that took.
//!
//! A violation counts only if the same checker passes on the same seed without the mutant.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context;
use clap::Args;
use flotilla_types::mutants::Mutant;
use parking_lot::Mutex;

/// The real-time limit for a seed with a mutant. Some mutants keep a seed busy for minutes, and it is more
/// useful to try the next seed.
const MUTANT_TIMEOUT_SECONDS: u64 = 60;
/// The number of seeds after which a mutant counts as undetected.
const SEEDS_MAX: u64 = 400;

/// The command-line options for mutation testing.
#[derive(Args, Clone, Debug)]
pub struct MutantArguments {
    /// Inject this bug into --seed.
    #[arg(long, requires = "seed", conflicts_with_all = ["shrink", "seeds", "minutes", "matrix", "mutants"])]
    pub mutant: Option<String>,
    /// Inject each bug in turn, run seeds until it is detected, and print a table.
    #[arg(long)]
    pub mutants: bool,
    /// With --mutants: test only this bug. Can be repeated.
    #[arg(long)]
    only: Vec<String>,
    /// With --mutants: how many times each bug should be detected.
    #[arg(long, default_value_t = 1)]
    tries: usize,
    /// With --mutants: the first seed.
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
}

/// Injects the mutant called `name` into this process.
///
/// # Errors
/// Fails if the name is unknown.
pub fn enable(name: &str) -> anyhow::Result<()> {
    let names = || Mutant::ALL.map(Mutant::name).join(", ");
    let bug = Mutant::from_name(name)
        .with_context(|| format!("unknown mutant {name}; the mutants are {}", names()))?;
    flotilla_types::mutants::inject(bug);
    Ok(())
}

/// The results for one mutant.
#[derive(Default)]
struct MutantResult {
    /// The seeds that detected the mutant, with the checkers that failed.
    seeds: BTreeMap<u64, String>,
    /// The number of seeds that fail the same checkers without the mutant.
    inconclusive: u64,
    seeds_run: u64,
}

/// Tests the selected mutants and prints the table. Returns whether all were detected.
///
/// # Errors
/// Fails if a child process cannot be started.
pub fn run(arguments: &MutantArguments, jobs: usize) -> anyhow::Result<bool> {
    crate::output::line(
        "| bug | seeds to detect (median) | times found | found by | first seed |\n|---|---|---|---|---|",
    );
    let mut all_found = true;
    for bug in Mutant::ALL.into_iter().filter(|bug| is_selected(arguments, *bug)) {
        let result = search_seeds(arguments, bug, jobs)?;
        all_found &= !result.seeds.is_empty();
        crate::output::line(table_row(arguments, bug, &result));
    }
    Ok(all_found)
}

/// Adds the flags that turn off the optional workloads to a string literal.
macro_rules! light_flags {
    ($flags:literal) => {
        concat!("--txn-clients 0 --watchers 0 --migrates false --partial-failure false ", $flags)
    };
}

/// Adds the flags for many transactions across shards to a string literal.
macro_rules! txn_flags {
    ($flags:literal) => {
        concat!("--txn-clients 6 --shards 6 --clients 1 ", $flags)
    };
}

/// Adds the flags for a continuous backup under a light load to a literal that starts with the scenario.
macro_rules! chain_flags {
    ($flags:literal) => {
        concat!("--clients 3 --txn-clients 0 --watchers 0 --admins 0 --continuous ", $flags)
    };
}

/// Adds the flags for etcd clients under a light load to a string literal.
macro_rules! etcd_flags {
    ($flags:literal) => {
        concat!("--etcd true --clients 1 --txn-clients 0 --watchers 0 --admins 0 --no-faults ", $flags)
    };
}

/// Returns extra flags that steer the seeds towards the conditions that a mutant needs. Without them, rare
/// mutants take very many seeds.
const fn sim_flags(bug: Mutant) -> &'static str {
    match bug {
        // Need a restart that loses log writes, which a slow or failing disk makes likely, and elections.
        Mutant::AckBeforeQuorum
        | Mutant::VoteNotSynced
        | Mutant::LogNotSynced
        | Mutant::FsyncErrorSwallowed => light_flags!(
            "--admins 0 --clients 3 --classes crash,disk --with crash,disk --failpoints forced_hand_over"
        ),
        Mutant::StalledLeaderStays => "--partial-failure true --faults-ms 2000 --migrates false",
        // Needs an election during a replica change, and a first commit that takes long.
        Mutant::LearnerNotHeld => light_flags!(
            "--clients 1 --admins 2 --classes network,disk --with network,disk --failpoints forced_hand_over"
        ),
        Mutant::StaleRead => "--with partition",
        // Needs many clients that read from the old leader what others have written through the new one.
        Mutant::LateAckConfirmsRead | Mutant::CheckIgnoresTerm => {
            "--classes partition --with partition --late-replies --migrates false --clients 10 --admins 0"
        }
        // Needs reads that wait for a new leader, of keys that were written just before the old one died.
        Mutant::ReadBeforeFirstCommit => "--classes crash --with crash --migrates false --clients 10",
        Mutant::TerminalOverwritten | Mutant::FreezeAtProposeOnly | Mutant::DumpReadsLate => {
            "--migrates true"
        }
        Mutant::LateFreezeSticks => "--migrates true --failpoints late_freeze",
        Mutant::InstallTwice => "--failpoints double_proposal",
        // Needs concurrent candidates. After a plain kill, the followers campaign one at a time.
        Mutant::VotesTwice => "--with crash,partition",
        // Needs moves, and a target leader that stops between receiving and committing the final chunk.
        Mutant::DeleteBeforeInstall => light_flags!(
            "--clients 1 --admins 2 --shards 6 --classes crash --with crash \
             --failpoints slow_proposal,forced_hand_over,reconciler_restart"
        ),
        Mutant::KeepsLostShard => "--migrates false --admins 2",
        // Any fault would excuse the unavailability, and a move must last long enough to exceed the bound.
        Mutant::WaitsForMoves => "--no-faults --migrates false --admins 1 --failpoints slow_proposal",
        // Need a commit or a verdict that arrives late, or never.
        Mutant::InquireKeepsEpoch => txn_flags!("--migrates false --failpoints slow_txn_step,early_inquiry"),
        Mutant::AbortAfterUnknownCommit => txn_flags!("--migrates false --failpoints lost_proposal_answer"),
        Mutant::ForgetBeforeFinish => {
            txn_flags!("--migrates false --with crash,partition --failpoints slow_txn_step,abandoned_txn")
        }
        // Need locks that are held for long.
        Mutant::IntentsNotMoved => txn_flags!("--migrates false --admins 2 --failpoints slow_txn_step"),
        Mutant::LargeTxnPartlyApplied => txn_flags!("--migrates false --redis --failpoints large_txn"),
        Mutant::FreezeIgnoresIntents => {
            txn_flags!("--migrates true --failpoints slow_txn_step,abandoned_txn")
        }
        Mutant::ReadsIgnoreLocks
        | Mutant::NoSharedLocks
        | Mutant::ReadTxnSkipsValidation
        | Mutant::ScanSkipsValidation => {
            txn_flags!("--migrates false --with network --failpoints slow_txn_step")
        }
        Mutant::EventsNotMoved => txn_flags!("--migrates false --admins 2 --watchers 4"),
        Mutant::FinishWritesNoEvents | Mutant::ExpiryTakesNoVersion => {
            txn_flags!("--migrates false --watchers 4")
        }
        Mutant::ThroughSkipsEvents => {
            txn_flags!("--migrates false --watchers 4 --failpoints tiny_changes_page")
        }
        Mutant::PipelineReorders | Mutant::TxnIgnoresDeadlines => txn_flags!("--migrates false --redis"),
        Mutant::WakeUpLost | Mutant::TimeoutDropsPop | Mutant::StalePage | Mutant::PagesLeak => {
            "--redis --no-faults --migrates false --clients 1 --txn-clients 0 --admins 0 --faults-ms 3000"
        }
        Mutant::ForwardWithoutId => {
            "--redis --no-faults --migrates false --clients 1 --txn-clients 0 --admins 0 --faults-ms 500 --failovers 3"
        }
        // Needs groups that answer at different times, with dependent writes in between.
        Mutant::CutIgnoresCounters => {
            chain_flags!("restore --classes failpoints --with failpoints --shards 6")
        }
        Mutant::CutIgnoresIntents => {
            txn_flags!("--continuous restore --classes network --with network --failpoints slow_txn_step")
        }
        Mutant::LooseExport => {
            txn_flags!("--migrates false --exports true --no-faults --admins 0 --failpoints slow_txn_step")
        }
        Mutant::ChainIgnoresGap | Mutant::PointBelowBase | Mutant::LastBaseDeleted => {
            chain_flags!("restore --classes store --with store")
        }
        // Need an upload that fails, or that outlasts its leader.
        Mutant::PointBeforeUpload => chain_flags!("restore --classes network --with network"),
        Mutant::PointOverwritten => chain_flags!("restore --classes pause --with pause --faults-ms 10000"),
        Mutant::StandbyForgetsRound => {
            chain_flags!("promote --classes network --with network --faults-ms 3000")
        }
        Mutant::StandbyAppliesEarly => chain_flags!("promote --no-faults --faults-ms 3000"),
        Mutant::WriterKnownById => chain_flags!("impostor --no-faults --faults-ms 3000"),
        Mutant::SessionsNotArchived
        | Mutant::CutoverSkipsLastPoint
        | Mutant::CancelAfterCommit
        | Mutant::FenceEnds => chain_flags!("cutover --no-faults --faults-ms 3000"),
        Mutant::LeaseKeepsKey | Mutant::OldRangeMissesDeleted | Mutant::ProgressBeforeEvents => {
            etcd_flags!("--migrates false --faults-ms 8000")
        }
        Mutant::RevisionNotRaised => etcd_flags!("--migrates true --restores true --faults-ms 2000"),
        _ => "",
    }
}

fn is_selected(arguments: &MutantArguments, bug: Mutant) -> bool {
    arguments.only.is_empty() || arguments.only.iter().any(|name| name == bug.name())
}

fn search_seeds(arguments: &MutantArguments, bug: Mutant, jobs: usize) -> anyhow::Result<MutantResult> {
    let next = AtomicU64::new(arguments.first_seed);
    let end = arguments.first_seed.saturating_add(SEEDS_MAX);
    let result = Mutex::new(MutantResult::default());
    let worker = || -> anyhow::Result<()> {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            let enough = result.lock().seeds.len() >= arguments.tries;
            if enough || seed >= end {
                return Ok(());
            }
            let with_mutant = failed_checkers(seed, sim_flags(bug), Some(bug))?;
            let without_mutant = match with_mutant.is_empty() {
                true => BTreeSet::new(),
                false => self::failed_checkers(seed, sim_flags(bug), None)?,
            };
            let caused_by_mutant: Vec<String> = with_mutant.difference(&without_mutant).cloned().collect();
            let mut result = result.lock();
            result.seeds_run += 1;
            if !caused_by_mutant.is_empty() {
                result.seeds.insert(seed, caused_by_mutant.join(" and "));
            } else if !with_mutant.is_empty() {
                result.inconclusive += 1;
            }
        }
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
    })?;
    Ok(result.into_inner())
}

/// Runs `seed` in a child process with `flags` and `mutant`, and returns the checkers that failed.
fn failed_checkers(seed: u64, flags: &str, mutant: Option<Mutant>) -> anyhow::Result<BTreeSet<String>> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--seed", &seed.to_string()]).args(flags.split_whitespace());
    if let Some(bug) = mutant {
        command.args(["--mutant", bug.name(), "--timeout", &MUTANT_TIMEOUT_SECONDS.to_string()]);
    }
    let output = command.output().context("start a child process")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let checker_of = |line: &str| Some(line.strip_prefix("VIOLATION ")?.split(':').next()?.to_owned());
    let mut checkers: BTreeSet<String> = text.lines().filter_map(checker_of).collect();
    // A timeout is more likely caused by a busy host than by the mutant.
    checkers.remove("stuck");
    let died = !output.status.success() && !text.contains("VIOLATION ");
    if died {
        checkers.insert("the process died".to_owned());
    }
    Ok(checkers)
}

fn table_row(arguments: &MutantArguments, bug: Mutant, result: &MutantResult) -> String {
    let mut before = arguments.first_seed.saturating_sub(1);
    let mut gaps = Vec::new();
    for seed in result.seeds.keys() {
        gaps.push(seed - before);
        before = *seed;
    }
    gaps.sort_unstable();
    let mut checkers: BTreeMap<&str, u32> = BTreeMap::new();
    result.seeds.values().for_each(|name| *checkers.entry(name).or_default() += 1);
    let checkers: Vec<String> =
        checkers.into_iter().map(|(name, times)| format!("{name} ({times})")).collect();
    let inconclusive = if result.inconclusive == 0 {
        String::new()
    } else {
        format!(", {} inconclusive", result.inconclusive)
    };
    let median = match gaps.get(gaps.len() / 2) {
        Some(median) => median.to_string(),
        None => format!("not in {}", result.seeds_run),
    };
    let first = result.seeds.keys().next().map(u64::to_string).unwrap_or_default();
    let flags = match sim_flags(bug) {
        "" => String::new(),
        options => format!(" (`{options}`)"),
    };
    format!(
        "| {}{flags} | {median} | {}{inconclusive} | {} | {first} |",
        bug.name(),
        gaps.len(),
        checkers.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::plan::Overrides;

    #[derive(Parser)]
    struct Options {
        #[command(flatten)]
        overrides: Overrides,
    }

    fn parse_flags(flags: &str) -> Overrides {
        let flags = std::iter::once("flotilla-sim").chain(flags.split_whitespace());
        Options::try_parse_from(flags).unwrap_or_else(|error| panic!("{error}")).overrides
    }

    #[test]
    fn mutant_flags_round_trip() {
        for bug in Mutant::ALL {
            let overrides = parse_flags(sim_flags(bug));
            assert_eq!(overrides == Overrides::default(), sim_flags(bug).is_empty(), "{}", bug.name());
            assert_eq!(parse_flags(&overrides.to_flags()), overrides, "{}", bug.name());
        }
    }
}
