//! One replica's part of the shared log.
//!
//! The hard state, the log bounds and the newest entries are kept in memory. Every change is also queued for
//! the [writer](super::writer), which persists it in the node's log database.
//!
//! - A change updates memory and queues its writes under one lock, so the disk sees changes in the same
//!   order.
//! - Every entry that is not durable yet is in the entry cache. Only durable entries are evicted.
//! - A read from the database is retried if the log was truncated or purged in the meantime, so it never
//!   mixes entries from before and after that change.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use flotilla_env::failpoints::Failpoints;
use flotilla_proto::raft_v1 as pb;
use flotilla_resources::blocking::blocking_if;
use flotilla_types::WriteOp;
use flotilla_types::mutants::{self, Mutant};
use parking_lot::Mutex;

use super::engine::LogEngine;
use super::entry_cache::{ENTRY_OVERHEAD_BYTES, EntryCache};
use super::keys::LogKey;
use super::record::{ForcedRecovery, ReplicaLogRecord, decode_record, encode_record};
use super::writer::{Completion, LogOp, LogWriter};
use crate::code_probe;
use crate::convert;
use crate::error::StoreError;
use crate::ids::ReplicaId;
use crate::log_size::{LogSize, ReplicaShare};
use crate::raft_types::{Entry, LogId, Payload, Vote};

/// The default size limit of one read from the log.
pub(crate) const READ_BYTES_MAX: usize = 1024 * 1024;
/// Deleting more entries than this writes one range tombstone instead of a point tombstone per entry.
const POINT_DELETES_MAX: u64 = 64;
/// A sideloaded SST counts toward the snapshot threshold with its size divided by this.
///
/// An early snapshot gains little: the data database shares the SST's file, so purging the entry frees no
/// space, and applying the entry again is cheap. Each snapshot, however, must hard-link and open every SST of
/// the database.
const SST_BYTES_DIVISOR: usize = 32;

/// How long a replica must have been idle before it spends a write on the commit index alone.
pub(crate) const COMMIT_IDLE_TIME: std::time::Duration = std::time::Duration::from_millis(200);

/// One replica's log. Shared by openraft's tasks.
pub(crate) struct ReplicaLog {
    id: ReplicaId,
    engine: Arc<dyn LogEngine>,
    pub writer: Arc<LogWriter>,
    entry_cache_bytes_max: usize,
    state: Mutex<ReplicaLogState>,
    /// The sequence number of this replica's last durable operation. Set by the log writer.
    durable_sequence: Arc<AtomicU64>,
    pub faults: Failpoints,
    /// The replica's part of the node's budgets. It counts the bytes appended since the last snapshot.
    pub share: ReplicaShare,
}

#[derive(Default)]
struct ReplicaLogState {
    /// Whether `committed` has changed since the last queued operation.
    is_commit_unsaved: bool,
    /// When `committed` last changed.
    committed_at: Option<tokio::time::Instant>,
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    last: Option<LogId>,
    forced: Option<ForcedRecovery>,
    entry_cache: EntryCache,
    /// The first index, if the log does not start right after `purged`. Raft never leaves such a gap, but
    /// openraft's storage test suite does.
    first_index: u64,
    /// The sequence number of the last queued operation.
    op_sequence: u64,
    /// Incremented by every truncation and purge, so that a concurrent read can detect them.
    generation: u64,
    /// Bytes appended since the last [`ReplicaLog::take_recent_bytes`], with SSTs at their full size.
    recent_bytes: u64,
    /// The earlier snapshot intervals that are not fully purged. Each is the index after the interval's last
    /// entry, and the bytes appended in the interval.
    snapshot_spans: VecDeque<(u64, u64)>,
    /// The index and size of each sideloaded SST that was appended since the restart and is still in the log.
    ssts: VecDeque<(u64, u64)>,
}

/// A copy of a replica's hard state and log bounds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogBounds {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
}

