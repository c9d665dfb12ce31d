//! Runs a batch of seeds and checks their combined coverage.
//!
//! Each seed runs in its own process. Process-global state would otherwise make a seed's course depend on the
//! seeds before it, and one run that hangs or aborts would take the others with it.
//!
//! A batch fails if a seed fails, or if an event that should happen sometimes never does. Coverage is
//! required only of batches that are large enough and have no overrides.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_checker::sometimes::{self, SometimesAssertion};
use flotilla_env::failpoints::failpoint;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::plan::Overrides;

/// The result of one seed, which the child process prints as JSON after [`SUMMARY_PREFIX`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SeedSummary {
    /// The seed.
    pub seed: u64,
    /// The violations, as pairs of checker name and message.
    pub violations: Vec<(String, String)>,
    /// The hash of the trace. Empty if the run did not finish.
    pub hash: String,
    /// The simulated duration.
    pub simulated_ms: u64,
    /// The counters, by name.
    pub counts: BTreeMap<String, u64>,
    /// The command that reproduces the run.
    pub repro_command: String,
}

impl SeedSummary {
    /// Returns a counter, which is 0 if the run never counted it.
    pub fn count(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or(0)
    }

    /// Returns the names of the failed checkers, sorted and without duplicates.
    pub fn failed_checkers(&self) -> Vec<String> {
        let mut failed_checkers: Vec<_> =
            self.violations.iter().map(|(checker, _)| checker.clone()).collect();
        failed_checkers.sort();
        failed_checkers.dedup();
        failed_checkers
    }
}

/// The batch size from which every sometimes-assertion must have been hit.
///
/// An ordinary event is assumed to occur in at least one seed of 10, so a batch of this size misses it by
/// chance at most once in e^10, or 22,000, batches. Two samples support the assumption: in 134 seeds most
/// events were counted at least 166 times, and in 83 seeds every kind of fault took effect in at least 11,
/// except for the faults in `RARE_EVENT_SEEDS_MIN`.
const COVERAGE_SEEDS_MIN: u64 = 100;

/// The minimum batch sizes for rarer events, again about ten times the mean number of seeds per hit.
///
/// The first five were counted 24 to 41 times in 134 seeds, sometimes repeatedly in one seed, and are assumed
/// to occur in one seed of 30. The same is assumed for the faults and for reported outages. Freeze
/// timeouts were counted 8 times in 2,043 seeds. A hibernating leader lost its quorum in 5 of 30 seeds with
/// early hibernation, which half of all seeds have. Short retention and watchers meet in one seed of 6.
/// One seed in 40 has an impostor.
const RARE_EVENT_SEEDS_MIN: [(&str, u64); 26] = [
    ("space_move", 300),
    ("migrations_cancelled", 300),
    ("takeovers", 300),
    ("restored", 300),
    ("restores_interrupted", 300),
    ("resumed_uploads", 300),
    ("fault_store_outage", 300),
    ("fault_failing_writes", 300),
    ("fault_failing_syncs", 300),
    ("fault_swapped_names", 300),
    ("hibernation_lost_quorum", 300),
    ("txns_unknown_committed", 300),
    ("watch_compacted", 300),
    ("watch_resets", 300),
    ("watch_events_of_gateway", 300),
    ("feed_ended", 300),
    ("fault_slow_link", 300),
    ("fault_broken_link", 300),
    ("fault_stalled_data", 300),
    ("event_disk_rolled_back", 300),
    ("outages_reported", 300),
    ("snapshot_resumed", 300),
    ("auto_rebalanced_under_faults", 300),
    ("impostors_refused", 400),
    ("prefixes_taken_over", 400),
    ("freeze_timeouts", 3_000),
];

/// The batch size from which every failpoint must have fired. One seed in 12 enables a given failpoint, some
/// failpoints are reached only a few times per run, and each call fires with probability 1/20. The rarest is
/// assumed to fire in one seed of 300.
const FAILPOINT_SEEDS_MIN: u64 = 3_000;

/// The batch size from which at least half of the seeds must have had traffic before healing. Normally about
/// one seed in 20 is idle.
const IDLE_CHECK_SEEDS_MIN: u64 = 30;

/// The number of seeds between progress lines.
const PROGRESS_INTERVAL_SEEDS: u64 = 1_000;

/// The prefix of a child process's summary line.
pub const SUMMARY_PREFIX: &str = "summary ";

/// Returns a fresh first seed derived from the current time. Print it, so that the batch can be repeated.
pub fn seed_from_clock() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    now.as_secs() * 1_000
}

