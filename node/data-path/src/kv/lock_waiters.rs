//! Serves `ShardKvService.PollLock`, which gives the waiters of a client's lock their turns in order of
//! arrival. The locks of transactions are in `lock_queue`.
//!
//! A turn only tells a waiter to send its compare-and-set, which alone decides who holds the lock. So the
//! queues are only in the leader's memory, and a waiter that has died silently never gets the lock.
//!
//! A waiter is known by its holder, and is in one of three states:
//!
//! | State | When | The later waiters |
//! |---|---|---|
//! | polling | it has an open poll | wait for it |
//! | expected | it is between two polls of one wait, or has its turn | wait for it, for `ABSENCE_MAX` |
//! | gone | its wait has ended or was cancelled | pass it |
//!
//! A waiter that is gone keeps its place for `ABSENCE_MAX` too, so a caller can repeat a wait. If the
//! others waited for it, callers that keep timing out could leave a free lock unused for ever.
//!
//! Each queue has a task, which reads the key after each apply and when it is due to expire. A release passes
//! the turn on as soon as it is proposed, so that its commit overlaps that of the next acquisition.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{
    Code, CommandRequest, Get, LOCK_HOLDER_BYTES_MAX, LOCK_POLL_TIME_MAX, Op, PollLockRequest,
    PollLockResponse, Reply,
};
use flotilla_raft_store::Group;
use flotilla_resources::memory::Share;
use flotilla_resources::resource::Permit;
use flotilla_server::auth::Permission;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{LockMode, Query, QueryResult};
use flotilla_types::{GroupId, ShardId};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::REQUEST_BYTES_MIN;
use super::command_handler::{CommandHandler, RoutedCommand};
use super::reply::{denied, invalid, read_refusal, wrong_leader};

/// How long a waiter keeps its place without an open poll.
const ABSENCE_MAX: Duration = Duration::from_secs(1);
/// The memory of a place, without its key.
const PLACE_BYTES: usize = 1024;
/// The pause before a task looks for further applies, for each queue on the node and each KiB read. With many
/// queues, writers keep their CPU time. A release ends the pause.
const PAUSE_UNIT: Duration = Duration::from_micros(50);
/// The retry delay for a waiter that finds no memory.
const RETRY_AFTER_MS: u64 = 200;

/// A group and the key of a lock.
type LockId = (GroupId, Bytes);
/// A waiter's turn, or the refusal that has ended its queue.
type Turn = Result<(), Reply>;

/// The queues of one node. Cheap to clone.
#[derive(Clone, Default)]
pub struct LockWaiters(Arc<Mutex<BTreeMap<LockId, Queue>>>);

/// The waiters of one lock, in order of arrival. Only its task removes it.
#[derive(Default)]
struct Queue {
    waiters: Vec<Waiter>,
    /// Wakes the task.
    changed: Arc<Notify>,
}

struct Waiter {
    holder: Bytes,
    /// There are several if a request was repeated.
    polls: Vec<oneshot::Sender<Turn>>,
    /// When the place lapses, unless a poll is open.
    kept_until: Instant,
    is_expected: bool,
    _memory: Permit,
}

impl Waiter {
    fn is_waiting(&self, now: Instant) -> bool {
        !self.polls.is_empty() || (self.is_expected && now < self.kept_until)
    }

    fn keep(&mut self, is_expected: bool) {
        self.kept_until = Instant::now() + ABSENCE_MAX;
        self.is_expected = is_expected;
    }

    fn end_polls(&mut self, turn: &Turn) {
        for poll in std::mem::take(&mut self.polls) {
            self.keep(poll.send(turn.clone()).is_ok());
        }
    }
}

impl Queue {
    fn find(&mut self, holder: &[u8]) -> Option<&mut Waiter> {
        self.waiters.iter_mut().find(|waiter| waiter.holder == holder)
    }

