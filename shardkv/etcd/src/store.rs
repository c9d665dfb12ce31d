//! One keyspace during one request: its stored rows, overlaid by the changes that the request has staged.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::{Keyspace, Response, response};
use flotilla_types::keys::pages_prefix;
use flotilla_types::{EngineError, slot_of_key};
use prost::Message;

use crate::layout::{Header, PREFIX_BYTES, Position, Tag, decode};
use crate::rows::{Change, Changes, Row, Rows, Stored};

/// A row that a request has changed.
struct Staged {
    value: Option<Bytes>,
    expires_at_ms: u64,
    stored: Stored,
}

/// What a request has read.
#[derive(Clone, Copy, Default)]
pub(crate) struct Work {
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
    /// Each costs a seek, even if it finds no row.
    pub(crate) scans: usize,
}

pub(crate) struct Store<'a> {
    rows: &'a dyn Rows,
    /// The key of the header row.
    pub(crate) key: Bytes,
    pub(crate) generation: u128,
    prefix: Vec<u8>,
    pub(crate) header: Header,
    /// The header before the request, unless the request creates it.
    stored_header: Option<Header>,
    staged: BTreeMap<Bytes, Staged>,
    /// The number of changes that the request has made under its revision.
    pub(crate) next_sub: u32,
    pub(crate) time_ms: u64,
    work: Cell<Work>,
}

impl<'a> Store<'a> {
    /// Returns a keyspace that has no rows yet.
    pub(crate) fn new(
        rows: &'a dyn Rows,
        key: &Bytes,
        generation: u128,
        header: Header,
        time_ms: u64,
    ) -> Self {
        Self {
            rows,
            key: key.clone(),
            generation,
            prefix: pages_prefix(slot_of_key(key), generation),
            header,
            stored_header: None,
            staged: BTreeMap::new(),
            next_sub: 0,
            time_ms,
            work: Cell::default(),
        }
    }

    /// Opens the keyspace with the header row `key`, if it exists.
    pub(crate) fn open(rows: &'a dyn Rows, key: &Bytes, time_ms: u64) -> Result<Option<Self>, EngineError> {
        let Some(row) = rows.get(key)? else { return Ok(None) };
        let (generation, header) = Header::from_row(&row.value)?;
        let stored_header = Some(header.clone());
        Ok(Some(Self { stored_header, ..Self::new(rows, key, generation, header, time_ms) }))
    }

    /// Opens the keyspace that the row `key` belongs to, unless it has been deleted.
    pub(crate) fn open_owner(
        rows: &'a dyn Rows,
        key: &[u8],
        time_ms: u64,
    ) -> Result<Option<Self>, EngineError> {
        let Some(prefix) = key.get(..PREFIX_BYTES) else { return Ok(None) };
        let Some(owner) = rows.get(&[prefix, &[Tag::Owner as u8]].concat())? else { return Ok(None) };
        Ok(Self::open(rows, &owner.value, time_ms)?.filter(|store| store.prefix == prefix))
    }

    pub(crate) fn describe(&self) -> Keyspace {
        self.header.describe(self.generation)
    }

    /// Returns the key of a row: the prefix, `tag` and then `parts`.
    pub(crate) fn row_key(&self, tag: Tag, parts: &[&[u8]]) -> Vec<u8> {
        let mut key =
            Vec::with_capacity(PREFIX_BYTES + 1 + parts.iter().map(|part| part.len()).sum::<usize>());
        key.extend_from_slice(&self.prefix);
        key.push(tag as u8);
        parts.iter().for_each(|part| key.extend_from_slice(part));
        key
    }

    pub(crate) fn record_key(&self, position: Position) -> Vec<u8> {
        self.row_key(Tag::Record, &[&position.revision.to_be_bytes(), &position.sub.to_be_bytes()])
    }

    /// Returns the key after all rows with `tag`.
    pub(crate) fn end_of(&self, tag: Tag) -> Vec<u8> {
        [&self.prefix[..], &[tag as u8 + 1]].concat()
    }

    pub(crate) fn work(&self) -> Work {
        self.work.get()
    }

