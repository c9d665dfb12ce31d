//! [`ClientLeaders`]: delivers a holder's requests with the routes and the retries of a client.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_client::rpc::{AttemptOutcome, LeaderCall, RpcClient, classify_reply};
use flotilla_env::net::ConnectionClass;
use flotilla_env::progress;
use flotilla_proto::kv_v1::{ReserveRequest, ReserveResponse};
use flotilla_types::{Bytes, ShardId};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Leaders;

/// The leaders as a node's client finds them.
pub struct ClientLeaders {
    client: Client,
    /// The nodes that may have a reservation.
    addresses: Arc<Mutex<BTreeSet<Arc<str>>>>,
}

impl ClientLeaders {
    /// Returns the leaders for one holder.
    pub fn new(client: Client) -> Self {
        Self { client, addresses: Arc::default() }
    }
}

impl Leaders for ClientLeaders {
    fn shard_count(&self) -> u32 {
        self.client.registry().shards
    }

    fn split_by_group(&self, keys: Vec<Bytes>) -> Vec<Vec<Bytes>> {
        self.client.split_by_group(keys, |key| key)
    }

    fn reserve(
        &self,
        shard: ShardId,
        request: ReserveRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Option<ReserveResponse>> {
        // The leader may have to wait for its clock.
        let clock_wait_ms = if request.advance_to_ms == 0 { 0 } else { request.lease_ms };
        // A request with many keys takes long, and a second copy would hold them all again.
        let work_time = progress::allowance(request.keys.iter().map(|key| key.len() as u64).sum());
        let addresses = Arc::clone(&self.addresses);
        let mut call = LeaderCall::write_with("the reservation", move |node, target| {
            addresses.lock().insert(target.address.clone());
            let mut request = ReserveRequest { gid: target.gid, ..request.clone() };
            request.contender.timeout_ms = target.server_timeout_ms(Instant::now());
            node.call(request)
        });
        call.shard = Some(shard);
        call.is_write = false;
        call.work_time = work_time;
        call.attempt_timeout += Duration::from_millis(clock_wait_ms.into());
        call.classify = |response| match response.refusal {
            Some(refusal) => classify_reply(refusal).cast_refusal(),
            None => AttemptOutcome::Done(response),
        };
        let client = self.client.with_timeout(deadline.saturating_duration_since(Instant::now()));
        Box::pin(async move { call.run(&client).await.ok() })
    }

    fn release(&self, release: &ReserveRequest) -> Vec<BoxFuture<'static, Option<ReserveResponse>>> {
        let admin = self.client.admin();
        let cluster = Some(self.client.cluster());
        let connect = |address: &Arc<str>| {
            RpcClient::connect(admin.environment(), address, ConnectionClass::Client, cluster).ok()
        };
        let nodes: Vec<RpcClient> = self.addresses.lock().iter().filter_map(connect).collect();
        nodes.into_iter().map(|node| node.call(release.clone()).map(Result::ok).boxed()).collect()
    }
}
