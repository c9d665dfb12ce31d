//! Tables that hold nothing but garbage are dropped unread. A compaction would read every row to learn that it is deleted: a gigabyte for a
//! shard of a gigabyte, on all replicas at once.
//!
//! A dropped table is gone for good and for everybody. So two things come first:
//!
//! * What made its rows garbage is flushed. Else a crash could take the database back to when they mattered.
//! * Every reader of an earlier moment has ended. If one takes long nothing is dropped, and a compaction does the work.
//!
//! Checkpoints have links of their own. Older rows of the range may show again when newer ones are dropped: the range is deleted afterwards.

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
    use crate::data::engine::DataEngine;
    use crate::data::memory::SharedMemory;
    use crate::data::rocks::RocksData;
    use crate::log::tables::TablesPlace;

    const DEAD: [(Bytes, Bytes); 1] = [(Bytes::from_static(b"c"), Bytes::from_static(b"i"))];

    fn open(dir: &Path) -> RocksData {
        RocksData::open(dir, &SharedMemory::new(1 << 20, 64 << 20), &TablesPlace::default()).expect("open")
    }

    /// A table that reaches into the range, two within, and one that ends with the first key behind it.
    fn filled(dir: &Path) -> RocksData {
        let data = open(dir);
        for keys in [["b", "c"], ["d", "e"], ["f", "g"], ["h", "i"]] {
            let table = data.table(&keys.map(|key| (key.into(), "row".into()))).expect("a table");
            data.take_table(&table, Bytes::new(), b"").expect("taken");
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
        data.discard(&DEAD).expect("discard");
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
        data.discard(&DEAD).expect("discard");
        assert_eq!(keys(&*earlier), "bcdefghiy");
        drop(earlier);
        data.discard(&DEAD).expect("discard");
        assert_eq!(keys(&*later), "bchiyz", "who knows that they are garbage is not waited for");
        assert_eq!(keys(&*open(&dir.path().join("checkpoint")).snapshot()), "bcdefghiy");
    }
}
