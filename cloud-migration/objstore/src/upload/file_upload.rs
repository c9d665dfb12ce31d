//! Uploads one file, with a single PUT or as a resumable multipart upload.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use http::header::{HeaderName, HeaderValue};

use super::body::{FileRange, body};
use super::events::{MultipartUpload, UploadEvents};
use super::file_system::LocalFile;
use super::fingerprint::{BackgroundHasher, content_md5, unquote_etag};
use super::{ResumeState, UploadJob, Uploader};
use crate::error::ObjstoreError;
use crate::http::Request;
use crate::retry::{FailureClass, RequestFailure};
use crate::target::{S3Op, UrlCache};

/// The maximum number of attempts per file when the store loses the multipart upload or some of its parts.
const UPLOAD_ATTEMPTS_MAX: u32 = 3;

/// The state of one file's upload.
pub struct FileUpload<'a> {
    pub uploader: &'a Uploader,
    pub job: &'a UploadJob,
    pub file: Arc<dyn LocalFile>,
    pub hasher: BackgroundHasher,
    pub part_bytes: u64,
    pub events: Arc<dyn UploadEvents>,
}

/// The failure to upload one part.
enum PartError {
    /// The request to the store failed.
    Store(RequestFailure),
    /// Hashing the local file failed.
    Local(ObjstoreError),
}

/// The outcome of one attempt at a multipart upload.
enum AttemptOutcome {
    /// The object exists and has this ETag.
    Completed(String),
    /// The store refused to complete the upload. The next attempt lists the parts and sends the missing ones.
    NotCompleted(RequestFailure),
    /// The store refused a part because the upload does not exist. The next attempt creates a new upload. A
    /// listing may not show the loss: it can be denied, and SeaweedFS lists a lost upload as an empty one.
    UploadLost(RequestFailure),
}

/// Counts a request as in flight until the guard is dropped, which includes cancellation. Events are emitted
/// under the lock, so the last one always reports the current count.
struct InFlightGuard<'a>(&'a FileUpload<'a>);

impl<'a> InFlightGuard<'a> {
    fn new(upload: &'a FileUpload<'a>) -> Self {
        let mut requests = upload.uploader.in_flight.lock();
        *requests += 1;
        upload.events.in_flight(*requests);
        Self(upload)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut requests = self.0.uploader.in_flight.lock();
        *requests -= 1;
        self.0.events.in_flight(*requests);
    }
}

