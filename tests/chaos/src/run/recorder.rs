//! The record of the run: a file that grows. A night has more operations than fit into memory: they are in the file alone, and are read
//! back to be judged. Everything else is kept as well.

use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, ensure};
use flotilla_checker::history::{Event, HistoryLine, OpOutcome, Operation, Violation};
use flotilla_checker::{expiry, read};
use flotilla_workload::{HistorySink, Stopwatch};

/// The record of a run.
pub(crate) struct HistoryRecorder {
    pub stopwatch: Stopwatch,
    path: PathBuf,
    inner: Mutex<Inner>,
}

/// What is kept of the operations.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpCounts {
    /// How many there are.
    pub total: u64,
    /// How many clients never learned what became of theirs.
    pub unknown: u64,
    /// When each that was acknowledged returned.
    pub acks: Vec<u64>,
}

impl OpCounts {
    fn add(&mut self, operation: &Operation) {
        self.total += 1;
        self.unknown += u64::from(operation.returned_ns.is_none() && !expiry::is_expiry(operation));
        if matches!(operation.outcome, OpOutcome::Ok(_)) {
            self.acks.extend(operation.returned_ns);
        }
    }
}

struct Inner {
    file: BufWriter<File>,
    /// All but the operations.
    lines: Vec<HistoryLine>,
    op_counts: OpCounts,
    /// Why the file is not whole.
    write_error: Option<String>,
}

impl HistoryRecorder {
    /// Writes to this file.
    pub fn create(path: &Path, stopwatch: Stopwatch) -> Result<Self> {
        let file =
            File::create(path).with_context(|| format!("cannot create the record {}", path.display()))?;
        let is_file = file.metadata()?.is_file();
        ensure!(is_file, "{} is no ordinary file: the record is read back to be judged", path.display());
        let (file, lines, op_counts) = (BufWriter::new(file), Vec::new(), OpCounts::default());
        let inner = Mutex::new(Inner { file, lines, op_counts, write_error: None });
        Ok(Self { stopwatch, path: path.to_owned(), inner })
    }

    /// Notes something worth a mark.
    pub fn event(&self, name: &str, node: Option<u64>, detail: &str) {
        let event = Event {
            at_ns: self.stopwatch.now_ns(),
            name: name.to_owned(),
            node,
            gid: None,
            shard: None,
            detail: detail.to_owned(),
        };
        self.put(HistoryLine::Event(event));
    }

    /// Notes something wrong.
    pub fn violation(&self, check: &str, message: &str) {
        let at_ns = self.stopwatch.now_ns();
        self.put(HistoryLine::Violation(Violation {
            at_ns,
            check: check.to_owned(),
            message: message.to_owned(),
            key: None,
        }));
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// What is kept of the operations so far.
    pub fn op_counts(&self) -> OpCounts {
        self.lock().op_counts.clone()
    }

    /// Those of the operations that are wanted.
    pub fn operations(&self, filter: impl Fn(&Operation) -> bool) -> Result<Vec<Operation>> {
        self.flush()?;
        let error_context = || format!("cannot read the record {} back", self.path.display());
        let mut found = Vec::new();
        for line in read::lines(BufReader::new(File::open(&self.path).with_context(error_context)?)) {
            match line.with_context(error_context)? {
                HistoryLine::Op(operation) if filter(&operation) => found.push(operation),
                _ => {}
            }
        }
        Ok(found)
    }

    /// All other lines so far.
    pub fn with_lines<T>(&self, f: impl FnOnce(&[HistoryLine]) -> T) -> T {
        f(&self.lock().lines)
    }

    /// Everything wrong so far.
    pub fn violations(&self) -> Vec<Violation> {
        let violation = |line: &HistoryLine| match line {
            HistoryLine::Violation(violation) => Some(violation.clone()),
            _ => None,
        };
        self.with_lines(|lines| lines.iter().filter_map(violation).collect())
    }

    /// Makes the file whole.
    pub fn flush(&self) -> Result<()> {
        let mut inner = self.lock();
        inner.file.flush().context("cannot write the record")?;
        match &inner.write_error {
            Some(write_error) => Err(anyhow::anyhow!("the record is not whole: {write_error}")),
            None => Ok(()),
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HistorySink for HistoryRecorder {
    fn put(&self, line: HistoryLine) {
        let text = serde_json::to_string(&line).map_err(std::io::Error::from);
        let mut inner = self.lock();
        let written = text.and_then(|text| writeln!(inner.file, "{text}"));
        if let Err(error) = written {
            inner.write_error = Some(error.to_string());
        }
        match line {
            HistoryLine::Op(operation) => inner.op_counts.add(&operation),
            line => inner.lines.push(line),
        }
    }
}
