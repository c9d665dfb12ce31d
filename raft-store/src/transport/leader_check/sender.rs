//! Sends the leader checks of all groups to one peer node, and records the answers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::net::ConnectionClass;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::{MemberId, NodeId};
use futures::channel::mpsc;
use openraft::base::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Streaming;

use super::pacer::Pacer;
use super::receiver::MESSAGE_CHECKS_MAX;
use crate::code_probe;
use crate::convert;
use crate::ids::{Peer, ReplicaId};
use crate::raft_types::{LogId, Vote};
use crate::transport::STREAM_IDLE_INTERVAL;
use crate::transport::peer_client::{PeerClients, Traffic};

/// The pause after a failed exchange, so that reads do not make the node dial a dead peer in a loop.
const FAILURE_PAUSE: Duration = Duration::from_millis(20);

/// One leader's question to one member.
pub(crate) struct Check {
    /// The state of the leader, in which the answer is recorded.
    pub peers: PeerClients,
    pub member: MemberId,
    pub vote: Vote,
    /// The leader's last entry, if this check is the heartbeat of a hibernating group.
    pub hibernating_at: Option<LogId>,
}

/// The check queues of a node, by peer node and address.
#[derive(Default)]
pub(crate) struct CheckSenders(Mutex<BTreeMap<(NodeId, String), Arc<CheckQueue>>>);

struct CheckQueue {
    /// The checks for the next exchange, by recipient. `None` once the queue's task has ended.
    checks: Mutex<Option<BTreeMap<ReplicaId, Check>>>,
    has_checks: Notify,
}

impl CheckSenders {
    /// Sends `check` to `peer` in the next exchange. There is no result: an answer is recorded in the
    /// leader's [`crate::transport::read_index_acks`], and a check that times out is not repeated.
    pub fn send(&self, peer: &Peer, mut check: Check) {
        let key = (peer.node, check.peers.address_of(peer));
        let to = check.recipient();
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get(&key)
            && let Some(checks) = queue.checks.lock().as_mut()
        {
            if let Some(earlier) = checks.get(&to) {
                check.merge(earlier);
            }
            checks.insert(to, check);
            return queue.has_checks.notify_one();
        }
        let spawner = check.peers.spawner.clone();
        let timeout = Duration::from_millis(check.peers.timings.election_ms_max);
        let checks = Mutex::new(Some(BTreeMap::from([(to, check)])));
        let queue = Arc::new(CheckQueue { checks, has_checks: Notify::new() });
        queue.has_checks.notify_one();
        queues.retain(|_, queue| queue.checks.lock().is_some());
        queues.insert(key.clone(), queue.clone());
        let peer = Peer { node: key.0, address: key.1 };
        let sender = CheckSender {
            queue,
            peer,
            timeout,
            stream: None,
            in_flight: VecDeque::new(),
            pacer: Pacer::default(),
        };
        spawner.spawn(sender.run());
    }
}

type CheckStream = (mpsc::UnboundedSender<pb::LeaderChecks>, Streaming<pb::LeaderCheckReplies>);

/// The task that empties one queue.
struct CheckSender {
    queue: Arc<CheckQueue>,
    peer: Peer,
    /// The timeout of one exchange.
    timeout: Duration,
    /// The stream, while every message on it has been answered.
    stream: Option<CheckStream>,
    /// The oldest exchange is first.
    in_flight: VecDeque<Exchange>,
    pacer: Pacer,
}

/// A message that awaits its reply.
struct Exchange {
    checks: Vec<Check>,
    /// The sequence number of each check.
    sequences: Vec<u64>,
    sent_at: Instant,
}

/// Why a stream was dropped.
#[derive(Clone, Copy)]
enum Failure {
    /// A stream that had worked has ended. That may be long ago, and the peer may be up again.
    Broken,
    /// A new stream has failed, or the oldest exchange has timed out.
    NoAnswer,
}

impl Drop for CheckSender {
    fn drop(&mut self) {
        self.queue.checks.lock().take();
    }
}

impl CheckSender {
    async fn run(mut self) {
        loop {
            let is_idle = timeout(STREAM_IDLE_INTERVAL, self.queue.has_checks.notified()).await.is_err();
            if is_idle && self.queue.checks.lock().take_if(|checks| checks.is_empty()).is_some() {
                return;
            }
            let Some(first) = self.begin_exchange().await else { continue };
            match self.run_exchanges(first).await {
                Ok(()) => {}
                Err(Failure::Broken) => self.requeue(),
                Err(Failure::NoAnswer) => {
                    self.in_flight.pop_front();
                    self.requeue();
                    sleep(FAILURE_PAUSE).await;
                }
            }
        }
    }

    /// Moves the queued checks, if there are any, to a new exchange. The caller must send its message.
    async fn begin_exchange(&mut self) -> Option<pb::LeaderChecks> {
        // Let the other groups that are ready to run queue their checks too.
        tokio::task::yield_now().await;
        let checks = self.take_checks();
        if checks.is_empty() {
            return None;
        }
        let sent_at = self.pacer.start();
        let (sequences, messages) = checks.iter().map(|check| check.begin(sent_at)).unzip();
        self.in_flight.push_back(Exchange { checks, sequences, sent_at });
        Some(pb::LeaderChecks { checks: messages })
    }

    fn take_checks(&self) -> Vec<Check> {
        let mut checks = self.queue.checks.lock();
        let Some(checks) = checks.as_mut() else { return Vec::new() };
        if checks.len() > MESSAGE_CHECKS_MAX {
            self.queue.has_checks.notify_one();
        }
        std::iter::from_fn(|| checks.pop_first()).take(MESSAGE_CHECKS_MAX).map(|(_, check)| check).collect()
    }

