//! Key reservations, which keep writers from starving a gateway's optimistic work.
//!
//! A *holder* reserves keys, reads them, commits and releases them. Reservations are leased, live only in the
//! leader's memory and may be lost at any time. Only the comparisons of the commit decide its correctness.
//!
//! - A holder waits only for older holders, so no cycle forms among them. This is wound-wait (Rosenkrantz et
//!   al., "System Level Concurrency Control for Distributed Database Systems", ACM TODS, 1978).
//! - A write waits only for reservations that were granted before it arrived. Later holders thus cannot
//!   starve it, and a holder can lose only to the writes that were already in progress.
//! - No transaction waits with intents, for which the holder's reads may be waiting. Its coordinator waits
//!   before the first attempt, and a participant refuses a `Prepare` at once.
//! - A request waits only briefly for another user's reservation of a key that this user may not write.
//!   Such reservations have a [time quota](quotas), and holders that have no others share their keys.
//! - A holder may reserve prefixes instead of keys. That is like reserving every key that starts with one.
//!
//! A holder whose keys keep expiring also [pauses their clocks](pause).

mod pause;
mod quotas;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Spawner;
use flotilla_env::failpoints::failpoint;
use flotilla_env::memory::{MemoryBudget, Share};
use flotilla_env::resource::Permit;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Code, Contender, Holder, Op, Reply, ReserveRequest, ReserveResponse, command};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_types::keys::has_prefix;
use flotilla_types::limits::OTHER_USER_WAIT_MAX;
use flotilla_types::shares::Account;
use flotilla_types::{GroupId, shard_of_key};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

pub(super) use self::pause::end_holds;
use self::pause::{Keys, Pause};
use self::quotas::DelayQuotas;
use super::REQUEST_BYTES_MIN;
use super::command_handler::{CommandHandler, RoutedCommand, timeout};
use super::lock_queue::Ticket;
use super::reply::{commit, invalid, wrong_leader};
use crate::load::counters::Access;

/// The bounds of a lease. The longest covers one run of a script.
const LEASE_MIN: Duration = Duration::from_millis(250);
const LEASE_MAX: Duration = Duration::from_secs(6);
/// How often a holder's lease is renewed while it waits for another holder.
const RENEW_INTERVAL: Duration = Duration::from_millis(100);
/// How many tenths of its timeout a request may wait for reservations. A transaction needs the rest.
const WAIT_TENTHS: u32 = 7;
/// How long a new holder waits for the queued requests on its keys. One of them may be waiting for it.
const QUEUED_WAIT_MAX: Duration = Duration::from_millis(25);
/// How long it waits for them and for the proposals in flight together.
const IN_FLIGHT_WAIT_MAX: Duration = Duration::from_millis(100);
/// How long a holder waits for the shards to track its prefixes.
const TRACKING_WAIT_MAX: Duration = Duration::from_millis(500);
/// The memory that a reserved key takes beyond its bytes.
const KEY_OVERHEAD_BYTES: usize = 224;

/// The reservations on one node. Cheap to clone.
#[derive(Clone)]
pub(super) struct Reservations {
    table: Arc<Mutex<Table>>,
    spawner: Spawner,
}

#[derive(Default)]
struct Table {
    /// When each key was granted to each holder, or `None` while the holder waits for it.
    grants: BTreeMap<(Bytes, Holder), Option<Instant>>,
    /// How many of `grants` are prefixes, by their length.
    prefix_lengths: BTreeMap<usize, usize>,
    leases: BTreeMap<Holder, Lease>,
    pauses: BTreeMap<(GroupId, Holder), Pause>,
    /// The search for a blocker charges them.
    quotas: RefCell<DelayQuotas>,
    /// The highest [`Holder::time_ms`] so far.
    latest_ms: u64,
}

/// What the keys of a holder stand for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Keys,
    Prefixes,
}

impl Scope {
    fn of(request: &ReserveRequest) -> Self {
        if request.prefixes.is_empty() { Self::Keys } else { Self::Prefixes }
    }

