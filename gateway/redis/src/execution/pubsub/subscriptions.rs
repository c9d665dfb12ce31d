//! [`Subscriptions`]: the channels and patterns of one node, and the delivery of messages to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_gateway::Call;
use flotilla_proto::redis_v1::{
    CountRequest, CountResponse, DeliverRequest, DeliverResponse, Namespace, Publication, SubscriberCount,
};
use flotilla_server::auth::{Caller, Permission};
use flotilla_types::engine::prefix_end;
use flotilla_types::limits::NODES_MAX;
use flotilla_types::shares::{self, Account, Ledger};
use parking_lot::Mutex;
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::Instant;
use tonic::Status;

use super::subscriber::Subscriber;
use crate::commands::publish::SWITCH_CHANNEL;
use crate::overlay::glob::Glob;
use crate::resp::error;
use crate::resp::value::Value;

/// The [`pattern_weight`] of a node's distinct patterns. It bounds the time to match one message.
const PATTERNS_MAX: usize = 16 * 1024;
/// The [`name_bytes`] of one `PUBSUB` command.
pub(super) const NAMES_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The processes whose offsets are remembered.
const SENDERS_MAX: usize = 2 * NODES_MAX;
/// The steps of pattern matching after which a delivery lets other tasks run, and the cost of a receiver.
const STEPS_MAX: usize = 1 << 20;
const RECEIVER_STEPS: usize = 256;

/// Returns the memory of a name in a list.
pub(super) fn name_bytes(name: &Bytes) -> usize {
    size_of::<SubscriberCount>() + name.len()
}

pub(super) fn too_many_names() -> Status {
    Status::resource_exhausted(format!(
        "the names of the channels exceed {NAMES_BYTES_MAX} bytes: ask for fewer"
    ))
}

/// Returns the most words that the [`Glob`] of `name` has. Each takes 2 KiB, and a step per byte of input.
fn pattern_weight(namespace: Namespace, name: &[u8]) -> usize {
    if namespace == Namespace::Pattern { name.len() / 64 + 1 } else { 0 }
}

/// Returns the approximate memory of a subscription.
pub(super) fn subscription_bytes(namespace: Namespace, name: &[u8]) -> usize {
    256 + name.len() + 2048 * pattern_weight(namespace, name)
}

/// Returns whether a subscription from `since` may have existed `age_ms` before `now`. The time in transit,
/// and an allowance for clock drift, make it err towards yes.
fn predates(since: Instant, now: Instant, age_ms: u64) -> bool {
    now.checked_duration_since(since) >= Some(Duration::from_millis(age_ms - age_ms.div_ceil(100)))
}

/// A channel or a pattern.
pub(crate) struct Topic {
    pub namespace: Namespace,
    pub name: Bytes,
    glob: Option<Glob>,
    /// Its first subscriber, whose share of the patterns it takes.
    account: Account,
}

impl Topic {
    fn matches(&self, message: &Publication) -> bool {
        self.glob.as_ref().map_or(self.name == message.channel, |glob| glob.matches(&message.channel))
    }

    /// Checks that `caller` may read every channel that can match.
    pub fn authorize(&self, caller: &Caller) -> Result<(), Status> {
        match &self.glob {
            Some(glob) => caller.check_range(Permission::Read, glob.prefix(), &prefix_end(glob.prefix())),
            None if self.namespace == Namespace::Channel && self.name == SWITCH_CHANNEL => Ok(()),
            None => caller.check_key(Permission::Read, &self.name),
        }
    }
}

/// A topic with at least one subscriber.
struct Entry {
    topic: Arc<Topic>,
    /// The subscribers in the order of their ids, each with the start of its subscription.
    subscribers: Vec<(Arc<Subscriber>, Instant)>,
}

/// The subscriptions of a node's Redis clients.
#[derive(Default)]
pub(crate) struct Subscriptions(Mutex<State>);

/// Its lock is taken before that of a subscriber.
#[derive(Default)]
struct State {
    /// The topics of each namespace.
    topics: [BTreeMap<Bytes, Entry>; 3],
    pattern_weight: usize,
    pattern_users: Ledger,
    /// For each sending process, the offset of its next message and the time of its latest call.
    senders: BTreeMap<u64, (u64, Instant)>,
}

