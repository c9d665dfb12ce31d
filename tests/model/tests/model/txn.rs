//! The transaction model: small configurations, each with the mutations that it must catch.

use flotilla_model::txn::Op::{Append, Delete, Get, PutWithTtl};
use flotilla_model::txn::{Key, Op, Read, Request, TxnModel, TxnMutation as Mutation, properties};

use crate::configuration::configuration;

/// The first key of shard 0.
pub(crate) const A: Key = Key { shard: 0, index: 0 };
/// The second key of shard 0.
pub(crate) const A2: Key = Key { shard: 0, index: 1 };
/// A key of shard 1.
pub(crate) const B: Key = Key { shard: 1, index: 0 };
/// Another key of shard 1.
const B2: Key = Key { shard: 1, index: 1 };
/// A key of shard 2.
pub(crate) const C: Key = Key { shard: 2, index: 0 };

/// Returns a configuration with one transaction for each list of operations, and no other activity.
pub(crate) fn requests(requests: &[&[Op]]) -> TxnModel {
    TxnModel { requests: requests.iter().map(|ops| Request::new(ops)).collect(), ..TxnModel::default() }
}

/// Returns a configuration in which a client reads `A` and `B` while these writes run one after the other.
/// At first only `B` exists.
fn read_during(writes: &[&[Op]]) -> TxnModel {
    TxnModel { present: vec![B], is_sequential: true, read: Some(Read::Txn([A, B])), ..requests(writes) }
}

/// Returns a configuration with one transaction that runs only if `A` is absent.
pub(crate) fn create(ops: &[Op]) -> TxnModel {
    let request = Request { if_absent: Some(A), ..Request::new(ops) };
    TxnModel { requests: vec![request], ..TxnModel::default() }
}

configuration! {
    /// One transaction on three shards.
    commit_and_recovery: TxnModel { late_prepares: 1, ..requests(&[&[Append(A), Append(B), Append(C)]]) },
    states_min: 360;
    inquire_must_raise_epoch: InquireKeepsEpoch violates ATOMIC;
    commit_must_check_epoch: CommitIgnoresEpoch violates ATOMIC;
    unknown_commit_must_not_abort: AbortAfterUnknownCommit violates ATOMIC;
    finish_must_name_number: FinishIgnoresNumber violates ATOMIC;
    decision_must_list_number: InquireIgnoresNumber violates ATOMIC;
    forget_must_wait_for_all_participants: ForgetBeforeAllFinish violates DECISION_OUTLIVES_INTENTS;
    early_forget_loses_writes: ForgetBeforeAllFinish violates ATOMIC;
}

configuration! {
    /// Two overlapping attempts of one request. The first changes the result of the second's comparison.
    retry: TxnModel {
        has_retry: true,
        late_prepares: 1,
        ordered_attempts: vec![1],
        ..create(&[Append(A), Append(B)])
    },
    states_min: 2_400;
    commit_must_check_session: CommitIgnoresSession violates COMMITS_ONCE;
    stored_reply_must_abort_attempt: StoredReplyCommitsIntents violates ATOMIC;
    failed_compare_must_reach_session: FailedCompareSkipsSession violates REPLIES_MATCH;
    earlier_attempt_must_not_count_as_running: RunningPerRequest violates SETTLES;
}

configuration! {
    /// Two transactions that each compare a key that the other writes, and a plain write.
    write_skew: TxnModel {
        requests: vec![
            Request { if_absent: Some(A), then_ops: vec![Append(B)], else_ops: vec![Append(A2)] },
            Request { if_absent: Some(B), then_ops: vec![Append(A)], else_ops: vec![Get(A2)] },
            Request::new(&[Append(A)]),
        ],
        ..TxnModel::default()
    },
    states_min: 2_200;
    prepare_must_check_locks: PrepareIgnoresLocks violates NO_CONFLICTING_INTENTS;
    writes_must_check_locks: WritesIgnoreLocks violates REPLIES_MATCH;
    read_keys_must_be_locked: NoSharedLocks violates REPLIES_MATCH;
}

configuration! {
    /// A transaction that writes nothing but takes locks, while a client writes its keys in order.
    read_with_locks: requests(&[&[Get(A), Get(B)], &[Append(A), Append(B)]]),
    states_min: 870;
    read_only_commit_must_check_epoch: ReadOnlyCommitIgnoresEpoch violates REPLIES_MATCH;
}

configuration! {
    /// The participant moves to another group and back.
    participant_moves: TxnModel {
        moving_shard: 0,
        moves: 2,
        late_prepares: 1,
        ..requests(&[&[Append(A), Append(B)]])
    },
    states_min: 750;
    sealed_shard_must_refuse_finish: SealedShardAnswersFinish violates DECISION_OUTLIVES_INTENTS;
    pulling_shard_must_refuse_finish: PullingShardAnswersFinish violates DECISION_OUTLIVES_INTENTS;
    intents_must_move: IntentsNotMoved violates ATOMIC;
    prepare_number_must_move: PrepareNumberNotMoved violates UNLOCKED_KEYS_MATCH;
    source_must_drop_intents: SourceKeepsIntents violates UNLOCKED_KEYS_MATCH;
}

