//! Retries a transaction that was refused because its keys expired while it ran.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_proto::kv_v1::Reply;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_shardkv::is_expiry_conflict;
use tokio::time::Instant;

use crate::kv::command_handler::{CommandHandler, RoutedCommand};
use crate::kv::reservations::written_keys;

/// The attempts with held keys, after which the client gets the refusal and backs off.
const HELD_ATTEMPTS_MAX: usize = 2;

impl CommandHandler {
    /// Tries again after the refusal `reply`. If keys keep expiring, it holds them all at one time.
    pub(in crate::kv) async fn retry_after_expiry(
        &self,
        routed: &mut RoutedCommand,
        mut reply: Reply,
    ) -> Reply {
        // Usually one deadline has passed, and the next is far away.
        if routed.holder.is_none() && Instant::now() < routed.time_at(1) {
            reply = Box::pin(self.execute_with_retry(routed)).await;
        }
        let keys: Vec<Bytes> = match &routed.op.kind {
            Some(Kind::Txn(txn)) if is_expiry_conflict(&reply) => txn.keys().cloned().collect(),
            _ => return reply,
        };
        let reserver = self.reserver(routed);
        let mut held = RoutedCommand { holder: Some(reserver.holder()), ..routed.clone() };
        let written: BTreeSet<Bytes> = written_keys(&routed.op).cloned().collect();
        let (written, read): (Vec<Bytes>, Vec<Bytes>) =
            keys.into_iter().partition(|key| written.contains(key));
        let deadline = routed.time_at(7);
        for _ in 0..HELD_ATTEMPTS_MAX {
            if !is_expiry_conflict(&reply) || Instant::now() >= deadline {
                break;
            }
            let pauses_clock = true;
            reserver.acquire(&written, &read, routed.received_at, pauses_clock, deadline).await;
            reply = Box::pin(self.execute_with_retry(&mut held)).await;
        }
        reply
    }
}
