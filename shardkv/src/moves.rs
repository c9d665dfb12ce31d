//! The control commands of a move: `Seal` and `DeleteShards` at the source, `AckSourceGc` and `AbandonMove`
//! at the target, and `SettledReported`.
//!
//! A move command takes effect only if the shard is in the move that the command names, so duplicates and
//! late deliveries are harmless.

use std::sync::Arc;

use flotilla_types::{ConfigNum, IndexedWriteBatch, ShardId};

use crate::api::command::{MoveId, Seal, SettledReported};
use crate::api::{Code, Reply, TransferPhase};
use crate::rows::RowKey;
use crate::state::{BePulling, GroupRow, Phase};
use crate::state_machine::ShardKv;

/// The source group's progress relative to one move of a shard.
pub(crate) enum SourcePosition {
    /// The shard has not reached the move's config yet, or that config does not move it out of this group.
    NotStarted,
    /// The move is in progress.
    InProgress(BePulling),
    /// The move has finished or was rolled back.
    Ended,
}

impl ShardKv {
    /// Returns this group's progress relative to the move that takes `shard` away from it at `config`.
    pub(crate) fn source_position(&self, shard: ShardId, config: ConfigNum) -> SourcePosition {
        let Some(state) = self.shards.get(shard) else { return SourcePosition::NotStarted };
        match (&state.phase, self.processed_config(shard).cmp(&config)) {
            (_, std::cmp::Ordering::Less) => SourcePosition::NotStarted,
            (_, std::cmp::Ordering::Greater) => SourcePosition::Ended,
            (Some(Phase::BePulling(moving)), _) => SourcePosition::InProgress(*moving),
            (None, _) => SourcePosition::Ended,
            (Some(Phase::Serving(_) | Phase::Pulling(_)), _) => SourcePosition::NotStarted,
        }
    }

    /// Stops serving a shard that is moving out. Refused before the delta phase, because the shard would be
    /// unavailable for the whole copy. A repeated seal succeeds, since the first reply may have been lost.
    pub(crate) fn seal(&mut self, rows: &mut IndexedWriteBatch<'_>, seal: Seal) -> Reply {
        let shard = ShardId(seal.shard);
        let moving = match self.source_position(shard, ConfigNum(seal.config)) {
            SourcePosition::NotStarted => return not_ready(seal.shard, seal.config),
            SourcePosition::Ended => {
                return Reply::refused(
                    Code::OutDated,
                    format!("the move at config {} has already ended", seal.config),
                );
            }
            SourcePosition::InProgress(moving) if moving.sealed => return Reply::ok(),
            SourcePosition::InProgress(moving) => moving,
        };
        if seal.cursor.is_none_or(|cursor| cursor.phase() != TransferPhase::Delta) {
            return Reply::refused(
                Code::NotReady,
                "cannot seal before the delta phase; finish the base phase first",
            );
        }
        if let Some(intent) = self.served_txns(shard).and_then(|open| open.large_intent()) {
            let primary = intent.attempt.primary;
            let message =
                format!("shard {shard} moves after a large transaction that shard {primary} decides");
            return Reply::refused(Code::NotReady, message);
        }
        let mut state = self.state(shard).clone();
        state.time_ms = state.time_at(seal.now_ms);
        state.end_all_holds();
        state.phase = Some(Phase::BePulling(BePulling { sealed: true, ..moving }));
        self.store_shard(rows, shard, state);
        Reply::ok()
    }

    /// Marks a sealed shard absent, once the target has all of it. The rows become garbage, which each
    /// replica deletes in the background.
    pub(crate) fn delete_shards(&mut self, rows: &mut IndexedWriteBatch<'_>, request: MoveId) -> Reply {
        let shard = ShardId(request.shard);
        let config = ConfigNum(request.config);
        match self.source_position(shard, config) {
            SourcePosition::NotStarted => not_ready(request.shard, request.config),
            // This must succeed: if the first reply was lost, the target would otherwise retry forever.
            SourcePosition::Ended => Reply::ok(),
            SourcePosition::InProgress(moving) if !moving.sealed => Reply::refused(
                Code::NotReady,
                format!("cannot delete shard {shard}: it is not sealed, so its move is incomplete"),
            ),
            SourcePosition::InProgress(moving) => {
                self.discard_shard(rows, shard, config, moving.to);
                Reply::ok()
            }
        }
    }

    /// Discards the partial copy of a shard whose move the source has rolled back.
    ///
    /// The target proposes this when the source replies `OutDated` while the shard is still `Pulling` here.
    /// That implies a rollback: the source completes a move only on the target's request, after the final
    /// chunk.
    pub(crate) fn abandon_move(&mut self, rows: &mut IndexedWriteBatch<'_>, request: MoveId) -> Reply {
        let shard = ShardId(request.shard);
        let config = ConfigNum(request.config);
        let Some(state) = self.shards.get(shard) else { return Reply::ok() };
        let Some(Phase::Pulling(pulling)) = &state.phase else { return Reply::ok() };
        if state.acquired_config != config.get() {
            return Reply::ok();
        }
        self.discard_shard(rows, shard, config, pulling.from);
        Reply::ok()
    }

    /// Ends the move at `config`: the rows of `shard` become garbage, and clients are sent to group `holder`.
    fn discard_shard(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        shard: ShardId,
        config: ConfigNum,
        holder: u64,
    ) {
        let mut state = self.state(shard).clone();
        state.mark_deleted(holder);
        self.store_shard(rows, shard, state);
        let gc_epoch = self.group.gc_epoch.saturating_add(1);
        self.store_group(rows, GroupRow { gc_epoch, ..self.group });
        self.resume_reconfiguration(rows, shard, config);
    }

    /// Records that the source group has deleted the shard.
    pub(crate) fn ack_source_gc(&mut self, rows: &mut IndexedWriteBatch<'_>, request: MoveId) -> Reply {
        let config = ConfigNum(request.config);
        let shard = ShardId(request.shard);
        if self.pending_source_gcs.contains_key(&(config, shard)) {
            rows.delete(RowKey::PendingSourceGc { config, shard }.encode());
            Arc::make_mut(&mut self.pending_source_gcs).remove(&(config, shard));
        }
        Reply::ok()
    }

    /// Records that the controller has committed a report, capped at the config that is really settled.
    pub(crate) fn record_report(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        reported: SettledReported,
    ) -> Reply {
        let config = reported.settled.min(self.settled().get());
        if config > self.group.reported {
            self.store_group(rows, GroupRow { reported: config, ..self.group });
        }
        Reply::ok()
    }
}

fn not_ready(shard: u32, config: u64) -> Reply {
    Reply::refused(
        Code::NotReady,
        format!("this group has not started to move shard {shard} at config {config}"),
    )
}
