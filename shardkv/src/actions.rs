//! Derives the leader's pending I/O from the state, and turns its results into commands.
//!
//! Actions are computed afresh from committed state on every call, so a new leader continues where the
//! previous one stopped.

use std::sync::Arc;

use flotilla_types::cluster_version::THIRD;
use flotilla_types::{ConfigNum, GroupId, ShardConfig, ShardId, StateMachine};

use crate::api::command::{Kind, MoveId, SettledReported, Tick};
use crate::api::freeze::ExpireFreeze;
use crate::api::restore::{AbandonRestore, PublishRestore};
use crate::api::{TransferCursor, TransferPhase, TransferReply};
use crate::state::{Phase, Pulling};
use crate::state_machine::ShardKv;

/// The maximum number of shards whose expiry the leader attends to at a time: those whose next key expires
/// first, and as many more for the deadlines of etcd keyspaces. The leader compares all actions whenever one
/// changes, so there must not be thousands.
const EXPIRING_SHARDS_MAX: usize = 64;
/// How many pulls of one config and source [`ShardKv::first_actions`] lists before their first chunk.
const WAITING_PULLS_MAX: usize = 64;

/// Keeps the [`EXPIRING_SHARDS_MAX`] `shards` with the earliest deadlines, and returns the others.
fn keep_earliest(shards: &mut Vec<ShardId>, deadline_ms: impl Fn(ShardId) -> u64) -> Vec<ShardId> {
    if shards.len() <= EXPIRING_SHARDS_MAX {
        return Vec::new();
    }
    shards.select_nth_unstable_by_key(EXPIRING_SHARDS_MAX, |shard| (deadline_ms(*shard), *shard));
    shards.split_off(EXPIRING_SHARDS_MAX)
}

/// One unit of I/O that the group's leader must perform.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// Fetches a config from the controller. This is also the wait for new configs, so it ends every list of
    /// actions unless the group is frozen or restoring.
    FetchConfig {
        /// The number of the next config to adopt.
        num: ConfigNum,
    },
    /// Requests the next chunk of an incoming shard from the source group (`GetShardsData`).
    Pull {
        /// The moving shard.
        shard: ShardId,
        /// The config that started the move.
        config: ConfigNum,
        /// The source group.
        from: GroupId,
        /// The position at which the chunk must start.
        cursor: TransferCursor,
        /// Whether to ask the source to seal the shard, which starts the handoff.
        seal: bool,
    },
    /// Asks the source group to delete a shard that has arrived here (`DeleteShardsData`).
    DeleteAtSource {
        /// The shard that moved.
        shard: ShardId,
        /// The config that started the move.
        config: ConfigNum,
        /// The source group.
        from: GroupId,
    },
    /// Reports the group's settled config to the controller.
    Report {
        /// The highest config up to which the group has finished all its moves.
        settled: ConfigNum,
    },
    /// Reads the leader's clock, to find out whether expired keys can be removed.
    Expire {
        /// A serving shard that has keys with a TTL.
        shard: ShardId,
    },
    /// Waits for the lease of a freeze to expire. A renewal replaces this action, which restarts the wait.
    AwaitFreezeExpiry {
        /// The freeze id.
        freeze: u64,
        /// The number of renewals so far.
        renewals: u64,
        /// The time to wait, in milliseconds.
        lease_ms: u64,
    },
    /// Asks the controller whether the open restore has been published or abandoned.
    AwaitRestore {
        /// The restore id.
        restore: u64,
    },
    /// Sends `Inquire` for the intents, and `Finish` for the decisions, that stay open because their
    /// coordinator has failed. The leader proposes the resulting commands itself, so the outcome is always
    /// `Nothing`.
    ///
    /// There is one action for the whole group, so that it does not change while transactions come and go.
    ResolveTxns,
}

/// The result of performing an [`Action`].
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "few exist at a time, and most of them are chunks")]
pub enum Outcome {
    /// `FetchConfig`: the requested config, or `None` if it does not exist yet.
    Config(Option<ShardConfig>),
    /// `Pull`: the source group's reply.
    Transfer(TransferReply),
    /// `DeleteAtSource`: the source has deleted the shard, now or earlier, or the source group no longer
    /// exists.
    SourceDeleted,
    /// `Report`: the controller has committed the report.
    Reported,
    /// `Expire`: the leader's clock, in milliseconds since the Unix epoch.
    Now(u64),
    /// `AwaitFreezeExpiry`: the lease duration has elapsed.
    /// It carries the leader's time, like [`Outcome::Now`].
    LeaseExpired(u64),
    /// `AwaitRestore`: the controller has published the restore.
    RestorePublished(PublishRestore),
    /// `AwaitRestore`: the controller has abandoned the restore. The shards restart empty under this config.
    RestoreAbandoned(ConfigNum),
    /// The action failed, or there is nothing to record.
    Nothing,
}

