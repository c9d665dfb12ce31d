//! Writes the lines of an import in batches.
//!
//! ```text
//!   BatchWriter::write --> one queue and one task per shard --> one transaction per batch
//!           ^                                                           |
//!           '------------------------ outcomes <------------------------'
//! ```
//!
//! A batch has the lines of one shard, so it needs no two-phase commit, even while shards move. A shard has
//! one batch in flight, which keeps its lines in file order. The lines that arrive meanwhile form its next
//! batch, so batches grow with load and no line waits for more input.
//!
//! After a write has failed, the lines before it are still written, and the queued lines after it are not.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_client::{Client, ClientError, Code, ErrorKind, Op, Ops};
use flotilla_env::{Clock, SystemClock};
use flotilla_proto::kv_v1::Put;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_types::limits::{KEY_BYTES_MAX, TXN_BYTES_MAX, VALUE_BYTES_MAX};
use flotilla_types::{ShardId, shard_of_key};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, sleep};

use crate::lines::Line;
use crate::progress::Progress;

/// The maximum number of batches in flight.
pub const IN_FLIGHT_MAX: usize = 256;
/// The size of the queued and in-flight lines at which the import stops reading. More would hardly save
/// work, but other clients' writes would wait behind them.
const PENDING_BYTES: u64 = 2 * 1024 * 1024;
/// Large lines may exceed [`PENDING_BYTES`] up to this size, while fewer than [`IN_FLIGHT_MAX`] are pending.
const PENDING_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// What a line counts towards these sizes besides its key and value. It bounds the number of small lines.
const LINE_OVERHEAD_BYTES: u64 = 256;
/// The size at which a batch ends. Its last line may exceed it.
const BATCH_BYTES: u64 = PENDING_BYTES / 4;
const _: () = assert!(BATCH_BYTES as usize + KEY_BYTES_MAX + VALUE_BYTES_MAX <= TXN_BYTES_MAX);
/// How long a batch waits for disk space. An import outruns the compactions, whose temporary files can fill
/// a small disk for a while, and the scheduler needs time to move replicas off a full one.
const DISK_FULL_WAIT: Duration = Duration::from_secs(30);
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// What an import has written so far.
#[derive(Default)]
pub struct Totals {
    /// The number of acknowledged lines.
    pub lines: u64,
    /// The size of their keys and values.
    pub bytes: u64,
    /// The number of keys that were skipped, because they had expired.
    pub expired: u64,
}

/// Writes lines with a key and a value.
pub struct BatchWriter {
    task: ShardTask,
    shards: u32,
    /// The channels are bounded by the limits on pending lines.
    queues: HashMap<ShardId, UnboundedSender<Line>>,
    outcomes: UnboundedReceiver<(Line, Outcome)>,
    pending_lines: usize,
    pending_bytes: u64,
    pub progress: Progress,
    pub totals: Totals,
    /// The number and the error of the first line that could not be written.
    pub first_failure: Option<(u64, ClientError)>,
}

/// What has become of a line.
enum Outcome {
    Written,
    /// The line had expired, so it was skipped.
    Expired,
    Failed(Box<ClientError>),
    /// The line comes after one that has failed.
    Abandoned,
}

/// What the task of each shard needs.
#[derive(Clone)]
struct ShardTask {
    client: Client,
    /// The client has the same limit, but waiting for it there would use up a batch's timeout.
    in_flight: Arc<Semaphore>,
    /// The number of the first line that has failed, or `u64::MAX`.
    first_failed: Arc<AtomicU64>,
    outcomes: UnboundedSender<(Line, Outcome)>,
}

impl BatchWriter {
    pub fn new(client: Client, progress: Progress) -> Self {
        let shards = client.registry().shards;
        let (sender, outcomes) = unbounded_channel();
        let in_flight = Arc::new(Semaphore::new(IN_FLIGHT_MAX));
        let first_failed = Arc::new(AtomicU64::new(u64::MAX));
        Self {
            task: ShardTask { client, in_flight, first_failed, outcomes: sender },
            shards,
            queues: HashMap::new(),
            outcomes,
            pending_lines: 0,
            pending_bytes: 0,
            progress,
            totals: Totals::default(),
            first_failure: None,
        }
    }

    /// Queues `line`, and waits until there is capacity for another.
    pub async fn write(&mut self, line: Line) {
        self.pending_lines += 1;
        self.pending_bytes += charged_bytes(&line);
        let queue = self.queues.entry(shard_of_key(&line.key, self.shards)).or_insert_with(|| {
            let (queue, lines) = unbounded_channel();
            tokio::spawn(self.task.clone().run(lines));
            queue
        });
        queue.send(line).expect("a task runs until its queue is closed");
        while self.is_full() || !self.outcomes.is_empty() {
            self.record_outcome().await;
        }
    }

    /// Waits until every queued line has an outcome.
    pub async fn flush(&mut self) {
        while self.pending_lines > 0 {
            self.record_outcome().await;
        }
    }

    fn is_full(&self) -> bool {
        let limit = if self.pending_lines < IN_FLIGHT_MAX { PENDING_BYTES_MAX } else { PENDING_BYTES };
        self.pending_bytes >= limit
    }

