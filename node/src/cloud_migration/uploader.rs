//! Uploads dump files to the target and checkpoints the progress in the job.
//!
//! The job records a multipart upload before its first part, finished parts in batches, and a file once its
//! object has been verified. Another node can resume from there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flotilla_cloud_migration::command::{FileDone, Kind, PartsDone, UploadCreated};
use flotilla_cloud_migration::{Command, File, Part, Record, limits};
use flotilla_dump::Digest;
use flotilla_env::Environment;
use flotilla_env::failpoints::{Failpoints, failpoint, probe};
use flotilla_objstore::{
    FailureClass, Limits, ObjstoreError, Resume, Started, Target, UploadEvents, UploadJob, Uploader,
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::job_client::{JobClient, JobRpcError};
use super::metrics::Metrics;
use super::staging::StagingArea;
use super::target;

/// Parts are recorded together, this often.
const BATCH_INTERVAL: Duration = Duration::from_millis(250);

/// Into how many parts a simulation cuts a file at most.
const TINY_PARTS_MAX: u64 = 20;

/// Why a file was not sent.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// The store, or the way to it.
    #[error(transparent)]
    Store(#[from] ObjstoreError),
    /// The record.
    #[error(transparent)]
    Record(#[from] JobRpcError),
    /// The job has no length or no valid digest for the file.
    #[error("file {0} has no recorded length and digest")]
    NotDumped(u32),
}

/// Sends the files of one migration from this node; clones share its limits.
#[derive(Clone)]
pub struct FileUploader {
    faults: Failpoints,
    staging: StagingArea,
    metrics: Metrics,
    job_client: JobClient,
    uploader: Uploader,
    /// For files that are read and sent. One that has arrived gives its place back before the record has heard of it: a store is
    /// not to stand idle while the controller waits for its disks.
    places: Arc<Semaphore>,
}

impl FileUploader {
    /// Opens the record's target with this node's credentials.
    pub fn open(
        env: &Environment,
        job_client: &JobClient,
        staging: &StagingArea,
        metrics: &Metrics,
        record: &Record,
    ) -> Result<Self, ObjstoreError> {
        let target: Target = target::open(env, record)?;
        let options = record.options.clone().unwrap_or_default().filled();
        let limits = Limits {
            multipart_bytes: options.multipart_bytes,
            part_bytes: options.part_bytes,
            parallel_parts: options.parallel_parts as usize,
            bytes_per_second: options.upload_bytes_per_second,
            ..Limits::default()
        };
        let files = Arc::new(staging.clone());
        // While some are sent, as many are read.
        let places = Arc::new(Semaphore::new(2 * limits.parallel_parts.max(1)));
        let uploader = Uploader::new(target, limits).with_files(files);
        Ok(Self {
            faults: env.faults.clone(),
            staging: staging.clone(),
            metrics: metrics.clone(),
            job_client: job_client.clone(),
            uploader,
            places,
        })
    }

    /// Sends one file, in the name of an assignment. What arrived is recorded, whatever the end.
    pub async fn send(
        &self,
        record: &Record,
        file: &File,
        assignment: u32,
        stop: &CancellationToken,
    ) -> Result<(), UploadError> {
        let dumped = file.dumped.as_ref().ok_or(UploadError::NotDumped(file.index))?;
        let blake3: [u8; 32] =
            dumped.blake3.as_ref().try_into().map_err(|_| UploadError::NotDumped(file.index))?;
        let job = UploadJob {
            key: file.key.clone(),
            path: self.staging.path(record.dump_id(), file.index),
            length: dumped.length,
            blake3: Digest(blake3),
            resume: self.resume(record, file).await?,
        };
        if job.resume.is_some() {
            self.metrics.resumed();
            self.faults.seen(probe::UPLOAD_RESUMED);
        }
        let checkpoint = Arc::new(UploadCheckpoint {
            job_client: self.job_client.clone(),
            metrics: self.metrics.clone(),
            id: record.id,
            file: file.index,
            assignment,
            upload: Mutex::new(file.upload.as_ref().map(|upload| upload.id.clone()).unwrap_or_default()),
            waiting: Mutex::default(),
        });
        let uploader = match self.faults.fires(failpoint::TINY_PARTS) {
            true => self.uploader.with_parts(dumped.length.div_ceil(TINY_PARTS_MAX).max(1), 1),
            false => self.uploader.clone(),
        };
        let place = self.places.acquire().await;
        let sent = tokio::select! {
            sent = uploader.upload(&job, checkpoint.clone(), stop) => sent,
            never = checkpoint.record_parts() => match never {},
        };
        drop(place);
        let last = checkpoint.flush().await;
        let sent = sent?;
        last?;
        let done = FileDone { file: file.index, etag: sent.etag };
        checkpoint.propose(Kind::FileDone(done)).await?;
        Ok(())
    }

    async fn resume(&self, record: &Record, file: &File) -> Result<Option<Resume>, JobRpcError> {
        let Some(upload) = &file.upload else { return Ok(None) };
        let parts = self.job_client.parts(record.id, file.index).await?;
        let parts: BTreeMap<u32, String> = parts.into_iter().map(|part| (part.number, part.etag)).collect();
        Ok(Some(Resume { upload_id: upload.id.clone(), part_bytes: upload.part_bytes, parts }))
    }
}

/// Keeps the record of one file's upload.
struct UploadCheckpoint {
    job_client: JobClient,
    metrics: Metrics,
    id: u64,
    file: u32,
    assignment: u32,
    upload: Mutex<String>,
    waiting: Mutex<Vec<Part>>,
}

impl UploadCheckpoint {
    async fn propose(&self, kind: Kind) -> Result<(), JobRpcError> {
        let command = Command { id: self.id, epoch: self.assignment.into(), kind: Some(kind) };
        self.job_client.propose(command).await.map(drop)
    }

    async fn record_parts(&self) -> std::convert::Infallible {
        loop {
            sleep(BATCH_INTERVAL).await;
            // What could not be recorded is known to the store; a later batch, or whoever resumes, brings it in.
            if let Err(error) = self.flush().await {
                tracing::debug!(migration = self.id, file = self.file, %error, "parts not recorded yet");
            }
        }
    }

    async fn flush(&self) -> Result<(), JobRpcError> {
        loop {
            let parts: Vec<Part> = {
                let mut waiting = self.waiting.lock();
                let count = waiting.len().min(limits::PARTS_PER_COMMAND_MAX);
                waiting.drain(..count).collect()
            };
            if parts.is_empty() {
                return Ok(());
            }
            let upload = self.upload.lock().clone();
            let done = PartsDone { file: self.file, upload, parts: parts.clone() };
            if let Err(error) = self.propose(Kind::PartsDone(done)).await {
                self.waiting.lock().extend(parts);
                return Err(error);
            }
        }
    }
}

#[async_trait]
impl UploadEvents for UploadCheckpoint {
    async fn created(&self, started: &Started) -> Result<(), String> {
        let replaces = self.upload.lock().clone();
        let created = UploadCreated {
            file: self.file,
            replaces,
            upload: started.upload_id.clone(),
            part_bytes: started.part_bytes,
        };
        self.propose(Kind::UploadCreated(created)).await.map_err(|error| error.to_string())?;
        self.waiting.lock().clear();
        started.upload_id.clone_into(&mut self.upload.lock());
        Ok(())
    }

    fn part_done(&self, number: u32, etag: &str, _: u64) {
        self.waiting.lock().push(Part { number, etag: etag.to_owned() });
    }

    fn sent(&self, bytes: u64) {
        self.metrics.sent(bytes);
    }

    fn retried(&self, _: FailureClass) {
        self.metrics.retried();
    }

    fn in_flight(&self, requests: usize) {
        self.metrics.in_flight(requests);
    }
}