impl State {
    /// Returns the channel of `message`, and then the patterns whose literal prefix it has.
    fn candidates<'a>(&'a self, message: &'a Publication) -> impl Iterator<Item = &'a Entry> {
        let [channels, patterns, shard_channels] = &self.topics;
        let Publication { channel, sharded, .. } = message;
        let has_prefix = move |glob: &Glob| channel.starts_with(glob.prefix());
        let patterns = patterns.values().take_while(move |_| !sharded);
        let patterns = patterns.filter(move |entry| entry.topic.glob.as_ref().is_some_and(has_prefix));
        let channels = if *sharded { shard_channels } else { channels };
        channels.get(channel).into_iter().chain(patterns)
    }

    /// Raises the offset of the next message of `sender` to `offset`. Returns whether it was lower.
    fn advance(&mut self, sender: u64, offset: u64, now: Instant) -> bool {
        let previous = self.senders.get(&sender).map_or(0, |(next, _)| *next);
        self.senders.insert(sender, (previous.max(offset), now));
        if self.senders.len() > SENDERS_MAX
            && let Some((&oldest, _)) = self.senders.iter().min_by_key(|(_, (_, called))| *called)
        {
            self.senders.remove(&oldest);
        }
        offset > previous
    }

    /// Disconnects the subscribers that may have missed a message which the sender of `request` has dropped.
    fn check_gap(&mut self, request: &DeliverRequest, now: Instant) {
        if self.advance(request.queue, request.offset, now)
            && let Some(age_ms) = request.dropped_age_ms
        {
            let all = self.topics.iter().flat_map(BTreeMap::values).flat_map(|entry| &entry.subscribers);
            for (subscriber, _) in all.filter(|(_, since)| predates(*since, now, age_ms)) {
                subscriber.disconnect("another node has dropped messages while it could not reach this one");
            }
        }
    }

    /// Delivers `message`, which arrived at `now`, to `topics`. Returns the number of its receivers.
    fn deliver(&self, topics: &[Arc<Topic>], message: &Publication, now: Instant) -> usize {
        let mut receivers = 0;
        let mut copy = None;
        let entries = topics.iter().filter_map(|it| self.topics[it.namespace as usize].get(&it.name));
        for Entry { topic, subscribers } in entries {
            // The copy does not keep the other messages of its request in memory.
            let copy = copy.get_or_insert_with(|| {
                Arc::new(Publication {
                    channel: Bytes::copy_from_slice(&message.channel),
                    payload: message.payload.as_deref().map(Bytes::copy_from_slice),
                    ..*message
                })
            });
            for (subscriber, _) in
                subscribers.iter().filter(|(_, since)| predates(*since, now, message.age_ms))
            {
                receivers += usize::from(subscriber.push(topic, copy));
            }
        }
        receivers
    }
}

impl Subscriptions {
    /// Returns the numbers of channels, patterns and shard channels that have subscribers.
    pub(crate) fn topic_counts(&self) -> [usize; 3] {
        self.0.lock().topics.each_ref().map(BTreeMap::len)
    }

    /// Returns the topic of each of `names`, or the error reply unless `subscriber` may add all of them.
    pub fn prepare(
        &self,
        subscriber: &Subscriber,
        call: &Call,
        namespace: Namespace,
        names: &[Bytes],
    ) -> Result<Vec<Topic>, Value> {
        let bytes: usize = names.iter().map(|name| subscription_bytes(namespace, name)).sum();
        let caller = &call.caller;
        let refuse = |error: String| {
            let command = match namespace {
                Namespace::Channel => "subscribe",
                Namespace::Pattern => "psubscribe",
                Namespace::ShardChannel => "ssubscribe",
            };
            call.quota.report_oversized(caller, command, &error);
            Value::error(format!("ERR {error}"))
        };
        subscriber.check_memory(bytes).map_err(refuse)?;
        let account = caller.account();
        if namespace == Namespace::Pattern {
            let state = self.0.lock();
            let new = names.iter().filter(|name| !state.topics[namespace as usize].contains_key(*name));
            let weight: usize = new.map(|name| pattern_weight(namespace, name)).sum();
            let has_share = shares::check(&state.pattern_users, account, PATTERNS_MAX as u64).is_ok();
            if state.pattern_weight + weight > PATTERNS_MAX || weight > 0 && !has_share {
                return Err(refuse(format!(
                    "a node may have {PATTERNS_MAX} distinct patterns, counting one more for each 64 \
                     bytes, and a user only its share: subscribe to channels instead"
                )));
            }
        }
        let topics = names.iter().map(|name| {
            let glob = (namespace == Namespace::Pattern).then(|| Glob::new(name));
            let topic = Topic { namespace, name: Bytes::copy_from_slice(name), glob, account };
            topic.authorize(caller).map(|()| topic).map_err(error::reply)
        });
        topics.collect()
    }

