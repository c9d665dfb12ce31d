//! Finds nodes whose clocks differ, and replicated time that is ahead of the clocks.

use flotilla_proto::format;
use flotilla_proto::kv_v1::ShardStatus;
use flotilla_types::clock::clock_jump_ms;
use serde::Serialize;

use crate::health::groups::Groups;
use crate::health::{ClusterView, Problem, ProblemKind};

/// The largest difference between two clocks at which a leader still stamps commands with its time.
const SKEW_MS_MAX: u64 = 10_000;

/// The controller or the shards of one group whose replicated time is ahead of the clocks.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ClockJump {
    /// The group. 0 is the controller.
    pub gid: u64,
    /// The shards. Empty for the controller.
    pub shards: Vec<u32>,
    /// The largest difference.
    pub ahead_ms: u64,
}

impl ClockJump {
    fn subject(&self) -> String {
        match self.gid {
            0 => format::group(0),
            gid => format!("{} of group {gid}", format::shards(&self.shards)),
        }
    }
}

/// Returns what `flotilla ctl reset-clock` would reset.
pub(super) fn clock_jumps(view: &ClusterView, groups: &Groups) -> Vec<ClockJump> {
    let now_ms = view.median_clock_ms();
    let controller = groups.get(&0).and_then(|controller| {
        let ahead_ms = clock_jump_ms(controller.leader?.1.controller_time_ms, now_ms)?;
        Some(ClockJump { gid: 0, shards: Vec::new(), ahead_ms })
    });
    controller.into_iter().chain(shards_ahead(groups, now_ms, |shard| shard.time_ms)).collect()
}

pub(super) fn problems(view: &ClusterView, groups: &Groups, clock_jumps: &[ClockJump]) -> Vec<Problem> {
    let now_ms = view.median_clock_ms();
    let skewed = view.statuses().filter(|it| it.clock_ms != 0 && it.clock_ms.abs_diff(now_ms) > SKEW_MS_MAX);
    let skewed = skewed.map(|status| {
        let node = status.node;
        let by = format::millis(status.clock_ms.abs_diff(now_ms));
        let direction = if status.clock_ms > now_ms { "ahead of" } else { "behind" };
        let message = format!(
            "the clock of node {node} is {by} {direction} the nodes' median, so TTLs and locks may not \
             work in a group that it leads"
        );
        let limit = SKEW_MS_MAX / 1000;
        let next_step = format!("check the time servers, and keep the clocks within {limit} s of each other");
        Problem::new(ProblemKind::ClockSkew, message, next_step).on_nodes([node])
    });
    let ahead = clock_jumps.iter().map(|found| {
        let effect = match found.gid {
            0 => "the migration lock does not expire",
            _ => "keys do not expire and write ids from correct clocks may be refused",
        };
        let subject = found.subject();
        let by = format::millis(found.ahead_ms);
        let problem = Problem::new(
            ProblemKind::ClockJump,
            format!("the time of {subject} is {by} ahead of the clocks, so {effect}"),
            "check that the nodes' clocks are correct now, then run `flotilla ctl reset-clock`",
        );
        problem.in_groups([found.gid])
    });
    // After the reset of a long clock jump, the clocks reach the timestamps of the writes that it evicted.
    let refused_until = |shard: &ShardStatus| match clock_jump_ms(shard.time_ms, now_ms) {
        Some(_) => 0,
        None => shard.id_time_ms,
    };
    let refused = shards_ahead(groups, now_ms, refused_until).into_iter().map(|found| {
        let problem = Problem::new(
            ProblemKind::ClockJump,
            format!(
                "for another {}, write ids from correct clocks are refused in {}, because writes with such \
                 timestamps were applied during a clock jump",
                format::millis(found.ahead_ms),
                found.subject()
            ),
            "wait; Flotilla's client adapts, and other clients must take `issued_at_ms` from the \
             `time_ms` of the reply",
        );
        problem.in_groups([found.gid])
    });
    skewed.chain(ahead).chain(refused).collect()
}

fn shards_ahead(groups: &Groups, now_ms: u64, time_ms: impl Fn(&ShardStatus) -> u64) -> Vec<ClockJump> {
    let led = groups.values().filter(|group| group.leader.is_some());
    led.filter_map(|group| {
        let shards = group.shards().iter();
        let (shards, ahead): (Vec<u32>, Vec<u64>) =
            shards.filter_map(|shard| Some((shard.shard, clock_jump_ms(time_ms(shard), now_ms)?))).unzip();
        Some(ClockJump { gid: group.gid, shards, ahead_ms: ahead.into_iter().max()? })
    })
    .collect()
}
