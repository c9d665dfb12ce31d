//! The simulated Raft log engine: a WAL over SSTs, with one record and one fsync per write batch.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};
use flotilla_raft_store::{File, FileSystem, LogEngine, OpenMode, ScanVisitor};
use flotilla_types::{WriteBatch, WriteOp};
use parking_lot::Mutex;

use super::database::{Access, SimDatabase, Wal};
use super::handle::DiskHandle;
use super::sst;

const WAL_BYTES_MAX: u64 = 64 * 1024;
/// A record's header holds the length and the checksum of its body.
const HEADER_BYTES: usize = 8;
/// The initial capacity of a record's buffer.
const TYPICAL_RECORD_BYTES: usize = 1024;

/// A node's Raft log database.
pub struct LogDatabase(Mutex<LogState>);

struct LogState {
    db: SimDatabase,
    wal: Box<dyn File>,
    length: u64,
}

impl LogDatabase {
    /// Opens or creates the database, replaying the WAL up to its first corrupt record.
    pub fn open(handle: &DiskHandle, dir: &Path) -> io::Result<Self> {
        let mut db = SimDatabase::open(handle, dir, Access::ReadWrite)?;
        let wal = db.wal_path(db.manifest.wal);
        // Like RocksDB, treat a missing WAL as empty.
        for batch in decode_records(handle.read(&wal).unwrap_or_default().into()) {
            db.apply(batch);
        }
        db.flush(Wal::Rotate)?;
        let wal = handle.open(&db.wal_path(db.manifest.wal), OpenMode::Update)?;
        Ok(Self(Mutex::new(LogState { db, wal, length: 0 })))
    }
}

impl LogEngine for LogDatabase {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.0.lock().db.snapshot.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: ScanVisitor<'_>) -> io::Result<()> {
        let snapshot = self.0.lock().db.snapshot.clone();
        for (key, value) in snapshot.range(start, end)? {
            if !visit(key, value)? {
                break;
            }
        }
        Ok(())
    }

    fn write(&self, batch: WriteBatch) -> io::Result<()> {
        let mut log = self.0.lock();
        let LogState { db, wal, length } = &mut *log;
        db.with_sticky_error(|db| {
            let record = encode_record(&batch);
            wal.write_all_at(&record, *length)?;
            wal.sync()?;
            *length += record.len() as u64;
            db.apply(batch);
            if *length > WAL_BYTES_MAX {
                db.flush(Wal::Rotate)?;
                *wal = db.handle.open(&db.wal_path(db.manifest.wal), OpenMode::Update)?;
                *length = 0;
            }
            Ok(())
        })
    }
}

/// Encodes a batch as a WAL record. A range deletion is stored as its bounds and expanded on replay.
fn encode_record(batch: &WriteBatch) -> Vec<u8> {
    let mut record: Vec<u8> = Vec::with_capacity(TYPICAL_RECORD_BYTES);
    record.resize(HEADER_BYTES, 0);
    for op in &batch.ops {
        let (kind, key, value) = match op {
            WriteOp::Put { key, value } => (0, key, Some(value)),
            WriteOp::Delete { key } => (0, key, None),
            WriteOp::DeleteRange { start, end } => (1, start, Some(end)),
        };
        record.put_u8(kind);
        record.put_u32_le(sst::entry_bytes(key, value) as u32);
        sst::put_entry(&mut record, key, value);
    }
    let (header, body) = record.split_at_mut(HEADER_BYTES);
    let length = body.len() as u32;
    header[..4].copy_from_slice(&length.to_le_bytes());
    header[4..].copy_from_slice(&(crc32c::crc32c(body) ^ length).to_le_bytes());
    record
}

/// Decodes the batches of a WAL up to the first corrupt record.
fn decode_records(mut wal: Bytes) -> Vec<WriteBatch> {
    let mut batches = Vec::new();
    while let Some(batch) = next_record(&mut wal) {
        batches.push(batch);
    }
    batches
}

fn next_record(wal: &mut Bytes) -> Option<WriteBatch> {
    let length = wal.try_get_u32_le().ok()?;
    let crc = wal.try_get_u32_le().ok()?;
    if length == 0 || length as usize > wal.remaining() {
        return None;
    }
    let mut body = wal.split_to(length as usize);
    if crc32c::crc32c(&body) ^ length != crc {
        return None;
    }
    let mut batch = WriteBatch::default();
    while body.has_remaining() {
        let kind = body.get_u8();
        let length = body.get_u32_le() as usize;
        let (key, value) = sst::decode_block(body.split_to(length))?.pop()?;
        match (kind, value) {
            (0, Some(value)) => batch.put(key, value),
            (0, None) => batch.delete(key),
            (_, end) => batch.delete_range(key, end.unwrap_or_default()),
        }
    }
    Some(batch)
}
