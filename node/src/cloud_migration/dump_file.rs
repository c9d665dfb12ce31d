//! Writes one dump file to disk, in steps that are rate-limited and can be cancelled, and then fsyncs it.

use std::io;
use std::sync::Arc;

use flotilla_cloud_migration::file::{Dumped, File};
use flotilla_cloud_migration::record::Record;
use flotilla_dump::{Codec, DumpWriter, FORMAT, FileHeader, Position, ShardFacts};
use flotilla_env::RateLimiter;
use flotilla_objstore::with_cpu_permit;
use flotilla_raft_store::{ExportCheckpoint, File as DiskFile, OpenMode};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::export::Exported;
use flotilla_types::{EngineError, ShardId};
use tokio_util::sync::CancellationToken;

use super::dumper::{DumpError, blocking, borrowed};
use super::metrics::Metrics;
use super::staging::StagingArea;

/// How many bytes of rows are written between two looks at the cancellation and at the rate.
const STEP_BYTES: usize = 4 << 20;

/// A file being written: between two steps nothing is held but the writer and where it is.
pub(super) struct DumpFileWriter {
    pin: Arc<ExportCheckpoint<ShardKv>>,
    shard: ShardId,
    writer: DumpWriter<Growing>,
    next: Vec<u8>,
    end: Vec<u8>,
}

/// What one step came to.
enum Step {
    More(Box<DumpFileWriter>, u64),
    /// Every row is written, and the file not synced yet.
    End(Box<dyn DiskFile>, Dumped, u64),
}

impl DumpFileWriter {
    /// Begins a file of the plan, in place of what is left of an earlier try.
    pub fn begin(
        staging: &StagingArea,
        record: &Record,
        file: &File,
        pin: Arc<ExportCheckpoint<ShardKv>>,
    ) -> Result<Self, StepError> {
        staging.make_folder(record.dump_id())?;
        let path = staging.unfinished(record.dump_id(), file.index);
        let out = Growing { file: staging.files().open(&path, OpenMode::CreatePrivate)?, at: 0 };
        let shard = ShardId(file.shard);
        let header = header(record, file, &pin).ok_or(StepError::NotHere(shard))?;
        let writer = DumpWriter::new(out, file.key.clone(), header)?;
        Ok(Self { pin, shard, writer, next: file.begin.to_vec(), end: file.end.to_vec() })
    }

    /// Writes all of it. Answers when it is on the disk, under the name of what is unfinished.
    pub async fn run(
        mut self,
        pace: &RateLimiter,
        metrics: &Metrics,
        stop: &CancellationToken,
    ) -> Result<Dumped, DumpError> {
        let gid = self.pin.replica().gid;
        loop {
            if stop.is_cancelled() {
                return Err(DumpError::Stopped);
            }
            let most = pace.chunk_bytes(STEP_BYTES) as u64;
            let step = blocking(move || with_cpu_permit(|| self.step(most))).await;
            match step.map_err(|error| DumpError::failed(gid, &error))? {
                Step::End(file, dumped, bytes) => {
                    // Out of turn: another file is packed while the disk is waited for.
                    let synced = blocking(move || file.sync()).await;
                    synced.map_err(|error| DumpError::failed(gid, &StepError::from(error)))?;
                    metrics.dumped(bytes);
                    pace.acquire(bytes).await;
                    return Ok(dumped);
                }
                Step::More(writing, bytes) => {
                    self = *writing;
                    metrics.dumped(bytes);
                    pace.acquire(bytes).await;
                }
            }
        }
    }

    // Some megabytes, from where the last step ended.
    fn step(mut self, most: u64) -> Result<Step, StepError> {
        let before = self.writer.raw_bytes();
        let pin = self.pin.clone();
        let stopped = pin.read(|machine, rows| {
            for row in machine.export(rows, self.shard, &self.next, &self.end) {
                let row = row?;
                if self.writer.raw_bytes() - before >= most {
                    return Ok(Some(row.position()));
                }
                self.writer.push(borrowed(&row))?;
            }
            Ok::<_, StepError>(None)
        })?;
        let bytes = self.writer.raw_bytes() - before;
        let Some(next) = stopped else { return self.finish(bytes) };
        self.next = next;
        Ok(Step::More(Box::new(self), bytes))
    }

    fn finish(self, bytes: u64) -> Result<Step, StepError> {
        let (out, summary) = self.writer.finish()?;
        let dumped = Dumped {
            length: summary.length,
            rows: summary.sums.rows(),
            raw_bytes: summary.raw_bytes,
            md5: bytes::Bytes::new(),
            blake3: bytes::Bytes::copy_from_slice(&summary.blake3.0),
            row_checksum: bytes::Bytes::copy_from_slice(&summary.sums.to_bytes()),
        };
        Ok(Step::End(out.file, dumped, bytes))
    }
}

/// A file that is written from its beginning on.
struct Growing {
    file: Box<dyn DiskFile>,
    at: u64,
}

impl io::Write for Growing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_all_at(bytes, self.at)?;
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Why a file was not written.
#[derive(Debug, thiserror::Error)]
pub(super) enum StepError {
    #[error("shard {0} is not served by this group")]
    NotHere(ShardId),
    #[error(transparent)]
    Dump(#[from] flotilla_dump::DumpError),
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error("write the file")]
    Io(#[from] io::Error),
}

fn header(record: &Record, file: &File, pin: &ExportCheckpoint<ShardKv>) -> Option<FileHeader> {
    let Exported { counter, time_ms, floor_ms, .. } = pin.machine().export_of(ShardId(file.shard))?;
    let uncompressed = record.options.as_ref().is_some_and(|options| options.uncompressed);
    Some(FileHeader {
        format: FORMAT,
        cluster: record.cluster.clone(),
        migration: record.dump_id(),
        gid: file.gid,
        shard: file.shard,
        shards: record.shards,
        config: record.freeze.unwrap_or_default().config,
        start: Position(file.begin.to_vec()),
        end: (!file.end.is_empty()).then(|| Position(file.end.to_vec())),
        codec: if uncompressed { Codec::None } else { Codec::Zstd },
        block_bytes: FileHeader::BLOCK_BYTES,
        facts: ShardFacts { counter, time_ms, floor_ms },
    })
}
