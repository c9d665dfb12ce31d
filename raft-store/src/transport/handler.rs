//! Serves the Raft RPCs of one replica, after the server has routed and checked them.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{Clock, Random};
use flotilla_proto::raft_v1 as pb;
use flotilla_types::mutants::{self, Mutant};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use openraft::Snapshot;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult, TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::blocking::blocking;
use crate::convert;
use crate::group::quorum::QuorumTracker;
use crate::log::replica_log::next_index;
use crate::raft_types::{C, Commands, Payload, Raft, Runtime};
use crate::space::DiskSpace;
use crate::state::erased::ErasedReplica;
use crate::transport::read_index_acks::accepts_leader;
use crate::transport::sst_staging::SstStager;

/// How long the refusal of a snapshot that does not fit is delayed. The leader would retry it at once.
const SNAPSHOT_REFUSAL_DELAY: Duration = Duration::from_secs(1);

/// Serves the Raft RPCs of one replica.
pub(crate) struct GroupHandler {
    pub raft: Raft,
    pub replica: Arc<dyn ErasedReplica>,
    /// The wall clock reported in append and vote replies, for the leader's clock skew check.
    pub clock: Arc<dyn Clock>,
    /// Seeds for the tasks that openraft spawns for a stream.
    pub random: Arc<dyn Random>,
    /// Cancelled when the group shuts down: streams must not keep the server from stopping.
    pub stop: CancellationToken,
    /// The lowest member id whose requests are accepted. A recovery has fenced the members below it.
    pub first_member: flotilla_types::MemberId,
    pub stager: SstStager,
    /// The disk whose pressure is reported in append replies, and on which a snapshot must fit.
    pub space: Arc<DiskSpace>,
    /// A single permit, held while a snapshot is being received and installed.
    pub snapshot_permit: tokio::sync::Semaphore,
    pub chunk_timeout: Duration,
    /// When this replica last accepted an append or a heartbeat from a leader.
    pub leader_contact: LastContact,
    pub quorum: Arc<QuorumTracker>,
    /// When a candidate last requested a vote. Pre-votes do not count.
    pub vote_requested: LastContact,
    /// The number of incoming streams that have closed. Fast failover watches it, because a leader's streams
    /// close when its process dies.
    pub closed_streams: watch::Sender<u64>,
}

/// Increments `closed_streams` on drop, so that a stream is counted however it ends.
struct StreamCloseGuard(watch::Sender<u64>);

impl Drop for StreamCloseGuard {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count += 1);
    }
}

/// The time of the last message from a leader or candidate. openraft's metrics cannot replace it: they keep
/// reporting a leader until a newer one is known.
#[derive(Clone, Default)]
pub(crate) struct LastContact(Arc<Mutex<Option<Instant>>>);

impl LastContact {
    /// Returns the time of the last contact, or `None` if there was none.
    pub fn last(&self) -> Option<Instant> {
        *self.0.lock()
    }

    /// Returns whether the last contact was at most `timeout` ago.
    pub fn is_within(&self, timeout: Duration) -> bool {
        self.last().is_some_and(|at| at.elapsed() <= timeout)
    }

    fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Records a contact, unless the append was rejected because its leader is stale.
    fn record_append(&self, result: &StreamAppendResult<C>, quorum: &QuorumTracker) {
        if accepts_leader(result) {
            let now = Instant::now();
            *self.0.lock() = Some(now);
            quorum.on_leader_accepted(now);
        }
    }
}

/// The injected bug [`Mutant::AckBeforeQuorum`]: acknowledges entries before they are appended to the log.
fn mutant_ack_before_append(
    raft: Raft,
    requests: BoxStream<'static, AppendEntriesRequest<C>>,
) -> impl Stream<Item = Result<pb::AppendReply, Status>> {
    requests.then(move |request| {
        let raft = raft.clone();
        async move {
            let previous = request.prev_log_id;
            let last = request.entries.last().map(|entry| entry.log_id).or(previous);
            let fits = previous.map(|id| id.index) <= raft.metrics().borrow_watched().last_log_index;
            if fits {
                tokio::spawn(async move { raft.append_entries(request).await.is_ok() });
                return Ok(convert::append_reply_to_pb(&Ok(last), 0));
            }
            let response = raft.append_entries(request).await.map_err(stopped_status)?;
            Ok(convert::append_reply_to_pb(&response.into_stream_result(previous, last), 0))
        }
    })
}

fn stopped_status(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the replica has stopped: {error}"))
}

