//! How fast planted bugs are found (`common/types/src/mutants.rs`): seeds are run with one bug until it has been found some times,
//! for each bug, and a table tells of it.
//!
//! A complaint counts only if the same seed makes none of that kind without the bug.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Context;
use clap::Args;
use flotilla_types::mutants::Bug;

/// How many seconds of real time a seed with a bug may take. With some bugs a seed is busy for many minutes; the next one says more.
const PLANTED_SECONDS: u64 = 60;

/// Asks for planted bugs.
#[derive(Args, Clone, Debug)]
pub struct MutantArguments {
    /// Plant this bug in one seed (needs a build with the feature `mutants`).
    #[arg(long, requires = "seed", conflicts_with_all = ["shrink", "seeds", "minutes", "matrix", "mutants"])]
    pub mutant: Option<String>,
    /// Plant every bug in turn, run seeds until it is found, and print a table.
    #[arg(long)]
    pub mutants: bool,
    /// With --mutants: only this bug, or several.
    #[arg(long)]
    only: Vec<String>,
    /// With --mutants: how often each bug is to be found.
    #[arg(long, default_value_t = 5)]
    tries: usize,
    /// With --mutants: give up on a bug after so many seeds.
    #[arg(long, default_value_t = 400)]
    mutant_seeds_max: u64,
    /// With --mutants: the first seed.
    #[arg(long, default_value_t = 1)]
    first_seed: u64,
    /// With --mutants: so many seeds at a time.
    #[arg(long, default_value_t = 2)]
    mutant_jobs: usize,
}

/// Plants a bug in this process.
pub fn plant(name: &str) -> anyhow::Result<()> {
    let names = || Bug::ALL.map(Bug::name).join(", ");
    let bug = Bug::named(name).with_context(|| format!("no bug named {name}: there are {}", names()))?;
    mutant_bug(bug)
}

#[cfg(feature = "mutants")]
fn mutant_bug(bug: Bug) -> anyhow::Result<()> {
    flotilla_types::mutants::plant(bug);
    Ok(())
}

#[cfg(not(feature = "mutants"))]
fn mutant_bug(bug: Bug) -> anyhow::Result<()> {
    anyhow::bail!("{} cannot be planted: build flotilla-sim with --features mutants", bug.name())
}

/// What was learnt of one bug.
#[derive(Default)]
struct Found {
    /// The seeds that found it, with who did, in the order of the seeds.
    seeds: BTreeMap<u64, String>,
    /// Seeds that complain of the same without it.
    spoilt: u64,
    /// Seeds run.
    run: u64,
}

/// Runs the table. True: every bug was found.
pub fn run(arguments: &MutantArguments) -> anyhow::Result<bool> {
    crate::output::line(
        "| bug | seeds to detect (median) | times found | found by | first seed |\n|---|---|---|---|---|",
    );
    let mut all = true;
    for bug in Bug::ALL.into_iter().filter(|bug| is_asked(arguments, *bug)) {
        let found = hunt(arguments, bug)?;
        all &= !found.seeds.is_empty();
        crate::output::line(row(arguments, bug, &found));
    }
    Ok(all)
}

/// What is asked of the seeds besides: a bug in what most of them do not do would only be waited for.
const fn occasion(bug: Bug) -> &'static str {
    match bug {
        Bug::StaleRead => "--with partition",
        // Many who read here what others have changed there.
        Bug::LateAnswerConfirms => {
            "--classes partition --with partition --late-answers --migrates false --clients 10 --admins 0"
        }
        Bug::TerminalOverwritten | Bug::FreezeAtEdgeOnly | Bug::DumpReadsLate => "--migrates true",
        Bug::LateFreezeSticks => "--migrates true --favour late_freeze",
        Bug::InstallTwice => "--favour double_proposal",
        // Elections whose candidates do not hear of each other: those after a kill are called one by one.
        Bug::VotesTwice => "--with crash,partition",
        // Moves, and leaders that die between the two steps.
        Bug::DeleteBeforeInstall => {
            "--classes crash --with crash --migrates false --admins 2 --favour slow_proposal"
        }
        Bug::KeepsLostShard => "--migrates false --admins 2",
        // A fault would excuse silence, and moves of a few milliseconds cause none that counts.
        Bug::WaitsForMoves => "--calm --migrates false --admins 1 --favour slow_proposal",
        _ => "",
    }
}

