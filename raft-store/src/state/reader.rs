//! Reading what RocksDB has of a data database.

use bytes::Bytes;
use flotilla_types::engine::{Row, Rows};
use flotilla_types::{EngineError, Reader};
use rocksdb::{Direction, IteratorMode, ReadOptions, Snapshot};

use super::view::Failure;
use crate::rocks::rocks_engine;

/// The rows of one moment.
pub(super) struct RocksReader<'a> {
    pub snapshot: Snapshot<'a>,
    pub caches: bool,
}

impl Reader for RocksReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.snapshot.get(key).map_err(rocks_engine("read a row"))?.map(Bytes::from))
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> Rows<'a> {
        let Some(mut options) = range_options(start, end) else { return Box::new(std::iter::empty()) };
        options.fill_cache(self.caches);
        rows(self.snapshot.iterator_opt(IteratorMode::From(start, Direction::Forward), options))
    }
}

/// None: the range is empty, and RocksDB must not be asked.
pub(super) fn range_options(start: &[u8], end: &[u8]) -> Option<ReadOptions> {
    let mut options = ReadOptions::default();
    if !end.is_empty() {
        if start >= end {
            return None;
        }
        options.set_iterate_upper_bound(end);
    }
    Some(options)
}

pub(super) fn rows<'a>(
    rows: impl Iterator<Item = Result<(Box<[u8]>, Box<[u8]>), rocksdb::Error>> + 'a,
) -> Rows<'a> {
    Box::new(rows.map(|row| -> Result<Row, EngineError> {
        let (key, value) = row.map_err(rocks_engine("scan rows"))?;
        Ok((Bytes::from(key), Bytes::from(value)))
    }))
}

/// Stands for rows that did not reach RocksDB.
pub(super) struct Unreadable(pub Failure);

impl Reader for Unreadable {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Err(self.0.error("read rows"))
    }

    fn scan<'a>(&'a self, _: &[u8], _: &[u8]) -> Rows<'a> {
        Box::new(std::iter::once(Err(self.0.error("read rows"))))
    }
}
