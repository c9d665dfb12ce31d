//! Minimizes a failing run, like shrinking in QuickCheck.
//!
//! The shrinker greedily removes migrations, the restore, fault classes, admins, clients and watchers, and
//! shortens the fault phase, as long as the same checker still fails.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::plan::{Overrides, SimPlan};
use crate::runner::{RunnerResults, SeedProcess, SeedRunner, SeedSummary};

/// The time limit for shrinking the first failure of a batch.
pub const SHRINK_TIME_LIMIT: Duration = Duration::from_secs(60);

/// Returns the smallest variant of `seed` found that fails the same checker, or `None` if the seed passes.
pub fn shrink(
    child: &SeedProcess,
    seed: u64,
    overrides: &Overrides,
    failures_dir: &Path,
) -> Option<SeedSummary> {
    minimize(child, child.run(seed, overrides, failures_dir), overrides, failures_dir, None)
}

/// Shrinks the first failure of a batch for at most `time_limit`. Returns `None` if no seed failed, or for a
/// fault matrix case, which cannot be shrunk.
pub fn shrink_first(
    runner: &SeedRunner,
    results: &RunnerResults,
    time_limit: Duration,
) -> Option<SeedSummary> {
    let SeedRunner { child, overrides, failures_dir, .. } = runner;
    let failed = results.failed.first().filter(|_| overrides.case.is_none())?;
    // History files are named by seed. Use a subdirectory to keep that of the original run.
    let failures_dir = failures_dir.join("shrunk");
    minimize(child, failed.clone(), overrides, &failures_dir, Some(Instant::now() + time_limit))
}

/// Runs the shrinking loop. A candidate that is still running at `deadline` is discarded.
fn minimize(
    child: &SeedProcess,
    failed: SeedSummary,
    overrides: &Overrides,
    failures_dir: &Path,
    deadline: Option<Instant>,
) -> Option<SeedSummary> {
    let seed = failed.seed;
    let mut best = failed;
    let run = |overrides: &Overrides| {
        let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        let timeout = remaining
            .map_or(child.timeout, |remaining| child.timeout.min(remaining + Duration::from_secs(1)));
        SeedProcess { timeout, ..child.clone() }.run(seed, overrides, failures_dir)
    };
    let target_checker = best.failed_checkers().into_iter().next()?;
    crate::output::line(format_args!(
        "{} fails {target_checker}: {}",
        best.repro_command,
        first_message(&best, &target_checker)
    ));
    let mut smallest = overrides.clone();
    loop {
        let before = smallest.clone();
        for candidate in smaller_candidates(seed, &smallest) {
            let summary = run(&candidate);
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Some(best);
            }
            if summary.failed_checkers().contains(&target_checker) {
                crate::output::line(format_args!("still fails: {}", summary.repro_command));
                smallest = candidate;
                best = summary;
                break;
            }
        }
        if smallest == before {
            return Some(best);
        }
    }
}

fn first_message<'a>(summary: &'a SeedSummary, kind: &str) -> &'a str {
    let candidates = summary.violations.iter().find(|(checker, _)| checker == kind);
    candidates.map_or("", |(_, message)| message)
}

/// Returns the overrides that are one step smaller than `current`, largest reductions first.
fn smaller_candidates(seed: u64, current: &Overrides) -> Vec<Overrides> {
    let plan = SimPlan::from_seed(seed, current);
    let current = &Overrides {
        continuous: plan.continuous,
        forbids_deletion: plan.forbids_deletion,
        balances: current.balances.or(plan.balances.then_some(true)),
        etcd: current.etcd.or(plan.etcd.then_some(true)),
        ..current.clone()
    };
    let mut candidates = Vec::new();
    if plan.etcd {
        candidates.push(Overrides { etcd: Some(false), clients: Some(plan.clients), ..current.clone() });
    }
    if plan.balances {
        candidates.push(Overrides { balances: Some(false), ..current.clone() });
    }
    if plan.migrates {
        candidates.push(Overrides { migrates: Some(false), ..current.clone() });
    }
    if plan.exports {
        candidates.push(Overrides { exports: Some(false), ..current.clone() });
    }
    if plan.schedules {
        candidates.push(Overrides { schedules: Some(false), ..current.clone() });
    }
    if plan.restores {
        candidates.push(Overrides { restores: Some(false), ..current.clone() });
    }
    candidates
        .extend(shorter_candidates(u64::try_from(plan.fault_duration.as_millis()).unwrap_or(0), current));
    for class in &plan.classes {
        let mut without = current.without.clone();
        without.push(*class);
        candidates.push(Overrides { without, ..current.clone() });
    }
    if plan.admins > 0 {
        candidates.push(Overrides { admins: Some(plan.admins - 1), ..current.clone() });
    }
    for watchers in fewer(plan.watchers) {
        candidates.push(Overrides { watchers: Some(watchers), ..current.clone() });
    }
    for txn_clients in fewer(plan.txn_clients) {
        candidates.push(Overrides { txn_clients: Some(txn_clients), ..current.clone() });
    }
    if plan.clients > 1 {
        candidates.push(Overrides { clients: Some(plan.clients / 2), ..current.clone() });
        candidates.push(Overrides { clients: Some(plan.clients - 1), ..current.clone() });
    }
    candidates
}

/// Returns 0 and `count - 1`, as far as they are less than `count`.
fn fewer(count: usize) -> impl Iterator<Item = usize> {
    (0..count).filter(move |fewer| *fewer == 0 || *fewer == count - 1)
}

/// Returns candidates with half and three quarters of the fault phase, but at least one second.
fn shorter_candidates(faults_ms: u64, current: &Overrides) -> Vec<Overrides> {
    let times = [faults_ms / 2, faults_ms * 3 / 4].into_iter().filter(|faults_ms| *faults_ms >= 1_000);
    times.map(|faults_ms| Overrides { faults_ms: Some(faults_ms), ..current.clone() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_candidate_is_smaller() {
        let overrides = Overrides::default();
        let size = |plan: &SimPlan| {
            let extra_phases = usize::from(plan.migrates)
                + usize::from(plan.exports)
                + usize::from(plan.schedules)
                + usize::from(plan.restores)
                + usize::from(plan.etcd)
                + usize::from(plan.balances);
            extra_phases
                + plan.fault_duration.as_millis() as usize
                + plan.classes.len()
                + plan.admins
                + plan.all_clients()
        };
        for seed in 0..50 {
            let plan = SimPlan::from_seed(seed, &overrides);
            for step in smaller_candidates(seed, &overrides) {
                let shrunk = SimPlan::from_seed(seed, &step);
                assert!(size(&shrunk) < size(&plan), "seed {seed}{}", step.to_flags());
            }
        }
    }
}
