//! Commits the batches of a restore to the groups. It needs no manifest, so any node can import a file.

use std::time::Duration;

use bytes::Bytes;
use flotilla_dump::ManifestFile;
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_proto::kv_v1::{Code, Command, Reply, command};
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_proto::restore_v1::{FileShard, StepRequest, StepResponse};
use flotilla_raft_store::Group;
use flotilla_shardkv::api::restore::RestoreRows;
use flotilla_shardkv::export::overlapping_shards;
use flotilla_types::wire::decode_strict;
use flotilla_types::{ConfigNum, GroupId, ShardConfig, ShardId};
use tokio::time::{sleep, timeout};

use super::{ATTEMPTS_MAX, BACKOFF, RestoreError};
use crate::BackupContext;

/// How long a proposal to the local leader may take before the batch is sent by RPC instead.
const LOCAL_PROPOSE_TIMEOUT: Duration = Duration::from_secs(4);

/// Sends the steps of an open restore to the groups of one config.
pub struct Importer {
    pub(super) context: BackupContext,
    pub(super) id: u64,
    pub(super) config: ShardConfig,
    /// How many shards the dumped cluster had.
    pub(super) dumped_shards: u32,
}

impl Importer {
    /// Returns the groups that own shards.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        let mut groups: Vec<_> = self.config.owners().map(|(_, gid)| gid).collect();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Returns the number of shards in this cluster.
    pub(super) fn shard_count(&self) -> u32 {
        u32::try_from(self.config.shards.len()).expect("at most 16384")
    }

    /// Returns the shards of this cluster that may receive rows of `file`. Shards without an owner in the
    /// importer's config are left out, which lets a recovery refill only some.
    pub(super) fn target_shards(&self, file: &ManifestFile) -> impl Iterator<Item = ShardId> + use<'_> {
        let shards = overlapping_shards(ShardId(file.shard), self.dumped_shards, self.shard_count());
        shards.filter(|shard| self.config.owner(*shard) != GroupId::UNASSIGNED)
    }

    /// Commits an encoded batch to group `gid`. If this node leads the group, proposes it locally to avoid an
    /// RPC. Any local failure falls back to [`Self::send_step`].
    ///
    /// # Errors
    /// Fails like [`Self::send_step`].
    pub(super) async fn commit_batch(&self, gid: GroupId, encoded: Bytes) -> Result<(), RestoreError> {
        let limit = LOCAL_PROPOSE_TIMEOUT + flotilla_env::progress::allowance(encoded.len() as u64);
        if let Some(group) = self.context.replicas.shard_group(gid).filter(Group::is_leader)
            && flotilla_node_data::disk::bulk_refusal(&group).is_none()
            && let Ok(command) = decode_batch(self.id, encoded.clone())
            && let Ok(Ok(response)) = timeout(limit, group.propose_bulk(command)).await
            && response.reply.is_some_and(|reply| reply.code() == Code::Ok)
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
    /// [`RestoreError::GroupUnreachable`] after [`ATTEMPTS_MAX`] failed attempts.
    pub(super) async fn send_step(&self, gid: GroupId, step: Step) -> Result<StepResponse, RestoreError> {
        let crc32c = if let Step::Rows(rows) | Step::Follow(rows) = &step { crc32c::crc32c(rows) } else { 0 };
        let request = StepRequest { gid: gid.get(), restore: self.id, step: Some(step), crc32c };
        let config = ConfigNum(self.config.num);
        let peers = &self.context.peers;
        let mut last_error = ActionError(format!("no request was sent to group {gid}"));
        for attempt in 1..=ATTEMPTS_MAX {
            match peers.call(gid, config, |peer| peer.call(request.clone())).await {
                Ok(response) if response.code() == Code::Ok => return Ok(response),
                Ok(response) => {
                    let code = response.code();
                    let message = response.message;
                    if matches!(code, Code::Invalid | Code::OutDated | Code::TooLarge) {
                        return Err(RestoreError::Refused(format!("group {gid} refused: {message}")));
                    }
                    last_error = ActionError(format!("group {gid} replied {code:?}: {message}"));
                }
                Err(failure) => last_error = failure,
            }
            sleep(BACKOFF.delay_after(attempt, &*self.context.env.random)).await;
        }
        Err(last_error.into())
    }
}

/// Decodes a batch into a command for the restore with id `restore`.
///
/// # Errors
/// Returns an `Invalid` reply if `encoded` is not a `RestoreRows` message.
pub fn decode_batch(restore: u64, encoded: Bytes) -> Result<Command, Reply> {
    let rows = decode_strict::<RestoreRows>(encoded);
    let rows = rows.map_err(|error| {
        Reply::refused(Code::Invalid, format!("cannot decode the restore batch: {error}"))
    })?;
    Ok(Command { kind: Some(command::Kind::RestoreRows(RestoreRows { restore, ..rows })) })
}
