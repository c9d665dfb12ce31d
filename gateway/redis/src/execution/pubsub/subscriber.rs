//! [`Subscriber`]: the subscriptions of one connection, and the messages that it has not encoded yet.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;

use bytes::Bytes;
use flotilla_gateway::Gateway;
use flotilla_proto::redis_v1::{Namespace, Publication};
use flotilla_resources::memory::Share;
use flotilla_resources::resource::{Permit, Resource};
use flotilla_server::auth::Caller;
use flotilla_types::shares::UNMETERED;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::subscriptions::{Topic, subscription_bytes};
use super::{message_bytes, push_kind};
use crate::resp::output::Output;
use crate::resp::value::{Protocol, Value};

/// The subscriptions that count against their connection, whose reads would wait if it held much more.
/// Further ones count against [`Share::Polls`].
const CONNECTION_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The unsent messages at which a subscriber is disconnected. It is the default hard limit of Redis.
const UNSENT_BYTES_MAX: usize = 32 * 1024 * 1024;
const TOO_SLOW: &str = "it has 32 MiB of unread messages; read them faster, or publish less";

/// A connection that has used a subscription command.
pub(crate) struct Subscriber {
    pub(super) id: u64,
    killed: CancellationToken,
    /// The node's count of the subscribers that it has disconnected.
    disconnections: Arc<AtomicU64>,
    waker: AtomicWaker,
    pool: Resource,
    state: Mutex<State>,
}

struct State {
    caller: Caller,
    /// The subscriptions in each namespace.
    names: [BTreeSet<Bytes>; 3],
    subscription_bytes: usize,
    /// The part of them beyond [`CONNECTION_BYTES_MAX`].
    permit: Permit,
    inbox: Vec<(Arc<Topic>, Arc<Publication>)>,
    inbox_bytes: usize,
    /// While a new subscription is unconfirmed, the number of messages that may precede the confirmation.
    sendable: Option<usize>,
}

impl Subscriber {
    /// Returns the subscriber of the connection `id`, which closes when `killed` is cancelled.
    pub fn new(
        gateway: &Gateway,
        id: u64,
        caller: Caller,
        killed: CancellationToken,
        disconnections: Arc<AtomicU64>,
    ) -> Self {
        let state = Mutex::new(State {
            caller,
            names: Default::default(),
            subscription_bytes: 0,
            permit: Permit::default(),
            inbox: Vec::new(),
            inbox_bytes: 0,
            sendable: None,
        });
        Self {
            id,
            killed,
            disconnections,
            waker: AtomicWaker::new(),
            pool: gateway.env().memory.pool(Share::Polls).clone(),
            state,
        }
    }

    /// Returns the numbers of channels, patterns and shard channels.
    pub fn counts(&self) -> [usize; 3] {
        self.state.lock().names.each_ref().map(BTreeSet::len)
    }

    /// Returns the memory of the subscriptions and the messages that counts against the connection.
    pub fn bytes(&self) -> usize {
        let state = self.state.lock();
        state.subscription_bytes.min(CONNECTION_BYTES_MAX) + state.inbox_bytes
    }

    /// Checks that there is memory for further subscriptions of `bytes`. A quarter of the pool stays free
    /// for watches.
    pub(super) fn check_memory(&self, bytes: usize) -> Result<(), String> {
        let own = self.state.lock().subscription_bytes;
        let free = (self.pool.usable() / 4 * 3).saturating_sub(self.pool.used());
        let bytes_max = own.max(CONNECTION_BYTES_MAX) + free;
        if own + bytes > bytes_max {
            return Err(format!(
                "the subscriptions of this connection may take {bytes_max} bytes: unsubscribe from some, or \
                 use another connection"
            ));
        }
        Ok(())
    }

    fn set_subscription_bytes(&self, state: &mut State, bytes: usize) {
        state.subscription_bytes = bytes;
        state.permit = self.pool.force_acquire(UNMETERED, bytes.saturating_sub(CONNECTION_BYTES_MAX));
    }

