//! The Move, MoveMany and CancelMove commands. Move is the operator's command and pins the shard. MoveMany
//! is the load balancer's, and respects the pins.

use std::collections::BTreeSet;

use flotilla_types::cluster_version::{SECOND, THIRD};
use flotilla_types::{EngineError, ShardConfig};

use crate::api::GroupRecord;
use crate::api::command::{CancelMove, Move, MoveMany};
use crate::apply::groups::{check_live, describe_slowest_group};
use crate::apply::migrations::check_not_paused;
use crate::gc;
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::rows::{PinRecord, RowKey};
use crate::state_machine::{ShardCtrler, read};
use crate::write_batch::CtrlerWriteBatch;

/// Assigns one shard to a group and pins it, or releases it. Creates no config unless the owner changes.
pub(crate) fn move_shard(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Move) -> CommandResult {
    let Move { shard, gid, release } = *request;
    if release {
        check_shard(batch, shard)?;
        ensure(gid == 0, || format!("gid: a release moves no shard, so specify 0 instead of {gid}"))?;
        batch.remove_pin(shard);
        return Ok(CommandOutput::default());
    }
    check_move(batch, request)?;
    let output = assign_shards(batch, std::slice::from_ref(request))?;
    let old_pin = batch.pins.get(&shard).copied();
    if batch.latest_config.cluster_version >= SECOND && old_pin.is_none_or(|pin| pin.gid != gid) {
        batch.put_pin(shard, PinRecord { gid, was_pinned_to_source: old_pin.is_some() });
    }
    Ok(output)
}

/// Assigns several shards atomically in one config, provided that `request.base` is still the latest config.
pub(crate) fn move_many(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &MoveMany) -> CommandResult {
    ensure(!request.moves.is_empty(), || "moves: the list is empty; specify at least one".to_owned())?;
    let mut seen = BTreeSet::new();
    for shard_move in &request.moves {
        ensure(seen.insert(shard_move.shard), || {
            format!("moves: shard {} is listed twice", shard_move.shard)
        })?;
        ensure(!shard_move.release, || "moves: MoveMany cannot release a shard; use Move".to_owned())?;
        check_move(batch, shard_move)?;
        check_not_pinned_elsewhere(batch, shard_move)?;
    }
    let latest = batch.counters.config;
    if request.base != latest {
        let base = request.base;
        let message =
            format!("base: the plan is based on config {base}, but the latest is {latest}; plan again");
        return Err(Refusal::refused(message));
    }
    assign_shards(batch, &request.moves)
}

fn check_move(state: &ShardCtrler, request: &Move) -> Result<(), Refusal> {
    check_shard(state, request.shard)?;
    let gid = request.gid;
    if state.latest_config.cluster_version >= THIRD && state.registry.group(gid).is_none() {
        let replicas = state.live_groups().take(1).flat_map(|group| &group.replicas);
        let nodes: Vec<String> = replicas.map(|replica| replica.node.to_string()).collect();
        let nodes = if nodes.is_empty() { "NODE,NODE,...".to_owned() } else { nodes.join(",") };
        return Err(Refusal::not_found(format!(
            "gid: there is no group {gid}; choose one that flotilla ctl query lists, or create it first: \
             flotilla ctl join {gid}={nodes} --wait"
        )));
    }
    check_live(state, gid)
}

fn check_not_pinned_elsewhere(state: &ShardCtrler, request: &Move) -> Result<(), Refusal> {
    let shard = request.shard;
    let Some(pin) = state.pins.get(&shard).filter(|pin| pin.gid != request.gid) else { return Ok(()) };
    Err(Refusal::refused(format!(
        "moves: shard {shard} is pinned to group {}; plan again, or release it: flotilla ctl move {shard} \
         --release",
        pin.gid
    )))
}

fn check_shard(state: &ShardCtrler, shard: u32) -> Result<u64, Refusal> {
    let owner = state.latest_config.shards.get(shard as usize).copied();
    owner.ok_or_else(|| {
        let last = state.latest_config.shards.len() - 1;
        Refusal::not_found(format!("shard: {shard} does not exist; shards are 0 to {last}"))
    })
}

