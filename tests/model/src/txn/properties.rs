//! The properties of the transaction model. Mutation tests use the constants to name the property that must
//! fail.

use stateright::Property;

use super::request::{Read, conflict};
use super::state::{Intent, IntentRef, Shard};
use super::{SHARD_KEYS, TxnModel, TxnState};

/// At most one attempt of a request that can write commits.
pub const COMMITS_ONCE: &str = "commits once";
/// Each participant of a committed attempt has applied its branch once, or still holds the intent that voted.
/// No participant applies any other attempt.
pub const ATOMIC: &str = "atomic";
/// Every key without an exclusive lock equals the ideal store.
pub const UNLOCKED_KEYS_MATCH: &str = "unlocked keys match";
/// Every reply equals the ideal store at some moment of its call. For a commit, that is the commit point.
pub const REPLIES_MATCH: &str = "replies match";
/// No two rows of a shard have the same version.
pub const VERSIONS_DIFFER: &str = "versions differ";
/// No intent can write a key that another one uses.
pub const NO_CONFLICTING_INTENTS: &str = "no conflicting intents";
/// The primary keeps a decision for as long as an intent that it lists is open.
pub const DECISION_OUTLIVES_INTENTS: &str = "decision outlives intents";
/// Once every group has given a freeze proof, the checkpoints taken at those moments equal the ideal store.
pub const CONSISTENT_CUT: &str = "consistent cut";
/// With fair retries, no running attempt, intent, decision or ticket remains.
pub const SETTLES: &str = "settles";
/// Coverage: all requests commit, all moves finish, and nothing remains.
pub const ALL_COMMITTED: &str = "all committed";
/// Coverage: a duplicate `Prepare` creates an intent while its attempt's decision exists.
pub const LATE_PREPARE: &str = "late prepare";
/// Coverage: the second attempt of a request commits.
pub const RETRY_COMMITTED: &str = "retry committed";
/// Coverage: a `Prepare` waits in a lock queue.
pub const QUEUED: &str = "queued";
/// Coverage: the checkpoints of all groups hold a committed transaction.
pub const CUT_AFTER_COMMIT: &str = "cut after commit";
/// Coverage: a get or a scan waits for a lock.
pub const READ_WAITED: &str = "read waited";
/// Coverage: a read validates a key although the ideal store has changed since the read began.
pub const VALIDATED_DURING_WRITES: &str = "validated during writes";

