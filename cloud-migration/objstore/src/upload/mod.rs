//! Sends local files to a target: each in one request or in parts, as many at a time as the store bears, each byte checked.
//!
//! ```text
//!   is the object there already? -- yes: read and digest the file, compare --------------------------> done
//!                     | no
//!                     +-------------------> in parts
//!                     |                       create, recorded | or resume: list, keep what is right
//!   in one request, once all of it was read     send the rest, in any order, each once it was read and digested
//!                     |                       complete, once all of it was read and is what was dumped
//!                     `----> is the object there, with the right ETag and length? --> done
//! ```
//!
//! * What a part's ETag must be is known before it is sent. The file is read ahead and digested while its first parts travel; nothing
//!   becomes an object before the whole was compared with the digest of what was dumped.
//! * An upload is recorded before its first part is sent, so that whoever comes later can find it, go on or abort it.
//! * What the store lists is what it has; the record only says where to look.
//! * No part is in memory: a request reads its part from the disk in chunks, as fast as they leave.
//! * Dropping the future, or cancelling, closes the connections at once.

mod body;
mod concurrency;
mod events;
mod fingerprint;
mod local;
mod multipart;
mod single_put;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use flotilla_dump::Digest;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::error::ObjstoreError;
use crate::target::Target;
use flotilla_env::RateLimiter;

use concurrency::ConcurrencyLimit;
pub use events::{MultipartUpload, NoopUploadEvents, UploadEvents};
use fingerprint::BackgroundHasher;
pub use local::{LocalFile, LocalFiles, SystemFiles};

/// S3's rule: no upload has more parts.
pub const PARTS_MAX: u64 = 10_000;
/// S3's rule: no part but the last is smaller.
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// S3's rule: no part is larger.
pub const PART_BYTES_MAX: u64 = 5 << 30;

/// How much is sent how fast.
#[derive(Clone, Debug)]
pub struct UploadLimits {
    /// A file of more bytes goes in parts.
    pub multipart_bytes: u64,
    /// The length of a part; grown where a file would need more than [`PARTS_MAX`].
    pub part_bytes: u64,
    /// Requests with data at a time, over all files of this uploader.
    pub parallel_parts: usize,
    /// Bytes per second, over all files of this uploader; 0: no limit.
    pub bytes_per_second: u64,
    /// No part but the last is smaller. Only a store that keeps no such rule takes less than [`PART_BYTES_MIN`].
    pub part_bytes_min: u64,
}

impl Default for UploadLimits {
    fn default() -> Self {
        Self {
            multipart_bytes: 100_000_000,
            part_bytes: 16 << 20,
            parallel_parts: 4,
            bytes_per_second: 0,
            part_bytes_min: PART_BYTES_MIN,
        }
    }
}

/// Sends files to one target. Clones share the limits.
#[derive(Clone)]
pub struct Uploader {
    target: Target,
    limits: UploadLimits,
    concurrency: ConcurrencyLimit,
    /// Requests that have passed it.
    in_flight: Arc<Mutex<usize>>,
    rate: RateLimiter,
    files: Arc<dyn LocalFiles>,
}

impl std::fmt::Debug for Uploader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Uploader").field("target", &self.target).field("limits", &self.limits).finish()
    }
}

/// One file that is to be sent.
#[derive(Clone, Debug)]
pub struct UploadJob {
    /// The object's key below the target's prefix.
    pub key: String,
    /// The local file.
    pub path: PathBuf,
    /// Its length, as it was dumped.
    pub length: u64,
    /// Its digest, as it was dumped.
    pub blake3: Digest,
    /// An upload that was begun earlier, here or on another node.
    pub resume: Option<ResumeState>,
}

/// An upload that was begun earlier.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ResumeState {
    /// What the store calls it.
    pub upload_id: String,
    /// The length of its parts.
    pub part_bytes: u64,
    /// The parts that were recorded, with their ETags. Used only where the store cannot list parts.
    pub parts: BTreeMap<u32, String>,
}

/// A file that is at the store, whole and checked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UploadedObject {
    /// The object's ETag, verbatim.
    pub etag: String,
    /// Its length.
    pub length: u64,
    /// Bytes that were at the store already, from an earlier try.
    pub reused_bytes: u64,
}

