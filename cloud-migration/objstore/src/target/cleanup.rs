//! Cleans up a migration directory.

use flotilla_dump::MANIFEST_NAME;
use futures::{StreamExt, TryStreamExt, stream};

use super::{ListedUpload, Target};
use crate::error::ObjstoreError;
use crate::retry::FailureClass;

/// The maximum number of concurrent abort or delete requests.
const CLEANUP_CONCURRENCY: usize = 8;
/// The maximum number of list-and-abort rounds. One round is not enough, because a `CreateMultipartUpload`
/// that was still in flight may take effect after the listing.
const ABORT_ROUNDS_MAX: u32 = 5;

impl Target {
    /// Aborts all incomplete multipart uploads in the migration directory `prefix` and returns their number.
    /// Some stores list none there, so the `recorded` ones are aborted if the listing is empty.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Busy`] if the store still lists uploads after several rounds, or another
    /// [request error](ObjstoreError#request-errors).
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
            let aborts: Vec<_> = uploads.iter().map(|it| self.abort_upload(&it.key, &it.upload_id)).collect();
            stream::iter(aborts).buffer_unordered(CLEANUP_CONCURRENCY).try_collect::<()>().await?;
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
    /// Returns a [request error](ObjstoreError#request-errors).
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
        let deletes: Vec<_> = objects.iter().map(|object| self.delete(&object.key)).collect();
        stream::iter(deletes).buffer_unordered(CLEANUP_CONCURRENCY).try_collect::<()>().await?;
        Ok(objects.len() as u64)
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
