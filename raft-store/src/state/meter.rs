//! Measures the work of commands and queries by what they read, which their size does not tell: a one-byte
//! append may read a value of 8 MiB.
//!
//! The measurement is local to a replica. It decides on which thread work runs and where an apply batch ends,
//! never what a command does.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::engine::{KvPairs, PairVisitor};
use flotilla_types::{EngineError, Reader};
use tokio::time::Instant;

/// The work, in bytes, that an apply batch may do on an async worker thread.
const INLINE_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The time for which an apply batch may run on an async worker thread. It catches small reads that go to the
/// disk, and is far below an election timeout.
const INLINE_TIME_MAX: Duration = Duration::from_millis(20);
/// What a point read may read while apply waits for it. It fits any single row.
const POINT_READ_BYTES_MAX: usize = 12 * 1024 * 1024;
/// The most gets of a point read. Those of a few keys or of a short backlog of changes stay below it.
const POINT_READ_GETS_MAX: u32 = 4096;
/// The number of reads and commands between two checks of the clock.
const STEPS_PER_TIME_CHECK: u32 = 32;

/// Whether a [`MeteredReader`] limits the work done through it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Execution {
    /// The work runs on an async worker thread, and is interrupted if it is expensive.
    Inline,
    /// The work is a query for which apply waits. It is interrupted if it gets many or several large values.
    PointRead,
    /// The work is only counted.
    Unlimited,
}

/// A reader that counts the bytes read through it. One that is *inline* fails once the work is too much for
/// an async worker thread.
pub(crate) struct MeteredReader<'a> {
    inner: &'a dyn Reader,
    execution: Execution,
    bytes: Cell<usize>,
    steps: Cell<u32>,
    gets: Cell<u32>,
    /// When inline work must end. `None` if the reader is not inline.
    deadline: Cell<Option<Instant>>,
    is_late: Cell<bool>,
    is_interrupted: Cell<bool>,
}

impl<'a> MeteredReader<'a> {
    pub fn new(inner: &'a dyn Reader, execution: Execution) -> Self {
        Self {
            inner,
            execution,
            bytes: Cell::new(0),
            steps: Cell::new(0),
            gets: Cell::new(0),
            deadline: Cell::new((execution == Execution::Inline).then(|| Instant::now() + INLINE_TIME_MAX)),
            is_late: Cell::new(false),
            is_interrupted: Cell::new(false),
        }
    }

    /// Returns the work so far, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Returns whether the work so far is too much for an async worker thread.
    pub fn is_expensive(&self) -> bool {
        self.bytes() > INLINE_BYTES_MAX || self.is_late.get()
    }

    /// Returns whether this reader has failed a read to interrupt the work.
    pub fn is_interrupted(&self) -> bool {
        self.is_interrupted.get()
    }

    /// Counts one step of work that has handled `bytes`.
    ///
    /// # Errors
    /// Fails if the work has become too expensive for its [`Execution`].
    pub fn add(&self, bytes: usize) -> Result<(), EngineError> {
        self.bytes.set(self.bytes.get().saturating_add(bytes));
        if self.execution == Execution::PointRead && self.bytes() > POINT_READ_BYTES_MAX {
            return Err(self.interrupt());
        }
        let Some(deadline) = self.deadline.get() else { return Ok(()) };
        self.steps.set(self.steps.get().wrapping_add(1));
        if self.steps.get().is_multiple_of(STEPS_PER_TIME_CHECK) && Instant::now() > deadline {
            self.is_late.set(true);
        }
        if self.is_expensive() { Err(self.interrupt()) } else { Ok(()) }
    }

    /// Runs `work` off the async worker thread, where it does not count against the inline limits.
    pub fn run_blocking<T>(&self, work: impl FnOnce() -> T) -> T {
        let Some(deadline) = self.deadline.take() else { return work() };
        let bytes = self.bytes();
        let started = Instant::now();
        let result = crate::blocking::blocking(work);
        self.bytes.set(bytes);
        self.deadline.set(Some(deadline + started.elapsed()));
        result
    }

    fn add_get(&self, bytes: usize) -> Result<(), EngineError> {
        self.gets.set(self.gets.get().saturating_add(1));
        if self.execution == Execution::PointRead && self.gets.get() > POINT_READ_GETS_MAX {
            return Err(self.interrupt());
        }
        self.add(bytes)
    }

    fn interrupt(&self) -> EngineError {
        self.is_interrupted.set(true);
        EngineError::new("run on an async worker thread", "the work is too expensive")
    }
}

impl Reader for MeteredReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = self.inner.get(key)?;
        self.add_get(value.as_ref().map_or(0, Bytes::len))?;
        Ok(value)
    }

    fn get_with(&self, key: &[u8], visit: &mut dyn FnMut(&Bytes)) -> Result<(), EngineError> {
        let mut bytes = 0;
        self.inner.get_with(key, &mut |value| {
            bytes = value.len();
            visit(value);
        })?;
        self.add_get(bytes)
    }

    fn scan<'b>(&'b self, start: &[u8], end: &[u8]) -> KvPairs<'b> {
        // One step of a scan may skip any number of tombstones, so no scan runs inline.
        if self.deadline.get().is_some() {
            return Box::new(std::iter::once(Err(self.interrupt())));
        }
        Box::new(self.inner.scan(start, end).map(|pair| {
            let (key, value) = pair?;
            self.add(key.len() + value.len())?;
            Ok((key, value))
        }))
    }

    fn scan_with(&self, start: &[u8], end: &[u8], visit: &mut PairVisitor<'_>) -> Result<(), EngineError> {
        if self.deadline.get().is_some() {
            return Err(self.interrupt());
        }
        let mut bytes = 0;
        self.inner.scan_with(start, end, &mut |key, value| {
            bytes += key.len() + value.len();
            visit(key, value)
        })?;
        self.add(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct NoRows;

    impl Reader for NoRows {
        fn get(&self, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
            Ok(None)
        }

        fn scan<'a>(&'a self, _: &[u8], _: &[u8]) -> KvPairs<'a> {
            Box::new(std::iter::empty())
        }
    }

    #[test]
    fn only_a_point_read_is_interrupted_after_many_gets() {
        for execution in [Execution::PointRead, Execution::Unlimited] {
            let reader = MeteredReader::new(&NoRows, execution);
            assert!((0..POINT_READ_GETS_MAX).all(|_| reader.get(b"key").is_ok()));
            let is_refused = reader.get_with(b"key", &mut |_| {}).is_err();
            assert_eq!([is_refused, reader.is_interrupted()], [execution == Execution::PointRead; 2]);
        }
    }
}
