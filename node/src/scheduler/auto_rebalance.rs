//! Rebalances shards by load automatically, if the cluster's settings enable it.
//!
//! It moves a few shards at a time. A cooldown follows each step, so that the averages reflect the new
//! placement. A shard that was moved has a much longer cooldown: oscillating load is not followed, and a
//! cancelled move is not repeated at once.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{Move, MoveMany, PlannedMove};
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::Kind;
use flotilla_shardctrler::api::{Code, Command};
use tokio::time::{Instant, sleep};
use tracing::{debug, info};

use super::rebalance::{plan, unsettled};
use super::{Scheduler, admission};
use crate::replica::Replicas;

/// How often to look.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// How long all shards must have been at rest, if the cluster's settings do not say.
const COOLDOWN_SECONDS: u64 = 120;
/// So many shards move at a time.
const MOVES_AT_A_TIME: usize = 8;
/// A shard rests for so many times the peace: an hour, if the settings do not say.
const REST_FACTOR: u32 = 30;

/// When shards were last sent away from here. Another leader of the controller does not know.
#[derive(Default)]
struct Sent(BTreeMap<u32, Instant>);

impl Sent {
    /// The first moves of a plan, without those of shards that rest. No others take their place: they would be more, and come back as well.
    fn due(&mut self, planned: &[PlannedMove], rest: Duration) -> Vec<Move> {
        self.0.retain(|_, at| at.elapsed() < rest);
        let due = planned.iter().filter(|one| !self.0.contains_key(&one.shard));
        due.take(MOVES_AT_A_TIME).map(|one| Move { shard: one.shard, gid: one.to }).collect()
    }

    fn note(&mut self, moves: &[Move]) {
        self.0.extend(moves.iter().map(|one| (one.shard, Instant::now())));
    }
}

/// The configuration that all groups have settled, and since when.
#[derive(Default)]
struct Cooldown(Option<(u64, Instant)>);

impl Cooldown {
    /// How long it has lasted; `settled` is none while shards move, however long ago that was ordered.
    fn look(&mut self, settled: Option<u64>) -> Option<Duration> {
        let known = self.0.filter(|(num, _)| Some(*num) == settled);
        self.0 = known.or(settled.map(|num| (num, Instant::now())));
        self.0.map(|(_, since)| since.elapsed())
    }
}

/// Runs until the node stops; works while it leads the controller.
pub async fn run(scheduler: Scheduler, replicas: Replicas) {
    let (mut cooldown, mut sent) = (Cooldown::default(), Sent::default());
    loop {
        sleep(LOOK_INTERVAL).await;
        let leading = replicas.controller().filter(Group::is_leader);
        let Some(group) = leading else {
            cooldown = Cooldown::default();
            continue;
        };
        let machine = group.machine();
        let settings = machine.directory().settings.unwrap_or_default();
        let lasted = cooldown.look(unsettled(&machine).is_none().then(|| machine.latest().num));
        let wanted = Duration::from_secs(settings.rebalance_pause_seconds.unwrap_or(COOLDOWN_SECONDS));
        if settings.auto_rebalance == Some(1) && lasted >= Some(wanted) {
            step(&scheduler, &group, &machine, &mut sent, wanted.saturating_mul(REST_FACTOR)).await;
        }
    }
}

async fn step(
    scheduler: &Scheduler,
    group: &Group<ShardCtrler>,
    machine: &ShardCtrler,
    sent: &mut Sent,
    rest: Duration,
) {
    let planned = plan(machine, &scheduler.reports, 0);
    if !planned.refusal.is_empty() {
        return debug!(why = planned.refusal, "nothing is planned");
    }
    let moves = sent.due(&planned.moves, rest);
    if moves.is_empty() {
        return;
    }
    let (planned, ordered) = (planned.moves.len(), moves.len());
    let command = MoveMany { base: machine.latest().num, moves: moves.clone() };
    if let Some(refusal) = admission::cannot_move_many(&scheduler.liveness, group, &command) {
        return debug!(why = refusal.message, "the shards could not arrive");
    }
    let kind = Some(Kind::MoveMany(command));
    // What fails is planned anew.
    match group.propose(Command { request_id: 0, now_ms: group.stamp().await, kind }).await {
        Ok(response) if response.code() == Code::Ok => {
            sent.note(&moves);
            info!(config = response.config, ordered, planned, "shards move by weight");
        }
        Ok(response) => debug!(why = response.message, "the moves were refused"),
        Err(error) => debug!(%error, "the moves were not ordered"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use flotilla_shardctrler::plan::{self, Load};

    use super::*;

    /// How many shards are moved in an hour in which, at each step, those of the fuller group are hot.
    async fn moves_in_an_hour(rest: Duration) -> usize {
        let (mut owners, mut sent, mut count) = (vec![1, 1, 2, 2], Sent::default(), 0);
        for _ in 0..REST_FACTOR {
            let fuller = if owners.iter().filter(|owner| **owner == 1).count() >= 2 { 1 } else { 2 };
            let load = |owner: &u64| Load { bytes: 0, milli_ops: u64::from(*owner == fuller) << 30 };
            let loads: Vec<Load> = owners.iter().map(load).collect();
            let planned = plan::plan(&owners, &loads, &BTreeSet::from([1, 2]), 20).moves.into_iter();
            let planned =
                planned.map(|one| PlannedMove { shard: one.shard, to: one.to, ..Default::default() });
            let moves = sent.due(&planned.collect::<Vec<_>>(), rest);
            sent.note(&moves);
            moves.iter().for_each(|one| owners[one.shard as usize] = one.gid);
            count += moves.len();
            tokio::time::advance(Duration::from_secs(COOLDOWN_SECONDS)).await;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn load_that_swings_moves_no_shard_twice_in_an_hour() {
        assert!(moves_in_an_hour(Duration::ZERO).await >= 30, "each step would move something");
        let moves = moves_in_an_hour(Duration::from_secs(COOLDOWN_SECONDS) * REST_FACTOR).await;
        assert!((1..=4).contains(&moves), "{moves} moves of four shards");
    }

    #[tokio::test(start_paused = true)]
    async fn the_peace_counts_from_the_arrival() {
        let mut cooldown = Cooldown::default();
        let mut looks = Vec::new();
        for settled in [Some(1), Some(1), None, None, Some(2), Some(2), Some(3)] {
            looks.push(cooldown.look(settled).map(|lasted| lasted.as_secs()));
            tokio::time::advance(Duration::from_secs(200)).await;
        }
        assert_eq!(looks, [Some(0), Some(200), None, None, Some(0), Some(200), Some(0)]);
    }
}
