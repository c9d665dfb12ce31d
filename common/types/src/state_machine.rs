//! The replicated state machine: commands change the state, and the state determines which I/O is due.
//!
//! ```text
//!                propose                 every replica
//!   command  ---------------> log ---------------------> apply -> response
//!      ^                                                   |
//!      |                                                 state
//!      |                                                   |
//!   resolve <--- outcome <--- I/O by the leader <--- actions
//! ```
//!
//! `apply` never emits I/O: an emitted effect would run on every replica and be lost with the leader that
//! held it. [`StateMachine::actions`] derives the I/O from the state instead, so the next leader finds it
//! again. The leader's reconciler performs it and proposes the command that [`StateMachine::resolve`]
//! returns.
//!
//! Correctness depends only on [`StateMachine`]. [`PerformanceHints`] holds the optional performance hooks.

use std::fmt::Debug;

use bytes::Bytes;

use crate::engine::{EngineError, KvPair, Reader};
use crate::indexed_write_batch::IndexedWriteBatch;
use crate::wire::Wire;

/// The state machine that a Raft group replicates.
///
/// An implementation must keep these rules, or replicas diverge:
///
/// 1. `apply` is deterministic: the same state and command give the same writes and response on every
///    replica.
/// 2. A refusal is a value in the response. `Err` means that the storage failed, and it stops the replica.
/// 3. `self` mirrors the stored data: after `finish_batch`, `open` returns an equal state machine.
/// 4. A command holds only fields that every replica knows. A replica that finds an unknown field stops.
/// 5. `apply` changes nothing but `self` and the write batch. A replica may drop both and apply a command
///    again.
/// 6. What `apply` does depends on [`StateMachine::cluster_version`], never on the build. `open` and `apply`
///    fail with [`EngineError::needs_upgrade`] if the build does not support that version.
///
/// Cloning must be cheap. The replica clones the state machine once per apply batch, so that readers keep
/// the version they hold.
pub trait StateMachine:
    PerformanceHints<<Self as StateMachine>::Command, <Self as StateMachine>::Query>
    + Clone
    + Send
    + Sync
    + 'static
{
    /// Settings that `open` needs. They must be the same on every replica.
    type Options: Clone + Send + Sync + 'static;
    /// The payload of the Raft log.
    type Command: Wire + Clone + Debug + Send + Sync + 'static;
    /// The result of applying a command.
    type Response: Wire + Clone + Debug + Send + Sync + 'static;
    /// A read, which does not go through the log.
    type Query: Clone + Send + 'static;
    /// The result of a query.
    type QueryResult: Send + 'static;
    /// One unit of I/O that the current state calls for. Equal actions are the same work.
    type Action: Clone + Debug + PartialEq + Send + Sync + 'static;
    /// The result of performing an action.
    type Outcome: Send + 'static;

    /// Builds the state machine from its stored data, which is empty for a new replica.
    ///
    /// # Errors
    /// Returns an [`EngineError`] if the stored data cannot be read or is corrupt.
    fn open(options: &Self::Options, reader: &dyn Reader) -> Result<Self, EngineError>;

    /// Applies one command, changing `self` and the stored data together.
    ///
    /// # Errors
    /// Returns an [`EngineError`] if the stored data cannot be read or is corrupt. The replica then stops. A
    /// refused command is not an error.
    fn apply(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        command: Self::Command,
    ) -> Result<Self::Response, EngineError>;

    /// Returns the [cluster version](crate::cluster_version) that the state has reached. It never decreases,
    /// and is [`NONE`](crate::cluster_version::NONE) before the first config.
    fn cluster_version(&self) -> u32 {
        crate::cluster_version::FIRST
    }

    /// Returns the lowest cluster version at which the leader may propose `command`.
    fn required_version(_command: &Self::Command) -> u32 {
        crate::cluster_version::FIRST
    }

    /// Returns whether the entry of `command` may take up to
    /// [`LARGE_COMMAND_BYTES_MAX`](crate::limits::LARGE_COMMAND_BYTES_MAX), instead of the group's own limit.
    fn may_be_large(_command: &Self::Command) -> bool {
        false
    }

    /// Ends an apply batch. Writes the keys that `apply` deferred because nearly every command changes them.
    fn finish_batch(&mut self, _rows: &mut IndexedWriteBatch<'_>) {}

    /// Answers a query from `self` and a read snapshot at the same applied index.
    ///
    /// # Errors
    /// Returns an [`EngineError`] if the stored data cannot be read or is corrupt.
    fn query(&self, reader: &dyn Reader, query: Self::Query) -> Result<Self::QueryResult, EngineError>;

    /// Returns the I/O that the current state calls for, in the order in which it should start.
    fn actions(&self) -> Vec<Self::Action>;

    /// Returns the command that records the `outcome` of `action`, or `None` if there is nothing to record.
    fn resolve(&self, action: &Self::Action, outcome: Self::Outcome) -> Option<Self::Command>;

    /// Returns a command that the leader commits after an `outage`, ahead of the commands that waited for it.
    /// It may be committed more than once.
    fn after_outage(&self, _outage: Outage) -> Option<Self::Command> {
        None
    }

    /// Returns the key ranges `start <= key < end` that no live state refers to.
    ///
    /// Each replica deletes them on its own, off the write path. Deleting them must change no query result
    /// and no digest. After an interrupted deletion, the next call must report what is left.
    ///
    /// # Errors
    /// Returns an [`EngineError`] if the stored data cannot be read or is corrupt.
    fn garbage(&self, _reader: &dyn Reader) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        Ok(Vec::new())
    }

    /// Returns a number that changes whenever [`StateMachine::garbage`] may have new ranges to report.
    fn gc_epoch(&self) -> u64 {
        0
    }
}

