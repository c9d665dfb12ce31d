//! [`RedisServer`], and the loop of one connection.
//!
//! ```text
//!   socket --> input --> Parser --> dispatch --> Pipeline --> Output --> socket
//!                                                 |    ^
//!                                                 v    |
//!                                                 executor
//! ```
//!
//! One task drives all stages, including the commands in flight. Each pass moves everything that is ready, so
//! replies that complete together leave in one write.
//!
//! # Clients that do not read
//!
//! Many libraries write a whole pipeline before they read its first reply. If the server stopped reading as
//! soon as it could not write, both sides would wait forever. The connection therefore runs commands until it
//! holds 8 MiB of replies, and then buffers up to 16 MiB of further commands. Beyond that it stops reading,
//! which only slows a client that reads too. If the client takes nothing for 20 seconds, the connection
//! discards the commands that it has not started, and ends with an error reply.
//!
//! # Closing
//!
//! The connection answers every command that it has started, up to the first whose outcome is unknown. Only
//! `CLIENT KILL`, eviction, a client's timeout and the end of a shutdown's drain close it at once. A blocked
//! command gets no reply if its client stops sending, the node shuts down or stays isolated, or a cutover
//! fences the cluster.
//!
//! A client that closes the connection right after its commands may not care for the replies, so they still
//! run. One that has waited for a reply first has *timed out*, and its library may send the command again on
//! another connection. Its unanswered commands are then abandoned.
//!
//! The connection also closes after a transient error. Further commands may be in transit, and it could
//! not tell which of them were sent before the client saw the error, and so must not run.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::tls::Tls;
use flotilla_gateway::{Call, Error, Gateway};
use flotilla_server::auth::Access;
use flotilla_server::quota::{ClientQuota, MemoryPermit, NodeQuota};
use flotilla_server::redis_listener::{self, RedisListener};
use flotilla_types::mutants::{self, Mutant};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::connection_state::ConnectionState;
use super::dispatch;
use super::metrics::RedisMetrics;
use super::pipeline::{Completion, Pipeline};
use super::preview::{self, Preview};
use super::{NodeInfo, Server, sentinel};
use crate::commands::table::{self, Flags, Request};
use crate::execution::batch::{AtomicBatch, BatchOutcome, CLIENT_TIMEOUT_MIN};
use crate::execution::blocking;
use crate::execution::executor::Executor;
use crate::execution::local_replicas::LocalReplicas;
use crate::execution::pubsub::{Subscriber, Subscriptions};
use crate::overlay::limits::request_bytes_max;
use crate::resp::error::OutcomeUnknown;
use crate::resp::output::Output;
use crate::resp::parser::{Parser, ProtocolError, REQUEST_BYTES_MAX, Sender, request_bytes};
use crate::resp::value::{Protocol, Value};

/// The most that one read takes from the socket, and one pass from the input.
const READ_BYTES: usize = 16 * 1024;
/// The unsent replies at which no more commands are admitted.
const OUTPUT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The commands that are buffered while none are admitted because of unsent replies.
const INPUT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Replaces both limits until the client has authenticated.
const UNAUTHENTICATED_BYTES_MAX: usize = 64 * 1024;
/// How long a client may take no reply while both limits are reached.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
const STALLED: &str = "ERR the pipeline exceeds the limit of 8 MiB of unread replies and 16 MiB of commands, \
                       so this command and all later ones were not run: read replies while sending, or send \
                       shorter pipelines";
/// The size above which a request or the unsent replies need the node to have memory.
const LARGE_BYTES: usize = 256 * 1024;
/// How often a large request waits a second for memory. Then it is read anyway, and if the node has too
/// little, it closes the connections that hold the most.
const MEMORY_WAITS_MAX: usize = 10;
/// The unit in which commands count against the connection's quota.
const PERMIT_BYTES: usize = 64 * 1024;
/// The number of passes after which a busy connection lets other tasks run.
const PASSES_MAX: usize = 4;
/// How long input is read and discarded before the socket is closed.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// For how long a load balancer may still choose a fenced node. HAProxy's defaults take up to 6 seconds.
/// Meanwhile new connections are closed without an error, because libraries retry only after that.
const LOAD_BALANCER_DELAY: Duration = Duration::from_secs(10);
/// How long such a connection waits first, so that a few retries outlast the load balancer's delay.
const FENCED_CLOSE_DELAY: Duration = Duration::from_secs(2);
/// The delay of a later refusal, so that a client without a backoff does not reconnect in a busy loop.
const FENCED_REFUSAL_DELAY: Duration = Duration::from_millis(250);
const FENCED: &str = "CLUSTERDOWN this cluster is fenced by a cutover and runs no commands: retry until \
                      it ends, or connect to the successor that `flotilla status` names";

