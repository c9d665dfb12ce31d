//! The state of the group and of each shard. The same types are stored in the engine and cached in memory.

use std::collections::BTreeMap;

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::shares::{Account, Ledger};
use flotilla_types::{ConfigNum, GroupId, ShardId};

use crate::api::feed::FeedState;
use crate::api::{Hold, Removal, ShardClock, ShardPhase, TrackedPrefix, TransferCursor};
pub use crate::databases::Databases;
use crate::rows::ShardPrefix;

/// The group-wide state.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct GroupRow {
    /// The number of the latest adopted config.
    #[prost(uint64, tag = "1")]
    pub config: u64,
    /// The highest config that has been reported to the controller as settled.
    #[prost(uint64, tag = "2")]
    pub reported: u64,
    /// The number of shard prefixes that have become garbage. A change triggers garbage collection.
    #[prost(uint64, tag = "3")]
    pub gc_epoch: u64,
    /// The highest freeze id that has been thawed. No freeze with this or a lower id can start.
    #[prost(uint64, tag = "4")]
    pub max_thawed_id: u64,
    /// The number of freezes that have ended in this group.
    #[prost(uint64, tag = "5")]
    pub thaw_count: u64,
    /// The number of keys with a keep-alive that the thaw has yet to apply.
    #[prost(uint64, tag = "8")]
    pub deferred_keep_alives: u64,
    /// The id of the latest cutover that has set or lifted the fence.
    #[prost(uint64, tag = "60")]
    pub cutover: u64,
    /// Whether the group is fenced.
    #[prost(bool, tag = "61")]
    pub is_fenced: bool,
    /// The id of the open restore, or 0 if there is none.
    #[prost(fixed64, tag = "6")]
    pub open_restore_id: u64,
    /// The id of the published restore, or 0 if there is none.
    #[prost(fixed64, tag = "7")]
    pub published_restore_id: u64,
    /// The config under which the open restore started again with another base, or 0.
    #[prost(uint64, tag = "30")]
    pub reload_config: u64,
    /// The latest round of increments that the open restore has staged, or 0 while it loads its base.
    #[prost(uint64, tag = "31")]
    pub staged_round: u64,
    /// The number of batches that this round has staged.
    #[prost(uint64, tag = "32")]
    pub staged_batches: u64,
    /// The number of those that are applied.
    #[prost(uint64, tag = "33")]
    pub applied_batches: u64,
    /// The id of the latest recovery that paused the group. The group is paused while this exceeds `config`.
    #[prost(uint64, tag = "20")]
    pub recovery: u64,
    /// Whether the group's log was forced and the group has not been reset since. It serves nothing
    /// meanwhile.
    #[prost(bool, tag = "21")]
    pub lost_quorum: bool,
    /// Whether some shards are waiting for their rows from a backup.
    #[prost(bool, tag = "22")]
    pub refilling: bool,
}

impl GroupRow {
    /// Returns whether a restore is open.
    pub(crate) fn is_restoring(&self) -> bool {
        self.open_restore_id != 0
    }

    /// Returns whether a restore is open and has not gone on from its dump to increments.
    pub(crate) fn is_loading_dump(&self) -> bool {
        self.is_restoring() && self.staged_round == 0
    }
}

/// An active freeze.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct FreezeRow {
    /// The id of the cloud migration that requested the freeze.
    #[prost(uint64, tag = "1")]
    pub migration: u64,
    /// The config at which the group was frozen.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// How long the freeze lasts without a renewal, in milliseconds.
    #[prost(uint64, tag = "3")]
    pub lease_ms: u64,
    /// The leader's clock when the freeze started, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "4")]
    pub at_ms: u64,
    /// The number of renewals so far.
    #[prost(uint64, tag = "5")]
    pub renewals: u64,
    /// Whether writes should wait for the thaw.
    #[prost(bool, tag = "6")]
    pub writes_wait: bool,
}

