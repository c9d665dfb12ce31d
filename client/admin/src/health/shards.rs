//! Finds the group that holds each shard, and the shards that no group with a quorum serves.

use std::collections::BTreeMap;

use flotilla_proto::format::{self, agree};
use flotilla_proto::kv_v1::{ShardPhase, ShardStatus};
use serde::Serialize;

use crate::health::groups::{Groups, STARTUP_MS_MAX, has_started_within};
use crate::health::{ActiveMove, ClusterView, Problem, ProblemKind, STUCK_MS_MIN};

/// The state of one shard.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ShardHealth {
    /// The shard number.
    pub shard: u32,
    /// The group that holds the shard now, which during a move is the source until the handoff. If no replica
    /// reports the shard, its owner in the config. 0 means none.
    pub owner: u64,
    /// Whether that group serves the shard, and has a reachable leader with a quorum.
    pub served: bool,
    /// Whether the shard is briefly not served because a working move is in its handoff.
    pub in_cutover: bool,
    /// Whether the shard is briefly not served because its group is starting or electing a leader.
    pub waiting: bool,
    /// The number of keys, or 0 if no replica reports the shard.
    pub keys: u64,
    /// The size of the keys and values.
    pub bytes: u64,
}

/// Why a shard is not served.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    NoGroup,
    NoQuorum,
    LeaderUnreachable,
    HandoffStuck,
    NotReceived,
    /// The group has a leader, and is about to apply its first config.
    Starting,
    Electing,
}

/// Returns the state of every shard in the config, and one problem for each reason why some are not served.
pub(super) fn assess(
    view: &ClusterView,
    groups: &Groups,
    moves: &[ActiveMove],
) -> (Vec<ShardHealth>, Vec<Problem>) {
    let mut held = BTreeMap::new();
    for group in groups.values() {
        for status in group.shards() {
            let is_served = match status.phase() {
                ShardPhase::Serving | ShardPhase::Gcing | ShardPhase::BePulling => group.leader.is_some(),
                ShardPhase::Sealed => false,
                ShardPhase::Absent | ShardPhase::Pulling => continue,
            };
            let found = (is_served, group.gid, status);
            let best = held.entry(status.shard).or_insert(found);
            if recency(status) > recency(best.2) {
                *best = found;
            }
        }
    }
    let moves: BTreeMap<u32, &ActiveMove> = moves.iter().map(|moving| (moving.shard, moving)).collect();
    let mut unserved: BTreeMap<Cause, (Vec<u32>, Vec<u64>)> = BTreeMap::new();
    let mut shards = Vec::new();
    for (shard, assigned) in (0..).zip(view.config.iter().flat_map(|config| &config.shards)) {
        let moving = moves.get(&shard);
        let (served, owner, status) = match held.get(&shard) {
            Some(&(served, gid, status)) => (served, gid, Some(status)),
            // The source of a move holds the shard until the handoff, even if it does not report.
            None => (false, moving.map_or(*assigned, |moving| moving.from), None),
        };
        let cause = match moving.filter(|_| status.is_some_and(|it| it.phase() == ShardPhase::Sealed)) {
            _ if served => None,
            Some(moving) => handoff_failure(groups, moving),
            None if *assigned == 0 => Some((Cause::NoGroup, 0)),
            None => leader_failure(groups, owner).or_else(|| match moving {
                // The target responded before the handoff, and the source after it.
                Some(moving) => handoff_failure(groups, moving),
                None if is_starting(groups, *assigned) => Some((Cause::Starting, *assigned)),
                None => Some((Cause::NotReceived, *assigned)),
            }),
        };
        // An election is a problem of its own.
        if let Some((cause, gid)) = cause.filter(|(cause, _)| *cause != Cause::Electing) {
            let (shards, gids) = unserved.entry(cause).or_default();
            shards.push(shard);
            gids.push(gid);
        }
        let (keys, bytes) = status.map_or((0, 0), |status| (status.keys, status.bytes));
        shards.push(ShardHealth {
            shard,
            owner,
            served: served && !groups.get(&owner).is_some_and(|group| group.is_fenced()),
            in_cutover: !served && cause.is_none(),
            waiting: matches!(cause, Some((Cause::Starting | Cause::Electing, _))),
            keys,
            bytes,
        });
    }
    let problem = |(cause, (shards, mut gids)): (Cause, (Vec<u32>, Vec<u64>))| {
        gids.sort_unstable();
        gids.dedup();
        gids.retain(|gid| *gid != 0);
        let age_ms = gids.iter().filter_map(|gid| groups.get(gid)?.no_quorum_ms).max();
        let is_readable = |gid: &u64| {
            groups.get(gid).is_some_and(|group| group.replicas.iter().any(|(_, it)| it.role != "stopped"))
        };
        let readable: Vec<u64> = gids.iter().copied().filter(is_readable).collect();
        let is_routine =
            cause == Cause::Starting || (cause == Cause::NoGroup && has_started_within(view, STARTUP_MS_MAX));
        let problem = describe(cause, &shards, &gids, &readable).routine_if(is_routine);
        problem.in_groups(gids).aged(view.now_ms, age_ms)
    };
    (shards, unserved.into_iter().map(problem).collect())
}

