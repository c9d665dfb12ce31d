//! The gRPC service `ShardKvService`. It decodes requests and passes them to the module that serves them.

use std::pin::Pin;
use std::sync::Arc;

use flotilla_proto::kv_v1::shard_kv_service_server::ShardKvService;
use flotilla_proto::kv_v1::{
    ChangesRequest, ChangesResponse, CommandRequest, CommandResponse, CommandStreamRequest,
    CommandStreamResponse, CompactRequest, CompactResponse, DeleteShardsDataRequest,
    DeleteShardsDataResponse, GetDigestRequest, GetDigestResponse, GetShardsDataRequest,
    GetShardsDataResponse, GetStatusRequest, GetStatusResponse, ListLeadersRequest, ListLeadersResponse,
    PollKeyRequest, PollKeyResponse, PollLockRequest, PollLockResponse, Reply, ReserveRequest,
    ReserveResponse, ResetClockRequest, ResetClockResponse, ScanRequest, ScanResponse,
};
use flotilla_resources::blocking::poll_blocking_if;
use flotilla_server::quota::{ClientQuota, Work};
use flotilla_types::GroupId;
use futures::Stream;
use futures::stream::{self, StreamExt, TryStreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::command_handler::CommandHandler;
use super::lock_queue::hide_key_locked;
use super::reply::complete_for_client;
use super::scan::serve_scan;
use crate::NodeContext;
use crate::shard_move::source;

/// The most keys that are reserved on an async worker thread, where more would delay other requests.
const INLINE_RESERVED_KEYS_MAX: usize = 1024;

/// Implements `ShardKvService`.
pub struct KvHandler {
    context: Arc<NodeContext>,
    commands: CommandHandler,
}

impl KvHandler {
    /// Creates the service, which passes clients' commands to `commands`.
    pub fn new(commands: CommandHandler) -> Self {
        Self { context: commands.context.clone(), commands }
    }
}

impl CommandHandler {
    /// See [`complete_for_client`].
    pub(super) fn complete(&self, reply: &mut Reply) {
        complete_for_client(reply, &self.context.topology, &self.context.replicas);
    }

    /// Serves a unary RPC with one command.
    pub(super) async fn serve_command(
        &self,
        request: Request<CommandRequest>,
    ) -> Result<Response<CommandResponse>, Status> {
        let _in_flight = self.context.replicas.in_flight_calls().token();
        let mut reply = self.for_request(&request)?.command(request.into_inner()).await;
        self.complete(&mut reply);
        Ok(Response::new(CommandResponse { reply: Some(reply) }))
    }
}

type BoxStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl ShardKvService for KvHandler {
    async fn command(&self, request: Request<CommandRequest>) -> Result<Response<CommandResponse>, Status> {
        self.commands.serve_command(request).await
    }

    type CommandStreamStream = BoxStream<CommandStreamResponse>;

    async fn command_stream(
        &self,
        request: Request<Streaming<CommandStreamRequest>>,
    ) -> Result<Response<Self::CommandStreamStream>, Status> {
        let responses = super::stream::serve(self.commands.for_request(&request)?, request.into_inner());
        let topology = self.context.topology.clone();
        let replicas = self.context.replicas.clone();
        let responses = responses.map_ok(move |mut response| {
            let replies = response.replies.iter_mut().filter_map(|tagged| tagged.reply.as_mut());
            replies.for_each(|reply| complete_for_client(reply, &topology, &replicas));
            response
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        let _in_flight = self.context.replicas.in_flight_calls().token();
        let handler = self.commands.for_request(&request)?;
        let mut response = serve_scan(&handler, request.get_ref()).await;
        response.refusal.iter_mut().for_each(|reply| self.commands.complete(reply));
        Ok(Response::new(response))
    }

    type ChangesStream = BoxStream<ChangesResponse>;

    async fn changes(
        &self,
        request: Request<ChangesRequest>,
    ) -> Result<Response<Self::ChangesStream>, Status> {
        let handler = self.commands.for_request(&request)?;
        let mut responses = self.context.watches.serve(handler, request.into_inner());
        // The headers wait for the first response, so that they need no packet of their own.
        let first =
            responses.next().await.ok_or_else(|| Status::unavailable("the node is stopping: retry"))?;
        Ok(Response::new(Box::pin(stream::iter([first]).chain(responses).map(Ok))))
    }

    async fn poll_lock(
        &self,
        request: Request<PollLockRequest>,
    ) -> Result<Response<PollLockResponse>, Status> {
        let _in_flight = self.context.replicas.in_flight_calls().token();
        let handler = self.commands.for_request(&request)?;
        let result = Box::pin(handler.poll_lock(request.into_inner())).await;
        Ok(Response::new(result.unwrap_or_else(|mut reply| {
            handler.complete(&mut reply);
            PollLockResponse { reply, is_turn: false }
        })))
    }

    async fn poll_key(&self, request: Request<PollKeyRequest>) -> Result<Response<PollKeyResponse>, Status> {
        let _in_flight = self.context.replicas.in_flight_calls().token();
        let result = self.context.watches.poll_key(&self.commands, request.into_inner()).await;
        Ok(Response::new(result.unwrap_or_else(|mut refusal| {
            self.commands.complete(&mut refusal);
            PollKeyResponse { refusal: Some(refusal), ..PollKeyResponse::default() }
        })))
    }

    async fn reserve(&self, request: Request<ReserveRequest>) -> Result<Response<ReserveResponse>, Status> {
        let is_slow = request.get_ref().keys.len() > INLINE_RESERVED_KEYS_MAX;
        let reserve = Box::pin(self.commands.reserve(request.into_inner()));
        let result = poll_blocking_if(is_slow, reserve).await.map_err(hide_key_locked);
        Ok(Response::new(result.unwrap_or_else(|mut refusal| {
            self.commands.complete(&mut refusal);
            ReserveResponse { refusal: Some(refusal), ..ReserveResponse::default() }
        })))
    }

    type GetShardsDataStream = BoxStream<GetShardsDataResponse>;

    async fn get_shards_data(
        &self,
        request: Request<GetShardsDataRequest>,
    ) -> Result<Response<Self::GetShardsDataStream>, Status> {
        let request = request.into_inner();
        let context = self.context.clone();
        let group = context.replicas.shard_group(GroupId(request.gid));
        let response = async move { Ok(source::get_shards_data(&context, group, &request).await) };
        Ok(Response::new(Box::pin(stream::once(response))))
    }

    async fn delete_shards_data(
        &self,
        request: Request<DeleteShardsDataRequest>,
    ) -> Result<Response<DeleteShardsDataResponse>, Status> {
        Ok(Response::new(source::delete_shards_data(&self.context, request.get_ref()).await))
    }

    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<GetStatusResponse>, Status> {
        let quota = ClientQuota::of(&request)?;
        let _permit = quota.permit(Work::Report).await;
        let mut report = self.context.full_status(request.get_ref().gid);
        if !flotilla_server::auth::Caller::of(&request)?.is_admin() {
            crate::status::redact::status(&mut report);
        }
        Ok(Response::new(report))
    }

    async fn list_leaders(
        &self,
        _: Request<ListLeadersRequest>,
    ) -> Result<Response<ListLeadersResponse>, Status> {
        Ok(Response::new(self.context.list_leaders()))
    }

    async fn reset_clock(
        &self,
        request: Request<ResetClockRequest>,
    ) -> Result<Response<ResetClockResponse>, Status> {
        let mut response = match self.commands.group(GroupId(request.get_ref().gid)) {
            Ok(group) => crate::clock::reset_shard(&group, request.into_inner()).await,
            Err(refusal) => ResetClockResponse { refusal: Some(refusal), ahead_ms: 0 },
        };
        response.refusal.iter_mut().for_each(|reply| self.commands.complete(reply));
        Ok(Response::new(response))
    }

    async fn compact(&self, request: Request<CompactRequest>) -> Result<Response<CompactResponse>, Status> {
        self.context.disk.compact(request.get_ref().gid.map(GroupId)).await.map(Response::new)
    }

    async fn get_digest(
        &self,
        request: Request<GetDigestRequest>,
    ) -> Result<Response<GetDigestResponse>, Status> {
        let quota = ClientQuota::of(&request)?;
        let _permit = quota.permit(Work::Checksum).await;
        let GetDigestRequest { gid, slice } = request.into_inner();
        let response = match slice {
            Some(slice) => self.context.replicas.digest_slice(GroupId(gid), slice).await?,
            None => self.context.digest(GroupId(gid))?,
        };
        Ok(Response::new(response))
    }
}
