//! Drops SSTs that hold only garbage with `DeleteFilesInRange`, without reading them.
//!
//! A compaction would read a whole shard, on all replicas at once, only to find that it is deleted. However,
//! `DeleteFilesInRange` ignores read snapshots and is durable immediately, so two conditions must hold first:
//!
//! - The writes that made the keys garbage are flushed. Otherwise a crash could return to a state that needs
//!   the keys.
//! - All older read snapshots are released. If one is held for too long, no SST is dropped and compaction
//!   frees the space later.
//!
//! Checkpoints are unaffected, because they have their own hard links. Dropping newer versions of a key may
//! expose older ones, so the caller must delete the range afterwards.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::EngineError;
use rocksdb::{DB, LiveFile, properties};

use crate::rocks::rocks_error_context;

/// The maximum number of polls for older read snapshots. Most are released within a few
/// milliseconds.
const READER_POLLS_MAX: usize = 50;
const READER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Drops the SSTs that lie entirely within `ranges`, and returns their approximate total size. Returns 0 if
/// an older read snapshot is still in use. `flush` must make all earlier writes durable.
pub(crate) fn delete_ssts_in_ranges(
    db: &DB,
    ranges: &[(Bytes, Bytes)],
    flush: impl FnOnce() -> Result<(), EngineError>,
) -> Result<u64, EngineError> {
    let failed = rocks_error_context("delete SSTs in a key range");
    let files = db.live_files().map_err(&failed)?;
    let garbage: Vec<_> = ranges.iter().filter_map(|(start, end)| ssts_within(&files, start, end)).collect();
    if garbage.is_empty() {
        return Ok(0);
    }
    flush()?;
    if !wait_for_older_read_snapshots(db).map_err(&failed)? {
        return Ok(0);
    }
    for span in &garbage {
        db.delete_file_in_range(span.first, span.last).map_err(&failed)?;
    }
    Ok(garbage.iter().map(|span| span.bytes).sum())
}

/// The bounds to pass to `DeleteFilesInRange`, both inclusive, and the total size of the SSTs within them.
struct SstSpan<'a> {
    first: &'a [u8],
    last: &'a [u8],
    bytes: u64,
}

/// Returns the span of the SSTs whose keys all satisfy `start <= key < end`, or `None` if there are none.
/// Skips L0, as `DeleteFilesInRange` does.
fn ssts_within<'a>(files: &'a [LiveFile], start: &'a [u8], end: &[u8]) -> Option<SstSpan<'a>> {
    let if_within = |file: &'a LiveFile| {
        let first = file.start_key.as_deref()?;
        let last = file.end_key.as_deref()?;
        (file.level > 0 && start <= first && last < end).then_some((last, file))
    };
    let contained: Vec<_> = files.iter().filter_map(if_within).collect();
    Some(SstSpan {
        first: start,
        last: contained.iter().map(|(last, _)| *last).max()?,
        bytes: contained.iter().map(|(_, file)| file.size as u64).sum(),
    })
}

/// Waits briefly until no read snapshot is older than the current sequence number. Returns `false` on
/// timeout.
fn wait_for_older_read_snapshots(db: &DB) -> Result<bool, rocksdb::Error> {
    let now = db.latest_sequence_number();
    for _ in 0..READER_POLLS_MAX {
        let oldest = db.property_int_value("rocksdb.oldest-snapshot-sequence")?;
        if oldest >= Some(now) || db.property_int_value(properties::NUM_SNAPSHOTS)? == Some(0) {
            return Ok(true);
        }
        std::thread::sleep(READER_POLL_INTERVAL);
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use flotilla_types::{Engine, Reader};

    use super::*;
    use crate::state::engine::{DataEngine, EngineHints};
    use crate::state::rocks::RocksDataEngine;
    use crate::state::shared_resources::SharedResources;

    const GARBAGE_RANGES: [(Bytes, Bytes); 1] = [(Bytes::from_static(b"c"), Bytes::from_static(b"i"))];

    fn open(dir: &Path) -> RocksDataEngine {
        RocksDataEngine::open_for_test(dir, &SharedResources::new(1 << 20, 64 << 20))
    }

    /// Opens a database with four SSTs: one that straddles the start of the garbage range, two inside it, and
    /// one whose last key is the range's exclusive end.
    fn open_with_ssts(dir: &Path) -> RocksDataEngine {
        let data = open(dir);
        for keys in [["b", "c"], ["d", "e"], ["f", "g"], ["h", "i"]] {
            let sst = data.build_sst(&keys.map(|key| (key.into(), "value".into()))).expect("build an SST");
            data.ingest_sst(&sst, Bytes::new(), b"").expect("ingest");
        }
        data.prepare_read_snapshot();
        data
    }

    fn keys(reader: &dyn Reader) -> String {
        reader.scan(b"", b"").map(|pair| char::from(pair.expect("scan").0[0])).collect()
    }

    #[test]
    fn earlier_writes_are_flushed_before_ssts_are_deleted() {
        let [dir, crashed] = [(); 2].map(|()| tempfile::tempdir().expect("temporary directory"));
        let data = open_with_ssts(dir.path());
        data.put("z", "value").expect("write");
        data.delete_files_in_ranges(&GARBAGE_RANGES).expect("delete files");
        for file in std::fs::read_dir(dir.path()).expect("list").flatten() {
            // RocksDB may delete obsolete files during the copy.
            if let Err(error) = std::fs::copy(file.path(), crashed.path().join(file.file_name())) {
                assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
            }
        }
        assert_eq!(keys(&*open(crashed.path()).snapshot()), "bchiz");
    }

    #[test]
    fn older_read_snapshots_and_checkpoints_keep_their_data() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let data = open_with_ssts(&dir.path().join("db"));
        data.put("y", "value").expect("write");
        data.checkpoint(&dir.path().join("checkpoint")).expect("checkpoint");
        let earlier = data.snapshot();
        data.put("z", "value").expect("write");
        let later = data.snapshot();
        data.delete_files_in_ranges(&GARBAGE_RANGES).expect("delete files");
        assert_eq!(keys(&*earlier), "bcdefghiy");
        drop(earlier);
        data.delete_files_in_ranges(&GARBAGE_RANGES).expect("delete files");
        assert_eq!(keys(&*later), "bchiyz", "a current read snapshot does not block deletion");
        assert_eq!(keys(&*open(&dir.path().join("checkpoint")).snapshot()), "bcdefghiy");
    }
}
