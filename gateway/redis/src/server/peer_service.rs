//! Answers the [calls](crate::execution::peers) of other nodes.

use flotilla_proto::redis_v1::redis_service_server::RedisService;
use flotilla_proto::redis_v1::{
    ClientAction, ClientsRequest, ClientsResponse, CountRequest, CountResponse, DeliverRequest,
    DeliverResponse, ForwardRequest, ForwardResponse, Namespace,
};
use flotilla_server::auth::Caller;
use flotilla_server::quota::ClientQuota;
use flotilla_types::limits::KEY_BYTES_MAX;
use tonic::{Request, Response, Status, Streaming};

use super::client;
use super::connection::RedisServer;
use crate::execution::forwarding::receiver::Home;

#[tonic::async_trait]
impl RedisService for RedisServer {
    type ForwardStream = futures::channel::mpsc::UnboundedReceiver<Result<ForwardResponse, Status>>;

    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let sender = Caller::of(&request)?;
        let quota = ClientQuota::of(&request)?;
        let home = Home {
            executor: self.server.executor.clone(),
            scripts: self.server.scripts.clone(),
            access: self.server.access.clone(),
        };
        Ok(Response::new(home.serve(sender, quota, request.into_inner())))
    }

    async fn deliver(&self, request: Request<DeliverRequest>) -> Result<Response<DeliverResponse>, Status> {
        if request.get_ref().messages.iter().any(|message| message.channel.len() > KEY_BYTES_MAX) {
            return Err(Status::invalid_argument(format!("a channel may have up to {KEY_BYTES_MAX} bytes")));
        }
        Ok(Response::new(self.subscriptions().receive(request.into_inner()).await))
    }

    async fn count(&self, request: Request<CountRequest>) -> Result<Response<CountResponse>, Status> {
        if Namespace::try_from(request.get_ref().namespace).is_err() {
            return Err(Status::invalid_argument("the namespace is unknown"));
        }
        self.subscriptions().select(request.into_inner()).await.map(Response::new)
    }

    async fn clients(&self, request: Request<ClientsRequest>) -> Result<Response<ClientsResponse>, Status> {
        if ClientAction::try_from(request.get_ref().action).is_err() {
            return Err(Status::invalid_argument("the action is unknown"));
        }
        Ok(Response::new(client::serve(&self.server, request.get_ref())))
    }
}
