//! What a store has: objects and unfinished uploads below a folder, and how to get rid of them.

use flotilla_dump::MANIFEST_NAME;

use super::{S3Op, Target, UrlSource};
use crate::error::ObjstoreError;
use crate::retry::FailureClass;
use crate::xml::{self, ListedObject, ListedUpload};

/// How many requests that tidy up run at a time.
const CLEANUP_CONCURRENCY: usize = 8;
/// How often unfinished uploads are looked for until none is left: a create that was under way may come in late.
const ABORT_ROUNDS_MAX: u32 = 5;

impl Target {
    /// The objects whose keys begin with `below`, keys without the target's prefix.
    pub async fn list_objects(&self, prefix: &str) -> Result<Vec<ListedObject>, ObjstoreError> {
        let mut found = Vec::new();
        let mut token = String::new();
        loop {
            let op = S3Op::ListObjects { token: &token };
            let page: xml::ListBucketResult = self.list_page(op, prefix).await?;
            let relative = page.objects.into_iter().filter_map(|object| {
                let key = self.relative_key(&object.key, prefix)?;
                Some(ListedObject { key, ..object })
            });
            found.extend(relative);
            match page.next_continuation_token.filter(|next| page.is_truncated && *next != token) {
                Some(next) => token = next,
                None => return Ok(found),
            }
        }
    }

    /// The unfinished uploads of keys that begin with `below`.
    pub async fn list_uploads(&self, prefix: &str) -> Result<Vec<ListedUpload>, ObjstoreError> {
        let mut found = Vec::new();
        let (mut key, mut upload) = (String::new(), String::new());
        loop {
            let op = S3Op::ListUploads { key: &key, upload: &upload };
            let page: xml::ListMultipartUploadsResult = self.list_page(op, prefix).await?;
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

    /// Whether the bucket is there and may be listed.
    pub(crate) async fn check_listable(&self) -> Result<(), ObjstoreError> {
        self.list_page::<xml::ListBucketResult>(S3Op::ListObjects { token: "" }, "probe-").await.map(drop)
    }

    async fn list_page<T: serde::de::DeserializeOwned>(
        &self,
        op: S3Op<'_>,
        prefix: &str,
    ) -> Result<T, ObjstoreError> {
        let response = self
            .request(op, prefix, |request| request)
            .await
            .map_err(|failure| self.to_error(failure, &op, prefix))?;
        xml::parse(&response.body)
            .map_err(|detail| ObjstoreError::Protocol { operation: op.describe(prefix), detail })
    }

    /// A key of the bucket as one below the target's prefix; none: it is not below `below`.
    ///
    /// Stores exist that list more than was asked for, and what is listed here is deleted.
    fn relative_key(&self, full: &str, prefix: &str) -> Option<String> {
        let key = match &self.inner.urls {
            UrlSource::S3(bucket) => full.strip_prefix(&bucket.full_key(""))?,
            UrlSource::MigrationStore(store) => store.relative_key(full)?,
        };
        key.starts_with(prefix).then(|| key.to_owned())
    }

    /// Aborts all unfinished uploads in a migration's folder until the store knows of none. Answers how many there were.
    pub async fn abort_uploads(&self, prefix: &str) -> Result<u64, ObjstoreError> {
        let mut aborted = 0;
        for _ in 0..ABORT_ROUNDS_MAX {
            let uploads = self.list_uploads_under(prefix).await?;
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
        let message = format!("uploads are still there after {ABORT_ROUNDS_MAX} rounds");
        Err(ObjstoreError::Busy { operation: "aborting uploads".to_owned(), message })
    }

    /// Aborts the uploads in a migration's folder that have no parts: whoever created them died before they were recorded, or never heard
    /// the answer. Answers how many there were.
    ///
    /// Others stay. A store that crashed while it completed one may still list it, with parts that are the object's now.
    pub async fn abort_empty_uploads(&self, prefix: &str) -> Result<u64, ObjstoreError> {
        let mut aborted = 0;
        for upload in self.list_uploads_under(prefix).await? {
            if self.is_upload_empty(&upload).await? {
                self.abort_upload(&upload.key, &upload.upload_id).await?;
                aborted += 1;
            }
        }
        Ok(aborted)
    }

    async fn list_uploads_under(&self, prefix: &str) -> Result<Vec<ListedUpload>, ObjstoreError> {
        match self.list_uploads(&format!("{prefix}/")).await {
            // A store that cannot list uploads has none that could be found.
            Err(ObjstoreError::Refused { class: FailureClass::NotImplemented, .. }) => Ok(Vec::new()),
            other => other,
        }
    }

    /// Whether the store knows the upload, and has no part of it.
    pub(crate) async fn is_upload_empty(&self, upload: &ListedUpload) -> Result<bool, ObjstoreError> {
        Ok(self.list_parts(&upload.key, &upload.upload_id).await?.is_some_and(|parts| parts.is_empty()))
    }

    /// Deletes all objects in a migration's folder, and before that the manifest that names them: it may have been written a
    /// moment before the migration was called off, and must not stand over what is gone. Answers how many objects there were. What a
    /// migration store has sealed in that moment is whole, and stays.
    pub async fn delete_objects(&self, prefix: &str) -> Result<u64, ObjstoreError> {
        // Not one step, as `object_store` has no conditional delete. Another dump's manifest could come in between only after somebody
        // else has deleted this one: it is written where there is none.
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
    /// Whether the manifest is of the migration with this folder. One that cannot be read is nobody's.
    async fn is_referenced_by_manifest(&self, prefix: &str) -> Result<bool, ObjstoreError> {
        let key_prefix = format!("{prefix}/");
        match self.get_manifest().await {
            Ok(manifest) => Ok(manifest.files.iter().any(|file| file.key.starts_with(&key_prefix))),
            Err(
                ObjstoreError::Manifest(_) | ObjstoreError::Mismatch { .. } | ObjstoreError::NotFound { .. },
            ) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// Does something to each, a few at a time; the first error ends it. (The closure owns what it uses: a future that borrows
/// through an `AsyncFn` could not be sent to another thread.)
async fn for_each_concurrently<T, Fut>(items: Vec<T>, action: impl Fn(T) -> Fut) -> Result<(), ObjstoreError>
where
    Fut: Future<Output = Result<(), ObjstoreError>>,
{
    use futures::{StreamExt, TryStreamExt};
    let work: Vec<Fut> = items.into_iter().map(action).collect();
    futures::stream::iter(work).buffer_unordered(CLEANUP_CONCURRENCY).try_collect().await
}
