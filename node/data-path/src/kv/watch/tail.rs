//! Reads the new events of one group once, and wakes the polls that they match.
//!
//! The *tail* is a position in each shard that a poll waits on. A poll may wait only if none of its positions
//! is behind the tail. Every later event is then compared with its range, so the poll may advance to the tail
//! whenever it stops waiting. A watcher of a quiet key thus keeps up with retention, and reads nothing
//! itself.
//!
//! One task per group runs while polls wait. After an apply it makes a *pass*: it reads the new events, sorts
//! them by key, and searches them for each waiting range. It then pauses in proportion to the number of polls
//! that it has checked and woken. With few watchers there is no pause. With many, events arrive later and in
//! larger batches, and writers keep their CPU time. A poll that a gateway shares among its watchers adds no
//! pause for being woken, because each node has only one or two.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Spawner;
use flotilla_proto::kv_v1::feed::{ChangesQuery, Event, FeedPosition, SharedPoll};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{Query, QueryResult};
use flotilla_types::ShardId;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout_at};

/// The size of the events at which a pass ends. The next one then follows without a pause.
const PASS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The pause that each waiting poll and each shard adds after a pass. Checking one takes about 1% of it.
const PAUSE_PER_CHECK: Duration = Duration::from_micros(4);
/// The pause that each woken poll adds, beyond the first `FREE_WAKES`. It leaves time for writers
/// between the responses.
const PAUSE_PER_WAKE: Duration = Duration::from_micros(500);
const FREE_WAKES: usize = 8;
/// Timers have a resolution of one millisecond, so shorter pauses are skipped.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// A version for each shard.
type Positions = Arc<BTreeMap<u32, u64>>;

/// The tail of one group, and the polls that wait at it.
#[derive(Default)]
pub(super) struct Tail {
    state: Mutex<State>,
    /// Wakes the task when the last poll has stopped waiting.
    deserted: Notify,
}

#[derive(Default)]
struct State {
    /// The versions up to which the events have been compared with every waiter.
    positions: Positions,
    waiters: BTreeMap<u64, Waiter>,
    next_id: u64,
    has_task: bool,
}

/// Which waiters a pass wakes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wake {
    /// Every waiter, with or without events.
    All,
    /// The waiters whose key range has an event in the pass.
    Matching,
}

struct Waiter {
    start: Bytes,
    end: Bytes,
    shared: Option<Arc<SharedPoll>>,
    wake: oneshot::Sender<Arc<Pass>>,
}

/// What a poll learns when it stops waiting.
#[derive(Default)]
pub(super) struct Pass {
    /// No event that the poll has not seen matches its range up to these positions.
    pub before: Positions,
    /// The positions after `events`.
    pub through: Positions,
    /// All events between the two, with their shards, in the order of their keys.
    events: Vec<(u32, Event)>,
}

impl Pass {
    /// Returns the events whose keys are in `start..end` and in no gap. An empty `end` means unbounded.
    pub fn matching<'a>(
        &'a self,
        start: &Bytes,
        end: &Bytes,
        shared: Option<&'a SharedPoll>,
    ) -> impl Iterator<Item = &'a (u32, Event)> + use<'a> {
        let from_start = &self.events[self.events.partition_point(|(_, event)| event.key < *start)..];
        let count = from_start.partition_point(|(_, event)| end.is_empty() || event.key < *end);
        from_start[..count].iter().filter(move |(_, event)| !shared.is_some_and(|it| it.skips(&event.key)))
    }
}

/// A poll's place among the waiters. Dropping it ends the wait.
pub(super) struct Subscription<'t> {
    tail: &'t Tail,
    id: u64,
    woken: oneshot::Receiver<Arc<Pass>>,
}

impl Subscription<'_> {
    /// Waits until an event matches, a shard or the leadership is lost, or `deadline` passes.
    pub async fn wait(mut self, deadline: Instant) -> Arc<Pass> {
        if let Ok(pass) = timeout_at(deadline, &mut self.woken).await {
            return pass.unwrap_or_default();
        }
        // Waiters are woken under this lock, so the tail has not passed a match unless the channel holds it.
        let state = self.tail.state.lock();
        self.woken.try_recv().unwrap_or_else(|_| state.pass_without_events())
    }
}

impl Drop for Subscription<'_> {
    fn drop(&mut self) {
        let mut state = self.tail.state.lock();
        if state.waiters.remove(&self.id).is_some() && state.waiters.is_empty() {
            self.tail.deserted.notify_one();
        }
    }
}

impl State {
    fn pass_without_events(&self) -> Arc<Pass> {
        Arc::new(Pass { before: self.positions.clone(), through: self.positions.clone(), events: Vec::new() })
    }

