//! The Raft gRPC service. Routes each request to its replica, and rejects requests for another cluster, an
//! unknown replica or an incompatible protocol version, and those that a member cannot have sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::tls::{Certificate, Subject};
use flotilla_proto::identity::check_protocol;
use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::raft_service_server::{RaftService, RaftServiceServer};
use flotilla_types::{ClusterId, MemberId, NodeId, StateMachine};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::handler::GroupHandler;
use super::peer_client::RAFT_MESSAGE_BYTES_MAX;
use super::validate;
use crate::convert::{self, MalformedError, Route};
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
    /// When a rejected message was last logged.
    warned_at: Arc<Mutex<Option<Instant>>>,
}

impl std::fmt::Debug for RaftServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftServer").field("replicas", &self.replicas()).finish_non_exhaustive()
    }
}

impl RaftServer {
    /// Creates a server with no replicas. It rejects requests from any cluster other than `cluster`.
    pub fn new(cluster: ClusterId) -> Self {
        Self { cluster, groups: Arc::default(), is_empty: Arc::default(), warned_at: Arc::default() }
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

    /// Validates a route, and returns the recipient and the sender. `certified` is the node that the sender's
    /// certificate names, if it has one.
    fn resolve(&self, route: Option<pb::Route>, certified: Option<NodeId>) -> Result<Recipient, Status> {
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
        if let Some(certified) = certified {
            check_node(&handler, route.from, certified)?;
        }
        Ok(Recipient { handler, from: route.from, warned_at: self.warned_at.clone() })
    }

    /// Validates and decodes a heartbeat, and finds its recipient.
    pub(super) fn route_heartbeat(
        &self,
        request: pb::AppendRequest,
        certified: Option<NodeId>,
    ) -> Result<RoutedHeartbeat, Status> {
        let recipient = self.resolve(request.route, certified)?;
        let request = recipient.decode_append(request)?;
        Ok(RoutedHeartbeat { replica: recipient.handler.replica.id(), handler: recipient.handler, request })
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

/// The replica that a request is for, and the member that claims to have sent it.
struct Recipient {
    handler: Arc<GroupHandler>,
    from: MemberId,
    warned_at: Arc<Mutex<Option<Instant>>>,
}

impl Recipient {
    /// Checks that the request's vote names its sender and has a possible term. A member may campaign or lead
    /// only on its own behalf.
    fn check_vote(&self, vote: Option<pb::Vote>) -> Result<pb::Vote, Status> {
        let vote = vote.ok_or_else(|| Status::invalid_argument("the request has no vote"))?;
        if vote.member != self.from.get() {
            return Err(Status::permission_denied(format!(
                "member {} named member {} in its vote; a member may only name itself as leader or candidate",
                self.from, vote.member
            )));
        }
        validate::check_term(vote.term, &*self.handler.clock).map_err(|error| self.reject(&error))?;
        Ok(vote)
    }

    fn decode_append(&self, request: pb::AppendRequest) -> Result<AppendEntriesRequest<C>, Status> {
        self.check_vote(request.vote)?;
        self.handler.quorum.on_leader_request(request.no_quorum);
        let request = convert::append_request_from_pb(request).map_err(|error| self.reject(&error))?;
        validate::check_append(&request, &*self.handler.replica).map_err(|error| self.reject(&error))?;
        Ok(request)
    }

    /// Logs a malformed message, at a limited rate, and returns the reply to it.
    fn reject(&self, error: &MalformedError) -> Status {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            *warned_at = Some(Instant::now());
            let (replica, sender) = (self.handler.replica.id(), self.from);
            tracing::warn!(%replica, %sender, %error, "rejected a Raft message");
        }
        Status::invalid_argument(error.to_string())
    }
}

/// Returns the node that the caller's certificate names, or `None` on a connection without TLS.
fn certified_node<T>(request: &Request<T>) -> Result<Option<NodeId>, Status> {
    match request.extensions().get::<Certificate>().map(|certificate| &certificate.subject) {
        None => Ok(None),
        Some(Subject::Node(node)) => Ok(Some(NodeId(*node))),
        Some(Subject::User(_)) => Err(Status::permission_denied("Raft requires a node's certificate")),
    }
}

/// Checks that `member` is on the node `certified`. A member that the replica does not know passes, because a
/// new or lagging replica learns the membership from exactly such a leader.
fn check_node(handler: &GroupHandler, member: MemberId, certified: NodeId) -> Result<(), Status> {
    let metrics = handler.raft.metrics();
    let node =
        metrics.borrow_watched().membership_config.membership().get_node(&member).map(|peer| peer.node);
    match node {
        Some(node) if node != certified => Err(Status::permission_denied(format!(
            "member {member} is on node {node}, but the sender's certificate is that of node {certified}"
        ))),
        _ => Ok(()),
    }
}

/// The minimum interval between warnings about rejected messages.
const WARN_INTERVAL: Duration = Duration::from_secs(10);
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
        let (server, certified) = (self.clone(), certified_node(&request)?);
        let mut requests = request.into_inner();
        // Return the response headers at once. The route arrives in the first message.
        let replies = async move {
            let hello = tokio::time::timeout(HELLO_TIMEOUT, requests.message()).await;
            let hello = hello.map_err(|_| Status::deadline_exceeded("timed out waiting for the route"))??;
            let recipient = server.resolve(hello.and_then(|hello| hello.route), certified)?;
            let handler = recipient.handler.clone();
            // An invalid request ends the stream, and the leader opens a new one.
            let requests = stream::unfold((requests, recipient), |(mut requests, recipient)| async move {
                let mut request = recipient.decode_append(requests.message().await.ok()??).ok()?;
                recipient.handler.stage_ssts(&mut request);
                Some((request, (requests, recipient)))
            });
            Ok::<_, Status>(handler.stream_append(requests.boxed()))
        };
        Ok(Response::new(stream::once(replies).try_flatten().boxed()))
    }

