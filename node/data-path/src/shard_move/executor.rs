//! Executes the actions of a shard group's leader: fetches configs, pulls shards, tells source groups
//! to delete them, reports to the controller, and resolves abandoned transactions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_cloud_migration::{RestoreRecord, restore};
use flotilla_proto::ctrl_v1::{Code as CtrlCode, Registry, Report, ShardConfig};
use flotilla_proto::kv_v1::{Chunk, TransferCursor, TransferPhase, TransferReply};
use flotilla_raft_store::{Group, ReplicaId};
use flotilla_shardkv::api::restore::PublishRestore;
use flotilla_shardkv::{Action, Outcome, ShardKv};
use flotilla_types::ConfigNum;
use futures::future::BoxFuture;
use tokio::time::sleep;
use tracing::{info, warn};

use super::MoveTarget;
use crate::NodeContext;
use crate::code_probe;
use crate::kv::command_handler::CommandHandler;
use crate::replica::reconciler::{ActionError, ActionExecutor};

/// The executor for one replica of one shard group.
#[derive(Clone)]
pub struct ShardKvExecutor(Arc<Inner>);

struct Inner {
    group: Group<ShardKv>,
    context: Arc<NodeContext>,
    target: MoveTarget,
    commands: CommandHandler,
    /// Whether the group was frozen when the reconciler last polled it.
    was_frozen: AtomicBool,
}

impl ShardKvExecutor {
    /// Creates the executor for the replica `group`.
    pub fn new(group: Group<ShardKv>, commands: CommandHandler) -> Self {
        let context = commands.context.clone();
        let target = MoveTarget::new(group.clone(), context.clone());
        let was_frozen = AtomicBool::new(group.machine().is_frozen());
        Self(Arc::new(Inner { group, context, target, commands, was_frozen }))
    }
}

impl ActionExecutor<ShardKv> for ShardKvExecutor {
    fn execute(&self, action: Action) -> BoxFuture<'static, Result<Outcome, ActionError>> {
        let inner = self.0.clone();
        Box::pin(async move {
            match action {
                Action::FetchConfig { num } => inner.fetch_config(num).await,
                Action::Pull { shard, config, from, cursor, seal } => {
                    inner.target.pull(shard, config, from, cursor, seal).await
                }
                Action::DeleteAtSource { shard, config, from } => {
                    inner.target.delete_at_source(shard, config, from).await
                }
                Action::Report { settled } => inner.report(settled).await,
                Action::Expire { shard } => inner.context.expiry.expire(&inner.group, shard).await,
                Action::AwaitFreezeExpiry { freeze, renewals, lease_ms } => {
                    sleep(Duration::from_millis(lease_ms)).await;
                    inner.log_freeze_expiry(freeze, renewals);
                    Ok(Outcome::LeaseExpired(inner.group.command_timestamp().await))
                }
                Action::ResolveTxns => {
                    inner.commands.resolve_txns(&inner.group).await;
                    Ok(Outcome::Nothing)
                }
                Action::AwaitRestore { restore } => inner.await_restore(restore).await,
            }
        })
    }

    fn is_same_work(&self, action: &Action, other: &Action) -> bool {
        match (action, other) {
            (
                Action::Pull { shard, config, .. },
                Action::Pull { shard: other_shard, config: other_config, .. },
            ) => (shard, config) == (other_shard, other_config),
            _ => action == other,
        }
    }

    // Pipelining is safe because a chunk is installed only if it starts at the shard's cursor.
    fn next_action(&self, action: &Action, outcome: &Outcome) -> Option<Action> {
        let (&Action::Pull { shard, config, from, .. }, Outcome::Transfer(TransferReply::Chunk(chunk))) =
            (action, outcome)
        else {
            return None;
        };
        let cursor = self.0.target.pipelined_cursor(chunk)?;
        Some(Action::Pull { shard, config, from, cursor, seal: false })
    }

    fn is_repeatable(&self, action: &Action) -> bool {
        matches!(action, Action::Expire { .. })
    }

    fn probe(&self, action: &Action, outcome: &Outcome) -> Option<&'static str> {
        match (action, outcome) {
            (Action::FetchConfig { .. }, Outcome::Config(Some(_))) => Some(code_probe::CONFIG_APPLIED),
            (Action::Pull { cursor, .. }, Outcome::Transfer(TransferReply::Chunk(chunk))) => {
                Some(chunk_probe(cursor, chunk))
            }
            (Action::DeleteAtSource { .. }, Outcome::SourceDeleted) => Some(code_probe::MOVE_ACKNOWLEDGED),
            _ => None,
        }
    }

    fn on_proposed(&self, action: &Action) -> Option<Box<dyn Send>> {
        match *action {
            Action::Pull { shard, .. } => Some(Box::new(self.0.target.begin_handoff(shard)?)),
            Action::Expire { shard } => Some(Box::new(self.0.context.expiry.on_proposed(shard)?)),
            _ => None,
        }
    }

    fn on_committed(&self, action: &Action) {
        match *action {
            Action::Pull { shard, config, .. } => self.0.target.chunk_committed(shard, config),
            Action::DeleteAtSource { shard, config, .. } => self.0.target.delete_committed(shard, config),
            _ => {}
        }
    }

    // Followers track the state too, so that a new leader logs the end of a freeze that it did not begin.
    fn on_polled(&self) {
        let Inner { group, was_frozen, .. } = &*self.0;
        let gid = group.id().gid.get();
        let machine = group.machine();
        let is_frozen = machine.is_frozen();
        if was_frozen.swap(is_frozen, Ordering::Relaxed) == is_frozen || !group.is_leader() {
            return;
        }
        match machine.active_freezes().first().map(|proof| proof.migration) {
            Some(migration) => info!(
                event = "group_frozen",
                gid, migration, "group {gid} is frozen for migration {migration} and accepts no writes"
            ),
            None if is_frozen => {
                info!(
                    event = "group_frozen",
                    gid, "group {gid} is fenced by a cutover and serves no clients"
                );
            }
            None => info!(event = "group_thawed", gid, "group {gid} is thawed and accepts writes again"),
        }
    }

    fn on_failed(&self, action: &Action, failure: &ActionError) {
        match *action {
            Action::Pull { shard, config, .. } => self.0.target.chunk_failed(shard, config, failure),
            Action::DeleteAtSource { shard, config, from } => {
                self.0.target.delete_failed(shard, config, from, failure);
            }
            _ => {}
        }
    }
}

