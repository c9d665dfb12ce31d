//! The properties of shard moves.

use std::rc::Rc;

use flotilla_shardkv::Action;
use flotilla_shardkv::api::{ShardPhase, TransferPhase};

use super::group::Group;
use super::steps::MoveStep;
use super::{KEYS, MoveModel, MoveState};
use crate::search::{Model, Property, hash_of};

pub fn all(model: &MoveModel) -> Vec<Property<MoveModel>> {
    let mut all = vec![
        Property::always("at most one group serves the shard", |_, state: &MoveState| {
            state.groups.iter().filter(|group| group.served.is_some()).count() <= 1
        }),
        Property::always("no write is lost or repeated", |_, state: &MoveState| {
            let expected = KEYS.map(|key| state.reference.get(key));
            state.groups.iter().flat_map(|group| &group.served).all(|served| *served == expected)
        }),
        Property::always("every write and retry gets the right reply", |_, state: &MoveState| {
            !state.has_wrong_reply
        }),
        Property::always("every move can finish", |model, state| {
            is_settled(model, state) || can_make_progress(model, state)
        }),
        Property::sometimes("the delta phase copies a write", |_, state: &MoveState| {
            any_action(state, |action| {
                matches!(action, Action::Pull { cursor, .. }
                    if cursor.phase() == TransferPhase::Delta && cursor.counter > 0)
            })
        }),
    ];
    if model.owners.windows(3).any(|owners| owners[0] == owners[2]) {
        all.push(Property::sometimes("a move is rolled back", |_, state: &MoveState| {
            any_action(state, |action| {
                let Action::Pull { config, from, .. } = action else { return false };
                let source = state.group(*from);
                source.phase() == ShardPhase::Serving && source.replica.kv.config() > *config
            })
        }));
    }
    all
}

fn any_action(state: &MoveState, predicate: impl Fn(&Action) -> bool) -> bool {
    state.groups.iter().flat_map(|group| &group.actions).any(predicate)
}

/// Returns whether all groups have the last config, its owner serves, and the others have deleted the shard.
fn is_settled(model: &MoveModel, state: &MoveState) -> bool {
    let is_settled = |group: &Rc<Group>| {
        let is_owner = model.owners.last() == Some(&group.gid().get());
        let phase = if is_owner { ShardPhase::Serving } else { ShardPhase::Absent };
        let is_idle = matches!(group.actions[..], [Action::FetchConfig { .. }]);
        group.phase() == phase && is_idle && group.replica.kv.config().get() == model.owners.len() as u64
    };
    state.groups.iter().all(is_settled)
}

/// Returns whether a request that a leader keeps retrying changes the state. Delayed messages do not count,
/// because they may be lost.
fn can_make_progress(model: &MoveModel, state: &MoveState) -> bool {
    let deliver = |request| model.next_state(state, &MoveStep::Deliver(request));
    state.current_requests().filter_map(deliver).any(|next| hash_of(&next) != hash_of(state))
}
