//! Lists objects and incomplete multipart uploads, and cleans up a migration directory.

use flotilla_dump::MANIFEST_NAME;
use futures::future::BoxFuture;
use object_store::list::{PaginatedListOptions, PaginatedListResult};
use serde::Deserialize;

use super::bucket::url_field;
use super::{S3Op, Target};
use crate::error::ObjstoreError;
use crate::retry::FailureClass;

/// The maximum number of concurrent abort or delete requests.
const CLEANUP_CONCURRENCY: usize = 8;
/// The maximum number of list-and-abort rounds. One round is not enough, because a `CreateMultipartUpload`
/// that was still in flight may take effect after the listing.
const ABORT_ROUNDS_MAX: u32 = 5;

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedObject {
    /// The key, relative to the target's prefix.
    pub key: String,
    /// The size in bytes.
    pub size: u64,
    /// The ETag, verbatim.
    pub etag: String,
}

/// An incomplete multipart upload in a listing.
#[derive(Deserialize, Debug, Clone, PartialEq, Eq)]
#[serde(rename_all = "PascalCase")]
pub struct ListedUpload {
    /// The key of the object that completing the upload would create.
    pub key: String,
    /// The S3 upload id.
    pub upload_id: String,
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

impl Target {
    /// Lists all objects whose keys start with `prefix`, sorted by their key relative to the target. In a
    /// directory, only files that are named like those of a dump count as objects.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub fn list_objects<'a>(
        &'a self,
        prefix: &'a str,
    ) -> BoxFuture<'a, Result<Vec<ListedObject>, ObjstoreError>> {
        self.list_some_objects(prefix, usize::MAX)
    }

    /// Like [`Self::list_objects`], but stops once it has found at least `count`, which may be any of them.
    pub(crate) fn list_some_objects<'a>(
        &'a self,
        prefix: &'a str,
        count: usize,
    ) -> BoxFuture<'a, Result<Vec<ListedObject>, ObjstoreError>> {
        Box::pin(async move {
            if let Some(directory) = self.directory() {
                return directory.list_objects(prefix, count).await;
            }
            let mut found = Vec::new();
            let mut token = None;
            loop {
                let page = self.list_page(prefix, token.as_deref()).await?;
                found.extend(page.result.objects.into_iter().filter_map(|object| {
                    let key = self.relative_key(object.location.as_ref(), prefix)?;
                    Some(ListedObject { key, size: object.size, etag: object.e_tag.unwrap_or_default() })
                }));
                token = page.page_token.filter(|next| !next.is_empty() && Some(next) != token.as_ref());
                if token.is_none() || found.len() >= count {
                    found.sort_by(|a, b| a.key.cmp(&b.key));
                    return Ok(found);
                }
            }
        })
    }

    /// Lists all incomplete multipart uploads whose keys start with `prefix`. Finds none on GCS, on Azure
    /// and on other stores that cannot list them.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub fn list_uploads<'a>(
        &'a self,
        prefix: &'a str,
    ) -> BoxFuture<'a, Result<Vec<ListedUpload>, ObjstoreError>> {
        Box::pin(async move {
            if let Some(directory) = self.directory() {
                return directory.list_uploads(prefix).await;
            }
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
                let next = (
                    page.next_key_marker.unwrap_or_default(),
                    page.next_upload_id_marker.unwrap_or_default(),
                );
                if !page.is_truncated || next.0.is_empty() || next == (key.clone(), upload.clone()) {
                    return Ok(found);
                }
                (key, upload) = next;
            }
        })
    }

    /// Checks that the bucket exists and that the credentials allow listing it.
    pub(crate) async fn check_listable(&self) -> Result<(), ObjstoreError> {
        self.list_page("probe-", None).await.map(drop)
    }

    async fn list_page(
        &self,
        prefix: &str,
        token: Option<&str>,
    ) -> Result<PaginatedListResult, ObjstoreError> {
        let list = || async move {
            let bucket = self.bucket()?;
            let prefix = url_field(&bucket.full_key(prefix))?;
            let page_token = token.map(url_field).transpose()?;
            let options =
                PaginatedListOptions { page_token, max_keys: Some(1000), ..PaginatedListOptions::default() };
            Ok(bucket.client.list_paginated((!prefix.is_empty()).then_some(&prefix[..]), options).await?)
        };
        self.retry(list)
            .await
            .map_err(|failure| self.to_error(failure, &S3Op::ListObjects { token: "" }, prefix))
    }

    /// Converts a full bucket key to a key relative to the target, or returns `None` if it is outside
    /// `prefix`.
    ///
    /// Some stores return keys outside the requested prefix. They must be filtered out, because callers
    /// delete the keys that a listing returns.
    fn relative_key(&self, full: &str, prefix: &str) -> Option<String> {
        let key = match self.migration_store() {
            Some(store) => store.relative_key(full)?,
            None => full.strip_prefix(&self.bucket().ok()?.full_key(""))?,
        };
        key.starts_with(prefix).then(|| key.to_owned())
    }

    /// Aborts all incomplete multipart uploads in the migration directory `prefix` and returns their number.
    /// Some stores list none there, so the `recorded` ones are aborted if the listing is empty.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Busy`] if the store still lists uploads after several rounds. Otherwise fails
    /// as [`Self::list_uploads`] and [`Self::abort_upload`] do.
    pub async fn abort_uploads(&self, prefix: &str, recorded: &[ListedUpload]) -> Result<u64, ObjstoreError> {
        let mut aborted = 0;
        for round in 0..ABORT_ROUNDS_MAX {
            let mut uploads = self.list_uploads(&format!("{prefix}/")).await?;
            if round == 0 && uploads.is_empty() {
                uploads = recorded.to_vec();
            }
            if uploads.is_empty() {
                return Ok(aborted);
            }
            aborted += uploads.len() as u64;
            let abort = |upload: ListedUpload| {
                let target = self.clone();
                async move { target.abort_upload(&upload.key, &upload.upload_id).await }
            };
            for_each_concurrently(uploads, abort).await?;
        }
        let message = format!("uploads are still listed after {ABORT_ROUNDS_MAX} attempts");
        Err(ObjstoreError::Busy { operation: "aborting multipart uploads".to_owned(), message })
    }

    /// Aborts the multipart uploads without parts in the migration directory `prefix` and returns their
    /// number.
    ///
    /// Such an upload is left behind when its creator crashes before recording the upload id, or when the
    /// response to `CreateMultipartUpload` is lost. Uploads with parts are kept; see
    /// [`Orphans::skipped`](crate::Orphans::skipped) for the reason.
    ///
    /// # Errors
    /// Fails as [`Self::list_uploads`], [`Self::list_parts`] and [`Self::abort_upload`] do.
    pub async fn abort_empty_uploads(&self, prefix: &str) -> Result<u64, ObjstoreError> {
        let mut aborted = 0;
        for upload in self.list_uploads(&format!("{prefix}/")).await? {
            if self.is_upload_empty(&upload).await? {
                self.abort_upload(&upload.key, &upload.upload_id).await?;
                aborted += 1;
            }
        }
        Ok(aborted)
    }

    /// Returns true if the upload exists and has no parts. A partial file in a directory never has any.
    pub(crate) async fn is_upload_empty(&self, upload: &ListedUpload) -> Result<bool, ObjstoreError> {
        if self.directory().is_some() {
            return Ok(true);
        }
        Ok(self.list_parts(&upload.key, &upload.upload_id).await?.is_some_and(|parts| parts.is_empty()))
    }

    /// Deletes all objects in the migration directory `prefix` and returns their number.
    ///
    /// A cloud migration can be cancelled just after it wrote the manifest. If the manifest references this
    /// directory, it is deleted first, so that it never lists missing files. If a migration store has already
    /// sealed the store migration (made it read-only), the dump is complete: nothing is deleted and the
    /// result is 0.
    ///
    /// # Errors
    /// Stops at the first [request error](ObjstoreError#request-errors) or invalid listing. Calling it again
    /// is safe.
    pub async fn delete_objects(&self, prefix: &str) -> Result<u64, ObjstoreError> {
        // The check and the delete are not atomic, because `object_store` has no conditional delete.
        // Manifests are create-only, so another dump's manifest can appear between the two steps only if a
        // third party deletes this one first.
        if self.has_manifest().await? && self.is_referenced_by_manifest(prefix).await? {
            match self.delete(MANIFEST_NAME).await {
                Err(ObjstoreError::Refused { class: FailureClass::Sealed, .. }) => return Ok(0),
                other => other?,
            }
        }
        let objects = self.list_objects(&format!("{prefix}/")).await?;
        let count = objects.len() as u64;
        let delete = |object: ListedObject| {
            let target = self.clone();
            async move { target.delete(&object.key).await }
        };
        for_each_concurrently(objects, delete).await?;
        Ok(count)
    }
}

