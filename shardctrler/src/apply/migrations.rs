//! Cloud migration commands.
//!
//! The `flotilla-cloud-migration` crate validates and applies them. This module stores that crate's jobs in
//! the controller's rows, and refuses config changes while a migration or a restore has paused them.

use std::collections::BTreeMap;

use flotilla_cloud_migration::command::Kind;
use flotilla_cloud_migration::restore::{StagedPoint, StandbyAction, StandbyStep};
use flotilla_cloud_migration::schedule::is_scheduled_name;
use flotilla_cloud_migration::store::ClusterGroup;
use flotilla_cloud_migration::{
    ApplyResult, Backups, ClusterInfo, Command, CommandError, DumpFile, Job, JobStore, Refusal as JobRefusal,
    RefusalKind, RestoreOutcome, RestoreRecord, UploadedPart,
};
use flotilla_types::EngineError;
use flotilla_types::cluster_version::THIRD;

use crate::api::access::UserState;
use crate::api::{AccessRules, Code};
use crate::apply::recovery::{check_not_recovering, raise_fencing_tokens};
use crate::gc::min_settled_config;
use crate::refusal::{CommandOutput, CommandResult, Refusal};
use crate::rows::RowKey;
use crate::state_machine::{ShardCtrler, read};
use crate::write_batch::CtrlerWriteBatch;

/// Applies a cloud migration or restore command.
pub(crate) fn apply(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &Command,
    now_ms: u64,
) -> Result<CommandResult, EngineError> {
    if let Some(Kind::Create(_) | Kind::Retry(_) | Kind::Restore(_)) = &request.kind
        && let Err(refusal) = check_not_recovering(batch)
    {
        return Ok(Err(Refusal { code: Code::Refused, ..refusal }));
    }
    let was_restoring = batch.latest_restore.as_ref().is_some_and(|restore| restore.is_open());
    let result = match &request.kind {
        Some(Kind::Standby(StandbyAction { step: Some(step), .. })) => {
            apply_with_users(batch, request, step, now_ms)
        }
        _ => apply_to_store(batch, request, now_ms),
    }?;
    if was_restoring {
        demand_backup(batch);
    }
    Ok(result)
}

/// Runs after a command on an open restore. If that is now published, no backup has its data: the cluster's
/// own schedule becomes due. If the data has lost its schedule, the cluster is unhealthy until one is set or
/// removed.
fn demand_backup(batch: &mut CtrlerWriteBatch<'_, '_, '_>) {
    let Some(restore) = batch.latest_restore.as_deref() else { return };
    if batch.latest_config.cluster_version < THIRD || restore.outcome() != RestoreOutcome::Published {
        return;
    }
    let mut backups = (*batch.backups).clone();
    let name = restore.url.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    if backups.schedule.is_some() {
        backups.due_ms = backups.due_ms.min(restore.ended_ms);
        backups.retry_ms = 0;
    } else if restore.standby.is_some() || is_scheduled_name(name) {
        backups.unscheduled_since_ms = restore.ended_ms;
    } else {
        return;
    }
    batch.put_backups(backups);
}

