//! Named locks with fencing tokens.
//!
//! Each acquisition of a lock gets a new token, greater than all earlier ones. A resource that remembers the
//! greatest token it has seen can therefore reject a holder that has not noticed that its lock expired. See
//! M. Kleppmann, "How to do distributed locking" (2016).

use crate::api::Code;
use crate::api::access::MIGRATION_LOCK;
use crate::api::command::{Lock, Unlock};
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::rows::LockRecord;
use crate::write_batch::CtrlerWriteBatch;

/// The maximum length of a lock name or a holder name.
const NAME_BYTES_MAX: usize = 256;
/// The maximum time to live of a lock: one hour.
const TTL_MS_MAX: u64 = 3_600_000;

/// Acquires a free or expired lock, or renews a lock that the requester holds. A renewal keeps the token and
/// never shortens the expiry time.
pub(crate) fn lock(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Lock, now_ms: u64) -> CommandResult {
    check_name("name", &request.name)?;
    check_name("holder", &request.holder)?;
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
    let held = batch.locks.get(&request.name).filter(|lock| lock.expires_at_ms > now_ms).cloned();
    let record = match held {
        Some(lock) if lock.holder != request.holder => return Err(held_refusal(&request.name, lock)),
        Some(lock) => LockRecord { expires_at_ms: lock.expires_at_ms.max(expires_at_ms), ..lock },
        None => {
            evict_expired_locks(batch, &request.name, now_ms)?;
            batch.counters_mut().last_fencing_token += 1;
            LockRecord {
                holder: request.holder.clone(),
                token: batch.counters.last_fencing_token,
                expires_at_ms,
            }
        }
    };
    batch.counters_mut().time_ms = now_ms;
    batch.put_lock(&request.name, record.clone());
    Ok(CommandOutput {
        token: record.token,
        holder: record.holder,
        expires_at_ms: record.expires_at_ms,
        ..CommandOutput::default()
    })
}

/// Releases a lock if the token matches. An expired lock can be released until it is acquired again or
/// evicted.
pub(crate) fn unlock(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &Unlock,
    now_ms: u64,
) -> CommandResult {
    check_name("name", &request.name)?;
    let Some(lock) = batch.locks.get(&request.name).cloned() else {
        return Err(Refusal::not_found(format!("name: lock {:?} is not held", request.name)));
    };
    if lock.token != request.token {
        let message = format!("token: {} is not the current token of lock {:?}", request.token, request.name);
        return Err(Refusal {
            lock_holder: Some((lock.holder, lock.expires_at_ms)),
            ..Refusal::refused(message)
        });
    }
    batch.counters_mut().time_ms = batch.counters.time_ms.max(now_ms);
    batch.remove_lock(&request.name);
    Ok(CommandOutput::default())
}

fn check_name(field: &str, text: &str) -> Result<(), Refusal> {
    ensure((1..=NAME_BYTES_MAX).contains(&text.len()), || {
        format!("{field}: length is {} bytes, must be 1 to {NAME_BYTES_MAX}", text.len())
    })
}

fn held_refusal(name: &str, lock: LockRecord) -> Refusal {
    let holder = lock.holder;
    let expires_at_ms = lock.expires_at_ms;
    let message =
        format!("lock {name:?} is held by {holder:?} until Unix time {expires_at_ms} ms; retry later");
    Refusal { lock_holder: Some((holder, expires_at_ms)), ..Refusal::refused(message) }
}

/// Frees capacity for a new lock. Expired locks are removed lazily, only when the limit is reached.
fn evict_expired_locks(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    name: &str,
    now_ms: u64,
) -> Result<(), Refusal> {
    let limit = batch.options.locks_max;
    // Users who hold the maximum number of locks must not be able to prevent backups.
    if batch.locks.contains_key(name) || batch.locks.len() < limit || name == MIGRATION_LOCK {
        return Ok(());
    }
    let expired = batch.locks.iter().filter(|(_, lock)| lock.expires_at_ms <= now_ms);
    let expired: Vec<_> = expired.map(|(name, _)| name.clone()).collect();
    if expired.is_empty() {
        let message = format!("name: the limit of {limit} held locks is reached; retry when one is released");
        return Err(Refusal::too_many(message));
    }
    expired.iter().for_each(|name| batch.remove_lock(name));
    Ok(())
}
