//! [`EtcdServer`]: what the handlers of one node share.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use flotilla_etcd_messages::keyspace::{Keyspace, Traffic};
use flotilla_etcd_messages::rpc::ResponseHeader;
use flotilla_gateway::Gateway;
use flotilla_server::metrics::RequestMetrics;

use crate::tenant::Tenant;
use crate::traffic::{Counters, TrafficTable};
use crate::watch::Feeds;

/// The term in every response. A shard can move to a group with a lower term, and Patroni rejects a store
/// whose term falls.
pub(crate) const RAFT_TERM: u64 = 1;

/// The etcd API of one node. Cheap to clone.
#[derive(Clone)]
pub struct EtcdServer(pub(crate) Arc<Inner>);

pub(crate) struct Inner {
    gateway: Gateway,
    has_tls: bool,
    metrics: Arc<RequestMetrics>,
    pub traffic: Arc<TrafficTable>,
    feeds: Feeds,
    pub last_lease_id: AtomicU64,
}

impl EtcdServer {
    /// Creates the server. It sends nothing until its first call. `has_tls` says whether the nodes' URLs
    /// start with `https`.
    pub fn new(gateway: &Gateway, has_tls: bool) -> Self {
        Self(Arc::new(Inner {
            gateway: gateway.clone(),
            has_tls,
            metrics: Arc::default(),
            traffic: Arc::default(),
            feeds: Feeds::default(),
            last_lease_id: AtomicU64::new(0),
        }))
    }

    /// Returns the counts and durations of the clients' requests.
    pub fn metrics(&self) -> &Arc<RequestMetrics> {
        &self.0.metrics
    }

    /// Returns a function that reports what this node has served of each keyspace, in the order of their
    /// names. It does not keep the gateway alive.
    pub fn traffic_reader(&self) -> Arc<dyn Fn() -> Vec<Traffic> + Send + Sync> {
        let table = self.0.traffic.clone();
        Arc::new(move || table.snapshot())
    }

    pub(crate) fn gateway(&self) -> &Gateway {
        &self.0.gateway
    }

    pub(crate) fn feeds(&self) -> &Feeds {
        &self.0.feeds
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.0.has_tls { "https" } else { "http" }
    }

    /// Returns the traffic counters of the tenant's keyspace, which should exist.
    pub(crate) fn counters(&self, tenant: &Tenant) -> Arc<Counters> {
        self.0.traffic.counters(&tenant.name)
    }

    /// Returns the header of a response at the latest revision of `keyspace`.
    pub(crate) fn header(&self, keyspace: &Keyspace) -> ResponseHeader {
        ResponseHeader {
            cluster_id: keyspace.id,
            member_id: self.gateway().node().get(),
            revision: keyspace.revision,
            raft_term: RAFT_TERM,
        }
    }
}
