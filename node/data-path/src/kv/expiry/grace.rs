//! Keeps a key from expiring while a continuous backup delays the transaction that renews it.

use std::collections::BTreeSet;

use flotilla_proto::kv_v1::{Command, GracePeriod, LockMode, Query, QueryResult, Txn, command, op};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_types::{ShardId, shard_of_key};

use crate::kv::command_handler::CommandHandler;
use crate::kv::quota::read_local;

/// The time in which a coordinator retries and commits a transaction that a write pause has refused.
const NEXT_ATTEMPT_MS: u64 = 200;
/// The grace period of its renewals. It is longer, so that not every attempt has to extend it.
const GRACE_MS: u64 = 300;

impl CommandHandler {
    /// Begins or extends a grace period in each shard in which `part`, which a write pause delays, renews a
    /// key that could expire before the next attempt.
    pub(in crate::kv) async fn protect_renewals(&self, group: &Group<ShardKv>, part: &Txn) {
        let now_ms = group.command_timestamp().await;
        let soon_ms = now_ms + NEXT_ATTEMPT_MS;
        let mut shards = BTreeSet::new();
        for op in part.ops() {
            let key = match &op.kind {
                Some(op::Kind::Expire(expire)) => &expire.key,
                Some(op::Kind::Put(put)) if put.ttl_ms != 0 || put.expires_at_ms > soon_ms => &put.key,
                _ => continue,
            };
            let shard = shard_of_key(key, self.context.topology.shard_count());
            if shards.contains(&shard) || !group.machine().may_expire_by(shard, soon_ms) {
                continue;
            }
            let get = Query::Get { shard, key: key.clone(), now_ms: 0, locks: LockMode::Ignore };
            if let Ok(QueryResult::Reply(reply)) = read_local(self, group, get).await
                && (1..=soon_ms).contains(&reply.expires_at_ms)
            {
                shards.insert(shard);
            }
        }
        if !shards.is_empty() {
            let shards = shards.into_iter().map(ShardId::get).collect();
            let grace = GracePeriod { shards, now_ms, grace_ms: GRACE_MS };
            let group = group.clone();
            // Proposals may be paused, and the next attempt must queue its extension in time. It also makes
            // up for a failure.
            self.context.env.spawner.spawn(async move {
                let _ = group.propose(Command { kind: Some(command::Kind::GracePeriod(grace)) }).await;
            });
        }
    }
}
