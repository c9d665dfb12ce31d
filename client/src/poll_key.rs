//! The long poll with which a node's gateway waits for a key to change.

use std::time::Duration;

use flotilla_proto::kv_v1::{PollKeyRequest, PollKeyResponse};

use crate::attempt::{AttemptOutcome, classify_reply};
use crate::client::Client;
use crate::context::ClientContext;
use crate::failover::long_poll_to_leader;
use crate::retry::{ATTEMPT_TIMEOUT, AttemptTarget, CallOptions};
use crate::retry_loop::{RetryableRequest, call_with_retry};

impl Client {
    /// Sends `request` to the leader of its key, which waits for at most `wait`. Returns `None` if no leader
    /// answers. Only a node may use it.
    #[doc(hidden)]
    pub async fn poll_key(&self, request: PollKeyRequest, wait: Duration) -> Option<PollKeyResponse> {
        let shard = self.context().topology.view().shard(&request.key)?;
        let options = CallOptions {
            attempt_timeout: ATTEMPT_TIMEOUT + wait,
            ..self.call_options(shard, self.deadline() + wait)
        };
        let request = PollKeyRequest { account: self.account, ..request };
        call_with_retry(self.context(), &PollKeyCall { request, wait }, options).await.ok()
    }
}

struct PollKeyCall {
    request: PollKeyRequest,
    wait: Duration,
}

impl RetryableRequest for PollKeyCall {
    type Response = PollKeyResponse;

    fn describe(&self) -> String {
        "the poll of a key".to_owned()
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> AttemptOutcome<PollKeyResponse> {
        let mut client = match context.connections.kv(&target.address) {
            Ok(client) => client,
            Err(failure) => return AttemptOutcome::Failed(failure),
        };
        // Only the known leader is asked to wait, so that the silence of any other replica is noticed early.
        let is_leader = context.topology.leader(target.gid).as_ref() == Some(&target.address);
        let wait = if is_leader { self.wait.min(target.remaining() * 3 / 4) } else { Duration::ZERO };
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        let request = PollKeyRequest { gid: target.gid, wait_ms, ..self.request.clone() };
        let call = client.poll_key(context.connections.streaming_request(request));
        match long_poll_to_leader(context, target, wait, Box::pin(call)).await {
            Ok(PollKeyResponse { refusal: Some(refusal), .. }) => classify_reply(refusal).cast_refusal(),
            Ok(response) => AttemptOutcome::Done(response),
            Err(failure) => AttemptOutcome::Failed(failure),
        }
    }
}
