//! The Finalize command, which raises the cluster version, and the version that each command needs.

use std::collections::BTreeSet;

use flotilla_cloud_migration::command::Kind as JobKind;
use flotilla_cloud_migration::restore::{StagedPoint, StandbyStep};
use flotilla_cloud_migration::{CutoverState, RestoreRecord};
use flotilla_types::ShardConfig;
use flotilla_types::cluster_version::{FIRST, SECOND, THIRD};

use crate::api::access::Change;
use crate::api::command::Kind;
use crate::api::recovery::Step;
use crate::api::settings::Setting;
use crate::api::{ChangeCause, Code};
use crate::apply::groups::describe_slowest_group;
use crate::apply::migrations::check_not_paused;
use crate::apply::recovery::check_not_recovering;
use crate::gc;
use crate::redundancy::is_fully_drained;
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::state_machine::ShardCtrler;
use crate::write_batch::CtrlerWriteBatch;

/// Creates a config with the cluster version `version`, unless the cluster already has it.
pub(crate) fn finalize(batch: &mut CtrlerWriteBatch<'_, '_, '_>, version: u32, now_ms: u64) -> CommandResult {
    let current = batch.latest_config.cluster_version;
    if version == current {
        return Ok(CommandOutput::default());
    }
    ensure(current.checked_add(1) == Some(version), || {
        format!("cluster_version: {version} does not follow {current}; finalize each release in turn")
    })?;
    check_nodes(batch, version)?;
    check_idle(batch)?;
    let shards = batch.latest_config.shards.clone();
    batch.put_config(ShardConfig { cluster_version: version, ..batch.next_config(shards) });
    if version == THIRD {
        super::access::begin_recording_deletions(batch, now_ms);
    }
    gc::run(batch);
    Ok(CommandOutput::default())
}

fn check_nodes(state: &ShardCtrler, version: u32) -> Result<(), Refusal> {
    let registry = &state.registry;
    // The controller's initial replicas exist before their nodes have registered.
    let controllers = registry.group(0).into_iter().flat_map(|group| &group.replicas).map(|it| it.node);
    let is_behind = |node: &u64| registry.node(*node).is_none_or(|it| it.cluster_version_max < version);
    let mut behind: BTreeSet<u64> =
        registry.nodes.iter().map(|it| it.node).chain(controllers).filter(is_behind).collect();
    // Such a node may have been stopped for long. It cannot register again without the new release.
    if state.latest_config.cluster_version >= SECOND {
        behind.retain(|node| !is_fully_drained(registry, *node));
    }
    if behind.is_empty() {
        return Ok(());
    }
    let behind: Vec<String> = behind.iter().map(u64::to_string).collect();
    Err(Refusal::refused(format!(
        "these nodes do not support cluster version {version}: {}; upgrade them, or remove those that are \
         gone for good",
        behind.join(", ")
    )))
}

/// Checks that no shard move, dump or restore would span two versions.
fn check_idle(state: &ShardCtrler) -> Result<(), Refusal> {
    if state.live_groups().next().is_none() {
        return Err(Refusal::refused("the cluster has no group yet; join one first"));
    }
    // A standby's restore may stay open for years, so only the loading of its base counts.
    let standby = state.latest_restore.as_deref().and_then(RestoreRecord::open_standby);
    if standby.is_some_and(|standby| standby.follows && standby.base_loaded) {
        check_not_recovering(state)?;
    } else {
        check_not_paused(state)?;
    }
    if let Some(job) = state.migrations.values().find(|job| !job.state().is_terminal()) {
        let message = format!("migration {} is running ({}); wait for it or cancel it", job.id, job.state());
        return Err(Refusal { migration: job.id, ..Refusal::new(Code::Paused, message) });
    }
    let latest = state.counters.config;
    if gc::min_settled_config(state) < latest {
        let message = format!("config {latest} is not settled yet; {}", describe_slowest_group(state));
        return Err(Refusal::new(Code::Paused, message));
    }
    Ok(())
}

