//! Creates the cluster when an operator runs `flotilla init`.
//!
//! ```text
//!   flotilla init --Init--> any node --Identify----> every node in --controllers: must answer and be empty
//!                                    --AcceptPlan--> each in node order: it stores the plan on its disk
//!
//!   a node with a plan opens its controller replica; the first leader commits the Bootstrap command
//! ```
//!
//! The plan binds each initial member of the controller to a disk, so a wiped node can never vote under its
//! old member id. The plan's id, the *bootstrap id*, is a hash that covers the random ids of those disks, and
//! a disk accepts only one bootstrap id in its life. Two things follow. An interrupted `Init` can be
//! repeated, because it computes the same plan. And a second bootstrap needs other disks, so it gets another
//! id, which `bootstrap_id` then keeps apart from the first.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::rng::mix;
use flotilla_node_base::controller::bootstrap_id::PinError;
use flotilla_node_base::controller::bootstrap_id::initial_replicas;
use flotilla_node_base::options::NodeIdentity;
use flotilla_node_data::NodeContext;
use flotilla_proto::bootstrap_v1::bootstrap_service_server::BootstrapService;
use flotilla_proto::bootstrap_v1::{
    AcceptPlanRequest, AcceptPlanResponse, IdentifyRequest, IdentifyResponse, InitRequest, InitResponse,
    Plan, plan,
};
use flotilla_raft_store::Group;
use flotilla_shardctrler::api::command::{Bootstrap, Kind};
use flotilla_shardctrler::api::{Code, Command, Replica};
use flotilla_shardctrler::{ShardCtrler, decommission_reason};
use flotilla_types::limits::{REPLICAS_MAX, SHARDS_MAX};
use flotilla_types::{ClusterId, NodeId};
use futures::future::join_all;
use tokio::time::timeout;
use tonic::{Request, Response, Status};
use tracing::{error, info};

/// How often to check for leadership if the Raft state does not change.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Implements `BootstrapService`. Cheap to clone.
#[derive(Clone)]
pub struct BootstrapHandler {
    pub context: Arc<NodeContext>,
}

impl BootstrapHandler {
    /// Creates the cluster.
    ///
    /// # Errors
    /// Fails with the codes that `bootstrap.proto` lists for `Init`.
    pub async fn create(&self, shards: u32) -> Result<InitResponse, Status> {
        check_limits(shards, self.context.options.controllers.len())?;
        let plan = self.make_plan(shards).await?;
        // Go in node order and stop at the first failure. Of two concurrent calls with different plans, only
        // the one that the first node accepts then reaches the others.
        for (accepted, controller) in plan.controllers.iter().enumerate() {
            let result = match controller.node == self.context.identity.node.get() {
                true => self.accept(&plan),
                false => self.context.controller.accept_plan(&controller.address, plan.clone()).await,
            };
            match result {
                Ok(()) => {}
                // A quorum creates the cluster. The other nodes find their replicas in the registry.
                Err(_) if 2 * accepted > plan.controllers.len() => break,
                Err(status) => {
                    return Err(Status::unavailable(format!(
                        "node {} at {} did not accept the bootstrap: {}; it is safe to run flotilla init \
                         again",
                        controller.node,
                        controller.address,
                        status.message()
                    )));
                }
            }
        }
        let controllers = plan.controllers.iter().map(|controller| controller.node).collect();
        Ok(InitResponse { cluster: self.context.identity.cluster.to_string(), controllers })
    }

