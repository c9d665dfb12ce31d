//! A file in parts: begin or resume, send what is missing, complete, check.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use http::header::{HeaderName, HeaderValue};

use super::body::{Slice, body};
use super::events::{Started, UploadEvents};
use super::fingerprint::{Reading, bare, base64, hex};
use super::local::LocalFile;
use super::{Resume, UploadJob, Uploader};
use crate::error::ObjstoreError;
use crate::http::Request;
use crate::retry::{Failure, FailureClass};
use crate::target::Op;

/// How often a file is begun again because the store lost its upload.
const BEGINNINGS_MAX: u32 = 3;

/// One file on its way.
pub struct Sending<'a> {
    pub uploader: &'a Uploader,
    pub job: &'a UploadJob,
    pub file: Arc<dyn LocalFile>,
    pub reading: Reading,
    pub part_bytes: u64,
    pub events: Arc<dyn UploadEvents>,
}

/// Why a part was not sent.
enum Trouble {
    /// The store, or the way to it.
    Store(Failure),
    /// The file.
    Here(ObjstoreError),
}

/// How an upload ended.
enum End {
    /// The object is there, with this ETag.
    Done(String),
    /// The store does not know the upload any more, or parts of it: look again.
    Lost(Failure),
}

/// Tells of a request that holds a permit, and of its end, also if it is called off. Told under the lock: the last word is true.
struct InFlight<'a>(&'a Sending<'a>);

impl<'a> InFlight<'a> {
    fn begin(sending: &'a Sending<'a>) -> Self {
        let mut requests = sending.uploader.in_flight.lock();
        *requests += 1;
        sending.events.in_flight(*requests);
        Self(sending)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut requests = self.0.uploader.in_flight.lock();
        *requests -= 1;
        self.0.events.in_flight(*requests);
    }
}

