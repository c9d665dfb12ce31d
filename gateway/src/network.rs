//! The network of the gateway's clients.
//!
//! A client knows nodes by their client addresses. This network passes its calls for the own node to that
//! node's services in process, and sends those for another node to that node's peer address. Commands for the
//! own node bypass it ([`flotilla_client::LocalNode`]).

use std::sync::{Arc, OnceLock};

use flotilla_client::TopologyView;
use flotilla_env::connections::misdirected;
use flotilla_env::net::{CallError, ConnectionClass, GrpcService, Network, NetworkError, Routes};
use flotilla_proto::identity::VALUE_BYTES_MAX_METADATA;
use flotilla_server::auth::Caller;
use flotilla_server::quota::ClientQuota;
use flotilla_types::NodeId;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

use crate::recipients::Recipients;

/// The method that scans the shards of one group.
const SCAN_PATH: &str = "/flotilla.kv.v1.ShardKvService/Scan";

/// The network of one client. Cheap to clone.
#[derive(Clone)]
pub(crate) struct GatewayNetwork {
    pub node: NodeId,
    /// The node's own services.
    pub local: Arc<OnceLock<Routes>>,
    /// The quota that the node's own services apply to this client.
    pub quota: ClientQuota,
    /// The node's network, and the connection to each peer that this client uses.
    pub peers: Arc<dyn Network>,
    pub class: ConnectionClass,
    pub recipients: Arc<Recipients>,
    pub topology: watch::Receiver<TopologyView>,
    /// The size above which a leader refuses to send a value to this client.
    pub value_bytes_max: usize,
    /// The size above which a leader leaves a value out of a scan.
    pub scanned_value_bytes_max: usize,
}

impl GatewayNetwork {
    /// Returns the peer address to which calls for `address` go, unless they stay in this node.
    fn peer_address(&self, address: &str) -> Option<String> {
        let registry = self.topology.borrow().registry.clone();
        let holders: Vec<_> = registry.nodes.iter().filter(|record| record.address == address).collect();
        let record = self.recipients.choose(&holders, &mut HeaderMap::new())?;
        (record.node != self.node.get()).then(|| record.peer_address.clone())
    }

    /// Sends `request` to the node with the client address `address`. The node is looked up for every call,
    /// because its peer address may change.
    async fn call(&self, address: &str, mut request: Request<Body>) -> Result<Response<Body>, CallError> {
        let is_scan = request.uri().path() == SCAN_PATH;
        let value_bytes_max = if is_scan { self.scanned_value_bytes_max } else { self.value_bytes_max };
        request.headers_mut().insert(VALUE_BYTES_MAX_METADATA, value_bytes_max.into());
        let registry = self.topology.borrow().registry.clone();
        let holders: Vec<_> = registry.nodes.iter().filter(|record| record.address == address).collect();
        if holders.iter().all(|record| record.node != self.node.get()) {
            let Some(record) = self.recipients.choose(&holders, request.headers_mut()) else {
                return Ok(not_sent("this node has not learned of a node with that address yet".to_owned()));
            };
            let result = match self.peers.connect(&record.peer_address, self.class) {
                Ok(peer) => peer.oneshot(request).await,
                Err(error) => Ok(not_sent(error.to_string())),
            };
            self.recipients.record(record.node, &result);
            return result;
        }
        let Some(routes) = self.local.get() else { return Ok(not_sent("this node is starting".to_owned())) };
        request.extensions_mut().insert(Caller::unrestricted());
        request.extensions_mut().insert(self.quota.clone());
        let Ok(response) = routes.serve(request).await;
        Ok(response)
    }
}

/// Returns a response from which the client learns that its request reached no node.
fn not_sent(message: String) -> Response<Body> {
    misdirected(Status::unavailable(message)).into_http()
}

impl Network for GatewayNetwork {
    fn connect(&self, address: &str, _: ConnectionClass) -> Result<GrpcService, NetworkError> {
        let target = Arc::new((self.clone(), address.to_owned()));
        Ok(GrpcService::new(tower::service_fn(move |request| {
            let target = target.clone();
            async move { target.0.call(&target.1, request).await }
        })))
    }

    fn last_progress(&self, address: &str, _: ConnectionClass) -> Option<tokio::time::Instant> {
        let registry = self.topology.borrow().registry.clone();
        let holders = registry.nodes.iter().filter(|record| record.address == address);
        holders.filter_map(|record| self.peers.last_progress(&record.peer_address, self.class)).max()
    }

    fn suspect(&self, address: &str) {
        if let Some(peer) = self.peer_address(address) {
            self.peers.suspect(&peer);
        }
    }

    fn path_changed(&self, address: &str) -> BoxFuture<'static, bool> {
        match self.peer_address(address) {
            Some(peer) => self.peers.path_changed(&peer),
            None => Box::pin(std::future::pending()),
        }
    }
}
