//! Plans shard moves that even out the load of the groups, from the load reports that their leaders send.
//!
//! The reports live only in the memory of the controller's leader. A new leader plans nothing until every
//! group has reported. A plan takes effect as one configuration, and only if no other one was committed in
//! between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{
    GroupLoad, GroupRecord, PlanRebalanceResponse, PlannedMove, ReportLoadsRequest, ShardLoad, Spread,
};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::{ClusterSettings, GroupState};
use flotilla_shardctrler::plan::{self, Load, Plan};
use parking_lot::Mutex;
use tokio::time::Instant;

/// What a report says counts for so long.
const REPORT_MAX_AGE: Duration = Duration::from_secs(20);
/// What a leader costs its node besides its operations, as so many more: those of idle groups are no reason to transfer one.
const LEADER_MILLI_OPS: u64 = 200_000;
/// How much heavier than the average a group may be, if the cluster's settings do not say.
const TOLERANCE_PERCENT: u64 = 20;

struct Report {
    incarnation: u64,
    at: Instant,
    shards: Vec<ShardLoad>,
}

impl Report {
    /// Whether it is of this life of the group, and not old.
    fn is_of(&self, group: &GroupRecord) -> bool {
        self.incarnation == group.incarnation && self.at.elapsed() < REPORT_MAX_AGE
    }
}

/// What the groups have said of themselves; cheap to clone.
#[derive(Clone, Default)]
pub struct LoadReports(Arc<Mutex<BTreeMap<u64, Report>>>);

impl LoadReports {
    /// A group has reported.
    pub fn take(&self, request: ReportLoadsRequest) {
        let ReportLoadsRequest { gid, incarnation, shards } = request;
        let mut reports = self.0.lock();
        reports.retain(|_, report| report.at.elapsed() < REPORT_MAX_AGE);
        reports.insert(gid, Report { incarnation, at: Instant::now(), shards });
    }

    /// What leading a group costs; none: it has not said lately what each of its `shards` does, since one of them or its leader came just
    /// now.
    pub fn cost(&self, group: &GroupRecord, shards: &[u64]) -> Option<u64> {
        if group.gid == 0 {
            return Some(LEADER_MILLI_OPS);
        }
        let reports = self.0.lock();
        let said = &reports.get(&group.gid).filter(|report| report.is_of(group))?.shards;
        let is_own = |shard: &ShardLoad| shards.get(shard.shard as usize) == Some(&group.gid);
        let known = said.iter().filter(|shard| is_own(shard)).count();
        let sum = said.iter().fold(LEADER_MILLI_OPS, |sum, shard| sum.saturating_add(shard.milli_ops));
        (known >= shards.iter().filter(|owner| **owner == group.gid).count()).then_some(sum)
    }

    /// The load of each shard, by what its owner says.
    fn loads(&self, machine: &ShardCtrler, live: &[&GroupRecord]) -> Result<Vec<Load>, String> {
        let reports = self.0.lock();
        let shards = &machine.latest().shards;
        let mut loads = vec![None; shards.len()];
        for group in live {
            let report = reports.get(&group.gid).filter(|report| report.is_of(group));
            let report = report.ok_or_else(|| {
                format!(
                    "group {} has not said lately what its shards hold and do: retry in 10 s; if this stays, see \
                     `flotilla status` whether it has a leader",
                    group.gid
                )
            })?;
            for said in &report.shards {
                let at = said.shard as usize;
                if shards.get(at) == Some(&group.gid) {
                    loads[at] = Some(Load { bytes: said.bytes, milli_ops: said.milli_ops });
                }
            }
        }
        // Taken for empty, a shard that has just arrived would be followed by others.
        let of_live = |gid: &u64| live.iter().any(|group| group.gid == *gid);
        let known = loads.into_iter().zip(shards).zip(0..).map(|((load, gid), shard)| match load {
            None if of_live(gid) => Err(format!(
                "group {gid} has not said yet what shard {shard} holds and does, as it or its leader came just now: \
                 retry in 10 s"
            )),
            load => Ok(load.unwrap_or_default()),
        });
        known.collect()
    }
}

