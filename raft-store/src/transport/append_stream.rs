//! Replicates entries to one follower over a long-lived bidirectional gRPC stream.
//!
//! The first message carries only the route. AppendEntries requests are then pipelined, and the follower
//! replies in order. The stream ends on an error, a log conflict or a higher vote, and openraft opens a new
//! one.
//!
//! openraft sets no deadline on replies, so this module fails the stream when the oldest unanswered request
//! is older than `append_ms_max`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::MemberId;
use flotilla_types::mutants::{self, Mutant};
use futures::{Stream, StreamExt, stream};
use openraft::RPCTypes;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, Timeout};
use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Streaming;

use super::peer_client::{PeerClient, PeerClients, network_error, rpc_error};
use super::read_index_acks::accepts_leader;
use crate::convert;
use crate::group::heartbeat::aligned_deadline;
use crate::raft_types::{C, LogId};

type AppendResult = Result<StreamAppendResult<C>, RPCError<C>>;

/// The requests that await a reply, oldest first.
#[derive(Default)]
struct InFlight {
    sent: Mutex<VecDeque<SentRequest>>,
    /// Notified when the last in-flight request that carries entries gets its reply.
    entries_acked: Notify,
}

/// A request that awaits its reply.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SentRequest {
    at: Instant,
    has_entries: bool,
    /// The leader's term and the request's sequence number, for [`super::read_index_acks`].
    term: u64,
    sequence: u64,
}

