//! The individual multipart upload requests. [`crate::upload`] combines them to upload a file.

use std::collections::BTreeMap;

use bytes::Bytes;
use object_store::multipart::PartId;
use serde::Deserialize;

use super::bucket::url_field;
use super::presign::URL_TTL;
use super::{Bucket, ListedUpload, S3Op};
use crate::error::ObjstoreError;
use crate::retry::{FailureClass, RequestFailure};

/// The maximum number of attempts to abort an upload. Parts that were in flight during an abort can still be
/// stored afterwards, so S3 advises repeating the abort until no parts are listed.
const ABORT_ATTEMPTS_MAX: u32 = 5;

/// An uploaded part of a multipart upload.
#[derive(Deserialize, Debug, Clone, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
pub struct ListedPart {
    /// The part number, counted from 1.
    pub part_number: u32,
    /// The ETag, verbatim.
    #[serde(rename = "ETag")]
    pub etag: String,
    /// The size in bytes.
    pub size: u64,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
struct PartsPage {
    #[serde(rename = "Part")]
    parts: Vec<ListedPart>,
    is_truncated: bool,
    next_part_number_marker: Option<u32>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "PascalCase")]
struct UploadsPage {
    #[serde(rename = "Upload")]
    uploads: Vec<ListedUpload>,
    is_truncated: bool,
    next_key_marker: Option<String>,
    next_upload_id_marker: Option<String>,
}

impl Bucket {
    /// Starts a multipart upload of `parts` parts and returns its upload id.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn create_upload(&self, key: &str, parts: u32) -> Result<String, ObjstoreError> {
        if let Some(store) = self.migration_store() {
            return store.create(key, parts).await;
        }
        let create = || async move { Ok(self.client.create_multipart(&self.path(key)?).await?) };
        let id = self.send(S3Op::Create, key, create).await?;
        // Azure has no upload ids, but the job needs one to tell the parts of two uploads apart.
        Ok(if id.is_empty() { format!("{:016x}", rand::random::<u64>()) } else { id })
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
        self.presign(&op, key, URL_TTL).await.map_err(|failure| self.to_error(failure, &op, key))
    }

    /// Uploads part `number`, counted from 1, without retrying. Returns its ETag, or on Azure its block id.
    pub(crate) async fn put_part_once(
        &self,
        key: &str,
        upload: &str,
        number: u32,
        bytes: Bytes,
    ) -> Result<String, RequestFailure> {
        let path = self.path(key)?;
        let upload = url_field(upload)?;
        let sent = self.client.put_part(&path, &upload, number as usize - 1, bytes.into());
        Ok(sent.await?.content_id)
    }

    /// Returns the uploaded parts by part number, or `None` if the upload does not exist. Only for S3.
    pub(crate) async fn list_parts(
        &self,
        key: &str,
        upload: &str,
    ) -> Result<Option<BTreeMap<u32, ListedPart>>, ObjstoreError> {
        let mut found = BTreeMap::new();
        let mut after = 0;
        loop {
            let op = S3Op::ListParts { upload, after };
            let page: PartsPage = match self.presigned_page(&op, key).await {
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
        if let Some(store) = self.migration_store() {
            return store.complete(key, upload, etags).await;
        }
        if etags.is_empty() || etags.keys().zip(1_u32..).any(|(number, expected)| *number != expected) {
            return Err(RequestFailure::refused("the parts must be numbered from 1, without gaps"));
        }
        let parts = etags.values().map(|etag| PartId { content_id: etag.clone() }).collect();
        let completed = self.client.complete_multipart(&self.path(key)?, &url_field(upload)?, parts).await?;
        completed.e_tag.ok_or_else(RequestFailure::invalid_response)
    }

    /// Lists the incomplete multipart uploads under `prefix`, or none if the store cannot list them.
    pub(super) async fn list_multipart(&self, prefix: &str) -> Result<Vec<ListedUpload>, ObjstoreError> {
        let mut found = Vec::new();
        let mut key = String::new();
        let mut upload = String::new();
        loop {
            let op = S3Op::ListUploads { key: &key, upload: &upload };
            let page: UploadsPage = match self.presigned_page(&op, prefix).await {
                Err(failure) if failure.class == FailureClass::NotImplemented => return Ok(found),
                page => page.map_err(|failure| self.to_error(failure, &op, prefix))?,
            };
            let relative = page.uploads.into_iter().filter_map(|upload| {
                let key = self.relative_key(&upload.key, prefix)?;
                Some(ListedUpload { key, ..upload })
            });
            found.extend(relative);
            let next =
                (page.next_key_marker.unwrap_or_default(), page.next_upload_id_marker.unwrap_or_default());
            if !page.is_truncated || next.0.is_empty() || next == (key.clone(), upload.clone()) {
                return Ok(found);
            }
            (key, upload) = next;
        }
    }

    /// Aborts a multipart upload and confirms that no parts remain.
    pub(super) async fn abort_multipart(&self, key: &str, upload: &str) -> Result<(), ObjstoreError> {
        let op = S3Op::Abort { upload };
        let abort = || async move {
            self.client
                .abort_multipart(&self.path(key)?, &url_field(upload)?)
                .await
                .map_err(RequestFailure::from)
        };
        for _ in 0..ABORT_ATTEMPTS_MAX {
            match self.http.options.retries.run(abort).await {
                Ok(()) => {}
                Err(failure)
                    if matches!(failure.class, FailureClass::NoSuchUpload | FailureClass::NoSuchKey) =>
                {
                    return Ok(());
                }
                Err(failure) => return Err(self.to_error(failure, &op, key)),
            }
            match self.list_parts(key, upload).await {
                Ok(Some(parts)) if !parts.is_empty() => {}
                Ok(_) | Err(ObjstoreError::Refused { class: FailureClass::NotImplemented, .. }) => {
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
        Err(ObjstoreError::Busy {
            operation: op.describe(key),
            message: format!("parts are still listed after {ABORT_ATTEMPTS_MAX} attempts"),
        })
    }
}
