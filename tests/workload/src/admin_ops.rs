//! Random admin operations: choosing one that fits the topology, executing it and recording it.

use std::cmp::Ordering;

use flotilla_checker::history::Event;
use flotilla_client::{Admin, ClientError};
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState, NewGroup, Registry, ShardConfig};
use flotilla_types::{GroupId, ShardId};

use crate::admins::AdminOptions;
use flotilla_env::Rng;

/// A replica is removed only from a group that has more than this many. A fault may destroy one disk, and the
/// remaining replicas must still form a quorum.
const REPLICAS_MIN: usize = 3;

/// An operation that changes the cluster's topology or leadership.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum AdminOp {
    /// Adds a group: (gid, nodes).
    Join(u64, Vec<u64>),
    /// Removes the group with this gid.
    Leave(u64),
    /// Moves a shard and releases it, so that joins still find shards to move: (shard, target gid).
    Move(u32, u64),
    /// Moves a shard and leaves it pinned: (shard, target gid).
    Pin(u32, u64),
    /// Starts a move and cancels it immediately: (shard, target gid).
    CancelMove(u32, u64),
    /// Adds a replica: (gid, node).
    AddReplica(u64, u64),
    /// Removes a replica: (gid, node).
    RemoveReplica(u64, u64),
    /// Moves a replica to another node: (gid, old node, new node).
    ReplaceReplica(u64, u64, u64),
    /// Transfers a group's leadership: (gid, node).
    TransferLeader(u64, u64),
    /// Drains all replicas from this node.
    Drain(u64),
    /// Lets this node host replicas again.
    Undrain(u64),
}

impl AdminOp {
    /// Returns the name used in history events and counters.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Join(..) => "join",
            Self::Leave(_) => "leave",
            Self::Move(..) | Self::Pin(..) => "move",
            Self::CancelMove(..) => "cancel_move",
            Self::AddReplica(..) => "add_replica",
            Self::RemoveReplica(..) => "remove_replica",
            Self::ReplaceReplica(..) => "replace_replica",
            Self::TransferLeader(..) => "transfer_leader",
            Self::Drain(_) => "drain",
            Self::Undrain(_) => "undrain",
        }
    }

    /// Executes the operation and returns the latest config number after it.
    ///
    /// # Errors
    /// Returns the client's error if the request is refused or times out.
    pub async fn execute(&self, admin: &Admin) -> Result<u64, ClientError> {
        let result = match self {
            Self::Join(gid, nodes) => admin.join(vec![NewGroup { gid: *gid, nodes: nodes.clone() }]).await,
            Self::Leave(gid) => admin.leave([GroupId(*gid)]).await,
            Self::Move(shard, gid) => {
                let moved = admin.move_shard(ShardId(*shard), GroupId(*gid)).await?;
                // The move has taken effect, even if a fault leaves the shard pinned.
                drop(admin.release_shard(ShardId(*shard)).await);
                Ok(moved)
            }
            Self::Pin(shard, gid) => admin.move_shard(ShardId(*shard), GroupId(*gid)).await,
            Self::CancelMove(shard, gid) => {
                let moved = admin.move_shard(ShardId(*shard), GroupId(*gid)).await?;
                // Cancelling fails if a small shard has already finished moving. The move then remains in
                // effect.
                Ok(admin.cancel_move(ShardId(*shard)).await.unwrap_or(moved))
            }
            Self::AddReplica(gid, node) => admin.change_replicas(GroupId(*gid), *node, 0).await,
            Self::RemoveReplica(gid, node) => admin.forced().change_replicas(GroupId(*gid), 0, *node).await,
            Self::ReplaceReplica(gid, from, to) => admin.change_replicas(GroupId(*gid), *to, *from).await,
            Self::TransferLeader(gid, node) => admin.transfer_leader(GroupId(*gid), *node).await,
            Self::Drain(node) => admin.drain(*node).await,
            Self::Undrain(node) => admin.undrain(*node).await,
        };
        result.map(|result| result.config)
    }

    /// Returns the history event for this operation and its `outcome`. The caller sets the timestamp.
    pub fn to_event(&self, outcome: String) -> Event {
        let (node, gid, shard) = match *self {
            Self::Join(gid, _) | Self::Leave(gid) => (None, Some(gid), None),
            Self::Move(shard, gid) | Self::Pin(shard, gid) | Self::CancelMove(shard, gid) => {
                (None, Some(gid), Some(shard))
            }
            Self::AddReplica(gid, node)
            | Self::RemoveReplica(gid, node)
            | Self::ReplaceReplica(gid, _, node)
            | Self::TransferLeader(gid, node) => (Some(node), Some(gid), None),
            Self::Drain(node) | Self::Undrain(node) => (Some(node), None, None),
        };
        Event { at_ns: 0, name: self.name().to_owned(), node, gid, shard, detail: outcome }
    }
}

