//! [`Table`]: the leases of the holders on one node, from their first key to their end.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::kv_v1::{Holder, Reply, ReserveRequest};
use flotilla_resources::memory::MemoryBudget;
use flotilla_resources::resource::Permit;
use flotilla_types::GroupId;
use flotilla_types::shares::Account;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::pause::Pause;
use super::quotas::DelayQuotas;
use super::waiter::{Blocker, Waiter};
use super::{Reservations, Scope, take_memory};
use crate::kv::REQUEST_BYTES_MIN;

/// The bounds of a lease. The longest covers one run of a script.
const LEASE_MIN: Duration = Duration::from_millis(250);
pub(super) const LEASE_MAX: Duration = Duration::from_secs(6);
/// How often a holder's lease is renewed while it waits for another holder.
const RENEW_INTERVAL: Duration = Duration::from_millis(100);
/// The memory that a reserved key takes beyond its bytes.
const KEY_OVERHEAD_BYTES: usize = 224;

#[derive(Default)]
pub(super) struct Table {
    /// When each key was granted to each holder, or `None` while the holder waits for it.
    pub grants: BTreeMap<(Bytes, Holder), Option<Instant>>,
    /// How many of `grants` are prefixes, by their length.
    pub prefix_lengths: BTreeMap<usize, usize>,
    pub leases: BTreeMap<Holder, Lease>,
    pub pauses: BTreeMap<(GroupId, Holder), Pause>,
    /// The search for a blocker charges them.
    pub quotas: RefCell<DelayQuotas>,
    /// The highest [`Holder::time_ms`] so far.
    pub latest_ms: u64,
}

/// The keys of one holder, in all groups of the node.
pub(super) struct Lease {
    account: Account,
    pub scope: Scope,
    pub keys: Vec<Bytes>,
    /// Those of `keys` that the holder's user may write.
    writable: BTreeSet<Bytes>,
    /// The part of `memory` that no key uses yet.
    spare_bytes: usize,
    pub expires_at: Instant,
    pub ended: CancellationToken,
    /// A child of `ended`, which is also cancelled, and then replaced, when only some keys are released.
    pub released: CancellationToken,
    memory: Vec<Permit>,
}

impl Table {
    /// Returns a lease on one of `keys` that precedes `waiter`, among those whose grant `counts`.
    pub(super) fn blocker<'k>(
        &self,
        waiter: &Waiter,
        keys: impl IntoIterator<Item = &'k Bytes>,
        counts: impl Fn(Holder, Option<Instant>) -> bool,
    ) -> Option<Blocker> {
        if self.grants.is_empty() {
            return None;
        }
        let own = waiter.holder.unwrap_or(Holder { time_ms: u64::MAX, nonce: u64::MAX });
        let ignores_others_at = waiter.ignores_others_at();
        // The nearest comes first, so that the end of a lease wakes only the next holder.
        let older = |key: Bytes| self.grants.range((key.clone(), Holder::default())..(key, own)).rev();
        keys.into_iter().find_map(|key| {
            let prefixes = self.prefix_lengths.range(..key.len()).map(|(length, _)| key.slice(..*length));
            let mut grants = std::iter::once(key.clone()).chain(prefixes).flat_map(older);
            grants.find_map(|((reserved, holder), granted_at)| {
                let lease = self
                    .leases
                    .get(holder)
                    .filter(|it| counts(*holder, *granted_at) && it.scope.covers(reserved, key))?;
                let recheck_at = match lease.account == waiter.account || lease.writable.contains(reserved) {
                    true => waiter.deadline(),
                    false if Instant::now() >= ignores_others_at => return None,
                    false => {
                        let ends_at =
                            self.quotas.borrow_mut().delay(lease.account, *holder, (*granted_at)?)?;
                        ends_at.min(ignores_others_at)
                    }
                };
                Some(Blocker { released: lease.released.clone(), recheck_at })
            })
        })
    }

    /// Returns whether `request` only reads its keys, and `other` does too.
    fn may_share(&self, request: &ReserveRequest, other: Holder) -> bool {
        !request.may_write
            && !request.pauses_clock
            && self.leases.get(&other).is_some_and(|lease| lease.writable.is_empty())
    }

    /// Grants the request's keys to `holder`, and returns those that it did not have.
    fn grant(&mut self, holder: Holder, request: &ReserveRequest) -> Vec<Bytes> {
        let now = Instant::now();
        let mut new_keys = Vec::new();
        for key in &request.keys {
            if let Some(granted_at) = self.grants.get_mut(&(key.clone(), holder))
                && granted_at.is_none()
            {
                *granted_at = Some(now);
                new_keys.push(key.clone());
            }
        }
        if !request.may_write && !new_keys.is_empty() {
            self.quotas.get_mut().count(request.contender.account, holder, now);
        }
        new_keys
    }

    fn release(&mut self, holder: Holder) {
        let Some(lease) = self.leases.remove(&holder) else { return };
        self.pauses.retain(|(_, owner), _| *owner != holder);
        self.quotas.get_mut().release(lease.account, holder);
        for key in lease.keys {
            if lease.scope == Scope::Prefixes {
                self.prefix_lengths.entry(key.len()).and_modify(|count| *count -= 1);
            }
            self.grants.remove(&(key, holder));
        }
        self.prefix_lengths.retain(|_, count| *count > 0);
        lease.ended.cancel();
    }
}

