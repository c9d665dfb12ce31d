//! [`Peers`]: makes the calls between nodes about their Redis connections.
//!
//! A reply about all connections must not omit a node that serves clients, but a dead machine must not make
//! it fail either, because workers list the clients when they start. So a node counts as *down* if it refuses
//! the connection, or if it stays silent for [`SILENCE_MAX`], also through relays, and most nodes do not.

use std::collections::BTreeMap;
use std::error::Error;
use std::ops::ControlFlow;
use std::time::Duration;

use flotilla_env::net::{ConnectionClass, GrpcService, is_connection_refused};
use flotilla_gateway::Gateway;
use flotilla_proto::redis_v1::redis_service_client::RedisServiceClient;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status};

use crate::resp::value::Value;

pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node may fail to answer before it counts as down. redis-py waits 5 s for a reply.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// For this long after a node was found silent, one failed call shows that it still is.
const SILENCE_MEMORY: Duration = Duration::from_secs(60);
/// The nodes that one command asks at a time.
const CALLS_MAX: usize = 8;

pub(crate) type Peer = RedisServiceClient<GrpcService>;

/// The other nodes of the cluster.
pub(crate) struct Peers {
    gateway: Gateway,
    /// When each node was last found silent, unless it has answered since.
    silent: Mutex<BTreeMap<u64, Instant>>,
}

/// Returns the error reply for a failed call.
pub(crate) fn refusal(status: Status) -> Value {
    Value::error(format!("ERR {}", status.message()))
}

/// Returns whether `status` comes from a timeout or the transport, and not from a node.
fn is_silence(status: &Status) -> bool {
    status.code() == Code::DeadlineExceeded || status.source().is_some()
}

impl Peers {
    pub fn new(gateway: Gateway) -> Self {
        Self { gateway, silent: Mutex::default() }
    }

    /// Returns their ids, according to the cached registry.
    pub fn nodes(&self) -> Vec<u64> {
        let own = self.gateway.node().get();
        let registry = self.gateway.topology().registry;
        registry.nodes.iter().map(|record| record.node).filter(|node| *node != own).collect()
    }

    fn connect(&self, node: u64) -> Option<Peer> {
        let registry = self.gateway.topology().registry;
        let service =
            self.gateway.env().network.connect(&registry.node(node)?.address, ConnectionClass::Client);
        Some(Peer::new(service.ok()?).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns when a slow transfer from or to `node` last advanced.
    pub fn last_progress(&self, node: u64) -> Option<Instant> {
        let registry = self.gateway.topology().registry;
        self.gateway.env().network.last_progress(&registry.node(node)?.address, ConnectionClass::Client)
    }

    /// Makes one `call` to `node`, which fails after `limit`.
    pub async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        node: u64,
        limit: Duration,
        call: impl FnOnce(Peer) -> F,
    ) -> Result<T, Status> {
        let peer = self.connect(node).ok_or_else(|| Status::unavailable("it has no valid address"))?;
        let response = timeout(limit, Box::pin(call(peer))).await;
        let response = response.map_err(|_| Status::deadline_exceeded("the call timed out"))??;
        self.silent.lock().remove(&node);
        Ok(response.into_inner())
    }

    /// Makes a read-only `call` to every node that is not down, and passes each node and its response to
    /// `merge`, until that breaks.
    ///
    /// # Errors
    /// Returns the error reply of `merge`, or one that names a node that has failed and is not down.
    pub async fn ask_all<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        call: impl Fn(Peer) -> F + Copy,
        mut merge: impl FnMut(u64, T) -> Result<ControlFlow<()>, Value>,
    ) -> Result<(), Value> {
        let nodes = self.nodes();
        // With this node, the rest is a majority.
        let mut silent_allowed = nodes.len() / 2;
        let calls = futures::stream::iter(nodes).map(|node| self.ask(node, call));
        let mut responses = calls.buffer_unordered(CALLS_MAX);
        while let Some((node, response)) = responses.next().await {
            match response {
                Ok(response) => {
                    if merge(node, response)?.is_break() {
                        break;
                    }
                }
                Err(status) if is_connection_refused(&status) => {}
                Err(status) if is_silence(&status) && silent_allowed > 0 => silent_allowed -= 1,
                Err(status) if status.code() == Code::ResourceExhausted => return Err(refusal(status)),
                Err(status) => {
                    return Err(Value::error(format!(
                        "ERR cannot ask node {node} about its clients ({}): retry, or use another node",
                        status.message()
                    )));
                }
            }
        }
        Ok(())
    }

    /// Repeats `call` while that may help, for up to [`SILENCE_MAX`]. Returns `node` and the last result.
    async fn ask<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        node: u64,
        call: impl Fn(Peer) -> F + Copy,
    ) -> (u64, Result<T, Status>) {
        let started = Instant::now();
        self.silent.lock().retain(|_, found| found.elapsed() < SILENCE_MEMORY);
        loop {
            let limit = SILENCE_MAX.saturating_sub(started.elapsed()).clamp(RETRY_INTERVAL, CALL_TIMEOUT);
            let status = match self.call(node, limit, call).await {
                Err(status)
                    if !is_connection_refused(&status) && status.code() != Code::ResourceExhausted =>
                {
                    status
                }
                result => return (node, result),
            };
            if started.elapsed() >= SILENCE_MAX || self.silent.lock().contains_key(&node) {
                self.silent.lock().extend(is_silence(&status).then(|| (node, Instant::now())));
                return (node, Err(status));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
