//! The Recover command, which records a recovery from a lost quorum and moves it through its phases.
//!
//! ```text
//!   Begin --> Pausing --Assign--> Resetting --Advance--> Refilling --Advance--> Replicating --Advance-->
//!   Done
//! ```
//!
//! `Begin` changes the registry as the plan says. `Assign` creates two configs: the recovery's own, which
//! describes where the best copies are, and one that moves them on to where they were meant to be. Groups
//! jump to the first without processing the configs before it, so those are deleted. The controller's leader
//! does the work of each phase (`node/control-plane/src/recovery`).

use std::collections::{BTreeMap, BTreeSet};

use flotilla_cloud_migration::command::{Empty, Kind as JobKind};
use flotilla_cloud_migration::{Backups, ChainRecord, Cutover, CutoverState};
use flotilla_types::clock::raised_counter;
use flotilla_types::cluster_version::THIRD;
use flotilla_types::limits::{GROUPS_MAX, NODES_MAX, REPLICAS_MAX, SHARDS_MAX};
use flotilla_types::{EngineError, ShardConfig};

use crate::api::recovery::{Advance, Assign, Begin, Recover, Step};
use crate::api::{
    AccessRules, ChangeCause, Code, GroupRecord, GroupState, Recovery, RecoveryAction, RecoveryPhase,
    Registry, Replica, ReplicaChange,
};
use crate::apply::{access, migrations, nodes};
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::registry::present_groups;
use crate::state_machine::ShardCtrler;
use crate::write_batch::CtrlerWriteBatch;

/// How far a recovered controller raises the config number, the registry revision and the next member id
/// above the highest values that any survivor knows. It must exceed what the lost log entries can have
/// issued.
pub const RECOVERY_STEP: u64 = 1_000_000;
/// The limit of the numbers in a plan, far below the point where raising them could overflow.
const NUMBER_MAX: u64 = 1 << 40;
/// The limit of the write counter that a report may claim.
const COUNTER_MAX: u64 = 1 << 60;
/// The maximum length of each field of a backup's location.
const LOCATION_BYTES_MAX: usize = 4096;

/// Refuses with [`Code::Paused`] while a recovery is reassigning the shards.
pub(crate) fn check_not_recovering(state: &ShardCtrler) -> Result<(), Refusal> {
    let Some(Recovery { id, .. }) = state.registry.blocking_recovery() else { return Ok(()) };
    let message =
        format!("recovery {id} is in progress; wait for it with flotilla recover verify, then retry");
    Err(Refusal::new(Code::Paused, message))
}

/// Applies one step of a recovery.
pub(crate) fn apply(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &Recover,
    now_ms: u64,
) -> Result<CommandResult, EngineError> {
    let result = match &request.step {
        Some(Step::Begin(request)) => match check_begin(batch, request) {
            Ok(Some(recovery)) => Ok(begin(batch, request, recovery, now_ms)?),
            checked => checked.map(drop),
        },
        Some(Step::Assign(request)) => assign(batch, request, now_ms),
        Some(Step::Advance(request)) => advance(batch, request),
        None => Err(Refusal::invalid("the recovery command has no step")),
    };
    Ok(result.map(|()| CommandOutput::default()))
}