impl Reservations {
    /// Waits for the older holders of the request's keys, and returns the keys that are newly granted. If
    /// there is no memory for them, the holder goes on without a reservation.
    pub(super) async fn acquire(
        &self,
        memory: &MemoryBudget,
        holder: Holder,
        request: &ReserveRequest,
    ) -> Result<Vec<Bytes>, Reply> {
        let waiter = Waiter::new(&request.contender);
        let duration = lease_duration(request);
        self.enqueue(&mut self.table.lock(), memory, holder, request);
        loop {
            let now = Instant::now();
            let blocker = {
                let mut table = self.table.lock();
                let Some(lease) = table.leases.get_mut(&holder) else { return Ok(Vec::new()) };
                lease.expires_at = lease.expires_at.max(now + duration);
                match table.blocker(&waiter, &request.keys, |other, _| !table.may_share(request, other)) {
                    Some(blocker) => blocker,
                    None => return Ok(table.grant(holder, request)),
                }
            };
            waiter
                .wait(Blocker { recheck_at: blocker.recheck_at.min(now + RENEW_INTERVAL), ..blocker })
                .await?;
        }
    }

    fn enqueue(&self, table: &mut Table, memory: &MemoryBudget, holder: Holder, request: &ReserveRequest) {
        let account = request.contender.account;
        let keys = &request.keys;
        table.latest_ms = table.latest_ms.max(holder.time_ms);
        let lease = table.leases.entry(holder).or_insert_with(|| {
            let ended = CancellationToken::new();
            let expires_at = Instant::now() + LEASE_MIN;
            self.spawner.spawn(self.clone().expire(holder, expires_at, ended.clone()));
            Lease {
                account,
                scope: Scope::of(request),
                keys: Vec::new(),
                writable: BTreeSet::new(),
                spare_bytes: 0,
                expires_at,
                released: ended.child_token(),
                ended,
                memory: Vec::new(),
            }
        });
        let new_keys: BTreeSet<&Bytes> =
            keys.iter().filter(|key| !table.grants.contains_key(&(Bytes::clone(key), holder))).collect();
        let bytes: usize = new_keys.iter().map(|key| key.len() + KEY_OVERHEAD_BYTES).sum();
        if bytes > lease.spare_bytes {
            let Some(permit) = take_memory(memory, account, bytes) else {
                if lease.keys.is_empty() {
                    table.release(holder);
                }
                return;
            };
            lease.memory.push(permit);
            lease.spare_bytes += bytes.max(REQUEST_BYTES_MIN);
        }
        lease.spare_bytes -= bytes;
        for key in new_keys {
            // The key is copied, because it would keep its whole message in memory.
            let key = Bytes::copy_from_slice(key);
            table.grants.insert((key.clone(), holder), None);
            if lease.scope == Scope::Prefixes {
                *table.prefix_lengths.entry(key.len()).or_default() += 1;
            }
            lease.writable.extend(request.may_write.then(|| key.clone()));
            lease.keys.push(key);
        }
    }

    async fn expire(self, holder: Holder, mut expires_at: Instant, ended: CancellationToken) {
        while timeout_at(expires_at, ended.cancelled()).await.is_err() {
            let mut table = self.table.lock();
            match table.leases.get(&holder) {
                Some(lease) if lease.expires_at > expires_at => expires_at = lease.expires_at,
                _ => return table.release(holder),
            }
        }
    }

    pub(super) fn release(&self, holder: Holder) {
        self.table.lock().release(holder);
    }
}

pub(super) fn lease_duration(request: &ReserveRequest) -> Duration {
    Duration::from_millis(request.lease_ms.into()).clamp(LEASE_MIN, LEASE_MAX)
}
