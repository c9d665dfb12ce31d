//! The log writer, which implements group commit for all replicas of a node.
//!
//! The writer takes the queued operations, writes them as one batch with one fsync, and then completes their
//! callbacks in queue order. There is no timer: the next batch accumulates during the fsync.
//!
//! - Operations go through one WAL in FIFO order, so a vote is durable no later than any append queued after
//!   it.
//! - A failed write poisons the writer. Every later operation fails with the same error, which stops every
//!   replica. Retrying would be unsafe: a failed fsync may have dropped the dirty pages, so a later
//!   successful one proves nothing.
//! - The exception is a lack of space. The writer waits for space, recovers the log from its files as a
//!   restart would, and writes the whole batch again. To the replicas, that is a slow write.
//! - The queue relies on its producers for its bound. A follower has at most 64 append requests from its
//!   leader in flight. A leader can commit through followers that are faster than its own disk, so it refuses
//!   proposals while the queue is [full](LogWriter::is_full).
//!
//! In production the writer is a thread. In the simulator it is a task that waits for a simulated disk delay
//! before the write and again before the callbacks. A simulated crash can therefore hit an unacknowledged
//! batch either before or after it becomes durable.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{WriteBatch, WriteOp};
use openraft::storage::IOFlushed;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Notify, oneshot, watch};

use super::engine::LogEngine;
use super::keys::LogKey;
use super::record::{BatchSequence, encode_record};
use super::sync_marker::SyncMarker;
use crate::disk::Disk;
use crate::metrics::StoreMetrics;
use crate::raft_types::C;
use crate::space::DiskSpace;

/// The duration from which a write of the log is logged as slow. It is above the default election timeout.
const SLOW_FSYNC: Duration = Duration::from_secs(1);
/// The time between two attempts to reopen a log that has run out of space.
const REOPEN_INTERVAL: Duration = Duration::from_millis(250);
/// The attempts before the ballast is released. A program that is still filling the disk would take it.
const REOPENS_WITHOUT_BALLAST: u64 = 8;
/// With less free space, reopening is not attempted.
const REOPEN_BYTES_MIN: u64 = 1024 * 1024;
/// A batch takes no more operations once it has reached this size.
const BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Leaders refuse new proposals while the queue holds more than this, unless the node sets a lower limit.
const QUEUE_BYTES_MAX: usize = 256 * 1024 * 1024;

/// How the Raft log writer runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogWriterMode {
    /// On a dedicated thread. Used in production.
    Thread,
    /// As a task on the runtime that opens the store, delayed by [`Disk::io_delay`]. Used by the simulator.
    Task,
}

/// The notification to send once an operation is durable or has failed.
pub(crate) enum Completion {
    /// No notification.
    None,
    /// openraft's callback for an append.
    Flushed(IOFlushed<C>),
    /// A channel to a waiting task.
    Signal(oneshot::Sender<io::Result<()>>),
}

impl Completion {
    /// Injected bug for mutation testing: acknowledges an append before it is durable, and returns the
    /// completion that remains.
    pub fn mutant_complete_early(self) -> Self {
        match self {
            Completion::Flushed(callback) => callback.io_completed(Ok(())),
            other => return other,
        }
        Completion::None
    }
}

/// One queued operation: writes that are applied in order, within a single batch.
pub(crate) struct LogOp {
    pub writes: Vec<WriteOp>,
    pub done: Completion,
    /// A counter, and the sequence number to store in it once this operation is durable.
    pub durable: Option<(Arc<AtomicU64>, u64)>,
}

impl LogOp {
    fn bytes(&self) -> usize {
        let size = |op: &WriteOp| match op {
            WriteOp::Put { key, value } => key.len() + value.len(),
            _ => 64,
        };
        self.writes.iter().map(size).sum()
    }
}

