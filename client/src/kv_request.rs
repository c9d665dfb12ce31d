//! The [`RetryableRequest`] for a single key-value operation or transaction.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::progress;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{
    Code, CommandRequest, Consistency, Holder, IdempotencyKey, LargeCommandRequest, Op, Reply, WriteId,
};
use flotilla_types::keys::keyspace_name;
use flotilla_types::limits::TXN_BYTES_MAX;
use flotilla_types::shares::Account;
use tokio::time::Instant;

use crate::attempt::{AttemptOutcome, classify_reply};
use crate::clock::SessionClock;
use crate::context::ClientContext;
use crate::endpoint_error::EndpointError;
use crate::failover::rpc_to_leader;
use crate::retry::AttemptTarget;
use crate::retry_loop::RetryableRequest;
use crate::txn::applied_ops;
use crate::validate::primary_key;

pub(crate) struct CommandCall<'a> {
    pub op: Op,
    /// The write id, which is the same in every attempt. `None` for a get.
    pub id: Option<WriteId>,
    pub idempotency_key: Option<&'a IdempotencyKey>,
    pub account: Account,
    pub holder: Option<Holder>,
    pub consistency: Consistency,
    pub clock: &'a SessionClock,
    /// The shard's time in the latest reply, or 0 if that had none.
    pub shard_time_ms: AtomicU64,
    /// Whether a reply had `slow_transfer` set. Later attempts then get a timeout that suffices for the
    /// largest transaction. The first does not, because a longer timeout also lengthens its wait for locks.
    pub has_slow_participant: AtomicBool,
}

impl RetryableRequest for CommandCall<'_> {
    type Response = Reply;

    fn describe(&self) -> String {
        let name = match &self.op.kind {
            Some(Kind::Txn(_)) => "the transaction with primary key",
            Some(Kind::Keyspace(op)) => {
                let name = keyspace_name(&op.key).unwrap_or_default();
                return format!("the request to the keyspace \"{}\"", display_key(name));
            }
            Some(kind) => kind.name(),
            None => "an operation",
        };
        format!("{name} \"{}\"", display_key(primary_key(&self.op).unwrap_or_default()))
    }

    fn extra_time(&self) -> Duration {
        let is_slow = self.has_slow_participant.load(Ordering::Relaxed);
        let read_bytes = if is_slow { TXN_BYTES_MAX } else { 0 };
        progress::allowance((prost::Message::encoded_len(&self.op) + read_bytes) as u64)
    }

    fn key(&self) -> Option<&[u8]> {
        primary_key(&self.op)
    }

    async fn attempt(&self, context: &ClientContext, target: &AttemptTarget) -> AttemptOutcome<Reply> {
        match self.send(context, target).await {
            Ok(reply) if reply.is_outcome() && !self.is_complete(&reply) => AttemptOutcome::Unknown {
                reason: "the reply is missing the result of an operation".to_owned(),
            },
            Ok(reply) => {
                self.sync_clock(&reply);
                if reply.slow_transfer {
                    self.has_slow_participant.store(true, Ordering::Relaxed);
                }
                classify_reply(reply)
            }
            Err(failure) => AttemptOutcome::Failed(failure),
        }
    }
}

impl CommandCall<'_> {
    async fn send(&self, context: &ClientContext, target: &AttemptTarget) -> Result<Reply, EndpointError> {
        let request = |now| CommandRequest {
            gid: target.gid,
            id: self.id,
            idempotency_key: self.idempotency_key.cloned(),
            op: Some(self.op.clone()),
            consistency: self.consistency.into(),
            timeout_ms: target.server_timeout_ms(now),
            account: self.account,
            holder: self.holder,
            scan: None,
        };
        if self.op.large_txn().is_some() {
            return Box::pin(async {
                let mut client = context.connections.large_txns(&target.address)?;
                let request = LargeCommandRequest { command: request(Instant::now()) };
                let call = client.large_command(context.connections.streaming_request(request));
                // The default has no code, which stands for an unknown outcome.
                Ok(rpc_to_leader(context, target, call).await?.reply.unwrap_or_default())
            })
            .await;
        }
        context.send_command(target, request).await
    }

    /// Returns whether the reply to a transaction has an outcome for each operation of its branch, and
    /// whether the reply to each increment has its integer.
    fn is_complete(&self, reply: &Reply) -> bool {
        let has_integer = |(op, reply): (&Op, &Reply)| {
            !matches!(op.kind, Some(Kind::Increment(_))) || crate::values::integer(reply).is_some()
        };
        let Some(Kind::Txn(txn)) = &self.op.kind else { return has_integer((&self.op, reply)) };
        let ops = applied_ops(txn, reply);
        reply.code() != Code::NoKey
            && reply.results.len() == ops.len()
            && reply.results.iter().all(Reply::is_outcome)
            && ops.iter().zip(&reply.results).all(has_integer)
    }

    /// Corrects the session clock from the reply to a write, including a refusal that a wrong timestamp may
    /// have caused. Replies to reads are ignored: only writes advance a shard's time, so theirs may be old.
    fn sync_clock(&self, reply: &Reply) {
        if self.id.is_none() || (reply.is_outcome() && self.op.is_read_only()) {
            return;
        }
        self.shard_time_ms.store(reply.time_ms, Ordering::Relaxed);
        match reply.code() {
            Code::SessionExpired => self.clock.set(reply.time_ms),
            Code::Ok | Code::NoKey | Code::CompareFailed | Code::Invalid => self.clock.observe(reply.time_ms),
            _ => {}
        }
    }
}

/// Escapes and truncates `key` for display.
pub(crate) fn display_key(key: &[u8]) -> String {
    const DISPLAY_LEN_MAX: usize = 64;
    match std::str::from_utf8(key) {
        Ok(text) if text.chars().count() <= DISPLAY_LEN_MAX => text.escape_debug().to_string(),
        _ if key.len() <= DISPLAY_LEN_MAX => key.escape_ascii().to_string(),
        _ => format!("{}...", key[..DISPLAY_LEN_MAX].escape_ascii()),
    }
}