    fn count_read(&self, rows: usize, bytes: usize) {
        let work = self.work.get();
        self.work.set(Work { rows: work.rows + rows, bytes: work.bytes + bytes, ..work });
    }

    /// Returns a row. A staged one has no version yet.
    pub(crate) fn get_row(&self, key: &[u8]) -> Result<Option<Row>, EngineError> {
        if let Some(Staged { value, expires_at_ms, .. }) = self.staged.get(key) {
            self.count_read(0, value.as_ref().map_or(0, Bytes::len));
            return Ok(value.clone().map(|value| Row { value, version: 0, expires_at_ms: *expires_at_ms }));
        }
        let row = self.rows.get(key)?;
        self.count_read(1, row.as_ref().map_or(0, |row| row.value.len()));
        Ok(row)
    }

    pub(crate) fn get<T: Message + Default>(&self, key: &[u8]) -> Result<Option<T>, EngineError> {
        self.get_row(key)?.map(|row| decode(row.value)).transpose()
    }

    /// Returns the rows in `start..end`, whose keys lack the prefix and the tag. `start` is below `end`.
    pub(crate) fn scan(
        &self,
        start: Vec<u8>,
        end: Vec<u8>,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), EngineError>> + '_ {
        let work = self.work.get();
        self.work.set(Work { scans: work.scans + 1, ..work });
        let mut stored = self.rows.scan(&start, &end).peekable();
        let mut staged = self.staged.range(Bytes::from(start)..Bytes::from(end)).peekable();
        let merged = std::iter::from_fn(move || {
            loop {
                let is_next = |(key, _): &(&Bytes, &Staged)| match stored.peek() {
                    Some(row) => row.as_ref().is_ok_and(|row| **key <= row.0),
                    None => true,
                };
                let Some((key, change)) = staged.next_if(is_next) else { return stored.next() };
                stored.next_if(|row| row.as_ref().is_ok_and(|row| row.0 == *key));
                if let Some(value) = &change.value {
                    return Some(Ok((key.clone(), value.clone())));
                }
            }
        });
        merged.map(|row| {
            let (key, value) = row?;
            self.count_read(1, key.len() + value.len());
            Ok((key.slice(PREFIX_BYTES + 1..), value))
        })
    }

    /// Stages a row. `stored` is what it replaces, in the view of this request.
    pub(crate) fn put(&mut self, key: Vec<u8>, value: impl Into<Bytes>, stored: Stored) {
        self.stage(key, Staged { value: Some(value.into()), expires_at_ms: 0, stored });
    }

    /// Stages a row that is due after `delay_ms`.
    pub(crate) fn put_due(&mut self, key: Vec<u8>, value: Vec<u8>, delay_ms: u64) {
        let expires_at_ms = self.time_ms.saturating_add(delay_ms).max(1);
        self.stage(key, Staged { value: Some(value.into()), expires_at_ms, stored: Stored::Unknown });
    }

    pub(crate) fn delete(&mut self, key: Vec<u8>, stored: Stored) {
        self.stage(key, Staged { value: None, expires_at_ms: 0, stored });
    }

    fn stage(&mut self, key: Vec<u8>, row: Staged) {
        match self.staged.entry(key.into()) {
            Entry::Vacant(entry) => drop(entry.insert(row)),
            Entry::Occupied(entry) if entry.get().stored == Stored::Absent && row.value.is_none() => {
                entry.remove();
            }
            Entry::Occupied(mut entry) => drop(entry.insert(Staged { stored: entry.get().stored, ..row })),
        }
    }

    /// Ends a request that has succeeded.
    pub(crate) fn respond(self, kind: Option<response::Kind>) -> (Response, Changes) {
        (Response { keyspace: Some(self.describe()), kind }, self.finish())
    }

    /// Returns all that the request has changed.
    pub(crate) fn finish(mut self) -> Changes {
        let mut header = None;
        if self.stored_header.as_ref() != Some(&self.header) {
            self.start_timers();
            header = Some((self.key, Some(self.header.to_row(self.generation))));
        }
        let change =
            |(key, Staged { value, expires_at_ms, stored })| Change { key, value, expires_at_ms, stored };
        Changes { header, rows: self.staged.into_iter().map(change).collect() }
    }
}
