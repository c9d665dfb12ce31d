//! The Join and Leave commands. Each request creates one config, however many groups it lists.

use std::collections::BTreeSet;

use flotilla_types::limits::{GROUPS_MAX, REPLICAS_MAX};

use crate::api::command::{AutoJoin, Join, Leave, NewGroup};
use crate::api::{ClusterSettings, Code, GroupRecord, GroupState, Replica};
use crate::apply::migrations::check_not_paused;
use crate::apply::moves::check_config_capacity;
use crate::gc;
use crate::growth;
use crate::redundancy;
use crate::refusal::{CommandOutput, CommandResult, Refusal, ensure};
use crate::state_machine::ShardCtrler;
use crate::write_batch::CtrlerWriteBatch;

/// Adds the requested groups atomically and rebalances the shards over all `Live` groups.
pub(crate) fn join(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Join) -> CommandResult {
    ensure(!request.groups.is_empty(), || "groups: the list is empty; specify at least one".to_owned())?;
    check_counts(batch, request.groups.len())?;
    let mut groups = BTreeSet::new();
    for group in &request.groups {
        check_gid(batch, group.gid)?;
        ensure(groups.insert(group.gid), || format!("groups: group {} is listed twice", group.gid))?;
        check_nodes(batch, group)?;
    }
    check_not_paused(batch)?;
    check_config_capacity(batch)?;
    // Issue member ids in gid order, so that the result does not depend on the order in the request.
    let mut groups: Vec<_> = request.groups.iter().collect();
    groups.sort_by_key(|group| group.gid);
    let incarnation = batch.counters.config + 1;
    for group in groups {
        create_group(batch, group, incarnation);
    }
    update_declined_groups(batch, 0);
    rebalance_shards(batch);
    Ok(CommandOutput::default())
}

/// Like [`join`], provided that the nodes, groups and settings are still those that the scheduler has seen.
pub(crate) fn auto_join(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &AutoJoin) -> CommandResult {
    if request.revision != batch.registry.revision {
        return Err(Refusal::refused("revision: the registry has changed since the groups were planned"));
    }
    join(batch, request.join.as_ref().ok_or_else(|| Refusal::invalid("join: the groups are missing"))?)
}

/// Marks the requested groups as leaving, atomically, and reassigns their shards to the remaining groups.
pub(crate) fn leave(batch: &mut CtrlerWriteBatch<'_, '_, '_>, request: &Leave) -> CommandResult {
    ensure(!request.gids.is_empty(), || "gids: the list is empty; specify at least one".to_owned())?;
    let mut leaving = BTreeSet::new();
    for gid in &request.gids {
        check_live(batch, *gid)?;
        ensure(leaving.insert(*gid), || format!("gids: group {gid} is listed twice"))?;
    }
    if batch.live_groups().count() == leaving.len() {
        return Err(Refusal::refused("gids: no group would remain; join another one first, then retry"));
    }
    check_not_paused(batch)?;
    check_config_capacity(batch)?;
    let leave_config = batch.counters.config + 1;
    let records: Vec<_> = batch.live_groups().filter(|group| leaving.contains(&group.gid)).cloned().collect();
    for record in records {
        batch.put_group(GroupRecord { state: GroupState::Leaving.into(), leave_config, ..record });
    }
    update_declined_groups(batch, leaving.len());
    rebalance_shards(batch);
    Ok(CommandOutput::default())
}

/// Lowers the target of automatic groups by those that have just `left`, so that they are not replaced, but
/// never by more than the cluster is short of the full target.
fn update_declined_groups(batch: &mut CtrlerWriteBatch<'_, '_, '_>, left: usize) {
    let settings = batch.registry.settings.unwrap_or_default();
    let nodes = batch.registry.nodes.iter().filter(|record| !record.drained).count();
    let shortfall = growth::full_target(&batch.registry, nodes).saturating_sub(batch.live_groups().count());
    let groups_declined = settings.groups_declined.saturating_add(left as u64).min(shortfall as u64);
    if groups_declined != settings.groups_declined {
        batch.put_settings(ClusterSettings { groups_declined, ..settings });
    }
}

/// Refuses unless `gid` is a `Live` shard group.
pub(crate) fn check_live(state: &ShardCtrler, gid: u64) -> Result<(), Refusal> {
    ensure(gid >= 1, || "gid: group 0 is the controller and owns no shards; groups start at 1".to_owned())?;
    match state.registry.group(gid).map(GroupRecord::state) {
        Some(GroupState::Live) => Ok(()),
        Some(GroupState::Leaving) => Err(Refusal::refused(format!("gid: group {gid} is leaving"))),
        Some(GroupState::TornDown) => {
            Err(Refusal::not_found(format!("gid: group {gid} has left the cluster")))
        }
        None => Err(Refusal::not_found(format!("gid: there is no group {gid}; see flotilla status"))),
    }
}

