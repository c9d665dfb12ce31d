//! Copies one file to a target that is a directory.

use flotilla_dump::FileHasher;

use super::body::{Pacer, read};
use super::checked_file::check_digest;
use super::{OpenUpload, UploadedObject};
use crate::error::ObjstoreError;
use crate::target::{Backend, Directory, WriteMode};

impl OpenUpload<'_> {
    /// Copies the file to `directory`, unless an identical copy is there. The copy gets its final name only
    /// if its digest matches the job's. That digest stands in for the ETag.
    pub(crate) async fn copy_to(self, directory: &Directory) -> Result<UploadedObject, ObjstoreError> {
        let Self { uploader, job, file, events } = self;
        let _permit = uploader.concurrency.acquire().await;
        let copied = UploadedObject { etag: job.blake3.to_string(), length: job.length, reused_bytes: 0 };
        if uploader.existing_etag(job).await?.is_some() {
            directory.sync(&job.key).await?;
            return Ok(UploadedObject { reused_bytes: job.length, ..copied });
        }
        let local_error = |source| ObjstoreError::Local { path: job.path.clone(), source };
        let length = file.size().map_err(local_error)?;
        let pacer = Pacer { rate: uploader.rate.clone(), events };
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
