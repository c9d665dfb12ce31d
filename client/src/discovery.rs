//! Asks all endpoints at once which cluster they belong to, before the first request is sent.
//!
//! Trying the endpoints in order would let a hung first endpoint delay every command. It would also hide a
//! list that mixes two clusters, until the day on which the first endpoint is down and a write reaches the
//! wrong cluster.
//!
//! The check is best effort: it cannot see an endpoint that is down or slow. To rule out other clusters, set
//! [`ClientOptions::cluster`](crate::ClientOptions::cluster).

use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::dns::timeout_after_lookup;
use flotilla_proto::ctrl_v1::{GetStatusRequest, GetStatusResponse};
use flotilla_types::ClusterId;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout_at};

use crate::client::deadline_after;
use crate::connections::Connections;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::ClientError;

/// The longest wait for a response, not counting DNS. Without one, the caller's own retries take over.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the other endpoints after the first response. Endpoints that a response names as
/// controller nodes are not waited for.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of [`discover`].
#[derive(Clone, Debug)]
pub struct Discovery {
    /// All endpoints. Those that responded come first.
    pub endpoints: Vec<String>,
    /// The id of the cluster, if it was given or an endpoint reported it.
    pub cluster: Option<ClusterId>,
    /// The address of the controller's leader, if an endpoint reported it.
    pub leader: Option<String>,
}

/// Asks all `endpoints` concurrently for their cluster, using at most half of `timeout`. If `cluster` is
/// given, nodes of other clusters count as unresponsive. It is not an error if no endpoint responds.
///
/// [`Client::connect`](crate::Client::connect) does this itself. The function is for programs that also call
/// gRPC services directly.
///
/// # Errors
/// * [`ClientError::Invalid`] if an endpoint is a node's peer address.
/// * [`ClientError::Denied`] if the only nodes that respond refuse the credentials.
/// * [`ClientError::WrongCluster`] if two endpoints belong to different clusters.
/// * [`ClientError::Incompatible`] if the only nodes that respond have another protocol version.
/// * [`ClientError::Tls`] if no node responds and a TLS handshake has failed.
pub fn discover<'a>(
    endpoints: &'a [String],
    cluster: Option<ClusterId>,
    timeout: Duration,
    env: &'a Environment,
) -> BoxFuture<'a, Result<Discovery, ClientError>> {
    Box::pin(async move {
        let connections = Connections::new(env, cluster);
        let lookup_deadline = deadline_after(timeout / 2);
        let mut deadline = lookup_deadline;
        let mut requests: FuturesUnordered<_> =
            endpoints.iter().map(|address| ask(&connections, address, lookup_deadline)).collect();
        let mut awaited: Vec<&String> = endpoints.iter().collect();
        let mut responses: Vec<(&String, GetStatusResponse)> = Vec::new();
        let mut incompatible = None;
        let mut tls_failure = None;
        let mut denied = None;
        while !awaited.is_empty()
            && let Ok(Some((address, response))) = timeout_at(deadline, requests.next()).await
        {
            awaited.retain(|other| *other != address);
            match response {
                Ok(status) => {
                    if let Some((first, known)) = responses.first() {
                        ensure_same_cluster((first, &known.cluster), (address, &status.cluster))?;
                    }
                    let controllers = status.leader.as_ref().map_or(&[][..], |hint| &hint.controllers);
                    awaited.retain(|other| !controllers.contains(other));
                    deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
                    responses.push((address, status));
                    // Nodes of other clusters refuse the request, so no later response can matter.
                    if cluster.is_some() {
                        break;
                    }
                }
                Err(error) if error.kind == EndpointErrorKind::Incompatible => incompatible = Some(error),
                Err(error) if error.kind == EndpointErrorKind::PeerPort => {
                    return Err(ClientError::Invalid(error.detail));
                }
                Err(error) if error.kind == EndpointErrorKind::Denied => {
                    deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
                    denied = error.denial();
                }
                Err(error) if error.kind == EndpointErrorKind::Tls => tls_failure = Some(error),
                Err(_) => {}
            }
        }
        if let Some(error) = incompatible.filter(|_| responses.is_empty()) {
            return Err(ClientError::Incompatible {
                endpoint: error.endpoint.to_string(),
                detail: error.detail,
            });
        }
        if let Some(error) = denied.filter(|_| responses.is_empty()) {
            return Err(error);
        }
        if let Some(error) = tls_failure.filter(|_| responses.is_empty()) {
            return Err(ClientError::Tls { endpoint: error.endpoint.to_string(), detail: error.detail });
        }
        let mut endpoints = endpoints.to_vec();
        endpoints.sort_by_key(|endpoint| !responses.iter().any(|(address, _)| *address == endpoint));
        let mut leaders = responses.iter().filter_map(|(_, status)| Some(&status.leader.as_ref()?.address));
        let leader = leaders.find(|address| !address.is_empty()).cloned();
        let cluster = cluster.or_else(|| responses.first()?.1.cluster.parse().ok());
        Ok(Discovery { endpoints, cluster, leader })
    })
}

/// Checks that two endpoints, each given as its address and its cluster id, belong to the same cluster.
///
/// # Errors
/// [`ClientError::WrongCluster`], naming both endpoints and both ids, if they do not.
pub fn ensure_same_cluster(first: (&str, &str), second: (&str, &str)) -> Result<(), ClientError> {
    if first.1 == second.1 {
        return Ok(());
    }
    let detail = format!("it is in cluster {}, but endpoint {} is in cluster {}", second.1, first.0, first.1);
    Err(ClientError::WrongCluster { endpoint: second.0.to_owned(), detail })
}

async fn ask<'a>(
    connections: &Connections,
    address: &'a String,
    lookup_deadline: Instant,
) -> (&'a String, Result<GetStatusResponse, EndpointError>) {
    let response = match connections.ctrl(address) {
        Ok(mut node) => {
            let request = connections.request(GetStatusRequest::default(), FIRST_RESPONSE_TIMEOUT);
            let call = node.get_status(request);
            let response = timeout_after_lookup(address, FIRST_RESPONSE_TIMEOUT, lookup_deadline, call).await;
            let response = response.unwrap_or_else(|| Err(tonic::Status::deadline_exceeded("no response")));
            response
                .map(tonic::Response::into_inner)
                .map_err(|status| EndpointError::from_status(address, &status))
        }
        Err(error) => Err(error),
    };
    (address, response)
}
