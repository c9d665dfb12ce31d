//! The cluster-wide freeze: pinning the config, recording acknowledgements and verifications, and deciding
//! when to thaw.
//!
//! Groups become read-only at different times. Their data is a consistent image only if all of them were
//! frozen at one instant. So after the last group has acknowledged, the job owner verifies that each group
//! has stayed frozen, with no writes, since its own acknowledgement.

use crate::apply::{check_owner, log_event};
use crate::command::GroupFrozen;
use crate::job::{Compensation, CompensationKind, Job, JobFreeze, JobGroup};
use crate::options::FreezeUntil;
use crate::refusal::{Refusal, RefusalKind, ensure};
use crate::state::JobState;
use crate::store::JobStore;

/// Pins the latest config, which every group must have settled (finished all shard moves up to it), and
/// starts a freeze. Returns the freeze id. Idempotent.
pub(super) fn pin_config(
    store: &mut impl JobStore,
    job: &mut Job,
    epoch: u64,
    now_ms: u64,
) -> Result<u64, Refusal> {
    check_owner(job, epoch)?;
    if let Some(freeze) = job.freeze {
        return Ok(freeze.id);
    }
    if job.state() != JobState::Setup {
        return Err(Refusal::refused(format!(
            "state: cannot pin the config in state {}, only in setup",
            job.state()
        )));
    }
    let cluster = store.cluster();
    if cluster.settled < cluster.config {
        let config = cluster.config;
        let settled = cluster.settled;
        return Err(Refusal::refused(format!(
            "config {config} is not settled yet (all groups have settled {settled}); wait for the moves"
        )));
    }
    let id = store.next_freeze_id();
    job.freeze = Some(JobFreeze { id, config: cluster.config, started_ms: now_ms, ..JobFreeze::default() });
    let group = |group: crate::store::ClusterGroup| JobGroup {
        gid: group.gid,
        incarnation: group.incarnation,
        nodes: group.nodes,
        ..JobGroup::default()
    };
    job.groups = cluster.groups.into_iter().map(group).collect();
    log_event(job, now_ms, format!("pinned config {} and started freeze {id}", cluster.config));
    Ok(id)
}

/// Records that a group has become read-only. Only the group's first acknowledgement is kept.
pub(super) fn record_freeze_ack(
    job: &mut Job,
    epoch: u64,
    report: &GroupFrozen,
    now_ms: u64,
) -> Result<u64, Refusal> {
    check_owner(job, epoch)?;
    let expected = job.freeze.map_or(0, |freeze| freeze.id);
    if report.freeze != expected || expected == 0 {
        return Err(Refusal::new(
            RefusalKind::Fenced,
            format!("freeze: {} is not this migration's freeze id, which is {expected}", report.freeze),
        ));
    }
    ensure(report.ack.is_some(), || {
        "ack: the log position at which the group became read-only is required".to_owned()
    })?;
    let ack = report.ack;
    let group = group_mut(job, report.gid)?;
    if group.ack.is_none() {
        group.ack = ack;
    }
    let all_frozen = job.groups.iter().all(JobGroup::is_frozen);
    if let Some(freeze) = job.freeze.as_mut()
        && all_frozen
        && freeze.complete_ms == 0
    {
        freeze.complete_ms = now_ms;
        let elapsed_ms = now_ms.saturating_sub(freeze.started_ms);
        log_event(job, now_ms, format!("all groups are read-only after {elapsed_ms} ms"));
    }
    Ok(epoch)
}

/// Records that a group stayed frozen from its own acknowledgement until after the last group's. An earlier
/// verification is refused, because it would not show that all groups were frozen at the same time.
pub(super) fn record_freeze_verified(job: &mut Job, epoch: u64, gid: u64) -> Result<u64, Refusal> {
    check_owner(job, epoch)?;
    if job.freeze.is_none_or(|freeze| freeze.complete_ms == 0) {
        return Err(Refusal::refused("gid: cannot verify the freeze before every group has acknowledged it"));
    }
    group_mut(job, gid)?.freeze_verified = true;
    Ok(epoch)
}

/// Returns the job's entry for group `gid`.
pub(super) fn group_mut(job: &mut Job, gid: u64) -> Result<&mut JobGroup, Refusal> {
    let id = job.id;
    let missing =
        || Refusal::new(RefusalKind::NotFound, format!("gid: group {gid} is not part of migration {id}"));
    job.groups.iter_mut().find(|group| group.gid == gid).ok_or_else(missing)
}

/// Applies the consequences of any change to the job. Queues the thaws if the freeze is no longer needed, and
/// resumes shard moves once no thaw is pending.
pub(super) fn end_freeze_if_due(job: &mut Job, now_ms: u64) {
    let should_end = should_end_freeze(job);
    let gids: Vec<u64> = job.groups.iter().map(|group| group.gid).collect();
    if let Some(freeze) = job.freeze.as_mut()
        && freeze.ended_ms == 0
        && should_end
    {
        freeze.ended_ms = now_ms;
        job.compensations.extend(gids.iter().map(|gid| Compensation::new(CompensationKind::Thaw, *gid)));
        job.compensations.sort();
    }
    let thawed = !job.holds_freeze();
    if let Some(freeze) = job.freeze.as_mut()
        && thawed
        && freeze.thawed_ms == 0
    {
        freeze.thawed_ms = now_ms;
        let elapsed_ms = now_ms.saturating_sub(freeze.started_ms);
        let unconfirmed = job.groups.iter().filter(|group| group.thaw_unconfirmed).count();
        if unconfirmed == 0 || unconfirmed < job.groups.len() {
            let subject = if unconfirmed == 0 { "every group" } else { "every other group" };
            log_event(job, now_ms, format!("{subject} is writable again; read-only for {elapsed_ms} ms"));
        }
    }
    if job.pauses_moves && thawed && (job.freeze.is_some() || job.state().is_terminal()) {
        job.pauses_moves = false;
        log_event(job, now_ms, "shard moves resumed");
    }
}

fn should_end_freeze(job: &Job) -> bool {
    let state = job.state();
    let totals = job.totals();
    let freeze_until = job.options.unwrap_or_default().freeze_until();
    let verified = job.groups.iter().all(|group| group.freeze_verified);
    let planned = job.groups.iter().all(|group| group.plan_complete);
    let dumped = planned && totals.files_dumped >= totals.files;
    state.is_terminal()
        || match freeze_until {
            FreezeUntil::Pinned => {
                state >= JobState::Dump && job.groups.iter().all(JobGroup::is_pinned) && verified
            }
            // Thaw while still in `dump`. Entering `upload` needs a request to the object store, and writers
            // should not wait for that.
            FreezeUntil::Dumped => state >= JobState::Upload || state == JobState::Dump && dumped && verified,
            FreezeUntil::Done => false,
        }
}
