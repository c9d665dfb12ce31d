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

use crate::group::heartbeat::has_begun;
use crate::transport::peer_client::{PeerClient, RaftClient};

/// Messages that HTTP/2 has not taken yet: more than a few mean that nothing goes.
const UNSENT_MAX: usize = 16;

/// One heartbeat, and who waits for its answer.
struct Ask {
    request: pb::AppendRequest,
    reply: Reply,
}

/// Takes an answer, or none if there is no such replica; or why the stream has ended.
type Reply = oneshot::Sender<Result<Option<pb::AppendReply>, Status>>;

/// The ways to other nodes, by their addresses. Shared by all groups of a node.
#[derive(Default)]
pub(crate) struct HeartbeatSenders(Mutex<BTreeMap<String, mpsc::Sender<Ask>>>);

impl HeartbeatSenders {
    /// The way that a link takes, and whether it is a new one.
    fn of(&self, link: &PeerClient) -> Result<(mpsc::Sender<Ask>, bool), Status> {
        let address = link.address();
        let mut heartbeat_senders = self.0.lock();
        if let Some(way) = heartbeat_senders.get(&address).filter(|way| !way.is_closed()) {
            return Ok((way.clone(), false));
        }
        let client = link.client_at(&address, ConnectionClass::Heartbeat);
        let client = client.map_err(|error| Status::unavailable(error.to_string()))?;
        let (way, asked) = mpsc::channel(GROUPS_MAX);
        let beats = Beats::of(link);
        link.links.spawner.spawn(carry(client, asked, beats));
        // Nodes come back at other addresses.
        heartbeat_senders.retain(|_, way| !way.is_closed());
        heartbeat_senders.insert(address, way.clone());
        Ok((way, true))
    }
}

/// When heartbeats come.
struct Beats {
    /// Those of all groups come every `interval`, counted from here.
    since: Instant,
    interval: Duration,
    /// A little less than a group waits for an answer before it asks again.
    patience: Duration,
}

impl Beats {
    fn of(link: &PeerClient) -> Self {
        let timings = link.timings();
        Self {
            since: link.links.since,
            interval: Duration::from_millis(timings.heartbeat_ms),
            patience: Duration::from_millis(timings.answer_ms_max() * 4 / 5),
        }
    }
}

/// Sends one heartbeat, which says whom it is for, and waits for its answer.
pub(crate) async fn ask(link: &PeerClient, request: &pb::AppendRequest) -> Result<pb::AppendReply, Status> {
    let mut answer = Err(ended());
    for _ in 0..2 {
        let (way, new) = link.links.heartbeat_senders.of(link)?;
        let (reply, answered) = oneshot::channel();
        // What cannot be sent is dropped, and its reply with it.
        drop(way.send(Ask { request: request.clone(), reply }).await);
        answer = answered.await.unwrap_or_else(|_| Err(ended()));
        // A stream that was open may have broken since: that says nothing of the node as it is now.
        if new || answer.is_ok() {
            break;
        }
    }
    let gone = || format!("replica {} is not there, or has stopped", link.route().to);
    answer?.ok_or_else(|| Status::failed_precondition(gone()))
}

fn ended() -> Status {
    Status::unavailable("the stream of heartbeats has ended")
}

fn silent() -> Status {
    Status::deadline_exceeded("the node does not answer heartbeats")
}

/// Carries heartbeats to one node until the stream breaks. Whoever waits then is told why.
async fn carry(client: RaftClient, mut asked: mpsc::Receiver<Ask>, beats: Beats) {
    let (requests, outbound) = futures::channel::mpsc::channel(UNSENT_MAX);
    let waiting = BTreeMap::new();
    let mut exchange = HeartbeatSender { requests, waiting, number: 0, unanswered: None, beats };
    let why = exchange.run(client, outbound, &mut asked).await;
    asked.close();
    let late = from_fn(|| asked.try_recv().ok()).map(|ask| ask.reply);
    for reply in exchange.waiting.into_values().chain(late) {
        // Whoever has gone needs no answer.
        let _ = reply.send(Err(why.clone()));
    }
}

/// One stream.
struct HeartbeatSender {
    requests: futures::channel::mpsc::Sender<pb::Heartbeats>,
    /// Who waits, by the number of the heartbeat.
    waiting: BTreeMap<u64, Reply>,
    /// The last number.
    number: u64,
    /// Since when nothing was answered of what was sent.
    unanswered: Option<Instant>,
    beats: Beats,
}

