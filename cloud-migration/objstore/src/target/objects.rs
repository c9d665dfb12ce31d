//! Whole objects: small ones are written and read in one request, large ones read as a stream.

use bytes::Bytes;
use flotilla_dump::{MANIFEST_NAME, Manifest, PLAN_NAME};
use http::header::{ETAG, HeaderName, HeaderValue, IF_NONE_MATCH};
use rand::Rng;

use super::{S3Op, Target};
use crate::error::ObjstoreError;
use crate::http::{Body, Request, header, transport_failure};
use crate::retry::FailureClass;

/// The longest object that is read whole: a manifest names a quarter of a million files at most.
const MANIFEST_BYTES_MAX: u64 = 256 << 20;

/// What a store says of an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObjectMeta {
    /// Its length.
    pub length: u64,
    /// Its ETag, verbatim.
    pub etag: String,
}

/// An object as it comes.
#[derive(Debug)]
pub struct Download {
    response: reqwest::Response,
    target: Target,
    key: String,
}

impl Download {
    /// The object's ETag, verbatim.
    pub fn etag(&self) -> String {
        header(&self.response, &ETAG)
    }

    /// How many bytes are to come, if the store says.
    pub fn length(&self) -> Option<u64> {
        header(&self.response, &http::header::CONTENT_LENGTH).parse().ok()
    }

    /// The next bytes; none: the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ObjstoreError> {
        let idle_timeout = self.target.http().idle_timeout();
        let next = match tokio::time::timeout(idle_timeout, self.response.chunk()).await {
            Ok(next) => next.map_err(transport_failure),
            Err(_) => {
                Err(crate::retry::RequestFailure::no_response(format!("nothing moved for {idle_timeout:?}")))
            }
        };
        next.map_err(|failure| self.target.to_error(failure, &S3Op::Get, &self.key))
    }
}

impl Target {
    /// Writes a small object. `create_only`: `Exists`, if there is one.
    pub async fn put(&self, key: &str, bytes: Bytes, create_only: bool) -> Result<ObjectMeta, ObjstoreError> {
        let length = bytes.len() as u64;
        let customize = |request: Request| {
            let request = Request { create_only, ..request }.body(Body::Bytes(bytes.clone()));
            if create_only { request.header(IF_NONE_MATCH, HeaderValue::from_static("*")) } else { request }
        };
        let response = self.request(S3Op::Put, key, customize).await;
        let response = response.map_err(|failure| self.to_error(failure, &S3Op::Put, key))?;
        Ok(ObjectMeta { length, etag: response.etag })
    }

    /// Reads a small object.
    pub async fn get(&self, key: &str) -> Result<Bytes, ObjstoreError> {
        let customize = |request: Request| Request { response_bytes_max: MANIFEST_BYTES_MAX, ..request };
        let response = self.request(S3Op::Get, key, customize).await;
        Ok(response.map_err(|failure| self.to_error(failure, &S3Op::Get, key))?.body)
    }

    /// Begins to read an object from a byte on.
    pub async fn download(&self, key: &str, from: u64) -> Result<Download, ObjstoreError> {
        let op = S3Op::Get;
        let url = self.url(&op, key, false).await.map_err(|failure| self.to_error(failure, &op, key))?;
        let mut request = Request::new(op.method(), url);
        if from > 0 {
            let range = HeaderValue::from_str(&format!("bytes={from}-")).expect("digits are a header value");
            request = request.header(HeaderName::from_static("range"), range);
        }
        let response =
            self.http().send_streaming(request).await.map_err(|failure| self.to_error(failure, &op, key))?;
        if from > 0 && response.status() != http::StatusCode::PARTIAL_CONTENT {
            let detail = "it does not send objects from a byte on".to_owned();
            return Err(ObjstoreError::Protocol { operation: op.describe(key), detail });
        }
        Ok(Download { response, target: self.clone(), key: key.to_owned() })
    }

