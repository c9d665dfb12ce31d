//! The target group's side of a move: pulls the shard chunk by chunk, then tells the source to delete it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use flotilla_proto::ctrl_v1::ShardConfig;
use flotilla_proto::kv_v1::{
    Chunk, Code, DeleteShardsDataRequest, GetShardsDataRequest, GetShardsDataResponse, ShardPhase,
    TransferCursor, TransferPhase, TransferReply,
};
use flotilla_raft_store::Group;
use flotilla_shardkv::{Outcome, ShardKv};
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::wire::decode_strict;
use flotilla_types::{ConfigNum, GroupId, ShardId};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::MoveKey;
use super::duty_cycle::{ClientTraffic, DutyCycle};
use super::handoff::HandoffGuard;
use super::limiter::MoveSlot;
use super::prefetch::Prefetcher;
use crate::NodeContext;
use crate::replica::group_client::get_shards_data;
use crate::replica::reconciler::ActionError;

/// The chunk size until the link has proved fast. On a slow link, larger chunks would delay other calls.
const SLOW_LINK_CHUNK_BYTES: usize = 1024 * 1024;
/// A link is fast if it delivers [`SLOW_LINK_CHUNK_BYTES`] within this time.
const FAST_LINK_TIME: Duration = Duration::from_millis(250);

/// The longest time for which a lagging voter of the target delays the deletion at the source.
const REPLICATION_WAIT_MAX: Duration = Duration::from_secs(10);
/// The least amount of new writes to which the rate limit applies, unless the shard is watched.
const LIMITED_GROWTH_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// Pulls shards into one replica while it leads its group.
pub struct MoveTarget {
    group: Group<ShardKv>,
    context: Arc<NodeContext>,
    prefetcher: Prefetcher,
    pulls: Mutex<BTreeMap<ShardId, PullState>>,
}

/// The state that is kept between the chunks of one shard.
#[derive(Default)]
struct PullState {
    duty_cycle: DutyCycle,
    /// Whether the chunk that arrived last is the move's final one.
    has_final_chunk: bool,
    /// Whether the last fetch succeeded over a fast link.
    link_is_fast: bool,
    /// What there was to copy when the first chunk arrived, and what has arrived since.
    initial_bytes: Option<u64>,
    received_bytes: u64,
    /// Whether a chunk has had events of the change feed.
    is_watched: bool,
}

impl PullState {
    /// Records a chunk of `bytes`, and returns whether the rate limit applies to it.
    ///
    /// Writers that outrun the limit would make each round longer than the last, so it applies only to a
    /// bounded amount beyond the shard's initial size. Overwrites of a row are copied once per round, so the
    /// write throttle may suffice for them. A watched shard must copy every write, so it gets no such amount.
    fn is_rate_limited(&mut self, chunk: &Chunk, bytes: u64) -> bool {
        let initial_bytes = *self.initial_bytes.get_or_insert(chunk.remaining_bytes.saturating_add(bytes));
        self.is_watched |= !chunk.events.is_empty();
        let growth_bytes = if self.is_watched { 0 } else { initial_bytes.max(LIMITED_GROWTH_BYTES_MIN) };
        let is_limited = self.received_bytes < initial_bytes.saturating_add(growth_bytes);
        self.received_bytes += bytes;
        is_limited
    }

    /// Limits the size of the next chunk to what the link has shown that it can deliver in time.
    fn limit_chunk(&mut self, bytes: usize) -> usize {
        if std::mem::take(&mut self.link_is_fast) { bytes } else { bytes.min(SLOW_LINK_CHUNK_BYTES) }
    }

    fn observe_fetch(&mut self, bytes: usize, elapsed: Duration) {
        let chunks = bytes.max(SLOW_LINK_CHUNK_BYTES) as f64 / SLOW_LINK_CHUNK_BYTES as f64;
        self.link_is_fast = elapsed <= FAST_LINK_TIME.mul_f64(chunks);
    }
}

/// Returns whether `config` is later than the move and returns its shard to the source, `from`.
fn is_rolled_back(config: &ShardConfig, key: MoveKey, from: GroupId) -> bool {
    config.number() > key.config && config.owner(key.shard) == from
}

impl MoveTarget {
    /// Creates the target side for the replica `group`.
    pub fn new(group: Group<ShardKv>, context: Arc<NodeContext>) -> Self {
        Self { group, context, prefetcher: Prefetcher::default(), pulls: Mutex::default() }
    }

