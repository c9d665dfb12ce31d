//! Holds the requests that wait for the locks of transactions, in order of arrival.
//!
//! The locks themselves are replicated state. This queue is only in the leader's memory, and no guarantee but
//! fairness depends on it: a request that passes it can still be refused with `KeyLocked`, and waits again.
//!
//! Every `Prepare` takes a ticket and waits for the earlier tickets that it conflicts with, so it cannot
//! overtake a waiting request. A coordinator takes one to keep prepares off the keys in its own group. Any
//! other request takes a ticket only once it has met a lock. A ticket waits only for tickets and intents of
//! its own group, so the queue adds no cycle to the order of groups.
//!
//! A ticket that waits for a *stuck* intent keeps its place only on the locked keys. Otherwise one key whose
//! primary is unavailable would block the ticket's other keys, and through their tickets the whole group.
//!
//! Clients give large requests longer attempts. A request that times out among large ones is told to take as
//! long, because each of its short attempts would queue behind them again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::failpoints::Failpoints;
use flotilla_env::progress;
use flotilla_proto::kv_v1::txn::{AttemptId, IntentId, LockConflict, Prepare};
use flotilla_proto::kv_v1::{Code, Delete, RefusalCause, Reply, Txn, op};
use flotilla_raft_store::Group;
use flotilla_resources::histogram::{Histogram, HistogramSnapshot};
use flotilla_resources::memory::{MemoryBudget, Share};
use flotilla_resources::resource::{Permit, Resource};
use flotilla_shardkv::ShardKv;
use flotilla_types::ShardId;
use flotilla_types::shares::Account;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::REQUEST_BYTES_MIN;
use super::reservations::Scope;
use super::shares::{pool_refusal, try_acquire};
use crate::code_probe;

/// How often a ticket checks whether it still has to wait.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
/// For this long, a request checks for the end of an intent after every apply. A normal commit takes less.
const PROMPT_WAIT: Duration = Duration::from_millis(100);
/// The pause between its later checks. Thousands of requests may wait for a primary that is unavailable.
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// An intent is stuck once this long has passed since a request first met it.
const STUCK_AFTER: Duration = Duration::from_millis(500);
/// The number of such times at which the queue forgets them all.
const MET_INTENTS_MAX: usize = 4096;
/// An intent that was met this long ago justifies no longer attempt. Its primary is probably unavailable.
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(5);
/// The retry delay suggested to a request that times out or finds the queue full.
const RETRY_AFTER_MS: u64 = 10;

/// What a ticket's request will do with a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Claim {
    /// It reads or writes the key, and leaves no lock.
    Unlocked,
    Shared,
    Exclusive,
    /// It waits for a reservation, or for a stuck intent on another key. No other ticket waits for it.
    Deferred,
}

impl Claim {
    // A read conflicts even with a shared claim, because the lock on a key with a TTL is always exclusive.
    fn conflicts_with(self, other: Self) -> bool {
        other != Self::Deferred && (self != other || self == Self::Exclusive)
    }
}

/// The queue of one node. Cheap to clone.
#[derive(Clone)]
pub(super) struct LockQueue(Arc<Shared>);

struct Shared {
    claims: Mutex<Claims>,
    memory: Resource,
    waits: Histogram,
    failpoints: Failpoints,
}

#[derive(Default)]
struct Claims {
    tickets: u64,
    /// The claims by key and ticket number. The token is cancelled when the ticket is dropped.
    by_key: BTreeMap<(Bytes, u64), (Claim, CancellationToken)>,
    /// The tickets of requests that are large enough to get extra time.
    large: BTreeSet<u64>,
    /// When a request first met each intent.
    met_at: BTreeMap<IntentId, Instant>,
}

/// A request's place in the queue. The request keeps it until it has been applied or read.
///
/// A ticket with keys delays other requests, so it must belong to a task that runs whatever its client does.
pub(super) struct Ticket {
    queue: LockQueue,
    number: u64,
    claims: BTreeMap<Bytes, Claim>,
    dropped: CancellationToken,
    /// For a `Prepare`, its attempt.
    prepare: Option<AttemptId>,
    wait_deadline: Instant,
    has_proceeded: bool,
    _permit: Permit,
}

