//! [`LeaderCall`]: any unary request in the retry loop.

use std::any::Any;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{Code, LeaderHint};
use flotilla_proto::kv_v1::Consistency;
use flotilla_proto::rpc::{Redirect, Unary};
use flotilla_types::ShardId;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use tonic::Response;

use crate::attempt::{AttemptOutcome, redirect_to_leader};
use crate::client::Client;
use crate::context::ClientContext;
use crate::controller;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::ClientError;
use crate::failover::long_poll_to_leader;
use crate::retry::{ATTEMPT_TIMEOUT, AttemptTarget, CallOptions};
use crate::retry_loop::{RetryableRequest, call_with_retry, rpc};
use crate::rpc::{RpcClient, RpcFuture};

type SendAttempt<R> = Box<dyn Fn(RpcClient, &AttemptTarget) -> RpcFuture<R> + Send + Sync>;
type AnyResponse = Box<dyn Any + Send>;

/// A request that is sent again until the leader answers or the client's timeout has passed.
///
/// An attempt without a response is repeated too, so a write must be safe to repeat or carry a request id.
pub struct LeaderCall<R> {
    /// Names the request in errors, for example `the drain of node 3`.
    pub description: String,
    /// Starts one attempt.
    pub send: SendAttempt<R>,
    /// Decides whether a response that is not a redirect ends the call. By default it does.
    pub classify: fn(R) -> AttemptOutcome<R>,
    /// The shard whose group gets the request, or `None` for the controller.
    pub shard: Option<ShardId>,
    /// Whether a lost response makes the outcome unknown.
    pub is_write: bool,
    /// The timeout of each attempt in the first round.
    pub attempt_timeout: Duration,
    /// The extra time that an attempt gets for work that is slow on a healthy leader. If it is not zero, the
    /// attempt also ends when another replica has become the leader.
    pub work_time: Duration,
    /// For a long poll, how long the leader may wait before it answers. `attempt_timeout` must include it.
    pub poll_time: Duration,
}

impl<R: Redirect> LeaderCall<R> {
    /// Returns a call that reads from the controller.
    pub fn read(description: impl Into<String>, request: impl Unary<Response = R>) -> Self {
        Self { is_write: false, ..Self::write(description, request) }
    }

    /// Returns a call that changes the controller's state.
    pub fn write(description: impl Into<String>, request: impl Unary<Response = R>) -> Self {
        Self::write_with(description, move |node, _| node.call(request.clone()))
    }

    /// Like [`Self::write`], for a request that depends on the attempt.
    pub fn write_with(
        description: impl Into<String>,
        send: impl Fn(RpcClient, &AttemptTarget) -> RpcFuture<R> + Send + Sync + 'static,
    ) -> Self {
        Self {
            description: description.into(),
            send: Box::new(send),
            classify: AttemptOutcome::Done,
            shard: None,
            is_write: true,
            attempt_timeout: ATTEMPT_TIMEOUT,
            work_time: Duration::ZERO,
            poll_time: Duration::ZERO,
        }
    }

    /// Sends the request through `client`, and returns the leader's response.
    pub fn run(self, client: &Client) -> BoxFuture<'_, Result<R, ClientError>> {
        Box::pin(async move { self.run_pinned(&client.without_following()).await })
    }

    /// Like [`Self::run`], but waits out a cutover if `client` is [pinned](Client::pinned), and then fails.
    pub(crate) fn run_pinned(self, client: &Client) -> BoxFuture<'_, Result<R, ClientError>> {
        let Self { description, send, classify, shard, is_write, attempt_timeout, work_time, poll_time } =
            self;
        let answer = move |response: R| match response.redirect() {
            Some(leader) => Answer::Redirect(leader),
            None => Answer::Handled(match classify(response) {
                AttemptOutcome::Done(response) => AttemptOutcome::Done(Box::new(response) as AnyResponse),
                refusal => refusal.cast_refusal(),
            }),
        };
        let send: SendAttempt<Answer> =
            Box::new(move |node, target| Box::pin(send(node, target).map_ok(answer)));
        let call = ErasedCall { description, send, shard, is_write, attempt_timeout, work_time, poll_time };
        let downcast =
            |response: AnyResponse| *response.downcast::<R>().expect("`answer` has boxed this type");
        Box::pin(call.run(client).map_ok(downcast))
    }
}

/// A [`LeaderCall`] without the type of its response, so that the retry loop is compiled once for all types.
struct ErasedCall {
    description: String,
    send: SendAttempt<Answer>,
    shard: Option<ShardId>,
    is_write: bool,
    attempt_timeout: Duration,
    work_time: Duration,
    poll_time: Duration,
}

/// The response to one attempt.
enum Answer {
    Redirect(LeaderHint),
    Handled(AttemptOutcome<AnyResponse>),
}

impl ErasedCall {
    fn run(self, client: &Client) -> BoxFuture<'_, Result<AnyResponse, ClientError>> {
        Box::pin(async move {
            let options = match self.shard {
                Some(shard) => client.call_options(shard, client.deadline()),
                None => controller::call_options(Consistency::Linearizable, client.deadline()),
            };
            let options =
                CallOptions { is_write: self.is_write, attempt_timeout: self.attempt_timeout, ..options };
            call_with_retry(client.context(), &self, options).await
        })
    }

    async fn send_once(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> Result<Answer, EndpointError> {
        let node = context.connections.rpc_client(&target.address, target.remaining())?;
        // Only the known leader is asked to wait, so that the silence of any other replica is noticed early.
        let is_leader = context.topology.leader(target.gid).as_ref() == Some(&target.address);
        let poll_time =
            if is_leader { self.poll_time.min(target.remaining() * 3 / 4) } else { Duration::ZERO };
        let call = (self.send)(node, &AttemptTarget { poll_time, ..target.clone() }).map_ok(Response::new);
        if self.work_time.is_zero() && self.poll_time.is_zero() {
            rpc(target, call).await
        } else {
            Box::pin(long_poll_to_leader(context, target, poll_time, call)).await
        }
    }
}

impl RetryableRequest for ErasedCall {
    type Response = AnyResponse;

    fn describe(&self) -> String {
        self.description.clone()
    }

    fn extra_time(&self) -> Duration {
        self.work_time
    }

    async fn attempt(&self, context: &ClientContext, target: &AttemptTarget) -> AttemptOutcome<AnyResponse> {
        match self.send_once(context, target).await {
            Ok(Answer::Handled(outcome)) => outcome,
            Ok(Answer::Redirect(leader)) => {
                context.topology.set_controllers(&leader.controllers);
                redirect_to_leader(leader)
            }
            Err(failure) if failure.kind == EndpointErrorKind::Malformed => {
                AttemptOutcome::AdminRefused { code: Code::Invalid, message: failure.detail }
            }
            Err(failure) => AttemptOutcome::Failed(failure),
        }
    }
}
