//! Follows a cutover to the cluster that replaces the client's, which is called its *successor*.
//!
//! ```text
//!   ClientContext 0 --Succession--> ClientContext 1 --Succession--> ...
//!   (the endpoints' cluster)        (its successor)
//! ```
//!
//! A fenced cluster names its successor in the registry once the cutover is done, which is final. A
//! background task then connects to it, also in an idle client, and appends a context with its own topology
//! and streams. The client id and the lanes stay, and the successor has the sessions, so a retry there
//! applies once.
//!
//! Until then the retry loop repeats the calls that the fence refuses. A call on a key then moves by itself.
//! Scans and watches hold shard numbers, so they stay with one context and start again in the next.

use std::sync::OnceLock;
use std::time::Duration;

use flotilla_env::{Backoff, Environment};
use flotilla_proto::ctrl_v1::{Fence, Registry};
use flotilla_proto::kv_v1::Consistency;
use flotilla_types::ClusterId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::context::ClientContext;
use crate::error::ClientError;
use crate::relay::Relay;
use crate::topology::TopologyView;
use crate::{controller, topology_updates};

/// The time limit of one attempt to connect to the successor.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The delays between those attempts.
const CONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));

/// The link from a cluster's context to that of its successor.
#[derive(Default)]
pub(crate) struct Succession {
    pub next: OnceLock<ClientContext>,
    /// Why the latest attempt to connect has failed.
    pub error: Mutex<Option<ClientError>>,
}

/// Keeps the topology of the latest cluster current, and follows each cutover. `env` has the client's
/// credentials and no relay. With TLS, only trusted servers get the token; without, every address does.
pub(crate) async fn run(mut context: ClientContext, env: Environment, relay: Relay) {
    loop {
        let next = tokio::select! {
            biased;
            () = Box::pin(topology_updates::run(context.clone())) => return,
            next = Box::pin(wait_for_successor(&context, &env, relay)) => next,
        };
        tracing::info!(cluster = %next.topology.view().registry.cluster, "followed a cutover");
        context.succession.next.get_or_init(|| next.clone());
        context.succession.error.lock().take();
        context.retire_streams();
        context = next;
    }
}

async fn wait_for_successor(context: &ClientContext, env: &Environment, relay: Relay) -> ClientContext {
    let is_replaced = |view: &TopologyView| view.registry.fence.iter().any(|it| !it.endpoints.is_empty());
    let mut views = context.topology.subscribe();
    let registry = views.wait_for(is_replaced).await.expect("the context holds the sender").registry.clone();
    let mut backoff = CONNECT_BACKOFF;
    loop {
        // The operator may have added the successor's CA to the file since the client started.
        if let Some(tls) = env.tls.clone() {
            drop(tokio::task::spawn_blocking(move || tls.reload()).await);
        }
        match connect(context, &registry, env, relay).await {
            Ok(next) => return next,
            Err(error) => *context.succession.error.lock() = Some(explain(error)),
        }
        sleep(backoff.next_delay(&*env.random)).await;
    }
}

/// Connects to the successor that `registry`, which is that of `context`, names.
async fn connect(
    context: &ClientContext,
    registry: &Registry,
    env: &Environment,
    relay: Relay,
) -> Result<ClientContext, ClientError> {
    let Fence { successor, mut endpoints } = registry.fence.clone().unwrap_or_default();
    let cluster = successor.parse::<ClusterId>().map_err(|error| ClientError::Invalid(error.to_string()))?;
    // An endpoint that is no node's address may be a load balancer's, and the only way to the successor.
    for endpoint in context.topology.endpoints.iter().map(|endpoint| endpoint.to_string()) {
        if !endpoints.contains(&endpoint) && registry.nodes.iter().all(|node| node.address != endpoint) {
            endpoints.push(endpoint);
        }
    }
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let mut next = ClientContext::discover(env, relay, endpoints, Some(cluster), CONNECT_TIMEOUT).await?;
    next.cutovers = context.cutovers + 1;
    controller::refresh_topology(&next, Consistency::Stale, deadline).await?;
    if next.topology.view().registry.bootstrap == registry.bootstrap {
        let detail = format!("it is the fenced cluster, which has the same id {cluster} as its successor");
        return Err(ClientError::WrongCluster { endpoint: next.topology.endpoints[0].to_string(), detail });
    }
    Ok(next)
}

fn explain(error: ClientError) -> ClientError {
    let ClientError::Tls { endpoint, detail } = error else { return error };
    let detail = format!(
        "{detail}. A cutover has moved the data to that cluster: append its ca.crt to this client's CA file, \
         and if the client has a certificate, append that certificate's CA to the cluster's ca.crt"
    );
    ClientError::Tls { endpoint, detail }
}
