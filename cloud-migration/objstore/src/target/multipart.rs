//! Uploads in parts, request by request. `upload` makes a whole of them.

use std::collections::BTreeMap;

use super::{S3Op, Target, UrlSource};
use crate::error::ObjstoreError;
use crate::http::{Body, HttpResponse, Request};
use crate::retry::{FailureClass, RequestFailure};
use crate::xml::{self, ListedPart};

/// How often an upload is aborted before it must be gone: parts that were under way at the first abort may come in later.
const ABORT_ATTEMPTS_MAX: u32 = 5;

impl Target {
    /// Begins an upload. Answers what the store calls it.
    pub async fn create_upload(&self, key: &str, parts: u32) -> Result<String, ObjstoreError> {
        let op = S3Op::Create;
        let created = match &self.inner.urls {
            UrlSource::S3(_) => self.request(op, key, |request| request).await.and_then(|response| {
                let created: xml::InitiateMultipartUploadResult = parse_xml(&response)?;
                Ok(created.upload_id)
            }),
            UrlSource::MigrationStore(store) => store.create(self.http(), key, parts).await,
        };
        created.map_err(|failure| self.to_error(failure, &op, key))
    }

    /// The URL of a part, for whoever sends it by other means. It is a secret for as long as it lives.
    pub async fn presign_part(
        &self,
        key: &str,
        upload: &str,
        number: u32,
    ) -> Result<reqwest::Url, ObjstoreError> {
        let op = S3Op::Part { upload, number };
        self.url(&op, key, false).await.map_err(|failure| self.to_error(failure, &op, key))
    }

    /// Sends a part, once. Answers its ETag, verbatim.
    pub(crate) async fn put_part(
        &self,
        key: &str,
        op: S3Op<'_>,
        refresh_url: bool,
        customize: impl FnOnce(Request) -> Request,
    ) -> Result<String, RequestFailure> {
        let url = self.url(&op, key, refresh_url).await?;
        let response = self.http().send(customize(Request::new(op.method(), url))).await?;
        Ok(response.etag)
    }

    /// The parts that the store has, by number; none: it does not know the upload.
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
            // A store that does not move on would be asked for ever.
            if !page.is_truncated || next <= after {
                return Ok(Some(found));
            }
            after = next;
        }
    }

    /// Completes an upload. Answers the object's ETag.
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
        let url = self.url(&op, key, false).await?;
        let body = Body::Bytes(xml::complete_request_body(etags).into());
        let response = self.http().send(Request::new(op.method(), url).body(body)).await?;
        let completed: xml::CompleteMultipartUploadResult = parse_xml(&response)?;
        Ok(completed.etag)
    }

    /// Aborts an upload until the store no longer knows it.
    pub async fn abort_upload(&self, key: &str, upload: &str) -> Result<(), ObjstoreError> {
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
            message: "the store still has parts of it".to_owned(),
        })
    }
}

fn parse_xml<T: serde::de::DeserializeOwned>(response: &HttpResponse) -> Result<T, RequestFailure> {
    xml::parse(&response.body).map_err(|detail| RequestFailure {
        class: FailureClass::Refused,
        message: format!("its answer makes no sense: {detail}"),
        no_response: false,
    })
}
