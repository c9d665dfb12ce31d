//! Replication to one peer over a long-lived gRPC stream, with pipelined requests.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::MemberId;
use flotilla_types::mutants::{self, Bug};
use futures::{Stream, StreamExt, stream};
use openraft::RPCTypes;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, Timeout};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Streaming;

use super::peer_client::{PeerClient, PeerClients, malformed, rpc_error};
use super::read_index_acks::follows;
use crate::convert;
use crate::group::heartbeat::moment_in;
use crate::raft_types::{C, LogId};

type Answer = Result<StreamAppendResult<C>, RPCError<C>>;

/// The requests without an answer.
#[derive(Default)]
struct InFlight {
    sent: Mutex<VecDeque<Sent>>,
    /// Tells that no entries are among them any more.
    settled: Notify,
}

/// One request on its way.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Sent {
    at: Instant,
    /// Whether it carries entries.
    entries: bool,
    /// The leader's term, and the request's number among all to the followers ([`super::read_index_acks`]).
    term: u64,
    number: u64,
}

/// Between streams that get no answer.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Opens a stream that carries `input`.
pub(crate) async fn open<'s, S>(
    link: &'s mut PeerClient,
    input: S,
) -> Result<BoxStream<'s, Answer>, RPCError<C>>
where
    S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
{
    // Also a sleep of no time lasts until the timer's next millisecond, and clients wait for a new leader's first stream.
    if !link.pause.is_zero() {
        tokio::time::sleep(PAUSE_MIN).await;
        // Who was away and is back answers a heartbeat.
        let back = link.links.read_index_acks.heard(link.to);
        let _ = tokio::time::timeout(link.pause.saturating_sub(PAUSE_MIN), back).await;
    }
    link.pause = (link.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
    let in_flight = Arc::new(InFlight::default());
    let sent = in_flight.clone();
    let stuck = Arc::new(AtomicBool::new(false));
    let mut stalls = Stalls { same: None, count: 0, stuck: stuck.clone() };
    // The first message says only who speaks to whom: the first request may be long in coming.
    let hello = pb::AppendRequest { route: Some(link.route().into()), ..pb::AppendRequest::default() };
    let read_index_acks = link.links.read_index_acks.clone();
    let input = without_mere_commits(input.inspect(move |request| stalls.see(request)), sent.clone());
    let outbound = stream::iter([hello]).chain(input.map(move |request| {
        let (term, number) = (request.vote.leader_id.term, read_index_acks.number());
        sent.push(Sent { at: Instant::now(), entries: !request.entries.is_empty(), term, number });
        convert::append(&request, None)
    }));
    // HTTP/2 goes on sending when nobody listens any more, and all streams to a member draw from the same entries: those that an
    // abandoned one took would never be acknowledged.
    let over = CancellationToken::new();
    let (outbound, _over) = (outbound.take_until(over.clone().cancelled_owned()), over.drop_guard());
    let patience = Duration::from_millis(link.timings().append_ms_max);
    let patience = link.links.faults.choose(failpoint::EARLY_APPEND_TIMEOUT, patience, PAUSE_MIN);
    let mut client = link.client(ConnectionClass::Append)?;
    let late = link.timeout(RPCTypes::AppendEntries, patience);
    let opening: BoxFuture<'static, _> = Box::pin(async move { client.stream_append(outbound).await });
    let opened = tokio::time::timeout(patience, opening).await;
    let inbound = match opened {
        Ok(opened) => opened.map_err(|status| rpc_error(&status))?.into_inner(),
        Err(_) => return Err(late.into()),
    };
    let (links, member) = (link.links.clone(), link.to);
    let answers =
        Answers { inbound, links, member, stuck, in_flight, patience, late, pause: &mut link.pause, _over };
    Ok(stream::unfold(Some(answers), next).boxed())
}

impl InFlight {
    fn push(&self, sent: Sent) {
        self.sent.lock().push_back(sent);
    }

    fn oldest(&self) -> Option<Sent> {
        self.sent.lock().front().copied()
    }

    /// The oldest has its answer.
    fn pop(&self) -> Option<Sent> {
        let mut sent = self.sent.lock();
        let answered = sent.pop_front();
        if answered.is_some_and(|sent| sent.entries) && !has_entries(&sent) {
            self.settled.notify_waiters();
        }
        answered
    }

    /// Waits until all entries have their answers.
    async fn settle(&self) {
        let settled = self.settled.notified();
        if has_entries(&self.sent.lock()) {
            settled.await;
        }
    }
}

fn has_entries(sent: &VecDeque<Sent>) -> bool {
    sent.iter().any(|sent| sent.entries)
}

/// Holds news of nothing but commits back while entries are on their way: the next entries say what is committed as well, and if none
/// follow, the news go when the answer is there. openraft makes such a request after each commit, and with its answer it costs as much
/// as one with entries. A stream that breaks loses nothing: entries without an answer are sent again, and the news with them.
fn without_mere_commits<S>(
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
                () = in_flight.settle() => None,
            };
            let Some(next) = next else { break };
            request = next;
        }
        Some((request, (input, in_flight)))
    })
}