    /// Asks every listed controller node for its identity, and checks that all of them can accept the plan.
    async fn make_plan(&self, shards: u32) -> Result<Plan, Status> {
        let mut listed = self.context.options.controllers.to_vec();
        listed.sort();
        let own = self.describe(0);
        let identify = async |(node, address): &(NodeId, String)| match *node == self.context.identity.node {
            true => Ok(own.clone()),
            false => self.context.controller.identify(address, 0).await,
        };
        let answers = join_all(listed.iter().map(identify)).await;
        if let Some(peer) = answers.iter().flatten().chain([&own]).find(|peer| peer.initialised) {
            return Err(Status::already_exists(format!(
                "cluster {} is already initialised: node {} at {} belongs to it; nothing was changed; a node \
                 with an empty data directory joins the cluster by itself",
                self.context.identity.cluster, peer.node, peer.address
            )));
        }
        let versions = answers.iter().flatten().map(|peer| peer.cluster_version_max);
        let cluster_version = versions.fold(own.cluster_version_max, u32::min);
        let mut plan = Plan { shards, cluster_version, ..Plan::default() };
        for ((node, address), answer) in listed.into_iter().zip(&answers) {
            let peer = answer.as_ref().map_err(|status| no_answer(node, &address, status))?;
            if peer.node != node.get() {
                return Err(Status::failed_precondition(format!(
                    "--controllers lists node {node} at {address}, but node {} answers there; correct the \
                     list and restart the nodes",
                    peer.node
                )));
            }
            plan.controllers.push(plan::Controller { node: peer.node, disk: peer.disk, address });
        }
        plan.id = bootstrap_id(self.context.identity.cluster, &plan);
        match answers.iter().flatten().find(|peer| ![0, plan.id].contains(&peer.bootstrap)) {
            Some(peer) => Err(unfinished_bootstrap(peer, shards)),
            None => Ok(plan),
        }
    }

    /// Stores `plan` on this disk. The replica manager then opens the controller replica.
    fn accept(&self, plan: &Plan) -> Result<(), Status> {
        check_limits(plan.shards, plan.controllers.len())?;
        let NodeIdentity { cluster, node, disk, .. } = self.context.identity;
        let is_own = |listed: &plan::Controller| (listed.node, listed.disk) == (node.get(), disk.get());
        if plan.id != bootstrap_id(cluster, plan) || !plan.controllers.iter().any(is_own) {
            return Err(Status::failed_precondition("the plan is not for this node's data directory"));
        }
        let supported = self.context.identity.cluster_versions.check(plan.cluster_version);
        supported.map_err(|error| Status::failed_precondition(error.to_string()))?;
        self.context.topology.bootstrap().pin(plan).map_err(|error| match error {
            PinError::Conflict { .. } => Status::failed_precondition(error.to_string()),
            PinError::Write { .. } => Status::internal(error.to_string()),
        })
    }

    /// Returns this node's identity, and whether its registry has decommissioned `caller_disk`.
    fn describe(&self, caller_disk: u64) -> IdentifyResponse {
        let registry = self.context.topology.current().registry;
        let plan = self.context.topology.bootstrap().plan();
        // The topology cache may have been lost, so also look at what else only a working cluster leaves.
        let has_joined = plan.id != 0 && plan.controllers.is_empty();
        let has_state =
            self.context.replicas.controller().is_some_and(|group| group.machine().is_bootstrapped());
        IdentifyResponse {
            node: self.context.identity.node.get(),
            disk: self.context.identity.disk.get(),
            process: self.context.identity.process,
            address: self.context.identity.address.clone(),
            peer_address: self.context.identity.peer_address.clone(),
            bootstrap: plan.id,
            initialised: registry.revision > 0 || has_joined || has_state,
            shards: registry.shards.max(plan.shards),
            fence_reason: decommission_reason(&registry, caller_disk).unwrap_or_default(),
            cluster_version_max: self.context.identity.cluster_versions.max,
        }
    }
}

#[tonic::async_trait]
impl BootstrapService for BootstrapHandler {
    async fn init(&self, request: Request<InitRequest>) -> Result<Response<InitResponse>, Status> {
        self.create(request.into_inner().shards).await.map(Response::new)
    }

