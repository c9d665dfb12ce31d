//! The trace: a running hash over all events of a run, in order. Two runs of a seed must have the same hash.
//!
//! With `--trace` the events are also written to a file, so that a diff shows where two runs diverge.

use std::fmt::Debug;
use std::fs::File;
use std::hash::Hash;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use parking_lot::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

/// The running hash of a run's events.
pub struct Trace {
    started: Instant,
    state: Mutex<TraceState>,
}

struct TraceState {
    hash: Xxh3Default,
    lines: u64,
    file: Option<BufWriter<File>>,
}

impl Trace {
    /// Creates an empty trace, which is also written to `file` if one is given.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub fn new(file: Option<&Path>) -> std::io::Result<Self> {
        let file = file.map(File::create).transpose()?.map(BufWriter::new);
        let state = TraceState { hash: Xxh3Default::new(), lines: 0, file };
        Ok(Self { started: Instant::now(), state: Mutex::new(state) })
    }

    /// Returns the instant at which the run started.
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Returns the simulated time since the start of the run.
    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Adds an event at the current time. It is formatted only if there is a trace file, because formatting
    /// costs more than simulating most events.
    pub fn record(&self, event: &(impl Hash + Debug)) {
        let at = self.now_ns();
        let mut state = self.state.lock();
        let state = &mut *state;
        state.lines += 1;
        (at, event).hash(&mut state.hash);
        if let Some(file) = &mut state.file {
            let _ = writeln!(file, "{at} {event:?}");
        }
    }

    /// Returns the hash and the number of events, and flushes the trace file.
    pub fn hash(&self) -> (u64, u64) {
        let mut state = self.state.lock();
        if let Some(file) = &mut state.file {
            let _ = file.flush();
        }
        (state.hash.digest(), state.lines)
    }
}
