//! The Raft gRPC service. Routes each request to its replica, and rejects requests for another cluster, an
//! unknown replica or an incompatible protocol version, and those that a member cannot have sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::tls::{Certificate, Subject};
use flotilla_proto::identity::{Rejection, check_protocol};
use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::raft_service_server::{RaftService, RaftServiceServer};
use flotilla_proto::raft_v1::snapshot_frame::Frame;
use flotilla_types::{ClusterId, MemberId, NodeId, StateMachine};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::appends::receiver::AppendReceiver;
use super::handler::GroupHandler;
use super::leader_check;
use super::peer_client::RAFT_MESSAGE_BYTES_MAX;
use super::validate;
use crate::convert::{self, MalformedError, Route};
use crate::group::Group;
use crate::ids::ReplicaId;
use crate::raft_types::{C, Vote};

/// The `flotilla.raft.v1.RaftService` of one node, which serves all of its groups on one port. Cheap to
/// clone.
#[derive(Clone)]
pub struct RaftServer {
    cluster: ClusterId,
    groups: Arc<RwLock<BTreeMap<ReplicaId, Arc<GroupHandler>>>>,
    /// Set when the last replica is unregistered. This ends the shared streams, which would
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

    /// Validates a route, and returns the recipient and the sender. `certified` is the node that the sender's
    /// certificate names, if it has one.
    fn resolve(&self, route: Option<pb::Route>, certified: Option<NodeId>) -> Result<Recipient, Status> {
        let route = route.ok_or_else(|| Status::invalid_argument("route is missing"))?;
        check_protocol(route.protocol)?;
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
        Ok(Recipient { handler, from: route.from })
    }

    /// Returns `replies`, cut off when the last replica is unregistered.
    fn until_empty<T>(&self, replies: impl Stream<Item = T> + Send + 'static) -> BoxStream<'static, T>
    where
        T: Send + 'static,
    {
        let mut is_empty = self.is_empty.subscribe();
        replies.take_until(async move { drop(is_empty.wait_for(|is_empty| *is_empty).await) }).boxed()
    }
}

/// The receiving end of a stream that carries requests for many replicas.
pub(crate) struct IncomingStream {
    server: RaftServer,
    /// The node that the sender's certificate names, if it has one.
    certified: Option<NodeId>,
    /// The stream is closed unless a request has been routed to a local replica by this time.
    hello_deadline: Instant,
    /// When each replica last got a request on this stream.
    last_request: BTreeMap<ReplicaId, Instant>,
}

impl IncomingStream {
    fn new<T>(server: &RaftServer, request: &Request<T>) -> Result<Self, Status> {
        let certified = certified_node(request)?;
        let hello_deadline = Instant::now() + HELLO_TIMEOUT;
        Ok(Self { server: server.clone(), certified, hello_deadline, last_request: BTreeMap::new() })
    }

    /// Returns the next message, or `None` if the stream has ended or should be closed.
    pub async fn next<T>(&self, messages: &mut Streaming<T>) -> Option<T> {
        match self.last_request.is_empty() {
            true if Instant::now() >= self.hello_deadline => None,
            true => tokio::time::timeout_at(self.hello_deadline, messages.message()).await.ok()?.ok()?,
            false => messages.message().await.ok()?,
        }
    }

    /// Restarts the wait for the first request, of which a part has arrived.
    pub fn extend_hello_deadline(&mut self) {
        self.hello_deadline = Instant::now() + HELLO_TIMEOUT;
    }

    /// Validates and decodes an append, finds its recipient, and stages its SSTs.
    pub fn route_append(
        &mut self,
        request: pb::AppendRequest,
    ) -> Result<(Arc<GroupHandler>, AppendEntriesRequest<C>), Status> {
        let recipient = self.server.resolve(request.route, self.certified)?;
        let mut request = recipient.decode_append(request)?;
        recipient.handler.stage_sideloaded(&mut request);
        Ok((self.served(recipient), request))
    }

    /// Validates a leader check, and returns its recipient and the leader's vote.
    pub fn route_check(&mut self, check: &pb::LeaderCheck) -> Result<(Arc<GroupHandler>, Vote), Status> {
        let recipient = self.server.resolve(check.route, self.certified)?;
        let vote = convert::vote_from_pb(&recipient.check_vote(check.vote)?);
        Ok((self.served(recipient), vote))
    }

    fn served(&mut self, recipient: Recipient) -> Arc<GroupHandler> {
        self.last_request.insert(recipient.handler.replica.id(), Instant::now());
        recipient.handler
    }
}

/// Notifies the replicas that this stream served. A closed stream may mean that their leader's process has
/// died, which triggers the fast failover check.
impl Drop for IncomingStream {
    fn drop(&mut self) {
        let groups = self.server.groups.read();
        let recent = self.last_request.iter().filter(|(_, at)| at.elapsed() <= RECENT_REQUEST_AGE_MAX);
        recent.filter_map(|(replica, _)| groups.get(replica)).for_each(|handler| handler.on_stream_closed());
    }
}

/// The replica that a request is for, and the member that claims to have sent it.
struct Recipient {
    handler: Arc<GroupHandler>,
    from: MemberId,
}

impl Recipient {
    /// Checks that the request's vote names its sender and has a possible term. A member may campaign or lead
    /// only on its own behalf.
    fn check_vote(&self, vote: Option<pb::Vote>) -> Result<pb::Vote, Status> {
        let vote = vote.ok_or_else(|| Status::invalid_argument("the request has no vote"))?;
        if vote.member != self.from.get() {
            return Err(denied(format!(
                "member {} named member {} in its vote; a member may only name itself as leader or candidate",
                self.from, vote.member
            )));
        }
        validate::check_term(vote.term, &*self.handler.peers.clock).map_err(|error| self.reject(&error))?;
        Ok(vote)
    }