/// The configuration of a batch of seeds.
#[derive(Clone, Debug)]
pub struct SeedRunner {
    /// The first seed. The others are consecutive.
    pub first_seed: u64,
    /// The number of seeds, or `None` to run until `deadline`.
    pub seeds: Option<u64>,
    /// The time after which no more seeds are started.
    pub deadline: Option<Instant>,
    /// The number of seeds to run in parallel.
    pub jobs: usize,
    /// The overrides applied to every seed.
    pub overrides: Overrides,
    /// The directory for the histories of failed seeds.
    pub failures_dir: PathBuf,
    /// The child process that runs a seed.
    pub child: SeedProcess,
}

/// The results of a batch of seeds.
#[derive(Clone, Debug, Default)]
pub struct RunnerResults {
    /// The number of seeds run.
    pub seeds: u64,
    /// Whether the batch had no overrides. Only then is full coverage required.
    pub is_default_run: bool,
    /// The real time taken.
    pub elapsed: Duration,
    /// The total simulated time.
    pub simulated: Duration,
    /// The counters, summed over all seeds.
    pub counts: BTreeMap<String, u64>,
    /// The failed seeds, in order.
    pub failed: Vec<SeedSummary>,
}

impl SeedRunner {
    /// Runs the batch, printing each failure as it occurs.
    pub fn run(&self) -> RunnerResults {
        let started = Instant::now();
        let next = AtomicU64::new(0);
        let is_default_run = self.overrides == Overrides::default();
        let results = Mutex::new(RunnerResults { is_default_run, ..RunnerResults::default() });
        std::thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(|| self.run_worker(started, &next, &results));
            }
        });
        let mut results = results.into_inner();
        results.failed.sort_by_key(|summary| summary.seed);
        results
    }

    fn run_worker(&self, started: Instant, next: &AtomicU64, results: &Mutex<RunnerResults>) {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let enough = self.seeds.is_some_and(|seeds| index >= seeds);
            if enough || self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return;
            }
            let summary =
                self.child.run(self.first_seed.wrapping_add(index), &self.overrides, &self.failures_dir);
            if !summary.violations.is_empty() {
                print_failure(&summary);
            }
            let mut results = results.lock();
            results.add(summary);
            results.elapsed = started.elapsed();
            if results.seeds.is_multiple_of(PROGRESS_INTERVAL_SEEDS) {
                crate::output::line(format_args!("so far {}", results.headline()));
            }
        }
    }
}

/// Runs single seeds in child processes.
#[derive(Clone, Debug)]
pub struct SeedProcess {
    /// The path of the `flotilla-sim` executable.
    pub program: PathBuf,
    /// The real-time limit for one seed.
    pub timeout: Duration,
}

impl SeedProcess {
    /// Runs a seed. A child that fails to start or prints no summary is reported as a `process` violation.
    pub fn run(&self, seed: u64, overrides: &Overrides, failures_dir: &Path) -> SeedSummary {
        let repro_command = overrides.repro_command(seed);
        let mut command = Command::new(&self.program);
        command.args(["--seed", &seed.to_string(), "--summary"]);
        command.args(["--timeout", &self.timeout.as_secs().to_string()]);
        // The child runs for about a second, so returning memory to the OS only costs time.
        command.env("MIMALLOC_PURGE_DELAY", "-1");
        command.arg("--failures").arg(failures_dir);
        command.args(overrides.to_flags().split_whitespace());
        let fail = |message: String| SeedSummary {
            seed,
            violations: vec![("process".to_owned(), message)],
            repro_command: repro_command.clone(),
            ..SeedSummary::default()
        };
        let output = match command.stdin(Stdio::null()).output() {
            Ok(output) => output,
            Err(error) => return fail(format!("{command:?} cannot be started: {error}")),
        };
        let text = String::from_utf8_lossy(&output.stdout);
        let line = text.lines().find_map(|line| line.strip_prefix(SUMMARY_PREFIX));
        let summary = line.and_then(|line| serde_json::from_str(line).ok());
        summary.unwrap_or_else(|| {
            let errors = String::from_utf8_lossy(&output.stderr);
            let mut last: Vec<&str> = text.lines().chain(errors.lines()).rev().take(12).collect();
            last.reverse();
            fail(format!("exited without a summary ({}): {}", output.status, last.join(" | ")))
        })
    }
}

fn print_failure(summary: &SeedSummary) {
    let mut text = format!("FAILED {}", summary.repro_command);
    for (checker, message) in summary.violations.iter().take(4) {
        text += &format!("\n    {checker}: {message}");
    }
    crate::output::line(text);
}

impl RunnerResults {
    fn add(&mut self, summary: SeedSummary) {
        self.seeds += 1;
        self.simulated += Duration::from_millis(summary.simulated_ms);
        for (name, count) in &summary.counts {
            *self.counts.entry(name.clone()).or_default() += count;
        }
        if !summary.violations.is_empty() {
            self.failed.push(summary);
        }
    }

    /// Returns whether all seeds passed and the batch has the coverage required for its size.
    pub fn passed(&self) -> bool {
        self.failed.is_empty() && self.missing_coverage().is_empty()
    }

