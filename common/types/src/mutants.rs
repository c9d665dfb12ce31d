//! Mutants: deliberate bugs for mutation testing. The simulator injects one at a time and must detect it,
//! which shows that its checkers can fail.
//!
//! Production code marks the place of each mutant with one condition:
//!
//! ```text
//! if mutants::is_injected(Mutant::StaleRead) { return Ok(()); }
//! ```
//!
//! In a release build the condition is a constant `false`, and the compiler removes the branch. The mutants
//! exist only with debug assertions, or with the `mutants` feature, which the simulator's soak build enables.
//! Even then they do nothing until the simulator calls [`inject`]. Where possible the faulty behaviour is
//! implemented in this module, which keeps the production code readable. `make mutants` runs them all.

use crate::Engine;

/// A deliberate bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Mutant {
    /// A follower acknowledges entries before it has appended them, so the leader commits without a quorum.
    AckBeforeQuorum = 1,
    /// A member grants a vote before it is fsynced. The vote becomes durable only with the next log write.
    VoteNotSynced,
    /// A member grants its vote to a second candidate in the same term.
    VotesTwice,
    /// The log reports an append as fsynced before it is written.
    LogNotSynced,
    /// The log treats a failed write as successful.
    FsyncErrorSwallowed,
    /// A leader serves reads without confirming its leadership (no ReadIndex).
    StaleRead,
    /// A leader accepts a delayed reply to an earlier append as confirmation of its leadership for a later
    /// read.
    LateAckConfirmsRead,
    /// A member confirms a leader check although it knows of a later term.
    CheckIgnoresTerm,
    /// A new leader serves reads at the commit index that it had as a follower, without first committing an
    /// entry of its own term.
    ReadBeforeFirstCommit,
    /// The task that served a batch of reads never ends.
    ReadTasksLeak,
    /// A leader that makes no progress keeps its leadership.
    StalledLeaderStays,
    /// A snapshot is installed without its session rows.
    SessionsNotInSnapshot,
    /// After installing a snapshot, a replica keeps its old in-memory state machine on top of the new data.
    StaleAfterSnapshot,
    /// The log is purged up to the applied index instead of the snapshot's index.
    PurgeBeforeSnapshot,
    /// A superseded snapshot stays on disk until the next restart.
    OldSnapshotsLeak,
    /// Writes are deduplicated in the leader's memory when they are proposed, instead of by the sessions when
    /// they are applied.
    DedupAtPropose,
    /// The order of a write's change-log entries depends on a randomly seeded hash, so replicas diverge.
    HashOrder,
    /// The source of a move applies a write without recording its session, and replies `WrongGroup`.
    WrongGroupAfterApplying,
    /// A group keeps serving a shard that a config has assigned to another group.
    KeepsLostShard,
    /// A group refuses requests for all of its shards while any one of them is moving.
    WaitsForMoves,
    /// The source of a move keeps serving the shard after the seal (the log entry that must end its service).
    ServesAfterSeal,
    /// A move does not copy the shard's session rows.
    SessionsNotMoved,
    /// A move does not copy tombstones, so keys deleted during the move survive at the target.
    TombstonesNotMoved,
    /// A move does not copy the shard's write counter.
    CounterNotMoved,
    /// The target of a move installs a duplicate chunk again.
    InstallTwice,
    /// The target tells the source to delete the shard as soon as it receives the final chunk, before that
    /// chunk is committed.
    DeleteBeforeInstall,
    /// The source's replies carry the config of the move, so both groups appear to serve the shard in that
    /// config.
    NewConfigInReply,
    /// A command or a cancellation changes a cloud migration that is in a terminal state.
    TerminalOverwritten,
    /// A freeze is enforced only when writes are proposed, not when they are applied, and the leader enforces
    /// it only after its first renewal.
    FreezeAtProposeOnly,
    /// A freeze that arrives after its own thaw takes effect.
    LateFreezeSticks,
    /// Each dump file is read from the group's current state instead of the checkpoint taken during the
    /// freeze.
    DumpReadsLate,
    /// A primary shard answers an inquiry with abort but does not raise its epoch, so the attempt can still
    /// commit.
    InquireKeepsEpoch,
    /// A move does not copy the shard's intents.
    IntentsNotMoved,
    /// A linearizable read returns the row of a key that a transaction has locked exclusively.
    ReadsIgnoreLocks,
    /// An intent does not lock the keys that it only reads or compares.
    NoSharedLocks,
    /// A group acknowledges a freeze, and takes its checkpoint, while it still has intents.
    FreezeIgnoresIntents,
    /// A coordinator aborts the participants after it has proposed a commit whose outcome is unknown.
    AbortAfterUnknownCommit,
    /// A coordinator deletes its decision before every participant has applied it.
    ForgetBeforeFinish,
    /// A read-only transaction returns the values of its first round without validating them.
    ReadTxnSkipsValidation,
    /// A move does not copy the events of the shard's change feed.
    EventsNotMoved,
    /// The writes of a transaction's participants are missing from the change feed.
    FinishWritesNoEvents,
    /// A read of a change feed reports progress past events that it did not return.
    ThroughSkipsEvents,
    /// An expired key is removed from a watched shard without a version or an event.
    ExpiryTakesNoVersion,
    /// A command of a Redis pipeline overtakes an earlier one on other keys.
    PipelineReorders,
    /// A transaction does not check that it has seen the expiry of its keys at one time.
    TxnIgnoresDeadlines,
    /// A cut is accepted although a shard was written to between its two rounds.
    CutIgnoresCounters,
    /// A cut is accepted although a shard has an intent.
    CutIgnoresIntents,
    /// The increments of a continuous backup lack the session rows.
    SessionsNotArchived,
    /// A chain continues although a shard has dropped its backlog.
    ChainIgnoresGap,
    /// A point is committed although a part of its increment could not be uploaded.
    PointBeforeUpload,
    /// A point is not written create-only, so a deposed leader can replace it.
    PointOverwritten,
    /// A base claims to lead to points that are older than its dump.
    PointBelowBase,
    /// Retention deletes a base before a newer one can be restored from.
    LastBaseDeleted,
    /// A standby does not finish applying its committed round after an interruption.
    StandbyForgetsRound,
    /// A standby applies a round before its controller has committed it.
    StandbyAppliesEarly,
    /// A cutover commits with a point that was taken before the fence.
    CutoverSkipsLastPoint,
    /// A delayed cancellation lifts the fence of a committed cutover.
    CancelAfterCommit,
    /// The source lifts its fence once the standby is open.
    FenceEnds,
    /// The poll for a blocked Redis command misses a write that precedes its arrival.
    WakeUpLost,
    /// A blocked Redis command times out while an attempt of it is in flight.
    TimeoutDropsPop,
    /// A gateway uses a page of a collection without checking its stamp.
    StalePage,
    /// The pages of a deleted collection are not collected.
    PagesLeak,
}