impl Target {
    /// Removes the target itself if it is an empty directory, as a bucket prefix vanishes with its last
    /// object. Call it only for a directory that Flotilla has named. Failures are ignored.
    pub async fn remove_if_empty(&self) {
        if let Some(directory) = self.directory() {
            directory.remove_if_empty().await;
        }
    }

    /// Returns true if the manifest lists a file in the directory `prefix`. A missing or invalid manifest
    /// references nothing.
    async fn is_referenced_by_manifest(&self, prefix: &str) -> Result<bool, ObjstoreError> {
        let key_prefix = format!("{prefix}/");
        match self.get_manifest().await {
            Ok(manifest) => Ok(manifest.files.iter().any(|file| file.key.starts_with(&key_prefix))),
            Err(
                ObjstoreError::Manifest(_)
                | ObjstoreError::NotAuthentic { .. }
                | ObjstoreError::Mismatch { .. }
                | ObjstoreError::NotFound { .. },
            ) => Ok(false),
            // A job that wrote nothing must finish its cleanup without the key of another job's dump.
            Err(ObjstoreError::Key(_)) if self.list_objects(&key_prefix).await?.is_empty() => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Runs `action` on all items with bounded concurrency and stops at the first error.
///
/// `action` returns an owned future, because one that borrows through an `AsyncFn` would not be `Send`.
async fn for_each_concurrently<T, Fut>(items: Vec<T>, action: impl Fn(T) -> Fut) -> Result<(), ObjstoreError>
where
    Fut: Future<Output = Result<(), ObjstoreError>>,
{
    use futures::{StreamExt, TryStreamExt};
    let work: Vec<Fut> = items.into_iter().map(action).collect();
    futures::stream::iter(work).buffer_unordered(CLEANUP_CONCURRENCY).try_collect().await
}