impl FileUpload<'_> {
    /// Uploads the file with a single PUT and returns the object's ETag. The digest is checked first, because
    /// the PUT creates the object immediately.
    pub async fn put_single(&self) -> Result<String, ObjstoreError> {
        self.hasher.fingerprint().await?.check(self.job)?;
        let op = S3Op::Put;
        let md5 = self.hasher.part_md5(1).await?;
        let sent = Box::pin(self.put_with_retries(op, md5, 0, self.job.length)).await;
        let etag = sent.map_err(|failure| self.to_error(failure, &op))?;
        self.check_object().await?;
        Ok(etag)
    }

    /// Uploads the file in parts. Returns the object's ETag and the number of bytes reused from a resumed
    /// upload.
    pub async fn put_multipart(&self) -> Result<(String, u64), ObjstoreError> {
        let mut resume = self.job.resume.clone();
        let mut reused_bytes = 0;
        let mut upload_attempts = 0;
        loop {
            let (upload, etags) = self.create_or_resume(resume.as_ref()).await?;
            // Only parts that existed before this call count as reused.
            if upload_attempts == 0 {
                reused_bytes = etags.keys().map(|number| self.part_range(*number).1).sum();
            }
            let failure = match Box::pin(self.send_missing_and_complete(&upload, etags)).await? {
                AttemptOutcome::Completed(etag) => return Ok((etag, reused_bytes)),
                AttemptOutcome::NotCompleted(failure) => {
                    resume = Some(ResumeState {
                        upload_id: upload.clone(),
                        part_bytes: self.part_bytes,
                        parts: BTreeMap::new(),
                    });
                    failure
                }
                AttemptOutcome::UploadLost(failure) => {
                    resume = None;
                    failure
                }
            };
            upload_attempts += 1;
            if upload_attempts >= UPLOAD_ATTEMPTS_MAX {
                return Err(self.to_error(failure, &S3Op::Complete { upload: &upload }));
            }
            self.events.retried(failure.class);
        }
    }

    fn to_error(&self, failure: RequestFailure, op: &S3Op<'_>) -> ObjstoreError {
        self.uploader.target.to_error(failure, op, &self.job.key)
    }

    /// Resumes the upload or creates a new one. Returns its id and the ETags of the parts that can be reused.
    async fn create_or_resume(
        &self,
        resume: Option<&ResumeState>,
    ) -> Result<(String, BTreeMap<u32, String>), ObjstoreError> {
        if let Some(resume) = resume
            && let Some(reusable) = self.reusable_parts(resume).await?
        {
            reusable
                .iter()
                .for_each(|(number, etag)| self.events.part_done(*number, etag, self.part_range(*number).1));
            return Ok((resume.upload_id.clone(), reusable));
        }
        let target = &self.uploader.target;
        let key = &self.job.key;
        let parts = self.part_count();
        let upload_id = target.create_upload(key, parts).await?;
        let started = MultipartUpload { upload_id, part_bytes: self.part_bytes, parts };
        if let Err(reason) = self.events.created(&started).await {
            // The id was not recorded, so abort the upload now or it would leak.
            target.abort_upload(key, &started.upload_id).await?;
            return Err(ObjstoreError::NotRecorded(reason));
        }
        Ok((started.upload_id, BTreeMap::new()))
    }

    /// Returns the stored parts that match the local file, or `None` if the upload no longer exists.
    async fn reusable_parts(
        &self,
        resume: &ResumeState,
    ) -> Result<Option<BTreeMap<u32, String>>, ObjstoreError> {
        let listed = match self.uploader.target.list_parts(&self.job.key, &resume.upload_id).await {
            Ok(Some(listed)) => listed,
            Ok(None) => return Ok(None),
            // Listing is denied or unsupported, so fall back to the recorded parts.
            Err(ObjstoreError::Denied { .. } | ObjstoreError::Refused { .. }) => {
                return Ok(Some(self.retain_valid_parts(resume.parts.clone()).await?));
            }
            Err(error) => return Err(error),
        };
        let full_size = listed.into_values().filter(|part| part.size == self.part_range(part.part_number).1);
        Ok(Some(
            self.retain_valid_parts(full_size.map(|part| (part.part_number, part.etag)).collect()).await?,
        ))
    }

    /// Keeps only the parts whose ETag matches the MD5 of the local data.
    async fn retain_valid_parts(
        &self,
        found: BTreeMap<u32, String>,
    ) -> Result<BTreeMap<u32, String>, ObjstoreError> {
        let mut valid = BTreeMap::new();
        for (number, etag) in found.into_iter().filter(|(number, _)| (1..=self.part_count()).contains(number))
        {
            if self.hasher.matches_part_etag(number, &etag).await? {
                valid.insert(number, etag);
            }
        }
        Ok(valid)
    }

    /// Returns the number of parts. An empty file has one.
    fn part_count(&self) -> u32 {
        u32::try_from(self.job.length.div_ceil(self.part_bytes).max(1)).unwrap_or(u32::MAX)
    }

    async fn send_missing_and_complete(
        &self,
        upload: &str,
        mut etags: BTreeMap<u32, String>,
    ) -> Result<AttemptOutcome, ObjstoreError> {
        let missing: Vec<u32> =
            (1..=self.part_count()).filter(|number| !etags.contains_key(number)).collect();
        // The shared `ConcurrencyLimit` decides how many requests run. This bound only keeps enough parts
        // ready to use every permit.
        let concurrency = self.uploader.limits.parallel_parts.max(1);
        let sends = missing.into_iter().map(|number| self.send_part(upload, number));
        let sent: Result<Vec<_>, PartError> =
            futures::stream::iter(sends).buffer_unordered(concurrency).try_collect().await;
        match sent {
            Ok(sent) => etags.extend(sent),
            Err(PartError::Store(failure)) if failure.class == FailureClass::NoSuchUpload => {
                return self.check_already_completed(AttemptOutcome::UploadLost(failure)).await;
            }
            Err(PartError::Store(failure)) => {
                return Err(self.to_error(failure, &S3Op::Part { upload, number: 0 }));
            }
            Err(PartError::Local(error)) => return Err(error),
        }
        // Parts can be sent before the whole file is hashed, so check its digest before creating the object.
        self.hasher.fingerprint().await?.check(self.job)?;
        self.complete(upload, &etags).await
    }

    async fn send_part(&self, upload: &str, number: u32) -> Result<(u32, String), PartError> {
        let (offset, length) = self.part_range(number);
        let md5 = self.hasher.part_md5(number).await.map_err(PartError::Local)?;
        let sent = Box::pin(self.put_with_retries(S3Op::Part { upload, number }, md5, offset, length)).await;
        let etag = sent.map_err(PartError::Store)?;
        self.events.part_done(number, &etag, length);
        Ok((number, etag))
    }

    /// Returns the offset and length of part `number`, counted from 1.
    fn part_range(&self, number: u32) -> (u64, u64) {
        let offset = self.part_bytes.saturating_mul(u64::from(number.saturating_sub(1)));
        (offset, self.job.length.saturating_sub(offset).min(self.part_bytes))
    }

    /// Uploads a part or the whole file and returns its ETag. Retries as [`crate::target`] describes, and
    /// also lowers the concurrency limit when the store is busy.
    async fn put_with_retries(
        &self,
        op: S3Op<'_>,
        md5: [u8; 16],
        offset: u64,
        length: u64,
    ) -> Result<String, RequestFailure> {
        let retries = self.uploader.target.retries();
        let mut attempts = 0;
        let mut cache = UrlCache::Use;
        loop {
            let range = FileRange { file: self.file.clone(), offset, length };
            let failure = match self.put_once(op, md5, range, cache).await {
                Ok(etag) => return Ok(etag),
                Err(failure) => failure,
            };
            attempts += 1;
            let retryable = match failure.class {
                FailureClass::Busy => {
                    self.uploader.concurrency.shrink();
                    true
                }
                FailureClass::ChecksumMismatch => true,
                FailureClass::Denied => std::mem::replace(&mut cache, UrlCache::Bypass) == UrlCache::Use,
                _ => false,
            };
            if !retryable || attempts > retries.retries_max {
                return Err(failure);
            }
            self.events.retried(failure.class);
            tracing::debug!(key = self.job.key, offset, error = failure.message, "PUT failed, retrying");
            // An expired URL does not indicate overload, so retry it without a delay.
            if failure.class != FailureClass::Denied {
                tokio::time::sleep(retries.delay(attempts)).await;
            }
        }
    }

    async fn put_once(
        &self,
        op: S3Op<'_>,
        md5: [u8; 16],
        range: FileRange,
        cache: UrlCache,
    ) -> Result<String, RequestFailure> {
        let _permit = self.uploader.concurrency.acquire().await;
        let _in_flight = InFlightGuard::new(self);
        let header = HeaderValue::from_str(&content_md5(&md5)).expect("Base64 is a valid header value");
        let body = body(range, self.uploader.rate.clone(), Arc::clone(&self.events));
        let customize =
            |request: Request| request.header(HeaderName::from_static("content-md5"), header).body(body);
        let etag = self.uploader.target.put_once(&self.job.key, op, cache, customize).await?;
        if unquote_etag(&etag) != hex::encode(md5) {
            let message = format!("the returned ETag {etag:?} is not the MD5 of the data sent");
            return Err(RequestFailure {
                class: FailureClass::ChecksumMismatch,
                message,
                no_response: false,
            });
        }
        self.uploader.concurrency.grow();
        Ok(etag)
    }

    async fn complete(
        &self,
        upload: &str,
        etags: &BTreeMap<u32, String>,
    ) -> Result<AttemptOutcome, ObjstoreError> {
        let target = &self.uploader.target;
        let op = S3Op::Complete { upload };
        let retries = target.retries();
        for attempts in 1.. {
            let failure = match target.complete_upload(&self.job.key, upload, etags).await {
                Ok(etag) => {
                    self.check_object().await?;
                    return Ok(AttemptOutcome::Completed(etag));
                }
                Err(failure) => failure,
            };
            match failure.class {
                FailureClass::Busy | FailureClass::Denied if attempts <= retries.retries_max => {
                    self.events.retried(failure.class);
                    tokio::time::sleep(retries.delay(attempts)).await;
                }
                // Either an earlier attempt succeeded and its response was lost, or the store lost parts.
                FailureClass::NoSuchUpload | FailureClass::NoSuchKey | FailureClass::ChecksumMismatch => {
                    return self.check_already_completed(AttemptOutcome::NotCompleted(failure)).await;
                }
                _ => return Err(self.to_error(failure, &op)),
            }
        }
        unreachable!("the retry loop always returns")
    }

    /// Distinguishes an upload that was already completed, whose object exists, from one that the store lost.
    async fn check_already_completed(
        &self,
        otherwise: AttemptOutcome,
    ) -> Result<AttemptOutcome, ObjstoreError> {
        let etag = self.uploader.existing_etag(self.job, &self.hasher).await?;
        Ok(etag.map_or(otherwise, AttemptOutcome::Completed))
    }

    /// Checks that the object exists with the expected size and ETag.
    async fn check_object(&self) -> Result<(), ObjstoreError> {
        if self.uploader.existing_etag(self.job, &self.hasher).await?.is_some() {
            return Ok(());
        }
        let detail = "the uploaded object is missing or has the wrong size or ETag".to_owned();
        Err(ObjstoreError::Mismatch { key: self.job.key.clone(), detail })
    }
}
