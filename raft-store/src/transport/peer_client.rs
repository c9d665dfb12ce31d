//! openraft's network client: the RPCs from one member to another.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_env::Spawner;
use flotilla_env::connections::{NODE_METADATA, with_metadata};
use flotilla_env::failpoints::Failpoints;
use flotilla_env::net::{ConnectionClass, GrpcService, Network};
use flotilla_proto::identity::CLUSTER_METADATA;
use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::raft_service_client::RaftServiceClient;
use flotilla_types::{ClusterId, MemberId, NodeId};
use futures::Stream;
use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{RPCTypes, RaftMetrics};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::appends::sender::{AppendSenders, send_heartbeat};
use super::clock_skew::PeerClocks;
use super::leader_check::sender::CheckSenders;
use super::link_probe::LinkProbes;
use super::read_index_acks::{ReadIndexAcks, accepts_leader};
use super::round_trips::RoundTrips;
use super::snapshot_progress::SnapshotProgress;
use super::validate;
use crate::convert::{self, Route};
use crate::group::commit_delay::CommitDelay;
use crate::group::disk_space::PeerDisks;
use crate::group::hibernation::{HibernatingGroups, Hibernation};
use crate::group::options::RaftTimings;
use crate::group::progress::Progress;
use crate::group::quorum::QuorumTracker;
use crate::ids::{Peer, ReplicaId};
use crate::log::replica_log::ReplicaLog;
use crate::raft_types::{C, LogId, Vote};
use crate::state::snapshot::SnapshotHandle;
use flotilla_resources::RateLimiter;

/// The maximum size of a Raft message. It must fit a full log entry plus the largest command and framing
/// overhead.
pub(crate) const RAFT_MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The most large appends in flight to one node that is catching up. Each has about a megabyte.
const CATCH_UP_APPENDS_MAX: usize = 12;

pub(crate) type RaftClient = RaftServiceClient<GrpcService>;

/// The latest known address of each node. It overrides the address in the Raft membership, which can be
/// changed only with a quorum.
pub(crate) type NodeAddresses = RwLock<BTreeMap<NodeId, String>>;

/// The streams that all groups of a node share.
#[derive(Default)]
pub(crate) struct PeerStreams {
    pub appends: AppendSenders,
    pub checks: CheckSenders,
    pub probes: LinkProbes,
    catch_up_permits: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl PeerStreams {
    /// Returns the permits for large appends to the members on `node` that are catching up.
    pub fn catch_up_permits(&self, node: NodeId) -> Arc<Semaphore> {
        let mut permits = self.catch_up_permits.lock();
        permits.entry(node).or_insert_with(|| Arc::new(Semaphore::new(CATCH_UP_APPENDS_MAX))).clone()
    }
}

/// The factory of one replica's [`PeerClient`]s, and a handle to the state that they share.
#[derive(Clone)]
pub(crate) struct PeerClients(pub Arc<PeerState>);

impl std::ops::Deref for PeerClients {
    type Target = PeerState;

    fn deref(&self) -> &PeerState {
        &self.0
    }
}

/// What one replica needs to reach the other members, and what it has learned from their replies.
pub(crate) struct PeerState {
    pub network: Arc<dyn Network>,
    pub cluster: ClusterId,
    pub local: ReplicaId,
    pub log: Arc<ReplicaLog>,
    /// Cancelled when the group shuts down, so that no stream keeps Raft or the server from stopping.
    pub stop: CancellationToken,
    /// Set once openraft has started.
    pub metrics: OnceLock<WatchReceiverOf<C, RaftMetrics<C>>>,
    pub timings: RaftTimings,
    /// The origin of the node-wide heartbeat ticks.
    pub heartbeat_origin: Instant,
    /// Consulted for each new stream and RPC.
    pub addresses: Arc<NodeAddresses>,
    /// The node-wide rate limit for outgoing snapshots.
    pub snapshot_limiter: RateLimiter,
    /// The tasks of these streams run on `spawner`, which belongs to the node, so they outlive this replica.
    pub streams: Arc<PeerStreams>,
    pub spawner: Spawner,
    /// This node's wall clock. It bounds the terms in messages, and replies report it for the skew check.
    pub clock: Arc<dyn flotilla_env::Clock>,
    pub random: Arc<dyn flotilla_env::Random>,
    pub clocks: Arc<PeerClocks>,
    pub round_trips: RoundTrips,
    pub disks: Arc<PeerDisks>,
    pub read_index_acks: Arc<ReadIndexAcks>,
    pub quorum: Arc<QuorumTracker>,
    pub snapshot_progress: Arc<SnapshotProgress>,
    /// The voters that have lost acknowledged entries and that this leader cannot remove.
    pub reverted_voters: parking_lot::Mutex<Vec<MemberId>>,
    pub progress: Progress,
    pub commit_delay: CommitDelay,
    pub hibernation: Hibernation,
    pub hibernating_groups: Arc<HibernatingGroups>,
    pub faults: Failpoints,
}

impl PeerClients {
    pub fn client_for(&self, target: MemberId, peer: &Peer, traffic: Traffic) -> PeerClient {
        let peers = self.clone();
        let peer = peer.clone();
        PeerClient { peers, target, peer, traffic, backoff: Duration::ZERO, acknowledged: None }
    }

