//! Many seeds, each in a process of its own: a seed run as the fourth in a process would differ from the same seed in a fresh
//! one, and a run that hangs or dies takes no other with it.

mod pages;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_checker::report;
use flotilla_checker::sometimes::{self, Sometimes};
use flotilla_env::failpoints::failpoint;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::plan::Overrides;

/// What a child says of its run in one line, after [`MARK`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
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
    pub again: String,
}

impl Summary {
    /// The kinds of what was wrong, each once.
    pub fn kinds(&self) -> Vec<String> {
        let mut kinds: Vec<_> = self.violations.iter().map(|(by, _)| by.clone()).collect();
        kinds.sort();
        kinds.dedup();
        kinds
    }
}

/// After so many seeds a mark that never happened makes the run red. That is ten times as many as it takes on average to see it
/// once: chance alone then misses it once in 22 000 runs (e to the tenth). Chosen by 134 seeds, in which most marks were counted
/// 166 times and more: that is taken for at least one seed of ten. In 83 later ones each kind of fault was met in eleven at least, but
/// for the three that are below.
const ENOUGH: u64 = 100;

/// Marks that take more seeds. The first five were counted 24 to 41 times in the same seeds, at times more than once in a seed:
/// taken for one seed of thirty. So are the next: of these faults most meet nobody. The last was counted eight times in 2 043 seeds.
const RARE: [(&str, u64); 9] = [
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
const ON_THE_WIRE: [(&str, u64); 8] = [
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
const SITES: u64 = 3_000;

/// After so many seeds more than half of them must have had traffic before they were healed. About one in twenty has next to none.
const IDLE_ASKED: u64 = 30;

/// A long run says how far it is after every so many seeds.
const PROGRESS_SEEDS: u64 = 1_000;

/// What a child's summary line begins with.
pub const MARK: &str = "summary ";

/// A first seed that nobody has run yet: drawn from the time of day, and so to be printed.
pub fn seed_of_the_day() -> u64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    now.as_secs() * 1_000
}

/// Which seeds to run, and how.
#[derive(Clone, Debug)]
pub struct Farm {
    /// The first seed; the others follow it.
    pub first: u64,
    /// How many; none: as many as there is time for.
    pub seeds: Option<u64>,
    /// When no further seed is begun.
    pub until: Option<Instant>,
    /// How many run at a time.
    pub jobs: usize,
    /// What is asked otherwise than the seeds would have it.
    pub overrides: Overrides,
    /// Where the records of failures go.
    pub failures: PathBuf,
    /// How one is run.
    pub child: Child,
}

/// What became of many seeds.
#[derive(Clone, Debug, Default)]
pub struct Harvest {
    /// How many were run.
    pub seeds: u64,
    /// Whether the seeds alone decided what happens: only then everything must happen sometimes.
    pub as_drawn: bool,
    /// The same, for seeds on the wire.
    pub on_the_wire: bool,
    /// How long that took.
    pub took: Duration,
    /// How much time passed in their worlds.
    pub simulated: Duration,
    /// Everything counted.
    pub counts: BTreeMap<String, u64>,
    /// Those that failed.
    pub failed: Vec<Summary>,
    /// All of them in short, by seed.
    pub runs: BTreeMap<u64, report::Summary>,
}

impl Farm {
    /// Runs the seeds; says each failure as it comes.
    pub fn run(&self) -> Harvest {
        let (began, next) = (Instant::now(), AtomicU64::new(0));
        let as_drawn = self.overrides == Overrides::default();
        let on_the_wire = self.overrides == Overrides { wire: true, ..Overrides::default() };
        let harvest = Mutex::new(Harvest { as_drawn, on_the_wire, ..Harvest::default() });
        std::thread::scope(|scope| {
            for _ in 0..self.jobs.max(1) {
                scope.spawn(|| self.work(began, &next, &harvest));
            }
        });
        let mut harvest = harvest.into_inner();
        harvest.failed.sort_by_key(|summary| summary.seed);
        harvest
    }

    fn work(&self, began: Instant, next: &AtomicU64, harvest: &Mutex<Harvest>) {
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let enough = self.seeds.is_some_and(|seeds| at >= seeds);
            if enough || self.until.is_some_and(|until| Instant::now() >= until) {
                return;
            }
            let summary = self.child.run(self.first.wrapping_add(at), &self.overrides, &self.failures);
            if !summary.violations.is_empty() {
                say_failed(&summary);
            }
            let mut harvest = harvest.lock();
            harvest.add(summary);
            harvest.took = began.elapsed();
            if harvest.seeds.is_multiple_of(PROGRESS_SEEDS) {
                crate::output::line(format_args!("so far {}", harvest.headline()));
            }
        }
    }
}

