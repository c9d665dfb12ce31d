//! Pauses of a holder's clock, which keep expiry from starving it.
//!
//! The group's log *holds* the expiry of the holder's keys. The holder's reads and its commit carry the time
//! at which the pause began, so they leave the holds in place. Requests that would end a hold wait: the
//! writes that use a held key, and the reads that would be the first to see it expire.
//!
//! A pause is advisory too. If a request does not wait, the holder's comparisons see the expiry.

use std::collections::BTreeSet;
use std::mem::replace;

use bytes::Bytes;
use flotilla_proto::kv_v1::{Command, Contender, Holder, Reply, ReserveRequest, command};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{HoldExpiry, LockMode, Query, QueryResult};
use flotilla_types::cluster_version::THIRD;
use flotilla_types::{GroupId, StateMachine, shard_of_key};
use tokio::time::{Duration, Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::table::{Table, lease_duration};
use super::waiter::{Blocker, Waiter};
use super::{Reservations, Scope, key_reserved};
use crate::kv::command_handler::{CommandHandler, timeout};
use crate::kv::quota::read_local;

/// How long a leader waits for its clock to reach the time at which another group holds keys. The longest
/// lease in that group must cover this wait and the commit.
const CLOCK_WAIT_MAX: Duration = Duration::from_secs(5);
/// The longest such wait during which it keeps the holder's keys from their writers, who may renew them.
const RESERVED_WAIT_MAX: Duration = Duration::from_millis(250);
/// How often a leader renews the holds of a holder whose lease lasts. A hold lapses after 10 seconds without.
const HOLD_RENEW_INTERVAL: Duration = Duration::from_secs(2);

/// What has become of a holder's keys while the leader waited for its clock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    Kept,
    /// They must be reserved and held again.
    Released,
}

/// The pause of one holder in one group. It lasts as long as the holder's lease.
#[derive(Clone, Copy)]
pub(super) struct Pause {
    clock_ms: u64,
    started_at: Instant,
}

impl Table {
    /// Begins a pause unless `holder` has one in `gid`, and then returns the end of its lease.
    pub(super) fn pause(&mut self, gid: GroupId, holder: Holder, clock_ms: u64) -> Option<CancellationToken> {
        if clock_ms == 0 || self.pauses.contains_key(&(gid, holder)) {
            return None;
        }
        let ended = self.leases.get(&holder)?.ended.clone();
        self.pauses.insert((gid, holder), Pause { clock_ms, started_at: Instant::now() });
        Some(ended)
    }

    fn release_keys(&mut self, holder: Holder, keys: &BTreeSet<Bytes>) {
        let Some(lease) = self.leases.get_mut(&holder).filter(|it| it.scope == Scope::Keys) else { return };
        lease.keys.retain(|key| !keys.contains(key));
        for key in keys {
            self.grants.remove(&(key.clone(), holder));
        }
        replace(&mut lease.released, lease.ended.child_token()).cancel();
    }
}

impl CommandHandler {
    /// Releases those of the request's keys that would expire during its lease, so that they can be renewed
    /// while `holder` waits for a slower clock. Each stays held until another request ends its hold.
    pub(super) async fn release_expiring_keys(
        &self,
        group: &Group<ShardKv>,
        holder: Holder,
        request: &ReserveRequest,
    ) {
        let now_ms = group.command_timestamp().await;
        let shards = self.context.topology.shard_count();
        let mut expiring = BTreeSet::new();
        for key in &request.keys {
            let shard = shard_of_key(key, shards);
            let get = Query::Get { shard, key: key.clone(), now_ms: 0, locks: LockMode::Ignore };
            if let Ok(QueryResult::Reply(row)) = read_local(self, group, get).await
                && row.expires_at_ms > now_ms
                && Duration::from_millis(row.expires_at_ms - now_ms) <= lease_duration(request)
            {
                expiring.insert(key.clone());
            }
        }
        let mut table = self.context.transactions.reservations().table.lock();
        table.release_keys(holder, &expiring);
        // A coordinator's holder may work for the next one in order. See `Reserver::ahead_of`.
        table.release_keys(Holder { nonce: holder.nonce.saturating_add(1), ..holder }, &expiring);
    }
}

impl Reservations {
    /// Pauses the clock of `holder` in `group`, and keeps its holds there for as long as its lease lasts.
    pub(super) async fn pause(&self, group: &Group<ShardKv>, holder: Holder) {
        let clock_ms = group.command_timestamp().await;
        let ended = self.table.lock().pause(group.id().gid, holder, clock_ms);
        let Some(ended) = ended else { return };
        let group = group.clone();
        self.spawner.spawn(async move {
            while timeout_at(Instant::now() + HOLD_RENEW_INTERVAL, ended.cancelled()).await.is_err() {
                ended.run_until_cancelled(renew_holds(&group, holder)).await;
            }
            // If this fails, the holds end when a request meets them, or when they lapse.
            let _ = group.propose(end_holds(holder.nonce)).await;
        });
    }