/// Orders the claims of several groups to one shard. They differ because groups report at different times.
fn recency(status: &ShardStatus) -> (u64, bool) {
    (status.config, matches!(status.phase(), ShardPhase::Serving | ShardPhase::Gcing))
}

fn leader_failure(groups: &Groups, gid: u64) -> Option<(Cause, u64)> {
    let group = groups.get(&gid).filter(|group| gid != 0 && group.leader.is_none())?;
    let cause = match group.has_quorum() {
        true => Cause::LeaderUnreachable,
        false if group.is_electing => Cause::Electing,
        false => Cause::NoQuorum,
    };
    Some((cause, gid))
}

/// Returns whether the group has applied no config yet, and the controller is able to supply one.
fn is_starting(groups: &Groups, gid: u64) -> bool {
    let state = groups.get(&gid).and_then(|group| group.state());
    state.is_some_and(|state| state.config == 0) && groups.get(&0).is_some_and(|it| it.has_quorum())
}

/// Returns why a sealed shard stays unavailable, or `None` if its target is about to serve it.
fn handoff_failure(groups: &Groups, moving: &ActiveMove) -> Option<(Cause, u64)> {
    let failing = (moving.failing_ms >= STUCK_MS_MIN).then_some((Cause::HandoffStuck, moving.to));
    let failures = [leader_failure(groups, moving.to), leader_failure(groups, moving.from), failing];
    failures.into_iter().flatten().min_by_key(|(cause, _)| *cause == Cause::Electing)
}

/// `readable` are those of the groups `gids` that still have a running replica.
fn describe(cause: Cause, shards: &[u32], gids: &[u64], readable: &[u64]) -> Problem {
    let restore_quorum = match readable {
        [] => "restore the quorum; no replica is available, so even stale reads fail".to_owned(),
        _ => format!(
            "restore the quorum; until then, `flotilla get --stale` reads from a remaining replica of {}",
            format::groups(readable.iter().copied())
        ),
    };
    let groups = format::groups(gids.iter().copied());
    let has = agree(gids, "has", "have");
    let them = agree(shards, "it", "them");
    let (reason, next_step) = match cause {
        Cause::NoGroup => {
            ("no group has joined yet".to_owned(), "create one with `flotilla ctl join GID=NODE,NODE,NODE`")
        }
        Cause::NoQuorum => (format!("{groups} {has} no quorum"), restore_quorum.as_str()),
        Cause::LeaderUnreachable => {
            (format!("the leader of {groups} is unreachable"), "restore the connection to the leader")
        }
        Cause::HandoffStuck => {
            (format!("the move to {groups} is stuck in its handoff"), "remove the cause of the stuck move")
        }
        Cause::NotReceived | Cause::Starting | Cause::Electing => (
            format!("{groups} {has} not received {them} yet"),
            "wait; if this persists, check that the controller has a quorum and that no move is stuck",
        ),
    };
    let message = format!("{} {} not served: {reason}", format::shards(shards), agree(shards, "is", "are"));
    Problem::new(ProblemKind::ShardsUnserved, message, next_step)
}