    async fn record_outcome(&mut self) {
        let (line, outcome) = self.outcomes.recv().await.expect("this writer holds a sender");
        self.pending_lines -= 1;
        self.pending_bytes -= charged_bytes(&line);
        match outcome {
            Outcome::Written => {
                self.totals.lines += 1;
                self.totals.bytes += payload_bytes(&line);
            }
            Outcome::Expired => self.totals.expired += 1,
            Outcome::Failed(error)
                if self.first_failure.as_ref().is_none_or(|(first, _)| line.number < *first) =>
            {
                self.first_failure = Some((line.number, *error));
            }
            Outcome::Failed(_) | Outcome::Abandoned => {}
        }
        if self.outcomes.is_empty() {
            self.progress.set_label(format!("{} lines", self.totals.lines));
        }
        self.progress.advance(line.length);
    }
}

impl ShardTask {
    async fn run(self, mut queue: UnboundedReceiver<Line>) {
        let mut lines = Vec::new();
        while !lines.is_empty() || queue.recv_many(&mut lines, 1).await > 0 {
            let _permit = self.in_flight.acquire().await.expect("the semaphore is never closed");
            lines.extend(std::iter::from_fn(|| queue.try_recv().ok()));
            let rest = lines.split_off(batch_len(&lines));
            let batch = std::mem::replace(&mut lines, rest);
            for line in self.write(batch).await.unwrap_or_default() {
                self.write(vec![line]).await;
            }
        }
    }

    /// Writes `batch` atomically and reports the outcome of each line. If the cluster refuses several lines
    /// for good, it returns them instead, to be written one by one. That finds the line to blame, and
    /// succeeds if the values that they replace were only too large together.
    async fn write(&self, mut batch: Vec<Line>) -> Option<Vec<Line>> {
        let first_failed = self.first_failed.load(Ordering::Relaxed);
        let abandoned = batch.split_off(batch.partition_point(|line| line.number < first_failed));
        abandoned.into_iter().for_each(|line| self.report(line, Outcome::Abandoned));
        let started = Instant::now();
        let result = loop {
            let now_ms = SystemClock.now_ms();
            let expired =
                batch.extract_if(.., |line| line.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms));
            expired.for_each(|line| self.report(line, Outcome::Expired));
            let result = match batch.as_slice() {
                [] => return None,
                [line] => self.client.execute(operation(line, now_ms)).await.map(drop),
                lines => {
                    let ops: Vec<Op> = lines.iter().map(|line| operation(line, now_ms)).collect();
                    self.client.txn(Ops::from(ops)).await.map(drop)
                }
            };
            let is_full =
                result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Refused(Code::DiskFull));
            if !is_full || started.elapsed() >= DISK_FULL_WAIT {
                break result;
            }
            sleep(DISK_FULL_RETRY_DELAY).await;
        };
        match result {
            Ok(()) => batch.into_iter().for_each(|line| self.report(line, Outcome::Written)),
            Err(error) if batch.len() > 1 && !error.is_retryable() && !error.is_indeterminate() => {
                return Some(batch);
            }
            Err(error) => {
                let first = batch.remove(0);
                self.first_failed.fetch_min(first.number, Ordering::Relaxed);
                self.report(first, Outcome::Failed(Box::new(error)));
                batch.into_iter().for_each(|line| self.report(line, Outcome::Abandoned));
            }
        }
        None
    }

    fn report(&self, line: Line, outcome: Outcome) {
        // The receiver is gone only if the command is exiting.
        let _ = self.outcomes.send((line, outcome));
    }
}

/// Returns how many of `lines` form the next batch. It has each key once, because watchers see only the last
/// write of a transaction to a key.
fn batch_len(lines: &[Line]) -> usize {
    let mut keys = HashSet::with_capacity(lines.len());
    let mut bytes = 0;
    for (index, line) in lines.iter().enumerate() {
        if bytes >= BATCH_BYTES || !keys.insert(&line.key[..]) {
            return index;
        }
        bytes += charged_bytes(line);
    }
    lines.len()
}

/// Returns the write for `line`, which has not expired at `now_ms`.
fn operation(line: &Line, now_ms: u64) -> Op {
    let ttl_ms = line.expires_at_ms.map_or(0, |at_ms| at_ms - now_ms);
    let put = Put { key: line.key.clone(), value: line.value.clone(), ttl_ms, ..Put::default() };
    Op { kind: Some(Kind::Put(put)) }
}

fn payload_bytes(line: &Line) -> u64 {
    (line.key.len() + line.value.len()) as u64
}

fn charged_bytes(line: &Line) -> u64 {
    payload_bytes(line) + LINE_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_ends_at_its_size_or_before_a_repeated_key() {
        let len = |keys: &[&'static str], value_bytes: u64| {
            let value = bytes::Bytes::from(vec![0; value_bytes as usize]);
            let line = |key: &&'static str| {
                let key = (*key).into();
                Line { number: 1, length: 1, key, value: value.clone(), expires_at_ms: None, command: None }
            };
            batch_len(&keys.iter().map(line).collect::<Vec<_>>())
        };
        assert_eq!(len(&["a", "b", "c"], 1), 3);
        assert_eq!(len(&["a", "b", "a", "c"], 1), 2);
        assert_eq!(len(&["a", "b", "c"], BATCH_BYTES / 2), 2);
        assert_eq!(len(&["a", "b"], 2 * BATCH_BYTES), 1);
    }
}