    /// Holds the expiry of the request's keys, if the clock of `holder` is paused. Returns the latest time at
    /// which one is held, or 0.
    pub(super) async fn hold_expiry(
        &self,
        group: &Group<ShardKv>,
        holder: Holder,
        request: &ReserveRequest,
    ) -> u64 {
        let is_paused = self.table.lock().pauses.contains_key(&(group.id().gid, holder));
        if !is_paused || request.keys.is_empty() {
            return 0;
        }
        let now_ms = group.command_timestamp().await;
        let account = request.contender.account;
        let keys = request.keys.clone();
        propose_hold(
            group,
            HoldExpiry { holder: holder.nonce, keys, now_ms, account, ..HoldExpiry::default() },
        )
        .await
    }

    /// Returns the timestamp for a request of `holder` to `gid`, whose leader's timestamp is `now_ms`.
    pub fn timestamp(&self, gid: GroupId, holder: Option<Holder>, now_ms: u64) -> u64 {
        let Some(holder) = holder else { return now_ms };
        self.table.lock().pauses.get(&(gid, holder)).map_or(now_ms, |pause| pause.clock_ms.min(now_ms))
    }

    /// Refuses a `Prepare` with `KeyReserved` if it must wait for a hold on one of `keys`.
    pub fn check_holds<'k>(
        &self,
        gid: GroupId,
        contender: &Contender,
        keys: impl IntoIterator<Item = &'k Bytes>,
    ) -> Result<(), Reply> {
        self.hold_blocker(&Waiter::new(contender), gid, keys).map_or(Ok(()), |_| Err(key_reserved()))
    }

    /// Waits until a read may end the hold on `key`.
    pub async fn wait_to_expire(
        &self,
        gid: GroupId,
        contender: &Contender,
        key: &Bytes,
    ) -> Result<(), Reply> {
        let waiter = Waiter::new(contender);
        loop {
            let blocker = self.hold_blocker(&waiter, gid, [key]);
            let Some(blocker) = blocker else { return Ok(()) };
            waiter.wait(blocker).await?;
        }
    }

    /// Returns a lease on one of `keys` whose pause in `gid` precedes `waiter`.
    pub(super) fn hold_blocker<'k>(
        &self,
        waiter: &Waiter,
        gid: GroupId,
        keys: impl IntoIterator<Item = &'k Bytes>,
    ) -> Option<Blocker> {
        let table = self.table.lock();
        if table.pauses.is_empty() {
            return None;
        }
        table.blocker(waiter, keys, |holder, granted_at| {
            let pause = table.pauses.get(&(gid, holder));
            granted_at.is_some() && pause.is_some_and(|pause| pause.started_at < waiter.arrived_at)
        })
    }

    /// Renews the lease of `holder`, and advances its holds on the request's keys. It waits for the leader's
    /// clock, so that no key expires early, and returns at once if that would take too long.
    pub(super) async fn advance_holds(
        &self,
        group: &Group<ShardKv>,
        holder: Holder,
        request: &ReserveRequest,
    ) -> Keys {
        let now_ms = request.advance_to_ms;
        let started = Instant::now();
        let wait_max = timeout(request.contender.timeout_ms).min(CLOCK_WAIT_MAX);
        self.renew(holder, started + lease_duration(request));
        let mut outcome = Keys::Kept;
        loop {
            let lag = Duration::from_millis(now_ms.saturating_sub(group.command_timestamp().await));
            if lag.is_zero() {
                break;
            }
            if started.elapsed() + lag > wait_max {
                return outcome;
            }
            if lag > RESERVED_WAIT_MAX {
                self.release(holder);
                outcome = Keys::Released;
            }
            sleep(lag).await;
        }
        if outcome == Keys::Kept {
            let keys = request.keys.clone();
            propose_hold(
                group,
                HoldExpiry { holder: holder.nonce, keys, now_ms, advances: true, ..HoldExpiry::default() },
            )
            .await;
        }
        outcome
    }

    fn renew(&self, holder: Holder, expires_at: Instant) {
        if let Some(lease) = self.table.lock().leases.get_mut(&holder) {
            lease.expires_at = lease.expires_at.max(expires_at);
        }
    }
}

async fn renew_holds(group: &Group<ShardKv>, holder: Holder) {
    if group.machine().cluster_version() >= THIRD {
        let now_ms = group.command_timestamp().await;
        propose_hold(
            group,
            HoldExpiry { holder: holder.nonce, now_ms, renews: true, ..HoldExpiry::default() },
        )
        .await;
    }
}

// Returns the time in the reply. A failure costs at most another conflict.
async fn propose_hold(group: &Group<ShardKv>, hold: HoldExpiry) -> u64 {
    let response = group.propose(Command { kind: Some(command::Kind::HoldExpiry(hold)) }).await;
    response.ok().and_then(|response| response.reply).map_or(0, |reply| reply.time_ms)
}

/// Returns the command that ends the holds of the holder with this nonce.
pub(in crate::kv) fn end_holds(holder: u64) -> Command {
    Command { kind: Some(command::Kind::HoldExpiry(HoldExpiry { holder, ..HoldExpiry::default() })) }
}
