//! A small file, in one request.

use super::parts::Sending;
use crate::error::ObjstoreError;
use crate::target::Op;

impl Sending<'_> {
    /// Sends the file in one request, once all of it was read: it is an object when it has arrived. Answers the object's ETag.
    pub(super) async fn whole(&self) -> Result<String, ObjstoreError> {
        self.reading.whole().await?.check(self.job)?;
        let (op, md5) = (Op::Put, self.reading.part(1).await?);
        let sent = Box::pin(self.part(op, md5, 0, self.job.length)).await;
        let etag = sent.map_err(|failure| self.uploader.target.error(failure, &op, &self.job.key))?;
        self.check_object().await?;
        Ok(etag)
    }
}