    /// Returns whether a reservation of `reserved` includes `key`.
    pub fn covers(self, reserved: &[u8], key: &[u8]) -> bool {
        match self {
            Self::Keys => key == reserved,
            Self::Prefixes => has_prefix(key, reserved),
        }
    }
}

/// The keys of one holder, in all groups of the node.
struct Lease {
    account: Account,
    scope: Scope,
    keys: Vec<Bytes>,
    /// Those of `keys` that the holder's user may write.
    writable: BTreeSet<Bytes>,
    /// The part of `memory` that no key uses yet.
    spare_bytes: usize,
    expires_at: Instant,
    ended: CancellationToken,
    /// A child of `ended`, which is also cancelled, and then replaced, when only some keys are released.
    released: CancellationToken,
    memory: Vec<Permit>,
}

/// A [`Contender`], with its times on this node's clock.
struct Waiter {
    holder: Option<Holder>,
    account: Account,
    arrived_at: Instant,
    timeout: Duration,
}

/// A lease that a request must wait for, and when the request checks again even if it has not ended.
struct Blocker {
    released: CancellationToken,
    recheck_at: Instant,
}

impl Waiter {
    fn new(contender: &Contender) -> Self {
        let now = Instant::now();
        Self {
            holder: contender.holder,
            account: contender.account,
            arrived_at: now.checked_sub(Duration::from_millis(contender.age_ms.into())).unwrap_or(now),
            timeout: timeout(contender.timeout_ms),
        }
    }

    fn of_command(routed: &RoutedCommand) -> Self {
        Self {
            holder: routed.holder,
            account: routed.account,
            arrived_at: routed.received_at,
            timeout: timeout(routed.timeout_ms),
        }
    }

    fn deadline(&self) -> Instant {
        self.arrived_at + self.timeout * WAIT_TENTHS / 10
    }

    fn ignores_others_at(&self) -> Instant {
        self.arrived_at + OTHER_USER_WAIT_MAX.min(self.timeout / 2)
    }

    async fn wait(&self, blocker: Blocker) -> Result<(), Reply> {
        if Instant::now() >= self.deadline() {
            return Err(key_reserved());
        }
        let _ = timeout_at(blocker.recheck_at, blocker.released.cancelled()).await;
        Ok(())
    }
}

impl Table {
    /// Returns a lease on one of `keys` that precedes `waiter`, among those whose grant `counts`.
    fn blocker<'k>(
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
    pub fn new(spawner: Spawner) -> Self {
        Self { table: Arc::default(), spawner }
    }

    /// Refuses a `Prepare` with `KeyReserved` if it must wait for a reservation of one of `written_keys`.
    pub fn check<'k>(
        &self,
        contender: &Contender,
        written_keys: impl IntoIterator<Item = &'k Bytes>,
    ) -> Result<(), Reply> {
        self.write_blocker(&Waiter::new(contender), written_keys).map_or(Ok(()), |_| Err(key_reserved()))
    }

    fn write_blocker<'k>(
        &self,
        waiter: &Waiter,
        keys: impl IntoIterator<Item = &'k Bytes>,
    ) -> Option<Blocker> {
        let counts =
            |_: Holder, granted_at: Option<Instant>| granted_at.is_some_and(|at| at < waiter.arrived_at);
        self.table.lock().blocker(waiter, keys, counts)
    }

    fn op_blocker(&self, waiter: &Waiter, gid: GroupId, op: &Op) -> Option<Blocker> {
        self.write_blocker(waiter, written_keys(op)).or_else(|| match &op.kind {
            Some(Kind::Txn(txn)) => self.hold_blocker(waiter, gid, txn.keys()),
            _ => None,
        })
    }

    async fn wait_to_write(&self, waiter: &Waiter, gid: GroupId, op: &Op) -> Result<(), Reply> {
        loop {
            let blocker = self.op_blocker(waiter, gid, op);
            let Some(blocker) = blocker else { return Ok(()) };
            waiter.wait(blocker).await?;
        }
    }

    /// Waits for the older holders of the request's keys, and returns the keys that are newly granted. If
    /// there is no memory for them, the holder goes on without a reservation.
    async fn acquire(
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

    fn release(&self, holder: Holder) {
        self.table.lock().release(holder);
    }
}