/// Draws a random operation. Returns `None` if the drawn kind is not applicable to the current topology.
pub(crate) fn random_op(
    options: &AdminOptions,
    config: &ShardConfig,
    registry: &Registry,
    rng: &Rng,
) -> Option<AdminOp> {
    let live: Vec<u64> = live_groups(registry).map(|group| group.gid).filter(|gid| *gid != 0).collect();
    let owners = &config.shards[..config.shards.len().saturating_sub(options.reserved_shards)];
    let [join, leave, moves, replicas] = options.weights.map(u64::from);
    let number = rng.below(join + leave + moves + replicas);
    if number < join {
        let absent: Vec<_> = options.groups.iter().filter(|(gid, _)| !live.contains(gid)).collect();
        rng.pick(&absent).map(|(gid, nodes)| AdminOp::Join(*gid, nodes.clone()))
    } else if number < join + leave {
        // Concurrent admins may still ask for the last group to leave, which the controller refuses.
        let can_leave = live.len() > 1;
        rng.pick(&live).filter(|_| can_leave).map(|gid| AdminOp::Leave(*gid))
    } else if number < join + leave + moves {
        let shard = u32::try_from(rng.below(owners.len() as u64)).ok()?;
        let op = if rng.permille(250) { AdminOp::Pin } else { AdminOp::Move };
        rng.pick(&live).map(|gid| op(shard, *gid))
    } else {
        match rng.below(6) {
            0 => random_cancel_move(owners, &live, rng),
            1 => random_drain(registry, rng),
            2 => random_leader_transfer(registry, rng),
            _ => random_replica_change(registry, rng),
        }
    }
}

/// Returns the groups that have not left, in gid order, including the controller (gid 0).
fn live_groups(registry: &Registry) -> impl Iterator<Item = &GroupRecord> {
    registry.groups.iter().filter(|group| group.state() == GroupState::Live)
}

fn random_cancel_move(owners: &[u64], live: &[u64], rng: &Rng) -> Option<AdminOp> {
    let shards: Vec<(u32, u64)> = (0..).zip(owners.iter().copied()).collect();
    let (shard, owner) = *rng.pick(&shards)?;
    let others: Vec<u64> = live.iter().copied().filter(|gid| *gid != owner).collect();
    rng.pick(&others).map(|gid| AdminOp::CancelMove(shard, *gid))
}

/// Undrains the drained node if there is one, and otherwise drains a random node. At most one node is
/// therefore drained at a time, unless admins race or `registry` is stale.
fn random_drain(registry: &Registry, rng: &Rng) -> Option<AdminOp> {
    match registry.nodes.iter().find(|record| record.drained) {
        Some(drained) => Some(AdminOp::Undrain(drained.node)),
        None => rng.pick(&registry.nodes).map(|record| AdminOp::Drain(record.node)),
    }
}

fn random_leader_transfer(registry: &Registry, rng: &Rng) -> Option<AdminOp> {
    let groups: Vec<_> = live_groups(registry).collect();
    let group = rng.pick(&groups)?;
    rng.pick(&group.replicas).map(|replica| AdminOp::TransferLeader(group.gid, replica.node))
}

