//! A running hash over everything that happens, in the order in which it happens: equal seeds must give equal hashes.
//! Written to a file as well, two traces show the first thing that differed.

use std::fmt::Debug;
use std::fs::File;
use std::hash::Hash;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use parking_lot::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

/// What happened so far, as a hash.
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
    /// Nothing yet; with `file`, the lines are kept there.
    pub fn new(file: Option<&Path>) -> std::io::Result<Self> {
        let file = file.map(File::create).transpose()?.map(BufWriter::new);
        let state = TraceState { hash: Xxh3Default::new(), lines: 0, file };
        Ok(Self { started: Instant::now(), state: Mutex::new(state) })
    }

    /// When the world began.
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Nanoseconds since the world began.
    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Something happened now. It is put into words only for the file: that would take longer than most of what happens.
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

    /// The hash and how many lines it is of.
    pub fn hash(&self) -> (u64, u64) {
        let mut state = self.state.lock();
        if let Some(file) = &mut state.file {
            let _ = file.flush();
        }
        (state.hash.digest(), state.lines)
    }
}
