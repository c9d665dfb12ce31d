//! Mutants: deliberate bugs for mutation testing. The simulator injects one at a time and must detect it,
//! which shows that its checkers can fail. `make mutants` runs them all.
//!
//! Production code marks the place of each mutant with one condition:
//!
//! ```text
//! if mutants::is_injected(Mutant::StaleRead) { return Ok(()); }
//! ```
//!
//! Only the simulator enables the feature `mutants`. Without it, as in `make dist`, the condition is a
//! constant `false`, and the compiler removes the branch. `make up` shares its libraries with the simulator,
//! so its binary has the branches. But it lacks `inject`, which is the only way to take one. Where possible
//! the faulty behaviour is implemented in this module, which keeps the production code readable.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU8, Ordering};

use crate::{Engine, WriteBatch};

/// Declares [`Mutant`] from its variants and their names on the command line.
macro_rules! mutants {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A deliberate bug.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(u8)]
        pub enum Mutant {
            $($(#[$doc])* $variant,)*
        }

        impl Mutant {
            /// All mutants, in declaration order.
            pub const ALL: [Self; [$($name),*].len()] = [$(Self::$variant),*];

            /// Returns the mutant's name on the command line.
            pub const fn name(self) -> &'static str {
                [$($name),*][self as usize]
            }
        }
    };
}

