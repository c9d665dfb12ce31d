//! Runs a scanning query on a bounded slice of the data, at an applied index that the caller chooses.
//!
//! Replicas can be compared only at the same applied index, at which busy ones are never found by chance. A
//! reader therefore announces an index ahead of time. Apply ends a batch there, and waits until the reader
//! has taken its read snapshot. Nothing is written to the log, so a hibernating group does not wake.

use std::cell::{Cell, OnceCell};
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::engine::KvPairs;
use flotilla_types::{EngineError, Reader, StateMachine};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::engine::CachePolicy;
use super::view::Replica;
use crate::blocking::blocking;
use crate::error::StoreError;
use crate::group::Group;

/// A slice ends with the pair that brings it to this size. Replicas must agree on it.
const SLICE_BYTES: u64 = 4 << 20;
/// How long a reader waits for its index to be applied.
const INDEX_TIMEOUT: Duration = Duration::from_secs(1);
/// How long apply waits for the readers of an index.
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// The most readers that may wait for one replica.
const READERS_MAX: usize = 4;

/// Apply continues when this is dropped.
type PauseGuard = oneshot::Sender<()>;

/// The readers that wait for an applied index.
#[derive(Default)]
pub(crate) struct ApplyPauses(Mutex<Vec<(u64, oneshot::Sender<PauseGuard>)>>);

impl ApplyPauses {
    /// Asks apply to pause at `index`. The receiver fails at once if too many readers wait.
    fn request(&self, index: u64) -> oneshot::Receiver<PauseGuard> {
        let (sender, receiver) = oneshot::channel();
        let mut readers = self.0.lock();
        readers.retain(|(_, reader)| !reader.is_closed());
        if readers.len() < READERS_MAX {
            readers.push((index, sender));
        }
        receiver
    }

    /// Returns the lowest index for which a reader waits.
    pub fn next_index(&self) -> Option<u64> {
        let mut readers = self.0.lock();
        readers.retain(|(_, reader)| !reader.is_closed());
        readers.iter().map(|(index, _)| *index).min()
    }

    /// Wakes the readers of the indexes before `applied_next`, and waits for their read snapshots.
    pub async fn pause(&self, applied_next: u64) {
        let due: Vec<_> = self.0.lock().extract_if(.., |(index, _)| *index < applied_next).collect();
        let mut releases = Vec::new();
        for (_, reader) in due {
            let (guard, release) = oneshot::channel();
            drop(reader.send(guard));
            releases.push(release);
        }
        drop(timeout(PAUSE_MAX, futures::future::join_all(releases)).await);
    }
}

/// The result of [`Group::read_slice`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Slice<T> {
    /// The replica's applied index.
    pub applied: u64,
    /// The result of the query, or `None` if `applied` is not the requested index.
    pub result: Option<T>,
    /// The size of the pairs that the query has read.
    pub bytes: u64,
    /// The key at which the next slice starts, or `None` if this is the last.
    pub next: Option<Bytes>,
}

impl<M: StateMachine> Group<M> {
    /// Runs `query` at the applied index `index`, for which it waits up to a second. The query's scans must
    /// be in ascending key order, and see only about 4 MiB of pairs from the key `start` on.
    ///
    /// # Errors
    /// Fails if the replica has stopped or its data cannot be read. Unlike in other reads, the latter does
    /// not stop the replica.
    pub async fn read_slice(
        &self,
        index: u64,
        start: Bytes,
        query: M::Query,
    ) -> Result<Slice<M::QueryResult>, StoreError> {
        self.run_until_stopped(move |group| async move {
            let replica = &group.inner.replica;
            let applied_next = *replica.applied_next.borrow();
            let mut guard = None;
            if applied_next <= index {
                guard = timeout(INDEX_TIMEOUT, replica.pauses.request(index)).await.ok().and_then(Result::ok);
            }
            blocking(|| replica.read_slice(index, &start, query, guard))
                .map_err(|error| StoreError::from_engine(format!("replica {}", replica.id), error))
        })
        .await
    }
}

impl<M: StateMachine> Replica<M> {
    fn read_slice(
        &self,
        index: u64,
        start: &[u8],
        query: M::Query,
        guard: Option<PauseGuard>,
    ) -> Result<Slice<M::QueryResult>, EngineError> {
        self.read_at(CachePolicy::NoFill, |applied, machine, rows| {
            drop(guard);
            let reader = SliceReader { rows, start, bytes: Cell::new(0), next: OnceCell::new() };
            let result = if applied == index { Some(machine.query(&reader, query)?) } else { None };
            Ok(Slice { applied, result, bytes: reader.bytes.get(), next: reader.next.into_inner() })
        })
    }
}

/// A reader whose scans together return one slice.
struct SliceReader<'a> {
    rows: &'a dyn Reader,
    start: &'a [u8],
    bytes: Cell<u64>,
    next: OnceCell<Bytes>,
}

impl Reader for SliceReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.rows.get(key)
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a> {
        let start = start.max(self.start);
        if self.next.get().is_some() || (!end.is_empty() && start >= end) {
            return Box::new(std::iter::empty());
        }
        Box::new(self.rows.scan(start, end).take_while(move |pair| {
            let Ok((key, value)) = pair else { return true };
            if self.bytes.get() >= SLICE_BYTES {
                self.next.get_or_init(|| Bytes::copy_from_slice(key));
                return false;
            }
            self.bytes.set(self.bytes.get() + (key.len() + value.len()) as u64);
            true
        }))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::{Engine, MemEngine, WriteBatch};

    use super::*;

    #[test]
    fn slices_cover_each_scanned_pair_once() {
        let engine = MemEngine::default();
        let mut batch = WriteBatch::default();
        let value = Bytes::from(vec![0_u8; 2 << 20]);
        (1..=6_u8).for_each(|key| batch.put(vec![key], value.clone()));
        engine.write(batch).expect("a write");
        let rows = engine.snapshot();
        let mut slices: Vec<Vec<u8>> = Vec::new();
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let reader =
                SliceReader { rows: &*rows, start: &start, bytes: Cell::new(0), next: OnceCell::new() };
            let pairs = reader.scan(b"", &[4]).chain(reader.scan(&[5], b""));
            slices.push(pairs.map(|pair| pair.expect("a pair").0[0]).collect());
            next = reader.next.get().cloned();
        }
        assert_eq!(slices, [vec![1, 2], vec![3, 5], vec![6]]);
    }
}
