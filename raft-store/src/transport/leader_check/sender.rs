//! Sends the leader checks of all groups to one peer node, and records the answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::net::ConnectionClass;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::{MemberId, NodeId};
use futures::channel::mpsc;
use openraft::base::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming};

use super::receiver::MESSAGE_CHECKS_MAX;
use crate::code_probe;
use crate::convert;
use crate::ids::{Peer, ReplicaId};
use crate::raft_types::{LogId, Vote};
use crate::transport::STREAM_IDLE_INTERVAL;
use crate::transport::appends::sender::stream_ended_error;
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
    /// leader's [`crate::transport::read_index_acks`], and a lost check is not repeated.
    pub fn send(&self, peer: &Peer, mut check: Check) {
        let key = (peer.node, check.peers.address_of(peer));
        let to = ReplicaId { member: check.member, ..check.peers.local };
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get(&key)
            && let Some(checks) = queue.checks.lock().as_mut()
        {
            // One check serves all the reads that are waiting, and a heartbeat too.
            let earlier = checks.get(&to).filter(|earlier| earlier.vote == check.vote);
            check.hibernating_at = check.hibernating_at.or(earlier.and_then(|it| it.hibernating_at));
            checks.insert(to, check);
            return queue.has_checks.notify_one();
        }
        let spawner = check.peers.spawner.clone();
        let timeout_ms = check.peers.timings.election_ms_max;
        let checks = Mutex::new(Some(BTreeMap::from([(to, check)])));
        let queue = Arc::new(CheckQueue { checks, has_checks: Notify::new() });
        queue.has_checks.notify_one();
        queues.retain(|_, queue| queue.checks.lock().is_some());
        queues.insert(key.clone(), queue.clone());
        let peer = Peer { node: key.0, address: key.1 };
        spawner.spawn(CheckSender { queue, peer, stream: None }.run(Duration::from_millis(timeout_ms)));
    }
}

/// The task that empties one queue.
struct CheckSender {
    queue: Arc<CheckQueue>,
    peer: Peer,
    stream: Option<(mpsc::UnboundedSender<pb::LeaderChecks>, Streaming<pb::LeaderCheckReplies>)>,
}

impl Drop for CheckSender {
    fn drop(&mut self) {
        self.queue.checks.lock().take();
    }
}

impl CheckSender {
    async fn run(mut self, exchange_timeout: Duration) {
        loop {
            let is_idle = timeout(STREAM_IDLE_INTERVAL, self.queue.has_checks.notified()).await.is_err();
            if is_idle && self.queue.checks.lock().take_if(|checks| checks.is_empty()).is_some() {
                return;
            }
            // Let the other groups that are ready to run queue their checks too.
            tokio::task::yield_now().await;
            let checks = self.take_checks();
            if checks.is_empty() {
                continue;
            }
            // An existing stream may have broken earlier, and the peer may be up again.
            let may_retry = self.stream.is_some();
            let attempts = async {
                match self.exchange(&checks).await {
                    Err(_) if may_retry => self.exchange(&checks).await,
                    result => result,
                }
            };
            if !matches!(timeout(exchange_timeout, attempts).await, Ok(Ok(()))) {
                sleep(FAILURE_PAUSE).await;
            }
        }
    }

    fn take_checks(&self) -> Vec<Check> {
        let mut checks = self.queue.checks.lock();
        let Some(checks) = checks.as_mut() else { return Vec::new() };
        if checks.len() > MESSAGE_CHECKS_MAX {
            self.queue.has_checks.notify_one();
        }
        std::iter::from_fn(|| checks.pop_first()).take(MESSAGE_CHECKS_MAX).map(|(_, check)| check).collect()
    }

    /// Sends `checks` and records the answers. The stream is dropped unless the exchange completes, so a
    /// reply always belongs to the message that was sent last.
    async fn exchange(&mut self, checks: &[Check]) -> Result<(), Status> {
        let sent_at = Instant::now();
        let (sequences, messages): (Vec<u64>, _) = checks.iter().map(|check| check.begin(sent_at)).unzip();
        let message = pb::LeaderChecks { checks: messages };
        let (requests, mut replies) = match self.stream.take() {
            Some((requests, replies)) => {
                requests.unbounded_send(message).map_err(|_| stream_ended_error())?;
                (requests, replies)
            }
            None => {
                let any = checks.first().ok_or_else(stream_ended_error)?;
                let client = any.peers.client_for(any.member, &self.peer, Traffic::Control);
                let client = client.client_at(&self.peer.address, ConnectionClass::Heartbeat);
                let mut client = client.map_err(|error| Status::unavailable(error.to_string()))?;
                let (requests, outbound) = mpsc::unbounded();
                requests.unbounded_send(message).map_err(|_| stream_ended_error())?;
                let opening: BoxFuture<'static, _> =
                    Box::pin(async move { client.check_leaders(outbound).await });
                (requests, opening.await?.into_inner())
            }
        };
        let reply = replies.message().await?.ok_or_else(stream_ended_error)?;
        if reply.results.len() != checks.len() {
            return Err(Status::internal("the peer node answered another number of leader checks"));
        }
        for ((check, sequence), result) in checks.iter().zip(sequences).zip(&reply.results) {
            let result = pb::LeaderCheckResult::try_from(*result).unwrap_or_default();
            check.finish(result, &reply, sequence, sent_at);
        }
        self.stream = Some((requests, replies));
        Ok(())
    }
}

impl Check {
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