impl LockQueue {
    pub fn new(budget: &MemoryBudget, failpoints: Failpoints) -> Self {
        let memory = budget.pool(Share::LockWaits).clone();
        Self(Arc::new(Shared { claims: Mutex::default(), memory, waits: Histogram::default(), failpoints }))
    }

    /// Queues a request of `bytes` that has met a lock. Later prepares of `keys` wait for it.
    pub fn enter<'k>(
        &self,
        account: Account,
        keys: impl IntoIterator<Item = &'k Bytes>,
        bytes: usize,
        wait_deadline: Instant,
    ) -> Result<Ticket, Reply> {
        let claims = keys.into_iter().map(|key| (key.clone(), Claim::Unlocked)).collect();
        self.issue(account, claims, bytes, wait_deadline)
    }

    /// Queues the commit of `part`. Its coordinator has counted the memory, and must leave this pool to the
    /// prepares that it waits for.
    pub fn enter_commit(&self, part: &Txn, wait_deadline: Instant) -> Ticket {
        let claims = part.keys().map(|key| (key.clone(), Claim::Unlocked)).collect();
        self.insert(claims, Permit::default(), wait_deadline).with_size(part.footprint())
    }

    /// Queues a `Prepare`.
    pub fn enter_prepare(&self, prepare: &Prepare, wait_deadline: Instant) -> Result<Ticket, Reply> {
        let mut claims = BTreeMap::new();
        for (key, writes) in prepare.part.accesses() {
            let claim = claims.entry(key.clone()).or_insert(Claim::Shared);
            if writes {
                *claim = Claim::Exclusive;
            }
        }
        let mut ticket = self.issue(prepare.account, claims, prepare.part.footprint(), wait_deadline)?;
        ticket.prepare = Some(prepare.attempt);
        Ok(ticket)
    }

    fn issue(
        &self,
        account: Account,
        claims: BTreeMap<Bytes, Claim>,
        bytes: usize,
        wait_deadline: Instant,
    ) -> Result<Ticket, Reply> {
        let full = || {
            let message = "too many requests are waiting for the locks of transactions on this node: retry, \
                           and see `flotilla status` if it lasts";
            Reply { retry_after_ms: RETRY_AFTER_MS, ..Reply::refused(Code::Overloaded, message) }
        };
        let permit = try_acquire(&self.0.memory, account, bytes.max(REQUEST_BYTES_MIN));
        let permit = permit.map_err(|exhausted| pool_refusal(&exhausted, full))?;
        Ok(self.insert(claims, permit, wait_deadline).with_size(bytes))
    }

    /// Records a write that waits for a reservation, for [`LockQueue::wait_for_tickets`].
    pub fn enter_deferred<'k>(&self, keys: impl IntoIterator<Item = &'k Bytes>, permit: Permit) -> Ticket {
        self.insert(
            keys.into_iter().map(|key| (key.clone(), Claim::Deferred)).collect(),
            permit,
            Instant::now(),
        )
    }

    /// Waits for the end of all tickets that now claim a key that one of `keys` covers.
    pub async fn wait_for_tickets(&self, keys: &[Bytes], scope: Scope) {
        let mut tickets = BTreeMap::new();
        for key in keys {
            let all = self.0.claims.lock();
            let claims = all.by_key.range((key.clone(), 0)..);
            for ((_, number), (_, dropped)) in claims.take_while(|((it, _), _)| scope.covers(key, it)) {
                tickets.entry(*number).or_insert_with(|| dropped.clone());
            }
        }
        for dropped in tickets.into_values() {
            dropped.cancelled().await;
        }
    }

    fn insert(&self, claims: BTreeMap<Bytes, Claim>, _permit: Permit, wait_deadline: Instant) -> Ticket {
        let mut all = self.0.claims.lock();
        let dropped = CancellationToken::new();
        all.tickets += 1;
        let queue = self.clone();
        let number = all.tickets;
        all.by_key
            .extend(claims.iter().map(|(key, claim)| ((key.clone(), number), (*claim, dropped.clone()))));
        Ticket { queue, number, claims, dropped, prepare: None, wait_deadline, has_proceeded: false, _permit }
    }

    fn time_since_met(&self, intent: IntentId) -> Duration {
        let mut all = self.0.claims.lock();
        if all.met_at.len() >= MET_INTENTS_MAX {
            all.met_at.clear();
        }
        all.met_at.entry(intent).or_insert_with(Instant::now).elapsed()
    }

    /// Returns the number of tickets. A large request counts as several.
    pub fn tickets(&self) -> usize {
        self.0.memory.used() / REQUEST_BYTES_MIN
    }

    /// Returns the durations of all waits so far.
    pub fn waits(&self) -> HistogramSnapshot {
        self.0.waits.snapshot()
    }
}

