//! Serves the Raft RPCs of one replica, after the server has routed and checked them.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::raft_v1 as pb;
use flotilla_types::mutants::{self, Mutant};
use openraft::Snapshot;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::blocking::blocking;
use crate::code_probe;
use crate::convert;
use crate::group::step_down::other_voters;
use crate::log::replica_log::next_index;
use crate::raft_types::{C, LogId, Payload, Raft, Vote};
use crate::space::{DiskPressure, DiskSpace};
use crate::state::erased::ErasedReplica;
use crate::transport::peer_client::PeerClients;
use crate::transport::read_index_acks::accepts_leader;
use crate::transport::sideload_staging::SideloadStager;
use crate::transport::snapshot::recv::{IncomingSnapshot, SnapshotReceiver};

/// How long the refusal of a snapshot that does not fit is delayed. The leader would retry it at once.
const SNAPSHOT_REFUSAL_DELAY: Duration = Duration::from_secs(1);
/// The most appends that may await one replica's replies. A leader sends far fewer at a time, so more pile up
/// only if the replica is stuck.
pub(crate) const PENDING_APPENDS_MAX: usize = 256;

/// Serves the Raft RPCs of one replica.
pub(crate) struct GroupHandler {
    pub raft: Raft,
    pub replica: Arc<dyn ErasedReplica>,
    pub peers: PeerClients,
    /// One permit for each append that may await its reply.
    pub append_permits: Semaphore,
    /// The lowest member id whose requests are accepted. A recovery has removed the members below it.
    pub first_member: flotilla_types::MemberId,
    /// The last applied entry when the replica was opened. The log's commit index may be behind it.
    pub applied_at_open: Option<LogId>,
    pub stager: SideloadStager,
    /// The disk whose pressure is reported in append replies, and on which a snapshot must fit.
    pub space: Arc<DiskSpace>,
    pub incoming_snapshot: IncomingSnapshot,
    /// When this replica last accepted an append or a heartbeat from a leader.
    pub leader_contact: LastContact,
    /// When a candidate last requested a vote. Pre-votes do not count.
    pub vote_requested: LastContact,
    /// The number of incoming streams that have closed. Fast failover watches it, because a leader's streams
    /// close when its process dies.
    pub closed_streams: watch::Sender<u64>,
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

    fn record(&self, at: Instant) {
        *self.0.lock() = Some(at);
    }
}

fn stopped_status(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the replica has stopped: {error}"))
}

impl GroupHandler {
    /// Passes an append or a heartbeat to Raft when it is first polled, and returns the reply. Returns `None`
    /// if the replica has stopped or is stuck, or if its history conflicts with the sender's.
    pub async fn append(&self, request: AppendEntriesRequest<C>) -> Option<pb::AppendReply> {
        let _permit = self.append_permits.try_acquire().ok()?;
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        let conflict = {
            let ids = request.entries.iter().map(|entry| entry.log_id).chain(previous);
            self.find_conflict(request.vote, request.leader_commit, ids)
        };
        if let Some(conflict) = conflict {
            Box::pin(self.on_conflict(request.vote, conflict)).await;
            return None;
        }
        let result = match self.mutant_acks_before_append(&request) {
            true => {
                let raft = self.raft.clone();
                tokio::spawn(async move { raft.append_entries(request).await.is_ok() });
                Ok(last)
            }
            false => self.raft.append_entries(request).await.ok()?,
        };
        if accepts_leader(&result) {
            self.on_leader_accepted(Instant::now());
        }
        let disk_pressure = self.space.pressure().into();
        let reply = convert::append_reply_to_pb(&result, self.peers.clock.now_ms());
        Some(pb::AppendReply { disk_pressure, ..reply })
    }

    /// The injected bug [`Mutant::AckBeforeQuorum`] acknowledges entries before they are appended to the log.
    fn mutant_acks_before_append(&self, request: &AppendEntriesRequest<C>) -> bool {
        mutants::is_injected(Mutant::AckBeforeQuorum)
            && !request.entries.is_empty()
            && next_index(&request.prev_log_id) <= self.peers.log.next_index()
    }

    fn on_leader_accepted(&self, now: Instant) {
        self.leader_contact.record(now);
        self.peers.quorum.on_leader_accepted(now);
    }

