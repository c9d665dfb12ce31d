//! The key-value service of a fake node.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotilla_proto::cursor::ScanCursor;
use flotilla_proto::kv_v1::shard_kv_service_server::ShardKvService;
use flotilla_proto::kv_v1::{
    ChangesRequest, ChangesResponse, Code, CommandRequest, CommandResponse, CommandStreamRequest,
    CommandStreamResponse, CompactRequest, CompactResponse, DeleteShardsDataRequest,
    DeleteShardsDataResponse, GetDigestRequest, GetDigestResponse, GetShardsDataRequest,
    GetShardsDataResponse, GetStatusRequest, GetStatusResponse, ListLeadersRequest, ListLeadersResponse,
    Reply, ScanRequest, ScanResponse, ScanRow, TaggedCommand, TaggedReply,
};
use flotilla_types::limits::SCAN_BYTES_MAX;
use flotilla_types::{Bytes, shard_of_key};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{Behavior, FakeNodeState, FakeService, SHARDS};

type Replies = mpsc::Sender<Result<CommandStreamResponse, Status>>;
type BoxStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl ShardKvService for FakeService {
    type CommandStreamStream = BoxStream<CommandStreamResponse>;
    type ChangesStream = BoxStream<ChangesResponse>;
    type GetShardsDataStream = BoxStream<GetShardsDataResponse>;

    async fn command_stream(
        &self,
        request: Request<Streaming<CommandStreamRequest>>,
    ) -> Result<Response<Self::CommandStreamStream>, Status> {
        self.0.check_cluster(&request)?;
        let (replies, outgoing) = mpsc::channel(16);
        tokio::spawn(serve(self.0.clone(), request.into_inner(), replies));
        Ok(Response::new(Box::pin(ReceiverStream::new(outgoing))))
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        self.0.check_cluster(&request)?;
        match serve_scan(&self.0, request.get_ref()) {
            Some(response) => Ok(Response::new(response)),
            None => std::future::pending().await,
        }
    }

    async fn changes(
        &self,
        request: Request<ChangesRequest>,
    ) -> Result<Response<Self::ChangesStream>, Status> {
        self.0.check_cluster(&request)?;
        let responses = super::feed::serve(&self.0, request.into_inner()).await?;
        Ok(Response::new(Box::pin(tokio_stream::iter(responses.into_iter().map(Ok)))))
    }

    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<GetStatusResponse>, Status> {
        self.0.check_cluster(&request)?;
        let cluster = self.0.cluster.id.to_string();
        Ok(Response::new(GetStatusResponse { cluster, version: "fake".to_owned(), ..Default::default() }))
    }

    async fn list_leaders(
        &self,
        request: Request<ListLeadersRequest>,
    ) -> Result<Response<ListLeadersResponse>, Status> {
        self.0.check_cluster(&request)?;
        self.0.list_leaders_calls.fetch_add(1, Ordering::SeqCst);
        Ok(Response::new(ListLeadersResponse { gids: self.0.led_gids.lock().clone() }))
    }

    async fn reserve(
        &self,
        _: Request<flotilla_proto::kv_v1::ReserveRequest>,
    ) -> Result<Response<flotilla_proto::kv_v1::ReserveResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn poll_lock(
        &self,
        _: Request<flotilla_proto::kv_v1::PollLockRequest>,
    ) -> Result<Response<flotilla_proto::kv_v1::PollLockResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn poll_key(
        &self,
        _: Request<flotilla_proto::kv_v1::PollKeyRequest>,
    ) -> Result<Response<flotilla_proto::kv_v1::PollKeyResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn reset_clock(
        &self,
        _: Request<flotilla_proto::kv_v1::ResetClockRequest>,
    ) -> Result<Response<flotilla_proto::kv_v1::ResetClockResponse>, Status> {
        Err(Status::internal("not implemented by the fake"))
    }

    async fn get_digest(
        &self,
        request: Request<GetDigestRequest>,
    ) -> Result<Response<GetDigestResponse>, Status> {
        self.0.check_cluster(&request)?;
        Ok(Response::new(GetDigestResponse { found: true, applied: 3, digest: 4, ..Default::default() }))
    }

    async fn compact(&self, _: Request<CompactRequest>) -> Result<Response<CompactResponse>, Status> {
        Err(Status::unimplemented("the client does not compact"))
    }

    async fn command(&self, _: Request<CommandRequest>) -> Result<Response<CommandResponse>, Status> {
        Err(Status::internal("the client must use CommandStream"))
    }

    async fn get_shards_data(
        &self,
        _: Request<GetShardsDataRequest>,
    ) -> Result<Response<Self::GetShardsDataStream>, Status> {
        Err(Status::internal("clients must not call this RPC"))
    }

    async fn delete_shards_data(
        &self,
        _: Request<DeleteShardsDataRequest>,
    ) -> Result<Response<DeleteShardsDataResponse>, Status> {
        Err(Status::internal("clients must not call this RPC"))
    }
}

