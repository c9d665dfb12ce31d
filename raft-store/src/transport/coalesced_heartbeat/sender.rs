//! Sends the heartbeats of all groups to one peer node, and matches the replies to them.

use std::collections::BTreeMap;
use std::iter::{from_fn, once};
use std::time::Duration;

use flotilla_env::net::ConnectionClass;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::limits::GROUPS_MAX;
use openraft::base::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::group::heartbeat::is_at_tick;
use crate::transport::peer_client::{PeerClient, RaftClient};

/// The number of messages that may wait for HTTP/2 to accept them. A larger backlog means that the stream is
/// stuck.
const UNSENT_MESSAGES_MAX: usize = 16;

/// A queued heartbeat and its reply channel.
struct PendingHeartbeat {
    request: pb::AppendRequest,
    reply: ReplySender,
}

/// Delivers the reply, `None` if the peer has no such replica or it did not respond, or the error that ended
/// the stream.
type ReplySender = oneshot::Sender<Result<Option<pb::AppendReply>, Status>>;

/// The heartbeat queue of each peer node, keyed by address. Shared by all groups of a node.
#[derive(Default)]
pub(crate) struct HeartbeatSenders(Mutex<BTreeMap<String, mpsc::Sender<PendingHeartbeat>>>);

impl HeartbeatSenders {
    /// Returns the queue for the peer's address, spawning its stream task if there is none. The flag is
    /// `true` if the stream is new.
    fn get_or_spawn(
        &self,
        peer_client: &PeerClient,
    ) -> Result<(mpsc::Sender<PendingHeartbeat>, bool), Status> {
        let address = peer_client.address();
        let mut heartbeat_senders = self.0.lock();
        if let Some(queue) = heartbeat_senders.get(&address).filter(|queue| !queue.is_closed()) {
            return Ok((queue.clone(), false));
        }
        let client = peer_client.client_at(&address, ConnectionClass::Heartbeat);
        let client = client.map_err(|error| Status::unavailable(error.to_string()))?;
        let (queue, receiver) = mpsc::channel(GROUPS_MAX);
        let schedule = HeartbeatSchedule::from_client(peer_client);
        peer_client.peers.spawner.spawn(run_stream(client, receiver, schedule));
        // Remove closed queues. Nodes may restart at new addresses, so the map would otherwise keep growing.
        heartbeat_senders.retain(|_, queue| !queue.is_closed());
        heartbeat_senders.insert(address, queue.clone());
        Ok((queue, true))
    }
}

/// The node-wide heartbeat ticks and the stream's timeout.
struct HeartbeatSchedule {
    /// Ticks are `interval` apart, starting at this instant.
    origin: Instant,
    interval: Duration,
    /// The timeout for opening the stream and for getting any reply. It is slightly shorter than a group's
    /// heartbeat timeout, so that the group's next attempt finds a silent stream expired.
    timeout: Duration,
}

impl HeartbeatSchedule {
    fn from_client(peer_client: &PeerClient) -> Self {
        let timings = peer_client.timings();
        Self {
            origin: peer_client.peers.heartbeat_origin,
            interval: Duration::from_millis(timings.heartbeat_ms),
            timeout: Duration::from_millis(timings.heartbeat_reply_ms_max() * 4 / 5),
        }
    }
}

/// Sends one heartbeat on the stream to the peer's node and waits for the reply. `request` must include its
/// route.
pub(crate) async fn send_heartbeat(
    peer_client: &PeerClient,
    request: &pb::AppendRequest,
) -> Result<pb::AppendReply, Status> {
    let mut result = Err(stream_ended_error());
    for _ in 0..2 {
        let (queue, is_new_stream) = peer_client.peers.heartbeat_senders.get_or_spawn(peer_client)?;
        let (reply, reply_receiver) = oneshot::channel();
        // If the queue is closed, the reply sender is dropped with the heartbeat, which fails the wait below.
        drop(queue.send(PendingHeartbeat { request: request.clone(), reply }).await);
        result = reply_receiver.await.unwrap_or_else(|_| Err(stream_ended_error()));
        // Retry once if an existing stream failed. It may have broken earlier, and the peer may be up again.
        if is_new_stream || result.is_ok() {
            break;
        }
    }
    let not_found =
        || format!("replica {} is missing, stopped or unresponsive on its node", peer_client.route().to);
    result?.ok_or_else(|| Status::failed_precondition(not_found()))
}

fn stream_ended_error() -> Status {
    Status::unavailable("the heartbeat stream has ended")
}

fn timeout_error() -> Status {
    Status::deadline_exceeded("the heartbeat stream to the peer node timed out")
}

/// Runs the heartbeat stream to one node until it fails, then sends the error to every waiting caller.
async fn run_stream(
    client: RaftClient,
    mut receiver: mpsc::Receiver<PendingHeartbeat>,
    schedule: HeartbeatSchedule,
) {
    let (requests, outbound) = futures::channel::mpsc::channel(UNSENT_MESSAGES_MAX);
    let in_flight = BTreeMap::new();
    let mut sender = HeartbeatSender { requests, in_flight, last_id: 0, unanswered_since: None, schedule };
    let reason = sender.run(client, outbound, &mut receiver).await;
    receiver.close();
    let unsent = from_fn(|| receiver.try_recv().ok()).map(|heartbeat| heartbeat.reply);
    for reply in sender.in_flight.into_values().chain(unsent) {
        // The caller may have timed out.
        let _ = reply.send(Err(reason.clone()));
    }
}