/// Returns the properties that apply within the bounds of `model`.
pub fn all(model: &TxnModel) -> Vec<Property<TxnModel>> {
    let mut all = vec![
        Property::always(COMMITS_ONCE, |_, state: &TxnState| !state.oracle.committed_twice),
        Property::always(ATOMIC, is_atomic),
        Property::always(UNLOCKED_KEYS_MATCH, unlocked_keys_match),
        Property::always(REPLIES_MATCH, |_, state: &TxnState| !state.oracle.wrong_reply),
        Property::always(VERSIONS_DIFFER, |_, state: &TxnState| {
            state
                .shards
                .iter()
                .all(|shard| !matches!(shard.rows, [Some(a), Some(b)] if a.version == b.version))
        }),
        Property::always(NO_CONFLICTING_INTENTS, has_no_conflicting_intents),
        Property::always(DECISION_OUTLIVES_INTENTS, decisions_outlive_intents),
        Property::always(CONSISTENT_CUT, |model: &TxnModel, state: &TxnState| {
            let oracle = &state.oracle;
            !has_cut(model, state)
                || model.shards().all(|id| oracle.checkpoints[id] == Some(oracle.store[id]))
        }),
        Property::always(SETTLES, |model: &TxnModel, state: &TxnState| {
            state.is_settled() || model.can_make_progress(state)
        }),
    ];
    let mut cover = |applies: bool, name, condition: fn(&TxnModel, &TxnState) -> bool| {
        all.extend(applies.then(|| Property::sometimes(name, condition)));
    };
    cover(true, ALL_COMMITTED, |model, state| {
        state.oracle.outcomes[..model.requests.len()].iter().all(Option::is_some)
            && state.other_copy.is_none()
            && state.is_settled()
    });
    cover(model.late_prepares > 0, LATE_PREPARE, |model, state| {
        intents(state).any(|Intent { id, .. }| {
            let decision = state.shards[model.primary(id.attempt)].decisions[id.attempt];
            decision.is_some() && !is_listed(state, *id)
        })
    });
    cover(model.has_retry, RETRY_COMMITTED, |model, state| {
        state.oracle.decisions[model.requests.len()].is_some()
    });
    cover(model.has_lock_queues, QUEUED, |_, state| {
        state.tickets.iter().any(|ticket| !state.is_for_commit(*ticket))
    });
    cover(model.freezes, CUT_AFTER_COMMIT, |model, state| {
        has_cut(model, state) && state.oracle.outcomes[0].is_some()
    });
    let reads_page = matches!(model.read, Some(Read::Get(_) | Read::Scan(_)));
    cover(reads_page, READ_WAITED, |_, state| state.reader.waited_for.is_some());
    cover(
        matches!(model.read, Some(Read::Txn(_))),
        VALIDATED_DURING_WRITES,
        |_, TxnState { reader, .. }| {
            reader.moments.len() > 1 && reader.observations.iter().flatten().any(|seen| seen.is_validated)
        },
    );
    all
}

fn intents(state: &TxnState) -> impl Iterator<Item = &Intent> {
    state.shards.iter().flat_map(|shard| &shard.intents)
}

/// Returns whether the intent's attempt has committed with this intent's vote.
fn is_listed(state: &TxnState, id: IntentRef) -> bool {
    state.oracle.decisions[id.attempt].is_some_and(|decision| decision.numbers[id.shard] == Some(id.number))
}

fn has_cut(model: &TxnModel, state: &TxnState) -> bool {
    model.freezes && model.shards().all(|shard| state.oracle.checkpoints[shard].is_some())
}

fn is_atomic(model: &TxnModel, state: &TxnState) -> bool {
    let is_consistent = |attempt: usize, shard: usize, applied| {
        let decision = state.oracle.decisions[attempt];
        let Some(number) = decision.and_then(|decision| decision.numbers[shard]) else {
            return Option::is_none(&applied);
        };
        let is_open = state.shards[shard].has_intent(IntentRef { attempt, shard, number });
        applied == decision.map(|decision| decision.verdict).filter(|_| !is_open)
    };
    !state.oracle.applied_twice
        && model.attempts().all(|attempt| {
            let mut applied = state.oracle.applied[attempt].into_iter().enumerate();
            applied.all(|(shard, applied)| is_consistent(attempt, shard, applied))
        })
}

fn unlocked_keys_match(_: &TxnModel, state: &TxnState) -> bool {
    state.shards.iter().zip(state.oracle.store).all(|(shard, ideal)| {
        let values = shard.values();
        (0..SHARD_KEYS).all(|index| values[index] == ideal[index] || shard.exclusive_lock(index).is_some())
    })
}

fn has_no_conflicting_intents(model: &TxnModel, state: &TxnState) -> bool {
    let access = |intent: &Intent| model.request(intent.id.attempt).access(intent.id.shard);
    state.shards.iter().all(|Shard { intents, .. }| {
        (1..intents.len())
            .all(|n| intents[..n].iter().all(|earlier| !conflict(access(earlier), access(&intents[n]))))
    })
}

fn decisions_outlive_intents(model: &TxnModel, state: &TxnState) -> bool {
    let has_decision =
        |id: IntentRef| state.shards[model.primary(id.attempt)].decisions[id.attempt].is_some();
    intents(state).all(|intent| !is_listed(state, intent.id) || has_decision(intent.id))
}
