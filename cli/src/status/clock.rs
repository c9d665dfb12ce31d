//! Finds clock problems: nodes whose clocks differ, and replicated time that is ahead of the clocks.

use std::time::Duration;

use flotilla_proto::kv_v1::ShardStatus;
use flotilla_types::clock::excursion_ms;
use serde_json::{Value, json};

use super::health::{active_groups, leader_shards};
use crate::duration;
use crate::probe::ClusterView;
use crate::table::format_ranges;

const NEXT_STEP: &str = "check that the nodes' clocks are correct now, then run `flotilla ctl reset-clock`";

/// The controller (group 0, without shards) or the shards of one group whose time is ahead of the clocks.
struct Excursion {
    gid: u64,
    shards: Vec<u32>,
    /// The largest difference.
    ahead_ms: u64,
}

/// Returns one sentence per clock problem.
pub fn problems(view: &ClusterView) -> Vec<String> {
    let now_ms = median_clock_ms(view);
    let mut problems = Vec::new();
    for (node, clock_ms) in clocks(view) {
        let ahead = excursion_ms(clock_ms, now_ms).map(|by_ms| (by_ms, "ahead of"));
        let behind = excursion_ms(now_ms, clock_ms).map(|by_ms| (by_ms, "behind"));
        problems.extend(ahead.or(behind).map(|(by_ms, direction)| {
            let by = format_ms(by_ms);
            format!(
                "the clock of node {node} is {by} {direction} the nodes' median; check their time servers"
            )
        }));
    }
    for found in excursions(view) {
        let effect = match found.gid {
            0 => "locks do not expire",
            _ => "keys do not expire and write ids from correct clocks may be refused",
        };
        let (subject, by) = (subject(&found), format_ms(found.ahead_ms));
        problems.push(format!("the time of {subject} is {by} ahead of the clocks, so {effect}; {NEXT_STEP}"));
    }
    // After the reset of a long excursion, the clocks reach the timestamps of the writes that it evicted.
    let refused = |shard: &ShardStatus| match excursion_ms(shard.time_ms, now_ms) {
        Some(_) => 0,
        None => shard.id_time_ms,
    };
    for found in shards_ahead(view, refused) {
        problems.push(format!(
            "for another {}, write ids from correct clocks are refused in {}, because writes with such \
             timestamps were applied during a clock excursion; Flotilla's client adapts, and other clients \
             must take `issued_at_ms` from the `time_ms` of the reply",
            format_ms(found.ahead_ms),
            subject(&found)
        ));
    }
    problems
}

/// Returns what `flotilla ctl reset-clock` would reset, as JSON.
pub fn excursions_json(view: &ClusterView) -> Value {
    let entry =
        |found: Excursion| json!({ "gid": found.gid, "shards": found.shards, "ahead_ms": found.ahead_ms });
    excursions(view).into_iter().map(entry).collect()
}

fn excursions(view: &ClusterView) -> Vec<Excursion> {
    let controller = view.leader(0).and_then(|(_, leader)| {
        let ahead_ms = excursion_ms(leader.controller_time_ms, median_clock_ms(view))?;
        Some(Excursion { gid: 0, shards: Vec::new(), ahead_ms })
    });
    controller.into_iter().chain(shards_ahead(view, |shard| shard.time_ms)).collect()
}

fn shards_ahead(view: &ClusterView, time_ms: impl Fn(&ShardStatus) -> u64) -> Vec<Excursion> {
    let now_ms = median_clock_ms(view);
    let in_group = |gid| {
        let shards = leader_shards(view, gid).iter();
        let (shards, ahead): (Vec<u32>, Vec<u64>) =
            shards.filter_map(|shard| Some((shard.shard, excursion_ms(time_ms(shard), now_ms)?))).unzip();
        Some(Excursion { gid, shards, ahead_ms: ahead.into_iter().max()? })
    };
    active_groups(view).filter_map(|group| in_group(group.gid)).collect()
}

/// Returns the id and the wall clock of each reachable node.
fn clocks(view: &ClusterView) -> impl Iterator<Item = (u64, u64)> {
    let statuses = view.nodes.iter().filter_map(|probed| probed.status.as_ref().ok());
    statuses.map(|status| (status.node, status.clock_ms)).filter(|(_, clock_ms)| *clock_ms != 0)
}

/// Returns the median of the nodes' clocks, or 0 if none is known. One wrong clock does not change it.
fn median_clock_ms(view: &ClusterView) -> u64 {
    let mut clocks: Vec<u64> = clocks(view).map(|(_, clock_ms)| clock_ms).collect();
    clocks.sort_unstable();
    clocks.get(clocks.len() / 2).copied().unwrap_or(0)
}

fn subject(Excursion { gid, shards, .. }: &Excursion) -> String {
    match shards[..] {
        [] => "the controller".to_owned(),
        [shard] => format!("shard {shard} of group {gid}"),
        _ => format!("shards {} of group {gid}", format_ranges(shards)),
    }
}

fn format_ms(ms: u64) -> String {
    duration::format(Duration::from_millis(ms))
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::GroupRecord;
    use flotilla_proto::kv_v1::{GetStatusResponse, GroupStatus, ReplicaStatus};

    use super::*;
    use crate::probe::ProbedNode;

    const NOW: u64 = 1_800_000_000_000;
    const HOUR: u64 = 3_600_000;

    /// Returns the problems of a cluster in which node 1 leads group 1, which has shard 7.
    fn problems_of(clocks: [u64; 3], time_ms: u64, id_time_ms: u64) -> String {
        let shards = vec![ShardStatus { shard: 7, time_ms, id_time_ms, ..ShardStatus::default() }];
        let group = Some(GroupStatus { shards, ..GroupStatus::default() });
        let mut leader = Some(ReplicaStatus { gid: 1, role: "leader".into(), group, ..Default::default() });
        let mut view = ClusterView::default();
        view.registry.groups = vec![GroupRecord { gid: 1, ..GroupRecord::default() }];
        for (node, clock_ms) in (1..).zip(clocks) {
            let replicas = leader.take().into_iter().collect();
            let status = Ok(GetStatusResponse { node, clock_ms, replicas, ..GetStatusResponse::default() });
            view.nodes.push(ProbedNode { node, address: String::new(), status });
        }
        problems(&view).join("\n")
    }

    #[test]
    fn one_wrong_clock_is_blamed_on_its_node_and_not_on_the_shards() {
        assert_eq!(problems_of([NOW; 3], NOW + 10_000, NOW + 10_000), "");
        let problems = problems_of([NOW - HOUR, NOW, NOW], NOW, NOW);
        assert!(problems.starts_with("the clock of node 1 is 1 h 0 min behind"), "{problems}");
        assert!(!problems.contains("reset-clock"), "{problems}");
    }

    #[test]
    fn reset_is_suggested_only_if_it_would_help() {
        let ahead = problems_of([NOW; 3], NOW + HOUR, NOW + HOUR);
        assert!(ahead.starts_with("the time of shard 7 of group 1 is 1 h 0 min ahead"), "{ahead}");
        assert!(ahead.ends_with("`flotilla ctl reset-clock`"), "{ahead}");
        let refused = problems_of([NOW; 3], NOW, NOW + HOUR);
        assert!(refused.starts_with("for another 1 h 0 min") && !refused.contains("reset"), "{refused}");
    }
}