    /// Answers a [leader check](super::leader_check) by the leader with `vote`.
    ///
    /// The log's copy of the vote changes before this replica grants a vote or accepts an entry of a later
    /// term, so a confirmation never follows either.
    pub fn check_leader(&self, vote: Vote, hibernating_at: Option<LogId>) -> pb::LeaderCheckResult {
        // The log's copy of the commit index misses what a snapshot or a restart has applied. openraft's is
        // unknown after a restart, until a real heartbeat arrives.
        let committed = match &*self.raft.metrics().borrow_watched() {
            metrics if metrics.running_state.is_ok() && !self.peers.stop.is_cancelled() => {
                metrics.cluster_committed
            }
            _ => return pb::LeaderCheckResult::NoAnswer,
        };
        let log = self.peers.log.bounds();
        let is_deposed = log.vote.is_some_and(|own| own.leader_id.term > vote.leader_id.term);
        if is_deposed && !mutants::is_injected(Mutant::CheckIgnoresTerm) {
            return pb::LeaderCheckResult::Deposed;
        }
        if hibernating_at.is_some() {
            if (log.vote, log.last, committed) != (Some(vote), hibernating_at, hibernating_at) {
                return pb::LeaderCheckResult::OutOfSync;
            }
            let now = Instant::now();
            self.peers.hibernation.renew_lease(vote, now);
            self.peers.quorum.set_leader_isolated(false);
            self.on_leader_accepted(now);
        }
        pb::LeaderCheckResult::Confirmed
    }

    /// Returns when the lease of a hibernating leader was last renewed, if that leader is still this
    /// replica's. It may have expired since.
    pub fn hibernation_lease(&self) -> Option<Instant> {
        self.peers.hibernation.lease_renewed_at(self.peers.log.bounds().vote?)
    }

    /// Writes what the entries sideload, so that the shared log writer only has to rename the files.
    pub fn stage_sideloaded(&self, request: &mut AppendEntriesRequest<C>) {
        for entry in &mut request.entries {
            let Payload::Normal(commands) = &mut entry.payload else { continue };
            let sideloaded = if commands.is_large() { &mut commands.batch } else { &mut commands.sst };
            if !sideloaded.is_empty() {
                *sideloaded = self.stager.stage(&**self.replica.dir().disk(), sideloaded.clone());
            }
        }
    }

    /// Records that a stream which served this replica has closed.
    pub fn on_stream_closed(&self) {
        self.closed_streams.send_modify(|count| *count += 1);
    }

    pub async fn vote(&self, request: VoteRequest<C>, pre_vote: bool) -> Result<pb::VoteReply, Status> {
        let requested_vote = request.vote;
        // openraft does not see the heartbeats of a hibernating group, so it considers the lease expired.
        let lease = Duration::from_millis(self.peers.timings.election_ms_max);
        let is_leased = request.leadership_transfer_from.is_none()
            && self.hibernation_lease().is_some_and(|at| at.elapsed() < lease);
        // A pre-vote changes nothing, and yields the other fields of a refusal.
        let response = match pre_vote || is_leased {
            true => self.raft.pre_vote(request).await,
            false => {
                self.vote_requested.record(Instant::now());
                self.raft.vote(request).await
            }
        };
        let mut response = response.map_err(stopped_status)?;
        response.vote_granted &= !is_leased;
        let same_term = response.vote.leader_id.term == requested_vote.leader_id.term;
        if mutants::is_injected(Mutant::VotesTwice) && same_term && !pre_vote {
            response.vote = requested_vote;
            response.vote_granted = true;
        }
        Ok(pb::VoteReply {
            vote: Some(convert::vote_to_pb(&response.vote)),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.as_ref().map(convert::log_id_to_pb),
            clock_ms: self.peers.clock.now_ms(),
            unapplied: next_index(&response.last_log_id).saturating_sub(self.replica.applied_next()),
            stalled: self.peers.progress.stall().is_some(),
            recent_delay_ms: self.peers.progress.recent_delay().as_millis().try_into().unwrap_or(u64::MAX),
        })
    }

    pub async fn transfer_leader(
        &self,
        request: TransferLeaderRequest<C>,
    ) -> Result<pb::TransferLeaderReply, Status> {
        self.peers.hibernation.end_lease(*request.from_leader());
        if *request.to_node_id() == self.peers.local.member {
            self.check_predecessor(*request.from_leader());
        }
        let accepted = self.raft.handle_transfer_leader(request).await.map_err(stopped_status)?;
        Ok(pb::TransferLeaderReply {
            refusal: accepted.err().map(|error| error.to_string()).unwrap_or_default(),
        })
    }

    /// Asks the leader with `vote`, which is handing over to this replica, whether it has stalled. Unless it
    /// denies that, the transfer counts as the end of an outage.
    fn check_predecessor(&self, vote: Vote) {
        let voters = other_voters(&self.raft, &self.peers);
        let Some(leader) = voters.into_iter().find(|it| it.target == vote.leader_id.voted_for) else {
            return;
        };
        let peers = self.peers.clone();
        self.peers.spawner.spawn(async move {
            let term = vote.leader_id.term;
            if leader.query_state(term).await.is_ok_and(|(_, it)| !it.is_stalled) {
                peers.quorum.on_transfer(term);
            }
        });
    }

