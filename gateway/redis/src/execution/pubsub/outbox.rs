//! [`Outbox`]: sends the messages that are published on this node to every node, in order.
//!
//! Each node, including this one, has a queue with one call in flight. Publishers wait for the calls, which
//! keeps the queues short. Once a call has failed, they stop waiting for that node until one succeeds. Its
//! queue then keeps only recent messages, and the next call tells the node that older ones were dropped.

use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_gateway::Gateway;
use flotilla_proto::identity::with_identity;
use flotilla_proto::redis_v1::{CountRequest, CountResponse, DeliverRequest, DeliverResponse, Publication};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::message_bytes;
use super::subscriptions::{NAMES_BYTES_MAX, Subscriptions, name_bytes, too_many_names};
use crate::execution::peers::{CALL_TIMEOUT, Peer, Peers, RETRY_INTERVAL, refusal};
use crate::resp::value::Value;

/// The size at which a call takes no more messages.
const CALL_BYTES: usize = 256 * 1024;
/// The age and the size of the messages that are kept for a node that does not answer.
const RETENTION: Duration = Duration::from_secs(10);
const RETAINED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The limit for any other node. Those messages also count against the quotas of their waiting publishers.
const QUEUED_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The outgoing messages of a node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Outbox(Arc<Inner>);

struct Inner {
    gateway: Gateway,
    peers: Peers,
    subscriptions: Subscriptions,
    dropped_messages: Arc<AtomicU64>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Identifies this process to the receivers, from its first message on.
    id: Option<u64>,
    /// The number of messages so far.
    offset: u64,
    /// The queues by node. Each exists as long as the task that sends it.
    queues: BTreeMap<u64, Queue>,
}

/// A message, which all queues share.
struct Entry {
    message: Publication,
    published: Instant,
    receivers: AtomicUsize,
}

/// The messages that one node has not acknowledged.
#[derive(Default)]
struct Queue {
    /// The offset of the first entry.
    offset: u64,
    /// A publisher waits until all of its senders have been dropped.
    entries: VecDeque<(Arc<Entry>, Option<mpsc::Sender<()>>)>,
    bytes: usize,
    /// Whether the latest call has failed.
    is_failing: bool,
    /// When the latest dropped message was published, until the node has been told.
    dropped: Option<Instant>,
    /// The counter of all queues.
    dropped_messages: Arc<AtomicU64>,
}

impl Queue {
    fn push(&mut self, entry: &Arc<Entry>, publisher: &mpsc::Sender<()>) {
        self.bytes += message_bytes(&entry.message);
        self.entries.push_back((entry.clone(), (!self.is_failing).then(|| publisher.clone())));
        self.trim();
    }

    /// Removes the first entry, which has had `receivers` on the node.
    fn pop(&mut self, receivers: u64) {
        if let Some((entry, _publisher)) = self.entries.pop_front() {
            entry.receivers.fetch_add(receivers as usize, Ordering::Relaxed);
            self.bytes -= message_bytes(&entry.message);
            self.offset += 1;
        }
    }

    fn trim(&mut self) {
        let bytes_max = if self.is_failing { RETAINED_BYTES_MAX } else { QUEUED_BYTES_MAX };
        while let Some((entry, _)) = self.entries.front()
            && (self.bytes > bytes_max || self.is_failing && entry.published.elapsed() > RETENTION)
        {
            if !entry.message.count_only {
                self.dropped = Some(entry.published);
                self.dropped_messages.fetch_add(1, Ordering::Relaxed);
            }
            self.pop(0);
        }
    }

    /// Returns the next call, unless the node knows everything.
    fn request(&self, id: u64) -> Option<DeliverRequest> {
        let age_ms = |instant: Instant| instant.elapsed().as_millis() as u64;
        let mut bytes = 0;
        let mut messages = Vec::new();
        for (entry, _) in &self.entries {
            messages.push(Publication { age_ms: age_ms(entry.published), ..entry.message.clone() });
            bytes += message_bytes(&entry.message);
            if bytes >= CALL_BYTES {
                break;
            }
        }
        let dropped_age_ms = self.dropped.map(age_ms);
        let has_news = !messages.is_empty() || dropped_age_ms.is_some();
        has_news.then_some(DeliverRequest { queue: id, offset: self.offset, messages, dropped_age_ms })
    }

    /// Records the response to the call that began at `offset`. Entries may have been dropped meanwhile.
    fn complete(&mut self, offset: u64, response: Option<DeliverResponse>) {
        self.is_failing = response.is_none();
        let Some(DeliverResponse { receivers }) = response else {
            self.entries.iter_mut().for_each(|(_, publisher)| *publisher = None);
            return self.trim();
        };
        if let Some(remaining) = receivers.get((self.offset - offset) as usize..) {
            self.dropped = None;
            remaining.iter().for_each(|receivers| self.pop(*receivers));
        }
    }
}

impl Outbox {
    pub fn new(gateway: Gateway) -> Self {
        Self(Arc::new(Inner {
            peers: Peers::new(gateway.clone()),
            dropped_messages: Arc::default(),
            gateway,
            subscriptions: Subscriptions::default(),
            state: Mutex::default(),
        }))
    }