/// Returns the recovery to begin, or `None` if the plan has already been applied.
fn check_begin<'r>(state: &ShardCtrler, request: &'r Begin) -> Result<Option<&'r Recovery>, Refusal> {
    let recovery = request.recovery.as_ref().ok_or_else(|| Refusal::invalid("the plan is missing"))?;
    if state.registry.recoveries.iter().any(|known| known.plan == recovery.plan) {
        return Ok(None);
    }
    let registry = request.registry.as_ref().unwrap_or(&state.registry);
    let last_id = registry.recoveries.last().map_or(0, |last| last.id);
    let config = request.config.as_ref().unwrap_or(&state.latest_config);
    if registry.revision != request.revision
        || recovery.id <= last_id.max(config.num).max(state.counters.config)
    {
        return Err(Refusal::refused("the cluster has changed since the plan was made; plan again"));
    }
    if state.latest_restore.as_ref().is_some_and(|restore| restore.is_open()) && request.registry.is_none() {
        return Err(Refusal::refused(
            "a restore is in progress; restore the backup into a new cluster instead",
        ));
    }
    // The recovery would wait for the fence to be lifted. A controller without a quorum cannot do that first.
    if state.backups.cutover_state().needs_fence() && request.registry.is_none() {
        return Err(Refusal::refused(
            "a cutover has fenced this cluster; move to its standby, or run `flotilla migration cutover \
             --cancel` and recover while that waits for the lost groups",
        ));
    }
    let is_same_cluster = !state.is_bootstrapped()
        || (&registry.cluster, registry.shards) == (&state.registry.cluster, state.registry.shards);
    let numbers = [recovery.id, recovery.first_new_member, registry.revision, registry.next_member];
    let location = recovery.refill.iter().flat_map(|it| [&it.url, &it.credentials, &it.external_id]);
    let is_canonical = |rules: &AccessRules| {
        access::validate(rules).is_ok_and(|valid| AccessRules { revision: rules.revision, ..valid } == *rules)
    };
    let is_well_formed = is_same_cluster
        && request.access.as_ref().is_none_or(|rules| rules.revision < NUMBER_MAX && is_canonical(rules))
        && (1..=SHARDS_MAX).contains(&registry.shards)
        && config.shards.len() == registry.shards as usize
        && request.registry.is_some() == request.config.is_some()
        && registry.group(0).is_some()
        && numbers.iter().all(|number| *number < NUMBER_MAX)
        && location.map(String::len).all(|len| len <= LOCATION_BYTES_MAX)
        && recovery.lost_nodes.len() <= NODES_MAX
        && recovery.groups.len() <= GROUPS_MAX + 1
        && recovery.groups.is_sorted_by(|a, b| a.gid < b.gid);
    ensure(is_well_formed, || "the plan is malformed or belongs to another cluster; plan again".to_owned())?;
    check_groups(registry, recovery, request.registry.is_some())?;
    Ok(Some(recovery))
}

/// Checks that the plan covers every group that loses a replica, and leaves each with one.
fn check_groups(registry: &Registry, recovery: &Recovery, is_offline: bool) -> Result<(), Refusal> {
    let is_lost = |replica: &Replica| recovery.lost_nodes.contains(&replica.node);
    let mut planned_count = 0;
    let mut shard_groups_left = 0;
    for group in present_groups(registry) {
        let replicas = || group.replicas.iter().chain(group.removing_replicas());
        let planned = recovery.group(group.gid, group.incarnation);
        let is_controller = group.gid == 0;
        let is_valid = match planned.map(|planned| (planned.action(), planned.survivor)) {
            None => !replicas().any(is_lost),
            Some((RecoveryAction::Keep, _)) => !replicas().all(is_lost),
            Some((RecoveryAction::Force, Some(survivor))) if is_controller => {
                is_offline && !is_lost(&survivor)
            }
            Some((RecoveryAction::Force, Some(survivor))) => {
                !is_lost(&survivor) && replicas().any(|replica| *replica == survivor)
            }
            Some((RecoveryAction::Force, None)) => false,
            Some((RecoveryAction::Abandon, _)) => !is_controller,
        };
        let is_in_range = planned.is_none_or(|planned| planned.replicas_wanted as usize <= REPLICAS_MAX);
        ensure(is_valid && is_in_range, || format!("the plan does not fit group {}; plan again", group.gid))?;
        planned_count += usize::from(planned.is_some());
        let is_abandoned = planned.is_some_and(|planned| planned.action() == RecoveryAction::Abandon);
        shard_groups_left += usize::from(!is_controller && !is_abandoned);
    }
    ensure(planned_count == recovery.groups.len(), || "the plan names an unknown group; plan again".into())?;
    ensure(shard_groups_left > 0 || present_groups(registry).all(|group| group.gid == 0), || {
        "the plan leaves no shard group; restore a backup into a new cluster instead".to_owned()
    })
}

