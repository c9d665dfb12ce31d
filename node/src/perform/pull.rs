//! The new owner's side of a move: asks the old one for the pieces of a shard, and tells it to delete the shard in the end.

use flotilla_env::failpoints::site;
use flotilla_proto::ctrl_v1::ShardConfig;
use flotilla_proto::kv_v1::{
    Chunk, Code, DeleteShardsDataRequest, GetShardsDataRequest, GetShardsDataResponse, ShardPhase,
    TransferAnswer, TransferCursor, TransferPhase,
};
use flotilla_shardkv::Outcome;
use flotilla_types::mutants::{self, Bug};
use flotilla_types::{ConfigNum, GroupId, ShardId, Wire};
use tokio::time::Instant;

use super::Inner;
use crate::moves::{Key, Slot};
use crate::reconcile::Failure;

/// Where the next piece begins, if it can come while this one is committed: in the base copy.
pub(super) fn follows(chunk: &Chunk) -> Option<&TransferCursor> {
    chunk.next.as_ref().filter(|next| next.phase() != TransferPhase::Delta)
}

impl Inner {
    pub(super) async fn pull(
        &self,
        shard: ShardId,
        config: ConfigNum,
        from: GroupId,
        cursor: TransferCursor,
        seal: bool,
    ) -> Result<Outcome, Failure> {
        self.unless_silent(from, seal)?;
        // Torn down, it has settled this move, and this group would have everything had it been finished.
        if self.topology.now().directory.departed(from.get(), config.previous().get()) {
            return Ok(Outcome::Transfer(TransferAnswer::OutDated));
        }
        let key = self.key(shard, config);
        let slot = self.turn(key, from, &cursor, seal).await;
        // That may have taken long.
        self.unless_silent(from, seal)?;
        let transfer = self.piece(key, from, cursor, seal).await?;
        if let (TransferAnswer::Chunk(_), Some(slot)) = (&transfer, slot) {
            self.pace.keep(key, slot);
        }
        Ok(Outcome::Transfer(transfer))
    }

    // A source that does not answer must not hold the turns of those that do. The last part holds none, and writers may be waiting for it.
    fn unless_silent(&self, from: GroupId, seal: bool) -> Result<(), Failure> {
        match !seal && self.peers.is_silent(from) {
            true => Err(Failure(format!("group {from} did not answer a moment ago"))),
            false => Ok(()),
        }
    }

    // So many shards are copied at a time, each until its seal. One that has only changes left and no slot does not wait for one: they pile
    // up, and in the end writers stand still for them.
    async fn turn(&self, key: Key, from: GroupId, cursor: &TransferCursor, seal: bool) -> Option<Slot> {
        let kept = self.pace.kept(key);
        if seal {
            return None;
        }
        if kept.is_some() || cursor.phase() == TransferPhase::Delta {
            return kept;
        }
        self.unless_taken_back(key, from, self.pace.slot()).await.flatten()
    }

    async fn piece(
        &self,
        key: Key,
        from: GroupId,
        cursor: TransferCursor,
        seal: bool,
    ) -> Result<TransferAnswer, Failure> {
        let Key { shard, config, .. } = key;
        let chunk_bytes = self.give_way(shard, &cursor).await;
        let hesitates = seal && self.pieces.hesitates(shard);
        let request = GetShardsDataRequest {
            gid: from.get(),
            shard: shard.get(),
            config: config.get(),
            leader: cursor.phase() == TransferPhase::Delta,
            // Only rows can wait: changes pile up.
            gently: cursor.phase() == TransferPhase::Rows && self.pieces.busy(shard),
            cursor: Some(cursor),
            seal: seal && !hesitates,
            bytes_max: self.env.faults.choose(site::TINY_TRANSFER_CHUNK, chunk_bytes as u64, 1),
            chunks_max: 1,
        };
        let mut transfer = self.fetch(key, from, &request, seal).await?;
        // Nothing has changed since, so nothing is gained by waiting.
        if hesitates && matches!(&transfer, TransferAnswer::Chunk(chunk) if chunk.rows.is_empty()) {
            transfer = self.fetch(key, from, &GetShardsDataRequest { seal, ..request.clone() }, seal).await?;
        }
        if let TransferAnswer::Chunk(chunk) = &mut transfer {
            self.ask_ahead(from, request, chunk);
            self.pieces.came(shard, chunk, self.seal_when_bytes);
            // A replica of an earlier build would stop at it.
            chunk.may_rest = false;
            if chunk.last.is_some() && mutants::is(Bug::DeleteBeforeInstall) {
                drop(self.delete_at_source(shard, config, from).await);
            }
        }
        Ok(transfer)
    }

    async fn fetch(
        &self,
        key: Key,
        from: GroupId,
        request: &GetShardsDataRequest,
        is_closing: bool,
    ) -> Result<TransferAnswer, Failure> {
        self.moves.asking(key, from, request.seal, self.env.clock.now_ms());
        let answer = match self.ahead.answer(request).await {
            Some(answer) => answer?,
            None => self.ask(from, request.clone()).await?,
        };
        self.pieces.answered(key.shard, answer.applied);
        self.transfer(from, answer, is_closing).await
    }