fn lease_duration(request: &ReserveRequest) -> Duration {
    Duration::from_millis(request.lease_ms.into()).clamp(LEASE_MIN, LEASE_MAX)
}

impl RoutedCommand {
    /// Returns what a participant needs to decide whether this request must wait for a reservation.
    pub fn contender(&self) -> Contender {
        let age_ms = u32::try_from(self.received_at.elapsed().as_millis()).unwrap_or(u32::MAX);
        Contender { holder: self.holder, account: self.account, age_ms, timeout_ms: self.timeout_ms }
    }
}

impl CommandHandler {
    /// Serves `ShardKvService.Reserve`.
    pub(super) async fn reserve(&self, mut request: ReserveRequest) -> Result<ReserveResponse, Reply> {
        let gid = GroupId(request.gid);
        let holder = request.contender.holder.ok_or_else(|| invalid(gid, "the reservation has no holder"))?;
        let reservations = self.context.transactions.reservations();
        if request.keys.is_empty() {
            reservations.release(holder);
            let backoff_ms = reservations.table.lock().quotas.get_mut().backoff_ms(request.contender.account);
            return Ok(ReserveResponse { backoff_ms, ..ReserveResponse::default() });
        }
        let group = self.group(gid)?;
        let omitted_shards = self.retain_served(&group, &mut request.keys)?;
        for key in &request.keys {
            let shard = shard_of_key(key, self.context.topology.shard_count());
            self.context.loads.counters.record_work(shard, Access::Read, key.len());
        }
        if request.advance_to_ms != 0 && !request.pauses_clock {
            Box::pin(self.release_expiring_keys(&group, holder, &request)).await;
            return Ok(ReserveResponse { omitted_shards, ..ReserveResponse::default() });
        }
        if request.advance_to_ms != 0
            && Box::pin(reservations.advance_holds(&group, holder, &request)).await == Keys::Kept
        {
            return Ok(ReserveResponse { omitted_shards, ..ReserveResponse::default() });
        }
        let scope = Scope::of(&request);
        if scope == Scope::Prefixes {
            Box::pin(self.track_prefixes(&group, &request)).await;
            request.keys.clone_from(&request.prefixes);
        }
        let new_keys = reservations.acquire(&self.context.env.memory, holder, &request).await?;
        let pauses_clock = scope == Scope::Keys
            && (request.pauses_clock || self.hooks.faults.fires(failpoint::NEEDLESS_HOLD));
        if pauses_clock {
            reservations.pause(&group, holder).await;
        }
        if !new_keys.is_empty() || pauses_clock {
            // The holder would read before these writes are applied, and then fail to commit.
            let now = Instant::now();
            let queued = self.context.transactions.locks().wait_for_tickets(&new_keys, scope);
            let _ = timeout_at(now + QUEUED_WAIT_MAX, queued).await;
            let _ = timeout_at(now + IN_FLIGHT_WAIT_MAX, group.wait_for_proposals()).await;
        }
        let held_at_ms = match pauses_clock {
            true => Box::pin(reservations.hold_expiry(&group, holder, &request)).await,
            false => 0,
        };
        if self.hooks.faults.fires(failpoint::LOST_RESERVATION) {
            reservations.release(holder);
        }
        let latest_ms = reservations.table.lock().latest_ms;
        Ok(ReserveResponse { refusal: None, omitted_shards, latest_ms, backoff_ms: 0, held_at_ms })
    }