fn begin(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &Begin,
    planned: &Recovery,
    now_ms: u64,
) -> Result<(), EngineError> {
    if let Some((registry, config)) = request.registry.as_ref().zip(request.config.as_ref()) {
        // A controller that is rebuilt from nothing cannot know whether the cluster had a backup schedule.
        if !batch.is_bootstrapped() && config.cluster_version >= THIRD {
            batch.put_backups(Backups { unscheduled_since_ms: now_ms.max(1), ..Backups::default() });
        }
        adopt_topology(batch, registry, config, planned);
        raise_fencing_tokens(batch, now_ms);
        adopt_access(batch, request.access.as_ref(), planned);
        // That may have undone commands of this replica's log, whose retries must not be told of success.
        batch.clear_responses();
        replace_cutover(batch, request.fenced);
    }
    // A dump that is in progress may lose its workers or its frozen groups, and cannot be trusted.
    let cancel = flotilla_cloud_migration::Command { id: 0, epoch: 0, kind: Some(JobKind::Cancel(Empty {})) };
    drop(migrations::apply(batch, &cancel, now_ms)?);
    // The groups may lose changes that the chain has, and the controller may have lost track of it.
    if let Some(chain) = batch.backups.chain.as_ref().map(ChainRecord::ended) {
        // The new chain needs a base at once, even if the last dump failed or has just been cancelled.
        batch.put_backups(Backups { chain: Some(chain), retry_ms: 0, ..(*batch.backups).clone() });
    }
    // The backups so far may hold the only copy of what this recovery loses, so retention forgets them.
    if planned.groups.iter().any(|entry| entry.gid != 0 && entry.action() != RecoveryAction::Keep) {
        batch.put_backups(Backups { kept: Vec::new(), expired: Vec::new(), ..(*batch.backups).clone() });
    }
    for entry in &planned.groups {
        let Some(mut group) = batch.registry.group(entry.gid).cloned() else { continue };
        match entry.action() {
            RecoveryAction::Keep => remove_lost_replicas(batch, &mut group, &planned.lost_nodes),
            RecoveryAction::Force => keep_only_survivor(batch, &mut group, entry.survivor),
            RecoveryAction::Abandon => {
                group.set_state(GroupState::TornDown);
                group.leave_config = planned.id;
                group.teardown_revision = batch.counters.revision + 1;
            }
        }
        batch.put_group(group);
    }
    if batch.live_groups().next().is_none() {
        // Only leaving groups survive, so they have to stay.
        for group in batch.active_groups().cloned().collect::<Vec<_>>() {
            batch.put_group(GroupRecord { state: GroupState::Live.into(), leave_config: 0, ..group });
        }
    }
    for node in &planned.lost_nodes {
        nodes::forget_node(batch, *node);
    }
    if let Some(unfinished) = batch.registry.active_recovery().cloned() {
        batch.put_recovery(Recovery { phase: RecoveryPhase::Replaced.into(), ..unfinished });
    }
    batch.put_recovery(Recovery {
        phase: RecoveryPhase::Pausing.into(),
        started_ms: now_ms,
        first_new_member: batch.counters.next_member,
        losses: None,
        version_floor: batch.registry.recoveries.last().map_or(0, |last| last.version_floor),
        ..planned.clone()
    });
    Ok(())
}

/// Replaces the registry by the one that the nodes have acted on, and raises every counter above the values
/// that the lost part of the log may have issued.
fn adopt_topology(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    registry: &Registry,
    config: &ShardConfig,
    planned: &Recovery,
) {
    if !batch.is_bootstrapped() || config.num > batch.counters.config {
        let cluster_version = batch.latest_config.cluster_version.max(config.cluster_version);
        batch.jump_to_config(ShardConfig { cluster_version, ..config.clone() });
    }
    batch.replace_registry(registry);
    // The counters that no node caches are derived from the recovery id, which is at least `RECOVERY_STEP`
    // above that of any earlier recovery, even one that this replica has missed.
    let counters = batch.counters_mut();
    counters.revision = counters.revision.max(registry.revision) + RECOVERY_STEP;
    counters.next_member = counters.next_member.max(registry.next_member).max(planned.first_new_member);
    counters.last_migration_id = counters.last_migration_id.max(planned.id);
    counters.last_freeze_id = counters.last_freeze_id.max(planned.id);
    counters.migrations_revision = counters.migrations_revision.max(planned.id * RECOVERY_STEP);
}

