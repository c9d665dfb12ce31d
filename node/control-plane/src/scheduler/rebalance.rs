//! Plans shard moves that even out the load of the groups, from the load reports that their leaders send.
//!
//! The reports live only in the memory of the controller's leader. A new leader plans nothing until every
//! group has reported. A plan takes effect as one config, and only if no other one was committed in
//! between.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{
    GroupLoad, GroupLoadReport, GroupRecord, LoadSpread, PlanRebalanceResponse, PlannedMove, ShardLoad,
};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::GroupState;
use flotilla_shardctrler::api::settings::REBALANCE_TOLERANCE_PERCENT_DEFAULT;
use flotilla_shardctrler::load_balance::{self, BalancePlan, Capacity, ShardUsage, Space, Tolerance};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Scheduler;
use super::liveness::Liveness;

/// The age at which a load report expires.
const REPORT_MAX_AGE: Duration = Duration::from_secs(20);
/// The fixed cost of one leader, in the unit of `ShardLoad::milli_cost`. It keeps small differences between
/// nearly idle groups from causing leader transfers.
const LEADER_MILLI_COST: u64 = 200_000;
/// The size that is added to every shard, so that a cluster with little data is balanced by shard count.
const EMPTY_SHARD_BYTES: u64 = 1024;
/// The CPU use at which a node is overloaded.
const OVERLOADED_CPU_PERCENT: u32 = 90;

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

    /// Returns a function for the load that a group's leader puts on its node, in the unit of
    /// `ShardLoad::milli_cost`.
    ///
    /// `shards` is the owner of each shard. The load is `None` unless a current report covers all of the
    /// group's shards, which is not the case just after a move or a leader change.
    pub fn leader_costs<'a>(&'a self, shards: &'a [u64]) -> impl Fn(&GroupRecord) -> Option<u64> + 'a {
        let mut owned = BTreeMap::<u64, usize>::new();
        shards.iter().for_each(|owner| *owned.entry(*owner).or_default() += 1);
        move |group| self.leader_cost(group, shards, owned.get(&group.gid).copied().unwrap_or(0))
    }

    fn leader_cost(&self, group: &GroupRecord, shards: &[u64], owned: usize) -> Option<u64> {
        // The controller's leader must not move for load, because its successor starts all waits again.
        if group.gid == 0 {
            return Some(0);
        }
        let reports = self.0.lock();
        let reported = &reports.get(&group.gid).filter(|report| report.is_current_for(group))?.shards;
        let is_own = |shard: &ShardLoad| shards.get(shard.shard as usize) == Some(&group.gid);
        let reported_count = reported.iter().filter(|shard| is_own(shard)).count();
        let sum = reported.iter().fold(LEADER_MILLI_COST, |sum, shard| sum.saturating_add(traffic(shard)));
        (reported_count >= owned).then_some(sum)
    }

    /// Returns the load of each shard as reported by its owner, or a message for the operator if one is
    /// missing.
    pub(super) fn loads(&self, machine: &ShardCtrler) -> Result<Vec<ShardLoad>, String> {
        let reports = self.0.lock();
        let shards = &machine.latest_config().shards;
        let mut loads = vec![None; shards.len()];
        for group in machine.live_groups() {
            let report = reports.get(&group.gid).filter(|report| report.is_current_for(group));
            let report = report.ok_or_else(|| {
                format!(
                    "group {} has not reported its load recently: retry in 10 s; if this persists, check \
                     with `flotilla status` that it has a leader",
                    group.gid
                )
            })?;
            for reported in
                report.shards.iter().filter(|it| shards.get(it.shard as usize) == Some(&group.gid))
            {
                loads[reported.shard as usize] = Some(*reported);
            }
        }
        // If a shard that has just arrived counted as empty, the planner would send more shards to its group.
        let checked = loads.into_iter().zip(shards).zip(0..).map(|((load, gid), shard)| match load {
            None if *gid != 0 => Err(format!(
                "group {gid} has not reported the load of shard {shard} yet, because the shard or the leader \
                 has just moved: retry in 10 s"
            )),
            load => Ok(load.unwrap_or_default()),
        });
        checked.collect()
    }
}