    /// Wakes the waiters that `pass` matches, or all of them. Returns how many were not shared.
    fn wake(&mut self, pass: &Arc<Pass>, which: Wake) -> usize {
        let is_woken = |Waiter { start, end, shared, .. }: &Waiter| {
            which == Wake::All || pass.matching(start, end, shared.as_deref()).next().is_some()
        };
        let woken: Vec<u64> = self.waiters.iter().filter(|(_, it)| is_woken(it)).map(|(id, _)| *id).collect();
        let mut unshared = 0;
        for waiter in woken.iter().filter_map(|id| self.waiters.remove(id)) {
            unshared += usize::from(waiter.shared.is_none());
            // The poll may have been cancelled.
            let _ = waiter.wake.send(pass.clone());
        }
        unshared
    }
}

/// What a pass has read.
#[derive(Default)]
struct NewEvents {
    events: Vec<(u32, Event)>,
    through: BTreeMap<u32, u64>,
    /// The shards that cannot be read from the tail any more, for example after a seal.
    lost: Vec<u32>,
    is_cut_short: bool,
}

impl Tail {
    pub fn waiters(&self) -> usize {
        self.state.lock().waiters.len()
    }

    /// Makes a poll wait for the events that `query` asks for. Returns `None` if the poll must read by
    /// itself, because a position is behind the tail or may be refused.
    pub fn subscribe(
        self: &Arc<Self>,
        group: &Group<ShardKv>,
        query: &ChangesQuery,
        spawner: &Spawner,
    ) -> Option<Subscription<'_>> {
        let mut state = self.state.lock();
        // Read under the lock, so that the task sees the new positions in its pass for any later apply.
        let machine = group.machine();
        let mut added = Vec::new();
        for &FeedPosition { shard, after } in &query.positions {
            let head = machine.feed_head(ShardId(shard))?;
            let tail = state.positions.get(&shard).copied();
            if !(tail.unwrap_or(head)..=head).contains(&after?) {
                return None;
            }
            added.extend(tail.is_none().then_some((shard, head)));
        }
        if !added.is_empty() {
            Arc::make_mut(&mut state.positions).extend(added);
        }
        let (wake, woken) = oneshot::channel();
        let id = state.next_id;
        state.next_id += 1;
        let shared = query.shared.clone();
        state.waiters.insert(id, Waiter { start: query.start.clone(), end: query.end.clone(), shared, wake });
        if !std::mem::replace(&mut state.has_task, true) {
            spawner.spawn(self.clone().run(group.clone()));
        }
        Some(Subscription { tail: self, id, woken })
    }

    async fn run(self: Arc<Self>, group: Group<ShardKv>) {
        let mut applies = group.watch();
        loop {
            applies.mark_unchanged();
            let Some(positions) = self.positions_or_stop(group.is_leader()) else { return };
            let new = read_new_events(&group, positions).await;
            let is_cut_short = new.is_cut_short;
            let pause = self.publish(new);
            if is_cut_short {
                continue;
            }
            if pause >= PAUSE_MIN {
                sleep(pause.min(PAUSE_MAX)).await;
            }
            if self.waiters() > 0 {
                // The channel closes only after the replica has stopped leading.
                tokio::select! {
                    biased;
                    _ = applies.changed() => {}
                    () = self.deserted.notified() => {}
                }
            }
        }
    }

    /// Returns the tail. If the task has nothing more to do, wakes all waiters and resets the state instead.
    fn positions_or_stop(&self, is_leader: bool) -> Option<Positions> {
        let mut state = self.state.lock();
        if is_leader && !state.waiters.is_empty() {
            return Some(state.positions.clone());
        }
        let pass = state.pass_without_events();
        state.wake(&pass, Wake::All);
        state.positions = Positions::default();
        state.has_task = false;
        None
    }

    /// Advances the tail past `new`, wakes the waiters that it concerns, and returns how long to pause.
    fn publish(&self, new: NewEvents) -> Duration {
        let NewEvents { mut events, through, lost, .. } = new;
        events.sort_unstable_by(|(_, event), (_, other)| event.key.cmp(&other.key));
        let mut state = self.state.lock();
        let mut checks = state.positions.len();
        let mut wakes = 0;
        if !through.is_empty() || !lost.is_empty() {
            let before = state.positions.clone();
            Arc::make_mut(&mut state.positions).extend(through);
            checks += state.waiters.len();
            let pass = Arc::new(Pass { before, through: state.positions.clone(), events });
            // Losing a shard is rare, and the polls of other shards just wait again.
            wakes = state.wake(&pass, if lost.is_empty() { Wake::Matching } else { Wake::All });
        }
        for shard in lost {
            Arc::make_mut(&mut state.positions).remove(&shard);
        }
        let times = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        PAUSE_PER_CHECK * times(checks) + PAUSE_PER_WAKE * times(wakes.saturating_sub(FREE_WAKES))
    }
}

