//! The cluster lock, which a cloud migration holds while it runs. An admin takes it to keep migrations from
//! starting. The locks of applications are keys in the shards.

use crate::api::Code;
use crate::api::command::{Lock, Unlock};
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::rows::LockRecord;
use crate::write_batch::CtrlerWriteBatch;

/// The maximum length of a holder's name.
const NAME_BYTES_MAX: usize = 256;
/// The maximum time to live of a lock: one hour.
const TTL_MS_MAX: u64 = 3_600_000;

/// Acquires a free or expired lock, or renews a lock that the requester holds. A renewal keeps the token and
/// never shortens the expiry time.
pub(crate) fn lock(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Lock, now_ms: u64) -> CommandResult {
    ensure((1..=NAME_BYTES_MAX).contains(&request.holder.len()), || {
        format!("holder: length is {} bytes, must be 1 to {NAME_BYTES_MAX}", request.holder.len())
    })?;
    ensure((1..=TTL_MS_MAX).contains(&request.ttl_ms), || {
        format!("ttl_ms: {} is not in 1..={TTL_MS_MAX}; choose a time in that range", request.ttl_ms)
    })?;
    // A timestamp of 0 means that the leader does not trust its clock. Counting the TTL from the last
    // replicated time instead would be unsafe: that time may be old, so the lock could expire as soon as time
    // advances, and two clients would both believe that they hold it.
    if now_ms == 0 {
        let message = "cannot grant a lock without a trusted clock: the controller leader's clock is not \
                       confirmed by a quorum of the controller's nodes; retry, and synchronize their clocks \
                       if this persists";
        return Err(Refusal::new(Code::Paused, message));
    }
    let now_ms = batch.counters.time_ms.max(now_ms);
    let expires_at_ms = now_ms.saturating_add(request.ttl_ms);
    let held = batch.lock.as_deref().filter(|lock| lock.expires_at_ms > now_ms).cloned();
    let record = match held {
        Some(lock) if lock.holder != request.holder => return Err(held_refusal(lock)),
        Some(lock) => LockRecord { expires_at_ms: lock.expires_at_ms.max(expires_at_ms), ..lock },
        None => {
            batch.counters_mut().last_fencing_token += 1;
            LockRecord {
                holder: request.holder.clone(),
                token: batch.counters.last_fencing_token,
                expires_at_ms,
            }
        }
    };
    batch.counters_mut().time_ms = now_ms;
    batch.put_lock(record.clone());
    Ok(CommandOutput {
        token: record.token,
        holder: record.holder,
        expires_at_ms: record.expires_at_ms,
        ..CommandOutput::default()
    })
}

/// Releases a lock if the token matches. An expired lock can be released until it is acquired again.
pub(crate) fn unlock(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &Unlock,
    now_ms: u64,
) -> CommandResult {
    let Some(lock) = batch.lock.as_deref().cloned() else {
        return Err(Refusal::not_found("the migration lock is not held"));
    };
    if lock.token != request.token {
        let message = format!("token: {} is not the current token of the migration lock", request.token);
        return Err(Refusal {
            lock_holder: Some((lock.holder, lock.expires_at_ms)),
            ..Refusal::refused(message)
        });
    }
    batch.counters_mut().time_ms = batch.counters.time_ms.max(now_ms);
    batch.remove_lock();
    Ok(CommandOutput::default())
}

fn held_refusal(lock: LockRecord) -> Refusal {
    let holder = lock.holder;
    let expires_at_ms = lock.expires_at_ms;
    let message =
        format!("the migration lock is held by {holder:?} until Unix time {expires_at_ms} ms; retry later");
    Refusal { lock_holder: Some((holder, expires_at_ms)), ..Refusal::refused(message) }
}
