//! Appends the history of a run to a JSON Lines file.
//!
//! A long run has more operations than fit in memory, so operations, transactions and watch records are
//! stored only in the file and are read back for checking. All other lines are also kept in memory.

use std::fs::File;
use std::io::{BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use flotilla_checker::history::{Event, HistoryLine, OpOutcome, Operation, Violation};
use flotilla_checker::read;
use flotilla_workload::{HistorySink, Stopwatch};
use parking_lot::Mutex;

/// Writes the history of a run and reads it back.
pub(crate) struct HistoryRecorder {
    pub stopwatch: Stopwatch,
    path: PathBuf,
    inner: Mutex<Inner>,
}

/// The in-memory summary of the recorded operations.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpCounts {
    /// The number of operations.
    pub total: u64,
    /// The completion time of each acknowledged operation, in nanoseconds.
    pub acks: Vec<u64>,
}

impl OpCounts {
    fn add(&mut self, operation: &Operation) {
        self.total += 1;
        if matches!(operation.outcome, OpOutcome::Ok(_)) {
            self.acks.extend(operation.returned_ns);
        }
    }
}

struct Inner {
    file: BufWriter<File>,
    /// All lines except operations, transactions and watch records.
    lines: Vec<HistoryLine>,
    op_counts: OpCounts,
    /// The latest write error. If it is set, the file is incomplete.
    write_error: Option<String>,
}

impl HistoryRecorder {
    /// Creates the history file at `path`, which must be a regular file.
    pub fn create(path: &Path, stopwatch: Stopwatch) -> Result<Self> {
        let file =
            File::create(path).with_context(|| format!("cannot create history file {}", path.display()))?;
        let is_file = file.metadata()?.is_file();
        ensure!(
            is_file,
            "{} must be a regular file, because the history is read back for checking",
            path.display()
        );
        let file = BufWriter::new(file);
        let lines = Vec::new();
        let op_counts = OpCounts::default();
        let inner = Mutex::new(Inner { file, lines, op_counts, write_error: None });
        Ok(Self { stopwatch, path: path.to_owned(), inner })
    }

    /// Records an event, such as a restart.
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

    /// Records a violation of the check named `check`.
    pub fn violation(&self, check: &str, message: &str) {
        let at_ns = self.stopwatch.now_ns();
        self.put(HistoryLine::Violation(Violation {
            at_ns,
            check: check.to_owned(),
            message: message.to_owned(),
            key: None,
        }));
    }

    /// Returns the path of the history file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns a summary of the operations recorded so far.
    pub fn op_counts(&self) -> OpCounts {
        self.inner.lock().op_counts.clone()
    }

    /// Reads the operations that match `filter` from the file.
    pub fn operations(&self, mut filter: impl FnMut(&Operation) -> bool) -> Result<Vec<Operation>> {
        self.read_back(|line| match line {
            HistoryLine::Op(operation) if filter(&operation) => Some(operation),
            _ => None,
        })
    }

    /// Reads the transactions and watch records from the file.
    pub fn txn_lines(&self) -> Result<Vec<HistoryLine>> {
        self.read_back(|line| matches!(line, HistoryLine::Txn(_) | HistoryLine::Watch(_)).then_some(line))
    }

    fn read_back<T>(&self, mut select: impl FnMut(HistoryLine) -> Option<T>) -> Result<Vec<T>> {
        self.flush()?;
        let error_context = || format!("cannot read history file {}", self.path.display());
        let mut found = Vec::new();
        for line in read::lines(BufReader::new(File::open(&self.path).with_context(error_context)?)) {
            found.extend(select(line.with_context(error_context)?));
        }
        Ok(found)
    }

    /// Calls `f` with all lines recorded so far, except those that are only in the file.
    pub fn with_lines<T>(&self, f: impl FnOnce(&[HistoryLine]) -> T) -> T {
        f(&self.inner.lock().lines)
    }

    /// Returns the violations recorded so far.
    pub fn violations(&self) -> Vec<Violation> {
        let violation = |line: &HistoryLine| match line {
            HistoryLine::Violation(violation) => Some(violation.clone()),
            _ => None,
        };
        self.with_lines(|lines| lines.iter().filter_map(violation).collect())
    }

    /// Flushes the file. Fails if this or any earlier write failed.
    pub fn flush(&self) -> Result<()> {
        let mut inner = self.inner.lock();
        inner.file.flush().context("cannot write the history file")?;
        match &inner.write_error {
            Some(write_error) => Err(anyhow::anyhow!("the history file is incomplete: {write_error}")),
            None => Ok(()),
        }
    }
}

impl HistorySink for HistoryRecorder {
    fn put(&self, line: HistoryLine) {
        let text = serde_json::to_string(&line).map_err(std::io::Error::from);
        let mut inner = self.inner.lock();
        let written = text.and_then(|text| writeln!(inner.file, "{text}"));
        if let Err(error) = written {
            inner.write_error = Some(error.to_string());
        }
        match line {
            HistoryLine::Op(operation) => inner.op_counts.add(&operation),
            HistoryLine::Txn(_) | HistoryLine::Watch(_) => {}
            line => inner.lines.push(line),
        }
    }
}
