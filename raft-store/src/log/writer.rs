//! Group commit: one writer takes everything that all groups have queued, writes it as one batch, syncs once and
//! then completes the callbacks in the order of the queue. The next batch forms during the sync; there is no timer.
//!
//! * First in, first out through one WAL: a vote is on disk before an append that was queued after it.
//! * After a failed write nothing is written any more: the failure is every later caller's answer, and each replica
//!   stops. (A failed fsync may have dropped the data; a second one that succeeds would prove nothing.)
//! * The queue is bounded by who fills it: each group has 64 requests of its leader in flight, and a leader, whose followers may be
//!   faster than its own disk, takes no proposals while too much waits here.
//!
//! In production the writer is a thread. In a simulation it is a task, which waits for the disk before it writes and
//! again before it completes: so a crash may fall before or after durability, and always before the acknowledgement.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;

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
use crate::raft_types::C;

/// Where a round stops taking more.
const BATCH_BYTES_MAX: usize = 8 * 1024 * 1024;
/// How much may wait before leaders take no more.
const QUEUE_BYTES_MAX: usize = 256 * 1024 * 1024;

/// Who writes the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LogWriterMode {
    /// A thread of its own: production.
    #[default]
    Thread,
    /// A task on the runtime that opens the store, which waits as the disk says: a simulation.
    Task,
}

/// Who waits for an operation to be on disk.
pub(crate) enum Completion {
    /// Nobody.
    None,
    /// openraft's append.
    Flushed(IOFlushed<C>),
    /// A task.
    Signal(oneshot::Sender<io::Result<()>>),
}

impl Completion {
    /// Says that it is on disk, whether it is or not: what is left is nobody's.
    pub fn mutant_complete_early(self) -> Self {
        match self {
            Completion::Flushed(callback) => callback.io_completed(Ok(())),
            other => return other,
        }
        Completion::None
    }
}