mutants! {
    /// A follower acknowledges entries before it has appended them, so the leader commits without a quorum.
    AckBeforeQuorum = "ack-before-quorum",
    /// A member grants a vote before it is fsynced. The vote becomes durable only with the next log write.
    VoteNotSynced = "vote-not-synced",
    /// A member grants its vote to a second candidate in the same term.
    VotesTwice = "votes-twice",
    /// The log reports an append as fsynced before it is written.
    LogNotSynced = "log-not-synced",
    /// The log treats a failed write as successful.
    FsyncErrorSwallowed = "fsync-error-swallowed",
    /// A leader serves reads without confirming its leadership (no ReadIndex).
    StaleRead = "stale-read",
    /// A leader accepts a delayed reply to an earlier append as confirmation of its leadership for a later
    /// read.
    LateAckConfirmsRead = "late-ack-confirms-read",
    /// A member confirms a leader check although it knows of a later term.
    CheckIgnoresTerm = "check-ignores-term",
    /// A new leader serves reads at the commit index that it had as a follower, without first committing an
    /// entry of its own term.
    ReadBeforeFirstCommit = "read-before-first-commit",
    /// The task that served a batch of reads never ends.
    ReadTasksLeak = "read-tasks-leak",
    /// A leader that makes no progress keeps its leadership.
    StalledLeaderStays = "stalled-leader-stays",
    /// A new leader sends entries to a learner before it has committed one of its own term.
    LearnerNotHeld = "learner-not-held",
    /// A snapshot is installed without its session rows.
    SessionsNotInSnapshot = "sessions-not-in-snapshot",
    /// After installing a snapshot, a replica keeps its old in-memory state machine on top of the new data.
    StaleAfterSnapshot = "stale-after-snapshot",
    /// The log is purged up to the applied index instead of the snapshot's index.
    PurgeBeforeSnapshot = "purge-before-snapshot",
    /// A superseded snapshot stays on disk until the next restart.
    OldSnapshotsLeak = "old-snapshots-leak",
    /// Writes are deduplicated in the leader's memory when they are proposed, instead of by the sessions when
    /// they are applied.
    DedupAtPropose = "dedup-at-propose",
    /// The order of a write's change-log entries depends on a randomly seeded hash, so replicas diverge.
    HashOrder = "hash-order",
    /// The source of a move applies a write without recording its session, and replies `WrongGroup`.
    WrongGroupAfterApplying = "wrong-group-after-applying",
    /// A group keeps serving a shard that a config has assigned to another group.
    KeepsLostShard = "keeps-lost-shard",
    /// A group refuses requests for all of its shards while any one of them is moving.
    WaitsForMoves = "waits-for-moves",
    /// The source of a move keeps serving the shard after the seal (the log entry that must end its service).
    ServesAfterSeal = "serves-after-seal",
    /// A move does not copy the shard's session rows.
    SessionsNotMoved = "sessions-not-moved",
    /// A move does not copy tombstones, so keys deleted during the move survive at the target.
    TombstonesNotMoved = "tombstones-not-moved",
    /// A move does not copy the shard's write counter.
    CounterNotMoved = "counter-not-moved",
    /// The target of a move installs a duplicate chunk again.
    InstallTwice = "install-twice",
    /// The target tells the source to delete the shard as soon as it receives the final chunk, before that
    /// chunk is committed.
    DeleteBeforeInstall = "delete-before-install",
    /// The source's replies carry the config of the move, so both groups appear to serve the shard in that
    /// config.
    NewConfigInReply = "new-config-in-reply",
    /// A command or a cancellation changes a cloud migration that is in a terminal state.
    TerminalOverwritten = "terminal-overwritten",
    /// A freeze is enforced only when writes are proposed, not when they are applied, and the leader enforces
    /// it only after its first renewal.
    FreezeAtProposeOnly = "freeze-at-propose-only",
    /// A freeze that arrives after its own thaw takes effect.
    LateFreezeSticks = "late-freeze-sticks",
    /// Each dump file is read from the group's current state instead of the checkpoint taken during the
    /// freeze.
    DumpReadsLate = "dump-reads-late",
    /// A primary shard answers an inquiry with abort but does not raise its epoch, so the attempt can still
    /// commit.
    InquireKeepsEpoch = "inquire-keeps-epoch",
    /// A move does not copy the shard's intents.
    IntentsNotMoved = "intents-not-moved",
    /// A participant applies only half of the operations of a large transaction.
    LargeTxnPartlyApplied = "large-txn-partly-applied",
    /// A linearizable read returns the row of a key that a transaction has locked exclusively.
    ReadsIgnoreLocks = "reads-ignore-locks",
    /// An intent does not lock the keys that it only reads or compares.
    NoSharedLocks = "no-shared-locks",
    /// A group acknowledges a freeze, and takes its checkpoint, while it still has intents.
    FreezeIgnoresIntents = "freeze-ignores-intents",
    /// A coordinator aborts the participants after it has proposed a commit whose outcome is unknown.
    AbortAfterUnknownCommit = "abort-after-unknown-commit",
    /// A coordinator deletes its decision before every participant has applied it.
    ForgetBeforeFinish = "forget-before-finish",
    /// A read-only transaction returns the values of its first round without validating them.
    ReadTxnSkipsValidation = "read-txn-skips-validation",
    /// A scan of one page, or a count, returns its first reading of each group without validating it.
    ScanSkipsValidation = "scan-skips-validation",
    /// A move does not copy the events of the shard's change feed.
    EventsNotMoved = "events-not-moved",
    /// The writes of a transaction's participants are missing from the change feed.
    FinishWritesNoEvents = "finish-writes-no-events",
    /// A read of a change feed reports progress past events that it did not return.
    ThroughSkipsEvents = "through-skips-events",
    /// An expired key is removed from a watched shard without a version or an event.
    ExpiryTakesNoVersion = "expiry-takes-no-version",
    /// A command of a Redis pipeline overtakes an earlier one on other keys.
    PipelineReorders = "pipeline-reorders",
    /// A transaction does not check that it has seen the expiry of its keys at one time.
    TxnIgnoresDeadlines = "txn-ignores-deadlines",
    /// A cut is accepted although a shard was written to between its two rounds.
    CutIgnoresCounters = "cut-ignores-counters",
    /// A cut is accepted although a shard has an intent.
    CutIgnoresIntents = "cut-ignores-intents",
    /// An export reads each group at a moment of its own, as a scan does.
    LooseExport = "loose-export",
    /// The increments of a continuous backup lack the session rows.
    SessionsNotArchived = "sessions-not-archived",
    /// A chain continues although a shard has dropped its backlog.
    ChainIgnoresGap = "chain-ignores-gap",
    /// A point is committed although a part of its increment could not be uploaded.
    PointBeforeUpload = "point-before-upload",
    /// A point is not written create-only, so a deposed leader can replace it.
    PointOverwritten = "point-overwritten",
    /// A base claims to lead to points that are older than its dump.
    PointBelowBase = "point-below-base",
    /// Retention deletes a base before a newer one can be restored from.
    LastBaseDeleted = "last-base-deleted",
    /// Any cluster with the id of a backup's writer may write to its prefix, and a standby follows it.
    WriterKnownById = "writer-known-by-id",
    /// A standby does not finish applying its committed round after an interruption.
    StandbyForgetsRound = "standby-forgets-round",
    /// A standby applies a round before its controller has committed it.
    StandbyAppliesEarly = "standby-applies-early",
    /// A cutover commits with a point that was taken before the fence.
    CutoverSkipsLastPoint = "cutover-skips-last-point",
    /// A delayed cancellation lifts the fence of a committed cutover.
    CancelAfterCommit = "cancel-after-commit",
    /// The source lifts its fence once the standby is open.
    FenceEnds = "fence-ends",
    /// The poll for a blocked Redis command misses a write that precedes its arrival.
    WakeUpLost = "wake-up-lost",
    /// A blocked Redis command times out while an attempt of it is in flight.
    TimeoutDropsPop = "timeout-drops-pop",
    /// A gateway uses a page of a collection without checking its stamp.
    StalePage = "stale-page",
    /// The pages of a deleted collection are not collected.
    PagesLeak = "pages-leak",
    /// A forwarded Redis command has no receipt. If its home is silent, the sender closes the client's
    /// connection, and the home may still commit the command.
    ForwardWithoutId = "forward-without-id",
    /// A key of a keyspace stays attached to its lease after a put without that lease.
    LeaseKeepsKey = "lease-keeps-key",
    /// A range at an old revision omits the keys that have been deleted since.
    OldRangeMissesDeleted = "old-range-misses-deleted",
    /// A restore or a recovery does not raise the revisions of the keyspaces.
    RevisionNotRaised = "revision-not-raised",
    /// An etcd watch stream answers a progress request although one of its watchers is behind.
    ProgressBeforeEvents = "progress-before-events",
}

impl Mutant {
    /// Returns the mutant with the given command-line name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mutant| mutant.name() == name)
    }
}

/// Whether this build contains the mutants' branches.
pub const ARE_COMPILED: bool = cfg!(feature = "mutants");

/// Identifies a write at a node: node id, client id, lane and sequence number.
pub type DedupKey = [u64; 4];

/// The discriminant of the injected mutant, or `u8::MAX` if there is none. Scripts look for this symbol to
/// tell whether a binary contains the mutants.
static INJECTED: AtomicU8 = AtomicU8::new(u8::MAX);
static DEDUP_CACHE: Mutex<BTreeMap<DedupKey, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// Injects `mutant` into the whole process, replacing any earlier one.
// A test checks that the `flotilla` binary lacks this symbol, which inlining would hide.
#[cfg(feature = "mutants")]
#[inline(never)]
pub fn inject(mutant: Mutant) {
    INJECTED.store(mutant as u8, Ordering::Relaxed);
}

/// Returns whether `mutant` is injected.
#[inline(always)]
pub fn is_injected(mutant: Mutant) -> bool {
    ARE_COMPILED && INJECTED.load(Ordering::Relaxed) == mutant as u8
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
