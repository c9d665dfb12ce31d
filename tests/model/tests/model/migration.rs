//! The record of a cloud migration: worlds that must hold, and mutations that must be caught by the property named.

use std::collections::BTreeSet;

use flotilla_cloud_migration::FreezeUntil;
use flotilla_model::migration::{Migration, Mutation};
use stateright::{Checker, HasDiscoveries, Model};

/// Explores everything within the bounds: no property is broken, and the fewest states expected were seen.
fn holds(model: Migration, states_min: usize) {
    let checker = model.checker().threads(2).spawn_bfs().join();
    println!("{} states, at most {} deep", checker.unique_state_count(), checker.max_depth());
    checker.assert_properties();
    assert!(checker.unique_state_count() >= states_min, "only {} states", checker.unique_state_count());
}

/// Explores with guards taken out until the property named is seen broken.
fn catches(mutations: &[Mutation], property: &'static str, model: Migration) {
    let broken = HasDiscoveries::AnyOf(BTreeSet::from([property]));
    let model = Migration { mutations: mutations.to_vec(), ..model };
    // Depth first: some breaches need a migration that goes all the way.
    let checker = model.checker().finish_when(broken).spawn_dfs().join();
    let path =
        checker.discovery(property).unwrap_or_else(|| panic!("{mutations:?} did not break \"{property}\""));
    println!("{mutations:?} breaks \"{property}\" ({} states)", checker.unique_state_count());
    path.into_actions().iter().for_each(|step| println!("  {step:?}"));
}

/// Explores with a guard taken out behind which there is another one: nothing breaks.
fn redundant_guard(mutation: Mutation, model: Migration) {
    let checker = Migration { mutations: vec![mutation], ..model }.checker().threads(2).spawn_bfs().join();
    println!("{mutation:?}: {} states", checker.unique_state_count());
    checker.assert_properties();
}

/// One job, one owner, nobody cancels, freezes last.
fn undisturbed() -> Migration {
    Migration {
        jobs: 1,
        epochs: 1,
        writes: 0,
        cancels: false,
        fails: false,
        lapses: false,
        readers: 1,
        until: FreezeUntil::Dumped,
        mutations: Vec::new(),
    }
}

mod worlds {
    use super::*;

    #[test]
    fn one_owner_and_busy_groups() {
        holds(Migration { writes: 1, ..undisturbed() }, 3_700);
    }

    #[test]
    fn cancelled_at_any_moment() {
        holds(Migration { cancels: true, fails: true, ..undisturbed() }, 5_300);
    }

    #[test]
    fn freezes_lapse() {
        holds(Migration { lapses: true, ..undisturbed() }, 2_200);
    }

    #[test]
    fn thawed_once_pinned_and_pins_are_lost() {
        holds(Migration { readers: 2, until: FreezeUntil::Pinned, ..undisturbed() }, 17_800);
    }

    #[test]
    fn owners_crash_and_are_replaced() {
        holds(Migration { epochs: 2, cancels: true, ..undisturbed() }, 22_500);
    }

    #[test]
    fn one_after_the_other() {
        holds(Migration { jobs: 2, ..undisturbed() }, 6_400);
    }
}

/// Larger bounds of the same worlds.
mod long {
    use super::*;

