//! Derives the progress of shard moves from the status of the source and target groups.

use flotilla_proto::kv_v1::{MoveProgress, ReplicaStatus, ShardPhase, ShardStatus};

use super::health::{active_groups, leader_shards};
use crate::probe::ClusterView;

/// A shard that is being copied, or whose source has yet to delete it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ActiveMove {
    /// The shard number.
    pub shard: u32,
    /// The source group.
    pub from: u64,
    /// The target group.
    pub to: u64,
    /// A description of the current step.
    pub step: String,
    /// The bytes that the target has received.
    pub bytes_done: u64,
    /// The bytes left to copy, as last reported by the source.
    pub bytes_remaining: u64,
    /// The current copy rate.
    pub bytes_per_second: u64,
    /// The estimated remaining time of the copy, or 0 if unknown.
    pub eta_ms: u64,
    /// The total time for which the source has delayed writes to the shard.
    pub throttled_ms: u64,
    /// The number of failed attempts.
    pub retries: u32,
    /// The error of the last failed attempt, or empty.
    pub last_error: String,
}

impl ActiveMove {
    /// Returns the progress of the copy, from 0 to 100. It is 0 if the size is zero or not yet known.
    pub fn percent(&self) -> u64 {
        let total = u128::from(self.bytes_done) + u128::from(self.bytes_remaining);
        let percent = (u128::from(self.bytes_done) * 100).checked_div(total).unwrap_or(0);
        u64::try_from(percent).unwrap_or(100)
    }
}

/// Returns the moves in progress, ordered by shard. If both groups report a move, the target's report is
/// used.
pub fn active_moves(view: &ClusterView) -> Vec<ActiveMove> {
    let mut moves: Vec<ActiveMove> = Vec::new();
    for group in active_groups(view) {
        let leader = view.leader(group.gid).map(|(_, replica)| replica);
        moves.extend(
            leader_shards(view, group.gid)
                .iter()
                .filter_map(|shard| incoming_move(group.gid, shard, leader?)),
        );
    }
    for shard_move in &mut moves {
        shard_move.throttled_ms = throttled_ms(view, shard_move);
        // Until the first chunk arrives, only the source knows the size of the shard.
        if (shard_move.bytes_done, shard_move.bytes_remaining) == (0, 0) {
            let at_source =
                leader_shards(view, shard_move.from).iter().find(|shard| shard.shard == shard_move.shard);
            let leaving = at_source.filter(|shard| shard.phase() == ShardPhase::BePulling);
            shard_move.bytes_remaining = leaving.map_or(0, |shard| shard.bytes);
        }
    }
    for group in active_groups(view) {
        for shard in leader_shards(view, group.gid) {
            let already_listed = moves.iter().any(|other| other.shard == shard.shard);
            moves.extend(outgoing_move(group.gid, shard).into_iter().filter(|_| !already_listed));
        }
    }
    moves.sort_by_key(|moving| moving.shard);
    moves
}

/// Returns the total write delay that the leader of the source group reports for `moving`.
fn throttled_ms(view: &ClusterView, moving: &ActiveMove) -> u64 {
    let leader = view.leader(moving.from).map(|(_, replica)| replica);
    let reported = leader.into_iter().flat_map(|leader| &leader.moves);
    reported
        .filter(|reported| reported.shard == moving.shard && reported.from == moving.from)
        .map(|reported| reported.throttled_ms)
        .max()
        .unwrap_or(0)
}

/// Returns the recently finished moves that the nodes remember, each with its target group, oldest first.
pub fn finished_moves(view: &ClusterView) -> Vec<(u64, MoveProgress)> {
    let statuses = view.nodes.iter().filter_map(|probed| probed.status.as_ref().ok());
    let replicas = statuses.flat_map(|status| &status.replicas);
    let ended = replicas.flat_map(|replica| {
        replica
            .moves
            .iter()
            .filter(|shard_move| shard_move.finished)
            .map(move |shard_move| (replica.gid, shard_move.clone()))
    });
    let mut ended: Vec<_> = ended.collect();
    ended.sort_by_key(|(gid, shard_move)| (shard_move.started_ms, shard_move.config, *gid, shard_move.shard));
    ended
}

fn incoming_move(gid: u64, shard: &ShardStatus, leader: &ReplicaStatus) -> Option<ActiveMove> {
    let state = shard.moving.clone().unwrap_or_default();
    let step = match shard.phase() {
        ShardPhase::Pulling if state.step.is_empty() => "copying".to_owned(),
        ShardPhase::Pulling => format!("copying {}", state.step),
        ShardPhase::Gcing => "served by the target; deleting at the source".to_owned(),
        _ => return None,
    };
    let is_this_move = |progress: &&MoveProgress| {
        progress.shard == shard.shard && !progress.finished && progress.config == state.config
    };
    let progress = leader.moves.iter().find(is_this_move).cloned().unwrap_or_default();
    let MoveProgress { bytes_per_second, retries, last_error, eta_ms, .. } = progress;
    Some(ActiveMove {
        shard: shard.shard,
        from: state.peer,
        to: gid,
        step,
        bytes_done: state.bytes_done,
        bytes_remaining: state.bytes_remaining,
        bytes_per_second,
        eta_ms,
        throttled_ms: 0,
        retries,
        last_error,
    })
}

fn outgoing_move(gid: u64, shard: &ShardStatus) -> Option<ActiveMove> {
    let step = match shard.phase() {
        ShardPhase::BePulling => "waiting for the target to pull",
        ShardPhase::Sealed => "sealed; copying the last changes",
        _ => return None,
    };
    let state = shard.moving.clone().unwrap_or_default();
    Some(ActiveMove {
        shard: shard.shard,
        from: gid,
        to: state.peer,
        step: step.to_owned(),
        bytes_done: 0,
        bytes_remaining: shard.bytes,
        bytes_per_second: 0,
        eta_ms: 0,
        throttled_ms: 0,
        retries: 0,
        last_error: String::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_is_done_over_total_without_overflow() {
        let mut moving =
            outgoing_move(1, &ShardStatus { phase: ShardPhase::BePulling.into(), ..ShardStatus::default() })
                .expect("the shard is outgoing");
        assert_eq!(moving.percent(), 0);
        (moving.bytes_done, moving.bytes_remaining) = (30, 10);
        assert_eq!(moving.percent(), 75);
        moving.bytes_done = u64::MAX;
        assert_eq!(moving.percent(), 99);
    }
}