/// Notices a stream that will never carry an entry again.
///
/// openraft streams the entries after some `prev` until the log ends, and looks for other orders only when it has sent
/// everything. If that part of the log is purged meanwhile (the peer was given a snapshot instead), it finds nothing to
/// send, and says nothing, for ever: the order to go on after the snapshot is never read. Ending the stream with a failure
/// makes it read its orders anew. Found by the simulation: a follower that was never brought up to date.
struct Stalls {
    same: Option<LogId>,
    count: u32,
    stuck: Arc<AtomicBool>,
}

impl Stalls {
    /// A single request without entries before what is committed is a probe.
    const MAX: u32 = 2;

    fn see(&mut self, request: &AppendEntriesRequest<C>) {
        let behind = request.entries.is_empty() && request.prev_log_id < request.leader_commit;
        self.count = match behind {
            true if self.same == request.prev_log_id => self.count + 1,
            true => 1,
            false => 0,
        };
        self.same = request.prev_log_id;
        if self.count >= Self::MAX {
            self.stuck.store(true, Ordering::Relaxed);
        }
    }
}

struct Answers<'s> {
    inbound: Streaming<pb::AppendReply>,
    links: PeerClients,
    member: MemberId,
    /// Set by [`Stalls`].
    stuck: Arc<AtomicBool>,
    in_flight: Arc<InFlight>,
    patience: Duration,
    late: Timeout<C>,
    pause: &'s mut Duration,
    /// Ends the requests.
    _over: DropGuard,
}

/// The next answer. After anything but a match the stream is over: openraft starts another.
async fn next(answers: Option<Answers<'_>>) -> Option<(Answer, Option<Answers<'_>>)> {
    let mut answers = answers?;
    let answer = answers.receive().await?;
    let go_on = matches!(answer, Ok(Ok(_)));
    Some((answer, go_on.then_some(answers)))
}

