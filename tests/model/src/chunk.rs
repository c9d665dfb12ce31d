//! What GetShardsData reads and InsertShards installs.

use super::data::{CLIENTS, KEYS, Row, ShardData};
use super::mutation::MoveMutation;
use super::shard::{Cursor, Shard, ShardPhase};

/// An answer of the old owner. Each base chunk holds one key, the last also the lanes; each delta chunk one change.
/// (Larger chunks are the same as several read from one state.)
pub struct Chunk {
    /// Keys included; `None` inside is a tombstone.
    rows: [Option<Option<Row>>; KEYS],
    /// Lanes included; 0 is a lane whose row is gone.
    lanes: [Option<u8>; CLIENTS],
    /// Where the copy goes on.
    pub next: Cursor,
    /// Whether nothing can follow; the three below count then.
    pub last: bool,
    counter: u8,
    time: u8,
    floor: u8,
}

impl Chunk {
    /// What a replica in state `source` answers; `None` when there is nothing new for this cursor.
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
        Self { rows: [None; KEYS], lanes: [None; CLIENTS], next, last: false, counter, time, floor }
    }

    fn base(source: &Shard, index: usize) -> Self {
        let next = if index + 1 < KEYS { Cursor::Base(index as u8 + 1) } else { Cursor::Delta(0) };
        let mut chunk = Self::empty(source, next);
        chunk.rows[index] = source.data.rows[index].map(Some);
        if index + 1 == KEYS {
            chunk.lanes = source.data.lanes.map(|seq| Some(seq).filter(|seq| *seq != 0));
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
            self.lanes[item - KEYS] = Some(source.data.lanes[item - KEYS]);
        } else if source.data.rows[item].is_some() || mutation != Some(MoveMutation::NoTombstones) {
            self.rows[item] = Some(source.data.rows[item]);
        }
    }

    /// Puts the chunk into the new owner's data.
    pub fn install(&self, data: &mut ShardData, mutation: Option<MoveMutation>) {
        for (row, new) in data.rows.iter_mut().zip(self.rows) {
            *row = new.unwrap_or(*row);
        }
        if mutation != Some(MoveMutation::SessionsNotCopied) {
            for (lane, new) in data.lanes.iter_mut().zip(self.lanes) {
                *lane = new.unwrap_or(*lane);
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
