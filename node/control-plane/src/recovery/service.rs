//! The gRPC service `RecoveryService`.

use std::sync::Arc;
use std::time::Duration;

use flotilla_node_backup::refill;
use flotilla_node_data::NodeContext;
use flotilla_node_data::kv::reply::{commit, wrong_leader};
use flotilla_node_data::replica::{HostedReplica, ReplicaError};
use flotilla_proto::ctrl_v1::{Recovery, RecoveryAction, RecoveryPhase, RefillSource};
use flotilla_proto::kv_v1::{Code, Reply, command};
use flotilla_proto::recovery_v1::recovery_service_server::RecoveryService;
use flotilla_proto::recovery_v1::{
    BackupSummary, BeginRequest, CommitResponse, FinishRequest, InspectRequest, InspectResponse,
    InspectedReplica, StepRequest, StepResponse, VoterSet,
};
use flotilla_raft_store::Group;
use flotilla_server::auth::audit;
use flotilla_shardctrler::api::recovery::{Advance, Begin, Step};
use flotilla_shardctrler::placement::Health;
use flotilla_shardkv::api::recovery::{RecoveryStep, StepKind};
use flotilla_types::wire::decode_strict;
use flotilla_types::{GroupId, StateMachine, Wire};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::driver::{RecoveryDriver, propose};

/// Implements `RecoveryService`.
pub struct RecoveryHandler {
    context: Arc<NodeContext>,
    driver: RecoveryDriver,
    /// Allows one check of a backup at a time, because each holds a manifest in memory.
    backup_checks: Semaphore,
}

impl RecoveryHandler {
    pub fn new(context: Arc<NodeContext>, driver: RecoveryDriver) -> Self {
        Self { context, driver, backup_checks: Semaphore::new(1) }
    }

    async fn check_backup(&self, source: &RefillSource) -> Result<BackupSummary, Status> {
        let busy = |_| Status::resource_exhausted("this node is already checking a backup; retry");
        let _permit = self.backup_checks.try_acquire().map_err(busy)?;
        let opened = Box::pin(refill::check_backup(&self.driver.backups, source)).await;
        let manifest = opened.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let cluster = manifest.cluster;
        let frozen_at_ms = manifest.frozen_at_ms;
        let keys = manifest.sums.keys();
        Ok(BackupSummary { cluster, frozen_at_ms, keys })
    }

    /// Checks a plan against what this node can see. The operator's tool may be cut off from live nodes.
    async fn find_objection(&self, recovery: &Recovery) -> Option<String> {
        let is_alive = |node: &&u64| self.driver.liveness.health(**node, Duration::ZERO) == Health::Alive;
        if let Some(node) = recovery.lost_nodes.iter().find(is_alive) {
            return Some(format!(
                "node {node} is not lost: the controller receives its heartbeats; plan again"
            ));
        }
        let overruled = || recovery.groups.iter().filter(|group| group.action() != RecoveryAction::Keep);
        overruled().next()?;
        let operator =
            super::Operator::on_node(self.context.env.clone(), self.context.identity.peer_address.clone());
        let inspection = match operator.inspect_cluster().await {
            Ok(inspection) => inspection,
            Err(error) => return Some(error.to_string()),
        };
        let leaders =
            || inspection.nodes.values().flat_map(|node| &node.replicas).filter(|it| it.leads_quorum);
        let gid =
            overruled().map(|group| group.gid).find(|gid| leaders().any(|leader| leader.gid == *gid))?;
        Some(format!("group {gid} has a quorum, so it needs no recovery; plan again"))
    }

    async fn propose(&self, step: Step) -> Result<Response<CommitResponse>, Status> {
        let Some(group) = self.context.replicas.controller().filter(Group::is_leader) else {
            audit::outcome(audit::REDIRECTED);
            return Ok(Response::new(CommitResponse::default()));
        };
        let response = propose(&group, step).await.map_err(|error| Status::unavailable(error.to_string()))?;
        audit::outcome(response.code().as_str_name());
        Ok(Response::new(CommitResponse { response: Some(response) }))
    }
}