    /// Queues the checks in flight for the next stream.
    fn requeue(&mut self) {
        let mut queued = self.queue.checks.lock();
        let Some(queued) = queued.as_mut() else { return };
        for check in self.in_flight.drain(..).rev().flat_map(|exchange| exchange.checks) {
            queued.entry(check.recipient()).and_modify(|later| later.merge(&check)).or_insert(check);
            self.queue.has_checks.notify_one();
        }
    }

    /// Sends `first` and further messages, and records the answers, until no exchange is in flight. Any
    /// failure drops the stream, so a reply always belongs to the oldest exchange.
    async fn run_exchanges(&mut self, first: pb::LeaderChecks) -> Result<(), Failure> {
        let mut failure = if self.stream.is_some() { Failure::Broken } else { Failure::NoAnswer };
        let (requests, mut replies) = match self.stream.take() {
            Some((requests, replies)) => {
                requests.unbounded_send(first).map_err(|_| failure)?;
                (requests, replies)
            }
            None => self.open(first).await.ok_or(failure)?,
        };
        while let Some(sent_at) = self.in_flight.front().map(|oldest| oldest.sent_at) {
            let may_send = async {
                self.pacer.ready(self.in_flight.len()).await;
                self.queue.has_checks.notified().await;
            };
            tokio::select! {
                biased;
                reply = timeout_at(sent_at + self.timeout, replies.message()) => {
                    let reply = reply.map_err(|_| Failure::NoAnswer)?.ok().flatten().ok_or(failure)?;
                    self.finish_exchange(&reply).ok_or(failure)?;
                    failure = Failure::Broken;
                }
                () = may_send => {
                    if let Some(message) = self.begin_exchange().await {
                        requests.unbounded_send(message).map_err(|_| failure)?;
                    }
                }
            }
        }
        self.stream = Some((requests, replies));
        Ok(())
    }

    /// Opens a stream that begins with `first`.
    async fn open(&mut self, first: pb::LeaderChecks) -> Option<CheckStream> {
        let any = self.in_flight.front()?.checks.first()?;
        let client = any.peers.client_for(any.member, &self.peer, Traffic::Control);
        let mut client = client.client_at(&self.peer.address, ConnectionClass::Heartbeat).ok()?;
        let (requests, outbound) = mpsc::unbounded();
        requests.unbounded_send(first).ok()?;
        let opening: BoxFuture<'static, _> = Box::pin(async move { client.check_leaders(outbound).await });
        let response = timeout(self.timeout, opening).await.ok()?.ok()?;
        Some((requests, response.into_inner()))
    }

    /// Records the answers to the oldest exchange. Returns `None` if their number is wrong.
    fn finish_exchange(&mut self, reply: &pb::LeaderCheckReplies) -> Option<()> {
        if reply.results.len() != self.in_flight.front()?.checks.len() {
            return None;
        }
        let Exchange { checks, sequences, sent_at } = self.in_flight.pop_front()?;
        for ((check, sequence), result) in checks.iter().zip(sequences).zip(&reply.results) {
            let result = pb::LeaderCheckResult::try_from(*result).unwrap_or_default();
            check.finish(result, reply, sequence, sent_at);
        }
        self.pacer.on_success(sent_at, Instant::now());
        Some(())
    }
}

impl Check {
    fn recipient(&self) -> ReplicaId {
        ReplicaId { member: self.member, ..self.peers.local }
    }

    /// Lets this check replace `earlier`. One check serves all the reads that wait, and a heartbeat too.
    fn merge(&mut self, earlier: &Self) {
        if earlier.vote == self.vote {
            self.hibernating_at = self.hibernating_at.or(earlier.hibernating_at);
        }
    }

    /// Returns the sequence number and the message of an attempt that starts now.
    fn begin(&self, now: Instant) -> (u64, pb::LeaderCheck) {
        if self.hibernating_at.is_some() {
            self.peers.quorum.on_request(self.member, now);
        }
        let message = pb::LeaderCheck {
            route: Some(self.peers.route_to(self.member).into()),
            vote: Some(convert::vote_to_pb(&self.vote)),
            hibernating_at: self.hibernating_at.as_ref().map(convert::log_id_to_pb),
        };
        (self.peers.read_index_acks.next_sequence(), message)
    }

    fn finish(
        &self,
        result: pb::LeaderCheckResult,
        reply: &pb::LeaderCheckReplies,
        sequence: u64,
        at: Instant,
    ) {
        use pb::LeaderCheckResult::{Confirmed, Deposed, NoAnswer, OutOfSync};
        let Self { peers, member, vote, hibernating_at } = self;
        if matches!(result, Confirmed | OutOfSync) {
            peers.read_index_acks.record(*member, vote.leader_id.term, sequence);
        }
        if result != NoAnswer {
            peers.quorum.on_check_answered(*member);
        }
        if hibernating_at.is_none() && result == Deposed {
            peers.faults.hit(code_probe::READ_CHECK_REFUSED);
        }
        if hibernating_at.is_some() && result != NoAnswer {
            peers.quorum.on_answer(*member);
            peers.clocks.record(*member, reply.clock_ms, at);
            peers.disks.record(*member, reply.disk_pressure());
        }
        match result {
            Confirmed if hibernating_at.is_some() => peers.on_hibernation_confirmed(*member, *vote, at),
            // A Raft heartbeat brings the member up to date, or tells openraft of the later term.
            OutOfSync | Deposed => peers.hibernation.interrupt(),
            Confirmed | NoAnswer => {}
        }
    }
}
