//! The properties of the move model. Mutation tests use the constants to name the property that must fail.

use stateright::Property;

use super::moves::MoveModel;
use super::schedule::Gid;
use super::shard::{Cursor, Shard, ShardPhase, config_bit};
use super::state::MoveState;

/// At most one group serves a shard at any time.
pub const SINGLE_OWNER: &str = "single owner";
/// At most one group ever serves a shard under a given config number.
pub const SINGLE_OWNER_PER_CONFIG: &str = "single owner per config";
/// The serving group has every acknowledged write.
pub const NO_LOST_WRITES: &str = "no lost writes";
/// No write is applied twice, or out of its client's order.
pub const NO_DUPLICATE_WRITES: &str = "no duplicate writes";
/// The serving group has no deleted or expired data.
pub const NO_RESURRECTED_ROWS: &str = "no resurrected rows";
/// The next write's version exceeds every version returned so far, and no row's version decreases.
pub const MONOTONIC_VERSIONS: &str = "monotonic versions";
/// The source keeps its copy until the target has installed the final chunk, unless the move is aborted.
pub const SOURCE_KEPT_UNTIL_INSTALLED: &str = "source kept until installed";
/// The source stops serving only in the delta phase, never in the base phase.
pub const SEALED_ONLY_IN_DELTA_PHASE: &str = "sealed only in delta phase";
/// Following redirect hints from any `Live` group leads to the serving group, if there is one.
pub const HINTS_REACH_OWNER: &str = "hints reach owner";
/// Eventually the last config's owner serves, every live source has deleted its copy, and every client has
/// its replies.
///
/// The check is that every other state enables a step that its sender keeps retrying. The state graph is
/// acyclic, which every step asserts, so any execution in which retries eventually succeed must settle
/// (answer all requests and finish all moves).
pub const EVENTUALLY_SETTLED: &str = "eventually settled";
/// Coverage: some write is applied during a move.
pub const WRITE_DURING_MOVE: &str = "write during move";
/// Coverage: in some state a lagging replica can serve `GetShardsData`.
pub const STALE_REPLICA_REPLY: &str = "stale replica reply";

/// Returns the properties that apply to the schedule of `model`.
pub fn all(model: &MoveModel) -> Vec<Property<MoveModel>> {
    let mut all = vec![
        Property::always(SINGLE_OWNER, |m: &MoveModel, s: &MoveState| {
            shard_ids(m).all(|n| s.serving_groups(n).count() <= 1)
        }),
        Property::always(SINGLE_OWNER_PER_CONFIG, |_, s: &MoveState| {
            s.oracles.iter().all(|p| !p.has_multiple_owners())
        }),
        Property::always(NO_LOST_WRITES, |_, s| {
            serving_shards(s).all(|(n, shard)| has_every_token(s, n, shard))
        }),
        Property::always(NO_DUPLICATE_WRITES, |_, s: &MoveState| !s.oracles.iter().any(|p| p.applied_twice)),
        Property::always(NO_RESURRECTED_ROWS, |_, s| {
            serving_shards(s).all(|(n, shard)| has_no_extra_tokens(s, n, shard))
        }),
        Property::always(MONOTONIC_VERSIONS, |_, s| {
            serving_shards(s).all(|(n, shard)| has_monotonic_versions(s, n, shard))
        }),
        Property::always(SOURCE_KEPT_UNTIL_INSTALLED, |_, s: &MoveState| {
            s.all_shards().all(|(_, n, shard)| is_source_kept(s, n, shard))
        }),
        Property::always(SEALED_ONLY_IN_DELTA_PHASE, |m: &MoveModel, s: &MoveState| {
            s.all_shards().all(|(_, n, shard)| is_sealed_only_in_delta_phase(m, s, n, shard))
        }),
        Property::always(HINTS_REACH_OWNER, |m: &MoveModel, s| {
            shard_ids(m).all(|n| hints_reach_owner(m, s, n))
        }),
        Property::always(EVENTUALLY_SETTLED, |m: &MoveModel, s: &MoveState| {
            m.is_settled(s) || m.can_make_progress(s)
        }),
    ];
    if model.schedule.scripts.iter().any(|script| !script.is_empty()) {
        all.push(Property::sometimes(WRITE_DURING_MOVE, |_, s: &MoveState| {
            s.all_shards().any(|(_, _, shard)| shard.change_log.iter().any(|change_seq| *change_seq > 0))
        }));
        all.push(Property::sometimes(STALE_REPLICA_REPLY, |_, s: &MoveState| {
            s.stale_sources.iter().any(|p| !p.is_empty())
        }));
    }
    all
}

