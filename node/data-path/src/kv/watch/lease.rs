//! The lifetime of change feeds: polls start and renew them, and the leader ends those that no poll renews.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::command::{Kind, Tick};
use flotilla_proto::kv_v1::feed::{FeedPosition, RenewFeeds};
use flotilla_proto::kv_v1::{Command, Reply};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_types::ShardId;
use tokio::time::sleep_until;

use super::WatchedGroup;
use crate::NodeContext;
use crate::code_probe;
use crate::kv::reply::commit;
use crate::replica::HostedReplica;

/// How often a node looks for feeds whose lease is over.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of feeds of one group that are ended after one check.
const ENDS_PER_CHECK_MAX: usize = 256;

impl WatchedGroup {
    /// Ensures that each served shard of `positions` has a feed with the limits in `renewal`, and with at
    /// least `keep_ms` of its lease left. That takes a log entry about once per `keep_ms`.
    ///
    /// # Errors
    /// Returns the refusal if the proposal fails.
    pub(super) async fn renew(
        &self,
        group: &Group<ShardKv>,
        positions: &[FeedPosition],
        renewal: RenewFeeds,
    ) -> Result<(), Reply> {
        let due = || -> Vec<u32> {
            let machine = group.machine();
            let shards = positions.iter().map(|position| position.shard);
            shards.filter(|shard| machine.needs_renewal(ShardId(*shard), &renewal)).collect()
        };
        if due().is_empty() {
            return Ok(());
        }
        let _only = self.renewal.lock().await;
        match due() {
            shards if shards.is_empty() => Ok(()),
            shards => commit(group, Kind::RenewFeeds(RenewFeeds { shards, ..renewal })).await,
        }
    }
}

/// Ends the lapsed feeds of the groups that this node leads, so that their writes are cheap again and their
/// events are deleted, also in idle shards.
pub async fn end_lapsed_feeds(context: Arc<NodeContext>) {
    let NodeContext { replicas, store, env, .. } = &*context;
    loop {
        sleep_until(store.aligned_deadline(CHECK_INTERVAL)).await;
        for (_, hosted) in replicas.all() {
            let HostedReplica::Shards(group) = hosted else { continue };
            // This is 0 unless the replica leads, and no feed has lapsed then.
            let now_ms = group.command_timestamp().await;
            let expire =
                |shard: ShardId| Command { kind: Some(Kind::Expire(Tick { shard: shard.get(), now_ms })) };
            let commands: Vec<_> =
                group.machine().lapsed_feeds(now_ms).take(ENDS_PER_CHECK_MAX).map(expire).collect();
            // After a failure, the next check finds the same feeds.
            if !commands.is_empty() && group.propose_many(commands).await.is_ok() {
                env.failpoints.hit(code_probe::FEED_ENDED);
            }
        }
    }
}