// Returns the code probe for the step of the move that `chunk` belongs to.
fn chunk_probe(cursor: &TransferCursor, chunk: &Chunk) -> &'static str {
    match cursor.phase() {
        _ if chunk.last.is_some() => code_probe::MOVE_INSTALLED,
        TransferPhase::Delta => code_probe::MOVE_DELTA,
        TransferPhase::Rows if cursor.key.is_empty() => code_probe::MOVE_FIRST_CHUNK,
        TransferPhase::Rows | TransferPhase::Sessions => code_probe::MOVE_MID_COPY,
    }
}

impl Inner {
    // The timer of a lease also ends if the freeze has been renewed or thawed meanwhile.
    fn log_freeze_expiry(&self, freeze: u64, renewals: u64) {
        if let Some(proof) = self.group.machine().active_freeze(freeze).filter(|it| it.renewals == renewals) {
            let gid = self.group.id().gid.get();
            let migration = proof.migration;
            warn!(
                event = "freeze_expired",
                gid, migration, "migration {migration} did not renew its freeze of group {gid}, so it ends"
            );
        }
    }

    // Whether the controller has recorded this group as initialised, and this member has not been superseded.
    // Until then the group applies no config and so serves nothing: a member that starts with an empty
    // disk could still initialise the group again, which would lose any data in it.
    fn is_recorded_as_initialised(&self, registry: &Registry) -> bool {
        let id = self.group.id();
        registry.groups.iter().any(|record| {
            let same = (record.gid, record.incarnation) == (id.gid.get(), id.incarnation.get());
            same && record.initialised && !record.is_superseded_member(id.member.get())
        })
    }

    // Waits for config `num`, for as long as it takes. An idle leader spends all its time here. The node
    // keeps the topology cache current, so the group asks the controller only for a config that the cache
    // has passed.
    async fn fetch_config(&self, num: ConfigNum) -> Result<Outcome, ActionError> {
        let mut topology_rx = self.context.topology.watch();
        let available = topology_rx.wait_for(|cached| {
            cached.config.num >= num.get() && self.is_recorded_as_initialised(&cached.registry)
        });
        let cached = available.await.map_err(|_| ActionError("the node is stopping".to_owned()))?.clone();
        if cached.config.num == num.get() {
            return self.check_incarnation((*cached.config).clone(), &cached.registry);
        }
        match self.context.controller.config(num).await {
            Ok(Some((config, registry))) => self.check_incarnation(config, &registry),
            Ok(None) => Ok(Outcome::Config(None)),
            Err(status) => Err(ActionError(format!("controller: {}", status.message()))),
        }
    }

