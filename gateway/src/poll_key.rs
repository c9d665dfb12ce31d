//! The long poll with which a gateway waits for a key to change.

use std::time::Duration;

use flotilla_client::rpc::{AttemptOutcome, LeaderCall, classify_reply};
use flotilla_proto::kv_v1::{PollKeyRequest, PollKeyResponse};
use flotilla_types::shard_of_key;
use flotilla_types::shares::Account;

use crate::gateway::Gateway;

impl Gateway {
    /// Polls the leader of a key for the user with `account`, for at most `wait`. Returns `None` if no leader
    /// answers.
    pub async fn poll_key(
        &self,
        account: Account,
        request: PollKeyRequest,
        wait: Duration,
    ) -> Option<PollKeyResponse> {
        let shards = self.topology().registry.shards;
        let shard = (shards > 0).then(|| shard_of_key(&request.key, shards))?;
        let mut call = LeaderCall::write_with("the poll of a key", move |node, target| {
            let wait_ms = u32::try_from(target.poll_time.as_millis()).unwrap_or(u32::MAX);
            node.call(PollKeyRequest { gid: target.gid, account, wait_ms, ..request.clone() })
        });
        call.shard = Some(shard);
        call.is_write = false;
        call.poll_time = wait;
        call.attempt_timeout += wait;
        call.classify = |response| match response.refusal {
            Some(refusal) => classify_reply(refusal).cast_refusal(),
            None => AttemptOutcome::Done(response),
        };
        let client = self.watch_client(account);
        call.run(&client.with_idle_timeout(client.timeout() + wait)).await.ok()
    }
}
