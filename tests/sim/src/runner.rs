//! Many seeds, each in a process of its own: a seed run as the fourth in a process would differ from the same seed in a fresh
//! one, and a run that hangs or dies takes no other with it.

mod html_report;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_checker::report;
use flotilla_checker::sometimes::{self, SometimesAssertion};
use flotilla_env::failpoints::failpoint;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::plan::Overrides;

/// What a child says of its run in one line, after [`SUMMARY_PREFIX`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SeedSummary {
    /// The seed.
    pub seed: u64,
    /// What was wrong: who said so, and what.
    pub violations: Vec<(String, String)>,
    /// The trace's hash.
    pub hash: String,
    /// How long the run took in the simulated world.
    pub simulated_ms: u64,
    /// How often what happened.
    pub counts: BTreeMap<String, u64>,
    /// How it is run again.
    pub repro_command: String,
}

impl SeedSummary {
    /// The kinds of what was wrong, each once.
    pub fn failed_checkers(&self) -> Vec<String> {
        let mut failed_checkers: Vec<_> =
            self.violations.iter().map(|(checker, _)| checker.clone()).collect();
        failed_checkers.sort();
        failed_checkers.dedup();
        failed_checkers
    }
}

/// After so many seeds a mark that never happened makes the run red. That is ten times as many as it takes on average to see it
/// once: chance alone then misses it once in 22 000 runs (e to the tenth). Chosen by 134 seeds, in which most marks were counted
/// 166 times and more: that is taken for at least one seed of ten. In 83 later ones each kind of fault was met in eleven at least, but
/// for the three that are below.
const COVERAGE_SEEDS_MIN: u64 = 100;

/// Marks that take more seeds. The first five were counted 24 to 41 times in the same seeds, at times more than once in a seed:
/// taken for one seed of thirty. So are the next: of these faults most meet nobody. The last was counted eight times in 2 043 seeds.
const RARE_EVENT_SEEDS_MIN: [(&str, u64); 9] = [
    ("migrations_cancelled", 300),
    ("takeovers", 300),
    ("restored", 300),
    ("restores_broken_off", 300),
    ("resumed_uploads", 300),
    ("fault_store_out", 300),
    ("fault_failing_writes", 300),
    ("fault_failing_syncs", 300),
    ("freeze_timeouts", 3_000),
];

/// What seeds on the wire must show, and after how many of them. Each has about four faults: half of them cut a link, a fifth hold one, a
/// tenth each kill a node, cut its power and stop it politely. Chance alone misses each once in 500 000 runs, or less often.
const TCP_EVENT_SEEDS_MIN: [(&str, u64); 8] = [
    ("elections", 5),
    ("partitions", 5),
    ("restarts", 10),
    ("moves", 20),
    ("crashes", 20),
    ("fault_held", 20),
    ("fault_power_loss", 40),
    ("fault_stop", 40),
];

/// After so many seeds every fault site must have fired. One seed of twelve uses a site, and passes some of them a few times only,
/// where each time has one chance in twenty: taken for one seed of three hundred.
const FAILPOINT_SEEDS_MIN: u64 = 3_000;

/// After so many seeds more than half of them must have had traffic before they were healed. About one in twenty has next to none.
const IDLE_CHECK_SEEDS_MIN: u64 = 30;

/// A long run says how far it is after every so many seeds.
const PROGRESS_INTERVAL_SEEDS: u64 = 1_000;

/// What a child's summary line begins with.
pub const SUMMARY_PREFIX: &str = "summary ";

/// A first seed that nobody has run yet: drawn from the time of day, and so to be printed.
pub fn seed_from_clock() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    now.as_secs() * 1_000
}

/// Which seeds to run, and how.
#[derive(Clone, Debug)]
pub struct SeedRunner {
    /// The first seed; the others follow it.
    pub first_seed: u64,
    /// How many; none: as many as there is time for.
    pub seeds: Option<u64>,
    /// When no further seed is begun.
    pub deadline: Option<Instant>,
    /// How many run at a time.
    pub jobs: usize,
    /// What is asked otherwise than the seeds would have it.
    pub overrides: Overrides,
    /// Where the records of failures go.
    pub failures_dir: PathBuf,
    /// How one is run.
    pub child: SeedProcess,
}

/// What became of many seeds.
#[derive(Clone, Debug, Default)]
pub struct RunnerResults {
    /// How many were run.
    pub seeds: u64,
    /// Whether the seeds alone decided what happens: only then everything must happen sometimes.
    pub is_default_run: bool,
    /// The same, for seeds on the wire.
    pub is_tcp_run: bool,
    /// How long that took.
    pub elapsed: Duration,
    /// How much time passed in their worlds.
    pub simulated: Duration,
    /// Everything counted.
    pub counts: BTreeMap<String, u64>,
    /// Those that failed.
    pub failed: Vec<SeedSummary>,
    /// All of them in short, by seed.
    pub runs: BTreeMap<u64, report::RunSummary>,
}

