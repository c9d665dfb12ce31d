//! [`Admin::reset_clock`], which undoes a clock jump in the controller and in every shard.

use std::time::Duration;

use flotilla_proto::ctrl_v1::{self, AdminResponse, Code as AdminCode};
use flotilla_proto::kv_v1::{Consistency, ResetClockRequest};
use flotilla_types::{GroupId, ShardId};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};

use crate::admin::Admin;
use crate::attempt::{AttemptOutcome, classify_reply, redirect_to_leader};
use crate::context::ClientContext;
use crate::controller;
use crate::error::ClientError;
use crate::retry::{AttemptTarget, CallOptions};
use crate::retry_loop::{RetryableRequest, call_with_retry, rpc};

/// The maximum number of shards that are reset concurrently.
const CONCURRENT_SHARDS_MAX: usize = 256;
/// The delay before asking the controller again while its leader does not trust its clock.
const UNTRUSTED_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The outcome of [`Admin::reset_clock`] for the controller or for one shard.
#[derive(Clone, Debug)]
pub struct ClockReset {
    /// The shard, or `None` for the controller.
    pub shard: Option<ShardId>,
    /// By how much the time was ahead, which is zero if it needed no reset, or why the request failed.
    pub result: Result<Duration, ClientError>,
}

impl Admin {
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
    pub fn reset_clock(&self) -> BoxFuture<'_, Vec<ClockReset>> {
        Box::pin(async move {
            let client = &self.client;
            let context = self.client.context();
            let options = CallOptions {
                is_write: true,
                ..controller::call_options(Consistency::Linearizable, client.deadline())
            };
            let result = call_with_retry(context, &ControllerCall, options).await;
            let mut resets = vec![ClockReset { shard: None, result }];
            let config = context.topology.view().config;
            let assigned = config.owners().filter(|(_, gid)| *gid != GroupId::UNASSIGNED);
            let shards: Vec<ShardId> = assigned.map(|(shard, _)| shard).collect();
            let calls = stream::iter(shards).map(|shard| async move {
                let options = CallOptions { is_write: true, ..client.call_options(shard, client.deadline()) };
                let result = call_with_retry(context, &ShardCall(shard), options).await;
                ClockReset { shard: Some(shard), result }
            });
            resets.extend(calls.buffered(CONCURRENT_SHARDS_MAX).collect::<Vec<_>>().await);
            resets
        })
    }
}

/// The controller's `ResetClock` RPC.
struct ControllerCall;

impl RetryableRequest for ControllerCall {
    type Response = Duration;

    fn describe(&self) -> String {
        "the clock reset".to_owned()
    }

    async fn attempt(&self, context: &ClientContext, target: &AttemptTarget) -> AttemptOutcome<Duration> {
        let send = async || {
            let mut client = context.connections.ctrl(&target.address)?;
            let request = ctrl_v1::ResetClockRequest { clock_ms: context.env.clock.now_ms() };
            rpc(target, client.reset_clock(context.connections.request(request, target.remaining()))).await
        };
        let response = match send().await {
            Ok(AdminResponse { leader: Some(leader), .. }) => return redirect_to_leader(leader),
            Ok(AdminResponse { response, .. }) => response.unwrap_or_default(),
            Err(failure) => return AttemptOutcome::Failed(failure),
        };
        match response.code() {
            AdminCode::Unspecified => AttemptOutcome::unknown_code(response.code),
            AdminCode::Ok => AttemptOutcome::Done(Duration::from_millis(response.count)),
            AdminCode::Paused => AttemptOutcome::RetryLater {
                after: UNTRUSTED_RETRY_DELAY,
                try_other_replica: false,
                reason: response.message,
            },
            code => AttemptOutcome::AdminRefused { code, message: response.message },
        }
    }
}

/// The `ResetClock` RPC for one shard. It is routed like a write, so it follows a shard that is moving.
struct ShardCall(ShardId);

impl RetryableRequest for ShardCall {
    type Response = Duration;

    fn describe(&self) -> String {
        "the clock reset".to_owned()
    }

    async fn attempt(&self, context: &ClientContext, target: &AttemptTarget) -> AttemptOutcome<Duration> {
        let send = async || {
            let mut client = context.connections.kv(&target.address)?;
            let clock_ms = context.env.clock.now_ms();
            let request = ResetClockRequest { gid: target.gid, shard: self.0.get(), clock_ms };
            rpc(target, client.reset_clock(context.connections.request(request, target.remaining()))).await
        };
        match send().await {
            Ok(response) => match response.refusal {
                None => AttemptOutcome::Done(Duration::from_millis(response.ahead_ms)),
                Some(refusal) => classify_reply(refusal).cast_refusal(),
            },
            Err(failure) => AttemptOutcome::Failed(failure),
        }
    }
}
