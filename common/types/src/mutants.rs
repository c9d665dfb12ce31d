//! Planted bugs: mistakes that were thought of, each put at its place in the code, to see how long the simulation takes
//! to find it. A checker that was never seen to fail proves nothing.
//!
//! ```text
//!   if mutants::is(Bug::StaleRead) { return Ok(()); }      always false, and gone from the program, unless it was
//!                                                        built with the feature `mutants`; then one bug may be planted
//! ```
//!
//! Only `flotilla-sim` has that feature. What a bug does when it is planted stands here as far as it can, so that the
//! code beside it stays readable. The table of how fast each is found is in `wiki/Testing.md`.

use crate::Engine;

/// A mistake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Mutant {
    /// A follower answers an append before it has taken it: the leader counts a quorum that is not there.
    AckBeforeQuorum = 1,
    /// A vote is given before it is on disk, and reaches it with whatever is written next.
    VoteNotSynced,
    /// A member votes for whoever asks, also a second time in a term.
    VotesTwice,
    /// An append is reported as flushed before it is written.
    LogNotSynced,
    /// A failed write of the log is taken for done.
    FsyncErrorSwallowed,
    /// A leader reads without asking whether it still is one.
    StaleRead,
    /// A leader takes a late answer to an append for an answer to what it sent afterwards, and so for a proof that it still leads.
    LateAckConfirmsRead,
    /// The task that answered some reads never ends.
    ReadTasksLeak,
    /// A snapshot is installed without its session rows.
    SessionsNotInSnapshot,
    /// An installed snapshot's rows are served with the machine from before: its counters, and its idea of what stands.
    StaleAfterSnapshot,
    /// The log is purged up to what was applied, not up to what a snapshot holds.
    PurgeBeforeSnapshot,
    /// A snapshot stays on disk when there is a newer one, until the next start.
    OldSnapshotsLeak,
    /// Writes are compared with the sessions where they are proposed, by the node's memory, not where they are applied.
    DedupAtPropose,
    /// The order in which a write's changes are noted depends on the order of a hash table.
    HashOrder,
    /// A shard that is leaving applies a write, forgets to remember it, and answers that it is served elsewhere.
    WrongGroupAfterApplying,
    /// A group goes on serving a shard that a configuration gives to another one.
    KeepsLostShard,
    /// A group serves nobody while any of its shards comes or goes, as if a configuration were one step.
    WaitsForMoves,
    /// A sealed shard goes on serving.
    ServesAfterSeal,
    /// A moving shard's session rows stay behind.
    SessionsNotMoved,
    /// The rows that a moving shard has deleted stay at its new owner.
    TombstonesNotMoved,
    /// A shard's write counter stays behind when it moves.
    CounterNotMoved,
    /// A piece of a moving shard is installed as often as it comes.
    InstallTwice,
    /// The old owner is told to delete when the last piece has been received, before it is installed.
    DeleteBeforeInstall,
    /// A shard that is leaving answers with the configuration that takes it away, as its new owner does.
    NewConfigInReply,
    /// A command, or a cancellation, is carried out on a cloud migration that is over.
    TerminalOverwritten,
    /// Writes are refused by a freeze where they are proposed only, by a leader that hears of it as late as of its first
    /// renewal, and not where they are applied.
    FreezeAtProposeOnly,
    /// A freeze that was thawed before it arrived is put in force.
    LateFreezeSticks,
    /// A group is dumped as it is when each file is written, not as it was pinned.
    DumpReadsLate,
}

impl Mutant {
    /// Every bug, in the order of the table.
    pub const ALL: [Mutant; 28] = [
        Mutant::AckBeforeQuorum,
        Mutant::VoteNotSynced,
        Mutant::VotesTwice,
        Mutant::LogNotSynced,
        Mutant::FsyncErrorSwallowed,
        Mutant::StaleRead,
        Mutant::LateAckConfirmsRead,
        Mutant::ReadTasksLeak,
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
    ];

