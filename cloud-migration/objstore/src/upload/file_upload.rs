//! Uploads one file, with a single PUT or as a resumable multipart upload.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};

use super::body::{PACER, Pacer};
use super::checked_file::CheckedFile;
use super::events::{MultipartUpload, UploadEvents};
use super::{OpenUpload, ResumeState, UploadJob, UploadedObject, Uploader};
use crate::error::ObjstoreError;
use crate::retry::{FailureClass, RequestFailure};
use crate::target::{Backend, Bucket, ListedPart, S3Op, WriteMode};

/// The maximum number of attempts per file when the store loses the multipart upload or some of its parts.
const UPLOAD_ATTEMPTS_MAX: u32 = 3;

impl OpenUpload<'_> {
    /// Uploads the file to `bucket`, unless an identical object is there.
    pub(crate) async fn send_to(self, bucket: &Bucket) -> Result<UploadedObject, ObjstoreError> {
        let Self { uploader, job, file, events } = self;
        if let Some(etag) = uploader.existing_etag(job).await? {
            return Ok(UploadedObject { etag, length: job.length, reused_bytes: job.length });
        }
        let part_bytes = uploader.part_bytes(job);
        let file = CheckedFile::open(file, job, part_bytes).await?;
        let upload = FileUpload { uploader, bucket, job, file, part_bytes, events };
        let sent = if uploader.is_multipart(job) {
            Box::pin(upload.put_multipart()).await
        } else {
            upload.put_single().await.map(|etag| (etag, 0))
        };
        let (etag, reused_bytes) = match sent {
            // An attempt whose response was lost may have created the object.
            Err(error) if error.may_forbid_overwrite() => match Box::pin(uploader.existing_etag(job)).await {
                Ok(Some(etag)) => (etag, 0),
                _ => return Err(error),
            },
            other => other?,
        };
        Ok(UploadedObject { etag, length: job.length, reused_bytes })
    }
}

/// The state of one file's upload.
struct FileUpload<'a> {
    uploader: &'a Uploader,
    bucket: &'a Bucket,
    job: &'a UploadJob,
    file: CheckedFile<'a>,
    part_bytes: u64,
    events: Arc<dyn UploadEvents>,
}

/// The failure to upload one part.
enum PartError {
    /// The request to the store failed.
    Store(RequestFailure),
    /// The local file is unreadable or corrupt.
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
    /// Uploads the file with a single PUT and returns the object's ETag.
    async fn put_single(&self) -> Result<String, ObjstoreError> {
        let etag = Box::pin(self.put_with_retries(None, 1)).await.map_err(|error| match error {
            PartError::Store(failure) => self.to_error(failure, &S3Op::Put),
            PartError::Local(error) => error,
        })?;
        self.check_object().await?;
        Ok(etag)
    }