impl Ticket {
    /// Waits until no conflicting ticket is ahead and `find_conflict` finds no lock in the applied state. It
    /// also returns if the replica stops leading, so that the request gets its redirect.
    ///
    /// # Errors
    /// Returns a `KeyLocked` refusal once the ticket's time is over.
    pub async fn wait(
        &mut self,
        group: &Group<ShardKv>,
        find_conflict: impl Fn(&ShardKv) -> Option<LockConflict>,
    ) -> Result<(), Reply> {
        let started = Instant::now();
        let mut has_waited = false;
        let result = loop {
            let ahead = self.ticket_ahead();
            let conflict = find_conflict(&group.machine());
            let is_late = Instant::now() >= self.wait_deadline;
            let is_free = conflict.is_none() && (ahead.is_none() || self.has_own_intent(&group.machine()));
            let may_proceed = is_free || !group.is_leader();
            if may_proceed && !(is_late && self.has_proceeded) {
                break Ok(());
            }
            if is_late {
                break Err(Reply {
                    slow_transfer: self.needs_longer_attempt(conflict),
                    ..key_locked(conflict)
                });
            }
            if !std::mem::replace(&mut has_waited, true) && self.prepare.is_none() {
                self.queue.0.failpoints.hit(code_probe::TXN_LOCK_WAIT);
            }
            let recheck_at = self.wait_deadline.min(Instant::now() + RECHECK_INTERVAL);
            if let Some(stuck) = conflict.filter(|it| self.queue.time_since_met(it.intent) >= STUCK_AFTER) {
                self.wait_for_stuck_intent(group, stuck.intent).await;
            } else if let Some(ahead) = ahead {
                let _ = timeout_at(recheck_at, ahead.cancelled()).await;
            } else if let Some(conflict) = conflict {
                let _ = timeout_at(recheck_at, wait_for_intent(group, conflict.intent)).await;
            }
        };
        self.has_proceeded = true;
        if has_waited {
            self.queue.0.waits.observe(started.elapsed());
        }
        result
    }

    /// Like [`Ticket::wait`], for the one lock that a read has met.
    pub async fn wait_for(&mut self, group: &Group<ShardKv>, conflict: LockConflict) -> Result<(), Reply> {
        self.wait(group, |machine| machine.has_intent(conflict.intent).then_some(conflict)).await
    }

    fn with_size(self, bytes: usize) -> Self {
        if !progress::allowance(bytes as u64).is_zero() {
            self.queue.0.claims.lock().large.insert(self.number);
        }
        self
    }

    fn needs_longer_attempt(&self, conflict: Option<LockConflict>) -> bool {
        self.shares_key_with_large_request()
            && conflict.is_none_or(|it| self.queue.time_since_met(it.intent) < UNAVAILABLE_AFTER)
    }

