//! The HTML report of a batch: the same index as `flotilla-lab report` writes, plus one run in detail.

use std::io;
use std::path::{Path, PathBuf};

use flotilla_checker::history::{HistoryLine, RunEnd, RunInfo, Violation};
use flotilla_checker::report::{self, MarkdownTable, SoakReport};
use flotilla_checker::sometimes::{self, SometimesAssertion};

use super::{RunnerResults, SeedRunner, SeedSummary};

/// The page with the tables of bugs found and of mutants, relative to the working directory. If it is
/// missing, the index omits them.
const BUG_LIST_PATH: &str = "wiki/Bugs-found.md";
/// The file name of the detailed run. It is fixed so that old pages do not accumulate.
const RUN_PAGE: &str = "run.html";

impl SeedRunner {
    /// Writes the index into `dir` and returns its path. Also reruns the most interesting seed to write its
    /// detailed page.
    ///
    /// # Errors
    /// Fails if the directory or the index cannot be written.
    pub fn write_report(&self, results: &RunnerResults, dir: &Path) -> io::Result<PathBuf> {
        std::fs::create_dir_all(dir)?;
        let mut runs = results.runs.clone();
        if let Some((seed, run)) = runs.iter_mut().max_by_key(|(_, run)| report_priority(run)) {
            let rerun = self.child.run_with_report(
                *seed,
                &self.overrides,
                &self.failures_dir,
                Some(&dir.join(RUN_PAGE)),
            );
            // A run that did not finish has no hash and wrote no page.
            run.page = (!rerun.hash.is_empty()).then(|| RUN_PAGE.to_owned());
        }
        let bug_list = std::fs::read_to_string(BUG_LIST_PATH).unwrap_or_default();
        let soak = SoakReport {
            title: format!("seeds from {}{}", self.first_seed, self.overrides.to_flags()),
            runs: runs.into_values().collect(),
            bugs: MarkdownTable::read(&bug_list, "ledger"),
            mutants: MarkdownTable::read(&bug_list, "mutant"),
            required_counters: results.expected_events(),
            counts: results.counts.clone(),
            elapsed: Some(results.elapsed),
        };
        let index = dir.join("index.html");
        std::fs::write(&index, report::index(&soak))?;
        Ok(index)
    }
}

/// Ranks runs for the detailed page: failed before passed, then by number of faults. Runs that hung or
/// aborted rank last, because a rerun would not produce a page either.
fn report_priority(run: &report::RunSummary) -> (bool, bool, u64) {
    (run.operations > 0, run.has_failed(), run.faults)
}

impl RunnerResults {
    /// Returns the events to list in the index: those that happened, and those that were required but did
    /// not.
    fn expected_events(&self) -> Vec<String> {
        let happened =
            |event: &SometimesAssertion| self.counts.get(event.name).is_some_and(|count| *count > 0);
        let happened = sometimes::ALL.into_iter().filter(happened).map(|event| event.name.to_owned());
        happened.chain(self.missing_coverage().into_iter().map(|(name, _)| name)).collect()
    }
}

impl SeedSummary {
    /// Converts the summary to a row of the index.
    pub(super) fn to_index_entry(&self) -> report::RunSummary {
        let (kind, repro_command) = ("sim".to_owned(), self.repro_command.clone());
        let run = RunInfo { kind, seed: Some(self.seed), command: repro_command, ..RunInfo::default() };
        let at_ns = self.simulated_ms.saturating_mul(1_000_000);
        let end = RunEnd { at_ns, counts: self.counts.clone(), ..RunEnd::default() };
        let mut lines = vec![HistoryLine::Run(run), HistoryLine::End(end)];
        lines.extend(self.violations.iter().cloned().map(|(checker, message)| {
            let violation = Violation { at_ns, check: checker, message, key: None };
            HistoryLine::Violation(violation)
        }));
        report::RunSummary::from_counts(&lines)
    }
}
