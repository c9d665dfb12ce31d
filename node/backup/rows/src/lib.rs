//! The work that backups and restores do for each row.
//!
//! It is a crate of its own so that it is optimised, unlike `flotilla-node-backup`. Generic code and the body
//! of an `async fn` are compiled in the crate that uses them, so no public function here is either.

mod export;
mod file_batcher;
mod round_batcher;

use bytes::Bytes;
use flotilla_dump::ShardMetadata;
use flotilla_node_data::kv::reply::applied_reply;
use flotilla_proto::kv_v1::{Code, Command, Reply, ShardClock, command};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::restore::{FollowRestore, RestoreRows};
use flotilla_types::ShardId;
use flotilla_types::wire::decode_strict;
use futures::future::BoxFuture;
use prost::Message;

pub use export::{WriteRowsError, checksum_rows, split_shard, write_rows};
pub use file_batcher::FileBatcher;
pub use round_batcher::RoundBatcher;

/// Decodes a batch of a [`FileBatcher`] into a command for the restore with id `restore`.
///
/// # Errors
/// Returns an `Invalid` reply if `encoded` is not a `RestoreRows` message.
pub fn decode_batch(restore: u64, encoded: Bytes) -> Result<Command, Reply> {
    let invalid = |error| Reply::refused(Code::Invalid, format!("cannot decode the restore batch: {error}"));
    let rows = decode_strict::<RestoreRows>(encoded).map_err(invalid)?;
    Ok(Command { kind: Some(command::Kind::RestoreRows(RestoreRows { restore, ..rows })) })
}

/// Encodes a step of a standby, and frees its rows.
pub fn encode_follow(step: FollowRestore) -> Bytes {
    step.encode_to_vec().into()
}

/// Decodes a step of a standby.
///
/// # Errors
/// Returns an `Invalid` reply if `encoded` is not a `FollowRestore` message.
pub fn decode_follow(encoded: Bytes) -> Result<FollowRestore, Reply> {
    decode_strict(encoded)
        .map_err(|error| Reply::refused(Code::Invalid, format!("cannot decode the step: {error}")))
}

/// Proposes a command of a restore, as an SST if it is large, and returns the reply.
pub fn propose(group: &Group<ShardKv>, command: Command) -> BoxFuture<'_, Reply> {
    Box::pin(async move { applied_reply(group.id().gid, group.propose_bulk(command).await) })
}

/// Returns a batch for `shard` that has only the metadata of a source shard.
fn empty_batch(shard: ShardId, source: &ShardMetadata) -> RestoreRows {
    RestoreRows {
        shard: shard.get(),
        counter: source.counter,
        time_ms: source.time_ms,
        floor_ms: source.floor_ms,
        clock: Some(ShardClock {
            used: source.used_ids_ms.iter().copied().map(Into::into).collect(),
            expired: source.expired_ids_ms.iter().copied().map(Into::into).collect(),
            ..ShardClock::default()
        }),
        ..RestoreRows::default()
    }
}