/// Draws an operation that adds, removes or replaces one replica.
fn random_replica_change(registry: &Registry, rng: &Rng) -> Option<AdminOp> {
    let groups: Vec<_> = live_groups(registry).collect();
    let group = rng.pick(&groups)?;
    let gid = group.gid;
    let count = group.replicas.len();
    let free = registry.nodes.iter().filter(|record| !record.drained && !group.has_replica_on(record.node));
    let free: Vec<u64> = free.map(|record| record.node).collect();
    match (count.cmp(&REPLICAS_MIN), rng.below(3)) {
        (Ordering::Less, _) | (Ordering::Equal, 0) => {
            rng.pick(&free).map(|node| AdminOp::AddReplica(gid, *node))
        }
        // Always remove the newest replica, so that two concurrent admins choose the same one.
        (Ordering::Greater, 0 | 1) => {
            let newest = group.replicas.iter().max_by_key(|replica| replica.member);
            newest.map(|replica| AdminOp::RemoveReplica(gid, replica.node))
        }
        _ => {
            let from = rng.pick(&group.replicas)?.node;
            rng.pick(&free).map(|to| AdminOp::ReplaceReplica(gid, from, *to))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use flotilla_proto::ctrl_v1::{NodeRecord, Replica};

    /// Returns a registry of five nodes. Each `(gid, count)` is a group with replicas on nodes 1 to `count`.
    fn test_registry(groups: &[(u64, u64)]) -> Registry {
        let replica = |node| Replica { node, member: 10 + node, ..Replica::default() };
        let group = |(gid, count): &(u64, u64)| GroupRecord {
            gid: *gid,
            replicas: (1..=*count).map(replica).collect(),
            ..GroupRecord::default()
        };
        let nodes = (1..=5).map(|node| NodeRecord { node, ..NodeRecord::default() }).collect();
        Registry { groups: groups.iter().map(group).collect(), nodes, ..Registry::default() }
    }

    fn sample_ops(weights: [u32; 4], registry: &Registry) -> Vec<AdminOp> {
        let config = ShardConfig { num: 1, shards: vec![1; 8], cluster_version: 1 };
        let groups = (1..=3).map(|gid| (gid, vec![1, 2, 3])).collect();
        let options = AdminOptions { groups, weights, ..AdminOptions::default() };
        (0..500).filter_map(|seed| random_op(&options, &config, registry, &Rng::new(seed))).collect()
    }

    fn names(ops: &[AdminOp]) -> BTreeSet<&'static str> {
        ops.iter().map(AdminOp::name).collect()
    }

    #[test]
    fn never_leaves_last_group_or_joins_live_group() {
        let ops_for = |live: &[u64]| {
            let groups: Vec<(u64, u64)> = live.iter().map(|gid| (*gid, 3)).collect();
            sample_ops([1, 1, 3, 0], &test_registry(&groups))
        };
        assert_eq!(names(&ops_for(&[0, 2])), BTreeSet::from(["join", "move"]));
        assert_eq!(names(&ops_for(&[0, 1, 2, 3])), BTreeSet::from(["leave", "move"]));
        let ops = ops_for(&[0, 1, 2]);
        assert_eq!(names(&ops), BTreeSet::from(["join", "leave", "move"]));
        assert!(ops.iter().all(|op| match op {
            AdminOp::Join(gid, _) => *gid == 3,
            AdminOp::Leave(gid) => (1..=2).contains(gid),
            AdminOp::Move(shard, gid) | AdminOp::Pin(shard, gid) => *shard < 8 && (1..=2).contains(gid),
            _ => false,
        }));
    }

    #[test]
    fn replica_changes_use_free_nodes_and_keep_minimum() {
        let three = sample_ops([0, 0, 0, 1], &test_registry(&[(0, 3), (1, 3), (2, 3)]));
        let all = ["add_replica", "cancel_move", "drain", "replace_replica", "transfer_leader"];
        assert_eq!(names(&three), BTreeSet::from(all));
        assert!(three.iter().all(|op| match op {
            AdminOp::CancelMove(_, gid) => *gid == 2,
            AdminOp::AddReplica(_, node) => *node > 3,
            AdminOp::ReplaceReplica(_, from, to) => *from <= 3 && *to > 3,
            AdminOp::TransferLeader(_, node) => *node <= 3,
            _ => true,
        }));
        let two = names(&sample_ops([0, 0, 0, 1], &test_registry(&[(1, 2)])));
        assert_eq!(two, BTreeSet::from(["add_replica", "drain", "transfer_leader"]));
        let four = sample_ops([0, 0, 0, 1], &test_registry(&[(1, 4)]));
        assert!(
            four.contains(&AdminOp::RemoveReplica(1, 4)) && !four.contains(&AdminOp::RemoveReplica(1, 3))
        );
    }

    #[test]
    fn drains_one_node_at_a_time_and_adds_no_replica_to_it() {
        let mut registry = test_registry(&[(1, 3)]);
        registry.nodes[3].drained = true;
        let ops = sample_ops([0, 0, 0, 1], &registry);
        assert!(ops.contains(&AdminOp::Undrain(4)) && !names(&ops).contains("drain"));
        assert!(ops.contains(&AdminOp::AddReplica(1, 5)) && !ops.contains(&AdminOp::AddReplica(1, 4)));
    }
}