    /// Returns the subscriptions of this node.
    pub fn subscriptions(&self) -> &Subscriptions {
        &self.0.subscriptions
    }

    pub fn peers(&self) -> &Peers {
        &self.0.peers
    }

    pub fn dropped_messages(&self) -> u64 {
        self.0.dropped_messages.load(Ordering::Relaxed)
    }

    /// Sends `messages`, and returns the number of receivers of each on the nodes that answer.
    pub async fn send(&self, messages: Vec<Publication>) -> Vec<usize> {
        let (publisher, mut answered) = mpsc::channel(1);
        let entries = self.enqueue(messages, publisher);
        answered.recv().await;
        entries.iter().map(|entry| entry.receivers.load(Ordering::Relaxed)).collect()
    }

    fn enqueue(&self, messages: Vec<Publication>, publisher: mpsc::Sender<()>) -> Vec<Arc<Entry>> {
        let state = &mut *self.0.state.lock();
        let id = *state.id.get_or_insert_with(|| self.0.gateway.env().random.next_u64());
        for node in self.peers().nodes().into_iter().chain([self.0.gateway.node().get()]) {
            state.queues.entry(node).or_insert_with(|| {
                // The gateway's own tasks stop before a shutdown has answered the last commands.
                self.0.gateway.node_spawner().spawn(self.clone().run(id, node));
                Queue {
                    offset: state.offset,
                    dropped_messages: self.0.dropped_messages.clone(),
                    ..Queue::default()
                }
            });
        }
        let published = Instant::now();
        let entry = |message| Arc::new(Entry { message, published, receivers: AtomicUsize::new(0) });
        let entries: Vec<_> = messages.into_iter().map(entry).collect();
        for queue in state.queues.values_mut() {
            entries.iter().for_each(|entry| queue.push(entry, &publisher));
        }
        state.offset += entries.len() as u64;
        entries
    }

    /// Sends the queue of `node`, until it is empty or the node has left the cluster.
    async fn run(self, id: u64, node: u64) {
        let mut has_failed = false;
        while let Some(request) = self.next_request(id, node) {
            let offset = request.offset;
            let response = Box::pin(self.deliver(node, request)).await;
            match &response {
                Err(error) if !has_failed => {
                    tracing::warn!(peer = node, %error, "cannot send pub/sub messages")
                }
                Ok(_) if has_failed => tracing::info!(peer = node, "sending pub/sub messages again"),
                _ => {}
            }
            has_failed = response.is_err();
            if let Some(queue) = self.0.state.lock().queues.get_mut(&node) {
                queue.complete(offset, response.ok());
            }
            if has_failed {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Returns the next call for `node`, or removes its queue.
    fn next_request(&self, id: u64, node: u64) -> Option<DeliverRequest> {
        let queues = &mut self.0.state.lock().queues;
        let queue =
            queues.get(&node).filter(|queue| !queue.is_failing || self.peers().nodes().contains(&node));
        let request = queue.and_then(|queue| queue.request(id));
        if request.is_none() {
            queues.remove(&node);
        }
        request
    }

    async fn deliver(&self, node: u64, request: DeliverRequest) -> Result<DeliverResponse, Status> {
        if node == self.0.gateway.node().get() {
            return Ok(self.subscriptions().receive(request).await);
        }
        let mebibytes = request.messages.iter().map(message_bytes).sum::<usize>() >> 20;
        let limit = CALL_TIMEOUT + Duration::from_secs(mebibytes as u64);
        let call = |mut peer: Peer| async move { peer.deliver(with_identity(request, None)).await };
        self.peers().call(node, limit, call).await
    }

    /// Returns the subscribers of each selected name in the cluster.
    ///
    /// # Errors
    /// Returns the error reply if there are too many names, or like [`Peers::ask_all`].
    pub async fn count(&self, request: &CountRequest) -> Result<BTreeMap<Bytes, usize>, Value> {
        if request.names.iter().map(name_bytes).sum::<usize>() > NAMES_BYTES_MAX {
            return Err(refusal(too_many_names()));
        }
        let own = self.subscriptions().select(request.clone()).await.map_err(refusal)?.counts;
        let mut totals: BTreeMap<_, _> =
            own.into_iter().map(|it| (it.name, it.subscribers as usize)).collect();
        let merge = |_, response: CountResponse| {
            for count in response.counts {
                let total = totals.entry(Bytes::copy_from_slice(&count.name)).or_default();
                *total = total.saturating_add(count.subscribers as usize);
            }
            if totals.keys().map(name_bytes).sum::<usize>() > NAMES_BYTES_MAX {
                return Err(refusal(too_many_names()));
            }
            Ok(ControlFlow::Continue(()))
        };
        let call =
            move |mut peer: Peer| async move { peer.count(with_identity(request.clone(), None)).await };
        self.peers().ask_all(call, merge).await?;
        Ok(totals)
    }
}