    /// Its name on a command line.
    pub const fn name(self) -> &'static str {
        match self {
            Mutant::AckBeforeQuorum => "ack-before-quorum",
            Mutant::VoteNotSynced => "vote-not-synced",
            Mutant::VotesTwice => "votes-twice",
            Mutant::LogNotSynced => "log-not-synced",
            Mutant::FsyncErrorSwallowed => "fsync-error-swallowed",
            Mutant::StaleRead => "stale-read",
            Mutant::LateAckConfirmsRead => "late-answer-confirms",
            Mutant::ReadTasksLeak => "read-tasks-stay",
            Mutant::SessionsNotInSnapshot => "sessions-not-in-snapshot",
            Mutant::StaleAfterSnapshot => "stale-after-snapshot",
            Mutant::PurgeBeforeSnapshot => "purge-before-snapshot",
            Mutant::OldSnapshotsLeak => "old-snapshots-stay",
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
            Mutant::NewConfigInReply => "new-config-in-answer",
            Mutant::TerminalOverwritten => "terminal-overwritten",
            Mutant::FreezeAtProposeOnly => "freeze-at-edge-only",
            Mutant::LateFreezeSticks => "late-freeze-sticks",
            Mutant::DumpReadsLate => "dump-reads-late",
        }
    }

    /// The bug of that name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|mutant| mutant.name() == name)
    }
}

/// Which write is meant, at which node: node, client, lane, sequence number.
pub type DedupKey = [u64; 4];

#[cfg(not(feature = "mutants"))]
mod imp {
    use super::*;

    /// Whether this bug is planted. It is not.
    #[inline(always)]
    pub const fn is_injected(_mutant: Mutant) -> bool {
        false
    }

    /// What a node remembers of a write under [`Mutant::DedupAtPropose`].
    #[inline(always)]
    pub fn cached_reply(_write: DedupKey) -> Option<Vec<u8>> {
        None
    }

    /// Lets a node remember its answer to a write under [`Mutant::DedupAtPropose`].
    #[inline(always)]
    pub fn cache_reply(_write: DedupKey, _reply: impl FnOnce() -> Vec<u8>) {}

    /// Removes session rows under [`Mutant::SessionsNotInSnapshot`].
    #[inline(always)]
    pub fn drop_sessions(_engine: &dyn Engine) {}

    /// Heads or tails by a hash table's order under [`Mutant::HashOrder`].
    #[inline(always)]
    pub const fn hash_order() -> bool {
        false
    }
}

#[cfg(feature = "mutants")]
mod imp {
    use std::collections::BTreeMap;
    use std::hash::BuildHasher;
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::*;
    use crate::WriteBatch;

    /// The bug of this process; 0: none.
    static INJECTED: AtomicU8 = AtomicU8::new(0);
    static DEDUP_CACHE: Mutex<BTreeMap<DedupKey, Vec<u8>>> = Mutex::new(BTreeMap::new());

    /// Plants one bug, for the rest of the process.
    pub fn inject(mutant: Mutant) {
        INJECTED.store(mutant as u8, Ordering::Relaxed);
    }

    /// Whether this bug is planted.
    pub fn is_injected(mutant: Mutant) -> bool {
        INJECTED.load(Ordering::Relaxed) == mutant as u8
    }

    /// What a node remembers of a write under [`Mutant::DedupAtPropose`].
    pub fn cached_reply(write: DedupKey) -> Option<Vec<u8>> {
        let injected = is_injected(Mutant::DedupAtPropose);
        injected.then(|| DEDUP_CACHE.lock().ok()?.get(&write).cloned()).flatten()
    }

    /// Lets a node remember its answer to a write under [`Mutant::DedupAtPropose`].
    pub fn cache_reply(write: DedupKey, reply: impl FnOnce() -> Vec<u8>) {
        if is_injected(Mutant::DedupAtPropose)
            && let Ok(mut cache) = DEDUP_CACHE.lock()
        {
            cache.insert(write, reply());
        }
    }

    /// Removes the session rows of a shard group (tables 1 and 2 of each home: `shardkv/src/rows.rs`) under
    /// [`Mutant::SessionsNotInSnapshot`].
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

    /// Heads or tails by a hash table's order under [`Mutant::HashOrder`].
    #[expect(clippy::disallowed_types, reason = "to be different on every replica is what it is for")]
    pub fn hash_order() -> bool {
        is_injected(Mutant::HashOrder) && std::hash::RandomState::new().hash_one(0) % 2 == 0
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
