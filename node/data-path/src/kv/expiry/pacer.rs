//! Paces the removal of expired keys by all groups that this node leads.
//!
//! An expired key is invisible whether or not its row exists, so removing it is never urgent. A shard may
//! commit an `Expire` command when it gets a permit from any of three sources:
//!
//! - The node's base rate, which all shards share in order of arrival. It clears a backlog, such as a million
//!   keys that expire together, slowly enough that clients do not notice. The next permit waits for the
//!   commit of the last one, so commands cannot pile up on a slow host. Only one shard with a backlog is in
//!   the queue at a time, so a lease that has just become due does not wait for all of them.
//! - The node's base rate for etcd keyspaces, which works likewise for the shards in which one has work due.
//!   It is higher, because clients wait for that work: an expired lease keeps its keys until it is revoked,
//!   and a full keyspace refuses puts until its history is purged.
//! - The shard's own rate, which is twice the rate at which clients are writing keys with a TTL to it. Expiry
//!   therefore keeps up with any sustained load, at a cost proportional to that load. Every change of an etcd
//!   keyspace counts as such a key, because its history is purged in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Command, Op, command};
use flotilla_raft_store::Group;
use flotilla_shardkv::{Action, KvLimits, Outcome, ShardKv};
use flotilla_types::keys::is_hidden;
use flotilla_types::{ShardId, StateMachine};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::replica::reconciler::ActionError;

/// The interval between two permits at the base rate, which makes about 5,000 small keys per second.
const BASE_INTERVAL: Duration = Duration::from_millis(50);
/// After a permit at the base rate, the node pauses for this multiple of the time that its commit took.
const PAUSE_FACTOR: u32 = 3;
/// The shortest interval between two permits at the base rate for etcd keyspaces.
const KEYSPACE_INTERVAL: Duration = Duration::from_millis(5);
/// Like [`PAUSE_FACTOR`], for those permits.
const KEYSPACE_PAUSE_FACTOR: u32 = 1;
/// How often a shard that waits for a permit checks whether a keyspace has work due.
const KEYSPACE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest wait for such a commit, and the longest pause. A group without a quorum must not stop others.
const BASE_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// How much faster than it gets keys with a TTL a shard may remove them.
const CATCH_UP_FACTOR: f64 = 2.0;
/// The time constant of the decaying average of a shard's TTL writes, in seconds.
const RATE_SECONDS: f64 = 2.0;
/// The most commands under one permit. A shard that is written faster than it can commit single commands
/// needs more than one.
const PERMIT_COMMANDS_MAX: f64 = 16.0;
/// The longest time for which a shard's own rate accumulates into one permit.
const PERMIT_TIME_MAX: Duration = Duration::from_millis(100);
/// Keeps the wait for a shard's own permit finite when its rate has decayed to zero.
const OWN_WAIT_SECONDS_MAX: f64 = 3600.0;
/// The longest sleep until a shard's next key expires. The wall clock may be stepped meanwhile.
const EXPIRY_SLEEP_MAX: Duration = Duration::from_secs(30);

/// Paces the `Expire` commands of one node. Cheap to clone.
#[derive(Clone)]
pub struct ExpiryPacer {
    keys: Arc<BaseRate>,
    keyspaces: Arc<BaseRate>,
    /// At most one entry for each shard of the cluster.
    shards: Arc<Mutex<BTreeMap<ShardId, ShardPace>>>,
}

impl Default for ExpiryPacer {
    fn default() -> Self {
        let rate =
            |interval, pause_factor| Arc::new(BaseRate { interval, pause_factor, ..BaseRate::default() });
        Self {
            keys: rate(BASE_INTERVAL, PAUSE_FACTOR),
            keyspaces: rate(KEYSPACE_INTERVAL, KEYSPACE_PAUSE_FACTOR),
            shards: Arc::default(),
        }
    }
}

/// A source of permits that all shards share.
#[derive(Default)]
struct BaseRate {
    interval: Duration,
    pause_factor: u32,
    /// The time of the next permit.
    next: watch::Sender<Option<Instant>>,
    /// The queue for that permit.
    queue: tokio::sync::Mutex<()>,
    /// The shards that have had a permit, and have not been seen without due work since.
    backlogged: Mutex<BTreeSet<ShardId>>,
    /// The queue in which those shards wait to enter `queue`.
    backlog_queue: tokio::sync::Mutex<()>,
    /// The shard that has had a permit, and has not proposed its command yet.
    holder: Mutex<Option<ShardId>>,
}

