//! A small file, in one request.

use super::multipart::FileUpload;
use crate::error::ObjstoreError;
use crate::target::S3Op;

impl FileUpload<'_> {
    /// Sends the file in one request, once all of it was read: it is an object when it has arrived. Answers the object's ETag.
    pub(super) async fn put_single(&self) -> Result<String, ObjstoreError> {
        self.hashing.fingerprint().await?.check(self.job)?;
        let (op, md5) = (S3Op::Put, self.hashing.part_md5(1).await?);
        let sent = Box::pin(self.put_with_retries(op, md5, 0, self.job.length)).await;
        let etag = sent.map_err(|failure| self.uploader.target.to_error(failure, &op, &self.job.key))?;
        self.check_object().await?;
        Ok(etag)
    }
}
