//! Lets a coordinator reserve the keys of its transaction, by the routes of its steps.
//!
//! Each request is sent once. A wrong route costs an attempt, whose steps then correct it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_client::rpc::RpcClient;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::kv_v1::{ReserveRequest, ReserveResponse};
use flotilla_raft_store::Group;
use flotilla_reserver::{Leaders, Reserver};
use flotilla_shardkv::ShardKv;
use flotilla_types::{GroupId, NodeId, ShardId, shard_of_key};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::kv::command_handler::{CommandHandler, RoutedCommand, WAIT_TENTHS};

/// The leaders of a transaction's groups.
struct Participants {
    handler: CommandHandler,
    /// The coordinator's own group.
    group: Group<ShardKv>,
    /// The nodes that may have a reservation.
    nodes: Mutex<BTreeSet<NodeId>>,
}

impl CommandHandler {
    /// Returns a new holder for the transaction `routed`. It does not wait for the holder that sent it.
    pub(in crate::kv) fn reserver(&self, routed: &RoutedCommand) -> Reserver {
        let leaders =
            Participants { handler: self.clone(), group: routed.group.clone(), nodes: Mutex::default() };
        let latest_ms = self.context.transactions.0.holders_latest_ms.clone();
        let reserver = Reserver::new(Box::new(leaders), &self.context.env, routed.account, latest_ms);
        match routed.holder {
            Some(holder) => reserver.ahead_of(holder),
            None => reserver,
        }
    }
}

impl Participants {
    fn group_of(&self, shard: ShardId) -> GroupId {
        let own = self.group.id().gid;
        if self.group.machine().serves(shard) {
            return own;
        }
        self.handler.locate([shard]).into_keys().next().unwrap_or(own)
    }

    fn call(&self, node: NodeId, request: ReserveRequest) -> BoxFuture<'static, Option<ReserveResponse>> {
        let handler = self.handler.clone();
        Box::pin(async move {
            let context = &handler.context;
            if node == context.identity.node {
                return handler.reserve(request).await.ok();
            }
            let address = context.topology.current().peer_address(node)?.to_owned();
            let cluster = Some(context.identity.cluster);
            // A request may have megabytes of keys, behind which no step should queue.
            let peer = RpcClient::connect(&context.env, &address, ConnectionClass::Bulk, cluster).ok()?;
            peer.call(request).await.ok().filter(|response| response.refusal.is_none())
        })
    }
}

impl Leaders for Participants {
    fn shard_count(&self) -> u32 {
        self.handler.context.topology.shard_count()
    }

    fn split_by_group(&self, keys: Vec<Bytes>) -> Vec<Vec<Bytes>> {
        let shards = self.shard_count();
        let mut groups = BTreeMap::new();
        let mut parts = BTreeMap::<GroupId, Vec<Bytes>>::new();
        for key in keys {
            let gid = *groups.entry(shard_of_key(&key, shards)).or_insert_with_key(|it| self.group_of(*it));
            parts.entry(gid).or_default().push(key);
        }
        parts.into_values().collect()
    }

    fn reserve(
        &self,
        shard: ShardId,
        mut request: ReserveRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Option<ReserveResponse>> {
        async move {
            let gid = self.group_of(shard);
            let node = match self.handler.known_leader(gid, None) {
                Some(node) => node,
                None => self.handler.search_leader(gid, deadline).await?,
            };
            let timeout = deadline.saturating_duration_since(Instant::now()) * WAIT_TENTHS / 10;
            request.gid = gid.get();
            request.contender.timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
            self.nodes.lock().insert(node);
            timeout_at(deadline, self.call(node, request)).await.ok()?
        }
        .boxed()
    }

    fn release(&self, release: &ReserveRequest) -> Vec<BoxFuture<'static, Option<ReserveResponse>>> {
        self.nodes.lock().iter().map(|node| self.call(*node, release.clone())).collect()
    }
}