/// The Redis port of one node. Cheap to clone.
#[derive(Clone)]
pub struct RedisServer {
    pub(crate) server: Arc<Server>,
}

impl RedisServer {
    /// Creates a server that runs commands on `gateway`, for the users that `access` admits.
    /// `serving_check` returns why the node cannot serve, if so, and is called for every `PING`.
    pub fn new(
        gateway: &Gateway,
        access: Access,
        info: NodeInfo,
        serving_check: impl Fn() -> Option<String> + Send + Sync + 'static,
    ) -> Self {
        Self { server: Server::new(Executor::new(gateway.clone()), access, info, Box::new(serving_check)) }
    }

    /// Lets commands read the node's own `replicas` wherever a commit or a stamp confirms the result. Only
    /// the first call has an effect.
    pub fn set_local_replicas(&self, replicas: impl LocalReplicas) {
        self.server.executor.local_loads().replicas.get_or_init(|| Box::new(replicas));
    }

    /// Returns the counts of commands and connections.
    pub fn metrics(&self) -> Arc<RedisMetrics> {
        self.server.metrics.clone()
    }

    /// Returns the start of the collection `key` in `database`, or `None` if there is none.
    ///
    /// # Errors
    /// Fails if the key is invalid, if the caller may not read it, or if its shard is unavailable.
    pub fn preview<'a>(
        &'a self,
        call: &'a Call,
        database: u8,
        key: &'a Bytes,
    ) -> BoxFuture<'a, Result<Option<Preview>, Error>> {
        Box::pin(preview::read(&self.server.executor, call, database, key))
    }

    pub(crate) fn subscriptions(&self) -> &Subscriptions {
        self.server.executor.outbox().subscriptions()
    }

    /// Serves `listener`. Once `stop` is cancelled, each connection answers the commands that it has started
    /// and closes, and then the future ends.
    pub fn serve(
        self,
        listener: RedisListener,
        tls: Option<Tls>,
        quota: Arc<NodeQuota>,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // Polling a token takes its lock, so each connection gets its own child of this one.
            let connections = Mutex::new(stop.child_token());
            let serve = |socket| self.clone().serve_accepted(socket, connections.lock().child_token());
            let close = || std::mem::replace(&mut *connections.lock(), stop.child_token()).cancel();
            let local = listener.address().to_string();
            tokio::select! {
                () = listener.serve(tls, quota, &stop, serve) => {}
                () = Box::pin(sentinel::monitor(&self.server, &local, close)) => {}
            }
        })
    }

    /// Serves one connection that has no address and no certificate, such as one of the simulator.
    pub fn serve_in_memory(
        self,
        mut stream: DuplexStream,
        quota: ClientQuota,
        stop: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let state = ConnectionState::new(&self.server, quota, None, None);
            self.serve_connection(&mut stream, state, stop.child_token()).await;
        })
    }

    async fn serve_accepted(self, mut socket: redis_listener::Connection, stop: CancellationToken) {
        let quota = socket.quota().clone();
        let certificate = socket.certificate().cloned();
        let state = ConnectionState::new(&self.server, quota, socket.local_address(), certificate);
        self.serve_connection(&mut socket, state, stop).await;
    }

    /// Serves one connection, which has `stop` to itself.
    async fn serve_connection(
        &self,
        socket: &mut dyn Socket,
        mut state: ConnectionState,
        stop: CancellationToken,
    ) {
        let metrics = &self.server.metrics;
        let _open = metrics.open_connection();
        let quota = state.call().quota;
        let executor = state.executor().clone();
        let killed = state.killed();
        let _ended = state.stop.insert(stop.clone()).clone().drop_guard();
        match quota.fence().age() {
            Some(age) if age < LOAD_BALANCER_DELAY => sleep(FENCED_CLOSE_DELAY).await,
            Some(_) => {
                sleep(FENCED_REFUSAL_DELAY).await;
                state.refusal = Some(FENCED.to_owned());
            }
            None => {}
        }
        {
            let mut connection = Connection::new(&mut *socket, quota, &executor, metrics, stop);
            tokio::select! {
                biased;
                () = killed.cancelled() => {}
                () = connection.run(&mut state) => {}
            }
        }
        drop(state);
        // Closing a socket with unread data resets it, and the client could lose the last replies.
        let linger = async {
            socket.shutdown().await?;
            tokio::io::copy(&mut *socket, &mut tokio::io::sink()).await
        };
        drop(Box::pin(timeout(LINGER_TIMEOUT, linger)).await);
    }
}