    /// Answers a leader that asks how much of the snapshot in `begin` this replica has.
    pub fn query_snapshot(&self, begin: &pb::SnapshotBegin) -> pb::SnapshotReply {
        // A stream leaves its files or installs them before it releases the permit, so check that first.
        if self.incoming_snapshot.is_busy() {
            return pb::SnapshotReply { is_busy: true, ..Default::default() };
        }
        let latest = self.replica.latest_snapshot().map(|latest| convert::snapshot_meta_to_pb(&latest.meta));
        let vote = self.peers.log.bounds().vote.as_ref().map(convert::vote_to_pb);
        pb::SnapshotReply {
            vote: vote.filter(|_| vote == begin.vote && latest == begin.meta),
            received_bytes: self.incoming_snapshot.received_bytes(begin),
            is_busy: false,
        }
    }

    /// Receives and installs a snapshot. That runs as a task of its own, so that the installation finishes
    /// even if the connection breaks. The leader then learns the result from its next query.
    pub async fn install_snapshot(
        self: Arc<Self>,
        begin: pb::SnapshotBegin,
        frames: Streaming<pb::SnapshotFrame>,
    ) -> Result<pb::SnapshotReply, Status> {
        let (reply_sender, reply) = oneshot::channel();
        self.peers.spawner.clone().spawn(async move {
            let Ok(permit) = self.incoming_snapshot.permit.try_acquire() else {
                return drop(reply_sender.send(Err(Status::aborted("another snapshot is being received"))));
            };
            let result = Box::pin(self.receive_and_install(&begin, frames)).await;
            drop(permit);
            drop(reply_sender.send(result));
            let term = begin.vote.map(|vote| vote.term);
            let is_unwanted = || {
                let has_new_leader = self.peers.log.bounds().vote.map(|vote| vote.leader_id.term) > term;
                has_new_leader || self.space.pressure() == DiskPressure::Full
            };
            self.incoming_snapshot.expire_partial(&self.peers.stop, is_unwanted).await;
        });
        let vote = reply.await.map_err(|_| stopped_status("shut down"))??;
        Ok(pb::SnapshotReply { vote: Some(convert::vote_to_pb(&vote)), ..Default::default() })
    }

    /// Returns this replica's vote after the installation.
    async fn receive_and_install(
        &self,
        begin: &pb::SnapshotBegin,
        mut frames: Streaming<pb::SnapshotFrame>,
    ) -> Result<Vote, Status> {
        let vote = begin.vote.as_ref().map(convert::vote_from_pb);
        let vote = vote.ok_or_else(|| Status::invalid_argument("the leader's vote is missing"))?;
        let bytes = begin.files.iter().fold(0, |sum: u64, file| sum.saturating_add(file.bytes));
        let partial = self.incoming_snapshot.take_partial(begin);
        // The bytes that were kept are already missing from the free space.
        let needed_bytes = bytes - partial.as_ref().map_or(0, |partial| partial.received_bytes);
        if !blocking(|| self.space.admit_snapshot(needed_bytes, self.replica.db().engine.size_bytes())) {
            tokio::time::sleep(SNAPSHOT_REFUSAL_DELAY).await;
            return Err(Status::unavailable(format!(
                "the disk has no space for a snapshot of {bytes} bytes"
            )));
        }
        let dir = self.replica.dir();
        let receiver = match partial.inspect(|_| self.peers.faults.hit(code_probe::SNAPSHOT_RESUMED)) {
            Some(partial) => partial,
            None => blocking(|| SnapshotReceiver::create(dir.guard(dir.temp_path()), begin))?,
        };
        let data = tokio::select! {
            biased;
            () = self.peers.stop.cancelled() => return Err(stopped_status("shut down")),
            data = self.incoming_snapshot.receive(receiver, &mut frames) => data?,
        };
        let term_changes =
            blocking(|| self.replica.verify_snapshot(&data, &self.peers.stop)).map_err(|error| {
                if self.peers.stop.is_cancelled() {
                    return stopped_status("shut down");
                }
                let error = crate::error::error_chain(&error);
                tracing::error!(
                    replica = %self.replica.id(), %error,
                    "rejected a snapshot that failed verification"
                );
                Status::data_loss(format!("the snapshot failed verification: {error}"))
            })?;
        if let Some(conflict) = self.find_conflict(vote, data.meta.last_log_id, term_changes.into_iter()) {
            self.on_conflict(vote, conflict).await;
            return Err(Status::unavailable("the snapshot conflicts with the replica's committed log"));
        }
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
        Ok(response.vote)
    }
}
