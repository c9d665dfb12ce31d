//! The long poll with which a node's gateway waits for a key to change.

use std::time::Duration;

use flotilla_proto::kv_v1::{PollKeyRequest, Reply};
use flotilla_types::Bytes;

use crate::attempt::{AttemptOutcome, classify_reply};
use crate::client::Client;
use crate::context::ClientContext;
use crate::failover::long_poll_to_leader;
use crate::retry::{ATTEMPT_TIMEOUT, AttemptTarget, CallOptions};
use crate::retry_loop::{RetryableRequest, call_with_retry};

impl Client {
    /// Waits for at most `wait` until `key` does not have `version`, and returns the reply to `PollKey`.
    /// Returns `None` if no leader answers. Only a node may call it.
    #[doc(hidden)]
    pub async fn poll_key(&self, key: Bytes, version: Option<u64>, wait: Duration) -> Option<Reply> {
        let shard = self.context().topology.view().shard(&key)?;
        let options = CallOptions {
            attempt_timeout: ATTEMPT_TIMEOUT + wait,
            ..self.call_options(shard, self.deadline() + wait)
        };
        let request = PollKeyRequest { key, version, account: self.account, ..PollKeyRequest::default() };
        call_with_retry(self.context(), &PollKeyCall { request, wait }, options).await.ok()
    }
}

struct PollKeyCall {
    request: PollKeyRequest,
    wait: Duration,
}

impl RetryableRequest for PollKeyCall {
    type Response = Reply;

    fn describe(&self) -> String {
        "the poll of a key".to_owned()
    }

    async fn attempt(&self, context: &ClientContext, target: &AttemptTarget) -> AttemptOutcome<Reply> {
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
            Ok(response) => classify_reply(response.reply.unwrap_or_default()),
            Err(failure) => AttemptOutcome::Failed(failure),
        }
    }
}
