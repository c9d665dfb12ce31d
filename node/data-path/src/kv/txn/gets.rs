//! Reads of several keys that need no rounds of a transaction.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Consistency, Get, Op, Query, QueryResult, Reply, Txn};
use flotilla_types::limits::TXN_BYTES_MAX;
use flotilla_types::{GroupId, shard_of_key};

use super::coordinator::Request;
use crate::kv::command_handler::CommandHandler;
use crate::kv::read::read;
use crate::load::counters::Access;

/// The size of the values that an unconfirmed read takes from one group.
const UNCONFIRMED_BYTES_MAX: usize = 256 * 1024;
/// The committed entries that a replica may still have to apply when it serves an unconfirmed read.
const APPLY_LAG_MAX: u64 = 16;

/// What a node's own replicas hold of some keys. It may be out of date, and is not atomic across groups.
pub struct UnconfirmedRead {
    /// The result of each get.
    pub results: Vec<Reply>,
    /// Whether all those replicas lead their groups. Only then do the results have the leaders' TTLs and
    /// [`Reply::polling_node`].
    pub is_from_leaders: bool,
}

impl Request {
    /// Returns the reply if the transaction only gets keys of this group, and [`Query::Gets`] can serve it.
    pub(super) async fn read_gets(&self) -> Option<Reply> {
        let Self { handler, routed, txn, shards, .. } = self;
        if !txn.compares.is_empty() || !txn.else_ops.is_empty() || txn.is_large() {
            return None;
        }
        let gets = {
            let machine = routed.group.machine();
            let served = txn.then_ops.iter().map(|op| match &op.kind {
                Some(Kind::Get(get)) if machine.serves(shard_of_key(&get.key, *shards)) => Some(get.clone()),
                _ => None,
            });
            served.collect::<Option<Arc<[Get]>>>()?
        };
        let query = |now_ms| Query::Gets { gets: gets.clone(), now_ms, bytes_max: TXN_BYTES_MAX };
        let contender = Some(routed.contender());
        match read(handler, &routed.group, contender, query, Consistency::Linearizable).await {
            Ok(QueryResult::Gets(Some(reply))) => {
                handler.record_gets(&gets, &reply, *shards);
                Some(reply)
            }
            Ok(_) => None,
            Err(refusal) => Some(refusal),
        }
    }
}

impl CommandHandler {
    /// Executes `gets` on this node's replicas, without a message and without waiting for a disk. Returns
    /// `None` if that is not possible for all of them. The caller must check the user's permissions, and may
    /// act on a result only after a leader has confirmed it.
    pub async fn read_unconfirmed(&self, gets: Vec<Get>) -> Option<UnconfirmedRead> {
        let view = self.context.topology.current();
        let shards = view.registry.shards.max(1);
        let mut results = vec![Reply::default(); gets.len()];
        let mut by_group = BTreeMap::<GroupId, (Vec<usize>, Vec<Get>)>::new();
        for (index, get) in gets.into_iter().enumerate() {
            let gid = view.config.owner(shard_of_key(&get.key, shards));
            let (indexes, gets) = by_group.entry(gid).or_default();
            indexes.push(index);
            gets.push(get);
        }
        let mut is_from_leaders = true;
        for (gid, (indexes, gets)) in by_group {
            let group = self.context.replicas.shard_group(gid)?;
            if group.leader().is_none() || group.apply_lag()? > APPLY_LAG_MAX {
                return None;
            }
            let leader_time_ms = Some(group.command_timestamp().await).filter(|now_ms| *now_ms != 0);
            let now_ms = leader_time_ms.unwrap_or_else(|| self.context.env.clock.now_ms());
            let query = Query::Gets { gets: gets[..].into(), now_ms, bytes_max: UNCONFIRMED_BYTES_MAX };
            let (QueryResult::Gets(Some(mut reply)), _) = group.read_from_memory(query)? else { return None };
            is_from_leaders &= leader_time_ms.is_some();
            if leader_time_ms.is_some() {
                self.record_gets(&gets, &reply, shards);
                let then_ops = gets.into_iter().map(|get| Op { kind: Some(Kind::Get(get)) }).collect();
                let op = Op { kind: Some(Kind::Txn(Txn { then_ops, ..Txn::default() })) };
                self.context.watches.report_polls(&op, &mut reply);
            }
            indexes.into_iter().zip(reply.results).for_each(|(index, result)| results[index] = result);
        }
        Some(UnconfirmedRead { results, is_from_leaders })
    }

    /// Counts `gets` towards the load of their shards, in a cluster of `shards` shards.
    fn record_gets(&self, gets: &[Get], reply: &Reply, shards: u32) {
        for (Get { key, .. }, result) in gets.iter().zip(&reply.results) {
            let bytes = result.value.as_ref().map_or(0, |value| value.len());
            self.context.loads.counters.record_op(shard_of_key(key, shards), key, Access::Read, bytes);
        }
    }
}
