//! Calls a method of any service, given only its request.
//!
//! No two methods share a request type, so `build.rs` can implement [`Unary`] or [`ServerStreaming`] for it.
//! Code that adds timeouts or follows redirects can thus be written once for all services.

use bytes::Bytes;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use prost::Message;
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body as HttpBody, StdError};
use tonic::{Request, Response, Status, Streaming};

use crate::codec::ReservingCodec;
use crate::ctrl_v1::{self, LeaderHint};
use crate::schema::RpcMessage;
use crate::{export_v1, kv_v1, migration_v1, restore_v1, unary};

/// The request of a method that has one response.
pub trait Unary: Message + Clone + 'static {
    /// The method's response.
    type Response: RpcMessage;
    /// The method's HTTP path.
    const PATH: &'static str;
}

/// The request of a method that has a stream of responses.
pub trait ServerStreaming: Message + 'static {
    /// One message of the stream.
    type Response: RpcMessage;
    /// The method's HTTP path.
    const PATH: &'static str;
}

/// Calls the method of `request` on `service`.
///
/// # Errors
/// Returns the status of the server or of the transport.
pub async fn call<S, M: Unary>(service: S, request: Request<M>) -> Result<Response<M::Response>, Status>
where
    S: GrpcService<Body, ResponseBody: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + 'static>,
{
    let mut client = ready_client(service).await?;
    unary::call(&mut client, request, PathAndQuery::from_static(M::PATH)).await
}

/// Like [`call`], for a method that has a stream of responses.
///
/// # Errors
/// Returns the status of the server or of the transport.
pub async fn open<S, M: ServerStreaming>(
    service: S,
    request: Request<M>,
) -> Result<Response<Streaming<M::Response>>, Status>
where
    S: GrpcService<Body, ResponseBody: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + 'static>,
{
    let mut client = ready_client(service).await?;
    client.server_streaming(request, PathAndQuery::from_static(M::PATH), ReservingCodec::default()).await
}

async fn ready_client<S: GrpcService<Body>>(service: S) -> Result<Grpc<S>, Status> {
    let mut client = Grpc::new(service)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    client
        .ready()
        .await
        .map_err(|error| Status::unknown(format!("Service was not ready: {}", error.into())))?;
    Ok(client)
}

/// A response that may redirect the caller to the controller's leader.
pub trait Redirect: Send + 'static {
    /// Returns the redirect, or `None` if the node handled the request.
    fn redirect(&self) -> Option<LeaderHint>;
}

macro_rules! redirect {
    ($package:ident: $($message:ident),* => $hint:expr) => {$(
        impl Redirect for $package::$message {
            fn redirect(&self) -> Option<LeaderHint> {
                self.leader.clone().map($hint)
            }
        }
    )*};
}

redirect!(ctrl_v1: AdminResponse, ChangeAccessResponse, GetAccessResponse, GetSchedulerStatusResponse,
    NodeHeartbeatResponse, PlanJoinResponse, PlanRebalanceResponse, ReportLoadsResponse => |hint| hint);
redirect!(migration_v1: ChangeResponse, FilesResponse, GetBackupsResponse, GetResponse, ListResponse,
    PartsResponse, PreflightResponse => controller_hint);

fn controller_hint(hint: migration_v1::LeaderHint) -> LeaderHint {
    LeaderHint { node: hint.node, address: hint.address, no_quorum: hint.no_quorum, ..LeaderHint::default() }
}

/// Any node can run a restore.
impl Redirect for restore_v1::RestoreProgress {
    fn redirect(&self) -> Option<LeaderHint> {
        None
    }
}

// These requests are for a shard group, which redirects with a refusal.
macro_rules! no_redirect {
    ($package:ident: $($message:ident),*) => {$(
        impl Redirect for $package::$message {
            fn redirect(&self) -> Option<LeaderHint> {
                None
            }
        }
    )*};
}

no_redirect!(kv_v1: PollKeyResponse, ReserveResponse, ResetClockResponse);
no_redirect!(export_v1: BeginResponse);
