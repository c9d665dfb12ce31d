//! The names of the [code probes](flotilla_env::failpoints) in a node, including those of its Raft groups.

pub use flotilla_raft_store::code_probe::*;

flotilla_env::names! {
    /// Every probe that this crate declares.
    ALL;
    /// A shard group committed the next config.
    CONFIG_APPLIED = "config_applied";
    /// The reconciler proposed a step, such as a chunk, while the previous step was still being
    /// committed.
    STEP_PIPELINED = "step_pipelined";
    /// The target of a move committed the first chunk.
    MOVE_FIRST_CHUNK = "move_first_chunk";
    /// The target committed a later chunk of the base phase.
    MOVE_MID_COPY = "move_mid_copy";
    /// The target committed a chunk of the delta phase.
    MOVE_DELTA = "move_delta";
    /// The source sealed the shard (stopped serving it).
    MOVE_SEALED = "move_sealed";
    /// The target committed the final chunk and now serves the shard.
    MOVE_INSTALLED = "move_installed";
    /// The source deleted the shard.
    MOVE_DELETED = "move_deleted";
    /// The target recorded that the source has deleted the shard.
    MOVE_ACKNOWLEDGED = "move_acknowledged";
    /// The scheduler began to move a replica off a disk that is short of space.
    SPACE_MOVE = "space_move";
    /// The controller's leader committed shard moves that it had planned itself.
    AUTO_REBALANCED = "auto_rebalanced";
    /// A retried write received the reply stored in its session.
    DEDUP_HIT = "dedup_hit";
    /// The source refused a request for a move that has already ended.
    STALE_CONFIG_REFUSED = "stale_config_refused";
    /// An operation was refused with `WrongGroup`.
    WRONG_GROUP_RETURNED = "wrong_group_returned";
    /// A poll was so far behind that it read its events by a scan.
    FEED_SCANNED = "feed_scanned";
    /// A leader ended change feeds that no poll had renewed.
    FEED_ENDED = "feed_ended";
    /// A group became read-only for a cloud migration.
    GROUP_FROZEN = "group_frozen";
    /// An interrupted multipart upload was resumed.
    UPLOAD_RESUMED = "upload_resumed";
    /// A write was refused with `SessionExpired`.
    SESSION_EXPIRED_REFUSED = "session_expired_refused";
    /// A client's write or a command of a transaction was proposed.
    COMMAND_PROPOSED = "command_proposed";
    /// A gateway passed a command directly to its own node.
    LOCAL_COMMAND = "local_command";
    /// A linearizable read asked for a ReadIndex round.
    READ_INDEX_REQUESTED = "read_index_requested";
    /// A busy coordinator refused a transaction that had too little time for a slow participant.
    TXN_SHED = "txn_shed";
    /// A coordinator began an attempt, and has not sent a `Prepare` yet.
    TXN_BEGAN = "txn_began";
    /// A participant's leader applied a `Prepare`, and has not sent its vote yet.
    TXN_VOTED = "txn_voted";
    /// A coordinator has all votes, and has not proposed the commit yet.
    TXN_PREPARED = "txn_prepared";
    /// A coordinator proposed the commit.
    TXN_COMMIT_PROPOSED = "txn_commit_proposed";
    /// An attempt committed, and neither the client nor a participant has been told.
    TXN_COMMITTED = "txn_committed";
    /// Every participant applied its `Finish`, and the decision still exists.
    TXN_FINISHED = "txn_finished";
    /// Decisions were deleted by a command of their own, because no commit followed.
    TXN_FORGOTTEN = "txn_forgotten";
    /// A coordinator released the locks of an attempt in order to begin another.
    TXN_CONFLICT = "txn_conflict";
    /// A read, a write or a commit waited for a lock.
    TXN_LOCK_WAIT = "txn_lock_wait";
    /// An inquiry went through the log, and its verdict was to abort.
    TXN_INQUIRY_ABORTED = "txn_inquiry_aborted";
    /// An intent or a decision was resolved without its coordinator.
    TXN_RECOVERED = "txn_recovered";
    /// The second round of a read-only transaction found a change.
    TXN_READ_RETRIED = "txn_read_retried";
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_are_unique() {
        let all =
            [flotilla_env::failpoints::failpoint::ALL, flotilla_raft_store::code_probe::ALL, super::ALL]
                .concat();
        assert_eq!(std::collections::BTreeSet::from_iter(&all).len(), all.len());
    }
}