    /// Subscribes to `topic`, unless `subscriber` has done so already.
    pub fn add(&self, subscriber: &Arc<Subscriber>, topic: Topic) {
        let state = &mut *self.0.lock();
        let entry = state.topics[topic.namespace as usize].entry(topic.name.clone()).or_insert_with(|| {
            let weight = pattern_weight(topic.namespace, &topic.name);
            state.pattern_weight += weight;
            shares::charge(&mut state.pattern_users, topic.account, weight as u64);
            Entry { topic: Arc::new(topic), subscribers: Vec::with_capacity(1) }
        });
        if let Err(index) = entry.subscribers.binary_search_by_key(&subscriber.id, |(it, _)| it.id) {
            entry.subscribers.insert(index, (subscriber.clone(), Instant::now()));
            subscriber.add(&entry.topic);
        }
    }

    /// Ends a subscription, if it exists.
    pub fn remove(&self, subscriber: &Subscriber, namespace: Namespace, name: &Bytes) {
        let state = &mut *self.0.lock();
        let topics = &mut state.topics[namespace as usize];
        let Some(entry) = topics.get_mut(name) else { return };
        if let Ok(index) = entry.subscribers.binary_search_by_key(&subscriber.id, |(it, _)| it.id) {
            entry.subscribers.remove(index);
            subscriber.remove(&entry.topic);
        }
        if entry.subscribers.is_empty() {
            let weight = pattern_weight(namespace, name);
            shares::release(&mut state.pattern_users, entry.topic.account, weight as u64);
            state.pattern_weight -= weight;
            topics.remove(name);
        }
    }

    /// Delivers the messages of `request` that have not arrived before. A retry may overlap the first call.
    pub(crate) async fn receive(&self, request: DeliverRequest) -> DeliverResponse {
        let now = Instant::now();
        self.0.lock().check_gap(&request, now);
        let mut response = DeliverResponse::default();
        let mut offset = request.offset;
        let mut steps = 0;
        for message in &request.messages {
            offset = offset.saturating_add(1);
            let is_repeated =
                self.0.lock().senders.get(&request.queue).is_some_and(|(next, _)| offset <= *next);
            let topics = if is_repeated { Vec::new() } else { self.matching_topics(message).await };
            {
                let mut state = self.0.lock();
                let is_new = state.advance(request.queue, offset, now);
                let receivers = if is_new { state.deliver(&topics, message, now) } else { 0 };
                steps += state.pattern_weight * (message.channel.len() + 1) + receivers * RECEIVER_STEPS;
                response.receivers.push(receivers as u64);
            }
            if steps >= STEPS_MAX {
                steps = 0;
                yield_now().await;
            }
        }
        response
    }

    /// Returns the topics that `message` matches. That can take long, so it holds no lock and yields.
    async fn matching_topics(&self, message: &Publication) -> Vec<Arc<Topic>> {
        let candidates: Vec<_> = self.0.lock().candidates(message).map(|it| it.topic.clone()).collect();
        let mut topics = Vec::new();
        let mut steps = 0;
        for topic in candidates {
            steps += pattern_weight(topic.namespace, &topic.name) * message.channel.len();
            topics.extend(topic.matches(message).then_some(topic));
            if steps >= STEPS_MAX {
                steps = 0;
                yield_now().await;
            }
        }
        topics
    }

    /// Counts the subscribers of the names that `request` selects.
    pub(crate) async fn select(&self, request: CountRequest) -> Result<CountResponse, Status> {
        let namespace = request.namespace() as usize;
        let glob = request.names.is_empty().then(|| Glob::new(&request.pattern));
        let names: BTreeSet<Bytes> = match &glob {
            Some(glob) => {
                let state = self.0.lock();
                let from = state.topics[namespace].range(Bytes::copy_from_slice(glob.prefix())..);
                from.map(|(name, _)| name.clone())
                    .take_while(|name| name.starts_with(glob.prefix()))
                    .collect()
            }
            None => request.names.into_iter().collect(),
        };
        let mut counts = Vec::new();
        let mut bytes = 0;
        for name in names {
            consume_budget().await;
            let subscribers = self.0.lock().topics[namespace].get(&name).map_or(0, |it| it.subscribers.len());
            if subscribers > 0 && glob.as_ref().is_none_or(|glob| glob.matches(&name)) {
                bytes += name_bytes(&name);
                counts.push(SubscriberCount { name, subscribers: subscribers as u64 });
            }
            if bytes > NAMES_BYTES_MAX {
                return Err(too_many_names());
            }
        }
        Ok(CountResponse { counts })
    }
}
