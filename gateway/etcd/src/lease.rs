//! The Lease service.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_etcd_messages::keyspace::failure::Reason as Failed;
use flotilla_etcd_messages::keyspace::{Lease, LeasesRequest, Response, request, response};
use flotilla_etcd_messages::rpc::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, ResponseHeader,
};
use flotilla_gateway::{Error, Memory};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Code, KeepAlive, Op};
use futures::stream::{BoxStream, StreamExt};
use tokio::time::Instant;
use tonic::Status;

use crate::error;
use crate::server::EtcdServer;
use crate::store::{failure, succeeded};
use crate::tenant::Tenant;

/// The most keep-alives that one stream runs at a time. They share their ReadIndex rounds and fsyncs.
const KEEP_ALIVES_MAX: usize = 64;
/// How long a keep-alive that requires a leader waits for one. Its client then has time to try another node.
/// The error is not etcd's "no leader", at which Go's client would give up the lease: the cause may be load.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// The most leases in a list.
const LISTED_LEASES_MAX: usize = 500_000;
const LEASE_ID_RANDOM_BITS: u32 = 20;

fn lease_of(tenant: &Tenant, response: Response) -> Result<Lease, Status> {
    match succeeded(tenant, response)?.kind {
        Some(response::Kind::Lease(lease)) => Ok(lease),
        _ => Err(error::malformed_response()),
    }
}

