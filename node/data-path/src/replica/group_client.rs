//! The client by which a node calls another shard group.
//!
//! A call goes first to the replica that served the last one, then to each replica in turn, and follows
//! leader hints. The timeout for a group doubles, up to 16-fold, after each failed call in which an attempt
//! timed out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::rpc::{RpcClient, RpcFuture};
use flotilla_env::failpoints::failpoint;
use flotilla_env::net::ConnectionClass;
use flotilla_env::{Environment, progress};
use flotilla_node_base::controller::topology::Topology;
use flotilla_node_base::leader::{FailedAttempt, find_leader};
use flotilla_proto::kv_v1::{
    Code, Consistency, DeleteShardsDataResponse, GetShardsDataRequest, GetShardsDataResponse, Hint,
    ScanRequest,
};
use flotilla_types::{ClusterId, ConfigNum, GroupId, NodeId, ShardId};
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::replica::reconciler::ActionError;

/// The initial timeout of an RPC to one replica. It has to cover a Raft commit, but no slow transfer.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout when the `EARLY_PEER_TIMEOUT` failpoint fires.
const EARLY_TIMEOUT: Duration = Duration::from_millis(8);
/// The timeout of [`GroupClient::is_serving`]. It is short because an operator's command is waiting.
const SERVING_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// A response that may redirect the caller to another replica.
pub trait PeerResponse {
    /// Whether another replica might succeed after `NotReady`. None can if only the leader serves the call.
    const IS_NOT_READY_RETRIED: bool = true;

    /// Returns the response's code, leader hint and error message.
    fn status_parts(&self) -> (Code, Option<&Hint>, &str);
}

impl PeerResponse for GetShardsDataResponse {
    fn status_parts(&self) -> (Code, Option<&Hint>, &str) {
        (self.code(), self.hint.as_ref(), &self.message)
    }
}

impl PeerResponse for DeleteShardsDataResponse {
    fn status_parts(&self) -> (Code, Option<&Hint>, &str) {
        (self.code(), self.hint.as_ref(), &self.message)
    }
}

impl PeerResponse for flotilla_proto::freeze_v1::FreezeResponse {
    const IS_NOT_READY_RETRIED: bool = false;

    fn status_parts(&self) -> (Code, Option<&Hint>, &str) {
        (self.code(), self.hint.as_ref(), &self.message)
    }
}

impl PeerResponse for flotilla_proto::freeze_v1::CutResponse {
    const IS_NOT_READY_RETRIED: bool = false;

    fn status_parts(&self) -> (Code, Option<&Hint>, &str) {
        match &self.refusal {
            Some(refusal) => (refusal.code(), refusal.hint.as_ref(), &refusal.message),
            None => (Code::Ok, None, ""),
        }
    }
}

impl PeerResponse for flotilla_proto::restore_v1::StepResponse {
    const IS_NOT_READY_RETRIED: bool = false;

    fn status_parts(&self) -> (Code, Option<&Hint>, &str) {
        (self.code(), self.hint.as_ref(), &self.message)
    }
}

impl PeerResponse for flotilla_proto::recovery_v1::StepResponse {
    fn status_parts(&self) -> (Code, Option<&Hint>, &str) {
        let reply = self.reply.as_ref();
        reply.map_or((Code::Unspecified, None, "no reply"), |it| (it.code(), it.hint.as_ref(), &it.message))
    }
}

/// A client for all shard groups. Cheap to clone.
#[derive(Clone)]
pub struct GroupClient {
    env: Environment,
    topology: Topology,
    cluster: ClusterId,
    class: ConnectionClass,
    preferred: Arc<Mutex<BTreeMap<GroupId, String>>>,
    timeouts: Arc<Mutex<BTreeMap<GroupId, TimeoutStreak>>>,
}

/// The consecutive calls to one group that failed with a timeout.
#[derive(Clone, Copy)]
struct TimeoutStreak {
    count: u32,
    unresponsive_until: Instant,
}