    /// Makes the shards of `request` track its prefixes. If that fails, writes of other keys can cost the
    /// holder an attempt.
    async fn track_prefixes(&self, group: &Group<ShardKv>, request: &ReserveRequest) {
        let now_ms = group.command_timestamp().await;
        let shard_count = self.context.topology.shard_count();
        let shards: BTreeSet<_> = request.keys.iter().map(|key| shard_of_key(key, shard_count)).collect();
        let track =
            group.machine().tracking_command(shards, &request.prefixes, request.contender.account, now_ms);
        let Some(track) = track else { return };
        let deadline = Instant::now() + TRACKING_WAIT_MAX;
        let _ = timeout_at(deadline, commit(group, command::Kind::TrackPrefixes(track))).await;
    }

    /// Removes the keys that `group` does not serve, and returns their shards. It redirects like a get of the
    /// first key.
    fn retain_served(&self, group: &Group<ShardKv>, keys: &mut Vec<Bytes>) -> Result<Vec<u32>, Reply> {
        let shards = self.context.topology.shard_count();
        if !group.is_leader() || group.leader().is_none() || shards == 0 {
            return Err(wrong_leader(group.id().gid, group.leader()));
        }
        let machine = group.machine();
        let first_shard = keys.first().map(|key| shard_of_key(key, shards));
        if let Some(refusal) = first_shard.and_then(|shard| machine.refuse_unless_serving(shard)) {
            return Err(refusal);
        }
        let mut omitted = BTreeSet::new();
        keys.retain(|key| {
            let shard = shard_of_key(key, shards);
            let is_served = machine.serves(shard);
            omitted.extend((!is_served).then_some(shard.get()));
            is_served
        });
        Ok(omitted.into_iter().collect())
    }

    /// Delays a write while it [is reserved](Self::is_reserved). The caller keeps the ticket until it ends.
    pub(super) async fn wait_if_reserved(
        &self,
        routed: &RoutedCommand,
    ) -> Result<Option<Box<Ticket>>, Reply> {
        if !routed.is_write() || !self.is_reserved(routed) {
            return Ok(None);
        }
        super::txn::count(&self.context.transactions.counters().reservation_waits);
        let waited = Box::pin(self.wait_for_reservations(routed)).await;
        waited.map(Some).map_err(|refusal| Reply { gid: routed.gid().get(), ..refusal })
    }

    /// Returns whether a write must wait for a reservation on this node.
    pub(super) fn is_reserved(&self, routed: &RoutedCommand) -> bool {
        let reservations = self.context.transactions.reservations();
        reservations.op_blocker(&Waiter::of_command(routed), routed.gid(), &routed.op).is_some()
            && routed.group.is_leader()
    }

    /// Returns the write's ticket in the lock queue, with which it goes before the next holder.
    async fn wait_for_reservations(&self, routed: &RoutedCommand) -> Result<Box<Ticket>, Reply> {
        let memory = take_memory(&self.context.env.memory, routed.account, routed.op.footprint());
        let permit = memory.ok_or_else(key_reserved)?;
        let ticket =
            Box::new(self.context.transactions.locks().enter_deferred(written_keys(&routed.op), permit));
        let reservations = self.context.transactions.reservations();
        reservations.wait_to_write(&Waiter::of_command(routed), routed.gid(), &routed.op).await?;
        Ok(ticket)
    }
}

// This is not the pool of the lock queue, because the holder needs that one to commit.
fn take_memory(memory: &MemoryBudget, account: Account, bytes: usize) -> Option<Permit> {
    super::shares::try_acquire(memory.pool(Share::ThawWaits), account, bytes.max(REQUEST_BYTES_MIN)).ok()
}

pub(super) fn written_keys(op: &Op) -> impl Iterator<Item = &Bytes> {
    let branches = match &op.kind {
        Some(Kind::Txn(txn)) => [txn.then_ops.as_slice(), txn.else_ops.as_slice()],
        _ => [std::slice::from_ref(op), Default::default()],
    };
    branches.into_iter().flatten().filter(|op| !op.is_read_only()).filter_map(Op::key)
}

fn key_reserved() -> Reply {
    let message = "a Redis script or command has reserved a key of the request: retry, and look for slow \
                   scripts if it lasts";
    Reply::refused(Code::KeyReserved, message)
}

#[cfg(test)]
mod tests {
    use flotilla_proto::kv_v1::Delete;
    use tokio::time::sleep;