impl ShardKv {
    /// Returns the actions without most of the pulls that have not begun, however many there are. That is
    /// enough as long as no pull fails: one that is stuck may depend on a later one.
    pub fn first_actions(&self) -> Vec<Action> {
        self.pending_actions(WAITING_PULLS_MAX)
    }

    pub(crate) fn pending_actions(&self, waiting_pulls_max: usize) -> Vec<Action> {
        let mut actions = self.actions_without_txns(waiting_pulls_max);
        // Locks must be released during a freeze and a recovery too.
        if self.has_open_txns() {
            actions.insert(0, Action::ResolveTxns);
        }
        actions
    }

    fn actions_without_txns(&self, waiting_pulls_max: usize) -> Vec<Action> {
        if self.is_restoring() {
            let mut actions = vec![Action::AwaitRestore { restore: self.group.open_restore_id }];
            if self.group.config > self.group.reported {
                actions.push(Action::Report { settled: self.settled() });
            }
            return actions;
        }
        if self.is_frozen() {
            // A frozen group would refuse the result of any other action. Those reappear after the thaw.
            let freezes = self.freezes.iter();
            return freezes
                .map(|(&freeze, row)| Action::AwaitFreezeExpiry {
                    freeze,
                    renewals: row.renewals,
                    lease_ms: row.lease_ms,
                })
                .collect();
        }
        if self.is_recovering() {
            // Moves wait for the recovery, but keys still expire in the shards that are served.
            let served = self.expiring.iter().filter(|shard| self.serves(**shard));
            return served.map(|&shard| Action::Expire { shard }).collect();
        }
        let pulls = self.moving.pulls(waiting_pulls_max).filter_map(|shard| self.pull_action(shard));
        let deletes = self
            .pending_source_gcs
            .iter()
            .map(|(&(config, shard), &from)| Action::DeleteAtSource { shard, config, from });
        let expiring = self.expiring.iter().filter(|shard| self.state(**shard).is_serving());
        let mut expiring: Vec<ShardId> = expiring.copied().collect();
        // Leases must not wait until the chosen shards have removed their backlogs of expired keys.
        let mut others = keep_earliest(&mut expiring, |shard| self.state(shard).next_expiry_ms);
        others.retain(|shard| self.state(*shard).next_keyspace_expiry_ms != 0);
        keep_earliest(&mut others, |shard| self.state(shard).next_keyspace_expiry_ms);
        expiring.append(&mut others);
        let mut actions: Vec<Action> = pulls.chain(deletes).collect();
        actions.extend(expiring.into_iter().map(|shard| Action::Expire { shard }));
        let settled = self.settled();
        if settled.get() > self.group.reported {
            actions.push(Action::Report { settled });
        }
        actions.push(Action::FetchConfig { num: self.next_config() });
        actions
    }

    /// Returns whether everything that [`Self::pending_actions`] reads is as in `before`, in constant time.
    ///
    /// The collections are copied on write, so one that has changed has another address. The states of single
    /// shards matter only during a pull, and for choosing among too many expiring shards.
    pub(crate) fn has_same_action_inputs(&self, before: &Self) -> bool {
        self.moving.pulls(1).next().is_none()
            && self.expiring.len() <= EXPIRING_SHARDS_MAX
            && self.group == before.group
            && self.has_open_txns() == before.has_open_txns()
            && self.moving.is_unchanged_since(&before.moving)
            && Arc::ptr_eq(&self.expiring, &before.expiring)
            && Arc::ptr_eq(&self.configs, &before.configs)
            && Arc::ptr_eq(&self.freezes, &before.freezes)
            && Arc::ptr_eq(&self.pending_source_gcs, &before.pending_source_gcs)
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

    /// Returns whether the target should ask for the seal: the copy is in the delta phase, and either little
    /// remains or the rounds have stopped shrinking.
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
                let state = self.shards.get(*shard)?;
                let is_due = (1..=state.to_replicated_ms(now_ms)).contains(&state.next_expiry_ms);
                is_due.then_some(Kind::Expire(Tick { shard: shard.get(), now_ms }))
            }
            (Action::AwaitRestore { restore }, Outcome::RestorePublished(publish)) => {
                // An older replica cannot decode the field, and an older cluster has no keyspaces.
                let is_cutover = publish.is_cutover && self.cluster_version() >= THIRD;
                (publish.restore == *restore)
                    .then_some(Kind::PublishRestore(PublishRestore { is_cutover, ..publish }))
            }
            (Action::AwaitRestore { restore }, Outcome::RestoreAbandoned(fresh_config)) => {
                Some(Kind::AbandonRestore(AbandonRestore {
                    restore: *restore,
                    fresh_config: fresh_config.get(),
                }))
            }
            (Action::AwaitFreezeExpiry { freeze, renewals, .. }, Outcome::LeaseExpired(now_ms)) => {
                let is_due = self.freezes.get(freeze).is_some_and(|row| row.renewals == *renewals);
                is_due.then_some(Kind::ExpireFreeze(ExpireFreeze {
                    freeze: *freeze,
                    renewals: *renewals,
                    now_ms,
                }))
            }
            _ => None,
        }
    }
}