impl Mutant {
    /// All mutants, in declaration order.
    pub const ALL: [Mutant; 62] = [
        Mutant::AckBeforeQuorum,
        Mutant::VoteNotSynced,
        Mutant::VotesTwice,
        Mutant::LogNotSynced,
        Mutant::FsyncErrorSwallowed,
        Mutant::StaleRead,
        Mutant::LateAckConfirmsRead,
        Mutant::CheckIgnoresTerm,
        Mutant::ReadBeforeFirstCommit,
        Mutant::ReadTasksLeak,
        Mutant::StalledLeaderStays,
        Mutant::SessionsNotInSnapshot,
        Mutant::StaleAfterSnapshot,
        Mutant::PurgeBeforeSnapshot,
        Mutant::OldSnapshotsLeak,
        Mutant::DedupAtPropose,
        Mutant::HashOrder,
        Mutant::WrongGroupAfterApplying,
        Mutant::KeepsLostShard,
        Mutant::WaitsForMoves,
        Mutant::ServesAfterSeal,
        Mutant::SessionsNotMoved,
        Mutant::TombstonesNotMoved,
        Mutant::CounterNotMoved,
        Mutant::InstallTwice,
        Mutant::DeleteBeforeInstall,
        Mutant::NewConfigInReply,
        Mutant::TerminalOverwritten,
        Mutant::FreezeAtProposeOnly,
        Mutant::LateFreezeSticks,
        Mutant::DumpReadsLate,
        Mutant::InquireKeepsEpoch,
        Mutant::IntentsNotMoved,
        Mutant::ReadsIgnoreLocks,
        Mutant::NoSharedLocks,
        Mutant::FreezeIgnoresIntents,
        Mutant::AbortAfterUnknownCommit,
        Mutant::ForgetBeforeFinish,
        Mutant::ReadTxnSkipsValidation,
        Mutant::EventsNotMoved,
        Mutant::FinishWritesNoEvents,
        Mutant::ThroughSkipsEvents,
        Mutant::ExpiryTakesNoVersion,
        Mutant::PipelineReorders,
        Mutant::TxnIgnoresDeadlines,
        Mutant::CutIgnoresCounters,
        Mutant::CutIgnoresIntents,
        Mutant::SessionsNotArchived,
        Mutant::ChainIgnoresGap,
        Mutant::PointBeforeUpload,
        Mutant::PointOverwritten,
        Mutant::PointBelowBase,
        Mutant::LastBaseDeleted,
        Mutant::StandbyForgetsRound,
        Mutant::StandbyAppliesEarly,
        Mutant::CutoverSkipsLastPoint,
        Mutant::CancelAfterCommit,
        Mutant::FenceEnds,
        Mutant::WakeUpLost,
        Mutant::TimeoutDropsPop,
        Mutant::StalePage,
        Mutant::PagesLeak,
    ];