    /// Gives the first waiter its turn, unless it has no open poll. Returns when its place lapses.
    fn give_turn(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let first = self.waiters.iter_mut().find(|waiter| waiter.is_waiting(now))?;
        first.end_polls(&Ok(()));
        Some(first.kept_until)
    }
}

/// An open poll. Dropping it leaves its waiter expected or gone.
struct Poll<'a> {
    waiters: &'a LockWaiters,
    id: &'a LockId,
    holder: &'a [u8],
    turn: oneshot::Receiver<Turn>,
    is_continued: bool,
    _memory: Permit,
}

impl Drop for Poll<'_> {
    fn drop(&mut self) {
        self.turn.close();
        self.waiters.change(self.id, |queue| {
            // A waiter that has got its turn has no polls, and stays expected.
            if let Some(waiter) = queue.find(self.holder).filter(|waiter| !waiter.polls.is_empty()) {
                waiter.polls.retain(|poll| !poll.is_closed());
                waiter.keep(self.is_continued);
            }
        });
    }
}

impl LockWaiters {
    /// Runs `change` on the queue of a lock, if it has one, and wakes its task.
    fn change<T>(&self, id: &LockId, change: impl FnOnce(&mut Queue) -> T) -> Option<T> {
        let mut queues = self.0.lock();
        let queue = queues.get_mut(id)?;
        queue.changed.notify_one();
        Some(change(queue))
    }

    /// Renews the place of `holder`, if it has one.
    fn keep(&self, id: &LockId, holder: &[u8], is_expected: bool) {
        self.change(id, |queue| queue.find(holder).map(|waiter| waiter.keep(is_expected)));
    }

    /// Returns whether no waiter is ahead of `holder`, which need not have a place.
    fn is_first(&self, id: &LockId, holder: &[u8]) -> bool {
        let now = Instant::now();
        let queues = self.0.lock();
        let waiters = queues.get(id).into_iter().flat_map(|queue| &queue.waiters);
        !waiters.take_while(|waiter| waiter.holder != holder).any(|waiter| waiter.is_waiting(now))
    }

    /// Notes a write that is about to be proposed, unless it has its refusal already.
    pub(super) fn before_propose(&self, write: &RoutedCommand) {
        let Some(Kind::CompareAndSet(cas)) = &write.op.kind else { return };
        let id = (write.gid(), cas.key.clone());
        match &cas.new {
            // The first waiter keeps its turn while it retries, as during a freeze.
            Some(holder) => self.keep(&id, holder, true),
            // If the release fails, so does that waiter's compare-and-set, and it polls again.
            None if write.reply.is_none() => _ = self.change(&id, Queue::give_turn),
            None => {}
        }
    }

    /// Removes the waiter that has acquired its lock with `write`.
    pub(super) fn on_applied(&self, write: &RoutedCommand, reply: &Reply) {
        if let Some(Kind::CompareAndSet(cas)) = &write.op.kind
            && let Some(holder) = cas.new.as_ref().filter(|_| reply.code() == Code::Ok)
        {
            let id = (write.gid(), cas.key.clone());
            self.change(&id, |queue| queue.waiters.retain(|waiter| waiter.holder != *holder));
        }
    }

