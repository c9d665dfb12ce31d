//! One long-lived stream of operations to one node, shared by all callers.
//!
//! ```text
//!   callers --queue--> worker --outbox--> CommandStream --> node
//!      ^                 |
//!      +---- by tag -----+<--------------------------------- replies
//! ```
//!
//! The worker puts all that waits into one message, so the busier the client, the fewer messages per operation. When
//! the stream breaks, everything in flight fails at once, each operation knowing whether it may have reached the node;
//! the next operation opens a new stream. While the node is silent, the worker asks others whether they took over (`failover`).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_proto::kv_v1::{CommandRequest, CommandStreamRequest, CommandStreamResponse, Reply};
use futures::future::{Fuse, FusedFuture};
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::call::wait_until;
use crate::connections::KvClient;
use crate::context::ClientContext;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::failover::{find_new_leaders, should_probe, superseded_error};
use crate::inflight::{InFlight, QueuedCommand};

/// How many operations may wait for the worker; past this callers wait.
const QUEUE_CAPACITY: usize = 1024;
/// One message is with HTTP/2 while the next one fills.
const OUTBOX_CAPACITY: usize = 1;
/// How often the worker looks whether the stream has fallen silent.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The way to the stream of one node.
pub(crate) struct NodeStream {
    address: Arc<str>,
    queue: mpsc::Sender<QueuedCommand>,
}

impl NodeStream {
    /// Starts the worker. It connects when there is something to send.
    pub fn open(address: Arc<str>, client: KvClient, context: &ClientContext) -> Self {
        let (queue, incoming) = mpsc::channel(QUEUE_CAPACITY);
        let worker =
            StreamWorker { address: address.clone(), client, context: context.clone(), queue: incoming };
        context.env.spawner.spawn(worker.run());
        Self { address, queue }
    }

    /// Sends one operation, and waits for its reply until `deadline`. It is made once there is room for it, for the time it is then.
    pub async fn call(
        &self,
        command: impl FnOnce(Instant) -> CommandRequest,
        deadline: Instant,
    ) -> Result<Reply, EndpointError> {
        let unsent = |kind, detail: &str| Err(EndpointError::unsent(&self.address, kind, detail));
        let permit = match wait_until(deadline, self.queue.reserve()).await {
            None => return unsent(EndpointErrorKind::TimedOut, "too many operations wait to be sent there"),
            Some(Err(_)) => return unsent(EndpointErrorKind::Broken, "the client was stopped"),
            Some(Ok(permit)) => permit,
        };
        let (reply, reply_rx) = oneshot::channel();
        let enqueued_at = Instant::now();
        permit.send(QueuedCommand { command: command(enqueued_at), enqueued_at, deadline, reply });
        let lost = |kind, detail: &str| Err(EndpointError::sent(&self.address, kind, detail));
        match timeout_at(deadline, reply_rx).await {
            Err(_) => lost(EndpointErrorKind::TimedOut, "no answer in time"),
            Ok(Err(_)) => lost(EndpointErrorKind::Broken, "the client was stopped"),
            Ok(Ok(result)) => result,
        }
    }
}

struct StreamWorker {
    address: Arc<str>,
    client: KvClient,
    /// The worker ends with the client's spawner, not when the queue closes: its own pipe is in here.
    context: ClientContext,
    queue: mpsc::Receiver<QueuedCommand>,
}

impl StreamWorker {
    async fn run(mut self) {
        while let Some(first) = self.queue.recv().await {
            let mut in_flight = InFlight::new(self.address.clone());
            in_flight.add(first);
            let (status, sent) = self.run_stream(&mut in_flight).await;
            let mut failure = EndpointError::from_status(&self.address, &status);
            // Unless HTTP/2 asked for the first message, nothing left.
            failure.sent &= sent;
            tracing::debug!(node = %self.address, %failure, in_flight = in_flight.len(), "operation stream ended");
            // What still waits fails as well: its callers know whom else to ask.
            in_flight.fill_batch(&mut self.queue);
            in_flight.fail(&failure, |_| true);
        }
    }

    /// Runs one stream until it breaks; says why, and whether anything of it was sent.
    async fn run_stream(&mut self, in_flight: &mut InFlight) -> (Status, bool) {
        let (outbox, body) = mpsc::channel::<CommandStreamRequest>(OUTBOX_CAPACITY);
        let sent = Arc::new(AtomicBool::new(false));
        let sent_flag = sent.clone();
        let body = ReceiverStream::new(body).inspect(move |_| sent_flag.store(true, Ordering::Relaxed));
        let mut client = self.client.clone();
        let mut opening = pin!(client.command_stream(self.context.connections.streaming_request(body)));
        let mut replies: Option<Streaming<CommandStreamResponse>> = None;
        let mut check = tokio::time::interval(SILENCE_CHECK_INTERVAL);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A node that says nothing may have lost its groups to others.
        let mut last_probe = None;
        let mut leader_probe = Fuse::terminated();
        let status = loop {
            // Biased: the same in every run. Replies come first since they end waits; sending comes last so that all
            // that waits travels together.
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
                Some(first) = self.queue.recv(), if !in_flight.has_batch() => {
                    in_flight.add(first);
                    // Callers that were answered together go on together: their next operations join this one.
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
                    if in_flight.is_stuck() {
                        break Status::deadline_exceeded("no answer in time, and none to anything else");
                    }
                    // While nothing can be sent, what waits in the queue may run out of time as well.
                    in_flight.fill_batch(&mut self.queue);
                    if leader_probe.is_terminated() && should_probe(in_flight.silent_for(), last_probe) {
                        last_probe = Some(Instant::now());
                        leader_probe =
                            find_new_leaders(&self.context, &self.address, in_flight.groups()).boxed().fuse();
                    }
                }
                failed_over = &mut leader_probe => if !failed_over.is_empty() {
                    in_flight.fail(&superseded_error(&self.address), |gid| failed_over.contains(&gid));
                    // The other groups may be led by others yet.
                    last_probe = None;
                    if in_flight.len() == 0 {
                        break Status::deadline_exceeded("no answer, and other nodes took over");
                    }
                }
            }
        };
        (status, sent.load(Ordering::Relaxed))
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
