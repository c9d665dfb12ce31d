//! Operations on single objects, including the manifest, and the preflight check.

use std::time::Duration;

use bytes::Bytes;
use flotilla_dump::{Digest, FileHasher, MANIFEST_NAME, Manifest, PLAN_NAME};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use object_store::{GetOptions, GetRange, GetResult, ObjectStoreExt, PutMode};
use rand::Rng;

use super::connector::Streamed;
use super::directory::FileReader;
use super::{S3Op, Target, WriteMode};
use crate::error::ObjstoreError;
use crate::retry::{FailureClass, RequestFailure};

/// The size limit for an object that is read into memory. The largest is the manifest, which lists at most
/// about 250,000 files.
const BUFFERED_OBJECT_BYTES_MAX: u64 = 256 << 20;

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
    source: Source,
    length: u64,
    target: Target,
    key: String,
}

type Chunks = BoxStream<'static, object_store::Result<Bytes>>;

enum Source {
    Bucket(Chunks),
    File(FileReader),
}

impl std::fmt::Debug for Download {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Download").field("key", &self.key).finish_non_exhaustive()
    }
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
        let next = match &mut self.source {
            Source::Bucket(chunks) => next_chunk(chunks, self.target.http().idle_timeout()).await,
            Source::File(reader) => return reader.next().await,
        };
        next.map_err(|failure| self.target.to_error(failure, &S3Op::Get, &self.key))
    }
}

async fn next_chunk(chunks: &mut Chunks, idle_timeout: Duration) -> Result<Option<Bytes>, RequestFailure> {
    match tokio::time::timeout(idle_timeout, chunks.next()).await {
        Ok(next) => Ok(next.transpose()?),
        Err(_) => Err(RequestFailure::no_response(format!("no data received for {idle_timeout:?}"))),
    }
}

/// The requests to a bucket, without retries.
impl Target {
    /// Writes an object and returns its ETag.
    pub(crate) async fn put_once(
        &self,
        key: &str,
        bytes: Bytes,
        mode: WriteMode,
    ) -> Result<String, RequestFailure> {
        let mode = match mode {
            WriteMode::Overwrite => PutMode::Overwrite,
            WriteMode::CreateOnly => PutMode::Create,
        };
        let bucket = self.bucket()?;
        let path = bucket.path(key)?;
        let written = bucket.client.put_opts(&path, bytes.into(), mode.into()).await?;
        written.e_tag.ok_or_else(RequestFailure::invalid_response)
    }

    async fn start_get(&self, key: &str, from: u64) -> Result<GetResult, RequestFailure> {
        let range = (from > 0).then_some(GetRange::Offset(from));
        let mut options = GetOptions { range, ..GetOptions::default() };
        options.extensions.insert(Streamed);
        let bucket = self.bucket()?;
        Ok(bucket.client.get_opts(&bucket.path(key)?, options).await?)
    }