/// What would make the groups more equal, as this state and these reports see it. `tolerance_percent` 0: as the settings say.
pub fn plan(machine: &ShardCtrler, reports: &LoadReports, tolerance_percent: u64) -> PlanRebalanceResponse {
    let directory = machine.directory();
    let settings: ClusterSettings = directory.settings.unwrap_or_default();
    let tolerance = match tolerance_percent {
        0 => settings.rebalance_tolerance_percent.unwrap_or(TOLERANCE_PERCENT),
        asked => asked,
    };
    let live: Vec<&GroupRecord> =
        present(machine).filter(|group| group.state() == GroupState::Live).collect();
    let latest = machine.latest();
    let config = latest.num;
    let refused = |refusal| PlanRebalanceResponse { refusal, config, ..PlanRebalanceResponse::default() };
    if let Some(group) = unsettled(machine) {
        return refused(format!(
            "shards are on their way: group {} has settled configuration {} of {config}; retry when they have arrived",
            group.gid, group.settled
        ));
    }
    let loads = match reports.loads(machine, &live) {
        Ok(loads) => loads,
        Err(refusal) => return refused(refusal),
    };
    let gids: BTreeSet<u64> = live.iter().map(|group| group.gid).collect();
    let planned = plan::plan(&latest.shards, &loads, &gids, tolerance);
    let groups = live.iter().map(|group| group_load(group.gid, &latest.shards, &loads)).collect();
    PlanRebalanceResponse { config, groups, ..answer(&planned) }
}

fn present(machine: &ShardCtrler) -> impl Iterator<Item = &GroupRecord> {
    machine.directory().groups.iter().filter(|group| group.gid != 0 && group.state() != GroupState::TornDown)
}

/// A group whose shards have not all come to rest.
pub(super) fn unsettled(machine: &ShardCtrler) -> Option<&GroupRecord> {
    present(machine).find(|group| group.settled < machine.latest().num)
}

fn answer(planned: &Plan) -> PlanRebalanceResponse {
    let spread = |spread: plan::Spread| Spread { heaviest: spread.heaviest, lightest: spread.lightest };
    let one = |one: &plan::PlannedMove| PlannedMove {
        shard: one.shard,
        from: one.from,
        to: one.to,
        bytes: one.bytes,
    };
    PlanRebalanceResponse {
        moves: planned.moves.iter().map(one).collect(),
        before: Some(spread(planned.before)),
        after: Some(spread(planned.after)),
        ..PlanRebalanceResponse::default()
    }
}

fn group_load(gid: u64, shards: &[u64], loads: &[Load]) -> GroupLoad {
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
    async fn what_a_leader_costs_is_known_once_it_has_counted_all_its_shards() {
        let reports = LoadReports::default();
        let group = GroupRecord { gid: 7, incarnation: 3, ..GroupRecord::default() };
        let say = |incarnation, shards: &[(u32, u64)]| {
            let load = |(shard, milli_ops): &(u32, u64)| ShardLoad {
                shard: *shard,
                bytes: 1,
                milli_ops: *milli_ops,
            };
            reports.take(ReportLoadsRequest {
                gid: 7,
                incarnation,
                shards: shards.iter().map(load).collect(),
            });
        };
        let cost = || reports.cost(&group, &[7, 8, 7]);
        assert_eq!(cost(), None, "nobody has said anything");
        say(3, &[(0, 5_000), (1, 1_000), (2, 4_000)]);
        assert_eq!(cost(), Some(LEADER_MILLI_OPS + 10_000), "one that is leaving is served here, too");
        say(3, &[(0, 5_000), (1, 1_000)]);
        assert_eq!(cost(), None, "shard 2 has not been counted yet");
        say(2, &[(0, 5_000), (2, 4_000)]);
        assert_eq!(cost(), None, "that was another life");
        say(3, &[(0, u64::MAX), (2, 4_000)]);
        assert_eq!(cost(), Some(u64::MAX));
        tokio::time::advance(REPORT_MAX_AGE).await;
        assert_eq!(cost(), None, "that was long ago");
        assert_eq!(
            reports.cost(&GroupRecord::default(), &[7, 8, 7]),
            Some(LEADER_MILLI_OPS),
            "the controller"
        );
    }
}