    // A group that has left may join again under the same gid, while a replica of the old incarnation is
    // still running on a node with a stale topology. That replica must not apply a config for the new
    // incarnation, or both would serve the same shards. `registry` is at least as new as `config`, so it
    // knows which incarnation the config refers to.
    fn check_incarnation(&self, config: ShardConfig, registry: &Registry) -> Result<Outcome, ActionError> {
        // A recovered controller may have a config that differs from the one that other groups have adopted.
        if registry
            .active_recovery()
            .is_some_and(|it| it.phase() == flotilla_proto::ctrl_v1::RecoveryPhase::Pausing)
        {
            return Err(ActionError("a recovery is pausing all shard moves".to_owned()));
        }
        if !is_config_for(self.group.id(), config.num, registry) {
            return Err(ActionError(format!(
                "config {} is for another incarnation of this group",
                config.num
            )));
        }
        Ok(Outcome::Config(Some(config)))
    }

    // Waits until the restore is published or abandoned. The job cache is updated by a watch, so no polling
    // is needed.
    async fn await_restore(&self, restore: u64) -> Result<Outcome, ActionError> {
        let mut jobs_rx = self.context.jobs.watch();
        let finished = jobs_rx.wait_for(|cached| {
            cached.latest_restore.as_ref().is_some_and(|latest| is_restore_finished(latest, restore))
        });
        let latest = finished.await.ok().and_then(|cached| cached.latest_restore.clone());
        match latest.map(|latest| (latest.outcome(), latest)) {
            Some((restore::RestoreOutcome::Published, latest)) => {
                // Only a cutover enables the users. Any other source may have expired keys since the point.
                let is_cutover = latest.standby.as_ref().is_some_and(|standby| standby.enable_users);
                let grace_from_ms = if is_cutover { self.group.command_timestamp().await } else { 0 };
                let now_ms = latest.ended_ms;
                Ok(Outcome::RestorePublished(PublishRestore { restore, now_ms, grace_from_ms }))
            }
            Some((restore::RestoreOutcome::Abandoned, latest)) => {
                Ok(Outcome::RestoreAbandoned(ConfigNum(latest.fresh_config)))
            }
            Some((restore::RestoreOutcome::Open, _)) | None => {
                Err(ActionError("the restore is still in progress".to_owned()))
            }
        }
    }

    async fn report(&self, settled: ConfigNum) -> Result<Outcome, ActionError> {
        let id = self.group.id();
        let report = Report {
            gid: id.gid.get(),
            incarnation: id.incarnation.get(),
            initialised: true,
            settled: settled.get(),
            member: id.member.get(),
        };
        let response = self.context.controller.report(report).await;
        let response = response.map_err(|status| ActionError(format!("controller: {}", status.message())))?;
        match response.code() {
            CtrlCode::Ok => Ok(Outcome::Reported),
            _ => Err(ActionError(format!("controller: {}", response.message))),
        }
    }
}

fn is_restore_finished(latest: &RestoreRecord, restore: u64) -> bool {
    latest.id == restore && !latest.is_open()
}

/// Returns whether the gid of `replica` means that replica's incarnation of the group in config `num`.
fn is_config_for(replica: ReplicaId, num: u64, registry: &Registry) -> bool {
    let incarnation = replica.incarnation.get();
    // A group starts from the config before its Join, in which it owns no shards.
    let record = registry.group_at(replica.gid.get(), num.max(incarnation));
    record.is_some_and(|record| record.incarnation == incarnation)
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::GroupRecord;
    use flotilla_types::{GroupId, MemberId};

    use super::*;

    #[test]
    fn earlier_incarnation_adopts_no_config_of_a_rejoined_group() {
        let record = |incarnation| GroupRecord { gid: 7, incarnation, ..GroupRecord::default() };
        let replica = |num| ReplicaId { gid: GroupId(7), incarnation: ConfigNum(num), member: MemberId(1) };
        let mut registry = Registry { groups: vec![record(3), record(9)], ..Registry::default() };
        assert_eq!(
            [2, 8, 9, 10].map(|num| is_config_for(replica(3), num, &registry)),
            [true, true, false, false]
        );
        assert_eq!([8, 9, 10].map(|num| is_config_for(replica(9), num, &registry)), [true; 3]);

        registry.groups.remove(0);
        assert!(!is_config_for(replica(3), 9, &registry), "the earlier record has been deleted");
    }
}