impl BaseRate {
    /// Reports that the shard has no due work, so that its next permit need not wait for the backlogs.
    fn on_caught_up(&self, shard: ShardId) {
        self.backlogged.lock().remove(&shard);
    }

    async fn permit(&self, shard: ShardId) {
        let has_backlog = self.backlogged.lock().contains(&shard);
        let _turn = if has_backlog { Some(self.backlog_queue.lock().await) } else { None };
        let _first = self.queue.lock().await;
        let mut next = self.next.subscribe();
        loop {
            let at = next.borrow_and_update().unwrap_or_else(Instant::now);
            if timeout_at(at, next.changed()).await.is_err() {
                break;
            }
        }
        self.next.send_replace(Some(Instant::now() + BASE_INTERVAL_MAX));
        *self.holder.lock() = Some(shard);
        self.backlogged.lock().insert(shard);
    }
}

/// A command at a base rate that is being committed. Dropping it schedules the next permit.
pub struct BaseCommit {
    rate: Arc<BaseRate>,
    started: Instant,
}

impl Drop for BaseCommit {
    fn drop(&mut self) {
        let pause = (self.started.elapsed() * self.rate.pause_factor).min(BASE_INTERVAL_MAX);
        self.rate.next.send_replace(Some((Instant::now() + pause).max(self.started + self.rate.interval)));
    }
}

struct ShardPace {
    /// The `Expire` commands per second that the shard's TTL writes called for at `measured_at`.
    rate: f64,
    measured_at: Instant,
    last_permit: Instant,
}

impl ShardPace {
    fn rate_at(&self, now: Instant) -> f64 {
        self.rate * (-(now - self.measured_at).as_secs_f64() / RATE_SECONDS).exp()
    }
}

impl ExpiryPacer {
    /// Counts the keys with a TTL that `op` has written to `shard`.
    pub fn record_write(&self, shard: ShardId, op: &Op) {
        let commands = commands_to_expire(op);
        if commands == 0.0 {
            return;
        }
        let mut shards = self.shards.lock();
        let now = Instant::now();
        let pace = shards.entry(shard).or_insert(ShardPace { rate: 0.0, measured_at: now, last_permit: now });
        pace.rate = pace.rate_at(now) + commands / RATE_SECONDS;
        pace.measured_at = now;
    }

    /// Executes [`Action::Expire`]. It sleeps until the shard's next key expires or the group applies an
    /// entry, which may bring an earlier one. If the shard then has expired keys, it waits for its permit.
    ///
    /// # Errors
    /// Fails if the permit covers several commands and they cannot be committed.
    pub async fn expire(&self, group: &Group<ShardKv>, shard: ShardId) -> Result<Outcome, ActionError> {
        let mut raft_state = group.watch();
        let now_ms = group.command_timestamp().await;
        raft_state.mark_unchanged();
        if let Some(wait_ms) = group.machine().next_expiry_in_ms(shard, now_ms) {
            self.keys.on_caught_up(shard);
            self.keyspaces.on_caught_up(shard);
            let _ = timeout(Duration::from_millis(wait_ms).min(EXPIRY_SLEEP_MAX), raft_state.changed()).await;
        }
        let due = |now_ms| group.machine().resolve(&Action::Expire { shard }, Outcome::Now(now_ms));
        if due(group.command_timestamp().await).is_some() {
            let is_keyspace_due = |now_ms| group.machine().has_due_keyspace_rows(shard, now_ms);
            let keyspace_due = async {
                while !is_keyspace_due(group.command_timestamp().await) {
                    self.keyspaces.on_caught_up(shard);
                    sleep(KEYSPACE_POLL_INTERVAL).await;
                }
            };
            // The reconciler commits the permit's last command.
            let extra = self.permit(shard, keyspace_due).await - 1;
            if extra > 0
                && let Some(expire @ Command { kind: Some(command::Kind::Expire(_)) }) =
                    due(group.command_timestamp().await)
            {
                let committed = group.propose_many(vec![expire; extra]).await;
                committed.map_err(|error| ActionError(error.to_string()))?;
            }
        }
        Ok(Outcome::Now(group.command_timestamp().await))
    }

