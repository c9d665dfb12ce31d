//! Whole clusters from seeds: fresh ones as far as time allows, those that once found something, and one seed twice.
//!
//! Cargo runs these tests side by side. The fresh seeds take every core for as long as they may. On a machine of two cores all the
//! others run beside them, one after the other, and are meant to be done first.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use flotilla_sim::plan::{Class, Overrides};
use flotilla_sim::runner::{self, Child, Farm, MARK, Summary};
use flotilla_sim::{matrix, shrink};

/// How long fresh seeds are run if nobody says otherwise.
const SECONDS: u64 = 150;
/// How many seeds run on the wire, and how long further ones are begun.
const ON_THE_WIRE: (u64, Duration) = (10, Duration::from_secs(20));
/// How long seeds are begun on RocksDB: some three to a dozen.
const ON_ROCKS: Duration = Duration::from_secs(12);
/// How many of the newest seeds of the corpus are run.
const NEWEST: usize = 50;

fn child() -> Child {
    let program = PathBuf::from(env!("CARGO_BIN_EXE_flotilla-sim"));
    Child { program, patience: Duration::from_secs(240) }
}

fn failures() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("sim-failures")
}

/// Seeds that nobody has run yet, for so long.
fn fresh(time: Duration) -> Farm {
    Farm {
        first: first_seed(),
        seeds: None,
        until: Some(Instant::now() + time),
        jobs: std::thread::available_parallelism().map_or(2, usize::from).min(8),
        overrides: Overrides::default(),
        failures: failures(),
        child: child(),
    }
}

fn must_be_good(farm: &Farm) {
    println!("seeds from {}", farm.first);
    let harvest = farm.run();
    println!("{}", harvest.words());
    if let Some(smallest) = shrink::shrink_first(farm, &harvest, shrink::AFTER_MANY) {
        println!("the smallest: {}", smallest.again);
    }
    assert!(harvest.is_good(), "see FAILED and NEVER above; records are in {}", farm.failures.display());
}

#[test]
fn fresh_seeds() {
    let seconds = std::env::var("FLOTILLA_SIM_SECONDS").ok().and_then(|text| text.parse().ok());
    must_be_good(&fresh(Duration::from_secs(seconds.unwrap_or(SECONDS))));
}

/// Real HTTP/2 over a simulated TCP.
#[test]
fn fresh_seeds_on_the_wire() {
    let (seeds, time) = ON_THE_WIRE;
    let overrides = Overrides { wire: true, ..Overrides::default() };
    // A record is named by its seed alone, and these are the seeds of the other test.
    let failures = failures().join("wire");
    must_be_good(&Farm { seeds: Some(seeds), jobs: 1, overrides, failures, ..fresh(time) });
}

/// Production's databases, in temporary directories.
#[test]
fn fresh_seeds_on_rocks() {
    let overrides = Overrides { rocks: true, ..Overrides::default() };
    let failures = failures().join("rocks");
    must_be_good(&Farm { jobs: 1, overrides, failures, ..fresh(ON_ROCKS) });
}

/// Each participant of a move killed and paused at each of its steps (B17).
#[test]
fn trouble_at_every_step_of_a_move() {
    let (table, good) = matrix::run(&matrix::cells(), 1, &child(), 1, &failures().join("matrix"));
    println!("{table}");
    assert!(good, "see FAILED above");
}

/// Whoever runs seeds gets something to look at, and is told where.
#[test]
fn seeds_leave_pages() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let pages = Path::new(env!("CARGO_TARGET_TMPDIR")).join("sim-pages");
    let options = ["--seeds", "2", "--from", "11", "--faults-ms", "3000", "--pages"];
    let mut command = Command::new(child().program);
    command.args(options).arg(&pages).arg("--failures").arg(failures()).current_dir(root);
    let output = command.output().expect("flotilla-sim runs");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{text}");
    let index = text.lines().last().and_then(|line| line.strip_prefix("pages: ")).expect("a path");
    let index = std::fs::read_to_string(index).expect("an index");
    for part in ["2 of 2 runs held", "href=\"run.html\"", "Bugs found", "Planted bugs"] {
        assert!(index.contains(part), "{part} is missing");
    }
    assert!(pages.join("run.html").exists());
}

/// As in `flotilla-sim | head`.
#[test]
fn a_reader_that_went_away_ends_it_quietly_and_not_as_a_success() {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let output = Command::new(child().program).args(["--seeds", "1"]).stdout(writer).output();
    let output = output.expect("flotilla-sim runs");
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stderr)), (Some(2), "".into()));
}