    /// Returns the peer's latest known address, falling back to the one in the Raft membership.
    pub fn address_of(&self, peer: &Peer) -> String {
        self.addresses.read().get(&peer.node).unwrap_or(&peer.address).clone()
    }

    /// Returns whether `member` is known to vote in this replica's latest membership.
    pub fn is_voter(&self, member: MemberId) -> bool {
        let metrics = self.metrics.get().map(WatchReceiver::borrow_watched);
        metrics.is_some_and(|metrics| metrics.membership_config.voter_ids().any(|voter| voter == member))
    }

    pub fn route_to(&self, member: MemberId) -> Route {
        Route { cluster: self.cluster, to: ReplicaId { member, ..self.local }, from: self.local.member }
    }
}

impl RaftNetworkFactory<C> for PeerClients {
    type Network = PeerClient;

    async fn new_client(&mut self, target: MemberId, node: &Peer) -> PeerClient {
        // openraft also replaces the client when the member's address changes, and keeps its match index.
        let acknowledged =
            self.metrics.get().and_then(|it| *it.borrow_watched().replication.as_ref()?.get(&target)?);
        PeerClient { acknowledged, ..self.client_for(target, node, Traffic::Entries) }
    }

    async fn new_heartbeat_client(&mut self, target: MemberId, node: &Peer) -> PeerClient {
        self.client_for(target, node, Traffic::Control)
    }
}

/// What a [`PeerClient`] sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Traffic {
    /// Log entries, which it pipelines.
    Entries,
    /// Heartbeats and other small requests, one at a time.
    Control,
}

/// The phase of an election that a request belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum VoteKind {
    /// Asks whether the member would grant its vote, and changes nothing.
    PreVote,
    /// Asks for the vote.
    Vote,
}

/// What a member says about its own progress in a vote reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberProgress {
    /// The number of entries in its log that it has not applied yet.
    pub unapplied: u64,
    pub is_stalled: bool,
    /// See [`Progress::recent_delay`].
    pub recent_delay: Duration,
}

/// The RPC client for one other member of the group.
pub(crate) struct PeerClient {
    pub peers: PeerClients,
    pub target: MemberId,
    pub peer: Peer,
    traffic: Traffic,
    /// The delay before the next replication pipeline. It doubles with each pipeline that gets no reply, and
    /// unlike openraft's own backoff it ends when the member answers a heartbeat.
    pub backoff: Duration,
    /// The last entry that the member has acknowledged to this leader. openraft creates a new client for each
    /// term, and when the member is added again.
    pub acknowledged: Option<LogId>,
}

impl PeerClient {
    pub fn address(&self) -> String {
        self.peers.address_of(&self.peer)
    }

    pub fn client(&self, class: ConnectionClass) -> Result<RaftClient, Unreachable<C>> {
        self.client_at(&self.address(), class)
    }