/// Applies a standby's step, and keeps or adds the users of its point in the same command. Users that do not
/// fit already refuse the commit, so that the operator learns of it before the standby is needed.
fn apply_with_users(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &Command,
    step: &StandbyStep,
    now_ms: u64,
) -> Result<CommandResult, EngineError> {
    let backup: AccessRules = match step {
        StandbyStep::Commit(StagedPoint { access: Some(backup), .. }) => backup.clone(),
        StandbyStep::Publish(()) => read(batch.rows(), &RowKey::StandbyAccess)?.unwrap_or_default(),
        _ => return apply_to_store(batch, request, now_ms),
    };
    let standby = batch.latest_restore.as_deref().and_then(RestoreRecord::open_standby);
    let state =
        if standby.is_some_and(|it| it.enable_users) { UserState::Enabled } else { UserState::Restored };
    let merged = match super::access::merged(batch, &backup, state, now_ms) {
        Ok(merged) => merged,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let result = apply_to_store(batch, request, now_ms)?;
    match step {
        _ if result.is_err() => {}
        StandbyStep::Publish(()) => super::access::store(batch, merged),
        _ => {
            batch.put(&RowKey::StandbyAccess, &backup);
            // If the clusters share a CA, a revoked certificate of root must not administer the standby.
            if batch.latest_config.cluster_version >= THIRD {
                let own = (*batch.access).clone();
                super::access::store(batch, AccessRules { revoked_serials: merged.revoked_serials, ..own });
            }
        }
    }
    Ok(result)
}

fn apply_to_store(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &Command,
    now_ms: u64,
) -> Result<CommandResult, EngineError> {
    match flotilla_cloud_migration::apply(batch, request, now_ms) {
        Ok(ApplyResult { id, token, count }) => {
            Ok(Ok(CommandOutput { token, migration: id, count, ..CommandOutput::default() }))
        }
        Err(CommandError::Refused(job_refusal)) => Ok(Err(convert_refusal(job_refusal, request.id))),
        Err(CommandError::Engine(error)) => Err(error),
    }
}

/// Refuses while a migration, an open restore, a cutover or a recovery has paused config changes.
pub(crate) fn check_not_paused(state: &ShardCtrler) -> Result<(), Refusal> {
    check_not_recovering(state)?;
    if state.backups.cutover_state().is_active() {
        let message = "config changes are paused by a cutover; see `flotilla status`";
        return Err(Refusal::new(Code::Paused, message));
    }
    check_not_fenced(state)?;
    if let Some(open) = state.latest_restore.as_ref().filter(|restore| restore.is_open()) {
        let message = format!("config changes are paused by a restore from {} until it ends", open.url);
        return Err(Refusal::new(Code::Paused, message));
    }
    let Some(pausing_job) = state.migrations.values().find(|job| job.pauses_moves) else { return Ok(()) };
    let message = format!(
        "config changes are paused by migration {} ({}) until its freeze ends",
        pausing_job.id,
        pausing_job.state()
    );
    Err(Refusal { migration: pausing_job.id, ..Refusal::new(Code::Paused, message) })
}

/// Refuses with [`Code::Fenced`] if a cutover has fenced the cluster.
pub(super) fn check_not_fenced(state: &ShardCtrler) -> Result<(), Refusal> {
    if !state.backups.cutover_state().needs_fence() {
        return Ok(());
    }
    let message = "this cluster is fenced by a cutover; see `flotilla status` for its progress and \
                   for the cluster that replaces it";
    Err(Refusal::new(Code::Fenced, message))
}

fn convert_refusal(job_refusal: JobRefusal, id: u64) -> Refusal {
    let (code, migration) = match job_refusal.kind {
        RefusalKind::Invalid => (Code::Invalid, id),
        RefusalKind::NotFound => (Code::NotFound, id),
        RefusalKind::Conflict(other) => (Code::AlreadyExists, other),
        RefusalKind::Terminal(_) => (Code::Terminal, id),
        RefusalKind::Fenced => (Code::Fenced, id),
        RefusalKind::Refused => (Code::Refused, id),
        RefusalKind::TooMany => (Code::TooMany, id),
    };
    Refusal { migration, ..Refusal::new(code, job_refusal.message) }
}

impl JobStore for CtrlerWriteBatch<'_, '_, '_> {
    fn jobs(&self) -> &BTreeMap<u64, Job> {
        &self.migrations
    }

    fn put_job(&mut self, job: Job) {
        self.put_migration(job);
    }

    fn remove_job(&mut self, id: u64) {
        self.remove_migration(id);
    }

    fn file(&self, id: u64, index: u32) -> Result<Option<DumpFile>, EngineError> {
        read(self.rows(), &RowKey::MigrationFile(id, index))
    }

    fn put_file(&mut self, id: u64, file: DumpFile) {
        self.put(&RowKey::MigrationFile(id, file.index), &file);
    }

    fn part(&self, id: u64, index: u32, number: u32) -> Result<Option<UploadedPart>, EngineError> {
        read(self.rows(), &RowKey::MigrationPart(id, index, number))
    }

    fn put_part(&mut self, id: u64, index: u32, part: UploadedPart) {
        self.put(&RowKey::MigrationPart(id, index, part.number), &part);
    }

    fn remove_parts(&mut self, id: u64, index: u32) -> Result<(), EngineError> {
        self.remove_migration_parts(id, index)
    }

    fn next_job_id(&mut self) -> u64 {
        self.pin_dump_access();
        self.counters_mut().last_migration_id += 1;
        self.counters.last_migration_id
    }

    fn next_freeze_id(&mut self) -> u64 {
        self.counters_mut().last_freeze_id += 1;
        self.counters.last_freeze_id
    }

    fn skip_freeze_ids(&mut self, id: u64) {
        self.counters_mut().last_freeze_id = self.counters.last_freeze_id.max(id);
        // Nodes refuse a freeze id that is more than 2^32 above the latest migration id.
        self.counters_mut().last_migration_id =
            self.counters.last_migration_id.max(id.saturating_sub(1 << 31));
    }

    fn backups(&self) -> Backups {
        (*self.backups).clone()
    }

    fn set_backups(&mut self, backups: Backups) {
        self.put_backups(backups);
    }

    fn latest_restore(&self) -> Option<&RestoreRecord> {
        self.latest_restore.as_deref()
    }

    fn set_latest_restore(&mut self, restore: RestoreRecord) {
        if restore.outcome() == RestoreOutcome::Published {
            raise_fencing_tokens(self, restore.ended_ms);
        }
        if restore.standby.is_some() && !restore.is_open() {
            self.put(&RowKey::StandbyAccess, &AccessRules::default());
        }
        self.put_restore(restore);
    }

    fn new_config(&mut self) -> u64 {
        self.put_config(self.next_config(self.latest_config.shards.clone()));
        self.counters.config
    }

    fn cluster_version(&self) -> u32 {
        self.latest_config.cluster_version
    }

    fn cluster(&self) -> ClusterInfo {
        let group = |group: &crate::api::GroupRecord| ClusterGroup {
            gid: group.gid,
            incarnation: group.incarnation,
            nodes: group.replicas.iter().map(|replica| replica.node).collect(),
        };
        ClusterInfo {
            id: self.registry.cluster.clone(),
            shards: self.registry.shards,
            config: self.counters.config,
            settled: min_settled_config(self),
            groups: self.live_groups().map(group).collect(),
        }
    }
}
