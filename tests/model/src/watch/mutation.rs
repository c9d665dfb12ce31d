//! Mutations of change feeds and watchers. Each removes one guard, and a test checks that a property then
//! fails.

/// A deliberate bug in a change feed or a watcher.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum WatchMutation {
    /// A move advances its cursor without copying the events.
    EventsNotMoved,
    /// The final chunk does not carry the feed.
    FeedNotMoved,
    /// The source sends the final chunk before the move's cursor has reached the write counter.
    FinalChunkBeforeEvents,
    /// The move's cursor advances only with a copied event, so it never passes versions that have none.
    MoveWaitsForDroppedEvents,
    /// A lagging replica lowers the move's cursor to its own write counter.
    LaggingReplicaLowersCursor,
    /// A lagging replica advances the move's cursor to the end of the round, past the events that it has.
    LaggingReplicaSkipsEvents,
    /// Installing a data row at the target takes a version and writes an event.
    InstallWritesEvents,
    /// A full page reports the write counter as the last version that it examined.
    ThroughIsCounter,
    /// A poll from one version below `compacted` is answered.
    CompactedTooLate,
    /// A poll from exactly `compacted` is refused.
    CompactedTooEarly,
    /// A replica without a feed answers `Compacted` without confirming that it leads.
    CompactedWithoutReadIndex,
    /// Garbage collection also deletes the event after `compacted`.
    GcDeletesOneMore,
    /// Without a feed, garbage collection deletes all events instead of those up to the write counter.
    GcDeletesAllEvents,
    /// A poll reads the shard's state from an older view than the events.
    ViewsDiffer,
    /// A retry that gets its stored reply writes an event.
    RetryWritesEvent,
    /// `Prepare` writes the event of its intent.
    PrepareWritesEvent,
    /// A version that `Prepare` reserves has no row.
    ReservedVersionHasNoRow,
    /// `Finish` stores its event under the reserved version, which a watcher may have passed.
    EventAtReservedVersion,
    /// `Finish` takes a version but writes no event.
    FinishWritesNoEvent,
    /// A version that a later operation of the same command replaced has no row.
    SkippedVersionHasNoRow,
    /// `Expire` removes a key without a version and an event.
    ExpireTakesNoVersion,
    /// A put that replaces an expired row does not write `Expired` first.
    PutOmitsExpired,
    /// The feed ends without taking a version, although the shard has keys.
    FeedEndTakesNoVersion,
    /// A watch may get its first position while the feed is off.
    StartWithoutFeed,
    /// The list may begin before the watch has its first position.
    ListBeforeStart,
    /// The next page of the list is read before the cursor has reached the version of the previous one.
    NextPageBeforeCatchUp,
    /// Events that a listed page already reflects are delivered.
    ListKeepsOldEvents,
    /// The client gives out a cursor below the version of a listed page.
    CursorBeforeListVersion,
    /// The client advances its cursor when it receives events instead of when it hands them out.
    CursorBeforeDelivery,
    /// A replica answers with progress alone without confirming that it leads.
    ProgressWithoutReadIndex,
}