/// Bounds of the exponential backoff between streams that get no reply.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// Opens a stream to the peer, sends the requests from `input` on it, and returns the replies.
pub(crate) async fn open<'s, S>(
    peer_client: &'s mut PeerClient,
    input: S,
) -> Result<BoxStream<'s, AppendResult>, RPCError<C>>
where
    S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
{
    // Skip the sleep entirely if there is no backoff. Even a zero sleep lasts until the timer's next
    // millisecond, and clients are waiting for a new leader's first stream.
    if !peer_client.backoff.is_zero() {
        tokio::time::sleep(BACKOFF_MIN).await;
        // End the backoff early if the peer is back and acknowledges a heartbeat.
        let peer_responded = peer_client.peers.read_index_acks.wait_for_ack(peer_client.target);
        let _ = tokio::time::timeout(peer_client.backoff.saturating_sub(BACKOFF_MIN), peer_responded).await;
    }
    peer_client.backoff = (peer_client.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
    let in_flight = Arc::new(InFlight::default());
    let sent = in_flight.clone();
    let stuck = Arc::new(AtomicBool::new(false));
    let mut stall_detector = StallDetector { last_prev_log_id: None, count: 0, stuck: stuck.clone() };
    // Send the route in a message of its own: the first request may come later than the server's
    // `HELLO_TIMEOUT`.
    let hello = pb::AppendRequest { route: Some(peer_client.route().into()), ..pb::AppendRequest::default() };
    let read_index_acks = peer_client.peers.read_index_acks.clone();
    let quorum = peer_client.peers.quorum.clone();
    let input = defer_commit_only_requests(
        input.inspect(move |request| stall_detector.observe(request)),
        sent.clone(),
    );
    let outbound = stream::iter([hello]).chain(input.map(move |request| {
        let (term, sequence) = (request.vote.leader_id.term, read_index_acks.next_sequence());
        sent.push(SentRequest {
            at: Instant::now(),
            has_entries: !request.entries.is_empty(),
            term,
            sequence,
        });
        let no_quorum = quorum.missing_for().is_some();
        pb::AppendRequest { no_quorum, ..convert::append_request_to_pb(&request, None) }
    }));
    // Stop taking requests once the reply stream is dropped. HTTP/2 would keep sending them, and all streams
    // to a member take entries from the same source, so entries taken by an abandoned stream would never be
    // acknowledged.
    let cancel = CancellationToken::new();
    let (outbound, _cancel_on_drop) =
        (outbound.take_until(cancel.clone().cancelled_owned()), cancel.drop_guard());
    let timeout = Duration::from_millis(peer_client.timings().append_ms_max);
    let timeout = peer_client.peers.faults.choose(failpoint::EARLY_APPEND_TIMEOUT, timeout, BACKOFF_MIN);
    let mut client = peer_client.client(ConnectionClass::Append)?;
    let timeout_error = peer_client.timeout_error(RPCTypes::AppendEntries, timeout);
    let opening: BoxFuture<'static, _> = Box::pin(async move { client.stream_append(outbound).await });
    let opened = tokio::time::timeout(timeout, opening).await;
    let inbound = match opened {
        Ok(opened) => opened.map_err(|status| rpc_error(&status))?.into_inner(),
        Err(_) => return Err(timeout_error.into()),
    };
    let (peers, member) = (peer_client.peers.clone(), peer_client.target);
    let replies = ReplyStream {
        inbound,
        peers,
        member,
        stuck,
        in_flight,
        timeout,
        timeout_error,
        backoff: &mut peer_client.backoff,
        acknowledged: &mut peer_client.acknowledged,
        _cancel_on_drop,
    };
    Ok(stream::unfold(Some(replies), next_reply).boxed())
}

impl InFlight {
    fn push(&self, sent: SentRequest) {
        self.sent.lock().push_back(sent);
    }

    fn oldest(&self) -> Option<SentRequest> {
        self.sent.lock().front().copied()
    }

    /// Removes and returns the oldest request, whose reply has arrived.
    fn pop(&self) -> Option<SentRequest> {
        let mut sent = self.sent.lock();
        let acked = sent.pop_front();
        if acked.is_some_and(|sent| sent.has_entries) && !has_entries(&sent) {
            self.entries_acked.notify_waiters();
        }
        acked
    }

    /// Waits until no request that carries entries is in flight.
    async fn wait_for_entry_acks(&self) {
        let entries_acked = self.entries_acked.notified();
        if has_entries(&self.sent.lock()) {
            entries_acked.await;
        }
    }
}

fn has_entries(sent: &VecDeque<SentRequest>) -> bool {
    sent.iter().any(|sent| sent.has_entries)
}

/// Delays requests that only update the commit index while entries are in flight.
///
/// openraft sends an empty request after each commit, which costs about as much as one with entries. The next
/// request supersedes it, because every request carries the commit index. If none follows, the delayed
/// request is sent once the in-flight entries are acknowledged. A broken stream loses nothing: unacknowledged
/// entries are resent with the current commit index.
fn defer_commit_only_requests<S>(
    input: S,
    in_flight: Arc<InFlight>,
) -> impl Stream<Item = AppendEntriesRequest<C>> + Send
where
    S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
{
    stream::unfold((input.fuse(), in_flight), |(mut input, in_flight)| async move {
        let mut request = input.next().await?;
        while request.entries.is_empty() {
            let next = tokio::select! {
                biased;
                next = input.next() => next,
                () = in_flight.wait_for_entry_acks() => None,
            };
            let Some(next) = next else { break };
            request = next;
        }
        Some((request, (input, in_flight)))
    })
}

/// Detects a stream that will never carry another entry. This works around an openraft bug that the simulator
/// found.
///
/// openraft streams the entries after some `prev_log_id`, and checks for new replication commands only once
/// it has reached the end of the log. If those entries are purged meanwhile (the follower got a snapshot
/// instead), it sends empty requests forever and never reads the command to resume after the snapshot.
/// Failing the stream makes it read that command.
struct StallDetector {
    last_prev_log_id: Option<LogId>,
    count: u32,
    stuck: Arc<AtomicBool>,
}

impl StallDetector {
    /// The number of consecutive empty requests at the same position below the commit index that indicates a
    /// stall. A single one is normal: the leader sends it to find where the follower's log matches its own.
    const EMPTY_REQUESTS_MAX: u32 = 2;

    fn observe(&mut self, request: &AppendEntriesRequest<C>) {
        let is_stalled = request.entries.is_empty() && request.prev_log_id < request.leader_commit;
        self.count = match is_stalled {
            true if self.last_prev_log_id == request.prev_log_id => self.count + 1,
            true => 1,
            false => 0,
        };
        self.last_prev_log_id = request.prev_log_id;
        if self.count >= Self::EMPTY_REQUESTS_MAX {
            self.stuck.store(true, Ordering::Relaxed);
        }
    }
}

struct ReplyStream<'s> {
    inbound: Streaming<pb::AppendReply>,
    peers: PeerClients,
    member: MemberId,
    /// Set by [`StallDetector`].
    stuck: Arc<AtomicBool>,
    in_flight: Arc<InFlight>,
    timeout: Duration,
    timeout_error: Timeout<C>,
    backoff: &'s mut Duration,
    acknowledged: &'s mut Option<LogId>,
    /// Ends the request stream when the reply stream is dropped.
    _cancel_on_drop: DropGuard,
}

/// Yields the next reply. The stream ends after any result other than a match, and openraft then opens a new
/// one.
async fn next_reply(replies: Option<ReplyStream<'_>>) -> Option<(AppendResult, Option<ReplyStream<'_>>)> {
    let mut replies = replies?;
    let result = replies.receive().await?;
    let should_continue = matches!(result, Ok(Ok(_)));
    Some((result, should_continue.then_some(replies)))
}

