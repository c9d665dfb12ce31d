//! The client by which a node calls another shard group.
//!
//! A call goes first to the replica that answered last, then to each replica in turn, and follows leader
//! hints. The timeout for a group doubles each time that none of its replicas answers in time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::failpoints::failpoint;
use flotilla_env::leader::{Miss, find_leader};
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::freeze_v1::freeze_service_client::FreezeServiceClient;
use flotilla_proto::freeze_v1::{FreezeRequest, FreezeResponse};
use flotilla_proto::identity::stamp;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{
    Code, Consistency, DeleteShardsDataRequest, DeleteShardsDataResponse, GetShardsDataRequest,
    GetShardsDataResponse, Hint, ScanRequest,
};
use flotilla_proto::restore_v1;
use flotilla_proto::restore_v1::restore_service_client::RestoreServiceClient;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use flotilla_types::{ClusterId, ConfigNum, GroupId, NodeId, ShardId};
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::controller::topology::Topology;
use crate::replica::reconciler::Failure;

/// How long one replica may take: a seal is a commit, a chunk a megabyte.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The same on a simulation's bad days.
const EARLY_TIMEOUT: Duration = Duration::from_millis(8);
/// How long replicas may take to say what they serve: a person waits for it.
const SERVES_TIMEOUT: Duration = Duration::from_secs(1);

/// An answer that may say "ask somebody else".
pub trait Asked {
    /// Its code, its hint, and its words for people.
    fn parts(&self) -> (Code, Option<&Hint>, &str);

    /// Whether another replica may answer: one that lags is not ready, one that follows cannot commit.
    fn wrong_place(&self) -> bool {
        matches!(self.parts().0, Code::WrongLeader | Code::NotReady)
    }

    /// Whom to ask instead.
    fn leader_address(&self) -> Option<String> {
        let (code, hint, _) = self.parts();
        let hint = hint.filter(|hint| code == Code::WrongLeader && !hint.address.is_empty());
        hint.map(|hint| hint.address.clone())
    }
}

impl Asked for GetShardsDataResponse {
    fn parts(&self) -> (Code, Option<&Hint>, &str) {
        (self.code(), self.hint.as_ref(), &self.message)
    }
}

impl Asked for DeleteShardsDataResponse {
    fn parts(&self) -> (Code, Option<&Hint>, &str) {
        (self.code(), self.hint.as_ref(), &self.message)
    }
}

/// The other groups; cheap to clone.
#[derive(Clone)]
pub struct Peers {
    env: Environment,
    topology: Topology,
    cluster: ClusterId,
    favourites: Arc<Mutex<BTreeMap<GroupId, String>>>,
    silent: Arc<Mutex<BTreeMap<GroupId, Silence>>>,
}

/// A group none of whose replicas answered in time.
#[derive(Clone, Copy)]
struct Silence {
    times: u32,
    until: Instant,
}

/// One replica to ask.
pub struct Peer {
    grpc: ShardKvServiceClient<GrpcService>,
    freezes: FreezeServiceClient<GrpcService>,
    restores: RestoreServiceClient<GrpcService>,
    cluster: ClusterId,
}

impl Peer {
    /// One piece of a moving shard.
    pub async fn get_shards_data(
        mut self,
        request: GetShardsDataRequest,
    ) -> Result<GetShardsDataResponse, Status> {
        let mut stream = self.grpc.get_shards_data(stamp(request, Some(self.cluster))).await?.into_inner();
        stream.message().await?.ok_or_else(|| Status::unavailable("the stream ended without an answer"))
    }

    /// Tells the old owner to delete.
    pub async fn delete_shards_data(
        mut self,
        request: DeleteShardsDataRequest,
    ) -> Result<DeleteShardsDataResponse, Status> {
        self.grpc
            .delete_shards_data(stamp(request, Some(self.cluster)))
            .await
            .map(tonic::Response::into_inner)
    }

    /// The configuration under which this replica serves a shard, by what it has applied; none: it does not.
    pub async fn serves(mut self, gid: GroupId, shard: ShardId) -> Result<Option<ConfigNum>, Status> {
        let request = ScanRequest {
            gid: gid.get(),
            shard: shard.get(),
            limit: 1,
            keys_only: true,
            consistency: Consistency::Stale.into(),
            ..ScanRequest::default()
        };
        let page = self.grpc.scan(stamp(request, Some(self.cluster))).await?.into_inner();
        Ok(page.refusal.is_none().then_some(ConfigNum(page.config)))
    }
}

impl Peer {
    /// One step of a freeze.
    pub async fn freeze(mut self, request: FreezeRequest) -> Result<FreezeResponse, Status> {
        self.freezes.step(stamp(request, Some(self.cluster))).await.map(tonic::Response::into_inner)
    }

    /// One step of a restore.
    pub async fn restore(
        mut self,
        request: restore_v1::StepRequest,
    ) -> Result<restore_v1::StepResponse, Status> {
        self.restores.step(stamp(request, Some(self.cluster))).await.map(tonic::Response::into_inner)
    }

    /// Has its node read a file of a restore.
    pub async fn read_file(
        mut self,
        request: restore_v1::ReadFileRequest,
    ) -> Result<tonic::Streaming<restore_v1::Beat>, Status> {
        self.restores.read_file(stamp(request, Some(self.cluster))).await.map(tonic::Response::into_inner)
    }
}

impl Peers {
    /// Peers found through `topology`.
    pub fn new(env: Environment, topology: Topology, cluster: ClusterId) -> Self {
        Self { env, topology, cluster, favourites: Arc::default(), silent: Arc::default() }
    }

