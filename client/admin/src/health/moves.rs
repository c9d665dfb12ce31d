//! Derives the progress of shard moves from the status of their source and target groups, and finds those
//! that are stuck.

use std::collections::BTreeMap;

use flotilla_proto::format::{self, agree};
use flotilla_proto::kv_v1::{MoveProgress, ShardPhase, ShardStatus};
use serde::Serialize;

use crate::health::groups::{GroupView, Groups};
use crate::health::{ClusterView, Problem, ProblemKind, STUCK_MS_MIN};

/// A shard that is being copied, or whose source has yet to delete it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct ActiveMove {
    /// The shard number.
    pub shard: u32,
    /// The config that started the move.
    pub config: u64,
    /// The source group.
    pub from: u64,
    /// The target group.
    pub to: u64,
    /// The shard's phase at the source: `Serving`, `BePulling`, `Sealed`, or `Absent` (also if unknown).
    pub source_phase: &'static str,
    /// The shard's phase at the target: `Pulling`, `GCing`, or `Absent` (also if unknown).
    pub target_phase: &'static str,
    /// A description of the current step.
    pub step: String,
    /// The progress of the copy from 0 to 100, or `None` if the size is zero or not yet known.
    pub percent: Option<u64>,
    /// The bytes that the target has received.
    pub bytes_done: u64,
    /// The bytes left to copy, as last reported by the source.
    pub bytes_remaining: u64,
    /// The current copy rate.
    pub bytes_per_second: u64,
    /// The time that `bytes_remaining` take at the current rate. `None` if either is 0.
    pub eta_ms: Option<u64>,
    /// The total time for which the source has delayed writes to the shard.
    pub throttled_ms: u64,
    /// The number of failed attempts.
    pub retries: u32,
    /// For how long every attempt has failed, or 0.
    pub failing_ms: u64,
    /// The error of the last attempt, or empty if it succeeded.
    pub last_error: String,
}

/// What one group reports about one shard.
#[derive(Clone, Copy)]
struct Side<'a> {
    status: &'a ShardStatus,
    progress: Option<&'a MoveProgress>,
}

/// Returns the moves in progress, ordered by shard.
pub(super) fn active(groups: &Groups) -> Vec<ActiveMove> {
    let mut sides: BTreeMap<(u64, u32), Side> = BTreeMap::new();
    // Each shard's earliest move as (config, source, target). A later one cannot start before it ends.
    let mut moving: BTreeMap<u32, (u64, u64, u64)> = BTreeMap::new();
    for group in groups.values() {
        let reported = group.leader.into_iter().flat_map(|(_, leader)| &leader.moves);
        let reported: BTreeMap<(u32, u64), &MoveProgress> =
            reported.filter(|it| !it.finished).map(|it| ((it.shard, it.config), it)).collect();
        for status in group.shards() {
            let (peer, config) = status.moving.as_ref().map_or((0, 0), |state| (state.peer, state.config));
            let progress = reported.get(&(status.shard, config)).copied();
            sides.insert((group.gid, status.shard), Side { status, progress });
            let found = match status.phase() {
                ShardPhase::Pulling | ShardPhase::Gcing => (config, peer, group.gid),
                ShardPhase::BePulling | ShardPhase::Sealed => (config, group.gid, peer),
                ShardPhase::Serving | ShardPhase::Absent => continue,
            };
            let earliest = moving.entry(status.shard).or_insert(found);
            *earliest = found.min(*earliest);
        }
    }
    let describe = |(shard, (config, from, to))| {
        let source = sides.get(&(from, shard)).copied();
        let target = sides.get(&(to, shard)).copied();
        with_progress(ActiveMove { shard, config, from, to, ..ActiveMove::default() }, source, target)
    };
    moving.into_iter().map(describe).collect()
}