/// Each commit has seeds of its own, which nobody has run before it; a second run of the same commit runs the same, so that a
/// failure can be looked at. `make sim` runs seeds of the day.
fn first_seed() -> u64 {
    seed_of_the_commit().unwrap_or_else(runner::seed_of_the_day)
}

/// None: there is no git, or no commit.
fn seed_of_the_commit() -> Option<u64> {
    let words = ["rev-parse", "--verify", "HEAD"];
    let output = Command::new("git").args(words).current_dir(env!("CARGO_MANIFEST_DIR")).output().ok()?;
    let name = String::from_utf8(output.stdout).ok().filter(|_| output.status.success())?;
    u64::from_str_radix(name.get(..12)?, 16).ok()
}

#[test]
fn seeds_that_once_found_something() {
    let corpus = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus/seeds.txt"));
    let corpus = corpus.expect("the corpus is part of the repository");
    let lines: Vec<&str> = corpus.lines().filter(|line| line.starts_with("--seed ")).collect();
    for line in lines.iter().rev().take(NEWEST) {
        let options = line.split('#').next().unwrap_or_default();
        let summary = run(options.split_whitespace(), &BTreeMap::new(), Path::new("."));
        assert_eq!(summary.violations, [], "{line}");
    }
}

fn run<'a>(
    options: impl Iterator<Item = &'a str>,
    variables: &BTreeMap<&str, &str>,
    directory: &Path,
) -> Summary {
    let mut command = Command::new(child().program);
    command.args(options).arg("--summary").arg("--failures").arg(failures());
    let output = command.envs(variables).current_dir(directory).output().expect("flotilla-sim runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let line =
        text.lines().find_map(|line| line.strip_prefix(MARK)).unwrap_or_else(|| panic!("no summary: {text}"));
    serde_json::from_str(line).expect("a summary is JSON")
}

/// Another process, with other variables, in another directory: the same to the last message.
#[test]
fn equal_seeds_give_equal_traces() {
    let trouble = "--with crash,partition,network,sites,disk --faults-ms 6000";
    for (seed, more) in [(11, trouble), (12, trouble), (13, trouble), (11, "--wire")] {
        let options = format!("--seed {seed} {more}");
        let one = run(options.split_whitespace(), &BTreeMap::new(), Path::new("."));
        let variables =
            BTreeMap::from([("HOME", "/nowhere"), ("RUST_BACKTRACE", "1"), ("SOME_LONGER_VARIABLE", "x")]);
        let two = run(options.split_whitespace(), &variables, &std::env::temp_dir());
        assert_eq!(one.hash, two.hash, "{options} is not one world");
    }
    let other = run(["--seed", "14"].into_iter(), &BTreeMap::new(), Path::new("."));
    let another = run(["--seed", "15"].into_iter(), &BTreeMap::new(), Path::new("."));
    assert_ne!(other.hash, another.hash, "a hash that never differs says nothing");
}

/// The harness itself: disks that say they synced and did not lose what was promised, and that must be found. What failed is made smaller,
/// and fails the same way.
#[test]
fn lying_disks_are_found() {
    let crash = vec![Class::Crash];
    let overrides = Overrides {
        lying: true,
        classes: Some(crash.clone()),
        with: crash,
        faults_ms: Some(8_000),
        ..Overrides::default()
    };
    let farm = |first| Farm {
        first,
        seeds: Some(1),
        until: None,
        jobs: 1,
        overrides: overrides.clone(),
        failures: failures().join("lying"),
        child: child(),
    };
    let mut runs = (1..=12).map(farm).map(|farm| (farm.run(), farm));
    // One that did not run has found nothing.
    let found = runs.find(|(harvest, _)| harvest.failed.iter().any(|one| one.kinds() != ["process"]));
    let (harvest, farm) = found.expect("disks lied in twelve runs and nobody noticed");
    println!("found by {}", harvest.failed[0].again);
    let smallest = shrink::shrink_first(&farm, &harvest, Duration::from_secs(10));
    let smallest = smallest.expect("what failed can be made smaller");
    println!("the smallest: {}", smallest.again);
    assert_eq!(smallest.seed, farm.first);
    assert!(smallest.kinds().contains(&harvest.failed[0].kinds()[0]), "{:?}", smallest.violations);
}