    /// Reports that the last command of the shard's permit has been proposed. The caller must drop the result
    /// when the proposal completes.
    pub fn on_proposed(&self, shard: ShardId) -> Option<BaseCommit> {
        let is_held = |rate: &&Arc<BaseRate>| rate.holder.lock().take_if(|holder| *holder == shard).is_some();
        let rate = [&self.keyspaces, &self.keys].into_iter().find(is_held)?;
        Some(BaseCommit { rate: rate.clone(), started: Instant::now() })
    }

    /// Waits for the shard's permit, and returns how many commands it may commit, which is at least one.
    /// `keyspace_due` completes when an etcd keyspace of the shard has work due.
    async fn permit(&self, shard: ShardId, keyspace_due: impl Future<Output = ()>) -> usize {
        let own_permit = self.shards.lock().get(&shard).map(|pace| {
            let seconds = 1.0 / (CATCH_UP_FACTOR * pace.rate_at(Instant::now()));
            pace.last_permit + Duration::from_secs_f64(seconds.min(OWN_WAIT_SECONDS_MAX))
        });
        let keyspace_permit = async {
            keyspace_due.await;
            self.keyspaces.permit(shard).await;
        };
        let base_permit = async {
            tokio::select! {
                biased;
                () = keyspace_permit => {}
                () = self.keys.permit(shard) => {}
            }
        };
        match own_permit {
            Some(at) => drop(timeout_at(at, base_permit).await),
            None => base_permit.await,
        }
        let mut shards = self.shards.lock();
        let now = Instant::now();
        let Some(pace) = shards.get_mut(&shard) else { return 1 };
        let waited = (now - std::mem::replace(&mut pace.last_permit, now)).min(PERMIT_TIME_MAX);
        let commands = CATCH_UP_FACTOR * pace.rate_at(now) * waited.as_secs_f64();
        commands.round().clamp(1.0, PERMIT_COMMANDS_MAX) as usize
    }
}

/// Returns the fraction of an `Expire` command that removing the keys written by `op` will take.
fn commands_to_expire(op: &Op) -> f64 {
    let [value, _] = match &op.kind {
        Some(Kind::Txn(txn)) => return txn.ops().map(commands_to_expire).sum(),
        Some(Kind::Keyspace(op)) => return commands_to_remove(changes_in(&op.request), op.request.len()),
        Some(kind) if kind.has_ttl() => kind.values(),
        // Any page may become garbage, which `Expire` deletes too.
        Some(kind @ Kind::Put(put)) if is_hidden(&put.key) => kind.values(),
        Some(_) | None => return 0.0,
    };
    commands_to_remove(1, value.len())
}

fn commands_to_remove(rows: usize, bytes: usize) -> f64 {
    let limits = KvLimits::default();
    (bytes as f64 / limits.expire_bytes_max as f64).min(1.0).max(rows as f64 / limits.expire_keys_max as f64)
}

