//! Dumps a frozen group to local files.
//!
//! The dumper takes a checkpoint ("pin") of a replica that has applied the freeze, splits its shards into a
//! plan of files, and writes those files. Every replica produces the same bytes, because the files depend
//! only on the replicated state at the freeze.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::FilePlan;
use flotilla_cloud_migration::file::{DumpFile, FileMeta};
use flotilla_cloud_migration::job::{Job, JobFreeze};
use flotilla_cloud_migration::limits::FILES_MAX;
use flotilla_dump::{RowKind, RowRef};
use flotilla_objstore::with_cpu_permit;
use flotilla_raft_store::{ExportCheckpoint, Group, Role};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::RowKind as KvRowKind;
use flotilla_shardkv::export::{ExportRow, ShardExportInfo};
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, GroupId};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::dump_file::DumpFileWriter;
use super::metrics::MigrationMetrics;
use super::staging::StagingArea;
use crate::error::error_chain;
use crate::replica::Replicas;

/// How long a replica that lags, or is being opened, may take to apply the freeze.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often it is looked at meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a group cannot be dumped here.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// No replica here, or it did not apply the freeze in time: another node may do it.
    #[error("group {gid} cannot be pinned here: {reason}")]
    CheckpointLost {
        /// The group.
        gid: GroupId,
        /// Why.
        reason: String,
    },
    /// The group was thawed before it was pinned, or written to: there is no cut any more.
    #[error("group {gid} did not stay read-only: {reason}")]
    FreezeBroken {
        /// The group.
        gid: GroupId,
        /// What was seen.
        reason: String,
    },
    /// The file was made before, and is another one now.
    #[error("file {index} came out differently from the first time: {field}")]
    FileMismatch {
        /// The file.
        index: u32,
        /// In what.
        field: &'static str,
    },
    /// The disk is full.
    #[error("no room here for the dump of group {gid}: {reason}; make room on this node, then retry")]
    NoSpace {
        /// The group.
        gid: GroupId,
        /// What was refused.
        reason: String,
    },
    /// The disk or the database failed.
    #[error("cannot dump group {gid}: {reason}")]
    Failed {
        /// The group.
        gid: GroupId,
        /// Why.
        reason: String,
    },
    /// The migration is over, or the file is somebody else's now.
    #[error("called off")]
    Cancelled,
}

impl DumpError {
    /// The word that a record's failure has for it.
    pub fn code(&self) -> &'static str {
        match self {
            Self::CheckpointLost { .. } => "pin_lost",
            Self::FreezeBroken { .. } => "freeze_broken",
            Self::FileMismatch { .. } => "dump_differs",
            Self::NoSpace { .. } => "no_space",
            Self::Failed { .. } => "dump_failed",
            Self::Cancelled => "stopped",
        }
    }

    /// Whether a retry makes sense without changing anything.
    pub fn is_retryable(&self) -> bool {
        !matches!(self, Self::FileMismatch { .. } | Self::NoSpace { .. })
    }

    pub(super) fn from_cause(gid: GroupId, error: &(dyn std::error::Error + 'static)) -> Self {
        let reason = error_chain(error);
        let causes = std::iter::successors(Some(error), |error| error.source());
        let is_disk_full = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull;
        match causes.filter_map(|error| error.downcast_ref()).any(is_disk_full) {
            true => Self::NoSpace { gid, reason },
            false => Self::Failed { gid, reason },
        }
    }
}

/// Dumps the groups that have a replica on this node. Cheap to clone.
#[derive(Clone)]
pub struct Dumper {
    pub replicas: Replicas,
    pub staging: StagingArea,
    pub metrics: MigrationMetrics,
}

