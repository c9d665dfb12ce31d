//! Carries out the phases of a recovery on the controller's leader.
//!
//! Each attempt at a phase starts from the replicated record and repeats every idempotent step of the phase,
//! so a new leader needs nothing from its predecessor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::rpc::RpcClient;
use flotilla_node_backup::{BackupContext, refill};
use flotilla_node_data::replica::group_client::PeerResponse;
use flotilla_proto::kv_v1::Code;
use flotilla_proto::recovery_v1::StepRequest;
use flotilla_raft_store::{Group, ProposeError, Role};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::{ChangeReplicas, Kind};
use flotilla_shardctrler::api::recovery::{Advance, Assign, Recover, Step};
use flotilla_shardctrler::api::{
    self, Command, ConfigLookup, GroupRecord, GroupState, NodeRecord, Query, QueryResult, Recovery,
    RecoveryAction, RecoveryPhase, Registry,
};
use flotilla_shardctrler::placement::Health;
use flotilla_shardkv::api::recovery::{CopyReport, FinishRefill, Pause, RecoveryStep, Reset, StepKind};
use flotilla_types::{ConfigNum, GroupId, ShardConfig, Wire};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;
use tracing::{info, warn};

use super::copies;
use crate::scheduler::liveness::Liveness;

/// The delay before a phase that could not be completed is attempted again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// What a phase is waiting for, as a sentence for the operator.
type Blocker = String;

/// The driver of one node. Cheap to clone.
#[derive(Clone)]
pub struct RecoveryDriver {
    pub backups: BackupContext,
    pub liveness: Liveness,
    pub blocker: Arc<Mutex<Blocker>>,
}

/// Commits one step of a recovery in the controller.
///
/// # Errors
/// Fails if the proposal does. A refusal is returned as an `Ok` response.
pub(super) async fn propose(group: &Group<ShardCtrler>, step: Step) -> Result<api::Response, ProposeError> {
    let kind = Some(Kind::Recover(Recover { step: Some(step) }));
    group.propose(Command { request_id: 0, now_ms: group.command_timestamp().await, kind }).await
}

fn accepted(response: Result<api::Response, ProposeError>) -> Result<(), Blocker> {
    match response {
        Ok(response) if response.code() == api::Code::Ok => Ok(()),
        Ok(response) => Err(response.message),
        Err(error) => Err(format!("the controller did not commit a step: {error}")),
    }
}

impl RecoveryDriver {
    /// Returns why the last attempt at the current phase did not complete it, or an empty string.
    pub fn waiting_for(&self) -> String {
        self.blocker.lock().clone()
    }