impl ReplicaLog {
    /// Loads the replica's state from `engine`. An unknown replica starts with an empty log.
    ///
    /// # Errors
    /// Fails with [`StoreError::Corrupt`] if the state record, the first entry or the last entry is corrupt
    /// or inconsistent, and with [`StoreError::Io`] if they cannot be read.
    pub fn open(
        id: ReplicaId,
        engine: Arc<dyn LogEngine>,
        writer: Arc<LogWriter>,
        entry_cache_bytes_max: usize,
    ) -> Result<Self, StoreError> {
        let stored =
            read_log_record(&*engine, id).map_err(|error| StoreError::from_io(log_name(id), error))?;
        let stored = stored.unwrap_or_default();
        let state = ReplicaLogState {
            vote: stored.vote.as_ref().map(convert::vote_from_pb),
            committed: stored.committed.as_ref().map(convert::log_id_from_pb),
            purged: stored.purged.as_ref().map(convert::log_id_from_pb),
            last: stored.last.as_ref().map(convert::log_id_from_pb),
            forced: stored.forced,
            ..ReplicaLogState::default()
        };
        let state = state.into();
        let durable_sequence = Arc::default();
        let faults = Failpoints::none();
        let share = Arc::<LogSize>::default().add_replica();
        let log = Self { id, engine, writer, entry_cache_bytes_max, state, durable_sequence, faults, share };
        log.verify_bounds()?;
        Ok(log)
    }

    /// Checks that the first and last entries named by the state record exist.
    fn verify_bounds(&self) -> Result<(), StoreError> {
        let LogBounds { purged, last, .. } = self.bounds();
        let first = next_index(&purged);
        let end = next_index(&last);
        if first >= end {
            return Ok(());
        }
        let corrupt = |detail: String| StoreError::corrupt(log_name(self.id), detail);
        for index in [first, end - 1] {
            let found = self.read(index..index + 1, usize::MAX);
            let found = found.map_err(|error| StoreError::from_io(log_name(self.id), error))?;
            let found = found.last().map(|entry| entry.log_id);
            if found.is_none() || (index == end - 1 && found != last) {
                return Err(corrupt(format!(
                    "found {found:?} at index {index}, but the log should end at {last:?}"
                )));
            }
        }
        Ok(())
    }

    pub fn bounds(&self) -> LogBounds {
        let state = self.state.lock();
        LogBounds { vote: state.vote, committed: state.committed, purged: state.purged, last: state.last }
    }

    /// Returns the index after the last entry.
    pub fn next_index(&self) -> u64 {
        next_index(&self.state.lock().last)
    }

    /// Returns how many of this replica's writes have become durable since it was opened.
    pub fn durable_writes(&self) -> u64 {
        self.durable_sequence.load(Ordering::Acquire)
    }

    /// Returns whether a write of this replica is not durable yet.
    pub fn has_pending_writes(&self) -> bool {
        self.state.lock().op_sequence > self.durable_writes()
    }

    /// Returns the corruption error for an entry that should be in the log but is not.
    pub fn missing_entry_error(&self, index: u64) -> io::Error {
        let message = format!("entry {index} is missing from the Raft log of replica {}", self.id);
        io::Error::new(io::ErrorKind::InvalidData, message)
    }

    /// Durably writes the replica's state record, which lists the replica in the log database.
    pub async fn register(&self) -> io::Result<()> {
        let ops = vec![self.state.lock().to_write_op(self.id)];
        self.writer.write(ops).await
    }

    /// Saves the vote, and returns once it is durable.
    ///
    /// If the term and the candidate are unchanged, the vote only records that this candidate has won. Safety
    /// does not depend on that flag, so it is written with the next batch, which holds the new leader's first
    /// entry. An fsync of its own would lengthen every failover, because all clients wait for that entry.
    pub async fn save_vote(&self, vote: Vote) -> io::Result<()> {
        let (done, receiver) = tokio::sync::oneshot::channel();
        {
            let mut state = self.state.lock();
            let previous = state.vote.replace(vote);
            let is_same_vote = previous.is_some_and(|previous| previous.leader_id == vote.leader_id);
            if is_same_vote || mutants::is_injected(Mutant::VoteNotSynced) {
                return Ok(());
            }
            self.submit(&mut state, Vec::new(), Completion::Signal(done));
        }
        receiver.await.unwrap_or_else(|_| Err(io::Error::other("the Raft log writer has stopped")))
    }

