//! Builds the reply to `Query::Status`: the group's config, and each shard's phase, size and move progress.

use flotilla_types::shares::{ResourceKind, Usage};
use flotilla_types::{ConfigNum, ShardId};

use crate::api::{GroupStatus, MoveStatus, ShardStatus, TransferPhase};
use crate::state::{Phase, Pulling, ShardState};
use crate::state_machine::ShardKv;
use crate::txn::OpenTxns;

impl ShardKv {
    pub(crate) fn status(&self) -> GroupStatus {
        let present = self.shards.iter().filter(|(_, state)| state.phase.is_some());
        GroupStatus {
            config: self.config().get(),
            settled: self.settled().get(),
            shards: present.map(|(shard, state)| self.shard_status(shard, state)).collect(),
            pending_source_gcs: self.pending_source_gcs.len() as u64,
            freezes: self.active_freezes(),
            fenced: self.is_fenced(),
        }
    }

    /// Returns the usage of the largest user of each table of each shard.
    ///
    /// Only writes remove expired rows, so this omits the shards that have been idle for the lifetime of an
    /// idempotency record at Unix time `now_ms`.
    pub fn largest_usages(&self, now_ms: u64) -> Vec<(ResourceKind, Usage)> {
        let limits = &self.options.limits;
        let idle_since_ms = now_ms.saturating_sub(limits.idempotency_retention_ms);
        let active = self.shards.iter().filter(|(_, state)| state.unix_time_ms() > idle_since_ms);
        let usages = active.flat_map(|(shard, state)| {
            [
                (ResourceKind::Sessions, Usage::largest(&state.session_ledger, limits.session_rows_max)),
                (
                    ResourceKind::IdempotencyBytes,
                    Usage::largest(&state.idempotency_ledger, limits.idempotency_bytes_max),
                ),
                (ResourceKind::PreparedTransactions, self.largest_intent_usage(shard)),
            ]
        });
        usages.filter_map(|(resource, usage)| Some((resource, usage?))).collect()
    }

    /// Returns the shards that refuse every new idempotency key at Unix time `now_ms`.
    pub fn shards_full_of_idempotency_keys(&self, now_ms: u64) -> Vec<ShardId> {
        let is_full = |state: &ShardState| {
            state.is_serving()
                && state.idempotency_bytes >= self.options.limits.idempotency_bytes_max
                && state.large_replies.is_empty()
                && state.next_idempotency_expiry_ms > state.to_replicated_ms(now_ms)
        };
        self.shards.iter().filter(|(_, state)| is_full(state)).map(|(shard, _)| shard).collect()
    }

    fn shard_status(&self, shard: ShardId, state: &ShardState) -> ShardStatus {
        // The time of a shard that is still being copied is left over from an earlier stay.
        let has_time = state.time_ms != 0 && !matches!(state.phase, Some(Phase::Pulling(_)));
        let (intents, oldest_intent, decisions) =
            self.served_txns(shard).map(OpenTxns::status).unwrap_or_default();
        ShardStatus {
            time_ms: if has_time { state.unix_time_ms() } else { 0 },
            id_time_ms: if has_time { state.accepted_id_time_ms() } else { 0 },
            shard: shard.get(),
            phase: self.phase(shard).into(),
            config: self.processed_config(shard).get(),
            keys: state.database_keys(),
            collection_pages: state.keys.saturating_sub(state.database_keys()),
            bytes: state.bytes,
            sessions: state.sessions,
            version: state.counter,
            intents,
            oldest_intent,
            decisions,
            feed_events: state.has_watchers().then(|| state.counter - state.compacted()),
            moving: move_status(state).or_else(|| self.deletion_status(shard, state)),
        }
    }

    // Returns the move status of a shard that has arrived and that its source has yet to delete.
    fn deletion_status(&self, shard: ShardId, state: &ShardState) -> Option<MoveStatus> {
        let from = self.pending_source_gcs.get(&(ConfigNum(state.acquired_config), shard))?;
        let step = "deleting".to_owned();
        Some(MoveStatus { peer: from.get(), config: state.acquired_config, step, ..MoveStatus::default() })
    }
}

fn move_status(state: &ShardState) -> Option<MoveStatus> {
    match &state.phase {
        Some(Phase::Pulling(moving)) => Some(MoveStatus {
            peer: moving.from,
            config: state.acquired_config,
            bytes_done: moving.bytes_done,
            bytes_remaining: moving.bytes_remaining,
            step: step(moving).to_owned(),
        }),
        Some(Phase::BePulling(moving)) => Some(MoveStatus {
            peer: moving.to,
            config: moving.config,
            step: if moving.sealed { "sealed" } else { "copying" }.to_owned(),
            ..MoveStatus::default()
        }),
        Some(Phase::Serving(_)) | None => None,
    }
}

fn step(moving: &Pulling) -> &'static str {
    match moving.cursor.as_ref().map(|cursor| cursor.phase()) {
        None | Some(TransferPhase::Rows) => "rows",
        Some(TransferPhase::Sessions) => "sessions",
        Some(TransferPhase::Delta) => "delta",
    }
}