impl SeedRunner {
    /// Runs the seeds; says each failure as it comes.
    pub fn run(&self) -> RunnerResults {
        let (started, next) = (Instant::now(), AtomicU64::new(0));
        let is_default_run = self.overrides == Overrides::default();
        let is_tcp_run = self.overrides == Overrides { tcp: true, ..Overrides::default() };
        let results = Mutex::new(RunnerResults { is_default_run, is_tcp_run, ..RunnerResults::default() });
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

/// How one seed is run in a process of its own.
#[derive(Clone, Debug)]
pub struct SeedProcess {
    /// The program: `flotilla-sim`.
    pub program: PathBuf,
    /// How long one seed may take.
    pub timeout: Duration,
}

impl SeedProcess {
    /// Runs a seed.
    pub fn run(&self, seed: u64, overrides: &Overrides, failures_dir: &Path) -> SeedSummary {
        self.run_with_report(seed, overrides, failures_dir, None)
    }

    /// Runs a seed, and has its page written if one is asked for.
    fn run_with_report(
        &self,
        seed: u64,
        overrides: &Overrides,
        failures_dir: &Path,
        report_path: Option<&Path>,
    ) -> SeedSummary {
        let repro_command = format!("flotilla-sim --seed {seed}{}", overrides.to_flags());
        let mut command = Command::new(&self.program);
        command.args(["--seed", &seed.to_string(), "--summary"]);
        command.args(["--patience", &self.timeout.as_secs().to_string()]);
        // It lives for a second: memory that it gave back it would only ask for again.
        command.env("MIMALLOC_PURGE_DELAY", "-1");
        command.arg("--failures").arg(failures_dir);
        command.args(overrides.to_flags().split_whitespace());
        if let Some(report_path) = report_path {
            command.arg("--report").arg(report_path);
        }
        Self::wait(command, seed, repro_command)
    }

    fn wait(mut command: Command, seed: u64, repro_command: String) -> SeedSummary {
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
            fail(format!("ended with {}: {}", output.status, last.join(" | ")))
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
        self.runs.insert(summary.seed, summary.to_index_entry());
        if !summary.violations.is_empty() {
            self.failed.push(summary);
        }
    }

    /// Whether no seed failed, and everything that must happen sometimes did, as far as these were enough seeds to ask.
    pub fn passed(&self) -> bool {
        self.failed.is_empty() && self.missing_coverage().is_empty()
    }

    /// What should have happened by now and never did, with what it means.
    fn missing_coverage(&self) -> Vec<(String, &'static str)> {
        let events = sometimes::missing(&self.counts).into_iter().filter(|event| self.is_due(event));
        let events = events.map(|event| (event.name.to_owned(), event.description));
        let failpoints =
            failpoint::ALL.iter().filter(|_| self.is_default_run && self.seeds >= FAILPOINT_SEEDS_MIN);
        let failpoints = failpoints.map(|name| (format!("site_{name}"), "this fault site fired"));
        let failpoints = failpoints.filter(|(name, _)| !self.counts.contains_key(name));
        let description = "most runs had traffic before they were healed";
        let idle = self.is_idle().then(|| ("traffic_under_faults".to_owned(), description));
        events.chain(failpoints).chain(idle).chain(self.missing_tcp_coverage()).collect()
    }

    fn missing_tcp_coverage(&self) -> Vec<(String, &'static str)> {
        let due =
            TCP_EVENT_SEEDS_MIN.into_iter().filter(|(_, seeds)| self.is_tcp_run && self.seeds >= *seeds);
        let never = due.filter(|(name, _)| self.counts.get(*name).is_none_or(|count| *count == 0));
        never.map(|(name, _)| (name.to_owned(), "this happened on the wire")).collect()
    }

    /// Whether too many runs say nothing of their faults.
    fn is_idle(&self) -> bool {
        let idle = self.counts.get("idle_runs").copied().unwrap_or(0);
        self.is_default_run && self.seeds >= IDLE_CHECK_SEEDS_MIN && idle * 2 > self.seeds
    }

    fn is_due(&self, event: &SometimesAssertion) -> bool {
        let rare = RARE_EVENT_SEEDS_MIN.iter().find(|(name, _)| *name == event.name);
        self.is_default_run && self.seeds >= rare.map_or(COVERAGE_SEEDS_MIN, |(_, seeds)| *seeds)
    }

    fn headline(&self) -> String {
        let seconds = self.elapsed.as_secs_f64().max(0.001);
        format!(
            "{} seeds in {seconds:.0} s ({:.1} a minute), {:.2} simulated hours, {} operations acknowledged, {} failed",
            self.seeds,
            self.seeds as f64 * 60.0 / seconds,
            self.simulated.as_secs_f64() / 3600.0,
            self.counts.get("acked").copied().unwrap_or(0),
            self.failed.len(),
        )
    }

    /// All of it, for people.
    pub fn format_report(&self) -> String {
        let mut text = self.headline() + "\n";
        for (name, count) in &self.counts {
            text += &format!("  {name} {count}\n");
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
        let all = events.chain(failpoint::ALL.iter().map(|name| format!("site_{name}")));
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
            "it was ruled out"
        );
        for (name, seeds) in
            RARE_EVENT_SEEDS_MIN.into_iter().chain([("site_tiny_entry", FAILPOINT_SEEDS_MIN)])
        {
            assert!(results_without(name, seeds - 1).passed(), "{name} is asked for too early");
            assert!(!results_without(name, seeds).passed(), "{name} is no mark");
        }
    }

    #[test]
    fn tcp_runs_have_own_coverage_requirements() {
        let all = || TCP_EVENT_SEEDS_MIN.iter().map(|(name, _)| ((*name).to_owned(), 1)).collect();
        let results =
            |seeds| RunnerResults { seeds, is_tcp_run: true, counts: all(), ..RunnerResults::default() };
        assert!(results(1_000).passed());
        for (name, seeds) in TCP_EVENT_SEEDS_MIN {
            let passed = |seeds| {
                let mut results = results(seeds);
                results.counts.insert(name.to_owned(), 0);
                results.passed()
            };
            assert!(passed(seeds - 1) && !passed(seeds), "{name}");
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
