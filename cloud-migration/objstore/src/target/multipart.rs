//! The individual S3 multipart upload requests. [`crate::upload`] combines them to upload a file.

use std::collections::BTreeMap;

use super::{S3Op, Target, UrlCache, UrlSource};
use crate::error::ObjstoreError;
use crate::http::{Body, HttpResponse, Request};
use crate::retry::{FailureClass, RequestFailure};
use crate::xml::{self, ListedPart};

/// The maximum number of attempts to abort an upload. Parts that were in flight during an abort can still be
/// stored afterwards, so S3 advises repeating the abort until no parts are listed.
const ABORT_ATTEMPTS_MAX: u32 = 5;

impl Target {
    /// Starts a multipart upload of `parts` parts and returns its upload id.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn create_upload(&self, key: &str, parts: u32) -> Result<String, ObjstoreError> {
        let op = S3Op::Create;
        if let UrlSource::MigrationStore(store) = &self.inner.urls {
            return self.with_retries(&op.describe(key), || store.create(self.http(), key, parts)).await;
        }
        let created = self.request(op, key, |request| request).await.and_then(|response| {
            let created: xml::InitiateMultipartUploadResult = parse_xml(&response)?;
            Ok(created.upload_id)
        });
        created.map_err(|failure| self.to_error(failure, &op, key))
    }

    /// Returns a presigned PUT URL for part `number`, for callers that upload the part themselves. Treat the
    /// URL as a secret until it expires.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors), without retrying, if the URL cannot be signed
    /// or obtained from the migration store.
    pub async fn presign_part(
        &self,
        key: &str,
        upload: &str,
        number: u32,
    ) -> Result<reqwest::Url, ObjstoreError> {
        let op = S3Op::Part { upload, number };
        self.url(&op, key, UrlCache::Use).await.map_err(|failure| self.to_error(failure, &op, key))
    }

    /// Sends one PUT of a part or a whole object, without retrying, and returns the verbatim ETag.
    pub(crate) async fn put_once(
        &self,
        key: &str,
        op: S3Op<'_>,
        cache: UrlCache,
        customize: impl FnOnce(Request) -> Request,
    ) -> Result<String, RequestFailure> {
        let url = self.url(&op, key, cache).await?;
        let response = self.http().send(customize(Request::new(op.method(), url))).await?;
        Ok(response.etag)
    }

    /// Returns the uploaded parts by part number, or `None` if the upload does not exist.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn list_parts(
        &self,
        key: &str,
        upload: &str,
    ) -> Result<Option<BTreeMap<u32, ListedPart>>, ObjstoreError> {
        let mut found = BTreeMap::new();
        let mut after = 0;
        loop {
            let op = S3Op::ListParts { upload, after };
            let page = self
                .request(op, key, |request| request)
                .await
                .and_then(|response| parse_xml::<xml::ListPartsResult>(&response));
            let page = match page {
                Ok(page) => page,
                Err(failure)
                    if matches!(failure.class, FailureClass::NoSuchUpload | FailureClass::NoSuchKey) =>
                {
                    return Ok(None);
                }
                Err(failure) => return Err(self.to_error(failure, &op, key)),
            };
            let last = page.parts.last().map_or(0, |part| part.part_number);
            found.extend(page.parts.into_iter().map(|part| (part.part_number, part)));
            let next = page.next_part_number_marker.unwrap_or(last);
            // Stop if the marker does not advance, or a faulty store would cause an endless loop.
            if !page.is_truncated || next <= after {
                return Ok(Some(found));
            }
            after = next;
        }
    }

    /// Completes a multipart upload, without retrying, and returns the object's ETag.
    pub(crate) async fn complete_upload(
        &self,
        key: &str,
        upload: &str,
        etags: &BTreeMap<u32, String>,
    ) -> Result<String, RequestFailure> {
        if let UrlSource::MigrationStore(store) = &self.inner.urls {
            return store.complete(self.http(), key, upload, etags).await;
        }
        let op = S3Op::Complete { upload };
        let url = self.url(&op, key, UrlCache::Use).await?;
        let body = Body::Bytes(xml::complete_request_body(etags).into());
        let response = self.http().send(Request::new(op.method(), url).body(body)).await?;
        let completed: xml::CompleteMultipartUploadResult = parse_xml(&response)?;
        Ok(completed.etag)
    }

    /// Aborts a multipart upload and confirms that no parts remain. Succeeds if the upload does not exist.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Busy`] if parts remain after several attempts, or another [request
    /// error](ObjstoreError#request-errors).
    pub async fn abort_upload(&self, key: &str, upload: &str) -> Result<(), ObjstoreError> {
        if let Some(directory) = self.directory() {
            return directory.abort_upload(key, upload).await;
        }
        let op = S3Op::Abort { upload };
        for _ in 0..ABORT_ATTEMPTS_MAX {
            match self.request(op, key, |request| request).await {
                Ok(_) => {}
                Err(failure)
                    if matches!(failure.class, FailureClass::NoSuchUpload | FailureClass::NoSuchKey) =>
                {
                    return Ok(());
                }
                Err(failure) => return Err(self.to_error(failure, &op, key)),
            }
            if self.list_parts(key, upload).await?.is_none_or(|parts| parts.is_empty()) {
                return Ok(());
            }
        }
        Err(ObjstoreError::Busy {
            operation: op.describe(key),
            message: format!("parts are still listed after {ABORT_ATTEMPTS_MAX} attempts"),
        })
    }
}

fn parse_xml<T: serde::de::DeserializeOwned>(response: &HttpResponse) -> Result<T, RequestFailure> {
    xml::parse(&response.body).map_err(|detail| RequestFailure {
        class: FailureClass::Refused,
        message: format!("invalid response: {detail}"),
        no_response: false,
    })
}
