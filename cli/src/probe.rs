//! Collects the state of the cluster with a [`Prober`] and the global flags.

use std::time::Duration;

use anyhow::Result;
pub use flotilla_admin::health::{ClusterView, ProbedNode};
use flotilla_admin::{ProbeError, Prober};
use flotilla_client::Relay;

use crate::{GlobalArgs, exit};

/// The maximum timeout of one RPC, so that a hung node does not delay the whole probe for long.
const RPC_TIMEOUT_MAX: Duration = Duration::from_secs(3);
/// The number of sequential RPC rounds that the overall timeout is divided by: the endpoints, the controller
/// replicas that they name, and the nodes in the registry.
const PROBE_ROUNDS: u32 = 3;

/// Returns a prober with the user's credentials, whose DNS lookups and rounds of calls fit into `--timeout`.
pub(crate) fn prober(global: &GlobalArgs) -> Prober {
    let rpc_timeout = (global.timeout / PROBE_ROUNDS).min(RPC_TIMEOUT_MAX);
    Prober::new(global.environment(), rpc_timeout).wait_for_lookups(global.timeout - rpc_timeout)
}

/// Queries the cluster that `--endpoints` belong to.
///
/// # Errors
/// Fails with exit code 3 if none of the endpoints responds, and with 1 if they belong to different clusters
/// or have another protocol version, or if TLS fails.
pub async fn cluster_view(global: &GlobalArgs) -> Result<ClusterView> {
    Box::pin(prober(global).view(&global.endpoints.0)).await.map_err(exit_error)
}

/// Queries a cluster repeatedly, over the same connections and less often if it is large.
pub(crate) struct Poller {
    pub prober: Prober,
    endpoints: Vec<String>,
    interval: Duration,
    /// The delay before the next view.
    delay: Duration,
}

impl Poller {
    /// Creates a poller that waits for at least `interval` between two views.
    pub fn new(global: &GlobalArgs, interval: Duration) -> Self {
        let endpoints = global.endpoints.0.clone();
        Self { prober: prober(global), endpoints, interval, delay: Duration::ZERO }
    }

    /// Like [`cluster_view`], but waits first unless this is the first call.
    pub async fn next_view(&mut self) -> Result<ClusterView> {
        tokio::time::sleep(self.delay).await;
        let view = Box::pin(self.prober.view(&self.endpoints)).await.map_err(exit_error);
        self.delay = view.as_ref().map_or(self.interval, |view| view.poll_delay(self.interval));
        view
    }
}

/// Like [`cluster_view`], but also fetches the state of the scheduler and of the backups, and finds the nodes
/// that need a relay.
pub(crate) async fn detailed_view(global: &GlobalArgs) -> Result<ClusterView> {
    let prober = match global.relay {
        Relay::Auto => prober(global).report_relayed(global.credentials.environment()),
        Relay::Always | Relay::Never => prober(global),
    };
    let mut view = Box::pin(prober.view(&global.endpoints.0)).await.map_err(exit_error)?;
    prober.add_details(&mut view).await;
    Ok(view)
}

fn exit_error(error: ProbeError) -> anyhow::Error {
    match error {
        ProbeError::WrongPort(reason) => exit::usage_error(reason),
        ProbeError::Denied(reason) => exit::denied(reason),
        ProbeError::Unreachable(_) => exit::unreachable(format!(
            "{error}: check --endpoints, or start a local cluster with `flotilla up`"
        )),
        ProbeError::Client(error) => error.into(),
    }
}