impl Dumper {
    /// Pins the replica of a group here, once for a migration. One that is just being opened is waited for, like one that lags.
    pub async fn get_or_create_checkpoint(
        &self,
        job: &Job,
        gid: GroupId,
    ) -> Result<Arc<ExportCheckpoint<ShardKv>>, DumpError> {
        let Self { replicas, staging, .. } = self;
        if let Some(checkpoint) = staging.checkpoint(job.dump_id(), gid) {
            return Ok(checkpoint);
        }
        let Some(freeze) = job.freeze else {
            return Err(DumpError::FreezeBroken { gid, reason: "the migration has no freeze".to_owned() });
        };
        let is_alive = |group: &Group<ShardKv>| group.watch().borrow().role != Role::Stopped;
        let started = Instant::now();
        let checkpoint = loop {
            // Looked up each time: a replica that stopped is opened again as another one.
            match replicas.shard_group(gid).filter(is_alive) {
                Some(group) if group.machine().freeze_proof(freeze.id).is_some() => {
                    match group.export_checkpoint() {
                        Ok(checkpoint) => break checkpoint,
                        Err(error) if is_alive(&group) => return Err(DumpError::from_cause(gid, &error)),
                        Err(_) => {}
                    }
                }
                Some(group) if group.machine().is_thawed(freeze.id) => {
                    // Whether it may have been by then, the record's next command says.
                    let reason = "it was thawed before it was pinned here".to_owned();
                    return Err(DumpError::FreezeBroken { gid, reason });
                }
                _ if started.elapsed() > CATCH_UP_TIMEOUT => {
                    let reason = "no replica of it here came to the freeze in time".to_owned();
                    return Err(DumpError::CheckpointLost { gid, reason });
                }
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        };
        verify_freeze(job, gid, freeze, checkpoint.machine())?;
        Ok(staging.insert_checkpoint(job.dump_id(), gid, checkpoint))
    }

    /// Cuts the shards of a group into files; the answer does not depend on the replica.
    pub async fn plan_files(
        &self,
        job: &Job,
        gid: GroupId,
        stop: &CancellationToken,
    ) -> Result<Vec<FilePlan>, DumpError> {
        let checkpoint = self.get_or_create_checkpoint(job, gid).await?;
        let file_bytes = job.options.clone().unwrap_or_default().with_defaults().file_bytes.max(1);
        // Of each shard: however large some are, all together must fit into the record.
        let files_max = (FILES_MAX / job.shards.max(1)).max(1);
        let mut files = Vec::new();
        for exported in checkpoint.machine().exportable_shards() {
            if stop.is_cancelled() {
                return Err(DumpError::Cancelled);
            }
            let checkpoint = checkpoint.clone();
            let shard_files = run_blocking(move || {
                with_cpu_permit(|| split_shard(&checkpoint, exported, file_bytes, files_max))
            })
            .await;
            files.extend(shard_files.map_err(|error| DumpError::from_cause(gid, &error))?);
        }
        Ok(files)
    }

    /// Writes one file of the plan, or takes the one that is here. If it was made before, by anybody, it must be the same.
    pub async fn dump_file(
        &self,
        job: &Job,
        file: &DumpFile,
        stop: &CancellationToken,
    ) -> Result<FileMeta, DumpError> {
        let (gid, id, staging) = (GroupId(file.gid), job.dump_id(), &self.staging);
        let existing = file.meta.as_ref().filter(|dumped| staging.has_file(id, file.index, dumped.length));
        if let Some(dumped) = existing {
            return Ok(dumped.clone());
        }
        let checkpoint =
            match self.replicas.shard_group(gid).filter(|_| mutants::is_injected(Mutant::DumpReadsLate)) {
                Some(group) => Arc::new(group.export_checkpoint().map_err(|_| DumpError::Cancelled)?),
                None => self.get_or_create_checkpoint(job, gid).await?,
            };
        let writer = DumpFileWriter::create(staging, job, file, checkpoint)
            .map_err(|error| DumpError::from_cause(gid, &error))?;
        let written = writer.run(&staging.rate_limiter(job), &self.metrics, stop).await;
        let written = written.and_then(|dumped| match &file.meta {
            Some(first) => verify_identical(file.index, first, &dumped).map(|()| dumped),
            None => Ok(dumped),
        });
        let (staging, index) = (staging.clone(), file.index);
        if written.is_err() {
            // What is left of it now goes with the migration's folder at the latest.
            let _ = run_blocking(move || staging.files().remove_file(&staging.partial_path(id, index))).await;
            return written;
        }
        let finished = run_blocking(move || staging.finish(id, index)).await;
        finished.map_err(|error| DumpError::from_cause(gid, &error))?;
        written
    }
}

// What was pinned must be what the group acknowledged.
fn verify_freeze(job: &Job, gid: GroupId, freeze: JobFreeze, machine: &ShardKv) -> Result<(), DumpError> {
    let broken = |reason: String| DumpError::FreezeBroken { gid, reason };
    let Some(proof) = machine.freeze_proof(freeze.id) else {
        return Err(broken("it was thawed while it was being pinned".to_owned()));
    };
    let Some(ack) = job.group(gid.get()).and_then(|group| group.ack) else {
        return Err(broken("it has not acknowledged the freeze".to_owned()));
    };
    if proof.writes != ack.write_counter_sum || proof.config != freeze.config {
        let reason = format!(
            "{} writes at configuration {} were acknowledged, {} at {} are here",
            ack.write_counter_sum, freeze.config, proof.writes, proof.config
        );
        return Err(broken(reason));
    }
    Ok(())
}

// Equal pieces, cut between rows. The last one is what is left: nobody reads it to cut it, nor a shard that is one piece.
fn split_shard(
    checkpoint: &ExportCheckpoint<ShardKv>,
    exported: ShardExportInfo,
    file_bytes: u64,
    files_max: u32,
) -> Result<Vec<FilePlan>, EngineError> {
    let ShardExportInfo { shard, bytes, .. } = exported;
    let file_count = bytes.div_ceil(file_bytes).clamp(1, files_max.into());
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
                let last = files.last_mut().expect("there is always one");
                let (begin, segment) = (bytes::Bytes::from(row.position()), last.file_number + 1);
                let remaining = last.bytes.saturating_sub(current_bytes);
                (last.end, last.bytes) = (begin.clone(), current_bytes);
                files.push(FilePlan {
                    shard: shard.get(),
                    file_number: segment,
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

fn verify_identical(index: u32, first: &FileMeta, second: &FileMeta) -> Result<(), DumpError> {
    let mismatch = |field| Err(DumpError::FileMismatch { index, field });
    match () {
        () if first.length != second.length => mismatch("length"),
        () if first.rows != second.rows => mismatch("rows"),
        () if first.blake3 != second.blake3 => mismatch("digest"),
        () => Ok(()),
    }
}

pub(crate) fn to_row_ref(row: &ExportRow) -> RowRef<'_> {
    let kind = match row.kind {
        KvRowKind::Data => RowKind::Data,
        KvRowKind::Session => RowKind::Session,
    };
    let ExportRow { key, version, expires_at_ms, value, .. } = row;
    RowRef { kind, key, version: *version, expires_at_ms: *expires_at_ms, value }
}

/// Runs work that waits for the disk on a thread of its own; on a runtime of one thread (a simulation) here, so that the
/// order of events stays determined.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(value) => value,
        Err(join_error) => std::panic::resume_unwind(join_error.into_panic()),
    }
}