    /// The task of a queue. It ends when the queue is empty, or this replica no longer serves the key.
    async fn serve(self, group: Group<ShardKv>, shard: ShardId, id: LockId, changed: Arc<Notify>) {
        let mut applies = group.watch();
        let mut prune_at = Instant::now() + ABSENCE_MAX;
        let refusal = loop {
            applies.mark_unchanged();
            let (held_for, bytes) = match read(&group, shard, &id.1).await {
                Ok(found) => found,
                Err(refusal) => break refusal,
            };
            let (wake_at, pause) = {
                let now = Instant::now();
                let mut queues = self.0.lock();
                let pause = PAUSE_UNIT * u32::try_from(queues.len() + bytes / 1024).unwrap_or(u32::MAX);
                let Some(queue) = queues.get_mut(&id) else { return };
                if now >= prune_at {
                    queue.waiters.retain(|waiter| !waiter.polls.is_empty() || now < waiter.kept_until);
                    prune_at = now + ABSENCE_MAX;
                }
                if queue.waiters.is_empty() {
                    queues.remove(&id);
                    return;
                }
                let wake_at = held_for.map(|time| now + time).or_else(|| queue.give_turn());
                (wake_at.map_or(prune_at, |at| at.min(prune_at)), pause)
            };
            let next_apply = async {
                // Timers have a resolution of one millisecond.
                if pause.as_millis() > 0 {
                    sleep(pause).await;
                }
                applies.changed().await
            };
            tokio::select! {
                biased;
                () = changed.notified() => {}
                () = sleep_until(wake_at) => {}
                applied = next_apply => if applied.is_err() {
                    break wrong_leader(id.0, None);
                }
            }
        };
        let queue = self.0.lock().remove(&id).unwrap_or_default();
        let refusal = Err(refusal);
        queue.waiters.into_iter().for_each(|mut waiter| waiter.end_polls(&refusal));
    }
}

/// Returns for how long a lock stays held unless it is written, or `None` if it is free, and the number of
/// bytes read. The result is only a hint, so it needs no ReadIndex round.
async fn read(
    group: &Group<ShardKv>,
    shard: ShardId,
    key: &Bytes,
) -> Result<(Option<Duration>, usize), Reply> {
    let gid = group.id().gid;
    if !group.is_leader() {
        return Err(wrong_leader(gid, group.leader()));
    }
    let now_ms = group.command_timestamp().await;
    let query = Query::Get { shard, key: key.clone(), now_ms, locks: LockMode::Ignore };
    let (result, bytes) = group.read_local_metered(query).map_err(|error| read_refusal(gid, error))?;
    let held_for = match result {
        QueryResult::Reply(reply) if !reply.is_outcome() => return Err(reply),
        QueryResult::Reply(reply) if reply.code() == Code::NoKey => None,
        // The next holder's write commits the expiry.
        QueryResult::NeedsTick(_) => None,
        QueryResult::Reply(reply) if reply.ttl_ms > 0 => Some(Duration::from_millis(reply.ttl_ms)),
        _ => Some(Duration::from_secs(1)),
    };
    Ok((held_for, bytes))
}

impl CommandHandler {
    /// Reads a lock, and waits for the turn of the request's holder.
    ///
    /// # Errors
    /// Returns the refusal if a get of the key would be refused, now or during the wait.
    pub(super) async fn poll_lock(&self, request: PollLockRequest) -> Result<PollLockResponse, Reply> {
        let PollLockRequest { gid, key, holder, wait_ms, timeout_ms, account } = request;
        let get = Op { kind: Some(Kind::Get(Get { key: key.clone(), any_type: false })) };
        let get = CommandRequest { gid, op: Some(get), timeout_ms, account, ..CommandRequest::default() };
        let gid = GroupId(gid);
        self.caller.check_key(Permission::Write, &key).map_err(|status| denied(gid, &status))?;
        if holder.len() > LOCK_HOLDER_BYTES_MAX {
            return Err(invalid(
                gid,
                &format!("the holder exceeds {LOCK_HOLDER_BYTES_MAX} bytes: shorten it"),
            ));
        }
        let mut get = self.route(0, get, Instant::now())?;
        let id = (gid, key);
        let waiters = &self.context.lock_waiters;
        // A waiter that has returned must not be passed during its read.
        waiters.keep(&id, &holder, true);
        let mut found = self.execute(&mut get).await;
        self.record_command(&get, &found, Instant::now());
        if !found.is_outcome() {
            return Err(found);
        }
        let is_free = found.code() == Code::NoKey;
        let is_own = found.ttl_ms > 0 && found.value.as_ref() == Some(&holder);
        let shorten =
            |value: Bytes| Bytes::from(value[..value.len().min(LOCK_HOLDER_BYTES_MAX + 1)].to_vec());
        found.value = found.value.map(shorten);
        let wait = Duration::from_millis(wait_ms.into());
        let poll = (!wait.is_zero() && !is_own).then(|| self.open_poll(&get, &id, &holder));
        let is_turn = match poll {
            _ if is_free && waiters.is_first(&id, &holder) => {
                drop(poll);
                waiters.keep(&id, &holder, true);
                true
            }
            Some(Ok(poll)) => self.wait_for_turn(poll, get.received_at, wait).await?,
            Some(Err(refusal)) => return Err(refusal),
            None => {
                waiters.keep(&id, &holder, false);
                false
            }
        };
        Ok(PollLockResponse { reply: found, is_turn })
    }

