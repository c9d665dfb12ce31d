//! Loads a dump into an open restore: imports its files, and compares the result with its manifest.

use std::collections::BTreeMap;

use flotilla_backup_rows::FileBatcher;
use flotilla_cloud_migration::RestorePhase;
use flotilla_dump::{FileHasher, Manifest, Sums};
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_objstore::{ObjstoreError, RequestOptions, Target};
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_proto::restore_v1::{ChecksumCursor, RestoreProgress};
use flotilla_types::GroupId;
use futures::future::{BoxFuture, try_join_all};
use futures::stream::{self, StreamExt, TryStreamExt};

use super::RestoreError;
use super::importer::Importer;
use super::progress::ProgressReporter;
use super::readers::{CONCURRENT_FILES_MAX, ReaderPool};
use crate::BackupContext;
use crate::file_permits::FILE_PERMITS;
use crate::target::{RequestedLocation, open_location};

/// The maximum number of groups that import files concurrently.
const CONCURRENT_GROUPS_MAX: usize = 128;

type ImportFuture<'a> = BoxFuture<'a, Result<(), RestoreError>>;

/// A dump whose manifest has been read. It may be the base of a continuous backup.
pub(super) struct Dump {
    pub location: RequestedLocation,
    /// The location, opened on this node.
    pub target: Target,
    pub manifest: Manifest,
}

impl Dump {
    /// Reads the manifest at `location`. Fails with [`RestoreError::NoManifest`] if there is none.
    pub async fn open(
        context: &BackupContext,
        location: RequestedLocation,
        options: RequestOptions,
    ) -> Result<Self, RestoreError> {
        let target = open_location(&context.env, &location, options)?;
        match target.get_manifest().await {
            Err(ObjstoreError::NotFound { .. }) => Err(RestoreError::NoManifest(location.url)),
            manifest => Ok(Self { location, target, manifest: manifest? }),
        }
    }

    /// Derives a restore id from the manifest and [`FileBatcher::VERSION`], so that all attempts that split
    /// the same dump into the same batches share one id.
    pub fn restore_id(&self) -> u64 {
        let mut hasher = FileHasher::default();
        hasher.update(&self.manifest.to_json());
        hasher.update(&[FileBatcher::VERSION]);
        let digest = hasher.digest().0;
        digest[..8].iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte)).max(1)
    }

    /// Imports what the shards do not have yet, and verifies the result. Returns the number of files that the
    /// leaders of the groups have read.
    pub async fn load(&self, importer: &Importer, reporter: &ProgressReporter) -> Result<u64, RestoreError> {
        reporter.enter_phase(RestorePhase::Restore).await;
        let readers = ReaderPool::new(importer, self);
        self.import(importer, &readers, reporter).await?;
        reporter.enter_phase(RestorePhase::Count).await;
        verify(importer, &self.manifest).await?;
        Ok(readers.delegated_files())
    }

    /// Imports the files of all groups concurrently. A group commits and applies its batches serially, so
    /// importing in manifest order would leave the other groups idle.
    async fn import(
        &self,
        importer: &Importer,
        readers: &ReaderPool<'_>,
        reporter: &ProgressReporter,
    ) -> Result<(), RestoreError> {
        // The futures are boxed because the compiler otherwise cannot prove that a future borrowing the
        // iterated items is `Send`.
        let mut groups: BTreeMap<Option<GroupId>, Vec<ImportFuture<'_>>> = BTreeMap::new();
        for (file, index) in self.manifest.files.iter().zip(0..) {
            let first_shard = importer.target_shards(file, self.manifest.shards).next();
            let gid = first_shard.map(|shard| importer.config.owner(shard));
            groups.entry(gid).or_default().push(Box::pin(async move {
                // This future is large. Boxing it allocates only once the file starts, not for thousands of
                // queued files.
                Box::pin(readers.import_file(index, file)).await?;
                let count = |progress: &mut RestoreProgress| {
                    progress.files += 1;
                    progress.bytes += file.length;
                };
                reporter.update(count).await;
                Ok(())
            }));
        }
        let files_max = CONCURRENT_FILES_MAX * FILE_PERMITS;
        let groups = groups.into_values().map(|files| run_concurrently(files, files_max)).collect();
        run_concurrently(groups, CONCURRENT_GROUPS_MAX).await
    }
}

fn run_concurrently(imports: Vec<ImportFuture<'_>>, concurrency: usize) -> ImportFuture<'_> {
    Box::pin(stream::iter(imports).buffer_unordered(concurrency).try_collect())
}

/// Checksums all keys in the cluster, and fails with [`RestoreError::ChecksumMismatch`] if the result differs
/// from the manifest's.
async fn verify(importer: &Importer, manifest: &Manifest) -> Result<(), RestoreError> {
    let checksums = importer.groups().into_iter().map(|gid| checksum_group(importer, gid));
    let mut actual = Sums::default();
    for sums in try_join_all(checksums).await? {
        actual.add(&sums);
    }
    // Compare only the data rows. With a different shard count, session rows are copied to several shards or
    // merged into one, so their checksum changes.
    if actual.data == manifest.sums.data {
        return Ok(());
    }
    Err(RestoreError::ChecksumMismatch {
        expected: format!("{:?}", manifest.sums.data),
        found: format!("{:?}", actual.data),
    })
}

// Checksums one page per RPC, so that each responds quickly. The data does not change between pages.
async fn checksum_group(importer: &Importer, gid: GroupId) -> Result<Sums, RestoreError> {
    let mut sums = Sums::default();
    let mut page = ChecksumCursor::default();
    loop {
        let response = importer.send_step(gid, Step::Checksum(page)).await?;
        let page_sums = Sums::from_bytes(&response.sums);
        sums.add(&page_sums.ok_or_else(|| ActionError(format!("group {gid} returned an invalid checksum")))?);
        match response.next {
            Some(next) => page = next,
            None => return Ok(sums),
        }
    }
}
