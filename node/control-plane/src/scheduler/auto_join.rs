//! Creates groups as nodes arrive, if the cluster setting `groups-per-node` is set.
//!
//! `flotilla_shardctrler::growth` makes the decisions. This module adds the liveness of the nodes, and a
//! delay, so that nodes that start together get their groups in one config and no shard moves twice.

use std::time::Duration;

use flotilla_proto::ctrl_v1::PlanJoinResponse;
use flotilla_proto::format;
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::{AutoJoin, Join, Kind};
use flotilla_shardctrler::api::settings::GROUPS_PER_NODE_DELAY_SECONDS;
use flotilla_shardctrler::api::{Code, Command};
use flotilla_shardctrler::growth::{self, Availability, Growth};
use flotilla_shardctrler::placement::Health;
use flotilla_types::limits::GROUPS_MAX;
use tokio::time::Instant;
use tonic::Status;
use tracing::{debug, info};

use super::liveness::Liveness;

pub(super) fn availability(liveness: &Liveness, node: u64) -> Availability {
    // A new leader plans nothing until it has heard from the nodes, but its status must not call them down.
    let is_up =
        liveness.health(node, Duration::ZERO) == Health::Alive || liveness.is_warming_up([node].into_iter());
    if !is_up || liveness.is_stopping(node) {
        Availability::Down
    } else if liveness.is_disk_low(node) || liveness.disk_totals(node).is_some_and(|disk| disk.is_short()) {
        Availability::DiskLow
    } else {
        Availability::Up
    }
}

/// Compares the groups with the target of `groups-per-node`. Returns `None` if that setting is off.
pub fn assess(liveness: &Liveness, machine: &ShardCtrler) -> Option<Growth> {
    growth::assess(
        machine,
        |node| availability(liveness, node),
        |it, node| liveness.has_stopped(node, it.gid),
    )
}

/// Answers `PlanJoin`.
///
/// # Errors
/// Fails if `count` is out of range, or if this leader has not heard from all nodes yet.
pub fn plan_join(liveness: &Liveness, machine: &ShardCtrler, count: u32) -> Result<PlanJoinResponse, Status> {
    if !(1..=GROUPS_MAX).contains(&(count as usize)) {
        let message = format!("count: {count} is out of range; choose from 1 to {GROUPS_MAX}");
        return Err(Status::invalid_argument(message));
    }
    if liveness.is_warming_up(machine.registry().nodes.iter().map(|record| record.node)) {
        return Err(Status::unavailable("the controller's new leader is waiting for heartbeats; retry"));
    }
    Ok(match growth::place(machine, count as usize, |node| availability(liveness, node)) {
        Ok(groups) => PlanJoinResponse { groups, ..PlanJoinResponse::default() },
        Err(refusal) => PlanJoinResponse { refusal, ..PlanJoinResponse::default() },
    })
}

/// The state that the policy keeps between polls, during one term of the controller's leader.
#[derive(Default)]
pub struct AutoJoiner {
    /// While groups are missing, the target and since when it has had that value.
    wanted: Option<(usize, Instant)>,
    /// The blocker that was logged last.
    logged: Option<String>,
}

impl AutoJoiner {
    /// Creates the missing groups, if they are due and nothing blocks them.
    pub async fn poll(&mut self, liveness: &Liveness, controller: &Group<ShardCtrler>) {
        let machine = controller.machine();
        let Some(growth) = assess(liveness, &machine).filter(|growth| growth.missing() > 0) else {
            *self = Self::default();
            return;
        };
        self.wanted.take_if(|(wanted, _)| *wanted != growth.wanted);
        let (_, since) = self.wanted.get_or_insert_with(|| (growth.wanted, Instant::now()));
        if since.elapsed() < Duration::from_secs(GROUPS_PER_NODE_DELAY_SECONDS) {
            return;
        }
        if growth.blocker.is_some() {
            if self.logged != growth.blocker {
                info!(event = "auto_join_waiting", "{growth}");
                self.logged = growth.blocker;
            }
            return;
        }
        let Ok(groups) = growth::place(&machine, growth.missing(), |node| availability(liveness, node))
        else {
            return;
        };
        let created = format::groups(groups.iter().map(|group| group.gid));
        let request = AutoJoin { revision: machine.registry().revision, join: Some(Join { groups }) };
        let command = Command { request_id: 0, now_ms: 0, kind: Some(Kind::AutoJoin(request)) };
        // After a failure, the next poll makes a new plan.
        match controller.propose(command).await {
            Ok(response) if response.code() == Code::Ok => info!(
                event = "auto_join",
                config = response.config,
                "the controller has created {created}, because groups-per-node is {} and {} nodes are up",
                growth.groups_per_node,
                growth.nodes
            ),
            Ok(response) => info!(reason = response.message, "the creation of {created} was refused"),
            Err(error) => debug!(%error, "failed to propose the creation of {created}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn new_leader_counts_a_silent_node_until_its_heartbeat_is_overdue() {
        let liveness = Liveness::default();
        liveness.enter_term(1);
        assert_eq!(availability(&liveness, 1), Availability::Up);
        tokio::time::advance(Duration::from_secs(6)).await;
        assert_eq!(availability(&liveness, 1), Availability::Down);
    }
}
