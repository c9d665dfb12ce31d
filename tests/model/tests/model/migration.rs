//! The cloud migration model: bounds within which all properties hold, and mutations that must violate one.

use flotilla_cloud_migration::FreezeUntil;
use flotilla_model::migration::{MigrationModel, MigrationMutation};
use flotilla_model::search::find_violation;

use crate::assert_holds;

/// Asserts that `mutations` together violate `property`, and prints the counterexample.
fn assert_violates(mutations: &[MigrationMutation], property: &'static str, model: MigrationModel) {
    let model = MigrationModel { mutations: mutations.to_vec(), ..model };
    let violation = find_violation(&model, property);
    let violation = violation.unwrap_or_else(|| panic!("{mutations:?} did not violate \"{property}\""));
    println!("{violation}");
}

/// Asserts that all properties still hold with `mutation`, because another guard covers the removed one.
fn assert_guard_redundant(mutation: MigrationMutation, model: MigrationModel) {
    assert_holds(MigrationModel { mutations: vec![mutation], ..model }, 1);
}

/// Returns the smallest bounds: one job, one owner, no writes and no faults.
fn baseline() -> MigrationModel {
    MigrationModel {
        jobs: 1,
        epochs: 1,
        writes: 0,
        allow_cancel: false,
        allow_failure: false,
        allow_lease_expiry: false,
        first_group_replicas: 1,
        freeze_until: FreezeUntil::Dumped,
        mutations: Vec::new(),
    }
}

mod scenarios {
    use super::*;

    #[test]
    fn single_owner_with_writes_holds() {
        assert_holds(MigrationModel { writes: 1, ..baseline() }, 3_700);
    }

    #[test]
    fn cancel_or_failure_at_any_step_holds() {
        assert_holds(MigrationModel { allow_cancel: true, allow_failure: true, ..baseline() }, 5_300);
    }

    #[test]
    fn freeze_lease_expiry_holds() {
        assert_holds(MigrationModel { allow_lease_expiry: true, ..baseline() }, 2_200);
    }

    #[test]
    fn early_thaw_with_lost_checkpoints_holds() {
        assert_holds(
            MigrationModel { first_group_replicas: 2, freeze_until: FreezeUntil::Pinned, ..baseline() },
            17_800,
        );
    }

    #[test]
    fn owner_takeover_holds() {
        assert_holds(MigrationModel { epochs: 2, allow_cancel: true, ..baseline() }, 22_500);
    }

    #[test]
    fn two_sequential_jobs_hold() {
        assert_holds(MigrationModel { jobs: 2, ..baseline() }, 6_400);
    }
}

/// The same scenarios with larger bounds.
mod long {
    use super::*;

