//! The state of the group and of each shard, as stored and as mirrored in memory (they are one type).

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{ConfigNum, GroupId, ShardId};

use crate::api::{ShardPhase, TransferCursor};
use crate::rows::ShardPrefix;

/// The group's own row.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct GroupRow {
    /// The newest configuration adopted.
    #[prost(uint64, tag = "1")]
    pub config: u64,
    /// The controller has been told that everything up to this one is settled.
    #[prost(uint64, tag = "2")]
    pub reported: u64,
    /// How many incarnations of shards have died here; moves the garbage mark.
    #[prost(uint64, tag = "3")]
    pub gc_epoch: u64,
    /// No freeze with an id up to this one can begin any more.
    #[prost(uint64, tag = "4")]
    pub max_thawed_id: u64,
    /// How many freezes have ended here, ever.
    #[prost(uint64, tag = "5")]
    pub thaw_count: u64,
    /// The restore that is open; 0: none.
    #[prost(fixed64, tag = "6")]
    pub open_restore_id: u64,
    /// The restore that was published here; 0: none.
    #[prost(fixed64, tag = "7")]
    pub published_restore_id: u64,
}

/// A freeze in force.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct FreezeRow {
    /// The migration it is for.
    #[prost(uint64, tag = "1")]
    pub migration: u64,
    /// The configuration at which the group froze.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// How long it lasts without being renewed.
    #[prost(uint64, tag = "3")]
    pub lease_ms: u64,
    /// The leader's clock when it began.
    #[prost(uint64, tag = "4")]
    pub at_ms: u64,
    /// How often it has been renewed.
    #[prost(uint64, tag = "5")]
    pub renewals: u64,
}

/// One shard of the group. All zero: absent, and never here.
///
/// Invariants: while not moving, the shard has processed every adopted configuration; `keys`, `bytes` and `sessions`
/// count the rows of [`ShardState::prefix`] exactly; `counter`, `time_ms` and `floor_ms` only grow.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ShardState {
    /// Where it stands; none: absent.
    #[prost(oneof = "Phase", tags = "1, 2, 3")]
    pub phase: Option<Phase>,
    /// The configuration at which the present rows were acquired.
    #[prost(uint64, tag = "4")]
    pub acquired_config: u64,
    /// The write counter: one step for each mutating operation.
    #[prost(uint64, tag = "5")]
    pub counter: u64,
    /// Replicated time, in milliseconds since 1970 UTC.
    #[prost(uint64, tag = "6")]
    pub time_ms: u64,
    /// The session floor: a session issued at or before it is gone.
    #[prost(uint64, tag = "7")]
    pub floor_ms: u64,
    /// Data rows.
    #[prost(uint64, tag = "8")]
    pub keys: u64,
    /// Bytes of their keys and values.
    #[prost(uint64, tag = "9")]
    pub bytes: u64,
    /// Session rows.
    #[prost(uint64, tag = "10")]
    pub sessions: u64,
    /// No session row has a lower age bucket: where eviction starts to look.
    #[prost(uint64, tag = "11")]
    pub oldest_bucket: u64,
    /// No key expires earlier; 0: none expires.
    #[prost(uint64, tag = "12")]
    pub next_expiry_ms: u64,
    /// Whom the shard was given to when it last left; 0: it has not, or it is back.
    #[prost(uint64, tag = "13")]
    pub moved_to: u64,
    /// While a dump is restored: what the replicated time becomes when that is published; else 0.
    #[prost(uint64, tag = "14")]
    pub restored_time_ms: u64,
    /// The number of the last change row that a move of these rows left when it was taken back; 0: there was none. The rows
    /// stay until the same key changes in a later move, or until this incarnation dies: at most one for each key.
    #[prost(uint64, tag = "15")]
    pub last_change: u64,
}

/// Where a shard that is not absent stands.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Phase {
    /// Complete and serving. (Gcing is Serving with a pending source GC at the configuration of acquisition.)
    #[prost(message, tag = "1")]
    Serving(Serving),
    /// On its way here.
    #[prost(message, tag = "2")]
    Pulling(Pulling),
    /// On its way to another group.
    #[prost(message, tag = "3")]
    BePulling(BePulling),
}

/// Complete and serving.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Serving {}

