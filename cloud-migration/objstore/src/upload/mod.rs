//! Resumable, checksummed uploads of local files to a target.
//!
//! An [`Uploader`] uploads a file as follows:
//!
//! ```text
//!   does the object exist with the expected size and BLAKE3 digest? -- yes --> done
//!        | no
//!   check the local file's digest
//!        +--------------------------------+
//!        | small file                     | large file, or resuming
//!        v                                v
//!   PUT the whole file               create the upload and record its id, or find the parts to resume
//!        |                           PUT the missing parts in parallel, and complete the upload
//!        +--------------------------------+
//!        v
//!   HEAD: check the object's size --> done
//! ```
//!
//! All files of one uploader share a rate limit, a memory limit and an adaptive concurrency limit.
//!
//! # Invariants
//!
//! * No byte is sent that differs from the file with the digest [`UploadJob::blake3`].
//! * The upload id is recorded ([`UploadEvents::created`]) before the first part is sent, so that after a
//!   crash any node can resume or abort the upload.
//! * On resume, the store's list of parts is authoritative. The recorded parts take its place if listing is
//!   denied or unsupported, as on GCS and Azure.
//! * The requests in flight hold at most [`UploadLimits::memory_bytes`]. A part that must be larger, to
//!   resume an upload or to keep to the store's limits, is sent alone.
//! * Cancelling the upload or dropping its future closes its connections immediately.

mod body;
mod checked_file;
mod concurrency;
mod events;
mod file_copy;
mod file_system;
mod file_upload;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use flotilla_dump::Digest;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::error::ObjstoreError;
use crate::target::Target;
use flotilla_resources::RateLimiter;

pub(crate) use body::{CHUNK_BYTES, PACER, Pacer};
use concurrency::ConcurrencyLimit;
pub use events::{MultipartUpload, UploadEvents};
pub(crate) use file_system::run_blocking;
pub use file_system::{LocalFile, LocalFiles, SystemFiles};

/// S3's limit on the number of parts in one upload.
pub const PARTS_MAX: u64 = 10_000;
/// S3's minimum size for every part except the last.
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// The maximum part size, which is far below S3's because a part is held in memory.
pub const PART_BYTES_MAX: u64 = 128 << 20;
/// The limit on the requests in flight, whatever the [`UploadLimits`] are.
const BUFFER_BYTES_MAX: u64 = 512 << 20;

/// The part size, concurrency and rate limits of an [`Uploader`].
#[derive(Clone, Debug)]
pub struct UploadLimits {
    /// Files larger than this use a multipart upload. The default is 100 MB.
    pub multipart_bytes: u64,
    /// The part size, 16 MiB by default. It is increased for a file that would exceed [`PARTS_MAX`] parts.
    pub part_bytes: u64,
    /// The maximum number of PUT requests in flight across all files. The default is 4.
    pub parallel_parts: usize,
    /// The rate limit across all files. The default, 0, means unlimited.
    pub bytes_per_second: u64,
    /// The minimum size for every part except the last. S3 requires at least [`PART_BYTES_MIN`], the default;
    /// smaller values are for test stores.
    pub part_bytes_min: u64,
    /// The memory of the requests in flight, by default and at most 512 MiB. It also caps `multipart_bytes`
    /// and `part_bytes`.
    pub memory_bytes: u64,
}

impl Default for UploadLimits {
    fn default() -> Self {
        Self {
            multipart_bytes: 100_000_000,
            part_bytes: 16 << 20,
            parallel_parts: 4,
            bytes_per_second: 0,
            part_bytes_min: PART_BYTES_MIN,
            memory_bytes: BUFFER_BYTES_MAX,
        }
    }
}

/// Uploads files to one target. Clones share the concurrency and rate limits.
#[derive(Clone)]
pub struct Uploader {
    target: Target,
    limits: UploadLimits,
    concurrency: ConcurrencyLimit,
    /// The number of requests that hold a permit from `concurrency`.
    in_flight: Arc<Mutex<usize>>,
    /// One permit for each of the `buffer_bytes` that requests may hold in memory.
    buffers: Arc<Semaphore>,
    buffer_bytes: u64,
    rate: RateLimiter,
    files: Arc<dyn LocalFiles>,
}

impl std::fmt::Debug for Uploader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Uploader").field("target", &self.target).field("limits", &self.limits).finish()
    }
}

/// One file to upload.
#[derive(Clone, Debug)]
pub struct UploadJob {
    /// The object key, relative to the target's prefix.
    pub key: String,
    /// The path of the local file.
    pub path: PathBuf,
    /// The file's size in bytes, as recorded when it was dumped.
    pub length: u64,
    /// The file's digest, as recorded when it was dumped.
    pub blake3: Digest,
    /// An interrupted multipart upload to resume, which may have been started by another node.
    pub resume: Option<ResumeState>,
}

/// An [`UploadJob`] whose local file is open, for [`Backend::put_file`](crate::Backend::put_file).
pub struct OpenUpload<'a> {
    uploader: &'a Uploader,
    job: &'a UploadJob,
    file: Arc<dyn LocalFile>,
    events: Arc<dyn UploadEvents>,
}

/// The recorded state of an interrupted multipart upload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResumeState {
    /// The upload id.
    pub upload_id: String,
    /// The part size with which the upload was started.
    pub part_bytes: u64,
    /// The recorded ETags by part number. On Azure they are block ids.
    pub parts: BTreeMap<u32, String>,
}

