//! Makes a failure smaller: without a restore or cloud migrations, without this class of faults, with fewer clients, for a
//! shorter time, as long as the same kind of violation shows. On the wire there is only the time.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::plan::{Overrides, Plan};
use crate::runner::{Child, Farm, Harvest, Summary};
use crate::tcp;

/// How long the first failure of many seeds is made smaller.
pub const AFTER_MANY: Duration = Duration::from_secs(60);

/// Tries to make the failure of a seed smaller; gives the smallest run that still fails the same way.
pub fn shrink(child: &Child, seed: u64, overrides: &Overrides, failures: &Path) -> Option<Summary> {
    smallest(child, child.run(seed, overrides, failures), overrides, failures, None)
}

/// The same for the first failure of many seeds, for so long at most. None: there is none, or it is as small as it gets.
pub fn shrink_first(farm: &Farm, harvest: &Harvest, time: Duration) -> Option<Summary> {
    let Farm { child, overrides, failures, .. } = farm;
    let failed = harvest.failed.first().filter(|_| overrides.cell.is_none())?;
    // Records are named by their seeds: that of the whole run stays.
    let failures = failures.join("smaller");
    smallest(child, failed.clone(), overrides, &failures, Some(Instant::now() + time))
}

/// A run that takes longer than there is time is cut short, and says nothing.
fn smallest(
    child: &Child,
    failed: Summary,
    overrides: &Overrides,
    failures: &Path,
    until: Option<Instant>,
) -> Option<Summary> {
    let (seed, mut best) = (failed.seed, failed);
    let run = |overrides: &Overrides| {
        let left = until.map(|until| until.saturating_duration_since(Instant::now()));
        let patience = left.map_or(child.patience, |left| child.patience.min(left + Duration::from_secs(1)));
        Child { patience, ..child.clone() }.run(seed, overrides, failures)
    };
    let wanted = best.kinds().into_iter().next()?;
    crate::output::line(format_args!("{} fails by {wanted}: {}", best.again, first(&best, &wanted)));
    let mut smallest = overrides.clone();
    loop {
        let before = smallest.clone();
        for candidate in smaller(seed, &smallest) {
            let summary = run(&candidate);
            if until.is_some_and(|until| Instant::now() >= until) {
                return Some(best);
            }
            if summary.kinds().contains(&wanted) {
                crate::output::line(format_args!("still fails: {}", summary.again));
                (smallest, best) = (candidate, summary);
                break;
            }
        }
        if smallest == before {
            return Some(best);
        }
    }
}

fn first<'a>(summary: &'a Summary, kind: &str) -> &'a str {
    let found = summary.violations.iter().find(|(by, _)| by == kind);
    found.map_or("", |(_, what)| what)
}

/// Runs that are a little smaller than this one, the largest steps first.
fn smaller(seed: u64, now: &Overrides) -> Vec<Overrides> {
    if now.wire {
        return shorter(now.faults_ms.unwrap_or_else(|| tcp::faults_ms(seed)), now);
    }
    let plan = Plan::draw(seed, now);
    let mut found = Vec::new();
    if plan.migrates {
        found.push(Overrides { migrates: Some(false), ..now.clone() });
    }
    if plan.restores {
        found.push(Overrides { restores: Some(false), ..now.clone() });
    }
    found.extend(shorter(u64::try_from(plan.faults_for.as_millis()).unwrap_or(0), now));
    for class in &plan.classes {
        let mut without = now.without.clone();
        without.push(*class);
        found.push(Overrides { without, ..now.clone() });
    }
    if plan.admins > 0 {
        found.push(Overrides { admins: Some(plan.admins - 1), ..now.clone() });
    }
    if plan.clients > 1 {
        found.push(Overrides { clients: Some(plan.clients / 2), ..now.clone() });
        found.push(Overrides { clients: Some(plan.clients - 1), ..now.clone() });
    }
    found
}

/// The same with faults for half of this time, and for three quarters.
fn shorter(faults_ms: u64, now: &Overrides) -> Vec<Overrides> {
    let times = [faults_ms / 2, faults_ms * 3 / 4].into_iter().filter(|faults_ms| *faults_ms >= 1_000);
    times.map(|faults_ms| Overrides { faults_ms: Some(faults_ms), ..now.clone() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_is_a_smaller_run() {
        let overrides = Overrides::default();
        let size = |plan: &Plan| {
            let besides = usize::from(plan.migrates) + usize::from(plan.restores);
            besides + plan.faults_for.as_millis() as usize + plan.classes.len() + plan.admins + plan.clients
        };
        for seed in 0..50 {
            let plan = Plan::draw(seed, &overrides);
            for step in smaller(seed, &overrides) {
                let less = Plan::draw(seed, &step);
                assert!(size(&less) < size(&plan), "seed {seed}{}", step.words());
            }
        }
    }

    #[test]
    fn on_the_wire_each_step_has_faults_for_a_shorter_time() {
        let mut now = Overrides { wire: true, ..Overrides::default() };
        let mut times = vec![tcp::faults_ms(1)];
        while let Some(step) = smaller(1, &now).into_iter().next() {
            times.push(step.faults_ms.expect("a time"));
            now = step;
        }
        assert!(times.len() > 2 && times.is_sorted_by(|before, after| after < before), "{times:?}");
        assert!(now.words().starts_with(" --wire --faults-ms 1"), "{}", now.words());
    }
}