/// Fetches one chunk of a moving shard from `peer`.
pub fn get_shards_data(peer: RpcClient, request: GetShardsDataRequest) -> RpcFuture<GetShardsDataResponse> {
    Box::pin(async move {
        let mut stream = peer.open(request).await?;
        stream.message().await?.ok_or_else(|| Status::unavailable("the stream ended without a response"))
    })
}

impl GroupClient {
    /// Creates a client that looks up the groups' peer addresses in `topology`.
    pub fn new(env: Environment, topology: Topology, cluster: ClusterId) -> Self {
        Self {
            env,
            topology,
            cluster,
            class: ConnectionClass::Bulk,
            preferred: Arc::default(),
            timeouts: Arc::default(),
        }
    }

    /// Returns a client whose calls do not queue behind snapshots and the chunks of moves.
    pub fn for_small_calls(self) -> Self {
        Self { class: ConnectionClass::Client, preferred: Arc::default(), timeouts: Arc::default(), ..self }
    }

    /// Returns the addresses of the replicas of `gid`, starting with the one that served the last call.
    pub fn addresses(&self, gid: GroupId, config: ConfigNum) -> Vec<String> {
        let cached = self.topology.current();
        let replicas =
            cached.registry.group_at(gid.get(), config.get()).into_iter().flat_map(|group| &group.replicas);
        let mut addresses: Vec<String> = replicas
            .filter_map(|replica| cached.peer_address(NodeId(replica.node)).map(str::to_owned))
            .collect();
        if let Some(preferred_address) = self.preferred.lock().get(&gid) {
            addresses.retain(|address| address != preferred_address);
            addresses.insert(0, preferred_address.clone());
        }
        addresses
    }

    /// Returns the address that served the last call to `gid`, unless an attempt has failed since.
    pub fn preferred_address(&self, gid: GroupId) -> Option<String> {
        self.preferred.lock().get(&gid).cloned()
    }

    /// Returns a client for the node at `address`, by default on its connection for bulk traffic.
    ///
    /// # Errors
    /// Fails if the address is invalid.
    pub fn connect(&self, address: &str) -> Result<RpcClient, ActionError> {
        RpcClient::connect(&self.env, address, self.class, Some(self.cluster))
            .map_err(|status| ActionError(status.message().to_owned()))
    }

    /// Returns when a slow transfer on the connection of [`Self::connect`] last advanced.
    pub fn last_progress(&self, address: &str) -> Option<Instant> {
        self.env.network.last_progress(address, self.class)
    }

    /// Returns whether a call to `gid` failed with a timeout within the last `ATTEMPT_TIMEOUT`.
    pub fn is_unresponsive(&self, gid: GroupId) -> bool {
        self.timeouts.lock().get(&gid).is_some_and(|streak| streak.unresponsive_until > Instant::now())
    }

    // Returns the timeout of one attempt. It doubles with each consecutive call that timed out, because a
    // replica with slow links to its followers might never commit a large batch within the initial timeout.
    fn attempt_timeout(&self, gid: GroupId) -> Duration {
        let count = self.timeouts.lock().get(&gid).map_or(0, |streak| streak.count);
        ATTEMPT_TIMEOUT.saturating_mul(1 << count.min(4))
    }

    fn clear_timeouts(&self, gid: GroupId) {
        self.timeouts.lock().remove(&gid);
    }

    fn record_timeout(&self, gid: GroupId) {
        let mut timeouts = self.timeouts.lock();
        let count = timeouts.get(&gid).map_or(0, |streak| streak.count).saturating_add(1);
        timeouts.insert(gid, TimeoutStreak { count, unresponsive_until: Instant::now() + ATTEMPT_TIMEOUT });
    }