impl Uploader {
    /// An uploader for one target.
    pub fn new(target: Target, limits: UploadLimits) -> Self {
        let concurrency = ConcurrencyLimit::new(limits.parallel_parts);
        let rate = RateLimiter::new(limits.bytes_per_second);
        Self { target, limits, concurrency, in_flight: Arc::default(), rate, files: Arc::new(SystemFiles) }
    }

    /// The same, for files that lie elsewhere than with the operating system.
    pub fn with_files(self, files: Arc<dyn LocalFiles>) -> Self {
        Self { files, ..self }
    }

    /// The same, with parts of other lengths: no part but the last is smaller than `part_bytes_min`.
    pub fn with_parts(&self, part_bytes: u64, part_bytes_min: u64) -> Self {
        let limits = UploadLimits { multipart_bytes: 1, part_bytes, part_bytes_min, ..self.limits };
        Self { limits, ..self.clone() }
    }

    /// The target.
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Sends a file. When this returns an error, what was sent stays at the store, to be resumed or aborted by whoever has
    /// the record.
    pub async fn upload(
        &self,
        job: &UploadJob,
        events: Arc<dyn UploadEvents>,
        cancel: &CancellationToken,
    ) -> Result<UploadedObject, ObjstoreError> {
        tokio::select! {
            biased;
            () = cancel.cancelled() => Err(ObjstoreError::Cancelled),
            done = Box::pin(self.send(job, events)) => done,
        }
    }

    async fn send(
        &self,
        job: &UploadJob,
        events: Arc<dyn UploadEvents>,
    ) -> Result<UploadedObject, ObjstoreError> {
        let part_bytes = self.part_bytes(job);
        let opened = self.files.open(&job.path);
        let file = opened.map_err(|source| ObjstoreError::Local { path: job.path.clone(), source })?;
        let hashing = BackgroundHasher::start(file.clone(), job, part_bytes)?;
        if let Some(etag) = self.existing_etag(job, &hashing).await? {
            return Ok(UploadedObject { etag, length: job.length, reused_bytes: job.length });
        }
        let upload = multipart::FileUpload { uploader: self, job, file, hashing, part_bytes, events };
        let (etag, reused_bytes) = if self.is_multipart(job) {
            Box::pin(upload.put_multipart()).await?
        } else {
            (upload.put_single().await?, 0)
        };
        Ok(UploadedObject { etag, length: job.length, reused_bytes })
    }

    fn is_multipart(&self, job: &UploadJob) -> bool {
        job.resume.is_some() || job.length > self.limits.multipart_bytes
    }

    /// The length of the job's parts. Whoever resumes keeps it, or no part would fit.
    fn part_bytes(&self, job: &UploadJob) -> u64 {
        match &job.resume {
            Some(resume) => resume.part_bytes.max(1),
            None if self.is_multipart(job) => {
                part_bytes(job.length, self.limits.part_bytes, self.limits.part_bytes_min)
            }
            None => job.length.max(1),
        }
    }

    /// The object's ETag, if it is there as it should be.
    async fn existing_etag(
        &self,
        job: &UploadJob,
        hashing: &BackgroundHasher,
    ) -> Result<Option<String>, ObjstoreError> {
        let stat = self.target.head(&job.key).await?;
        let Some(stat) = stat.filter(|stat| stat.length == job.length) else { return Ok(None) };
        let fingerprint = hashing.fingerprint().await?;
        fingerprint.check(job)?;
        Ok(fingerprint.matches_object_etag(&stat.etag).then_some(stat.etag))
    }
}

/// The length of parts: as wished, within S3's rules, and large enough for no more than [`PARTS_MAX`] of them.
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
        for length in [1, 160_000 * mib - 1, 160_000 * mib, 160_000 * mib + 1, 5 << 40] {
            let part = part_bytes(length, 16 * mib, PART_BYTES_MIN);
            assert!(length.div_ceil(part) <= PARTS_MAX && part <= PART_BYTES_MAX, "{length}: {part}");
        }
    }
}
