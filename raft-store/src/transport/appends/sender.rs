//! Sends the appends of all groups to one peer node, and matches the replies to them.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::net::ConnectionClass;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::{GroupId, NodeId};
use futures::{Stream, stream};
use openraft::base::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::LARGE_APPEND_BYTES;
use super::fragments::{Link, Outgoing, WHOLE_BYTES_MAX};
use super::receiver::MESSAGE_APPENDS_MAX;
use crate::transport::STREAM_IDLE_INTERVAL;
use crate::transport::peer_client::{PeerClient, RaftClient};

/// The reply, `None` if the peer's node could not pass the append to Raft, or the error that ended the
/// stream.
pub(crate) type Reply = Result<Option<pb::AppendReply>, Status>;

/// Selects one of the streams to a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum StreamKind {
    /// The heartbeats of all groups.
    Heartbeats,
    /// The entries of all groups, except for large appends.
    Entries,
    /// One group's large appends, and the appends that follow while those are in flight.
    LargeEntries(GroupId),
    /// A [probe](crate::transport::link_probe) of the link.
    Probe,
}

/// The outgoing append streams of a node.
#[derive(Default)]
pub(crate) struct AppendSenders {
    /// The open streams, by peer node, kind and address.
    senders: Mutex<BTreeMap<(NodeId, StreamKind, String), Arc<AppendSender>>>,
    links: Mutex<BTreeMap<NodeId, Arc<Mutex<Link>>>>,
}

impl AppendSenders {
    /// Returns a usable stream to the peer's node, and whether this call has opened it.
    ///
    /// # Errors
    /// Fails if the peer's address is malformed.
    pub fn get_or_open(
        &self,
        peer: &PeerClient,
        kind: StreamKind,
    ) -> Result<(Arc<AppendSender>, bool), Status> {
        let key = (peer.peer.node, kind, peer.address());
        let mut senders = self.senders.lock();
        if let Some(sender) = senders.get(&key).filter(|sender| sender.is_usable()) {
            return Ok((sender.clone(), false));
        }
        let timings = &peer.peers.timings;
        let (class, timeout_ms) = match kind {
            StreamKind::Heartbeats => (ConnectionClass::Heartbeat, timings.heartbeat_reply_ms_max()),
            _ => (ConnectionClass::Append, timings.append_ms_max),
        };
        let client = peer.client_at(&key.2, class).map_err(|error| Status::unavailable(error.to_string()))?;
        // The stream expires before a request does, so that the group's next attempt gets a new one.
        let sender = Arc::new(AppendSender::new(Duration::from_millis(timeout_ms * 9 / 10)));
        let link = self.links.lock().entry(key.0).or_default().clone();
        sender.state.lock().fragments = Outgoing::new(link);
        peer.peers.spawner.spawn(run_stream(CloseOnDrop(sender.clone()), client));
        // Nodes may restart at new addresses, so the map would otherwise keep growing.
        senders.retain(|_, sender| !sender.closed.is_cancelled());
        senders.insert(key, sender.clone());
        Ok((sender, true))
    }

    /// Returns the most bytes of fragments that one node has acknowledged since the previous call.
    pub fn take_busiest_link_bytes(&self) -> usize {
        self.links.lock().values().map(|link| std::mem::take(&mut link.lock().acked_bytes)).max().unwrap_or(0)
    }

    /// Returns whether a large append of group `gid` has made progress within `time`.
    pub fn is_transferring(&self, gid: GroupId, time: Duration) -> bool {
        let senders = self.senders.lock();
        let mut large = senders.iter().filter(|((_, kind, _), _)| *kind == StreamKind::LargeEntries(gid));
        large.any(|(_, sender)| sender.progress_at().is_some_and(|at| at.elapsed() < time))
    }
}

/// The sending side of one stream. Its callers bound their requests in flight, and thereby its queue.
pub(crate) struct AppendSender {
    state: Mutex<State>,
    has_unsent: Notify,
    closed: CancellationToken,
    /// A stream that has not replied to anything for this long is replaced. A new one may work where this one
    /// hangs.
    silence_max: Duration,
}

#[derive(Default)]
struct State {
    /// The appends that HTTP/2 has not taken yet, each with the size of its entries.
    unsent: VecDeque<(pb::TaggedAppend, usize)>,
    /// The reply channels of all unanswered appends, by id.
    waiters: BTreeMap<u64, oneshot::Sender<Reply>>,
    last_id: u64,
    fragments: Outgoing,
    /// When the peer last acknowledged a fragment.
    progress_at: Option<Instant>,
    /// Since when appends have been waiting without any reply arriving.
    silent_since: Option<Instant>,
    /// Why the stream has ended.
    error: Option<Status>,
}

impl AppendSender {
    fn new(silence_max: Duration) -> Self {
        let (state, has_unsent, closed) = Default::default();
        Self { state, has_unsent, closed, silence_max }
    }

