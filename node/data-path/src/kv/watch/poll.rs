//! One poll, from its first read to its last response.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::failpoints::failpoint;
use flotilla_proto::kv_v1::feed::{ChangesQuery, Event, FeedPosition, RenewFeeds, ShardChanges};
use flotilla_proto::kv_v1::{Code, Reply};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{Query, QueryResult};
use flotilla_types::{PerformanceHints, ShardId};
use tokio::time::{Instant, sleep_until};

use super::WatchedGroup;
use super::tail::Pass;
use crate::code_probe;
use crate::kv::command_handler::CommandHandler;
use crate::kv::quota::read_local;
use crate::kv::reply::{read_refusal, wrong_leader};
use crate::load::counters::Access;

/// How long a position for "now" waits for intents if the poll itself allows less.
const INTENT_WAIT_MIN: Duration = Duration::from_secs(1);
/// How long it waits if other shards of the poll could be answered, and the longest time between two checks.
const INTENT_WAIT_SHORT: Duration = Duration::from_millis(100);

/// A valid and admitted request.
pub(super) struct Poll<'a> {
    pub handler: &'a CommandHandler,
    pub group: Group<ShardKv>,
    pub watched: &'a WatchedGroup,
    /// Its positions are ordered by shard, and advance past the events that do not match.
    pub query: ChangesQuery,
}

