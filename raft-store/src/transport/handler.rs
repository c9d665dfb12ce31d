//! Serves the Raft RPCs of one replica, after the server has routed and checked them.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::{Clock, Random};
use flotilla_proto::raft_v1 as pb;
use flotilla_types::mutants::{self, Bug};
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
use crate::log::replica::next;
use crate::raft_types::{C, Raft, Runtime};
use crate::state::erased::ErasedReplica;
use crate::transport::read_index_acks::follows;
use crate::transport::sst_staging::Stager;

/// Serves the Raft RPCs of one replica.
pub(crate) struct GroupHandler {
    pub raft: Raft,
    pub replica: Arc<dyn ErasedReplica>,
    /// Every answer says what it shows.
    pub clock: Arc<dyn Clock>,
    /// Seeds for the tasks that openraft spawns for a stream.
    pub random: Arc<dyn Random>,
    /// Cancelled when the group shuts down: streams must not keep the server from stopping.
    pub stop: CancellationToken,
    pub stager: Stager,
    /// Held while a snapshot is received: one at a time.
    pub receiving: tokio::sync::Semaphore,
    pub chunk_patience: Duration,
    pub heard: Heard,
    /// When somebody last asked for a vote.
    pub asked: Heard,
    /// How many streams have ended: with a leader's process all of its streams do.
    pub ended: watch::Sender<u64>,
}

/// Counts a stream once it ends, however that comes.
struct Ending(watch::Sender<u64>);

impl Drop for Ending {
    fn drop(&mut self) {
        self.0.send_modify(|ended| *ended += 1);
    }
}

/// When a leader was last heard and followed, or a candidate heard. openraft remembers a leader as long as it knows no better.
#[derive(Clone, Default)]
pub(crate) struct Heard(Arc<Mutex<Option<Instant>>>);

impl Heard {
    /// When that was; none if it never was.
    pub fn last(&self) -> Option<Instant> {
        *self.0.lock()
    }

    /// Whether that was at most so long ago.
    pub fn within(&self, patience: Duration) -> bool {
        self.last().is_some_and(|heard| heard.elapsed() <= patience)
    }

    fn renew(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Notes what an append was answered: all but the deposed are followed.
    fn note(&self, answer: &StreamAppendResult<C>) {
        if follows(answer) {
            self.renew();
        }
    }
}

/// Answers what fits to the log before it is there.
fn hasty(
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
                return Ok(convert::append_reply(&Ok(last), 0));
            }
            let response = raft.append_entries(request).await.map_err(stopped)?;
            Ok(convert::append_reply(&response.into_stream_result(previous, last), 0))
        }
    })
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the replica has stopped: {error}"))
}

impl GroupHandler {
    pub fn stream(
        &self,
        requests: BoxStream<'static, AppendEntriesRequest<C>>,
    ) -> BoxStream<'static, Result<pb::AppendReply, Status>> {
        if mutants::is(Bug::AckBeforeQuorum) {
            return hasty(self.raft.clone(), requests).boxed();
        }
        // Both halves end with the group: openraft holds the requests in a task of its own.
        let requests = requests.take_until(self.stop.clone().cancelled_owned());
        let raft = self.raft.clone();
        let open = async move {
            let replies: BoxStream<'static, _> = raft.stream_append(requests).boxed();
            replies
        };
        let replies = stream::once(Runtime::scope(self.random.next_u64(), open)).flatten();
        let (heard, clock, ending) = (self.heard.clone(), self.clock.clone(), Ending(self.ended.clone()));
        let replies = replies.map(move |reply| {
            let _ending = &ending;
            let answer = reply.map_err(stopped)?;
            heard.note(&answer);
            Ok(convert::append_reply(&answer, clock.now_ms()))
        });
        replies.take_until(self.stop.clone().cancelled_owned()).boxed()
    }

    /// Writes the SSTs that the entries carry, so that the shared log writer only has to rename them.
    pub fn stage_ssts(&self, request: &mut pb::AppendRequest) {
        for entry in request.entries.iter_mut().filter(|entry| !entry.table.is_empty()) {
            entry.table = self.stager.stage(&**self.replica.dir().disk(), entry.table.clone());
        }
    }

    pub async fn heartbeat(&self, request: AppendEntriesRequest<C>) -> Result<pb::AppendReply, Status> {
        let previous = request.prev_log_id;
        let last = request.entries.last().map(|entry| entry.log_id).or(previous);
        let response = self.raft.append_entries(request).await.map_err(stopped)?;
        let answer = response.into_stream_result(previous, last);
        self.heard.note(&answer);
        Ok(convert::append_reply(&answer, self.clock.now_ms()))
    }

    /// Counts the end of a stream that this replica shared with others.
    pub fn stream_ended(&self) {
        drop(Ending(self.ended.clone()));
    }

    pub async fn vote(&self, request: VoteRequest<C>, pre_vote: bool) -> Result<pb::VoteReply, Status> {
        let asked = request.vote;
        let response = match pre_vote {
            true => self.raft.pre_vote(request).await,
            false => {
                self.asked.renew();
                self.raft.vote(request).await
            }
        };
        let mut response = response.map_err(stopped)?;
        let same_term = response.vote.leader_id.term == asked.leader_id.term;
        if mutants::is(Bug::VotesTwice) && same_term && !pre_vote {
            (response.vote, response.vote_granted) = (asked, true);
        }
        Ok(pb::VoteReply {
            vote: Some(convert::vote(&response.vote)),
            granted: response.vote_granted,
            last: response.last_log_id.as_ref().map(convert::log_id),
            clock_ms: self.clock.now_ms(),
            unapplied: next(&response.last_log_id).saturating_sub(self.replica.applied_next()),
        })
    }

    pub async fn transfer_leader(
        &self,
        request: TransferLeaderRequest<C>,
    ) -> Result<pb::TransferLeaderReply, Status> {
        let accepted = self.raft.handle_transfer_leader(request).await.map_err(stopped)?;
        Ok(pb::TransferLeaderReply {
            refusal: accepted.err().map(|error| error.to_string()).unwrap_or_default(),
        })
    }

    pub async fn install_snapshot(
        &self,
        begin: pb::SnapshotBegin,
        mut frames: Streaming<pb::SnapshotFrame>,
    ) -> Result<pb::SnapshotReply, Status> {
        let Ok(_receiving) = self.receiving.try_acquire() else {
            return Err(Status::aborted("another snapshot is being received"));
        };
        let vote = begin.vote.as_ref().map(convert::vote_from);
        let vote = vote.ok_or_else(|| Status::invalid_argument("the leader's vote is missing"))?;
        let guard = self.replica.dir().guard(self.replica.dir().temporary());
        let receive =
            crate::transport::snapshot::recv::receive(guard, &begin, &mut frames, self.chunk_patience);
        let data = tokio::select! {
            data = receive => data?,
            () = self.stop.cancelled() => return Err(stopped("shut down")),
        };
        blocking(|| self.replica.verify_snapshot(&data, &self.stop)).map_err(|error| {
            if self.stop.is_cancelled() {
                return stopped("shut down");
            }
            let error = crate::error::describe(&error);
            tracing::error!(replica = %self.replica.id(), %error, "a received snapshot is refused");
            Status::data_loss(format!("the snapshot cannot be used: {error}"))
        })?;
        let snapshot = Snapshot { meta: data.meta.clone(), snapshot: data };
        let response = self.raft.install_full_snapshot(vote, snapshot).await.map_err(stopped)?;
        Ok(pb::SnapshotReply { vote: Some(convert::vote(&response.vote)) })
    }
}