impl Sending<'_> {
    /// Sends the file in parts. Answers the object's ETag, and how many bytes were there already.
    pub async fn in_parts(&self) -> Result<(String, u64), ObjstoreError> {
        let mut resume = self.job.resume.clone();
        let mut kept_bytes = 0;
        let mut beginnings = 0;
        loop {
            let (upload, etags) = self.begin(resume.as_ref()).await?;
            // What is there before anything was sent was there from an earlier try.
            if beginnings == 0 {
                kept_bytes = etags.keys().map(|number| self.slice(*number).1).sum();
            }
            let failure = match Box::pin(self.finish(&upload, etags)).await? {
                End::Done(etag) => return Ok((etag, kept_bytes)),
                End::Lost(failure) => failure,
            };
            beginnings += 1;
            if beginnings >= BEGINNINGS_MAX {
                return Err(self.error(failure, &Op::Complete { upload: &upload }));
            }
            self.events.retried(failure.class);
            // Whatever the store still has of it is found by listing; whatever it has not is sent again.
            resume = Some(Resume { upload_id: upload, part_bytes: self.part_bytes, parts: BTreeMap::new() });
        }
    }

    fn error(&self, failure: Failure, op: &Op<'_>) -> ObjstoreError {
        self.uploader.target.error(failure, op, &self.job.key)
    }

    /// The upload to go on with, and the parts that need not be sent.
    async fn begin(&self, resume: Option<&Resume>) -> Result<(String, BTreeMap<u32, String>), ObjstoreError> {
        if let Some(resume) = resume
            && let Some(kept) = self.kept(resume).await?
        {
            kept.iter()
                .for_each(|(number, etag)| self.events.part_done(*number, etag, self.slice(*number).1));
            return Ok((resume.upload_id.clone(), kept));
        }
        let (target, key) = (&self.uploader.target, &self.job.key);
        let parts = self.parts();
        let upload_id = target.create_upload(key, parts).await?;
        let started = Started { upload_id, part_bytes: self.part_bytes, parts };
        if let Err(why) = self.events.created(&started).await {
            // Nobody else knows of it, so nobody else would abort it.
            target.abort_upload(key, &started.upload_id).await?;
            return Err(ObjstoreError::Unrecorded(why));
        }
        Ok((started.upload_id, BTreeMap::new()))
    }

    /// The parts of an earlier try that are right; none: the store does not know the upload.
    async fn kept(&self, resume: &Resume) -> Result<Option<BTreeMap<u32, String>>, ObjstoreError> {
        let listed = match self.uploader.target.list_parts(&self.job.key, &resume.upload_id).await {
            Ok(Some(listed)) => listed,
            Ok(None) => return Ok(None),
            // Not allowed to list, or unable to: then the record is all there is.
            Err(ObjstoreError::Denied { .. } | ObjstoreError::Refused { .. }) => {
                return Ok(Some(self.right(resume.parts.clone()).await?));
            }
            Err(error) => return Err(error),
        };
        let whole = listed.into_values().filter(|part| part.size == self.slice(part.part_number).1);
        Ok(Some(self.right(whole.map(|part| (part.part_number, part.etag)).collect()).await?))
    }

    /// Those whose ETags are right.
    async fn right(&self, found: BTreeMap<u32, String>) -> Result<BTreeMap<u32, String>, ObjstoreError> {
        let mut right = BTreeMap::new();
        for (number, etag) in found.into_iter().filter(|(number, _)| (1..=self.parts()).contains(number)) {
            if self.reading.is_part(number, &etag).await? {
                right.insert(number, etag);
            }
        }
        Ok(right)
    }

    /// How many parts there are.
    fn parts(&self) -> u32 {
        u32::try_from(self.job.length.div_ceil(self.part_bytes).max(1)).unwrap_or(u32::MAX)
    }

    async fn finish(&self, upload: &str, mut etags: BTreeMap<u32, String>) -> Result<End, ObjstoreError> {
        let missing: Vec<u32> = (1..=self.parts()).filter(|number| !etags.contains_key(number)).collect();
        // The concurrency limit bounds what runs; more are lined up only so that the next is ready.
        let at_a_time = self.uploader.limits.parallel_parts.max(1);
        let sends = missing.into_iter().map(|number| self.numbered_part(upload, number));
        let sent: Result<Vec<_>, Trouble> =
            futures::stream::iter(sends).buffer_unordered(at_a_time).try_collect().await;
        match sent {
            Ok(sent) => etags.extend(sent),
            Err(Trouble::Store(failure)) if failure.class == FailureClass::NoUpload => {
                return self.found(failure).await;
            }
            Err(Trouble::Store(failure)) => {
                return Err(self.error(failure, &Op::Part { upload, number: 0 }));
            }
            Err(Trouble::Here(error)) => return Err(error),
        }
        // Parts went out before the file was read to its end; nothing becomes an object before the whole is known to be right.
        self.reading.whole().await?.check(self.job)?;
        self.complete(upload, &etags).await
    }

    async fn numbered_part(&self, upload: &str, number: u32) -> Result<(u32, String), Trouble> {
        let (offset, length) = self.slice(number);
        let md5 = self.reading.part(number).await.map_err(Trouble::Here)?;
        let sent = Box::pin(self.part(Op::Part { upload, number }, md5, offset, length)).await;
        let etag = sent.map_err(Trouble::Store)?;
        self.events.part_done(number, &etag, length);
        Ok((number, etag))
    }

    /// Where a part begins, and its length.
    fn slice(&self, number: u32) -> (u64, u64) {
        let offset = self.part_bytes.saturating_mul(u64::from(number.saturating_sub(1)));
        (offset, self.job.length.saturating_sub(offset).min(self.part_bytes))
    }

    /// Sends a part, or the whole file, until the store has it: by the table in `class`.
    pub(super) async fn part(
        &self,
        op: Op<'_>,
        md5: [u8; 16],
        offset: u64,
        length: u64,
    ) -> Result<String, Failure> {
        let retries = self.uploader.target.retries();
        let (mut tries, mut denied) = (0, false);
        loop {
            let slice = Slice { file: self.file.clone(), offset, length };
            let failure = match self.part_once(op, md5, slice, denied).await {
                Ok(etag) => return Ok(etag),
                Err(failure) => failure,
            };
            tries += 1;
            let helps = match failure.class {
                FailureClass::Busy => {
                    self.uploader.concurrency.shrink();
                    true
                }
                FailureClass::BadBytes => true,
                FailureClass::Denied => !std::mem::replace(&mut denied, true),
                _ => false,
            };
            if !helps || tries > retries.most {
                return Err(failure);
            }
            self.events.retried(failure.class);
            tracing::debug!(key = self.job.key, offset, said = failure.said, "sending a part again");
            // A new URL needs no wait; its failure says nothing of the store's load.
            if failure.class != FailureClass::Denied {
                tokio::time::sleep(retries.wait(tries)).await;
            }
        }
    }

    async fn part_once(
        &self,
        op: Op<'_>,
        md5: [u8; 16],
        slice: Slice,
        again: bool,
    ) -> Result<String, Failure> {
        let _permit = self.uploader.concurrency.acquire().await;
        let _told = InFlight::begin(self);
        let header = HeaderValue::from_str(&base64(&md5)).expect("base 64 is a header value");
        let body = body(slice, self.uploader.rate.clone(), Arc::clone(&self.events));
        let dress =
            |request: Request| request.header(HeaderName::from_static("content-md5"), header).body(body);
        let etag = self.uploader.target.put_part(&self.job.key, op, again, dress).await?;
        if bare(&etag) != hex(&md5) {
            let said = format!("its ETag is {etag:?}, not the MD5 of what was sent");
            return Err(Failure { class: FailureClass::BadBytes, said, unanswered: false });
        }
        self.uploader.concurrency.grow();
        Ok(etag)
    }

    async fn complete(&self, upload: &str, etags: &BTreeMap<u32, String>) -> Result<End, ObjstoreError> {
        let (target, op) = (&self.uploader.target, Op::Complete { upload });
        let retries = target.retries();
        for tries in 1.. {
            let failure = match target.complete_upload(&self.job.key, upload, etags).await {
                Ok(etag) => {
                    self.check_object().await?;
                    return Ok(End::Done(etag));
                }
                Err(failure) => failure,
            };
            match failure.class {
                FailureClass::Busy | FailureClass::Denied if tries <= retries.most => {
                    self.events.retried(failure.class);
                    tokio::time::sleep(retries.wait(tries)).await;
                }
                // The reply to an earlier try may have been lost, or parts may have been.
                FailureClass::NoUpload | FailureClass::NoObject | FailureClass::BadBytes => {
                    return self.found(failure).await;
                }
                _ => return Err(self.error(failure, &op)),
            }
        }
        unreachable!("the loop ends by returning")
    }

    /// Looks whether the object is there although its upload is not.
    async fn found(&self, failure: Failure) -> Result<End, ObjstoreError> {
        let etag = self.uploader.is_there(self.job, &self.reading).await?;
        Ok(etag.map_or(End::Lost(failure), End::Done))
    }

    /// The object must be there, with the right length and ETag.
    pub(super) async fn check_object(&self) -> Result<(), ObjstoreError> {
        if self.uploader.is_there(self.job, &self.reading).await?.is_some() {
            return Ok(());
        }
        let what = "the store does not have it with the length and ETag of what was sent".to_owned();
        Err(ObjstoreError::Mismatch { key: self.job.key.clone(), what })
    }
}