/// The handle to a node's log writer. Dropping it closes the writer.
pub(crate) struct LogWriter {
    shared: Arc<WriterShared>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The node's measurements. They are kept here because every replica has a handle to the writer.
    pub metrics: Arc<StoreMetrics>,
    /// The size of a large entry of which the progress monitor has yet to learn.
    pub large_work_bytes: AtomicUsize,
    queue_bytes_max: AtomicUsize,
    /// The node's limit on each replica's entry cache. It changes with the number of replicas.
    entry_cache_bytes_max: AtomicUsize,
}

struct WriterShared {
    queue: Mutex<OpQueue>,
    /// The total size of the operations in `queue`.
    queued_bytes: AtomicUsize,
    /// Incremented before and after each batch is written, so it is odd while a write is in flight.
    write_steps: Arc<AtomicU64>,
    /// Wakes the writer in thread mode. `wake_task` does the same in task mode.
    wake_thread: Condvar,
    wake_task: Arc<Notify>,
    /// Whether [`DeferredWakeUps`] is running.
    defers_wake_ups: AtomicBool,
    batch_writer: Mutex<BatchWriter>,
    /// Set once the writer task has ended. From then on, `submit` writes the operation itself.
    write_inline: AtomicBool,
    /// Whether a write that lacks space waits for some, instead of failing.
    waits_for_space: AtomicBool,
    /// The error message of the first failed write.
    poisoned: watch::Sender<Option<String>>,
}

#[derive(Default)]
struct OpQueue {
    /// The operations, each with its size in bytes.
    ops: VecDeque<(LogOp, usize)>,
    closed: bool,
}

/// The state needed to write batches.
struct BatchWriter {
    engine: Arc<dyn LogEngine>,
    space: Arc<DiskSpace>,
    marker: SyncMarker,
    /// The sequence number of the last batch written.
    sequence: u64,
    poison: Option<(io::ErrorKind, String)>,
    /// Operations whose write has finished but whose callbacks have not run yet.
    unacknowledged: Vec<(LogOp, WriteResult)>,
    metrics: Arc<StoreMetrics>,
}

type WriteResult = Result<(), (io::ErrorKind, String)>;

impl LogWriter {
    /// Starts the writer. `sequence` is the number of the last batch in the log.
    ///
    /// # Errors
    /// Fails if the writer thread cannot be spawned.
    pub fn start(
        engine: Arc<dyn LogEngine>,
        marker: SyncMarker,
        sequence: u64,
        mode: LogWriterMode,
        disk: &Arc<dyn Disk>,
        space: Arc<DiskSpace>,
        env: &Environment,
    ) -> io::Result<Self> {
        let metrics = Arc::<StoreMetrics>::default();
        let batch_writer = Mutex::new(BatchWriter {
            engine,
            space,
            marker,
            sequence,
            poison: None,
            unacknowledged: Vec::new(),
            metrics: metrics.clone(),
        });
        let shared = Arc::new(WriterShared {
            queue: Mutex::default(),
            queued_bytes: AtomicUsize::new(0),
            write_steps: Arc::default(),
            wake_thread: Condvar::new(),
            wake_task: Arc::default(),
            defers_wake_ups: AtomicBool::new(false),
            batch_writer,
            write_inline: AtomicBool::new(false),
            waits_for_space: AtomicBool::new(true),
            poisoned: watch::Sender::default(),
        });
        let worker = shared.clone();
        let thread = match mode {
            LogWriterMode::Thread => {
                if tokio::runtime::Handle::try_current().is_ok() {
                    shared.defers_wake_ups.store(true, Ordering::SeqCst);
                    env.spawner.spawn(DeferredWakeUps(Arc::downgrade(&shared)).run(shared.wake_task.clone()));
                }
                let name = "flotilla-log".to_owned();
                Some(std::thread::Builder::new().name(name).spawn(move || worker.run())?)
            }
            LogWriterMode::Task => {
                let task = WriterTask(worker);
                let disk = disk.clone();
                env.spawner.spawn(async move { task.run(&*disk).await });
                None
            }
        };
        Ok(Self {
            shared,
            thread: Mutex::new(thread),
            metrics,
            large_work_bytes: AtomicUsize::new(0),
            queue_bytes_max: AtomicUsize::new(QUEUE_BYTES_MAX),
            entry_cache_bytes_max: AtomicUsize::new(usize::MAX),
        })
    }

