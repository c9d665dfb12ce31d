//! Rebalances shards by load automatically, if the cluster settings enable it.
//!
//! It moves a few shards at a time. A cooldown follows each step, so that the averages reflect the new
//! placement. A shard that was moved has a much longer cooldown: oscillating load is not followed, and a
//! cancelled move is not repeated at once.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_node_data::replica::Replicas;
use flotilla_proto::ctrl_v1::{Move, MoveMany, PlannedMove};
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::Kind;
use flotilla_shardctrler::api::settings::REBALANCE_PAUSE_SECONDS_DEFAULT;
use flotilla_shardctrler::api::{Code, Command};
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use super::rebalance::{find_unsettled_group, plan};
use super::{Scheduler, admission};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of shards that one step moves.
const MOVES_PER_STEP_MAX: usize = 8;
/// A moved shard's cooldown, as a multiple of the cooldown between steps. The default is one hour.
const SHARD_COOLDOWN_FACTOR: u32 = 30;

/// The time of each shard's last automatic move. It is not replicated, so another controller leader starts
/// without it.
#[derive(Default)]
struct RecentMoves(BTreeMap<u32, Instant>);

impl RecentMoves {
    /// Returns the first moves of a plan, skipping shards that are in their cooldown.
    ///
    /// No substitute moves are planned for the skipped shards. That would take more moves, and they would
    /// oscillate too.
    fn select_moves(&mut self, planned: &[PlannedMove], shard_cooldown: Duration) -> Vec<Move> {
        self.0.retain(|_, at| at.elapsed() < shard_cooldown);
        let eligible = planned.iter().filter(|shard_move| !self.0.contains_key(&shard_move.shard));
        eligible
            .take(MOVES_PER_STEP_MAX)
            .map(|shard_move| Move { shard: shard_move.shard, gid: shard_move.to })
            .collect()
    }

    fn record(&mut self, moves: &[Move]) {
        self.0.extend(moves.iter().map(|shard_move| (shard_move.shard, Instant::now())));
    }
}

/// The config that all groups have settled (finished all shard moves up to it), and since when.
#[derive(Default)]
struct Cooldown(Option<(u64, Instant)>);

impl Cooldown {
    /// Returns how long the current config has been settled. `settled` is its number, or `None` while
    /// shards are moving, so the time spent moving does not count.
    fn observe(&mut self, settled: Option<u64>) -> Option<Duration> {
        let previous = self.0.filter(|(num, _)| Some(*num) == settled);
        self.0 = previous.or(settled.map(|num| (num, Instant::now())));
        self.0.map(|(_, since)| since.elapsed())
    }
}

/// Rebalances whenever this node leads the controller. Runs until the node stops.
pub async fn run(scheduler: Scheduler, replicas: Replicas) {
    let mut cooldown = Cooldown::default();
    let mut recent = RecentMoves::default();
    loop {
        sleep(POLL_INTERVAL).await;
        let leader = replicas.controller().filter(Group::is_leader);
        let Some(group) = leader else {
            cooldown = Cooldown::default();
            continue;
        };
        let machine = group.machine();
        let settings = machine.registry().settings.unwrap_or_default();
        let settled_for =
            cooldown.observe(find_unsettled_group(&machine).is_none().then(|| machine.latest_config().num));
        let required =
            Duration::from_secs(settings.rebalance_pause_seconds.unwrap_or(REBALANCE_PAUSE_SECONDS_DEFAULT));
        if settings.auto_rebalance == Some(1) && settled_for >= Some(required) {
            step(&scheduler, &group, &machine, &mut recent, required.saturating_mul(SHARD_COOLDOWN_FACTOR))
                .await;
        }
    }
}

async fn step(
    scheduler: &Scheduler,
    group: &Group<ShardCtrler>,
    machine: &ShardCtrler,
    recent: &mut RecentMoves,
    shard_cooldown: Duration,
) {
    let planned = plan(machine, &scheduler.reports, 0);
    if !planned.refusal.is_empty() {
        return debug!(reason = planned.refusal, "auto-rebalance skipped: cannot plan");
    }
    let moves = recent.select_moves(&planned.moves, shard_cooldown);
    if moves.is_empty() {
        return;
    }
    let planned = planned.moves.len();
    let proposed = moves.len();
    let command = MoveMany { base: machine.latest_config().num, moves: moves.clone() };
    if let Some(refusal) = admission::check_move_many(&scheduler.liveness, group, &command) {
        return debug!(reason = refusal.message, "auto-rebalance skipped: a target group has no quorum");
    }
    let kind = Some(Kind::MoveMany(command));
    // After a failure, the next poll makes a new plan.
    match group.propose(Command { request_id: 0, now_ms: group.command_timestamp().await, kind }).await {
        Ok(response) if response.code() == Code::Ok => {
            recent.record(&moves);
            info!(
                config = response.config,
                proposed, planned, "auto-rebalance is moving shards to even out load"
            );
        }
        Ok(response) => debug!(reason = response.message, "auto-rebalance moves were refused"),
        Err(error) => debug!(%error, "failed to propose auto-rebalance moves"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use flotilla_shardctrler::load_balance::{self, ShardUsage};

    use super::*;

    /// Counts the moves in one hour if, at each step, the shards of the group with more shards are hot.
    async fn moves_in_an_hour(shard_cooldown: Duration) -> usize {
        let mut owners = vec![1, 1, 2, 2];
        let mut recent = RecentMoves::default();
        let mut count = 0;
        for _ in 0..SHARD_COOLDOWN_FACTOR {
            let fuller = if owners.iter().filter(|owner| **owner == 1).count() >= 2 { 1 } else { 2 };
            let load = |owner: &u64| ShardUsage { bytes: 0, milli_ops: u64::from(*owner == fuller) << 30 };
            let loads: Vec<ShardUsage> = owners.iter().map(load).collect();
            let planned = load_balance::plan(&owners, &loads, &BTreeSet::from([1, 2]), 20).moves.into_iter();
            let planned = planned.map(|shard_move| PlannedMove {
                shard: shard_move.shard,
                to: shard_move.to,
                ..Default::default()
            });
            let moves = recent.select_moves(&planned.collect::<Vec<_>>(), shard_cooldown);
            recent.record(&moves);
            moves.iter().for_each(|shard_move| owners[shard_move.shard as usize] = shard_move.gid);
            count += moves.len();
            tokio::time::advance(Duration::from_secs(REBALANCE_PAUSE_SECONDS_DEFAULT)).await;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn oscillating_load_moves_each_shard_at_most_once_an_hour() {
        assert!(moves_in_an_hour(Duration::ZERO).await >= 30, "without a cooldown every step moves a shard");
        let moves =
            moves_in_an_hour(Duration::from_secs(REBALANCE_PAUSE_SECONDS_DEFAULT) * SHARD_COOLDOWN_FACTOR)
                .await;
        assert!((1..=4).contains(&moves), "{moves} moves of four shards");
    }

    #[tokio::test(start_paused = true)]
    async fn cooldown_starts_when_config_settles() {
        let mut cooldown = Cooldown::default();
        let mut observed = Vec::new();
        for settled in [Some(1), Some(1), None, None, Some(2), Some(2), Some(3)] {
            observed.push(cooldown.observe(settled).map(|settled_for| settled_for.as_secs()));
            tokio::time::advance(Duration::from_secs(200)).await;
        }
        assert_eq!(observed, [Some(0), Some(200), None, None, Some(0), Some(200), Some(0)]);
    }
}
