//! Drops SSTs that hold only garbage with `DeleteFilesInRange`, without reading them.
//!
//! A compaction would read a whole shard, on all replicas at once, only to learn that it is deleted. But a
//! dropped SST vanishes for all readers and is not restored by a crash, so two things come first:
//!
//! * The writes that made its keys garbage are flushed. Otherwise a crash could return to a state that needs
//!   them.
//! * All readers of older snapshots have finished. If one takes long, nothing is dropped and compaction does
//!   it.
//!
//! Checkpoints have their own hard links. Dropping newer versions may uncover older ones, so the caller
//! deletes the range afterwards.

use std::time::Duration;

use bytes::Bytes;
use flotilla_types::EngineError;
use rocksdb::{DB, LiveFile, properties};

use crate::rocks::rocks_engine;

/// How often to look whether earlier readers have ended, and how long to wait in between. Most take a few milliseconds.
const LOOKS: usize = 50;
const PAUSE: Duration = Duration::from_millis(10);

/// Drops the tables within `ranges`, and says about how many bytes they had. `flush` makes all that was written durable.
pub(crate) fn discard(
    db: &DB,
    ranges: &[(Bytes, Bytes)],
    flush: impl FnOnce() -> Result<(), EngineError>,
) -> Result<u64, EngineError> {
    let failed = rocks_engine("drop tables");
    let files = db.live_files().map_err(&failed)?;
    let dead: Vec<_> = ranges.iter().filter_map(|(start, end)| within(&files, start, end)).collect();
    if dead.is_empty() {
        return Ok(0);
    }
    flush()?;
    if !earlier_readers_end(db).map_err(&failed)? {
        return Ok(0);
    }
    for tables in &dead {
        db.delete_file_in_range(tables.first, tables.last).map_err(&failed)?;
    }
    Ok(dead.iter().map(|tables| tables.bytes).sum())
}

/// Tables without a key before `first` or after `last`: RocksDB counts both as within.
struct Tables<'a> {
    first: &'a [u8],
    last: &'a [u8],
    bytes: u64,
}

/// Those with `start <= key < end`, but for level zero, where RocksDB drops nothing.
fn within<'a>(files: &'a [LiveFile], start: &'a [u8], end: &[u8]) -> Option<Tables<'a>> {
    let one = |file: &'a LiveFile| {
        let (first, last) = (file.start_key.as_deref()?, file.end_key.as_deref()?);
        (file.level > 0 && start <= first && last < end).then_some((last, file))
    };
    let all: Vec<_> = files.iter().filter_map(one).collect();
    Some(Tables {
        first: start,
        last: all.iter().map(|(last, _)| *last).max()?,
        bytes: all.iter().map(|(_, file)| file.size as u64).sum(),
    })
}

/// Waits a little for whoever does not see all that is written now.
fn earlier_readers_end(db: &DB) -> Result<bool, rocksdb::Error> {
    let now = db.latest_sequence_number();
    for _ in 0..LOOKS {
        let oldest = db.property_int_value("rocksdb.oldest-snapshot-sequence")?;
        if oldest >= Some(now) || db.property_int_value(properties::NUM_SNAPSHOTS)? == Some(0) {
            return Ok(true);
        }
        std::thread::sleep(PAUSE);
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use flotilla_types::{Engine, Reader, WriteBatch};

    use super::*;
    use crate::log::sideload::SideloadDir;
    use crate::state::engine::{DataEngine, EngineHints};
    use crate::state::memory::SharedMemory;
    use crate::state::rocks::RocksData;

    const DEAD: [(Bytes, Bytes); 1] = [(Bytes::from_static(b"c"), Bytes::from_static(b"i"))];

    fn open(dir: &Path) -> RocksData {
        RocksData::open(dir, &SharedMemory::new(1 << 20, 64 << 20), &SideloadDir::default()).expect("open")
    }

    /// A table that reaches into the range, two within, and one that ends with the first key behind it.
    fn filled(dir: &Path) -> RocksData {
        let data = open(dir);
        for keys in [["b", "c"], ["d", "e"], ["f", "g"], ["h", "i"]] {
            let table = data.build_sst(&keys.map(|key| (key.into(), "row".into()))).expect("a table");
            data.ingest_sst(&table, Bytes::new(), b"").expect("taken");
        }
        data.prepare_snapshot();
        data
    }

    fn put(data: &RocksData, key: &'static str) {
        let mut batch = WriteBatch::default();
        batch.put(key, "row");
        data.write(batch).expect("write");
    }

    fn keys(rows: &dyn Reader) -> String {
        rows.scan(b"", b"").map(|row| char::from(row.expect("a row").0[0])).collect()
    }

    #[test]
    fn a_crash_finds_tables_gone_only_with_what_was_written_before() {
        let [dir, crashed] = [(); 2].map(|()| tempfile::tempdir().expect("temporary directory"));
        let data = filled(dir.path());
        put(&data, "z");
        data.delete_files_in_ranges(&DEAD).expect("discard");
        for file in std::fs::read_dir(dir.path()).expect("list").flatten() {
            // What RocksDB removes meanwhile it does not need.
            if let Err(error) = std::fs::copy(file.path(), crashed.path().join(file.file_name())) {
                assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
            }
        }
        assert_eq!(keys(&*open(crashed.path()).snapshot()), "bchiz");
    }

    #[test]
    fn earlier_readers_and_checkpoints_keep_their_rows() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let data = filled(&dir.path().join("db"));
        put(&data, "y");
        data.checkpoint(&dir.path().join("checkpoint")).expect("checkpoint");
        let earlier = data.snapshot();
        put(&data, "z");
        let later = data.snapshot();
        data.delete_files_in_ranges(&DEAD).expect("discard");
        assert_eq!(keys(&*earlier), "bcdefghiy");
        drop(earlier);
        data.delete_files_in_ranges(&DEAD).expect("discard");
        assert_eq!(keys(&*later), "bchiyz", "who knows that they are garbage is not waited for");
        assert_eq!(keys(&*open(&dir.path().join("checkpoint")).snapshot()), "bcdefghiy");
    }
}
