//! Verifies a stored dump against its manifest, without a cluster.

use flotilla_dump::{MANIFEST_NAME, Manifest, ManifestFile, Sums};
use futures::{StreamExt, TryStreamExt};

use crate::download::DumpItem;
use crate::error::ObjstoreError;
use crate::target::Target;

/// The number of files whose metadata is checked concurrently.
const HEAD_CONCURRENCY: usize = 16;
/// The number of files that are downloaded concurrently.
const READ_CONCURRENCY: usize = 4;

/// What [`Target::verify`] compares with the manifest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VerifyDepth {
    /// Each object's size and ETag. If the ETag has changed, the object's digest decides. This misses
    /// corruption that leaves both as they are, so it cannot show that a dump is intact.
    Shallow,
    /// The digest, row counts and row checksums of each file, which it downloads.
    Deep,
}

/// Whether a check of metadata covers ETags.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Etags {
    /// The sizes and the ETags must match.
    Compare,
    /// Only the sizes must match.
    Ignore,
}

/// The result of [`Target::verify`].
#[derive(Debug)]
pub struct VerifyReport {
    /// The manifest that the files were checked against.
    pub manifest: Manifest,
    /// The key and error of each missing or corrupt file that was found. The dump is known to be intact only
    /// if this is empty after a [deep](VerifyDepth::Deep) verification.
    pub damaged: Vec<(String, ObjstoreError)>,
    /// The row counts and checksums of all intact files. `None` unless the verification was deep.
    pub sums: Option<Sums>,
}

impl Target {
    /// Verifies every file of the dump and reports all that are missing or corrupt. A deep verification
    /// calls `on_bytes` with the total size of the keys and values of each block.
    ///
    /// # Errors
    /// Fails only if verification cannot be carried out: with an error of [`Self::get_manifest`], or with an
    /// error for which [`ObjstoreError::is_corruption`] is false. Damaged files are listed in the report.
    pub async fn verify(
        &self,
        depth: VerifyDepth,
        on_bytes: impl Fn(u64),
    ) -> Result<VerifyReport, ObjstoreError> {
        let deep = depth == VerifyDepth::Deep;
        let manifest = self.get_manifest().await?;
        let mut damaged = Vec::new();
        let mut sums = Sums::default();
        let on_bytes = &on_bytes;
        // Each future owns its `ManifestFile`. Otherwise the enclosing future would not be `Send`.
        let check = |file: ManifestFile| async move {
            let result = self.verify_file(&file, depth, on_bytes).await;
            (file.key, result)
        };
        let checks: Vec<_> = manifest.files.iter().cloned().map(check).collect();
        let concurrency = if deep { READ_CONCURRENCY } else { HEAD_CONCURRENCY };
        let mut checks = futures::stream::iter(checks).buffered(concurrency);
        while let Some((key, result)) = checks.next().await {
            match result {
                Ok(file_sums) => sums.add(&file_sums),
                Err(error) if error.is_corruption() => damaged.push((key, error)),
                Err(error) => return Err(error),
            }
        }
        if deep && damaged.is_empty() && sums != manifest.sums {
            let key = MANIFEST_NAME.to_owned();
            let detail = "the total row counts or checksums do not match the manifest".to_owned();
            damaged.push((key.clone(), ObjstoreError::ManifestMismatch { key, detail }));
        }
        Ok(VerifyReport { manifest, damaged, sums: deep.then_some(sums) })
    }

    /// Checks that every file in `manifest` exists with the listed size. This also works for a dump that was
    /// copied by other tools, which may change ETags.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::NotFound`] or [`ObjstoreError::ManifestMismatch`] for the first file that is
    /// missing or differs, or a [request error](ObjstoreError#request-errors).
    pub async fn check_lengths(&self, manifest: &Manifest) -> Result<(), ObjstoreError> {
        self.check_metadata(manifest, Etags::Ignore).await
    }

    /// Checks that every file in `manifest` exists with the listed size, and the listed ETag or digest.
    ///
    /// # Errors
    /// Fails as [`Self::check_lengths`] does.
    pub async fn check_lengths_and_etags(&self, manifest: &Manifest) -> Result<(), ObjstoreError> {
        self.check_metadata(manifest, Etags::Compare).await
    }

    async fn check_metadata(&self, manifest: &Manifest, etags: Etags) -> Result<(), ObjstoreError> {
        let checks: Vec<_> = manifest
            .files
            .iter()
            .cloned()
            .map(|file| async move { self.check_file_metadata(&file, etags).await })
            .collect();
        futures::stream::iter(checks).buffered(HEAD_CONCURRENCY).try_collect().await
    }

    async fn check_file_metadata(&self, file: &ManifestFile, etags: Etags) -> Result<(), ObjstoreError> {
        let stat = self.head(&file.key).await?;
        let stat = stat.ok_or_else(|| ObjstoreError::NotFound { key: file.key.clone() })?;
        let with_etag = etags == Etags::Compare && self.bucket().is_some();
        let detail = if stat.length != file.length {
            format!("the size is {} bytes, but the manifest lists {}", stat.length, file.length)
        } else if with_etag && stat.etag.trim_matches('"') != file.etag.trim_matches('"') {
            // The same bytes can get a new ETag, for example when a delayed request writes them again.
            if self.digest(&file.key).await? == file.blake3 {
                return Ok(());
            }
            format!("the ETag is {}, but the manifest lists {}", stat.etag, file.etag)
        } else {
            return Ok(());
        };
        Err(ObjstoreError::ManifestMismatch { key: file.key.clone(), detail })
    }

    async fn verify_file(
        &self,
        file: &ManifestFile,
        depth: VerifyDepth,
        on_bytes: impl Fn(u64),
    ) -> Result<Sums, ObjstoreError> {
        if depth == VerifyDepth::Shallow {
            self.check_file_metadata(file, Etags::Compare).await?;
            return Ok(file.sums);
        }
        // Ignore the ETag: it depends on how the object was uploaded, so a valid copy may have a different
        // one.
        let mut stream = self.read_file(file);
        while let Some(item) = stream.next().await? {
            match item {
                DumpItem::Header(_) => {}
                DumpItem::Rows(block) => {
                    on_bytes(block.rows.iter().map(|row| (row.key.len() + row.value.len()) as u64).sum());
                }
                DumpItem::End(summary) => return Ok(summary.sums),
            }
        }
        let detail = "unexpected end of file".to_owned();
        Err(ObjstoreError::ManifestMismatch { key: file.key.clone(), detail })
    }
}