    /// Drives any unfinished recovery while the local controller replica leads. Runs until that replica
    /// stops.
    pub async fn run(self, group: Group<ShardCtrler>) {
        let mut raft_state = group.watch();
        let current = || group.machine().registry().active_recovery().map(|it| (it.id, it.phase()));
        while raft_state.wait_for(|state| state.role == Role::Leader && current().is_some()).await.is_ok() {
            let registry = group.machine().registry().clone();
            let Some(recovery) = registry.active_recovery() else { continue };
            let id = recovery.id;
            let phase = recovery.phase();
            let is_over = async {
                drop(
                    raft_state
                        .wait_for(|state| state.role != Role::Leader || current() != Some((id, phase)))
                        .await,
                );
            };
            let result = tokio::select! {
                biased;
                result = Box::pin(self.run_phase(&group, &registry, recovery)) => result,
                () = is_over => Ok(()),
            };
            let blocker = result.clone().err().unwrap_or_default();
            let is_new = std::mem::replace(&mut *self.blocker.lock(), blocker.clone()) != blocker;
            match result {
                Ok(()) if current() == Some((id, phase)) => sleep(RETRY_INTERVAL).await,
                Ok(()) => info!(recovery = id, ?phase, "recovery phase ended"),
                Err(_) => {
                    if is_new {
                        warn!(
                            recovery = id,
                            ?phase,
                            waiting_for = blocker,
                            "the recovery cannot continue yet"
                        );
                    }
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn run_phase(
        &self,
        group: &Group<ShardCtrler>,
        registry: &Registry,
        recovery: &Recovery,
    ) -> Result<(), Blocker> {
        let advance = Step::Advance(Advance { recovery: recovery.id, from: recovery.phase });
        let step = match recovery.phase() {
            RecoveryPhase::Pausing => self.pause(group, registry, recovery).await?,
            RecoveryPhase::Resetting => {
                let reset = StepKind::Reset(Reset {
                    config: Some(recovery_config(group, recovery)?),
                    damaged: recovery.losses.as_ref().map(api::ShardLosses::all).unwrap_or_default(),
                    refill: recovery.refilled_shards(),
                    version_floor: recovery.version_floor,
                });
                self.send_to_all(registry, recovery, &reset).await.map(|_| advance)?
            }
            RecoveryPhase::Refilling => self.refill(group, registry, recovery).await.map(|()| advance)?,
            _ => self.add_replicas(group, registry, recovery).await.map(|()| advance)?,
        };
        accepted(propose(group, step).await)
    }

    async fn pause(
        &self,
        controller: &Group<ShardCtrler>,
        registry: &Registry,
        recovery: &Recovery,
    ) -> Result<Step, Blocker> {
        if let Some(group) = shard_groups(registry).find(|group| !group.initialised) {
            return Err(format!("group {} has not started yet", group.gid));
        }
        let reports =
            self.send_to_all(registry, recovery, &StepKind::Pause(Pause { lost_quorum: false })).await?;
        let is_pending = |gid: &u64| reports.get(gid).is_some_and(|report| !report.lost_quorum);
        let forced = recovery.groups.iter().filter(|group| group.action() == RecoveryAction::Force);
        if let Some(gid) = forced.map(|group| group.gid).find(is_pending) {
            return Err(format!("the survivor of group {gid} has not taken over yet"));
        }
        // The reset would open a survivor that has missed the fence. The record need not know of a fence
        // that was in a survivor's uncommitted entries.
        let needs_fence = controller.machine().backups().cutover_state().needs_fence();
        if needs_fence || reports.values().any(|report| report.fenced) {
            return Err("a cutover has fenced this cluster; `flotilla status` names the next step".to_owned());
        }
        let copies::ChosenCopies { holders, losses, counter_max } = copies::choose(registry.shards, &reports);
        // The reset discards partial copies in favour of the backup, so the backup must be intact.
        if let Some(source) = recovery.refill.as_ref().filter(|_| !losses.partial.is_empty()) {
            let verified =
                Box::pin(refill::verify(&self.backups, source, &losses.partial, registry.shards)).await;
            verified.map_err(|error| refill_blocker(source, &error))?;
        }
        let cluster_version = reports.values().map(|report| report.cluster_version).max().unwrap_or(0);
        Ok(Step::Assign(Assign {
            recovery: recovery.id,
            holders,
            losses: Some(losses),
            counter_max,
            cluster_version,
        }))
    }

    async fn refill(
        &self,
        group: &Group<ShardCtrler>,
        registry: &Registry,
        recovery: &Recovery,
    ) -> Result<(), Blocker> {
        let shards = recovery.refilled_shards();
        let Some(source) = recovery.refill.as_ref().filter(|_| !shards.is_empty()) else { return Ok(()) };
        let mut config = recovery_config(group, recovery)?;
        for (shard, owner) in (0..).zip(&mut config.shards) {
            if shards.binary_search(&shard).is_err() {
                *owner = GroupId::UNASSIGNED.get();
            }
        }
        let imported = refill::import(&self.backups, source, config).await;
        imported.map_err(|error| refill_blocker(source, &error))?;
        self.send_to_all(registry, recovery, &StepKind::FinishRefill(FinishRefill {})).await.map(drop)
    }

    /// Commits a step in every shard group, and returns their reports by gid.
    async fn send_to_all(
        &self,
        registry: &Registry,
        recovery: &Recovery,
        kind: &StepKind,
    ) -> Result<BTreeMap<u64, CopyReport>, Blocker> {
        let step = &RecoveryStep { recovery: recovery.id, now_ms: 0, kind: Some(kind.clone()) }.to_bytes();
        let send = async |&GroupRecord { gid, incarnation, .. }: &GroupRecord| {
            let request = StepRequest { gid, incarnation, step: step.clone() };
            let call = |peer: RpcClient| peer.call(request.clone());
            let response = self.backups.peers.call(GroupId(gid), ConfigNum(incarnation), call).await;
            let response = response.map_err(|error| {
                format!(
                    "group {gid} does not respond; start its nodes, or plan again if they are lost ({error})"
                )
            })?;
            match response.status_parts() {
                (Code::Ok, ..) => CopyReport::decode_from(response.copies.clone())
                    .map(|report| (gid, report))
                    .map_err(|error| format!("group {gid} sent an invalid report: {error}")),
                (.., message) => Err(format!("group {gid} is not ready: {message}")),
            }
        };
        let sends: Vec<_> = shard_groups(registry).map(&send).collect();
        join_all(sends).await.into_iter().collect()
    }

    /// Adds one replica to each group that has fewer than it had. Succeeds once none has.
    async fn add_replicas(
        &self,
        controller: &Group<ShardCtrler>,
        registry: &Registry,
        recovery: &Recovery,
    ) -> Result<(), Blocker> {
        let mut load: BTreeMap<u64, usize> = BTreeMap::new();
        for replica in shard_groups(registry).flat_map(|group| &group.replicas) {
            *load.entry(replica.node).or_default() += 1;
        }
        let mut blockers = Vec::new();
        for group in registry.groups.iter().filter(|group| group.state() == GroupState::Live) {
            let Some(entry) = recovery.group(group.gid, group.incarnation) else { continue };
            let gid = group.gid;
            let count = group.replicas.len();
            let wanted = entry.replicas_wanted as usize;
            if group.change.is_some() {
                blockers.push((1, format!("group {gid} is changing its replicas; see flotilla status")));
            }
            if group.change.is_some() || count >= wanted {
                continue;
            }
            let is_alive =
                |record: &&NodeRecord| self.liveness.health(record.node, Duration::ZERO) == Health::Alive;
            let shares_zone = |record: &NodeRecord| {
                group
                    .replicas
                    .iter()
                    .any(|it| registry.node(it.node).is_some_and(|it| it.zone == record.zone))
            };
            let candidates = registry.candidate_nodes(group).filter(is_alive);
            let Some(add) = candidates.min_by_key(|it| (shares_zone(it), load.get(&it.node).copied())) else {
                blockers.push((0, format!(
                    "group {gid} has {count} of its {wanted} replicas and no node to add one on; start nodes \
                     with empty data directories and a running node in --controllers, or keep fewer replicas \
                     with flotilla recover finish"
                )));
                continue;
            };
            *load.entry(add.node).or_default() += 1;
            let incarnation = group.incarnation;
            let add = add.node;
            let cause = api::ChangeCause::Lost.into();
            let change = ChangeReplicas { gid, incarnation, add, remove: 0, cause, force: true };
            let kind = Some(Kind::ChangeReplicas(change));
            let added = accepted(controller.propose(Command { request_id: 0, now_ms: 0, kind }).await);
            blockers
                .push((1, added.err().unwrap_or(format!("group {gid} is getting a replica on node {add}"))));
        }
        // Report what needs the operator before what only needs time.
        blockers.into_iter().min_by_key(|(rank, _)| *rank).map_or(Ok(()), |(_, blocker)| Err(blocker))
    }
}

fn refill_blocker(source: &api::RefillSource, error: &impl std::fmt::Display) -> Blocker {
    format!("cannot refill from {}: {error}; repair that, or plan again with another --from", source.url)
}

fn shard_groups(registry: &Registry) -> impl Iterator<Item = &GroupRecord> {
    registry.groups.iter().filter(|group| group.gid != 0 && group.state() != GroupState::TornDown)
}

fn recovery_config(group: &Group<ShardCtrler>, recovery: &Recovery) -> Result<ShardConfig, Blocker> {
    match group.read_local(Query::Config(Some(ConfigNum(recovery.id)))) {
        Ok(QueryResult::Config(ConfigLookup::Found(config))) => Ok(config),
        _ => Err(format!("the controller cannot read config {}", recovery.id)),
    }
}
