//! The long-lived `CommandStream` to one node, which multiplexes the operations of all callers.
//!
//! ```text
//!   callers --queue--> worker --outbox--> CommandStream --> node
//!      ^                 |
//!      +---- by tag -----+<--------------------------------- replies
//! ```
//!
//! The worker packs all queued operations into one message, so batches grow with load. When the stream
//! breaks, every pending operation fails immediately, with an error that says whether it may have reached the
//! node. The next operation opens a new stream. While the node is unresponsive, the worker probes the other
//! replicas for a new leader (see `failover`). When the path to the node changes (see `relay`), a new worker
//! takes the later operations, and the old one finishes those that it has.

use std::future::ready;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_env::connections::NODE_METADATA;
use flotilla_proto::kv_v1::{CommandRequest, CommandStreamRequest, CommandStreamResponse, Reply};
use futures::future::{Fuse, FusedFuture};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::connections::KvClient;
use crate::context::ClientContext;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::failover::{find_new_leaders, should_probe, superseded_error};
use crate::inflight::{InFlight, QueuedCommand};
use crate::retry::AttemptTarget;
use crate::retry_loop::wait_until;

/// The capacity of the worker's queue. Callers wait when it is full.
const QUEUE_CAPACITY: usize = 1024;
/// The number of messages that may wait for HTTP/2. While one waits, the worker fills the next.
const OUTBOX_CAPACITY: usize = 1;
/// The interval at which the worker checks whether the node has stopped replying.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A handle for sending operations to one node's stream worker.
pub(crate) struct NodeStream {
    address: Arc<str>,
    queue: mpsc::Sender<QueuedCommand>,
    has_sent: Arc<Mutex<HasSent>>,
}

/// Whether a stream has handed a message to the transport. Once it is set to false, the stream never does.
type HasSent = Arc<OnceLock<bool>>;

impl NodeStream {
    /// Spawns the worker, which connects when the first operation is queued.
    pub fn open(address: Arc<str>, client: KvClient, context: &ClientContext) -> Self {
        let (queue, incoming) = mpsc::channel(QUEUE_CAPACITY);
        let has_sent = Arc::new(Mutex::new(HasSent::default()));
        let worker = StreamWorker {
            address: address.clone(),
            client,
            context: context.clone(),
            queue: incoming,
            has_sent: has_sent.clone(),
        };
        context.env.spawner.spawn(worker.run());
        Self { address, queue, has_sent }
    }

    /// Sends one operation and waits for its reply until the target's deadline. `command` is called with the
    /// current time once the queue has capacity, so that the server-side timeout excludes that wait.
    pub async fn call(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
        command: impl FnOnce(Instant) -> CommandRequest,
    ) -> Result<Reply, EndpointError> {
        let deadline = target.deadline;
        let unsent = |kind, detail: &str| Err(EndpointError::unsent(&self.address, kind, detail));
        let permit = match wait_until(deadline, self.queue.reserve()).await {
            None => return unsent(EndpointErrorKind::TimedOut, "the send queue for this node is full"),
            Some(Err(_)) => return unsent(EndpointErrorKind::Broken, "the client was stopped"),
            Some(Ok(permit)) => permit,
        };
        let (reply, mut reply_rx) = oneshot::channel();
        let enqueued_at = Instant::now();
        permit.send(QueuedCommand { command: command(enqueued_at), enqueued_at, deadline, reply });
        let lost = |kind, detail: &str| Err(EndpointError::sent(&self.address, kind, detail));
        let last_progress = || context.connections.last_progress(&self.address);
        let result = target.deadline_from(enqueued_at).run(last_progress, &mut reply_rx).await;
        match result {
            None => {
                // While the lock is held, no new stream begins. An earlier one that took the operation has
                // answered it, and a later one skips it once the channel is closed.
                let has_sent = self.has_sent.lock();
                reply_rx.close();
                match reply_rx.try_recv() {
                    Ok(result) => result,
                    Err(_) if *has_sent.get_or_init(|| false) => {
                        lost(EndpointErrorKind::TimedOut, "request timed out")
                    }
                    Err(_) => unsent(EndpointErrorKind::TimedOut, "request timed out before it was sent"),
                }
            }
            Some(Err(_)) => lost(EndpointErrorKind::Broken, "the client was stopped"),
            Some(Ok(result)) => result,
        }
    }
}

struct StreamWorker {
    address: Arc<str>,
    client: KvClient,
    /// This context holds a sender for `queue`, so the queue closes only after the stream has been retired.
    /// Otherwise the worker stops when the client's spawner is cancelled.
    context: ClientContext,
    queue: mpsc::Receiver<QueuedCommand>,
    /// The state of the current stream.
    has_sent: Arc<Mutex<HasSent>>,
}

impl StreamWorker {
    async fn run(mut self) {
        while let Some(first) = self.queue.recv().await {
            *self.has_sent.lock() = HasSent::default();
            let mut in_flight = InFlight::new(self.address.clone());
            in_flight.add(first);
            let failure = self.run_stream(&mut in_flight).await;
            tracing::debug!(
                address = %self.address,
                %failure,
                in_flight = in_flight.len(),
                "command stream ended"
            );
            // Fail the queued operations too, so that their callers can try another node.
            in_flight.fill_batch(&mut self.queue);
            in_flight.fail(&failure, |_| true);
        }
    }

