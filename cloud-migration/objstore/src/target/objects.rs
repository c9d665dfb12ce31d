//! Operations on single objects, including the manifest, and the preflight check.

use bytes::Bytes;
use flotilla_dump::{Digest, FileHasher, MANIFEST_NAME, Manifest, PLAN_NAME};
use futures::future::BoxFuture;
use rand::Rng;

use super::{ObjectMeta, S3Op, StoredBytes, Target, WriteMode};
use crate::error::ObjstoreError;
use crate::retry::FailureClass;

/// The size limit for an object that is read into memory. The largest is the manifest, which lists at most
/// about 250,000 files.
const BUFFERED_OBJECT_BYTES_MAX: u64 = 256 << 20;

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
    ) -> BoxFuture<'a, Result<(), ObjstoreError>> {
        Box::pin(async move {
            let stored = self.keys.encrypt(key, bytes.clone()).await?;
            match self.put_stored(key, StoredBytes(stored), mode).await {
                // A bucket that forbids overwrites also refuses to repeat a write.
                Err(error) if error.may_forbid_overwrite() => match self.get(key).await {
                    Ok(_) if mode == WriteMode::CreateOnly => {
                        Err(ObjstoreError::Exists { key: key.to_owned() })
                    }
                    Ok(found) if found == bytes => Ok(()),
                    _ => Err(error),
                },
                other => other,
            }
        })
    }

    /// Reads an object of up to 256 MiB into memory.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::NotFound`] if the object does not exist, or a [request
    /// error](ObjstoreError#request-errors).
    pub fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Bytes, ObjstoreError>> {
        let read = move || async move {
            let mut download = self.download(key, 0).await?;
            check_length(key, download.length())?;
            let mut bytes = Vec::with_capacity(download.length() as usize);
            while let Some(chunk) = download.next().await? {
                check_length(key, (bytes.len() + chunk.len()) as u64)?;
                bytes.extend_from_slice(&chunk);
            }
            Ok::<_, ObjstoreError>(bytes.into())
        };
        Box::pin(async move { self.keys.decrypt(key, self.retries.run(read).await?).await })
    }

    /// Downloads an object and returns the digest of its stored bytes.
    pub(crate) async fn digest(&self, key: &str) -> Result<Digest, ObjstoreError> {
        let read = || async move {
            let mut download = self.download(key, 0).await?;
            let mut hasher = Box::<FileHasher>::default();
            while let Some(chunk) = download.next().await? {
                hasher.update(&chunk);
            }
            Ok(hasher.digest())
        };
        self.retries.run(read).await
    }

    /// Checks that the target holds no dump yet and that the credentials allow listing, writing and
    /// reading.
    ///
    /// Before [`Self::register`], a migration store has no objects for this cloud migration, so only its
    /// status endpoint is queried.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Exists`] if the target has a manifest, or fails as [`Self::probe_write`].
    pub async fn check_writable(&self) -> Result<(), ObjstoreError> {
        if let Some(store) = self.unregistered_store() {
            return store.check_ready().await;
        }
        if self.has_manifest().await? {
            return Err(ObjstoreError::Exists { key: MANIFEST_NAME.to_owned() });
        }
        self.probe_write().await
    }

    /// Writes a test object, checks that a create-only write cannot replace it, reads it back and deletes it.
    /// In a bucket that forbids deletion, the object stays.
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
        match self.delete(&probe).await {
            Err(ObjstoreError::Undeletable { .. }) => {}
            other => other?,
        }
        match replaced {
            Err(ObjstoreError::Exists { .. }) => {}
            Ok(()) | Err(ObjstoreError::Refused { class: FailureClass::NotImplemented, .. }) => {
                let message = "the store does not enforce create-only writes (If-None-Match), so a backup \
                               could be overwritten; upgrade it or use another store";
                return Err(ObjstoreError::Refused {
                    operation: S3Op::Put.describe(&probe),
                    message: message.to_owned(),
                    class: FailureClass::NotImplemented,
                });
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
        Ok(self.unregistered_store().is_none() && self.head_manifest().await?.is_some())
    }

    async fn head_manifest(&self) -> Result<Option<ObjectMeta>, ObjstoreError> {
        let found = self.head(MANIFEST_NAME).await?;
        if let (None, Some(bucket)) = (&found, self.bucket()) {
            // HEAD returns the same 404 for a missing object and a missing bucket, and some stores create a
            // bucket on the first write. List the bucket to catch a mistyped name.
            bucket.check_listable().await?;
        }
        Ok(found)
    }

    /// Writes `plan.json` into the migration directory `prefix`, replacing any earlier version.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors).
    pub async fn put_plan(&self, prefix: &str, json: &[u8]) -> Result<(), ObjstoreError> {
        self.put(&format!("{prefix}/{PLAN_NAME}"), Bytes::copy_from_slice(json), WriteMode::Overwrite).await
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
            None => self.put(MANIFEST_NAME, Bytes::copy_from_slice(json), WriteMode::CreateOnly).await,
        };
        match found {
            Err(ObjstoreError::Exists { .. }) if self.get(MANIFEST_NAME).await? == json => {
                self.sync(MANIFEST_NAME).await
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

/// Fails if the object `key` is too long to be read into memory.
fn check_length(key: &str, length: u64) -> Result<(), ObjstoreError> {
    if length <= BUFFERED_OBJECT_BYTES_MAX {
        return Ok(());
    }
    Err(ObjstoreError::Refused {
        operation: S3Op::Get.describe(key),
        message: format!("the object is longer than {BUFFERED_OBJECT_BYTES_MAX} bytes"),
        class: FailureClass::Refused,
    })
}