    #[test]
    #[ignore = "long: run by make test-long"]
    fn freeze_lease_expiry_with_writes_holds() {
        assert_holds(MigrationModel { writes: 1, allow_lease_expiry: true, ..baseline() }, 55_000);
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn early_thaw_with_writes_and_lease_expiry_holds() {
        assert_holds(
            MigrationModel {
                writes: 1,
                freeze_until: FreezeUntil::Pinned,
                allow_lease_expiry: true,
                ..baseline()
            },
            110_000,
        );
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn takeover_with_cancel_and_lease_expiry_holds() {
        assert_holds(
            MigrationModel { epochs: 2, allow_cancel: true, allow_lease_expiry: true, ..baseline() },
            38_000,
        );
    }
}

mod mutations {
    use flotilla_model::migration::properties::*;

    use super::*;

    fn with_takeover() -> MigrationModel {
        MigrationModel { epochs: 2, ..baseline() }
    }

    fn with_cancel() -> MigrationModel {
        MigrationModel { allow_cancel: true, ..baseline() }
    }

    fn with_writes() -> MigrationModel {
        MigrationModel { writes: 1, ..baseline() }
    }

    fn with_lease_expiry() -> MigrationModel {
        MigrationModel { allow_lease_expiry: true, ..with_writes() }
    }

    #[test]
    fn overwritten_terminal_state_is_detected() {
        assert_violates(
            &[MigrationMutation::TerminalOverwritten],
            TERMINAL_STATE_IS_FINAL,
            MigrationModel { allow_failure: true, ..with_cancel() },
        );
    }

    #[test]
    fn freeze_check_only_at_admission_allows_writes() {
        assert_violates(&[MigrationMutation::FreezeCheckedAtAdmission], FROZEN_IS_READ_ONLY, with_writes());
    }

    #[test]
    fn step_without_state_check_regresses_state() {
        assert_violates(&[MigrationMutation::StateNotCompared], MONOTONIC_STATE, baseline());
    }

    #[test]
    fn unrecorded_thaw_leaves_group_frozen() {
        assert_violates(&[MigrationMutation::ThawNotRecorded], NO_GROUP_LEFT_FROZEN, with_cancel());
    }

    #[test]
    fn unrecorded_thaw_allows_late_freeze() {
        assert_violates(&[MigrationMutation::ThawNotRecorded], NO_FREEZE_AFTER_THAW, with_cancel());
    }

    #[test]
    fn thaw_of_other_jobs_freeze_is_detected() {
        assert_violates(
            &[MigrationMutation::ThawEndsAll],
            THAW_ENDS_ONLY_OWN_FREEZE,
            MigrationModel { jobs: 2, ..with_cancel() },
        );
    }

    #[test]
    fn missing_epoch_check_allows_stale_owner() {
        assert_violates(&[MigrationMutation::EpochNotCompared], SINGLE_OWNER, with_takeover());
    }

    #[test]
    fn concurrent_jobs_are_detected() {
        assert_violates(
            &[MigrationMutation::ConcurrentJobs],
            SINGLE_ACTIVE_JOB,
            MigrationModel { jobs: 2, ..baseline() },
        );
    }

    #[test]
    fn checkpoint_of_unfrozen_group_is_detected() {
        assert_violates(
            &[MigrationMutation::CheckpointUnchecked, MigrationMutation::FreezeNotVerified],
            FROZEN_UNTIL_CHECKPOINT,
            with_lease_expiry(),
        );
    }

    #[test]
    fn checkpoint_of_unfrozen_group_breaks_consistent_cut() {
        assert_violates(
            &[MigrationMutation::CheckpointUnchecked, MigrationMutation::FreezeNotVerified],
            CONSISTENT_CUT,
            with_lease_expiry(),
        );
    }

    #[test]
    fn dumping_live_state_breaks_consistent_cut() {
        let freeze_until = FreezeUntil::Pinned;
        assert_violates(
            &[MigrationMutation::DumpReadsLiveState],
            CONSISTENT_CUT,
            MigrationModel { freeze_until, ..with_writes() },
        );
    }

    #[test]
    fn dump_before_freeze_barrier_is_detected() {
        let unchecked = [
            MigrationMutation::BarrierNotAwaited,
            MigrationMutation::CheckpointUnchecked,
            MigrationMutation::FreezeNotVerified,
        ];
        assert_violates(&unchecked, FROZEN_UNTIL_CHECKPOINT, baseline());
    }

    #[test]
    fn manifest_without_objects_is_detected() {
        assert_violates(&[MigrationMutation::ManifestNotDeleted], MANIFEST_OBJECTS_EXIST, with_cancel());
    }

    #[test]
    fn error_without_thaw_leaves_group_frozen() {
        let failing = MigrationModel { allow_failure: true, ..baseline() };
        assert_violates(&[MigrationMutation::ErrorForgetsThaw], NO_GROUP_LEFT_FROZEN, failing);
    }

    #[test]
    fn cancel_without_thaw_leaves_group_frozen() {
        assert_violates(&[MigrationMutation::CancelForgetsThaw], NO_GROUP_LEFT_FROZEN, with_cancel());
    }

    #[test]
    fn unacknowledged_thaw_leaves_group_frozen() {
        assert_violates(&[MigrationMutation::ThawCompletedWithoutAck], NO_GROUP_LEFT_FROZEN, baseline());
    }

    #[test]
    fn unclaimed_compensations_never_finish() {
        assert_violates(&[MigrationMutation::TerminalJobNotClaimed], JOB_TERMINATES, with_takeover());
    }
}

/// Guards that are safe to remove on their own, because a worker checks the freeze again when it takes a
/// checkpoint. The `mutations` tests show that a property fails once that check is removed too.
mod redundant_guards {
    use super::*;

    fn with_lease_expiry() -> MigrationModel {
        MigrationModel { allow_lease_expiry: true, ..baseline() }
    }

    #[test]
    fn freeze_verification_is_redundant() {
        assert_guard_redundant(MigrationMutation::FreezeNotVerified, with_lease_expiry());
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn freeze_verification_is_redundant_with_writes() {
        assert_guard_redundant(
            MigrationMutation::FreezeNotVerified,
            MigrationModel { writes: 1, ..with_lease_expiry() },
        );
    }

    #[test]
    fn freeze_barrier_is_redundant() {
        assert_guard_redundant(MigrationMutation::BarrierNotAwaited, with_lease_expiry());
    }
}