/// Returns the cost of a shard's requests. A node of 0.2.0 reports only their number at version 1.
pub(super) fn traffic(load: &ShardLoad) -> u64 {
    load.milli_cost.max(load.milli_ops)
}

/// A plan, and the measurements that it is based on.
pub(super) struct MeasuredPlan {
    /// The load of each shard, indexed by shard.
    pub loads: Vec<ShardLoad>,
    /// The sum of those loads for each `Live` group, by gid.
    pub groups: BTreeMap<u64, GroupLoad>,
    pub plan: BalancePlan,
    /// If the plan is empty only because of pins or of the groups' capacity, a move that would help and what
    /// prevents it.
    pub prevented: Option<(load_balance::PlannedMove, &'static str)>,
}

/// Returns the tolerance of automatic moves.
pub(super) fn tolerance(scheduler: &Scheduler, machine: &ShardCtrler) -> Tolerance {
    let cluster_settings = machine.registry().settings.unwrap_or_default();
    let node_settings = &scheduler.context.options.settings;
    Tolerance {
        percent: cluster_settings.rebalance_tolerance_percent.unwrap_or(REBALANCE_TOLERANCE_PERCENT_DEFAULT),
        traffic_min: node_settings.balance_traffic_min.saturating_mul(1000),
        bytes_min: node_settings.balance_bytes_min,
    }
}

/// Plans moves of the shards that are neither pinned nor `is_excluded`.
///
/// # Errors
/// Returns a message for the operator if shards are still moving or a load report is missing.
pub(super) fn measure_and_plan(
    scheduler: &Scheduler,
    machine: &ShardCtrler,
    tolerance: Tolerance,
    is_excluded: impl Fn(u32) -> bool,
) -> Result<MeasuredPlan, String> {
    let config = machine.latest_config();
    if let Some(group) = find_unsettled_group(machine) {
        return Err(format!(
            "shards are still moving: group {} has settled config {} of {}; retry when the moves have \
             finished",
            group.gid, group.settled, config.num
        ));
    }
    let loads = scheduler.reports.loads(machine)?;
    let empty = |group: &GroupRecord| (group.gid, GroupLoad { gid: group.gid, ..GroupLoad::default() });
    let mut groups: BTreeMap<u64, GroupLoad> = machine.live_groups().map(empty).collect();
    let mut shards = Vec::new();
    for ((load, owner), shard) in loads.iter().zip(&config.shards).zip(0..) {
        if let Some(group) = groups.get_mut(owner) {
            group.shards += 1;
            group.bytes = group.bytes.saturating_add(load.bytes);
            group.milli_ops = group.milli_ops.saturating_add(load.milli_ops);
            group.milli_cost = group.milli_cost.saturating_add(traffic(load));
        }
        shards.push(ShardUsage {
            owner: *owner,
            traffic: traffic(load),
            bytes: load.bytes.saturating_add(EMPTY_SHARD_BYTES),
            is_fixed: machine.is_pinned(shard) || is_excluded(shard),
        });
    }
    let mut capacities = capacities(&scheduler.liveness, machine);
    let plan = load_balance::plan(&shards, &capacities, tolerance);
    let mut prevented = None;
    if plan.moves.is_empty()
        && plan.before.heaviest > tolerance.percent.saturating_add(100).saturating_mul(10)
    {
        capacities.values_mut().for_each(|capacity| *capacity = Capacity::default());
        let first_move =
            |shards: &[_]| load_balance::plan(shards, &capacities, tolerance).moves.first().copied();
        prevented = first_move(&shards).map(|it| (it, "no other group has CPU and disk space to spare"));
        if prevented.is_none() && machine.pinned_shards().next().is_some() {
            shards.iter_mut().zip(0..).for_each(|(usage, shard)| usage.is_fixed = is_excluded(shard));
            let obstacle = "its shards are pinned: see flotilla ctl query and flotilla ctl move --release";
            prevented = first_move(&shards).map(|it| (it, obstacle));
        }
    }
    Ok(MeasuredPlan { loads, groups, plan, prevented })
}

/// Returns what the nodes of each `Live` group can bear.
fn capacities(liveness: &Liveness, machine: &ShardCtrler) -> BTreeMap<u64, Capacity> {
    let mut groups_on_node = BTreeMap::<u64, u64>::new();
    for replica in machine.live_groups().flat_map(|group| &group.replicas) {
        *groups_on_node.entry(replica.node).or_default() += 1;
    }
    let capacity = |group: &GroupRecord| {
        let leader = liveness.leader(group).and_then(|node| liveness.usage(node));
        let is_overloaded = leader.is_some_and(|usage| usage.cpu_percent >= OVERLOADED_CPU_PERCENT);
        let space = |node: u64| match liveness.disk_totals(node) {
            Some(disk) => Some((node, disk.shard_space(groups_on_node[&node]))),
            None => liveness.is_disk_low(node).then_some((node, Space::default())),
        };
        let nodes = group.replicas.iter().filter_map(|replica| space(replica.node)).collect();
        (group.gid, Capacity { nodes, is_overloaded })
    };
    machine.live_groups().map(capacity).collect()
}

/// Answers `PlanRebalance`. A `tolerance_percent` of 0 selects the cluster setting.
pub fn plan(scheduler: &Scheduler, machine: &ShardCtrler, tolerance_percent: u64) -> PlanRebalanceResponse {
    let automatic = tolerance(scheduler, machine);
    let percent = if tolerance_percent == 0 { automatic.percent } else { tolerance_percent };
    // An operator who asks for it gets even sizes, however small they are.
    let tolerance = Tolerance { percent, bytes_min: 0, ..automatic };
    let config = machine.latest_config().num;
    let MeasuredPlan { loads, groups, plan, .. } =
        match measure_and_plan(scheduler, machine, tolerance, |_| false) {
            Ok(measured) => measured,
            Err(refusal) => {
                return PlanRebalanceResponse { refusal, config, ..PlanRebalanceResponse::default() };
            }
        };
    let spread = |load_balance::LoadSpread { heaviest, lightest }| Some(LoadSpread { heaviest, lightest });
    let planned_move = |load_balance::PlannedMove { shard, from, to, .. }| PlannedMove {
        shard,
        from,
        to,
        bytes: loads[shard as usize].bytes,
    };
    PlanRebalanceResponse {
        config,
        moves: plan.moves.into_iter().map(planned_move).collect(),
        before: spread(plan.before),
        after: spread(plan.after),
        groups: groups.into_values().collect(),
        ..PlanRebalanceResponse::default()
    }
}

/// Returns a group that has not settled the latest config (finished all its shard moves up to it), if there
/// is one.
pub(super) fn find_unsettled_group(machine: &ShardCtrler) -> Option<&GroupRecord> {
    let is_active = |group: &&GroupRecord| group.gid != 0 && group.state() != GroupState::TornDown;
    machine
        .registry()
        .groups
        .iter()
        .filter(is_active)
        .find(|group| group.settled < machine.latest_config().num)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn leader_cost_requires_fresh_report_of_all_shards() {
        let reports = LoadReports::default();
        let group = GroupRecord { gid: 7, incarnation: 3, ..GroupRecord::default() };
        let report = |incarnation, shards: &[(u32, u64)]| {
            let load =
                |&(shard, milli_cost): &(u32, u64)| ShardLoad { shard, milli_cost, bytes: 1, milli_ops: 1 };
            let shards = shards.iter().map(load).collect();
            reports.record(vec![GroupLoadReport { gid: 7, incarnation, shards }]);
        };
        let cost = || reports.leader_costs(&[7, 8, 7])(&group);
        assert_eq!(cost(), None, "no report yet");
        report(3, &[(0, 5_000), (1, 1_000), (2, 4_000)]);
        assert_eq!(cost(), Some(LEADER_MILLI_COST + 10_000), "an outgoing shard still counts");
        report(3, &[(0, 5_000), (1, 1_000)]);
        assert_eq!(cost(), None, "shard 2 has not been measured yet");
        report(2, &[(0, 5_000), (2, 4_000)]);
        assert_eq!(cost(), None, "the report is from another incarnation");
        report(3, &[(0, u64::MAX), (2, 4_000)]);
        assert_eq!(cost(), Some(u64::MAX));
        tokio::time::advance(REPORT_MAX_AGE).await;
        assert_eq!(cost(), None, "the report has expired");
        assert_eq!(reports.leader_costs(&[7, 8, 7])(&GroupRecord::default()), Some(0), "the controller");
    }
}
