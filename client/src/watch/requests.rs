//! The two requests of a watch: a long poll of several shards, and one page of their list.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::cursor::ScanCursor;
use flotilla_proto::kv_v1::feed::{EventKind, ShardChanges};
use flotilla_proto::kv_v1::{ChangesRequest, ChangesResponse, Code, ScanRequest};
use flotilla_types::{Bytes, ShardId, shard_of_key};
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep_until};
use tonic::{Status, Streaming};

use super::feed::NextPage;
use crate::attempt::{AttemptOutcome, classify_reply};
use crate::client::Client;
use crate::context::ClientContext;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::ClientError;
use crate::failover::long_poll_to_leader;
use crate::retry::{ATTEMPT_TIMEOUT, AttemptTarget, CallOptions};
use crate::retry_loop::{RetryableRequest, call_with_retry};
use crate::scan::{self, ScannedKey};

/// The minimum duration of a poll that makes no progress. It bounds the rate of polls, whatever a node does.
const IDLE_POLL_TIME_MIN: Duration = Duration::from_millis(10);

pub(super) enum Response {
    /// The result of each polled shard, except of those that were polled from now and have no position yet.
    Changes(BTreeMap<ShardId, ShardChanges>),
    Page {
        /// The shards that the page covers, with their write counters when it was read.
        versions: BTreeMap<ShardId, u64>,
        rows: Vec<ScannedKey>,
        next: Option<NextPage>,
    },
}

impl Response {
    /// Returns the approximate size in memory.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Changes(shards) => shards.values().map(Message::encoded_len).sum(),
            Self::Page { rows, .. } => rows.iter().map(scan::row_bytes).sum(),
        }
    }
}

/// One result of a request.
pub(super) struct Received {
    pub result: Result<Response, ClientError>,
    /// Whether the request has ended. It has after an error or a refusal.
    pub is_last: bool,
}

/// The results of a request. Only a long poll can have more than one.
pub(super) type Call = BoxStream<'static, Received>;

/// Polls the shards of `request`, which the topology cache assigns to its group, and corrects the cache from
/// the responses. The call is routed like a get of the first shard. Each response gets as much time as
/// `deadline` leaves for the first.
///
/// It takes no call permit, because idle watches would hold all of them.
pub(super) fn poll(client: Client, request: ChangesRequest, deadline: Instant) -> Call {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let call = ChangesCall { request, open: Mutex::new(None) };
    let results = stream::unfold(Some((client, call)), move |state| async move {
        let (client, mut call) = state?;
        let result = next_changes(&client, &call, Instant::now() + timeout).await;
        let goes_on = result.as_ref().is_ok_and(|changes| call.advance(changes));
        let received = Received { result: result.map(Response::Changes), is_last: !goes_on };
        Some((received, goes_on.then_some((client, call))))
    });
    results.boxed()
}

async fn next_changes(
    client: &Client,
    call: &ChangesCall,
    deadline: Instant,
) -> Result<BTreeMap<ShardId, ShardChanges>, ClientError> {
    let context = client.context();
    let started = Instant::now();
    let gid = call.request.gid;
    let attempt_timeout = ATTEMPT_TIMEOUT + call.wait();
    let options = CallOptions { attempt_timeout, ..client.call_options(call.first_shard(), deadline) };
    let shards = call.request.positions.iter().map(|position| ShardId(position.shard));
    let (responder, response) = match call_with_retry(context, call, options).await {
        Ok(polled) => polled,
        Err(error) => {
            // The group may have left the cluster, so route its shards by the config again.
            shards.for_each(|shard| context.topology.clear_serving_group(shard, gid));
            return Err(error);
        }
    };
    let mut received: BTreeMap<u32, _> = response.shards.into_iter().map(|it| (it.shard, it)).collect();
    let mut changes = BTreeMap::new();
    let mut made_progress = false;
    for position in &call.request.positions {
        let shard = ShardId(position.shard);
        let found = received.remove(&position.shard);
        match found.as_ref().and_then(|found| found.refusal.clone()).map(classify_reply) {
            Some(AttemptOutcome::WrongGroup { hint, config, .. }) => {
                context.topology.clear_serving_group(shard, gid);
                context.topology.on_redirect(shard, responder, hint.gid, config);
                if hint.gid != 0 {
                    context.topology.set_serving_group(shard, hint.gid);
                }
            }
            Some(_) => {}
            // This keeps the polls at the source of a move until it seals the shard.
            None => context.topology.set_serving_group(shard, responder),
        }
        let unchanged = |through| ShardChanges { shard: position.shard, through, ..ShardChanges::default() };
        if let Some(found) = found.or(position.after.map(unchanged)) {
            made_progress |= found.refusal.is_some() || Some(found.through) > position.after;
            changes.insert(shard, found);
        }
    }
    // A shared watch sends a poll without a wait only after a restart, and all its watchers would wait here.
    if !made_progress && (call.request.shared.is_none() || !call.wait().is_zero()) {
        sleep_until(started + IDLE_POLL_TIME_MIN).await;
    }
    Ok(changes)
}