impl Poll<'_> {
    /// Returns as soon as a shard has a matching event or a refusal, and with progress alone after `wait`.
    pub async fn next(&mut self, wait: Duration) -> Result<Vec<ShardChanges>, Reply> {
        let started = Instant::now();
        let keep_ms = self.renew_feeds().await?;
        // The lease must outlast the wait, and the watcher's own position must not fall behind retention.
        let deadline = started + wait.min(Duration::from_millis(keep_ms / 2));
        let asked = self.query.positions.clone();
        let mut shards = match asked.iter().any(|position| position.after.is_none()) {
            true => self.read_from_now(deadline.max(started + INTENT_WAIT_MIN)).await?,
            false => self.wait_for_events(deadline).await?,
        };
        let is_unchanged = |changes: &ShardChanges| {
            let index = asked.binary_search_by_key(&changes.shard, |position| position.shard);
            !ends_wait(changes) && index.is_ok_and(|index| asked[index].after == Some(changes.through))
        };
        shards.retain(|changes| !is_unchanged(changes));
        Ok(shards)
    }

    /// Moves the positions past a response that has no refusal.
    pub fn advance(&mut self, shards: &[ShardChanges]) {
        let positions = &mut self.query.positions;
        for changes in shards {
            if let Ok(index) = positions.binary_search_by_key(&changes.shard, |position| position.shard) {
                positions[index].after = Some(changes.through);
            }
        }
    }

    /// Counts a response towards the load of the poll's shards, except those that it redirects.
    pub fn record_load(&self, shards: &[ShardChanges]) {
        let counters = &self.handler.context.loads.counters;
        let machine = self.group.machine();
        let polled = self.query.positions.iter().map(|position| ShardId(position.shard));
        counters.record_page(polled.filter(|shard| machine.serves(*shard)));
        for changes in shards {
            for event in &changes.events {
                counters.record_op(ShardId(changes.shard), &event.key, Access::Row, event.value.len());
            }
        }
    }

    fn check_leader(&self) -> Result<(), Reply> {
        if self.group.is_leader() {
            Ok(())
        } else {
            Err(wrong_leader(self.group.id().gid, self.group.leader()))
        }
    }

    /// Starts or renews the feeds of the poll's shards where needed, and returns their `keep_ms`.
    async fn renew_feeds(&self) -> Result<u64, Reply> {
        self.check_leader()?;
        let registry = self.handler.context.topology.current().registry;
        let settings = registry.settings.unwrap_or_default();
        let keep_ms = settings.watch_keep_ms();
        let keep_bytes = settings.watch_keep_bytes_per_shard(registry.shards);
        let renewal = RenewFeeds {
            shards: Vec::new(),
            now_ms: self.group.command_timestamp().await,
            keep_ms,
            keep_bytes,
        };
        self.watched.renew(&self.group, &self.query.positions, renewal).await.map(|()| keep_ms)
    }

    async fn wait_for_events(&mut self, deadline: Instant) -> Result<Vec<ShardChanges>, Reply> {
        while Instant::now() < deadline {
            self.check_leader()?;
            let shards = match self.watched.tail.subscribe(
                &self.group,
                &self.query,
                &self.handler.context.env.spawner,
            ) {
                Some(subscription) => {
                    let pass = subscription.wait(deadline).await;
                    self.take_from(&pass).await?
                }
                None => self.read().await?,
            };
            if shards.iter().any(ends_wait) {
                return Ok(shards);
            }
            for (position, changes) in self.query.positions.iter_mut().zip(&shards) {
                position.after = Some(changes.through);
            }
            if shards.iter().any(|changes| changes.through < changes.latest) {
                tokio::task::yield_now().await;
            }
        }
        // A deposed leader applies nothing, and must not report for ever that nothing has happened.
        self.barrier().await?;
        self.read().await
    }

    /// Returns what `pass` holds for this poll, with an element for each position.
    async fn take_from(&mut self, pass: &Pass) -> Result<Vec<ShardChanges>, Reply> {
        let matching = || pass.matching(&self.query.start, &self.query.end, self.query.shared.as_deref());
        let bytes = matching().map(|(_, event)| event.size()).sum();
        let fits = bytes <= self.query.bytes_max && self.handler.quota.has_memory(bytes);
        let reached = if fits { &pass.through } else { &pass.before };
        let through = |position: &FeedPosition| position.after.max(reached.get(&position.shard).copied());
        if !fits {
            // A query divides the events into pages, and waits for memory.
            self.query.positions.iter_mut().for_each(|position| position.after = through(position));
            return self.read().await;
        }
        let machine = self.group.machine();
        let positions = &self.query.positions;
        let progress = |position: &FeedPosition| {
            let shard = position.shard;
            let through = through(position).unwrap_or_default();
            let latest = machine.feed_head(ShardId(shard)).unwrap_or(through).max(through);
            ShardChanges { shard, through, latest, ..ShardChanges::default() }
        };
        let mut shards: Vec<_> = positions.iter().map(progress).collect();
        for (shard, event) in matching() {
            let Ok(index) = positions.binary_search_by_key(shard, |position| position.shard) else {
                continue;
            };
            if Some(event.version) > positions[index].after {
                let value = if self.query.keys_only { Bytes::new() } else { event.value.clone() };
                shards[index].events.push(Event { value, ..event.clone() });
            }
        }
        shards.iter_mut().for_each(|changes| changes.events.sort_unstable_by_key(|event| event.version));
        Ok(shards)
    }

    /// Answers a poll in which a position is absent. A transaction may be acknowledged before its
    /// participants apply it, so such a shard first waits for the intents that it has now. It is left out if
    /// they remain.
    async fn read_from_now(&mut self, deadline: Instant) -> Result<Vec<ShardChanges>, Reply> {
        self.barrier().await?;
        let started = Instant::now();
        let machine = self.group.machine();
        let absent = self.query.positions.iter().filter(|position| position.after.is_none());
        let absent: Vec<_> = absent.map(|position| ShardId(position.shard)).collect();
        let mut open: Vec<_> = absent.iter().filter_map(|shard| machine.newest_intent(*shard)).collect();
        let mut delay = Duration::from_millis(1);
        while !open.is_empty() {
            let is_all_blocked = open.len() == self.query.positions.len();
            let wait_deadline = if is_all_blocked { deadline } else { started + INTENT_WAIT_SHORT };
            if Instant::now() >= wait_deadline {
                break;
            }
            sleep_until(wait_deadline.min(Instant::now() + delay)).await;
            delay = (delay * 2).min(INTENT_WAIT_SHORT);
            self.check_leader()?;
            let current = self.group.machine();
            open.retain(|intent| {
                current.oldest_intent(ShardId(intent.shard)).is_some_and(|oldest| oldest <= *intent)
            });
        }
        // A shard that has arrived since the barrier may have brought intents.
        let unserved =
            absent.iter().filter(|shard| machine.feed_head(**shard).is_none()).map(|shard| shard.get());
        let unsettled: BTreeSet<u32> = open.iter().map(|intent| intent.shard).chain(unserved).collect();
        let mut shards = self.read().await?;
        shards.retain(|changes| changes.refusal.is_some() || !unsettled.contains(&changes.shard));
        Ok(shards)
    }

    async fn barrier(&self) -> Result<(), Reply> {
        self.group.read_barrier().await.map_err(|error| read_refusal(self.group.id().gid, error))
    }

    /// Returns an element for each position. A refusal is confirmed by ReadIndex, because this replica may
    /// not have applied what the watcher has already seen at an earlier leader.
    async fn read(&self) -> Result<Vec<ShardChanges>, Reply> {
        let shards = self.read_applied().await?;
        if shards.iter().all(|changes| changes.refusal.is_none()) {
            return Ok(shards);
        }
        self.barrier().await?;
        // A shard that this replica has only just learned of may have no feed yet.
        self.renew_feeds().await?;
        self.read_applied().await
    }

    async fn read_applied(&self) -> Result<Vec<ShardChanges>, Reply> {
        let failpoints = &self.handler.context.env.failpoints;
        let bytes_max = failpoints.choose(failpoint::TINY_CHANGES_PAGE, self.query.bytes_max, 1);
        let query = Query::Changes(ChangesQuery { bytes_max, ..self.query.clone() });
        if failpoints.is_enabled() && !self.group.machine().is_point_read(&query) {
            failpoints.hit(code_probe::FEED_SCANNED);
        }
        match read_local(self.handler, &self.group, query).await? {
            QueryResult::Changes(shards) => Ok(shards),
            _ => Err(Reply::refused(Code::NotReady, "the events are not ready: retry")),
        }
    }
}

fn ends_wait(changes: &ShardChanges) -> bool {
    changes.refusal.is_some() || !changes.events.is_empty()
}
