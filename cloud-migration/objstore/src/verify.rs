//! Whether a dump at a target is whole: needs no cluster.

use flotilla_dump::{Manifest, ManifestFile, Sums};
use futures::StreamExt;

use crate::download::Chunk;
use crate::error::ObjstoreError;
use crate::target::Target;

/// Files that are looked at a time: answers about many, data of few.
const LOOKS: usize = 16;
const READS: usize = 4;

/// What a verification hears.
pub trait VerifyEvents: Sync {
    /// So many bytes of rows were read and found right.
    fn read(&self, _bytes: u64) {}

    /// A file is right.
    fn right(&self, _file: &ManifestFile) {}

    /// A file is not.
    fn wrong(&self, _file: &ManifestFile, _error: &ObjstoreError) {}
}

/// Nobody listens.
#[derive(Clone, Copy, Debug)]
pub struct Quiet;

impl VerifyEvents for Quiet {}

/// What was found.
#[derive(Debug)]
pub struct Verified {
    /// The manifest.
    pub manifest: Manifest,
    /// The files that are wrong, and why. None: the dump is whole.
    pub wrong: Vec<(String, ObjstoreError)>,
    /// The sums over all rows that were read; none: only lengths and ETags were compared.
    pub sums: Option<Sums>,
}

impl Target {
    /// Compares each file's length and ETag with the manifest; `deep`: reads every byte, and compares digests, counts and the
    /// checksum over all rows. All files are looked at, so that one look names all that are damaged; an error means that looking
    /// itself failed.
    pub async fn verify(&self, deep: bool, events: &dyn VerifyEvents) -> Result<Verified, ObjstoreError> {
        let manifest = self.manifest().await?;
        let (mut wrong, mut sums) = (Vec::new(), Sums::default());
        // Each look owns its file: a future that borrows it here could not change threads.
        let look = |file: ManifestFile| async move {
            let found = self.verify_file(&file, deep, events).await;
            (file, found)
        };
        let looks: Vec<_> = manifest.files.iter().cloned().map(look).collect();
        let mut looks = futures::stream::iter(looks).buffered(if deep { READS } else { LOOKS });
        while let Some((file, found)) = looks.next().await {
            match found {
                Ok(found) => {
                    sums.add(&found);
                    events.right(&file);
                }
                Err(error) if error.is_verdict() => {
                    events.wrong(&file, &error);
                    wrong.push((file.key.clone(), error));
                }
                Err(error) => return Err(error),
            }
        }
        drop(looks);
        if deep && wrong.is_empty() && sums != manifest.sums {
            let what = "the checksum over all rows is not the manifest's".to_owned();
            wrong.push((
                "MANIFEST.json".to_owned(),
                ObjstoreError::Replaced { key: "MANIFEST.json".to_owned(), what },
            ));
        }
        Ok(Verified { manifest, wrong, sums: deep.then_some(sums) })
    }

    /// Whether every file of the manifest is there with its length: what can be told without reading any, also of a copy that was
    /// made by other tools.
    pub async fn look(&self, manifest: &Manifest) -> Result<(), ObjstoreError> {
        self.look_at(manifest, false).await
    }

    /// The same of files that were sent here: they must have their ETags, too.
    pub async fn look_at_sent(&self, manifest: &Manifest) -> Result<(), ObjstoreError> {
        self.look_at(manifest, true).await
    }

    async fn look_at(&self, manifest: &Manifest, with_etags: bool) -> Result<(), ObjstoreError> {
        let looks: Vec<_> = manifest
            .files
            .iter()
            .cloned()
            .map(|file| async move { self.stat(&file, with_etags).await })
            .collect();
        let mut looks = futures::stream::iter(looks).buffered(LOOKS);
        while let Some(found) = looks.next().await {
            found?;
        }
        Ok(())
    }

    async fn stat(&self, file: &ManifestFile, with_etag: bool) -> Result<(), ObjstoreError> {
        let stat = self.head(&file.key).await?;
        let stat = stat.ok_or_else(|| ObjstoreError::NotFound { key: file.key.clone() })?;
        let what = if stat.length != file.length {
            format!("it has {} bytes, the manifest says {}", stat.length, file.length)
        } else if with_etag && stat.etag.trim_matches('"') != file.etag.trim_matches('"') {
            format!("its ETag is {}, the manifest says {}", stat.etag, file.etag)
        } else {
            return Ok(());
        };
        Err(ObjstoreError::Replaced { key: file.key.clone(), what })
    }

    async fn verify_file(
        &self,
        file: &ManifestFile,
        deep: bool,
        events: &dyn VerifyEvents,
    ) -> Result<Sums, ObjstoreError> {
        let replaced = |what: String| Err(ObjstoreError::Replaced { key: file.key.clone(), what });
        if !deep {
            self.stat(file, true).await?;
            return Ok(file.sums);
        }
        // ETags say how an object was sent; a copy in another bucket may have others. What was read is what counts.
        let mut incoming = self.read_file(file);
        while let Some(chunk) = incoming.next().await? {
            match chunk {
                Chunk::Header(_) => {}
                Chunk::Rows(block) => {
                    events.read(block.rows.iter().map(|row| (row.key.len() + row.value.len()) as u64).sum());
                }
                Chunk::End(summary) => return Ok(summary.sums),
            }
        }
        replaced("it ends before its end".to_owned())
    }
}
