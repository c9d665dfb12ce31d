//! Copies one file to a target that is a directory.

use std::sync::Arc;

use flotilla_dump::FileHasher;

use super::body::{Pacer, read};
use super::checked_file::check_digest;
use super::events::UploadEvents;
use super::file_system::LocalFile;
use super::{UploadJob, UploadedObject, Uploader};
use crate::error::ObjstoreError;
use crate::target::{Directory, WriteMode};

impl Uploader {
    /// Copies `file` to `directory`, unless an identical copy is there. The copy gets its final name only if
    /// its digest matches the job's. That digest stands in for the ETag.
    pub(super) async fn copy(
        &self,
        directory: &Directory,
        job: &UploadJob,
        file: Arc<dyn LocalFile>,
        events: Arc<dyn UploadEvents>,
    ) -> Result<UploadedObject, ObjstoreError> {
        let _permit = self.concurrency.acquire().await;
        let copied = UploadedObject { etag: job.blake3.to_string(), length: job.length, reused_bytes: 0 };
        if has_copy(directory, job).await? {
            directory.sync_name(&job.key).await?;
            return Ok(UploadedObject { reused_bytes: job.length, ..copied });
        }
        let local_error = |source| ObjstoreError::Local { path: job.path.clone(), source };
        let length = file.size().map_err(local_error)?;
        let pacer = Pacer { rate: self.rate.clone(), events };
        let mut partial = directory.create(&job.key).await?;
        let mut hasher = Box::<FileHasher>::default();
        let mut offset = 0;
        while offset < length {
            let bytes = pacer.next_chunk(length - offset).await;
            let chunk = read(file.clone(), offset, bytes).await.map_err(local_error)?;
            offset += bytes as u64;
            hasher.update(&chunk);
            partial =
                directory.run("write", &job.key, move || partial.write(&chunk).map(|()| partial)).await?;
        }
        check_digest(job, hasher.digest(), job.blake3)?;
        directory.run("write", &job.key, move || partial.publish(WriteMode::Overwrite)).await?;
        Ok(copied)
    }
}

async fn has_copy(directory: &Directory, job: &UploadJob) -> Result<bool, ObjstoreError> {
    if directory.head(&job.key).await?.is_none_or(|found| found.length != job.length) {
        return Ok(false);
    }
    let mut reader = directory.open(&job.key, 0).await?;
    let mut hasher = Box::<FileHasher>::default();
    while let Some(chunk) = reader.next().await? {
        hasher.update(&chunk);
    }
    Ok(hasher.digest() == job.blake3)
}