/// The byte stream of a connection.
trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// What a connection must do before it admits further commands.
enum Event {
    /// Run a command that needs the connection's state.
    Barrier(Request),
    /// Wait for memory for a large request.
    LargeRequest,
    /// Close the socket.
    Close,
}

/// How much of the socket still works.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SocketState {
    Open,
    /// The client has finished sending, but may still read.
    HalfClosed,
    Failed,
}

struct Connection<'a> {
    socket: &'a mut dyn Socket,
    socket_state: SocketState,
    /// Since when the socket has had nothing to read and no command has ended.
    quiet_since: Option<Instant>,
    quota: ClientQuota,
    executor: &'a Executor,
    metrics: &'a RedisMetrics,
    /// Ends at a shutdown or a fence. It is `None` once the connection admits no more commands and discards
    /// input.
    admitting_until: Option<BoxFuture<'static, ()>>,
    /// The bytes that have been read and not parsed.
    input: VecDeque<u8>,
    parser: Parser,
    /// Whether the incomplete request has waited for memory, and so counts with its announced size.
    has_waited_for_memory: bool,
    permits: Vec<MemoryPermit>,
    pipeline: Pipeline<'a>,
    /// The window in flight.
    window: Option<BoxFuture<'a, Vec<BatchOutcome>>>,
    /// Ends the wait of the blocking command that is running, if any.
    blocked: Option<CancellationToken>,
    subscriber: Option<Arc<Subscriber>>,
    output: Output,
    /// Runs while both the input and the output are full, from when this many bytes had been sent.
    stall: Option<(u64, Pin<Box<Sleep>>)>,
    /// Copies of the connection's state, which a barrier borrows while it runs.
    protocol: Protocol,
    is_authenticated: bool,
    /// Whether the commands that are queued after `MULTI` exceed an ordinary request.
    has_large_queue: bool,
}

impl<'a> Connection<'a> {
    fn new(
        socket: &'a mut dyn Socket,
        quota: ClientQuota,
        executor: &'a Executor,
        metrics: &'a RedisMetrics,
        stop: CancellationToken,
    ) -> Self {
        let fence_begun = quota.fence().begun();
        let admitting_until = async move { stop.run_until_cancelled(fence_begun).await.unwrap_or_default() };
        Self {
            socket,
            socket_state: SocketState::Open,
            quiet_since: None,
            output: Output::new(quota.clone()),
            quota,
            executor,
            metrics,
            admitting_until: Some(Box::pin(admitting_until)),
            input: VecDeque::new(),
            parser: Parser::new(request_bytes_max(executor.gateway())),
            has_waited_for_memory: false,
            permits: Vec::new(),
            pipeline: Pipeline::default(),
            window: None,
            blocked: None,
            subscriber: None,
            stall: None,
            protocol: Protocol::default(),
            is_authenticated: false,
            has_large_queue: false,
        }
    }

    /// Serves commands until the socket is to be closed.
    async fn run(&mut self, state: &mut ConnectionState) {
        // A certificate logs its user in before the first command.
        if let Some(refusal) = state.refusal.take() {
            self.refuse(refusal);
        }
        loop {
            match poll_fn(|cx| self.poll(cx, Some(&mut *state))).await {
                Event::Barrier(request) => {
                    let Some(reply) = self.run_barrier(state, request).await else { return };
                    // The messages of a subscription that has ended precede the confirmation.
                    self.write_messages();
                    let completion = self.pipeline.complete_barrier(reply);
                    self.on_completion(completion);
                    self.protocol = state.protocol();
                    if let Some(subscriber) = state.record().subscriber.get() {
                        self.pipeline.reply(&mut self.output, self.protocol);
                        subscriber.resume(state.caller());
                        self.subscriber = Some(subscriber.clone());
                    }
                    if state.is_closing() {
                        self.stop_admitting();
                    }
                }
                Event::LargeRequest => {
                    let wait = Box::pin(wait_for_memory(self.quota.clone(), self.parser.announced_bytes()));
                    let Some(()) = self.meanwhile(wait).await else { return };
                    self.has_waited_for_memory = true;
                    self.update_permits();
                }
                Event::Close => return,
            }
        }
    }