    /// Fetches the chunk at `cursor` from group `from`. With `seal`, also asks the source to seal the shard,
    /// which it declines if too many changes remain.
    pub(crate) async fn pull(
        &self,
        shard: ShardId,
        config: ConfigNum,
        from: GroupId,
        cursor: TransferCursor,
        seal: bool,
    ) -> Result<Outcome, ActionError> {
        self.fail_if_unreachable(from, seal)?;
        // The source is torn down only after it has settled its moves. If it is gone while this group is
        // still pulling, the move must have been rolled back.
        let registry = self.context.topology.current().registry;
        if registry.has_departed(from.get(), config.previous().get()) {
            // A recovery also tears down a source that has no survivor. This copy may then be the only one.
            if registry.blocking_recovery().is_some() {
                return Err(ActionError(
                    "the source group is gone, and a recovery is in progress".to_owned(),
                ));
            }
            return Ok(Outcome::Transfer(TransferReply::OutDated));
        }
        let key = self.key(shard, config);
        // A seal request brings little data and ends the move. A rollback is learnt from the source.
        if !seal
            && let Some(refusal) = crate::disk::bulk_refusal(&self.group)
            && !is_rolled_back(&self.context.topology.current().config, key, from)
        {
            drop(self.context.moves.limiter.take_slot(key));
            return Err(ActionError(refusal.message));
        }
        let slot = self.acquire_slot(key, from, &cursor, seal).await;
        // The wait for the slot may have been long.
        self.fail_if_unreachable(from, seal)?;
        let request = self.throttled_request(key, from, cursor, seal).await;
        let Some(chunk) = self.fetch(key, from, request).await? else {
            return Ok(Outcome::Transfer(TransferReply::OutDated));
        };
        self.with_state(shard, |state| state.has_final_chunk = chunk.last.is_some());
        if chunk.last.is_some() && mutants::is_injected(Mutant::DeleteBeforeInstall) {
            drop(self.delete_at_source(shard, config, from).await);
        }
        if let Some(slot) = slot {
            self.context.moves.limiter.keep_slot(key, slot);
        }
        Ok(Outcome::Transfer(TransferReply::Chunk(chunk)))
    }

    // An unreachable source must not occupy slots that other moves could use. A seal request holds no slot,
    // and writers may be waiting for it, so it is always attempted.
    fn fail_if_unreachable(&self, from: GroupId, seal: bool) -> Result<(), ActionError> {
        match !seal && self.context.peers.is_unresponsive(from) {
            true => Err(ActionError(format!("a recent request to group {from} timed out; backing off"))),
            false => Ok(()),
        }
    }

    // A move holds its slot until the seal. A move in the delta phase that has no slot skips the queue:
    // waiting would grow its backlog and lengthen the handoff.
    async fn acquire_slot(
        &self,
        key: MoveKey,
        from: GroupId,
        cursor: &TransferCursor,
        seal: bool,
    ) -> Option<MoveSlot> {
        let kept = self.context.moves.limiter.take_slot(key);
        if seal {
            return None;
        }
        if kept.is_some() || cursor.phase() == TransferPhase::Delta {
            return kept;
        }
        self.unless_rolled_back(key, from, self.context.moves.limiter.acquire_slot()).await.flatten()
    }

    // Waits out the duty cycle's pause, then builds the request for the next chunk.
    async fn throttled_request(
        &self,
        key: MoveKey,
        from: GroupId,
        cursor: TransferCursor,
        seal: bool,
    ) -> GetShardsDataRequest {
        let local_cost = self.context.loads.counters.total_cost();
        let (pause, traffic) = self.with_state(key.shard, |state| {
            state.has_final_chunk = false;
            (state.duty_cycle.begin_chunk(local_cost, cursor.phase()), state.duty_cycle.traffic())
        });
        if !pause.is_zero() {
            sleep(pause).await;
        }
        let chunk_bytes = self.context.moves.limiter.chunk_bytes(&cursor, traffic);
        let chunk_bytes = self.with_state(key.shard, |state| state.limit_chunk(chunk_bytes)) as u64;
        GetShardsDataRequest {
            gid: from.get(),
            shard: key.shard.get(),
            config: key.config.get(),
            leader_only: cursor.phase() == TransferPhase::Delta,
            cursor: Some(cursor),
            seal,
            bytes_max: self.context.env.failpoints.choose(failpoint::TINY_TRANSFER_CHUNK, chunk_bytes, 1),
            chunks_max: 0,
        }
    }

