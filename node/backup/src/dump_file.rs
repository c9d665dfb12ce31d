//! Writes one dump file to disk, in steps that are rate-limited and can be cancelled, and then fsyncs it.

use std::io;
use std::sync::Arc;

use flotilla_backup_rows::{WriteRowsError, write_rows};
use flotilla_cloud_migration::file::{DumpFile, FileMeta};
use flotilla_cloud_migration::job::Job;
use flotilla_dump::{Codec, DumpWriter, FORMAT, FileHeader, Position, ShardMetadata};
use flotilla_objstore::{BackupKey, EncryptingWriter, with_cpu_permit};
use flotilla_raft_store::{DiskPressure, DiskSpace, ExportCheckpoint, File as DiskFile, OpenMode};
use flotilla_resources::RateLimiter;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::export::ShardExportInfo;
use flotilla_types::ShardId;
use tokio_util::sync::CancellationToken;

use super::dumper::{DumpError, run_blocking};
use super::metrics::MigrationMetrics;
use super::staging::StagingArea;

/// Bytes of rows written between two checks of the cancellation token and the rate limiter.
const STEP_BYTES: usize = 4 << 20;

/// A dump file that is being written. Between steps it keeps only its position, and no RocksDB iterator.
pub(super) struct DumpFileWriter {
    checkpoint: Arc<ExportCheckpoint<ShardKv>>,
    shard: ShardId,
    writer: DumpWriter<EncryptingWriter<AppendWriter>>,
    next_position: Vec<u8>,
    end_position: Vec<u8>,
}

/// The result of one step. The `u64` is the number of uncompressed row bytes that the step wrote.
enum StepOutcome {
    More(Box<DumpFileWriter>, u64),
    /// All rows are written. The file has not been fsynced yet.
    Finished(Box<dyn DiskFile>, FileMeta, u64),
}

impl DumpFileWriter {
    /// Creates the partial file for `file`, replacing any left by an earlier attempt, and writes its header.
    ///
    /// # Errors
    /// Fails if the checkpoint does not contain the shard, or if the file cannot be created or written.
    pub fn create(
        staging: &StagingArea,
        job: &Job,
        file: &DumpFile,
        key: Option<&BackupKey>,
        checkpoint: Arc<ExportCheckpoint<ShardKv>>,
    ) -> Result<Self, StepError> {
        staging.create_job_dir(job.dump_id())?;
        let path = staging.partial_path(job.dump_id(), file.index);
        let out = AppendWriter { file: staging.files().open(&path, OpenMode::CreatePrivate)?, offset: 0 };
        let shard = ShardId(file.shard);
        let header = file_header(job, file, &checkpoint).ok_or(StepError::ShardNotServed(shard))?;
        let identity = format!("{}/{}/{}", job.cluster, job.dump_id(), header.facts.counter);
        let out = EncryptingWriter::new(out, key, &file.key, identity.as_bytes())?;
        let writer = DumpWriter::new(out, file.key.clone(), header)?;
        Ok(Self {
            checkpoint,
            shard,
            writer,
            next_position: file.begin.to_vec(),
            end_position: file.end.to_vec(),
        })
    }

    /// Writes and fsyncs the whole file, and returns its metadata. The file keeps its partial name.
    ///
    /// # Errors
    /// Returns [`DumpError::Cancelled`] if `stop` is cancelled, [`DumpError::NoSpace`] if space is short,
    /// and [`DumpError::Failed`] for other I/O or storage engine errors.
    pub async fn run(
        mut self,
        rate_limiter: &RateLimiter,
        space: &DiskSpace,
        metrics: &MigrationMetrics,
        stop: &CancellationToken,
    ) -> Result<FileMeta, DumpError> {
        let gid = self.checkpoint.replica().gid;
        loop {
            if stop.is_cancelled() {
                return Err(DumpError::Cancelled);
            }
            if space.pressure() != DiskPressure::None {
                let reason = "the rest is kept for clients' writes (see flotilla status)".to_owned();
                return Err(DumpError::NoSpace { gid, reason });
            }
            let bytes_max = rate_limiter.chunk_bytes(STEP_BYTES) as u64;
            let step = run_blocking(move || with_cpu_permit(|| self.step(bytes_max))).await;
            match step.map_err(|error| DumpError::from_cause(gid, &error))? {
                StepOutcome::Finished(file, meta, bytes) => {
                    // The fsync holds no CPU permit, so another file can be compressed meanwhile.
                    let synced = run_blocking(move || file.sync()).await;
                    synced.map_err(|error| DumpError::from_cause(gid, &StepError::from(error)))?;
                    metrics.add_dumped_bytes(bytes);
                    rate_limiter.acquire(bytes).await;
                    return Ok(meta);
                }
                StepOutcome::More(writer, bytes) => {
                    self = *writer;
                    metrics.add_dumped_bytes(bytes);
                    rate_limiter.acquire(bytes).await;
                }
            }
        }
    }

