//! The calls of `ShardCtrlerService` that change, read and distribute the access rules.
//!
//! Each node reports in its heartbeats which revision it has, and sends one as soon as that changes. The
//! controller's leader can therefore answer a change when it is in force, and name the nodes where it is not.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_node_base::controller::topology::TopologySnapshot;
use flotilla_proto::ctrl_v1::{
    AdminResponse, ChangeAccessResponse, Code, GetAccessResponse, Registry, RegistryDelta,
    WatchTopologyRequest, WatchTopologyResponse,
};
use flotilla_raft_store::ReadError;
use flotilla_shardctrler::api::Query;
use futures::{Stream, stream};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::service::ControllerHandler;

/// The longest time for which a change waits for the nodes to confirm it.
const CONFIRM_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// How often it checks their heartbeats meanwhile.
const CONFIRM_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How a topology stream sends a changed registry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RegistryUpdates {
    /// Always the whole registry.
    Full,
    /// Only the changes, where possible.
    Deltas,
}

/// The stream of `WatchTopology`.
pub type TopologyStream = Pin<Box<dyn Stream<Item = Result<WatchTopologyResponse, Status>> + Send>>;

/// Returns the time until which a change that arrives now may wait for the nodes.
pub fn confirm_deadline(wait_ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(wait_ms).min(CONFIRM_TIMEOUT_MAX)
}

impl ControllerHandler {
    /// Waits until every node that is up has the change that `proposed` reports, at most until `deadline`.
    pub(super) async fn confirm_access(
        &self,
        proposed: AdminResponse,
        deadline: Instant,
    ) -> ChangeAccessResponse {
        let AdminResponse { leader, response } = proposed;
        let mut unconfirmed_nodes = Vec::new();
        if let Some(revision) = response.as_ref().filter(|it| it.code() == Code::Ok).map(|it| it.token) {
            loop {
                unconfirmed_nodes = self.unconfirmed_nodes(revision);
                let are_all_down =
                    unconfirmed_nodes.iter().all(|node| self.scheduler.liveness.is_down(*node));
                if are_all_down || Instant::now() >= deadline || self.leader_replica().is_none() {
                    break;
                }
                sleep(CONFIRM_POLL_INTERVAL).await;
            }
        }
        ChangeAccessResponse {
            leader,
            response,
            enforced: self.context.options.enforce_access,
            unconfirmed_nodes,
        }
    }

    /// Returns the registered nodes that have not reported `revision` or a later one to this node.
    fn unconfirmed_nodes(&self, revision: u64) -> Vec<u64> {
        let replica = self.context.replicas.controller().map(|group| group.machine().registry().clone());
        let registry = replica.unwrap_or_else(|| self.context.topology.current().registry);
        let nodes = registry.nodes.iter().map(|record| record.node);
        nodes.filter(|node| self.scheduler.liveness.access_revision(*node) < Some(revision)).collect()
    }

    /// Reads the rules linearizably, or redirects to the controller's leader.
    pub(super) async fn read_access(&self) -> Result<GetAccessResponse, Status> {
        let redirect =
            || GetAccessResponse { leader: Some(self.leader_hint()), ..GetAccessResponse::default() };
        let Some(group) = self.context.replicas.controller() else { return Ok(redirect()) };
        match group.read(Query::Status).await {
            Ok(_) => {}
            Err(ReadError::NotLeader { .. } | ReadError::Stopped) => return Ok(redirect()),
            // The redirect names the missing nodes.
            Err(ReadError::NoQuorum) if !group.has_quorum() => return Ok(redirect()),
            Err(error) => return Err(Status::unavailable(format!("the controller cannot be read: {error}"))),
        }
        let rules = (**group.machine().access()).clone();
        let unconfirmed_nodes = self.unconfirmed_nodes(rules.revision);
        Ok(GetAccessResponse {
            leader: None,
            rules: Some(rules),
            enforced: self.context.options.enforce_access,
            unconfirmed_nodes,
        })
    }

    /// Streams whatever in this node's cache is newer than `position`, until the node shuts down.
    pub(super) fn topology_stream(
        &self,
        position: WatchTopologyRequest,
        updates: RegistryUpdates,
    ) -> Result<TopologyStream, Status> {
        // The stream would outlast the check of the caller's bootstrap id.
        if self.context.topology.bootstrap().id() == 0 {
            return Err(Status::unavailable("this node is not initialised yet"));
        }
        let previous = self.context.topology.current().registry;
        let stop = self.context.replicas.shutdown_token().clone();
        let state = (self.context.topology.watch(), position, previous, stop);
        Ok(Box::pin(stream::unfold(
            state,
            move |(mut topology_rx, mut position, previous, stop)| async move {
                let changed = async {
                    let is_newer = |cached: &TopologySnapshot| {
                        cached.config.num > position.config
                            || cached.registry.revision > position.revision
                            || cached.access_revision() > Some(position.access_revision)
                    };
                    // The first update of a new node has to carry the registry, which names the bootstrap.
                    let cached =
                        topology_rx.wait_for(|cached| cached.registry.revision > 0 && is_newer(cached));
                    Some(cached.await.ok()?.clone())
                };
                let cached = stop.run_until_cancelled(changed).await??;
                let base = (updates == RegistryUpdates::Deltas).then_some(&previous);
                let update = advance(&mut position, base, &cached);
                Some((Ok(update), (topology_rx, position, cached.registry, stop)))
            },
        )))
    }
}

/// Returns the parts of `cached` that are newer than `position`, and moves `position` past them. The registry
/// becomes a delta if `previous` is the one that the watcher has.
fn advance(
    position: &mut WatchTopologyRequest,
    previous: Option<&Arc<Registry>>,
    cached: &TopologySnapshot,
) -> WatchTopologyResponse {
    let registry = Some(&*cached.registry).filter(|registry| registry.revision > position.revision);
    let base = previous.filter(|previous| previous.revision == position.revision && position.revision > 0);
    let registry_delta = base.zip(registry).and_then(|(base, new)| RegistryDelta::between(base, new));
    let has_config = cached.config.num > position.config || position.revision == 0;
    let access = cached.access.as_deref().filter(|rules| rules.revision > position.access_revision);
    let update = WatchTopologyResponse {
        config: has_config.then(|| (*cached.config).clone()),
        registry: registry.filter(|_| registry_delta.is_none()).cloned(),
        registry_delta,
        access: access.cloned(),
    };
    position.config = position.config.max(cached.config.num);
    position.revision = position.revision.max(cached.registry.revision);
    position.access_revision = access.map_or(position.access_revision, |rules| rules.revision);
    update
}
