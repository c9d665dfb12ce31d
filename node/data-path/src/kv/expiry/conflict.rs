//! Keeps a transaction from being refused again and again because its keys expire while it runs.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{LockMode, Query, QueryResult, Reply, Txn};
use flotilla_resources::blocking::poll_blocking_if;
use flotilla_shardkv::is_expiry_conflict;
use flotilla_types::shard_of_key;
use tokio::time::Instant;

use crate::kv::command_handler::{CommandHandler, RoutedCommand};
use crate::kv::quota::read_local;
use crate::kv::reservations::written_keys;

/// The attempts with held keys, after which the client gets the refusal and backs off.
const HELD_ATTEMPTS_MAX: usize = 2;
/// How many keys of a large transaction are read to predict a conflict, and how soon one must expire. A
/// conflict is likely only if many do.
const SAMPLED_KEYS_MAX: usize = 256;
const SOON_MS: u64 = 10_000;

impl CommandHandler {
    /// Calls [`Self::execute_with_retry`], and again after an expiry conflict. If keys keep expiring, it
    /// holds them all at one time. A large transaction does so at once, because each attempt takes seconds.
    pub(in crate::kv) async fn execute_despite_expiry(&self, routed: &mut RoutedCommand) -> Reply {
        let is_large = routed.op.large_txn().is_some();
        if !is_large || !Box::pin(self.expects_expiry_conflict(routed)).await {
            let mut reply = self.execute_with_retry(routed).await;
            // Usually one deadline has passed, and the next is far away.
            if is_expiry_conflict(&reply)
                && !is_large
                && routed.holder.is_none()
                && Instant::now() < routed.time_at(1)
            {
                reply = Box::pin(self.execute_with_retry(routed)).await;
            }
            if !is_expiry_conflict(&reply) || Instant::now() >= routed.time_at(7) {
                return reply;
            }
        }
        poll_blocking_if(is_large, Box::pin(self.execute_with_holds(routed))).await
    }

    /// Returns whether `routed` is a large transaction across groups, some of whose keys are about to expire.
    /// The holder of a reservation decides that for itself.
    async fn expects_expiry_conflict(&self, routed: &RoutedCommand) -> bool {
        let Some(txn) = routed.op.large_txn().filter(|_| routed.holder.is_none()) else { return false };
        if !self.needs_coordinator(routed) {
            return false;
        }
        let now_ms = routed.group.command_timestamp().await;
        for key in self.sample_local_keys(routed, txn, now_ms + SOON_MS) {
            let shard = shard_of_key(&key, self.context.topology.shard_count());
            let get = Query::Get { shard, key, now_ms: 0, locks: LockMode::Ignore };
            if let Ok(QueryResult::Reply(row)) = read_local(self, &routed.group, get).await
                && (1..=now_ms + SOON_MS).contains(&row.expires_at_ms)
            {
                return true;
            }
        }
        false
    }

    /// Returns keys that `txn` observes in those shards of its group in which a key may expire by `at_ms`.
    fn sample_local_keys(&self, routed: &RoutedCommand, txn: &Txn, at_ms: u64) -> Vec<Bytes> {
        let machine = routed.group.machine();
        let shards = self.context.topology.shard_count();
        let may_expire = |key: &&Bytes| machine.may_expire_by(shard_of_key(key, shards), at_ms);
        let keys: Vec<&Bytes> = txn.observed_keys().filter(may_expire).collect();
        keys.iter()
            .step_by(keys.len().div_ceil(SAMPLED_KEYS_MAX).max(1))
            .map(|key| Bytes::clone(key))
            .collect()
    }

    async fn execute_with_holds(&self, routed: &RoutedCommand) -> Reply {
        let mut reserver = self.reserver(routed);
        if routed.op.large_txn().is_some() {
            reserver.keep_alive();
        }
        let mut held = RoutedCommand { holder: Some(reserver.holder()), ..routed.clone() };
        let keys = match &routed.op.kind {
            Some(Kind::Txn(txn)) => txn.keys().cloned().collect(),
            _ => Vec::new(),
        };
        let written: BTreeSet<&Bytes> = written_keys(&routed.op).collect();
        let (written, read): (Vec<Bytes>, Vec<Bytes>) =
            keys.into_iter().partition(|key| written.contains(key));
        let deadline = routed.time_at(7);
        let mut attempts = 0;
        loop {
            let pauses_clock = true;
            reserver.acquire(&written, &read, routed.received_at, pauses_clock, deadline).await;
            let reply = Box::pin(self.execute_with_retry(&mut held)).await;
            attempts += 1;
            if !is_expiry_conflict(&reply) || attempts == HELD_ATTEMPTS_MAX || Instant::now() >= deadline {
                return reply;
            }
        }
    }
}