    /// Returns the size of the write queue.
    pub fn queued_bytes(&self) -> usize {
        self.shared.queued_bytes.load(Ordering::Relaxed)
    }

    /// See [`crate::Store::set_log_memory_limits`].
    pub fn set_memory_limits(&self, queue_bytes: usize, entry_cache_bytes: usize) {
        self.queue_bytes_max.store(queue_bytes, Ordering::Relaxed);
        self.entry_cache_bytes_max.store(entry_cache_bytes, Ordering::Relaxed);
    }

    /// Returns the node's limit on each replica's entry cache.
    pub fn entry_cache_bytes_max(&self) -> usize {
        self.entry_cache_bytes_max.load(Ordering::Relaxed)
    }

    /// Queues an operation. If the writer is closed, completes the operation with an error instead.
    pub fn submit(&self, op: LogOp) {
        let bytes = op.bytes();
        let is_append = matches!(op.done, Completion::Flushed(_));
        {
            let mut queue = self.shared.queue.lock();
            if queue.closed {
                drop(queue);
                return complete(op, &Err((io::ErrorKind::BrokenPipe, "the Raft log is closed".to_owned())));
            }
            self.shared.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
            queue.ops.push_back((op, bytes));
        }
        if self.shared.write_inline.load(Ordering::Acquire) {
            return self.shared.drain();
        }
        if is_append && self.shared.defers_wake_ups.load(Ordering::SeqCst) {
            return self.shared.wake_task.notify_one();
        }
        self.shared.wake_thread.notify_one();
        self.shared.wake_task.notify_one();
    }

    /// Queues `writes` and waits until they and all earlier operations are durable.
    ///
    /// # Errors
    /// Fails if this write or an earlier one has failed, or if the writer is closed.
    pub async fn write(&self, writes: Vec<WriteOp>) -> io::Result<()> {
        let (done, receiver) = oneshot::channel();
        self.submit(LogOp { writes, done: Completion::Signal(done), durable: None });
        receiver.await.unwrap_or_else(|_| Err(io::Error::other("the Raft log writer has stopped")))
    }

    /// Returns whether the queue exceeds its limit, so that leaders must refuse proposals.
    pub fn is_full(&self) -> bool {
        self.queued_bytes() > self.queue_bytes_max.load(Ordering::Relaxed)
    }

    /// See [`crate::Store::log_write_in_flight`].
    pub fn write_in_flight(&self) -> impl Fn() -> Option<u64> + Send + use<> {
        let steps = self.shared.write_steps.clone();
        move || Some(steps.load(Ordering::Relaxed)).filter(|steps| steps % 2 == 1)
    }

    /// Returns whether a write has failed, after which all writes fail.
    pub fn is_poisoned(&self) -> bool {
        self.shared.poisoned.borrow().is_some()
    }

    /// Waits until a write has failed, and returns its error message.
    pub async fn poisoned(&self) -> String {
        let mut poisoned = self.shared.poisoned.subscribe();
        let reason = poisoned.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        reason.unwrap_or_default()
    }

    /// Makes a write that lacks space fail from now on.
    pub fn stop_waiting_for_space(&self) {
        self.shared.waits_for_space.store(false, Ordering::Relaxed);
    }

    /// Writes the queued operations, fsyncs the sync marker and stops the writer.
    pub fn close(&self) {
        self.stop_waiting_for_space();
        self.shared.queue.lock().closed = true;
        self.shared.wake_thread.notify_one();
        self.shared.wake_task.notify_one();
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the Raft log writer thread panicked");
        }
        // In task mode, operations may still be queued. The thread empties the queue before it exits.
        self.shared.drain();
        if let Err(error) = self.shared.batch_writer.lock().marker.sync() {
            tracing::warn!(
                %error,
                "cannot fsync the Raft log's sync marker on close; the log itself is durable"
            );
        }
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        self.close();
    }
}