    /// Returns whether any replica of `gid` serves `shard` under a config for which `accepts` is true.
    /// `config` selects the group's incarnation. Returns false if no replica confirms it in time.
    pub async fn is_serving(
        &self,
        gid: GroupId,
        config: ConfigNum,
        shard: ShardId,
        accepts: impl Fn(ConfigNum) -> bool,
    ) -> bool {
        let request = ScanRequest {
            gid: gid.get(),
            shards: vec![shard.get()],
            limit: 1,
            keys_only: true,
            consistency: Consistency::Stale.into(),
            ..ScanRequest::default()
        };
        let peers = self.addresses(gid, config).into_iter().filter_map(|address| self.connect(&address).ok());
        let mut responses: FuturesUnordered<_> = peers.map(|peer| peer.call(request.clone())).collect();
        let found = async {
            while let Some(response) = responses.next().await {
                if response.is_ok_and(|page| page.refusal.is_none() && accepts(ConfigNum(page.config))) {
                    return true;
                }
            }
            false
        };
        timeout(SERVING_CHECK_TIMEOUT, found).await.unwrap_or(false)
    }

    /// Sends `call` to the replicas of `gid` until one neither redirects nor is lagging. `config` selects the
    /// group's incarnation.
    ///
    /// # Errors
    /// Fails if every attempt fails. The message lists each replica's error, and mentions a redirect only if
    /// there was no other error.
    pub async fn call<T: PeerResponse>(
        &self,
        gid: GroupId,
        config: ConfigNum,
        call: impl Fn(RpcClient) -> RpcFuture<T> + Sync,
    ) -> Result<T, ActionError> {
        let limit = self.attempt_timeout(gid);
        let call = &call;
        let attempt = |address: String| async move {
            let response = self.attempt(gid, &address, limit, call).await;
            response.inspect_err(|_| drop(self.preferred.lock().remove(&gid)))
        };
        let errors = match find_leader(self.addresses(gid, config), attempt).await {
            Ok((address, response)) => {
                self.preferred.lock().insert(gid, address);
                self.clear_timeouts(gid);
                return Ok(response);
            }
            Err(errors) => errors,
        };
        if errors.iter().any(|(kind, _)| *kind == AttemptErrorKind::Timeout) {
            self.record_timeout(gid);
        } else {
            self.clear_timeouts(gid);
        }
        let mut failures = Vec::new();
        let mut fallback = format!("no replica of group {gid} is known");
        for (kind, message) in errors {
            match kind {
                AttemptErrorKind::Redirect => fallback = message,
                AttemptErrorKind::Timeout | AttemptErrorKind::Other => failures.push(message),
            }
        }
        Err(ActionError(if failures.is_empty() { fallback } else { failures.join("; ") }))
    }

    async fn attempt<T: PeerResponse>(
        &self,
        gid: GroupId,
        address: &str,
        limit: Duration,
        call: &(dyn Fn(RpcClient) -> RpcFuture<T> + Sync),
    ) -> Result<T, FailedAttempt<String, (AttemptErrorKind, String)>> {
        let failed_attempt =
            |kind, reason: &str| FailedAttempt::new((kind, format!("group {gid} at {address}: {reason}")));
        let limit = self.env.failpoints.choose(failpoint::EARLY_PEER_TIMEOUT, limit, EARLY_TIMEOUT);
        let peer =
            self.connect(address).map_err(|failure| failed_attempt(AttemptErrorKind::Other, &failure.0))?;
        match progress::timeout(limit, || self.last_progress(address), call(peer)).await {
            Some(Ok(response)) => {
                let (code, hint, message) = response.status_parts();
                let (kind, hint) = match code {
                    Code::WrongLeader => (AttemptErrorKind::Redirect, hint.filter(|hint| hint.node != 0)),
                    Code::NotReady if T::IS_NOT_READY_RETRIED => (AttemptErrorKind::Other, None),
                    _ => return Ok(response),
                };
                let message = format!("group {gid} at {address} is not ready: {message}");
                let cached = self.topology.current();
                let hint = hint.and_then(|hint| cached.peer_address(NodeId(hint.node)));
                Err(FailedAttempt { error: (kind, message), hint: hint.map(str::to_owned) })
            }
            Some(Err(status)) => Err(failed_attempt(AttemptErrorKind::Other, status.message())),
            None => Err(failed_attempt(
                AttemptErrorKind::Timeout,
                &format!("timed out after {} s", limit.as_secs()),
            )),
        }
    }
}

/// How an attempt failed.
#[derive(PartialEq, Eq)]
enum AttemptErrorKind {
    Redirect,
    Timeout,
    Other,
}
