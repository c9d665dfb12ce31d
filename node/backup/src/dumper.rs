//! Dumps a frozen group to local files.
//!
//! The dumper takes a checkpoint of a replica that has applied the freeze, splits its shards into a plan of
//! files, and writes those files. Every replica produces the same bytes, because the files depend only on the
//! replicated state at the freeze.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use flotilla_backup_rows::split_shard;
use flotilla_cloud_migration::command::FilePlan;
use flotilla_cloud_migration::file::{DumpFile, FileMeta};
use flotilla_cloud_migration::job::{Job, JobFreeze};
use flotilla_cloud_migration::limits::FILES_MAX;
use flotilla_node_base::error::error_chain;
use flotilla_objstore::{BackupKey, with_cpu_permit};
use flotilla_raft_store::{ExportCheckpoint, Group, Role};
use flotilla_shardkv::ShardKv;
use flotilla_types::GroupId;
use flotilla_types::mutants::{self, Mutant};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::dump_file::DumpFileWriter;
use crate::BackupContext;

/// How long to wait for a lagging or reopening replica to apply the freeze.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the replica is polled during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// An error while dumping a group on this node.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// This node has no running replica that applied the freeze in time. Another node may be able to dump the
    /// group.
    #[error("cannot take a checkpoint of group {gid} on this node: {reason}")]
    CheckpointLost {
        /// The group whose checkpoint is unavailable.
        gid: GroupId,
        /// A description of the cause.
        reason: String,
    },
    /// The group was written to, or thawed before the checkpoint was taken, so this replica no longer has the
    /// state at the freeze.
    #[error("group {gid} did not stay read-only: {reason}")]
    FreezeBroken {
        /// The group whose freeze did not hold.
        gid: GroupId,
        /// A description of the violation.
        reason: String,
    },
    /// A file that was dumped a second time does not match the metadata recorded the first time.
    #[error("file {index} was dumped again and differs from the first copy in its {field}")]
    FileMismatch {
        /// The file's index in the job.
        index: u32,
        /// The property that differs.
        field: &'static str,
    },
    /// The disk is full.
    #[error("not enough disk space to dump group {gid}: {reason}; free some space on this node, then retry")]
    NoSpace {
        /// The group whose dump did not fit.
        gid: GroupId,
        /// The underlying error.
        reason: String,
    },
    /// The disk or the storage engine failed.
    #[error("cannot dump group {gid}: {reason}")]
    Failed {
        /// The group that was being dumped.
        gid: GroupId,
        /// The underlying error.
        reason: String,
    },
    /// The migration has ended, or the group was reassigned to another node.
    #[error("the dump was cancelled")]
    Cancelled,
}

impl DumpError {
    /// Returns the machine-readable code that is stored in the job's failure.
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

