//! The interface of a replica's data database.

use std::path::Path;

use bytes::Bytes;
use flotilla_types::engine::{KvPair, KvPairs};
use flotilla_types::{Engine, EngineError, Reader, WriteBatch};
use futures::future::BoxFuture;
use prost::Message;

/// A replica's data database.
///
/// It has no write-ahead log. A crash may lose writes made since the last [`DataEngine::flush`] or
/// [`DataEngine::checkpoint`], but only a suffix of them: what remains is the state after some earlier write.
pub trait DataEngine: EngineHints {
    /// Makes all earlier writes durable.
    ///
    /// # Errors
    /// Fails if the disk fails, an earlier background write has failed, or the database is closed.
    fn flush(&self) -> Result<(), EngineError>;

    /// Creates a durable copy of the current contents in `dir`, which must not exist.
    ///
    /// # Errors
    /// Fails like [`DataEngine::flush`], or if `dir` exists or cannot be written.
    fn checkpoint(&self, dir: &Path) -> Result<(), EngineError>;

    /// Encodes `pairs`, which must be in ascending key order, as an SST that any replica can
    /// [ingest](DataEngine::ingest_sst).
    ///
    /// # Errors
    /// Fails if the database is closed or the SST cannot be built. RocksDB rejects empty and unsorted input.
    fn build_sst(&self, pairs: &[KvPair]) -> Result<Bytes, EngineError> {
        let pairs = pairs.iter().map(|(key, value)| PlainPair { key: key.clone(), value: value.clone() });
        Ok(PlainSst { pairs: pairs.collect() }.encode_to_vec().into())
    }

    /// Adds the pairs of an SST. All keys must start with `prefix`, and none may have been written to this
    /// database before.
    ///
    /// If the log stores the same SST as a file under `log_key`, the engine may hard-link that file. After a
    /// crash the pairs may be present although earlier writes are lost. The first read of a key under
    /// `prefix` may block on the disk.
    ///
    /// # Errors
    /// Fails if the SST is malformed or cannot be written. An engine that ingests in the background may
    /// instead report the failure from a later read or write.
    fn ingest_sst(&self, sst: &Bytes, _prefix: Bytes, _log_key: &[u8]) -> Result<(), EngineError> {
        let sst = PlainSst::decode(sst.clone());
        let sst = sst.map_err(|error| EngineError::new("decode a sideloaded SST", error))?;
        let mut batch = WriteBatch::default();
        sst.pairs.into_iter().for_each(|pair| batch.put(pair.key, pair.value));
        self.write(batch)
    }

    /// Returns the approximate size on disk. May block on the disk.
    fn size_bytes(&self) -> u64;

    /// Returns the state of the database, for the metrics. May block on the disk.
    fn stats(&self) -> crate::DatabaseStats {
        crate::DatabaseStats::default()
    }
}

