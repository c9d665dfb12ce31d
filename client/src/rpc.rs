//! Calls any gRPC service of a node. This is for Flotilla's own crates, and may change in any release.
//!
//! An [`RpcClient`] sends one request to one node. A [`LeaderCall`] repeats that in the client's retry loop.

use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::format;
use flotilla_proto::identity::with_identity;
use flotilla_proto::rpc::{self, ServerStreaming, Unary};
use flotilla_types::ClusterId;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status, Streaming};

pub use crate::attempt::{AttemptOutcome, classify_admin_reply, classify_admin_response, classify_reply};
pub use crate::leader_call::LeaderCall;
pub use crate::retry::AttemptTarget;

/// An RPC in progress. It is boxed, so that the code that awaits it is not compiled again for each method.
pub type RpcFuture<T> = BoxFuture<'static, Result<T, Status>>;

/// Sends one request to one node. The type of the request selects the service and the method.
pub struct RpcClient {
    pub(crate) service: GrpcService,
    pub(crate) metadata: MetadataMap,
}

impl RpcClient {
    /// Returns a client for the node at `address`, which refuses the request if it is not in `cluster`.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn connect(
        env: &Environment,
        address: &str,
        class: ConnectionClass,
        cluster: Option<ClusterId>,
    ) -> Result<Self, Status> {
        let service = env.network.connect(address, class);
        let service = service.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(Self { service, metadata: with_identity((), cluster).into_parts().0 })
    }

    /// Calls the method of `request`.
    pub fn call<M: Unary>(self, request: M) -> RpcFuture<M::Response> {
        Box::pin(self.call_with_metadata(request).map_ok(Response::into_inner))
    }

    /// Like [`Self::call`], and also returns the metadata of the response.
    pub fn call_with_metadata<M: Unary>(self, request: M) -> RpcFuture<Response<M::Response>> {
        Box::pin(rpc::call(self.service, Request::from_parts(self.metadata, Extensions::new(), request)))
    }

    /// Opens the stream of responses to `request`.
    pub fn open<M: ServerStreaming>(self, request: M) -> RpcFuture<Streaming<M::Response>> {
        let request = Request::from_parts(self.metadata, Extensions::new(), request);
        Box::pin(rpc::open(self.service, request).map_ok(Response::into_inner))
    }
}

/// Awaits `call` for at most `timeout`.
///
/// # Errors
/// Returns the error of `call`, or `DeadlineExceeded`, after which the request may still take effect.
pub async fn with_timeout<T>(timeout: Duration, call: RpcFuture<T>) -> Result<T, Status> {
    let timed_out =
        |_| Status::deadline_exceeded(format!("no response within {}", format::duration(timeout)));
    tokio::time::timeout(timeout, call).await.map_err(timed_out)?
}