/// How one seed is run in a process of its own.
#[derive(Clone, Debug)]
pub struct Child {
    /// The program: `flotilla-sim`.
    pub program: PathBuf,
    /// How long one seed may take.
    pub patience: Duration,
}

impl Child {
    /// Runs a seed.
    pub fn run(&self, seed: u64, overrides: &Overrides, failures: &Path) -> Summary {
        self.run_for(seed, overrides, failures, None)
    }

    /// Runs a seed, and has its page written if one is asked for.
    fn run_for(&self, seed: u64, overrides: &Overrides, failures: &Path, page: Option<&Path>) -> Summary {
        let again = format!("flotilla-sim --seed {seed}{}", overrides.words());
        let mut command = Command::new(&self.program);
        command.args(["--seed", &seed.to_string(), "--summary"]);
        command.args(["--patience", &self.patience.as_secs().to_string()]);
        // It lives for a second: memory that it gave back it would only ask for again.
        command.env("MIMALLOC_PURGE_DELAY", "-1");
        command.arg("--failures").arg(failures);
        command.args(overrides.words().split_whitespace());
        if let Some(page) = page {
            command.arg("--report").arg(page);
        }
        Self::wait(command, seed, again)
    }

    fn wait(mut command: Command, seed: u64, again: String) -> Summary {
        let fail = |what: String| Summary {
            seed,
            violations: vec![("process".to_owned(), what)],
            again: again.clone(),
            ..Summary::default()
        };
        let output = match command.stdin(Stdio::null()).output() {
            Ok(output) => output,
            Err(error) => return fail(format!("{command:?} cannot be started: {error}")),
        };
        let text = String::from_utf8_lossy(&output.stdout);
        let line = text.lines().find_map(|line| line.strip_prefix(MARK));
        let summary = line.and_then(|line| serde_json::from_str(line).ok());
        summary.unwrap_or_else(|| {
            let errors = String::from_utf8_lossy(&output.stderr);
            let mut last: Vec<&str> = text.lines().chain(errors.lines()).rev().take(12).collect();
            last.reverse();
            fail(format!("ended with {}: {}", output.status, last.join(" | ")))
        })
    }
}

fn say_failed(summary: &Summary) {
    let mut text = format!("FAILED {}", summary.again);
    for (by, what) in summary.violations.iter().take(4) {
        text += &format!("\n    {by}: {what}");
    }
    crate::output::line(text);
}

impl Harvest {
    fn add(&mut self, summary: Summary) {
        self.seeds += 1;
        self.simulated += Duration::from_millis(summary.simulated_ms);
        for (name, count) in &summary.counts {
            *self.counts.entry(name.clone()).or_default() += count;
        }
        self.runs.insert(summary.seed, summary.in_short());
        if !summary.violations.is_empty() {
            self.failed.push(summary);
        }
    }

    /// Whether no seed failed, and everything that must happen sometimes did, as far as these were enough seeds to ask.
    pub fn is_good(&self) -> bool {
        self.failed.is_empty() && self.missing().is_empty()
    }

    /// What should have happened by now and never did, with what it means.
    fn missing(&self) -> Vec<(String, &'static str)> {
        let marks = sometimes::missing(&self.counts).into_iter().filter(|one| self.is_due(one));
        let marks = marks.map(|one| (one.name.to_owned(), one.means));
        let sites = failpoint::ALL.iter().filter(|_| self.as_drawn && self.seeds >= SITES);
        let sites = sites.map(|name| (format!("site_{name}"), "this fault site fired"));
        let sites = sites.filter(|(name, _)| !self.counts.contains_key(name));
        let means = "most runs had traffic before they were healed";
        let idle = self.is_idle().then(|| ("traffic_under_faults".to_owned(), means));
        marks.chain(sites).chain(idle).chain(self.missing_on_the_wire()).collect()
    }