    // Writes about `bytes_max` bytes of rows, starting where the previous step ended.
    fn step(mut self, bytes_max: u64) -> Result<StepOutcome, StepError> {
        let bytes_before = self.writer.raw_bytes();
        let Self { checkpoint, shard, writer, next_position, end_position } = &mut self;
        let resume_at = write_rows(checkpoint, *shard, next_position, end_position, bytes_max, writer)?;
        let bytes = self.writer.raw_bytes() - bytes_before;
        let Some(next) = resume_at else { return self.finish(bytes) };
        self.next_position = next;
        Ok(StepOutcome::More(Box::new(self), bytes))
    }

    fn finish(self, bytes: u64) -> Result<StepOutcome, StepError> {
        let (out, summary) = self.writer.finish()?;
        let (out, summary) = out.finish(summary)?;
        let meta = FileMeta {
            length: summary.length,
            rows: summary.sums.rows(),
            raw_bytes: summary.raw_bytes,
            md5: bytes::Bytes::new(),
            blake3: bytes::Bytes::copy_from_slice(&summary.blake3.0),
            row_checksum: bytes::Bytes::copy_from_slice(&summary.sums.to_bytes()),
        };
        Ok(StepOutcome::Finished(out.file, meta, bytes))
    }
}

/// Adapts a file with positional writes to `io::Write`.
struct AppendWriter {
    file: Box<dyn DiskFile>,
    offset: u64,
}

impl io::Write for AppendWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_all_at(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An error while writing a dump file.
#[derive(Debug, thiserror::Error)]
pub(super) enum StepError {
    #[error("shard {0} is not served by this group")]
    ShardNotServed(ShardId),
    #[error(transparent)]
    Dump(#[from] flotilla_dump::DumpError),
    #[error(transparent)]
    Rows(#[from] WriteRowsError),
    #[error("cannot write the dump file")]
    Io(#[from] io::Error),
}

/// Returns what a backup records of a shard besides its rows.
pub(super) fn shard_metadata(info: ShardExportInfo) -> ShardMetadata {
    let ShardExportInfo { counter, time_ms, floor_ms, clock, .. } = info;
    ShardMetadata {
        counter,
        time_ms,
        floor_ms,
        used_ids_ms: clock.used.into_iter().map(Into::into).collect(),
        expired_ids_ms: clock.expired.into_iter().map(Into::into).collect(),
    }
}

fn file_header(job: &Job, file: &DumpFile, checkpoint: &ExportCheckpoint<ShardKv>) -> Option<FileHeader> {
    let info = checkpoint.machine().export_info(ShardId(file.shard))?;
    let uncompressed = job.options.as_ref().is_some_and(|options| options.uncompressed);
    Some(FileHeader {
        format: FORMAT,
        cluster: job.cluster.clone(),
        migration: job.dump_id(),
        gid: file.gid,
        shard: file.shard,
        shards: job.shards,
        config: job.freeze.unwrap_or_default().config,
        start: Position(file.begin.to_vec()),
        end: (!file.end.is_empty()).then(|| Position(file.end.to_vec())),
        codec: if uncompressed { Codec::None } else { Codec::Zstd },
        block_bytes: FileHeader::BLOCK_BYTES,
        facts: shard_metadata(info),
    })
}
