//! The watch model: small configurations, each with the mutations that it must catch.

use flotilla_model::watch::Command::{Delete, Finish, Prepare, Put, PutTwice, PutWithTtl, Retry};
use flotilla_model::watch::{Command, WatchModel, WatchMutation as Mutation, properties};

use crate::configuration::configuration;

/// Returns a configuration in which a watcher of both keys stops and resumes during these commands.
pub(crate) fn commands(commands: &[Command]) -> WatchModel {
    WatchModel { commands: commands.to_vec(), watched: vec![0, 1], resumes: true, ..WatchModel::default() }
}

configuration! {
    /// A watcher of one key, and each kind of write.
    writes: WatchModel {
        watched: vec![0],
        ..commands(&[Put(0), Retry(0), Prepare(0), Put(1), Finish, PutTwice(0), Delete(0)])
    },
    states_min: 140;
    retry_must_write_no_event: RetryWritesEvent violates EVENTS_IN_ORDER;
    prepare_must_write_no_event: PrepareWritesEvent violates EVENTS_IN_ORDER;
    finish_must_write_events: FinishWritesNoEvent violates NO_GAP;
    finish_must_append_events: EventAtReservedVersion violates NO_GAP;
    reserved_version_must_have_row: ReservedVersionHasNoRow violates NO_MISSING_ROW;
    skipped_version_must_have_row: SkippedVersionHasNoRow violates NO_MISSING_ROW;
    through_must_end_with_page: ThroughIsCounter violates NO_GAP;
    cursor_must_follow_delivery: CursorBeforeDelivery violates NO_GAP;
}

configuration! {
    /// Segments are dropped, the feed ends and starts again, and garbage is deleted late.
    retention: WatchModel {
        trims: true,
        feed_ends: 1,
        collects_garbage: true,
        ..commands(&[Put(0), Put(1), Delete(0), Put(0)])
    },
    states_min: 2_900;
    dropped_position_must_be_refused: CompactedTooLate violates NO_GAP;
    retained_position_must_be_served: CompactedTooEarly violates COMPACTED_ONLY_AFTER_RETENTION;
    gc_must_stop_at_compacted: GcDeletesOneMore violates NO_MISSING_ROW;
    late_gc_must_spare_new_feed: GcDeletesAllEvents violates NO_MISSING_ROW;
}

configuration! {
    /// Keys expire with and without a feed, also under a transaction's lock.
    expiry: WatchModel {
        feed_ends: 1,
        ..commands(&[PutWithTtl(0), PutWithTtl(1), Prepare(1), Put(0), Finish])
    },
    states_min: 9_800;
    expire_must_take_version: ExpireTakesNoVersion violates NO_GAP;
    put_must_report_replaced_expiry: PutOmitsExpired violates EVENTS_IN_ORDER;
    feed_end_must_take_version: FeedEndTakesNoVersion violates NO_GAP;
    start_must_wait_for_feed: StartWithoutFeed violates NO_GAP;
}

configuration! {
    /// A deposed leader keeps answering polls.
    leader_change: WatchModel {
        has_lagging_replica: true,
        trims: true,
        collects_garbage: true,
        ..commands(&[Put(0), Put(1), Delete(0)])
    },
    states_min: 710;
    progress_must_be_confirmed: ProgressWithoutReadIndex violates PROGRESS_IS_CURRENT;
    missing_feed_must_be_confirmed: CompactedWithoutReadIndex violates COMPACTED_ONLY_AFTER_RETENTION;
    state_and_events_must_share_view: ViewsDiffer violates NO_MISSING_ROW;
}

configuration! {
    /// The shard moves to another group and back.
    move_and_return: WatchModel { moves: 2, trims: true, ..commands(&[Put(0), Put(1), Delete(0)]) },
    states_min: 1_700;
    events_must_move: EventsNotMoved violates COMPACTED_ONLY_AFTER_RETENTION;
    feed_must_move: FeedNotMoved violates COMPACTED_ONLY_AFTER_RETENTION;
    final_chunk_must_follow_events: FinalChunkBeforeEvents violates COMPACTED_ONLY_AFTER_RETENTION;
    move_must_skip_dropped_events: MoveWaitsForDroppedEvents violates WATCH_CATCHES_UP;
    install_must_write_no_events: InstallWritesEvents violates EVENTS_IN_ORDER;
}

configuration! {
    /// The target of a move gets some chunks from a lagging replica, while the feed starts and ends.
    move_from_lagging_replica: WatchModel {
        moves: 1,
        has_lagging_replica: true,
        feed_ends: 1,
        ..commands(&[Put(0), Put(1), Delete(0)])
    },
    states_min: 32_000;
    cursor_must_stop_at_sent_events: LaggingReplicaSkipsEvents violates COMPACTED_ONLY_AFTER_RETENTION;
    cursor_must_not_decrease: LaggingReplicaLowersCursor violates COMPACTED_ONLY_AFTER_RETENTION;
}

configuration! {
    /// The watcher lists two keys in two pages, and lists them again after `Compacted`.
    list_then_watch: WatchModel {
        lists: true,
        trims: true,
        ..commands(&[PutWithTtl(0), Put(1), Put(0), Delete(1)])
    },
    states_min: 18_000;
    watch_must_start_before_list: ListBeforeStart violates CACHE_EQUALS_SHARD;
    next_page_must_wait_for_cursor: NextPageBeforeCatchUp violates EVENTS_IN_ORDER;
    listed_changes_must_be_dropped: ListKeepsOldEvents violates EVENTS_IN_ORDER;
    cursor_must_wait_for_list_version: CursorBeforeListVersion violates EVENTS_IN_ORDER;
}
