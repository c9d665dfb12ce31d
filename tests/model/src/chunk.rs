//! The chunks of a shard move, which `GetShardsData` reads at the source and `InsertShards` installs at the
//! target.

use super::data::{CLIENTS, KEYS, Row, ShardData};
use super::mutation::MoveMutation;
use super::shard::{Cursor, Shard, ShardPhase};

/// A `GetShardsData` response.
///
/// Each base chunk holds one key, and the last one also holds the session rows. Each delta chunk holds one
/// change-log entry. Larger chunks need no modelling: one is equivalent to several small ones read from the
/// same state.
pub struct Chunk {
    /// The rows, by key. `None` means not included, and `Some(None)` is a tombstone.
    rows: [Option<Option<Row>>; KEYS],
    /// The session rows, by client. `None` means not included, and `Some(0)` is a removed row.
    sessions: [Option<u8>; CLIENTS],
    /// The cursor for the next request.
    pub next: Cursor,
    /// Whether this is the final chunk. Only the final chunk's `counter`, `time` and `floor` are installed.
    pub last: bool,
    counter: u8,
    time: u8,
    floor: u8,
}

impl Chunk {
    /// Reads the chunk at `cursor` from a replica in state `source`. Returns `None` if there is nothing to
    /// send yet.
    pub fn read(
        source: &Shard,
        cursor: Cursor,
        seal_requested: bool,
        mutation: Option<MoveMutation>,
    ) -> Option<Self> {
        let sealed = match source.phase {
            ShardPhase::BePulling { sealed } => {
                sealed || seal_requested && mutation == Some(MoveMutation::LastChunkBeforeSeal)
            }
            _ => false,
        };
        match cursor {
            Cursor::Base(index) => Some(Self::base(source, usize::from(index))),
            Cursor::Delta(after) => Self::delta(source, after, sealed, mutation),
        }
    }

    fn empty(source: &Shard, next: Cursor) -> Self {
        let ShardData { counter, time, floor, .. } = source.data;
        Self { rows: [None; KEYS], sessions: [None; CLIENTS], next, last: false, counter, time, floor }
    }

    fn base(source: &Shard, index: usize) -> Self {
        let next = if index + 1 < KEYS { Cursor::Base(index as u8 + 1) } else { Cursor::Delta(0) };
        let mut chunk = Self::empty(source, next);
        chunk.rows[index] = source.data.rows[index].map(Some);
        if index + 1 == KEYS {
            chunk.sessions = source.data.sessions.map(|seq| Some(seq).filter(|seq| *seq != 0));
        }
        chunk
    }

    fn delta(source: &Shard, after: u8, sealed: bool, mutation: Option<MoveMutation>) -> Option<Self> {
        let changes_after =
            |from: u8| source.change_log.iter().copied().filter(move |change_seq| *change_seq > from);
        if after > source.last_change_seq && !mutation.is_some_and(MoveMutation::uses_write_counter) {
            return None;
        }
        let Some(oldest) = changes_after(after).min() else {
            let mut chunk = Self::empty(source, Cursor::Delta(after));
            chunk.last = true;
            return sealed.then_some(chunk);
        };
        let newest = changes_after(after).max().unwrap_or(oldest);
        let next = if mutation == Some(MoveMutation::CursorSkipsChanges) { newest } else { oldest };
        let mut chunk = Self::empty(source, Cursor::Delta(next));
        chunk.last = sealed && changes_after(next).next().is_none();
        let items = source.change_log.iter().enumerate().filter(|(_, change_seq)| **change_seq == oldest);
        let items_max = if mutation == Some(MoveMutation::WriteSplitAcrossChunks) { 1 } else { usize::MAX };
        items.take(items_max).for_each(|(item, _)| chunk.include(source, item, mutation));
        Some(chunk)
    }

    fn include(&mut self, source: &Shard, item: usize, mutation: Option<MoveMutation>) {
        if item >= KEYS {
            self.sessions[item - KEYS] = Some(source.data.sessions[item - KEYS]);
        } else if source.data.rows[item].is_some() || mutation != Some(MoveMutation::NoTombstones) {
            self.rows[item] = Some(source.data.rows[item]);
        }
    }

    /// Installs the chunk into the target's copy of the shard.
    pub fn install(&self, data: &mut ShardData, mutation: Option<MoveMutation>) {
        for (row, new) in data.rows.iter_mut().zip(self.rows) {
            *row = new.unwrap_or(*row);
        }
        if mutation != Some(MoveMutation::SessionsNotCopied) {
            for (session, new) in data.sessions.iter_mut().zip(self.sessions) {
                *session = new.unwrap_or(*session);
            }
        }
        if !self.last {
            return;
        }
        if mutation != Some(MoveMutation::CounterNotCopied) {
            data.counter = data.counter.max(self.counter);
        }
        if mutation != Some(MoveMutation::TimeNotCopied) {
            data.time = data.time.max(self.time);
        }
        if mutation != Some(MoveMutation::FloorNotCopied) {
            data.floor = data.floor.max(self.floor);
        }
    }
}