/// The state of one shard in this group. The default value is a shard that the group has never owned.
///
/// A shard that is not moving has processed every adopted config. `keys`, `bytes` and `sessions` count the
/// rows under [`ShardState::prefix`] exactly. `counter`, `time_ms` and `floor_ms` never decrease, except that
/// abandoning a restore resets `counter`, and except when `clock.resets` changes.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ShardState {
    /// The shard's phase, or `None` if it is absent.
    #[prost(oneof = "Phase", tags = "1, 2, 3")]
    pub phase: Option<Phase>,
    /// The config at which the group last acquired the shard. It is part of the prefix of the shard's rows.
    #[prost(uint64, tag = "4")]
    pub acquired_config: u64,
    /// The write counter. Each mutation increments it and uses the result as the key's version.
    #[prost(uint64, tag = "5")]
    pub counter: u64,
    /// The replicated time: Unix milliseconds plus `clock.offset_ms`. 0 until a command carries a timestamp.
    #[prost(uint64, tag = "6")]
    pub time_ms: u64,
    /// The session floor. A session whose `issued_at_ms` is at or below it has expired.
    #[prost(uint64, tag = "7")]
    pub floor_ms: u64,
    /// The number of data rows, including pages, and expired keys that have not been removed yet.
    #[prost(uint64, tag = "8")]
    pub keys: u64,
    /// The total size of the keys and values of those rows.
    #[prost(uint64, tag = "9")]
    pub bytes: u64,
    /// The keys among those rows, by database.
    #[prost(message, required, tag = "53")]
    pub databases: Databases,
    /// The number of session rows, including those that await eviction.
    #[prost(uint64, tag = "10")]
    pub sessions: u64,
    /// A lower bound on the age buckets of all sessions. The eviction scan starts here.
    #[prost(uint64, tag = "11")]
    pub oldest_bucket: u64,
    /// A lower bound on the expiry times of all keys whose removal no lock or hold delays, and on the times
    /// at which holds lapse. 0 means that there are no such times.
    #[prost(uint64, tag = "12")]
    pub next_expiry_ms: u64,
    /// A lower bound on the deadlines of the rows of etcd keyspaces, including those that a hold delays. 0
    /// means that there are none.
    #[prost(uint64, tag = "75")]
    pub next_keyspace_expiry_ms: u64,
    /// The group to redirect clients to: the target of the last outgoing move, or the source of an abandoned
    /// incoming move. 0 if the shard has never left or has come back.
    #[prost(uint64, tag = "13")]
    pub moved_to: u64,
    /// During a restore, the replicated time to adopt when the restore is published. Otherwise 0.
    #[prost(uint64, tag = "14")]
    pub restored_time_ms: u64,
    /// The last change number of a rolled-back move, or 0 if there was none. The next move continues from it.
    ///
    /// A rollback does not delete the change log. Each old entry (at most one per key) stays until its key
    /// changes during a later move, or until the shard is deleted.
    #[prost(uint64, tag = "15")]
    pub last_change: u64,
    /// The total size of the keys and values of the idempotency records, including expired ones.
    #[prost(uint64, tag = "16")]
    pub idempotency_bytes: u64,
    /// A lower bound on the expiry times of those records, if there are any.
    #[prost(uint64, tag = "17")]
    pub next_idempotency_expiry_ms: u64,
    /// The sum of the session rows' [extra weights](crate::values::SessionRow::extra_weight).
    #[prost(uint64, tag = "52")]
    pub session_extra_weight: u64,
    /// The part of `sessions` and `session_extra_weight` that each user holds.
    #[prost(btree_map = "fixed64, uint64", tag = "50")]
    pub session_ledger: Ledger,
    /// The part of `idempotency_bytes` that each user holds.
    #[prost(btree_map = "fixed64, uint64", tag = "51")]
    pub idempotency_ledger: Ledger,
    /// For each account that may have unexpired records with a large reply, a lower bound on their expiry
    /// times. Empty before cluster version 3.
    #[prost(btree_map = "fixed64, uint64", tag = "70")]
    pub large_replies: BTreeMap<Account, u64>,
    /// How `time_ms` and `floor_ms` relate to Unix time.
    #[prost(message, required, tag = "25")]
    pub clock: ShardClock,
    /// The last prepare number that an intent was given. It never decreases.
    #[prost(uint64, tag = "30")]
    pub prepares: u64,
    /// The transaction epoch. Only attempts that began in it can commit. It never decreases.
    #[prost(uint64, tag = "31")]
    pub txn_epoch: u64,
    /// An upper bound on the versions of the rows that were deleted or have expired, except for `removals`.
    #[prost(uint64, tag = "32")]
    pub removed: u64,
    /// The removed rows with the highest versions, in ascending order of versions.
    #[prost(message, repeated, tag = "34")]
    pub removals: Vec<Removal>,
    /// The prefixes that have key set versions of their own.
    #[prost(message, repeated, tag = "36")]
    pub tracked_prefixes: Vec<TrackedPrefix>,
    /// The number of intents and decisions.
    #[prost(uint64, tag = "33")]
    pub txn_rows: u64,
    /// The change feed, while the shard is watched. It is boxed because every write clones this state.
    #[prost(message, optional, boxed, tag = "40")]
    pub feed: Option<Box<FeedState>>,
    /// The holds on the expiry of keys, starting with the oldest.
    #[prost(message, repeated, tag = "41")]
    pub holds: Vec<Hold>,
    /// Upper bounds on the expiry times of the expired rows that are gone, indexed by key hash.
    #[prost(uint64, repeated, tag = "42")]
    pub removed_deadlines_ms: Vec<u64>,
    /// Up to two further bounds for keys that have not been written lately, starting with the older one.
    #[prost(message, repeated, tag = "43")]
    pub version_bounds: Vec<VersionBound>,
}

