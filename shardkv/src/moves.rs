//! The small steps of a move: seal, death, acknowledgement. Each acts only if the shard stands exactly where the
//! command says; where the shard is past that, the step was taken before, and the answer is *done*.

use std::sync::Arc;

use flotilla_types::{ConfigNum, ShardId, Txn};

use crate::api::command::{MoveId, Seal, SettledReported};
use crate::api::{Code, Reply, TransferPhase};
use crate::rows::RowKey;
use crate::state::{BePulling, GroupRow, Phase};
use crate::state_machine::{ShardKv, ok_reply};

/// Where a shard stands, as its old owner sees it, relative to a move at some configuration.
pub(crate) enum SourcePosition {
    /// It has not come to that move yet (or the move is not one that takes it from here).
    BeforeMove,
    /// In that move.
    InMove(BePulling),
    /// Past it: the move is over here.
    AfterMove,
}

impl ShardKv {
    /// Where a shard stands relative to its move away at `config`.
    pub(crate) fn source_position(&self, shard: ShardId, config: ConfigNum) -> SourcePosition {
        let Some(state) = self.shards.get(shard) else { return SourcePosition::BeforeMove };
        match (&state.phase, self.processed_config(shard).cmp(&config)) {
            (_, std::cmp::Ordering::Less) => SourcePosition::BeforeMove,
            (_, std::cmp::Ordering::Greater) => SourcePosition::AfterMove,
            (Some(Phase::BePulling(moving)), _) => SourcePosition::InMove(*moving),
            (None, _) => SourcePosition::AfterMove,
            (Some(Phase::Serving(_) | Phase::Pulling(_)), _) => SourcePosition::BeforeMove,
        }
    }

    /// The old owner stops serving. Only in the delta phase: earlier, service would stop for the whole copy. Repeats are
    /// answered again, as the answer may have been lost.
    pub(crate) fn seal(&mut self, rows: &mut Txn<'_>, seal: Seal) -> Reply {
        let shard = ShardId(seal.shard);
        let moving = match self.source_position(shard, ConfigNum(seal.config)) {
            SourcePosition::BeforeMove => return not_ready(seal.shard, seal.config),
            SourcePosition::AfterMove => {
                return Reply::refused(Code::OutDated, format!("move {}: it is over here", seal.config));
            }
            SourcePosition::InMove(moving) if moving.sealed => return ok_reply(),
            SourcePosition::InMove(moving) => moving,
        };
        if seal.cursor.is_none_or(|cursor| cursor.phase() != TransferPhase::Delta) {
            return Reply::refused(Code::NotReady, "a seal before the delta phase: copy the rows first");
        }
        let mut state = self.state(shard).clone();
        state.time_ms = state.time_ms.max(seal.now_ms);
        state.phase = Some(Phase::BePulling(BePulling { sealed: true, ..moving }));
        self.store_shard(rows, shard, state);
        ok_reply()
    }

    /// The new owner has everything: this incarnation dies, in one row. What it leaves is garbage, swept elsewhere.
    pub(crate) fn delete_shards(&mut self, rows: &mut Txn<'_>, request: MoveId) -> Reply {
        let (shard, config) = (ShardId(request.shard), ConfigNum(request.config));
        match self.source_position(shard, config) {
            SourcePosition::BeforeMove => not_ready(request.shard, request.config),
            // Done, and not refused: else the new owner would owe for ever when the first answer was lost.
            SourcePosition::AfterMove => ok_reply(),
            SourcePosition::InMove(moving) if !moving.sealed => Reply::refused(
                Code::NotReady,
                format!("shard {shard}: not sealed, so nobody can have all of it"),
            ),
            SourcePosition::InMove(moving) => {
                let mut state = self.state(shard).clone();
                state.mark_deleted(moving.to);
                self.store_shard(rows, shard, state);
                let gc_epoch = self.group.gc_epoch.saturating_add(1);
                self.store_group(rows, GroupRow { gc_epoch, ..self.group });
                self.advance(rows, shard, config);
                ok_reply()
            }
        }
    }

    /// The old owner took the shard back before it was sealed: what was copied dies. Told by an old owner that is past the move
    /// while this group still pulls: had the move been finished there, this group itself would have everything.
    pub(crate) fn abandon_move(&mut self, rows: &mut Txn<'_>, request: MoveId) -> Reply {
        let (shard, config) = (ShardId(request.shard), ConfigNum(request.config));
        let Some(state) = self.shards.get(shard) else { return ok_reply() };
        let Some(Phase::Pulling(pulling)) = &state.phase else { return ok_reply() };
        if state.acquired_config != config.get() {
            return ok_reply();
        }
        let (mut state, from) = (state.clone(), pulling.from);
        state.mark_deleted(from);
        self.store_shard(rows, shard, state);
        let gc_epoch = self.group.gc_epoch.saturating_add(1);
        self.store_group(rows, GroupRow { gc_epoch, ..self.group });
        self.advance(rows, shard, config);
        ok_reply()
    }

    /// Records that the source group has deleted the shard.
    pub(crate) fn ack_source_gc(&mut self, rows: &mut Txn<'_>, request: MoveId) -> Reply {
        let (config, shard) = (ConfigNum(request.config), ShardId(request.shard));
        if self.pending_source_gcs.contains_key(&(config, shard)) {
            rows.delete(RowKey::PendingSourceGc { config, shard }.encode());
            Arc::make_mut(&mut self.pending_source_gcs).remove(&(config, shard));
        }
        ok_reply()
    }

    /// The controller knows. Never more than is true.
    pub(crate) fn record_report(&mut self, rows: &mut Txn<'_>, reported: SettledReported) -> Reply {
        let config = reported.settled.min(self.settled().get());
        if config > self.group.reported {
            self.store_group(rows, GroupRow { reported: config, ..self.group });
        }
        ok_reply()
    }
}

fn not_ready(shard: u32, config: u64) -> Reply {
    Reply::refused(Code::NotReady, format!("shard {shard}: not leaving here at configuration {config} (yet)"))
}