    async fn stream_heartbeats(
        &self,
        request: Request<Streaming<pb::Heartbeats>>,
    ) -> Result<Response<HeartbeatReplies>, Status> {
        let certified = certified_node(&request)?;
        let replies = HeartbeatReceiver::new(self.clone(), certified, request.into_inner()).replies();
        let mut is_empty = self.is_empty.subscribe();
        let end = async move { drop(is_empty.wait_for(|is_empty| *is_empty).await) };
        Ok(Response::new(replies.take_until(end).boxed()))
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteReply>, Status> {
        let recipient = self.resolve(request.get_ref().route, certified_node(&request)?)?;
        let request = request.into_inner();
        let vote = convert::vote_from_pb(&recipient.check_vote(request.vote)?);
        let mut rpc = VoteRequest::new(vote, request.last_log_id.as_ref().map(convert::log_id_from_pb));
        rpc.leadership_transfer = request.leadership_transfer;
        Ok(Response::new(recipient.handler.vote(rpc, request.pre_vote).await?))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderReply>, Status> {
        let recipient = self.resolve(request.get_ref().route, certified_node(&request)?)?;
        let request = request.into_inner();
        let leader = convert::vote_from_pb(&recipient.check_vote(request.from_leader)?);
        // The leader broadcasts a transfer to all members, so the target may differ from the recipient.
        let target = MemberId(request.to_leader);
        let last = request.last_log_id.as_ref().map(convert::log_id_from_pb);
        let rpc = TransferLeaderRequest::new(leader, target, last);
        Ok(Response::new(recipient.handler.transfer_leader(rpc).await?))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotFrame>>,
    ) -> Result<Response<pb::SnapshotReply>, Status> {
        let certified = certified_node(&request)?;
        let mut frames = request.into_inner();
        let first = tokio::time::timeout(HELLO_TIMEOUT, frames.message()).await;
        let first =
            first.map_err(|_| Status::deadline_exceeded("timed out waiting for the begin frame"))??;
        let first = first.and_then(|frame| frame.frame);
        let Some(pb::snapshot_frame::Frame::Begin(mut begin)) = first else {
            return Err(Status::invalid_argument("a snapshot must start with a begin frame"));
        };
        let recipient = self.resolve(begin.route.take(), certified)?;
        let vote = recipient.check_vote(begin.vote)?;
        validate::check_snapshot(&vote, &begin).map_err(|error| recipient.reject(&error))?;
        Ok(Response::new(recipient.handler.install_snapshot(begin, frames).await?))
    }
}
