//! The calls with which an operator's tool inspects a cluster and begins a recovery. None of them but `begin`
//! and `finish` needs a controller quorum.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_client::rpc::{RpcClient, with_timeout};
use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::ctrl_v1::{Code, NodeRecord, Recovery, RefillSource};
use flotilla_proto::recovery_v1::{
    BeginRequest, CommitResponse, FinishRequest, InspectRequest, InspectResponse,
};
use flotilla_proto::rpc::Unary;
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{Inspection, Plan, RecoveryError};

/// How long a node may take to respond before it counts as silent.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node may take to check a backup, or the controller to commit a command.
const WORK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long leaders may take to notice that their followers are gone.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between two attempts to plan, or to reach the controller's leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// An operator's connection to the nodes of one cluster.
pub struct Operator {
    env: Environment,
    endpoints: Vec<String>,
    /// Selects the address at which to call a node.
    address_of: fn(&NodeRecord) -> &String,
}

impl Operator {
    /// Creates an operator that finds the cluster through any one of `endpoints`.
    pub fn new(env: Environment, endpoints: Vec<String>) -> Self {
        Self { env, endpoints, address_of: |record| &record.address }
    }

    /// Creates an operator that runs on the node at `peer_address`, and so calls peer addresses.
    pub(super) fn on_node(env: Environment, peer_address: String) -> Self {
        Self { env, endpoints: vec![peer_address], address_of: |record| &record.peer_address }
    }

    /// Asks the endpoints, and then every node that they know of, what they hold.
    ///
    /// # Errors
    /// Fails if no node that knows the cluster's topology responds, or if the endpoints are in two clusters.
    pub async fn inspect_cluster(&self) -> Result<Inspection, RecoveryError> {
        let mut inspection = Inspection::default();
        let mut errors = Vec::new();
        let mut asked = BTreeSet::new();
        let mut next = self.endpoints.clone();
        while !next.is_empty() {
            let is_endpoint = asked.is_empty();
            let responses = join_all(next.iter().map(|address| self.inspect(address, None))).await;
            for (address, response) in next.iter().zip(responses) {
                let cluster = inspection.nodes.values().next().map(|first| first.cluster.clone());
                // A node that has not joined yet has bootstrap id 0.
                let ids = |response: &InspectResponse| {
                    [inspection.registry.bootstrap, response.registry.as_ref().map_or(0, |it| it.bootstrap)]
                };
                match response {
                    Ok(other) if matches!(ids(&other), [own, other] if own != 0 && other != 0 && own != other) => {
                        if is_endpoint {
                            return Err(RecoveryError::Refused(format!(
                                "{address} and an earlier endpoint were created by different runs of flotilla \
                                 init; pass only nodes of the cluster to recover in --endpoints"
                            )));
                        }
                    }
                    Ok(response) if cluster.as_ref().is_none_or(|cluster| *cluster == response.cluster) => {
                        add_response(&mut inspection, response);
                    }
                    Ok(other) if is_endpoint => {
                        return Err(RecoveryError::Refused(format!(
                            "{address} is in cluster {}, unlike the other endpoints; correct --endpoints",
                            other.cluster
                        )));
                    }
                    Ok(_) => {}
                    Err(status) if flotilla_server::auth::is_denial(&status) => {
                        return Err(RecoveryError::Denied(status.message().to_owned()));
                    }
                    Err(status) => errors.push(format!("{address}: {}", status.message())),
                }
            }
            asked.extend(next);
            let addresses = inspection.registry.nodes.iter().map(self.address_of).cloned();
            next = addresses.filter(|address| !asked.contains(address)).collect();
        }
        if inspection.registry.revision == 0 {
            let message = format!("no node that knows the cluster responds ({})", errors.join("; "));
            return Err(RecoveryError::Unreachable(message));
        }
        Ok(inspection)
    }