fn with_progress(mut moving: ActiveMove, source: Option<Side>, target: Option<Side>) -> ActiveMove {
    let phase = |side: Option<Side>| side.map_or(ShardPhase::Absent, |side| side.status.phase());
    moving.source_phase = phase_name(phase(source));
    moving.target_phase = phase_name(phase(target));
    let incoming = target.filter(|_| matches!(phase(target), ShardPhase::Pulling | ShardPhase::Gcing));
    let state = incoming.and_then(|target| target.status.moving.clone()).unwrap_or_default();
    moving.step = match (phase(source), phase(target)) {
        (_, ShardPhase::Gcing) => "served by the target; deleting at the source".to_owned(),
        (_, ShardPhase::Pulling) => format!("copying {}", state.step).trim_end().to_owned(),
        (ShardPhase::Sealed, _) => "sealed; copying the last changes".to_owned(),
        _ => "waiting for the target to pull".to_owned(),
    };
    let has_arrived = phase(target) == ShardPhase::Gcing;
    (moving.bytes_done, moving.bytes_remaining) = match (state.bytes_done, state.bytes_remaining) {
        (done, _) if has_arrived => (done, 0),
        // Until the first chunk arrives, only the source knows the size of the shard.
        (0, 0) => (0, source.map_or(0, |source| source.status.bytes)),
        known => known,
    };
    let done = u128::from(moving.bytes_done);
    let remaining = u128::from(moving.bytes_remaining);
    let percent = (done * 100).checked_div(done + remaining).and_then(|percent| u64::try_from(percent).ok());
    moving.percent = if has_arrived { Some(100) } else { percent };
    moving.throttled_ms = source.and_then(|source| source.progress).map_or(0, |it| it.throttled_ms);
    if let Some(progress) = incoming.and_then(|target| target.progress) {
        moving.bytes_per_second = progress.bytes_per_second;
        // The target's own estimate counts the chunk in flight as copied, and would contradict these figures.
        moving.eta_ms = (moving.bytes_remaining > 0 && progress.bytes_per_second > 0)
            .then(|| moving.bytes_remaining.saturating_mul(1000).div_ceil(progress.bytes_per_second));
        moving.retries = progress.retries;
        moving.failing_ms = progress.failing_ms;
        moving.last_error.clone_from(&progress.last_error);
    }
    moving
}

fn phase_name(phase: ShardPhase) -> &'static str {
    match phase {
        ShardPhase::Absent => "Absent",
        ShardPhase::Pulling => "Pulling",
        ShardPhase::Gcing => "GCing",
        ShardPhase::Serving => "Serving",
        ShardPhase::BePulling => "BePulling",
        ShardPhase::Sealed => "Sealed",
    }
}

/// Returns one problem for the stuck moves between each pair of groups.
pub(super) fn problems(view: &ClusterView, groups: &Groups, moves: &[ActiveMove]) -> Vec<Problem> {
    let mut by_pair: BTreeMap<(u64, u64), Vec<&ActiveMove>> = BTreeMap::new();
    moves.iter().for_each(|moving| by_pair.entry((moving.from, moving.to)).or_default().push(moving));
    let problem = |((from, to), mut moves): ((u64, u64), Vec<&ActiveMove>)| {
        let mut sides = [from, to].into_iter().filter_map(|gid| groups.get(&gid));
        let (cause, next_step, age_ms) = match sides.find(|group| group.has_lasting_outage()) {
            Some(group) => {
                let next_step = "restore that quorum; the move then resumes by itself".to_owned();
                (format!("group {} has no quorum", group.gid), next_step, group.no_quorum_ms)
            }
            None => {
                // A freeze pauses the moves on purpose, and is reported by itself.
                let is_paused = groups.get(&from).is_some_and(GroupView::is_frozen);
                moves.retain(|moving| moving.failing_ms >= STUCK_MS_MIN && !is_paused);
                let worst = moves.iter().max_by_key(|moving| moving.failing_ms)?;
                let mut next_step = "remove the cause; the move then resumes by itself".to_owned();
                if worst.target_phase == "Pulling" {
                    next_step += &format!(", or `flotilla ctl move --cancel {}` rolls it back", worst.shard);
                }
                (worst.last_error.clone(), next_step, Some(worst.failing_ms))
            }
        };
        let shards: Vec<u32> = moves.iter().map(|moving| moving.shard).collect();
        let noun = agree(&shards, "move", "moves");
        let verb = agree(&shards, "is", "are");
        let shards = format::shards(&shards);
        let message = format!("the {noun} of {shards} from group {from} to group {to} {verb} stuck: {cause}");
        let problem = Problem::new(ProblemKind::MoveStuck, message, next_step);
        Some(problem.in_groups([from, to]).aged(view.now_ms, age_ms))
    };
    by_pair.into_iter().filter_map(problem).collect()
}