/// The matches list every kind, so that a new one does not compile until it has a version.
pub(crate) fn required_version(kind: &Kind) -> u32 {
    match kind {
        Kind::Configure(request) => Setting::from_name(&request.name).map_or(FIRST, |it| it.cluster_version),
        Kind::Finalize(request) => request.cluster_version.saturating_sub(1),
        Kind::Migration(command) => command.kind.as_ref().map_or(FIRST, migration_version),
        Kind::Recover(command) => command.step.as_ref().map_or(FIRST, recovery_version),
        Kind::Access(command) => command.change.as_ref().map_or(FIRST, access_version),
        // Its caller relies on the pin.
        Kind::Move(_) => SECOND,
        Kind::MoveMany(request) if request.moves.iter().any(|it| it.release) => SECOND,
        Kind::ChangeReplicas(request) if request.cause() == ChangeCause::Space => SECOND,
        Kind::Register(request) if !request.etcd_address.is_empty() => THIRD,
        Kind::Bootstrap(_)
        | Kind::Register(_)
        | Kind::Join(_)
        | Kind::Leave(_)
        | Kind::Report(_)
        | Kind::Lock(_)
        | Kind::Unlock(_)
        | Kind::CancelMove(_)
        | Kind::MoveMany(_)
        | Kind::ResetClock(_)
        | Kind::ChangeReplicas(_)
        | Kind::FinishReplicaChange(_)
        | Kind::Drain(_)
        | Kind::RemoveNode(_)
        | Kind::AutoJoin(_) => FIRST,
    }
}

fn migration_version(kind: &JobKind) -> u32 {
    match kind {
        JobKind::Standby(command) => command.step.as_ref().map_or(FIRST, standby_version),
        JobKind::ChangeCutover(request) if !request.endpoints.is_empty() => SECOND,
        // A cutover whose commit would be refused must not fence the cluster first.
        JobKind::ChangeCutover(request) if request.state() == CutoverState::Preparing => SECOND,
        JobKind::BackupDeleted(request) if request.is_forbidden => THIRD,
        JobKind::RecordClaim(_)
        | JobKind::ScheduleRefused(_)
        | JobKind::RecordPromotion(_)
        | JobKind::DismissPromotion(_) => THIRD,
        JobKind::Create(_)
        | JobKind::Cancel(_)
        | JobKind::Retry(_)
        | JobKind::Forget(_)
        | JobKind::Claim(_)
        | JobKind::Renew(_)
        | JobKind::Release(_)
        | JobKind::SetProgress(_)
        | JobKind::PinConfig(_)
        | JobKind::GroupFrozen(_)
        | JobKind::FreezeVerified(_)
        | JobKind::Fail(_)
        | JobKind::Assign(_)
        | JobKind::FilesPlanned(_)
        | JobKind::FileDumped(_)
        | JobKind::UploadCreated(_)
        | JobKind::PartsDone(_)
        | JobKind::FileDone(_)
        | JobKind::CompensationDone(_)
        | JobKind::SetExternalId(_)
        | JobKind::AddEvent(_)
        | JobKind::GroupFailed(_)
        | JobKind::Restore(_)
        | JobKind::ChangeCutover(_)
        | JobKind::SetSchedule(_)
        | JobKind::RunSchedule(_)
        | JobKind::BackupDeleted(_)
        | JobKind::SkipFreezeIds(_)
        | JobKind::RecordPoint(_)
        | JobKind::ArchivingStopped(_) => FIRST,
    }
}

fn standby_version(step: &StandbyStep) -> u32 {
    match step {
        StandbyStep::Commit(StagedPoint { access: Some(rules), .. }) if rules.needs_third_version() => THIRD,
        StandbyStep::Progress(_)
        | StandbyStep::Failing(_)
        | StandbyStep::Abandon(_)
        | StandbyStep::Begin(())
        | StandbyStep::Commit(_)
        | StandbyStep::Reload(_)
        | StandbyStep::Promote(_)
        | StandbyStep::Publish(()) => FIRST,
    }
}

fn recovery_version(step: &Step) -> u32 {
    match step {
        Step::Begin(_) | Step::Assign(_) | Step::Advance(_) => FIRST,
    }
}

fn access_version(change: &Change) -> u32 {
    match change {
        Change::ImportRules(rules) if rules.needs_third_version() => THIRD,
        Change::AddRole(role) | Change::Grant(role) | Change::Revoke(role) if role.names_keyspace() => THIRD,
        Change::AddUser(_)
        | Change::DeleteUser(_)
        | Change::EnableUser(_)
        | Change::DisableUser(_)
        | Change::EnableRestored(_)
        | Change::GrantRole(_)
        | Change::RevokeRole(_)
        | Change::AddToken(_)
        | Change::RevokeToken(_)
        | Change::AddRole(_)
        | Change::DeleteRole(_)
        | Change::Grant(_)
        | Change::Revoke(_)
        | Change::RevokeCertificate(_)
        | Change::UnrevokeCertificate(_)
        | Change::ImportRules(_) => FIRST,
    }
}