/// Estimates the changes that a request adds to a keyspace's history, each of which `Expire` later purges.
fn changes_in(request: &Bytes) -> usize {
    match keyspace::Request::decode(request.clone()).ok().and_then(|request| request.kind) {
        Some(keyspace::request::Kind::Txn(txn)) => txn.success.len().max(txn.failure.len()),
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, ready};

    use flotilla_etcd_messages::rpc::{RequestOp, TxnRequest};
    use flotilla_proto::kv_v1::{KeyspaceOp, Put};
    use futures::future::join_all;

    use super::*;

    const SECONDS: u64 = 10;
    const COMMIT_TIME: Duration = Duration::from_millis(5);

    /// Runs 64 shards with endless backlogs, while clients write `keys_per_second` keys with `ttl_ms` to
    /// shard 0. Returns the keys removed per second by shard 0 and by all others.
    async fn removal_rates(pacer: &ExpiryPacer, keys_per_second: u64, ttl_ms: u64) -> (u64, u64) {
        let removed = [Cell::new(0), Cell::new(0)];
        let expire = async |shard: u32| {
            loop {
                let keys =
                    pacer.permit(ShardId(shard), pending()).await * KvLimits::default().expire_keys_max;
                removed[usize::from(shard > 0)].update(|removed| removed + keys as u64);
                let _commit = pacer.on_proposed(ShardId(shard));
                sleep(COMMIT_TIME).await;
            }
        };
        let write = async {
            let put = Op { kind: Some(Kind::Put(Put { ttl_ms, ..Put::default() })) };
            loop {
                (0..keys_per_second / 100).for_each(|_| pacer.record_write(ShardId(0), &put));
                sleep(Duration::from_millis(10)).await;
            }
        };
        let all = futures::future::join(write, join_all((0..64).map(&expire)));
        assert!(timeout(Duration::from_secs(SECONDS), all).await.is_err());
        (removed[0].get() / SECONDS, removed[1].get() / SECONDS)
    }

    #[test]
    fn each_operation_of_an_etcd_transaction_counts_as_a_key() {
        let txn = TxnRequest { success: vec![RequestOp::default(); 128], ..TxnRequest::default() };
        let request = keyspace::Request { kind: Some(keyspace::request::Kind::Txn(txn)), is_copy: false };
        let op = KeyspaceOp { request: request.encode_to_vec().into(), ..KeyspaceOp::default() };
        let commands = commands_to_expire(&Op { kind: Some(Kind::Keyspace(op)) });
        assert_eq!((commands * KvLimits::default().expire_keys_max as f64) as usize, 128);
    }

    #[tokio::test(start_paused = true)]
    async fn backlog_is_removed_at_the_base_rate_of_the_whole_node() {
        let (first, others) = removal_rates(&ExpiryPacer::default(), 10_000, 0).await;
        assert!(first > 0 && (4500..5500).contains(&(first + others)), "{first} and {others} keys/s");
    }

    #[tokio::test(start_paused = true)]
    async fn shard_that_has_caught_up_does_not_wait_for_all_backlogs() {
        let pacer = ExpiryPacer::default();
        let quiet = ShardId(64);
        let expire_leases = async {
            sleep(Duration::from_secs(5)).await;
            for _ in 0..5 {
                pacer.keys.on_caught_up(quiet);
                assert!(timeout(3 * BASE_INTERVAL, pacer.permit(quiet, pending())).await.is_ok());
                drop(pacer.on_proposed(quiet));
                sleep(Duration::from_millis(500)).await;
            }
        };
        let ((first, others), ()) = tokio::join!(removal_rates(&pacer, 0, 0), expire_leases);
        assert!((4500..5500).contains(&(first + others)), "{first} and {others} keys/s");
    }

    #[tokio::test(start_paused = true)]
    async fn keyspace_is_purged_half_of_the_time_whatever_the_backlogs_of_other_keys() {
        let pacer = ExpiryPacer::default();
        let shard = ShardId(64);
        let commands = Cell::new(0);
        let purge = timeout(Duration::from_secs(SECONDS), async {
            loop {
                pacer.permit(shard, ready(())).await;
                let _commit = pacer.on_proposed(shard);
                sleep(COMMIT_TIME).await;
                commands.update(|commands| commands + 1);
            }
        });
        let ((first, others), _) = tokio::join!(removal_rates(&pacer, 0, 0), purge);
        assert!((80..=110).contains(&(commands.get() / SECONDS)), "{commands:?} commands");
        assert!((4500..5500).contains(&(first + others)), "{first} and {others} keys/s");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_commit_lengthens_the_pause_but_a_stuck_one_does_not_stop_other_shards() {
        let pacer = ExpiryPacer::default();
        let started = Instant::now();
        let next_permit = async |shard| {
            pacer.permit(ShardId(shard), pending()).await;
            (pacer.on_proposed(ShardId(shard)), started.elapsed().as_millis())
        };
        let (commit, _) = next_permit(0).await;
        let finish_slowly = async {
            sleep(Duration::from_millis(200)).await;
            drop(commit);
        };
        let ((), (_stuck, second_ms)) = tokio::join!(finish_slowly, next_permit(1));
        assert_eq!((second_ms, next_permit(2).await.1), (800, 1800));
    }

    #[tokio::test(start_paused = true)]
    async fn expiry_keeps_up_with_ttl_writes_and_slows_down_after_them() {
        for written in [2_000, 100_000] {
            let pacer = ExpiryPacer::default();
            let (first, others) = removal_rates(&pacer, written, 1000).await;
            assert!((written..3 * written).contains(&first), "{first} of {written} keys/s were removed");
            assert!((2500..5500).contains(&others), "the other shards removed {others} keys/s");
            sleep(Duration::from_secs(30)).await;
            let (first, others) = removal_rates(&pacer, 0, 0).await;
            assert!(first + others < 5500, "{first} and {others} keys/s after the writes");
        }
    }
}