/// Reads the page of `request`. It covers the first shard, and each other one whose write counter the
/// response's summary reveals.
pub(super) async fn read_page(
    client: &Client,
    request: ScanRequest,
    deadline: Instant,
) -> Result<Response, ClientError> {
    let first = ShardId(request.shards[0]);
    let (gid, page) = scan::fetch_page(client, request, deadline).await?;
    let summary = page.summary.unwrap_or_default();
    // A shard with a locked key reports 0 in place of its counter.
    let known = summary.shards.iter().filter(|it| it.written != 0 || !summary.is_locked);
    let mut versions: BTreeMap<_, _> = known.map(|it| (ShardId(it.shard), it.written)).collect();
    versions.insert(first, page.version);
    let decode = |cursor: Bytes| match ScanCursor::decode(&cursor) {
        Ok(ScanCursor { key }) => Ok(NextPage { cursor, key: key.into() }),
        Err(error) => {
            Err(ClientError::Incompatible { endpoint: format!("group {gid}"), detail: error.to_string() })
        }
    };
    let next = Some(page.cursor).filter(|cursor| !cursor.is_empty()).map(decode).transpose()?;
    let shards = client.registry().shards;
    let covered = page.rows.into_iter().filter(|row| versions.contains_key(&shard_of_key(&row.key, shards)));
    let rows = covered.map(|row| scan::to_scanned_key(gid, row)).collect();
    Ok(Response::Page { versions, rows, next })
}

/// The `Changes` RPC. It fails as a whole if a shard is refused permanently, except with `Compacted`.
///
/// Each response is a run of the retry loop. An attempt reads it from the open stream if that leads to its
/// target, so a stream that fails or falls silent is treated like any other poll.
struct ChangesCall {
    /// Its positions follow the responses so far.
    request: ChangesRequest,
    open: Mutex<Option<OpenStream>>,
}

/// A stream on which a leader of the request's group has announced another response.
struct OpenStream {
    address: Arc<str>,
    responses: Box<Streaming<ChangesResponse>>,
}

impl RetryableRequest for ChangesCall {
    /// The group that responded, and its response.
    type Response = (u64, ChangesResponse);

    fn describe(&self) -> String {
        format!("the watch of shard {}", self.first_shard())
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> AttemptOutcome<Self::Response> {
        let (mut response, open) = match self.send(context, target).await {
            Ok(received) => received,
            Err(failure) => return AttemptOutcome::Failed(failure),
        };
        let refusals = response.shards.iter().filter_map(|shard| shard.refusal.clone());
        let permanent = refusals
            .filter(|refusal| refusal.code() != Code::Compacted)
            .map(classify_reply)
            .find(|outcome| matches!(outcome, AttemptOutcome::Refused { .. }));
        if let Some(refusal) = response.refusal.take().map(classify_reply).or(permanent) {
            return refusal.cast_refusal();
        }
        // Skipping an event of an unknown kind would leave a gap.
        let mut kinds = response.shards.iter().flat_map(|shard| &shard.events).map(|event| event.kind);
        if let Some(kind) = kinds.find(|kind| EventKind::try_from(*kind).is_err()) {
            let detail = format!("it sent an event of the unknown kind {kind}; upgrade this client");
            let failure = EndpointError::unsent(&target.address, EndpointErrorKind::Incompatible, detail);
            return AttemptOutcome::Failed(failure);
        }
        *self.open.lock() = open;
        AttemptOutcome::Done((target.gid, response))
    }
}

impl ChangesCall {
    fn first_shard(&self) -> ShardId {
        ShardId(self.request.positions[0].shard)
    }

    fn wait(&self) -> Duration {
        Duration::from_millis(self.request.wait_ms.into())
    }

    /// Moves the positions past `changes`, and returns whether another response follows.
    fn advance(&mut self, changes: &BTreeMap<ShardId, ShardChanges>) -> bool {
        for position in &mut self.request.positions {
            let through = changes.get(&ShardId(position.shard)).map(|changes| changes.through);
            position.after = position.after.max(through);
        }
        // The leader bounds the size of a stream. A retry must not open another, as the consumer may be away.
        self.request.follow = false;
        self.open.get_mut().is_some() && changes.values().all(|changes| changes.refusal.is_none())
    }

    async fn send(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> Result<(ChangesResponse, Option<OpenStream>), EndpointError> {
        let is_own_group = target.gid == self.request.gid;
        let open = self.open.lock().take().filter(|open| is_own_group && open.address == target.address);
        // Only the known leader is asked to wait, so that the silence of any other replica is noticed early.
        let is_leader = context.topology.leader(target.gid).as_ref() == Some(&target.address);
        let wait = if is_leader { self.wait().min(target.remaining() * 3 / 4) } else { Duration::ZERO };
        if let Some(open) = open {
            return long_poll_to_leader(context, target, wait, open.receive()).await;
        }
        let mut client = context.connections.kv(&target.address)?;
        let follow = self.request.follow && is_own_group && !wait.is_zero();
        let request =
            ChangesRequest { gid: target.gid, wait_ms: to_wait_ms(wait), follow, ..self.request.clone() };
        let call = async {
            let response = client.changes(context.connections.streaming_request(request)).await?;
            let responses = Box::new(response.into_inner());
            OpenStream { address: target.address.clone(), responses }.receive().await
        };
        long_poll_to_leader(context, target, wait, Box::pin(call)).await
    }
}

impl OpenStream {
    /// Returns the next response, and the stream if another follows.
    async fn receive(mut self) -> Result<tonic::Response<(ChangesResponse, Option<Self>)>, Status> {
        let response = self.responses.message().await?;
        let response =
            response.ok_or_else(|| Status::unavailable("the poll ended without its last response"))?;
        if !response.more {
            // Dropping the stream before its end would reset it.
            self.responses.message().await?;
        }
        let open = response.more.then_some(self);
        Ok(tonic::Response::new((response, open)))
    }
}

pub(super) fn to_wait_ms(wait: Duration) -> u32 {
    u32::try_from(wait.as_millis()).unwrap_or(u32::MAX)
}