#[tonic::async_trait]
impl RecoveryService for RecoveryHandler {
    async fn inspect(&self, request: Request<InspectRequest>) -> Result<Response<InspectResponse>, Status> {
        let backup = match &request.get_ref().backup {
            Some(source) => Some(self.check_backup(source).await?),
            None => None,
        };
        let replicas = &self.context.replicas;
        let mut topology = self.context.topology.current();
        // The cache is not updated from a controller replica that has no leader, so the replica may be newer.
        if let Some(machine) = replicas.controller().map(|group| group.machine())
            && machine.registry().revision > topology.registry.revision
        {
            topology.registry = machine.registry().clone();
            if machine.latest_config().num >= topology.config.num {
                topology.config = machine.latest_config().clone();
            }
        }
        let applied = replicas.controller().map(|group| group.machine().access().clone());
        let access = topology.access.iter().chain(&applied).max_by_key(|rules| rules.revision);
        let mut errors = replicas.errors();
        let open = replicas.all();
        for replica in
            self.context.store.replicas().map_err(|error| Status::unavailable(error.to_string()))?
        {
            if open.iter().all(|(id, _)| id.gid != replica.gid) {
                errors.entry(replica.gid).or_insert_with(|| ReplicaError {
                    reason: "it is not open yet".to_owned(),
                    diverged: false,
                    corrupt: false,
                });
            }
        }
        let running = open.iter().filter(|(id, _)| !errors.contains_key(&id.gid));
        let running = running.map(|(_, hosted)| match hosted {
            HostedReplica::Controller(group) => {
                let restore_open = group.machine().latest_restore().is_some_and(|restore| restore.is_open());
                InspectedReplica { restore_open, ..inspect_log(group) }
            }
            HostedReplica::Shards(group) => {
                let copies = group.machine().copy_report();
                let restore_open = group.machine().is_restoring();
                InspectedReplica { copies: copies.to_bytes(), restore_open, ..inspect_log(group) }
            }
        });
        let stopped = |(gid, error): (&GroupId, &ReplicaError)| InspectedReplica {
            gid: gid.get(),
            error: error.reason.clone(),
            // Like a corrupt replica, a diverged one cannot be repaired by a restart.
            corrupt: error.diverged || error.corrupt,
            ..InspectedReplica::default()
        };
        Ok(Response::new(InspectResponse {
            cluster: self.context.identity.cluster.to_string(),
            node: self.context.identity.node.get(),
            disk: self.context.identity.disk.get(),
            registry: Some((*topology.registry).clone()),
            config: Some((*topology.config).clone()),
            replicas: running.chain(errors.iter().map(stopped)).collect(),
            waiting_for: self.driver.waiting_for(),
            access: access.map(|rules| (**rules).clone()),
            backup,
        }))
    }

    async fn begin(&self, request: Request<BeginRequest>) -> Result<Response<CommitResponse>, Status> {
        let BeginRequest { recovery, revision } = request.into_inner();
        if let Some(message) = Box::pin(self.find_objection(&recovery.clone().unwrap_or_default())).await {
            audit::outcome("REFUSED");
            let code = flotilla_proto::ctrl_v1::Code::Refused.into();
            let response = flotilla_proto::ctrl_v1::Response { code, message, ..Default::default() };
            return Ok(Response::new(CommitResponse { response: Some(response) }));
        }
        let lost = recovery.as_ref().map_or(&[][..], |recovery| &recovery.lost_nodes);
        audit::detail(format_args!("recover from the loss of nodes {lost:?}"));
        self.propose(Step::Begin(Box::new(Begin { recovery, revision, ..Begin::default() }))).await
    }

    async fn finish(&self, request: Request<FinishRequest>) -> Result<Response<CommitResponse>, Status> {
        let from = RecoveryPhase::Replicating.into();
        self.propose(Step::Advance(Advance { recovery: request.get_ref().recovery, from })).await
    }

    async fn step(&self, request: Request<StepRequest>) -> Result<Response<StepResponse>, Status> {
        let StepRequest { gid, incarnation, step } = request.into_inner();
        let respond = |reply, copies| Ok(Response::new(StepResponse { reply: Some(reply), copies }));
        let group = self.context.replicas.shard_group(GroupId(gid));
        let Some(group) = group.filter(|group| group.id().incarnation.get() == incarnation) else {
            return respond(wrong_leader(GroupId(gid), None), Default::default());
        };
        let step = decode_strict::<RecoveryStep>(step)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        // An unexpected step would stop the group's moves for good, so the controller must have recorded it.
        if self.context.topology.current().registry.active_recovery().is_none_or(|it| it.id != step.recovery)
        {
            let message = format!("this node does not know recovery {} to be in progress", step.recovery);
            return respond(Reply::refused(Code::NotReady, message), Default::default());
        }
        let step = RecoveryStep { now_ms: group.command_timestamp().await, ..step };
        if step.now_ms == 0 && matches!(&step.kind, Some(StepKind::Reset(_))) {
            let message = "its leader's clock disagrees with its other nodes; correct the clocks";
            return respond(Reply::refused(Code::NotReady, message), Default::default());
        }
        match commit(&group, command::Kind::Recovery(step)).await {
            Ok(()) => respond(Reply::ok(), group.machine().copy_report().to_bytes()),
            Err(reply) => respond(reply, Default::default()),
        }
    }
}

fn inspect_log<M: StateMachine>(group: &Group<M>) -> InspectedReplica {
    let id = group.id();
    let (last_term, last_index) = group.last_log_id().unwrap_or_default();
    let voter_set = |voters: Vec<flotilla_types::MemberId>| VoterSet {
        members: voters.into_iter().map(|member| member.get()).collect(),
    };
    let committed = group.status().raft_state.committed.unwrap_or(0);
    InspectedReplica {
        gid: id.gid.get(),
        incarnation: id.incarnation.get(),
        member: id.member.get(),
        last_term,
        last_index,
        committed,
        voters: group.voter_sets().into_iter().map(voter_set).collect(),
        leads_quorum: group.leader().is_some_and(|(leader, _)| leader == id.member),
        ..InspectedReplica::default()
    }
}