    #[test]
    #[ignore = "long: run by make test-long"]
    fn freezes_lapse_while_clients_write() {
        holds(Migration { writes: 1, lapses: true, ..undisturbed() }, 55_000);
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn thawed_once_pinned_while_clients_write_and_freezes_lapse() {
        holds(Migration { writes: 1, until: FreezeUntil::Pinned, lapses: true, ..undisturbed() }, 110_000);
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn everything_at_once() {
        holds(Migration { epochs: 2, cancels: true, lapses: true, ..undisturbed() }, 38_000);
    }
}

mod mutations {
    use flotilla_model::migration::properties::*;

    use super::*;

    fn replaced() -> Migration {
        Migration { epochs: 2, ..undisturbed() }
    }

    fn cancelled() -> Migration {
        Migration { cancels: true, ..undisturbed() }
    }

    fn busy() -> Migration {
        Migration { writes: 1, ..undisturbed() }
    }

    fn lapsing() -> Migration {
        Migration { lapses: true, ..busy() }
    }

    #[test]
    fn a_terminal_state_is_overwritten() {
        catches(&[Mutation::TerminalOverwritten], TERMINAL_STAYS, Migration { fails: true, ..cancelled() });
    }

    #[test]
    fn the_freeze_is_checked_at_the_edge_only() {
        catches(&[Mutation::FreezeAtTheEdge], READ_ONLY, busy());
    }

    #[test]
    fn a_step_does_not_compare_the_state() {
        catches(&[Mutation::StateNotCompared], FORWARD, undisturbed());
    }

    #[test]
    fn a_late_freeze_sticks() {
        catches(&[Mutation::FreezeWithoutMark], NOBODY_LEFT_FROZEN, cancelled());
    }

    #[test]
    fn a_late_freeze_outlives_its_thaw() {
        catches(&[Mutation::FreezeWithoutMark], THAW_STAYS, cancelled());
    }

    #[test]
    fn a_thaw_ends_what_another_job_holds() {
        catches(&[Mutation::ThawEndsAll], OWN_THAW, Migration { jobs: 2, ..cancelled() });
    }

    #[test]
    fn a_stale_owner_is_not_fenced() {
        catches(&[Mutation::EpochNotCompared], ONE_OWNER, replaced());
    }

    #[test]
    fn two_begin_at_once() {
        catches(&[Mutation::TwoAtOnce], ONE_AT_A_TIME, Migration { jobs: 2, ..undisturbed() });
    }

    #[test]
    fn a_group_is_pinned_as_it_is() {
        catches(&[Mutation::PinUnchecked, Mutation::ProofNotAwaited], FROZEN_UNTIL_PINNED, lapsing());
    }

    #[test]
    fn a_group_is_pinned_as_it_is_and_the_cut_is_torn() {
        catches(&[Mutation::PinUnchecked, Mutation::ProofNotAwaited], ONE_CUT, lapsing());
    }

    #[test]
    fn a_file_is_made_after_the_thaw() {
        let until = FreezeUntil::Pinned;
        catches(&[Mutation::DumpsLate], ONE_CUT, Migration { until, ..busy() });
    }

    #[test]
    fn the_dump_does_not_wait_for_the_barrier() {
        let unchecked = [Mutation::BarrierNotAwaited, Mutation::PinUnchecked, Mutation::ProofNotAwaited];
        catches(&unchecked, FROZEN_UNTIL_PINNED, undisturbed());
    }

    #[test]
    fn a_manifest_outlives_its_objects() {
        catches(&[Mutation::ManifestStays], WHOLE, cancelled());
    }

    #[test]
    fn an_error_forgets_to_thaw() {
        let fails = Migration { fails: true, ..undisturbed() };
        catches(&[Mutation::ErrorForgetsThaw], NOBODY_LEFT_FROZEN, fails);
    }

    #[test]
    fn a_cancellation_forgets_to_thaw() {
        catches(&[Mutation::CancelForgetsThaw], NOBODY_LEFT_FROZEN, cancelled());
    }

    #[test]
    fn a_thaw_is_ticked_off_when_it_is_sent() {
        catches(&[Mutation::ThawTickedOffEarly], NOBODY_LEFT_FROZEN, undisturbed());
    }

    #[test]
    fn a_dead_owners_compensations_are_nobodys() {
        catches(&[Mutation::TerminalIsNotClaimed], ENDS, replaced());
    }
}

/// Guards behind which there is another one: without either alone nothing breaks, without both something does (above).
mod redundant_guards {
    use super::*;

    fn lapsing() -> Migration {
        Migration { lapses: true, ..undisturbed() }
    }

    #[test]
    fn what_is_pinned_is_checked_and_then_proven() {
        redundant_guard(Mutation::ProofNotAwaited, lapsing());
    }

    #[test]
    #[ignore = "long: run by make test-long"]
    fn what_is_pinned_is_checked_and_then_proven_while_clients_write() {
        redundant_guard(Mutation::ProofNotAwaited, Migration { writes: 1, ..lapsing() });
    }

    #[test]
    fn the_barrier_stands_before_pins_that_are_checked() {
        redundant_guard(Mutation::BarrierNotAwaited, lapsing());
    }
}
