//! The gRPC service: finds the replica a request is meant for, and refuses every other request.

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

/// The service `flotilla.raft.v1.RaftService` of one node: all its groups behind one port. Cheap to clone.
#[derive(Clone)]
pub struct RaftServer {
    cluster: ClusterId,
    groups: Arc<RwLock<BTreeMap<ReplicaId, Arc<GroupHandler>>>>,
    /// Whether the last replica has left. What is for all of them ends then: it would keep the server from stopping.
    is_empty: Arc<watch::Sender<bool>>,
}

impl std::fmt::Debug for RaftServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftServer").field("replicas", &self.replicas()).finish_non_exhaustive()
    }
}

impl RaftServer {
    /// A server without groups. Requests from other clusters are refused.
    pub fn new(cluster: ClusterId) -> Self {
        Self { cluster, groups: Arc::default(), is_empty: Arc::default() }
    }

    /// Lets requests reach a group.
    pub fn register<M: StateMachine>(&self, group: &Group<M>) {
        self.groups.write().insert(group.id(), group.handler());
        self.is_empty.send_replace(false);
    }

    /// Refuses requests to a replica from now on.
    pub fn unregister(&self, replica: ReplicaId) {
        let mut groups = self.groups.write();
        groups.remove(&replica);
        self.is_empty.send_replace(groups.is_empty());
    }

    /// The replicas that requests can reach.
    pub fn replicas(&self) -> Vec<ReplicaId> {
        self.groups.read().keys().copied().collect()
    }

    /// The service to add to a server's routes.
    pub fn service(&self) -> RaftServiceServer<Self> {
        RaftServiceServer::new(self.clone())
            .max_decoding_message_size(RAFT_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(RAFT_MESSAGE_BYTES_MAX)
    }

    /// The replica on the route, and who speaks.
    fn find_handler(&self, route: Option<pb::Route>) -> Result<(Arc<GroupHandler>, MemberId), Status> {
        let route = route.ok_or_else(|| Status::invalid_argument("route is missing"))?;
        check_protocol(route.protocol).map_err(Status::failed_precondition)?;
        let route = Route::from(route);
        if route.cluster != self.cluster {
            let message = format!("this is cluster {}, not {}", self.cluster, route.cluster);
            return Err(Status::failed_precondition(message));
        }
        let handler = self.groups.read().get(&route.to).cloned();
        let unknown = || Status::failed_precondition(format!("replica {} is not here", route.to));
        Ok((handler.ok_or_else(unknown)?, route.from))
    }

    /// Who is to hear a heartbeat, and what Raft is told there.
    pub(super) fn route_heartbeat(&self, request: pb::AppendRequest) -> Result<RoutedHeartbeat, Status> {
        let (handler, from) = self.find_handler(request.route)?;
        check_sender(request.vote.as_ref(), from)?;
        let replica = Route::from(request.route.unwrap_or_default()).to;
        let request = convert::append_request_from_pb(request);
        let request = request.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(RoutedHeartbeat { replica, handler, request })
    }

    /// A stream has ended on which a replica heard heartbeats.
    pub(super) fn on_stream_closed(&self, replica: ReplicaId) {
        if let Some(handler) = self.groups.read().get(&replica) {
            handler.on_stream_closed();
        }
    }
}

/// Who is to hear a heartbeat, and what.
pub(super) struct RoutedHeartbeat {
    pub replica: ReplicaId,
    pub handler: Arc<GroupHandler>,
    pub request: AppendEntriesRequest<C>,
}

/// Members vote and lead for themselves only.
fn check_sender(vote: Option<&pb::Vote>, from: MemberId) -> Result<pb::Vote, Status> {
    match vote {
        Some(vote) if vote.member == from.get() => Ok(*vote),
        Some(vote) => {
            Err(Status::permission_denied(format!("member {from} speaks for member {}", vote.member)))
        }
        None => Err(Status::invalid_argument("a vote is missing")),
    }
}

/// How long a stream may be open without saying whom it is for.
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
        // The answer's headers go out at once; who is meant comes with the first message.
        let replies = async move {
            let hello = tokio::time::timeout(HELLO_TIMEOUT, requests.message()).await;
            let hello = hello.map_err(|_| Status::deadline_exceeded("no route in time"))??;
            let (handler, from) = server.find_handler(hello.and_then(|hello| hello.route))?;
            // The stream ends at a request that cannot be read, and the leader starts another.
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
        // The leader tells every member who shall follow it, not only that one.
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
        let first = first.map_err(|_| Status::deadline_exceeded("no begin frame in time"))??;
        let first = first.and_then(|frame| frame.frame);
        let Some(pb::snapshot_frame::Frame::Begin(mut begin)) = first else {
            return Err(Status::invalid_argument("a snapshot starts with its begin frame"));
        };
        let (handler, from) = self.find_handler(begin.route.take())?;
        check_sender(begin.vote.as_ref(), from)?;
        Ok(Response::new(handler.install_snapshot(begin, frames).await?))
    }
}
