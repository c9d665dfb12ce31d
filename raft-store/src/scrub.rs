//! Reads all stored data at a limited rate, which makes RocksDB verify its block checksums.
//!
//! A replica is read through a checkpoint, which links the live SSTs but has a block cache of its own. A scan
//! of the live database would skip the disk for every cached block. A checkpoint keeps deleted SSTs on the
//! disk, so it is replaced after every [`CHECKPOINT_BYTES_MAX`].

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_resources::RateLimiter;
use flotilla_types::{EngineError, StateMachine};

use crate::blocking::blocking;
use crate::error::{StoreError, error_chain, is_corrupt};
use crate::group::Group;
use crate::state::dir::DataDb;
use crate::store::Store;

/// The most that is read between two waits for the rate limiter.
const STEP_BYTES_MAX: usize = 1 << 20;
const CHECKPOINT_BYTES_MAX: u64 = 512 << 20;
/// The fewest voters with which a group keeps its quorum after one of them has stopped.
const VOTERS_TO_STOP_MIN: usize = 3;

/// The rate limit and the progress of a scrub. Clones share both.
#[derive(Clone, Debug)]
pub struct Scrubber {
    limiter: RateLimiter,
    bytes: Arc<AtomicU64>,
}

impl Scrubber {
    /// Returns a scrubber that reads at most `bytes_per_second`; 0 means no limit.
    pub fn new(bytes_per_second: u64) -> Self {
        Self { limiter: RateLimiter::new(bytes_per_second), bytes: Arc::default() }
    }

    /// Returns the size of the keys and values that have been verified.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn step_bytes(&self) -> u64 {
        self.limiter.chunk_bytes(STEP_BYTES_MAX) as u64
    }

    /// Counts a step, and waits for the rate limit unless it was the last.
    async fn finish_step(&self, step: &Step) {
        self.bytes.fetch_add(step.bytes, Ordering::Relaxed);
        if step.next.is_some() {
            self.limiter.acquire(step.bytes).await;
            // Without a limit there is no wait at which the scrub could be cancelled.
            tokio::task::yield_now().await;
        }
    }

    /// Verifies the SSTs of the node's Raft log. Its WAL is verified when the node starts.
    ///
    /// # Errors
    /// [`StoreError::Corrupt`] if a checksum does not match, and [`StoreError::Io`] if a read fails.
    pub async fn scrub_log(&self, store: &Store) -> Result<(), StoreError> {
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let mut step = Step::default();
            let bytes_max = self.step_bytes();
            let visit =
                &mut |key: &[u8], value: &[u8]| -> io::Result<bool> { Ok(step.visit(key, value, bytes_max)) };
            blocking(|| store.log.scan(&start, &[u8::MAX], visit))
                .map_err(|error| StoreError::from_io("the Raft log", error).node_wide())?;
            self.finish_step(&step).await;
            next = step.next;
        }
        Ok(())
    }

    /// Verifies a replica's data. If it is corrupt, the replica stops as if a client had read it, unless its
    /// group would lose its quorum.
    ///
    /// # Errors
    /// - [`StoreError::Stopped`] if the replica has stopped, because of corruption or otherwise.
    /// - [`StoreError::Corrupt`] if the data is corrupt and the replica keeps running.
    /// - [`StoreError::Io`] if a checkpoint cannot be written or read.
    pub async fn scrub_replica<M: StateMachine>(&self, group: &Group<M>) -> Result<(), StoreError> {
        let scrubber = self.clone();
        group.run_until_stopped(|group| async move { scrubber.scan_replica(&group).await }).await
    }

    async fn scan_replica<M: StateMachine>(&self, group: &Group<M>) -> Result<(), StoreError> {
        let replica = &group.inner.replica;
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let live = replica.view.read().db.clone();
            let scanned_db = Arc::downgrade(&live);
            let checkpoint = blocking(move || {
                let guard = replica.dir.checkpoint(&live)?;
                Ok(DataDb { engine: replica.dir.disk().open_data_uncached(guard.path())?, guard })
            });
            let scanned = match checkpoint {
                Ok(checkpoint) => self.scan_checkpoint(checkpoint, start).await,
                Err(error) => Err(error),
            };
            next = match scanned {
                Ok(next) => next,
                // A snapshot has replaced the database, and was verified when it arrived.
                Err(_) if scanned_db.as_ptr() != Arc::as_ptr(&replica.view.read().db) => None,
                Err(error) => return Err(on_failure(group, error)),
            };
        }
        Ok(())
    }

    /// Reads up to [`CHECKPOINT_BYTES_MAX`] from `start`, and returns the key at which to continue.
    async fn scan_checkpoint(
        &self,
        checkpoint: DataDb,
        mut start: Bytes,
    ) -> Result<Option<Bytes>, EngineError> {
        let until = self.bytes() + CHECKPOINT_BYTES_MAX;
        loop {
            let mut step = Step::default();
            let bytes_max = self.step_bytes();
            blocking(|| {
                let reader = checkpoint.engine.snapshot_no_fill_cache();
                for pair in reader.scan(&start, b"") {
                    let (key, value) = pair?;
                    if !step.visit(&key, &value, bytes_max) {
                        break;
                    }
                }
                Ok::<_, EngineError>(())
            })?;
            self.finish_step(&step).await;
            match step.next {
                Some(next) if self.bytes() < until => start = next,
                next => return Ok(next),
            }
        }
    }
}

fn on_failure<M: StateMachine>(group: &Group<M>, error: EngineError) -> StoreError {
    if !is_corrupt(&error) || group.members().voters.len() < VOTERS_TO_STOP_MIN {
        return StoreError::from_engine(format!("replica {}", group.id()), error);
    }
    let reason = format!("the scrub found corrupt data: {}", error_chain(&error));
    group.inner.replica.fail(&EngineError::corrupt(reason.clone()));
    StoreError::Stopped { replica: group.id(), reason }
}

/// The result of reading for one step.
#[derive(Default)]
struct Step {
    bytes: u64,
    /// The first key that the step did not count, or `None` if it reached the end.
    next: Option<Bytes>,
}

impl Step {
    /// Counts a pair, or returns `false` if the step has already read `bytes_max`.
    fn visit(&mut self, key: &[u8], value: &[u8], bytes_max: u64) -> bool {
        if self.bytes >= bytes_max {
            self.next = Some(Bytes::copy_from_slice(key));
            return false;
        }
        self.bytes += (key.len() + value.len()) as u64;
        true
    }
}
