//! The Raft gRPC service. Routes each request to its replica, and rejects requests for another cluster, an
//! unknown replica or an incompatible protocol version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::identity::check_protocol;
use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::raft_service_server::{RaftService, RaftServiceServer};
use flotilla_types::{ClusterId, MemberId, StateMachine};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use parking_lot::RwLock;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming};

use super::handler::GroupHandler;
use super::peer_client::RAFT_MESSAGE_BYTES_MAX;
use crate::convert::{self, Route};
use crate::group::Group;
use crate::ids::ReplicaId;
use crate::raft_types::C;
use crate::transport::coalesced_heartbeat::receiver::HeartbeatReceiver;

/// The `flotilla.raft.v1.RaftService` of one node, which serves all of its groups on one port. Cheap to
/// clone.
#[derive(Clone)]
pub struct RaftServer {
    cluster: ClusterId,
    groups: Arc<RwLock<BTreeMap<ReplicaId, Arc<GroupHandler>>>>,
    /// Set when the last replica is unregistered. This ends the shared heartbeat streams, which would
    /// otherwise block the server's graceful shutdown.
    is_empty: Arc<watch::Sender<bool>>,
}

impl std::fmt::Debug for RaftServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftServer").field("replicas", &self.replicas()).finish_non_exhaustive()
    }
}

impl RaftServer {
    /// Creates a server with no replicas. It rejects requests from any cluster other than `cluster`.
    pub fn new(cluster: ClusterId) -> Self {
        Self { cluster, groups: Arc::default(), is_empty: Arc::default() }
    }

    /// Starts routing requests to `group`.
    pub fn register<M: StateMachine>(&self, group: &Group<M>) {
        self.groups.write().insert(group.id(), group.handler());
        self.is_empty.send_replace(false);
    }

    /// Stops routing new requests to `replica`.
    pub fn unregister(&self, replica: ReplicaId) {
        let mut groups = self.groups.write();
        groups.remove(&replica);
        self.is_empty.send_replace(groups.is_empty());
    }

    /// Returns the registered replicas.
    pub fn replicas(&self) -> Vec<ReplicaId> {
        self.groups.read().keys().copied().collect()
    }

    /// Returns the tonic service to add to the node's gRPC server.
    pub fn service(&self) -> RaftServiceServer<Self> {
        RaftServiceServer::new(self.clone())
            .max_decoding_message_size(RAFT_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(RAFT_MESSAGE_BYTES_MAX)
    }

    /// Validates a route, and returns the recipient's handler and the sender's member id.
    fn find_handler(&self, route: Option<pb::Route>) -> Result<(Arc<GroupHandler>, MemberId), Status> {
        let route = route.ok_or_else(|| Status::invalid_argument("route is missing"))?;
        check_protocol(route.protocol).map_err(Status::failed_precondition)?;
        let route = Route::from(route);
        if route.cluster != self.cluster {
            let message = format!("this node belongs to cluster {}, not {}", self.cluster, route.cluster);
            return Err(Status::failed_precondition(message));
        }
        let handler = self.groups.read().get(&route.to).cloned();
        let unknown = || Status::failed_precondition(format!("replica {} is not on this node", route.to));
        let handler = handler.ok_or_else(unknown)?;
        if route.from < handler.first_member {
            let message = format!("a recovery has removed member {} from the group", route.from);
            return Err(Status::failed_precondition(message));
        }
        Ok((handler, route.from))
    }

    /// Validates and decodes a heartbeat, and finds its recipient.
    pub(super) fn route_heartbeat(&self, request: pb::AppendRequest) -> Result<RoutedHeartbeat, Status> {
        let (handler, from) = self.find_handler(request.route)?;
        check_sender(request.vote.as_ref(), from)?;
        let replica = Route::from(request.route.unwrap_or_default()).to;
        let request = convert::append_request_from_pb(request);
        let request = request.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(RoutedHeartbeat { replica, handler, request })
    }

    /// Notifies `replica` that a heartbeat stream which served it has closed.
    pub(super) fn on_stream_closed(&self, replica: ReplicaId) {
        if let Some(handler) = self.groups.read().get(&replica) {
            handler.on_stream_closed();
        }
    }
}

/// A validated heartbeat and its recipient.
pub(super) struct RoutedHeartbeat {
    pub replica: ReplicaId,
    pub handler: Arc<GroupHandler>,
    pub request: AppendEntriesRequest<C>,
}

/// Checks that the request's vote names its sender. A member may campaign or lead only on its own behalf.
fn check_sender(vote: Option<&pb::Vote>, from: MemberId) -> Result<pb::Vote, Status> {
    match vote {
        Some(vote) if vote.member == from.get() => Ok(*vote),
        Some(vote) => Err(Status::permission_denied(format!(
            "member {from} named member {} in its vote; a member may only name itself as leader or candidate",
            vote.member
        ))),
        None => Err(Status::invalid_argument("the request has no vote")),
    }
}

/// How long a new stream may stay open without sending a route.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

type AppendReplies = BoxStream<'static, Result<pb::AppendReply, Status>>;
type HeartbeatReplies = BoxStream<'static, Result<pb::HeartbeatReplies, Status>>;

#[tonic::async_trait]
impl RaftService for RaftServer {
    type StreamAppendStream = AppendReplies;
    type StreamHeartbeatsStream = HeartbeatReplies;