    async fn accept_plan(
        &self,
        request: Request<AcceptPlanRequest>,
    ) -> Result<Response<AcceptPlanResponse>, Status> {
        let plan = request.into_inner().plan;
        self.accept(&plan.ok_or_else(|| Status::invalid_argument("the request has no plan"))?)?;
        Ok(Response::new(AcceptPlanResponse {}))
    }

    async fn identify(
        &self,
        request: Request<IdentifyRequest>,
    ) -> Result<Response<IdentifyResponse>, Status> {
        Ok(Response::new(self.describe(request.into_inner().disk)))
    }
}

fn check_limits(shards: u32, controllers: usize) -> Result<(), Status> {
    if !(1..=SHARDS_MAX).contains(&shards) {
        let message = format!("{shards} shards is out of range: choose from 1 to {SHARDS_MAX}");
        return Err(Status::invalid_argument(message));
    }
    if controllers > REPLICAS_MAX {
        return Err(Status::failed_precondition(format!(
            "--controllers lists {controllers} nodes, but a group has at most {REPLICAS_MAX} replicas; \
             shorten the list and restart the nodes"
        )));
    }
    Ok(())
}

/// Returns the bootstrap id of `plan`. It is never 0.
fn bootstrap_id(cluster: ClusterId, plan: &Plan) -> u64 {
    let header = [(cluster.0 >> 64) as u64, cluster.0 as u64, u64::from(plan.shards)];
    let disks = plan.controllers.iter().flat_map(|controller| [controller.node, controller.disk]);
    header.into_iter().chain(disks).fold(0, |hash, word| mix(hash ^ word)).max(1)
}

fn no_answer(node: NodeId, address: &str, status: &Status) -> Status {
    let reason = status.message();
    if status.code() == tonic::Code::FailedPrecondition {
        return Status::failed_precondition(format!("node {node} at {address} cannot take part: {reason}"));
    }
    Status::unavailable(format!(
        "node {node} at {address} does not answer ({reason}); every node in --controllers must be running, \
         because one that is down may hold the data of an existing cluster"
    ))
}

fn unfinished_bootstrap(peer: &IdentifyResponse, shards: u32) -> Status {
    let next_step = match peer.shards == shards {
        false => format!("finish it with flotilla init --shards {}", peer.shards),
        true => "its other nodes have since been wiped or removed from --controllers; if the cluster never \
                 held data, start this node with an empty data directory too"
            .to_owned(),
    };
    Status::failed_precondition(format!(
        "node {} at {} has accepted an earlier flotilla init; {next_step}",
        peer.node, peer.address
    ))
}

/// Proposes the idempotent Bootstrap command whenever this replica is the leader, until it is applied.
pub async fn commit_plan(context: Arc<NodeContext>, group: Group<ShardCtrler>) {
    let plan = context.topology.bootstrap().plan();
    let cluster = context.identity.cluster;
    let controllers: Vec<Replica> = initial_replicas(&plan).map(|(replica, _)| replica).collect();
    if controllers.is_empty() || context.topology.current().registry.revision > 0 {
        return;
    }
    let bootstrap = Bootstrap {
        cluster: cluster.to_string(),
        shards: plan.shards,
        controllers,
        id: plan.id,
        cluster_version: plan.cluster_version,
    };
    let mut raft_state = group.watch();
    while !group.machine().is_bootstrapped() {
        if group.is_leader() {
            let kind = Some(Kind::Bootstrap(bootstrap.clone()));
            match group.propose(Command { request_id: 0, now_ms: context.env.clock.now_ms(), kind }).await {
                Ok(response) if response.code() == Code::Ok => {
                    info!(%cluster, shards = plan.shards, "cluster created");
                    return;
                }
                Ok(response) => {
                    error!(message = response.message, "failed to create the cluster: bootstrap refused");
                    return;
                }
                Err(_) => {}
            }
        }
        let changed = timeout(POLL_INTERVAL, raft_state.changed()).await;
        if matches!(changed, Ok(Err(_))) {
            return;
        }
    }
}