    /// Returns the mutant's name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Mutant::AckBeforeQuorum => "ack-before-quorum",
            Mutant::VoteNotSynced => "vote-not-synced",
            Mutant::VotesTwice => "votes-twice",
            Mutant::LogNotSynced => "log-not-synced",
            Mutant::FsyncErrorSwallowed => "fsync-error-swallowed",
            Mutant::StaleRead => "stale-read",
            Mutant::LateAckConfirmsRead => "late-ack-confirms-read",
            Mutant::CheckIgnoresTerm => "check-ignores-term",
            Mutant::ReadBeforeFirstCommit => "read-before-first-commit",
            Mutant::ReadTasksLeak => "read-tasks-leak",
            Mutant::StalledLeaderStays => "stalled-leader-stays",
            Mutant::SessionsNotInSnapshot => "sessions-not-in-snapshot",
            Mutant::StaleAfterSnapshot => "stale-after-snapshot",
            Mutant::PurgeBeforeSnapshot => "purge-before-snapshot",
            Mutant::OldSnapshotsLeak => "old-snapshots-leak",
            Mutant::DedupAtPropose => "dedup-at-propose",
            Mutant::HashOrder => "hash-order",
            Mutant::WrongGroupAfterApplying => "wrong-group-after-applying",
            Mutant::KeepsLostShard => "keeps-lost-shard",
            Mutant::WaitsForMoves => "waits-for-moves",
            Mutant::ServesAfterSeal => "serves-after-seal",
            Mutant::SessionsNotMoved => "sessions-not-moved",
            Mutant::TombstonesNotMoved => "tombstones-not-moved",
            Mutant::CounterNotMoved => "counter-not-moved",
            Mutant::InstallTwice => "install-twice",
            Mutant::DeleteBeforeInstall => "delete-before-install",
            Mutant::NewConfigInReply => "new-config-in-reply",
            Mutant::TerminalOverwritten => "terminal-overwritten",
            Mutant::FreezeAtProposeOnly => "freeze-at-propose-only",
            Mutant::LateFreezeSticks => "late-freeze-sticks",
            Mutant::DumpReadsLate => "dump-reads-late",
            Mutant::InquireKeepsEpoch => "inquire-keeps-epoch",
            Mutant::IntentsNotMoved => "intents-not-moved",
            Mutant::ReadsIgnoreLocks => "reads-ignore-locks",
            Mutant::NoSharedLocks => "no-shared-locks",
            Mutant::FreezeIgnoresIntents => "freeze-ignores-intents",
            Mutant::AbortAfterUnknownCommit => "abort-after-unknown-commit",
            Mutant::ForgetBeforeFinish => "forget-before-finish",
            Mutant::ReadTxnSkipsValidation => "read-txn-skips-validation",
            Mutant::EventsNotMoved => "events-not-moved",
            Mutant::FinishWritesNoEvents => "finish-writes-no-events",
            Mutant::ThroughSkipsEvents => "through-skips-events",
            Mutant::ExpiryTakesNoVersion => "expiry-takes-no-version",
            Mutant::PipelineReorders => "pipeline-reorders",
            Mutant::TxnIgnoresDeadlines => "txn-ignores-deadlines",
            Mutant::CutIgnoresCounters => "cut-ignores-counters",
            Mutant::CutIgnoresIntents => "cut-ignores-intents",
            Mutant::SessionsNotArchived => "sessions-not-archived",
            Mutant::ChainIgnoresGap => "chain-ignores-gap",
            Mutant::PointBeforeUpload => "point-before-upload",
            Mutant::PointOverwritten => "point-overwritten",
            Mutant::PointBelowBase => "point-below-base",
            Mutant::LastBaseDeleted => "last-base-deleted",
            Mutant::StandbyForgetsRound => "standby-forgets-round",
            Mutant::StandbyAppliesEarly => "standby-applies-early",
            Mutant::CutoverSkipsLastPoint => "cutover-skips-last-point",
            Mutant::CancelAfterCommit => "cancel-after-commit",
            Mutant::FenceEnds => "fence-ends",
            Mutant::WakeUpLost => "wake-up-lost",
            Mutant::TimeoutDropsPop => "timeout-drops-pop",
            Mutant::StalePage => "stale-page",
            Mutant::PagesLeak => "pages-leak",
        }
    }

    /// Returns the mutant with the given command-line name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mutant| mutant.name() == name)
    }
}

