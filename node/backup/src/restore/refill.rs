//! Loads some shards from a backup during a recovery from a lost quorum, while the other shards serve.

use flotilla_dump::Manifest;
use flotilla_objstore::RequestOptions;
use flotilla_proto::ctrl_v1::RefillSource;
use flotilla_shardkv::export::overlapping_shards;
use flotilla_types::{ShardConfig, ShardId};

use super::RestoreError;
use super::dump::Dump;
use super::importer::{FileImport, Importer};
use crate::BackupContext;
use crate::target;

/// Returns the manifest of a backup, after checking that all of its files exist.
///
/// # Errors
/// Fails if the backup is incomplete or cannot be read.
pub async fn check_backup(context: &BackupContext, source: &RefillSource) -> Result<Manifest, RestoreError> {
    let Dump { target, manifest, .. } = open(context, source, target::FAIL_FAST).await?;
    super::users::check_refill(context, &manifest)?;
    target.check_lengths(&manifest).await?;
    Ok(manifest)
}

/// Reads and verifies the backup's files that hold keys of `shards`, in a cluster of `shard_count` shards.
///
/// # Errors
/// Fails if the backup cannot be read or one of those files is corrupt.
pub async fn verify(
    context: &BackupContext,
    source: &RefillSource,
    shards: &[u32],
    shard_count: u32,
) -> Result<(), RestoreError> {
    let Dump { target, manifest, .. } = open(context, source, RequestOptions::default()).await?;
    for file in &manifest.files {
        let mut targets = overlapping_shards(ShardId(file.shard), manifest.shards, shard_count);
        if targets.any(|shard| shards.contains(&shard.get())) {
            let mut items = target.read_file(file);
            while Box::pin(items.next()).await?.is_some() {}
        }
    }
    Ok(())
}

/// Imports the backup's rows for the shards that have an owner in `config`, the recovery's config. Skips what
/// an earlier attempt has imported. Every file is verified against its checksum in the manifest.
///
/// # Errors
/// Fails if the backup cannot be read or is corrupt, or if a group does not respond.
pub async fn import(
    context: &BackupContext,
    source: &RefillSource,
    config: ShardConfig,
) -> Result<(), RestoreError> {
    let Dump { target, manifest, .. } = open(context, source, RequestOptions::default()).await?;
    let importer = Importer { context: context.clone(), id: config.num, config };
    for (file, index) in manifest.files.iter().zip(0..) {
        if let Some(import) = FileImport::begin(&importer, manifest.shards, index, file).await? {
            Box::pin(import.run(&target)).await?;
        }
    }
    Ok(())
}

async fn open(
    context: &BackupContext,
    source: &RefillSource,
    options: RequestOptions,
) -> Result<Dump, RestoreError> {
    let RefillSource { url, credentials, external_id } = source.clone();
    Dump::open(context, target::RequestedLocation { url, credentials, external_id }, options).await
}