    /// Returns the request that opens a stream. It names the expected node, so that any other node refuses
    /// the stream, even one that does not know whose address this is.
    fn request<T>(&self, body: T) -> tonic::Request<T> {
        let mut request = self.context.connections.streaming_request(body);
        let registry = self.context.topology.view().registry;
        let mut holders = registry.nodes.iter().filter(|record| *record.address == *self.address);
        // If a node has taken over the address of one that is gone, the stream is for whichever answers.
        if let Some(record) = holders.next()
            && holders.next().is_none()
        {
            request.metadata_mut().insert(NODE_METADATA, record.node.into());
        }
        request
    }

    /// Runs one stream until it fails, and returns the failure of the operations in flight.
    async fn run_stream(&mut self, in_flight: &mut InFlight) -> EndpointError {
        let (outbox, body) = mpsc::channel::<CommandStreamRequest>(OUTBOX_CAPACITY);
        // The transport may poll the body after this function has returned. Whichever comes first decides, so
        // a message that has been reported as not sent is never handed out.
        let sent = self.has_sent.lock().clone();
        let may_send = sent.clone();
        let body = ReceiverStream::new(body).take_while(move |_| ready(*may_send.get_or_init(|| true)));
        let mut client = self.client.clone();
        let mut opening = pin!(client.command_stream(self.request(body)));
        let mut replies: Option<Streaming<CommandStreamResponse>> = None;
        let mut check = tokio::time::interval(SILENCE_CHECK_INTERVAL);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The state of the search for new leaders while this node is unresponsive.
        let mut last_probe = None;
        let mut leader_probe = Fuse::terminated();
        let mut path_changed = pin!(self.context.env.network.path_changed(&self.address).fuse());
        let status = loop {
            // `biased` keeps simulations deterministic. Replies are handled first because they unblock
            // callers. Sending comes after queueing, so that each message includes all queued operations.
            tokio::select! {
                biased;
                opened = &mut opening, if replies.is_none() => match opened {
                    Ok(response) => replies = Some(response.into_inner()),
                    Err(status) => break status,
                },
                message = next_response(&mut replies) => match message {
                    Ok(Some(message)) => {
                        in_flight.dispatch_replies(message);
                        leader_probe = Fuse::terminated();
                    }
                    Ok(None) => break Status::unavailable("the node ended the stream"),
                    Err(status) => break status,
                },
                first = self.queue.recv(), if !in_flight.has_batch() => {
                    let Some(first) = first else { break Status::cancelled("the stream was retired") };
                    in_flight.add(first);
                    // Callers whose replies arrived together wake up together. Yield so that their next
                    // operations can join this message.
                    tokio::task::yield_now().await;
                }
                permit = outbox.reserve(), if in_flight.has_batch() => match permit {
                    Ok(permit) => {
                        in_flight.fill_batch(&mut self.queue);
                        permit.send(in_flight.take_batch());
                    }
                    Err(_) => break Status::unavailable("the node reset the stream"),
                },
                _ = check.tick(), if in_flight.has_batch() || in_flight.len() > 0 => {
                    if in_flight.is_stuck(self.context.connections.last_progress(&self.address)) {
                        break Status::deadline_exceeded("request timed out and the stream is unresponsive");
                    }
                    // Even if sending is blocked, track the queued operations so that `is_stuck` sees their
                    // deadlines.
                    in_flight.fill_batch(&mut self.queue);
                    if leader_probe.is_terminated() && should_probe(in_flight.silent_for(), last_probe) {
                        last_probe = Some(Instant::now());
                        self.context.env.network.suspect(&self.address);
                        leader_probe =
                            find_new_leaders(&self.context, &self.address, in_flight.groups()).boxed().fuse();
                    }
                }
                is_relayed = &mut path_changed => {
                    self.context.retire_stream(&self.address);
                    if is_relayed && should_probe(in_flight.silent_for(), None) {
                        break Status::deadline_exceeded("no reply, and the node answers through an endpoint");
                    }
                }
                failed_over = &mut leader_probe => if !failed_over.is_empty() {
                    in_flight.fail(&superseded_error(&self.address), |gid| failed_over.contains(&gid));
                    // The remaining groups may have new leaders on other nodes, so probe again at the next
                    // check.
                    last_probe = None;
                    if in_flight.len() == 0 {
                        break Status::deadline_exceeded(
                            "no reply, and every group with a pending request now has its leader on \
                             another node",
                        );
                    }
                }
            }
        };
        let mut failure = EndpointError::from_status(&self.address, &status);
        // A node that accepted the stream may have executed its operations, whatever status ended it.
        failure.sent |= replies.is_some();
        // If HTTP/2 never polled the first message, nothing was sent.
        failure.sent &= *sent.get_or_init(|| false);
        failure
    }
}

async fn next_response(
    replies: &mut Option<Streaming<CommandStreamResponse>>,
) -> Result<Option<CommandStreamResponse>, Status> {
    match replies {
        Some(replies) => replies.message().await,
        None => std::future::pending().await,
    }
}