    /// Returns whether the stream is open. Closes it first if it has been silent for too long.
    pub fn is_usable(&self) -> bool {
        let mut state = self.state.lock();
        if state.silent_since.is_some_and(|since| since.elapsed() >= self.silence_max) {
            self.close(&mut state, Status::deadline_exceeded("the append stream to the peer node timed out"));
        }
        state.error.is_none()
    }

    /// Returns when the peer last acknowledged a fragment.
    pub fn progress_at(&self) -> Option<Instant> {
        self.state.lock().progress_at
    }

    /// Queues `request`, whose entries have `bytes` bytes, and returns the channel of its reply.
    pub fn send(&self, request: pb::AppendRequest, bytes: usize) -> oneshot::Receiver<Reply> {
        let (waiter, reply) = oneshot::channel();
        let mut state = self.state.lock();
        if let Some(error) = &state.error {
            drop(waiter.send(Err(error.clone())));
            return reply;
        }
        state.last_id += 1;
        let id = state.last_id;
        state.waiters.insert(id, waiter);
        state.silent_since.get_or_insert_with(Instant::now);
        state.unsent.push_back((pb::TaggedAppend { id, request: Some(request) }, bytes));
        if state.unsent.len() == 1 {
            self.has_unsent.notify_one();
        }
        reply
    }

    /// Ends the stream. Its only user must have received all replies.
    pub fn finish(&self) {
        self.close(&mut self.state.lock(), stream_ended_error());
    }

    /// Returns the stream of outgoing messages, which ends when this sender is closed.
    fn messages(self: Arc<Self>) -> impl Stream<Item = pb::Appends> + Send + 'static {
        stream::unfold(self, |sender| async move {
            loop {
                if let Some(fragment) = sender.next_fragment() {
                    return Some((pb::Appends { appends: Vec::new(), fragment: Some(fragment) }, sender));
                }
                sender.has_unsent.notified().await;
                // Let the other groups that are ready to run queue their appends too.
                tokio::task::yield_now().await;
                let appends = sender.take_unsent()?;
                if !appends.is_empty() {
                    return Some((pb::Appends { appends, fragment: None }, sender));
                }
            }
        })
    }

    /// Returns the next fragment of a long message, if one may be sent now. Closes the stream instead if all
    /// callers have timed out, because the rest of the message would only occupy the link.
    fn next_fragment(&self) -> Option<pb::Fragment> {
        let mut state = self.state.lock();
        if !state.fragments.has_unsent() {
            return None;
        }
        if state.waiters.values().all(oneshot::Sender::is_closed) {
            self.close(&mut state, stream_ended_error());
            return None;
        }
        state.silent_since.get_or_insert_with(Instant::now);
        let fragment = state.fragments.next_fragment()?;
        if fragment.is_last && !state.unsent.is_empty() {
            self.has_unsent.notify_one();
        }
        Some(fragment)
    }

    /// Takes the appends for one message, unless they have to be sent in fragments or wait for fragments.
    /// Returns `None` if the sender is closed.
    ///
    /// Drops those whose caller has timed out. The caller sends their entries again, so on a slow link the
    /// queue would otherwise grow until no append is answered in time.
    fn take_unsent(&self) -> Option<Vec<pb::TaggedAppend>> {
        let mut state = self.state.lock();
        if state.fragments.has_unsent() {
            return Some(Vec::new());
        }
        let mut appends = Vec::with_capacity(state.unsent.len());
        let mut bytes = 0;
        while bytes < LARGE_APPEND_BYTES
            && appends.len() < MESSAGE_APPENDS_MAX
            && let Some((append, size)) = state.unsent.pop_front()
        {
            if state.waiters.get(&append.id).is_none_or(oneshot::Sender::is_closed) {
                state.waiters.remove(&append.id);
                continue;
            }
            bytes += size;
            appends.push(append);
        }
        if !state.unsent.is_empty() {
            self.has_unsent.notify_one();
        }
        if bytes > WHOLE_BYTES_MAX {
            state.fragments.start(&pb::Appends { appends: std::mem::take(&mut appends), fragment: None });
        }
        state.error.is_none().then_some(appends)
    }

    fn deliver(&self, message: pb::AppendReplies) {
        let mut state = self.state.lock();
        for pb::TaggedAppendReply { id, reply } in message.replies {
            if let Some(waiter) = state.waiters.remove(&id) {
                // The caller may have timed out.
                drop(waiter.send(Ok(reply)));
            }
        }
        state.silent_since = None;
        if state.fragments.on_ack(message.fragment) {
            state.progress_at = Some(Instant::now());
            self.has_unsent.notify_one();
        }
    }

    /// Ends the stream, and fails all unanswered appends with `error`.
    fn close(&self, state: &mut State, error: Status) {
        for waiter in std::mem::take(&mut state.waiters).into_values() {
            drop(waiter.send(Err(error.clone())));
        }
        (state.unsent, state.silent_since) = Default::default();
        state.fragments.close();
        state.error.get_or_insert(error);
        self.has_unsent.notify_one();
        self.closed.cancel();
    }

    /// Closes the stream once a whole interval has passed without a new append.
    async fn close_when_idle(&self) {
        let mut last_id = 0;
        loop {
            sleep(STREAM_IDLE_INTERVAL).await;
            let mut state = self.state.lock();
            let is_awaited = state.waiters.values().any(|waiter| !waiter.is_closed());
            if std::mem::replace(&mut last_id, state.last_id) == state.last_id && !is_awaited {
                return self.close(&mut state, stream_ended_error());
            }
        }
    }
}

