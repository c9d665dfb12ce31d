//! Garbage collection of settled configs (whose shard moves have all finished) and of the records of
//! torn-down groups.

use crate::api::GroupState;
use crate::state_machine::ShardCtrler;
use crate::write_batch::CtrlerWriteBatch;

/// Returns the highest config that every active group has settled, or the latest config if there is no active
/// group.
///
/// No group reads an older config. A group reads the next config to adopt it, and its settled config to
/// compute the difference. A group that joins in config `n` starts as settled at `n - 1`.
pub(crate) fn min_settled_config(state: &ShardCtrler) -> u64 {
    state.active_groups().map(|group| group.settled).min().unwrap_or(state.counters.config)
}

/// Deletes the configs and group records that are no longer needed and are beyond the retention limits.
pub(crate) fn run(batch: &mut CtrlerWriteBatch<'_, '_, '_>) {
    let settled = min_settled_config(batch);
    compact_configs(batch, settled);
    remove_torn_down_groups(batch, settled);
}

fn compact_configs(batch: &mut CtrlerWriteBatch<'_, '_, '_>, settled: u64) {
    let retention_start =
        (batch.counters.config + 1).saturating_sub(batch.options.retained_configs_min.max(1));
    let oldest = settled.min(retention_start);
    if oldest > batch.counters.oldest_config {
        batch.compact_configs(oldest);
    }
}

/// Deletes the oldest records of torn-down groups beyond the retention limit. The newest are kept so that
/// nodes have time to see them and delete their replicas.
///
/// A record is also kept until every active group has settled its Leave, because such a group may still need
/// the record to conclude that its deletion request succeeded (see `Registry::has_departed`).
fn remove_torn_down_groups(batch: &mut CtrlerWriteBatch<'_, '_, '_>, settled: u64) {
    let groups = batch.registry.groups.iter();
    let mut torn_down: Vec<_> = groups
        .filter(|group| group.state() == GroupState::TornDown)
        .map(|group| (group.teardown_revision, group.leave_config, group.gid, group.incarnation))
        .collect();
    torn_down.sort_unstable();
    let excess = torn_down.len().saturating_sub(batch.options.retained_torn_down_groups.max(1));
    for (_, leave_config, gid, incarnation) in torn_down.into_iter().take(excess) {
        if leave_config <= settled {
            batch.remove_group(gid, incarnation);
        }
    }
}
