//! Names the shards that no move can relieve, and their busiest keys.

use flotilla_proto::ctrl_v1;
use flotilla_proto::kv_v1::BusyKey;
use serde::Serialize;

use crate::health::groups::{Groups, Statuses};
use crate::health::{ClusterView, Problem, ProblemKind};

/// A shard that overloads its group alone.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct HotShard {
    /// The shard number.
    pub shard: u32,
    /// The group that owns it.
    pub gid: u64,
    /// Its recent operations on keys per second.
    pub ops_per_second: u64,
    /// Its part of the cluster's traffic, in percent.
    pub traffic_percent: u32,
    /// The keys that the group's leader reports, the busiest first. Empty if no key stands out, or if the
    /// caller is not an admin.
    pub busy_keys: Vec<BusyKey>,
}

/// Returns the hot shards that the scheduler reports, the busiest first.
pub(super) fn find(view: &ClusterView, groups: &Groups, statuses: &Statuses) -> Vec<HotShard> {
    let with_keys = |&ctrl_v1::HotShard { shard, gid, milli_ops, traffic_percent }| {
        let leader = groups.get(&gid).and_then(|group| statuses.get(&group.leader?.0));
        let keys = leader.into_iter().flat_map(|status| &status.busy_keys);
        let busy_keys = keys.filter(|key| key.shard == shard).cloned().collect();
        HotShard { shard, gid, ops_per_second: milli_ops / 1000, traffic_percent, busy_keys }
    };
    view.scheduler.iter().flat_map(|scheduler| &scheduler.hot_shards).map(with_keys).collect()
}

pub(super) fn problem(hot: &HotShard) -> Problem {
    let HotShard { shard, gid, ops_per_second, traffic_percent, busy_keys } = hot;
    let mut message = format!(
        "shard {shard} alone overloads group {gid} with {traffic_percent}% of the cluster's traffic \
         ({ops_per_second} operations per second), which no move can fix"
    );
    if !busy_keys.is_empty() {
        let keys: Vec<String> = busy_keys.iter().map(describe_key).collect();
        message += &format!("; its busiest keys: {}", keys.join(", "));
    }
    let next_step = "if its requests are slow, spread them over more keys and hashtags, or cache its reads";
    Problem::new(ProblemKind::HotShard, message, next_step).in_groups([*gid])
}

fn describe_key(BusyKey { key, database, percent, .. }: &BusyKey) -> String {
    match database {
        0 => format!("\"{key}\" (about {percent}%)"),
        _ => format!("\"{key}\" in database {database} (about {percent}%)"),
    }
}
