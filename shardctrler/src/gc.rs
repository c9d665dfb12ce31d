//! What is forgotten: configurations that everybody settled, and groups that were torn down long ago.

use crate::api::GroupState;
use crate::state_machine::ShardCtrler;
use crate::txn::CtrlerTxn;

/// The configuration that every present group has settled. A group reads configurations from this one on: the next one it
/// adopts, and this one, to see what the next one changes. A group that joins at `n` starts at `n - 1`.
pub(crate) fn min_settled_config(state: &ShardCtrler) -> u64 {
    state.active_groups().map(|group| group.settled).min().unwrap_or(state.counters.config)
}

/// Forgets what is no longer asked for.
pub(crate) fn run(txn: &mut CtrlerTxn<'_, '_, '_>) {
    let settled = min_settled_config(txn);
    compact_configs(txn, settled);
    remove_torn_down_groups(txn, settled);
}

fn compact_configs(txn: &mut CtrlerTxn<'_, '_, '_>, settled: u64) {
    let retention_start = (txn.counters.config + 1).saturating_sub(txn.options.retained_configs_min.max(1));
    let oldest = settled.min(retention_start);
    if oldest > txn.counters.oldest_config {
        txn.compact_configs(oldest);
    }
}

/// The oldest go first, so that nodes had time to see them. A record stays while a present group has not settled the
/// Leave: it may still have to learn that this group did all it was asked (see `Registry::departed`).
fn remove_torn_down_groups(txn: &mut CtrlerTxn<'_, '_, '_>, settled: u64) {
    let groups = txn.registry.groups.iter();
    let mut torn_down: Vec<_> = groups
        .filter(|group| group.state() == GroupState::TornDown)
        .map(|group| (group.teardown_revision, group.leave_config, group.gid, group.incarnation))
        .collect();
    torn_down.sort_unstable();
    let excess = torn_down.len().saturating_sub(txn.options.retained_torn_down_groups.max(1));
    for (_, leave_config, gid, incarnation) in torn_down.into_iter().take(excess) {
        if leave_config <= settled {
            txn.remove_group(gid, incarnation);
        }
    }
}