    /// Returns whether a retry can succeed without operator intervention.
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

/// Returns this node's checkpoint of group `gid` for the job, taking it on the first call. Waits up to
/// [`CATCH_UP_TIMEOUT`] for a replica that lags or is being opened.
///
/// # Errors
/// - [`DumpError::CheckpointLost`] if no local replica applies the freeze in time.
/// - [`DumpError::FreezeBroken`] if the group was thawed, or differs from what it acknowledged.
/// - [`DumpError::NoSpace`] or [`DumpError::Failed`] if the storage engine cannot take the checkpoint.
pub async fn get_or_create_checkpoint(
    context: &BackupContext,
    job: &Job,
    gid: GroupId,
) -> Result<Arc<ExportCheckpoint<ShardKv>>, DumpError> {
    let staging = &context.staging;
    let started = Instant::now();
    let _guard = staging.checkpoint_lock(job.dump_id(), gid).lock_owned().await;
    if let Some(checkpoint) = staging.checkpoint(job.dump_id(), gid) {
        return Ok(checkpoint);
    }
    let Some(freeze) = job.freeze else {
        return Err(DumpError::FreezeBroken { gid, reason: "the migration has no freeze".to_owned() });
    };
    let is_alive = |group: &Group<ShardKv>| group.watch().borrow().role != Role::Stopped;
    let checkpoint = loop {
        // Look the replica up on every poll: a stopped replica is reopened under a new handle.
        match context.replicas.shard_group(gid).filter(is_alive) {
            Some(group) if group.machine().freeze_proof(freeze.id).is_some() => {
                match group.export_checkpoint() {
                    Ok(checkpoint) => break checkpoint,
                    Err(error) if is_alive(&group) => return Err(DumpError::from_cause(gid, &error)),
                    Err(_) => {}
                }
            }
            Some(group) if group.machine().is_thawed(freeze.id) => {
                // The thaw may be legitimate. If the freeze had already been verified, the controller
                // treats this failure as a lost checkpoint and reassigns the group.
                let reason = "it was thawed before this node took a checkpoint".to_owned();
                return Err(DumpError::FreezeBroken { gid, reason });
            }
            _ if started.elapsed() > CATCH_UP_TIMEOUT => {
                let reason = format!("no local replica applied the freeze within {CATCH_UP_TIMEOUT:?}");
                return Err(DumpError::CheckpointLost { gid, reason });
            }
            _ => {}
        }
        sleep(POLL_INTERVAL).await;
    };
    verify_freeze(job, gid, freeze, checkpoint.machine())?;
    Ok(staging.insert_checkpoint(job.dump_id(), gid, checkpoint))
}

/// Splits the shards of group `gid` into files. Every replica computes the same plan.
///
/// # Errors
/// Fails like [`get_or_create_checkpoint`], if the checkpoint cannot be read, or with
/// [`DumpError::Cancelled`] if `stop` is cancelled.
pub async fn plan_files(
    context: &BackupContext,
    job: &Job,
    gid: GroupId,
    stop: &CancellationToken,
) -> Result<Vec<FilePlan>, DumpError> {
    let checkpoint = get_or_create_checkpoint(context, job, gid).await?;
    let file_bytes = job.options.unwrap_or_default().with_defaults().file_bytes.max(1);
    let mut files = Vec::new();
    for exported in checkpoint.machine().exportable_shards() {
        if stop.is_cancelled() {
            return Err(DumpError::Cancelled);
        }
        let checkpoint = checkpoint.clone();
        let count = file_count(exported.bytes, file_bytes, job.shards);
        let shard_files =
            run_blocking(move || with_cpu_permit(|| split_shard(&checkpoint, exported, count))).await;
        files.extend(shard_files.map_err(|error| DumpError::from_cause(gid, &error))?);
    }
    Ok(files)
}

/// Writes one planned file to the staging area, unless it is already there, and returns its metadata.
/// With a `key`, the file is encrypted, and the length and the digest are those of the ciphertext.
///
/// # Errors
/// Returns [`DumpError::FileMismatch`] if any node dumped the file before and this copy differs. Also
/// fails like [`get_or_create_checkpoint`] and [`DumpFileWriter::run`].
pub async fn dump_file(
    context: &BackupContext,
    job: &Job,
    file: &DumpFile,
    key: Option<&BackupKey>,
    stop: &CancellationToken,
) -> Result<FileMeta, DumpError> {
    let gid = GroupId(file.gid);
    let id = job.dump_id();
    let staging = &context.staging;
    let existing = file.meta.as_ref().filter(|meta| staging.has_file(id, file.index, meta.length));
    if let Some(meta) = existing {
        return Ok(meta.clone());
    }
    let checkpoint =
        match context.replicas.shard_group(gid).filter(|_| mutants::is_injected(Mutant::DumpReadsLate)) {
            Some(group) => Arc::new(group.export_checkpoint().map_err(|_| DumpError::Cancelled)?),
            None => get_or_create_checkpoint(context, job, gid).await?,
        };
    let writer = DumpFileWriter::create(staging, job, file, key, checkpoint)
        .map_err(|error| DumpError::from_cause(gid, &error))?;
    let written = writer.run(&staging.rate_limiter(job), context.store.space(), &context.metrics, stop).await;
    let written = written.and_then(|meta| match &file.meta {
        Some(first) => verify_identical(file.index, first, &meta).map(|()| meta),
        None => Ok(meta),
    });
    let staging = staging.clone();
    let index = file.index;
    if written.is_err() {
        // Best effort: a leftover partial file is removed later with the job's directory.
        let _ = run_blocking(move || staging.files().remove_file(&staging.partial_path(id, index))).await;
        return written;
    }
    let finished = run_blocking(move || staging.finish(id, index)).await;
    finished.map_err(|error| DumpError::from_cause(gid, &error))?;
    written
}

// Checks that the checkpoint has the config and write counters with which the group acknowledged the freeze.
fn verify_freeze(job: &Job, gid: GroupId, freeze: JobFreeze, machine: &ShardKv) -> Result<(), DumpError> {
    let broken = |reason: String| DumpError::FreezeBroken { gid, reason };
    let Some(proof) = machine.freeze_proof(freeze.id) else {
        return Err(broken("it was thawed while the checkpoint was being taken".to_owned()));
    };
    let Some(ack) = job.group(gid.get()).and_then(|group| group.ack) else {
        return Err(broken("it has not acknowledged the freeze".to_owned()));
    };
    if proof.writes != ack.write_counter_sum || proof.config != freeze.config {
        let reason = format!(
            "it acknowledged the freeze with {} writes at config {}, but the checkpoint has {} writes at \
             config {}",
            ack.write_counter_sum, freeze.config, proof.writes, proof.config
        );
        return Err(broken(reason));
    }
    Ok(())
}

/// Returns the number of files for a shard of `bytes`. It is limited, so that a job stays within
/// [`FILES_MAX`] however large its `shards` are.
fn file_count(bytes: u64, file_bytes: u64, shards: u32) -> u64 {
    let files_max = (FILES_MAX / shards.max(1)).max(1);
    bytes.div_ceil(file_bytes).clamp(1, files_max.into())
}

fn verify_identical(index: u32, first: &FileMeta, second: &FileMeta) -> Result<(), DumpError> {
    let mismatch = |field| Err(DumpError::FileMismatch { index, field });
    match () {
        () if first.length != second.length => mismatch("length"),
        () if first.rows != second.rows => mismatch("row count"),
        () if first.blake3 != second.blake3 => mismatch("digest"),
        () => Ok(()),
    }
}

/// Runs `work` on Tokio's blocking pool. On a current-thread runtime, as in the simulator, runs it inline so
/// that the order of events stays deterministic.
pub(crate) async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(value) => value,
        Err(join_error) => std::panic::resume_unwind(join_error.into_panic()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_of_files_overrides_their_size() {
        assert_eq!([0, 10, 11].map(|bytes| file_count(bytes, 10, 4)), [1, 1, 2]);
        assert_eq!(file_count(1000, 1, FILES_MAX / 2), 2);
    }
}
