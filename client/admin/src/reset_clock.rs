//! [`reset_clock()`], which undoes a clock jump in the controller and in every shard.

use std::time::Duration;

use flotilla_client::rpc::{AttemptOutcome, LeaderCall, classify_admin_reply, classify_reply};
use flotilla_client::{Admin, ClientError};
use flotilla_proto::ctrl_v1;
use flotilla_proto::kv_v1::{ResetClockRequest, ResetClockResponse};
use flotilla_types::{GroupId, ShardId};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};

/// The maximum number of shards that are reset concurrently.
const CONCURRENT_SHARDS_MAX: usize = 256;

/// The outcome of [`reset_clock()`] for the controller or for one shard.
#[derive(Clone, Debug)]
pub struct ClockReset {
    /// The shard, or `None` for the controller.
    pub shard: Option<ShardId>,
    /// By how much the time was ahead, which is zero if it needed no reset, or why the request failed.
    pub result: Result<Duration, ClientError>,
}

/// Makes the controller and every shard follow the clocks again, after those were ahead and have been
/// corrected. Until then no TTL or lock expires, and shards refuse write ids from correct clocks.
///
/// No expired key or lock returns, and no retried write is applied twice. A key that got its TTL before
/// the clock jump expires early by the size of the clock jump. Whatever is not ahead is left unchanged,
/// so the call is safe to repeat.
///
/// Returns one outcome for the controller and one for each assigned shard, because an unavailable group
/// must not keep the others from being reset. A request is refused if the clock of this host differs from
/// that of the leader by more than a minute, or if a backup has frozen the group.
pub fn reset_clock(admin: &Admin) -> BoxFuture<'_, Vec<ClockReset>> {
    Box::pin(async move {
        let mut resets = vec![ClockReset { shard: None, result: reset_controller(admin).await }];
        let config = admin.client().config();
        let assigned = config.owners().filter(|(_, gid)| *gid != GroupId::UNASSIGNED);
        let shards: Vec<ShardId> = assigned.map(|(shard, _)| shard).collect();
        let calls = stream::iter(shards).map(|shard| async move {
            ClockReset { shard: Some(shard), result: reset_shard(admin, shard).await }
        });
        resets.extend(calls.buffered(CONCURRENT_SHARDS_MAX).collect::<Vec<_>>().await);
        resets
    })
}

/// The controller pauses the request while its leader does not trust its clock.
async fn reset_controller(admin: &Admin) -> Result<Duration, ClientError> {
    let clock = admin.environment().clock.clone();
    let call = LeaderCall::write_with("the clock reset", move |node, _| {
        node.call(ctrl_v1::ResetClockRequest { clock_ms: clock.now_ms() })
    });
    let reply = LeaderCall { classify: classify_admin_reply, ..call }.run(admin.client()).await?;
    Ok(Duration::from_millis(reply.response.unwrap_or_default().count))
}

/// The request is routed like a write, so it follows a shard that is moving.
async fn reset_shard(admin: &Admin, shard: ShardId) -> Result<Duration, ClientError> {
    let clock = admin.environment().clock.clone();
    let call = LeaderCall::write_with("the clock reset", move |node, attempt| {
        node.call(ResetClockRequest { gid: attempt.gid, shard: shard.get(), clock_ms: clock.now_ms() })
    });
    let classify = |response: ResetClockResponse| match response.refusal {
        None => AttemptOutcome::Done(response),
        Some(refusal) => classify_reply(refusal).cast_refusal(),
    };
    let response = LeaderCall { classify, shard: Some(shard), ..call }.run(admin.client()).await?;
    Ok(Duration::from_millis(response.ahead_ms))
}