    /// Returns whether the batch must cover every event that is not rare.
    pub fn checks_coverage(&self) -> bool {
        self.is_default_run && self.seeds >= COVERAGE_SEEDS_MIN
    }

    /// Returns the name and description of each required event that never happened.
    fn missing_coverage(&self) -> Vec<(String, &'static str)> {
        let events = sometimes::missing(&self.counts).into_iter().filter(|event| self.is_required(event));
        let events = events.map(|event| (event.name.to_owned(), event.description));
        let failpoints =
            failpoint::ALL.iter().filter(|_| self.is_default_run && self.seeds >= FAILPOINT_SEEDS_MIN);
        // Only Redis clients reserve keys, and few seeds have them.
        let needs_redis = [failpoint::LOST_RESERVATION, failpoint::NEEDLESS_HOLD];
        let failpoints = failpoints.filter(move |name| !needs_redis.contains(*name));
        let failpoints = failpoints.map(|name| (format!("failpoint_{name}"), "this failpoint fired"));
        let failpoints = failpoints.filter(|(name, _)| !self.counts.contains_key(name));
        let description = "most runs had traffic before they were healed";
        let idle = self.is_idle().then(|| ("traffic_under_faults".to_owned(), description));
        events.chain(failpoints).chain(idle).collect()
    }

    /// Returns whether more than half of the seeds had almost no traffic during their faults.
    fn is_idle(&self) -> bool {
        let idle = self.counts.get("idle_runs").copied().unwrap_or(0);
        self.is_default_run && self.seeds >= IDLE_CHECK_SEEDS_MIN && idle * 2 > self.seeds
    }

    fn is_required(&self, event: &SometimesAssertion) -> bool {
        let rare = RARE_EVENT_SEEDS_MIN.iter().find(|(name, _)| *name == event.name);
        self.is_default_run && self.seeds >= rare.map_or(COVERAGE_SEEDS_MIN, |(_, seeds)| *seeds)
    }

    fn headline(&self) -> String {
        let seconds = self.elapsed.as_secs_f64().max(0.001);
        format!(
            "{} seeds in {seconds:.0} s ({:.1} a minute), {:.2} simulated hours, \
             {} operations acknowledged, {} failed",
            self.seeds,
            self.seeds as f64 * 60.0 / seconds,
            self.simulated.as_secs_f64() / 3600.0,
            self.counts.get("acked").copied().unwrap_or(0),
            self.failed.len(),
        )
    }

    /// Formats the totals, counters, missing coverage and failures as text.
    pub fn format_report(&self) -> String {
        let mut text = self.headline() + "\n";
        for (name, count) in &self.counts {
            text += &format!("  {name} {count}\n");
        }
        if !self.checks_coverage() {
            text += &format!(
                "full coverage was not checked: that needs {COVERAGE_SEEDS_MIN} seeds without overrides\n"
            );
        }
        for (name, description) in self.missing_coverage() {
            text += &format!("NEVER {name}: {description}\n");
        }
        for summary in &self.failed {
            text += &format!("FAILED {}: {}\n", summary.repro_command, summary.failed_checkers().join(" "));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn results_without(name: &str, seeds: u64) -> RunnerResults {
        let events = sometimes::ALL.iter().map(|event| event.name.to_owned());
        let all = events.chain(failpoint::ALL.iter().map(|name| format!("failpoint_{name}")));
        let counts = all.filter(|event| event != name).map(|event| (event, 1)).collect();
        RunnerResults { seeds, is_default_run: true, counts, ..RunnerResults::default() }
    }

    #[test]
    fn missing_coverage_fails_after_enough_seeds() {
        assert!(results_without("", 100_000).passed());
        assert!(results_without("moves", COVERAGE_SEEDS_MIN - 1).passed());
        assert!(!results_without("moves", COVERAGE_SEEDS_MIN).passed());
        assert!(
            RunnerResults { is_default_run: false, ..results_without("moves", COVERAGE_SEEDS_MIN) }.passed(),
            "overrides disable the coverage check"
        );
        for (name, seeds) in
            RARE_EVENT_SEEDS_MIN.into_iter().chain([("failpoint_tiny_entry", FAILPOINT_SEEDS_MIN)])
        {
            assert!(results_without(name, seeds - 1).passed(), "{name} is required too early");
            assert!(!results_without(name, seeds).passed(), "{name} is never required");
        }
    }

    #[test]
    fn mostly_idle_seeds_fail_the_run() {
        let idle = |idle, seeds| {
            let mut results = results_without("", seeds);
            results.counts.insert("idle_runs".to_owned(), idle);
            results.passed()
        };
        assert!(idle(30, 60) && idle(29, 29) && !idle(31, 60) && !idle(30, 30));
    }

    #[test]
    fn failed_seed_fails_the_run() {
        assert!(!RunnerResults { failed: vec![SeedSummary::default()], ..results_without("", 1) }.passed());
    }
}
