//! The lifetime of change feeds: polls start and renew them, and the leader ends those that no poll renews,
//! or whose events take space that a full disk needs.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::command::{Kind, Tick};
use flotilla_proto::kv_v1::feed::{FeedPosition, RenewFeeds};
use flotilla_proto::kv_v1::{Command, Reply};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_types::ShardId;
use futures::future::OptionFuture;
use tokio::time::{sleep, sleep_until};

use super::WatchedGroup;
use crate::NodeContext;
use crate::code_probe;
use crate::kv::reply::commit;

/// How often a node looks for feeds whose lease is over.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of feeds of one group that are ended after one check.
const ENDS_PER_CHECK_MAX: usize = 256;
/// While one of its disks is full, a group deletes its events if they exceed the low watermark divided by
/// this, and [`FULL_DISK_EVENT_BYTES_MIN`].
const FULL_DISK_EVENTS_DIVISOR: u64 = 64;
const FULL_DISK_EVENT_BYTES_MIN: u64 = 1024 * 1024;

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
        for group in replicas.shard_groups() {
            let oversized = oversized_feeds(&group);
            let watched = (!oversized.is_empty()).then(|| context.watches.group(group.id().gid));
            // Until the feeds have ended, no poll may renew them.
            let _no_renewal = OptionFuture::from(watched.as_ref().map(|it| it.renewal.lock())).await;
            if !oversized.is_empty() {
                end_leases(&group, oversized).await;
            }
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

/// Returns the watched shards with events, if this replica leads and the events must make way on a full disk.
fn oversized_feeds(group: &Group<ShardKv>) -> Vec<u32> {
    if !group.is_leader() || group.node_with_lasting_full_disk().is_none() {
        return Vec::new();
    }
    let machine = group.machine();
    let watermark = group.store().space().report().unwrap_or_default().free_bytes_min;
    let bytes = machine.watched_bytes().map(|(_, bytes)| bytes).fold(0, u64::saturating_add);
    if machine.is_frozen() || bytes <= FULL_DISK_EVENT_BYTES_MIN.max(watermark / FULL_DISK_EVENTS_DIVISOR) {
        return Vec::new();
    }
    machine.watched_bytes().filter(|(_, bytes)| *bytes > 0).map(|(shard, _)| shard.get()).collect()
}

/// Gives the feeds of `shards` the shortest lease, and waits until it is over.
async fn end_leases(group: &Group<ShardKv>, shards: Vec<u32>) {
    let now_ms = group.command_timestamp().await;
    let renewal = RenewFeeds { shards, now_ms, keep_ms: 1, keep_bytes: 1 };
    if now_ms != 0 && commit(group, Kind::RenewFeeds(renewal)).await.is_ok() {
        let gid = group.id().gid.get();
        tracing::warn!(gid, "group {gid} drops the events of its watchers, because a disk is nearly full");
        sleep(Duration::from_millis(10)).await;
    }
}
