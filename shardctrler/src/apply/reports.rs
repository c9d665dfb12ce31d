//! Report: what a group says of itself.
//!
//! A leaving group is torn down once it has settled the configuration of its Leave. Settled up to `n` means, as the
//! group's own log says: each of its shards has been brought to `n`, none is Pulling, BePulling or GCing, and it owes no deletion
//! to anybody. Why nothing is lost by removing its replicas then:
//!
//! * It owns nothing in any configuration from its Leave on: only live groups are given shards. So nothing is to come.
//! * Nobody still has to pull from it. Each shard that it lost was BePulling there, and left that state only by a
//!   DeleteShards, which the new owner asks for only from a committed GCing, that is when it holds every row.
//! * Somebody may still wait for the answer to that request, if the answer was lost. It finds the group torn down (or the
//!   gid in a newer life) in the directory, and takes that for the answer: see `Registry::departed`.
//! * It is owed nothing: a shard that it was still pulling, or whose source had not confirmed the deletion, would not be settled.

use crate::api::command::Report;
use crate::api::{GroupRecord, GroupState};
use crate::gc;
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::txn::CtrlerTxn;

/// Takes note. Nothing ever goes back, and another life's report says nothing of this one.
pub(crate) fn report(txn: &mut CtrlerTxn<'_, '_, '_>, report: &Report) -> CommandResult {
    let latest = txn.counters.config;
    ensure(report.settled <= latest, || {
        format!("settled: configuration {} does not exist yet, the latest is {latest}", report.settled)
    })?;
    let unknown = || Refusal::not_found(format!("gid: there is no group {}", report.gid));
    let current = txn.registry.group(report.gid).ok_or_else(unknown)?;
    // The controller itself settles nothing; it is initialised by its first command.
    if report.gid == 0 || current.incarnation != report.incarnation {
        return Ok(CommandOutput::default());
    }
    let next = apply_report(current, report, txn.counters.revision + 1);
    if next != *current {
        txn.put_group(next);
        gc::run(txn);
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