    /// Uploads the file in parts. Returns the object's ETag and the number of bytes reused from a resumed
    /// upload.
    async fn put_multipart(&self) -> Result<(String, u64), ObjstoreError> {
        let mut resume = self.job.resume.clone();
        let mut reused_bytes = 0;
        let mut upload_attempts = 0;
        loop {
            let (upload, etags) = self.create_or_resume(resume.as_ref()).await?;
            // Only parts that existed before this call count as reused.
            if upload_attempts == 0 {
                reused_bytes = etags.keys().map(|number| self.file.part_length(*number)).sum();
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
        self.bucket.to_error(failure, op, &self.job.key)
    }

    /// Resumes the upload or creates a new one. Returns its id and the ETags of the parts that can be reused.
    async fn create_or_resume(
        &self,
        resume: Option<&ResumeState>,
    ) -> Result<(String, BTreeMap<u32, String>), ObjstoreError> {
        if let Some(resume) = resume
            && let Some(reusable) = self.reusable_parts(resume).await?
        {
            reusable.iter().for_each(|(number, etag)| self.events.part_done(*number, etag));
            return Ok((resume.upload_id.clone(), reusable));
        }
        let key = &self.job.key;
        let upload_id = self.bucket.create_upload(key, self.file.part_count()).await?;
        let started = MultipartUpload { upload_id, part_bytes: self.part_bytes };
        if let Err(reason) = self.events.created(&started).await {
            // The id was not recorded, so abort the upload now or it would leak.
            self.bucket.abort_upload(key, &started.upload_id).await?;
            return Err(ObjstoreError::NotRecorded(reason));
        }
        Ok((started.upload_id, BTreeMap::new()))
    }

    /// Returns the stored parts that can be reused, or `None` if the upload no longer exists.
    async fn reusable_parts(
        &self,
        resume: &ResumeState,
    ) -> Result<Option<BTreeMap<u32, String>>, ObjstoreError> {
        let is_intact = |part: &ListedPart| {
            let recorded = resume.parts.get(&part.part_number);
            part.size == self.file.part_length(part.part_number)
                && recorded.is_none_or(|etag| etag.trim_matches('"') == part.etag.trim_matches('"'))
        };
        let mut parts = match self.bucket.list_parts(&self.job.key, &resume.upload_id).await {
            Ok(Some(listed)) => {
                listed.into_values().filter(is_intact).map(|part| (part.part_number, part.etag)).collect()
            }
            Ok(None) => return Ok(None),
            // Listing is denied or unsupported, so fall back to the recorded parts.
            Err(ObjstoreError::Denied { .. } | ObjstoreError::Refused { .. }) => resume.parts.clone(),
            Err(error) => return Err(error),
        };
        parts.retain(|number, _| (1..=self.file.part_count()).contains(number));
        Ok(Some(parts))
    }

    async fn send_missing_and_complete(
        &self,
        upload: &str,
        mut etags: BTreeMap<u32, String>,
    ) -> Result<AttemptOutcome, ObjstoreError> {
        let missing: Vec<u32> =
            (1..=self.file.part_count()).filter(|number| !etags.contains_key(number)).collect();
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
        self.complete(upload, &etags).await
    }

    async fn send_part(&self, upload: &str, number: u32) -> Result<(u32, String), PartError> {
        let etag = Box::pin(self.put_with_retries(Some(upload), number)).await?;
        self.events.part_done(number, &etag);
        Ok((number, etag))
    }

    /// Uploads a part of `upload`, or else the whole file, and returns its ETag. Retries as [`crate::retry`]
    /// describes, and also lowers the concurrency limit when the store is busy.
    async fn put_with_retries(&self, upload: Option<&str>, number: u32) -> Result<String, PartError> {
        let mut retries = self.uploader.target.retries().start();
        loop {
            let failure = match self.put_once(upload, number).await {
                Err(PartError::Store(failure)) => failure,
                other => return other,
            };
            if failure.class == FailureClass::Busy {
                self.uploader.concurrency.shrink();
            }
            let Some(delay) = retries.next_delay(&failure) else { return Err(PartError::Store(failure)) };
            self.events.retried(failure.class);
            tracing::debug!(key = self.job.key, number, error = failure.message, "PUT failed, retrying");
            // An expired URL does not indicate overload, so retry it without a delay.
            if failure.class != FailureClass::Denied {
                tokio::time::sleep(delay).await;
            }
        }
    }

    async fn put_once(&self, upload: Option<&str>, number: u32) -> Result<String, PartError> {
        let Uploader { concurrency, buffers, buffer_bytes, rate, .. } = self.uploader;
        let _permit = concurrency.acquire().await;
        let _buffer = buffers.acquire_many(self.file.part_length(number).min(*buffer_bytes) as u32).await;
        let _in_flight = InFlightGuard::new(self);
        let bytes = self.file.read_part(number).await.map_err(PartError::Local)?;
        let put = async {
            match upload {
                Some(upload) => self.bucket.put_part_once(&self.job.key, upload, number, bytes).await,
                None => self.bucket.put_once(&self.job.key, bytes, WriteMode::Overwrite).await,
            }
        };
        let pacer = Pacer { rate: rate.clone(), events: self.events.clone() };
        let etag = PACER.scope(pacer, put).await.map_err(PartError::Store)?;
        concurrency.grow();
        Ok(etag)
    }

    async fn complete(
        &self,
        upload: &str,
        etags: &BTreeMap<u32, String>,
    ) -> Result<AttemptOutcome, ObjstoreError> {
        let op = S3Op::Complete { upload };
        let mut retries = self.uploader.target.retries().start();
        loop {
            let failure = match self.bucket.complete_upload(&self.job.key, upload, etags).await {
                Ok(etag) => {
                    self.check_object().await?;
                    return Ok(AttemptOutcome::Completed(etag));
                }
                Err(failure) => failure,
            };
            // Either an earlier attempt succeeded and its response was lost, or the store lost parts.
            if matches!(
                failure.class,
                FailureClass::NoSuchUpload | FailureClass::NoSuchKey | FailureClass::ChecksumMismatch
            ) {
                return self.check_already_completed(AttemptOutcome::NotCompleted(failure)).await;
            }
            let Some(delay) = retries.next_delay(&failure) else { return Err(self.to_error(failure, &op)) };
            self.events.retried(failure.class);
            tokio::time::sleep(delay).await;
        }
    }

    /// Distinguishes an upload that was already completed, whose object exists, from one that the store lost.
    async fn check_already_completed(
        &self,
        otherwise: AttemptOutcome,
    ) -> Result<AttemptOutcome, ObjstoreError> {
        let etag = self.uploader.existing_etag(self.job).await?;
        Ok(etag.map_or(otherwise, AttemptOutcome::Completed))
    }

    /// Checks that the object exists with the expected size.
    async fn check_object(&self) -> Result<(), ObjstoreError> {
        if self.bucket.head(&self.job.key).await?.is_some_and(|it| it.length == self.job.length) {
            return Ok(());
        }
        let detail = "the uploaded object is missing or has the wrong size".to_owned();
        Err(ObjstoreError::Mismatch { key: self.job.key.clone(), detail })
    }
}