/// An upper bound on the times at which keys have expired before their present rows were written.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct VersionBound {
    /// The highest version of the rows to which the bound applies.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The bound, in replicated time.
    #[prost(uint64, tag = "2")]
    pub deadline_ms: u64,
}

/// The phase of a shard that is not absent.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Phase {
    /// The shard is complete and serves clients. This is reported as `Gcing` while its source has yet to
    /// delete it.
    #[prost(message, tag = "1")]
    Serving(Serving),
    /// The shard is moving into this group and does not serve yet.
    #[prost(message, tag = "2")]
    Pulling(Pulling),
    /// The shard is moving out of this group, and serves until it is sealed.
    #[prost(message, tag = "3")]
    BePulling(BePulling),
}

/// The payload of [`Phase::Serving`]. Protobuf needs a message for every variant.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Serving {}

/// The target's state of a move. The move's config is [`ShardState::acquired_config`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Pulling {
    /// The gid of the source, or 0 if a recovery is refilling the shard from a backup.
    #[prost(uint64, tag = "1")]
    pub from: u64,
    /// The position at which the next chunk must start, or `None` before the first chunk.
    #[prost(message, optional, tag = "2")]
    pub cursor: Option<TransferCursor>,
    /// The total size of the chunks installed so far.
    #[prost(uint64, tag = "3")]
    pub bytes_done: u64,
    /// The source's latest estimate of the bytes that remain. It is replicated because the seal is decided
    /// from it.
    #[prost(uint64, tag = "4")]
    pub bytes_remaining: u64,
    /// The version before the first event that has been copied and kept.
    #[prost(uint64, tag = "5")]
    pub events_after: u64,
    /// The version of the last such event. All versions in between have one too.
    #[prost(uint64, tag = "6")]
    pub events_through: u64,
}

/// The source's state of a move.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct BePulling {
    /// The config that started the move.
    #[prost(uint64, tag = "1")]
    pub config: u64,
    /// The gid of the target.
    #[prost(uint64, tag = "2")]
    pub to: u64,
    /// Whether the shard has stopped serving. A seal is never undone.
    #[prost(bool, tag = "3")]
    pub sealed: bool,
    /// The number of the latest change-log entry.
    #[prost(uint64, tag = "4")]
    pub last_change: u64,
    /// The change number at the start of this move. Entries up to it are left over from rolled-back moves.
    #[prost(uint64, tag = "5")]
    pub base_change: u64,
}

impl ShardState {
    /// Returns the key prefix of the shard's rows.
    pub fn prefix(&self, shard: ShardId) -> ShardPrefix {
        ShardPrefix { shard, acquired_config: ConfigNum(self.acquired_config) }
    }

    /// Returns whether the shard's phase allows reads and writes.
    pub fn is_serving(&self) -> bool {
        match &self.phase {
            Some(Phase::Serving(_)) => true,
            Some(Phase::BePulling(moving)) => !moving.sealed || mutants::is_injected(Mutant::ServesAfterSeal),
            Some(Phase::Pulling(_)) | None => false,
        }
    }