/// Creates a config with `moves` applied, unless no shard owner would change.
fn assign_shards(batch: &mut CtrlerWriteBatch<'_, '_, '_>, moves: &[Move]) -> CommandResult {
    let mut shards = batch.latest_config.shards.clone();
    for Move { shard, gid, .. } in moves {
        shards[*shard as usize] = *gid;
    }
    if shards == batch.latest_config.shards {
        return Ok(CommandOutput::default());
    }
    check_not_paused(batch)?;
    check_config_capacity(batch)?;
    batch.put_config(batch.next_config(shards));
    gc::run(batch);
    Ok(CommandOutput::default())
}

/// Cancels a shard's move by creating a config that assigns the shard back to the source group.
///
/// The order of entries in the source group's log decides the effect. If the source has not sealed (stopped
/// serving) the shard yet, it keeps serving it as if the move had never started. Otherwise the move
/// completes, and the shard then moves back. It is pinned to the source only if it was before the move.
pub(crate) fn cancel(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    request: &CancelMove,
) -> Result<CommandResult, EngineError> {
    if let Err(refusal) = check_shard(batch, request.shard) {
        return Ok(Err(refusal));
    }
    let Some(change) = last_owner_change(batch, request.shard, batch.counters.config)? else {
        return Ok(Err(not_moving(request.shard)));
    };
    let previous = last_owner_change(batch, request.shard, change.num - 1)?;
    Ok(roll_back_move(batch, request.shard, change, previous))
}

/// A change of a shard's owner from group `from` to group `to` in config `num`.
#[derive(Clone, Copy)]
struct OwnerChange {
    num: u64,
    from: u64,
    to: u64,
}

/// Returns the last change of the shard's owner at or before config `up_to`, among the retained configs.
fn last_owner_change(
    state: &CtrlerWriteBatch<'_, '_, '_>,
    shard: u32,
    up_to: u64,
) -> Result<Option<OwnerChange>, EngineError> {
    let mut later_owner: Option<u64> = None;
    for num in (state.counters.oldest_config..=up_to).rev() {
        let config: Option<ShardConfig> = read(state.rows(), &RowKey::Config(num))?;
        let missing = || EngineError::corrupt(format!("the row of config {num} is missing"));
        let owner = config.ok_or_else(missing)?.shards.get(shard as usize).copied().unwrap_or(0);
        if let Some(to) = later_owner.filter(|to| *to != owner) {
            return Ok(Some(OwnerChange { num: num + 1, from: owner, to }));
        }
        later_owner = Some(owner);
    }
    Ok(None)
}

fn roll_back_move(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    shard: u32,
    change: OwnerChange,
    previous: Option<OwnerChange>,
) -> CommandResult {
    let OwnerChange { num, from, to } = change;
    // Settling is tracked per group, so the controller cannot tell that this shard has arrived while others
    // of the same group are still moving. The proposer checks that with the target group beforehand.
    let has_settled =
        |gid: u64, num: u64| batch.registry.group(gid).is_none_or(|group: &GroupRecord| group.settled >= num);
    if from == 0 || has_settled(to, num) {
        return Err(not_moving(shard));
    }
    // If the shard's latest change of owner reverses an earlier move that has not settled (finished), it is
    // itself a cancellation. Reversing it would restart the cancelled move.
    if previous.is_some_and(|previous| previous.from == to && !has_settled(from, previous.num)) {
        return Err(Refusal::refused(format!(
            "shard: the move of shard {shard} was already cancelled by config {num}"
        )));
    }
    check_live(batch, from).map_err(|refusal| Refusal {
        message: format!(
            "shard: cannot return shard {shard} to its source: {}; let the move finish, or choose another \
             group: flotilla ctl move {shard} GID",
            refusal.message
        ),
        ..refusal
    })?;
    let output = assign_shards(batch, &[Move { shard, gid: from, release: false }])?;
    if batch.pins.get(&shard).is_some_and(|pin| pin.was_pinned_to_source) {
        batch.put_pin(shard, PinRecord { gid: from, was_pinned_to_source: false });
    }
    Ok(output)
}

fn not_moving(shard: u32) -> Refusal {
    Refusal::refused(format!("shard: {shard} is not moving, so there is nothing to cancel"))
}

/// Refuses if one more config would exceed `retained_configs_max`.
pub(crate) fn check_config_capacity(state: &ShardCtrler) -> Result<(), Refusal> {
    let retained = state.counters.config + 1 - state.counters.oldest_config;
    if retained < state.options.retained_configs_max {
        return Ok(());
    }
    Err(Refusal::too_many(format!(
        "the limit of {retained} retained configs is reached; {}",
        describe_slowest_group(state)
    )))
}