    fn decode_append(&self, request: pb::AppendRequest) -> Result<AppendEntriesRequest<C>, Status> {
        self.check_vote(request.vote)?;
        self.handler.peers.quorum.set_leader_isolated(request.no_quorum);
        let request = convert::append_request_from_pb(request).map_err(|error| self.reject(&error))?;
        validate::check_append(&request, &*self.handler.replica).map_err(|error| self.reject(&error))?;
        Ok(request)
    }

    /// Logs a malformed message and returns the reply to it. The node's log limits the rate of these lines.
    fn reject(&self, error: &MalformedError) -> Status {
        let replica = self.handler.replica.id();
        tracing::warn!(%replica, sender = %self.from, %error, "rejected a Raft message");
        Status::invalid_argument(error.to_string())
    }
}

/// Returns the node that the caller's certificate names, or `None` on a connection without TLS.
fn certified_node<T>(request: &Request<T>) -> Result<Option<NodeId>, Status> {
    match request.extensions().get::<Certificate>().map(|certificate| &certificate.subject) {
        None => Ok(None),
        Some(Subject::Node(node)) => Ok(Some(NodeId(*node))),
        Some(Subject::User(_)) => Err(denied("Raft requires a node's certificate")),
    }
}

fn denied(message: impl Into<String>) -> Status {
    Rejection::Denied.mark(Status::permission_denied(message))
}

/// Checks that `member` is on the node `certified`. A member that the replica does not know passes, because a
/// new or lagging replica learns the membership from exactly such a leader.
fn check_node(handler: &GroupHandler, member: MemberId, certified: NodeId) -> Result<(), Status> {
    let metrics = handler.raft.metrics();
    let node =
        metrics.borrow_watched().membership_config.membership().get_node(&member).map(|peer| peer.node);
    match node {
        Some(node) if node != certified => Err(denied(format!(
            "member {member} is on node {node}, but the sender's certificate is that of node {certified}"
        ))),
        _ => Ok(()),
    }
}

/// How long a new stream may stay open without sending a route.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// When a stream closes, only replicas that got a request on it this recently are notified. The others follow
/// a leader on another node by now, or get its heartbeats on another stream.
const RECENT_REQUEST_AGE_MAX: Duration = Duration::from_secs(1);

type Replies<T> = BoxStream<'static, Result<T, Status>>;

#[tonic::async_trait]
impl RaftService for RaftServer {
    type StreamAppendsStream = Replies<pb::AppendReplies>;
    type CheckLeadersStream = Replies<pb::LeaderCheckReplies>;

    async fn stream_appends(
        &self,
        request: Request<Streaming<pb::Appends>>,
    ) -> Result<Response<Self::StreamAppendsStream>, Status> {
        let receiver = AppendReceiver::new(IncomingStream::new(self, &request)?, request.into_inner());
        Ok(Response::new(self.until_empty(receiver.replies())))
    }

    async fn check_leaders(
        &self,
        request: Request<Streaming<pb::LeaderChecks>>,
    ) -> Result<Response<Self::CheckLeadersStream>, Status> {
        let incoming = IncomingStream::new(self, &request)?;
        Ok(Response::new(self.until_empty(leader_check::receiver::replies(incoming, request.into_inner()))))
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Result<Response<pb::VoteReply>, Status> {
        let recipient = self.resolve(request.get_ref().route, certified_node(&request)?)?;
        let request = request.into_inner();
        let vote = convert::vote_from_pb(&recipient.check_vote(request.vote)?);
        let mut rpc = VoteRequest::new(vote, request.last_log_id.as_ref().map(convert::log_id_from_pb));
        // The message does not name the leader that hands over. A candidate can win only in a later term than
        // the recipient's, so it is the recipient's leader or a successor, and either ends that one's lease.
        let own_vote = recipient.handler.peers.log.bounds().vote;
        rpc.leadership_transfer_from = own_vote.filter(|_| request.leadership_transfer);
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
        let first = first.map_err(|_| {
            Status::deadline_exceeded(format!(
                "the leader began to send a snapshot, but its list of files did not arrive within \
                 {HELLO_TIMEOUT:?}; the leader will retry, so check the network only if this repeats"
            ))
        })??;
        let first = first.and_then(|frame| frame.frame);
        let is_query = matches!(first, Some(Frame::Query(_)));
        let Some(Frame::Begin(mut begin) | Frame::Query(mut begin)) = first else {
            return Err(Status::invalid_argument("a snapshot must start with a begin frame"));
        };
        let recipient = self.resolve(begin.route.take(), certified)?;
        let vote = recipient.check_vote(begin.vote)?;
        validate::check_snapshot(&vote, &begin).map_err(|error| recipient.reject(&error))?;
        if is_query {
            return Ok(Response::new(recipient.handler.query_snapshot(&begin)));
        }
        Ok(Response::new(recipient.handler.install_snapshot(begin, frames).await?))
    }
}