/// Replaces a cutover record that may be outdated by one that is [in doubt](Cutover::is_in_doubt).
///
/// Only `Done` is certain. After any other state, even one in the uncommitted entries of a deposed leader,
/// the lost part of the log may have committed this cutover or a later one.
fn replace_cutover(batch: &mut CtrlerWriteBatch<'_, '_, '_>, is_any_group_fenced: bool) {
    let state = batch.backups.cutover_state();
    if state.is_active() || (is_any_group_fenced && state != CutoverState::Done) {
        let id = flotilla_cloud_migration::JobStore::next_freeze_id(batch);
        let cutover = Cutover { id, state: CutoverState::Fencing.into(), ..Cutover::default() };
        batch.put_backups(Backups { cutover: Some(cutover), ..(*batch.backups).clone() });
    }
}

/// Makes new fencing tokens exceed those that lost log entries, or the source of a backup, may have issued.
pub(crate) fn raise_fencing_tokens(batch: &mut CtrlerWriteBatch<'_, '_, '_>, now_ms: u64) {
    // This replica may have missed earlier recoveries, whose clocks may have been ahead of this one.
    let recoveries = batch.registry.recoveries.iter();
    let missed = recoveries.fold(0, |token, recovery| raised_counter(token, recovery.started_ms));
    let known = batch.counters.last_fencing_token.max(missed);
    batch.counters_mut().last_fencing_token = raised_counter(known, now_ms);
}

/// Continues from the newest access rules that a survivor had applied, and raises their revision above those
/// that the lost part of the log may have issued.
///
/// The controller's own rules lose even if their revision is higher. They may come from the uncommitted
/// entries of a deposed leader, which lack a revocation that its successor has committed.
fn adopt_access(batch: &mut CtrlerWriteBatch<'_, '_, '_>, known: Option<&AccessRules>, planned: &Recovery) {
    let rules = known.unwrap_or(&batch.access).clone();
    let revision = rules.revision.max(batch.access.revision).max(planned.id) + RECOVERY_STEP;
    batch.put_access(AccessRules { revision, ..rules });
}

/// Starts a replica change that removes all replicas but `survivor`. Their nodes keep them until the survivor
/// reports that it has taken over, so that a new plan can still choose one of them if it fails to.
fn keep_only_survivor(state: &ShardCtrler, group: &mut GroupRecord, survivor: Option<Replica>) {
    let others = group.replicas.iter().chain(group.removing_replicas()).filter(|it| Some(**it) != survivor);
    group.change = Some(ReplicaChange {
        revision: state.counters.revision + 1,
        cause: ChangeCause::Lost.into(),
        adding_node: 0,
        removing: others.copied().collect(),
        first_new_member: state.counters.next_member,
    });
    group.replicas = Vec::from_iter(survivor);
    group.initialised = true;
}

/// Starts or extends a replica change that removes the group's replicas on `lost` nodes.
fn remove_lost_replicas(state: &ShardCtrler, group: &mut GroupRecord, lost: &[u64]) {
    let is_lost = |replica: &mut Replica| lost.contains(&replica.node);
    let removed: Vec<Replica> = group.replicas.extract_if(.., is_lost).collect();
    if removed.is_empty() {
        return;
    }
    let change = group.change.get_or_insert(ReplicaChange {
        cause: ChangeCause::Lost.into(),
        first_new_member: state.counters.next_member,
        ..ReplicaChange::default()
    });
    if group.replicas.is_empty() {
        // The group was moving to nodes that are now lost, so it stays on those that it was leaving.
        group.replicas.extend(change.removing.extract_if(.., |replica| !is_lost(replica)));
    }
    change.removing.extend(removed);
    change.revision = state.counters.revision + 1;
    if lost.contains(&change.adding_node) {
        change.adding_node = 0;
    }
}