impl EtcdServer {
    pub(crate) async fn lease_grant(
        &self,
        tenant: &Tenant,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, Status> {
        loop {
            let id = if request.id == 0 { self.new_lease_id() } else { request.id };
            let response =
                self.try_call(tenant, request::Kind::Grant(LeaseGrantRequest { id, ..request })).await?;
            if request.id == 0 && failure(&response) == Some(Failed::LeaseExists) {
                continue;
            }
            let header = self.header_of(&response);
            let ttl = lease_of(tenant, response)?.granted_ttl_seconds;
            return Ok(LeaseGrantResponse { header, id, ttl, error: String::new() });
        }
    }

    /// Returns a positive id from the time and random bits. As in etcd, the ids of one node ascend.
    fn new_lease_id(&self) -> i64 {
        let env = self.gateway().env();
        let fresh =
            env.clock.now_ms() << LEASE_ID_RANDOM_BITS | env.random.next_u64() >> (64 - LEASE_ID_RANDOM_BITS);
        self.0.last_lease_id.fetch_max(fresh, Ordering::Relaxed);
        ((self.0.last_lease_id.fetch_add(1, Ordering::Relaxed) + 1) & (u64::MAX >> 1)).max(1).cast_signed()
    }

    pub(crate) async fn lease_revoke(
        &self,
        tenant: &Tenant,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, Status> {
        let response = self.call(tenant, request::Kind::Revoke(request)).await?;
        Ok(LeaseRevokeResponse { header: self.header_of(&response) })
    }

    pub(crate) async fn lease_time_to_live(
        &self,
        tenant: &Tenant,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, Status> {
        let (header, lease) = self.read_lease(tenant, request).await?;
        let ttl = lease.as_ref().map_or(-1, |lease| (lease.remaining_ms / 1000).cast_signed());
        let Lease { granted_ttl_seconds: granted_ttl, keys, .. } = lease.unwrap_or_default();
        Ok(LeaseTimeToLiveResponse { header, id: request.id, ttl, granted_ttl, keys })
    }

    async fn read_lease(
        &self,
        tenant: &Tenant,
        request: LeaseTimeToLiveRequest,
    ) -> Result<(Option<ResponseHeader>, Option<Lease>), Status> {
        let response = self.try_call(tenant, request::Kind::Lease(request)).await?;
        let header = self.header_of(&response);
        if failure(&response) == Some(Failed::LeaseNotFound) {
            return Ok((header, None));
        }
        Ok((header, Some(lease_of(tenant, response)?)))
    }

    /// Lists the leases in the order of their expiry, as etcd does.
    pub(crate) async fn lease_leases(
        &self,
        tenant: &Tenant,
        _: LeaseLeasesRequest,
    ) -> Result<LeaseLeasesResponse, Status> {
        let mut leases = Vec::new();
        let mut next = LeasesRequest::default();
        while leases.len() <= LISTED_LEASES_MAX {
            let response = self.call(tenant, request::Kind::Leases(next)).await?;
            let header = self.header_of(&response);
            let Some(response::Kind::Leases(page)) = response.kind else {
                return Err(error::malformed_response());
            };
            leases.extend(page.leases.iter().map(|lease| (lease.remaining_ms, lease.id)));
            if page.cursor.is_empty() {
                leases.sort_unstable();
                let leases = leases.into_iter().map(|(_, id)| LeaseStatus { id }).collect();
                return Ok(LeaseLeasesResponse { header, leases });
            }
            next = LeasesRequest { cursor: page.cursor };
        }
        let message = format!(
            "the keyspace has more than {LISTED_LEASES_MAX} leases, which is the limit of a list: ask for \
             each lease by its id"
        );
        Err(error::refused(tonic::Code::InvalidArgument, message))
    }

    /// Answers each request, in order.
    pub(crate) fn lease_keep_alive(
        &self,
        tenant: Tenant,
        requests: BoxStream<'static, Result<LeaseKeepAliveRequest, Status>>,
    ) -> BoxStream<'static, Result<LeaseKeepAliveResponse, Status>> {
        let server = self.clone();
        let start = move |request: Result<LeaseKeepAliveRequest, Status>| {
            let (own_server, tenant) = (server.clone(), tenant.clone());
            // The stream is not polled while its client does not read, so it must not hold a lane itself.
            let renewal = async move { own_server.keep_alive(&tenant, request?.id).await };
            let task = server.gateway().env().spawner.run(renewal);
            async { task.await.unwrap_or_else(|| Err(error::timed_out(&Error::shutting_down().message))) }
        };
        requests.map(start).buffered(KEEP_ALIVES_MAX).boxed()
    }

    /// Extends the lease's row as a native lock's, so that a freeze defers the extension, not refuses it.
    async fn keep_alive(&self, tenant: &Tenant, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
        tenant.check_write()?;
        loop {
            let mut reader = tenant.clone();
            reader.call.deadline = tenant.requires_leader.then(|| Instant::now() + LEADER_TIMEOUT);
            let (header, lease) =
                self.read_lease(&reader, LeaseTimeToLiveRequest { id, keys: false }).await?;
            let Some(Lease { row_key, row_version, granted_ttl_seconds: ttl, .. }) = lease else {
                return Ok(LeaseKeepAliveResponse { header, id, ttl: 0 });
            };
            let ttl_ms = ttl.unsigned_abs().saturating_mul(1000);
            let renewal = KeepAlive { key: row_key, ttl_ms, expected_version: row_version };
            let op = Op { kind: Some(Kind::KeepAlive(renewal)) };
            let reply = self.gateway().execute(&tenant.call, op, Memory::Preferred).await;
            match reply.map_err(error::of_gateway)?.code() {
                Code::Ok => return Ok(LeaseKeepAliveResponse { header, id, ttl }),
                // The id belongs to a new lease.
                Code::CompareFailed => {}
                _ => return Ok(LeaseKeepAliveResponse { header, id, ttl: 0 }),
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use flotilla_client::{GroupRecord, NodeRecord, Registry, Replica, ShardConfig, TopologyView};
    use flotilla_env::Environment;
    use flotilla_env::net::{ConnectionClass, GrpcService, Network, NetworkError};
    use flotilla_gateway::{Call, Gateway, GatewayOptions};
    use flotilla_server::auth::Caller;
    use flotilla_server::quota::ClientQuota;
    use flotilla_types::cluster_version::THIRD;
    use flotilla_types::{ClusterId, NodeId};
    use futures::stream;
    use tokio::time::timeout;

    use super::*;

    struct SilentNetwork;

    impl Network for SilentNetwork {
        fn connect(&self, _: &str, _: ConnectionClass) -> Result<GrpcService, NetworkError> {
            Ok(GrpcService::new(tower::service_fn(|request: http::Request<tonic::body::Body>| async move {
                let _unanswered = request;
                std::future::pending().await
            })))
        }
    }

    /// Returns a node that gets no reply from the only replica, and a caller at that node.
    pub(crate) fn cut_off_node(requires_leader: bool) -> (EtcdServer, Tenant) {
        let node =
            NodeRecord { node: 2, address: "a:2".into(), peer_address: "b:2".into(), ..Default::default() };
        let replicas = vec![Replica { node: 2, ..Default::default() }];
        let groups = vec![GroupRecord { gid: 1, replicas, ..Default::default() }];
        let registry = Registry { revision: 1, shards: 1, nodes: vec![node], groups, ..Default::default() };
        let config = ShardConfig { num: 1, shards: vec![1], cluster_version: THIRD };
        let view = TopologyView { config: Arc::new(config), registry: Arc::new(registry) };
        let topology = stream::iter([view]).chain(stream::pending()).boxed();
        let options = GatewayOptions { cluster: ClusterId::default(), node: NodeId(1), topology };
        let env = Environment { network: Arc::new(SilentNetwork), ..Environment::real() };
        let quota = ClientQuota::standalone();
        let call = Call { caller: Caller::unrestricted(), quota, deadline: None, holder: None };
        let tenant = Tenant { requires_leader, ..Tenant::new(call, "shop", true) };
        (EtcdServer::new(&Gateway::new(options, &env), false), tenant)
    }

    #[tokio::test(start_paused = true)]
    async fn keep_alive_at_a_cut_off_node_fails_early_if_it_requires_a_leader() {
        for requires_leader in [false, true] {
            let (server, tenant) = cut_off_node(requires_leader);
            let ended = timeout(2 * LEADER_TIMEOUT, Box::pin(server.keep_alive(&tenant, 1))).await.ok();
            let code = ended.map(|result| result.expect_err("no replica answers").code());
            assert_eq!(code, requires_leader.then_some(tonic::Code::Unavailable));
        }
    }
}