async fn serve(state: Arc<FakeNodeState>, mut requests: Streaming<CommandStreamRequest>, replies: Replies) {
    let decrement = |left: usize| left.checked_sub(1);
    if state.hanging_streams.fetch_update(Ordering::SeqCst, Ordering::SeqCst, decrement).is_ok() {
        return replies.closed().await;
    }
    while let Ok(Some(message)) = requests.message().await {
        state.messages.fetch_add(1, Ordering::SeqCst);
        for TaggedCommand { tag, command } in message.commands {
            let command = command.expect("every tag has a command");
            let behavior = decide(&state, command);
            let state = state.clone();
            let replies = replies.clone();
            match behavior {
                Behavior::BreakStream => {
                    return drop(replies.send(Err(Status::unavailable("stream broken by the test"))).await);
                }
                Behavior::EndStream(status) => return drop(replies.send(Err(status)).await),
                behavior => drop(tokio::spawn(execute(state, behavior, tag, replies))),
            }
        }
    }
}

fn decide(state: &FakeNodeState, command: CommandRequest) -> Behavior {
    if let Some(scan) = &command.scan {
        let Some(response) = serve_scan(state, scan) else { return Behavior::Hang };
        let page = Reply { value: Some(prost::Message::encode_to_vec(&response).into()), ..Reply::ok() };
        return Behavior::Reply(response.refusal.unwrap_or(page));
    }
    let mut received = state.received.lock();
    let behavior = (state.handler.lock())(received.len(), &command);
    received.push(command);
    behavior
}

async fn execute(state: Arc<FakeNodeState>, behavior: Behavior, tag: u64, replies: Replies) {
    state.begin_op();
    let reply = match behavior {
        Behavior::Reply(reply) => Some(reply),
        Behavior::EmptyReply => None,
        Behavior::ReplyAfter(wait, reply) => {
            tokio::time::sleep(wait).await;
            Some(reply)
        }
        // Keep the stream open until the client closes it.
        Behavior::Hang | Behavior::BreakStream | Behavior::EndStream(_) => return replies.closed().await,
    };
    state.end_op();
    let replies_message = CommandStreamResponse { replies: vec![TaggedReply { tag, reply }] };
    drop(replies.send(Ok(replies_message)).await);
}

/// Returns `None` if the scan should hang.
fn serve_scan(state: &FakeNodeState, request: &ScanRequest) -> Option<ScanResponse> {
    state.scans.lock().push(request.clone());
    if state.hangs_in_scans.load(Ordering::SeqCst) {
        return None;
    }
    if state.refuses_scans.load(Ordering::SeqCst) {
        let refusal = Some(super::refuse(Code::NotReady, 1));
        return Some(ScanResponse { refusal, ..ScanResponse::default() });
    }
    let page = scan_page(state, request);
    (state.after_scan.lock())(&state.cluster);
    Some(page)
}

/// Returns one page of the fake cluster's rows.
fn scan_page(state: &FakeNodeState, request: &ScanRequest) -> ScanResponse {
    let shards = state.cluster.shards.borrow();
    let rows = state.cluster.rows.lock();
    let start = ScanCursor::decode(&request.cursor).map_or(request.start.clone(), |cursor| cursor.key.into());
    let covered = request.shards.len().min(state.page_shards_max.load(Ordering::SeqCst));
    let (covered, omitted) = request.shards.split_at(covered);
    let in_range = |key: &Bytes| {
        covered.contains(&shard_of_key(key, SHARDS).get())
            && key.starts_with(&request.prefix)
            && (request.end.is_empty() || key < &request.end)
    };
    let mut found = rows.range(start..).filter(|(key, _)| in_range(key));
    let row = |(key, value): (&Bytes, &Bytes)| {
        let value = if request.keys_only { Bytes::new() } else { value.clone() };
        let version =
            shards[shard_of_key(key, SHARDS).get() as usize].versions.get(key).copied().unwrap_or(1);
        ScanRow { key: key.clone(), value, version, ..ScanRow::default() }
    };
    let mut taken = Vec::new();
    let mut bytes = 0;
    while taken.len() < state.page_rows_max.load(Ordering::SeqCst).min(request.limit as usize)
        && bytes < SCAN_BYTES_MAX
        && let Some(row) = found.next().map(row)
    {
        bytes += row.key.len() + row.value.len();
        taken.push(row);
    }
    let cursor = found.next().map(|(key, _)| ScanCursor { key: key.to_vec() }.encode().unwrap());
    ScanResponse {
        next_shard: None,
        databases: 0,
        refusal: None,
        rows: taken,
        cursor: cursor.unwrap_or_default().into(),
        config: 1,
        version: shards[request.shards[0] as usize].counter,
        omitted_shards: omitted.to_vec(),
        key_sets: Vec::new(),
        summary: None,
    }
}
