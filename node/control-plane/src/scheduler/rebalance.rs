//! Plans shard moves that even out the load of the groups, from the load reports that their leaders send.
//!
//! The reports live only in the memory of the controller's leader. A new leader plans nothing until every
//! group has reported. A plan takes effect as one config, and only if no other one was committed in
//! between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{
    GroupLoad, GroupLoadReport, GroupRecord, LoadSpread, PlanRebalanceResponse, PlannedMove, ShardLoad,
};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::settings::REBALANCE_TOLERANCE_PERCENT_DEFAULT;
use flotilla_shardctrler::api::{ClusterSettings, GroupState};
use flotilla_shardctrler::load_balance::{self, BalancePlan, ShardUsage};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The age at which a load report expires.
const REPORT_MAX_AGE: Duration = Duration::from_secs(20);
/// The fixed cost of one leader, in thousandths of an operation per second. It keeps small differences
/// between nearly idle groups from causing leader transfers.
const LEADER_MILLI_OPS: u64 = 200_000;

struct LoadReport {
    incarnation: u64,
    at: Instant,
    shards: Vec<ShardLoad>,
}

impl LoadReport {
    /// Returns whether the report is from this incarnation of the group and has not expired.
    fn is_current_for(&self, group: &GroupRecord) -> bool {
        self.incarnation == group.incarnation && self.at.elapsed() < REPORT_MAX_AGE
    }
}

/// The latest load report of each group. Cheap to clone.
#[derive(Clone, Default)]
pub struct LoadReports(Arc<Mutex<BTreeMap<u64, LoadReport>>>);

impl LoadReports {
    /// Stores the reports of some groups, and drops expired ones.
    pub fn record(&self, groups: Vec<GroupLoadReport>) {
        let mut reports = self.0.lock();
        let at = Instant::now();
        reports.retain(|_, report| at.duration_since(report.at) < REPORT_MAX_AGE);
        for GroupLoadReport { gid, incarnation, shards } in groups {
            reports.insert(gid, LoadReport { incarnation, at, shards });
        }
    }

    /// Returns a function for the load that a group's leader puts on its node, in thousandths of an operation
    /// per second.
    ///
    /// `shards` is the owner of each shard. The load is `None` unless a current report covers all of the
    /// group's shards, which is not the case just after a move or a leader change.
    pub fn leader_costs<'a>(&'a self, shards: &'a [u64]) -> impl Fn(&GroupRecord) -> Option<u64> + 'a {
        let mut owned = BTreeMap::<u64, usize>::new();
        shards.iter().for_each(|owner| *owned.entry(*owner).or_default() += 1);
        move |group| self.leader_cost(group, shards, owned.get(&group.gid).copied().unwrap_or(0))
    }

    fn leader_cost(&self, group: &GroupRecord, shards: &[u64], owned: usize) -> Option<u64> {
        if group.gid == 0 {
            return Some(LEADER_MILLI_OPS);
        }
        let reports = self.0.lock();
        let reported = &reports.get(&group.gid).filter(|report| report.is_current_for(group))?.shards;
        let is_own = |shard: &ShardLoad| shards.get(shard.shard as usize) == Some(&group.gid);
        let reported_count = reported.iter().filter(|shard| is_own(shard)).count();
        let sum = reported.iter().fold(LEADER_MILLI_OPS, |sum, shard| sum.saturating_add(shard.milli_ops));
        (reported_count >= owned).then_some(sum)
    }

    /// Returns the load of each shard as reported by its owner, or a message for the operator if one is
    /// missing.
    fn loads(&self, machine: &ShardCtrler, live: &[&GroupRecord]) -> Result<Vec<ShardUsage>, String> {
        let reports = self.0.lock();
        let shards = &machine.latest_config().shards;
        let mut loads = vec![None; shards.len()];
        for group in live {
            let report = reports.get(&group.gid).filter(|report| report.is_current_for(group));
            let report = report.ok_or_else(|| {
                format!(
                    "group {} has not reported its load recently: retry in 10 s; if this persists, check \
                     with `flotilla status` that it has a leader",
                    group.gid
                )
            })?;
            for reported in &report.shards {
                let index = reported.shard as usize;
                if shards.get(index) == Some(&group.gid) {
                    loads[index] = Some(ShardUsage { bytes: reported.bytes, milli_ops: reported.milli_ops });
                }
            }
        }
        // If a shard that has just arrived counted as empty, the planner would send more shards to its group.
        let is_live = |gid: &u64| live.iter().any(|group| group.gid == *gid);
        let checked = loads.into_iter().zip(shards).zip(0..).map(|((load, gid), shard)| match load {
            None if is_live(gid) => Err(format!(
                "group {gid} has not reported the load of shard {shard} yet, because the shard or the leader \
                 has just moved: retry in 10 s"
            )),
            load => Ok(load.unwrap_or_default()),
        });
        checked.collect()
    }
}