/// Performance hooks of a [`DataEngine`]. Every default is correct, so `impl EngineHints for E {}` will do.
pub trait EngineHints: Engine {
    /// Returns a reader of the latest writes, without the cost of a read snapshot. The caller must be the
    /// only writer, or block writes while it reads.
    fn latest_reader(&self) -> Box<dyn Reader + '_> {
        self.snapshot()
    }

    /// Like [`Self::latest_reader`], but a read that would wait for the disk fails.
    fn memory_reader(&self) -> Box<dyn Reader + '_> {
        self.latest_reader()
    }

    /// Returns a read snapshot for a short scan on an async worker thread, if one can be taken at once. Its
    /// reads fail instead of taking long, and the caller then uses [`Engine::snapshot`].
    fn inline_snapshot(&self) -> Option<Box<dyn Reader + '_>> {
        None
    }

    /// Returns a read snapshot for a large scan. Its reads do not fill the block cache.
    fn snapshot_no_fill_cache(&self) -> Box<dyn Reader + '_> {
        self.snapshot()
    }

    /// Does the slow part of taking a read snapshot, so that the caller can do it before it takes a lock.
    fn prepare_read_snapshot(&self) {}

    /// Returns whether taking a read snapshot would be fast now. Writes that arrive after
    /// [`EngineHints::prepare_read_snapshot`] can make it slow again.
    fn is_read_snapshot_prepared(&self) -> bool {
        true
    }

    /// Waits until `batch` can be written without a write stall, so that the caller does not stall while it
    /// holds a lock. Stops waiting for background work once `is_closed` returns true.
    fn prepare_write(&self, _batch: &WriteBatch, _is_closed: &dyn Fn() -> bool) {}

    /// If the node's write buffers exceed their budget, returns a future that the caller should await before
    /// it writes. The future does not keep the database open.
    fn wait_for_memory(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Tells the engine the current value of [`flotilla_types::PerformanceHints::is_bulk_loading`].
    fn set_bulk_loading(&self, _loading: bool) {}

    /// Drops the files that lie entirely within `ranges`, which earlier writes have made garbage. Readers of
    /// an earlier state still see the data, and a crash never returns to a state that needs it. The caller
    /// must still delete the ranges, even after an error.
    ///
    /// # Errors
    /// Fails if the preceding flush or the deletion of the files fails.
    fn delete_files_in_ranges(&self, _ranges: &[(Bytes, Bytes)]) -> Result<(), EngineError> {
        Ok(())
    }

    /// Compacts fully deleted `ranges` in the background if that frees enough space, then calls `on_freed`.
    fn compact_deleted(&self, _ranges: Vec<(Bytes, Bytes)>, _on_freed: Box<dyn Fn() + Send>) {}

    /// Returns the size of the keys and values that [`Engine::write`] has put since the database was opened.
    fn written_bytes(&self) -> u64 {
        0
    }

    /// Compacts a bounded part of the database in the background, beginning at key `start`. Resolves to the
    /// key at which to continue, or to `None` at the end. Closing the database makes it fail.
    fn compact_slice(&self, _start: Bytes) -> BoxFuture<'static, Result<Option<Bytes>, EngineError>> {
        Box::pin(std::future::ready(Ok(None)))
    }
}

/// The default SST encoding, for engines without a file format of their own: a protobuf list of pairs.
#[derive(Clone, PartialEq, prost::Message)]
struct PlainSst {
    #[prost(message, repeated, tag = "1")]
    pairs: Vec<PlainPair>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PlainPair {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// Whether the scans of a read snapshot add the blocks that they read to the block cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CachePolicy {
    /// For data that is likely to be read again.
    Fill,
    /// For a large one-time scan, which would evict more useful blocks.
    NoFill,
}

/// The placeholder for a closed replica's database. All reads and writes fail.
pub(crate) struct ClosedEngine;

pub(crate) fn closed_error() -> EngineError {
    EngineError::new("access the data database", "the replica is closed")
}

impl Reader for ClosedEngine {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Err(closed_error())
    }

    fn scan<'a>(&'a self, _: &[u8], _: &[u8]) -> KvPairs<'a> {
        Box::new(std::iter::once(Err(closed_error())))
    }
}

impl Engine for ClosedEngine {
    fn snapshot(&self) -> Box<dyn Reader + '_> {
        Box::new(Self)
    }

    fn write(&self, _: WriteBatch) -> Result<(), EngineError> {
        Err(closed_error())
    }
}

impl EngineHints for ClosedEngine {}

impl DataEngine for ClosedEngine {
    fn flush(&self) -> Result<(), EngineError> {
        Err(closed_error())
    }

    fn checkpoint(&self, _: &Path) -> Result<(), EngineError> {
        Err(closed_error())
    }

    fn build_sst(&self, _: &[KvPair]) -> Result<Bytes, EngineError> {
        Err(closed_error())
    }

    fn size_bytes(&self) -> u64 {
        0
    }
}