    /// Inspects the cluster and plans its recovery from the loss of the nodes in `lost`. With `refill`,
    /// checks that the nodes can read that backup.
    ///
    /// # Errors
    /// Fails like [`Self::inspect_cluster`] and [`Inspection::plan`], or if the backup cannot be read.
    pub async fn plan(
        &self,
        lost: &BTreeSet<u64>,
        refill: Option<RefillSource>,
    ) -> Result<Plan, RecoveryError> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let (inspection, mut plan) = loop {
            let inspection = self.inspect_cluster().await?;
            match inspection.plan(lost, refill.clone(), self.env.random.next_u64()) {
                Err(RecoveryError::Unsettled(_)) if Instant::now() < deadline => sleep(RETRY_INTERVAL).await,
                planned => break (inspection, planned?),
            }
        };
        let Some(refill) = refill else { return Ok(plan) };
        // The controller's leader reads the backup.
        let reader = plan.controller_survivor().map(|survivor| survivor.node);
        let reader = reader.or(inspection.controller_leader().map(|leader| leader.node));
        let reader = reader
            .or(inspection.nodes.keys().next().copied())
            .and_then(|node| inspection.registry.node(node));
        let address = reader.map_or(&self.endpoints[0], self.address_of);
        let checked = self.inspect(address, Some(refill)).await.map_err(|status| {
            RecoveryError::Refused(format!(
                "the node at {address} cannot read the backup: {}",
                status.message()
            ))
        })?;
        plan.backup = checked.backup;
        Ok(plan)
    }

    /// Checks that none of the nodes that `plan` removes has come back with its data.
    ///
    /// # Errors
    /// Returns [`RecoveryError::Refused`] naming a node that has.
    pub async fn check_still_lost(&self, plan: &Plan) -> Result<(), RecoveryError> {
        let lost: Vec<_> =
            plan.recovery.lost_nodes.iter().filter_map(|node| plan.registry.node(*node)).collect();
        let responses =
            join_all(lost.iter().map(|record| self.inspect((self.address_of)(record), None))).await;
        for (record, response) in lost.into_iter().zip(responses) {
            if response.is_ok_and(|response| response.disk == record.disk) {
                return Err(RecoveryError::Refused(format!(
                    "node {} is not lost: it responds at {} with its data; plan again",
                    record.node, record.address
                )));
            }
        }
        Ok(())
    }

    /// Begins the recovery in a controller that has a quorum, and returns its record. Succeeds at once if
    /// `plan` has already been applied. Retries until `deadline`.
    ///
    /// # Errors
    /// Returns [`RecoveryError::Refused`] if the cluster's state now calls for other actions than the
    /// confirmed ones, and [`RecoveryError::Unreachable`] if the controller does not respond.
    pub async fn begin(&self, plan: &Plan, deadline: Instant) -> Result<Recovery, RecoveryError> {
        let unavailable = plan.groups.iter().flat_map(|group| &group.unavailable_nodes);
        loop {
            let inspection = self.inspect_cluster().await?;
            let recoveries = &inspection.registry.recoveries;
            if let Some(begun) = recoveries.iter().find(|known| known.plan == plan.recovery.plan) {
                return Ok(begun.clone());
            }
            // Besides the nodes to remove, the operator declared those that have rejoined with an empty disk.
            let has_new_disk = |node: &u64| {
                let replicas = plan.registry.groups.iter().flat_map(|group| group.removing_replicas());
                let disk = plan.registry.node(*node).map(|record| record.disk);
                replicas.filter(|old| old.node == *node).any(|old| disk.is_some_and(|disk| disk != old.disk))
            };
            let rejoined = unavailable.clone().copied().filter(has_new_disk);
            let lost = rejoined.chain(plan.recovery.lost_nodes.iter().copied()).collect();
            // Plan again, because the config number and the revision may have moved on harmlessly.
            let fresh = inspection.plan(&lost, plan.recovery.refill.clone(), plan.recovery.plan)?;
            if inspection.registry.cluster != plan.registry.cluster
                || fresh.recovery.groups != plan.recovery.groups
            {
                let message = "the cluster has changed since the plan was made; plan again";
                return Err(RecoveryError::Refused(message.to_owned()));
            }
            let request =
                BeginRequest { recovery: Some(fresh.recovery), revision: inspection.registry.revision };
            match self.call_leader(&inspection, request).await {
                Err(error) if Instant::now() >= deadline => return Err(error),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Ends the recovery in progress although some groups have fewer replicas than they had. Returns its id.
    ///
    /// # Errors
    /// Fails if no recovery is in its last phase, or if the controller does not respond.
    pub async fn finish(&self) -> Result<u64, RecoveryError> {
        let inspection = self.inspect_cluster().await?;
        let none = || RecoveryError::Refused("no recovery is in progress".to_owned());
        let recovery = inspection.registry.active_recovery().ok_or_else(none)?.id;
        self.call_leader(&inspection, FinishRequest { recovery }).await.map(|()| recovery)
    }

    async fn call_leader(
        &self,
        inspection: &Inspection,
        request: impl Unary<Response = CommitResponse>,
    ) -> Result<(), RecoveryError> {
        let unreachable = |reason: &str| RecoveryError::Unreachable(format!("the controller {reason}"));
        let leader = inspection.controller_leader().and_then(|leader| inspection.registry.node(leader.node));
        let leader = leader.ok_or_else(|| unreachable("has no leader"))?;
        let failed = |status: Status| unreachable(&format!("did not respond: {}", status.message()));
        let node = self.connect((self.address_of)(leader)).map_err(failed)?;
        match with_timeout(WORK_TIMEOUT, node.call(request)).await.map_err(failed)?.response {
            Some(response) if response.code() == Code::Ok => Ok(()),
            Some(response) => Err(RecoveryError::Refused(response.message)),
            None => Err(unreachable("has changed its leader; retry")),
        }
    }

    async fn inspect(&self, address: &str, backup: Option<RefillSource>) -> Result<InspectResponse, Status> {
        let limit = if backup.is_some() { WORK_TIMEOUT } else { INSPECT_TIMEOUT };
        with_timeout(limit, self.connect(address)?.call(InspectRequest { backup })).await
    }

    fn connect(&self, address: &str) -> Result<RpcClient, Status> {
        RpcClient::connect(&self.env, address, ConnectionClass::Client, None)
    }
}

fn add_response(inspection: &mut Inspection, mut response: InspectResponse) {
    let registry = response.registry.take().unwrap_or_default();
    if registry.revision > inspection.registry.revision {
        inspection.registry = registry;
    }
    if let Some(rules) = response.access.take().filter(|rules| rules.revision > inspection.access.revision) {
        inspection.access = rules;
    }
    let config = response.config.take().unwrap_or_default();
    if config.num > inspection.config.num || inspection.config.shards.is_empty() {
        inspection.config = config;
    }
    // Of two processes with one node id, prefer the one that has data.
    if !response.replicas.is_empty() || !inspection.nodes.contains_key(&response.node) {
        inspection.nodes.insert(response.node, response);
    }
}