/// Rows to write, in order.
pub(crate) struct LogOp {
    pub writes: Vec<WriteOp>,
    pub done: Completion,
    /// Where to say that the operation with this number is on disk.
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

/// The handle to the writer.
pub(crate) struct LogWriter {
    shared: Arc<WriterShared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct WriterShared {
    queue: Mutex<OpQueue>,
    /// How much the queue holds.
    queued_bytes: AtomicUsize,
    /// Wakes the thread, or the task.
    wake_thread: Condvar,
    wake_task: Notify,
    batch_writer: Mutex<BatchWriter>,
    /// There is no writer (any more) to wake: whoever queues something writes it.
    write_inline: AtomicBool,
    /// What the first failed write failed on.
    poisoned: watch::Sender<Option<String>>,
}

#[derive(Default)]
struct OpQueue {
    /// Each with its bytes.
    ops: VecDeque<(LogOp, usize)>,
    closed: bool,
}

/// What one round needs.
struct BatchWriter {
    engine: Arc<dyn LogEngine>,
    marker: Option<SyncMarker>,
    sequence: u64,
    poison: Option<(io::ErrorKind, String)>,
    /// Written, and not yet acknowledged.
    unacknowledged: Vec<(LogOp, WriteResult)>,
}

type WriteResult = Result<(), (io::ErrorKind, String)>;

impl LogWriter {
    /// Starts after round `number`.
    pub fn start(
        engine: Arc<dyn LogEngine>,
        marker: Option<SyncMarker>,
        sequence: u64,
        mode: LogWriterMode,
        disk: &Arc<dyn Disk>,
        env: &Environment,
    ) -> io::Result<Self> {
        let batch_writer =
            Mutex::new(BatchWriter { engine, marker, sequence, poison: None, unacknowledged: Vec::new() });
        let shared = Arc::new(WriterShared {
            queue: Mutex::default(),
            queued_bytes: AtomicUsize::new(0),
            wake_thread: Condvar::new(),
            wake_task: Notify::new(),
            batch_writer,
            write_inline: AtomicBool::new(false),
            poisoned: watch::Sender::default(),
        });
        let worker = shared.clone();
        let thread = match mode {
            LogWriterMode::Thread => {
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
        Ok(Self { shared, thread: Mutex::new(thread) })
    }

    /// Queues an operation.
    pub fn submit(&self, op: LogOp) {
        let bytes = op.bytes();
        {
            let mut queue = self.shared.queue.lock();
            if queue.closed {
                drop(queue);
                return complete(op, &Err((io::ErrorKind::BrokenPipe, "the log is closed".to_owned())));
            }
            self.shared.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
            queue.ops.push_back((op, bytes));
        }
        if self.shared.write_inline.load(Ordering::Acquire) {
            return self.shared.drain();
        }
        self.shared.wake_thread.notify_one();
        self.shared.wake_task.notify_one();
    }

    /// Queues rows and waits until they are on disk.
    pub async fn write(&self, writes: Vec<WriteOp>) -> io::Result<()> {
        let (done, receiver) = oneshot::channel();
        self.submit(LogOp { writes, done: Completion::Signal(done), durable: None });
        receiver.await.unwrap_or_else(|_| Err(io::Error::other("the log's writer died")))
    }

    /// Whether so much waits for the disk that nobody should propose more.
    pub fn is_full(&self) -> bool {
        self.shared.queued_bytes.load(Ordering::Relaxed) > QUEUE_BYTES_MAX
    }

    /// Whether a write has failed, after which none will succeed.
    pub fn is_poisoned(&self) -> bool {
        self.shared.poisoned.borrow().is_some()
    }

    /// Resolves, with the reason, once a write has failed.
    pub async fn poisoned(&self) -> String {
        let mut poisoned = self.shared.poisoned.subscribe();
        let reason = poisoned.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        reason.unwrap_or_default()
    }

    /// Writes what is queued, makes the mark durable and stops.
    pub fn close(&self) {
        self.shared.queue.lock().closed = true;
        self.shared.wake_thread.notify_one();
        self.shared.wake_task.notify_one();
        if let Some(thread) = self.thread.lock().take()
            && thread.join().is_err()
        {
            tracing::error!("the log's writer panicked");
        }
        // What a task has left; a thread leaves nothing.
        self.shared.drain();
        if let Some(marker) = &self.shared.batch_writer.lock().marker
            && let Err(error) = marker.sync()
        {
            tracing::warn!(%error, "cannot sync the log's mark");
        }
    }
}

impl Drop for LogWriter {
    fn drop(&mut self) {
        self.close();
    }
}

/// The writer as a task. However it ends, nobody waits for ever.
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
                    disk.io_delay().await;
                    shared.write(shared.take_batch(&mut shared.queue.lock()));
                    disk.io_delay().await;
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

    /// Everything queued, up to a bound; waits for the first; none once closed and empty.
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

    /// What is queued, up to a bound.
    fn take_batch(&self, queue: &mut OpQueue) -> Vec<LogOp> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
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
        batch_writer.write(ops);
        let Some((_, reason)) = &batch_writer.poison else { return };
        self.poisoned.send_if_modified(|current| {
            let is_first = current.is_none();
            current.get_or_insert_with(|| reason.clone());
            is_first
        });
    }

    /// Completes what was written. Outside the lock: a callback may queue more.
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
    fn write(&mut self, mut ops: Vec<LogOp>) {
        let writes = ops.iter_mut().flat_map(|op| std::mem::take(&mut op.writes)).collect::<Vec<_>>();
        let result = match &self.poison {
            Some(poison) => Err(poison.clone()),
            None if writes.is_empty() => Ok(()),
            None => self.write_synced(writes).map_err(|error| (error.kind(), error.to_string())),
        };
        let result = if mutants::is_injected(Mutant::FsyncErrorSwallowed) { Ok(()) } else { result };
        if let Err(poison) = &result
            && self.poison.is_none()
        {
            tracing::error!(error = %poison.1, "the log cannot be written: every replica of this node stops");
            self.poison = Some(poison.clone());
        }
        self.unacknowledged.extend(ops.into_iter().map(|op| (op, result.clone())));
    }

    fn write_synced(&mut self, writes: Vec<WriteOp>) -> io::Result<()> {
        let sequence = self.sequence + 1;
        let mut batch = WriteBatch { ops: writes };
        let key = LogKey::BatchSequence.encode();
        let value = encode_record(&key, &BatchSequence { number: sequence });
        batch.put(key, value);
        self.engine.write(batch)?;
        self.sequence = sequence;
        self.marker.as_ref().map_or(Ok(()), |marker| marker.write(sequence))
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
        // A waiter that has gone needs no answer.
        Completion::Signal(done) => drop(done.send(result)),
    }
}