    /// Updates the commit index in memory. It is persisted with the replica's next write, or by
    /// [`Self::persist_committed_after`].
    ///
    /// A leader queues the first commit after an idle time at once, without waiting for it. If the leader is
    /// killed right after it has acknowledged that write, it can then still detect its
    /// [loss](crate::group::divergence).
    pub fn save_committed(&self, committed: Option<LogId>) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.committed, committed) == committed {
            return;
        }
        state.is_commit_unsaved = true;
        let now = tokio::time::Instant::now();
        let was_idle = state.committed_at.replace(now).is_some_and(|at| now - at >= COMMIT_IDLE_TIME);
        let is_leader = state.vote.is_some_and(|vote| vote.leader_id.voted_for == self.id.member);
        if was_idle && is_leader && committed <= state.last {
            self.submit(&mut state, Vec::new(), Completion::None);
        }
    }

    /// Returns once the commit index has been queued for the disk. Queues it itself if no other write does so
    /// for the time `idle`.
    pub async fn persist_committed_after(&self, idle: std::time::Duration) {
        let unsaved_at = |state: &ReplicaLogState| state.is_commit_unsaved.then_some(state.op_sequence);
        loop {
            let Some(sequence) = unsaved_at(&self.state.lock()) else { return };
            tokio::time::sleep(idle).await;
            let mut state = self.state.lock();
            if state.op_sequence == sequence {
                self.submit(&mut state, Vec::new(), Completion::None);
            }
        }
    }

    /// Appends `entries`, which are readable immediately. Completes `done` once they are durable.
    pub fn append(&self, entries: impl IntoIterator<Item = Entry>, mut done: Completion) {
        if mutants::is_injected(Mutant::LogNotSynced) {
            done = done.mutant_complete_early();
        }
        let mut ops = Vec::new();
        let mut cached = Vec::new();
        let mut appended_bytes = 0;
        for mut entry in entries {
            let key = LogKey::Entry(self.id, entry.log_id.index).encode();
            let mut stored = convert::entry_to_pb(&entry);
            let sst_bytes = stored.sst.len();
            let is_large = matches!(&entry.payload, Payload::Normal(commands) if commands.is_large());
            let sideloaded = match &mut stored.payload {
                Some(pb::entry::Payload::Commands(batch)) if is_large => std::mem::take(batch),
                _ => std::mem::take(&mut stored.sst),
            };
            let large_bytes = if is_large { sideloaded.len() } else { 0 };
            if !sideloaded.is_empty() {
                self.writer.large_work_bytes.fetch_max(large_bytes, Ordering::Relaxed);
                stored.sst_crc32c = Some(blocking_if(is_large, || crc32c::crc32c(&sideloaded)));
                ops.push(WriteOp::Put { key: self.sst_key(&entry.log_id).into(), value: sideloaded });
            }
            let value = encode_record(&key, &stored);
            appended_bytes += value.len() + large_bytes + sst_bytes / SST_BYTES_DIVISOR;
            // A follower's entry is a slice of a message with the entries of many groups. In the cache, it
            // would keep that whole message in memory.
            if let Payload::Normal(commands) = &mut entry.payload
                && commands.batch.len() <= READ_BYTES_MAX
            {
                commands.batch = Bytes::copy_from_slice(&commands.batch);
            }
            cached.push((entry, value.len() + large_bytes + sst_bytes, sst_bytes));
            ops.push(WriteOp::Put { key: key.into(), value });
        }
        let mut state = self.state.lock();
        let op_sequence = state.op_sequence + 1;
        if let Some((entry, ..)) = cached.first()
            && entry.log_id.index > next_index(&state.last)
        {
            state.first_index = entry.log_id.index;
        }
        self.share.add_appended_bytes(appended_bytes as u64);
        for (entry, bytes, sst_bytes) in cached {
            state.ssts.extend((sst_bytes > 0).then_some((entry.log_id.index, sst_bytes as u64)));
            state.last = Some(entry.log_id);
            state.recent_bytes += bytes as u64;
            state.entry_cache.push(entry, bytes + ENTRY_OVERHEAD_BYTES, op_sequence);
        }
        self.submit(&mut state, ops, done);
    }

    /// Returns the size of the largest large entry that the node has appended since the last call, or 0.
    pub fn take_large_work_bytes(&self) -> usize {
        self.writer.large_work_bytes.swap(0, Ordering::Relaxed)
    }

    /// Evicts the entries that exceed the cache's limit and have become durable since the last write. A large
    /// entry would otherwise stay in memory until the replica writes again.
    pub fn trim_entry_cache(&self) {
        self.evict(&mut self.state.lock());
    }

    fn evict(&self, state: &mut ReplicaLogState) {
        state.entry_cache.evict(self.entry_cache_limit(), self.durable_sequence.load(Ordering::Acquire));
    }

    /// Returns the latest recovery that forced the membership. It is all zeros if there was none.
    pub fn forced_recovery(&self) -> ForcedRecovery {
        self.state.lock().forced.unwrap_or_default()
    }

    /// Appends `entries`, and saves `vote` and `forced` in the same atomic write. Raft must not be running.
    pub async fn append_forced(
        &self,
        entries: Vec<Entry>,
        vote: Vote,
        forced: ForcedRecovery,
    ) -> io::Result<()> {
        {
            let mut state = self.state.lock();
            state.vote = Some(vote);
            state.forced = Some(forced);
        }
        let (done, receiver) = tokio::sync::oneshot::channel();
        self.append(entries, Completion::Signal(done));
        receiver.await.unwrap_or_else(|_| Err(io::Error::other("the Raft log writer has stopped")))
    }

    /// Waits until the appended entry at `index` is durable. An empty write serves as a barrier in the queue.
    pub async fn wait_durable(&self, index: u64) -> io::Result<()> {
        let is_pending = self.state.lock().entry_cache.op_sequence(index)
            > Some(self.durable_sequence.load(Ordering::Acquire));
        if is_pending { self.writer.write(Vec::new()).await } else { Ok(()) }
    }

    /// Removes the entries after `last`.
    pub fn truncate_after(&self, last: Option<LogId>) {
        let mut state = self.state.lock();
        let first = next_index(&last).max(next_index(&state.purged));
        let end = next_index(&state.last);
        let ops = self.delete_ops(first..end);
        state.entry_cache.truncate(first);
        state.ssts.retain(|(index, _)| *index < first);
        if first < end {
            state.last = last.max(state.purged);
        }
        state.generation += 1;
        self.submit(&mut state, ops, Completion::None);
    }

    /// Removes the entries up to and including `upto`, which may be beyond the end of the log.
    pub fn purge(&self, upto: LogId) {
        let mut state = self.state.lock();
        let first = next_index(&state.purged);
        let end = (upto.index + 1).min(next_index(&state.last));
        let ops = self.delete_ops(first..end);
        state.entry_cache.purge(upto.index);
        state.ssts.retain(|(index, _)| *index > upto.index);
        state.snapshot_spans.retain(|(end, _)| *end > upto.index + 1);
        if next_index(&state.last) <= upto.index {
            state.last = Some(upto);
        }
        state.purged = Some(upto);
        state.generation += 1;
        self.submit(&mut state, ops, Completion::None);
        drop(state);
        self.faults.hit(code_probe::LOG_PURGED);
    }

    fn sst_key(&self, id: &LogId) -> Vec<u8> {
        LogKey::Sst(self.id, id.index, id.leader_id.term).encode()
    }

    fn delete_ops(&self, range: Range<u64>) -> Vec<WriteOp> {
        let key = |index| LogKey::Entry(self.id, index).encode().into();
        let sst_key = |index| LogKey::Sst(self.id, index, 0).encode().into();
        let delete_ssts = WriteOp::DeleteRange { start: sst_key(range.start), end: sst_key(range.end) };
        match range.end.saturating_sub(range.start) {
            0 => Vec::new(),
            1..=POINT_DELETES_MAX => {
                let entries = range.map(|index| WriteOp::Delete { key: key(index) });
                entries.chain([delete_ssts]).collect()
            }
            _ => vec![WriteOp::DeleteRange { start: key(range.start), end: key(range.end) }, delete_ssts],
        }
    }

    /// Queues `ops` together with the updated state record. Taking `state` ensures that the caller holds the
    /// lock.
    fn submit(&self, state: &mut ReplicaLogState, mut ops: Vec<WriteOp>, done: Completion) {
        state.op_sequence += 1;
        state.is_commit_unsaved = false;
        ops.push(state.to_write_op(self.id));
        self.writer.submit(LogOp {
            writes: ops,
            done,
            durable: Some((self.durable_sequence.clone(), state.op_sequence)),
        });
        self.evict(state);
    }

    /// Returns the entries in `range`, up to about `bytes_max` in total. The first entry is returned even if
    /// it exceeds that limit. `range` is clamped to the bounds of the log.
    ///
    /// Blocks on the disk if the range starts before the entry cache. Such a read stops where the cache
    /// starts, unless `bytes_max` is `usize::MAX`.
    pub fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        loop {
            let (generation, range, cache_start) = {
                let state = self.state.lock();
                let start = range.start.max(next_index(&state.purged)).max(state.first_index);
                let end = range.end.min(next_index(&state.last));
                if start >= end {
                    return Ok(Vec::new());
                }
                match state.entry_cache.first_index() {
                    Some(first) if first <= start => {
                        return Ok(state.entry_cache.range(start, end, bytes_max));
                    }
                    first => (state.generation, start..end, first.unwrap_or(end).min(end)),
                }
            };
            let read =
                crate::blocking::blocking(|| self.read_from_engine(range.start..cache_start, bytes_max));
            if self.state.lock().generation != generation {
                continue;
            }
            let entries = read?;
            let reached = entries.last().map_or(range.start, |entry| entry.log_id.index + 1);
            if reached < cache_start || cache_start == range.end || bytes_max != usize::MAX {
                return Ok(entries);
            }
            return Ok(entries.into_iter().chain(self.read(cache_start..range.end, bytes_max)?).collect());
        }
    }

    fn read_from_engine(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let start = LogKey::Entry(self.id, range.start).encode();
        let end = LogKey::Entry(self.id, range.end).encode();
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut full = false;
        self.engine.scan(&start, &end, &mut |key, value| {
            bytes += value.len();
            full = bytes > bytes_max && !entries.is_empty();
            if !full {
                let mut stored = decode_record::<pb::Entry>(key, &Bytes::copy_from_slice(value))?;
                if let Some(crc) = stored.sst_crc32c.take() {
                    let sideloaded = self.read_sst(stored.log_id.as_ref(), crc)?;
                    bytes += sideloaded.len();
                    match &mut stored.payload {
                        Some(pb::entry::Payload::Commands(batch)) if batch.is_empty() => *batch = sideloaded,
                        _ => stored.sst = sideloaded,
                    }
                }
                let entry = convert::entry_from_pb(stored)
                    .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
                let expected = range.start + entries.len() as u64;
                if entry.log_id.index != expected {
                    return Err(self.missing_entry_error(expected));
                }
                entries.push(entry);
            }
            Ok(!full)
        })?;
        let reached = range.start + entries.len() as u64;
        if !full && reached < range.end {
            return Err(self.missing_entry_error(reached));
        }
        Ok(entries)
    }

    /// Reads an entry's sideloaded SST and verifies it against the checksum stored in the entry.
    fn read_sst(&self, id: Option<&pb::LogId>, crc: u32) -> io::Result<Bytes> {
        let id = convert::log_id_from_pb(id.unwrap_or(&pb::LogId::default()));
        let sst = self.engine.get(&self.sst_key(&id))?.ok_or_else(|| self.missing_entry_error(id.index))?;
        if crc32c::crc32c(&sst) != crc {
            let message =
                format!("the SST of log entry {} of replica {} fails its checksum", id.index, self.id);
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        Ok(sst)
    }

    /// Returns the bytes appended since the last [`ReplicaLog::reset_appended_bytes`], or since the replica
    /// was opened. SST sizes are divided by [`SST_BYTES_DIVISOR`].
    pub fn appended_bytes(&self) -> u64 {
        self.share.appended_bytes()
    }

    /// Returns the bytes appended since the previous call.
    pub fn take_recent_bytes(&self) -> u64 {
        std::mem::take(&mut self.state.lock().recent_bytes)
    }

    /// Starts a new snapshot interval.
    pub fn reset_appended_bytes(&self) {
        let mut state = self.state.lock();
        let span = (next_index(&state.last), self.share.take_appended_bytes());
        state.snapshot_spans.push_back(span);
    }

    /// Estimates the size of the log after `index`, rounded up to whole snapshot intervals. Counts only
    /// entries appended since the replica was opened. SST sizes are divided by [`SST_BYTES_DIVISOR`].
    pub fn bytes_after(&self, index: u64) -> u64 {
        let state = self.state.lock();
        let snapshot_spans = state.snapshot_spans.iter().filter(|(end, _)| *end > index + 1);
        self.appended_bytes() + snapshot_spans.map(|(_, bytes)| bytes).sum::<u64>()
    }

    /// Estimates the size of the whole log like [`ReplicaLog::bytes_after`], but adds the full size of its
    /// SSTs.
    pub fn stored_bytes(&self) -> u64 {
        let sst_bytes: u64 = self.state.lock().ssts.iter().map(|(_, bytes)| bytes).sum();
        self.bytes_after(0) + sst_bytes
    }

    /// Returns the size of the entry cache.
    pub fn entry_cache_bytes(&self) -> usize {
        self.state.lock().entry_cache.bytes()
    }

    /// Returns the lower of this replica's and the node's limit on the entry cache.
    fn entry_cache_limit(&self) -> usize {
        self.entry_cache_bytes_max.min(self.writer.entry_cache_bytes_max())
    }

    /// Returns the index up to which to purge so that at most `count` entries and about `bytes` remain.
    /// Returns `None` if the whole log is within those limits.
    pub fn purge_limit(&self, count: u64, bytes: usize) -> Option<u64> {
        let state = self.state.lock();
        let by_count = next_index(&state.last).saturating_sub(count);
        // Only cached entries have a known size, so a byte limit as large as the cache would never apply.
        state
            .entry_cache
            .suffix_start(bytes.min(self.entry_cache_limit() / 2))
            .unwrap_or(0)
            .max(by_count)
            .checked_sub(1)
    }
}

impl ReplicaLogState {
    fn to_write_op(&self, id: ReplicaId) -> WriteOp {
        let key = LogKey::State(id).encode();
        let state = ReplicaLogRecord {
            vote: self.vote.as_ref().map(convert::vote_to_pb),
            committed: self.committed.as_ref().map(convert::log_id_to_pb),
            purged: self.purged.as_ref().map(convert::log_id_to_pb),
            last: self.last.as_ref().map(convert::log_id_to_pb),
            forced: self.forced,
        };
        let value = encode_record(&key, &state);
        WriteOp::Put { key: key.into(), value }
    }
}

/// Reads a replica's state record. Returns `None` if the replica is not in this log database.
pub(crate) fn read_log_record(engine: &dyn LogEngine, id: ReplicaId) -> io::Result<Option<ReplicaLogRecord>> {
    let key = LogKey::State(id).encode();
    engine.get(&key)?.map(|stored| decode_record(&key, &stored)).transpose()
}

/// Returns the index after `id`, or 0 for `None`.
pub(crate) fn next_index(id: &Option<LogId>) -> u64 {
    id.as_ref().map_or(0, |id| id.index + 1)
}

fn log_name(id: ReplicaId) -> String {
    format!("the Raft log of replica {id}")
}
