//! Connections to nodes, one of each kind per address, shared by all callers.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService, Network};
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::identity::with_identity;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_types::ClusterId;
use flotilla_types::limits::MESSAGE_BYTES_MAX;

use crate::endpoint_error::{EndpointError, EndpointErrorKind};

/// A generated client for shard groups.
pub(crate) type KvClient = ShardKvServiceClient<GrpcService>;
/// A generated client for the controller.
pub(crate) type CtrlClient = ShardCtrlerServiceClient<GrpcService>;

pub(crate) struct Connections {
    network: Arc<dyn Network>,
    cluster: OnceLock<ClusterId>,
}

impl Connections {
    pub fn new(env: &Environment, cluster: Option<ClusterId>) -> Self {
        let cluster = cluster.map(OnceLock::from).unwrap_or_default();
        Self { network: env.network.clone(), cluster }
    }

    /// The cluster, once known.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.get().copied()
    }

    /// The cluster turns out to be this one; `false` if it is known to be another.
    pub fn bind_cluster(&self, cluster: ClusterId) -> bool {
        *self.cluster.get_or_init(|| cluster) == cluster
    }

    /// The shard groups' service at an address.
    pub fn kv(&self, address: &str) -> Result<KvClient, EndpointError> {
        let client = ShardKvServiceClient::new(self.service(address)?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// The controller's service at an address.
    pub fn ctrl(&self, address: &str) -> Result<CtrlClient, EndpointError> {
        let client = ShardCtrlerServiceClient::new(self.service(address)?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// A request that says which cluster it is meant for, and how long the caller waits.
    pub fn request<T>(&self, message: T, timeout: Duration) -> tonic::Request<T> {
        let mut request = with_identity(message, self.cluster.get().copied());
        request.set_timeout(timeout);
        request
    }

    /// A request without an end.
    pub fn streaming_request<T>(&self, message: T) -> tonic::Request<T> {
        with_identity(message, self.cluster.get().copied())
    }

    fn service(&self, address: &str) -> Result<GrpcService, EndpointError> {
        let failed =
            |error| EndpointError::unsent(address, EndpointErrorKind::Unreachable, format!("{error}"));
        self.network.connect(address, ConnectionClass::Client).map_err(failed)
    }
}