    fn addresses(&self, gid: GroupId, config: ConfigNum) -> Vec<String> {
        let known = self.topology.now();
        let replicas =
            known.directory.group_at(gid.get(), config.get()).into_iter().flat_map(|group| &group.replicas);
        let mut addresses: Vec<String> =
            replicas.filter_map(|replica| known.address(NodeId(replica.node)).map(str::to_owned)).collect();
        if let Some(favourite) = self.favourites.lock().get(&gid) {
            addresses.retain(|address| address != favourite);
            addresses.insert(0, favourite.clone());
        }
        addresses
    }

    /// The address at which a group last answered in its own name, unless it has failed to since.
    pub fn favourite(&self, gid: GroupId) -> Option<String> {
        self.favourites.lock().get(&gid).cloned()
    }

    /// The node at an address.
    pub fn peer(&self, address: &str) -> Result<Peer, Failure> {
        let service = self.env.network.connect(address, ConnectionClass::Bulk);
        let service = service.map_err(|error| Failure(error.to_string()))?;
        let freezes = FreezeServiceClient::new(service.clone());
        let restores = RestoreServiceClient::new(service.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let grpc = ShardKvServiceClient::new(service)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Ok(Peer { grpc, freezes, restores, cluster: self.cluster })
    }

    /// Whether no replica of `gid` answered in time a moment ago.
    pub fn is_silent(&self, gid: GroupId) -> bool {
        self.silent.lock().get(&gid).is_some_and(|silence| silence.until > Instant::now())
    }

    // A large row over a slow link needs longer than the first attempt was given.
    fn patience(&self, gid: GroupId) -> Duration {
        let times = self.silent.lock().get(&gid).map_or(0, |silence| silence.times);
        ATTEMPT_TIMEOUT.saturating_mul(1 << times.min(4))
    }

    fn note(&self, gid: GroupId, timed_out: bool) {
        let mut silent = self.silent.lock();
        if !timed_out {
            silent.remove(&gid);
            return;
        }
        let times = silent.get(&gid).map_or(0, |silence| silence.times).saturating_add(1);
        silent.insert(gid, Silence { times, until: Instant::now() + ATTEMPT_TIMEOUT });
    }

    /// Whether a replica of `gid` (the life of it that owns shards at `config`) serves a shard under a configuration that `suffices`. Where
    /// none answers in time nobody knows, which counts as no.
    pub async fn serves(
        &self,
        gid: GroupId,
        config: ConfigNum,
        shard: ShardId,
        suffices: impl Fn(ConfigNum) -> bool,
    ) -> bool {
        let peers = self.addresses(gid, config).into_iter().filter_map(|address| self.peer(&address).ok());
        let mut answers: FuturesUnordered<_> = peers.map(|peer| peer.serves(gid, shard)).collect();
        let found = async {
            while let Some(answer) = answers.next().await {
                if answer.is_ok_and(|served| served.is_some_and(&suffices)) {
                    return true;
                }
            }
            false
        };
        timeout(SERVES_TIMEOUT, found).await.unwrap_or(false)
    }

    /// Asks replicas of `gid` (the life of it that owned shards at `config`) until one answers in its own name. If none does, the failure
    /// has the words of each; but of those that only name another as the leader if there is nothing else to say.
    pub async fn ask<T, F, Fut>(&self, gid: GroupId, config: ConfigNum, call: F) -> Result<T, Failure>
    where
        T: Asked,
        F: Fn(Peer) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        let (limit, call) = (self.patience(gid), &call);
        let attempt = |address: String| async move {
            let answer = self.attempt(gid, &address, limit, call).await;
            answer.inspect_err(|_| drop(self.favourites.lock().remove(&gid)))
        };
        let errors = match find_leader(self.addresses(gid, config), attempt).await {
            Ok((address, answer)) => {
                self.favourites.lock().insert(gid, address);
                self.note(gid, false);
                return Ok(answer);
            }
            Err(errors) => errors,
        };
        self.note(gid, errors.iter().any(|(kind, _)| *kind == MissKind::Timeout));
        let (mut failures, mut otherwise) = (Vec::new(), format!("no replica of group {gid} is known"));
        for (kind, message) in errors {
            match kind {
                MissKind::Redirect => otherwise = message,
                MissKind::Timeout | MissKind::Other => failures.push(message),
            }
        }
        Err(Failure(if failures.is_empty() { otherwise } else { failures.join("; ") }))
    }

    async fn attempt<T, F, Fut>(
        &self,
        gid: GroupId,
        address: &str,
        limit: Duration,
        call: &F,
    ) -> Result<T, Miss<String, (MissKind, String)>>
    where
        T: Asked,
        F: Fn(Peer) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        let miss = |kind, why: &str| Miss::new((kind, format!("group {gid} at {address}: {why}")));
        let limit = self.env.faults.choose(failpoint::EARLY_PEER_TIMEOUT, limit, EARLY_TIMEOUT);
        let peer = self.peer(address).map_err(|failure| miss(MissKind::Other, &failure.0))?;
        match timeout(limit, call(peer)).await {
            Ok(Ok(answer)) if !answer.wrong_place() => Ok(answer),
            Ok(Ok(answer)) => {
                let (code, _, message) = answer.parts();
                let kind = if code == Code::WrongLeader { MissKind::Redirect } else { MissKind::Other };
                let message = format!("group {gid} at {address} is not ready: {message}");
                Err(Miss { error: (kind, message), hint: answer.leader_address() })
            }
            Ok(Err(status)) => Err(miss(MissKind::Other, status.message())),
            Err(_) => Err(miss(MissKind::Timeout, &format!("no answer within {} s", limit.as_secs()))),
        }
    }
}

/// How an attempt failed.
#[derive(PartialEq, Eq)]
enum MissKind {
    Redirect,
    Timeout,
    Other,
}
