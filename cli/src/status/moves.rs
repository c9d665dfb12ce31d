//! Which shards are on their way, and how far.

use flotilla_proto::kv_v1::{MoveProgress, ReplicaStatus, ShardPhase, ShardStatus};

use super::health::{active_groups, leader_shards};
use crate::probe::ClusterView;

/// A shard on its way, or arrived with work left behind.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ActiveMove {
    /// Which shard.
    pub shard: u32,
    /// The old owner.
    pub from: u64,
    /// The new owner.
    pub to: u64,
    /// What is going on, for people.
    pub step: String,
    /// Bytes that the new owner has.
    pub bytes_done: u64,
    /// Bytes it still has to get, as the old owner last said.
    pub bytes_remaining: u64,
    /// How fast it goes.
    pub bytes_per_second: u64,
    /// How much longer the copy will take, in milliseconds; 0: not known.
    pub eta_ms: u64,
    /// How long its writers were slowed down at the old owner, added up, in milliseconds.
    pub slowed_ms: u64,
    /// Attempts that failed.
    pub retries: u32,
    /// What the last of them failed on; empty: nothing.
    pub last_error: String,
}

impl ActiveMove {
    /// How far the copy is, 0 to 100; nothing to copy counts as not begun.
    pub fn percent(&self) -> u64 {
        let total = u128::from(self.bytes_done) + u128::from(self.bytes_remaining);
        let percent = (u128::from(self.bytes_done) * 100).checked_div(total).unwrap_or(0);
        u64::try_from(percent).unwrap_or(100)
    }
}

/// Every shard on its way, by shard; a move that both sides report stands there once, as the new owner sees it.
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
        shard_move.slowed_ms = throttled_ms(view, shard_move);
        // Before the first piece only the old owner knows how much there is.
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

// The old owner's leader says how long it made writers wait.
fn throttled_ms(view: &ClusterView, moving: &ActiveMove) -> u64 {
    let leader = view.leader(moving.from).map(|(_, replica)| replica);
    let reported = leader.into_iter().flat_map(|leader| &leader.moves);
    reported
        .filter(|reported| reported.shard == moving.shard && reported.from == moving.from)
        .map(|reported| reported.throttled_ms)
        .max()
        .unwrap_or(0)
}

/// The last moves that ended, as the nodes remember them, newest last.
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
        ShardPhase::Gcing => "served by its new owner, the old one deletes".to_owned(),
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
        slowed_ms: 0,
        retries,
        last_error,
    })
}

fn outgoing_move(gid: u64, shard: &ShardStatus) -> Option<ActiveMove> {
    let step = match shard.phase() {
        ShardPhase::BePulling => "waiting for its new owner",
        ShardPhase::Sealed => "sealed, the last changes are on their way",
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
        slowed_ms: 0,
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
                .expect("it moves away");
        assert_eq!(moving.percent(), 0);
        (moving.bytes_done, moving.bytes_remaining) = (30, 10);
        assert_eq!(moving.percent(), 75);
        moving.bytes_done = u64::MAX;
        assert_eq!(moving.percent(), 99);
    }
}
