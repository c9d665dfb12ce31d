//! Replicates one group's entries to one follower, over the node's [shared streams](super::appends).
//!
//! AppendEntries requests are pipelined, and their results are returned in order. A pipeline ends on an
//! error, a log conflict or a higher vote, and openraft starts a new one. It runs entirely in openraft's
//! replication task.
//!
//! openraft sets no deadline on replies, so the pipeline fails when a request is unanswered and neither a
//! reply nor the acknowledgement of a fragment has arrived for `append_ms_max`. A large entry gets longer.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::mutants::{self, Mutant};
use futures::stream::{self, Fuse};
use futures::{FutureExt, Stream, StreamExt};
use openraft::RPCTypes;
use openraft::base::BoxStream;
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::PollSemaphore;
use tonic::Status;

use super::appends::LARGE_APPEND_BYTES;
use super::appends::sender::{AppendSender, Reply, StreamKind, refused_error, stream_ended_error};
use super::peer_client::{PeerClient, network_error, rpc_error};
use super::read_index_acks::accepts_leader;
use crate::group::options::large_work_time;
use crate::log::replica_log::next_index;
use crate::raft_types::{C, Payload};

type RpcResult = Result<AppendResult<C>, RPCError<C>>;

/// Bounds of the exponential backoff between pipelines that get no reply.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// No further request is sent while this many, or `IN_FLIGHT_BYTES_MAX` of entries, await their replies.
const IN_FLIGHT_MAX: usize = 64;
const IN_FLIGHT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// A member that has not been sent more than this many entries is catching up.
const UNSENT_ENTRIES_MAX: u64 = 4;

/// Starts a pipeline that sends the requests from `input` to the peer, and returns their results.
pub(super) async fn start<S>(client: &mut PeerClient, input: S) -> BoxStream<'_, RpcResult>
where
    S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
{
    // Skip the sleep entirely if there is no backoff. Even a zero sleep lasts until the timer's next
    // millisecond, and clients are waiting for a new leader's first pipeline.
    if !client.backoff.is_zero() {
        sleep(BACKOFF_MIN).await;
        // End the backoff early if the peer is back and acknowledges a heartbeat. A hibernating group waits
        // for that, because the checks of all groups share their attempts to reach a node that is down.
        let mut peer_responded = std::pin::pin!(client.peers.read_index_acks.wait_for_ack(client.target));
        let mut delay = client.backoff.saturating_sub(BACKOFF_MIN);
        while tokio::time::timeout(delay, &mut peer_responded).await.is_err()
            && client.peers.hibernation.duration().is_some()
        {
            delay = BACKOFF_MAX;
        }
    }
    client.backoff = (client.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
    let timeout = Duration::from_millis(client.peers.timings.append_ms_max);
    let timeout = client.peers.faults.choose(failpoint::EARLY_APPEND_TIMEOUT, timeout, BACKOFF_MIN);
    let resumed = client.peers.quorum.clone().wait_until_resumed();
    let stopped = client.peers.stop.clone().cancelled_owned();
    let mut pipeline = Some(Pipeline {
        catch_up_permits: PollSemaphore::new(client.peers.streams.catch_up_permits(client.peer.node)),
        next_permit: None,
        unread_index: next_index(&client.acknowledged),
        client,
        input: input.fuse(),
        next: None,
        in_flight: VecDeque::new(),
        stream: None,
        timeout,
        progress_at: Instant::now(),
        timer: Box::pin(sleep(timeout)),
        commit_timer: Box::pin(sleep(Duration::ZERO)),
    });
    // The pipeline ends after any result other than a match.
    let results = stream::poll_fn(move |cx| {
        let Some(running) = &mut pipeline else { return Poll::Ready(None) };
        let result = ready!(running.poll_result(cx));
        pipeline.take_if(|_| !matches!(result, Some(Ok(Ok(_)))));
        Poll::Ready(result)
    });
    // openraft polls the stream to its end even after a shutdown, when nothing would resume replication.
    Box::pin(resumed.map(move |()| results).flatten_stream().take_until(stopped))
}

struct Pipeline<'s, S> {
    client: &'s mut PeerClient,
    input: Fuse<S>,
    /// The request that has been taken from `input` but cannot be sent yet.
    next: Option<AppendEntriesRequest<C>>,
    /// The permits that all groups share for reading entries for the peer's node, and the one of `next`.
    catch_up_permits: PollSemaphore,
    next_permit: Option<OwnedSemaphorePermit>,
    /// The index of the first entry that `input` has not yielded yet.
    unread_index: u64,
    /// The requests that await a reply, oldest first.
    in_flight: VecDeque<SentRequest>,
    /// The stream of the latest request. All requests in flight are on it, so that they arrive in order.
    stream: Option<(StreamKind, Arc<AppendSender>)>,
    timeout: Duration,
    /// The latest time at which the pipeline is known to have made progress.
    progress_at: Instant,
    timer: Pin<Box<Sleep>>,
    /// Fires when a deferred commit index has to be sent.
    commit_timer: Pin<Box<Sleep>>,
}