    fn missing_on_the_wire(&self) -> Vec<(String, &'static str)> {
        let due = ON_THE_WIRE.into_iter().filter(|(_, seeds)| self.on_the_wire && self.seeds >= *seeds);
        let never = due.filter(|(name, _)| self.counts.get(*name).is_none_or(|count| *count == 0));
        never.map(|(name, _)| (name.to_owned(), "this happened on the wire")).collect()
    }

    /// Whether too many runs say nothing of their faults.
    fn is_idle(&self) -> bool {
        let idle = self.counts.get("idle_runs").copied().unwrap_or(0);
        self.as_drawn && self.seeds >= IDLE_ASKED && idle * 2 > self.seeds
    }

    fn is_due(&self, one: &Sometimes) -> bool {
        let rare = RARE.iter().find(|(name, _)| *name == one.name);
        self.as_drawn && self.seeds >= rare.map_or(ENOUGH, |(_, seeds)| *seeds)
    }

    fn headline(&self) -> String {
        let seconds = self.took.as_secs_f64().max(0.001);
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
    pub fn words(&self) -> String {
        let mut text = self.headline() + "\n";
        for (name, count) in &self.counts {
            text += &format!("  {name} {count}\n");
        }
        for (name, means) in self.missing() {
            text += &format!("NEVER {name}: {means}\n");
        }
        for summary in &self.failed {
            text += &format!("FAILED {}: {}\n", summary.again, summary.kinds().join(" "));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn without(name: &str, seeds: u64) -> Harvest {
        let marks = sometimes::ALL.iter().map(|one| one.name.to_owned());
        let all = marks.chain(failpoint::ALL.iter().map(|name| format!("site_{name}")));
        let counts = all.filter(|one| one != name).map(|one| (one, 1)).collect();
        Harvest { seeds, as_drawn: true, counts, ..Harvest::default() }
    }

    #[test]
    fn what_never_happens_makes_a_run_red_once_it_should_have() {
        assert!(without("", 100_000).is_good());
        assert!(without("moves", ENOUGH - 1).is_good());
        assert!(!without("moves", ENOUGH).is_good());
        assert!(Harvest { as_drawn: false, ..without("moves", ENOUGH) }.is_good(), "it was ruled out");
        for (name, seeds) in RARE.into_iter().chain([("site_tiny_entry", SITES)]) {
            assert!(without(name, seeds - 1).is_good(), "{name} is asked for too early");
            assert!(!without(name, seeds).is_good(), "{name} is no mark");
        }
    }

    #[test]
    fn the_wire_has_marks_of_its_own() {
        let all = || ON_THE_WIRE.iter().map(|(name, _)| ((*name).to_owned(), 1)).collect();
        let harvest = |seeds| Harvest { seeds, on_the_wire: true, counts: all(), ..Harvest::default() };
        assert!(harvest(1_000).is_good());
        for (name, seeds) in ON_THE_WIRE {
            let is_good = |seeds| {
                let mut harvest = harvest(seeds);
                harvest.counts.insert(name.to_owned(), 0);
                harvest.is_good()
            };
            assert!(is_good(seeds - 1) && !is_good(seeds), "{name}");
        }
    }

    #[test]
    fn runs_without_traffic_make_it_red_if_they_are_most() {
        let idle = |idle, seeds| {
            let mut harvest = without("", seeds);
            harvest.counts.insert("idle_runs".to_owned(), idle);
            harvest.is_good()
        };
        assert!(idle(30, 60) && idle(29, 29) && !idle(31, 60) && !idle(30, 30));
    }

    #[test]
    fn a_failed_seed_makes_a_run_red() {
        assert!(!Harvest { failed: vec![Summary::default()], ..without("", 1) }.is_good());
    }
}