fn check_counts(state: &ShardCtrler, new: usize) -> Result<(), Refusal> {
    let active = state.active_groups().count();
    if active + new > GROUPS_MAX {
        return Err(Refusal::too_many(format!(
            "groups: {active} existing and {new} new groups exceed the limit of {GROUPS_MAX}"
        )));
    }
    // The record of a torn-down group is retained until every active group has settled its Leave (finished
    // all shard moves up to that config), so a lagging group makes such records accumulate. Bound their
    // number too.
    let records = state.registry.groups.len() - 1;
    if records + new > GROUPS_MAX + state.options.retained_torn_down_groups {
        return Err(Refusal::too_many(format!(
            "groups: the records of {} torn-down groups cannot be garbage-collected yet; {}",
            records - active,
            describe_slowest_group(state)
        )));
    }
    Ok(())
}

fn check_gid(state: &ShardCtrler, gid: u64) -> Result<(), Refusal> {
    ensure(gid >= 1, || "gid: 0 is reserved for the controller; groups start at 1".to_owned())?;
    match state.registry.group(gid).map(GroupRecord::state) {
        None | Some(GroupState::TornDown) => Ok(()),
        Some(GroupState::Live) if growth::groups_per_node(&state.registry) > 0 => {
            Err(already_exists(format!(
                "gid: group {gid} already exists, and this cluster creates groups by itself (groups-per-node); \
             see flotilla status, and choose another gid if you want one more"
            )))
        }
        Some(GroupState::Live) => {
            Err(already_exists(format!("gid: group {gid} already exists; choose another gid")))
        }
        Some(GroupState::Leaving) => Err(already_exists(format!(
            "gid: group {gid} is still leaving; wait until it is torn down, or choose another gid"
        ))),
    }
}

fn already_exists(message: String) -> Refusal {
    Refusal::new(Code::AlreadyExists, message)
}

fn check_nodes(state: &ShardCtrler, group: &NewGroup) -> Result<(), Refusal> {
    let gid = group.gid;
    ensure(!group.nodes.is_empty(), || {
        format!("nodes: group {gid} lists no nodes; specify 1 to {REPLICAS_MAX}")
    })?;
    if group.nodes.len() > REPLICAS_MAX {
        let count = group.nodes.len();
        let message = format!("nodes: group {gid} lists {count} nodes, the limit is {REPLICAS_MAX}");
        return Err(Refusal::too_many(message));
    }
    let mut seen = BTreeSet::new();
    for node in &group.nodes {
        ensure(seen.insert(node), || format!("nodes: group {gid} lists node {node} twice"))?;
        check_can_host_replica(state, *node).map_err(|refusal| Refusal {
            message: format!("nodes: group {gid}: {}", refusal.message),
            ..refusal
        })?;
    }
    Ok(())
}

/// Refuses unless `node` is registered and not drained.
pub(crate) fn check_can_host_replica(state: &ShardCtrler, node: u64) -> Result<(), Refusal> {
    match state.registry.node(node) {
        None => Err(Refusal::not_found(format!("node {node} never registered; start it first"))),
        Some(record) if record.drained => Err(Refusal::refused(format!(
            "node {node} is drained and accepts no replicas; choose another node, or run: \
             flotilla ctl drain --cancel {node}"
        ))),
        Some(_) => Ok(()),
    }
}

/// Returns advice for a refusal message, naming the active group with the lowest settled config. That group
/// blocks garbage collection.
pub(crate) fn describe_slowest_group(state: &ShardCtrler) -> String {
    match state.active_groups().min_by_key(|group| group.settled) {
        Some(group) => {
            let gid = group.gid;
            let settled = group.settled;
            format!("group {gid} has only settled config {settled}: let it catch up, then retry")
        }
        None => "retry later".to_owned(),
    }
}

fn create_group(batch: &mut CtrlerWriteBatch<'_, '_, '_>, group: &NewGroup, incarnation: u64) {
    let mut replicas: Vec<Replica> = Vec::with_capacity(group.nodes.len());
    for node in &group.nodes {
        let disk = batch.registry.node(*node).expect("check_nodes verified that the node exists").disk;
        replicas.push(batch.allocate_member(*node, disk));
    }
    let explicit_replicas = redundancy::explicit_after_join(&batch.registry, replicas.len());
    batch.put_group(GroupRecord {
        gid: group.gid,
        incarnation,
        explicit_replicas,
        initial_members: replicas.clone(),
        replicas,
        state: GroupState::Live.into(),
        // The group owned no shards before this config, so all earlier configs count as settled.
        settled: incarnation - 1,
        ..GroupRecord::default()
    });
}

fn rebalance_shards(batch: &mut CtrlerWriteBatch<'_, '_, '_>) {
    let live = batch.live_groups().map(|group| group.gid).collect();
    let shards = batch.rebalanced(&live);
    batch.put_config(batch.next_config(shards));
    gc::run(batch);
}
