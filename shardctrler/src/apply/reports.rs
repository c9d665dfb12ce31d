//! The Report command, by which a group tells the controller that it is initialised and which config it has
//! settled (finished all its shard moves up to it).
//!
//! A group has settled config `n` when, according to its own log, all its shards have reached `n`, none is
//! Pulling, BePulling or GCing, and no source group still has to delete a shard that this group pulled.
//!
//! A leaving group is torn down once it has settled the config of its Leave. Deleting its replicas is then
//! safe:
//!
//! - The group will receive no more shards, because only `Live` groups are assigned any.
//! - No group still has to pull from it. Each shard that it lost was BePulling, and only DeleteShards ends
//!   that state. The target requests the deletion only after committing GCing, when it has every row.
//! - A target whose deletion request got no response may still retry it. The target finds the group torn down
//!   in the registry (or a newer incarnation of the gid) and treats that as success. See
//!   `Registry::has_departed`.
//! - The group waits for no other group. It would not have settled while it was still pulling a shard or
//!   while a source had not confirmed a deletion.

use crate::api::command::Report;
use crate::api::{GroupRecord, GroupState};
use crate::gc;
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::write_batch::CtrlerWriteBatch;

/// Records a group's progress. Progress never regresses, and a report from another incarnation is ignored.
pub(crate) fn report(batch: &mut CtrlerWriteBatch<'_, '_, '_>, report: &Report) -> CommandResult {
    let latest = batch.counters.config;
    ensure(report.settled <= latest, || {
        format!("settled: config {} does not exist yet, the latest is {latest}", report.settled)
    })?;
    let unknown = || Refusal::not_found(format!("gid: there is no group {}", report.gid));
    let current = batch.registry.group(report.gid).ok_or_else(unknown)?;
    // Group 0 is the controller, which has no shards and therefore no progress to record.
    if report.gid == 0 || current.incarnation != report.incarnation {
        return Ok(CommandOutput::default());
    }
    let next = apply_report(current, report, batch.counters.revision + 1);
    if next != *current {
        batch.put_group(next);
        gc::run(batch);
    }
    Ok(CommandOutput::default())
}

fn apply_report(current: &GroupRecord, report: &Report, revision: u64) -> GroupRecord {
    let mut next = current.clone();
    if current.state() == GroupState::TornDown {
        return next;
    }
    next.initialised |= report.initialised && !current.is_superseded_member(report.member);
    next.settled = next.settled.max(report.settled);
    if next.state() == GroupState::Leaving && next.settled >= next.leave_config {
        next.set_state(GroupState::TornDown);
        next.teardown_revision = revision;
    }
    next
}