    pub fn client_at(&self, address: &str, class: ConnectionClass) -> Result<RaftClient, Unreachable<C>> {
        let service = self.peers.network.connect(address, class);
        let service = service.map_err(|error| Unreachable::new(&error))?;
        // The wrong node must refuse a stream when it is opened, or the stream would stay on that node.
        let service = with_metadata(service, NODE_METADATA, &self.peer.node.to_string());
        let service = with_metadata(service, CLUSTER_METADATA, &self.peers.cluster.to_string());
        let client = RaftServiceClient::new(service);
        Ok(client
            .max_decoding_message_size(RAFT_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(RAFT_MESSAGE_BYTES_MAX))
    }

    pub fn route(&self) -> Route {
        self.peers.route_to(self.target)
    }

    /// Encodes an append or a heartbeat that is about to be sent.
    pub fn append_request(&self, request: &AppendEntriesRequest<C>) -> pb::AppendRequest {
        self.peers.read_index_acks.on_commit_sent(request.leader_commit);
        let no_quorum = self.peers.quorum.missing_for().is_some();
        pb::AppendRequest { no_quorum, ..convert::append_request_to_pb(request, Some(self.route())) }
    }

    /// Records what the reply to a request sent at `sent_at` says about the member, and decodes it.
    pub fn read_append_reply(
        &self,
        reply: pb::AppendReply,
        sent_at: Instant,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        self.peers.clocks.record(self.target, reply.clock_ms, sent_at);
        self.peers.quorum.on_answer(self.target);
        self.peers.disks.record(self.target, reply.disk_pressure());
        validate::check_append_reply(&reply, &*self.peers.clock).map_err(network_error)?;
        convert::append_reply_from_pb(reply).map_err(network_error)
    }

    pub fn timeout_error(&self, action: RPCTypes, timeout: Duration) -> Timeout<C> {
        Timeout { action, id: self.peers.local.member, target: self.target, timeout }
    }

    async fn call<T>(
        &self,
        action: RPCTypes,
        timeout: Duration,
        call: BoxFuture<'static, Result<tonic::Response<T>, Status>>,
    ) -> Result<T, RPCError<C>> {
        match tokio::time::timeout(timeout, call).await {
            Ok(result) => Ok(result.map_err(|status| rpc_error(&status))?.into_inner()),
            Err(_) => Err(self.timeout_error(action, timeout).into()),
        }
    }

    fn vote_request(&self, rpc: &VoteRequest<C>, kind: VoteKind) -> pb::VoteRequest {
        pb::VoteRequest {
            route: Some(self.route().into()),
            vote: Some(convert::vote_to_pb(&rpc.vote)),
            last_log_id: rpc.last_log_id.as_ref().map(convert::log_id_to_pb),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            pre_vote: kind == VoteKind::PreVote,
        }
    }

    /// Queries the member's last log id without changing its state.
    pub async fn query_last_log_id(&self, term: u64, timeout: Duration) -> Result<Option<LogId>, Status> {
        // A pre-vote has no side effects, and its reply carries the last log id whether or not it is granted.
        let rpc = VoteRequest::<C>::new(Vote::new(term, self.peers.local.member), None);
        let request = self.vote_request(&rpc, VoteKind::PreVote);
        let client = self.client(ConnectionClass::Heartbeat);
        let mut client = client.map_err(|error| Status::unavailable(error.to_string()))?;
        let call: BoxFuture<'static, _> = Box::pin(async move { client.vote(request).await });
        let result = tokio::time::timeout(timeout, call).await;
        let result = result.map_err(|_| Status::deadline_exceeded("the last log id query timed out"))?;
        Ok(result?.into_inner().last_log_id.as_ref().map(convert::log_id_from_pb))
    }

    /// Asks for the member's vote, last log id and progress. It sends a pre-vote, which changes no state on
    /// the member, and whose reply has all of these whether or not it is granted.
    pub async fn query_state(&self, term: u64) -> Result<(VoteResponse<C>, MemberProgress), RPCError<C>> {
        let rpc = VoteRequest::new(Vote::new(term, self.peers.local.member), None);
        self.request_vote(rpc, VoteKind::PreVote).await
    }

    /// Sends a vote or pre-vote request. Returns the response and the member's progress.
    async fn request_vote(
        &self,
        rpc: VoteRequest<C>,
        kind: VoteKind,
    ) -> Result<(VoteResponse<C>, MemberProgress), RPCError<C>> {
        let request = self.vote_request(&rpc, kind);
        let sent_at = Instant::now();
        self.peers.quorum.on_request(self.target, sent_at);
        let mut client = self.client(ConnectionClass::Heartbeat)?;
        let timeout = Duration::from_millis(self.peers.timings.election_ms_max);
        let reply =
            self.call(RPCTypes::Vote, timeout, Box::pin(async move { client.vote(request).await })).await?;
        self.peers.quorum.on_answer(self.target);
        // Sample clocks during the election, so that the new leader can timestamp its first commands without
        // waiting for append replies.
        self.peers.clocks.record(self.target, reply.clock_ms, sent_at);
        let vote = reply.vote.ok_or_else(|| network_error("a vote reply without a vote"))?;
        validate::check_term(vote.term, &*self.peers.clock).map_err(network_error)?;
        let last = reply.last_log_id.as_ref().map(convert::log_id_from_pb);
        let recent_delay = Duration::from_millis(reply.recent_delay_ms);
        let progress = MemberProgress { unapplied: reply.unapplied, is_stalled: reply.stalled, recent_delay };
        Ok((VoteResponse::new(convert::vote_from_pb(&vote), last, reply.granted), progress))
    }
}

/// Converts a gRPC status to an openraft error. openraft backs off after `Unreachable`.
pub(crate) fn rpc_error(status: &Status) -> RPCError<C> {
    match status.code() {
        Code::Unavailable | Code::Unknown | Code::FailedPrecondition | Code::Unimplemented => {
            RPCError::Unreachable(Unreachable::from_string(status_text(status)))
        }
        _ => RPCError::Network(NetworkError::from_string(status_text(status))),
    }
}

fn status_text(status: &Status) -> String {
    let cause = std::error::Error::source(status).map(crate::error::error_chain);
    format!("{}: {} {}", status.code(), status.message(), cause.unwrap_or_default())
}

pub(crate) fn network_error(message: impl ToString) -> RPCError<C> {
    RPCError::Network(NetworkError::from_string(message))
}

impl RaftNetworkV2<C> for PeerClient {
    type SnapshotData = SnapshotHandle;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        // openraft sends no other heartbeat to the member until this one has ended.
        let timeout = option.hard_ttl();
        let timeout_error = self.timeout_error(RPCTypes::AppendEntries, timeout);
        let term = rpc.vote.leader_id.term;
        let sequence = self.peers.read_index_acks.next_sequence();
        let sent_at = Instant::now();
        let request = self.append_request(&rpc);
        self.peers.quorum.on_request(self.target, sent_at);
        let reply = tokio::time::timeout(timeout, Box::pin(send_heartbeat(self, &request))).await;
        let reply = reply.map_err(|_| timeout_error)?.map_err(|status| rpc_error(&status))?;
        let result = self.read_append_reply(reply, sent_at)?;
        self.peers.round_trips.record(self.target, sent_at.elapsed());
        if accepts_leader(&result) {
            self.peers.read_index_acks.record(self.target, term, sequence);
        }
        Ok(match result {
            // A heartbeat names an entry that the member has acknowledged, so this is a log reversion. It
            // is left to `group::log_reversion`, because openraft asserts that there is none.
            Err(AppendError::Conflict { .. }) => Ok(rpc.prev_log_id),
            result => result,
        })
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Result<AppendResult<C>, RPCError<C>>>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
    {
        match self.traffic {
            Traffic::Control => stream_append_sequential(self, input, option),
            Traffic::Entries => Box::pin(async { Ok(super::replication::start(self, input).await) }),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<C>,
        _option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.request_vote(rpc, VoteKind::Vote).await.map(|(result, _)| result)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<C>,
        _option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        self.request_vote(rpc, VoteKind::PreVote).await.map(|(result, _)| result)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<C, SnapshotHandle>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let sending = async {
            self.peers.quorum.clone().wait_until_resumed().await;
            crate::transport::snapshot::send::send(self, vote, snapshot.snapshot).await
        };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = Box::pin(sending) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<C>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        let request = pb::TransferLeaderRequest {
            route: Some(self.route().into()),
            from_leader: Some(convert::vote_to_pb(request.from_leader())),
            last_log_id: request.last_log_id().map(convert::log_id_to_pb),
            to_leader: request.to_node_id().get(),
        };
        let mut client = self.client(ConnectionClass::Heartbeat)?;
        let timeout = Duration::from_millis(self.peers.timings.election_ms_max);
        let reply = self
            .call(
                RPCTypes::TransferLeader,
                timeout,
                Box::pin(async move { client.transfer_leader(request).await }),
            )
            .await?;
        match reply.refusal.as_str() {
            "" => Ok(Ok(())),
            refusal => Err(network_error(refusal)),
        }
    }
}
