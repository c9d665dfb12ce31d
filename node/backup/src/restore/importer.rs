//! Commits the batches of a restore to the groups. It needs no manifest, so any node can import a file.

use std::time::Duration;

use bytes::Bytes;
use flotilla_backup_rows::{FileBatcher, decode_batch, propose};
use flotilla_dump::ManifestFile;
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_objstore::{DumpItem, Target};
use flotilla_proto::kv_v1::Code;
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_proto::restore_v1::{FileShard, StepRequest, StepResponse};
use flotilla_raft_store::Group;
use flotilla_resources::memory::Share;
use flotilla_shardkv::export::overlapping_shards;
use flotilla_types::shares::UNMETERED;
use flotilla_types::{ConfigNum, GroupId, ShardConfig, ShardId};
use tokio::time::timeout;

use super::{RestoreError, retry};
use crate::BackupContext;

/// How long a proposal to the local leader may take before the batch is sent by RPC instead.
const LOCAL_PROPOSE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long to wait for a config to reach this node.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends the steps of an open restore to the groups of one config.
#[derive(Clone)]
pub struct Importer {
    pub(super) context: BackupContext,
    pub(super) id: u64,
    pub(super) config: ShardConfig,
}

impl Importer {
    /// Creates an importer for this node's latest config, once that has at least the number `config_min`.
    pub async fn new(context: &BackupContext, id: u64, config_min: u64) -> Result<Self, RestoreError> {
        let mut topology_rx = context.topology.watch();
        let wait = topology_rx.wait_for(|cached| cached.config.num >= config_min);
        let timed_out = |_| ActionError(format!("this node has not received config {config_min} yet: retry"));
        let config =
            timeout(CONFIG_TIMEOUT, wait).await.map_err(timed_out)?.map(|cached| (*cached.config).clone());
        let config = config.map_err(|_| ActionError("the node is shutting down".to_owned()))?;
        Ok(Self { context: context.clone(), id, config })
    }

    /// Returns the groups that own shards.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        let mut groups: Vec<_> = self.config.owners().map(|(_, gid)| gid).collect();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Returns the number of shards in this cluster.
    fn shard_count(&self) -> u32 {
        u32::try_from(self.config.shards.len()).expect("at most 16384")
    }

    /// Returns the shards of this cluster that may receive rows of `file`, whose cluster had `dumped_shards`.
    /// Shards without an owner in the importer's config are left out, which lets a recovery refill only some.
    pub(super) fn target_shards(
        &self,
        file: &ManifestFile,
        dumped_shards: u32,
    ) -> impl Iterator<Item = ShardId> + use<'_> {
        let shards = overlapping_shards(ShardId(file.shard), dumped_shards, self.shard_count());
        shards.filter(|shard| self.config.owner(*shard) != GroupId::UNASSIGNED)
    }

    /// Commits an encoded batch to group `gid`. If this node leads the group, proposes it locally to avoid an
    /// RPC. Any local failure falls back to [`Self::send_step`].
    ///
    /// # Errors
    /// Fails like [`Self::send_step`].
    async fn commit_batch(&self, gid: GroupId, encoded: Bytes) -> Result<(), RestoreError> {
        let limit = LOCAL_PROPOSE_TIMEOUT + flotilla_env::progress::allowance(encoded.len() as u64);
        if let Some(group) = self.context.replicas.shard_group(gid).filter(Group::is_leader)
            && flotilla_node_data::disk::bulk_refusal(&group).is_none()
            && let Ok(command) = decode_batch(self.id, encoded.clone())
            && timeout(limit, propose(&group, command)).await.is_ok_and(|reply| reply.code() == Code::Ok)
        {
            return Ok(());
        }
        self.send_step(gid, Step::Rows(encoded)).await.map(drop)
    }

    /// Returns how much of `file` the shard has imported, and whether the restore is published (completed,
    /// with its data visible).
    ///
    /// # Errors
    /// Fails like [`Self::send_step`]. The group refuses the query if the restore is neither open nor
    /// published there.
    pub(super) async fn import_position(
        &self,
        gid: GroupId,
        file: u32,
        shard: ShardId,
    ) -> Result<StepResponse, RestoreError> {
        self.send_step(gid, Step::FileProgress(FileShard { file, shard: shard.get() })).await
    }

    /// Sends a step to the leader of group `gid`. Retries transient failures, since every step is idempotent.
    ///
    /// # Errors
    /// Returns [`RestoreError::Refused`] if the group rejects the step permanently, and
    /// [`RestoreError::GroupUnreachable`] if all attempts fail.
    pub(super) async fn send_step(&self, gid: GroupId, step: Step) -> Result<StepResponse, RestoreError> {
        let crc32c = if let Step::Rows(rows) | Step::Follow(rows) = &step { crc32c::crc32c(rows) } else { 0 };
        let request = StepRequest { gid: gid.get(), restore: self.id, step: Some(step), crc32c };
        let config = ConfigNum(self.config.num);
        let peers = &self.context.peers;
        let send = || async {
            let response = peers.call(gid, config, |peer| peer.call(request.clone())).await?;
            let message = &response.message;
            match response.code() {
                Code::Ok => Ok(response),
                Code::Invalid | Code::OutDated | Code::TooLarge => {
                    Err(RestoreError::Refused(format!("group {gid} refused: {message}")))
                }
                code => Err(ActionError(format!("group {gid} replied {code:?}: {message}")).into()),
            }
        };
        retry(&self.context, || Box::pin(send())).await
    }
}