    // Later tickets count too, because they will be ahead of the next attempt.
    fn shares_key_with_large_request(&self) -> bool {
        let all = self.queue.0.claims.lock();
        !all.large.is_empty()
            && self.claims.keys().any(|key| {
                let mut claims = all.by_key.range((key.clone(), 0)..=(key.clone(), u64::MAX));
                claims.any(|((_, number), _)| *number != self.number && all.large.contains(number))
            })
    }

    async fn wait_for_stuck_intent(&self, group: &Group<ShardKv>, intent: IntentId) {
        let machine = group.machine();
        self.claim_only(|key| {
            let write = op::Kind::Delete(Delete { key: key.clone() });
            machine.op_lock_conflict(ShardId(intent.shard), &write).is_some()
        });
        drop(machine);
        let _ = timeout_at(self.wait_deadline, wait_for_intent(group, intent)).await;
        self.claim_only(|_| true);
    }

    // Later tickets notice the change at their next check.
    fn claim_only(&self, is_claimed: impl Fn(&Bytes) -> bool) {
        let mut all = self.queue.0.claims.lock();
        for (key, claim) in &self.claims {
            if let Some((shown, _)) = all.by_key.get_mut(&(key.clone(), self.number)) {
                *shown = if is_claimed(key) { *claim } else { Claim::Deferred };
            }
        }
    }

    // Returns the nearest one, so that the end of a ticket wakes only its direct successors.
    fn ticket_ahead(&self) -> Option<CancellationToken> {
        let all = self.queue.0.claims.lock();
        self.claims.iter().find_map(|(key, claim)| {
            let mut earlier = all.by_key.range((key.clone(), 0)..(key.clone(), self.number)).rev();
            earlier.find_map(|(_, (other, dropped))| claim.conflicts_with(*other).then(|| dropped.clone()))
        })
    }

    // A repeated `Prepare` must not wait for the tickets that wait for its locks.
    fn has_own_intent(&self, machine: &ShardKv) -> bool {
        self.prepare.is_some_and(|own| machine.open_intents().any(|it| it.attempt == own))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut all = self.queue.0.claims.lock();
        for key in std::mem::take(&mut self.claims).into_keys() {
            let claim = all.by_key.remove(&(key, self.number));
            assert!(claim.is_some(), "only a ticket removes its own claims");
        }
        all.large.remove(&self.number);
        drop(all);
        self.dropped.cancel();
    }
}

/// Waits until the intent has finished or left with its shard, or the replica has stopped leading.
async fn wait_for_intent(group: &Group<ShardKv>, intent: IntentId) {
    let mut raft_state = group.watch();
    let started = Instant::now();
    raft_state.mark_unchanged();
    while group.is_leader() && group.machine().has_intent(intent) {
        if raft_state.changed().await.is_err() || started.elapsed() > PROMPT_WAIT {
            sleep(SLOW_POLL_INTERVAL).await;
        }
    }
}

fn key_locked(conflict: Option<LockConflict>) -> Reply {
    let cause = match conflict {
        Some(LockConflict { intent, primary }) => {
            format!(
                "a key in shard {} is locked by a transaction whose primary is shard {primary}",
                intent.shard
            )
        }
        None => "other transactions kept locking a key of the request".to_owned(),
    };
    Reply::refused(Code::KeyLocked, format!("{cause}: retry, and see `flotilla status` if it lasts"))
}

/// Turns `KeyLocked` and `KeyReserved`, which no client may see, into `Overloaded`.
pub(super) fn hide_key_locked(mut reply: Reply) -> Reply {
    if matches!(reply.code(), Code::KeyLocked | Code::KeyReserved) {
        // Any other lock may belong to a transaction whose primary is unavailable.
        let is_held = if reply.code() == Code::KeyLocked { reply.slow_transfer } else { !reply.write_hold };
        if is_held {
            reply.set_cause(RefusalCause::KeyHeld);
        }
        reply.code = Code::Overloaded.into();
        reply.retry_after_ms = RETRY_AFTER_MS;
    }
    reply
}