configuration! {
    /// The primary moves to another group and back, while the client retries.
    primary_moves: TxnModel {
        moving_shard: 1,
        moves: 2,
        has_retry: true,
        ..requests(&[&[Append(A), Append(B)]])
    },
    states_min: 6_600;
    sealed_shard_must_refuse_inquire: SealedShardAnswersInquire violates ATOMIC;
    pulling_shard_must_refuse_inquire: PullingShardAnswersInquire violates ATOMIC;
    decisions_must_move: DecisionsNotMoved violates ATOMIC;
    epoch_must_move: EpochNotMoved violates ATOMIC;
}

configuration! {
    /// A shard leaves the primary's group and returns, so the client's tries take one phase or two.
    inline_shard_moves: TxnModel {
        groups: Some([0, 0, 2]),
        moving_shard: 0,
        moves: 2,
        has_retry: true,
        ..create(&[Append(A), Append(B)])
    },
    states_min: 5_600;
    commit_must_serve_inline_shards: CommitAcceptsMovedShard violates UNLOCKED_KEYS_MATCH;
    commit_must_skip_voted_shards: CommitAppliesVotedShard violates UNLOCKED_KEYS_MATCH;
    write_in_one_group_must_check_session: CommitIgnoresSession violates COMMITS_ONCE;
}

configuration! {
    /// One of a group's two participants moves to the primary's group and back.
    group_splits: TxnModel {
        groups: Some([0, 0, 2]),
        moving_shard: 1,
        target_group: Some(2),
        moves: 2,
        late_prepares: 1,
        ..requests(&[&[Append(A), Append(B), Append(C)]])
    },
    states_min: 6_000;
    prepare_must_serve_all_shards: PrepareAcceptsMovedShard violates ATOMIC;
    finish_must_serve_all_shards: FinishConfirmsMovedShard violates DECISION_OUTLIVES_INTENTS;
}

configuration! {
    /// A write within a group of two shards, and two transactions that lock keys in it.
    locks_in_group: TxnModel {
        groups: Some([0, 0, 2]),
        ..requests(&[&[Append(A), Append(B), Append(C)], &[Append(B), Append(C)], &[Append(A), Append(B2)]])
    },
    states_min: 8_800;
    prepare_must_check_all_locks: PrepareChecksFirstShardLocks violates NO_CONFLICTING_INTENTS;
    commit_must_check_all_locks: CommitChecksPrimaryLocks violates REPLIES_MATCH;
}

configuration! {
    /// A read of two shards of a group, of which one leaves, while a transaction writes to that one.
    read_of_group: TxnModel {
        groups: Some([0, 0, 2]),
        moving_shard: 0,
        moves: 1,
        ..read_during(&[&[Append(A), Append(C)]])
    },
    states_min: 1_200;
    read_must_serve_all_shards: GroupReadAcceptsMovedShard violates REPLIES_MATCH;
    read_must_check_all_locks: GroupReadChecksPrimaryLocks violates REPLIES_MATCH;
}

configuration! {
    /// A key of an inline shard expires, and both groups are frozen.
    inline_expiry_and_freeze: TxnModel {
        groups: Some([2, 1, 2]),
        expiring: vec![A],
        expiring_shard: Some(0),
        freezes: true,
        ..requests(&[&[Append(A), Append(B), Append(C)]])
    },
    states_min: 400;
    inline_shard_must_use_own_time: InlineShardAtPrimaryTime violates REPLIES_MATCH;
}

configuration! {
    /// Three groups are frozen in any order during a transaction.
    freeze: TxnModel { freezes: true, ..requests(&[&[Append(A), Append(B), Append(C)]]) },
    states_min: 950;
    proof_must_wait_for_intents: ProofIgnoresIntents violates CONSISTENT_CUT;
    frozen_group_must_refuse_prepare: FreezeAllowsPrepare violates CONSISTENT_CUT;
    frozen_group_must_refuse_commit: FreezeAllowsCommit violates CONSISTENT_CUT;
    frozen_group_must_apply_inquire: FreezeRefusesInquire violates SETTLES;
    frozen_group_must_apply_finish: FreezeRefusesFinish violates SETTLES;
    frozen_group_must_keep_recovering: FreezeStopsRecovery violates SETTLES;
}

configuration! {
    /// A transaction reads one expiring key and appends to another, while a client writes its primary key.
    expiry: TxnModel {
        expiring: vec![A, A2],
        expiring_shard: Some(0),
        read: Some(Read::Get(A)),
        ..requests(&[&[Get(A), Append(A2), Get(B)], &[Append(B)]])
    },
    states_min: 340;
    expiring_keys_must_be_locked_exclusively: ExpiringKeysShared violates REPLIES_MATCH;
    expire_must_skip_locked_keys: ExpireIgnoresLocks violates UNLOCKED_KEYS_MATCH;
    finish_must_run_at_intent_time: FinishAtShardTime violates UNLOCKED_KEYS_MATCH;
}