impl Answers<'_> {
    async fn receive(&mut self) -> Option<Answer> {
        loop {
            let oldest = self.in_flight.oldest();
            let idle = || moment_in(self.links.since, self.patience);
            let deadline = oldest.map_or_else(idle, |sent| sent.at + self.patience);
            tokio::select! {
                biased;
                reply = self.inbound.message() => return self.take(reply),
                () = tokio::time::sleep_until(deadline) => {
                    // Only the oldest unanswered request counts: an idle stream may be silent for ever.
                    if oldest.is_some() && self.in_flight.oldest() == oldest {
                        return Some(Err(self.late.clone().into()));
                    }
                }
            }
        }
    }

    fn take(&mut self, reply: Result<Option<pb::AppendReply>, tonic::Status>) -> Option<Answer> {
        let sent = self.in_flight.pop();
        match reply {
            Ok(None) => None,
            Ok(Some(_))
                if self.stuck.load(Ordering::Relaxed)
                    || self.links.snapshot_progress.take_cut_off(self.member) =>
            {
                Some(Err(malformed("the entries to send were purged: what to send is asked anew")))
            }
            Ok(Some(reply)) => {
                *self.pause = Duration::ZERO;
                let clock_ms = reply.clock_ms;
                let answer = convert::append_reply_from(reply).map_err(malformed);
                if let Some(sent) = sent {
                    self.links.clocks.heard(self.member, clock_ms, sent.at);
                    if matches!(&answer, Ok(answer) if follows(answer)) {
                        let late = mutants::is(Bug::LateAnswerConfirms);
                        let number = if late { self.links.read_index_acks.number() } else { sent.number };
                        self.links.read_index_acks.answered(self.member, sent.term, number);
                    }
                }
                Some(answer)
            }
            Err(status) => Some(Err(rpc_error(&status))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft_types::{Entry, Payload};

    fn id(index: u64) -> LogId {
        convert::log_id_from(&pb::LogId { term: 1, index })
    }

    /// What the leader sends after `prev`, of a log that is committed up to `committed`.
    fn request(prev: u64, entries: u64, committed: u64) -> AppendEntriesRequest<C> {
        let entry = |index| Entry { log_id: id(index), payload: Payload::Blank };
        AppendEntriesRequest {
            vote: convert::vote_from(&pb::Vote { term: 1, committed: true, ..pb::Vote::default() }),
            prev_log_id: Some(id(prev)),
            entries: (prev + 1..=prev + entries).map(entry).collect(),
            leader_commit: Some(id(committed)),
        }
    }

    fn is_stuck(requests: &[AppendEntriesRequest<C>]) -> bool {
        let stuck = Arc::new(AtomicBool::new(false));
        let mut stalls = Stalls { same: None, count: 0, stuck: stuck.clone() };
        requests.iter().for_each(|request| stalls.see(request));
        stuck.load(Ordering::Relaxed)
    }

    #[test]
    fn a_stream_that_has_nothing_to_send_before_the_logs_end_is_stuck() {
        assert!(is_stuck(&[request(140, 0, 208), request(140, 0, 209)]));
        assert!(is_stuck(&[request(130, 10, 150), request(140, 0, 208), request(140, 0, 209)]));
    }

    #[test]
    fn a_probe_and_news_of_commits_at_the_logs_end_are_not() {
        assert!(!is_stuck(&[request(140, 0, 208)]), "a probe");
        assert!(
            !is_stuck(&[request(140, 0, 139), request(140, 0, 140), request(140, 0, 140)]),
            "all is sent"
        );
        assert!(!is_stuck(&[request(140, 0, 208), request(140, 3, 208), request(143, 0, 208)]));
    }

    #[tokio::test]
    async fn news_of_commits_wait_for_the_entries_on_their_way() {
        let in_flight = Arc::new(InFlight::default());
        let sent = |number| Sent { at: Instant::now(), entries: true, term: 1, number };
        let requests = [request(1, 2, 1), request(3, 0, 2), request(3, 1, 3), request(4, 0, 4)];
        let input = stream::iter(requests).chain(stream::pending()).boxed();
        let mut going = without_mere_commits(input, in_flight.clone()).boxed();
        assert_eq!(going.next().await.map(|request| request.entries.len()), Some(2));
        in_flight.push(sent(1));
        let next = going.next().await.map(|request| request.entries.len());
        assert_eq!(next, Some(1), "the news before it are left out");
        in_flight.push(sent(2));
        let mut last = going.next();
        assert!(futures::FutureExt::now_or_never(&mut last).is_none(), "nothing has its answer yet");
        in_flight.pop();
        in_flight.pop();
        assert_eq!(last.await.map(|request| request.entries.len()), Some(0));
    }
}
