//! Moves by hand, and taking them back. A shard stays where it was moved to until a Join, a Leave or a plan by weight
//! balances again.

use std::collections::BTreeSet;

use flotilla_types::{EngineError, ShardConfig};

use crate::api::GroupRecord;
use crate::api::command::{CancelMove, Move, MoveMany};
use crate::apply::groups::{check_live, describe_slowest_group};
use crate::apply::migrations::check_not_paused;
use crate::gc;
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::rows::RowKey;
use crate::state_machine::{ShardCtrler, read};
use crate::txn::CtrlerTxn;

/// Gives one shard to one group. To its owner: done already, no new configuration.
pub(crate) fn move_shard(txn: &mut CtrlerTxn<'_, '_, '_>, request: &Move) -> CommandResult {
    check_live_move(txn, request)?;
    assign_shards(txn, std::slice::from_ref(request))
}

/// Gives several shards to new owners in one configuration, all or none, if nothing changed since that was planned.
pub(crate) fn move_many(txn: &mut CtrlerTxn<'_, '_, '_>, request: &MoveMany) -> CommandResult {
    ensure(!request.moves.is_empty(), || "moves: none named; name at least one".to_owned())?;
    let mut seen = BTreeSet::new();
    for shard_move in &request.moves {
        ensure(seen.insert(shard_move.shard), || {
            format!("moves: shard {} is named twice", shard_move.shard)
        })?;
        check_live_move(txn, shard_move)?;
    }
    let latest = txn.counters.config;
    if request.base != latest {
        let base = request.base;
        let message =
            format!("base: this was planned for configuration {base}, the latest is {latest}; plan again");
        return Err(Refusal::refused(message));
    }
    assign_shards(txn, &request.moves)
}

fn check_live_move(state: &ShardCtrler, request: &Move) -> Result<(), Refusal> {
    check_shard(state, request.shard)?;
    check_live(state, request.gid)
}

fn check_shard(state: &ShardCtrler, shard: u32) -> Result<u64, Refusal> {
    let owner = state.latest_config.shards.get(shard as usize).copied();
    owner.ok_or_else(|| {
        let last = state.latest_config.shards.len() - 1;
        Refusal::not_found(format!("shard: {shard} does not exist; shards are 0 to {last}"))
    })
}

// To their owners: done already.
fn assign_shards(txn: &mut CtrlerTxn<'_, '_, '_>, moves: &[Move]) -> CommandResult {
    let mut shards = txn.latest_config.shards.clone();
    for Move { shard, gid } in moves {
        shards[*shard as usize] = *gid;
    }
    if shards == txn.latest_config.shards {
        return Ok(CommandOutput::default());
    }
    check_not_paused(txn)?;
    check_config_capacity(txn)?;
    txn.put_config(ShardConfig { num: txn.counters.config + 1, shards });
    gc::run(txn);
    Ok(CommandOutput::default())
}

/// Gives a shard that moves back to its old owner, by a new configuration. What that means is for the old owner's log to say:
/// before the seal it serves on as if nothing had been; after it the move ends, and the shard comes back.
pub(crate) fn cancel(
    txn: &mut CtrlerTxn<'_, '_, '_>,
    request: &CancelMove,
) -> Result<CommandResult, EngineError> {
    if let Err(refusal) = check_shard(txn, request.shard) {
        return Ok(Err(refusal));
    }
    let Some(change) = last_owner_change(txn, request.shard, txn.counters.config)? else {
        return Ok(Err(not_moving(request.shard)));
    };
    let previous = last_owner_change(txn, request.shard, change.num - 1)?;
    Ok(roll_back_move(txn, request.shard, change, previous))
}

/// A configuration that changed a shard's owner.
#[derive(Clone, Copy)]
struct OwnerChange {
    num: u64,
    from: u64,
    to: u64,
}

// The last change of a shard's owner at or before a configuration, among those that are kept.
fn last_owner_change(
    state: &CtrlerTxn<'_, '_, '_>,
    shard: u32,
    up_to: u64,
) -> Result<Option<OwnerChange>, EngineError> {
    let mut later_owner: Option<u64> = None;
    for num in (state.counters.oldest_config..=up_to).rev() {
        let config: Option<ShardConfig> = read(state.rows(), &RowKey::Config(num))?;
        let missing = || EngineError::corrupt(format!("the row of configuration {num} is missing"));
        let owner = config.ok_or_else(missing)?.shards.get(shard as usize).copied().unwrap_or(0);
        if let Some(to) = later_owner.filter(|to| *to != owner) {
            return Ok(Some(OwnerChange { num: num + 1, from: owner, to }));
        }
        later_owner = Some(owner);
    }
    Ok(None)
}

fn roll_back_move(
    txn: &mut CtrlerTxn<'_, '_, '_>,
    shard: u32,
    change: OwnerChange,
    previous: Option<OwnerChange>,
) -> CommandResult {
    let OwnerChange { num, from, to } = change;
    // Of a whole group: that this shard has arrived while others move is not known here. Whoever proposes this asks its owner before.
    let has_settled =
        |gid: u64, num: u64| txn.registry.group(gid).is_none_or(|group: &GroupRecord| group.settled >= num);
    if from == 0 || has_settled(to, num) {
        return Err(not_moving(shard));
    }
    // There and back, and the way there had not ended: the way back is the cancellation itself.
    if previous.is_some_and(|previous| previous.from == to && !has_settled(from, previous.num)) {
        return Err(Refusal::refused(format!(
            "shard: the move of shard {shard} was taken back already, by configuration {num}"
        )));
    }
    check_live(txn, from).map_err(|refusal| Refusal {
        message: format!(
            "shard: {shard} cannot go back: {}; let it arrive, or move it elsewhere: flotilla ctl move {shard} GID",
            refusal.message
        ),
        ..refusal
    })?;
    assign_shards(txn, &[Move { shard, gid: from }])
}

fn not_moving(shard: u32) -> Refusal {
    Refusal::refused(format!("shard: {shard} is not moving, so there is nothing to cancel"))
}

/// Refuses when one more configuration would be more than are kept at most.
pub(crate) fn check_config_capacity(state: &ShardCtrler) -> Result<(), Refusal> {
    let retained = state.counters.config + 1 - state.counters.oldest_config;
    if retained < state.options.retained_configs_max {
        return Ok(());
    }
    Err(Refusal::too_many(format!(
        "{retained} configurations are not settled by all yet; {}",
        describe_slowest_group(state)
    )))
}