/// Returns the recovery with this id if it is in `phase`, or `None` if it is past that phase.
fn find_in_phase(state: &ShardCtrler, id: u64, phase: RecoveryPhase) -> Result<Option<Recovery>, Refusal> {
    let found = state.registry.recoveries.iter().find(|recovery| recovery.id == id);
    let found = found.ok_or_else(|| Refusal::not_found(format!("there is no recovery {id}")))?;
    if found.phase() < phase {
        let message = format!("recovery {id} has not reached that phase; see flotilla recover verify");
        return Err(Refusal::refused(message));
    }
    Ok((found.phase() == phase).then(|| found.clone()))
}

fn assign(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Assign, now_ms: u64) -> Result<(), Refusal> {
    let Some(recovery) = find_in_phase(batch, request.recovery, RecoveryPhase::Pausing)? else {
        return Ok(());
    };
    let active: BTreeSet<u64> = batch.active_groups().map(|group| group.gid).collect();
    let is_valid = request.holders.len() == batch.latest_config.shards.len()
        && request.holders.iter().all(|gid| *gid == 0 || active.contains(gid))
        && request.counter_max < COUNTER_MAX
        && recovery.id > batch.counters.config;
    ensure(is_valid, || "the reported copies do not match the groups; collect them again".to_owned())?;
    let intended = intended_owners(batch, &request.holders);
    let owner = |(holder, intended): (&u64, &u64)| if *holder == 0 { *intended } else { *holder };
    let owners = request.holders.iter().zip(&intended).map(owner).collect();
    let cluster_version = batch.latest_config.cluster_version.max(request.cluster_version);
    batch.jump_to_config(ShardConfig { num: recovery.id, shards: owners, cluster_version });
    batch.put_config(batch.next_config(intended));
    for mut group in batch.active_groups().cloned().collect::<Vec<_>>() {
        group.settled = recovery.id - 1;
        if group.state() == GroupState::Leaving {
            group.leave_config = recovery.id + 1;
        }
        batch.put_group(group);
    }
    batch.put_recovery(Recovery {
        phase: RecoveryPhase::Resetting.into(),
        losses: Some(request.losses.clone().unwrap_or_default()),
        version_floor: raised_counter(recovery.version_floor.max(request.counter_max), now_ms),
        ..recovery
    });
    Ok(())
}

/// Returns each shard's owner after the recovery: its owner in the latest config, or else the holder of its
/// copy, or else the group with the fewest shards. Only `Live` groups are eligible.
fn intended_owners(state: &ShardCtrler, holders: &[u64]) -> Vec<u64> {
    let mut counts: BTreeMap<u64, usize> = state.live_groups().map(|group| (group.gid, 0)).collect();
    let first_live = |(owner, holder): (&u64, &u64)| {
        let gid = [*owner, *holder].into_iter().find(|gid| counts.contains_key(gid));
        gid.inspect(|gid| *counts.entry(*gid).or_default() += 1)
    };
    let owners: Vec<Option<u64>> = state.latest_config.shards.iter().zip(holders).map(first_live).collect();
    let mut least_loaded = || {
        let (gid, count) = counts.iter_mut().min_by_key(|(_, count)| **count)?;
        *count += 1;
        Some(*gid)
    };
    owners.into_iter().map(|owner| owner.or_else(&mut least_loaded).unwrap_or(0)).collect()
}

fn advance(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Advance) -> Result<(), Refusal> {
    let next = match request.from() {
        RecoveryPhase::Resetting => RecoveryPhase::Refilling,
        RecoveryPhase::Refilling => RecoveryPhase::Replicating,
        RecoveryPhase::Replicating => RecoveryPhase::Done,
        phase => return Err(Refusal::invalid(format!("a recovery cannot advance from phase {phase:?}"))),
    };
    if let Some(recovery) = find_in_phase(batch, request.recovery, request.from())? {
        batch.put_recovery(Recovery { phase: next.into(), ..recovery });
    }
    Ok(())
}