    fn ask(
        &self,
        from: GroupId,
        request: GetShardsDataRequest,
    ) -> impl Future<Output = Result<GetShardsDataResponse, Failure>> + Send + use<> {
        let (peers, config) = (self.peers.clone(), ConfigNum(request.config).previous());
        async move { peers.ask(from, config, |peer| peer.get_shards_data(request.clone())).await }
    }

    // Not while clients are at work: one thing at a time leaves them a processor.
    fn ask_ahead(&self, from: GroupId, request: GetShardsDataRequest, chunk: &Chunk) {
        let Some(next) = follows(chunk) else { return };
        if self.pieces.busy(ShardId(chunk.shard)) && !self.env.faults.fires(site::HASTY_MOVE) {
            return;
        }
        let next = GetShardsDataRequest { cursor: Some(next.clone()), ..request };
        let machine = self.group.machine();
        let awaited = |shard| machine.phase(shard) == ShardPhase::Pulling;
        self.ahead.ask(&self.env.spawner, next.clone(), awaited, self.ask(from, next));
    }

    pub(super) fn key(&self, shard: ShardId, config: ConfigNum) -> Key {
        Key { gid: self.replica.gid, config, shard }
    }

    // Clients come first, but for the short last part: that is for them. Gives the size of the next piece.
    async fn give_way(&self, shard: ShardId, cursor: &TransferCursor) -> usize {
        let (busy, last) = self.pieces.look(shard, self.pace.ops());
        if let Some(rest) = self.pieces.rest(shard, cursor.phase()) {
            self.pace.rest(rest).await;
        }
        let bytes = self.pace.chunk_bytes(cursor, busy, last, self.chunk_bytes);
        self.pieces.begin(shard, bytes);
        bytes
    }

    pub(super) fn committed(&self, shard: ShardId, config: ConfigNum) {
        let key = self.key(shard, config);
        self.moves.committed(key);
        if self.group.machine().phase(shard) == ShardPhase::Pulling {
            self.pieces.committed(shard);
        } else {
            // Arrived, or else the old owner took it back.
            drop(self.pace.kept(key));
            self.moves.end(key, "taken back");
            self.pieces.end(shard);
        }
    }

    async fn transfer(
        &self,
        from: GroupId,
        answer: GetShardsDataResponse,
        is_closing: bool,
    ) -> Result<TransferAnswer, Failure> {
        match answer.code() {
            Code::Ok => {}
            Code::NotReady => return Err(Failure(format!("group {from} is not ready: {}", answer.message))),
            Code::OutDated => return Ok(TransferAnswer::OutDated),
            code => return Err(Failure(format!("group {from} answered {code:?}: {}", answer.message))),
        }
        if crc32c::crc32c(&answer.chunk) != answer.crc32c {
            return Err(Failure(format!("a chunk from group {from} arrived damaged")));
        }
        let bytes = answer.chunk.len();
        let chunk = Chunk::decode_from(answer.chunk).map_err(|error| Failure(error.to_string()))?;
        let key = self.key(ShardId(chunk.shard), ConfigNum(chunk.config));
        self.moves.received(key, &chunk, bytes);
        // Whoever writes to the shard waits for its last piece.
        if !is_closing {
            let began = Instant::now();
            self.unless_taken_back(key, from, self.pace.flow(bytes)).await;
            self.pieces.throttled(key.shard, began.elapsed());
        }
        Ok(TransferAnswer::Chunk(chunk))
    }

    // Waits, but not for a move that is over: the old owner has the shard back, and will say so when it is asked next.
    async fn unless_taken_back<T>(
        &self,
        key: Key,
        from: GroupId,
        waiting: impl Future<Output = T>,
    ) -> Option<T> {
        let mut known = self.topology.watch();
        let is_back = |config: &ShardConfig| config.number() > key.config && config.owner(key.shard) == from;
        let taken_back = async { drop(known.wait_for(|known| is_back(&known.config)).await) };
        tokio::select! {
            biased;
            done = waiting => Some(done),
            () = taken_back => None,
        }
    }

    pub(super) async fn delete_at_source(
        &self,
        shard: ShardId,
        config: ConfigNum,
        from: GroupId,
    ) -> Result<Outcome, Failure> {
        // A group is torn down only once it has settled everything, this deletion included.
        if self.topology.now().directory.departed(from.get(), config.previous().get()) {
            return Ok(Outcome::SourceDeleted);
        }
        let request = DeleteShardsDataRequest { gid: from.get(), shard: shard.get(), config: config.get() };
        let answer = self.peers.ask(from, config.previous(), |peer| peer.delete_shards_data(request)).await?;
        match answer.code() {
            Code::Ok => Ok(Outcome::SourceDeleted),
            code => Err(Failure(format!("group {from} answered {code:?}: {}", answer.message))),
        }
    }
}
