//! Serves `ShardKvService.PollKey`, by which a gateway learns when to retry its blocked Redis commands.
//!
//! The leader reads the key when the poll arrives and after each apply. That needs no change feed, which
//! would cost a row for every write to the shard. The answer is only a hint, so the reads ignore locks and
//! need no ReadIndex round.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::{Code, PollKeyRequest, PollKeyResponse, Reply};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{LockMode, Query, QueryResult};
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{GroupId, shard_of_key};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Watches, too_many_polls};
use crate::kv::REQUEST_BYTES_MIN;
use crate::kv::command_handler::{CommandHandler, TIMEOUT_MAX};
use crate::kv::reply::{read_refusal, wrong_leader};
use crate::load::counters::Access;

/// The pause after a read, for each poll on the node and each KiB read. With many polls, wake-ups come later,
/// and writers keep their CPU time.
const PAUSE_UNIT: Duration = Duration::from_micros(50);
/// Timers have a resolution of one millisecond, so shorter pauses are skipped.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The reads without a pause after a write of the key arrives. The reservation must precede the next write.
const UNPAUSED_READS: u32 = 16;
/// The retry delay for a poll that has no memory to wait. Each retry still reads the key.
const RETRY_AFTER_MS: u64 = 1000;

impl Watches {
    /// Returns the state of a key once it differs from that in `request`, or after the requested wait.
    ///
    /// # Errors
    /// Returns the refusal if this replica does not lead the group that serves the key, or stops doing so.
    pub(in crate::kv) async fn poll_key(
        &self,
        handler: &CommandHandler,
        request: PollKeyRequest,
    ) -> Result<PollKeyResponse, Reply> {
        let gid = GroupId(request.gid);
        let group = handler.group(gid)?;
        let deadline = Instant::now() + Duration::from_millis(request.wait_ms.into()).min(TIMEOUT_MAX);
        let shard = shard_of_key(&request.key, handler.context.topology.shard_count().max(1));
        let query = Query::Get { shard, key: request.key.clone(), now_ms: 0, locks: LockMode::Ignore };
        // This precedes the first read, so that no apply falls between the two.
        let mut applies = group.watch();
        applies.mark_unchanged();
        let (first, mut bytes) = read(&group, &query)?;
        let counters = &handler.context.loads.counters;
        counters.record_work(shard, Access::Read, bytes);
        let registration = handler.context.transactions.reservations().register(&request);
        let is_newly_shared = || registration.is_shared() && !request.is_shared;
        let respond = |reply: &Reply, is_shared: bool| {
            if request.version != Some(reply.version) && reply.value_type().is_collection() {
                registration.reserve(&handler.context.env.memory);
            }
            PollKeyResponse { refusal: None, version: reply.version, value_type: reply.value_type, is_shared }
        };
        let has_changed = request.version != Some(first.version) && !mutants::is_injected(Mutant::WakeUpLost);
        if has_changed || is_newly_shared() {
            // The other nodes may be between two polls.
            return Ok(respond(&first, registration.is_shared() || request.is_shared));
        }
        let overloaded = || Reply { retry_after_ms: RETRY_AFTER_MS, ..too_many_polls(gid, "node") };
        let _admitted =
            self.0.memory.try_acquire(request.account, REQUEST_BYTES_MIN).map_err(|_| overloaded())?;
        let polls = Arc::clone(&self.0.key_polls);
        let mut unpaused_reads = 0_u32;
        loop {
            let units = u32::try_from(Arc::strong_count(&polls) + bytes / 1024).unwrap_or(u32::MAX);
            let pauses = unpaused_reads == 0 && PAUSE_UNIT * units >= PAUSE_MIN;
            unpaused_reads = unpaused_reads.saturating_sub(1);
            let next_apply = async {
                if pauses {
                    sleep(PAUSE_UNIT * units).await;
                }
                applies.changed().await
            };
            let is_woken = tokio::select! {
                biased;
                () = handler.context.replicas.shutdown_token().cancelled() => {
                    return Err(wrong_leader(gid, handler.context.replicas.last_leader(gid)));
                }
                () = registration.activity() => {
                    unpaused_reads = UNPAUSED_READS;
                    true
                }
                result = timeout_at(deadline, next_apply) => matches!(result, Ok(Ok(()))),
            };
            let is_last = !is_woken || Instant::now() >= deadline;
            if is_last {
                // A deposed leader applies nothing, and must not report for ever that nothing has happened.
                group.read_barrier().await.map_err(|error| read_refusal(gid, error))?;
            }
            let (latest, read_bytes) = read(&group, &query)?;
            counters.record_work(shard, Access::Row, read_bytes);
            if is_last || latest.version != first.version || is_newly_shared() {
                return Ok(respond(&latest, registration.is_shared()));
            }
            bytes = read_bytes;
        }
    }
}

/// Returns the reply to the get `query` without its value, and the number of bytes read.
fn read(group: &Group<ShardKv>, query: &Query) -> Result<(Reply, usize), Reply> {
    let gid = group.id().gid;
    if !group.is_leader() {
        return Err(wrong_leader(gid, group.leader()));
    }
    let (result, bytes) =
        group.read_local_metered(query.clone()).map_err(|error| read_refusal(gid, error))?;
    let QueryResult::Reply(reply) = result else {
        return Err(Reply::refused(Code::NotReady, "the read result is not ready: retry"));
    };
    match reply.code() {
        Code::Ok => Ok((Reply { value: None, ..reply }, bytes)),
        Code::NoKey => Ok((Reply { version: 0, ..reply }, bytes)),
        _ => Err(reply),
    }
}
