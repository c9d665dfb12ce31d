//! Job ownership. A node claims a job, which gives it a lease and a new epoch that fences earlier owners.

use crate::apply::log_event;
use crate::job::{Job, JobOwner};
use crate::refusal::{Refusal, RefusalKind, ensure};

/// Makes `node` the job owner and returns its epoch, if the job has pending work and is not leased. A
/// terminal job can be claimed too, because an owner runs its compensations.
pub(super) fn claim(job: &mut Job, node: u64, now_ms: u64) -> Result<u64, Refusal> {
    ensure(node >= 1, || "node: 0 is not a valid node id; ids start at 1".to_owned())?;
    if !job.has_pending_work() {
        let message = format!("migration {} has ended and is cleaned up; it needs no owner", job.id);
        return Err(Refusal::new(RefusalKind::Terminal(job.state()), message));
    }
    let previous = job.owner.unwrap_or_default();
    if previous.leased {
        let message = format!(
            "migration {} is owned by node {}; claim it after the lease expires",
            job.id, previous.node
        );
        return Err(Refusal::refused(message));
    }
    let epoch = previous.epoch + 1;
    job.owner = Some(JobOwner { node, epoch, leased: true, renewals: previous.renewals });
    log_event(job, now_ms, format!("node {node} became the owner (epoch {epoch})"));
    Ok(epoch)
}

/// Renews the job owner's lease by incrementing a counter that other nodes watch.
pub(super) fn renew(job: &mut Job, epoch: u64) -> Result<u64, Refusal> {
    let owner = current_owner(job, epoch)?;
    owner.renewals += 1;
    Ok(epoch)
}

/// Ends the lease. The job owner sends this to step down, and another node sends it when renewals have
/// stopped for too long. The state machine never expires a lease by time.
pub(super) fn release(job: &mut Job, epoch: u64) -> Result<u64, Refusal> {
    current_owner(job, epoch)?.leased = false;
    Ok(epoch)
}

fn current_owner(job: &mut Job, epoch: u64) -> Result<&mut JobOwner, Refusal> {
    let id = job.id;
    let current_epoch = job.epoch();
    let owner = job.owner.as_mut().filter(|owner| owner.epoch == epoch && owner.leased);
    let fenced = || {
        Refusal::new(
            RefusalKind::Fenced,
            format!("epoch: {epoch} does not hold the lease; migration {id} is at epoch {current_epoch}"),
        )
    };
    owner.ok_or_else(fenced)
}