#[cfg(test)]
mod tests {
    use flotilla_proto::kv_v1::{Get, Op};
    use flotilla_types::shares::UNMETERED;

    use super::*;

    const KEY: Bytes = Bytes::from_static(b"k");

    fn prepare(queue: &LockQueue, kind: op::Kind) -> Ticket {
        let part = Txn { then_ops: vec![Op { kind: Some(kind) }], ..Txn::default() };
        queue.enter_prepare(&Prepare { part, ..Prepare::default() }, Instant::now()).expect("space")
    }

    #[tokio::test]
    async fn tickets_wait_only_for_earlier_conflicting_tickets() {
        let queue = LockQueue::new(&MemoryBudget::default(), Failpoints::none());
        let reader = || prepare(&queue, op::Kind::Get(Get { key: KEY, any_type: false }));
        let writer = |key| prepare(&queue, op::Kind::Delete(Delete { key }));
        let plain = || queue.enter(UNMETERED, [&KEY], 0, Instant::now()).expect("space");
        let mut tickets = vec![
            reader(),
            reader(),
            plain(),
            plain(),
            writer(KEY),
            writer(KEY),
            reader(),
            writer("j".into()),
        ];
        let mut rounds = Vec::new();
        while !tickets.is_empty() {
            let (ready, waiting): (Vec<_>, _) =
                tickets.into_iter().partition(|it| it.ticket_ahead().is_none());
            tickets = waiting;
            rounds.push(ready.iter().map(|ticket| ticket.number).collect::<Vec<_>>());
        }
        assert_eq!(rounds, [vec![1, 2, 8], vec![3, 4], vec![5], vec![6], vec![7]]);
        assert_eq!((queue.tickets(), queue.0.claims.lock().by_key.len()), (0, 0));
    }

    #[test]
    fn only_a_wait_for_a_working_request_is_reported_as_a_held_key() {
        let reserved = Reply::refused(Code::KeyReserved, "");
        for (refusal, cause) in [
            (reserved.clone(), RefusalCause::KeyHeld),
            (Reply { write_hold: true, ..reserved }, RefusalCause::Unspecified),
            (Reply { slow_transfer: true, ..key_locked(None) }, RefusalCause::KeyHeld),
            (key_locked(None), RefusalCause::Unspecified),
        ] {
            let hidden = hide_key_locked(refusal);
            assert_eq!((hidden.code(), hidden.cause()), (Code::Overloaded, cause), "{hidden:?}");
        }
    }

    #[tokio::test]
    async fn full_queue_refuses_further_requests() {
        let queue = LockQueue::new(&MemoryBudget::default(), Failpoints::none());
        let enter = || queue.enter(UNMETERED, [&KEY], 8 << 20, Instant::now());
        let tickets: Vec<Ticket> = std::iter::from_fn(|| enter().ok()).take(100).collect();
        assert_eq!((tickets.len(), enter().err().map(|refusal| refusal.code())), (8, Some(Code::Overloaded)));
    }

    #[tokio::test(start_paused = true)]
    async fn attempt_is_extended_only_beside_a_large_request_and_not_for_an_old_lock() {
        let queue = LockQueue::new(&MemoryBudget::default(), Failpoints::none());
        let enter = |key: &'static str, bytes: usize| {
            queue.enter(UNMETERED, [&Bytes::from(key)], bytes, Instant::now()).expect("a ticket")
        };
        let small = enter("key", 0);
        let large = enter("key", 64 * 1024);
        let elsewhere = enter("other", 0);
        let conflict = Some(LockConflict { intent: IntentId { shard: 0, number: 1 }, primary: ShardId(1) });
        assert_eq!(
            [&small, &large, &elsewhere].map(|it| it.needs_longer_attempt(conflict)),
            [true, false, false]
        );
        sleep(UNAVAILABLE_AFTER).await;
        assert!(!small.needs_longer_attempt(conflict));
        drop(large);
        assert!(queue.0.claims.lock().large.is_empty());
    }
}