/// An object whose upload has been completed and verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UploadedObject {
    /// The object's ETag, verbatim.
    pub etag: String,
    /// The size in bytes.
    pub length: u64,
    /// The number of bytes that an earlier attempt had already uploaded.
    pub reused_bytes: u64,
}

impl Uploader {
    /// Creates an uploader that reads from the operating system's file system.
    pub fn new(target: Target, mut limits: UploadLimits) -> Self {
        let memory_bytes = limits.memory_bytes.clamp(1, BUFFER_BYTES_MAX);
        limits.multipart_bytes = limits.multipart_bytes.min(memory_bytes);
        limits.part_bytes = limits.part_bytes.min(memory_bytes);
        let concurrency = ConcurrencyLimit::new(limits.parallel_parts);
        let rate = RateLimiter::new(limits.bytes_per_second);
        let buffer_bytes =
            limits.part_bytes.saturating_mul(limits.parallel_parts as u64).clamp(1, memory_bytes);
        let buffers = Arc::new(Semaphore::new(buffer_bytes as usize));
        Self {
            target,
            limits,
            concurrency,
            buffers,
            buffer_bytes,
            in_flight: Arc::default(),
            rate,
            files: Arc::new(SystemFiles),
        }
    }

    /// Makes the uploader read from `files` instead of the operating system's file system.
    pub fn with_files(self, files: Arc<dyn LocalFiles>) -> Self {
        Self { files, ..self }
    }

    /// Returns a clone that uses multipart uploads, with the given part sizes, for all files over one byte.
    /// This lets tests exercise multipart uploads with small files.
    pub fn with_parts(&self, part_bytes: u64, part_bytes_min: u64) -> Self {
        let limits = UploadLimits { multipart_bytes: 1, part_bytes, part_bytes_min, ..self.limits };
        Self { limits, ..self.clone() }
    }

    /// Returns the target.
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Uploads one file, unless the target already has an identical object.
    ///
    /// # Errors
    /// * [`ObjstoreError::Cancelled`] if `cancel` is cancelled.
    /// * [`ObjstoreError::Local`] if the file cannot be read.
    /// * [`ObjstoreError::LocalCorrupt`] if the file's size or digest differs from `job`.
    /// * [`ObjstoreError::NotRecorded`] if [`UploadEvents::created`] fails.
    /// * [`ObjstoreError::Mismatch`] if the stored data does not match or the store keeps losing the upload.
    /// * A [request error](ObjstoreError#request-errors).
    ///
    /// After an error, the uploaded parts remain at the store. The caller must resume or abort the upload.
    pub fn upload<'a>(
        &'a self,
        job: &'a UploadJob,
        events: Arc<dyn UploadEvents>,
        cancel: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<UploadedObject, ObjstoreError>> {
        let upload = async move {
            let opened = self.files.open(&job.path);
            let file = opened.map_err(|source| ObjstoreError::Local { path: job.path.clone(), source })?;
            self.target.put_file(OpenUpload { uploader: self, job, file, events }).await
        };
        Box::pin(async move {
            tokio::select! {
                biased;
                () = cancel.cancelled() => Err(ObjstoreError::Cancelled),
                done = upload => done,
            }
        })
    }

    fn is_multipart(&self, job: &UploadJob) -> bool {
        job.resume.is_some() || job.length > self.limits.multipart_bytes
    }

    /// Returns the part size for `job`. A resumed upload keeps its original size, so that its parts can be
    /// reused.
    fn part_bytes(&self, job: &UploadJob) -> u64 {
        match &job.resume {
            Some(resume) => resume.part_bytes.max(1),
            None if self.is_multipart(job) => {
                part_bytes(job.length, self.limits.part_bytes, self.limits.part_bytes_min)
            }
            None => job.length.max(1),
        }
    }

    /// Returns the object's ETag if the object exists and has the job's size and digest.
    async fn existing_etag(&self, job: &UploadJob) -> Result<Option<String>, ObjstoreError> {
        let stat = self.target.head(&job.key).await?;
        let Some(stat) = stat.filter(|stat| stat.length == job.length) else { return Ok(None) };
        Ok((self.target.digest(&job.key).await? == job.blake3).then_some(stat.etag))
    }
}

/// Returns the part size for a file of `length` bytes: `requested`, clamped between `part_bytes_min` and
/// [`PART_BYTES_MAX`], then increased if the file would need more than [`PARTS_MAX`] parts.
pub fn part_bytes(length: u64, requested: u64, part_bytes_min: u64) -> u64 {
    requested.clamp(part_bytes_min, PART_BYTES_MAX).max(length.div_ceil(PARTS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_size_respects_s3_limits() {
        let mib = 1 << 20;
        assert_eq!(part_bytes(2_000 * mib, 16 * mib, PART_BYTES_MIN), 16 * mib);
        assert_eq!(part_bytes(2_000 * mib, 1, PART_BYTES_MIN), 5 * mib);
        assert_eq!(part_bytes(1 << 40, 16 * mib, PART_BYTES_MIN), (1_u64 << 40).div_ceil(10_000));
        for length in [1, 160_000 * mib - 1, 160_000 * mib, 160_000 * mib + 1, 1 << 40] {
            let part = part_bytes(length, 16 * mib, PART_BYTES_MIN);
            assert!(length.div_ceil(part) <= PARTS_MAX && part <= PART_BYTES_MAX, "{length}: {part}");
        }
        assert_eq!(part_bytes(5 << 40, 16 * mib, PART_BYTES_MIN), (5_u64 << 40).div_ceil(PARTS_MAX));
    }
}
