//! The legal changes of a shard's state and of the group's row, checked whenever apply stores one.
//!
//! Apply refuses every command that would violate one, so a violation is a bug. In every build, `apply` then
//! fails, which stops the replica before it stores the change. The node's other groups keep serving.

use flotilla_types::mutants::{self, Mutant};

use crate::state::{GroupRow, Phase, Pulling, ShardState};

/// Returns the invariant that is violated if a shard's state changes from `old` to `new`, if any.
///
/// `group` says whether the group is restoring a dump. Abandoning a restore resets its shards.
pub(crate) fn shard_violation(old: &ShardState, new: &ShardState, group: &GroupRow) -> Option<&'static str> {
    // This injected bug installs chunks into a serving shard. The history checkers must be the ones to find
    // it.
    if mutants::is_injected(Mutant::InstallTwice) {
        return None;
    }
    let is_reset = group.is_restoring() && new.counter == 0;
    let is_clock_reset = new.clock.resets != old.clock.resets;
    let accepts_rows = old.is_serving() || matches!(old.phase, Some(Phase::Pulling(_)));
    let counts = |state: &ShardState| {
        [state.keys, state.bytes, state.sessions, state.idempotency_bytes, state.txn_rows]
    };
    let is_unchanged = new.counter == old.counter && (new.phase.is_none() || counts(new) == counts(old));
    first_violation([
        (is_legal_transition(old.phase.as_ref(), new.phase.as_ref()), "illegal phase transition"),
        (
            old.phase.is_none() || new.acquired_config == old.acquired_config || is_reset,
            "a present shard changed its prefix",
        ),
        (new.counter >= old.counter || is_reset, "the write counter decreased"),
        (new.removed >= old.removed || is_reset, "the highest removed version decreased"),
        (new.prepares >= old.prepares, "the prepare number decreased"),
        (new.txn_epoch >= old.txn_epoch, "the transaction epoch decreased"),
        (new.time_ms >= old.time_ms || is_clock_reset, "the replicated time decreased"),
        (new.floor_ms >= old.floor_ms || is_clock_reset, "the session floor decreased"),
        (
            new.feed.as_ref().is_none_or(|feed| {
                [feed.deleted, feed.retained(), feed.compacted, feed.mark, new.counter].is_sorted()
            }),
            "the positions of the change feed are out of order",
        ),
        (accepts_rows || is_unchanged, "an absent or sealed shard was written to"),
        (new.phase.is_some() || counts(new) == [0; 5], "an absent shard has non-zero row counts"),
    ])
}

/// Returns the invariant that is violated if the group's row changes from `old` to `new`, if any.
pub(crate) fn group_violation(old: &GroupRow, new: &GroupRow) -> Option<&'static str> {
    first_violation([
        (
            matches!(new.config.checked_sub(old.config), Some(0 | 1))
                || new.config > old.config && new.config == old.recovery,
            "the config must advance by at most one, or to that of a recovery",
        ),
        ((old.reported..=new.config).contains(&new.reported), "the reported config is out of range"),
        (new.gc_epoch >= old.gc_epoch, "the GC epoch decreased"),
        (
            new.max_thawed_id >= old.max_thawed_id && new.thaw_count >= old.thaw_count,
            "a thaw counter decreased",
        ),
        (
            old.published_restore_id == 0 || new.published_restore_id == old.published_restore_id,
            "a published restore was replaced",
        ),
    ])
}

