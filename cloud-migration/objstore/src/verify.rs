//! Whether a dump at a target is whole: needs no cluster.

use flotilla_dump::{Manifest, ManifestFile, Sums};
use futures::StreamExt;

use crate::download::DumpItem;
use crate::error::ObjstoreError;
use crate::target::Target;

/// Files that are looked at a time: answers about many, data of few.
const HEAD_CONCURRENCY: usize = 16;
const READ_CONCURRENCY: usize = 4;

/// What a verification hears.
pub trait VerifyEvents: Sync {
    /// So many bytes of rows were read and found right.
    fn bytes_verified(&self, _bytes: u64) {}

    /// A file is right.
    fn file_valid(&self, _file: &ManifestFile) {}

    /// A file is not.
    fn file_damaged(&self, _file: &ManifestFile, _error: &ObjstoreError) {}
}

/// Nobody listens.
#[derive(Clone, Copy, Debug)]
pub struct NoopVerifyEvents;

impl VerifyEvents for NoopVerifyEvents {}

/// What was found.
#[derive(Debug)]
pub struct VerifyReport {
    /// The manifest.
    pub manifest: Manifest,
    /// The files that are wrong, and why. None: the dump is whole.
    pub damaged: Vec<(String, ObjstoreError)>,
    /// The sums over all rows that were read; none: only lengths and ETags were compared.
    pub sums: Option<Sums>,
}

impl Target {
    /// Compares each file's length and ETag with the manifest; `deep`: reads every byte, and compares digests, counts and the
    /// checksum over all rows. All files are looked at, so that one look names all that are damaged; an error means that looking
    /// itself failed.
    pub async fn verify(&self, deep: bool, events: &dyn VerifyEvents) -> Result<VerifyReport, ObjstoreError> {
        let manifest = self.get_manifest().await?;
        let (mut damaged, mut sums) = (Vec::new(), Sums::default());
        // Each look owns its file: a future that borrows it here could not change threads.
        let check = |file: ManifestFile| async move {
            let result = self.verify_file(&file, deep, events).await;
            (file, result)
        };
        let checks: Vec<_> = manifest.files.iter().cloned().map(check).collect();
        let mut checks =
            futures::stream::iter(checks).buffered(if deep { READ_CONCURRENCY } else { HEAD_CONCURRENCY });
        while let Some((file, result)) = checks.next().await {
            match result {
                Ok(result) => {
                    sums.add(&result);
                    events.file_valid(&file);
                }
                Err(error) if error.is_corruption() => {
                    events.file_damaged(&file, &error);
                    damaged.push((file.key.clone(), error));
                }
                Err(error) => return Err(error),
            }
        }
        drop(checks);
        if deep && damaged.is_empty() && sums != manifest.sums {
            let detail = "the checksum over all rows is not the manifest's".to_owned();
            damaged.push((
                "MANIFEST.json".to_owned(),
                ObjstoreError::ManifestMismatch { key: "MANIFEST.json".to_owned(), detail },
            ));
        }
        Ok(VerifyReport { manifest, damaged, sums: deep.then_some(sums) })
    }

    /// Whether every file of the manifest is there with its length: what can be told without reading any, also of a copy that was
    /// made by other tools.
    pub async fn check_lengths(&self, manifest: &Manifest) -> Result<(), ObjstoreError> {
        self.check_metadata(manifest, false).await
    }

    /// The same of files that were sent here: they must have their ETags, too.
    pub async fn check_lengths_and_etags(&self, manifest: &Manifest) -> Result<(), ObjstoreError> {
        self.check_metadata(manifest, true).await
    }

    async fn check_metadata(&self, manifest: &Manifest, with_etags: bool) -> Result<(), ObjstoreError> {
        let checks: Vec<_> = manifest
            .files
            .iter()
            .cloned()
            .map(|file| async move { self.check_file_metadata(&file, with_etags).await })
            .collect();
        let mut checks = futures::stream::iter(checks).buffered(HEAD_CONCURRENCY);
        while let Some(result) = checks.next().await {
            result?;
        }
        Ok(())
    }

    async fn check_file_metadata(&self, file: &ManifestFile, with_etag: bool) -> Result<(), ObjstoreError> {
        let stat = self.head(&file.key).await?;
        let stat = stat.ok_or_else(|| ObjstoreError::NotFound { key: file.key.clone() })?;
        let detail = if stat.length != file.length {
            format!("it has {} bytes, the manifest says {}", stat.length, file.length)
        } else if with_etag && stat.etag.trim_matches('"') != file.etag.trim_matches('"') {
            format!("its ETag is {}, the manifest says {}", stat.etag, file.etag)
        } else {
            return Ok(());
        };
        Err(ObjstoreError::ManifestMismatch { key: file.key.clone(), detail })
    }

    async fn verify_file(
        &self,
        file: &ManifestFile,
        deep: bool,
        events: &dyn VerifyEvents,
    ) -> Result<Sums, ObjstoreError> {
        let mismatch =
            |detail: String| Err(ObjstoreError::ManifestMismatch { key: file.key.clone(), detail });
        if !deep {
            self.check_file_metadata(file, true).await?;
            return Ok(file.sums);
        }
        // ETags say how an object was sent; a copy in another bucket may have others. What was read is what counts.
        let mut stream = self.read_file(file);
        while let Some(item) = stream.next().await? {
            match item {
                DumpItem::Header(_) => {}
                DumpItem::Rows(block) => {
                    events.bytes_verified(
                        block.rows.iter().map(|row| (row.key.len() + row.value.len()) as u64).sum(),
                    );
                }
                DumpItem::End(summary) => return Ok(summary.sums),
            }
        }
        mismatch("it ends before its end".to_owned())
    }
}
