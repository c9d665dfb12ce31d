//! What the present state calls for, and what to record once it is done. Nothing is remembered from one look to the
//! next: what an executor needs is in committed state, so any leader goes on where the last one stopped.

use flotilla_types::{ConfigNum, GroupId, ShardConfig, ShardId};

use crate::api::command::{Kind, MoveId, SettledReported, Tick};
use crate::api::freeze::ExpireFreeze;
use crate::api::restore::{AbandonRestore, PublishRestore};
use crate::api::{TransferCursor, TransferPhase, TransferReply};
use crate::state::{Phase, Pulling};
use crate::state_machine::ShardKv;

/// One piece of I/O.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// Ask the controller for this configuration (also the poll: always wanted, always the last).
    FetchConfig {
        /// Its number.
        num: ConfigNum,
    },
    /// Ask the old owner for the next piece of a shard (`GetShardsData`).
    Pull {
        /// The shard.
        shard: ShardId,
        /// The configuration of the move.
        config: ConfigNum,
        /// The old owner.
        from: GroupId,
        /// Where the copy stands.
        cursor: TransferCursor,
        /// Little remains: ask for the seal and the last piece.
        seal: bool,
    },
    /// Tell the old owner to delete (`DeleteShardsData`).
    DeleteAtSource {
        /// The shard.
        shard: ShardId,
        /// The configuration of the move.
        config: ConfigNum,
        /// The old owner.
        from: GroupId,
    },
    /// Tell the controller how far this group is settled.
    Report {
        /// Up to here.
        settled: ConfigNum,
    },
    /// Look at the clock: some key's time may have come.
    Expire {
        /// The key's shard.
        shard: ShardId,
    },
    /// Wait as long as a freeze lasts without a renewal.
    AwaitFreezeExpiry {
        /// The freeze.
        freeze: u64,
        /// How often it has been renewed.
        renewals: u64,
        /// How long to wait.
        lease_ms: u64,
    },
    /// Hear from the controller what became of the restore that is open here.
    AwaitRestore {
        /// Which.
        restore: u64,
    },
}

/// What performing an action gave.
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "there are few at a time, and mostly they are pieces")]
pub enum Outcome {
    /// `FetchConfig`: that configuration, if there is one.
    Config(Option<ShardConfig>),
    /// `Pull`.
    Transfer(TransferReply),
    /// `DeleteAtSource`: it has deleted (now or before), or it is torn down.
    SourceDeleted,
    /// `Report`: the controller has committed it.
    Reported,
    /// `Expire`: the leader's clock, in milliseconds since 1970 UTC.
    Now(u64),
    /// `AwaitFreezeExpiry`: the time is over.
    LeaseExpired,
    /// `AwaitRestore`: the controller has published it.
    RestorePublished,
    /// `AwaitRestore`: the controller has given it up; the groups begin anew under this configuration.
    RestoreAbandoned(ConfigNum),
    /// It failed, or there is nothing to record.
    Nothing,
}

impl ShardKv {
    pub(crate) fn pending_actions(&self) -> Vec<Action> {
        if self.is_restoring() {
            return vec![Action::AwaitRestore { restore: self.group.open_restore_id }];
        }
        if self.is_frozen() {
            // All else would be refused, and is found again after the thaw.
            let freezes = self.freezes.iter();
            return freezes
                .map(|(&freeze, row)| Action::AwaitFreezeExpiry {
                    freeze,
                    renewals: row.renewals,
                    lease_ms: row.lease_ms,
                })
                .collect();
        }
        let pulls = self.moving.iter().filter_map(|shard| self.pull_action(*shard));
        let deletes = self
            .pending_source_gcs
            .iter()
            .map(|(&(config, shard), &from)| Action::DeleteAtSource { shard, config, from });
        let expiring = self.expiring.iter().filter(|shard| self.state(**shard).is_serving());
        let mut actions: Vec<Action> = pulls.chain(deletes).collect();
        actions.extend(expiring.map(|shard| Action::Expire { shard: *shard }));
        let settled = self.settled();
        if settled.get() > self.group.reported {
            actions.push(Action::Report { settled });
        }
        actions.push(Action::FetchConfig { num: self.next_config() });
        actions
    }

    fn pull_action(&self, shard: ShardId) -> Option<Action> {
        let state = self.state(shard);
        let Some(Phase::Pulling(pulling)) = &state.phase else { return None };
        Some(Action::Pull {
            shard,
            config: ConfigNum(state.acquired_config),
            from: GroupId(pulling.from),
            cursor: pulling.cursor.clone().unwrap_or_default(),
            seal: self.should_request_seal(pulling),
        })
    }

    /// Whether so little remains that the old owner should stop, or it has been chased long enough.
    pub(crate) fn should_request_seal(&self, pulling: &Pulling) -> bool {
        let limits = &self.options.limits;
        pulling.cursor.as_ref().is_some_and(|cursor| {
            cursor.phase() == TransferPhase::Delta
                && (pulling.bytes_remaining <= limits.seal_threshold_bytes
                    || cursor.rounds >= limits.delta_rounds_max)
        })
    }

    pub(crate) fn resolve_action(&self, action: &Action, outcome: Outcome) -> Option<Kind> {
        match (action, outcome) {
            (Action::FetchConfig { num }, Outcome::Config(Some(config))) => {
                (config.number() == *num).then_some(Kind::Reconfigure(config))
            }
            (Action::Pull { shard, config, .. }, Outcome::Transfer(TransferReply::Chunk(chunk))) => {
                let is_match = chunk.shard == shard.get() && chunk.config == config.get();
                is_match.then_some(Kind::InsertShards(chunk))
            }
            (Action::Pull { shard, config, .. }, Outcome::Transfer(TransferReply::OutDated)) => {
                Some(Kind::AbandonMove(MoveId { shard: shard.get(), config: config.get() }))
            }
            (Action::DeleteAtSource { shard, config, .. }, Outcome::SourceDeleted) => {
                Some(Kind::AckSourceGc(MoveId { shard: shard.get(), config: config.get() }))
            }
            (Action::Report { settled }, Outcome::Reported) => {
                Some(Kind::SettledReported(SettledReported { settled: settled.get() }))
            }
            (Action::Expire { shard }, Outcome::Now(now_ms)) => {
                let next = self.shards.get(*shard)?.next_expiry_ms;
                let is_due = next != 0 && next <= now_ms;
                is_due.then_some(Kind::Expire(Tick { shard: shard.get(), now_ms }))
            }
            (Action::AwaitRestore { restore }, Outcome::RestorePublished) => {
                Some(Kind::PublishRestore(PublishRestore { restore: *restore }))
            }
            (Action::AwaitRestore { restore }, Outcome::RestoreAbandoned(fresh_config)) => {
                Some(Kind::AbandonRestore(AbandonRestore {
                    restore: *restore,
                    fresh_config: fresh_config.get(),
                }))
            }
            (Action::AwaitFreezeExpiry { freeze, renewals, .. }, Outcome::LeaseExpired) => {
                let is_due = self.freezes.get(freeze).is_some_and(|row| row.renewals == *renewals);
                is_due.then_some(Kind::ExpireFreeze(ExpireFreeze { freeze: *freeze, renewals: *renewals }))
            }
            _ => None,
        }
    }
}
