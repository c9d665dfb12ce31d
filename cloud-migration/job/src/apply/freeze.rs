//! The freeze: pinning the configuration, what groups acknowledge and prove, and when it ends.

use crate::apply::{check_owner, log_event};
use crate::command::GroupFrozen;
use crate::job::{Compensation, CompensationKind, Job, JobFreeze, JobGroup};
use crate::options::FreezeUntil;
use crate::refusal::{Refusal, RefusalKind, ensure};
use crate::state::JobState;
use crate::store::JobStore;

/// Pins the latest configuration, if every group has settled it. Answers the freeze's id, the same when asked again.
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
        return Err(Refusal::refused(format!("state: {} pins nothing; setup does", job.state())));
    }
    let cluster = store.cluster();
    if cluster.settled < cluster.config {
        let (config, settled) = (cluster.config, cluster.settled);
        return Err(Refusal::refused(format!(
            "configuration {config} is not settled by all yet, only {settled}; wait"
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
    log_event(job, now_ms, format!("configuration {} pinned, freeze {id}", cluster.config));
    Ok(id)
}

/// A group is read-only. Its first acknowledgement counts.
pub(super) fn record_freeze_ack(
    job: &mut Job,
    epoch: u64,
    record_freeze_ack: &GroupFrozen,
    now_ms: u64,
) -> Result<u64, Refusal> {
    check_owner(job, epoch)?;
    let expected = job.freeze.map_or(0, |freeze| freeze.id);
    if record_freeze_ack.freeze != expected || expected == 0 {
        return Err(Refusal::new(
            RefusalKind::Fenced,
            format!("freeze: {} is not this migration's, which is {expected}", record_freeze_ack.freeze),
        ));
    }
    ensure(record_freeze_ack.ack.is_some(), || {
        "ack: missing; say where the group became read-only".to_owned()
    })?;
    let ack = record_freeze_ack.ack;
    let group = group_mut(job, record_freeze_ack.gid)?;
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
        log_event(job, now_ms, format!("every group is read-only after {elapsed_ms} ms"));
    }
    Ok(epoch)
}

/// A group was read-only from its acknowledgement until after the last one. Not before that: a proof taken earlier says nothing.
pub(super) fn record_freeze_verified(job: &mut Job, epoch: u64, gid: u64) -> Result<u64, Refusal> {
    check_owner(job, epoch)?;
    if job.freeze.is_none_or(|freeze| freeze.complete_ms == 0) {
        return Err(Refusal::refused("gid: nothing is proven before the last group has acknowledged"));
    }
    group_mut(job, gid)?.freeze_verified = true;
    Ok(epoch)
}

/// One of the record's groups.
pub(super) fn group_mut(job: &mut Job, gid: u64) -> Result<&mut JobGroup, Refusal> {
    let id = job.id;
    let missing =
        || Refusal::new(RefusalKind::NotFound, format!("gid: group {gid} is not part of migration {id}"));
    job.groups.iter_mut().find(|group| group.gid == gid).ok_or_else(missing)
}

/// What follows from any change: the freeze ends when it is due or the migration is over; moves go on once all is thawed.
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
        let unreached = job.groups.iter().filter(|group| group.thaw_unconfirmed).count();
        if unreached == 0 || unreached < job.groups.len() {
            let subject = if unreached == 0 { "every group" } else { "every other group" };
            log_event(job, now_ms, format!("{subject} is writable again; read-only for {elapsed_ms} ms"));
        }
    }
    if job.pauses_moves && thawed && (job.freeze.is_some() || job.state().is_terminal()) {
        job.pauses_moves = false;
        log_event(job, now_ms, "moves go on");
    }
}

fn should_end_freeze(job: &Job) -> bool {
    let state = job.state();
    let totals = job.totals();
    let freeze_until = job.options.as_ref().map_or(FreezeUntil::Dumped, |options| options.freeze_until());
    let proven = job.groups.iter().all(|group| group.freeze_verified);
    let planned = job.groups.iter().all(|group| group.plan_complete);
    let dumped = planned && totals.files_dumped >= totals.files;
    state.is_terminal()
        || match freeze_until {
            FreezeUntil::Pinned => {
                state >= JobState::Dump && job.groups.iter().all(JobGroup::is_pinned) && proven
            }
            // Not only in upload: that begins with a request to the store, for which writers are not to wait.
            FreezeUntil::Dumped => state >= JobState::Upload || state == JobState::Dump && dumped && proven,
            FreezeUntil::Uploaded => state >= JobState::Upload && totals.files_done == totals.files && proven,
            FreezeUntil::Done => false,
        }
}