/// Identifies a write at a node: node id, client id, lane and sequence number.
pub type DedupKey = [u64; 4];

#[cfg(not(any(debug_assertions, feature = "mutants")))]
mod imp {
    use super::*;

    /// Returns `false`, because this build has no mutants to inject.
    pub const fn inject(_mutant: Mutant) -> bool {
        false
    }

    /// Returns whether the mutant is injected, which is never the case in this build.
    #[inline(always)]
    pub const fn is_injected(_mutant: Mutant) -> bool {
        false
    }

    /// Returns the reply that a node cached for a write under [`Mutant::DedupAtPropose`].
    #[inline(always)]
    pub fn cached_reply(_write: DedupKey) -> Option<Vec<u8>> {
        None
    }

    /// Caches a node's reply to a write under [`Mutant::DedupAtPropose`].
    #[inline(always)]
    pub fn cache_reply(_write: DedupKey, _reply: impl FnOnce() -> Vec<u8>) {}

    /// Removes session rows under [`Mutant::SessionsNotInSnapshot`].
    #[inline(always)]
    pub fn drop_sessions(_engine: &dyn Engine) {}

    /// Returns a nondeterministic boolean under [`Mutant::HashOrder`], and `false` otherwise.
    #[inline(always)]
    pub const fn hash_order() -> bool {
        false
    }
}

#[cfg(any(debug_assertions, feature = "mutants"))]
mod imp {
    use std::collections::BTreeMap;
    use std::hash::BuildHasher;
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;
    use crate::WriteBatch;

    /// The discriminant of the injected mutant, or 0 if there is none.
    static INJECTED: AtomicU8 = AtomicU8::new(0);
    static DEDUP_CACHE: Mutex<BTreeMap<DedupKey, Vec<u8>>> = Mutex::new(BTreeMap::new());

    /// Injects `mutant` into the whole process, replacing any earlier one. Returns whether this build has
    /// mutants.
    pub fn inject(mutant: Mutant) -> bool {
        INJECTED.store(mutant as u8, Ordering::Relaxed);
        true
    }

    /// Returns whether `mutant` is injected.
    #[inline]
    pub fn is_injected(mutant: Mutant) -> bool {
        INJECTED.load(Ordering::Relaxed) == mutant as u8
    }

    /// Returns the reply that a node cached for a write under [`Mutant::DedupAtPropose`].
    pub fn cached_reply(write: DedupKey) -> Option<Vec<u8>> {
        let injected = is_injected(Mutant::DedupAtPropose);
        injected.then(|| DEDUP_CACHE.lock().ok()?.get(&write).cloned()).flatten()
    }

    /// Caches a node's reply to a write under [`Mutant::DedupAtPropose`].
    pub fn cache_reply(write: DedupKey, reply: impl FnOnce() -> Vec<u8>) {
        if is_injected(Mutant::DedupAtPropose)
            && let Ok(mut cache) = DEDUP_CACHE.lock()
        {
            cache.insert(write, reply());
        }
    }

    /// Removes a shard group's session rows under [`Mutant::SessionsNotInSnapshot`]. They are key spaces 1
    /// and 2 of each shard prefix; see `shardkv/src/rows.rs`.
    pub fn drop_sessions(engine: &dyn Engine) {
        if !is_injected(Mutant::SessionsNotInSnapshot) {
            return;
        }
        let mut batch = WriteBatch::default();
        for (key, _) in engine.snapshot().scan(&[0x10], &[0x11]).flatten() {
            if matches!(key.get(13), Some(1 | 2)) {
                batch.delete(key);
            }
        }
        drop(engine.write(batch));
    }

    /// Returns a nondeterministic boolean under [`Mutant::HashOrder`], and `false` otherwise.
    #[expect(clippy::disallowed_types, reason = "this mutant must differ between replicas")]
    pub fn hash_order() -> bool {
        is_injected(Mutant::HashOrder) && std::hash::RandomState::new().hash_one(0).is_multiple_of(2)
    }
}

pub use imp::*;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip() {
        for mutant in Mutant::ALL {
            assert_eq!(Mutant::from_name(mutant.name()), Some(mutant));
        }
        assert_eq!(Mutant::from_name("none"), None);
    }

    #[test]
    fn no_mutant_is_injected_by_default() {
        assert!(Mutant::ALL.into_iter().all(|mutant| !is_injected(mutant)));
    }
}
