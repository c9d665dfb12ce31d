//! Applies arbitrary commands and queries to a shard group's state machine.
//!
//! After each command the test kit checks that two replicas are identical, one of which is reopened from its
//! stored rows. It also checks that counts and indexes match the rows, and that counters never decrease.

use bytes::Bytes;
use flotilla_shardkv::Options;
use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::feed::{ChangesQuery, FeedPosition};
use flotilla_shardkv::api::{Command, LockMode, Query, ScanQuery, TransferCursor};
use flotilla_types::{ConfigNum, GroupId, ShardConfig, ShardId, Wire};

use super::choices::Choices;
use flotilla_shardkv_testkit::cluster::Group;

/// Bounds the time per input. Longer inputs would add no coverage.
const COMMANDS_MAX: usize = 40;
const BYTES_MAX: usize = 8 * 1024;

/// Runs one input: a sequence of length-prefixed commands.
pub fn run(data: &[u8]) {
    if data.len() > BYTES_MAX {
        return;
    }
    let mut group = new_group();
    for frame in Choices::split_frames(data).take(COMMANDS_MAX) {
        let Ok(command) = Command::decode_from(Bytes::copy_from_slice(frame)) else { continue };
        // Skip a command that exceeds the decoder's recursion limit once re-encoded. A node never proposes
        // one.
        if Command::decode_from(command.to_bytes()).is_err() {
            continue;
        }
        run_queries(&group, &command, frame);
        if let Some(kind) = command.kind {
            group.commit(kind);
        }
    }
}

// Returns a group with limits that short inputs can reach. At config 2 it is the target for shard 1 and the
// source for shard 2.
fn new_group() -> Group {
    let mut options = Options::new(GroupId(1), ConfigNum(1), 3);
    options.cluster_versions.max = u32::MAX;
    options.limits.session_rows_max = 3;
    options.limits.session_window_ms = 4;
    options.limits.expire_keys_max = 1;
    options.limits.idempotency_bytes_max = 150;
    options.limits.idempotency_retention_ms = 4;
    let mut group = Group::new(options);
    group.commit(Kind::Reconfigure(ShardConfig { num: 1, shards: vec![1, 2, 1], cluster_version: 1 }));
    group.commit(Kind::Reconfigure(ShardConfig { num: 2, shards: vec![1, 1, 2], cluster_version: 1 }));
    group
}

// Runs a transfer, a scan and a get with arguments derived from the command's bytes. They must not panic.
fn run_queries(group: &Group, command: &Command, frame: &[u8]) {
    let mut choices = Choices::new(frame);
    let shard = ShardId(choices.below(4) as u32);
    let seal = choices.flag();
    let bytes_max = choices.index(256);
    let now_ms = choices.below(16);
    let key = Bytes::copy_from_slice(choices.slice(8));
    let cursor = match &command.kind {
        Some(Kind::Seal(seal)) => seal.cursor.clone(),
        Some(Kind::InsertShards(chunk)) => chunk.next.clone(),
        _ => {
            let counter = u64::MAX;
            let rounds = u32::MAX;
            Some(TransferCursor { key: key.clone(), counter, rounds, ..TransferCursor::default() })
        }
    };
    group.leader.query(Query::Transfer { shard, config: ConfigNum(2), cursor, seal, bytes_max });
    let end = Bytes::copy_from_slice(choices.slice(8));
    let locks = LockMode::WaitUpTo(choices.below(3));
    for shards in [vec![shard], vec![ShardId(0), shard]] {
        let start = key.clone();
        let end = end.clone();
        let scan = ScanQuery {
            shards,
            start,
            end,
            rows_max: bytes_max,
            keys_only: seal,
            include_sealed: true,
            locks,
            ..ScanQuery::default()
        };
        group.leader.query(Query::Scan { scan, now_ms });
    }
    let positions = vec![FeedPosition { shard: shard.get(), after: Some(choices.below(4)) }];
    let changes =
        ChangesQuery { positions, shared: None, start: key.clone(), end, keys_only: seal, bytes_max };
    group.leader.query(Query::Changes(changes));
    group.leader.query(Query::Get { shard, key, now_ms, locks });
}