/// Wakes the writer thread for an append only once the runtime has run the other tasks that are ready. The
/// entries that several groups append together then share an fsync, instead of the first one starting its
/// own.
struct DeferredWakeUps(Weak<WriterShared>);

impl DeferredWakeUps {
    async fn run(self, wake_task: Arc<Notify>) {
        loop {
            wake_task.notified().await;
            tokio::task::yield_now().await;
            let Some(shared) = self.0.upgrade().filter(|shared| !shared.queue.lock().closed) else { return };
            shared.wake_thread.notify_one();
        }
    }
}

impl Drop for DeferredWakeUps {
    fn drop(&mut self) {
        if let Some(shared) = self.0.upgrade() {
            shared.defers_wake_ups.store(false, Ordering::SeqCst);
            shared.wake_thread.notify_one();
        }
    }
}

/// The writer in task mode. When the task ends or is aborted, it drains the queue and switches to inline
/// writes, so that no caller waits forever.
struct WriterTask(Arc<WriterShared>);

impl Drop for WriterTask {
    fn drop(&mut self) {
        self.0.write_inline.store(true, Ordering::Release);
        self.0.drain();
    }
}

impl WriterTask {
    async fn run(&self, disk: &dyn Disk) {
        let shared = &self.0;
        loop {
            let woken = shared.wake_task.notified();
            let (empty, closed) = {
                let queue = shared.queue.lock();
                (queue.ops.is_empty(), queue.closed)
            };
            match (empty, closed) {
                (true, true) => return,
                (true, false) => woken.await,
                (false, _) => {
                    let started = tokio::time::Instant::now();
                    disk.io_delay().await;
                    let ops = shared.take_batch(&mut shared.queue.lock());
                    shared.write(ops);
                    disk.io_delay().await;
                    shared.batch_writer.lock().metrics.recent_writes.amend_latest(started.elapsed());
                    shared.acknowledge();
                }
            }
        }
    }
}

impl WriterShared {
    fn run(&self) {
        while let Some(ops) = self.wait_for_batch() {
            self.write(ops);
            self.acknowledge();
        }
    }

    /// Blocks until an operation is queued, then takes a batch. Returns `None` once the queue is closed and
    /// empty.
    fn wait_for_batch(&self) -> Option<Vec<LogOp>> {
        let mut queue = self.queue.lock();
        while queue.ops.is_empty() {
            if queue.closed {
                return None;
            }
            self.wake_thread.wait(&mut queue);
        }
        Some(self.take_batch(&mut queue))
    }

    /// Takes operations from the queue until it is empty or they reach [`BATCH_BYTES_MAX`].
    fn take_batch(&self, queue: &mut OpQueue) -> Vec<LogOp> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        while bytes < BATCH_BYTES_MAX
            && let Some((op, size)) = queue.ops.pop_front()
        {
            bytes += size;
            taken.push(op);
        }
        self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        taken
    }

    fn write(&self, ops: Vec<LogOp>) {
        let mut batch_writer = self.batch_writer.lock();
        self.write_batch(&mut batch_writer, ops);
    }

    fn write_batch(&self, batch_writer: &mut BatchWriter, ops: Vec<LogOp>) {
        self.write_steps.fetch_add(1, Ordering::Relaxed);
        batch_writer.write(ops, &|| {
            // Waiting for space is not a stall of the disk.
            self.write_steps.fetch_add(2, Ordering::Relaxed);
            self.waits_for_space.load(Ordering::Relaxed)
        });
        self.write_steps.fetch_add(1, Ordering::Relaxed);
        let Some((_, reason)) = &batch_writer.poison else { return };
        self.poisoned.send_if_modified(|current| {
            let is_first = current.is_none();
            current.get_or_insert_with(|| reason.clone());
            is_first
        });
    }

    /// Runs the callbacks of the written operations. Holds no lock meanwhile, because a callback may submit
    /// another operation.
    fn acknowledge(&self) {
        let written = std::mem::take(&mut self.batch_writer.lock().unacknowledged);
        for (op, result) in written {
            complete(op, &result);
        }
    }

    fn drain(&self) {
        loop {
            self.acknowledge();
            let mut batch_writer = self.batch_writer.lock();
            let ops = self.take_batch(&mut self.queue.lock());
            if ops.is_empty() {
                return;
            }
            self.write_batch(&mut batch_writer, ops);
        }
    }
}