    // Returns the requested chunk, or `None` if the source is past this move.
    async fn fetch(
        &self,
        key: MoveKey,
        from: GroupId,
        request: GetShardsDataRequest,
    ) -> Result<Option<Chunk>, ActionError> {
        self.context.moves.progress.on_chunk_requested(key, from, self.context.env.clock.now_ms());
        if request.seal {
            self.context.moves.progress.on_seal_requested(key);
        }
        let started = Instant::now();
        let response = match self.prefetcher.take(&request).await {
            Some(response) => response?,
            None => self.send(from, request.clone()).await?,
        };
        let bytes = response.chunk.len();
        self.with_state(key.shard, |state| {
            state.duty_cycle.observe_source(response.applied);
            state.observe_fetch(bytes, started.elapsed());
        });
        let Some(chunk) = decode_chunk(from, response)? else { return Ok(None) };
        self.context.moves.progress.on_chunk_received(key, &chunk, bytes);
        let is_limited = self.with_state(key.shard, |state| state.is_rate_limited(&chunk, bytes as u64));
        // After the seal the shard's writers are waiting, so the rate limit no longer applies.
        if is_limited && !request.seal {
            self.unless_rolled_back(key, from, self.context.moves.limiter.acquire_bytes(bytes as u64)).await;
        }
        if let Some(next) = next_base_cursor(&chunk) {
            let next = GetShardsDataRequest { cursor: Some(next), ..request };
            let machine = self.group.machine();
            let is_pulling = |shard| machine.phase(shard) == ShardPhase::Pulling;
            self.prefetcher.start(&self.context.env.spawner, next.clone(), is_pulling, self.send(from, next));
        }
        Ok(Some(chunk))
    }

    fn send(
        &self,
        from: GroupId,
        request: GetShardsDataRequest,
    ) -> impl Future<Output = Result<GetShardsDataResponse, ActionError>> + Send + use<> {
        let peers = self.context.peers.clone();
        let config = ConfigNum(request.config).previous();
        async move { peers.call(from, config, |peer| get_shards_data(peer, request.clone())).await }
    }

    // Awaits `future`, but stops early if a later config returns the shard to the source. The source
    // then reports the rollback in its response to the next request.
    async fn unless_rolled_back<T>(
        &self,
        key: MoveKey,
        from: GroupId,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let mut topology_rx = self.context.topology.watch();
        let rolled_back =
            async { drop(topology_rx.wait_for(|cached| is_rolled_back(&cached.config, key, from)).await) };
        tokio::select! {
            biased;
            done = future => Some(done),
            () = rolled_back => None,
        }
    }

    /// Returns the cursor after `chunk` if the next chunk should be proposed before this one has committed.
    ///
    /// Only a single move without client traffic is pipelined. Client writes should queue behind at most one
    /// chunk, and several moves saturate the disk without pipelining.
    pub(crate) fn pipelined_cursor(&self, chunk: &Chunk) -> Option<TransferCursor> {
        let cursor = next_base_cursor(chunk)?;
        let traffic = self.with_state(ShardId(chunk.shard), |state| state.duty_cycle.traffic());
        let is_alone = self.context.moves.limiter.slots_in_use() <= 1;
        (traffic == ClientTraffic::Idle && is_alone
            || self.context.env.failpoints.fires(failpoint::FORCED_MOVE_PIPELINING))
        .then_some(cursor)
    }

    /// Called when a chunk has been proposed. If it is the final one, lets the shard's writes queue behind
    /// it.
    pub(crate) fn begin_handoff(&self, shard: ShardId) -> Option<HandoffGuard> {
        let is_final = self.pulls.lock().get(&shard).is_some_and(|state| state.has_final_chunk);
        is_final.then(|| self.context.moves.handoffs.begin(self.group.id().gid, shard))
    }

    /// Called when the outcome of [`Self::pull`] has been applied.
    pub(crate) fn chunk_committed(&self, shard: ShardId, config: ConfigNum) {
        let key = self.key(shard, config);
        self.context.moves.progress.on_chunk_committed(key);
        if self.group.machine().phase(shard) != ShardPhase::Pulling {
            drop(self.context.moves.limiter.take_slot(key));
            self.pulls.lock().remove(&shard);
            // This does nothing if the shard has arrived: `on_chunk_committed` has ended the move then.
            self.context.moves.progress.finish(key, "rolled back");
        }
    }

    /// Called when fetching or committing a chunk has failed.
    pub(crate) fn chunk_failed(&self, shard: ShardId, config: ConfigNum, failure: &ActionError) {
        let key = self.key(shard, config);
        drop(self.context.moves.limiter.take_slot(key));
        self.pulls.lock().remove(&shard);
        self.context.moves.progress.on_failure(key, &failure.0, self.context.env.clock.now_ms());
    }