/// The import of one file that some of its target shards still need.
pub struct FileImport<'r> {
    importer: &'r Importer,
    index: u32,
    file: &'r ManifestFile,
    /// The target shards, and the number of batches that each has imported.
    positions: Vec<(ShardId, u64)>,
}

impl<'r> FileImport<'r> {
    /// The position of a shard that has the whole file.
    const COMPLETE: u64 = u64::MAX;

    /// Queries each target shard for its progress on `file`, which is number `index` in the dump of a cluster
    /// with `dumped_shards` shards. Returns `None` if all have imported the whole file.
    ///
    /// # Errors
    /// Fails if a group is unreachable, or the restore is not open there.
    pub async fn begin(
        importer: &'r Importer,
        dumped_shards: u32,
        index: u32,
        file: &'r ManifestFile,
    ) -> Result<Option<Self>, RestoreError> {
        let mut positions = Vec::new();
        for shard in importer.target_shards(file, dumped_shards) {
            let position = importer.import_position(importer.config.owner(shard), index, shard).await?;
            let is_complete = position.complete || position.published;
            positions.push((shard, if is_complete { Self::COMPLETE } else { position.batches }));
        }
        let is_needed = positions.iter().any(|(_, batches)| *batches != Self::COMPLETE);
        Ok(is_needed.then_some(Self { importer, index, file, positions }))
    }

    /// Returns the group that receives the file's rows. If there are several, returns the owner of the middle
    /// target shard.
    pub fn main_group(&self) -> GroupId {
        self.importer.config.owner(self.positions[self.positions.len() / 2].0)
    }

    /// Waits for memory, reads the file, and commits every batch that the shards have not imported yet.
    ///
    /// # Errors
    /// Fails if the file cannot be read or is corrupt, or a group is unreachable or refuses a batch.
    pub async fn run(self, target: &Target) -> Result<(), RestoreError> {
        let Self { importer, index, file, positions } = self;
        // The buffers take this much twice: for the batches, and for the blocks that are being read.
        let buffer_bytes = file.raw_bytes.min(FileBatcher::BUFFERED_BYTES_MAX as u64) as usize;
        let _memory =
            importer.context.env.memory.pool(Share::Backups).acquire(UNMETERED, 2 * buffer_bytes).await;
        let mut batcher = FileBatcher::new(importer.id, index, importer.shard_count(), &positions);
        let mut items = target.read_file(file);
        while let Some(item) = items.next().await? {
            match item {
                DumpItem::Header(header) => batcher.source = header.facts,
                DumpItem::Rows(block) => batcher.add_block(block),
                DumpItem::End(_) => batcher.finish(),
            }
            while let Some((shard, batch)) = batcher.next_batch() {
                importer.commit_batch(importer.config.owner(shard), batch).await?;
            }
        }
        Ok(())
    }
}
