//! [`Sender`]: the streams on which a node forwards work, one to each home that is in use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_gateway::Gateway;
use flotilla_proto::redis_v1::{ForwardRequest, ForwardResponse, Window};
use futures::StreamExt;
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tonic::Streaming;

use super::{HEARTBEAT_INTERVAL, SUSPICION_TIMEOUT};
use crate::execution::blocking::Wait;
use crate::execution::peers::Peers;

/// How long work waits for a stream to open.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// The silence after which a stream fails, and its unanswered work is aborted.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(1);
/// For how long a node executes the work itself after a stream has failed.
const REOPEN_DELAY: Duration = Duration::from_secs(2);
/// A stream without work is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A request, and where its response goes. A connection has one window in flight, which bounds their number.
type Message = (ForwardRequest, Option<oneshot::Sender<ForwardResponse>>);

pub(super) struct Sender {
    gateway: Gateway,
    peers: Arc<Peers>,
    last_tag: AtomicU64,
    /// The queue of each stream's task, by node.
    streams: Mutex<BTreeMap<u64, UnboundedSender<Message>>>,
}

/// Cancels a request when it is dropped, unless its `stream` has been taken.
struct Cancellation {
    tag: u64,
    stream: Option<UnboundedSender<Message>>,
}

impl Drop for Cancellation {
    fn drop(&mut self) {
        if let Some(stream) = &self.stream {
            // A stream that has ended has cancelled all its requests.
            let _ = stream.unbounded_send((ForwardRequest { tag: self.tag, window: None }, None));
        }
    }
}

impl Sender {
    pub fn new(gateway: Gateway) -> Self {
        let peers = Arc::new(Peers::new(gateway.clone()));
        Self { gateway, peers, last_tag: 0.into(), streams: Mutex::default() }
    }

    /// Returns the response of `node` to `window`, or `None` if the outcome is unknown. The response is empty
    /// if the window was not sent. An interruption of `wait`, or dropping the future, cancels the request.
    pub async fn call(&self, node: u64, window: Window, wait: Option<&Wait>) -> Option<ForwardResponse> {
        let tag = self.last_tag.fetch_add(1, Ordering::Relaxed) + 1;
        let stream = self.stream(node);
        let (sender, mut receiver) = oneshot::channel();
        if stream.unbounded_send((ForwardRequest { tag, window: Some(window) }, Some(sender))).is_err() {
            return Some(ForwardResponse::default());
        }
        let mut cancellation = Cancellation { tag, stream: Some(stream) };
        let response = match wait {
            Some(wait) => tokio::select! {
                biased;
                response = wait.interrupted.run_until_cancelled(&mut receiver) => response,
                // The stream ends after the drain, so the wait must end during it.
                () = self.gateway.draining() => {
                    wait.interrupted.cancel();
                    None
                }
            },
            None => Some((&mut receiver).await),
        };
        if let Some(response) = response {
            cancellation.stream = None;
            return response.ok();
        }
        // Only the home knows whether it has popped an element meanwhile.
        drop(cancellation);
        receiver.await.ok()
    }

    fn stream(&self, node: u64) -> UnboundedSender<Message> {
        let mut streams = self.streams.lock();
        if let Some(stream) = streams.get(&node).filter(|stream| !stream.is_closed()) {
            return stream.clone();
        }
        let (sender, queue) = unbounded();
        let task = StreamTask { peers: self.peers.clone(), node, queue, unanswered: BTreeMap::new() };
        self.gateway.env().spawner.spawn(Box::pin(task.run()));
        streams.insert(node, sender.clone());
        sender
    }
}

struct StreamTask {
    peers: Arc<Peers>,
    node: u64,
    queue: UnboundedReceiver<Message>,
    /// By tag. Dropping one reports that its outcome is unknown.
    unanswered: BTreeMap<u64, oneshot::Sender<ForwardResponse>>,
}

impl StreamTask {
    async fn run(mut self) {
        let (requests, body) = unbounded();
        let open = self.peers.call(self.node, OPEN_TIMEOUT, |peer| async move {
            // The limit on a reply follows from the memory of the home.
            peer.max_decoding_message_size(usize::MAX).forward(body).await
        });
        let is_idle = match open.await {
            Ok(responses) => self.exchange(requests, responses).await,
            Err(_) => false,
        };
        if !self.unanswered.is_empty() {
            tracing::warn!(
                node = self.node,
                connections = self.unanswered.len(),
                "executing forwarded Redis commands here, because the other node does not answer"
            );
            self.unanswered.clear();
        }
        if !is_idle {
            let _ = timeout(REOPEN_DELAY, self.decline_all()).await;
        }
        self.queue.close();
        self.decline_all().await;
    }

    async fn decline_all(&mut self) {
        while let Some((_, sender)) = self.queue.next().await {
            sender.into_iter().for_each(decline);
        }
    }

    /// Sends requests and hands out responses until the stream ends. Returns whether it ended for lack of
    /// work.
    async fn exchange(
        &mut self,
        requests: UnboundedSender<ForwardRequest>,
        mut responses: Streaming<ForwardResponse>,
    ) -> bool {
        // This counts heartbeats instead of reading a clock. After a pause of this process, responses may be
        // waiting in the socket.
        let mut silence = Duration::ZERO;
        let mut used_at = Instant::now();
        let mut heartbeats = interval(HEARTBEAT_INTERVAL);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            // A failure to send shows as the end of the responses.
            tokio::select! {
                biased;
                _ = heartbeats.tick() => {
                    let progress = self.peers.last_progress(self.node);
                    let is_advancing = progress.is_some_and(|at| at.elapsed() < HEARTBEAT_INTERVAL);
                    silence = if is_advancing { Duration::ZERO } else { silence + HEARTBEAT_INTERVAL };
                    let is_idle = self.unanswered.is_empty() && used_at.elapsed() >= IDLE_TIMEOUT;
                    if is_idle || silence > FAILURE_TIMEOUT {
                        return is_idle;
                    }
                    let _ = requests.unbounded_send(ForwardRequest::default());
                }
                response = responses.next() => {
                    silence = Duration::ZERO;
                    if !self.receive(response.and_then(Result::ok)) {
                        return false;
                    }
                }
                Some((request, sender)) = self.queue.next() => {
                    used_at = Instant::now();
                    match sender {
                        Some(sender) if silence > SUSPICION_TIMEOUT => decline(sender),
                        _ => {
                            self.unanswered.extend(sender.map(|sender| (request.tag, sender)));
                            let _ = requests.unbounded_send(request);
                        }
                    }
                }
            }
        }
    }

    /// Hands out `response`, which is `None` if the stream has failed. Returns whether more may follow.
    fn receive(&mut self, response: Option<ForwardResponse>) -> bool {
        let Some(response) = response else { return false };
        if response.is_last {
            std::mem::take(&mut self.unanswered).into_values().for_each(decline);
            return false;
        }
        if let Some(sender) = self.unanswered.remove(&response.tag) {
            // The client may have disconnected.
            let _ = sender.send(response);
        }
        true
    }
}

fn decline(sender: oneshot::Sender<ForwardResponse>) {
    // The client may have disconnected.
    let _ = sender.send(ForwardResponse::default());
}
