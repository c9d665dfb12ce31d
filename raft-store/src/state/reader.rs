//! Reading what RocksDB has of a data database.

use bytes::Bytes;
use flotilla_types::engine::{KvPair, KvPairs};
use flotilla_types::{EngineError, Reader};
use rocksdb::{Direction, IteratorMode, ReadOptions, Snapshot};

use super::view::StorageFailure;
use crate::rocks::rocks_error_context;

/// The rows of one moment.
pub(super) struct RocksReader<'a> {
    pub snapshot: Snapshot<'a>,
    pub fill_cache: bool,
}

impl Reader for RocksReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.snapshot.get(key).map_err(rocks_error_context("read a row"))?.map(Bytes::from))
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a> {
        let Some(mut options) = range_options(start, end) else { return Box::new(std::iter::empty()) };
        options.fill_cache(self.fill_cache);
        to_pairs(self.snapshot.iterator_opt(IteratorMode::From(start, Direction::Forward), options))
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

pub(super) fn to_pairs<'a>(
    reader: impl Iterator<Item = Result<(Box<[u8]>, Box<[u8]>), rocksdb::Error>> + 'a,
) -> KvPairs<'a> {
    Box::new(reader.map(|pair| -> Result<KvPair, EngineError> {
        let (key, value) = pair.map_err(rocks_error_context("scan rows"))?;
        Ok((Bytes::from(key), Bytes::from(value)))
    }))
}

/// Stands for rows that did not reach RocksDB.
pub(super) struct FailedReader(pub StorageFailure);

impl Reader for FailedReader {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Err(self.0.to_error("read rows"))
    }

    fn scan<'a>(&'a self, _: &[u8], _: &[u8]) -> KvPairs<'a> {
        Box::new(std::iter::once(Err(self.0.to_error("read rows"))))
    }
}