    /// Returns the reply to a barrier, or `None` if the socket is to be closed first.
    async fn run_barrier(
        &mut self,
        state: &mut ConnectionState,
        request: Request,
    ) -> Option<Result<Value, OutcomeUnknown>> {
        if !blocking::may_block(&request) {
            return self.meanwhile(Box::pin(dispatch::run(state, request))).await;
        }
        let closing = self.blocked.insert(CancellationToken::new()).clone();
        let reply = self.meanwhile(Box::pin(dispatch::run_blocking(state, request, closing))).await;
        self.blocked = None;
        reply
    }

    /// Awaits `future`, while doing everything except admit commands. Returns `None` if the socket is to be
    /// closed first.
    async fn meanwhile<T>(&mut self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        poll_fn(|cx| match future.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => self.poll(cx, None).map(|_| None),
        })
        .await
    }

    /// Advances all stages. Without `state`, it admits no commands, and its only event is [`Event::Close`].
    fn poll(&mut self, cx: &mut Context<'_>, mut state: Option<&mut ConnectionState>) -> Poll<Event> {
        if self.admitting_until.as_mut().is_some_and(|stop| stop.as_mut().poll(cx).is_ready()) {
            self.stop_admitting();
        }
        self.subscriber.iter().for_each(|subscriber| subscriber.register(cx.waker()));
        for _ in 0..PASSES_MAX {
            let mut has_progressed = self.receive(cx);
            if has_progressed && self.has_client_timed_out() {
                return Poll::Ready(Event::Close);
            }
            self.write_messages();
            if state.as_mut().is_some_and(|state| self.admit(state)) {
                // The next window starts only once it has all commands that have arrived.
                has_progressed = true;
            } else {
                self.start_window();
            }
            if self.socket_state != SocketState::Open {
                self.pipeline.record_client_left();
            }
            has_progressed |= self.poll_window(cx);
            if self.pipeline.reply(&mut self.output, self.protocol) {
                has_progressed = true;
                self.quiet_since = None;
            }
            if let Some(request) = self.pipeline.next_barrier() {
                return Poll::Ready(Event::Barrier(request));
            }
            let sent_bytes = self.output.sent_bytes();
            let is_flushed = self.send(cx);
            has_progressed |= self.output.sent_bytes() != sent_bytes;
            has_progressed |= self.check_stall(cx);
            self.update_permits();
            if let Some(blocked) = &self.blocked
                && (self.socket_state != SocketState::Open || !self.is_admitting() || self.is_input_full())
            {
                blocked.cancel();
            }
            let has_ended =
                !self.is_admitting() || self.socket_state != SocketState::Open && self.input.is_empty();
            if has_ended && is_flushed && self.pipeline.is_empty() || self.quota.is_evicted() {
                return Poll::Ready(Event::Close);
            }
            if state.is_some() && self.needs_memory() {
                return Poll::Ready(Event::LargeRequest);
            }
            if !has_progressed {
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Moves pub/sub messages to the output. As in Redis, they follow the reply to a command in progress.
    fn write_messages(&mut self) {
        if let Some(subscriber) = &self.subscriber
            && self.window.is_none()
            && self.is_admitting()
        {
            subscriber.write(&mut self.output, self.protocol);
        }
    }

    fn is_admitting(&self) -> bool {
        self.admitting_until.is_some()
    }

    fn stop_admitting(&mut self) {
        self.admitting_until = None;
        self.input = VecDeque::new();
        self.parser = Parser::default();
    }

    /// Ends the connection with `error` as its last reply.
    fn refuse(&mut self, error: impl Into<String>) {
        self.stop_admitting();
        self.pipeline.push_last_reply(Value::error(error));
    }

    fn is_output_full(&self) -> bool {
        let bytes_max = if self.is_authenticated { OUTPUT_BYTES_MAX } else { UNAUTHENTICATED_BYTES_MAX };
        let unsent_bytes = self.output.unsent_bytes();
        unsent_bytes >= bytes_max || unsent_bytes >= LARGE_BYTES && self.lacks_memory()
    }

    /// After `MULTI`, the replies are short, and only reading on until `EXEC` frees the queue's memory.
    fn lacks_memory(&self) -> bool {
        !self.has_large_queue && !self.quota.has_memory(0)
    }

    /// A read does not fail for lack of memory, so a connection that is short of it runs one command at a
    /// time.
    fn can_admit(&self) -> bool {
        let has_memory = self.pipeline.is_empty() || !self.lacks_memory();
        self.is_admitting() && self.pipeline.can_admit() && has_memory && !self.is_output_full()
    }

    fn is_input_full(&self) -> bool {
        let bytes_max = if self.is_authenticated { INPUT_BYTES_MAX } else { UNAUTHENTICATED_BYTES_MAX };
        self.input.len() >= bytes_max
    }

    /// With a large queue, the connection would wait for its own memory.
    fn needs_memory(&self) -> bool {
        !self.has_large_queue && !self.has_waited_for_memory && self.parser.announced_bytes() > LARGE_BYTES
    }

    /// Ends the quiet period after a read, and returns whether the client has closed the connection because
    /// it timed out. A blocked command ends by itself, and large ones can take longer than a client waits.
    fn has_client_timed_out(&mut self) -> bool {
        let quiet_since = self.quiet_since.take();
        self.socket_state != SocketState::Open
            && quiet_since.is_some_and(|since| since.elapsed() >= CLIENT_TIMEOUT_MIN)
            && !self.pipeline.is_empty()
            && self.pipeline.bytes() <= LARGE_BYTES
            && self.output.unsent_bytes() == 0
            && self.blocked.is_none()
    }

    /// Reads once, if more input is wanted. Returns whether anything happened.
    fn receive(&mut self, cx: &mut Context<'_>) -> bool {
        // Only reading shows that a blocked client has closed its connection.
        let reads_ahead = self.is_output_full() || self.blocked.is_some();
        let wants_input = self.input.is_empty() || reads_ahead && !self.is_input_full();
        if self.socket_state != SocketState::Open || !wants_input {
            return false;
        }
        // The buffer is on the stack, so an idle connection has none.
        let mut buffer = [MaybeUninit::uninit(); READ_BYTES];
        let mut buffer = ReadBuf::uninit(&mut buffer);
        match Pin::new(&mut self.socket).poll_read(cx, &mut buffer) {
            Poll::Pending => {
                self.quiet_since.get_or_insert_with(Instant::now);
                return false;
            }
            Poll::Ready(Ok(())) if buffer.filled().is_empty() => self.socket_state = SocketState::HalfClosed,
            Poll::Ready(Ok(())) if self.is_admitting() => self.input.extend(buffer.filled()),
            Poll::Ready(Ok(())) => {}
            // TLS reports this if the client shuts the socket down without a closing alert.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                self.socket_state = SocketState::HalfClosed;
            }
            Poll::Ready(Err(_)) => self.fail(),
        }
        true
    }

    // A client may send a few commands and close without reading. Its writes still run, as in Redis. A long
    // backlog does not, because it could overwrite what the client writes on its next connection.
    fn fail(&mut self) {
        self.socket_state = SocketState::Failed;
        self.input.truncate(READ_BYTES);
    }

    /// Parses and admits commands while the limits allow. Returns whether it consumed any input.
    fn admit(&mut self, state: &mut ConnectionState) -> bool {
        let mut input = std::mem::take(&mut self.input);
        let mut consumed = 0;
        let available = input.as_slices().0;
        let mut rest = available.get(..READ_BYTES).unwrap_or(available);
        while !rest.is_empty() && self.can_admit() {
            self.is_authenticated = state.is_authenticated();
            let rest_bytes = rest.len();
            let sender = if self.is_authenticated { Sender::Authenticated } else { Sender::Anonymous };
            match self.parser.parse(&mut rest, sender) {
                Ok(Some(arguments)) => self.admit_one(state, arguments),
                Ok(None) => {}
                Err(error) => self.on_protocol_error(state, error),
            }
            consumed += rest_bytes - rest.len();
        }
        if consumed < input.len() && self.is_admitting() {
            input.drain(..consumed);
            self.input = input;
        }
        consumed > 0
    }

    fn admit_one(&mut self, state: &mut ConnectionState, arguments: Vec<Bytes>) {
        self.has_waited_for_memory = false;
        let bytes = request_bytes(&arguments);
        let (command, step) = dispatch::admit(state, arguments);
        self.has_large_queue = state.transaction.queued_bytes() > REQUEST_BYTES_MAX;
        // The client cannot receive the reply, and the read could be of a large value.
        if self.socket_state == SocketState::Failed
            && command.is_some_and(|it| it.flags.contains(Flags::READONLY))
        {
            return;
        }
        let timer = self.metrics.start(command, &step);
        self.pipeline.push(step, bytes, timer);
    }

    fn on_protocol_error(&mut self, state: &ConnectionState, error: ProtocolError) {
        if let ProtocolError::RequestTooLarge(_) = error {
            let command = self.parser.command_name().and_then(|name| table::find(name));
            let name = command.map_or("unknown", |command| command.name);
            self.quota.report_oversized(state.caller(), name, &error.to_string());
        }
        if error != ProtocolError::Http {
            return self.refuse(format!("ERR Protocol error: {error}"));
        }
        tracing::warn!(
            client = self.quota.address().map(tracing::field::display),
            "closing a connection that sent an HTTP request to the Redis port; a web page may be trying to \
             send commands through its visitor's browser"
        );
        self.stop_admitting();
    }

    /// Starts the next window, unless one is in flight or the output is full.
    fn start_window(&mut self) {
        if self.window.is_none()
            && !self.is_output_full()
            && let Some(batches) = self.pipeline.next_window()
        {
            let executor = self.executor;
            if mutants::is_injected(Mutant::PipelineReorders) {
                self.window = Some(Box::pin(execute_out_of_order(executor, batches)));
                return;
            }
            self.window = Some(Box::pin(async move { executor.execute(&batches).await }));
        }
    }

    /// Polls the window in flight, and returns whether it has completed.
    fn poll_window(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(window) = &mut self.window else { return false };
        let Poll::Ready(outcomes) = window.as_mut().poll(cx) else { return false };
        self.window = None;
        let completion = self.pipeline.complete_window(outcomes);
        self.on_completion(completion);
        true
    }

    fn on_completion(&mut self, completion: Completion) {
        if completion == Completion::Close {
            self.stop_admitting();
        }
    }

    /// Writes what the socket takes, and returns whether no reply is left.
    fn send(&mut self, cx: &mut Context<'_>) -> bool {
        if self.socket_state != SocketState::Failed {
            match self.output.poll_send(cx, &mut self.socket) {
                Poll::Pending => return false,
                Poll::Ready(Ok(())) => return true,
                Poll::Ready(Err(_)) => self.fail(),
            }
        }
        self.output.discard();
        true
    }

    /// Ends a pipeline that can make no progress, and returns whether it did so.
    fn check_stall(&mut self, cx: &mut Context<'_>) -> bool {
        let is_full = self.is_input_full() && self.is_output_full();
        let sent_bytes = self.output.sent_bytes();
        self.stall.take_if(|(sent_before, _)| !is_full || *sent_before != sent_bytes);
        if !is_full {
            return false;
        }
        let (_, timer) = self.stall.get_or_insert_with(|| (sent_bytes, Box::pin(sleep(STALL_TIMEOUT))));
        let has_stalled = timer.as_mut().poll(cx).is_ready();
        if has_stalled {
            self.refuse(STALLED);
        }
        has_stalled
    }

    /// Counts the buffered and the unanswered commands against the quota. The output counts itself.
    fn update_permits(&mut self) {
        let incomplete = if self.needs_memory() { 0 } else { self.parser.announced_bytes() };
        let subscribed = self.subscriber.as_ref().map_or(0, |subscriber| subscriber.bytes());
        let count = (self.input.len() + incomplete + subscribed + self.pipeline.bytes()) / PERMIT_BYTES;
        if count == 0 {
            self.permits = Vec::new();
        }
        self.permits.truncate(count);
        let missing = self.permits.len()..count;
        self.permits.extend(missing.filter_map(|_| self.quota.acquire_memory(PERMIT_BYTES)));
    }
}

/// Implements [`Mutant::PipelineReorders`]: the second batch overtakes the first if they share no key.
async fn execute_out_of_order(executor: &Executor, window: Vec<Arc<AtomicBatch>>) -> Vec<BatchOutcome> {
    fn keys(batch: &AtomicBatch) -> Vec<&Bytes> {
        batch.actions.iter().flat_map(|action| action.request.keys()).collect()
    }
    if window.len() < 2 || keys(&window[0]).iter().any(|key| keys(&window[1]).contains(key)) {
        return executor.execute(&window[..1]).await;
    }
    let second = executor.execute(&window[1..2]).await;
    executor.execute(&window[..1]).await.into_iter().chain(second).collect()
}

async fn wait_for_memory(quota: ClientQuota, bytes: usize) {
    for _ in 0..MEMORY_WAITS_MAX {
        if quota.wait_for_memory(bytes).await {
            return;
        }
    }
    // Near its limit, the node cannot afford to read the request anyway.
    while quota.is_under_pressure() && !quota.wait_for_memory(bytes).await {}
}
