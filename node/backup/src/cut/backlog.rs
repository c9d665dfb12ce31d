//! Bounds the changes that a group keeps for the continuous backup.

use std::time::Duration;

use flotilla_node_data::kv::reply::commit;
use flotilla_node_data::replica::HostedReplica;
use flotilla_proto::kv_v1::Archive;
use flotilla_proto::kv_v1::command::Kind;
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use tokio::time::{sleep_until, timeout};

use crate::BackupContext;
use crate::job_client::JobClient;

/// How often a node checks the backlogs.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The limit of a group's backlog while a full disk makes it refuse writes.
const FULL_DISK_BACKLOG_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Its limit if the cluster has no continuous backup. A delayed command can start archiving after the stop.
const UNUSED_BACKLOG_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// How long a leader waits for the controller to say whether there is one.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks the backlog of each group that this node leads, until the node stops.
pub async fn run(context: BackupContext) {
    loop {
        sleep_until(context.store.aligned_deadline(CHECK_INTERVAL)).await;
        for (_, hosted) in context.replicas.all() {
            if let HostedReplica::Shards(group) = hosted {
                limit_backlog(&group, &context.job_client).await;
            }
        }
    }
}

/// Ends archiving in a group that this node leads if its shards together have exceeded the limit of the
/// backlog. Each shard alone enforces the same limit with every write.
async fn limit_backlog(group: &Group<ShardKv>, controller: &JobClient) {
    let machine = group.machine();
    let Some(mut limit) = machine.archives().map(|(_, archive)| archive.bytes_max).max() else { return };
    if group.node_with_lasting_full_disk().is_some() {
        limit = limit.min(FULL_DISK_BACKLOG_BYTES_MAX);
    }
    let served = machine.archives().filter(|(shard, _)| machine.serves(*shard));
    let bytes = served.map(|(_, archive)| archive.bytes).fold(0, u64::saturating_add);
    let stop = Kind::Archive(Archive { stop: true, ..Archive::default() });
    if machine.is_frozen() || !group.is_leader() {
        return;
    }
    if bytes <= limit {
        if bytes > UNUSED_BACKLOG_BYTES_MAX && is_backup_off(controller).await {
            // The next check retries. A backup that has started meanwhile sees a gap, and starts a new chain.
            let _ = commit(group, stop).await;
        }
    } else if commit(group, stop).await.is_ok() {
        let gid = group.id().gid.get();
        tracing::warn!(
            gid,
            "group {gid} dropped {bytes} bytes of changes that were not backed up (the limit is {limit}), so \
             the continuous backup needs a new full backup; `flotilla status` shows why it fell behind"
        );
    }
}

async fn is_backup_off(controller: &JobClient) -> bool {
    let Ok(Ok(response)) = timeout(CONTROLLER_TIMEOUT, Box::pin(controller.backups())).await else {
        return false;
    };
    response.backups.is_some_and(|backups| backups.chain.is_none())
}
