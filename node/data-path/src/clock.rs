//! Clock jumps: logs replicated time that is ahead of the clock, and serves the requests that reset it.
//!
//! The state machines decide what a reset does; see the `clock` modules of `shardkv` and `shardctrler`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::{Code, Command, ResetClock, ResetClockRequest, ResetClockResponse, command};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_types::clock::clock_jump_ms;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use crate::NodeContext;
use crate::kv::reply::applied_reply;
use crate::replica::HostedReplica;

/// How often the node reads its clock and compares it with the groups that it leads.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the warning about one group is repeated.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// The maximum number of shards that a warning lists.
const SHARDS_LOGGED_MAX: usize = 32;

/// Warns about each group that this node leads and whose replicated time is ahead of the clock.
pub async fn watch(context: Arc<NodeContext>) {
    let NodeContext { replicas, store, .. } = &*context;
    let mut warned = BTreeMap::new();
    loop {
        sleep_until(store.aligned_deadline(CHECK_INTERVAL)).await;
        // The probation of a jump starts when it is noticed, which must not wait for the next command.
        store.trusted_clock_ms();
        warned.retain(|_, at: &mut Instant| at.elapsed() < WARNING_INTERVAL);
        for (id, hosted) in replicas.all() {
            if !warned.contains_key(&id.gid)
                && let Some((subject, ahead_ms)) = find_clock_jump(&hosted).await
            {
                warned.insert(id.gid, Instant::now());
                warn!(
                    event = "clock_jump",
                    gid = id.gid.get(),
                    "the time of {subject} is {} s ahead of the clock, so TTLs and locks do not expire. \
                     Check that the nodes' clocks are correct now, then run `flotilla ctl reset-clock`",
                    ahead_ms / 1000
                );
            }
        }
    }
}

/// Returns what is ahead and by how much. Only a leader that trusts its clock finds anything.
async fn find_clock_jump(hosted: &HostedReplica) -> Option<(String, u64)> {
    match hosted {
        HostedReplica::Controller(group) => {
            let now_ms = group.command_timestamp().await;
            Some(("the controller".to_owned(), clock_jump_ms(group.machine().time_ms(), now_ms)?))
        }
        HostedReplica::Shards(group) => {
            let now_ms = group.command_timestamp().await;
            let ahead = group.machine().shards_ahead_of(now_ms);
            let ahead_ms = ahead.iter().map(|(_, ahead_ms)| *ahead_ms).max()?;
            let shards: Vec<_> = ahead.iter().take(SHARDS_LOGGED_MAX).map(|(shard, _)| shard.get()).collect();
            let more = if ahead.len() > shards.len() { " and others" } else { "" };
            Some((format!("shards {shards:?}{more}"), ahead_ms))
        }
    }
}

/// Serves `ShardKvService.ResetClock` on a replica of the request's group.
pub async fn reset_shard(group: &Group<ShardKv>, request: ResetClockRequest) -> ResetClockResponse {
    let gid = group.id().gid;
    let now_ms = group.command_timestamp().await;
    let ResetClockRequest { shard, clock_ms, .. } = request;
    let kind = Some(command::Kind::ResetClock(ResetClock { shard, now_ms, clock_ms }));
    let reply = applied_reply(gid, group.propose(Command { kind }).await);
    if reply.code() != Code::Ok {
        return ResetClockResponse { refusal: Some(reply), ahead_ms: 0 };
    }
    let ahead_ms = clock_jump_ms(reply.time_ms, now_ms).unwrap_or(0);
    if ahead_ms != 0 {
        info!(gid = gid.get(), shard, ahead_ms, "reset the shard's time to the clock");
    }
    ResetClockResponse { refusal: None, ahead_ms }
}
