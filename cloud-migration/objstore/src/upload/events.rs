//! Callbacks through which the caller persists an upload's state and reports its progress.

use async_trait::async_trait;

use crate::retry::FailureClass;

/// A multipart upload that has been created at the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MultipartUpload {
    /// The S3 upload id.
    pub upload_id: String,
    /// The size of every part except the last.
    pub part_bytes: u64,
}

/// The observer of an upload. All methods except `created` are called frequently and must not block.
#[async_trait]
pub trait UploadEvents: Send + Sync + 'static {
    /// Called after a multipart upload is created, so that the caller can persist its id. No part is sent
    /// until this returns.
    ///
    /// # Errors
    /// If this returns an error, the multipart upload is aborted and the file's upload fails with
    /// [`ObjstoreError::NotRecorded`](crate::ObjstoreError::NotRecorded).
    async fn created(&self, started: &MultipartUpload) -> Result<(), String>;

    /// Called when a part is known to be stored. It may be called more than once for the same part.
    fn part_done(&self, number: u32, etag: &str);

    /// Called for each chunk that is sent. Retransmitted bytes are counted again.
    fn sent(&self, _bytes: u64) {}

    /// Called when a failed request is about to be retried.
    fn retried(&self, _class: FailureClass) {}

    /// Called when the number of PUT requests in flight changes. The count covers all files of the uploader.
    fn in_flight(&self, _requests: usize) {}
}