    async fn get_once(&self, key: &str) -> Result<Bytes, RequestFailure> {
        let object = self.start_get(key, 0).await?;
        let mut bytes = Vec::with_capacity(object.meta.size.min(BUFFERED_OBJECT_BYTES_MAX) as usize);
        let mut chunks = object.into_stream();
        while let Some(chunk) = next_chunk(&mut chunks, self.http().idle_timeout()).await? {
            if (bytes.len() + chunk.len()) as u64 > BUFFERED_OBJECT_BYTES_MAX {
                return Err(RequestFailure::refused(format!(
                    "the object is longer than {BUFFERED_OBJECT_BYTES_MAX} bytes"
                )));
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes.into())
    }

    async fn digest_once(&self, key: &str) -> Result<Digest, RequestFailure> {
        let mut chunks = self.start_get(key, 0).await?.into_stream();
        let mut hasher = Box::<FileHasher>::default();
        while let Some(chunk) = next_chunk(&mut chunks, self.http().idle_timeout()).await? {
            hasher.update(&chunk);
        }
        Ok(hasher.digest())
    }
}

impl Target {
    /// Writes a small object in one request.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Exists`] if `mode` is `CreateOnly` and the object exists, which includes the
    /// case that an attempt whose response was lost created it. Otherwise returns a [request
    /// error](ObjstoreError#request-errors).
    pub fn put<'a>(
        &'a self,
        key: &'a str,
        bytes: Bytes,
        mode: WriteMode,
    ) -> BoxFuture<'a, Result<ObjectMeta, ObjstoreError>> {
        Box::pin(async move {
            let bytes = self.keys.encrypt(key, bytes).await?;
            let length = bytes.len() as u64;
            if let Some(directory) = self.directory() {
                directory.put(key, bytes, mode).await?;
                return Ok(ObjectMeta { length, etag: String::new() });
            }
            let written = self.retry(|| self.put_once(key, bytes.clone(), mode)).await;
            let etag = written.map_err(|failure| self.to_error(failure, &S3Op::Put, key))?;
            Ok(ObjectMeta { length, etag })
        })
    }

    /// Reads an object of up to 256 MiB into memory.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::NotFound`] if the object does not exist, or a [request
    /// error](ObjstoreError#request-errors).
    pub fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Bytes, ObjstoreError>> {
        Box::pin(async move { self.keys.decrypt(key, self.get_stored(key).await?).await })
    }

    fn get_stored<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Bytes, ObjstoreError>> {
        Box::pin(async move {
            if let Some(directory) = self.directory() {
                return directory.get(key, BUFFERED_OBJECT_BYTES_MAX).await;
            }
            let read = self.retry(|| self.get_once(key)).await;
            read.map_err(|failure| self.to_error(failure, &S3Op::Get, key))
        })
    }

    /// Starts to stream an object from byte offset `from`. Failures are not retried.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::NotFound`] if the object does not exist, or a [request
    /// error](ObjstoreError#request-errors).
    pub fn download<'a>(&'a self, key: &'a str, from: u64) -> BoxFuture<'a, Result<Download, ObjstoreError>> {
        Box::pin(async move {
            let (length, source) = if let Some(directory) = self.directory() {
                let reader = directory.open(key, from).await?;
                (reader.remaining, Source::File(reader))
            } else {
                let object = self.start_get(key, from).await;
                let object = object.map_err(|failure| self.to_error(failure, &S3Op::Get, key))?;
                (object.range.end - object.range.start, Source::Bucket(object.into_stream()))
            };
            Ok(Download { source, length, target: self.clone(), key: key.to_owned() })
        })
    }

    /// Downloads an object from a bucket and returns the digest of its stored bytes.
    pub(crate) fn digest<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Digest, ObjstoreError>> {
        Box::pin(async move {
            let digest = self.retry(|| self.digest_once(key)).await;
            digest.map_err(|failure| self.to_error(failure, &S3Op::Get, key))
        })
    }

    /// Returns an object's metadata, or `None` if the object or the bucket does not exist.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub fn head<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<ObjectMeta>, ObjstoreError>> {
        Box::pin(async move {
            if let Some(directory) = self.directory() {
                return directory.head(key).await;
            }
            let head = || async move {
                let bucket = self.bucket()?;
                Ok(bucket.client.head(&bucket.path(key)?).await?)
            };
            match self.retry(head).await {
                Ok(found) => {
                    Ok(Some(ObjectMeta { length: found.size, etag: found.e_tag.unwrap_or_default() }))
                }
                // A HEAD response has no body with an error code, so every 404 is classified as `NoSuchKey`.
                Err(failure) if failure.class == FailureClass::NoSuchKey => Ok(None),
                Err(failure) => Err(self.to_error(failure, &S3Op::Head, key)),
            }
        })
    }

    /// Deletes an object. Succeeds if the object does not exist.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<(), ObjstoreError>> {
        Box::pin(async move {
            if let Some(directory) = self.directory() {
                return directory.delete(key).await;
            }
            let delete = || async move {
                let bucket = self.bucket()?;
                Ok(bucket.client.delete(&bucket.path(key)?).await?)
            };
            match self.retry(delete).await {
                Ok(()) => Ok(()),
                Err(failure) if failure.class == FailureClass::NoSuchKey => Ok(()),
                Err(failure) => Err(self.to_error(failure, &S3Op::Delete, key)),
            }
        })
    }

    /// Checks that the target holds no dump yet and that the credentials allow listing, writing, reading and
    /// deleting.
    ///
    /// Before [`Self::register`], a migration store has no objects for this cloud migration, so only its
    /// status endpoint is queried.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Exists`] if the target has a manifest, or fails as [`Self::probe_write`].
    pub async fn check_writable(&self) -> Result<(), ObjstoreError> {
        if !self.is_registered() {
            return self.check_store().await;
        }
        if self.has_manifest().await? {
            return Err(ObjstoreError::Exists { key: MANIFEST_NAME.to_owned() });
        }
        self.probe_write().await
    }

    /// Writes a test object, checks that a create-only write cannot replace it, reads it back and deletes it.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Refused`] if the store lacks create-only writes, [`ObjstoreError::Mismatch`]
    /// if the object reads back differently, or the error of a request that fails.
    pub async fn probe_write(&self) -> Result<(), ObjstoreError> {
        let probe = format!("probe-{:016x}", rand::rng().random::<u64>());
        let written = Bytes::from_static(b"flotilla was here");
        self.put(&probe, written.clone(), WriteMode::Overwrite).await?;
        let replaced = self.put(&probe, Bytes::from_static(b"replaced"), WriteMode::CreateOnly).await;
        let read = self.get(&probe).await;
        self.delete(&probe).await?;
        match replaced {
            Err(ObjstoreError::Exists { .. }) => {}
            Ok(_) | Err(ObjstoreError::Refused { class: FailureClass::NotImplemented, .. }) => {
                let failure = RequestFailure::not_implemented(
                    "the store does not enforce create-only writes (If-None-Match), so a backup could be \
                     overwritten; upgrade it or use another store",
                );
                return Err(self.to_error(failure, &S3Op::Put, &probe));
            }
            Err(error) => return Err(error),
        }
        if read? != written {
            return Err(ObjstoreError::Mismatch {
                key: probe,
                detail: "the test object read back differently than it was written".to_owned(),
            });
        }
        Ok(())
    }

    /// Returns true if the target has a manifest, and therefore a complete dump.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::NoBucket`] if the bucket does not exist, or another [request
    /// error](ObjstoreError#request-errors).
    pub async fn has_manifest(&self) -> Result<bool, ObjstoreError> {
        Ok(self.is_registered() && self.head_manifest().await?.is_some())
    }

    async fn head_manifest(&self) -> Result<Option<ObjectMeta>, ObjstoreError> {
        let found = self.head(MANIFEST_NAME).await?;
        if found.is_none() && self.directory().is_none() {
            // HEAD returns the same 404 for a missing object and a missing bucket, and some stores create a
            // bucket on the first write. List the bucket to catch a mistyped name.
            self.check_listable().await?;
        }
        Ok(found)
    }

    /// Writes `plan.json` into the migration directory `prefix`, replacing any earlier version.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn put_plan(&self, prefix: &str, json: &[u8]) -> Result<(), ObjstoreError> {
        self.put(&format!("{prefix}/{PLAN_NAME}"), Bytes::copy_from_slice(json), WriteMode::Overwrite)
            .await
            .map(drop)
    }

    /// Writes the manifest, which commits the dump. Succeeds if an identical manifest already exists, so it
    /// is safe to retry.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Exists`] if a different manifest exists, or a [request
    /// error](ObjstoreError#request-errors).
    pub async fn put_manifest(&self, json: &[u8]) -> Result<(), ObjstoreError> {
        // Check with HEAD first, because some stores ignore `If-None-Match`.
        let found = match self.head(MANIFEST_NAME).await? {
            Some(_) => Err(ObjstoreError::Exists { key: MANIFEST_NAME.to_owned() }),
            None => {
                self.put(MANIFEST_NAME, Bytes::copy_from_slice(json), WriteMode::CreateOnly).await.map(drop)
            }
        };
        match found {
            Err(ObjstoreError::Exists { .. }) if self.get(MANIFEST_NAME).await? == json => {
                match self.directory() {
                    Some(directory) => directory.sync_name(MANIFEST_NAME).await,
                    None => Ok(()),
                }
            }
            other => other,
        }
    }

    /// Reads and validates the manifest.
    ///
    /// # Errors
    /// * [`ObjstoreError::NotFound`] if there is no manifest.
    /// * [`ObjstoreError::Mismatch`] if it exceeds 256 MiB.
    /// * [`ObjstoreError::Manifest`] if it is corrupt or has an unsupported format.
    /// * Any error of [`Self::has_manifest`].
    pub async fn get_manifest(&self) -> Result<Manifest, ObjstoreError> {
        match self.head_manifest().await? {
            None => Err(ObjstoreError::NotFound { key: MANIFEST_NAME.to_owned() }),
            Some(stat) if stat.length > BUFFERED_OBJECT_BYTES_MAX => Err(ObjstoreError::Mismatch {
                key: MANIFEST_NAME.to_owned(),
                detail: format!(
                    "the manifest is {} bytes long, the limit is {BUFFERED_OBJECT_BYTES_MAX}",
                    stat.length
                ),
            }),
            Some(_) => Ok(Manifest::from_json(&self.get(MANIFEST_NAME).await?)?),
        }
    }
}