    pub fn names(&self, namespace: Namespace) -> Vec<Bytes> {
        self.state.lock().names[namespace as usize].iter().cloned().collect()
    }

    /// Records a new subscription, and holds back further messages until [`Self::resume`].
    pub(super) fn add(&self, topic: &Topic) {
        let state = &mut *self.state.lock();
        state.names[topic.namespace as usize].insert(topic.name.clone());
        let bytes = state.subscription_bytes + subscription_bytes(topic.namespace, &topic.name);
        self.set_subscription_bytes(state, bytes);
        state.sendable.get_or_insert(state.inbox.len());
    }

    pub(super) fn remove(&self, topic: &Arc<Topic>) {
        let state = &mut *self.state.lock();
        // Messages that are held back would follow the confirmation, where a client expects a reply.
        let held = state.sendable.unwrap_or(state.inbox.len())..;
        for (_, message) in state.inbox.extract_if(held, |(other, _)| Arc::ptr_eq(other, topic)) {
            state.inbox_bytes -= message_bytes(&message);
        }
        state.names[topic.namespace as usize].remove(&topic.name);
        let bytes = state.subscription_bytes - subscription_bytes(topic.namespace, &topic.name);
        self.set_subscription_bytes(state, bytes);
    }

    /// Records that the output has all confirmations, and that the connection's user is now `caller`.
    pub fn resume(&self, caller: &Caller) {
        let mut state = self.state.lock();
        state.sendable = None;
        state.caller = caller.clone();
    }

    /// Closes the connection, which receives no further message.
    pub(super) fn disconnect(&self, reason: &str) {
        if !self.killed.is_cancelled() {
            tracing::warn!(client = self.id, "disconnecting a Redis subscriber, because {reason}");
            self.disconnections.fetch_add(1, Ordering::Relaxed);
            self.killed.cancel();
        }
    }

    /// Queues a message, unless it is only counted. Returns false if the connection is closing.
    pub(super) fn push(&self, topic: &Arc<Topic>, message: &Arc<Publication>) -> bool {
        if message.count_only {
            return !self.killed.is_cancelled();
        }
        let mut state = self.state.lock();
        if message.payload.is_none() {
            self.disconnect("the outcome of a transaction that publishes to it is unknown");
        } else if state.inbox_bytes >= UNSENT_BYTES_MAX {
            self.disconnect(TOO_SLOW);
        }
        if self.killed.is_cancelled() {
            return false;
        }
        state.inbox_bytes += message_bytes(message);
        state.inbox.push((topic.clone(), message.clone()));
        self.waker.wake();
        true
    }

    /// Makes the next message wake `waker`.
    pub fn register(&self, waker: &Waker) {
        self.waker.register(waker);
    }

    /// Moves the messages to `output`. It checks the permissions again, which may have changed.
    pub fn write(&self, output: &mut Output, protocol: Protocol) {
        let mut state = self.state.lock();
        let count = state.sendable.as_mut().map(std::mem::take).unwrap_or(state.inbox.len());
        if count == 0 || self.killed.is_cancelled() {
            return;
        }
        let held = state.inbox.split_off(count);
        state.inbox_bytes = held.iter().map(|(_, message)| message_bytes(message)).sum();
        let messages = std::mem::replace(&mut state.inbox, held);
        let caller = state.caller.clone();
        drop(state);
        for (topic, message) in messages {
            if output.unsent_bytes() >= UNSENT_BYTES_MAX {
                return self.disconnect(TOO_SLOW);
            }
            if topic.authorize(&caller).is_err() {
                return self.disconnect("its user may no longer read the channel");
            }
            let mut parts = vec![push_kind(topic.namespace, "message")];
            parts.extend((topic.namespace == Namespace::Pattern).then(|| Value::Bulk(topic.name.clone())));
            parts.extend([Value::Bulk(message.channel.clone()), message.payload.clone().into()]);
            output.push(Value::Push(parts), protocol);
        }
    }
}