    async fn stream_append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> Result<Response<AppendReplies>, Status> {
        let server = self.clone();
        let mut requests = request.into_inner();
        // Return the response headers at once. The route arrives in the first message.
        let replies = async move {
            let hello = tokio::time::timeout(HELLO_TIMEOUT, requests.message()).await;
            let hello = hello.map_err(|_| Status::deadline_exceeded("timed out waiting for the route"))??;
            let (handler, from) = server.find_handler(hello.and_then(|hello| hello.route))?;
            // An invalid request ends the stream, and the leader opens a new one.
            let requests =
                stream::unfold((requests, handler.clone()), move |(mut requests, handler)| async move {
                    let mut request = requests.message().await.ok()??;
                    check_sender(request.vote.as_ref(), from).ok()?;
                    handler.stage_ssts(&mut request);
                    Some((convert::append_request_from_pb(request).ok()?, (requests, handler)))
                });
            Ok::<_, Status>(handler.stream_append(requests.boxed()))
        };
        Ok(Response::new(stream::once(replies).try_flatten().boxed()))
    }

    async fn stream_heartbeats(
        &self,
        request: Request<Streaming<pb::Heartbeats>>,
    ) -> Result<Response<HeartbeatReplies>, Status> {
        let replies = HeartbeatReceiver::new(self.clone(), request.into_inner()).replies();
        let mut is_empty = self.is_empty.subscribe();
        let end = async move { drop(is_empty.wait_for(|is_empty| *is_empty).await) };
        Ok(Response::new(replies.take_until(end).boxed()))
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteReply>, Status> {
        let request = request.into_inner();
        let (handler, from) = self.find_handler(request.route)?;
        let vote = convert::vote_from_pb(&check_sender(request.vote.as_ref(), from)?);
        let mut rpc = VoteRequest::new(vote, request.last_log_id.as_ref().map(convert::log_id_from_pb));
        rpc.leadership_transfer = request.leadership_transfer;
        Ok(Response::new(handler.vote(rpc, request.pre_vote).await?))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderReply>, Status> {
        let request = request.into_inner();
        let (handler, from) = self.find_handler(request.route)?;
        let leader = convert::vote_from_pb(&check_sender(request.from_leader.as_ref(), from)?);
        // The leader broadcasts a transfer to all members, so the target may differ from the recipient.
        let target = MemberId(request.to_leader);
        let last = request.last_log_id.as_ref().map(convert::log_id_from_pb);
        let rpc = TransferLeaderRequest::new(leader, target, last);
        Ok(Response::new(handler.transfer_leader(rpc).await?))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotFrame>>,
    ) -> Result<Response<pb::SnapshotReply>, Status> {
        let mut frames = request.into_inner();
        let first = tokio::time::timeout(HELLO_TIMEOUT, frames.message()).await;
        let first =
            first.map_err(|_| Status::deadline_exceeded("timed out waiting for the begin frame"))??;
        let first = first.and_then(|frame| frame.frame);
        let Some(pb::snapshot_frame::Frame::Begin(mut begin)) = first else {
            return Err(Status::invalid_argument("a snapshot must start with a begin frame"));
        };
        let (handler, from) = self.find_handler(begin.route.take())?;
        check_sender(begin.vote.as_ref(), from)?;
        Ok(Response::new(handler.install_snapshot(begin, frames).await?))
    }
}
