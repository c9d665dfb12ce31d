//! Who drives a migration: claims, and the leases on them.

use crate::apply::log_event;
use crate::job::{Job, JobOwner};
use crate::refusal::{Refusal, RefusalKind, ensure};

/// The next epoch, if there is something to do and nobody's lease stands. A migration that is over can be claimed too: its
/// compensations are driven by an owner like everything else.
pub(super) fn claim(job: &mut Job, node: u64, now_ms: u64) -> Result<u64, Refusal> {
    ensure(node >= 1, || "node: 0 is no node; ids start at 1".to_owned())?;
    if !job.has_pending_work() {
        let message = format!("migration {} is over and tidied up; there is nothing to own", job.id);
        return Err(Refusal::new(RefusalKind::Terminal(job.state()), message));
    }
    let previous = job.owner.unwrap_or_default();
    if previous.leased {
        let message =
            format!("migration {} is driven by node {}; claim when its lease is over", job.id, previous.node);
        return Err(Refusal::refused(message));
    }
    let epoch = previous.epoch + 1;
    job.owner = Some(JobOwner { node, epoch, leased: true, renewals: previous.renewals });
    log_event(job, now_ms, format!("node {node} drives it (epoch {epoch})"));
    Ok(epoch)
}

/// The owner is alive.
pub(super) fn renew(job: &mut Job, epoch: u64) -> Result<u64, Refusal> {
    let owner = current_owner(job, epoch)?;
    owner.renewals += 1;
    Ok(epoch)
}

/// The lease ends: given back, or found to have stood still for too long. That is a command, and never a clock in here.
pub(super) fn release(job: &mut Job, epoch: u64) -> Result<u64, Refusal> {
    current_owner(job, epoch)?.leased = false;
    Ok(epoch)
}

fn current_owner(job: &mut Job, epoch: u64) -> Result<&mut JobOwner, Refusal> {
    let (id, current_epoch) = (job.id, job.epoch());
    let owner = job.owner.as_mut().filter(|owner| owner.epoch == epoch && owner.leased);
    let fenced = || {
        Refusal::new(
            RefusalKind::Fenced,
            format!("epoch: {epoch} is over; migration {id} is at epoch {current_epoch}"),
        )
    };
    owner.ok_or_else(fenced)
}