impl GroupHandler {
    pub fn stream_append(
        &self,
        requests: BoxStream<'static, AppendEntriesRequest<C>>,
    ) -> BoxStream<'static, Result<pb::AppendReply, Status>> {
        if mutants::is_injected(Mutant::AckBeforeQuorum) {
            return mutant_ack_before_append(self.raft.clone(), requests).boxed();
        }
        // End both directions when the group stops. openraft reads the requests in a separate task, so ending
        // only the replies is not enough.
        let requests = requests.take_until(self.stop.clone().cancelled_owned());
        let raft = self.raft.clone();
        let open = async move {
            let replies: BoxStream<'static, _> = raft.stream_append(requests).boxed();
            replies
        };
        let replies = stream::once(Runtime::scope(self.random.next_u64(), open)).flatten();
        let (leader_contact, clock, close_guard) =
            (self.leader_contact.clone(), self.clock.clone(), StreamCloseGuard(self.closed_streams.clone()));
        let (space, quorum) = (self.space.clone(), self.quorum.clone());
        let replies = replies.map(move |reply| {
            let _close_guard = &close_guard;
            let result = reply.map_err(stopped_status)?;
            leader_contact.record_append(&result, &quorum);
            let disk_pressure = space.pressure().into();
            Ok(pb::AppendReply { disk_pressure, ..convert::append_reply_to_pb(&result, clock.now_ms()) })
        });
        replies.take_until(self.stop.clone().cancelled_owned()).boxed()
    }

    /// Writes the SSTs that the entries carry, so that the shared log writer only has to rename them.
    pub fn stage_ssts(&self, request: &mut AppendEntriesRequest<C>) {
        for entry in &mut request.entries {
            if let Payload::Normal(Commands { sst, .. }) = &mut entry.payload
                && !sst.is_empty()
            {
                *sst = self.stager.stage(&**self.replica.dir().disk(), sst.clone());
            }
        }
    }

    pub async fn heartbeat(&self, request: AppendEntriesRequest<C>) -> Result<pb::AppendReply, Status> {
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        let response = self.raft.append_entries(request).await.map_err(stopped_status)?;
        let result = response.into_stream_result(previous, last);
        self.leader_contact.record_append(&result, &self.quorum);
        let disk_pressure = self.space.pressure().into();
        Ok(pb::AppendReply { disk_pressure, ..convert::append_reply_to_pb(&result, self.clock.now_ms()) })
    }

    /// Records that a coalesced heartbeat stream which served this replica has closed.
    pub fn on_stream_closed(&self) {
        drop(StreamCloseGuard(self.closed_streams.clone()));
    }

    pub async fn vote(&self, request: VoteRequest<C>, pre_vote: bool) -> Result<pb::VoteReply, Status> {
        let requested_vote = request.vote;
        let response = match pre_vote {
            true => self.raft.pre_vote(request).await,
            false => {
                self.vote_requested.record();
                self.raft.vote(request).await
            }
        };
        let mut response = response.map_err(stopped_status)?;
        let same_term = response.vote.leader_id.term == requested_vote.leader_id.term;
        if mutants::is_injected(Mutant::VotesTwice) && same_term && !pre_vote {
            (response.vote, response.vote_granted) = (requested_vote, true);
        }
        Ok(pb::VoteReply {
            vote: Some(convert::vote_to_pb(&response.vote)),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.as_ref().map(convert::log_id_to_pb),
            clock_ms: self.clock.now_ms(),
            unapplied: next_index(&response.last_log_id).saturating_sub(self.replica.applied_next()),
        })
    }

    pub async fn transfer_leader(
        &self,
        request: TransferLeaderRequest<C>,
    ) -> Result<pb::TransferLeaderReply, Status> {
        let accepted = self.raft.handle_transfer_leader(request).await.map_err(stopped_status)?;
        Ok(pb::TransferLeaderReply {
            refusal: accepted.err().map(|error| error.to_string()).unwrap_or_default(),
        })
    }

    pub async fn install_snapshot(
        &self,
        begin: pb::SnapshotBegin,
        mut frames: Streaming<pb::SnapshotFrame>,
    ) -> Result<pb::SnapshotReply, Status> {
        let Ok(_permit) = self.snapshot_permit.try_acquire() else {
            return Err(Status::aborted("another snapshot is being received"));
        };
        let vote = begin.vote.as_ref().map(convert::vote_from_pb);
        let vote = vote.ok_or_else(|| Status::invalid_argument("the leader's vote is missing"))?;
        let bytes = begin.files.iter().fold(0, |sum: u64, file| sum.saturating_add(file.bytes));
        if !blocking(|| self.space.admit_snapshot(bytes, self.replica.db().engine.size_bytes())) {
            tokio::time::sleep(SNAPSHOT_REFUSAL_DELAY).await;
            return Err(Status::unavailable(format!(
                "the disk has no space for a snapshot of {bytes} bytes"
            )));
        }
        let guard = self.replica.dir().guard(self.replica.dir().temp_path());
        let receive =
            crate::transport::snapshot::recv::receive(guard, &begin, &mut frames, self.chunk_timeout);
        let data = tokio::select! {
            data = receive => data?,
            () = self.stop.cancelled() => return Err(stopped_status("shut down")),
        };
        blocking(|| self.replica.verify_snapshot(&data, &self.stop)).map_err(|error| {
            if self.stop.is_cancelled() {
                return stopped_status("shut down");
            }
            let error = crate::error::error_chain(&error);
            tracing::error!(
                replica = %self.replica.id(), %error,
                "rejected a snapshot that failed verification"
            );
            Status::data_loss(format!("the snapshot failed verification: {error}"))
        })?;
        let snapshot = Snapshot { meta: data.meta.clone(), snapshot: data };
        let response = self.raft.install_full_snapshot(vote, snapshot).await.map_err(stopped_status)?;
        // The snapshot of a deposed leader is ignored.
        if response.vote == vote {
            let gid = self.replica.id().gid.get();
            tracing::info!(
                event = "snapshot_received",
                gid,
                bytes,
                "this node has received a snapshot of group {gid} with {bytes} bytes"
            );
        }
        Ok(pb::SnapshotReply { vote: Some(convert::vote_to_pb(&response.vote)) })
    }
}
