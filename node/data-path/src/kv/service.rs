//! The gRPC service `ShardKvService`. It decodes requests and passes them to the module that serves them.

use std::pin::Pin;
use std::sync::Arc;

use flotilla_proto::cursor::ScanCursor;
use flotilla_proto::kv_v1::shard_kv_service_server::ShardKvService;
use flotilla_proto::kv_v1::{
    ChangesRequest, ChangesResponse, Code, CommandRequest, CommandResponse, CommandStreamRequest,
    CommandStreamResponse, CompactRequest, CompactResponse, Consistency, DeleteShardsDataRequest,
    DeleteShardsDataResponse, GetDigestRequest, GetDigestResponse, GetShardsDataRequest,
    GetShardsDataResponse, GetStatusRequest, GetStatusResponse, ListLeadersRequest, ListLeadersResponse,
    PollKeyRequest, PollKeyResponse, PollLockRequest, PollLockResponse, Reply, ReserveRequest,
    ReserveResponse, ResetClockRequest, ResetClockResponse, ScanOutput, ScanPage, ScanRequest, ScanResponse,
};
use flotilla_resources::blocking::poll_blocking_if;
use flotilla_server::metrics::{Operation, Outcome};
use flotilla_server::quota::{ClientQuota, Work};
use flotilla_shardkv::api::{LockMode, ScanQuery};
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::covering_prefix;
use flotilla_types::limits::{SCAN_ROWS_MAX, SHARDS_MAX};
use flotilla_types::{GroupId, ShardId};
use futures::Stream;
use futures::stream::{self, StreamExt, TryStreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::command_handler::CommandHandler;
use super::lock_queue::hide_key_locked;
use super::reply::complete_for_client;
use crate::NodeContext;
use crate::shard_move::source;

/// The number of rows in a scan page if the request sets no limit.
const PAGE_ROWS_DEFAULT: usize = 1000;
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
    fn complete(&self, reply: &mut Reply) {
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

/// Reads one page, for the `Scan` RPC or for a command stream.
pub(super) async fn serve_scan(handler: &CommandHandler, request: &ScanRequest) -> ScanResponse {
    let gid = GroupId(request.gid);
    let received_at = tokio::time::Instant::now();
    let response = match parse_scan(request) {
        Ok(scan) => {
            let page = handler.scan(gid, scan, request.consistency(), request.timeout_ms).await;
            page.map_or_else(refusal_response, page_response)
        }
        Err(reply) => refusal_response(reply),
    };
    let outcome = response.refusal.as_ref().map_or(Outcome::Ok, Outcome::of_reply);
    handler.record(gid, Operation::Scan, outcome, received_at.elapsed());
    response
}

fn parse_scan(request: &ScanRequest) -> Result<ScanQuery, Reply> {
    let invalid = |message: String| Reply { gid: request.gid, ..Reply::refused(Code::Invalid, message) };
    let (mut start, end) = if request.prefix.is_empty() {
        (request.start.clone(), request.end.clone())
    } else if request.start.is_empty() && request.end.is_empty() {
        (request.prefix.clone(), prefix_end(&request.prefix).into())
    } else {
        return Err(invalid("a scan takes a prefix or a range, not both".to_owned()));
    };
    let validation = request.validation;
    let is_plain = request.key_set_prefixes.is_empty() && request.consistency() != Consistency::Stale;
    if validation.is_some() && !is_plain {
        return Err(invalid("a stale scan or one of key sets takes no validation: omit it".to_owned()));
    }
    let covering_prefix = covering_prefix(&start, &end);
    if !request.cursor.is_empty() {
        let cursor = ScanCursor::decode(&request.cursor).map_err(|error| invalid(error.to_string()))?;
        start = start.max(cursor.key.into());
    }
    if request.shards.len() > SHARDS_MAX as usize {
        let shards = request.shards.len();
        return Err(invalid(format!(
            "the scan lists {shards} shards, but a cluster has at most {SHARDS_MAX}"
        )));
    }
    let limit = if request.limit == 0 { PAGE_ROWS_DEFAULT } else { request.limit as usize };
    let is_count = validation.is_some_and(|it| it.output() == ScanOutput::Count);
    Ok(ScanQuery {
        shards: request.shards.iter().copied().map(ShardId).collect(),
        start,
        end,
        // A count ignores the limit, and must not pass for a short scan.
        rows_max: if is_count { SCAN_ROWS_MAX } else { limit.min(SCAN_ROWS_MAX) },
        keys_only: request.keys_only,
        key_set_prefixes: request.key_set_prefixes.clone(),
        include_sealed: request.include_sealed && request.consistency() == Consistency::Stale,
        // `CommandHandler::scan` chooses the mode of each read.
        locks: LockMode::default(),
        validation,
        covering_prefix,
    })
}

fn refusal_response(reply: Reply) -> ScanResponse {
    ScanResponse { refusal: Some(reply), ..ScanResponse::default() }
}

fn page_response(page: ScanPage) -> ScanResponse {
    let cursor = page.next.map(|key| ScanCursor { key: key.to_vec() }.encode());
    match cursor.transpose() {
        Ok(cursor) => ScanResponse {
            refusal: None,
            rows: page.rows,
            key_sets: page.key_sets,
            summary: page.summary,
            databases: page.databases,
            cursor: cursor.unwrap_or_default().into(),
            config: page.config,
            version: page.version,
            omitted_shards: page.omitted_shards.into_iter().map(ShardId::get).collect(),
        },
        Err(error) => refusal_response(Reply::refused(Code::Invalid, error.to_string())),
    }
}