/// The sending side of one heartbeat stream.
struct HeartbeatSender {
    requests: futures::channel::mpsc::Sender<pb::Heartbeats>,
    /// The reply channels of the heartbeats in flight, keyed by heartbeat id.
    in_flight: BTreeMap<u64, ReplySender>,
    last_id: u64,
    /// When the first message after the latest reply was sent. `None` if nothing was sent since that reply.
    unanswered_since: Option<Instant>,
    schedule: HeartbeatSchedule,
}

impl HeartbeatSender {
    /// Runs until the stream fails, and returns the error.
    async fn run(
        &mut self,
        mut client: RaftClient,
        outbound: futures::channel::mpsc::Receiver<pb::Heartbeats>,
        receiver: &mut mpsc::Receiver<PendingHeartbeat>,
    ) -> Status {
        let opening: BoxFuture<'static, _> =
            Box::pin(async move { client.stream_heartbeats(outbound).await });
        let mut replies = match timeout(self.schedule.timeout, opening).await {
            Ok(Ok(opened)) => opened.into_inner(),
            Ok(Err(status)) => return status,
            Err(_) => return timeout_error(),
        };
        loop {
            tokio::select! {
                biased;
                message = replies.message() => match message {
                    Ok(Some(message)) => self.handle_replies(message),
                    Ok(None) => return stream_ended_error(),
                    Err(status) => return status,
                },
                first = receiver.recv() => {
                    let Some(first) = first else { return stream_ended_error() };
                    if is_at_tick(self.schedule.origin, self.schedule.interval, Instant::now()) {
                        // Yield, so that the other groups can queue their heartbeats for this tick.
                        tokio::task::yield_now().await;
                    }
                    if !self.send(once(first).chain(from_fn(|| receiver.try_recv().ok()))) {
                        return timeout_error();
                    }
                }
            }
        }
    }

    /// Sends `pending` in one message. Returns `false` if the stream is backlogged or has been silent for too
    /// long. The caller then closes it, because a new stream may work where this one hangs.
    fn send(&mut self, pending: impl Iterator<Item = PendingHeartbeat>) -> bool {
        self.in_flight.retain(|_, reply| !reply.is_closed());
        let mut heartbeats = Vec::new();
        for PendingHeartbeat { request, reply } in pending {
            self.last_id += 1;
            self.in_flight.insert(self.last_id, reply);
            heartbeats.push(pb::Heartbeat { id: self.last_id, request: Some(request) });
        }
        let silence = self.unanswered_since.get_or_insert_with(Instant::now).elapsed();
        silence < self.schedule.timeout && self.requests.try_send(pb::Heartbeats { heartbeats }).is_ok()
    }

    fn handle_replies(&mut self, message: pb::HeartbeatReplies) {
        self.unanswered_since = None;
        for pb::HeartbeatReply { id, reply } in message.replies {
            if let Some(waiter) = self.in_flight.remove(&id) {
                let _ = waiter.send(Ok(reply));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use tokio::time::advance;

    use super::*;

    type ReplyReceivers = Vec<oneshot::Receiver<Result<Option<pb::AppendReply>, Status>>>;

    fn send(sender: &mut HeartbeatSender, count: usize) -> (bool, ReplyReceivers) {
        let heartbeat = |_| {
            let (reply, result) = oneshot::channel();
            (PendingHeartbeat { request: pb::AppendRequest::default(), reply }, result)
        };
        let (pending, replies): (Vec<PendingHeartbeat>, ReplyReceivers) = (0..count).map(heartbeat).unzip();
        (sender.send(pending.into_iter()), replies)
    }

    #[tokio::test(start_paused = true)]
    async fn replies_match_out_of_order_and_silent_stream_times_out() {
        let (requests, mut sent) = futures::channel::mpsc::channel(UNSENT_MESSAGES_MAX);
        let (interval, timeout) = (Duration::from_millis(100), Duration::from_millis(200));
        let schedule = HeartbeatSchedule { origin: Instant::now(), interval, timeout };
        let mut sender = HeartbeatSender {
            requests,
            in_flight: BTreeMap::new(),
            last_id: 0,
            unanswered_since: None,
            schedule,
        };

        let (is_sent, mut replies) = send(&mut sender, 2);
        assert!(is_sent);
        let message = sent.next().await.expect("one message for both");
        assert_eq!(message.heartbeats.iter().map(|heartbeat| heartbeat.id).collect::<Vec<_>>(), [1, 2]);
        advance(timeout).await;
        sender.handle_replies(pb::HeartbeatReplies {
            replies: vec![pb::HeartbeatReply { id: 2, reply: None }],
        });
        assert!(matches!(replies[1].try_recv(), Ok(Ok(None))));
        assert!(replies[0].try_recv().is_err(), "the first heartbeat is still pending");

        assert!(send(&mut sender, 1).0, "a reply resets the timeout");
        advance(timeout / 2).await;
        assert!(send(&mut sender, 1).0);
        advance(timeout / 2).await;
        assert!(!send(&mut sender, 1).0, "the silent stream times out");
    }
}
