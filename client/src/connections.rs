//! Creates gRPC clients and requests. The underlying connection to each address is shared by all callers.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService, Network};
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::identity::{BOOTSTRAP_METADATA, format_bootstrap_id, with_identity};
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::txn_service_client::TxnServiceClient;
use flotilla_types::ClusterId;
use flotilla_types::limits::{LARGE_COMMAND_BYTES_MAX, MESSAGE_BYTES_MAX};
use tokio::time::Instant;

use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::rpc::RpcClient;

/// The generated gRPC client for shard groups.
pub(crate) type KvClient = ShardKvServiceClient<GrpcService>;
/// The generated gRPC client for the controller.
pub(crate) type CtrlClient = ShardCtrlerServiceClient<GrpcService>;

pub(crate) struct Connections {
    network: Arc<dyn Network>,
    cluster: OnceLock<ClusterId>,
    bootstrap: OnceLock<u64>,
}

impl Connections {
    pub fn new(env: &Environment, cluster: Option<ClusterId>) -> Self {
        let cluster = cluster.map(OnceLock::from).unwrap_or_default();
        Self { network: env.network.clone(), cluster, bootstrap: OnceLock::new() }
    }

    /// Returns the cluster id, or `None` if it is not known yet.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// Sets the cluster id if it is not known yet. Returns `false` if it is already set to a different id.
    pub fn bind_cluster(&self, cluster: ClusterId) -> bool {
        *self.cluster.get_or_init(|| cluster) == cluster
    }

    /// Sets the bootstrap id if it is not known yet. Returns `false` if it is already set to a different id.
    pub fn bind_bootstrap(&self, bootstrap: u64) -> bool {
        *self.bootstrap.get_or_init(|| bootstrap) == bootstrap
    }

    /// Returns a client for the key-value service at `address`.
    pub fn kv(&self, address: &str) -> Result<KvClient, EndpointError> {
        let client = ShardKvServiceClient::new(self.service(address)?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns a client for the large transactions of a gateway.
    pub fn large_txns(&self, address: &str) -> Result<TxnServiceClient<GrpcService>, EndpointError> {
        let client = TxnServiceClient::new(self.service(address)?);
        Ok(client
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(LARGE_COMMAND_BYTES_MAX))
    }

    /// Returns a client for the controller service at `address`.
    pub fn ctrl(&self, address: &str) -> Result<CtrlClient, EndpointError> {
        let client = ShardCtrlerServiceClient::new(self.service(address)?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns a client for any service at `address`. Its request is like that of [`Self::request`].
    pub fn rpc_client(&self, address: &str, timeout: Duration) -> Result<RpcClient, EndpointError> {
        Ok(RpcClient { service: self.service(address)?, metadata: self.request((), timeout).into_parts().0 })
    }

    /// Wraps `message` in a request that carries the cluster id and a gRPC timeout.
    pub fn request<T>(&self, message: T, timeout: Duration) -> tonic::Request<T> {
        let mut request = self.streaming_request(message);
        request.set_timeout(timeout);
        request
    }

    /// Wraps `message` in a request that carries the cluster id and has no timeout.
    pub fn streaming_request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = with_identity(message, self.cluster.get().copied());
        if let Some(id) = self.bootstrap.get() {
            let value = format_bootstrap_id(*id).parse().expect("hexadecimal digits are ASCII");
            request.metadata_mut().insert(BOOTSTRAP_METADATA, value);
        }
        request
    }

    /// Returns when a slow transfer to or from `address` last advanced.
    pub fn last_progress(&self, address: &str) -> Option<Instant> {
        self.network.last_progress(address, ConnectionClass::Client)
    }

    fn service(&self, address: &str) -> Result<GrpcService, EndpointError> {
        let failed =
            |error| EndpointError::unsent(address, EndpointErrorKind::Unreachable, format!("{error}"));
        self.network.connect(address, ConnectionClass::Client).map_err(failed)
    }
}