impl ReplyStream<'_> {
    async fn receive(&mut self) -> Option<AppendResult> {
        loop {
            let oldest = self.in_flight.oldest();
            let idle = || aligned_deadline(self.peers.heartbeat_origin, self.timeout);
            let deadline = oldest.map_or_else(idle, |sent| sent.at + self.timeout);
            tokio::select! {
                biased;
                reply = self.inbound.message() => return self.handle_reply(reply),
                () = tokio::time::sleep_until(deadline) => {
                    // Time out only if the same request is still unanswered. An idle stream may stay silent
                    // forever.
                    if oldest.is_some() && self.in_flight.oldest() == oldest {
                        return Some(Err(self.timeout_error.clone().into()));
                    }
                }
            }
        }
    }

    fn handle_reply(
        &mut self,
        reply: Result<Option<pb::AppendReply>, tonic::Status>,
    ) -> Option<AppendResult> {
        let sent = self.in_flight.pop();
        match reply {
            Ok(None) => None,
            Ok(Some(_))
                if self.stuck.load(Ordering::Relaxed)
                    || self.peers.snapshot_progress.take_abandoned(self.member) =>
            {
                Some(Err(network_error("the entries to send were purged; restarting replication")))
            }
            Ok(Some(reply)) => {
                *self.backoff = Duration::ZERO;
                let clock_ms = reply.clock_ms;
                self.peers.quorum.on_answer(self.member);
                self.peers.disks.record(self.member, reply.disk_pressure());
                let valid = super::validate::check_append_reply(&reply, &*self.peers.clock);
                let result = valid.and_then(|()| convert::append_reply_from_pb(reply)).map_err(network_error);
                if let Some(sent) = sent {
                    self.peers.clocks.record(self.member, clock_ms, sent.at);
                    if matches!(&result, Ok(result) if accepts_leader(result)) {
                        let accept_late_reply = mutants::is_injected(Mutant::LateAckConfirmsRead);
                        let sequence = if accept_late_reply {
                            self.peers.read_index_acks.next_sequence()
                        } else {
                            sent.sequence
                        };
                        self.peers.read_index_acks.record(self.member, sent.term, sequence);
                    }
                }
                Some(self.hide_log_reversion(result))
            }
            Err(status) => Some(Err(rpc_error(&status))),
        }
    }

    /// Turns a conflict at an entry that the member has acknowledged into a failure of the stream. openraft
    /// asserts that there is no such conflict, and `group::log_reversion` removes the member.
    fn hide_log_reversion(&mut self, result: AppendResult) -> AppendResult {
        match &result {
            Ok(Ok(matched)) => *self.acknowledged = (*self.acknowledged).max(*matched),
            Ok(Err(StreamAppendError::Conflict(at)))
                if self.acknowledged.is_some_and(|acknowledged| at.index <= acknowledged.index) =>
            {
                *self.backoff = BACKOFF_MAX;
                return Err(network_error("the member has lost entries that it acknowledged"));
            }
            _ => {}
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::{Entry, Payload};

    fn id(index: u64) -> LogId {
        convert::log_id_from_pb(&pb::LogId { term: 1, index })
    }

    /// Builds a request with `entries` entries after index `prev`, and commit index `committed`.
    fn request(prev: u64, entries: u64, committed: u64) -> AppendEntriesRequest<C> {
        let entry = |index| Entry { log_id: id(index), payload: Payload::Blank };
        AppendEntriesRequest {
            vote: convert::vote_from_pb(&pb::Vote { term: 1, committed: true, ..pb::Vote::default() }),
            prev_log_id: Some(id(prev)),
            entries: (prev + 1..=prev + entries).map(entry).collect(),
            leader_commit: Some(id(committed)),
        }
    }

    fn is_stuck(requests: &[AppendEntriesRequest<C>]) -> bool {
        let stuck = Arc::new(AtomicBool::new(false));
        let mut stall_detector = StallDetector { last_prev_log_id: None, count: 0, stuck: stuck.clone() };
        requests.iter().for_each(|request| stall_detector.observe(request));
        stuck.load(Ordering::Relaxed)
    }

    #[test]
    fn repeated_empty_requests_behind_commit_are_a_stall() {
        assert!(is_stuck(&[request(140, 0, 208), request(140, 0, 209)]));
        assert!(is_stuck(&[request(130, 10, 150), request(140, 0, 208), request(140, 0, 209)]));
    }

    #[test]
    fn probe_and_commit_updates_are_not_a_stall() {
        assert!(!is_stuck(&[request(140, 0, 208)]), "a probe");
        assert!(
            !is_stuck(&[request(140, 0, 139), request(140, 0, 140), request(140, 0, 140)]),
            "the follower has every committed entry"
        );
        assert!(!is_stuck(&[request(140, 0, 208), request(140, 3, 208), request(143, 0, 208)]));
    }

    #[tokio::test]
    async fn commit_only_requests_wait_for_in_flight_entries() {
        let in_flight = Arc::new(InFlight::default());
        let sent = |sequence| SentRequest { at: Instant::now(), has_entries: true, term: 1, sequence };
        let requests = [request(1, 2, 1), request(3, 0, 2), request(3, 1, 3), request(4, 0, 4)];
        let input = stream::iter(requests).chain(stream::pending()).boxed();
        let mut outbound = defer_commit_only_requests(input, in_flight.clone()).boxed();
        assert_eq!(outbound.next().await.map(|request| request.entries.len()), Some(2));
        in_flight.push(sent(1));
        let next = outbound.next().await.map(|request| request.entries.len());
        assert_eq!(next, Some(1), "the commit-only request is superseded");
        in_flight.push(sent(2));
        let mut last = outbound.next();
        assert!(futures::FutureExt::now_or_never(&mut last).is_none(), "entries are still in flight");
        in_flight.pop();
        in_flight.pop();
        assert_eq!(last.await.map(|request| request.entries.len()), Some(0));
    }
}