    /// Opens a poll in the place of `holder`, or in a new one at the end of the queue.
    fn open_poll<'a>(
        &'a self,
        get: &RoutedCommand,
        id: &'a LockId,
        holder: &'a [u8],
    ) -> Result<Poll<'a>, Reply> {
        let pool = self.context.env.memory.pool(Share::Polls);
        let waiters = &self.context.lock_waiters;
        let mut queues = waiters.0.lock();
        // The others wait for a waiter that returns to its place, so it is never refused. New ones leave half
        // of the memory to watches.
        let place = queues.get_mut(id).and_then(|queue| queue.find(holder));
        let is_returning = place.is_some_and(|waiter| waiter.polls.is_empty());
        if !is_returning && (pool.used() > pool.usable() / 2 || pool.held_by(get.account) > pool.usable() / 4)
        {
            return Err(Reply { gid: id.0.get(), ..too_many_waiters() });
        }
        let poll_memory = pool.force_acquire(get.account, REQUEST_BYTES_MIN);
        let place_memory = pool.force_acquire(get.account, PLACE_BYTES + id.1.len());
        let (sender, turn) = oneshot::channel();
        // The key and the holder are copied, because they share their memory with the whole request.
        let queue = queues.entry((id.0, Bytes::copy_from_slice(&id.1))).or_insert_with_key(|id| {
            let queue = Queue::default();
            let task = waiters.clone().serve(get.group.clone(), get.shard, id.clone(), queue.changed.clone());
            self.context.env.spawner.spawn(task);
            queue
        });
        match queue.find(holder) {
            Some(waiter) => waiter.polls.push(sender),
            None => queue.waiters.push(Waiter {
                holder: Bytes::copy_from_slice(holder),
                polls: vec![sender],
                kept_until: Instant::now(),
                is_expected: false,
                _memory: place_memory,
            }),
        }
        queue.changed.notify_one();
        Ok(Poll { waiters, id, holder, turn, is_continued: false, _memory: poll_memory })
    }

    /// Returns whether the turn has come in this poll of a wait that lasts for `wait` from `start`.
    async fn wait_for_turn(&self, mut poll: Poll<'_>, start: Instant, wait: Duration) -> Result<bool, Reply> {
        let gid = poll.id.0;
        let replicas = &self.context.replicas;
        let turn = tokio::select! {
            biased;
            () = replicas.shutdown_token().cancelled() => return Err(wrong_leader(gid, replicas.last_leader(gid))),
            turn = timeout_at(start + wait.min(LOCK_POLL_TIME_MAX), &mut poll.turn) => turn,
        };
        poll.is_continued = wait > LOCK_POLL_TIME_MAX;
        match turn {
            Ok(Ok(turn)) => turn.map(|()| true),
            // Another request has acquired the lock for this holder, whose wait must not end in `LockHeld`.
            Ok(Err(_)) => Ok(true),
            Err(_) => Ok(false),
        }
    }
}

fn too_many_waiters() -> Reply {
    let message = "the node has reached its limit on open polls of watchers and of waiters for locks: retry, \
                   or let fewer callers wait";
    Reply { retry_after_ms: RETRY_AFTER_MS, ..Reply::refused(Code::Overloaded, message) }
}
