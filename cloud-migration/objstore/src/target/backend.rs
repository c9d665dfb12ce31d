//! [`Backend`], the operations that every kind of target provides.

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use serde::Deserialize;

use super::{Bucket, WriteMode};
use crate::error::ObjstoreError;
use crate::upload::{OpenUpload, UploadedObject};

/// The stored bytes of a [`Target`](crate::Target): in a directory, or in a [`Bucket`], which may be behind a
/// migration store.
///
/// All keys are relative to the target's prefix. Every method can fail with a [request
/// error](ObjstoreError#request-errors) or with [`ObjstoreError::Directory`].
#[async_trait]
pub trait Backend: std::fmt::Debug + Send + Sync {
    /// Writes a small object on behalf of [`Target::put`](crate::Target::put).
    async fn put_stored(&self, key: &str, bytes: StoredBytes, mode: WriteMode) -> Result<(), ObjstoreError>;

    /// Stores a local file on behalf of [`Uploader::upload`](crate::Uploader::upload).
    async fn put_file(&self, upload: OpenUpload<'_>) -> Result<UploadedObject, ObjstoreError>;

    /// Starts to stream an object from byte offset `from`, without retrying. Fails with
    /// [`ObjstoreError::NotFound`] if the object does not exist.
    async fn download(&self, key: &str, from: u64) -> Result<Download, ObjstoreError>;

    /// Returns an object's metadata, or `None` if the object or the bucket does not exist.
    async fn head(&self, key: &str) -> Result<Option<ObjectMeta>, ObjstoreError>;

    /// Deletes an object. Succeeds if the object does not exist, and fails with
    /// [`ObjstoreError::Undeletable`] if the bucket forbids it.
    async fn delete(&self, key: &str) -> Result<(), ObjstoreError>;

    /// Lists all objects whose keys start with `prefix`, sorted by key. In a directory, only files that are
    /// named like those of a dump count as objects.
    async fn list_objects(&self, prefix: &str) -> Result<Vec<ListedObject>, ObjstoreError> {
        self.list_some_objects(prefix, usize::MAX).await
    }

    /// Like [`Self::list_objects`], but stops once it has found at least `count`, which may be any of them.
    async fn list_some_objects(&self, prefix: &str, count: usize)
    -> Result<Vec<ListedObject>, ObjstoreError>;

    /// Lists all incomplete multipart uploads whose keys start with `prefix`. Finds none on GCS, on Azure
    /// and on other stores that cannot list them.
    async fn list_uploads(&self, prefix: &str) -> Result<Vec<ListedUpload>, ObjstoreError>;

    /// Returns true if the upload exists and has no parts.
    async fn is_upload_empty(&self, upload: &ListedUpload) -> Result<bool, ObjstoreError>;

    /// Aborts a multipart upload, and succeeds if it does not exist. Fails with [`ObjstoreError::Busy`] if
    /// parts remain after several attempts.
    async fn abort_upload(&self, key: &str, upload: &str) -> Result<(), ObjstoreError>;

    /// Makes an existing object durable. The attempt that wrote it may have failed before that.
    async fn sync(&self, _key: &str) -> Result<(), ObjstoreError> {
        Ok(())
    }

    /// Removes the target itself if it is an empty directory, as a bucket prefix vanishes with its last
    /// object. Call it only for a directory that Flotilla has named. Failures are ignored.
    async fn remove_if_empty(&self) {}

    /// Returns the bucket, or `None` for a directory, which has no ETags, parts or presigned URLs.
    fn bucket(&self) -> Option<&Bucket> {
        None
    }
}

/// The bytes of an object after any encryption. Other crates cannot make them, and so cannot store plaintext
/// in an encrypted backup.
pub struct StoredBytes(pub(super) Bytes);

/// The metadata of a stored object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObjectMeta {
    /// The size in bytes.
    pub length: u64,
    /// The ETag, verbatim. It is empty for a file in a directory.
    pub etag: String,
}

/// A streaming download of one object.
pub struct Download {
    pub(super) length: u64,
    pub(super) chunks: BoxStream<'static, Result<Bytes, ObjstoreError>>,
}

impl Download {
    /// Returns the number of bytes from the start offset to the end of the object.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the next chunk, or `None` at the end of the object.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Unreachable`] if the connection breaks or the idle timeout expires.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ObjstoreError> {
        self.chunks.next().await.transpose()
    }
}

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedObject {
    /// The key, relative to the target's prefix.
    pub key: String,
    /// The size in bytes.
    pub size: u64,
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