impl BatchWriter {
    /// Without space, it waits for as long as `may_wait` returns true.
    fn write(&mut self, mut ops: Vec<LogOp>, may_wait: &dyn Fn() -> bool) {
        let bytes = ops.iter().map(LogOp::bytes).sum::<usize>();
        self.metrics.log_written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let writes = ops.iter_mut().flat_map(|op| std::mem::take(&mut op.writes)).collect::<Vec<_>>();
        let result = match &self.poison {
            Some(poison) => Err(poison.clone()),
            None if writes.is_empty() => Ok(()),
            None => self.write_or_wait(writes, may_wait).map_err(|error| (error.kind(), error.to_string())),
        };
        let result = if mutants::is_injected(Mutant::FsyncErrorSwallowed) { Ok(()) } else { result };
        if let Err(poison) = &result
            && self.poison.is_none()
        {
            tracing::error!(
                event = "log_failed",
                "Raft log write failed: {}; stopping all replicas on this node",
                poison.1
            );
            self.poison = Some(poison.clone());
        }
        self.unacknowledged.extend(ops.into_iter().map(|op| (op, result.clone())));
    }

    fn write_or_wait(&mut self, writes: Vec<WriteOp>, may_wait: &dyn Fn() -> bool) -> io::Result<()> {
        self.sequence += 1;
        let mut batch = WriteBatch { ops: writes };
        let key = LogKey::BatchSequence.encode();
        let value = encode_record(&key, &BatchSequence { number: self.sequence });
        batch.put(key, value);
        let mut written = self.write_synced(batch.clone());
        let mut attempts = 0;
        while let Err(error) = &written
            && error.kind() == io::ErrorKind::StorageFull
            && self.engine.can_reopen()
            && may_wait()
        {
            if attempts == 0 {
                tracing::warn!(%error, "the Raft log is waiting for disk space; free some");
            }
            attempts += 1;
            std::thread::sleep(REOPEN_INTERVAL);
            if attempts > REOPENS_WITHOUT_BALLAST {
                self.space.release_ballast_for_recovery();
            }
            self.space.refresh();
            if self.space.can_write(REOPEN_BYTES_MIN) {
                written = self.engine.reopen().and_then(|()| self.write_synced(batch.clone()));
            }
        }
        written
    }

    fn write_synced(&self, batch: WriteBatch) -> io::Result<()> {
        let (written, elapsed) = self.metrics.time_log_write(|| {
            self.engine.write(batch)?;
            self.marker.write(self.sequence)
        });
        if elapsed >= SLOW_FSYNC {
            let seconds = elapsed.as_secs_f64();
            tracing::warn!(
                event = "slow_fsync",
                seconds,
                "writing and fsyncing the Raft log took {seconds:.1} s; check the disk and what else uses it"
            );
        }
        written
    }
}

fn complete(op: LogOp, result: &WriteResult) {
    if let (Ok(()), Some((durable, sequence))) = (result, op.durable) {
        durable.store(sequence, Ordering::Release);
    }
    let result = result.clone().map_err(|(kind, message)| io::Error::new(kind, message));
    match op.done {
        Completion::None => {}
        Completion::Flushed(callback) => callback.io_completed(result),
        // The receiver may have been dropped, which is fine.
        Completion::Signal(done) => drop(done.send(result)),
    }
}