fn is_asked(arguments: &MutantArguments, bug: Bug) -> bool {
    arguments.only.is_empty() || arguments.only.iter().any(|name| name == bug.name())
}

fn hunt(arguments: &MutantArguments, bug: Bug) -> anyhow::Result<Found> {
    let next = AtomicU64::new(arguments.first_seed);
    let end = arguments.first_seed.saturating_add(arguments.mutant_seeds_max);
    let found = Mutex::new(Found::default());
    let worker = || -> anyhow::Result<()> {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            let enough = lock(&found).seeds.len() >= arguments.tries;
            if enough || seed >= end {
                return Ok(());
            }
            let complaints = complaints(seed, bug, true)?;
            let usual = match complaints.is_empty() {
                true => BTreeSet::new(),
                false => self::complaints(seed, bug, false)?,
            };
            let own: Vec<String> = complaints.difference(&usual).cloned().collect();
            let mut found = lock(&found);
            found.run += 1;
            if !own.is_empty() {
                found.seeds.insert(seed, own.join(" and "));
            } else if !complaints.is_empty() {
                found.spoilt += 1;
            }
        }
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..arguments.mutant_jobs.max(1)).map(|_| scope.spawn(worker)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
    })?;
    Ok(found.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner))
}

fn lock(found: &Mutex<Found>) -> std::sync::MutexGuard<'_, Found> {
    found.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Who complains of a seed on this bug's occasion, in a process of its own; with the bug or without.
fn complaints(seed: u64, bug: Bug, planted: bool) -> anyhow::Result<BTreeSet<String>> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--seed", &seed.to_string()]).args(occasion(bug).split_whitespace());
    if planted {
        command.args(["--mutant", bug.name(), "--patience", &PLANTED_SECONDS.to_string()]);
    }
    let output = command.output().context("start a seed")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let by = |line: &str| Some(line.strip_prefix("VIOLATION ")?.split(':').next()?.to_owned());
    let mut by: BTreeSet<String> = text.lines().filter_map(by).collect();
    // That a run takes too long says more of a busy machine than of the bug.
    by.remove("stuck");
    let died = !output.status.success() && !text.contains("VIOLATION ");
    if died {
        by.insert("the process died".to_owned());
    }
    Ok(by)
}

fn row(arguments: &MutantArguments, bug: Bug, found: &Found) -> String {
    let mut before = arguments.first_seed.saturating_sub(1);
    let mut gaps = Vec::new();
    for seed in found.seeds.keys() {
        gaps.push(seed - before);
        before = *seed;
    }
    gaps.sort_unstable();
    let mut by: BTreeMap<&str, u32> = BTreeMap::new();
    found.seeds.values().for_each(|name| *by.entry(name).or_default() += 1);
    let by: Vec<String> = by.into_iter().map(|(name, times)| format!("{name} ({times})")).collect();
    let spoilt = if found.spoilt == 0 { String::new() } else { format!(", {} spoilt", found.spoilt) };
    let median = match gaps.get(gaps.len() / 2) {
        Some(median) => median.to_string(),
        None => format!("not in {}", found.run),
    };
    let first = found.seeds.keys().next().map(u64::to_string).unwrap_or_default();
    let occasion = match occasion(bug) {
        "" => String::new(),
        options => format!(" (`{options}`)"),
    };
    format!("| {}{occasion} | {median} | {}{spoilt} | {} | {first} |", bug.name(), gaps.len(), by.join(", "))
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

    fn parsed(words: &str) -> Overrides {
        let words = std::iter::once("flotilla-sim").chain(words.split_whitespace());
        Options::try_parse_from(words).unwrap_or_else(|error| panic!("{error}")).overrides
    }

    #[test]
    fn every_occasion_is_understood_and_said_again_in_full() {
        for bug in Bug::ALL {
            let asked = parsed(occasion(bug));
            assert_eq!(asked == Overrides::default(), occasion(bug).is_empty(), "{}", bug.name());
            assert_eq!(parsed(&asked.words()), asked, "{}", bug.name());
        }
    }
}