fn first_violation<const N: usize>(invariants: [(bool, &'static str); N]) -> Option<&'static str> {
    invariants.into_iter().find(|(holds, _)| !holds).map(|(_, violation)| violation)
}

// `None` is an absent shard. The crate's documentation draws these transitions.
fn is_legal_transition(old: Option<&Phase>, new: Option<&Phase>) -> bool {
    use Phase::{BePulling, Pulling, Serving};
    match (old, new) {
        (None, None | Some(Serving(_) | Pulling(_))) => true,
        (Some(Pulling(old)), Some(Pulling(new))) => {
            new.from == old.from && copy_phase(new) >= copy_phase(old)
        }
        // The final chunk is installed, or the move is rolled back.
        (Some(Pulling(_)), Some(Serving(_)) | None) => true,
        (Some(Serving(_)), Some(Serving(_))) => true,
        (Some(Serving(_)), Some(BePulling(new))) => !new.sealed,
        (Some(BePulling(old)), Some(BePulling(new))) => {
            let is_same_move = (new.config, new.to, new.base_change) == (old.config, old.to, old.base_change);
            is_same_move && new.last_change >= old.last_change && (new.sealed || !old.sealed)
        }
        // A move can be rolled back only before the seal, and a shard can be deleted only after it.
        (Some(BePulling(old)), Some(Serving(_))) => !old.sealed,
        (Some(BePulling(old)), None) => old.sealed,
        _ => false,
    }
}

fn copy_phase(pulling: &Pulling) -> i32 {
    pulling.cursor.as_ref().map_or(0, |cursor| cursor.phase)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{BePulling, Serving};

    fn sealed_phase() -> Option<Phase> {
        Some(Phase::BePulling(BePulling { sealed: true, ..BePulling::default() }))
    }

    #[test]
    fn violation_makes_apply_fail() {
        use flotilla_types::{ConfigNum, Engine, GroupId, IndexedWriteBatch, MemEngine, StateMachine};

        let engine = MemEngine::default();
        let snapshot = engine.snapshot();
        let options = crate::Options::new(GroupId(1), ConfigNum(1), 4);
        let mut kv = crate::ShardKv::open(&options, &*snapshot).unwrap();
        let mut rows = IndexedWriteBatch::new(&*snapshot);
        assert!(kv.apply(&mut rows, crate::api::Command::default()).is_ok());
        kv.store_group(&mut rows, GroupRow { config: 7, ..GroupRow::default() });
        let error = kv.apply(&mut rows, crate::api::Command::default()).unwrap_err();
        assert!(error.to_string().contains("must advance by at most one"), "{error}");
    }

    #[test]
    fn only_the_documented_phase_transitions_are_legal() {
        let pulling = Some(Phase::Pulling(Pulling::default()));
        let unsealed = Some(Phase::BePulling(BePulling::default()));
        let phases = [None, pulling, Some(Phase::Serving(Serving {})), unsealed, sealed_phase()];
        let successors = |old: &Option<Phase>| -> String {
            let legal = phases.iter().zip("APSBX".chars());
            legal
                .filter(|(new, _)| is_legal_transition(old.as_ref(), new.as_ref()))
                .map(|(_, name)| name)
                .collect()
        };
        // Absent, Pulling, Serving, BePulling, and X for sealed.
        assert_eq!(phases.each_ref().map(successors), ["APS", "APS", "SB", "SBX", "AX"]);
    }

    #[test]
    fn regressions_and_writes_to_a_sealed_shard_are_violations() {
        let old =
            ShardState { phase: sealed_phase(), counter: 5, time_ms: 5, floor_ms: 5, ..Default::default() };
        assert_eq!(shard_violation(&old, &old, &GroupRow::default()), None);
        for new in [
            ShardState { counter: 4, ..old.clone() },
            ShardState { counter: 6, ..old.clone() },
            ShardState { time_ms: 4, ..old.clone() },
            ShardState { floor_ms: 4, ..old.clone() },
            ShardState { sessions: 1, ..old.clone() },
            ShardState { acquired_config: 1, ..old.clone() },
            ShardState { phase: None, keys: 1, ..old.clone() },
        ] {
            assert!(shard_violation(&old, &new, &GroupRow::default()).is_some(), "{new:?}");
        }
    }

    #[test]
    fn configurations_advance_by_at_most_one() {
        let row = |config| GroupRow { config, ..GroupRow::default() };
        let legal = [4, 5, 6, 7].map(|config| group_violation(&row(5), &row(config)).is_none());
        assert_eq!(legal, [false, true, true, false]);
    }
}