    /// Tells the source group `from` to delete a shard that has arrived.
    pub(crate) async fn delete_at_source(
        &self,
        shard: ShardId,
        config: ConfigNum,
        from: GroupId,
    ) -> Result<Outcome, ActionError> {
        // A group is torn down only after it has settled everything, including this deletion.
        if self.context.topology.current().registry.has_departed(from.get(), config.previous().get()) {
            return Ok(Outcome::SourceDeleted);
        }
        // A node with replicas of both groups could otherwise delete its old copy before it has the new one.
        // A recovery from that node alone would then lose the whole shard.
        self.group.wait_replicated(REPLICATION_WAIT_MAX).await;
        let request = DeleteShardsDataRequest { gid: from.get(), shard: shard.get(), config: config.get() };
        let response = self.context.peers.call(from, config.previous(), |peer| peer.call(request)).await?;
        match response.code() {
            Code::Ok => Ok(Outcome::SourceDeleted),
            code => Err(ActionError(format!("group {from} replied {code:?}: {}", response.message))),
        }
    }

    /// Called when the outcome of [`Self::delete_at_source`] has been applied.
    pub(crate) fn delete_committed(&self, shard: ShardId, config: ConfigNum) {
        self.context.moves.progress.on_deleted(self.key(shard, config));
    }

    /// Called when [`Self::delete_at_source`], or committing its outcome, has failed.
    pub(crate) fn delete_failed(
        &self,
        shard: ShardId,
        config: ConfigNum,
        from: GroupId,
        failure: &ActionError,
    ) {
        self.context.moves.progress.on_delete_failed(
            self.key(shard, config),
            from,
            &failure.0,
            self.context.env.clock.now_ms(),
        );
    }

    fn key(&self, shard: ShardId, config: ConfigNum) -> MoveKey {
        MoveKey { gid: self.group.id().gid, config, shard }
    }

    fn with_state<T>(&self, shard: ShardId, access: impl FnOnce(&mut PullState) -> T) -> T {
        access(self.pulls.lock().entry(shard).or_default())
    }
}

/// Returns where the chunk after `chunk` starts, if that is still in the base phase (data or session rows).
fn next_base_cursor(chunk: &Chunk) -> Option<TransferCursor> {
    chunk.next.clone().filter(|next| next.phase() != TransferPhase::Delta)
}

/// Returns the chunk in `response`, or `None` if the source is past the move.
fn decode_chunk(from: GroupId, response: GetShardsDataResponse) -> Result<Option<Chunk>, ActionError> {
    match response.code() {
        Code::Ok => {}
        Code::OutDated => return Ok(None),
        Code::NotReady => {
            return Err(ActionError(format!("group {from} is not ready: {}", response.message)));
        }
        code => return Err(ActionError(format!("group {from} replied {code:?}: {}", response.message))),
    }
    if crc32c::crc32c(&response.chunk) != response.crc32c {
        return Err(ActionError(format!("a chunk from group {from} failed its checksum")));
    }
    decode_strict::<Chunk>(response.chunk).map(Some).map_err(|error| ActionError(error.to_string()))
}

#[cfg(test)]
mod tests {
    use flotilla_types::Wire;

    use super::*;

    #[test]
    fn an_unknown_code_or_a_wrong_checksum_is_a_failure() {
        let chunk = Chunk { shard: 3, ..Chunk::default() };
        let bytes = chunk.to_bytes();
        let decode = |code, crc32c| {
            let response = GetShardsDataResponse { code, chunk: bytes.clone(), crc32c, ..Default::default() };
            decode_chunk(GroupId(1), response)
        };
        let crc32c = crc32c::crc32c(&bytes);
        assert_eq!(decode(Code::Ok.into(), crc32c), Ok(Some(chunk)));
        assert!(decode(999, crc32c).is_err());
        assert!(decode(Code::Ok.into(), !crc32c).is_err());
    }

    #[test]
    fn chunks_are_large_only_after_a_fast_fetch() {
        let mut state = PullState::default();
        let large = 4 * SLOW_LINK_CHUNK_BYTES;
        assert_eq!(state.limit_chunk(large), SLOW_LINK_CHUNK_BYTES, "the first request");
        state.observe_fetch(SLOW_LINK_CHUNK_BYTES, Duration::from_millis(600));
        assert_eq!(state.limit_chunk(large), SLOW_LINK_CHUNK_BYTES, "after a slow fetch");
        state.observe_fetch(large, Duration::from_millis(600));
        assert_eq!(state.limit_chunk(large), large, "after a fast fetch");
        assert_eq!(state.limit_chunk(large), SLOW_LINK_CHUNK_BYTES, "after a fetch that failed");
    }

    #[test]
    fn rate_limit_covers_the_initial_size_and_a_bounded_amount_of_new_writes() {
        const MIB: u64 = 1024 * 1024;
        for (initial, events, limited) in [(4, 0, 20), (30, 0, 60), (4, 1, 4)] {
            let mut state = PullState::default();
            let events = vec![Default::default(); events];
            let chunk = Chunk { remaining_bytes: (initial - 1) * MIB, events, ..Chunk::default() };
            assert_eq!((0..100).filter(|_| state.is_rate_limited(&chunk, MIB)).count(), limited);
        }
    }
}
