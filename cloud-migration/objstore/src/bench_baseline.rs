//! The baseline that benchmarks compare the uploader with.
//!
//! It uploads generated data in parallel with the `object_store` crate. Unlike the uploader, it does not read
//! from disk, verify checksums or report progress.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{ObjectStoreExt, PutPayload};
use rand::RngCore;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::address::TargetAddress;
use crate::credentials::Credentials;
use crate::error::ObjstoreError;
use crate::target::Location;
use crate::upload::UploadLimits;

/// The size of the random buffer that is repeated to fill each payload.
const CHUNK_BYTES: usize = 1 << 20;

/// A minimal parallel S3 upload client, used only as a benchmark baseline.
#[derive(Clone, Debug)]
pub struct BaselineClient {
    store: Arc<AmazonS3>,
    prefix: String,
}

impl BaselineClient {
    /// Creates a client for the bucket at `location`. Payload signing is turned off to save CPU time.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Invalid`] if the URL is not a valid `s3://` URL, and
    /// [`ObjstoreError::Credentials`] if the credentials are unreadable or incomplete.
    pub fn open(location: &Location) -> Result<Self, ObjstoreError> {
        let TargetAddress::S3 { bucket, prefix } = location.url.parse()? else {
            let detail = "the baseline client needs a URL of the form s3://bucket/prefix".to_owned();
            return Err(ObjstoreError::Invalid(detail));
        };
        let credentials = Credentials::load(location.credentials_file.as_deref())?;
        let store = credentials.with("AWS_UNSIGNED_PAYLOAD", "true").signer(&bucket)?;
        Ok(Self { store: Arc::new(store), prefix })
    }

    /// Uploads one object for each entry of `lengths` and returns the elapsed time.
    ///
    /// `limits` sets the multipart threshold, the part size and the concurrency. The objects are named
    /// `<prefix>/<name>/<index>` and are not deleted afterwards.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Busy`] if an upload fails for any reason, and [`ObjstoreError::Cancelled`] if
    /// an upload task panics or is cancelled.
    pub async fn send(
        &self,
        name: &str,
        lengths: &[u64],
        limits: &UploadLimits,
    ) -> Result<Duration, ObjstoreError> {
        let permits = Arc::new(Semaphore::new(limits.parallel_parts.max(1)));
        let mut chunk = vec![0; CHUNK_BYTES];
        rand::rng().fill_bytes(&mut chunk);
        let chunk = Bytes::from(chunk);
        let started = Instant::now();
        let mut sends = JoinSet::new();
        for (number, length) in lengths.iter().enumerate() {
            let upload = ObjectUpload {
                store: self.store.clone(),
                path: Path::from(format!("{}/{name}/{number}", self.prefix)),
                permits: permits.clone(),
                chunk: chunk.clone(),
            };
            let (length, limits) = (*length, limits.clone());
            sends.spawn(async move {
                if length > limits.multipart_bytes {
                    upload.put_multipart(length, limits.part_bytes.max(1)).await
                } else {
                    upload.put_single(length).await
                }
            });
        }
        while let Some(sent) = sends.join_next().await {
            // Discard the `object_store` error, because it may contain a signed URL or a credential.
            let failed = || ObjstoreError::Busy {
                operation: "uploading with the baseline client".to_owned(),
                message: "the upload failed".to_owned(),
            };
            sent.map_err(|_| ObjstoreError::Cancelled)?.map_err(|_| failed())?;
        }
        Ok(started.elapsed())
    }
}

/// The upload of one generated object.
struct ObjectUpload {
    store: Arc<AmazonS3>,
    path: Path,
    permits: Arc<Semaphore>,
    chunk: Bytes,
}

impl ObjectUpload {
    /// Builds a payload of `length` bytes from references to the shared buffer, without copying it.
    fn payload(&self, length: u64) -> PutPayload {
        let chunk_bytes = self.chunk.len() as u64;
        let full_chunks = (0..length / chunk_bytes).map(|_| self.chunk.clone());
        let remainder = usize::try_from(length % chunk_bytes).unwrap_or_default();
        full_chunks.chain([self.chunk.slice(..remainder)]).collect()
    }

    async fn put_single(&self, length: u64) -> object_store::Result<()> {
        let _permit = self.permits.acquire().await;
        self.store.put(&self.path, self.payload(length)).await.map(drop)
    }

    async fn put_multipart(&self, length: u64, part_bytes: u64) -> object_store::Result<()> {
        let mut upload = self.store.put_multipart(&self.path).await?;
        let mut parts = JoinSet::new();
        let mut remaining = length;
        while remaining > 0 {
            let permit = self.permits.clone().acquire_owned().await;
            let bytes = remaining.min(part_bytes);
            let part = upload.put_part(self.payload(bytes));
            parts.spawn(async move {
                let sent = part.await;
                drop(permit);
                sent
            });
            remaining -= bytes;
        }
        while let Some(sent) = parts.join_next().await {
            // These tasks are never aborted, so a `JoinError` means a panic, which the baseline ignores.
            sent.unwrap_or(Ok(()))?;
        }
        upload.complete().await.map(drop)
    }
}