    use super::*;

    const USER: Account = 1;
    const OTHER_USER: Account = 2;

    /// Its methods return the milliseconds since the start of the test.
    struct Fixture {
        reservations: Reservations,
        memory: MemoryBudget,
        started: Instant,
    }

    fn holder(time_ms: u64) -> Holder {
        Holder { time_ms, nonce: 0 }
    }

    fn contender(holder: Option<Holder>, account: Account) -> Contender {
        Contender { holder, account, age_ms: 0, timeout_ms: 2000 }
    }

    fn request(holder: Holder, account: Account, key: &'static str, lease_ms: u32) -> ReserveRequest {
        let contender = contender(Some(holder), account);
        ReserveRequest { gid: 1, contender, keys: vec![key.into()], lease_ms, ..ReserveRequest::default() }
    }

    impl Fixture {
        fn new() -> Self {
            let memory = MemoryBudget::default();
            Self { reservations: Reservations::new(Spawner::default()), memory, started: Instant::now() }
        }

        async fn acquire(&self, holder: Holder, account: Account, key: &'static str, lease_ms: u32) -> u128 {
            self.send(holder, request(holder, account, key, lease_ms)).await
        }

        async fn acquire_writable(&self, holder: Holder, account: Account, key: &'static str) -> u128 {
            self.send(holder, ReserveRequest { may_write: true, ..request(holder, account, key, 0) }).await
        }

        async fn send(&self, holder: Holder, request: ReserveRequest) -> u128 {
            self.reservations.acquire(&self.memory, holder, &request).await.expect("a grant");
            self.started.elapsed().as_millis()
        }