/// Closes the sender however its task ends.
struct CloseOnDrop(Arc<AppendSender>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close(&mut self.0.state.lock(), stream_ended_error());
    }
}

/// Opens the stream, and delivers its replies until it fails or is closed.
async fn run_stream(sender: CloseOnDrop, mut client: RaftClient) {
    let sender = &sender.0;
    let messages = sender.clone().messages();
    let opening: BoxFuture<'static, _> = Box::pin(async move { client.stream_appends(messages).await });
    let receive = pin!(async {
        let mut replies = opening.await?.into_inner();
        while let Some(message) = replies.message().await? {
            sender.deliver(message);
        }
        Ok(())
    });
    tokio::select! {
        biased;
        ended = receive => sender.close(&mut sender.state.lock(), ended.err().unwrap_or_else(stream_ended_error)),
        () = sender.closed.cancelled() => {}
        () = sender.close_when_idle() => {}
    }
}

/// Sends one heartbeat to the peer's node and waits for the reply.
pub(crate) async fn send_heartbeat(
    peer: &PeerClient,
    request: &pb::AppendRequest,
) -> Result<pb::AppendReply, Status> {
    let mut result = Err(stream_ended_error());
    for _ in 0..2 {
        let (sender, is_new) = peer.peers.streams.appends.get_or_open(peer, StreamKind::Heartbeats)?;
        result = sender.send(request.clone(), 0).await.unwrap_or_else(|_| Err(stream_ended_error()));
        // Retry once if an existing stream failed. It may have broken earlier, and the peer may be up again.
        if is_new || result.is_ok() {
            break;
        }
    }
    result?.ok_or_else(|| refused_error(peer))
}

/// Returns the error for an append that the peer's node did not pass to Raft.
pub(crate) fn refused_error(peer: &PeerClient) -> Status {
    let replica = peer.route().to;
    Status::failed_precondition(format!("replica {replica} is missing or stopped, or refused the append"))
}

pub(crate) fn stream_ended_error() -> Status {
    Status::unavailable("the stream to the peer node has ended")
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use tokio::time::advance;

    use super::*;
    use crate::transport::appends::fragments::Incoming;

    const SILENCE_MAX: Duration = Duration::from_millis(200);

    fn ids(message: Option<pb::Appends>) -> Vec<u64> {
        let message = message.expect("a message");
        let appends = match &message.fragment {
            Some(fragment) => Incoming::default().push(fragment).expect("a valid fragment"),
            None => message.appends,
        };
        appends.iter().map(|append| append.id).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn queued_appends_share_a_message_up_to_its_size_limit() {
        let sender = Arc::new(AppendSender::new(SILENCE_MAX));
        let _replies = [1, 1, LARGE_APPEND_BYTES, 1].map(|bytes| sender.send(Default::default(), bytes));
        let mut messages = pin!(sender.clone().messages());
        assert_eq!(ids(messages.next().await), [1, 2, 3]);
        assert_eq!(ids(messages.next().await), [4]);
        drop(CloseOnDrop(sender));
        assert!(messages.next().await.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_append_is_not_sent() {
        let sender = Arc::new(AppendSender::new(SILENCE_MAX));
        let [_first, second, _third] = [(); 3].map(|()| sender.send(Default::default(), 1));
        drop(second);
        assert_eq!(ids(pin!(sender.messages()).next().await), [1, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn replies_match_out_of_order_and_silent_stream_times_out() {
        let sender = AppendSender::new(SILENCE_MAX);
        let [mut first, mut second] = [(); 2].map(|()| sender.send(Default::default(), 0));
        advance(SILENCE_MAX).await;
        sender.deliver(pb::AppendReplies {
            replies: vec![pb::TaggedAppendReply { id: 2, reply: None }],
            fragment: 0,
        });
        assert!(matches!(second.try_recv(), Ok(Ok(None))));
        assert!(first.try_recv().is_err(), "the first append is still pending");

        assert!(sender.is_usable(), "a reply resets the timeout");
        let _third = sender.send(Default::default(), 0);
        advance(SILENCE_MAX / 2).await;
        assert!(sender.is_usable());
        advance(SILENCE_MAX / 2).await;
        assert!(!sender.is_usable(), "the silent stream times out");
        assert!(matches!(first.try_recv(), Ok(Err(_))), "its appends fail");
        assert!(matches!(sender.send(Default::default(), 0).try_recv(), Ok(Err(_))));
    }
}
