//! What a data database must be able to do.

use std::path::Path;

use bytes::Bytes;
use flotilla_types::engine::{Row, Rows};
use flotilla_types::{Engine, EngineError, Reader, WriteBatch};
use prost::Message;

/// A replica's rows. Not durable by itself: what was written since the last [`DataEngine::flush`] or
/// [`DataEngine::checkpoint`] may be gone after a crash, but then all of it from some moment on.
pub trait DataEngine: Engine {
    /// Makes everything written so far durable.
    fn flush(&self) -> Result<(), EngineError>;

    /// Makes `dir` (which must not exist) a database that holds what this one holds now. Durable.
    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError>;

    /// The rows as they are at each call, without what a snapshot costs: for whoever writes them, or keeps the writer out meanwhile.
    fn latest(&self) -> Box<dyn Reader + '_> {
        self.snapshot()
    }

    /// Does what a snapshot would have to do first, so that it will be quick.
    fn prepare_snapshot(&self) {}

    /// A snapshot for whoever reads much of it, once: what is read drives nothing else out of memory.
    fn survey(&self) -> Box<dyn Reader + '_> {
        self.snapshot()
    }

    /// Says whether rows come in bulk and no client can read them yet ([`flotilla_types::Hints::is_bulk_loading`]).
    fn set_loading(&self, _loading: bool) {}

    /// Lets rows vanish from ranges that are garbage by what was written so far, where that is cheaper than deleting them. Nobody who sees
    /// an earlier moment misses them, not after a crash either. The ranges are still to be deleted, also after an error.
    fn discard(&self, _ranges: &[(Bytes, Bytes)]) -> Result<(), EngineError> {
        Ok(())
    }

    /// Gives back the space of ranges in which everything was deleted, in the background and if it is worth it, and calls `freed` after
    /// that. For engines that would not do so by themselves.
    fn reclaim(&self, _ranges: Vec<(Bytes, Bytes)>, _freed: Box<dyn Fn() + Send>) {}

    /// Rows by ascending key as a table that [`DataEngine::take_table`] of any replica takes over.
    fn table(&self, rows: &[Row]) -> Result<Bytes, EngineError> {
        let rows = rows.iter().map(|(key, value)| PlainRow { key: key.clone(), value: value.clone() });
        Ok(PlainTable { rows: rows.collect() }.encode_to_vec().into())
    }

    /// Makes the rows of a table part of the others. Their keys all begin with `prefix`, and none was ever written here. The log may have the
    /// table under `log_key`. After a crash they may be there although what was written before is not. The first read of a key with that
    /// prefix may have to wait for the disk.
    fn take_table(&self, table: &Bytes, prefix: Bytes, log_key: &[u8]) -> Result<(), EngineError> {
        let _ = (prefix, log_key);
        let table = PlainTable::decode(table.clone());
        let table = table.map_err(|error| EngineError::new("read a table from the log", error))?;
        let mut batch = WriteBatch::default();
        table.rows.into_iter().for_each(|row| batch.put(row.key, row.value));
        self.write(batch)
    }

    /// Whether a snapshot would be quick now. Much may have come while it was prepared.
    fn is_snapshot_prepared(&self) -> bool {
        true
    }

    /// Waits for what the write of `batch` would have to wait for, so that it will be quick; but no longer for background work once `is_closed`.
    fn prepare_write(&self, _batch: &WriteBatch, _is_closed: &dyn Fn() -> bool) {}

    /// How many bytes it takes on disk, about. May wait for the disk.
    fn bytes(&self) -> u64;
}

/// A table of an engine that has no form of its own for it.
#[derive(Clone, PartialEq, prost::Message)]
struct PlainTable {
    #[prost(message, repeated, tag = "1")]
    rows: Vec<PlainRow>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PlainRow {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// Stands where the database of a closed replica was.
pub(crate) struct Closed;

pub(crate) fn closed() -> EngineError {
    EngineError::new("use a replica", "it is closed")
}

impl Reader for Closed {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Err(closed())
    }

    fn scan<'a>(&'a self, _: &[u8], _: &[u8]) -> Rows<'a> {
        Box::new(std::iter::once(Err(closed())))
    }
}

impl Engine for Closed {
    fn snapshot(&self) -> Box<dyn Reader + '_> {
        Box::new(Self)
    }

    fn write(&self, _: WriteBatch) -> Result<(), EngineError> {
        Err(closed())
    }
}

impl DataEngine for Closed {
    fn flush(&self) -> Result<(), EngineError> {
        Err(closed())
    }

    fn checkpoint(&self, _: &Path) -> Result<(), EngineError> {
        Err(closed())
    }

    fn table(&self, _: &[Row]) -> Result<Bytes, EngineError> {
        Err(closed())
    }

    fn bytes(&self) -> u64 {
        0
    }
}
