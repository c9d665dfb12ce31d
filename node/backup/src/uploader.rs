//! Uploads dump files to the target and records the progress in the job.
//!
//! The job records a multipart upload before its first part, finished parts in batches, and a file once its
//! object has been verified. Another node can resume from there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flotilla_cloud_migration::command::{FileDone, Kind, PartsDone, UploadCreated};
use flotilla_cloud_migration::{Command, DumpFile, Job, UploadedPart, limits};
use flotilla_dump::Digest;
use flotilla_env::failpoints::failpoint;
use flotilla_node_data::code_probe;
use flotilla_objstore::{
    FailureClass, MultipartUpload, ObjstoreError, RequestOptions, ResumeState, Target, UploadEvents,
    UploadJob, UploadLimits, Uploader,
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::job_client::{JobClient, JobRpcError};
use super::metrics::MigrationMetrics;
use super::target;
use crate::BackupContext;

/// How often finished parts are recorded in the job, as one batch.
const RECORD_INTERVAL: Duration = Duration::from_millis(250);

/// Uploads hold at most the node's memory limit divided by this.
const MEMORY_DIVISOR: usize = 16;

/// The maximum number of parts per file when the `TINY_PARTS` failpoint fires.
const TINY_PARTS_MAX: u64 = 20;

/// An error while uploading a file.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// The object store, the network or the local file failed.
    #[error(transparent)]
    Store(#[from] ObjstoreError),
    /// The job could not be read or updated.
    #[error(transparent)]
    JobRpc(#[from] JobRpcError),
    /// The job has no length or no valid digest for the file.
    #[error("file {0} has no recorded length and digest")]
    NotDumped(u32),
}

/// Uploads the files of one migration from this node. Clones share its concurrency and rate limits.
#[derive(Clone)]
pub struct FileUploader {
    context: BackupContext,
    uploader: Uploader,
    /// Limits the files that are being read or sent. A file releases its permit before its completion is
    /// recorded in the job, so that uploads do not stall while the controller fsyncs its log.
    permits: Arc<Semaphore>,
}

impl FileUploader {
    /// Opens the job's target with this node's credentials.
    ///
    /// # Errors
    /// Fails like [`target::open_job`], or if this node's encryption keys do not fit the job.
    pub fn open(context: &BackupContext, job: &Job) -> Result<Self, ObjstoreError> {
        let target: Target = target::open_job(&context.env, job, RequestOptions::default())?;
        // A node that has a key uploads no plaintext, even if the node that created the job had none.
        target.keys().write_key()?;
        let options = job.options.unwrap_or_default().with_defaults();
        let limits = UploadLimits {
            multipart_bytes: options.multipart_bytes,
            part_bytes: options.part_bytes,
            parallel_parts: options.parallel_parts as usize,
            bytes_per_second: options.upload_bytes_per_second,
            memory_bytes: (context.env.memory.limit_bytes() / MEMORY_DIVISOR) as u64,
            ..UploadLimits::default()
        };
        let files = Arc::new(context.staging.clone());
        // Allow twice the upload concurrency, so that the next files are read while others are sent.
        let permits = Arc::new(Semaphore::new(2 * limits.parallel_parts.max(1)));
        let uploader = Uploader::new(target, limits).with_files(files);
        Ok(Self { context: context.clone(), uploader, permits })
    }

    /// Uploads one file, resuming its multipart upload if the job has one. Commands are fenced by
    /// `assignment`. Finished parts are recorded in the job even if the upload fails.
    ///
    /// # Errors
    /// - [`UploadError::NotDumped`] if the job has no metadata for the file.
    /// - [`UploadError::Store`] if the upload fails or `stop` is cancelled.
    /// - [`UploadError::JobRpc`] if the progress cannot be read from the job or recorded in it.
    pub async fn upload(
        &self,
        job: &Job,
        file: &DumpFile,
        assignment: u32,
        stop: &CancellationToken,
    ) -> Result<(), UploadError> {
        let meta = file.meta.as_ref().ok_or(UploadError::NotDumped(file.index))?;
        let blake3: [u8; 32] =
            meta.blake3.as_ref().try_into().map_err(|_| UploadError::NotDumped(file.index))?;
        let upload_job = UploadJob {
            key: file.key.clone(),
            path: self.context.staging.path(job.dump_id(), file.index),
            length: meta.length,
            blake3: Digest(blake3),
            resume: self.resume_state(job, file).await?,
        };
        if upload_job.resume.is_some() {
            self.context.metrics.inc_resumes();
            self.context.env.failpoints.hit(code_probe::UPLOAD_RESUMED);
        }
        let recorder = Arc::new(UploadRecorder {
            job_client: self.context.job_client.clone(),
            metrics: self.context.metrics.clone(),
            id: job.id,
            file: file.index,
            assignment,
            upload_id: Mutex::new(file.upload.as_ref().map(|upload| upload.id.clone()).unwrap_or_default()),
            pending_parts: Mutex::default(),
        });
        let uploader = match self.context.env.failpoints.fires(failpoint::TINY_PARTS) {
            true => self.uploader.with_parts(meta.length.div_ceil(TINY_PARTS_MAX).max(1), 1),
            false => self.uploader.clone(),
        };
        let permit = self.permits.acquire().await;
        let sent = tokio::select! {
            sent = uploader.upload(&upload_job, recorder.clone(), stop) => sent,
            never = recorder.flush_periodically() => match never {},
        };
        drop(permit);
        let flushed = recorder.flush().await;
        let sent = sent?;
        flushed?;
        let done = FileDone { file: file.index, etag: sent.etag };
        recorder.propose(Kind::FileDone(done)).await?;
        Ok(())
    }

    async fn resume_state(&self, job: &Job, file: &DumpFile) -> Result<Option<ResumeState>, JobRpcError> {
        let Some(upload) = &file.upload else { return Ok(None) };
        let parts = self.context.job_client.parts(job.id, file.index).await?;
        let parts: BTreeMap<u32, String> = parts.into_iter().map(|part| (part.number, part.etag)).collect();
        Ok(Some(ResumeState { upload_id: upload.id.clone(), part_bytes: upload.part_bytes, parts }))
    }
}

/// Records the progress of one file's upload in the job.
struct UploadRecorder {
    job_client: JobClient,
    metrics: MigrationMetrics,
    id: u64,
    file: u32,
    assignment: u32,
    upload_id: Mutex<String>,
    pending_parts: Mutex<Vec<UploadedPart>>,
}

impl UploadRecorder {
    async fn propose(&self, kind: Kind) -> Result<(), JobRpcError> {
        let command = Command { id: self.id, epoch: self.assignment.into(), kind: Some(kind) };
        self.job_client.propose(command).await.map(drop)
    }

    async fn flush_periodically(&self) -> std::convert::Infallible {
        loop {
            sleep(RECORD_INTERVAL).await;
            // A failure loses nothing, because the object store has the parts. A later flush records them, or
            // the worker that resumes the upload does.
            if let Err(error) = self.flush().await {
                tracing::debug!(
                    migration = self.id,
                    file = self.file,
                    %error,
                    "cannot record the uploaded parts in the job; will retry"
                );
            }
        }
    }

    async fn flush(&self) -> Result<(), JobRpcError> {
        loop {
            let parts: Vec<UploadedPart> = {
                let mut pending_parts = self.pending_parts.lock();
                let count = pending_parts.len().min(limits::PARTS_PER_COMMAND_MAX);
                pending_parts.drain(..count).collect()
            };
            if parts.is_empty() {
                return Ok(());
            }
            let upload = self.upload_id.lock().clone();
            let done = PartsDone { file: self.file, upload, parts: parts.clone() };
            if let Err(error) = self.propose(Kind::PartsDone(done)).await {
                self.pending_parts.lock().extend(parts);
                return Err(error);
            }
        }
    }
}

#[async_trait]
impl UploadEvents for UploadRecorder {
    async fn created(&self, started: &MultipartUpload) -> Result<(), String> {
        let replaces = self.upload_id.lock().clone();
        let created = UploadCreated {
            file: self.file,
            replaces,
            upload: started.upload_id.clone(),
            part_bytes: started.part_bytes,
        };
        self.propose(Kind::UploadCreated(created)).await.map_err(|error| error.to_string())?;
        self.pending_parts.lock().clear();
        started.upload_id.clone_into(&mut self.upload_id.lock());
        Ok(())
    }

    fn part_done(&self, number: u32, etag: &str) {
        self.pending_parts.lock().push(UploadedPart { number, etag: etag.to_owned() });
    }

    fn sent(&self, bytes: u64) {
        self.metrics.add_sent_bytes(bytes);
    }

    fn retried(&self, _: FailureClass) {
        self.metrics.inc_retries();
    }

    fn in_flight(&self, requests: usize) {
        self.metrics.set_in_flight(requests);
    }
}
