//! The scans of exported shards: to plan a dump, to write it, and to verify a restore.

use std::io::Write;

use flotilla_cloud_migration::command::FilePlan;
use flotilla_dump::{DumpError, DumpWriter, RowKind, RowRef, Sums};
use flotilla_proto::restore_v1::ChecksumCursor;
use flotilla_raft_store::ExportCheckpoint;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::RowKind as KvRowKind;
use flotilla_shardkv::export::{ExportRow, ShardExportInfo};
use flotilla_types::{EngineError, Reader, ShardId};

/// Bytes of rows checksummed in one RPC.
const PAGE_BYTES: usize = 16 << 20;
/// The fixed cost of reading a row, expressed in bytes. It keeps a page of small rows within the RPC timeout,
/// even while all groups compute checksums at once.
const ROW_OVERHEAD_BYTES: usize = 256;

/// The failure of [`write_rows`].
#[derive(Debug, thiserror::Error)]
pub enum WriteRowsError {
    /// The dump file cannot be written.
    #[error(transparent)]
    Dump(#[from] DumpError),
    /// The checkpoint cannot be read.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// Splits a shard at row boundaries into files of about equal size. The last file takes the remaining rows,
/// so those are not scanned, and a shard that fits into one file is not scanned at all.
///
/// # Errors
/// Fails if the checkpoint cannot be read.
pub fn split_shard(
    checkpoint: &ExportCheckpoint<ShardKv>,
    exported: ShardExportInfo,
    file_count: u64,
) -> Result<Vec<FilePlan>, EngineError> {
    let ShardExportInfo { shard, bytes, .. } = exported;
    let bytes_per_file = bytes.div_ceil(file_count).max(1);
    let mut files = vec![FilePlan { shard: shard.get(), bytes, ..FilePlan::default() }];
    if file_count == 1 {
        return Ok(files);
    }
    let mut current_bytes = 0;
    checkpoint.read(|machine, rows| {
        for row in machine.export(rows, shard, b"", b"") {
            let row = row?;
            if current_bytes >= bytes_per_file {
                let last = files.last_mut().expect("the plan starts with one file");
                let begin = bytes::Bytes::from(row.position());
                let file_number = last.file_number + 1;
                let remaining = last.bytes.saturating_sub(current_bytes);
                last.end = begin.clone();
                last.bytes = current_bytes;
                files.push(FilePlan {
                    shard: shard.get(),
                    file_number,
                    begin,
                    bytes: remaining,
                    ..FilePlan::default()
                });
                current_bytes = 0;
                if files.len() as u64 == file_count {
                    break;
                }
            }
            current_bytes += (row.key.len() + row.value.len()) as u64;
        }
        Ok(files)
    })
}

/// Writes about `bytes_max` bytes of the rows of `shard` from position `begin` up to `end`. Returns the
/// position of the next row, if there is one.
///
/// # Errors
/// Fails if the checkpoint cannot be read or the file cannot be written.
pub fn write_rows(
    checkpoint: &ExportCheckpoint<ShardKv>,
    shard: ShardId,
    begin: &[u8],
    end: &[u8],
    bytes_max: u64,
    writer: &mut DumpWriter<dyn Write>,
) -> Result<Option<Vec<u8>>, WriteRowsError> {
    let bytes_before = writer.raw_bytes();
    checkpoint.read(|machine, rows| {
        for row in machine.export(rows, shard, begin, end) {
            let row = row?;
            if writer.raw_bytes() - bytes_before >= bytes_max {
                return Ok(Some(row.position()));
            }
            writer.push(to_row_ref(&row))?;
        }
        Ok(None)
    })
}

/// Returns the checksum of one page of a group's rows, and the start of the next page, if there is one.
///
/// # Errors
/// Fails if the rows cannot be read.
pub fn checksum_rows(
    machine: &ShardKv,
    rows: &dyn Reader,
    page: ChecksumCursor,
) -> Result<(Sums, Option<ChecksumCursor>), EngineError> {
    let mut sums = Sums::default();
    let mut bytes = 0;
    for exported in
        machine.exportable_shards().into_iter().filter(|exported| exported.shard.get() >= page.shard)
    {
        let shard = exported.shard.get();
        let from = if shard == page.shard { &page.from[..] } else { b"" };
        for row in machine.export(rows, exported.shard, from, b"") {
            let row = row?;
            if bytes >= PAGE_BYTES {
                return Ok((sums, Some(ChecksumCursor { shard, from: row.position().into() })));
            }
            bytes += ROW_OVERHEAD_BYTES + row.key.len() + row.value.len();
            sums.add_row(to_row_ref(&row));
        }
    }
    Ok((sums, None))
}

fn to_row_ref(row: &ExportRow) -> RowRef<'_> {
    let kind = match row.kind {
        KvRowKind::Data => RowKind::Data,
        KvRowKind::Session => RowKind::Session,
    };
    let ExportRow { key, version, expires_at_ms, value, .. } = row;
    RowRef { kind, key, version: *version, expires_at_ms: *expires_at_ms, value_type: row.value_type, value }
}
