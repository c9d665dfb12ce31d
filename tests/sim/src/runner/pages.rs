//! What became of many seeds, to look at: the index that `flotilla-lab report` makes too, and one run in full.

use std::io;
use std::path::{Path, PathBuf};

use flotilla_checker::history::{End, Line, Run, Violation};
use flotilla_checker::report::{self, Night, Table};
use flotilla_checker::sometimes::{self, Sometimes};

use super::{Farm, Harvest, Summary};

/// Where people keep the bug ledger and the table of planted bugs. Where it is not at hand the index goes without them.
const LEDGER: &str = "wiki/Testing.md";
/// The page of the one run: the same name each time, so that pages do not pile up.
const RUN: &str = "run.html";

impl Farm {
    /// Writes the index into a folder, and the page of the run that has most to tell, which is run once more for that. Says
    /// where the index is.
    pub fn write_pages(&self, harvest: &Harvest, folder: &Path) -> io::Result<PathBuf> {
        std::fs::create_dir_all(folder)?;
        let mut runs = harvest.runs.clone();
        if let Some((seed, run)) = runs.iter_mut().max_by_key(|(_, run)| interest(run)) {
            let again = self.child.run_for(*seed, &self.overrides, &self.failures, Some(&folder.join(RUN)));
            // A run that did not come to its end has no hash, and left no page.
            run.page = (!again.hash.is_empty()).then(|| RUN.to_owned());
        }
        let ledger = std::fs::read_to_string(LEDGER).unwrap_or_default();
        let night = Night {
            title: format!("seeds from {}{}", self.first, self.overrides.words()),
            runs: runs.into_values().collect(),
            bugs: Table::read(&ledger, "ledger"),
            planted: Table::read(&ledger, "planted"),
            wanted: harvest.wanted(),
            counts: harvest.counts.clone(),
            took: Some(harvest.took),
        };
        let index = folder.join("index.html");
        std::fs::write(&index, report::index(&night))?;
        Ok(index)
    }
}

/// A run that failed tells more than one that held, and many faults more than few. One that hung or died would do so again, and
/// leave no page: it comes last.
fn interest(run: &report::Summary) -> (bool, bool, u64) {
    (run.operations > 0, run.is_broken(), run.faults)
}

impl Harvest {
    /// The marks to show: those that happened, and those that should have.
    fn wanted(&self) -> Vec<String> {
        let happened = |one: &Sometimes| self.counts.get(one.name).is_some_and(|count| *count > 0);
        let happened = sometimes::ALL.into_iter().filter(happened).map(|one| one.name.to_owned());
        happened.chain(self.missing().into_iter().map(|(name, _)| name)).collect()
    }
}

impl Summary {
    /// As a line of the index.
    pub(super) fn in_short(&self) -> report::Summary {
        let (kind, again) = ("sim".to_owned(), self.again.clone());
        let run = Run { kind, seed: Some(self.seed), again, ..Run::default() };
        let at_ns = self.simulated_ms.saturating_mul(1_000_000);
        let end = End { at_ns, counts: self.counts.clone(), ..End::default() };
        let mut lines = vec![Line::Run(run), Line::End(end)];
        lines.extend(self.violations.iter().cloned().map(|(by, what)| {
            let violation = Violation { at_ns, by, what, key: None };
            Line::Violation(violation)
        }));
        report::Summary::counted(&lines)
    }
}
