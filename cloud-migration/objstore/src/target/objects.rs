//! Operations on single objects, including the manifest, and the preflight check.

use bytes::Bytes;
use flotilla_dump::{MANIFEST_NAME, Manifest, PLAN_NAME};
use futures::future::BoxFuture;
use http::header::{ETAG, HeaderName, HeaderValue, IF_NONE_MATCH};
use rand::Rng;

use super::directory::FileReader;
use super::{S3Op, Target, UrlCache, WriteMode};
use crate::error::ObjstoreError;
use crate::http::{Body, Request, header, transport_failure};
use crate::retry::FailureClass;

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
#[derive(Debug)]
pub struct Download {
    source: Source,
    target: Target,
    key: String,
}

#[derive(Debug)]
enum Source {
    Http(reqwest::Response),
    File { reader: FileReader, length: u64 },
}

impl Download {
    /// Returns the object's ETag, verbatim.
    pub fn etag(&self) -> String {
        match &self.source {
            Source::Http(response) => header(response, &ETAG),
            Source::File { .. } => String::new(),
        }
    }

    /// Returns the response's `Content-Length`, if it has one. This excludes any bytes before the start
    /// offset.
    pub fn length(&self) -> Option<u64> {
        match &self.source {
            Source::Http(response) => header(response, &http::header::CONTENT_LENGTH).parse().ok(),
            Source::File { length, .. } => Some(*length),
        }
    }

    /// Returns the next chunk, or `None` at the end of the object.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Unreachable`] if the connection breaks or the idle timeout expires.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ObjstoreError> {
        let idle_timeout = self.target.http().idle_timeout();
        let response = match &mut self.source {
            Source::Http(response) => response,
            Source::File { reader, .. } => return reader.next().await,
        };
        let next = match tokio::time::timeout(idle_timeout, response.chunk()).await {
            Ok(next) => next.map_err(transport_failure),
            Err(_) => Err(crate::retry::RequestFailure::no_response(format!(
                "no data received for {idle_timeout:?}"
            ))),
        };
        next.map_err(|failure| self.target.to_error(failure, &S3Op::Get, &self.key))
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
            let customize = |request: Request| {
                let request = Request { mode, ..request }.body(Body::Bytes(bytes.clone()));
                if mode == WriteMode::CreateOnly {
                    request.header(IF_NONE_MATCH, HeaderValue::from_static("*"))
                } else {
                    request
                }
            };
            let response = self.request(S3Op::Put, key, customize).await;
            let response = response.map_err(|failure| self.to_error(failure, &S3Op::Put, key))?;
            Ok(ObjectMeta { length, etag: response.etag })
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
            let customize =
                |request: Request| Request { response_bytes_max: BUFFERED_OBJECT_BYTES_MAX, ..request };
            let response = self.request(S3Op::Get, key, customize).await;
            Ok(response.map_err(|failure| self.to_error(failure, &S3Op::Get, key))?.body)
        })
    }

    /// Starts to stream an object from byte offset `from`. Failures are not retried.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::NotFound`] if the object does not exist, [`ObjstoreError::Protocol`] if the
    /// store ignores the `Range` header, or a [request error](ObjstoreError#request-errors).
    pub fn download<'a>(&'a self, key: &'a str, from: u64) -> BoxFuture<'a, Result<Download, ObjstoreError>> {
        Box::pin(async move {
            if let Some(directory) = self.directory() {
                let reader = directory.open(key, from).await?;
                let source = Source::File { length: reader.remaining, reader };
                return Ok(Download { source, target: self.clone(), key: key.to_owned() });
            }
            let op = S3Op::Get;
            let url = self
                .url(&op, key, UrlCache::Use)
                .await
                .map_err(|failure| self.to_error(failure, &op, key))?;
            let mut request = Request::new(op.method(), url);
            if from > 0 {
                let range = HeaderValue::from_str(&format!("bytes={from}-"))
                    .expect("a byte range is a valid header value");
                request = request.header(HeaderName::from_static("range"), range);
            }
            let response = self
                .http()
                .send_streaming(request)
                .await
                .map_err(|failure| self.to_error(failure, &op, key))?;
            if from > 0 && response.status() != http::StatusCode::PARTIAL_CONTENT {
                let detail = "the store ignored the Range header".to_owned();
                return Err(ObjstoreError::Protocol { operation: op.describe(key), detail });
            }
            Ok(Download { source: Source::Http(response), target: self.clone(), key: key.to_owned() })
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
            match self.request(S3Op::Head, key, |request| request).await {
                Ok(response) => {
                    Ok(Some(ObjectMeta { length: response.length.unwrap_or(0), etag: response.etag }))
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
            match self.request(S3Op::Delete, key, |request| request).await {
                Ok(_) => Ok(()),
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
    /// Returns [`ObjstoreError::Exists`] if the target has a manifest, [`ObjstoreError::Mismatch`] if a test
    /// object reads back differently, or the error of the first request that fails.
    pub async fn check_writable(&self) -> Result<(), ObjstoreError> {
        if !self.is_registered() {
            return self.check_store().await;
        }
        if self.has_manifest().await? {
            return Err(ObjstoreError::Exists { key: MANIFEST_NAME.to_owned() });
        }
        self.probe_write().await
    }

    /// Writes a test object, reads it back and deletes it.
    pub(crate) async fn probe_write(&self) -> Result<(), ObjstoreError> {
        let probe = format!("probe-{:016x}", rand::rng().random::<u64>());
        let written = Bytes::from_static(b"flotilla was here");
        self.put(&probe, written.clone(), WriteMode::Overwrite).await?;
        let read = self.get(&probe).await;
        self.delete(&probe).await?;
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
    /// Returns [`ObjstoreError::NoBucket`] if the bucket does not exist, another [request
    /// error](ObjstoreError#request-errors), or [`ObjstoreError::Protocol`] if the endpoint does not speak
    /// S3.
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