    /// What is known of an object; none: there is none.
    pub async fn head(&self, key: &str) -> Result<Option<ObjectMeta>, ObjstoreError> {
        match self.request(S3Op::Head, key, |request| request).await {
            Ok(response) => {
                Ok(Some(ObjectMeta { length: response.length.unwrap_or(0), etag: response.etag }))
            }
            // An answer to HEAD has no body that says what is missing.
            Err(failure) if failure.class == FailureClass::NoSuchKey => Ok(None),
            Err(failure) => Err(self.to_error(failure, &S3Op::Head, key)),
        }
    }

    /// Deletes an object. It need not be there.
    pub async fn delete(&self, key: &str) -> Result<(), ObjstoreError> {
        match self.request(S3Op::Delete, key, |request| request).await {
            Ok(_) => Ok(()),
            Err(failure) if failure.class == FailureClass::NoSuchKey => Ok(()),
            Err(failure) => Err(self.to_error(failure, &S3Op::Delete, key)),
        }
    }

    /// Checks what a migration will need: listing, reading, writing and deleting with these credentials, and no dump here yet. A migration store
    /// that does not know the migration yet is only asked whether it would take one: nothing can be there before.
    pub async fn check_writable(&self) -> Result<(), ObjstoreError> {
        if !self.is_registered() {
            return self.check_store().await;
        }
        if self.has_manifest().await? {
            return Err(ObjstoreError::Exists { key: MANIFEST_NAME.to_owned() });
        }
        self.probe_write().await
    }

    /// Writes an object, reads it back and deletes it.
    pub(crate) async fn probe_write(&self) -> Result<(), ObjstoreError> {
        let probe = format!("probe-{:016x}", rand::rng().random::<u64>());
        let written = Bytes::from_static(b"flotilla was here");
        self.put(&probe, written.clone(), false).await?;
        let read = self.get(&probe).await;
        self.delete(&probe).await?;
        if read? != written {
            return Err(ObjstoreError::Mismatch {
                key: probe,
                detail: "other bytes came back than were sent".to_owned(),
            });
        }
        Ok(())
    }

    /// Whether a whole dump is here. A missing bucket is an error.
    pub async fn has_manifest(&self) -> Result<bool, ObjstoreError> {
        Ok(self.is_registered() && self.head_manifest().await?.is_some())
    }

    async fn head_manifest(&self) -> Result<Option<ObjectMeta>, ObjstoreError> {
        let found = self.head(MANIFEST_NAME).await?;
        if found.is_none() {
            // The answer to HEAD is the same for a missing object and a missing bucket, and some stores make a bucket at the first
            // write: a mistyped name would go unnoticed.
            self.check_listable().await?;
        }
        Ok(found)
    }

    /// Writes the plan into a migration's folder.
    pub async fn put_plan(&self, prefix: &str, json: &[u8]) -> Result<(), ObjstoreError> {
        self.put(&format!("{prefix}/{PLAN_NAME}"), Bytes::copy_from_slice(json), false).await.map(drop)
    }

    /// Writes the manifest: what makes a prefix a dump. Fine if the very same one is there, from an earlier try; `Exists`
    /// if another one is.
    pub async fn put_manifest(&self, json: &[u8]) -> Result<(), ObjstoreError> {
        // Not every store knows create-only writes; this look is for those that do not.
        let found = match self.head(MANIFEST_NAME).await? {
            Some(_) => Err(ObjstoreError::Exists { key: MANIFEST_NAME.to_owned() }),
            None => self.put(MANIFEST_NAME, Bytes::copy_from_slice(json), true).await.map(drop),
        };
        match found {
            Err(ObjstoreError::Exists { .. }) if self.get(MANIFEST_NAME).await? == json => Ok(()),
            other => other,
        }
    }

    /// Reads the manifest.
    pub async fn get_manifest(&self) -> Result<Manifest, ObjstoreError> {
        match self.head_manifest().await? {
            None => Err(ObjstoreError::NotFound { key: MANIFEST_NAME.to_owned() }),
            Some(stat) if stat.length > MANIFEST_BYTES_MAX => Err(ObjstoreError::Mismatch {
                key: MANIFEST_NAME.to_owned(),
                detail: format!("it has {} bytes, the limit is {MANIFEST_BYTES_MAX}", stat.length),
            }),
            Some(_) => Ok(Manifest::from_json(&self.get(MANIFEST_NAME).await?)?),
        }
    }
}