    /// Returns whether a recovery is refilling the shard from a backup.
    pub(crate) fn is_refilling(&self) -> bool {
        matches!(&self.phase, Some(Phase::Pulling(pulling)) if pulling.from == 0)
    }

    /// Returns the config of the move in progress, or `None` if the shard is not moving.
    pub fn move_config(&self) -> Option<ConfigNum> {
        match &self.phase {
            Some(Phase::Pulling(_)) => Some(ConfigNum(self.acquired_config)),
            Some(Phase::BePulling(moving)) => Some(ConfigNum(moving.config)),
            Some(Phase::Serving(_)) | None => None,
        }
    }

    /// Returns the phase that this state records. It is never `Gcing`, which depends on the group's state.
    pub fn shard_phase(&self) -> ShardPhase {
        match &self.phase {
            None => ShardPhase::Absent,
            Some(Phase::Serving(_)) => ShardPhase::Serving,
            Some(Phase::Pulling(_)) => ShardPhase::Pulling,
            Some(Phase::BePulling(moving)) if moving.sealed => ShardPhase::Sealed,
            Some(Phase::BePulling(_)) => ShardPhase::BePulling,
        }
    }

    /// Serving -> BePulling.
    pub(crate) fn start_be_pulling(&mut self, config: ConfigNum, to: GroupId) {
        let last_change = self.last_change;
        let base_change = self.last_change;
        let moving =
            BePulling { config: config.get(), to: to.get(), sealed: false, last_change, base_change };
        self.phase = Some(Phase::BePulling(moving));
    }

    /// BePulling -> Serving: rolls back a move that has not been sealed.
    pub(crate) fn roll_back_move(&mut self) {
        if let Some(Phase::BePulling(moving)) = &self.phase {
            self.last_change = moving.last_change;
            self.phase = Some(Phase::Serving(Serving {}));
        }
    }

    /// Absent -> Pulling, under a new shard prefix without rows.
    pub(crate) fn start_pulling(&mut self, config: ConfigNum, from: GroupId) {
        self.reset_counts();
        self.acquired_config = config.get();
        self.phase = Some(Phase::Pulling(Pulling { from: from.get(), ..Pulling::default() }));
    }

    /// Absent -> Serving, for a shard that had no previous owner and therefore starts empty.
    pub(crate) fn start_empty(&mut self, config: ConfigNum) {
        self.reset_counts();
        self.acquired_config = config.get();
        self.phase = Some(Phase::Serving(Serving {}));
    }

    /// Serving -> Serving, empty and under a new prefix. Only for abandoning a restore, which no client has
    /// seen.
    pub(crate) fn reset(&mut self, config: ConfigNum) {
        self.start_empty(config);
        self.counter = 0;
        self.forget_key_history();
        self.forget_clock();
        self.restored_time_ms = 0;
    }

    /// Returns whether the shard has data rows. If not, reads must skip the engine: after a crash it may hold
    /// SSTs of a restore whose commands have yet to be replayed.
    pub(crate) fn has_rows(&self) -> bool {
        self.keys > 0
    }

    /// BePulling or Pulling -> Absent. The rows become garbage. The counter, time and floor are kept, because
    /// they must never decrease. Clients are redirected to group `to`.
    pub(crate) fn mark_deleted(&mut self, to: u64) {
        self.reset_counts();
        self.phase = None;
        self.moved_to = to;
    }

    /// Returns the approximate size of the idempotency records and of the large replies in sessions.
    pub(crate) fn reply_bytes(&self) -> u64 {
        self.idempotency_bytes + self.session_extra_weight * crate::values::SessionRow::WEIGHT_BYTES as u64
    }

    fn reset_counts(&mut self) {
        self.feed = None;
        self.keys = 0;
        self.databases.reset_counts();
        self.bytes = 0;
        self.sessions = 0;
        self.session_extra_weight = 0;
        self.txn_rows = 0;
        self.oldest_bucket = 0;
        self.next_expiry_ms = 0;
        self.next_keyspace_expiry_ms = 0;
        self.holds.clear();
        self.last_change = 0;
        self.idempotency_bytes = 0;
        self.session_ledger.clear();
        self.idempotency_ledger.clear();
        self.large_replies.clear();
        self.tracked_prefixes.clear();
        self.next_idempotency_expiry_ms = 0;
    }
}