fn shard_ids(model: &MoveModel) -> std::ops::Range<usize> {
    0..model.schedule.owner_chains.len()
}

fn serving_shards(state: &MoveState) -> impl Iterator<Item = (usize, &Shard)> {
    state
        .all_shards()
        .filter(|(_, _, shard)| shard.is_serving())
        .map(|(_, shard_id, shard)| (shard_id, shard))
}

fn has_every_token(state: &MoveState, shard_id: usize, shard: &Shard) -> bool {
    let expected = &state.oracles[shard_id].data;
    (0..expected.rows.len()).all(|key| match (expected.live_row(key), shard.data.live_row(key)) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(want), Some(have)) => want.value.tokens().all(|t| have.value.count(t) >= want.value.count(t)),
    })
}

fn has_no_extra_tokens(state: &MoveState, shard_id: usize, shard: &Shard) -> bool {
    let expected = &state.oracles[shard_id].data;
    (0..expected.rows.len()).all(|key| match (expected.live_row(key), shard.data.live_row(key)) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(want), Some(have)) => have.value.tokens().all(|t| want.value.count(t) >= have.value.count(t)),
    })
}

fn has_monotonic_versions(state: &MoveState, shard_id: usize, shard: &Shard) -> bool {
    let expected = &state.oracles[shard_id].data;
    let is_not_older = |key: usize| match (expected.live_row(key), shard.data.live_row(key)) {
        (Some(want), Some(have)) => have.version >= want.version,
        _ => true,
    };
    shard.data.counter >= expected.counter && (0..expected.rows.len()).all(is_not_older)
}

fn is_source_kept(state: &MoveState, shard_id: usize, shard: &Shard) -> bool {
    let ShardPhase::Pulling { from } = shard.phase else { return true };
    let source = state.shard(from, shard_id);
    let aborted = state.oracles[shard_id].aborted & config_bit(shard.config) != 0;
    source.config < shard.config || source.config == shard.config && source.is_source() || aborted
}

fn is_sealed_only_in_delta_phase(
    model: &MoveModel,
    state: &MoveState,
    shard_id: usize,
    shard: &Shard,
) -> bool {
    if shard.phase != (ShardPhase::BePulling { sealed: true }) {
        return true;
    }
    let to = state.shard(model.schedule.owner(shard_id, shard.config), shard_id);
    let in_delta = to.config == shard.config && matches!(to.cursor, Cursor::Delta(_));
    in_delta || to.installed & config_bit(shard.config) != 0
}

/// Returns the group to which `gid` redirects a client: the recorded next owner if there is one, otherwise
/// the shard's owner according to its configs.
fn owner_hint(model: &MoveModel, state: &MoveState, shard_id: usize, gid: Gid) -> Gid {
    let shard = state.shard(gid, shard_id);
    match (shard.phase, shard.next_owner) {
        (ShardPhase::Absent | ShardPhase::Pulling { .. }, Some(to)) => to,
        (ShardPhase::Pulling { .. }, None) => model.schedule.owner(shard_id, shard.config - 1),
        (ShardPhase::BePulling { .. }, _) => model.schedule.owner(shard_id, shard.config),
        (ShardPhase::Absent, None) => model.schedule.owner(shard_id, state.groups[usize::from(gid)].config),
        (ShardPhase::Serving, _) => gid,
    }
}

fn hints_reach_owner(model: &MoveModel, state: &MoveState, shard_id: usize) -> bool {
    let Some(owner) = state.serving_groups(shard_id).next() else { return true };
    state.gids().filter(|gid| model.is_alive(state, *gid)).all(|first| {
        let mut gid = first;
        for _ in state.gids() {
            if gid == owner {
                return true;
            }
            gid = match owner_hint(model, state, shard_id, gid) {
                to if usize::from(to) < state.groups.len() && model.is_alive(state, to) => to,
                // A dead group gives no hint. The real client then tries earlier owners, which is not
                // modelled.
                _ => return true,
            };
        }
        gid == owner
    })
}