/// A request that awaits its reply.
struct SentRequest {
    reply: oneshot::Receiver<Reply>,
    at: Instant,
    bytes: usize,
    _permit: Option<OwnedSemaphorePermit>,
    /// The leader's term and the request's sequence number, for [`super::read_index_acks`].
    term: u64,
    sequence: u64,
}

impl<S: Stream<Item = AppendEntriesRequest<C>> + Unpin> Pipeline<'_, S> {
    /// Sends what can be sent, and returns the next result. Returns `None` once all requests are answered and
    /// the input has ended.
    fn poll_result(&mut self, cx: &mut Context<'_>) -> Poll<Option<RpcResult>> {
        loop {
            if let Err(status) = self.send_requests(cx) {
                return Poll::Ready(Some(Err(rpc_error(&status))));
            }
            if let Some(oldest) = self.in_flight.front_mut()
                && let Poll::Ready(reply) = oldest.reply.poll_unpin(cx)
                && let Some(sent) = self.in_flight.pop_front()
            {
                let reply = reply.unwrap_or_else(|_| Err(stream_ended_error()));
                self.progress_at = Instant::now();
                // Both ends of a stream keep buffers as large as its largest message, which would add up over
                // the groups.
                if self.in_flight.is_empty()
                    && let Some((_, sender)) =
                        self.stream.take_if(|it| matches!(it.0, StreamKind::LargeEntries(_)))
                {
                    sender.finish();
                }
                return Poll::Ready(Some(self.handle_reply(&sent, reply)));
            }
            if self.in_flight.is_empty() && self.input.is_done() {
                return Poll::Ready(None);
            }
            let Some(oldest) = self.in_flight.front() else { return Poll::Pending };
            let deadline = oldest.at.max(self.progress_at) + self.timeout + large_work_time(oldest.bytes);
            let now = Instant::now();
            if deadline <= now {
                if let Some(at) = self.stream.as_ref().and_then(|(_, sender)| sender.progress_at())
                    && at > self.progress_at
                    && !self.client.peers.snapshot_progress.take_abandoned(self.client.target)
                {
                    self.progress_at = at;
                    continue;
                }
                let error = self.client.timeout_error(RPCTypes::AppendEntries, self.timeout);
                return Poll::Ready(Some(Err(error.into())));
            }
            // A timer that fires too early costs one more poll, which is cheaper than moving it each time.
            if self.timer.deadline() <= now || self.timer.deadline() > deadline {
                self.timer.as_mut().reset(deadline);
            }
            ready!(self.timer.poll_unpin(cx));
        }
    }

    fn send_requests(&mut self, cx: &mut Context<'_>) -> Result<(), Status> {
        loop {
            // Every request carries the commit index, so it supersedes an earlier one without entries.
            while self.next.as_ref().is_none_or(|next| next.entries.is_empty()) && self.read_request(cx) {}
            let Some(request) = self.next.take() else { return Ok(()) };
            if self.is_held(&request) {
                return Err(Status::aborted("a learner gets no entries until this leader has committed one"));
            }
            let (bytes, is_large) = measure(&request);
            let is_on_shared_stream = matches!(self.stream, Some((StreamKind::Entries, _)));
            let is_paused = self.client.peers.quorum.is_paused();
            if is_paused && self.in_flight.is_empty() {
                // The next pipeline waits without holding entries or permits.
                return Err(Status::aborted("replication is paused until a quorum answers this leader"));
            }
            let must_wait = is_paused
                || self.in_flight.len() >= IN_FLIGHT_MAX
                || self.in_flight.iter().map(|sent| sent.bytes).sum::<usize>() >= IN_FLIGHT_BYTES_MAX
                || (is_large && is_on_shared_stream && !self.in_flight.is_empty())
                || (request.entries.is_empty() && self.should_defer_commit(&request, cx));
            if must_wait {
                self.next = Some(request);
                return Ok(());
            }
            self.send(&request, bytes, is_large)?;
        }
    }

    /// Returns whether `request` would give entries to a learner before this leader has committed its first.
    ///
    /// If the leader were lost then, the learner could have the best log. It does not campaign, and would
    /// refuse its vote to a voter that needs it because of an uncommitted joint membership. The first commit
    /// never waits for a learner, and the membership cannot change before it, so a later pipeline succeeds.
    fn is_held(&self, request: &AppendEntriesRequest<C>) -> bool {
        request.leader_commit.is_none_or(|id| id.leader_id.term < request.vote.leader_id.term)
            && !request.entries.is_empty()
            && !self.client.peers.is_voter(self.client.target)
            && !mutants::is_injected(Mutant::LearnerNotHeld)
    }

    /// Moves a request from `input` to `next`. Returns `false` if none is ready.
    ///
    /// For a member that is catching up, `input` reads entries from disk. That needs a permit, which a large
    /// request keeps until its reply, so that memory stays bounded when a node catches up in many groups.
    fn read_request(&mut self, cx: &mut Context<'_>) -> bool {
        let is_behind = self.client.peers.log.next_index() > self.unread_index + UNSENT_ENTRIES_MAX;
        let permit = match is_behind.then(|| self.catch_up_permits.poll_acquire(cx)) {
            Some(Poll::Pending) => return false,
            Some(Poll::Ready(permit)) => permit,
            None => None,
        };
        let Poll::Ready(Some(request)) = self.input.poll_next_unpin(cx) else { return false };
        self.unread_index = next_index(&request.prev_log_id) + request.entries.len() as u64;
        self.next_permit = permit.filter(|_| measure(&request).1);
        self.next = Some(request);
        true
    }

    /// Returns whether a request that only updates the commit index should wait for one with entries.
    ///
    /// openraft sends such a request after each commit, and it costs about as much as one with entries. It
    /// waits while other requests are in flight, or another entry is [expected](crate::group::commit_delay).
    /// A broken stream loses nothing, because heartbeats carry the commit index too.
    fn should_defer_commit(&mut self, request: &AppendEntriesRequest<C>, cx: &mut Context<'_>) -> bool {
        if self.input.is_done() {
            return false;
        }
        if !self.in_flight.is_empty() {
            return true;
        }
        // This is a probe, and no entry follows it without a reply.
        if request.prev_log_id < request.leader_commit {
            return false;
        }
        let Some(deadline) = self.client.peers.commit_delay.deadline(Instant::now()) else { return false };
        self.commit_timer.as_mut().reset(deadline);
        self.commit_timer.poll_unpin(cx).is_pending()
    }

    fn send(
        &mut self,
        request: &AppendEntriesRequest<C>,
        bytes: usize,
        is_large: bool,
    ) -> Result<(), Status> {
        let client = &*self.client;
        let peers = &self.client.peers;
        let kind = if is_large { StreamKind::LargeEntries(peers.local.gid) } else { StreamKind::Entries };
        let (kind, sender) = match self.stream.take() {
            Some(current) if !self.in_flight.is_empty() || current.0 == kind && current.1.is_usable() => {
                current
            }
            _ => (kind, peers.streams.appends.get_or_open(client, kind)?.0),
        };
        let term = request.vote.leader_id.term;
        let sequence = peers.read_index_acks.next_sequence();
        let reply = sender.send(client.append_request(request), bytes);
        let at = Instant::now();
        let _permit = self.next_permit.take();
        self.in_flight.push_back(SentRequest { reply, at, bytes, _permit, term, sequence });
        self.stream = Some((kind, sender));
        Ok(())
    }

    fn handle_reply(&mut self, sent: &SentRequest, reply: Reply) -> RpcResult {
        let reply = reply.and_then(|reply| reply.ok_or_else(|| refused_error(self.client)));
        let reply: pb::AppendReply = reply.map_err(|status| rpc_error(&status))?;
        let peers = &self.client.peers;
        let member = self.client.target;
        if peers.snapshot_progress.take_abandoned(member) {
            return Err(network_error("the entries to send were purged; restarting replication"));
        }
        let result = self.client.read_append_reply(reply, sent.at);
        if matches!(&result, Ok(result) if accepts_leader(result)) {
            let accept_late_reply = mutants::is_injected(Mutant::LateAckConfirmsRead);
            let sequence =
                if accept_late_reply { peers.read_index_acks.next_sequence() } else { sent.sequence };
            peers.read_index_acks.record(member, sent.term, sequence);
        }
        self.client.backoff = Duration::ZERO;
        self.hide_log_reversion(result)
    }

    /// Turns a conflict at an entry that the member has acknowledged into a failure of the stream. openraft
    /// asserts that there is no such conflict, and `group::log_reversion` removes the member.
    fn hide_log_reversion(&mut self, result: RpcResult) -> RpcResult {
        match &result {
            Ok(Ok(matched)) => self.client.acknowledged = self.client.acknowledged.max(*matched),
            Ok(Err(AppendError::Conflict { log_id: at, .. }))
                if self.client.acknowledged.is_some_and(|acknowledged| at.index <= acknowledged.index) =>
            {
                self.client.backoff = BACKOFF_MAX;
                return Err(network_error("the member has lost entries that it acknowledged"));
            }
            _ => {}
        }
        result
    }
}

/// Returns the size of the request's entries, and whether it needs a stream of its own. An SST always does,
/// because the follower writes it to disk before it reads the next message.
fn measure(request: &AppendEntriesRequest<C>) -> (usize, bool) {
    let mut bytes = 0;
    let mut has_sst = false;
    for entry in &request.entries {
        if let Payload::Normal(commands) = &entry.payload {
            bytes += commands.len();
            has_sst |= !commands.sst.is_empty();
        }
    }
    (bytes, has_sst || bytes > LARGE_APPEND_BYTES)
}
