//! [`KeyspaceService`]: passes the calls of admins to the handlers in `admin`.

use std::convert::Infallible;
use std::task::{Context, Poll};

use flotilla_env::net::ResponseFuture;
use flotilla_gateway::Call;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use tonic::Status;
use tonic::server::NamedService;

use super::requests::{Requests, decode};
use super::responses::reply;
use super::{Format, Request, Response, deadline};
use crate::server::EtcdServer;

/// The service `flotilla.etcd.v1.KeyspaceService`, for a node's gRPC ports. It must be served behind the
/// authorisation layer. Cheap to clone.
#[derive(Clone)]
pub struct KeyspaceService(pub EtcdServer);

impl NamedService for KeyspaceService {
    const NAME: &'static str = "flotilla.etcd.v1.KeyspaceService";
}

impl tower::Service<Request> for KeyspaceService {
    type Response = Response;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> ResponseFuture {
        let server = self.0.clone();
        Box::pin(async move { Ok(serve(server, request).await.unwrap_or_else(Status::into_http)) })
    }
}

async fn serve(server: EtcdServer, request: Request) -> Result<Response, Status> {
    let (head, body) = request.into_parts();
    let call = Call { deadline: deadline(&head), ..Call::from_extensions(&head.extensions)? };
    let mut requests = Requests::new(body, Format::Grpc, call.quota.clone(), MESSAGE_BYTES_MAX);
    let request = requests.only().await?;
    let reply = match head.uri.path().rsplit('/').next() {
        Some("List") => reply(server.admin_list(&call, decode(request)?).await?),
        Some("Read") => reply(server.admin_read(&call, decode(request)?).await?),
        Some("Write") => reply(server.admin_write(&call, decode(request)?).await?),
        _ => return Err(Status::unimplemented("")),
    };
    Format::Grpc.unary(reply).await
}