/// Reads the events from `tail` to at least the current write counters, or until they fill a pass.
async fn read_new_events(group: &Group<ShardKv>, tail: Positions) -> NewEvents {
    let machine = group.machine();
    let mut new = NewEvents::default();
    let mut bytes = 0;
    let head = |shard: u32| machine.feed_head(ShardId(shard));
    let behind = tail.iter().filter(|(shard, after)| head(**shard) != Some(**after));
    let mut positions: Vec<_> =
        behind.map(|(&shard, &after)| FeedPosition { shard, after: Some(after) }).collect();
    while !positions.is_empty() && !new.is_cut_short {
        let asked = std::mem::take(&mut positions);
        let query =
            ChangesQuery { positions: asked, bytes_max: PASS_BYTES_MAX - bytes, ..ChangesQuery::default() };
        let Ok(QueryResult::Changes(shards)) = group.read_local(Query::Changes(query)) else {
            // The replica is stopping. Each poll learns why from its own read.
            new.lost.extend(tail.keys());
            break;
        };
        for changes in shards {
            let shard = changes.shard;
            if changes.refusal.is_some() {
                new.lost.push(shard);
                continue;
            }
            bytes += changes.events.iter().map(Event::size).sum::<usize>();
            new.events.extend(changes.events.into_iter().map(|event| (shard, event)));
            new.through.insert(shard, changes.through);
            if Some(changes.through) < head(shard) {
                positions.push(FeedPosition { shard, after: Some(changes.through) });
            }
        }
        if !positions.is_empty() {
            new.is_cut_short = bytes >= PASS_BYTES_MAX;
            tokio::task::yield_now().await;
        }
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a waiter for the keys from `start` to `end`, without a task.
    fn subscribe<'t>(tail: &'t Tail, start: &'static str, end: &'static str) -> Subscription<'t> {
        let mut state = tail.state.lock();
        let (wake, woken) = oneshot::channel();
        state.next_id += 1;
        let id = state.next_id;
        state.waiters.insert(id, Waiter { start: start.into(), end: end.into(), shared: None, wake });
        Subscription { tail, id, woken }
    }

    /// Returns events of shard 0 whose versions follow `after`.
    fn new_events(after: u64, keys: &[&'static str]) -> NewEvents {
        let event = |(version, key): (u64, &&'static str)| {
            (0, Event { key: (*key).into(), version, ..Event::default() })
        };
        let through = BTreeMap::from([(0, after + keys.len() as u64)]);
        NewEvents { events: (after + 1..).zip(keys).map(event).collect(), through, ..NewEvents::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn progress_stops_at_the_first_pass_that_matches() {
        let tail = Tail::default();
        let matched = subscribe(&tail, "b", "c");
        let quiet = subscribe(&tail, "x", "");
        for (after, keys) in [(0, ["c", "a"]), (2, ["c", "b"]), (4, ["b", "w"])] {
            assert!(tail.publish(new_events(after, &keys)) < PAUSE_MIN, "few watchers cause no pause");
        }
        let pass = matched.wait(Instant::now()).await;
        assert_eq!((pass.before[&0], pass.through[&0]), (2, 4));
        let versions: Vec<_> = pass.matching(&"b".into(), &"c".into(), None).map(|it| it.1.version).collect();
        assert_eq!(versions, [4]);
        assert_eq!(quiet.wait(Instant::now()).await.through[&0], 6);
        assert_eq!(tail.waiters(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn shared_polls_ignore_their_gaps_and_cause_no_pause() {
        let tail = Tail::default();
        let waiting: Vec<_> = (0..100).map(|_| subscribe(&tail, "a", "z")).collect();
        let shared = Arc::new(SharedPoll { gaps: vec!["b".into(), "y".into()] });
        tail.state.lock().waiters.values_mut().for_each(|waiter| waiter.shared = Some(shared.clone()));
        tail.publish(new_events(0, &["b", "x"]));
        assert_eq!(tail.waiters(), waiting.len());
        assert!(tail.publish(new_events(2, &["y"])) < PAUSE_MIN);
        assert_eq!(tail.waiters(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn lost_shard_wakes_every_poll_and_many_polls_cause_a_pause() {
        let tail = Tail::default();
        let waiting: Vec<_> = (0..1000).map(|_| subscribe(&tail, "x", "y")).collect();
        assert!(tail.publish(new_events(0, &["a"])) >= PAUSE_MIN);
        assert_eq!(tail.waiters(), waiting.len());
        assert!(tail.publish(NewEvents { lost: vec![0], ..NewEvents::default() }) >= PAUSE_MAX);
        assert_eq!((tail.waiters(), tail.state.lock().positions.len()), (0, 0));
    }
}
