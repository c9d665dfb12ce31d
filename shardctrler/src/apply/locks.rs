//! Named locks with fencing tokens.
//!
//! Each acquisition of a lock gets a new token, greater than all earlier ones. A resource that remembers the
//! greatest token it has seen can therefore reject a holder that has not noticed that its lock expired. See
//! M. Kleppmann, "How to do distributed locking" (2016).

use std::collections::BTreeMap;

use flotilla_types::shares::{self, Account, Ledger, UNMETERED, Usage};

use crate::api::access::{MIGRATION_LOCK, Permission, ROOT, User};
use crate::api::command::{Lock, Unlock};
use crate::api::{Code, HeldLock};
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::rows::LockRecord;
use crate::state_machine::ShardCtrler;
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
    // A fenced cluster can still be backed up.
    if request.name != crate::api::access::MIGRATION_LOCK {
        super::migrations::check_not_fenced(batch)?;
        // The source may hold this lock, and tokens exceed its tokens only once the restore is published.
        if batch.latest_restore.as_ref().is_some_and(|restore| restore.is_open()) {
            let message = "this cluster is a standby or is being restored, and grants no locks until it is \
                           promoted or the restore ends; see `flotilla status`";
            return Err(Refusal::new(Code::Paused, message));
        }
    }
    ensure((1..=TTL_MS_MAX).contains(&request.ttl_ms), || {
        format!("ttl_ms: {} is not in 1..={TTL_MS_MAX}; choose a time in that range", request.ttl_ms)
    })?;
    // The user may have lost its access since a node admitted the request.
    ensure(batch.may_hold_locks(&request.user), || {
        format!("user: {} is disabled or does not exist; ask an admin", request.user)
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
            check_share(batch, &request.user, now_ms)?;
            evict_expired_locks(batch, &request.name, now_ms)?;
            batch.counters_mut().last_fencing_token += 1;
            LockRecord {
                holder: request.holder.clone(),
                user: request.user.clone(),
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

/// Releases the locks of the users who are disabled or deleted.
pub(crate) fn release_orphaned(batch: &mut CtrlerWriteBatch<'_, '_, '_>) {
    let orphaned = batch.locks.iter().filter(|(_, lock)| !batch.may_hold_locks(&lock.user));
    let orphaned: Vec<_> = orphaned.map(|(name, _)| name.clone()).collect();
    orphaned.iter().for_each(|name| batch.remove_lock(name));
}

impl ShardCtrler {
    /// Returns the locks that are held at Unix time `now_ms`, in name order.
    pub fn held_locks(&self, now_ms: u64) -> Vec<HeldLock> {
        let now_ms = self.counters.time_ms.max(now_ms);
        let held = self.locks.iter().filter(|(_, lock)| lock.expires_at_ms > now_ms);
        held.map(|(name, lock)| {
            let LockRecord { holder, user, token, expires_at_ms } = lock.clone();
            HeldLock { name: name.clone(), holder, user, token, ttl_ms: expires_at_ms - now_ms }
        })
        .collect()
    }

    /// Returns the usage of the user who holds the most locks at Unix time `now_ms`.
    pub fn largest_lock_usage(&self, now_ms: u64) -> Option<Usage> {
        Usage::largest(&self.lock_ledger(now_ms), self.options.locks_max as u64)
    }

    fn lock_ledger(&self, now_ms: u64) -> Ledger {
        let mut counts = BTreeMap::<&str, u64>::new();
        for lock in self.locks.values().filter(|lock| lock.expires_at_ms > now_ms) {
            *counts.entry(&lock.user).or_default() += 1;
        }
        let mut ledger = Ledger::new();
        counts.into_iter().for_each(|(user, count)| shares::charge(&mut ledger, self.account(user), count));
        ledger
    }

    fn account(&self, name: &str) -> Account {
        let Some(user) = self.access.user(name) else { return UNMETERED };
        let is_admin = self.access.grants(user).any(|grant| grant.permission() == Permission::Admin);
        if is_admin { UNMETERED } else { shares::account_of(name) }
    }

    fn may_hold_locks(&self, user: &str) -> bool {
        user.is_empty() || user == ROOT || self.access.user(user).is_some_and(User::is_enabled)
    }
}

fn check_share(state: &ShardCtrler, user: &str, now_ms: u64) -> Result<(), Refusal> {
    let capacity = state.options.locks_max as u64;
    shares::check(&state.lock_ledger(now_ms), state.account(user), capacity).map_err(|usage| {
        let share = usage.share;
        Refusal::too_many(format!(
            "name: user {user} has reached its share of {share} locks; release one first"
        ))
    })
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