        async fn write(&self, contender: Contender, key: &'static str) -> Result<u128, Code> {
            let op = Op { kind: Some(Kind::Delete(Delete { key: key.into() })) };
            let waited = self.reservations.wait_to_write(&Waiter::new(&contender), GroupId(1), &op).await;
            waited.map(|()| self.started.elapsed().as_millis()).map_err(|refusal| refusal.code())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn holders_go_in_order_of_age_and_a_write_waits_for_one_lease_only() {
        let fixture = Fixture::new();
        fixture.acquire(holder(1), USER, "k", 0).await;
        sleep(Duration::from_millis(10)).await;
        let times = tokio::join!(
            fixture.acquire_writable(holder(3), USER, "k"),
            fixture.acquire_writable(holder(2), USER, "k"),
            fixture.write(contender(None, USER), "k"),
            fixture.write(contender(None, USER), "other"),
        );
        assert_eq!(times, (500, 250, Ok(250), Ok(10)));
        fixture.reservations.release(holder(3));
        assert!(fixture.reservations.table.lock().grants.is_empty());
        assert_eq!(fixture.memory.pool(Share::ThawWaits).used(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn readers_share_a_key_but_wait_for_a_writer() {
        let fixture = Fixture::new();
        fixture.acquire(holder(1), USER, "k", 0).await;
        assert_eq!(fixture.acquire(holder(2), USER, "k", 0).await, 0);
        assert_eq!(fixture.acquire_writable(holder(3), OTHER_USER, "k").await, 250);
        assert_eq!(fixture.acquire(holder(4), USER, "k", 0).await, 500);
    }

    #[tokio::test(start_paused = true)]
    async fn older_holder_takes_a_key_from_a_younger_one() {
        let fixture = Fixture::new();
        fixture.acquire(holder(2), USER, "k", 0).await;
        assert_eq!(fixture.acquire_writable(holder(1), USER, "k").await, 0);
        sleep(Duration::from_millis(10)).await;
        let may_prepare =
            |contender: Contender| fixture.reservations.check(&contender, [&Bytes::from("k")]).is_ok();
        assert!(may_prepare(contender(Some(holder(1)), USER)));
        assert!(!may_prepare(contender(Some(holder(2)), USER)));
        assert!(!may_prepare(contender(None, USER)));
        assert!(may_prepare(Contender { age_ms: 11, ..contender(None, USER) }), "it began before the grants");
    }

    #[tokio::test(start_paused = true)]
    async fn other_users_wait_in_full_only_for_keys_that_the_holder_may_write() {
        let fixture = Fixture::new();
        fixture.acquire(holder(1), USER, "readable", 1000).await;
        fixture.acquire_writable(holder(1), USER, "writable").await;
        sleep(Duration::from_millis(10)).await;
        let times = tokio::join!(
            fixture.write(contender(None, OTHER_USER), "readable"),
            fixture.write(contender(None, OTHER_USER), "writable"),
        );
        assert_eq!(times, (Ok(500), Ok(1000)));
    }

    #[tokio::test(start_paused = true)]
    async fn pause_fixes_the_time_of_its_holder_and_stops_only_the_users_of_its_keys() {
        let fixture = Fixture::new();
        let reservations = &fixture.reservations;
        let gid = GroupId(1);
        let is_stopped = |contender: Contender, key: &'static str| {
            reservations.check_holds(gid, &contender, [&Bytes::from(key)]).is_err()
        };
        fixture.acquire(holder(1), USER, "k", u32::MAX).await;
        fixture.acquire(holder(2), USER, "other", u32::MAX).await;
        for clock_ms in [1, 2] {
            assert_eq!(reservations.table.lock().pause(gid, holder(1), clock_ms).is_some(), clock_ms == 1);
        }
        sleep(Duration::from_millis(400)).await;
        for account in [USER, OTHER_USER] {
            let request = contender(None, account);
            assert!(is_stopped(request, "k") && !is_stopped(request, "other"));
            assert_eq!(
                is_stopped(Contender { age_ms: 300, timeout_ms: 600, ..request }, "k"),
                account == USER
            );
        }
        assert!(!is_stopped(contender(Some(holder(1)), USER), "k"));
        let times = || [Some(holder(1)), Some(holder(2)), None].map(|it| reservations.timestamp(gid, it, 99));
        assert_eq!(times(), [1, 99, 99]);
        assert_eq!(reservations.timestamp(gid, Some(holder(1)), 0), 0, "an untrusted clock");
        reservations.release(holder(1));
        assert_eq!(times(), [99; 3]);
        assert!(!is_stopped(contender(None, USER), "k"));
    }

    #[tokio::test(start_paused = true)]
    async fn prefix_delays_only_the_writes_of_its_keys() {
        let fixture = Fixture::new();
        let prefix = ReserveRequest { prefixes: vec!["a:".into()], ..request(holder(1), USER, "a:", 1000) };
        fixture.send(holder(1), prefix).await;
        fixture.acquire(holder(2), USER, "b:", 0).await;
        sleep(Duration::from_millis(10)).await;
        let times = tokio::join!(
            fixture.write(contender(None, USER), "a:"),
            fixture.write(contender(None, USER), "a:1"),
            fixture.write(contender(None, OTHER_USER), "a:1"),
            fixture.write(contender(None, USER), "a"),
            fixture.write(contender(None, USER), "b:1"),
        );
        assert_eq!(times, (Ok(1000), Ok(1000), Ok(500), Ok(10), Ok(10)));
        assert!(fixture.reservations.table.lock().prefix_lengths.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn long_lease_delays_other_users_only_briefly() {
        let fixture = Fixture::new();
        fixture.acquire(holder(1), USER, "k", u32::MAX).await;
        sleep(Duration::from_millis(10)).await;
        let times = tokio::join!(
            fixture.acquire_writable(holder(2), OTHER_USER, "k"),
            fixture.write(contender(None, OTHER_USER), "k"),
            fixture.write(Contender { timeout_ms: 100, ..contender(None, OTHER_USER) }, "k"),
            fixture.write(contender(None, USER), "k"),
            fixture.write(Contender { timeout_ms: 60_000, ..contender(None, USER) }, "k"),
        );
        assert_eq!(times, (500, Ok(500), Ok(60), Err(Code::KeyReserved), Ok(LEASE_MAX.as_millis())));
    }
}