/// Plans moves that even out the groups' load. A `tolerance_percent` of 0 selects the cluster setting.
///
/// The response carries a refusal if shards are still moving or a load report is missing.
pub fn plan(machine: &ShardCtrler, reports: &LoadReports, tolerance_percent: u64) -> PlanRebalanceResponse {
    let registry = machine.registry();
    let settings: ClusterSettings = registry.settings.unwrap_or_default();
    let tolerance = match tolerance_percent {
        0 => settings.rebalance_tolerance_percent.unwrap_or(REBALANCE_TOLERANCE_PERCENT_DEFAULT),
        requested => requested,
    };
    let live: Vec<&GroupRecord> =
        active_shard_groups(machine).filter(|group| group.state() == GroupState::Live).collect();
    let latest = machine.latest_config();
    let config = latest.num;
    let refused = |refusal| PlanRebalanceResponse { refusal, config, ..PlanRebalanceResponse::default() };
    if let Some(group) = find_unsettled_group(machine) {
        return refused(format!(
            "shards are still moving: group {} has settled config {} of {config}; retry when the \
             moves have finished",
            group.gid, group.settled
        ));
    }
    let loads = match reports.loads(machine, &live) {
        Ok(loads) => loads,
        Err(refusal) => return refused(refusal),
    };
    let gids: BTreeSet<u64> = live.iter().map(|group| group.gid).collect();
    let planned = load_balance::plan(&latest.shards, &loads, &gids, tolerance);
    let groups = live.iter().map(|group| group_load(group.gid, &latest.shards, &loads)).collect();
    PlanRebalanceResponse { config, groups, ..plan_response(&planned) }
}

fn active_shard_groups(machine: &ShardCtrler) -> impl Iterator<Item = &GroupRecord> {
    machine.registry().groups.iter().filter(|group| group.gid != 0 && group.state() != GroupState::TornDown)
}

/// Returns a group that has not settled the latest config (finished all its shard moves up to it), if there
/// is one.
pub(super) fn find_unsettled_group(machine: &ShardCtrler) -> Option<&GroupRecord> {
    active_shard_groups(machine).find(|group| group.settled < machine.latest_config().num)
}

fn plan_response(planned: &BalancePlan) -> PlanRebalanceResponse {
    let spread = |spread: load_balance::LoadSpread| LoadSpread {
        heaviest: spread.heaviest,
        lightest: spread.lightest,
    };
    let planned_move = |planned_move: &load_balance::PlannedMove| PlannedMove {
        shard: planned_move.shard,
        from: planned_move.from,
        to: planned_move.to,
        bytes: planned_move.bytes,
    };
    PlanRebalanceResponse {
        moves: planned.moves.iter().map(planned_move).collect(),
        before: Some(spread(planned.before)),
        after: Some(spread(planned.after)),
        ..PlanRebalanceResponse::default()
    }
}

fn group_load(gid: u64, shards: &[u64], loads: &[ShardUsage]) -> GroupLoad {
    let own = shards.iter().zip(loads).filter(|(owner, _)| **owner == gid);
    own.fold(GroupLoad { gid, ..GroupLoad::default() }, |sum, (_, load)| GroupLoad {
        shards: sum.shards + 1,
        bytes: sum.bytes.saturating_add(load.bytes),
        milli_ops: sum.milli_ops.saturating_add(load.milli_ops),
        ..sum
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn leader_cost_requires_fresh_report_of_all_shards() {
        let reports = LoadReports::default();
        let group = GroupRecord { gid: 7, incarnation: 3, ..GroupRecord::default() };
        let report = |incarnation, shards: &[(u32, u64)]| {
            let load = |(shard, milli_ops): &(u32, u64)| ShardLoad {
                shard: *shard,
                bytes: 1,
                milli_ops: *milli_ops,
                milli_cost: 0,
            };
            let shards = shards.iter().map(load).collect();
            reports.record(vec![GroupLoadReport { gid: 7, incarnation, shards }]);
        };
        let cost = || reports.leader_costs(&[7, 8, 7])(&group);
        assert_eq!(cost(), None, "no report yet");
        report(3, &[(0, 5_000), (1, 1_000), (2, 4_000)]);
        assert_eq!(cost(), Some(LEADER_MILLI_OPS + 10_000), "an outgoing shard still counts");
        report(3, &[(0, 5_000), (1, 1_000)]);
        assert_eq!(cost(), None, "shard 2 has not been measured yet");
        report(2, &[(0, 5_000), (2, 4_000)]);
        assert_eq!(cost(), None, "the report is from another incarnation");
        report(3, &[(0, u64::MAX), (2, 4_000)]);
        assert_eq!(cost(), Some(u64::MAX));
        tokio::time::advance(REPORT_MAX_AGE).await;
        assert_eq!(cost(), None, "the report has expired");
        assert_eq!(
            reports.leader_costs(&[7, 8, 7])(&GroupRecord::default()),
            Some(LEADER_MILLI_OPS),
            "the controller has only the fixed cost"
        );
    }
}
