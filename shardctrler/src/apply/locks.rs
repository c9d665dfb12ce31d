//! Named locks with fencing tokens.
//!
//! A token is given out once, to one taking of one lock, and tokens only grow. So whoever guards a resource and remembers the
//! greatest token it has seen can refuse a holder whose lock ran out without its noticing. (M. Kleppmann, "How to do distributed
//! locking", 2016.)

use crate::api::Code;
use crate::api::command::{Lock, Unlock};
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::rows::LockRecord;
use crate::txn::CtrlerTxn;

/// The longest name of a lock or a holder, in bytes.
const NAME_BYTES_MAX: usize = 256;
/// The longest time to live: an hour.
const TTL_MS_MAX: u64 = 3_600_000;

/// Takes a lock that is free or has run out, or renews one's own. A renewal keeps the token and never shortens the time.
pub(crate) fn lock(txn: &mut CtrlerTxn<'_, '_, '_>, request: &Lock, now_ms: u64) -> CommandResult {
    check_name("name", &request.name)?;
    check_name("holder", &request.holder)?;
    ensure((1..=TTL_MS_MAX).contains(&request.ttl_ms), || {
        format!("ttl_ms: {} is not in 1..={TTL_MS_MAX}; choose a time in that range", request.ttl_ms)
    })?;
    // Counted from the last time known, however old, it would have run out as soon as time goes on: with two holders.
    if now_ms == 0 {
        let message = "no trusted time now, so a lock's time to live means nothing: the clocks of most of the \
                       controller's nodes differ from its leader's, or are not known yet; correct them if it lasts, \
                       then retry";
        return Err(Refusal::new(Code::Paused, message));
    }
    let now_ms = txn.counters.time_ms.max(now_ms);
    let expires_at_ms = now_ms.saturating_add(request.ttl_ms);
    let held = txn.locks.get(&request.name).filter(|lock| lock.expires_at_ms > now_ms).cloned();
    let record = match held {
        Some(lock) if lock.holder != request.holder => return Err(held_refusal(&request.name, lock)),
        Some(lock) => LockRecord { expires_at_ms: lock.expires_at_ms.max(expires_at_ms), ..lock },
        None => {
            evict_expired_locks(txn, &request.name, now_ms)?;
            txn.counters_mut().last_fencing_token += 1;
            LockRecord {
                holder: request.holder.clone(),
                token: txn.counters.last_fencing_token,
                expires_at_ms,
            }
        }
    };
    txn.counters_mut().time_ms = now_ms;
    txn.put_lock(&request.name, record.clone());
    Ok(CommandOutput {
        token: record.token,
        holder: record.holder,
        expires_at_ms: record.expires_at_ms,
        ..CommandOutput::default()
    })
}

/// Gives a lock back, also one that ran out and that nobody took since.
pub(crate) fn unlock(txn: &mut CtrlerTxn<'_, '_, '_>, request: &Unlock, now_ms: u64) -> CommandResult {
    check_name("name", &request.name)?;
    let Some(lock) = txn.locks.get(&request.name).cloned() else {
        return Err(Refusal::not_found(format!("name: nobody holds lock {:?}", request.name)));
    };
    if lock.token != request.token {
        let message = format!("token: {} is not the one that holds lock {:?}", request.token, request.name);
        return Err(Refusal {
            lock_holder: Some((lock.holder, lock.expires_at_ms)),
            ..Refusal::refused(message)
        });
    }
    txn.counters_mut().time_ms = txn.counters.time_ms.max(now_ms);
    txn.remove_lock(&request.name);
    Ok(CommandOutput::default())
}

fn check_name(field: &str, text: &str) -> Result<(), Refusal> {
    ensure((1..=NAME_BYTES_MAX).contains(&text.len()), || {
        format!("{field}: {} bytes, not 1 to {NAME_BYTES_MAX}; choose another one", text.len())
    })
}

fn held_refusal(name: &str, lock: LockRecord) -> Refusal {
    let (holder, expires_at_ms) = (lock.holder, lock.expires_at_ms);
    let message = format!("lock {name:?} is held by {holder:?} until {expires_at_ms} ms; retry then");
    Refusal { lock_holder: Some((holder, expires_at_ms)), ..Refusal::refused(message) }
}

/// Makes room for one more lock. Those that ran out go only now, when they are in the way.
fn evict_expired_locks(txn: &mut CtrlerTxn<'_, '_, '_>, name: &str, now_ms: u64) -> Result<(), Refusal> {
    let limit = txn.options.locks_max;
    if txn.locks.contains_key(name) || txn.locks.len() < limit {
        return Ok(());
    }
    let expired = txn.locks.iter().filter(|(_, lock)| lock.expires_at_ms <= now_ms);
    let expired: Vec<_> = expired.map(|(name, _)| name.clone()).collect();
    if expired.is_empty() {
        let message =
            format!("name: {limit} locks are held, which is the limit; retry when one is given back");
        return Err(Refusal::too_many(message));
    }
    expired.iter().for_each(|name| txn.remove_lock(name));
    Ok(())
}