/// A time in which a group had no leader with a quorum, by the clock of the leader that has ended it.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    /// How long it lasted. `u64::MAX` if the leader cannot know, because it was restarted.
    pub duration_ms: u64,
    /// When it ended, in Unix milliseconds.
    pub ended_ms: u64,
    /// The current time, in Unix milliseconds.
    pub now_ms: u64,
}

/// Performance hints of a [`StateMachine`]. Every default is correct, so an empty `impl` will do.
pub trait PerformanceHints<Command, Query> {
    /// Whether `command` is certain to decode, because it contains no recursive message that could exceed the
    /// decoder's nesting limit. The leader test-decodes all other commands before it proposes them.
    fn skip_decode_check(_command: &Command) -> bool {
        false
    }

    /// Whether a busy leader may delay `command` by a few milliseconds, so that more commands share its log
    /// entry. Any other command is proposed at once, together with those that are waiting.
    /// The leader may also tell the followers a little later that a command which may linger is committed.
    fn may_linger(_command: &Command) -> bool {
        false
    }

    /// Whether applying `command` may block on many disk reads. If so, the replica moves other tasks off its
    /// thread first.
    fn may_block(_command: &Command) -> bool {
        false
    }

    /// The approximate size of the work of `command` if applying it may take seconds, and otherwise 0. The
    /// replica then gets more time before it counts as stalled.
    fn large_work_bytes(&self, _command: &Command) -> usize {
        0
    }

    /// Whether [`StateMachine::actions`] is certain to return the same as for `before`, of which `self` is a
    /// changed clone. The apply batch then does not wake the reconciler. It must be cheaper than `actions`.
    fn has_same_actions(&self, _before: &Self) -> bool {
        false
    }

    /// Splits a command's bulk key-value pairs off for sideloading as an SST. Returns `None` if they total
    /// less than `bytes_min` bytes. Implement it together with [`PerformanceHints::is_sideloaded`].
    fn split_sideloaded(&self, _command: &Command, _bytes_min: usize) -> Option<Sideloaded<Command>> {
        None
    }

    /// Whether `command` came from [`PerformanceHints::split_sideloaded`]. Such a command is refused without
    /// its SST.
    fn is_sideloaded(_command: &Command) -> bool {
        false
    }

    /// Whether `query` needs only `self` and a few point lookups. It then runs without a read snapshot,
    /// and apply waits for it. If its values turn out to be large, it starts again on a read snapshot.
    fn is_point_read(&self, _query: &Query) -> bool {
        false
    }

    /// Whether `query` probably reads only a few hundred rows, all with `Reader::scan_with`. It is then first
    /// tried on the async worker thread, without the disk.
    fn is_short_scan(_query: &Query) -> bool {
        false
    }

    /// Whether `query`, unless it is a point read, scans much data once. It then bypasses the block cache.
    fn is_bulk_scan(_query: &Query) -> bool {
        false
    }

    /// Whether data is being bulk-loaded that no client can read yet. The engine then defers compaction.
    fn is_bulk_loading(&self) -> bool {
        false
    }

    /// The approximate uncompressed size of the rows that the state refers to. A database that is much larger
    /// holds deleted data, and is compacted.
    fn live_bytes(&self) -> u64 {
        0
    }
}

/// A command whose new key-value pairs travel beside it as an SST. On each replica, the Raft log and the
/// state machine's RocksDB share that file, so no replica sorts, compresses or compacts the pairs again.
///
/// The SST becomes durable on its own. After a crash its pairs may be present while the effects of the
/// command, and of earlier commands, are lost and applied again. Readers must tolerate that.
pub struct Sideloaded<C> {
    /// The command without the pairs. Applying it accepts them with [`IndexedWriteBatch::accept_sideloaded`],
    /// or ignores them.
    pub command: C,
    /// The pairs in ascending key order. None of the keys may have been written or deleted before.
    pub pairs: Vec<KvPair>,
}
