//! Finds the replicas that a stale scan reads from.
//!
//! Without a quorum, the config does not say where a shard is: it may name a group that has not received the
//! shard yet, and groups may redirect to each other forever. So the client asks every node which complete
//! copies of shards it holds. A shard's write counter moves with the shard, which makes the copy with the
//! highest counter the newest, even across groups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::{GetStatusResponse, ShardPhase};
use flotilla_types::ShardId;
use futures::stream::{self, StreamExt};
use tokio::time::Instant;

use crate::context::ClientContext;
use crate::retry::AttemptTarget;
use crate::status::{CONCURRENT_NODES_MAX, NODE_TIMEOUT, fetch_node_status};

/// The delay before the nodes are asked again for shards that have no copy.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A replica that holds all keys of a shard, as of some point in time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ShardCopy {
    pub gid: u64,
    pub address: Arc<str>,
    /// The write counter, and whether the copy is unsealed. A higher rank is better.
    rank: (u64, bool),
}

/// Returns the best copy of each of the `shards` that has one. A node that has just started may still be
/// opening its replicas, so this retries until `deadline` while a shard has no copy. Fails if that is so and
/// a node denies access.
pub(crate) async fn locate(
    context: &ClientContext,
    shards: &[ShardId],
    deadline: Instant,
) -> Result<BTreeMap<ShardId, ShardCopy>, crate::ClientError> {
    let mut best = BTreeMap::new();
    loop {
        // The endpoints may include a node whose disk was moved to a host that the registry does not know.
        let registry = context.topology.view().registry;
        let registered = registry.nodes.iter().map(|node| Arc::from(node.address.as_str()));
        let addresses: BTreeSet<Arc<str>> = registered.chain(context.topology.endpoints.clone()).collect();
        let requests: Vec<_> = addresses.into_iter().map(|address| ask(context, address, deadline)).collect();
        let mut responses = stream::iter(requests).buffered(CONCURRENT_NODES_MAX);
        let mut denial = None;
        while let Some((address, status)) = responses.next().await {
            denial = denial.or_else(|| status.as_ref().err()?.denial());
            add_copies(&mut best, &address, &status.unwrap_or_default());
        }
        let is_complete = shards.iter().all(|shard| best.contains_key(shard));
        if let Some(denial) = denial.filter(|_| !is_complete) {
            return Err(denial);
        }
        if is_complete || Instant::now() + RETRY_INTERVAL >= deadline {
            return Ok(best);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn ask(
    context: &ClientContext,
    address: Arc<str>,
    deadline: Instant,
) -> (Arc<str>, Result<GetStatusResponse, crate::endpoint_error::EndpointError>) {
    let deadline = deadline.min(Instant::now() + NODE_TIMEOUT);
    let target = AttemptTarget::new(0, address, deadline);
    let status = fetch_node_status(context, &target).await;
    (target.address, status)
}

fn add_copies(best: &mut BTreeMap<ShardId, ShardCopy>, address: &Arc<str>, status: &GetStatusResponse) {
    for replica in &status.replicas {
        for shard in replica.group.iter().flat_map(|group| &group.shards) {
            let rank = match shard.phase() {
                ShardPhase::Serving | ShardPhase::Gcing | ShardPhase::BePulling => (shard.version, true),
                ShardPhase::Sealed => (shard.version, false),
                _ => continue,
            };
            if best.get(&ShardId(shard.shard)).is_none_or(|copy| copy.rank < rank) {
                best.insert(
                    ShardId(shard.shard),
                    ShardCopy { gid: replica.gid, address: address.clone(), rank },
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::kv_v1::{GroupStatus, ReplicaStatus, ShardStatus};

    use super::*;

    /// Returns the gid of the best copy of a shard, given its phase and write counter in groups 1, 2 and so
    /// on.
    fn best_gid(copies: &[(ShardPhase, u64)]) -> Option<u64> {
        let mut best = BTreeMap::new();
        for (gid, (phase, version)) in (1..).zip(copies.iter().copied()) {
            let shards = vec![ShardStatus { phase: phase.into(), version, ..ShardStatus::default() }];
            let group = Some(GroupStatus { shards, ..GroupStatus::default() });
            let replicas = vec![ReplicaStatus { gid, group, ..ReplicaStatus::default() }];
            add_copies(&mut best, &"node".into(), &GetStatusResponse { replicas, ..Default::default() });
        }
        best.get(&ShardId(0)).map(|copy| copy.gid)
    }

    #[test]
    fn newest_complete_copy_wins_in_every_stage_of_a_move() {
        use ShardPhase::{BePulling, Gcing, Pulling, Sealed, Serving};
        assert_eq!(best_gid(&[(Pulling, 9), (BePulling, 7)]), Some(2));
        assert_eq!(best_gid(&[(Pulling, 9), (Sealed, 7)]), Some(2));
        assert_eq!(best_gid(&[(Sealed, 7), (Gcing, 7)]), Some(2));
        assert_eq!(best_gid(&[(Serving, 5), (Serving, 8)]), Some(2), "the source has not seen the move");
        assert_eq!(best_gid(&[(Serving, 5), (Sealed, 8)]), Some(2));
        assert_eq!(best_gid(&[(Pulling, 9)]), None, "a partial copy is not a copy");
    }
}