/// On its way here. (Its configuration is the one at which it is acquired.)
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Pulling {
    /// The old owner.
    #[prost(uint64, tag = "1")]
    pub from: u64,
    /// Where the copy stands; none: at the beginning.
    #[prost(message, optional, tag = "2")]
    pub cursor: Option<TransferCursor>,
    /// Bytes installed.
    #[prost(uint64, tag = "3")]
    pub bytes_done: u64,
    /// What the old owner said is still to come. In committed state, as the seal is decided from it.
    #[prost(uint64, tag = "4")]
    pub bytes_remaining: u64,
}

/// On its way to another group; serves until sealed.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct BePulling {
    /// The configuration of the move.
    #[prost(uint64, tag = "1")]
    pub config: u64,
    /// The new owner.
    #[prost(uint64, tag = "2")]
    pub to: u64,
    /// Whether it has stopped serving. Nothing undoes it but the end of the move.
    #[prost(bool, tag = "3")]
    pub sealed: bool,
    /// The number of the last change row.
    #[prost(uint64, tag = "4")]
    pub last_change: u64,
    /// Change rows up to this number are of an earlier move of these rows, which was taken back.
    #[prost(uint64, tag = "5")]
    pub base_change: u64,
}

impl ShardState {
    /// Where its rows are.
    pub fn prefix(&self, shard: ShardId) -> ShardPrefix {
        ShardPrefix { shard, acquired_config: ConfigNum(self.acquired_config) }
    }

    /// Whether it takes reads and writes.
    pub fn is_serving(&self) -> bool {
        match &self.phase {
            Some(Phase::Serving(_)) => true,
            Some(Phase::BePulling(moving)) => !moving.sealed || mutants::is_injected(Mutant::ServesAfterSeal),
            Some(Phase::Pulling(_)) | None => false,
        }
    }

    /// The configuration of its move, if it moves. A shard that does not has processed all there are.
    pub fn move_config(&self) -> Option<ConfigNum> {
        match &self.phase {
            Some(Phase::Pulling(_)) => Some(ConfigNum(self.acquired_config)),
            Some(Phase::BePulling(moving)) => Some(ConfigNum(moving.config)),
            Some(Phase::Serving(_)) | None => None,
        }
    }

    /// Returns the phase as clients see it. A serving shard is `Gcing` while its source has yet to delete it.
    pub fn shard_phase(&self, is_source_gc_pending: bool) -> ShardPhase {
        match &self.phase {
            None => ShardPhase::Absent,
            Some(Phase::Serving(_)) if is_source_gc_pending => ShardPhase::Gcing,
            Some(Phase::Serving(_)) => ShardPhase::Serving,
            Some(Phase::Pulling(_)) => ShardPhase::Pulling,
            Some(Phase::BePulling(moving)) if moving.sealed => ShardPhase::Sealed,
            Some(Phase::BePulling(_)) => ShardPhase::BePulling,
        }
    }

    /// Absent or Serving -> BePulling.
    pub(crate) fn start_be_pulling(&mut self, config: ConfigNum, to: GroupId) {
        let (last_change, base_change) = (self.last_change, self.last_change);
        let moving =
            BePulling { config: config.get(), to: to.get(), sealed: false, last_change, base_change };
        self.phase = Some(Phase::BePulling(moving));
    }

    /// BePulling -> Serving: the move was taken back before the seal. Its change log is no longer needed.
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

    /// Absent -> Serving, empty: nobody had it before.
    pub(crate) fn start_empty(&mut self, config: ConfigNum) {
        self.reset_counts();
        self.acquired_config = config.get();
        self.phase = Some(Phase::Serving(Serving {}));
    }

    /// Serving -> Serving, empty, as if nothing had ever come: nobody has seen what did.
    pub(crate) fn reset(&mut self, config: ConfigNum) {
        self.start_empty(config);
        (self.counter, self.restored_time_ms) = (0, 0);
    }

    /// Whether there are data rows. Where there are none, some of a restore that is still to come may be there all the same, after a crash.
    pub(crate) fn has_rows(&self) -> bool {
        self.keys > 0
    }

    /// BePulling or Pulling -> Absent. The rows stay behind as garbage. Counter, time and floor stay, as they only grow.
    pub(crate) fn mark_deleted(&mut self, to: u64) {
        self.reset_counts();
        self.phase = None;
        self.moved_to = to;
    }

    fn reset_counts(&mut self) {
        (self.keys, self.bytes, self.sessions) = (0, 0, 0);
        (self.oldest_bucket, self.next_expiry_ms, self.last_change) = (0, 0, 0);
    }
}