configuration! {
    /// A get of an expiring key that two transactions lock one after the other.
    get: TxnModel {
        expiring: vec![A],
        expiring_shard: Some(0),
        is_sequential: true,
        read: Some(Read::Get(A)),
        ..requests(&[&[Append(A), Append(B)], &[Append(A), Append(B)]])
    },
    states_min: 3_000;
    get_must_wait_for_lock: ReadsIgnoreLocks violates REPLIES_MATCH;
    get_must_wait_for_key_without_row: ReadsIgnoreLocksWithoutRows violates REPLIES_MATCH;
    miss_must_exclude_reserved_versions: MissIncludesReservedVersions violates REPLIES_MATCH;
    get_must_read_at_time_of_later_intent: LaterIntentReadAtShardTime violates REPLIES_MATCH;
}

configuration! {
    /// A scan of a shard in which one transaction changes the first key and another creates the second.
    scan: TxnModel {
        present: vec![A],
        read: Some(Read::Scan(0)),
        ..requests(&[&[Append(A), Append(B)], &[Append(A2), Append(B)]])
    },
    states_min: 4_800;
    prepare_must_reserve_versions: PrepareReservesNoVersions violates VERSIONS_DIFFER;
    page_must_end_at_lock: ReadsIgnoreLocks violates REPLIES_MATCH;
    page_must_end_at_lock_without_row: ReadsIgnoreLocksWithoutRows violates REPLIES_MATCH;
    page_must_end_at_later_lock: ScanIgnoresAllLaterIntents violates REPLIES_MATCH;
}

configuration! {
    /// A read of two names while transactions rename a key from one to the other and back.
    read_during_renames: read_during(&[&[Delete(B), Append(A)], &[Delete(A), Append(B)]]),
    states_min: 2_100;
    read_must_validate: ReadSkipsValidation violates REPLIES_MATCH;
    second_round_must_check_locks: SecondRoundIgnoresLocks violates REPLIES_MATCH;
    missing_key_must_have_stayed_absent: ValidationUsesAbsent violates REPLIES_MATCH;
    delete_must_raise_removed: DeleteKeepsRemoved violates REPLIES_MATCH;
}

configuration! {
    /// A read of two keys while plain writes create and remove them, one expires, and its shard moves.
    read_during_expiry_and_move: TxnModel {
        expiring_shard: Some(0),
        moving_shard: 0,
        moves: 1,
        ..read_during(&[&[PutWithTtl(A)], &[Delete(B)], &[Append(B)]])
    },
    states_min: 3_400;
    expired_row_must_fail_validation: AbsentSinceIgnoresExpiredRow violates REPLIES_MATCH;
    expire_must_raise_removed: ExpireKeepsRemoved violates REPLIES_MATCH;
    removed_must_move: RemovedNotMoved violates REPLIES_MATCH;
}

configuration! {
    /// A read of two keys while a transaction reads one, which expires, and writes the other.
    read_of_locked_expiring_key: TxnModel {
        expiring: vec![A],
        expiring_shard: Some(0),
        ..read_during(&[&[Get(A), Append(B)]])
    },
    states_min: 1_400;
    first_round_must_check_locks: FirstRoundIgnoresLocks violates REPLIES_MATCH;
}

configuration! {
    /// Two attempts prepare the same keys in parallel.
    parallel_attempts: requests(&[&[Append(A), Append(B), Append(C)], &[Append(A), Append(B), Append(C)]]),
    states_min: 14_500;
    parallel_attempt_must_time_out: ParallelAttemptWaits violates SETTLES;
}

configuration! {
    /// Two attempts prepare the same keys in order.
    ordered_attempts: TxnModel {
        ordered_attempts: vec![0, 1],
        ..requests(&[&[Append(A), Append(B), Append(C)], &[Append(A), Append(B), Append(C)]])
    },
    states_min: 2_000;
    participants_must_ascend: SecondAttemptDescends violates SETTLES;
}

configuration! {
    /// Two ordered attempts wait in lock queues, and votes may be lost. The second has its primary in the
    /// lowest group, where the first needs an intent.
    lock_queues: TxnModel {
        groups: Some([1, 0, 1]),
        ordered_attempts: vec![0, 1],
        has_lock_queues: true,
        ..requests(&[&[Append(A), Append(B), Append(C)], &[Append(A), Append(B)]])
    },
    states_min: 2_300;
    primary_group_must_keep_its_place: PrimaryGroupGoesLast violates SETTLES;
    ticket_must_wait_for_intents: TicketIgnoresIntents violates SETTLES;
    ticket_must_last_until_commit: TicketEndsBeforeCommit violates SETTLES;
    repeated_prepare_must_skip_queue: RepeatedPrepareQueues violates SETTLES;
}

configuration! {
    /// A move reverses the order in which two attempts lock their common keys.
    move_changes_order: TxnModel {
        ordered_attempts: vec![0, 1],
        moving_shard: 0,
        target_group: Some(2),
        moves: 1,
        ..requests(&[&[Append(A), Append(B), Append(C)], &[Append(A), Append(B)]])
    },
    states_min: 19_000;
    ordered_attempt_must_time_out: OrderedAttemptWaits violates SETTLES;
}