impl HeartbeatSender {
    /// Runs until the stream breaks, and says why it did.
    async fn run(
        &mut self,
        mut client: RaftClient,
        outbound: futures::channel::mpsc::Receiver<pb::Heartbeats>,
        asked: &mut mpsc::Receiver<Ask>,
    ) -> Status {
        let opening: BoxFuture<'static, _> =
            Box::pin(async move { client.stream_heartbeats(outbound).await });
        let mut replies = match timeout(self.beats.patience, opening).await {
            Ok(Ok(opened)) => opened.into_inner(),
            Ok(Err(status)) => return status,
            Err(_) => return silent(),
        };
        loop {
            tokio::select! {
                biased;
                message = replies.message() => match message {
                    Ok(Some(message)) => self.settle(message),
                    Ok(None) => return ended(),
                    Err(status) => return status,
                },
                first = asked.recv() => {
                    let Some(first) = first else { return ended() };
                    if has_begun(self.beats.since, self.beats.interval, Instant::now()) {
                        // The other groups are about to say theirs.
                        tokio::task::yield_now().await;
                    }
                    if !self.send(once(first).chain(from_fn(|| asked.try_recv().ok()))) {
                        return silent();
                    }
                }
            }
        }
    }

    /// Sends what is asked. False: nothing gets through. This call may hang where another one would pass.
    fn send(&mut self, asks: impl Iterator<Item = Ask>) -> bool {
        self.waiting.retain(|_, reply| !reply.is_closed());
        let mut heartbeats = Vec::new();
        for Ask { request, reply } in asks {
            self.number += 1;
            self.waiting.insert(self.number, reply);
            heartbeats.push(pb::Heartbeat { number: self.number, request: Some(request) });
        }
        let silence = self.unanswered.get_or_insert_with(Instant::now).elapsed();
        silence < self.beats.patience && self.requests.try_send(pb::Heartbeats { heartbeats }).is_ok()
    }

    fn settle(&mut self, message: pb::HeartbeatReplies) {
        self.unanswered = None;
        for pb::HeartbeatReply { number, reply } in message.replies {
            if let Some(waits) = self.waiting.remove(&number) {
                let _ = waits.send(Ok(reply));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use tokio::time::advance;

    use super::*;

    type Answers = Vec<oneshot::Receiver<Result<Option<pb::AppendReply>, Status>>>;

    fn send(exchange: &mut HeartbeatSender, count: usize) -> (bool, Answers) {
        let ask = |_| {
            let (reply, answer) = oneshot::channel();
            (Ask { request: pb::AppendRequest::default(), reply }, answer)
        };
        let (asks, answers): (Vec<Ask>, Answers) = (0..count).map(ask).unzip();
        (exchange.send(asks.into_iter()), answers)
    }

    #[tokio::test(start_paused = true)]
    async fn answers_come_in_any_order_and_a_stream_without_any_is_given_up() {
        let (requests, mut sent) = futures::channel::mpsc::channel(UNSENT_MAX);
        let (interval, patience) = (Duration::from_millis(100), Duration::from_millis(200));
        let beats = Beats { since: Instant::now(), interval, patience };
        let mut exchange =
            HeartbeatSender { requests, waiting: BTreeMap::new(), number: 0, unanswered: None, beats };

        let (goes, mut answers) = send(&mut exchange, 2);
        assert!(goes);
        let message = sent.next().await.expect("one message for both");
        assert_eq!(message.heartbeats.iter().map(|heartbeat| heartbeat.number).collect::<Vec<_>>(), [1, 2]);
        advance(patience).await;
        exchange
            .settle(pb::HeartbeatReplies { replies: vec![pb::HeartbeatReply { number: 2, reply: None }] });
        assert!(matches!(answers[1].try_recv(), Ok(Ok(None))));
        assert!(answers[0].try_recv().is_err(), "the first one still waits");

        assert!(send(&mut exchange, 1).0, "something was answered");
        advance(patience / 2).await;
        assert!(send(&mut exchange, 1).0);
        advance(patience / 2).await;
        assert!(!send(&mut exchange, 1).0, "nothing was answered for too long");
    }
}
